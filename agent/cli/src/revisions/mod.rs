//! The commands of `muster config` that change or compare the settings of the whole cluster. Also the effect
//! of `muster up --servers` on a running cluster.

mod change;
mod describe;
mod edit;
mod manifests;
mod preview;
mod progress;
mod show;
mod state;
mod store_check;
mod undo;

use std::path::PathBuf;

use anyhow::ensure;
use muster_client::cli::DONE;
use muster_client::cli::context::Invocation;
use muster_client::cli::terminal::screen;
use muster_config::Flags;
use muster_config::description::Mode;
use muster_policies::revisions::receipt::Machine;

pub(super) use self::change::resume;
use self::change::{ChangeArgs, change};
use self::edit::PutArgs;
use self::preview::count_live_servers;
use self::state::read_overview;

#[derive(Debug, clap::Subcommand)]
pub(super) enum RevisionCommand {
    /// Print a setting's value on this machine. Secrets are masked.
    #[command(after_help = "Example:\n  muster config get healing.grace-s")]
    Get {
        /// A key as muster config show prints it, or one flag of k3s.server-config or k3s.agent-config.
        key: String,
    },
    /// Change a setting for the whole cluster. Run it on a server.
    #[command(after_help = "Example:\n  muster config set k3s.agent-config.kubelet-arg max-pods=200")]
    Set {
        /// A key as muster config show prints it, or one flag of k3s.server-config or k3s.agent-config. Add + at the end to append to a list.
        key: String,
        /// Text, a number, true, false, or a list such as '["a", "b"]'. For a secret, use apply.
        #[arg(allow_hyphen_values = true)]
        value: String,
        /// More items of the list.
        more: Vec<String>,
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Remove a key or a file from the cluster's settings.
    ///
    /// If the cluster's revision has it, each machine falls back to its own value. If only the machines' own files
    /// have it, it is removed there.
    #[command(after_help = "Example:\n  muster config unset registries.yaml")]
    Unset {
        /// A key or a file, as muster config diff lists it.
        key: String,
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Apply a cluster description: the settings in a TOML file, and the files that it refers to.
    #[command(after_help = "Examples:\n  muster config apply cluster.toml --prune --dry-run\n  \
                            muster config apply cluster.toml --prune --yes")]
    Apply {
        /// A file in the format of muster.toml, as for muster user-data --settings.
        file: PathBuf,
        /// Also remove the keys and files that you have deleted from the description. Those that it never had stay.
        #[arg(long)]
        prune: bool,
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Distribute a file to the cluster, such as registries.yaml, a manifest, or a file that a setting refers
    /// to.
    #[command(after_help = "Example:\n  muster config put registries.yaml")]
    Put {
        #[command(flatten)]
        put: PutArgs,
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Undo the last change. Repeat it to go further back.
    #[command(after_help = "Example:\n  muster config undo")]
    Undo(ChangeArgs),
    /// Compare the cluster with a description. Without one, show which machines differ from the cluster's settings.
    #[command(after_help = "Example:\n  muster config diff cluster.toml\n\n\
                            Exit codes with a file: 0 the cluster matches it, 3 it differs, 1 the file cannot be applied.")]
    Diff {
        /// A description, as for muster config apply.
        file: Option<PathBuf>,
    },
    /// Print the cluster's description, to keep it in git. Secrets are masked.
    #[command(after_help = "Example:\n  muster config export --to cluster")]
    Export {
        /// Write it to this new directory, with its files.
        #[arg(long, value_name = "DIR")]
        to: Option<PathBuf>,
    },
    /// List past changes to the cluster's settings. Secrets are masked.
    #[command(after_help = "Example:\n  muster config history")]
    History,
}

impl RevisionCommand {
    pub(super) fn is_read_only(&self) -> bool {
        match self {
            Self::Get { .. } | Self::Diff { .. } | Self::History => true,
            Self::Export { to } => to.is_none(),
            Self::Set { args, .. }
            | Self::Unset { args, .. }
            | Self::Apply { args, .. }
            | Self::Put { args, .. }
            | Self::Undo(args) => args.dry_run,
        }
    }
}

pub(super) fn run(ctx: &Invocation, command: RevisionCommand) -> anyhow::Result<u8> {
    match command {
        RevisionCommand::Get { key } => show::print_value(ctx, &key),
        RevisionCommand::Set { key, value, more, args } => {
            change(ctx, args, &|draft| draft.set_key(&key, &value, &more))
        }
        RevisionCommand::Unset { key, args } => change(ctx, args, &|draft| draft.remove_entry(&key)),
        RevisionCommand::Apply { file, prune, args } => {
            describe::apply(ctx, &file, if prune { Mode::Prune } else { Mode::Merge }, args)
        }
        RevisionCommand::Put { put, args } => change(ctx, args, &|draft| draft.put_file(&put)),
        RevisionCommand::Undo(args) => undo::undo_change(ctx, args),
        RevisionCommand::Diff { file: Some(file) } => describe::diff(ctx, &file),
        RevisionCommand::Diff { file: None } => show::print_differences(ctx),
        RevisionCommand::Export { to } => describe::export(ctx, to.as_deref()),
        RevisionCommand::History => show::print_history(ctx),
    }
}

/// A context that loads the settings as they were before `--servers`.
fn without_servers_flag(ctx: &Invocation) -> Invocation {
    ctx.local(Flags { servers: None, ..ctx.flags.clone() }, /* json */ false)
}

/// Turns `muster up --servers` on a server of a running cluster into a change of the whole cluster's settings.
pub(super) fn set_servers(ctx: &Invocation) -> anyhow::Result<()> {
    let Some(servers) = ctx.flags.servers else { return Ok(()) };
    let ctx = &without_servers_flag(ctx);
    let Ok(loaded) = ctx.load() else { return Ok(()) };

    let is_in_revision = loaded.revision.values.contains_key("servers");
    let has_other_number = |machine: &Machine| machine.differs.iter().any(|key| key == "servers");
    let differs_here = u64::try_from(loaded.settings.servers) != Ok(servers);
    let needs_change = match read_overview(ctx) {
        Ok(overview) => differs_here || overview.machines.iter().any(has_other_number),
        // The other machines' settings are unknown, so only a revision that sets another number is corrected.
        Err(_) => is_in_revision && differs_here,
    };
    if !needs_change {
        return Ok(());
    }

    let args = ChangeArgs { yes: true, no_wait: true, no_rehearsal: false, dry_run: false };
    let changed = change(ctx, args, &|draft| draft.set_key("servers", &servers.to_string(), &[]));
    match changed {
        // The revision sets `servers` and overrides this machine's flag, so the failure is fatal.
        Err(cause) if is_in_revision => return Err(cause),
        Err(cause) => paragraph!("The cluster was not changed: {cause:#}. Only this machine gets the flag."),
        Ok(code) => ensure!(code == DONE || !is_in_revision, "the number of servers was not changed"),
    }
    Ok(())
}

/// Asks for confirmation if `muster up --servers` lowers the number of servers, so that a script that repeats the
/// cluster's first `muster up --servers 1` demotes no server.
pub(super) fn confirm_fewer_servers(ctx: &Invocation, yes: bool) -> anyhow::Result<()> {
    let Some(wanted) = ctx.flags.servers else { return Ok(()) };
    let ctx = &without_servers_flag(ctx);
    let Ok(loaded) = ctx.load() else { return Ok(()) };
    let configured = loaded.settings.servers;
    let wanted = usize::try_from(wanted)?;
    if !ctx.read_ledger().is_ok_and(|record| record.is_member_server()) {
        return Ok(());
    }
    // Also compare with the live servers, because other machines' files may ask for more. One extra server is
    // tolerated, because that is normal during a replacement.
    let live = ctx.status().map_or(0, |status| count_live_servers(&status));
    if wanted >= configured && wanted + 1 >= live {
        return Ok(());
    }

    ctx.announce_target()?;
    eprintln!("Warning: this lowers the number of servers from {} to {wanted}.", configured.max(live));
    if wanted == 1 {
        eprintln!("The cluster then stops when its only server fails.");
    }
    ensure!(screen::is_confirmed(yes), "to keep the servers, run muster up without --servers");
    Ok(())
}
