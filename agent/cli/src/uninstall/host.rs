//! The steps of an uninstall that touch what other software on the machine may use, too: the places of pods, and
//! the host's settings.

use std::collections::BTreeSet;
use std::path::Path;

use muster_core::profile::{self, RowKind};
use muster_host::{LocalMachine, StepOutcome, StepReport};
use muster_k3s::Paths;
use muster_k3s::service::leftovers::{self, Ownership};
use muster_sys::edge::fs;

pub(super) fn describe_deletion(data_dir: &Path, ownership: &Ownership) -> String {
    let own = format!("k3s is deleted, with /etc/rancher/k3s and its data in {}.", data_dir.display());
    let places = format!("{} and /var/log/pods", ownership.kubelet_dir().display());
    match &ownership.other_kubernetes {
        Some(other) => format!(
            "{own} This machine has {other}, so only the pods of k3s are deleted from {places}. The network devices \
             and packet rules of Kubernetes stay."
        ),
        None if ownership.is_only_kubernetes() => {
            format!("{own} So are its pods' files in {places}, its network devices and its packet rules.")
        }
        None => own,
    }
}

/// It must come before the deletion of k3s's data, which proves whose the pods are.
pub(super) async fn remove_pods(paths: &Paths, ownership: &Ownership) -> anyhow::Result<()> {
    let own = ownership.list_leftovers()?;
    for leftover in leftovers::remove_all(&paths.data_dir, &own).await {
        eprintln!("This is left until the next reboot: {leftover}");
    }
    super::delete(&own.files, &[])?;
    for directory in &own.shared_directories {
        // The directory stays if it holds anything else.
        let _ = fs::remove_directory(directory);
    }
    println!("[x] End the pods");
    Ok(())
}

pub(super) async fn revert(paths: &Paths) -> anyhow::Result<()> {
    let reports = muster_host::revert(&mut LocalMachine::at(&paths.root, &paths.state_dir)).await?;
    report_kept_changes(&reports);

    let (modules, unfinished): (Vec<StepReport>, Vec<StepReport>) =
        reports.into_iter().filter(|report| !report.succeeded()).partition(is_kernel_module_step);
    if !modules.is_empty() {
        println!("Kernel modules that are in use stay loaded until the next boot.");
    }
    if !unfinished.is_empty() {
        let steps = muster_host::render_reports(&unfinished);
        eprintln!("These changes to the host were not undone:\n{steps}");
    }
    println!("[x] Undo the changes to this host");
    Ok(())
}

fn report_kept_changes(reports: &[StepReport]) {
    let kept = reports.iter().filter_map(|report| match &report.outcome {
        StepOutcome::Kept(reason) => Some((reason, &report.what)),
        _ => None,
    });
    for reason in kept.clone().map(|(reason, _)| reason).collect::<BTreeSet<_>>() {
        paragraph!("Kept, because {reason}:");
        kept.clone().filter(|(other, _)| *other == reason).for_each(|(_, what)| println!("  {what}"));
    }
}

fn is_kernel_module_step(report: &StepReport) -> bool {
    profile::row(&report.row).is_some_and(|row| matches!(row.kind, RowKind::Module(..)))
}
