//! Table tests of recovery decisions, and tests of the survivor's steps with a crash at every line.

use std::collections::BTreeSet;

use super::*;
use crate::decide::heal::{NodeSeen, VolumeState};
use crate::decide::recover::{FoldRequest, RecoverRequest, ResetSeen};
use crate::gossip::{NoVote, recovery_signature};
use crate::identity::NodeKey;
use crate::k3s::gate::GateLedger;
use crate::ledger::{Fold, RecoveryStep, RememberedPeer};
use crate::types::{Datastore, Instant, LogEnd, MemberSeen, NodeReady, Recovery, Rule};

fn recovery(number: u64, survivor: u8) -> Recovery {
    Recovery {
        number,
        cluster: certificate(1).cluster_id.clone(),
        survivor: id(survivor),
        name: format!("node{survivor}"),
        reason: "rack flooded".into(),
        keeps: false,
        restores: None,
        signature: String::new(),
    }
}

/// A peer's entry in the ledger. The cluster itself has confirmed some peers as voters.
fn met(n: u8, voter: bool) -> (NodeId, RememberedPeer) {
    let address = std::net::SocketAddr::new(address(n), 7846);
    (id(n), RememberedPeer { name: format!("node{n}"), address, voter })
}

fn member(role: Role) -> Data {
    Data::Member { role, cluster: certificate(1).cluster_id.clone() }
}

fn recovering(number: u64, attempt: u32, step: RecoveryStep) -> Data {
    Data::Recovering { cluster: certificate(1).cluster_id.clone(), number, attempt, step }
}

/// Node 1, one of three servers. The others are silent, and k3s is up without a quorum.
fn stranded(ours: &Settings) -> Observed {
    let mut seen = alone(ours);
    for n in [2, 3] {
        hears(&mut seen, server(n, &certificate(1), ours), ours);
    }
    for peer in view(&mut seen).peers.values_mut() {
        peer.live = false;
    }
    let kept = record(&mut seen);
    kept.certificate = Some(certificate(1));
    kept.ever_certified = true;
    kept.served = true;
    kept.data = member(Role::Server);
    kept.voters = (1..=3).map(|n| (format!("node{n}"), address(n))).collect();
    kept.peers = [met(2, true), met(3, true), met(4, false)].into();
    seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
    seen.k3s.server_data = Known::Yes(());
    seen.k3s.disk_ca = Known::Yes(certificate(1).ca_hash.clone());
    seen.k3s.configuration = Known::Yes(());
    seen.k3s.voter = Known::Yes(false);
    seen.k3s.api = Known::Yes(false);
    seen
}

fn request() -> RecoverRequest {
    RecoverRequest {
        after: 0,
        survivor: "node1".into(),
        reason: "rack flooded".into(),
        destroyed: BTreeSet::from(["node2".to_owned(), "node3".to_owned()]),
        may_return: false,
        restores: None,
        asked_unix: 0,
    }
}

#[test]
fn a_request_is_carried_out_only_while_the_quorum_is_lost() {
    let ours = settings(&[]);
    type Change = fn(&mut Observed, &Settings);
    let cases: &[(&str, bool, Change)] = &[
        ("recovering", true, |_, _| {}),
        // A stale request does nothing, and is not reported as refused either.
        ("quorum-lost", false, |seen, _| record(seen).recovery = Some(recovery(3, 1))),
        ("recovery-refused", false, |seen, _| {
            heal_of(seen).requests.recover.as_mut().unwrap().survivor = "node2".into();
        }),
        ("recovery-refused", false, |seen, _| {
            heal_of(seen).requests.recover.as_mut().unwrap().destroyed.clear();
        }),
        ("recovery-refused", false, |seen, _| seen.k3s.voter = Known::Yes(true)),
        ("recovery-refused", false, |seen, ours| hears(seen, server(2, &certificate(1), ours), ours)),
        ("recovery-refused", false, |seen, ours| {
            hears(seen, Claim { voter: Some(false), ..server(2, &certificate(1), ours) }, ours);
        }),
        ("recovery-refused", false, |seen, _| record(seen).data = member(Role::Agent)),
        ("recovery-refused", false, |seen, _| heal_of(seen).own.tombstone = Known::Yes(())),
        ("recovery-refused", false, |seen, _| heal_of(seen).own.is_removed_by_log = true),
        // A server that etcd has removed does not count towards a majority, and need not be destroyed.
        ("recovering", true, |seen, ours| {
            hears(
                seen,
                Claim { voter: None, no_vote: Some(NoVote::Removed), ..server(2, &certificate(1), ours) },
                ours,
            );
            heal_of(seen).requests.recover.as_mut().unwrap().destroyed.remove("node2");
        }),
        ("recovery-refused", false, |seen, _| seen.k3s.server_data = Known::unknown("data", "I/O error")),
        ("recovery-waits-for-gossip", false, |seen, _| seen.watch.muster_started_at = Instant::from_secs(99)),
    ];
    for (wanted, done, change) in cases {
        let mut seen = stranded(&ours);
        heal_of(&mut seen).requests.recover = Some(request());
        change(&mut seen, &ours);
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), *wanted, "{:?}", plan.why);
        let next = plan.commit.as_deref();
        assert_eq!(next.is_some_and(|next| matches!(next.data, Data::Recovering { .. })), *done, "{wanted}");
        if *done {
            let next = next.unwrap();
            assert_eq!(next.recovery, Some(recovery(1, 1)));
            assert_eq!(next.data, recovering(1, 1, RecoveryStep::Fencing));
            assert!(plan.acts.is_empty(), "the decision is on disk before anything is done: {:?}", plan.acts);
        }
    }
}

#[test]
fn who_hears_of_a_decision_keeps_it_and_servers_of_the_time_before_give_up() {
    let ours = settings(&[]);
    let joining = |role| Data::Joining { role, cluster: certificate(1).cluster_id.clone() };
    let cases = [
        (member(Role::Server), None, true),
        (joining(Role::Server), None, true),
        (recovering(1, 1, RecoveryStep::Resetting), Some(recovery(1, 1)), true),
        (member(Role::Agent), None, false),
        (joining(Role::Agent), None, false),
        (Data::None, None, false),
    ];
    for (data, known, discards) in cases {
        let mut seen = stranded(&ours);
        record(&mut seen).data = data.clone();
        record(&mut seen).recovery = known;
        // This also takes precedence over parking.
        seen.host.blocks_all = vec![unmet("route")];
        announces(&mut seen, 2, recovery(2, 2), &ours);
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), "recovery-heard", "{data:?}");
        let next = plan.commit.unwrap();
        assert_eq!(next.recovery, Some(recovery(2, 2)));
        assert_eq!(matches!(next.data, Data::Discarding { .. }), discards, "{data:?}");
        assert!(discards || next.data == data, "{data:?}");
        // The gate refuses a server from that write on.
        let gate = GateLedger::of(&next);
        assert!(!discards || (gate.role.is_none() && gate.recovery_obstacle.is_some()), "{gate:?}");
    }
}

/// Makes a server without a vote announce a decision.
fn announces(seen: &mut Observed, by: u8, decision: Recovery, ours: &Settings) {
    let claim = Claim {
        recovery: Some(decision),
        voter: Some(false),
        certificate: Some(certificate(1)),
        ..claim(by, ours)
    };
    hears(seen, claim, ours);
}

/// A decision signed by its survivor, which the ledger does or does not know as a voter.
fn signed(seen: &mut Observed, voter: bool) -> Recovery {
    let key = NodeKey::for_tests();
    let mut decision = Recovery { survivor: key.id().clone(), ..recovery(1, 2) };
    recovery_signature::sign(&mut decision, &seen.record.cluster, &key);
    let (_, kept) = met(9, voter);
    record(seen).peers.insert(key.id().clone(), kept);
    decision
}

#[test]
fn one_holder_of_the_token_invents_no_recovery() {
    let ours = settings(&[]);
    type Case<'a> = (&'a str, &'a str, &'a dyn Fn(&mut Observed));
    let cases: &[Case<'_>] = &[
        ("recovery-unproven", "a stranger names itself", &|seen| announces(seen, 4, recovery(1, 4), &ours)),
        ("recovery-unproven", "a stranger names a voter", &|seen| announces(seen, 4, recovery(1, 3), &ours)),
        ("recovery-unproven", "a stranger names this server", &|seen| {
            announces(seen, 4, recovery(1, 1), &ours)
        }),
        ("recovery-unproven", "a stranger signs in its own name", &|seen| {
            let decision = signed(seen, false);
            announces(seen, 4, decision, &ours);
        }),
        ("recovery-unproven", "a voter's signature under another number", &|seen| {
            let decision = Recovery { number: 7, ..signed(seen, true) };
            announces(seen, 4, decision, &ours);
        }),
        ("quorum-lost", "a number that nobody reaches", &|seen| {
            announces(seen, 2, recovery(1 << 40, 2), &ours)
        }),
        ("recovery-heard", "a voter signed it, and somebody passes it on", &|seen| {
            let decision = signed(seen, true);
            announces(seen, 4, decision, &ours);
        }),
        // An agent that does not sign yet.
        ("recovery-heard", "a voter says it itself", &|seen| announces(seen, 2, recovery(1, 2), &ours)),
        ("recovery-unproven", "a voter said it itself, and is silent", &|seen| {
            announces(seen, 2, recovery(1, 2), &ours);
            view(seen).peers.get_mut(&id(2)).unwrap().live = false;
        }),
        // The power failed before its machine was recorded as a voter.
        ("recovery-heard", "a first server that etcd lists, and nobody noted", &|seen| {
            record(seen).peers = [met(2, false), met(3, true)].into();
            Arc::make_mut(record(seen).certificate.as_mut().unwrap()).first_servers = vec![id(2), id(3)];
            announces(seen, 2, recovery(1, 2), &ours);
        }),
        ("recovery-unproven", "a first server whose name another machine votes under", &|seen| {
            let (new, kept) = met(4, true);
            record(seen).peers =
                [met(2, false), (new, RememberedPeer { name: "node2".into(), ..kept })].into();
            Arc::make_mut(record(seen).certificate.as_mut().unwrap()).first_servers = vec![id(2), id(3)];
            announces(seen, 2, recovery(1, 2), &ours);
        }),
        // The ledger of an agent that did not record the voters' identities.
        ("recovery-heard", "an old ledger met it under a voter's name", &|seen| {
            record(seen).peers = [met(2, false), met(4, false)].into();
            announces(seen, 2, recovery(1, 2), &ours);
        }),
        ("recovery-unproven", "an old ledger knows no voter of that name", &|seen| {
            record(seen).peers = [met(2, false), met(4, false)].into();
            announces(seen, 4, recovery(1, 4), &ours);
        }),
    ];
    for (wanted, about, change) in cases {
        let mut seen = stranded(&ours);
        change(&mut seen);
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), *wanted, "{about}: {:?}", plan.why);
        let discards = plan.commit.is_some_and(|next| matches!(next.data, Data::Discarding { .. }));
        assert_eq!(discards, *wanted == "recovery-heard", "{about}");
    }
}

#[test]
fn a_server_whose_etcd_has_a_quorum_keeps_its_data_whoever_signed() {
    let ours = settings(&[]);
    let list = |names: &[u8]| {
        let one = |n: &u8| etcd_voter(*n);
        Known::Yes(names.iter().map(one).collect())
    };
    for (voter, keeps, members, wanted) in [
        (Known::Yes(true), false, [1, 2, 3], "recovery-against-quorum"),
        (Known::unknown("etcd", "no answer"), false, [1, 2, 3], "recovery-against-quorum"),
        (Known::Yes(false), false, [1, 2, 3], "recovery-heard"),
        (Known::Absent, false, [1, 2, 3], "recovery-heard"),
        // The cluster of node2 survives. This machine may or may not belong to it.
        (Known::Yes(true), true, [1, 2, 3], "recovery-heard"),
        (Known::Yes(true), true, [1, 4, 5], "recovery-against-quorum"),
        (Known::Yes(false), true, [1, 4, 5], "recovery-heard"),
    ] {
        let mut seen = stranded(&ours);
        (seen.k3s.voter, seen.k3s.members) = (voter.clone(), list(&members));
        announces(&mut seen, 2, Recovery { keeps, ..recovery(1, 2) }, &ours);
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), wanted, "{voter:?} {keeps}: {:?}", plan.why);
        let discards = plan.commit.is_some_and(|next| matches!(next.data, Data::Discarding { .. }));
        assert_eq!(discards, wanted == "recovery-heard" && !keeps);
        assert!(plan.acts.is_empty());
    }
}

#[test]
fn an_etcd_that_the_survivor_removed_has_no_quorum_unless_it_voted() {
    let ours = settings(&[]);
    for (rule_of_k3s, voted, wanted) in [
        ("k3s-removed", false, "recovery-heard"),
        // It voted in the other half until the survivor's cluster was reached.
        ("k3s-removed", true, "recovery-against-quorum"),
        ("k3s-slow-disk", false, "recovery-against-quorum"),
    ] {
        let mut seen = stranded(&ours);
        seen.k3s.voter = Known::unknown("/db/info", "500");
        seen.k3s.faults =
            vec![crate::k3s::K3sFault::Logged(Rule::named(rule_of_k3s).unwrap(), "said by k3s".into())];
        seen.watch.was_etcd_voter = voted;
        announces(&mut seen, 2, recovery(1, 2), &ours);
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), wanted, "{rule_of_k3s} {voted}: {:?}", plan.why);
        let next = plan.commit.map(|next| (matches!(next.data, Data::Discarding { .. }), next.kept_against));
        // A restarted agent does not remember that it voted, but the ledger does.
        let known = if voted { Some((false, Some(1))) } else { None };
        assert_eq!(next, if wanted == "recovery-heard" { Some((true, None)) } else { known });
    }
}

#[test]
fn data_that_were_kept_against_a_recovery_outlast_a_restart_of_k3s() {
    let ours = settings(&[]);
    let mut seen = stranded(&ours);
    seen.k3s.voter = Known::Yes(true);
    announces(&mut seen, 2, recovery(1, 2), &ours);
    let next = *decide(&seen, &ours).commit.expect("it is written down");
    assert_eq!((next.kept_against, &next.data), (Some(1), &seen.record.data));
    *record(&mut seen) = next;
    assert!(decide(&seen, &ours).commit.is_none(), "once");
    for voter in [Known::Yes(false), Known::Absent, Known::unknown("etcd", "no answer")] {
        seen.k3s.voter = voter;
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), "recovery-against-quorum", "{:?}", plan.why);
        assert!(plan.commit.is_none() && plan.acts.is_empty());
    }
    // The operator kept this cluster: a later recovery counts again.
    let mut own = recovery(2, 1);
    own.keeps = true;
    record(&mut seen).recovery = Some(own);
    seen.k3s.voter = Known::Yes(false);
    announces(&mut seen, 2, recovery(3, 2), &ours);
    assert_eq!(rule(&decide(&seen, &ours)), "recovery-heard");
}

#[test]
fn an_operator_goes_back_to_a_backup_although_the_cluster_has_a_quorum() {
    let ours = settings(&[]);
    let backup = "20261219T210000Z-1a2b3c".to_owned();
    for (restores, wanted) in [(Some(backup.clone()), "recovering"), (None, "recovery-refused")] {
        let mut seen = stranded(&ours);
        seen.k3s.voter = Known::Yes(true);
        seen.k3s.api = Known::Yes(true);
        heal_of(&mut seen).own.tombstone = Known::Absent;
        heal_of(&mut seen).requests.recover =
            Some(RecoverRequest { restores: restores.clone(), destroyed: BTreeSet::new(), ..request() });
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), wanted, "{:?}", plan.why);
        if let Some(next) = plan.commit {
            assert_eq!(next.recovery.as_ref().and_then(|one| one.restores.clone()), restores);
            assert_eq!(next.data, recovering(1, 1, RecoveryStep::Fencing));
            let keeps_its_data = Record { recovery: Some(recovery(1, 1)), ..Record::clone(&next) };
            assert!(next.goes_back_to_a_backup() && !keeps_its_data.goes_back_to_a_backup());
        }
    }
    // The other servers vote. They give up their data only for a restore decision that a voter has signed.
    for (restores, voter, wanted) in [
        (Some(backup.clone()), true, "recovery-heard"),
        (None, true, "recovery-against-quorum"),
        (Some(backup), false, "recovery-unproven"),
    ] {
        let mut seen = stranded(&ours);
        let mut decision = Recovery { restores, ..recovery(1, 2) };
        let key = NodeKey::for_tests();
        decision.survivor = key.id().clone();
        recovery_signature::sign(&mut decision, &seen.record.cluster, &key);
        record(&mut seen).peers.insert(key.id().clone(), met(9, voter).1);
        announces(&mut seen, 3, decision, &ours);
        seen.k3s.voter = Known::Yes(true);
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), wanted, "{:?}", plan.why);
        let discards = plan.commit.is_some_and(|next| matches!(next.data, Data::Discarding { .. }));
        assert_eq!(discards, wanted == "recovery-heard");
    }
}

#[test]
fn a_restore_does_not_stop_k3s_while_another_server_would_ignore_it() {
    let ours = settings(&[]);
    let mut seen = stranded(&ours);
    let born = seen.record.certificate.clone().unwrap();
    let adoption = Some(Box::new(crate::types::AdoptionClaim { watched: true, ..Default::default() }));
    hears(&mut seen, Claim { adoption, ..server(2, &born, &ours) }, &ours);
    heal_of(&mut seen).requests.recover =
        Some(RecoverRequest { restores: Some("latest".into()), ..request() });
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "recovery-refused", "{:?}", plan.why);
    assert!(plan.why[0].detail.contains("only watches k3s on node2"), "{:?}", plan.why);
}

#[test]
fn a_restore_begins_only_on_a_server_that_the_cluster_has_not_removed() {
    let ours = settings(&[]);
    for (tombstone, begins) in [(Known::Absent, true), (Known::Yes(()), false), (Known::default(), false)] {
        let mut seen = stranded(&ours);
        heal_of(&mut seen).own.tombstone = tombstone;
        heal_of(&mut seen).requests.recover =
            Some(RecoverRequest { restores: Some("latest".into()), ..request() });

        let plan = decide(&seen, &ours);
        let has_begun = plan.commit.as_ref().is_some_and(|next| next.recovery.is_some());
        assert_eq!(has_begun, begins, "{:?}", plan.why);
        assert_eq!(plan.why.iter().any(|why| why.rule == "recovery-refused"), !begins, "{:?}", plan.why);
    }
}

#[test]
fn an_operator_keeps_the_cluster_that_serves_against_a_recovery_elsewhere() {
    let ours = settings(&[]);
    let mut seen = stranded(&ours);
    seen.k3s.voter = Known::Yes(true);
    announces(&mut seen, 2, recovery(1, 2), &ours);
    heal_of(&mut seen).requests.recover = Some(request());
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "cluster-kept", "{:?}", plan.why);
    let next = plan.commit.unwrap();
    assert_eq!(next.data, member(Role::Server));
    assert_eq!(next.recovery, Some(Recovery { keeps: true, ..recovery(2, 1) }));
    // With this decision, the machines of the other side may move over. Before it, their own decision would
    // follow them.
    for (theirs, wanted) in [(None, "fold-refused"), (next.recovery.clone(), "fold-asks")] {
        let mut other = stranded(&ours);
        record(&mut other).recovery = Some(recovery(1, 1));
        let claim = Claim { recovery: theirs, ..server(2, &certificate(1), &ours) };
        hears(&mut other, claim, &ours);
        heal_of(&mut other).requests.fold = Some(FoldRequest { into: "node2".into(), asked_unix: 0 });
        assert_eq!(rule(&decide(&other, &ours)), wanted);
    }
}

#[test]
fn a_survivor_whose_recovery_is_void_is_a_member_again_unless_it_has_begun_to_reset() {
    let ours = settings(&[]);
    for (attempt, step, returns) in [
        (1, RecoveryStep::Fencing, true),
        (1, RecoveryStep::Starting, false),
        (2, RecoveryStep::Resetting, false),
    ] {
        let mut seen = stranded(&ours);
        record(&mut seen).recovery = Some(recovery(1, 1));
        record(&mut seen).data = recovering(1, attempt, step);
        announces(&mut seen, 2, Recovery { keeps: true, ..recovery(2, 2) }, &ours);
        let wanted = if returns { member(Role::Server) } else { seen.record.data.clone() };
        assert_eq!(decide(&seen, &ours).commit.unwrap().data, wanted);
    }
}

#[test]
fn who_holds_no_data_follows_the_servers_that_vote() {
    let ours = settings(&[]);
    let elsewhere = |recovery| Claim { recovery, ..server(3, &certificate(1), &ours) };
    for (server, wanted) in [
        // An old unsigned decision whose survivor is long gone, but which the cluster knows.
        (Some(elsewhere(Some(recovery(1, 9)))), true),
        (Some(elsewhere(None)), false),
        (None, false),
    ] {
        let mut seen = stranded(&ours);
        record(&mut seen).data = Data::None;
        announces(&mut seen, 4, recovery(1, 9), &ours);
        if let Some(server) = server {
            hears(&mut seen, server, &ours);
        }
        let next = decide(&seen, &ours).commit;
        let took = next
            .is_some_and(|next| next.recovery.is_some_and(|taken| taken.is_same_decision(&recovery(1, 9))));
        assert_eq!(took, wanted);
    }
    // It drops what it accepted while no server voted, once the servers vote and do not confirm it.
    let mut seen = stranded(&ours);
    record(&mut seen).data = member(Role::Agent);
    record(&mut seen).recovery = Some(recovery(1, 4));
    assert!(decide(&seen, &ours).commit.is_none_or(|next| next.recovery.is_some()));
    hears(&mut seen, elsewhere(None), &ours);
    let next = decide(&seen, &ours).commit.unwrap();
    assert_eq!((next.recovery, next.data), (None, member(Role::Agent)));
    // The survivor's own claim overrides a second-hand report, unless the survivor signed that decision.
    for (signature, drops) in [("", true), ("signed", false)] {
        let mut seen = stranded(&ours);
        record(&mut seen).data = Data::None;
        record(&mut seen).recovery = Some(Recovery { signature: signature.into(), ..recovery(1, 2) });
        hears(&mut seen, server(2, &certificate(1), &ours), &ours);
        let next = decide(&seen, &ours).commit;
        assert_eq!(next.is_some_and(|next| next.recovery.is_none()), drops, "{signature:?}");
    }
}

#[test]
fn a_decision_that_is_known_or_of_another_cluster_or_this_servers_own_changes_nothing() {
    let ours = settings(&[]);
    let foreign = Recovery { cluster: certificate(7).cluster_id.clone(), ..recovery(9, 2) };
    // Fields that an older agent omits, or another reason, do not make it a second decision.
    let same = Recovery { signature: "lost on the way".into(), reason: "another".into(), ..recovery(2, 2) };
    for (known, heard, wanted) in [
        (Some(recovery(2, 2)), recovery(2, 2), "quorum-lost"),
        (Some(recovery(2, 2)), same, "quorum-lost"),
        (Some(recovery(2, 3)), recovery(1, 2), "quorum-lost"),
        (None, foreign, "quorum-lost"),
        // It is in the cluster of one survivor, and the other survivor has changed nothing yet.
        (Some(recovery(2, 3)), recovery(2, 2), "quorum-lost"),
    ] {
        let mut seen = stranded(&ours);
        record(&mut seen).recovery = known;
        announces(&mut seen, 2, heard, &ours);
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), wanted, "{:?}", plan.why);
        let data = plan.commit.map(|next| next.data);
        assert!(data.is_none_or(|data| data == member(Role::Server)), "{wanted}");
        assert!(!plan.acts.iter().any(|act| matches!(act, Act::Discard { .. } | Act::Stop { .. })));
    }
    // A decision that arrived unsigned gets its survivor's signature as soon as a peer has it.
    let mut seen = stranded(&ours);
    let decision = signed(&mut seen, true);
    record(&mut seen).recovery = Some(Recovery { signature: String::new(), ..decision.clone() });
    announces(&mut seen, 4, decision.clone(), &ours);
    let next = decide(&seen, &ours).commit.unwrap();
    assert_eq!((next.recovery, next.data), (Some(decision), member(Role::Server)));
    // A disk that was rolled back: an unknown decision has its own signature.
    let mut seen = stranded(&ours);
    let decision = signed(&mut seen, true);
    seen.node.id = decision.survivor.clone();
    announces(&mut seen, 4, decision, &ours);
    assert_eq!(rule(&decide(&seen, &ours)), "recovery-rolled-back");
}

/// It never knew a voter, so nothing could ever prove a recovery to it.
#[test]
fn a_newcomer_without_data_follows_the_servers_that_vote() {
    let ours = settings(&[]);
    let mut seen = stranded(&ours);
    view(&mut seen).peers.clear();
    record(&mut seen).data = Data::Joining { role: Role::Server, cluster: certificate(1).cluster_id.clone() };
    record(&mut seen).peers.clear();
    record(&mut seen).voters.clear();
    let votes = Claim { recovery: Some(recovery(1, 9)), ..server(8, &certificate(1), &ours) };
    hears(&mut seen, votes, &ours);
    assert_eq!(rule(&decide(&seen, &ours)), "recovery-unproven");
    seen.k3s.server_data = Known::Absent;
    assert_eq!(rule(&decide(&seen, &ours)), "recovery-heard");
}

/// A machine that folds is not tied to a target that is no longer a server, and reports which server it waits
/// for.
#[test]
fn a_machine_that_folds_joins_through_another_server_when_its_own_is_none() {
    let ours = settings(&[]);
    let mut seen = stranded(&ours);
    record(&mut seen).data = Data::None;
    record(&mut seen).fold = Some(Fold { name: "node2".into(), address: address(2) });
    (seen.k3s.server_data, seen.k3s.configuration) = (Known::Absent, Known::Absent);
    hears(&mut seen, server(3, &certificate(1), &ours), &ours);
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "folding", "{:?}", plan.why);
    assert!(plan.why[0].next.contains("muster fold --into"));
    let joins = Claim { phase: Phase::Joining, voter: None, api: None, ..server(2, &certificate(1), &ours) };
    hears(&mut seen, joins, &ours);
    assert_ne!(rule(&decide(&seen, &ours)), "folding");
}

/// Two operators choose two survivors under one number. One survivor yields while that loses nothing, never
/// both, and a survivor that serves stays.
#[test]
fn of_two_decisions_of_one_number_one_gives_way_until_both_serve() {
    use RecoveryStep::{Fencing, Resetting, Starting};
    let ours = settings(&[]);
    const ME: u8 = 20;
    let others = || (2..40).filter(|n| *n != ME);
    let lower = |n: u8| id(n) < id(ME);
    assert!(others().any(lower) && !others().all(lower));
    for n in others() {
        // Inputs: this machine's data, whether its reset has begun, the other's role. Expected: whether this
        // one yields, and otherwise its reason.
        let cases = [
            (recovering(2, 1, Fencing), false, Role::Undecided, lower(n), "recovery-waits-for-fence"),
            (recovering(2, 1, Resetting), false, Role::Undecided, lower(n), "recovery-waits-for-fence"),
            (recovering(2, 1, Resetting), true, Role::Undecided, false, "recovering"),
            (recovering(2, 1, Fencing), false, Role::Server, true, ""),
            (recovering(2, 1, Resetting), true, Role::Server, false, "recovering"),
            (recovering(2, 1, Starting), true, Role::Server, false, "recovering"),
            (member(Role::Server), true, Role::Undecided, false, "quorum-lost"),
            (member(Role::Server), true, Role::Server, false, "two-recoveries"),
        ];
        for (data, begun, role, gives_way, wanted) in cases {
            let mut seen = stranded(&ours);
            view(&mut seen).peers.clear();
            record(&mut seen).peers = [met(2, true), met(n, true)].into();
            seen.node.id = id(ME);
            record(&mut seen).recovery = Some(recovery(2, ME));
            record(&mut seen).data = data.clone();
            seen.k3s.server_unit = Known::Yes(UnitSeen::Inactive);
            seen.restore.reset = if begun { ResetSeen::Running } else { ResetSeen::NotRun };
            let other = Claim { role, ..server(n, &certificate(1), &ours) };
            let serves = (role == Role::Server).then_some(true);
            let other = Claim { recovery: Some(recovery(2, n)), voter: serves, api: serves, ..other };
            hears(&mut seen, other, &ours);
            let plan = decide(&seen, &ours);
            let next = plan.commit.as_deref();
            let gave_way = next.is_some_and(|next| matches!(next.data, Data::Discarding { .. }));
            assert_eq!(gave_way, gives_way, "{data:?} beside {n}, {role:?}: {:?}", plan.why);
            assert!(gives_way || rule(&plan) == wanted, "{data:?} beside {n}, {role:?}: {:?}", plan.why);
        }
    }
}

/// Node 1 of three servers that all have new addresses. `logs` gives the end of each one's log.
fn renumbered(ours: &Settings, logs: [u64; 3]) -> Observed {
    let mut seen = stranded(ours);
    let end = |at: usize| Some(LogEnd { term: 2, index: logs[at] });
    for n in [2, 3] {
        let claim = Claim {
            address: [10, 0, 1, n].into(),
            voter: Some(false),
            api: Some(false),
            log: end(usize::from(n) - 1),
            ..server(n, &certificate(1), ours)
        };
        hears(&mut seen, claim, ours);
    }
    seen.node.address = [10, 0, 1, 1].into();
    heal_of(&mut seen).own.log = end(0);
    seen.k3s.faults = vec![crate::k3s::K3sFault::Logged(Rule::K3sNotAMember, "it is not a member".into())];
    seen
}

/// A disk was copied while its server was the only one. Booted elsewhere, it must not end the cluster that
/// continued with other servers.
#[test]
fn an_only_server_recovers_at_its_new_address_but_not_beside_another_one_of_its_cluster() {
    let ours = settings(&[]);
    let of_it = |claim| Claim { certificate: Some(certificate(1)), ..claim };
    let others: [(&str, Option<Claim>, bool); 4] = [
        ("alone", None, true),
        ("an agent", Some(of_it(Claim { role: Role::Agent, ready: Some(true), ..claim(2, &ours) })), true),
        ("a server", Some(Claim { voter: Some(false), ..server(2, &certificate(1), &ours) }), false),
        (
            "one on its way in",
            Some(of_it(Claim {
                role: Role::Server,
                phase: Phase::Joining,
                ready: Some(false),
                ..claim(2, &ours)
            })),
            false,
        ),
    ];
    for (what, other, recovers) in others {
        let mut seen = stranded(&ours);
        view(&mut seen).peers.clear();
        record(&mut seen).peers.clear();
        record(&mut seen).voters = [("node1".to_owned(), address(9))].into();
        seen.ca_checks.insert(address(9), Known::Absent);
        seen.k3s.faults =
            vec![crate::k3s::K3sFault::Logged(Rule::K3sNotAMember, "it is not a member".into())];
        seen.now += Duration::from_secs(60);
        if let Some(other) = other {
            hears(&mut seen, other, &ours);
        }
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan) == "recovering", recovers, "{what}: {:?}", plan.why);
    }
}

#[test]
fn servers_with_new_addresses_are_told_where_to_recover_and_it_works_there_alone() {
    let ours = settings(&[]);
    for (logs, place, wanted) in
        [([7, 6, 7], "here", "recovering"), ([6, 7, 6], "on node2", "recovery-refused")]
    {
        let mut seen = renumbered(&ours, logs);
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), "servers-renumbered", "{:?}", plan.why);
        let why = &plan.why[0];
        assert!(why.detail.starts_with("All servers have new addresses"), "{}", why.detail);
        assert!(why.next.contains(&format!("{place}, where the newest data is")), "{}", why.next);
        heal_of(&mut seen).requests.recover =
            Some(RecoverRequest { destroyed: BTreeSet::new(), ..request() });
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), wanted, "{:?}", plan.why);
    }
    // One server at its old address is no majority. Two are, and k3s finds them.
    let mut seen = renumbered(&ours, [1; 3]);
    view(&mut seen).peers.get_mut(&id(2)).unwrap().claim_mut().address = address(2);
    assert!(decide(&seen, &ours).why[0].detail.starts_with("2 of 3 servers have new addresses"));
    view(&mut seen).peers.get_mut(&id(3)).unwrap().claim_mut().address = address(3);
    assert_eq!(rule(&decide(&seen, &ours)), "removal-unverified");
}

#[test]
fn the_only_server_goes_on_by_itself_at_a_new_address() {
    let ours = settings(&[]);
    let alone = |change: &dyn Fn(&mut Observed)| {
        let mut seen = renumbered(&ours, [1; 3]);
        view(&mut seen).peers.clear();
        record(&mut seen).voters = [("node1".to_owned(), address(1))].into();
        seen.ca_checks.insert(address(1), Known::unknown("node1", "timed out"));
        change(&mut seen);
        rule(&decide(&seen, &ours)).to_owned()
    };
    assert_eq!(alone(&|_| {}), "recovering");
    // A copied disk: the cluster still serves at the original address.
    let serves = |ca: &CaHash| {
        let ca = ca.clone();
        alone(&move |seen| drop(seen.ca_checks.insert(address(1), Known::Yes(ca.clone()))))
    };
    assert_eq!(serves(&certificate(1).ca_hash), "identity-cloned");
    assert_eq!(serves(&CaHash::from_digest(&[77; 32])), "recovering");
    assert_eq!(alone(&|seen| seen.ca_checks.clear()), "recovery-waits-for-gossip");
    assert_ne!(alone(&|seen| seen.node.address = address(1)), "recovering");
    assert_ne!(alone(&|seen| seen.k3s.faults.clear()), "recovering");
    assert_ne!(alone(&|seen| seen.watch.muster_started_at = Instant::from_secs(99)), "recovering");
    assert_ne!(alone(&|seen| seen.k3s.voter = Known::Yes(true)), "recovering");
    assert_ne!(alone(&|seen| hears(seen, server(2, &certificate(1), &ours), &ours)), "recovering");
}

#[test]
fn the_cluster_itself_says_whose_machine_a_voter_is() {
    let ours = settings(&[]);
    let mut seen = stranded(&ours);
    (seen.k3s.voter, seen.k3s.api, seen.k3s.ready) = (Known::Yes(true), Known::Yes(true), Known::Yes(true));
    let members = [1, 2].map(etcd_voter);
    seen.k3s.members = Known::Yes(members.into());
    let node = |name: &str, n: u8| NodeSeen {
        instance: None,
        keys: None,
        name: name.into(),
        uid: n.to_string(),
        ready: Known::Yes(NodeReady::Ready),
        identity: Some(id(n).to_string()),
        order: None,
        cordoned: false,
        ready_changed_unix: None,
        server: true,
        deleting: false,
        addresses: vec![address(n)],
        volume_state: VolumeState::default(),
    };
    heal_of(&mut seen).nodes = Known::Yes(vec![node("node1", 1), node("node2", 2), node("node3", 3)]);
    hears(&mut seen, server(2, &certificate(1), &ours), &ours);
    // It takes the name of a voter, and has no Node.
    hears(&mut seen, Claim { name: "node2".into(), ..server(5, &certificate(1), &ours) }, &ours);
    let kept = decide(&seen, &ours).commit.unwrap().peers;
    let voters: Vec<&NodeId> = kept.iter().filter(|(_, peer)| peer.voter).map(|(id, _)| id).collect();
    assert_eq!(voters, [&id(2)], "node3 votes no more, and node5 never did");
}

#[test]
fn a_server_joins_the_survivor_only_after_it_has_accepted_the_recovery() {
    let ours = settings(&[]);
    for (role, accepted, may_join) in
        [(Role::Server, None, false), (Role::Server, Some(recovery(1, 2)), true), (Role::Agent, None, true)]
    {
        let mut seen = alone(&ours);
        record(&mut seen).certificate = Some(certificate(1));
        record(&mut seen).data = Data::Joining { role, cluster: certificate(1).cluster_id.clone() };
        record(&mut seen).recovery = accepted;
        seen.k3s.server_data = Known::Absent;
        let survivor = Claim { recovery: Some(recovery(1, 2)), ..server(2, &certificate(1), &ours) };
        hears(&mut seen, survivor, &ours);

        assert_eq!(seen.find_join_server(&certificate(1)).is_some(), may_join, "{role:?}");
    }
}

#[test]
fn nobody_joins_through_a_server_of_the_time_before() {
    let ours = settings(&[]);
    for (theirs, wanted) in [(None, false), (Some(recovery(1, 2)), true), (Some(recovery(2, 2)), true)] {
        let mut seen = alone(&ours);
        record(&mut seen).certificate = Some(certificate(1));
        record(&mut seen).recovery = theirs.clone().filter(|one| one.number == 2).or(Some(recovery(1, 2)));
        hears(&mut seen, Claim { recovery: theirs, ..server(2, &certificate(1), &ours) }, &ours);
        assert_eq!(seen.find_join_server(&certificate(1)).is_some(), wanted);
        // A machine with a fold target asks no other server.
        record(&mut seen).fold = Some(Fold { name: "node9".into(), address: address(9) });
        assert!(seen.find_join_server(&certificate(1)).is_none());
    }
}

#[test]
fn a_live_server_that_has_not_given_up_holds_the_reset_back() {
    let ours = settings(&[]);
    let other = |ours: &Settings| server(2, &certificate(1), ours);
    type Make = fn(&Claim) -> Claim;
    let cases: &[(Make, bool)] = &[
        (|other| other.clone(), false),
        // It received the decision, and its data is still being moved.
        (|other| Claim { role: Role::Undecided, recovery: Some(recovery(1, 1)), ..other.clone() }, false),
        // Its role shows that nothing runs there. Whether it received the decision is unknown.
        (|other| Claim { role: Role::Undecided, ..other.clone() }, false),
        (
            |other| Claim {
                role: Role::Undecided,
                recovery: Some(recovery(1, 1)),
                fenced: true,
                ..other.clone()
            },
            true,
        ),
        (|other| Claim { role: Role::Agent, ..other.clone() }, true),
    ];
    for (make, done) in cases {
        let mut seen = stranded(&ours);
        record(&mut seen).recovery = Some(recovery(1, 1));
        record(&mut seen).data = recovering(1, 1, RecoveryStep::Fencing);
        seen.k3s.server_unit = Known::Yes(UnitSeen::Inactive);
        hears(&mut seen, make(&other(&ours)), &ours);
        let plan = decide(&seen, &ours);
        let wanted = if *done { "recovering" } else { "recovery-waits-for-fence" };
        assert_eq!((rule(&plan), plan.commit.is_some()), (wanted, *done), "{:?}", plan.why);
    }
}

#[test]
fn a_machine_goes_over_only_to_a_server_that_is_proven_and_another_cluster() {
    let ours = settings(&[]);
    let ca = || Known::Yes(certificate(1).ca_hash.clone());
    let list = |names: &[u8]| Known::Yes(names.iter().map(|n| etcd_voter(*n)).collect());
    let fixture = |into: &str| {
        let mut seen = stranded(&ours);
        view(&mut seen).peers.clear();
        hears(&mut seen, server(2, &certificate(1), &ours), &ours);
        seen.k3s.voter = Known::Yes(true);
        seen.k3s.api = Known::Yes(true);
        seen.k3s.members = list(&[1]);
        seen.ca_checks.insert(address(2), ca());
        seen.members = list(&[2, 3]);
        heal_of(&mut seen).requests.fold = Some(FoldRequest { into: into.into(), asked_unix: 0 });
        seen
    };
    type Change<'a> = &'a dyn Fn(&mut Observed);
    let cases: [(&str, &str, Change<'_>); 9] = [
        ("folding", "node2", &|_| {}),
        ("folding", "10.0.0.2", &|_| {}),
        // The other side lists this machine as its dead member, and this one's own list shows that there are
        // two.
        ("folding", "node2", &|seen| seen.members = list(&[1, 2, 3])),
        ("fold-refused", "node2", &|seen| {
            seen.members = list(&[1, 2, 3]);
            seen.k3s.members = list(&[1, 2, 3]);
        }),
        ("fold-refused", "node2", &|seen| {
            seen.members = list(&[1, 2, 3]);
            seen.k3s.members = Known::unknown("members", "no answer");
        }),
        ("fold-refused", "node7", &|_| {}),
        ("fold-refused", "node2", &|seen| {
            seen.ca_checks.insert(address(2), Known::Yes(certificate(7).ca_hash.clone()));
        }),
        ("fold-asks", "node2", &|seen| seen.ca_checks.clear()),
        ("fold-asks", "node2", &|seen| seen.members = Known::unknown("members", "not asked")),
    ];
    for (wanted, into, change) in cases {
        let mut seen = fixture(into);
        change(&mut seen);
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), wanted, "{:?}", plan.why);
        let discards = plan.commit.is_some_and(|next| matches!(next.data, Data::Discarding { .. }));
        assert_eq!(discards, wanted == "folding");
    }
    let mut seen = fixture("node2");
    view(&mut seen).peers.get_mut(&id(2)).unwrap().claim_mut().certificate = Some(certificate(7));
    assert_eq!(rule(&decide(&seen, &ours)), "fold-refused");
}

#[test]
fn a_claim_and_a_ledger_of_before_are_read_and_say_nothing_of_a_recovery() {
    let ours = settings(&[]);
    let text = serde_json::to_string(&claim(2, &ours)).unwrap();
    assert!(!text.contains("recovery") && !text.contains("fenced"), "{text}");
    let read: Claim = serde_json::from_str(&text).unwrap();
    assert_eq!((read.recovery, read.fenced), (None, false));
    let mut old = serde_json::to_value(Record::new("muster")).unwrap();
    for key in ["recovery", "fold"] {
        assert!(old.as_object_mut().unwrap().remove(key).is_some());
    }
    let record: Record = serde_json::from_value(old).unwrap();
    assert_eq!((record.recovery, record.fold), (None, None));
}

// --- the survivor under crashes ---

/// The extent of a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Crash {
    /// Only the agent crashes. k3s and its reset keep running.
    Agent,
    /// The whole machine crashes.
    Power,
}

/// How a reset ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Good,
    /// It logs an error and leaves its flag behind.
    Fails,
    /// It reports success, but the members are unchanged.
    Lies,
}

/// The survivor's disk and processes, and one other live server.
struct World {
    ours: Settings,
    now: u64,
    started: u64,
    record: Record,
    runs: bool,
    members: Vec<u8>,
    kept: bool,
    flag: bool,
    log: Option<End>,
    resets: Option<u32>,
    begun: Option<u64>,
    ends: Vec<End>,
    done: usize,
    other: u8,
    events: usize,
    crash: Option<(usize, Crash)>,
}

/// A crash in the middle of a tick.
struct Died;

impl World {
    fn new(ours: &Settings, ends: &[End], crash: Option<(usize, Crash)>) -> Self {
        Self {
            ours: ours.clone(),
            now: 100,
            started: 40,
            record: Record::clone(&stranded(ours).record),
            runs: true,
            members: vec![1, 2, 3],
            kept: false,
            flag: false,
            log: None,
            resets: None,
            begun: None,
            ends: ends.to_vec(),
            done: 0,
            other: 0,
            events: 0,
            crash,
        }
    }

    /// Marks a point at which a crash may happen.
    fn line(&mut self) -> Result<(), Died> {
        self.events += 1;
        let Some((at, crash)) = self.crash else { return Ok(()) };
        if self.events != at {
            return Ok(());
        }
        self.begun = None;
        self.started = self.now;
        if crash == Crash::Power {
            self.resets = None;
            let gate = GateLedger::of(&self.record);
            self.runs = gate.recovery_obstacle.is_none() && gate.role.is_some();
        }
        Err(Died)
    }

    fn observed(&self) -> Observed {
        let ours = &self.ours;
        let mut seen = stranded(ours);
        seen.now = Instant::from_secs(self.now);
        seen.watch.muster_started_at = Instant::from_secs(self.started);
        *record(&mut seen) = self.record.clone();
        view(&mut seen).peers.retain(|owner, _| *owner != id(2));
        // The other server receives the decision, starts discarding, and finishes, one step at a time.
        let decision = self.record.recovery.clone();
        let other = Claim { voter: Some(false), api: Some(false), ..server(2, &certificate(1), ours) };
        let other = match self.other {
            0 => Claim { name: "node9".into(), ..other },
            1 => Claim { role: Role::Undecided, recovery: decision, ..other },
            _ => Claim { role: Role::Undecided, recovery: decision, fenced: true, ..other },
        };
        hears(&mut seen, other, ours);
        *record(&mut seen) = self.record.clone();
        heal_of(&mut seen).requests.recover = self.record.recovery.is_none().then(|| RecoverRequest {
            destroyed: BTreeSet::new(),
            may_return: true,
            ..request()
        });
        let alone = self.members == [1];
        let unit = if self.runs { UnitSeen::Active } else { UnitSeen::Inactive };
        seen.k3s.server_unit = Known::Yes(unit);
        seen.k3s.voter = if self.runs { Known::Yes(alone) } else { Known::Absent };
        seen.k3s.api = seen.k3s.voter.clone();
        seen.k3s.members = if self.runs && self.record.recovery.is_some() {
            Known::Yes(self.members.iter().map(|n| etcd_voter(*n)).collect())
        } else {
            Known::unknown("members", "no quorum")
        };
        let attempt = match self.record.data {
            Data::Recovering { attempt, .. } => attempt,
            _ => 0,
        };
        seen.restore.reset = match (self.resets, self.log) {
            (Some(_), _) => ResetSeen::Running,
            // Every attempt has a log of its own.
            (None, _) if self.done < attempt as usize && self.log.is_none() => ResetSeen::NotRun,
            (None, None) => ResetSeen::NotRun,
            (None, Some(End::Fails)) => {
                let since = self.begun.map(|begun| Duration::from_secs(self.now - begun));
                ResetSeen::Failed("failed".into(), since)
            }
            (None, Some(End::Good | End::Lies)) => ResetSeen::Succeeded,
        };
        seen
    }

    fn tick(&mut self) -> Result<(), Died> {
        let seen = self.observed();
        let plan = decide(&seen, &self.ours);
        if let Some(next) = plan.commit {
            self.line()?;
            let attempt = |record: &Record| match record.data {
                Data::Recovering { attempt, .. } => attempt,
                _ => 0,
            };
            if attempt(&next) > attempt(&self.record) {
                self.log = None;
            }
            if matches!(next.data, Data::Member { .. }) && next.recovery.is_some() {
                assert_eq!(self.members, [1], "a member again, and not alone");
            }
            self.record = *next;
            self.line()?;
        }
        for act in plan.acts {
            self.line()?;
            match act {
                Act::Stop { .. } => self.runs = false,
                Act::Start { .. } => {
                    let gate = GateLedger::of(&self.record);
                    assert!(
                        gate.recovery_obstacle.is_none(),
                        "started against the gate: {:?}",
                        self.record.data
                    );
                    self.runs = true;
                    self.flag = false;
                }
                Act::ResetEtcd { number, attempt } => {
                    let due = recovering(number, attempt, RecoveryStep::Resetting);
                    assert_eq!(self.record.data, due);
                    assert!(!self.runs && self.resets.is_none(), "a reset beside a k3s that runs");
                    assert!(self.other >= 2, "a reset while another server may still run");
                    self.begun = Some(self.now);
                    self.kept = true;
                    self.line()?;
                    self.log = None;
                    self.line()?;
                    self.flag = false;
                    self.line()?;
                    self.resets = Some(3);
                }
                _ => {}
            }
            self.line()?;
        }
        Ok(())
    }

    /// Advances everything except the agent by one second.
    fn pass(&mut self) {
        self.now += 1;
        if self.record.recovery.is_some() && self.other < 2 && self.now.is_multiple_of(4) {
            self.other += 1;
        }
        if let Some(left) = self.resets {
            self.flag = true;
            self.resets = Some(left - 1).filter(|left| *left > 0);
            if self.resets.is_none() {
                assert!(self.kept && !self.runs);
                let end = self.ends.get(self.done).copied().unwrap_or(End::Good);
                self.done += 1;
                self.log = Some(end);
                if end == End::Good {
                    self.members = vec![1];
                }
            }
        }
        let between = matches!(self.record.data, Data::Recovering { step: RecoveryStep::Resetting, .. });
        assert!(!(between && self.runs && self.resets.is_some()));
    }

    fn run(&mut self) -> bool {
        for _ in 0..400 {
            // A dead agent is restarted, and reads its progress from the disk.
            let _ = self.tick();
            self.pass();
            let over = matches!(self.record.data, Data::Member { .. }) && self.record.recovery.is_some();
            if over && self.runs {
                return true;
            }
        }
        false
    }
}

#[test]
fn a_crash_at_any_line_of_a_recovery_is_resumed() {
    let ours = settings(&[]);
    let mut crashes = 0;
    for ends in [&[End::Good][..], &[End::Fails], &[End::Fails, End::Fails], &[End::Lies]] {
        let mut whole = World::new(&ours, ends, None);
        assert!(whole.run(), "{ends:?}: {:?}", whole.record.data);
        assert_eq!(whole.done, ends.len() + usize::from(ends[0] != End::Good));
        for at in 1..=whole.events {
            for crash in [Crash::Agent, Crash::Power] {
                let mut world = World::new(&ours, ends, Some((at, crash)));
                assert!(world.run(), "{ends:?}, {crash:?} at line {at}: {:?}", world.record.data);
                assert_eq!(world.members, [1]);
                assert_eq!(world.record.voters.keys().collect::<Vec<_>>(), ["node1"]);
                assert!(world.kept);
                crashes += 1;
            }
        }
    }
    assert!(crashes > 100, "{crashes} crashes are too few to mean anything");
}

#[test]
fn a_reset_that_never_makes_a_cluster_of_one_waits_for_a_person() {
    let ours = settings(&[]);
    let mut world = World::new(&ours, &[End::Lies; 9], None);
    assert!(!world.run());
    assert_eq!(world.done, 3);
    let plan = decide(&world.observed(), &ours);
    assert_eq!(rule(&plan), "recovery-not-alone");
}

#[test]
fn a_server_that_cannot_vote_says_so_and_the_last_member_reports_the_lost_quorum() {
    let ours = settings(&[]);
    type Change = fn(&mut Observed);
    let cases: [(Change, Option<&str>); 6] = [
        (|_| {}, None),
        (|seen| seen.node.address = address(9), Some("which is at 10.0.0.9 now")),
        (|seen| heal_of(seen).own.tombstone = Known::Yes(()), Some("which etcd has removed")),
        (|seen| heal_of(seen).own.is_removed_by_log = true, Some("which etcd has removed")),
        (|seen| seen.k3s.server_data = Known::Absent, Some("whose data is not on its disk")),
        (
            |seen| {
                record(seen).data =
                    Data::Joining { role: Role::Server, cluster: certificate(1).cluster_id.clone() }
            },
            Some("which is joining as a new server"),
        ),
    ];
    for (change, wanted) in cases {
        let mut other = stranded(&ours);
        change(&mut other);
        let own_claim = crate::control_loop::build_claim(
            &other,
            &ours,
            &decide(&other, &ours),
            &other.record,
            Default::default(),
        );
        let mut seen = stranded(&ours);
        let no_vote = own_claim.no_vote;
        let address = if other.node.address == address(1) { address(2) } else { other.node.address };
        hears(&mut seen, Claim { voter: None, no_vote, address, ..server(2, &certificate(1), &ours) }, &ours);
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan) == "quorum-lost", wanted.is_some(), "{:?}", plan.why);
        assert!(plan.why[0].detail.contains(wanted.unwrap_or_default()), "{:?}", plan.why);
    }
}

#[test]
fn servers_that_live_and_find_no_quorum_say_where_to_look() {
    let ours = settings(&[]);
    let mut seen = stranded(&ours);
    hears(&mut seen, Claim { voter: Some(false), ..server(2, &certificate(1), &ours) }, &ours);
    seen.watch.voteless_since = Some(seen.now);
    assert!(decide(&seen, &ours).why[0].next.starts_with("continues by itself"));
    seen.now += Duration::from_secs(30);
    assert!(decide(&seen, &ours).why[0].next.contains("enough-servers-and-no-quorum"));
}

#[test]
fn an_unheard_decision_is_in_every_claim_and_fenced_says_what_is_moved() {
    let ours = settings(&[]);
    for (data, fenced) in [
        (member(Role::Agent), true),
        (Data::None, true),
        (Data::Discarding { reason: "old".into() }, false),
        (recovering(1, 1, RecoveryStep::Fencing), false),
    ] {
        let mut seen = stranded(&ours);
        record(&mut seen).recovery = Some(recovery(1, 1));
        record(&mut seen).data = data.clone();
        let plan = decide(&seen, &ours);
        let claim = crate::control_loop::build_claim(&seen, &ours, &plan, &seen.record, Default::default());
        assert_eq!((claim.recovery, claim.fenced), (Some(recovery(1, 1)), fenced), "{data:?}");
    }
}

#[test]
fn a_reset_says_whether_it_failed_goes_on_or_is_over() {
    let ours = settings(&[]);
    for (step, reset, wanted) in [
        (RecoveryStep::Resetting, ResetSeen::Running, "recovering"),
        (RecoveryStep::Resetting, ResetSeen::Failed("no space".into(), None), "recovery-reset-failed"),
        (RecoveryStep::Resetting, ResetSeen::Unknown("no answer".into()), "recovery-reset-failed"),
        (RecoveryStep::Starting, ResetSeen::Succeeded, "recovered"),
    ] {
        let mut seen = stranded(&ours);
        record(&mut seen).recovery = Some(recovery(1, 1));
        record(&mut seen).data = recovering(1, 1, step);
        seen.restore.reset = reset.clone();
        let running = if step == RecoveryStep::Starting { UnitSeen::Active } else { UnitSeen::Inactive };
        seen.k3s.server_unit = Known::Yes(running);
        let me = MemberSeen {
            node: "node1".into(),
            learner: false,
            address: Some(address(1)),
            datastore: Datastore::Etcd,
        };
        (seen.k3s.members, seen.k3s.voter, seen.k3s.api) =
            (Known::Yes(vec![me]), Known::Yes(true), Known::Yes(true));
        assert_eq!(rule(&decide(&seen, &ours)), wanted, "{step:?} {reset:?}");
    }
}
