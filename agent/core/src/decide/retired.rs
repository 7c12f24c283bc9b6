//! Handles a machine whose cluster token is retired, which means replaced by a rotation. Such a machine comes from
//! an old image, was off during the rotation, or restores a backup with the token of that time.

use std::collections::BTreeSet;

use super::founding::alone;
use super::observed::Observed;
use super::plan::{Plan, STEADY_TICK, commits, waits};
use crate::config::Settings;
use crate::feature::View;
use crate::gossip::{Claim, Peer, Role};
use crate::ledger::Record;
use crate::types::{Phase, Rule, Why};

const ADVICE: &str = "write the new token into this machine's token file, then: systemctl restart muster. \
                    On a server or a spare, muster token show prints it, or muster token worker for a \
                    worker. Change the image or template that this machine comes from, too";

/// The reason, with advice that leads to a machine that has the new token.
fn explain(seen: &Observed, consequence: &str) -> Why {
    let detail = format!("the cluster's token was changed, and this machine has the old one. {consequence}");
    // `orphan` is a member that has the new token, but knows no live server to which the operator could turn.
    let Some(orphan) = seen.peers.orphaned_reporter else {
        return Why::new(Rule::TokenRetired, detail, ADVICE);
    };
    let next = format!(
        "get the new token from the agent at {orphan}: muster token show. Write it into this machine's token \
         file, then: systemctl restart muster"
    );
    Why::new(Rule::TokenRetired, detail, next)
}

/// Parks a machine that has a retired token and knows no cluster, so that it creates no second one. The
/// finding is saved in the ledger first, because the cluster may be unreachable after the next boot.
///
/// An operator may still restore a backup here, unless a member reports a live server. That gives the old token no
/// power over the surviving machines, because they accept no message under it.
pub(super) fn plan_parking_for_retired_token(seen: &Observed, settings: &Settings) -> Option<Plan> {
    let record = &seen.record;
    if record.certificate.is_some() {
        return None;
    }
    if alone::is_restorer(seen) && !member_reports_live_server(seen) {
        return None;
    }

    let is_reported =
        seen.peers.is_token_retired || seen.live().any(|claim| reports_our_token_as_retired(claim, settings));
    let is_saved = record.retired_token.as_ref().is_some_and(|saved| *saved == settings.token_id());
    if !is_reported && !is_saved {
        return None;
    }

    let why = explain(seen, "It creates no cluster");
    if is_saved {
        return Some(waits(Phase::Parked, why, STEADY_TICK));
    }
    let next = Record { retired_token: Some(settings.token_id()), ..Record::clone(record) };
    Some(commits(Phase::Parked, why, next))
}

/// Whether a member that refuses this machine's retired token also says that it knows a live server.
fn member_reports_live_server(seen: &Observed) -> bool {
    if !seen.peers.is_token_retired {
        // No member has refused the token, so there is no report at all.
        return false;
    }
    // Gossip sets `orphaned_reporter` exactly if none of the refusing members knows a live server.
    seen.peers.orphaned_reporter.is_none()
}

/// Whether a peer says that its own token is retired, and that token may be the one that this machine has.
fn reports_our_token_as_retired(claim: &Claim, settings: &Settings) -> bool {
    if !claim.token.retired {
        return false;
    }
    match &claim.token.uses {
        // Servers also relay the claims of machines with other tokens, so the IDs must be compared.
        Some(token_id) => *token_id == settings.token_id(),
        // Without an ID, nothing shows that the peer has another token. Ignoring it would risk a second cluster.
        None => true,
    }
}

/// Whether this machine has no cluster, and knows that its token is retired.
pub(crate) fn is_token_retired(seen: &Observed, settings: &Settings) -> bool {
    plan_parking_for_retired_token(seen, settings).is_some()
}

/// The warning about a retired token on a machine that knows its cluster, where it blocks nothing.
pub(super) fn warn_of_retired_token(seen: &Observed) -> Option<Why> {
    if !seen.peers.is_token_retired || seen.record.certificate.is_none() {
        return None;
    }
    Some(explain(seen, "The machines with the new token ignore its messages; k3s keeps running"))
}

/// Whether this server serves and a majority of servers use its token. The majority keeps a single machine that
/// got another token by mistake from retiring the right one.
pub fn is_token_used_by_most_servers(seen: View<'_>, settings: &Settings) -> bool {
    let other_servers = seen.peers.peers.values().filter(|peer| is_server_with_our_token(peer));
    let server_names: BTreeSet<&str> =
        other_servers.map(|peer| &*peer.claim.name).chain([&*seen.node.name]).collect();
    let voters = &seen.record.voters;
    // An external database has no list of voters.
    let is_majority = match voters.len() {
        0 => server_names.len() * 2 > settings.servers,
        voter_count => {
            voters.keys().filter(|name| server_names.contains(name.as_str())).count() * 2 > voter_count
        }
    };
    seen.core.serves() && is_majority
}

/// Whether `peer` is a live server that provably has this machine's token. Gossip proves that, because it needs the
/// same token on both sides. Polling does not, because machines with other tokens, such as workers, poll too.
fn is_server_with_our_token(peer: &Peer) -> bool {
    let gossips_with_us = peer.live && !peer.is_polling;
    gossips_with_us && peer.claim.role == Role::Server
}

#[cfg(test)]
mod tests {
    use super::super::decide;
    use super::super::tests::{alone, certified, claim, hears, record, rule, settings, view};
    use super::*;
    use crate::gossip::TokenClaim;

    #[test]
    fn a_machine_with_a_retired_token_creates_no_cluster_for_ever() {
        let ours = settings(&[]);
        let mut seen = alone(&ours);
        assert_ne!(decide(&seen, &ours).phase, Phase::Parked);
        view(&mut seen).is_token_retired = true;
        let plan = decide(&seen, &ours);
        assert_eq!((plan.phase, rule(&plan)), (Phase::Parked, "token-retired"));
        assert!(plan.acts.is_empty(), "{:?}", plan.acts);
        view(&mut seen).orphaned_reporter = Some([10, 0, 0, 2].into());
        assert_eq!(decide(&seen, &ours).phase, Phase::Parked, "the servers may only be switched off");
        // It was rebooted, and the cluster is unreachable.
        let mut later = alone(&ours);
        *record(&mut later) = *plan.commit.unwrap();
        let plan = decide(&later, &ours);
        assert_eq!((plan.phase, rule(&plan)), (Phase::Parked, "token-retired"));
        assert!(plan.commit.is_none());
        // With another token it starts over.
        let other = settings(&[("MUSTER_TOKEN", "another-token-for-tests-0123456789")]);
        assert_ne!(decide(&later, &other).phase, Phase::Parked);
    }

    #[test]
    fn one_that_was_told_stops_the_others_with_the_same_token() {
        let ours = settings(&[]);
        let mut seen = alone(&ours);
        for (uses, parks) in
            [(None, true), (Some(ours.token_id()), true), (Some("an older one".into()), false)]
        {
            let token = TokenClaim { retired: true, uses, ..TokenClaim::default() };
            hears(&mut seen, Claim { token, ..claim(2, &ours) }, &ours);
            assert_eq!(rule(&decide(&seen, &ours)) == "token-retired", parks);
        }
    }

    #[test]
    fn a_member_keeps_running_and_says_so() {
        let ours = settings(&[]);
        let (mut seen, _) = certified(&ours);
        let before = decide(&seen, &ours);
        view(&mut seen).is_token_retired = true;
        let after = decide(&seen, &ours);
        assert_eq!((after.phase, &after.acts), (before.phase, &before.acts));
        assert!(after.why.iter().any(|why| why.rule == Rule::TokenRetired));

        view(&mut seen).orphaned_reporter = Some([10, 0, 0, 2].into());
        assert!(
            warn_of_retired_token(&seen)
                .unwrap()
                .next
                .contains("from the agent at 10.0.0.2: muster token show")
        );
    }
}
