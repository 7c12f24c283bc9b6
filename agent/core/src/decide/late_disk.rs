//! Handles disks that mount late: data on a disk that is not mounted yet is unknown, and data that returns is
//! recognised.

use std::time::Duration;

use super::observed::Observed;
use super::plan::{Plan, WAITING_TICK, plan_discard_data, waits};
use super::rules::RuleResult;
use crate::founding::Certificate;
use crate::gossip::Role;
use crate::types::{Phase, Rule};

/// The wait for a disk that has never held k3s's data. systemd gives a device 90 s to appear.
const NEW_DISK_TIMEOUT: Duration = Duration::from_secs(120);

/// Makes the machine wait while the data may be on an unmounted disk. A new machine also waits a while, because a
/// late mount would hide what k3s has written.
pub(super) fn waits_for_mount(seen: &Observed) -> Option<RuleResult> {
    let mount = seen.k3s.missing_mount.as_ref()?;
    let is_member = seen.record.is_member();
    let has_data = !seen.k3s.has_no_data();
    let may_mount_soon = !has_data && seen.age(seen.watch.muster_started_at) < NEW_DISK_TIMEOUT;
    if !mount.hides_data(is_member, has_data) && !may_mount_soon {
        return None;
    }
    let phase = if is_member { Phase::Degraded } else { Phase::Preparing };
    RuleResult::plan(waits(phase, mount.why(), WAITING_TICK))
}

/// Moves aside a server's data of this same cluster that appears after the machine has given it up as lost. This
/// happens only while another server serves, because that server has a quorum, and so has all the data.
pub(super) fn moves_returned_data_aside(seen: &Observed, certificate: &Certificate) -> Option<Plan> {
    let has_data_returned = seen.record.discarded > 0
        && seen.k3s.disk_ca.yes() == Some(&certificate.ca_hash)
        && seen.k3s.server_data.yes().is_some();
    if !has_data_returned || !seen.is_stopped(Role::Server) {
        return None;
    }
    let reason = format!(
        "its old data has returned, and {} has the current data",
        seen.find_join_server(certificate)?.name
    );
    Some(plan_discard_data(
        &seen.record,
        Rule::Discarding,
        reason,
        "the old data is moved aside, not deleted",
    ))
}
