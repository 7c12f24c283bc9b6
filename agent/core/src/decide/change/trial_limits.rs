//! The time that a machine gets to pass the trial of a release, of settings or of a revision.

use std::time::Duration;

use crate::decide::heal::quorum::majority;
use crate::feature::View;
use crate::gossip::{Claim, Role};
use crate::k3s::K3sFault;
use crate::types::brief;

/// How long a machine may take to be ready and healthy with another release or other settings.
pub(super) const READY_WITHIN: Duration = Duration::from_secs(300);
/// The length of the trial if k3s logs that it refuses an argument.
const BAD_FLAG_LIMIT: Duration = Duration::from_secs(30);

/// Whether enough servers are up for this machine to become healthy.
pub fn has_enough_servers_for_trial(seen: View<'_>, role: Role) -> bool {
    match role {
        Role::Server => seen.other_servers().count() + 1 >= majority(seen.record.voters.len()),
        _ => seen.other_servers().any(Claim::serves),
    }
}

/// How long a trial may last on a machine that is unhealthy, and the cause to report.
pub fn limit_and_cause(seen: View<'_>, cause: &str) -> (Duration, String) {
    let refusal = seen.k3s.faults.iter().find(|fault| fault.is_refused_flag()).map(K3sFault::why);
    refusal.map_or_else(|| (READY_WITHIN, brief(cause)), |why| (BAD_FLAG_LIMIT, brief(&why.detail)))
}
