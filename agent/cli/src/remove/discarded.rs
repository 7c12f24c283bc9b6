//! `muster discarded`: lists and deletes old k3s data on this machine. When a machine leaves, is reset or is
//! recovered, Muster moves its data aside instead of deleting it.

use std::path::Path;

use anyhow::bail;
use muster_client::cli::context::{Invocation, required};
use muster_client::cli::{DONE, FAILED, print_json, status};
use muster_core::decide::admission::wipe::admit_deletion;
use muster_core::decide::admission::{Admitted, to};
use muster_core::status::Status;
use muster_core::types::Known;
use muster_report::discarded::{DiscardedDir, describe_totals, list};
use muster_sys::edge::fs;
use muster_sys::edge::fs::mounts::Mounts;

#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct DiscardedArgs {
    /// Permanently delete the data, except the newest copy.
    #[arg(long)]
    remove: bool,
    /// With --remove: delete the newest copy, too.
    #[arg(long, requires = "remove")]
    all: bool,
    /// Carry it out. Without --yes, the command only shows what it would do.
    #[arg(long, requires = "remove")]
    yes: bool,
}

pub(crate) fn discarded(ctx: &Invocation, args: DiscardedArgs) -> anyhow::Result<u8> {
    let data_dir = ctx.settings_here()?.k3s.data_dir;
    let directories = list(&data_dir)?;
    if ctx.json && !args.remove {
        print_json(&directories)?;
        return Ok(DONE);
    }
    if directories.is_empty() {
        println!("No data was moved aside next to {}.", data_dir.display());
        return Ok(DONE);
    }
    if !args.remove {
        show(&directories);
        println!("To remove all but the newest: muster discarded --remove --yes");
        return Ok(DONE);
    }
    let to_delete: Vec<&DiscardedDir> =
        directories.iter().filter(|directory| args.all || !directory.newest).collect();
    if to_delete.is_empty() {
        show(&directories);
        println!("Only the newest is left. To remove it, too: muster discarded --remove --all --yes");
        return Ok(DONE);
    }
    let admitted = match admit_deletion(&ctx.read_ledger()?.data, &serves(&ctx.status()?)) {
        Ok(admitted) => admitted,
        Err(refusal) => {
            println!("Nothing was removed: {refusal}.");
            return Ok(FAILED);
        }
    };
    if !args.yes {
        for directory in &to_delete {
            println!("{}", directory.path.display());
        }
        let bytes = to_delete.iter().map(|directory| directory.bytes).sum();
        let totals = describe_totals(to_delete.len(), bytes);
        println!("This would delete {totals} for good. Nothing was removed. To do it, add --yes.");
        return Ok(FAILED);
    }
    delete_directories(&to_delete, admitted)?;
    Ok(DONE)
}

/// Deletes the directories. The unused `Admitted` argument proves that the safety check has passed.
fn delete_directories(to_delete: &[&DiscardedDir], _: Admitted<to::DeleteDiscarded>) -> anyhow::Result<()> {
    let mounts = required(Mounts::now(), "the kernel lists no file systems")?;
    for directory in to_delete {
        if let Some(mount) = find_mount_in(&mounts, &directory.path) {
            let path = directory.path.display();
            bail!("{} is mounted: unmount it first. {path} was not removed", mount.display());
        }
        fs::remove_tree(&directory.path)?;
        println!("removed {}", directory.path.display());
    }
    Ok(())
}

fn show(directories: &[DiscardedDir]) {
    for directory in directories {
        let newest = if directory.newest { "  (the newest)" } else { "" };
        println!("{:>8} MiB  {}{newest}", directory.bytes.div_ceil(1 << 20), directory.path.display());
    }
    let bytes = directories.iter().map(|directory| directory.bytes).sum();
    println!("{}", describe_totals(directories.len(), bytes));
}

/// Whether this machine is a ready member of its cluster. Unknown if the status is stale.
fn serves(status: &Status) -> Known<bool> {
    if status::age(status).abs() > status::STALE_AFTER_SECS {
        return Known::unknown("a current status", "Muster's service does not run");
    }
    Known::Yes(status.own_as_peer().serves())
}

fn find_mount_in<'a>(mounts: &'a Mounts, path: &Path) -> Option<&'a Path> {
    mounts.points().find(|point| point.starts_with(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_current_status_of_a_voter_shows_that_a_server_serves() {
        let mut status = muster_core::status::testing::cluster();
        assert!(serves(&status).is_unknown());
        status.written_unix = muster_sys::edge::clock::wall_seconds();
        assert_eq!(serves(&status), Known::Yes(true));
        status.k3s.voter = None;
        assert_eq!(serves(&status), Known::Yes(false));
    }

    #[test]
    fn a_mount_below_is_seen_and_one_beside_is_not() {
        let mounts = &Mounts::parse(b"1 1 0:1 / /run rw\n2 1 0:2 / /a/k3s-discarded-1/x rw\n");
        assert_eq!(
            find_mount_in(mounts, Path::new("/a/k3s-discarded-1")),
            Some(Path::new("/a/k3s-discarded-1/x"))
        );
        assert_eq!(find_mount_in(mounts, Path::new("/a/k3s-discarded-10")), None);
    }
}
