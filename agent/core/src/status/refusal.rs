//! Chooses the refusal that a machine publishes, so that the command that requested the work can show it
//! anywhere.

use crate::decide::{Act, Outcome, Report};
use crate::gossip::RefusalClaim;
use crate::types::{Rule, Why, brief};

/// The rules under which a machine refuses a command's request. Their texts count no seconds, so the claim
/// stays the same.
const REFUSALS: [Rule; 5] = [
    Rule::LeaveRefused,
    Rule::K3sUpgradeRefused,
    Rule::K3sUpgradeHalted,
    Rule::K3sUnavailable,
    Rule::K3sImagesMissing,
];

/// This machine's refusal in a tick. `host` has the problems that block nothing.
pub fn refusal(own: &str, report: &Report, host: &[Why]) -> Option<Box<RefusalClaim>> {
    let remedy = report.done.iter().find_map(|done| match done {
        (Act::Heal { remedy, .. }, Outcome::Refused(cause)) => {
            Some((Rule::RemedyFailed.name(), remedy.subject().0, cause.as_str()))
        }
        _ => None,
    });
    let reason = report.plan.why.iter().chain(host).find(|why| why.is_any(&REFUSALS));
    // The server that gives out the turns reports this of another machine, whose name begins the text.
    let held = report.plan.why.iter().find(|why| why.rule == Rule::RebootHeld);
    let held = held.and_then(|why| Some((&*why.rule, why.detail.split_once(' ')?.0, &*why.detail)));
    let (rule, about, detail) = remedy.or(reason.map(|why| (&*why.rule, own, &*why.detail))).or(held)?;
    Some(Box::new(RefusalClaim { rule: rule.to_owned(), about: about.to_owned(), detail: brief(detail) }))
}
