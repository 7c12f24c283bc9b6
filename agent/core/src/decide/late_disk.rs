//! Handles disks that mount late: data on a disk that is not mounted yet is unknown, and data that returns is
//! recognised.

use std::time::Duration;

use super::observed::Observed;
use super::plan::{Plan, WAITING_TICK, discards, waits};
use super::rules::RuleResult;
use crate::founding::Certificate;
use crate::gossip::Role;
use crate::types::{Phase, Rule};

/// The wait for a disk that has never held k3s's data. systemd gives a device 90 s to appear.
const NEW_DISK_TIMEOUT: Duration = Duration::from_secs(120);

/// Decides nothing while the data may be on an unmounted disk. A new machine also waits a while, because a
/// late mount would hide what k3s has written.
pub(super) fn waits_for_mount(seen: &Observed) -> Option<RuleResult> {
    let mount = seen.k3s.missing_mount.as_ref()?;
    let is_member = seen.record.is_member();
    let has_data = !seen.k3s.has_no_data();
    let may_come = !has_data && seen.age(seen.watch.started) < NEW_DISK_TIMEOUT;
    if !mount.hides_data(is_member, has_data) && !may_come {
        return None;
    }
    let phase = if is_member { Phase::Degraded } else { Phase::Preparing };
    RuleResult::plan(waits(phase, mount.why(), WAITING_TICK))
}

/// Moves aside a server's data of this same cluster that appears after the machine has given it up as lost. A
/// server that serves has a quorum without this one, and so has all the data.
pub(super) fn moves_returned_data_aside(seen: &Observed, certificate: &Certificate) -> Option<Plan> {
    let returned = seen.record.discarded > 0 && seen.k3s.disk_ca.yes() == Some(&certificate.ca_hash);
    if !returned || seen.k3s.server_data.yes().is_none() || !seen.is_stopped(Role::Server) {
        return None;
    }
    let reason =
        format!("its old data has returned, and {} has the current data", seen.target(certificate)?.name);
    Some(discards(&seen.record, Rule::Discarding, reason, "the old data is moved aside, not deleted"))
}
