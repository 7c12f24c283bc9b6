//! `muster discarded`: lists and deletes the data that was moved aside on this machine.

use std::path::Path;

use anyhow::bail;

use crate::cli::{DONE, FAILED, Invocation, print_json, required, status};
use crate::edge::fs;
use crate::edge::fs::mounts::Mounts;
use crate::gossip::Role;
use crate::ledger::Data;
use crate::report::Status;
use crate::report::discarded::{DiscardedDir, list, words};
use crate::types::Phase;

#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct DiscardedArgs {
    /// Delete it for good, except the newest.
    #[arg(long)]
    remove: bool,
    /// With --remove: delete the newest, too.
    #[arg(long, requires = "remove")]
    all: bool,
    /// Do it. Without --yes the command only says what it would delete.
    #[arg(long, requires = "remove")]
    yes: bool,
}

pub(crate) fn discarded(ctx: &Invocation, args: DiscardedArgs) -> anyhow::Result<u8> {
    let data = ctx.settings_here()?.k3s.data_dir;
    let found = list(&data)?;
    if ctx.json && !args.remove {
        print_json(&found)?;
        return Ok(DONE);
    }
    if found.is_empty() {
        println!("No data was moved aside next to {}.", data.display());
        return Ok(DONE);
    }
    if !args.remove {
        show(&found);
        println!("To remove all but the newest: muster discarded --remove --yes");
        return Ok(DONE);
    }
    let goes: Vec<&DiscardedDir> = found.iter().filter(|aside| args.all || !aside.newest).collect();
    if goes.is_empty() {
        show(&found);
        println!("Only the newest is left. To remove it, too: muster discarded --remove --all --yes");
        return Ok(DONE);
    }
    if let Some(refusal) = refusal(ctx)? {
        println!("Nothing was removed: {refusal}.");
        return Ok(FAILED);
    }
    if !args.yes {
        for aside in &goes {
            println!("{}", aside.path.display());
        }
        let bytes = goes.iter().map(|aside| aside.bytes).sum();
        println!(
            "This would delete {} for good. Nothing was removed. To do it, add --yes.",
            words(goes.len(), bytes)
        );
        return Ok(FAILED);
    }
    let mounts = required(Mounts::now(), "the kernel lists no file systems")?;
    for aside in goes {
        if let Some(mount) = mounted(&mounts, &aside.path) {
            bail!(
                "{} is mounted: unmount it first. {} was not removed",
                mount.display(),
                aside.path.display()
            );
        }
        fs::remove_tree(&aside.path)?;
        println!("removed {}", aside.path.display());
    }
    Ok(DONE)
}

fn show(found: &[DiscardedDir]) {
    for aside in found {
        let newest = if aside.newest { "  (the newest)" } else { "" };
        println!("{:>8} MiB  {}{newest}", aside.bytes.div_ceil(1 << 20), aside.path.display());
    }
    println!("{}", words(found.len(), found.iter().map(|aside| aside.bytes).sum()));
}

/// Why nothing may be removed now: what was moved aside may be the last copy of a cluster that does not serve.
fn refusal(ctx: &Invocation) -> anyhow::Result<Option<String>> {
    let record = ctx.record()?;
    let status = ctx.status()?;
    Ok(judge(&record.data, &status, status::age(&status)))
}

fn judge(data: &Data, status: &Status, age: i64) -> Option<String> {
    let role = match data {
        Data::Member { role, .. } => *role,
        Data::Recovering { .. } => return Some("a recovery is under way on this machine".to_owned()),
        _ => return Some("this machine is not a member of a cluster".to_owned()),
    };
    if age.abs() > status::OLD {
        return Some("the agent does not run, so nobody knows whether the cluster serves".to_owned());
    }
    let votes = role != Role::Server || status.k3s.voter == Some(true);
    let serves = status.phase == Phase::Serving && status.k3s.ready == Some(true) && votes;
    (!serves).then(|| format!("the cluster must serve first, and this node is {}", status.phase))
}

/// The first file system that is mounted at or below a path, by the list of the kernel.
fn mounted<'a>(mounts: &'a Mounts, path: &Path) -> Option<&'a Path> {
    mounts.points().find(|point| point.starts_with(path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::founding::testing::certificate;
    use crate::ledger::RecoveryStep;
    use crate::report::status::stuck;

    #[test]
    fn nothing_is_removed_while_it_may_be_the_last_copy() {
        let cluster = certificate(1).cluster_id.clone();
        let member = |role| Data::Member { role, cluster: cluster.clone() };
        let step = RecoveryStep::Starting;
        let recovering = Data::Recovering { cluster: cluster.clone(), number: 1, attempt: 1, step };
        let mut status = stuck("lab", "node1", Vec::new(), 0);
        (status.phase, status.k3s.ready, status.k3s.voter) = (Phase::Serving, Some(true), Some(true));
        assert_eq!(judge(&member(Role::Server), &status, 3), None);
        assert!(judge(&recovering, &status, 3).unwrap().contains("recovery"));
        assert!(judge(&Data::None, &status, 3).is_some());
        assert!(judge(&member(Role::Server), &status, 31).unwrap().contains("does not run"));
        status.k3s.voter = None;
        assert!(judge(&member(Role::Server), &status, 3).is_some());
        assert_eq!(judge(&member(Role::Agent), &status, 3), None);
        status.phase = Phase::Degraded;
        assert!(judge(&member(Role::Agent), &status, 3).unwrap().ends_with("this node is degraded"));
    }

    #[test]
    fn a_mount_below_is_seen_and_one_beside_is_not() {
        let mounts = &Mounts::parse(b"1 1 0:1 / /run rw\n2 1 0:2 / /a/k3s-discarded-1/x rw\n");
        assert_eq!(mounted(mounts, Path::new("/a/k3s-discarded-1")), Some(Path::new("/a/k3s-discarded-1/x")));
        assert_eq!(mounted(mounts, Path::new("/a/k3s-discarded-10")), None);
    }
}
