//! Adds advice about firewalls to a plan's reasons when machines cannot reach each other.

use super::observed::Observed;
use super::plan::Plan;
use crate::types::{Rule, SUPERVISOR_PORT, Why};

/// Rules that indicate a connection problem between machines.
const CONNECTION_RULES: [Rule; 6] = [
    Rule::FounderUnproven,
    Rule::NoPeerAnswers,
    Rule::FounderSilent,
    Rule::NoServerLive,
    Rule::ServerUnproven,
    Rule::MembersUnknown,
];

/// Adds known firewall details to the reasons of a plan.
pub(super) fn explain(seen: &Observed, plan: &mut Plan) {
    let own_firewall = suspect_own_firewall(seen, plan);
    // `muster up` shows only the first reason, so that one must not just say that Muster retries.
    let closed = seen.host.closed_ports.iter().find(|closed| closed.port == SUPERVISOR_PORT);
    if let (Some(closed), Some(first)) = (closed, plan.why.first_mut())
        && first.has_any_rule(&CONNECTION_RULES)
    {
        first.next = format!("check the firewalls: {}", closed.why().detail).into();
    }
    plan.why.extend(own_firewall);
}

/// Reports this machine's firewall, if it may be the cause. It is a suspect even if the closed port is on another
/// machine, because the machines of a group have the same setup.
fn suspect_own_firewall(seen: &Observed, plan: &Plan) -> Option<Why> {
    let found = seen.host.firewall.clone()?;
    let shows_partition = |rule: &str| CONNECTION_RULES.iter().any(|known| rule == known.name());
    // The machine that creates the cluster only sees missing votes, so check the reasons that its peers gossip.
    let awaits_votes = plan.why.first().is_some_and(|why| why.rule == Rule::WaitingForVotes);
    let is_partitioned = shows_partition(&plan.why.first()?.rule)
        || (awaits_votes && seen.live().any(|claim| shows_partition(&claim.why)));
    is_partitioned.then(|| {
        let detail = format!("{}, and may block connections between the machines", found.detail);
        let next = format!("on every machine: {}; then systemctl restart muster", found.next);
        Why::with_rule_name(found.rule, detail, next)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::decide;
    use crate::decide::tests::{address, alone, claim, hears, record, settings};
    use crate::founding::testing::{ballot, certificate};
    use crate::founding::{Certificate, Proposal, Register};
    use crate::gossip::Claim;
    use crate::types::Known;

    #[test]
    fn a_firewall_is_named_while_a_machine_cannot_be_reached_and_only_then() {
        let ours = settings(&[]);
        let parameters_hash = ours.parameters().hash();
        let proposed = Certificate { parameters_hash, ..(*certificate(2)).clone() };
        let proposal = Some(Proposal { ballot: ballot(1, 2), certificate: Some(proposed.into()) });
        let mut seen = alone(&ours);
        let reasons = |seen: &Observed| {
            let why = decide(seen, &ours).why;
            (why[0].rule.to_string(), why.iter().any(|why| why.rule == *"host.firewall"))
        };
        assert_eq!(reasons(&seen), ("no-peer-answers".to_owned(), false), "there is none");
        seen.host.firewall = Some(crate::decide::tests::unmet("firewall"));
        assert_eq!(reasons(&seen), ("no-peer-answers".to_owned(), true));
        hears(&mut seen, claim(3, &ours), &ours);
        assert_eq!(reasons(&seen), ("waiting-for-founders".to_owned(), false));
        let promised = Some(Register { promised: Some(ballot(1, 2)), accepted: None });
        record(&mut seen).register = promised.clone().unwrap_or_default();
        hears(&mut seen, Claim { register: promised.clone(), proposal, ..claim(2, &ours) }, &ours);
        let theirs = Claim { register: promised, ..claim(3, &ours) };
        hears(&mut seen, theirs, &ours);
        seen.ca_checks.insert(address(2), Known::unknown("node2", "timed out"));
        assert_eq!(reasons(&seen), ("founder-unproven".to_owned(), true));
    }

    #[test]
    fn a_closed_port_becomes_the_advice_of_a_machine_that_waits_for_a_server() {
        let mut seen = alone(&settings(&[]));
        seen.host.closed_ports.push(crate::decide::ClosedPort {
            server: "node2".to_owned(),
            address: address(2),
            port: 6443,
            error: "timed out".to_owned(),
            to_open: String::new(),
        });
        for (rule, next) in [
            (Rule::FounderUnproven, "check the firewalls: node2 answers in gossip, but TCP port 6443 of"),
            (Rule::FetchingK3s, "retries"),
        ] {
            let mut plan = Plan { why: vec![Why::new(rule, "", "retries")], ..decide(&seen, &settings(&[])) };
            explain(&seen, &mut plan);
            assert!(plan.why[0].next.starts_with(next), "{plan:?}");
        }
    }
}
