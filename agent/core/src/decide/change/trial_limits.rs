//! The time that a machine gets to pass the trial of a release, of settings or of a revision.

use std::time::Duration;

use crate::decide::heal::quorum::majority;
use crate::feature::View;
use crate::gossip::{Claim, Role};
use crate::k3s::Trouble;
use crate::types::brief;

/// How long a machine may take to be ready and well with another release or other settings.
pub(super) const READY_WITHIN: Duration = Duration::from_secs(300);
/// The length of the trial if k3s logs that it refuses an argument.
const REFUSED_WITHIN: Duration = Duration::from_secs(30);

/// Whether enough servers are there for this machine to become well.
pub fn can_pass(seen: View<'_>, role: Role) -> bool {
    match role {
        Role::Server => seen.other_servers().count() + 1 >= majority(seen.record.voters.len()),
        _ => seen.other_servers().any(Claim::serves),
    }
}

/// How long a trial may last on a machine that is unwell, and the cause to report.
pub fn limit_and_cause(seen: View<'_>, unwell: &str) -> (Duration, String) {
    let refusal = seen.k3s.trouble.iter().find(|trouble| trouble.is_refused_flag()).map(Trouble::why);
    refusal.map_or_else(|| (READY_WITHIN, brief(unwell)), |why| (REFUSED_WITHIN, brief(&why.detail)))
}
