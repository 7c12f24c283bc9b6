//! The warnings that backup and restore commands print about the data in volumes, which no backup contains.

use std::path::Path;

use muster_backup::Manifest;
use muster_backup::moved_volumes::{Move, MovedVolumes};
use muster_client::cli::context::Invocation;
use muster_client::cli::runtime;
use muster_core::config::Settings;
use muster_core::types::brief;
use muster_k3s::Paths;
use muster_sys::edge::http::Http;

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

/// Lists the volumes that have moved since the backup with this `snapshot`. If this server's data is damaged, that is
/// unknown, which must not prevent the restore.
pub(crate) fn find_and_print_moves(snapshot: &Path, paths: &Paths) -> anyhow::Result<MovedVolumes> {
    let moved = runtime()?.block_on(MovedVolumes::since(snapshot, &Http::new(), paths)).unwrap_or_else(|cause| {
        paragraph!(
            "\nWhether a volume has moved to another node since the backup is unknown: {cause:#}. Its pod would \
             start on the old copy. If you have run muster rebind since then, restore on another server, or first \
             rename the volume's directory on its former node."
        );
        MovedVolumes::default()
    });

    if !moved.moves.is_empty() {
        paragraph!(
            "\nThese volumes have moved since the backup, and the restore does not move them back. Their pods are \
             left out of the restore, so that their controllers create them on the new node:"
        );
        for Move { claim, from, to } in &moved.moves {
            println!("  {} stays on {} (in the backup: {})", brief(claim), brief(to), brief(from));
        }
    }
    Ok(moved)
}

/// Prints what is lost when a cluster is restored onto new machines. This is part of the restore's preview.
pub(crate) fn print_loss_with_machines() {
    paragraph!(
        "\nWhat is lost: every change to Kubernetes objects after the backup, and all data in the local volumes of \
         the lost machines. Keep their disks until your applications have their data back."
    );
}
