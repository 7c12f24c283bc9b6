//! The rules that park a machine.
//!
//! Three of them detect a cloned or rolled-back disk. Claims are numbered by a generation and a counter. The `echo`
//! is the highest claim that peers have under this machine's identity, but that this process has not published. If
//! such a claim has this process's generation, it seems to come from a `twin`: a running copy of this machine.

use std::time::Duration;

use super::observed::Observed;
use super::plan::{STEADY_TICK, WAITING_TICK, commits, waits};
use super::rules::{MachineRule, RuleResult};
use super::{retired, warnings};
use crate::config::Settings;
use crate::gossip::Role;
use crate::ledger::{Data, Record};
use crate::types::{Phase, Rule, Why};

/// How long a machine that polls instead of gossiping may still count as live after it has stopped.
const POLLING_LIVENESS: Duration = Duration::from_secs(150);

/// If the disk looks rolled back again within this time of a rollback that the ledger records, a clone runs at the
/// same address. It cannot be a second real rollback, because that would have erased the record.
const ROLLBACK_INTERVAL_SECONDS: u64 = 600;

/// The first matching rule decides. `continues_after_rollback` lets a member go on, so it must precede the two rules
/// that would park that member. Otherwise the order only selects the message.
const PARKED: &[MachineRule] = &[
    // The machine does not match its configuration or its disk.
    cluster_was_renamed,
    continues_after_rollback,
    is_behind_its_claims,
    has_a_twin,
    |seen, settings| retired::plan_parking_for_retired_token(seen, settings).map(RuleResult::Plan),
    // These keep a newcomer out, and never stop a member.
    super::group::hold_newcomer,
    has_left,
    name_is_taken,
    address_is_shared,
    // k3s could not run here.
    host_is_unfit,
    has_unrecorded_server_data,
];

pub(super) fn decide(seen: &Observed, settings: &Settings) -> Option<RuleResult> {
    PARKED.iter().find_map(|rule| rule(seen, settings))
}

fn parks(why: Why, wake: Duration) -> Option<RuleResult> {
    RuleResult::plan(waits(Phase::Parked, why, wake))
}

fn cluster_was_renamed(seen: &Observed, settings: &Settings) -> Option<RuleResult> {
    let old = &seen.record.cluster;
    if *old == settings.cluster {
        return None;
    }
    let detail =
        format!("this machine belongs to cluster {old:?}, and the configuration says {:?}", settings.cluster);
    let next = "put the old name back, and restart muster: a cluster cannot be renamed. Only to move this \
                one machine to another cluster: muster reset";
    parks(Why::new(Rule::ClusterRenamed, detail, next), STEADY_TICK)
}

/// Skips to a later generation after this member's disk was rolled back, because peers ignore claims that are
/// older than the last they saw. That is safe, because a member no longer votes on creating a cluster.
fn continues_after_rollback(seen: &Observed, _: &Settings) -> Option<RuleResult> {
    let echo = seen.peers.echo?;
    let is_behind = (echo.generation, echo.counter) > (seen.node.generation, seen.node.counter);
    // A rolled-back disk may reuse a generation, and then its own earlier claims look like a twin's.
    let looks_rolled_back = is_behind || seen.peers.has_twin;
    // Only a member whose echo has its own address may continue. The next two rules park any other machine.
    let must_park = !seen.record.is_member() || echo.address != seen.node.address;
    if !looks_rolled_back || must_park {
        return None;
    }
    let now = seen.now_unix;
    if seen.record.rolled_back_unix.is_some_and(|last| last.abs_diff(now) < ROLLBACK_INTERVAL_SECONDS) {
        return None;
    }

    let generation = echo.generation.saturating_add(1);
    let next = Record { generation, rolled_back_unix: Some(now), ..Record::clone(&seen.record) };
    let detail = "this machine's disk was rolled back to an earlier state";
    let why =
        Why::new(Rule::DiskRolledBack, detail, "it continues, and Muster repairs k3s if that is needed");
    RuleResult::plan(commits(Phase::Degraded, why, next))
}

fn is_behind_its_claims(seen: &Observed, _: &Settings) -> Option<RuleResult> {
    let own = (seen.node.generation, seen.node.counter);
    let echo = seen.peers.echo.filter(|echo| (echo.generation, echo.counter) > own)?;
    let detail = format!(
        "other machines know a later state of this machine (generation {}, counter {}) than its disk has {own:?}",
        echo.generation, echo.counter
    );
    let next = "another machine runs with a copy of this disk, or this disk was rolled back; make the copy a new \
                node: run muster reset there";
    parks(Why::new(Rule::IdentityCloned, detail, next), STEADY_TICK)
}

fn has_a_twin(seen: &Observed, _: &Settings) -> Option<RuleResult> {
    if !seen.peers.has_twin {
        return None;
    }
    let detail = "another machine uses this machine's identity";
    let next = "a copy of this disk runs elsewhere; make the copy a new node: run muster reset there";
    parks(Why::new(Rule::IdentityCloned, detail, next), STEADY_TICK)
}

fn has_left(seen: &Observed, _: &Settings) -> Option<RuleResult> {
    if seen.record.data != Data::None {
        return None;
    }
    let leave = seen.heal.requests.leave.as_ref()?;
    let next = "it stays out, also after a reboot. To join again: muster leave --cancel";
    parks(Why::new(Rule::LeftCluster, leave.reason.clone(), next), STEADY_TICK)
}

/// Keeps a new machine out while another has its name, because k3s would refuse it forever. A machine that is
/// joining and has nothing on its disk counts as new.
fn name_is_taken(seen: &Observed, settings: &Settings) -> Option<RuleResult> {
    let joins_without_data = matches!(seen.record.data, Data::Joining { .. }) && seen.k3s.has_no_data();
    let is_new = seen.record.data == Data::None || joins_without_data;
    if !is_new {
        return None;
    }
    let other = seen.live().find(|c| c.name == seen.node.name && c.address != seen.node.address)?;
    let polls = seen.peers.peers.get(&other.owner).is_some_and(|peer| peer.is_polling);
    let may_have_stopped =
        polls && other.role == Role::Agent && seen.age(seen.watch.muster_started_at) < POLLING_LIVENESS;
    if may_have_stopped {
        let detail = format!(
            "{} has recently answered at {}, and may be this machine before a reboot",
            other.name, other.address
        );
        let why = Why::new(Rule::NameRecentlyUsed, detail, "joins when that address no longer answers");
        return RuleResult::plan(waits(Phase::Seeking, why, WAITING_TICK));
    }

    let (source, next) = explain_name(seen, settings);
    let detail = format!("{} at {} has the same name as this node, {source}", other.name, other.address);
    let mut plan = waits(Phase::Parked, Why::new(Rule::DuplicateName, detail, next), WAITING_TICK);
    // Forget a node name from an earlier membership, because it would overrule the operator's new host name.
    if seen.record.node_name.is_some() {
        plan.commit = Some(Box::new(Record { node_name: None, ..Record::clone(&seen.record) }));
    }
    RuleResult::plan(plan)
}

/// Where this machine's name comes from, and how to change it.
fn explain_name(seen: &Observed, settings: &Settings) -> (String, &'static str) {
    match settings.given_name.as_ref().filter(|given| given.name == seen.node.name) {
        Some(given) => (
            format!("which takes it from node-name ({})", given.origin),
            "remove node-name there to use the host name, or give every machine its own. Then restart Muster",
        ),
        None => (
            "which takes it from its host name".to_owned(),
            "give every machine a host name of its own, or set node-name; continues by itself",
        ),
    }
}

/// Keeps a new machine out while another has its address, because a check of the CA there could reach either.
fn address_is_shared(seen: &Observed, _: &Settings) -> Option<RuleResult> {
    if seen.record.data != Data::None {
        return None;
    }
    let why = warnings::warn_of_shared_address(seen)?;
    parks(why, WAITING_TICK)
}

fn host_is_unfit(seen: &Observed, _: &Settings) -> Option<RuleResult> {
    let (first_problem, other_problems) = seen.host.blocks_all.split_first()?;
    let mut plan = waits(Phase::Parked, first_problem.clone(), WAITING_TICK);
    plan.why.extend_from_slice(other_problems);
    RuleResult::plan(plan)
}

fn has_unrecorded_server_data(seen: &Observed, _: &Settings) -> Option<RuleResult> {
    let has_unknown_data = seen.k3s.server_data.yes().is_some() && seen.record.is_new();
    if !has_unknown_data || !seen.host.prepared {
        return None;
    }
    let detail = "this machine has data of a k3s server, and Muster has no record of its cluster";
    let next = "a cluster may depend on it, so nothing is changed here. If Muster ran here before, put its state \
                directory back as it was last. Only if nobody needs the data any more, make this machine a new \
                node: muster reset";
    parks(Why::new(Rule::UnclaimedData, detail, next), STEADY_TICK)
}

#[cfg(test)]
mod tests {
    use super::super::decide;
    use super::super::tests::{alone, certified, claim, hears, record, rule, settings, view};
    use super::*;
    use crate::config::GivenName;
    use crate::gossip::{Claim, OwnClaimEcho};

    #[test]
    fn only_a_member_at_its_own_address_continues_after_a_rollback_and_only_once() {
        let ours = settings(&[]);
        let (mut seen, born) = certified(&ours);
        let echo = OwnClaimEcho { generation: 7, counter: 3, address: seen.node.address };
        view(&mut seen).echo = Some(echo);
        assert_eq!(rule(&decide(&seen, &ours)), "identity-cloned", "it is no member");

        record(&mut seen).data = Data::member(Role::Server, &born);
        let written = decide(&seen, &ours).commit.unwrap();
        assert_eq!((written.generation, &written.data), (8, &seen.record.data));

        view(&mut seen).echo = Some(OwnClaimEcho { address: [10, 9, 9, 9].into(), ..echo });
        assert_eq!(rule(&decide(&seen, &ours)), "identity-cloned", "a copy runs elsewhere");

        *record(&mut seen) = *written;
        view(&mut seen).echo = Some(OwnClaimEcho { generation: 10, ..echo });
        assert_eq!(rule(&decide(&seen, &ours)), "identity-cloned", "a copy has the same address");
    }

    #[test]
    fn a_worker_is_not_told_to_rename_itself_until_its_former_self_would_be_silent() {
        let ours = settings(&[]);
        let mut seen = alone(&ours);
        hears(&mut seen, Claim { name: "node1".into(), role: Role::Agent, ..claim(2, &ours) }, &ours);
        view(&mut seen).peers.values_mut().for_each(|peer| peer.is_polling = true);
        assert_eq!(rule(&decide(&seen, &ours)), "name-recently-used");

        seen.now += POLLING_LIVENESS;
        assert_eq!(rule(&decide(&seen, &ours)), "duplicate-name");
    }

    #[test]
    fn a_duplicate_name_is_reported_with_its_source() {
        const FILE: &str = "/etc/rancher/k3s/config.yaml:2";
        for (name, source) in
            [(Some("node1"), FILE), (Some("removed-since"), "its host name"), (None, "its host name")]
        {
            let given_name = name.map(|name| GivenName { name: name.to_owned(), origin: FILE.to_owned() });
            let ours = Settings { given_name, ..settings(&[]) };
            let mut seen = alone(&ours);
            hears(&mut seen, Claim { name: "node1".into(), ..claim(2, &ours) }, &ours);

            let why = &decide(&seen, &ours).why[0];
            assert!(why.rule == Rule::DuplicateName && why.detail.contains(source), "{why:?}");
        }
    }

    /// Behind a NAT every virtual machine may have the same address.
    #[test]
    fn a_newcomer_whose_address_another_machine_claims_waits_and_a_member_goes_on() {
        let ours = settings(&[]);
        let (seen, born) = certified(&ours);
        for (mut seen, newcomer) in [(alone(&ours), true), (seen.clone(), true), (seen, false)] {
            if !newcomer {
                record(&mut seen).data =
                    Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
            }
            seen.host.address_shared_with.push("node2".to_owned());
            assert!(warnings::of_machine(&seen).any(|why| why.rule == Rule::AddressShared));
            let plan = decide(&seen, &ours);
            assert_eq!(rule(&plan) == "address-shared", newcomer, "{plan:?}");
            assert!(
                !newcomer || plan.phase == Phase::Parked && plan.acts.is_empty() && plan.commit.is_none()
            );
        }
    }
}
