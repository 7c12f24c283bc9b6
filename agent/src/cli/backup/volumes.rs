//! What the commands say about the data in volumes, which no backup contains.

use muster_client::cli::context::Invocation;
use muster_core::config::Settings;
use muster_core::types::brief;
use muster_k3s::backup::Manifest;

use super::local::LocalBackup;

const NO_VOLUMES: &str = "The backup does not contain the data in volumes.";

pub(super) fn print_local_claims(manifest: &Manifest) {
    let Some(claims) = &manifest.local_claims else {
        paragraph!(
            "{NO_VOLUMES} Which claims had local volumes is unknown, because it does not record them."
        );
        return;
    };
    if claims.is_empty() {
        paragraph!("{NO_VOLUMES} No claim had a local volume when it was made.");
        return;
    }

    paragraph!("{NO_VOLUMES} These claims keep their data on the disk of one node:");
    for (claim, node) in claims {
        println!("  {} on {}", brief(claim), brief(node));
    }
    println!("To back them up and restore them, see docs/volumes.md.");
}

/// For a backup that is not open yet. Its claims are in the encrypted part, so this fetches it.
pub(in crate::cli) fn fetch_and_print(ctx: &Invocation, settings: &Settings, id: &str) {
    match LocalBackup::get(ctx, settings, id).and_then(|backup| backup.open(None)) {
        Ok((_, manifest)) => print_local_claims(&manifest),
        Err(cause) => paragraph!("{NO_VOLUMES} Which claims had local volumes is unknown: {cause:#}."),
    }
}

/// For the preview of a restore onto new machines.
pub(in crate::cli) fn print_loss_with_machines() {
    paragraph!(
        "\nWhat is lost: every change to Kubernetes objects after the backup, and all data in the local volumes of \
         the lost machines. Keep their disks until your applications have their data back."
    );
}
