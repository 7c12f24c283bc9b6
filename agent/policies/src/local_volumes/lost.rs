//! Builds a warning, with advice on recovery, for each PersistentVolumeClaim whose local volume is lost or out of
//! reach. An "expendable" claim is one whose data may be lost: Muster replaces it once its machine is provably
//! gone.

use muster_core::feature::View;
use muster_core::types::{Rule, Why, brief};

use super::{
    ClaimList, InterruptedRebind, LocalClaim, LocalVolumes, expendable_command, list_stranded, prove_loss,
};

/// The most warnings, to keep the status small. Further claims appear when these are repaired.
const MAX_REPORTS: usize = 30;

pub(super) fn report_lost_claims(seen: View<'_, LocalVolumes>, list: &ClaimList) -> Vec<Why> {
    let mut reports = Vec::from_iter(list.interrupted.iter().map(report_interruption));
    // A stranded claim's machine is gone. If that is proven and the claim is expendable, it needs no warning.
    for claim in list_stranded(seen, list).filter(|claim| prove_loss(seen, claim).is_none()) {
        reports.push(if claim.has_node { report_reused_name(claim) } else { report_deleted_node(claim) });
    }
    for claim in list.claims.iter().filter(|claim| claim.is_machine_in_cluster()) {
        if claim.lacks_directory {
            reports.push(report_missing_directory(claim));
        } else if claim.is_node_down && !claim.is_expendable {
            reports.push(report_silent_node(claim));
        }
    }

    if reports.len() > MAX_REPORTS {
        let detail = format!("{} more claims lack their data", reports.len() - MAX_REPORTS);
        reports.truncate(MAX_REPORTS);
        reports.push(Why::new(Rule::VolumeStranded, detail, "to list all volumes: kubectl get pv"));
    }
    reports
}

/// Advice on restoring the claim's data. A volume without a directory belongs to a storage driver with own tools.
fn advise_restore(claim: &LocalClaim) -> String {
    match &claim.directory {
        Some(directory) => {
            format!("put its data into {directory} on any node, and run there: muster rebind {}", claim.name)
        }
        None => "restore it with the tools of its storage driver".to_owned(),
    }
}

fn report_deleted_node(claim: &LocalClaim) -> Why {
    let LocalClaim { name, node, .. } = claim;
    let detail = format!(
        "the volume of the claim {name} is on a machine that is gone ({node}), so its pod cannot start"
    );
    let next = format!(
        "bring {node} back, or {}. To start with an empty volume instead: {}",
        advise_restore(claim),
        expendable_command(name)
    );
    Why::new(Rule::VolumeStranded, detail, next)
}

fn report_reused_name(claim: &LocalClaim) -> Why {
    let LocalClaim { name, node, .. } = claim;
    let former_in_cloud = claim.find_former_instance().filter(|former| !former.is_without_cloud());
    let former = former_in_cloud.map_or_else(|| "an earlier machine".to_owned(), |former| brief(former.id()));

    let mut detail = format!(
        "the volume of the claim {name} was on the disk of {former}, and {node} is another instance now"
    );
    if claim.creates_directory {
        detail.push_str(". It is a hostPath volume, so its pod may have started on an empty directory");
    }
    let otherwise = if claim.is_expendable {
        format!("Otherwise Muster replaces the claim once the cloud reports {former} as terminated")
    } else {
        format!("To start with an empty volume instead: {}", expendable_command(name))
    };
    Why::new(Rule::VolumeStranded, detail, format!("{}. {otherwise}", advise_restore(claim)))
}

fn report_missing_directory(claim: &LocalClaim) -> Why {
    let LocalClaim { name, node, .. } = claim;
    let detail = format!("the directory of the claim {name} is missing on {node}, so its pod cannot start");
    let next = format!(
        "{}. To start with an empty volume instead, create that directory on {node}",
        advise_restore(claim)
    );
    Why::new(Rule::VolumeStranded, detail, next)
}

fn report_silent_node(claim: &LocalClaim) -> Why {
    let LocalClaim { name, node, .. } = claim;
    let detail = format!(
        "the volume of the claim {name} is on {node}, which does not answer, so its pod cannot start"
    );
    let next = format!(
        "start {node}. If it is destroyed: muster recover --destroyed {node}. Then {}",
        advise_restore(claim)
    );
    Why::new(Rule::VolumeStranded, detail, next)
}

fn report_interruption(InterruptedRebind { claim, config_map }: &InterruptedRebind) -> Why {
    let detail =
        format!("the move of the claim {claim} to another node was interrupted, so its pod may not start");
    let next = format!(
        "on the node that has its data, run again: muster rebind {claim}. If you have deleted the claim: kubectl \
         delete configmap -n kube-system {config_map}"
    );
    Why::new(Rule::VolumeStranded, detail, next)
}
