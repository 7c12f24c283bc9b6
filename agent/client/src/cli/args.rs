//! The command line of the client. The machines' program has these commands, too.

use clap::{CommandFactory, Parser, Subcommand};
use muster_config::{Flags, with_texts};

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
    /// How to print: for people or for programs. The variable MUSTER_OUTPUT sets it for all commands.
    #[arg(short, long, global = true, value_enum, ignore_case = true)]
    pub(super) output: Option<OutputKind>,
    /// Run the command on this machine, through ssh. The variable MUSTER_SSH sets it for all commands.
    #[arg(long = "ssh", global = true, value_name = "DESTINATION")]
    _ssh: Option<String>,
    #[command(flatten)]
    pub(super) settings: Flags,
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Subcommand)]
pub(super) enum Command {
    /// Print user-data with which new machines create a cluster by themselves.
    ///
    /// --token-file names the cluster token, and is created if it is missing. The user-data contains the token: treat it as a secret.
    UserData(UserDataArgs),
    /// Print a kubeconfig that expires. It needs --server and --token-file.
    Kubeconfig(KubeconfigArgs),
    /// Make a cluster token, or a token for workers.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Show the state of the cluster. It needs --kubeconfig, or --server and --token-file.
    Status(StatusArgs),
    /// Show what a machine waits for. It needs --kubeconfig, or --server and --token-file.
    Why {
        /// Explain a rule: the word before the colon. Without a name: list all rules that need a person.
        #[arg(long, value_name = "RULE")]
        explain: Option<Option<String>>,
        #[command(flatten)]
        server: ServerArg,
    },
    /// Check the whole cluster. The result is the exit code. It needs --kubeconfig, or --server and --token-file.
    Health {
        /// List everything that is wrong, for how long, and what to do.
        #[arg(long, required = true)]
        all: bool,
        #[command(flatten)]
        server: ServerArg,
    },
    /// Show what happened to the cluster. It needs --kubeconfig.
    Log(LogArgs),
    /// Take a machine out of the cluster: move its pods away, stop k3s there, and delete its Node. It needs --kubeconfig.
    Remove(RemoveArgs),
    /// Reboot machines one at a time, after their pods have moved away. It needs --kubeconfig.
    Reboot(RebootArgs),
    /// Print the version.
    Version,
}

#[derive(Subcommand)]
pub(super) enum TokenCommand {
    /// Print a new random cluster token.
    New {
        /// For how many days after today it can create a cluster, such as 90d.
        #[arg(long, value_name = "DAYS", default_value = "3d", value_parser = muster_core::identity::birth::parse_days)]
        founds_for: u16,
    },
    /// Print the worker token of the cluster token in --token-file.
    Worker,
}

pub(super) fn command() -> clap::Command {
    with_texts(Cli::command()).mut_subcommands(super::remote::add_flags)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_command_tree_is_sound() {
        super::command().debug_assert();
    }
}
