//! Tests a backup. A "drill" restores it in the sandbox, and counts its objects through a real API server.

pub(crate) mod result;

use std::net::SocketAddr;

use anyhow::bail;
use muster_core::config::Settings;
use muster_sys::edge::clock;
use muster_sys::edge::systemd::Init;
use tokio::task::spawn_blocking;

use crate::Finder;
use crate::pack;
use crate::sandbox::failure::{SandboxFailure, bad_backup, blame_pack};
use crate::sandbox::lock::lock_sandbox;
use crate::sandbox::unit::SERVICE;
use crate::sandbox::{Backup, run_in_sandbox};
use crate::verify::verify_database;

pub use self::result::{DrillResult, LAST_DRILL, LAST_VERIFIED_AT};
pub use crate::sandbox::failure::MachineTooBusy;

/// Tests a backup, and saves the result.
///
/// # Errors
/// Why it could not be tested here. A bad backup is a result, not an error.
pub async fn run(
    settings: &Settings,
    finder: &Finder,
    id: &str,
    peers: &[SocketAddr],
    init: &dyn Init,
) -> anyhow::Result<DrillResult> {
    let _lock = lock_sandbox(&settings.state_dir, SERVICE).await?;

    let began = clock::now();
    let at_unix = clock::wall_seconds();
    let outcome =
        run_in_sandbox(settings, Some(Backup { finder, id, peers }), init, /* rehearsal: */ None).await;
    let seconds = (clock::now() - began).as_secs();
    let (objects, failed) = match outcome {
        Ok(objects) => (objects, None),
        Err(SandboxFailure::Bad(cause)) => (0, Some(cause)),
        Err(SandboxFailure::CannotTest(cause)) if cause.is::<MachineTooBusy>() => return Err(cause),
        // This machine cannot run a drill, so verify the backup without k3s. That can prove damage, but it does not
        // count as a drill that has passed.
        Err(SandboxFailure::CannotTest(cause)) => match verify_copy(finder, id, peers).await {
            Ok(objects) => {
                LAST_VERIFIED_AT.replace(&settings.state_dir, &at_unix)?;
                bail!(
                    "{cause:#}. Muster has verified it without k3s instead: its checksums are right, and its database has all {objects} objects"
                );
            }
            Err(SandboxFailure::CannotTest(_)) => return Err(cause),
            Err(SandboxFailure::Bad(damage)) => (0, Some(damage)),
        },
    };
    let drill_result = DrillResult { id: id.to_owned(), at_unix, objects, seconds, failed };
    LAST_DRILL.replace(&settings.state_dir, &drill_result)?;
    Ok(drill_result)
}

/// Checks a backup's checksums and database without starting k3s. Returns the number of its objects.
async fn verify_copy(finder: &Finder, id: &str, peers: &[SocketAddr]) -> Result<u64, SandboxFailure> {
    let scratch = finder.backup_dir.scratch_dir()?;
    let file = finder.find_preferring_remote(id, peers, scratch.path()).await?;
    let key = finder.key.clone();

    let verify = move || {
        let (about, manifest) = pack::open(&file, &key, Some(scratch.path())).map_err(blame_pack)?;
        verify_database(scratch.path(), &about, &manifest).map_err(bad_backup)?;
        Ok(manifest.objects.values().sum())
    };
    spawn_blocking(verify).await?
}
