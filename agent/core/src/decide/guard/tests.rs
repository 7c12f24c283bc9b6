//! Tests of when each step's guard allows or refuses it.

use std::collections::BTreeSet;

use super::*;
use crate::decide::heal::{Remedy, VolumeState};
use crate::decide::testing::stand_in::StandIn;
use crate::decide::tests::{alone, settings};
use crate::founding::testing::{ballot, certificate, id};
use crate::types::{CaHash, Datastore, MemberSeen, NodeReady, Why};

const OTHER: [u8; 4] = [10, 0, 0, 3];

fn facts() -> GuardFacts {
    GuardFacts::new(&alone(&settings(&[])))
}

fn quorum(voters: &[u8], alive: &[u8]) -> Known<Quorum> {
    let name = |n: &u8| format!("node{n}");
    let member =
        |n: &u8| MemberSeen { node: name(n), learner: false, address: None, datastore: Datastore::Etcd };
    let alive: BTreeSet<String> = alive.iter().map(name).collect();
    Known::Yes(Quorum { members: voters.iter().map(member).collect(), alive })
}

fn with(data: Data) -> Record {
    Record { data, certificate: Some(certificate(2)), ..Record::new("default") }
}

fn member(role: Role) -> Data {
    Data::Member { role, cluster: certificate(2).cluster_id.clone() }
}

fn joining(role: Role) -> Data {
    Data::Joining { role, cluster: certificate(2).cluster_id.clone() }
}

fn recovering(step: RecoveryStep) -> Data {
    Data::Recovering { cluster: certificate(2).cluster_id.clone(), number: 2, attempt: 1, step }
}

fn provisional() -> Data {
    Data::Provisional { ballot: ballot(1, 1), restores: None }
}

fn discarding() -> Data {
    Data::Discarding { reason: "not chosen".into() }
}

/// Every state that the ledger can give k3s's data, by a short name.
fn states() -> Vec<(&'static str, Data)> {
    vec![
        ("none", Data::None),
        ("provisional", provisional()),
        ("joins-server", joining(Role::Server)),
        ("joins-agent", joining(Role::Agent)),
        ("server", member(Role::Server)),
        ("agent", member(Role::Agent)),
        ("fencing", recovering(RecoveryStep::Fencing)),
        ("resetting", recovering(RecoveryStep::Resetting)),
        ("starting", recovering(RecoveryStep::Starting)),
        ("discarding", discarding()),
    ]
}

/// Lists the states that allow each step that depends only on the ledger, or whose other facts all allow it
/// here.
#[test]
fn the_ledger_says_which_steps_may_be_done() {
    let all = "none provisional joins-server joins-agent server agent fencing resetting starting discarding";
    let ca = certificate(2).ca_hash.clone();
    let other = CaHash::from_digest(&[77; 32]);
    let joins = |ca: &CaHash| Act::Configure {
        wanted: K3sWanted::InCluster { role: Role::Server, server: None, ca: ca.clone() },
    };
    let (server, agent) = (Role::Server, Role::Agent);
    let rows = [
        (Act::PrepareHost, all),
        (Act::FetchK3s, all),
        (Act::Check { address: OTHER.into() }, all),
        (Act::AskMembers { address: OTHER.into(), ca: ca.clone() }, all),
        (Act::Enable { role: server }, all),
        (joins(&ca), all),
        (joins(&other), ""),
        (Act::Start { role: server }, "provisional joins-server joins-agent server agent starting"),
        (Act::Stop { role: server }, "joins-server joins-agent fencing resetting starting"),
        (Act::Stop { role: agent }, "joins-server joins-agent agent fencing resetting starting"),
        (Act::Retire { role: agent }, "joins-server"),
        (Act::Retire { role: server }, "joins-agent"),
        (Act::Restart { role: server, next: false }, "server"),
        (Act::Restart { role: agent, next: false }, "agent"),
        (Act::StopForDrill { costs_quorum: false }, "server"),
        (Act::StopForDrill { costs_quorum: true }, "server"),
        (Act::Mark, "server"),
        (StandIn::act(None, Guard::None), all),
        (StandIn::act(None, Guard::Managed), all),
        (StandIn::act(None, Guard::Member), "server agent fencing resetting starting"),
        (StandIn::act(None, Guard::Server), "server"),
        (StandIn::act(None, Guard::ServerWithQuorum), "server"),
        (StandIn::act(None, Guard::OnlyVoter), ""),
        (StandIn::act(None, Guard::Healer), ""),
        (StandIn::act(None, Guard::MayGoDown(server)), "server"),
        (StandIn::act(None, Guard::MayGoDown(agent)), "agent"),
        (Act::PromoteLearner { member: 7 }, "joins-server"),
        (Act::PromoteLearner { member: 8 }, ""),
        (Act::ResetEtcd { number: 2, attempt: 1 }, "resetting"),
        (Act::ResetEtcd { number: 1, attempt: 1 }, ""),
        (Act::ResetEtcd { number: 2, attempt: 2 }, ""),
        (Act::Discard { number: 1 }, "discarding"),
    ];
    let learner = Some(Learner { member: 7, runtime_is_up: true, has_crashed: false });
    let known = GuardFacts {
        learner,
        quorum: quorum(&[1, 2, 3], &[1, 2, 3]),
        server_down: Known::Yes(true),
        ..facts()
    };
    for (act, allowed) in rows {
        for (state, data) in states() {
            let outcome = confirm_step(&act, &with(data), &known);
            assert_eq!(
                outcome.is_ok(),
                allowed.split(' ').any(|one| one == state),
                "{act:?} {state}: {outcome:?}"
            );
        }
    }
}

#[test]
fn a_drill_stops_a_server_only_where_all_others_vote_and_are_a_majority() {
    let record = with(member(Role::Server));
    let pause = Act::StopForDrill { costs_quorum: false };
    for (voters, alive, allowed) in [
        (&[1, 2, 3][..], &[1, 2, 3][..], true),
        (&[1, 2, 3], &[1, 2], false),
        (&[1, 2], &[1, 2], false),
        (&[1], &[1], false),
        (&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5], true),
        // A majority would remain, but the cluster is not healthy.
        (&[1, 2, 3, 4, 5], &[1, 2, 3, 4], false),
    ] {
        let facts = GuardFacts { quorum: quorum(voters, alive), ..facts() };
        assert_eq!(confirm_step(&pause, &record, &facts).is_ok(), allowed, "{voters:?} {alive:?}");
    }
    assert!(confirm_step(&pause, &record, &facts()).is_err(), "the members are not known");
    assert_eq!(list_questions(&pause), [Question::Quorum]);
}

#[test]
fn a_cluster_is_founded_only_for_a_provisional_one_and_beside_no_certificate() {
    let founds = Act::Configure { wanted: K3sWanted::Provisional };
    for (state, data) in states() {
        let without = Record { data, ..Record::new("default") };
        assert_eq!(confirm_step(&founds, &without, &facts()).is_ok(), state == "provisional", "{state}");
        let beside = Record { certificate: Some(certificate(2)), ..without };
        assert!(confirm_step(&founds, &beside, &facts()).is_err(), "{state}, and a cluster is known");
    }
}

/// A step is refused if a fact that it needs was not fetched or is unknown.
#[test]
fn without_an_answer_nothing_is_done_that_asks() {
    let why = || Why::with_rule_name("dead", "", "");
    let remedy = Remedy::Demote { name: "node3".into(), uid: String::new() };
    let removes = Act::RemoveNode {
        name: "node3".into(),
        address: OTHER.into(),
        by: id(3),
        seen_dead: true,
        is_agent: false,
    };
    let rows = [
        (Act::ResetEtcd { number: 2, attempt: 1 }, recovering(RecoveryStep::Resetting)),
        (Act::Restart { role: Role::Server, next: false }, member(Role::Server)),
        (Act::Heal { remedy, why: why() }, member(Role::Server)),
        (removes, member(Role::Server)),
        (StandIn::act(None, Guard::ServerWithQuorum), member(Role::Server)),
        (StandIn::act(None, Guard::OnlyVoter), member(Role::Server)),
        (StandIn::act(None, Guard::ServerDown), member(Role::Server)),
        (StandIn::act(None, Guard::MayGoDown(Role::Server)), member(Role::Server)),
    ];
    for (act, data) in rows {
        assert!(!list_questions(&act).is_empty(), "{act:?}");
        let heals = GuardFacts { is_healer: true, ..facts() };
        let outcome = confirm_step(&act, &with(data), &heals);
        assert!(matches!(outcome, Err(Refusal::Unknown(_))), "{act:?}: {outcome:?}");
    }
}

#[test]
fn etcd_is_not_reset_beside_a_k3s_that_runs() {
    let reset = Act::ResetEtcd { number: 2, attempt: 1 };
    let runs = GuardFacts { server_down: Known::Yes(false), ..facts() };
    assert!(confirm_step(&reset, &with(recovering(RecoveryStep::Resetting)), &runs).is_err());
}

#[test]
fn a_server_restarts_while_the_others_are_enough() {
    let unread = || Known::unknown("the members of etcd", "no answer");
    let soon = || Known::Yes(RENEW_NOW);
    let later = || Known::Yes(RENEW_NOW + 1);
    for (what, quorum, leaf_ends, may) in [
        ("all three vote", quorum(&[1, 2, 3], &[1, 2, 3]), later(), true),
        ("two of three vote", quorum(&[1, 2, 3], &[1, 2]), later(), false),
        ("three of four vote", quorum(&[1, 2, 3, 4], &[1, 2, 3]), later(), false),
        ("four of five vote", quorum(&[1, 2, 3, 4, 5], &[1, 2, 3, 4]), later(), true),
        ("both of two vote", quorum(&[1, 2], &[1, 2]), later(), true),
        ("it is alone", quorum(&[1], &[1]), later(), true),
        ("nobody can be asked", unread(), later(), false),
        ("the end of its certificates is unknown", unread(), Known::Absent, false),
        ("they end now", unread(), soon(), true),
    ] {
        let facts = GuardFacts { quorum, certificate_secs_left: leaf_ends, ..facts() };
        let outcome = confirm_step(
            &Act::Restart { role: Role::Server, next: false },
            &with(member(Role::Server)),
            &facts,
        );
        assert_eq!(outcome.is_ok(), may, "{what}: {outcome:?}");
    }
}

#[test]
fn a_server_that_has_been_without_a_node_for_long_waits_for_nobody() {
    let restart = Act::Restart { role: Role::Server, next: false };
    let two =
        |nodeless| GuardFacts { quorum: quorum(&[1, 2, 3], &[1, 2]), nodeless_for: nodeless, ..facts() };
    let is_allowed = |nodeless| confirm_step(&restart, &with(member(Role::Server)), &two(nodeless)).is_ok();
    assert_eq!((is_allowed(NODELESS_OUTAGE_DELAY), is_allowed(NODELESS_OUTAGE_DELAY / 2)), (true, false));
}

#[test]
fn a_newcomers_name_is_freed_only_where_its_old_self_is_gone() {
    let ready = || Known::Yes(NodeReady::Ready);
    let silent = || Known::Yes(NodeReady::Unheard("NodeStatusUnknown".into()));
    let node = |ready: Known<NodeReady>, at: u8, server: bool, deleting: bool| {
        Known::Yes(NodeSeen {
            instance: None,
            keys: None,
            name: "node3".into(),
            uid: "3".into(),
            ready,
            identity: None,
            order: None,
            cordoned: false,
            ready_changed_unix: None,
            server,
            deleting,
            addresses: vec![[10, 0, 0, at].into()],
            volume_state: VolumeState::default(),
        })
    };
    let with_volume = |owner: Option<u8>| {
        node(silent(), 3, false, false).map(|node| NodeSeen {
            identity: owner.map(|owner| id(owner).as_str().to_owned()),
            volume_state: VolumeState { has_volumes: true, ..VolumeState::default() },
            ..node
        })
    };
    let ready_node_of = |owner: u8| with_volume(Some(owner)).map(|node| NodeSeen { ready: ready(), ..node });
    let three = || quorum(&[1, 2, 3], &[1, 2]);
    let removes = |name: &str, at: u8, seen_dead: bool| Act::RemoveNode {
        name: name.into(),
        address: [10, 0, 0, at].into(),
        by: id(7),
        seen_dead,
        is_agent: false,
    };
    let for_an_agent = |at: u8| Act::RemoveNode {
        name: "node3".into(),
        address: [10, 0, 0, at].into(),
        by: id(7),
        seen_dead: false,
        is_agent: true,
    };
    let rows = [
        ("its kubelet is silent", removes("node3", 3, false), three(), node(silent(), 3, true, false), true),
        (
            "its old self was seen dead",
            removes("node3", 3, true),
            three(),
            node(ready(), 3, true, false),
            true,
        ),
        ("its kubelet speaks", removes("node3", 3, false), three(), node(ready(), 3, true, false), false),
        ("a server elsewhere", removes("node3", 33, true), three(), node(silent(), 3, true, false), false),
        (
            "a server elsewhere that etcd does not list",
            removes("node3", 33, false),
            quorum(&[1, 2], &[1, 2]),
            node(silent(), 3, true, false),
            true,
        ),
        ("an agent elsewhere", removes("node3", 33, false), three(), node(silent(), 3, false, false), true),
        ("an agent elsewhere with a volume", removes("node3", 33, false), three(), with_volume(None), false),
        ("an agent's own Node with a volume", for_an_agent(33), three(), with_volume(Some(7)), true),
        ("a demoted server's Ready Node", for_an_agent(3), three(), ready_node_of(7), true),
        ("another server's Ready Node", for_an_agent(3), three(), ready_node_of(8), false),
        ("a server's own Node", removes("node3", 33, false), three(), with_volume(Some(7)), false),
        ("a Node with a volume at its address", for_an_agent(3), three(), with_volume(None), true),
        ("a promoted agent's Node", removes("node3", 3, true), three(), with_volume(None), false),
        (
            "an agent elsewhere that speaks",
            removes("node3", 33, true),
            three(),
            node(ready(), 3, false, false),
            false,
        ),
        ("it goes already", removes("node3", 3, true), three(), node(silent(), 3, true, true), false),
        ("a password alone is left", removes("node3", 3, false), three(), Known::Absent, true),
        ("its Node cannot be read", removes("node3", 3, true), three(), Known::unknown("x", "y"), false),
        ("no quorum", removes("node3", 3, true), quorum(&[1, 2, 3], &[1]), Known::Absent, false),
        ("this machine's name", removes("node1", 3, true), three(), Known::Absent, false),
        ("this machine's address", removes("node3", 1, true), three(), Known::Absent, false),
    ];
    for (what, act, quorum, node, may) in rows {
        let facts = GuardFacts { quorum, node, ..facts() };
        let outcome = confirm_step(&act, &with(member(Role::Server)), &facts);
        assert_eq!(outcome.is_ok(), may, "{what}: {outcome:?}");
    }
}

#[test]
fn a_place_in_a_database_is_taken_and_left_by_who_has_nothing_of_its_own() {
    let takes = || Act::HoldDatabase { instead: None };
    for (state, data) in states() {
        let without = Record { data, ..Record::new("default") };
        for act in [takes(), Act::FreeDatabase] {
            assert_eq!(confirm_step(&act, &without, &facts()).is_ok(), state == "none", "{act:?} {state}");
        }
        let beside = Record { certificate: Some(certificate(2)), ..without };
        assert!(confirm_step(&takes(), &beside, &facts()).is_err(), "{state}, and a cluster is known");
    }
}

#[test]
fn a_backup_is_brought_back_only_for_the_founding_that_names_it() {
    let restores =
        |backup: &str, ballot| Act::Restore { backup: backup.into(), ballot, terms: Box::default() };
    let down = GuardFacts { server_down: Known::Yes(true), ..facts() };
    for (state, data) in states() {
        let record = Record { data, ..Record::new("default") };
        assert!(confirm_step(&restores("monday", 1), &record, &down).is_err(), "{state}");
    }
    let data = Data::Provisional { ballot: ballot(1, 1), restores: Some("monday".into()) };
    let named = Record { data, ..Record::new("default") };
    assert_eq!(confirm_step(&restores("monday", 1), &named, &down), Ok(()));
    assert!(confirm_step(&restores("sunday", 1), &named, &down).is_err());
    assert!(confirm_step(&restores("monday", 2), &named, &down).is_err());
    let beside = Record { certificate: Some(certificate(2)), ..named };
    assert!(confirm_step(&restores("monday", 1), &beside, &down).is_err());
}

#[test]
fn k3s_is_not_restarted_into_a_file_that_cannot_be_read() {
    let mut seen = alone(&settings(&[]));
    let fault = Unread { what: "60-pods.yaml".into(), cause: "line 4".into() };
    seen.restart.settings.unreadable = Some(fault);
    for (role, act) in [
        (Role::Agent, Act::Restart { role: Role::Agent, next: false }),
        (Role::Agent, StandIn::act(None, Guard::MayGoDown(Role::Agent))),
        (Role::Server, Act::StopForDrill { costs_quorum: true }),
    ] {
        assert!(confirm_step(&act, &with(member(role)), &facts()).is_ok(), "{act:?}");
        assert!(confirm_step(&act, &with(member(role)), &GuardFacts::new(&seen)).is_err(), "{act:?}");
    }
}
