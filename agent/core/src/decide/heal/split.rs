//! Detects a split: servers that disagree about the members of etcd. A stranger is a server that claims to vote,
//! but that the local etcd does not list.

use crate::decide::heal::verdict::SPLIT_DELAY;
use crate::decide::observed::Observed;
use crate::founding::Certificate;
use crate::gossip::Ask;
use crate::types::{Instant, Rule, Why};

/// Detects two clusters under one birth certificate, from this server's own list or another server's report. During
/// a split, nothing is removed, promoted, demoted or restarted on either side.
pub(in crate::decide) fn split(seen: &Observed, certificate: &Certificate) -> Option<Why> {
    let next = "there may be two clusters, and nothing is changed. Run muster status on both sides, choose \
                one, and on every machine of the other run muster fold --into NODE";
    let age = |since: &Instant| seen.age(*since);
    if let Some((name, since)) =
        seen.heal.since.unlisted_voters.iter().find(|(_, since)| age(since) >= SPLIT_DELAY)
    {
        let detail = format!(
            "{name} reports that it is a voting etcd member, and has been missing in this server's member list for {} s",
            age(since).as_secs()
        );
        return Some(Why::new(Rule::MembersSplit, detail, next));
    }
    let reporter = seen
        .live_in(certificate)
        .find(|claim| seen.knows_current_recovery(claim) && claim.asks() == Some(Ask::Split))?;
    let detail = format!("{} reports a voting etcd member that is not in its member list", reporter.name);
    Some(Why::new(Rule::MembersSplitTold, detail, next))
}
