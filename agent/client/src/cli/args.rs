//! The command line of the workstation client. The full binary on the cluster's machines has these commands, too.

use clap::{CommandFactory, Parser, Subcommand};
use muster_config::{Flags, with_key_help};

use super::OutputKind;
use super::kubeconfig::KubeconfigArgs;
use super::reboot::RebootArgs;
use super::remove::RemoveArgs;
use super::status::StatusArgs;
use super::status::by_token::ServerArg;
use super::status::log::LogArgs;
use super::user_data::UserDataArgs;

/// Creates and runs Muster clusters from a workstation.
#[derive(Parser)]
#[command(
    name = "muster",
    version,
    after_help = "All other commands run on a machine:\n  \
                  muster --ssh ubuntu@10.0.0.11 help\n  \
                  muster --ssh ubuntu@10.0.0.11 backup now"
)]
pub(super) struct Cli {
    /// Output format. MUSTER_OUTPUT sets it for all commands.
    #[arg(short, long, global = true, value_enum, ignore_case = true)]
    pub(super) output: Option<OutputKind>,
    /// Run the command on this machine over SSH. MUSTER_SSH sets it for all commands.
    #[arg(long = "ssh", global = true, value_name = "DESTINATION")]
    _ssh: Option<String>,
    #[command(flatten)]
    pub(super) settings: Flags,
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Subcommand)]
pub(super) enum Command {
    /// Generate cloud-init user-data that bootstraps a cluster.
    ///
    /// The cluster token is read from --token-file, which is created if it is missing. The user-data contains
    /// the token, so treat it as a secret.
    UserData(UserDataArgs),
    /// Print a kubeconfig with an expiring certificate. Requires --server and --token-file.
    Kubeconfig(KubeconfigArgs),
    /// Manage the cluster token and the worker token.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Show the state of the cluster. Requires --kubeconfig, or --server and --token-file.
    Status(StatusArgs),
    /// Explain what a machine is waiting for. Requires --kubeconfig, or --server and --token-file.
    Why {
        /// Explain a rule, which is the name before the colon in a message. Without a name, list all rules
        /// that need an operator.
        #[arg(long, value_name = "RULE")]
        explain: Option<Option<String>>,
        #[command(flatten)]
        server: ServerArg,
    },
    /// Check the whole cluster, and report the result in the exit code. Requires --kubeconfig, or --server
    /// and --token-file.
    Health {
        /// List every problem, how long it has lasted, and what to do.
        #[arg(long, required = true)]
        all: bool,
        #[command(flatten)]
        server: ServerArg,
    },
    /// Show the cluster's events. Requires --kubeconfig.
    Log(LogArgs),
    /// Drain a machine, stop k3s on it, and delete its Node. Requires --kubeconfig.
    Remove(RemoveArgs),
    /// Drain and reboot machines, one at a time. Requires --kubeconfig.
    Reboot(RebootArgs),
    /// Print the version.
    Version,
}

#[derive(Subcommand)]
pub(super) enum TokenCommand {
    /// Print a new random cluster token.
    New {
        /// How many days from today the token can create a cluster, such as 90d.
        #[arg(long, value_name = "DAYS", default_value = "3d", value_parser = muster_core::identity::birth::parse_days)]
        founds_for: u16,
    },
    /// Print the worker token that belongs to the cluster token in --token-file.
    Worker,
}

pub(super) fn command() -> clap::Command {
    with_key_help(Cli::command()).mut_subcommands(super::remote::add_flags)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_command_tree_is_sound() {
        super::command().debug_assert();
    }
}
