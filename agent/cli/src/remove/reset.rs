//! `muster reset`: this machine forgets which node it was, and joins as a new one. Its data is moved aside,
//! never deleted.
//!
//! ```text
//! check that the cluster can do without this machine's data --> stop Muster and k3s
//!     --> check again --> move the data --> start Muster
//! ```

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use muster_client::cli::context::{Invocation, exit_unconfirmed, require_root, required};
use muster_client::cli::terminal::Terminal;
use muster_client::cli::{DONE, FAILED};
use muster_config::sources::revision;
use muster_core::config::{FoundingMode, Settings};
use muster_core::decide::admission::wipe::Wipe;
use muster_core::decide::admission::{Admitted, to};
use muster_core::gossip::WantedRole;
use muster_core::k3s::K3sRole;
use muster_k3s::Paths;
use muster_k3s::config::own;
use muster_k3s::config::spec::Passwords;
use muster_k3s::data::data_mounts;
use muster_k3s::data::discard::{self, Rename};
use muster_k3s::service::other_kubernetes;
use muster_sys::edge::fs;
use muster_sys::edge::fs::mounts::Mounts;
use muster_sys::edge::net::netif;
use muster_sys::edge::systemd::{self, Init};

use super::wipe_check::WipeCheck;
use muster_daemon::engine::requests;

/// How long a service may take to stop; k3s's own unit allows 90 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(95);
/// The file that holds the node's identity. The token, the backups, the log and the host journal stay.
const LEDGER_FILE: &str = "ledger.json";

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ResetArgs {
    /// Continue even though this machine may have the only copy of its cluster's data. Use it only if nobody
    /// needs that cluster any more.
    #[arg(long)]
    give_up_cluster: bool,
    /// Carry it out. Without --yes, the command only shows what it would do.
    #[arg(long)]
    yes: bool,
}

/// `Some` if this machine would create its own cluster right after a reset, instead of joining one. The text has
/// the extra flags that `muster up` then needs in order to join.
fn founds_alone(settings: &Settings) -> Option<String> {
    let lists_other_founder = settings.listed_founders.iter().any(|address| netif::lacks_address(*address));
    let is_alone = settings.founders == 1
        && settings.founding == FoundingMode::Auto
        && settings.role != WantedRole::Agent
        && settings.k3s.datastore.is_none()
        && !lists_other_founder;
    if !is_alone {
        return None;
    }
    // Muster loads a token that it has generated only while the machine is alone, so a join must name that file.
    let token_file = settings.state_dir.join("token");
    let has_token = fs::known_there(&token_file).assume_absent("the advice then omits the flag").is_some();
    Some(if has_token { format!(" --token-file {}", token_file.display()) } else { String::new() })
}

/// The renames that a reset performs: k3s's database first, and Muster's state files into `before-reset-N` last.
fn moves(paths: &Paths, mounts: &Mounts) -> anyhow::Result<Vec<Rename>> {
    let mut moves = discard::plan(paths, mounts)?;
    // RKE2 keeps its node password in the same file, and its cluster would reject the node without it.
    if other_kubernetes::has_rke2(&paths.root) {
        moves.retain(|step| step.from != paths.node_password());
    }
    let names = fs::known_names(&paths.state_dir).into_result()?.unwrap_or_default();
    let number = (1..).find(|number| !names.contains(&format!("before-reset-{number}"))).unwrap_or(1);
    let aside = paths.state_dir.join(format!("before-reset-{number}"));
    for name in [LEDGER_FILE, data_mounts::FILE, revision::FILE.name, muster_daemon::revisions::REQUEST.name]
        .into_iter()
        .chain(requests::FILES.iter().copied())
        .filter(|name| names.iter().any(|existing| existing == name))
    {
        moves.push(Rename { from: paths.state_dir.join(name), to: aside.join(name) });
    }
    Ok(moves)
}

pub(crate) async fn reset(ctx: &Invocation, args: ResetArgs) -> anyhow::Result<u8> {
    require_root("muster reset changes this machine")?;
    // Invalid settings stop the reset, because the new node will start with them.
    let settings = &ctx.settings().map_err(|errors| anyhow::anyhow!("{errors}\nNothing was changed"))?;
    let paths = Paths::of(settings);
    let mounts = required(Mounts::now(), "the kernel lists no file systems")?;
    // The check gets the password from the settings, because k3s's token file may have been moved aside already.
    let mut check = WipeCheck::new(ctx, &paths, Some(Passwords::of(settings).server), args.give_up_cluster);
    check.join_flags_if_sole_founder = founds_alone(settings);
    if let Err(reason) = check.run(Wipe::Reset).await {
        println!("Nothing was changed: {reason}");
        return Ok(FAILED);
    }
    let planned = moves(&paths, &mounts)?;
    if planned.is_empty() {
        println!("This machine is a new node already: it holds no data of a cluster.");
        return Ok(DONE);
    }
    println!("This machine forgets which node it was, and joins its cluster as a new one:");
    println!("  1  Muster and k3s stop here. Pods end when k3s starts again");
    println!("  2  what ties the machine to its cluster is moved aside, not deleted");
    println!("  3  Muster starts again");
    if !args.yes {
        return Ok(exit_unconfirmed());
    }
    let init = required(systemd::detect(), "neither systemd nor OpenRC runs here")?;
    init.stop("muster", STOP_TIMEOUT).await?;
    let outcome =
        stop_k3s_and_move_data(&*init, &paths, &mounts, async || check.run(Wipe::Reset).await).await;
    // Start Muster again, whether or not the data was moved.
    init.enable("muster").await?;
    init.start("muster").await?;
    match outcome {
        Ok(Ok(moved)) => show(&moved),
        Ok(Err(reason)) => {
            println!("Muster and k3s run again, and nothing was moved: {reason}");
            return Ok(FAILED);
        }
        Err(error) => bail!("{error:#}. What was moved stays moved. To continue: muster reset --yes"),
    }
    println!("This machine is a new node, and joins by itself. To follow it: muster why");
    Ok(DONE)
}

/// Moves this machine's cluster aside for a restore. Muster stays stopped, so that it creates no new cluster.
pub(crate) async fn give_up_cluster(ctx: &Invocation, paths: &Paths) -> anyhow::Result<()> {
    let mounts = required(Mounts::now(), "the kernel lists no file systems")?;
    let init = required(systemd::detect(), "neither systemd nor OpenRC runs here")?;
    let check = WipeCheck::new(ctx, paths, /* password */ None, /* gives_up_cluster */ true);
    check.run(Wipe::Reset).await?;

    init.stop("muster", STOP_TIMEOUT).await?;
    match stop_k3s_and_move_data(&*init, paths, &mounts, async || check.run(Wipe::Reset).await).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(cause)) | Err(cause) => {
            init.start("muster").await?;
            Err(cause)
        }
    }
}

/// Stops k3s, checks once more, and moves everything aside. The inner error is a refusal by that check, after
/// which k3s runs again. The outer error is a failure along the way.
async fn stop_k3s_and_move_data(
    init: &dyn Init,
    paths: &Paths,
    mounts: &Mounts,
    check_again: impl AsyncFn() -> anyhow::Result<Admitted<to::WipeMachine>>,
) -> anyhow::Result<anyhow::Result<Vec<Rename>>> {
    let stopped = stop_installed(init, &[K3sRole::Server.service(), K3sRole::Agent.service()]).await?;
    // The other servers must be able to do without this machine now, not only a moment ago.
    let admitted = match check_again().await {
        Ok(admitted) => admitted,
        Err(reason) => {
            for service in stopped {
                init.start(service).await?;
            }
            return Ok(Err(reason));
        }
    };
    for service in stopped {
        init.disable(service).await?;
    }
    move_aside(paths, mounts, admitted).map(Ok)
}

fn move_aside(paths: &Paths, mounts: &Mounts, _: Admitted<to::WipeMachine>) -> anyhow::Result<Vec<Rename>> {
    // Remove k3s's configuration, so that an accidental start neither creates nor joins a cluster.
    own::remove_config(paths)?;
    let moves = moves(paths, mounts)?;
    // Without the node password, a clone of a machine cannot take over the original's Node.
    muster_k3s::data::damage::forget_password(paths)?;
    discard::perform(&moves)?;
    Ok(moves)
}

/// Stops those of these services that are installed, and returns them.
pub(crate) async fn stop_installed<'a>(
    init: &dyn Init,
    services: &[&'a str],
) -> anyhow::Result<Vec<&'a str>> {
    let mut stopped = Vec::new();
    for &service in services {
        if !init.state(service).await.is_absent() {
            init.stop(service, STOP_TIMEOUT).await?;
            stopped.push(service);
        }
    }
    Ok(stopped)
}

fn show(moves: &[Rename]) {
    println!("Moved aside:");
    if Terminal::current().stdout {
        for (from, to) in moves.iter().map(without_common_ending).collect::<BTreeSet<_>>() {
            paragraph!("  from {} to {}", from.display(), to.display());
        }
    } else {
        moves.iter().for_each(|step| println!("  {} -> {}", step.from.display(), step.to.display()));
    }
    paragraph!("To undo it: systemctl stop muster k3s k3s-agent, move each back, systemctl start muster");
}

/// Strips the path components that the source and the target of a rename have in common at their end.
fn without_common_ending(step: &Rename) -> (&Path, &Path) {
    let mut pairs = step.from.ancestors().zip(step.to.ancestors());
    pairs.find(|(from, to)| from.file_name() != to.file_name()).unwrap_or((&step.from, &step.to))
}

#[cfg(test)]
mod tests;
