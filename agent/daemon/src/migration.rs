//! Converts what earlier releases have left on a machine. Every step is idempotent. [`run`] is skipped while a new
//! Muster is on trial during an upgrade, because the previous release may come back.
//!
//! Data that an old backup or a bucket can bring back at any time is converted where it is read. The list is in
//! `docs/development/formats.md`.

pub(crate) mod shared_directories;

use std::path::Path;

use muster_config::RETIRED_DROP_IN;
use muster_sys::edge::fs;
use muster_sys::edge::systemd::{Init, Systemd};
use ring::digest::{SHA256, digest};

use crate::engine::report::UNIT;
use crate::engine::report::console::is_systemd_service;

/// The SHA-256 of every released `muster.service`. A unit with other content was edited by an operator, and stays.
const RELEASED_UNITS: [&str; 4] = [
    "c55de44ad2db18f6912f860b70e27f8eca40a6bd3b8717b0ba1cf3bb0ec22159",
    "1501a11d608e954c5ea9f09341eb54245f76a86a5b06b413cd3858be8865b3bd",
    "a33fe815bc24a164af8a0ec093e8b47b6a692776c8e0612834410ad01bb215b4",
    "ce2e852f08fb84af49fec291e168814c8eba80949c7f2aec24e65fb37823f300",
];

#[derive(Debug, PartialEq, Eq)]
pub enum Migrated {
    Done,
    /// The unit file was replaced. Its sandbox settings apply only after systemd has restarted Muster.
    NeedsRestart,
}

/// Runs all steps. A failure is only logged, because Muster works without them, and the next start tries again.
pub async fn run() -> Migrated {
    if let Err(error) = remove_settings_copy(Path::new("/etc/muster/conf.d")) {
        tracing::warn!("{RETIRED_DROP_IN} is no longer used, and could not be deleted: {error:#}");
    }
    if !is_systemd_service() {
        return Migrated::Done;
    }

    let (unit_path, _) = UNIT;
    renew_unit(Path::new(unit_path), &Systemd).await.unwrap_or_else(|error| {
        tracing::warn!("the systemd unit could not be renewed, so run muster up: {error:#}");
        Migrated::Done
    })
}

/// Deletes the copy of the cluster's settings that releases up to 0.7.0 kept, because it may contain secrets.
fn remove_settings_copy(drop_ins: &Path) -> anyhow::Result<()> {
    let path = drop_ins.join(RETIRED_DROP_IN);
    if fs::known_there(&path).into_result()?.is_some() {
        fs::remove_synced(&path)?;
    }
    Ok(())
}

/// Updates the unit of an earlier release, because `muster upgrade muster` replaces only the binary.
async fn renew_unit(path: &Path, init: &dyn Init) -> anyhow::Result<Migrated> {
    let Some(found) = fs::read(path)? else { return Ok(Migrated::Done) };
    if !is_outdated(&found) {
        return Ok(Migrated::Done);
    }

    let (_, current_unit) = UNIT;
    fs::write_atomic(path, current_unit.as_bytes(), 0o644)?;
    init.reload().await?;
    Ok(Migrated::NeedsRestart)
}

fn is_outdated(unit: &[u8]) -> bool {
    let checksum = hex::encode(digest(&SHA256, unit));
    let (_, current_unit) = UNIT;
    unit != current_unit.as_bytes() && RELEASED_UNITS.contains(&checksum.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_released_unit_is_renewed_unless_its_owner_has_changed_it() {
        let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../testdata/released");
        for release in std::fs::read_dir(samples).unwrap() {
            let unit = std::fs::read_to_string(release.unwrap().path().join("muster.service")).unwrap();

            assert_eq!(is_outdated(unit.as_bytes()), unit != UNIT.1);
            assert!(!is_outdated(unit.replace("RestartSec=5s", "RestartSec=9s").as_bytes()));
        }
        assert!(!is_outdated(UNIT.1.as_bytes()), "the service would restart for ever");
    }

    #[test]
    fn only_the_copy_of_the_settings_is_deleted() {
        let drop_ins = tempfile::tempdir().unwrap();
        for name in [RETIRED_DROP_IN, "own.toml"] {
            std::fs::write(drop_ins.path().join(name), "servers = 3\n").unwrap();
        }

        remove_settings_copy(drop_ins.path()).unwrap();
        remove_settings_copy(drop_ins.path()).unwrap();
        assert_eq!(fs::known_names(drop_ins.path()).yes().unwrap(), &["own.toml"]);
    }
}
