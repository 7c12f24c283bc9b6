//! `muster backup save`: one encrypted file, to keep outside the cluster.

use std::path::Path;

use anyhow::Context;
use muster_backup::Reason;
use muster_client::cli::context::Invocation;
use muster_client::cli::{DONE, print_json, saved_backup};
use muster_core::config::Settings;

use super::local::LocalBackup;
use super::{MadeBackup, make_backup, print_summary};

pub(super) fn save(
    ctx: &Invocation,
    settings: &Settings,
    id: Option<String>,
    to: &Path,
) -> anyhow::Result<u8> {
    let id = match id {
        Some(id) => id,
        // The backup counts as scheduled. Manual ones are kept for two weeks, so a cron job would fill the disk.
        None => {
            make_backup(ctx, settings, Reason::Schedule)
                .map_err(|cause| {
                    anyhow::anyhow!("{cause:#}. To save an existing one: muster backup save latest --to FILE")
                })?
                .id
        }
    };
    let found = LocalBackup::get(ctx, settings, &id)?;
    let (about, manifest) = found.open(None).with_context(|| format!("backup {id} was not saved"))?;
    let file = saved_backup::copy_to_destination(&found.path, to)?;

    if ctx.json {
        print_json(&MadeBackup { about: &about, local_claims: &manifest.local_claims })?;
        return Ok(DONE);
    }
    print_summary(&about, &manifest);
    println!("It is saved in {}.", file.display());
    println!("Keep it on another computer. You need the cluster token to decrypt it.");
    Ok(DONE)
}
