//! The warnings that backup and restore commands print about the data in volumes, which no backup contains.

use muster_backup::Manifest;
use muster_client::cli::context::Invocation;
use muster_core::config::Settings;
use muster_core::types::brief;

use super::local::LocalBackup;

const NO_VOLUMES: &str = "The backup does not contain the data in volumes.";

/// Lists the persistent volume claims that had a local volume when the backup was made, each with its node.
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

/// Fetches and decrypts the backup `id` to list its volume claims, because that list is in the encrypted part.
pub(crate) fn fetch_and_print(ctx: &Invocation, settings: &Settings, id: &str) {
    match LocalBackup::get(ctx, settings, id).and_then(|backup| backup.open(None)) {
        Ok((_, manifest)) => print_local_claims(&manifest),
        Err(cause) => paragraph!("{NO_VOLUMES} Which claims had local volumes is unknown: {cause:#}."),
    }
}

/// Prints what is lost when a cluster is restored onto new machines. This is part of the restore's preview.
pub(crate) fn print_loss_with_machines() {
    paragraph!(
        "\nWhat is lost: every change to Kubernetes objects after the backup, and all data in the local volumes of \
         the lost machines. Keep their disks until your applications have their data back."
    );
}
