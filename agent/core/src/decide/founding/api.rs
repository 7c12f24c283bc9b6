//! Keeps a new cluster from being created while another one answers at a configured API address. A nominee is a
//! founder that is trying to create the cluster.

use super::{founders, restore};
use crate::config::Settings;
use crate::decide::observed::Observed;
use crate::decide::plan::Act;
use crate::gossip::Claim;
use crate::ledger::Data;
use crate::types::{CaHash, Known, Rule, Why};

/// Why an API address keeps this machine from voting and from creating a cluster.
///
/// An address that does not answer usually belongs to a load balancer that has no server behind it yet: it
/// accepts connections and closes them, or lets them time out. A cluster that this machine cannot reach looks
/// the same. The founders can tell the two apart, because a founder records each cluster that it approves.
///
/// - Suppose that the setting `founders` lists addresses, and that all those machines are up and know no cluster.
///   Then no cluster exists, and the API address need not answer. This is wrong only if more founders were replaced
///   than the election tolerates anyway (docs/development/founding.md, "The bound").
/// - If `founders` is only a number above 1, the full set of founders is unknown, so the address must answer.
pub(in crate::decide) fn find_blocker(seen: &Observed, settings: &Settings) -> Option<Why> {
    if let Some((address, _)) = seen.api.iter().find(|(_, answer)| is_other_cluster(seen, answer)) {
        let detail = format!("a cluster already answers at {address}");
        let next = "this machine joins when a machine of that cluster answers. It creates no cluster while \
                    that address answers";
        return Some(Why::new(Rule::ApiAnswers, detail, next));
    }
    // Silence is expected during a restore: the cloud has confirmed the cluster's loss, or an operator has ordered it.
    if restore::is_loss_proven(seen, settings) || seen.record.restores_alone() {
        return None;
    }
    let (address, unread) = seen.api.iter().find_map(|(address, answer)| match answer {
        Known::Unknown(unread) => Some((address, unread)),
        Known::Yes(_) | Known::Absent => None,
    })?;
    let detail = format!("cannot tell whether a cluster answers at {address}: {}", unread.cause);
    let are_all_founders_known = !settings.listed_founders.is_empty() || settings.founders == 1;
    let missing = founders::list_missing_founders(seen, settings);
    let next = match missing.as_slice() {
        [] if are_all_founders_known => return None,
        [] => format!(
            "asked again. If these machines have no cluster yet, {}",
            founders::advise_founder_list(seen, settings)
        ),
        missing => format!(
            "asked again. Muster needs no answer once all machines that founders lists are up. Not up yet: \
             {}",
            founders::join_addresses(missing)
        ),
    };
    Some(Why::new(Rule::ApiUnknown, detail, next))
}

pub(super) fn shows_other_cluster(seen: &Observed) -> bool {
    seen.api.iter().any(|(_, answer)| is_other_cluster(seen, answer))
}

fn is_other_cluster(seen: &Observed, answer: &Known<CaHash>) -> bool {
    answer.yes().is_some_and(|ca| !is_provisional(seen, ca))
}

/// Whether this CA belongs to the provisional cluster of this machine or of a nominee. A load balancer forwards to
/// such a cluster as soon as its k3s listens, and that answer must not block the cluster's own approval.
pub(super) fn is_provisional(seen: &Observed, ca: &CaHash) -> bool {
    let is_own_cluster =
        matches!(seen.record.data, Data::Provisional { .. }) && seen.k3s.disk_ca.yes() == Some(ca);
    let proposes_or_serves_it = |nominee: &Claim| {
        let proposed = nominee.proposal.as_ref().and_then(|proposal| proposal.certificate.as_ref());
        let served_ca = seen.ca_checks.get(&nominee.address).and_then(Known::yes);
        proposed.is_some_and(|certificate| certificate.ca_hash == *ca) || served_ca == Some(ca)
    };
    is_own_cluster || nominees(seen).any(proposes_or_serves_it)
}

/// Fetches each nominee's CA directly, because its k3s may answer at the API address before its claim has the CA.
pub(in crate::decide) fn request_nominee_cas(seen: &Observed) -> Vec<Act> {
    let addresses = nominees(seen).map(|claim| claim.address);
    addresses
        .filter(|address| !seen.ca_checks.contains_key(address))
        .map(|address| Act::Check { address })
        .collect()
}

fn nominees(seen: &Observed) -> impl Iterator<Item = &Claim> {
    seen.live().filter(|claim| claim.certificate.is_none() && claim.proposal.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::decide;
    use crate::decide::tests::{address, alone, claim, hears, record, settings};
    use crate::founding::Proposal;
    use crate::founding::testing::{ballot, certificate};

    const VIP: &str = "https://10.0.0.100:6443";

    fn behind(answer: Known<CaHash>, others: &[u8], settings: &Settings) -> Observed {
        let mut seen = alone(settings);
        for n in others {
            hears(&mut seen, claim(*n, settings), settings);
        }
        seen.api.insert(VIP.to_owned(), answer);
        seen
    }

    #[test]
    fn a_silent_balancer_stops_nobody_where_all_that_may_vote_are_here_and_know_no_cluster() {
        let silent = || Known::unknown("the balancer", "tls handshake eof");
        let listed = settings(&[("MUSTER_FOUNDERS", "10.0.0.1,10.0.0.2,10.0.0.3")]);
        let number = settings(&[]);
        let single = settings(&[("MUSTER_SERVERS", "1"), ("MUSTER_FOUNDERS", "10.0.0.1")]);
        for (ours, others, waits_for) in [
            (&listed, &[2, 3][..], None),
            (&listed, &[2, 3, 4, 5], None),
            (&single, &[], None),
            (&listed, &[2], Some("Not up yet: 10.0.0.3")),
            (&listed, &[2, 4, 5, 6], Some("Not up yet: 10.0.0.3")),
            // More machines than these may vote, and may have voted.
            (&number, &[2, 3], Some(r#"founders = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]"#)),
        ] {
            let why = find_blocker(&behind(silent(), others, ours), ours);
            assert_eq!(why.is_some(), waits_for.is_some(), "{others:?}: {why:?}");
            if let (Some(why), Some(words)) = (why, waits_for) {
                assert_eq!(why.rule, Rule::ApiUnknown);
                assert!(why.next.ends_with(words) && why.detail.ends_with("tls handshake eof"), "{why:?}");
            }
        }
        // One founder is up but does not vote: it may know of a cluster that it cannot report.
        let mut seen = behind(silent(), &[2], &listed);
        hears(&mut seen, Claim { eligible: false, ..claim(3, &listed) }, &listed);
        assert!(find_blocker(&seen, &listed).is_some());
        // An address that answers blocks the founding, whichever founders are up.
        let answers = behind(Known::Yes(CaHash::from_digest(&[1; 32])), &[2, 3], &listed);
        assert_eq!(find_blocker(&answers, &listed).unwrap().rule, Rule::ApiAnswers);
    }

    /// The balancer forwards to the founder as soon as its k3s listens. If voting stopped then, the founding
    /// would never finish.
    #[test]
    fn the_cluster_that_is_voted_for_is_not_another_one() {
        let ours = settings(&[]);
        let ca = certificate(2).ca_hash.clone();
        let nominee = |certificate| {
            let proposal = Some(Proposal { ballot: ballot(1, 2), certificate });
            let mut seen = behind(Known::Yes(ca.clone()), &[3], &ours);
            hears(&mut seen, Claim { proposal, ..claim(2, &ours) }, &ours);
            seen
        };
        assert_eq!(find_blocker(&nominee(Some(certificate(2))), &ours), None);
        // Not proposed yet: the nominee itself is asked.
        let mut early = nominee(None);
        let plan = decide(&early, &ours);
        assert_eq!(
            (&*plan.why[0].rule, plan.acts),
            ("api-answers", vec![Act::Check { address: address(2) }])
        );
        early.ca_checks.insert(address(2), Known::Yes(CaHash::from_digest(&[1; 32])));
        assert!(find_blocker(&early, &ours).is_some(), "the nominee serves another CA");
        early.ca_checks.insert(address(2), Known::Yes(ca.clone()));
        assert_eq!(find_blocker(&early, &ours), None);
        // The founder itself.
        let mut own = behind(Known::Yes(ca.clone()), &[2, 3], &ours);
        own.k3s.disk_ca = Known::Yes(ca);
        assert!(find_blocker(&own, &ours).is_some(), "data that no founding made");
        record(&mut own).data = Data::Provisional { ballot: ballot(1, 1), restores: None };
        assert_eq!(find_blocker(&own, &ours), None);
    }
}
