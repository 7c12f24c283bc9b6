//! Tests of objections to an annulment, on the machine that gets the request and on those that receive it.

use std::sync::Arc;

use super::*;
use crate::decide::tests::{
    address, alone, certified, claim, etcd_voter, heal_of, hears, record, rule, server, settings, view,
};
use crate::decide::{AnnulRequest, decide};
use crate::founding::testing::{ballot, certificate, id};
use crate::gossip::Claim;
use crate::ledger::RememberedPeer;
use crate::types::{CaHash, Known, MemberSeen};

fn asks(seen: &mut Observed, destroyed: &[&str]) {
    let destroyed = destroyed.iter().map(|name| (*name).to_owned()).collect();
    seen.annul_request = Some(AnnulRequest { era: 1, reason: "burnt".into(), destroyed });
}

fn says(era: u64) -> Option<Annulment> {
    Some(Annulment { era, cluster_id: None, by: id(4), reason: "burnt".into(), restore: None })
}

fn silence(seen: &mut Observed, n: u8) {
    view(seen).peers.get_mut(&id(n)).unwrap().live = false;
}

/// Nodes 1 and 3 wait for the founder, node 2, which was seen briefly and is gone.
fn waiting(ours: &Settings) -> (Observed, Arc<Certificate>) {
    let (mut seen, born) = certified(ours);
    silence(&mut seen, 2);
    record(&mut seen).data = Data::Joining { role: Role::Server, cluster: born.cluster_id.clone() };
    let waits = Claim {
        role: Role::Server,
        phase: Phase::Joining,
        register: None,
        certificate: Some(born.clone()),
        ..claim(3, ours)
    };
    hears(&mut seen, waits, ours);
    (seen, born)
}

fn member(n: u8) -> MemberSeen {
    etcd_voter(n)
}

#[test]
fn the_annulment_of_an_earlier_era_is_ignored() {
    let ours = settings(&[]);
    for (era, counts) in [(1, false), (2, true)] {
        let mut seen = alone(&ours);
        record(&mut seen).era = 2;
        hears(&mut seen, Claim { era: era + 1, annulment: says(era), ..claim(4, &ours) }, &ours);

        assert_eq!(judge(&seen, &ours).is_some(), counts, "era {era}");
    }
}

#[test]
fn the_escape_is_open_when_the_founder_is_gone_before_anybody_joined() {
    let ours = settings(&[]);
    let (mut seen, _) = waiting(&ours);
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "founder-silent");
    assert!(plan.why[0].next.contains("muster founding annul"), "{:?}", plan.why[0]);
    asks(&mut seen, &[]);
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "era-annulled");
    assert_eq!(plan.commit.unwrap().era, 2);
}

/// For every kind of objector, the command is refused, nothing is written, and `muster why` does not advise
/// it.
#[test]
fn while_anybody_may_hold_the_clusters_data_nothing_is_annulled_nor_advised() {
    let ours = settings(&[]);
    type Change = fn(&mut Observed, &Arc<Certificate>, &Settings);
    let rows: [(&str, Change, &[&str]); 15] = [
        (
            "the founder boots, and its k3s has not started",
            |seen, _, _| {
                let founder = view(seen).peers.get_mut(&id(2)).unwrap();
                founder.live = true;
                let claim = founder.claim_mut();
                (claim.phase, claim.voter, claim.api, claim.ready) = (Phase::Founding, None, None, None);
            },
            &[],
        ),
        ("the founder serves", |seen, _, _| view(seen).peers.get_mut(&id(2)).unwrap().live = true, &[]),
        (
            "a server without a quorum",
            |seen, born, ours| {
                let lost = Claim {
                    phase: Phase::Degraded,
                    voter: Some(false),
                    api: Some(false),
                    ready: None,
                    ..server(4, born, ours)
                };
                hears(seen, lost, ours);
            },
            &[],
        ),
        (
            "an agent of the cluster",
            |seen, born, ours| {
                let agent = Claim {
                    role: Role::Agent,
                    phase: Phase::Degraded,
                    voter: None,
                    api: None,
                    ready: Some(false),
                    ..server(4, born, ours)
                };
                hears(seen, agent, ours);
            },
            &[],
        ),
        (
            "a survivor of a lost quorum",
            |seen, born, ours| {
                let survives = Claim {
                    role: Role::Undecided,
                    phase: Phase::Degraded,
                    certificate: Some(born.clone()),
                    ..claim(4, ours)
                };
                hears(seen, survives, ours);
            },
            &[],
        ),
        (
            "a server that sleeps",
            |seen, born, ours| {
                hears(seen, server(4, born, ours), ours);
                silence(seen, 4);
            },
            &["node2", "node4"],
        ),
        ("a machine that may have joined since", |seen, _, _| silence(seen, 3), &["node3"]),
        (
            "a machine that the ledger alone remembers",
            |seen, _, _| {
                let peer =
                    RememberedPeer { name: "node5".into(), address: (address(5), 7846).into(), voter: false };
                record(seen).peers.insert(id(5), peer);
            },
            &["node5"],
        ),
        (
            "a first server that nobody here remembers",
            |seen, born, _| {
                let mut born = Certificate::clone(born);
                born.first_servers.push(id(6));
                record(seen).certificate = Some(born.into());
                view(seen).peers.retain(|_, peer| peer.claim.certificate.is_none() || !peer.live);
                silence_all(seen);
            },
            &[],
        ),
        ("this machine has begun to join", |seen, _, _| seen.k3s.server_data = Known::Yes(()), &["node2"]),
        (
            "this machine began to join, and its data is gone",
            |seen, _, _| seen.k3s.configured_server = Known::Yes(address(2)),
            &["node2"],
        ),
        (
            "another machine has begun to join",
            |seen, _, _| view(seen).peers.get_mut(&id(3)).unwrap().claim_mut().voter = Some(false),
            &["node2"],
        ),
        ("this machine was a member", |seen, _, _| record(seen).served = true, &["node2"]),
        (
            "this machine came after the founding",
            |seen, born, _| {
                let mut born = Certificate::clone(born);
                born.first_servers = vec![id(2), id(3)];
                record(seen).certificate = Some(born.into());
                for peer in view(seen).peers.values_mut() {
                    peer.claim_mut().certificate = None;
                }
            },
            &["node2"],
        ),
        (
            "this machine is a member",
            |seen, born, _| {
                record(seen).data = Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
                seen.k3s.server_data = Known::Yes(());
                heal_of(seen).own.wal = Known::Yes(());
            },
            &[],
        ),
    ];
    for (what, change, destroyed) in rows {
        let (mut seen, born) = waiting(&ours);
        change(&mut seen, &born, &ours);
        let advice = decide(&seen, &ours);
        // The advice is allowed only if the operator must name the lost disks.
        let ends = |why: &Why| why.next.contains("founding annul") && !why.next.contains("--destroyed");
        assert!(!advice.why.iter().any(ends), "{what}: {:?}", advice.why);
        asks(&mut seen, &[]);
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), "annulment-refused", "{what}: {:?}", plan.why);
        let era = plan.commit.as_ref().map_or(1, |next| next.era);
        let given_up = plan.commit.as_ref().is_some_and(|next| matches!(next.data, Data::Discarding { .. }));
        assert!(era == 1 && !given_up, "{what}: {:?}", plan.commit);
        if !destroyed.is_empty() {
            // The operator can rule out only silent machines, and only by name.
            asks(&mut seen, destroyed);
            assert_eq!(rule(&decide(&seen, &ours)), "era-annulled", "{what}");
        }
    }
}

fn silence_all(seen: &mut Observed) {
    for peer in view(seen).peers.values_mut() {
        peer.live = false;
    }
}

#[test]
fn a_machine_that_was_imaged_anew_in_its_place_stands_for_its_old_self() {
    let ours = settings(&[]);
    let (mut seen, _) = waiting(&ours);
    silence(&mut seen, 3);
    hears(&mut seen, Claim { name: "node3".into(), address: address(3), ..claim(7, &ours) }, &ours);
    asks(&mut seen, &[]);
    assert_eq!(rule(&decide(&seen, &ours)), "era-annulled");
    view(&mut seen).peers.get_mut(&id(7)).unwrap().claim_mut().address = address(33);
    assert_eq!(rule(&decide(&seen, &ours)), "annulment-refused", "elsewhere it proves nothing");
}

#[test]
fn a_live_founder_objects_even_if_its_claim_is_from_before_its_choice() {
    let ours = settings(&[]);
    let (mut seen, _) = waiting(&ours);
    assert!(list_objectors(&seen).is_nobody());
    hears(&mut seen, claim(2, &ours), &ours);
    assert_eq!(list_objectors(&seen).live.len(), 1);
}

/// No command replaces a single-machine cluster with an empty one, and the cluster keeps serving.
#[test]
fn a_single_server_refuses_and_serves() {
    for extra in [&[][..], &[("MUSTER_SERVERS", "1"), ("MUSTER_ROLE", "server")][..]] {
        let ours = settings(extra);
        let mut seen = serves_alone(&ours);
        asks(&mut seen, &["node2", "node3"]);
        let plan = decide(&seen, &ours);
        assert_eq!((rule(&plan), plan.phase), ("annulment-refused", Phase::Serving));
        assert_eq!(plan.why[1].rule, "serving");
        assert!(plan.commit.is_none_or(|next| next.era == 1));
    }
}

/// Node 1 created the cluster and serves alone.
fn serves_alone(ours: &Settings) -> Observed {
    let mut seen = alone(ours);
    let born = certificate(1);
    record(&mut seen).data = Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
    record(&mut seen).certificate = Some(born);
    record(&mut seen).served = true;
    seen.k3s.server_data = Known::Yes(());
    heal_of(&mut seen).own.wal = Known::Yes(());
    for fact in [&mut seen.k3s.voter, &mut seen.k3s.api, &mut seen.k3s.ready] {
        *fact = Known::Yes(true);
    }
    seen.k3s.members = Known::Yes(vec![member(1)]);
    seen
}

fn joined(seen: &mut Observed) {
    let born = certificate(2);
    record(seen).data = Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
    record(seen).certificate = Some(born);
}

#[test]
fn a_founder_that_others_joined_names_the_second_cluster() {
    let ours = settings(&[]);
    let mut seen = serves_alone(&ours);
    seen.k3s.members = Known::Yes(vec![member(1), member(2)]);
    let later = Arc::new(Certificate { era: 2, ..Certificate::clone(&certificate(4)) });
    hears(&mut seen, Claim { annulment: says(1), era: 2, ..server(4, &later, &ours) }, &ours);
    let plan = decide(&seen, &ours);
    let told = |why: &Why| why.rule == "annulment-refused" && why.next.contains("two clusters");
    assert!(plan.why.iter().any(told), "{:?}", plan.why);
}

/// A founder that returns after the others moved on gives up its cluster only if it never had another member.
#[test]
fn what_others_annulled_is_given_up_by_a_lone_founder_alone() {
    let many = settings(&[]);
    let one = settings(&[("MUSTER_SERVERS", "1"), ("MUSTER_ROLE", "server")]);
    type Change = fn(&mut Observed, &Settings);
    let rows: [(&str, &Settings, Change, bool); 11] = [
        ("it is alone", &many, |_, _| {}, true),
        (
            "another had begun to join, and is not in it any more",
            &many,
            |seen, ours| {
                let begun = Claim {
                    phase: Phase::Joining,
                    voter: Some(false),
                    api: None,
                    ready: None,
                    ..server(3, &certificate(1), ours)
                };
                hears(seen, begun, ours);
                silence(seen, 3);
            },
            true,
        ),
        (
            "it never served",
            &many,
            |seen, _| {
                record(seen).served = false;
                seen.k3s.members = Known::unknown("members", "no answer");
            },
            true,
        ),
        (
            "who is in it is unknown",
            &many,
            |seen, _| seen.k3s.members = Known::unknown("members", "no answer"),
            false,
        ),
        (
            "another is in it",
            &many,
            |seen, _| seen.k3s.members = Known::Yes(vec![member(1), member(2)]),
            false,
        ),
        (
            "another was in it before it served",
            &many,
            |seen, _| {
                record(seen).served = false;
                seen.k3s.members = Known::Yes(vec![member(1), member(2)]);
            },
            false,
        ),
        ("it was joined, not founded", &many, |seen, _| joined(seen), false),
        (
            "it survived a lost quorum",
            &many,
            |seen, _| {
                let cluster = certificate(1).cluster_id.clone();
                let recovery = crate::types::Recovery {
                    number: 1,
                    cluster,
                    survivor: id(1),
                    name: "node1".into(),
                    reason: String::new(),
                    keeps: false,
                    restores: None,
                    signature: String::new(),
                };
                record(seen).recovery = Some(recovery);
            },
            false,
        ),
        (
            "an agent is in it",
            &many,
            |seen, ours| {
                let agent =
                    Claim { role: Role::Agent, voter: None, api: None, ..server(3, &certificate(1), ours) };
                hears(seen, agent, ours);
            },
            false,
        ),
        (
            "an agent is on its way in",
            &many,
            |seen, ours| {
                let (role, phase) = (Role::Agent, Phase::Joining);
                let server = server(3, &certificate(1), ours);
                hears(seen, Claim { role, phase, voter: None, api: None, ready: None, ..server }, ours);
            },
            false,
        ),
        ("one server is all that was wanted", &one, |_, _| {}, false),
    ];
    for (what, ours, change, follows) in rows {
        let mut seen = serves_alone(ours);
        hears(&mut seen, Claim { annulment: says(1), era: 2, ..claim(4, ours) }, ours);
        change(&mut seen, ours);
        let plan = decide(&seen, ours);
        let next = plan.commit.as_ref().map(|next| (next.era, matches!(next.data, Data::Discarding { .. })));
        assert_eq!(next.is_some_and(|next| next == (2, true)), follows, "{what}: {:?}", plan.why);
        if !follows {
            assert_ne!(plan.phase, Phase::Parked, "{what}");
            let refused = plan.why.iter().position(|why| why.rule == "annulment-refused");
            assert!(refused.is_some_and(|at| at > 0), "{what}: its own state stands first: {:?}", plan.why);
        }
    }
}

#[test]
fn a_server_without_its_data_follows_when_a_cluster_with_another_ca_serves() {
    let ours = settings(&[]);
    let follows = |wal: Known<()>, later_ca: Option<u8>| {
        let mut seen = serves_alone(&ours);
        heal_of(&mut seen).own.wal = wal;
        seen.k3s.members = Known::unknown("members", "no answer");
        seen.k3s.voter = Known::Yes(false);
        record(&mut seen).heard.insert(id(4));
        let other = later_ca.map_or_else(
            || claim(4, &ours),
            |ca| {
                let ca_hash = certificate(ca).ca_hash.clone();
                server(
                    4,
                    &Arc::new(Certificate { era: 2, ca_hash, ..Certificate::clone(&certificate(4)) }),
                    &ours,
                )
            },
        );
        hears(&mut seen, Claim { annulment: says(1), era: 2, ..other }, &ours);
        decide(&seen, &ours).commit.is_some_and(|next| next.era == 2)
    };
    assert!(follows(Known::Absent, Some(4)));
    assert!(!follows(Known::Absent, None), "its disk may only be late, and nothing waits for it");
    assert!(!follows(Known::Absent, Some(1)), "the gate would not refuse the old data");
    assert!(!follows(Known::unknown("log", "unreadable"), Some(4)), "unknown is not absent");
    assert!(!follows(Known::Yes(()), Some(4)), "it has the data");
}

#[test]
fn who_hears_of_an_annulment_asks_the_same() {
    let ours = settings(&[]);
    let hear = |change: &dyn Fn(&mut Observed, &Arc<Certificate>)| {
        let (mut seen, born) = waiting(&ours);
        hears(&mut seen, Claim { annulment: says(1), era: 2, ..claim(4, &ours) }, &ours);
        change(&mut seen, &born);
        let plan = decide(&seen, &ours);
        (rule(&plan) == "era-annulled", plan)
    };
    assert!(hear(&|_, _| {}).0);
    assert!(hear(&|seen, _| silence(seen, 3)).0, "the operator answered for who never had any");
    let lives = hear(&|seen, born| hears(seen, server(5, born, &ours), &ours));
    assert!(!lives.0 && lives.1.why.iter().any(|why| why.rule == "annulment-refused"));
    let sleeps = |seen: &mut Observed, born: &Arc<Certificate>| {
        hears(seen, server(5, born, &ours), &ours);
        silence(seen, 5);
    };
    assert!(!hear(&sleeps).0, "a server that sleeps");
    let later = |seen: &mut Observed, born: &Arc<Certificate>| {
        sleeps(seen, born);
        let next = Arc::new(Certificate { era: 2, ..Certificate::clone(&certificate(6)) });
        hears(seen, Claim { annulment: says(1), era: 2, ..server(6, &next, &ours) }, &ours);
    };
    assert!(hear(&later).0, "the next cluster exists: newcomers join it");
}

/// The machines of the next era create no cluster while the annulled one is still served.
#[test]
fn nothing_is_founded_beside_an_annulled_cluster_that_lives() {
    let ours = settings(&[]);
    let mut seen = alone(&ours);
    record(&mut seen).open_next_era(says(1).unwrap());
    let born = certificate(2);
    hears(&mut seen, server(2, &born, &ours), &ours);
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "annulment-undone");
    let next = plan.commit.unwrap();
    assert_eq!((next.era, next.certificate.as_ref()), (1, Some(&born)));
    // Not at once: a founder that has just come back may be about to give it up.
    let mut early = seen.clone();
    early.watch.peers_stable_since = early.now;
    let plan = decide(&early, &ours);
    assert_eq!((rule(&plan), &plan.commit, plan.acts.len()), ("annulled-cluster-lives", &None, 0));
    // A vote in the new era cannot be withdrawn: an operator must reset the machine to a new node.
    record(&mut seen).register.promised = Some(ballot(3, 3));
    let plan = decide(&seen, &ours);
    assert_eq!((rule(&plan), &plan.commit, plan.acts.len()), ("annulled-cluster-lives", &None, 0));
    silence(&mut seen, 2);
    assert_ne!(rule(&decide(&seen, &ours)), "annulled-cluster-lives");
}

#[test]
fn the_first_claim_of_an_era_names_its_backup() {
    let ours = settings(&[]);
    let mut seen = alone(&ours);
    let restorer = Claim { era: 2, annulment: says(1), restores: Some("one".into()), ..claim(4, &ours) };
    hears(&mut seen, restorer, &ours);

    let plan = follow(&seen, &ours, &says(1).unwrap());
    let written = plan.commit.as_ref().unwrap();
    let own = crate::control_loop::build_claim(&seen, &ours, &plan, written, Default::default());

    assert_eq!((own.era, own.restores.as_deref()), (2, Some("one")));
}

#[test]
fn an_old_agent_does_not_hold_a_restore_whose_backup_no_claim_names() {
    let ours = settings(&[]);
    let old = certificate(2);
    let mut seen = alone(&ours);
    record(&mut seen).open_next_era(says(1).unwrap());
    record(&mut seen).register.promised = Some(ballot(1, 3));
    hears(&mut seen, Claim { role: Role::Agent, voter: None, ..server(5, &old, &ours) }, &ours);
    let is_held = |seen: &Observed| plan_for_live_annulled_cluster(seen, &ours).is_some();
    let after_choice = |ca_hash: &CaHash| {
        let chosen = Certificate { era: 2, ca_hash: ca_hash.clone(), ..Certificate::clone(&certificate(3)) };
        let mut seen = seen.clone();
        hears(&mut seen, Claim { era: 2, certificate: Some(chosen.into()), ..claim(4, &ours) }, &ours);
        seen
    };

    assert!(is_held(&after_choice(&certificate(3).ca_hash)), "an empty cluster is no restore");
    let mut restored = after_choice(&old.ca_hash);
    assert!(!is_held(&restored));
    hears(&mut restored, server(2, &old, &ours), &ours);
    assert!(is_held(&restored), "an old server has data");

    record(&mut seen).data = Data::Provisional { ballot: ballot(1, 1), restores: Some("one".into()) };
    assert!(!is_held(&seen), "this machine restores the cluster");
}

/// An agent whose servers are all gone moves to the cluster that was restored from its cluster's backup.
#[test]
fn an_agent_goes_on_in_the_cluster_that_came_after_its_own() {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    record(&mut seen).data = Data::Member { role: Role::Agent, cluster: born.cluster_id.clone() };
    silence(&mut seen, 2);
    let later = |ca_hash| {
        let next = Certificate { era: 2, ca_hash, ..Certificate::clone(&certificate(6)) };
        server(6, &Arc::new(next), &ours)
    };
    let mut foreign = seen.clone();
    hears(&mut foreign, later(CaHash::from_digest(&[9; 32])), &ours);
    assert_ne!(rule(&decide(&foreign, &ours)), "cluster-restored", "another authority: another cluster");
    hears(&mut seen, later(born.ca_hash.clone()), &ours);
    let plan = decide(&seen, &ours);
    let asks = |act: &Act| *act == Act::Check { address: address(6) };
    assert_eq!((rule(&plan), plan.commit.is_none()), ("cluster-restored", true));
    assert!(plan.acts.iter().any(asks), "it must show its authority first: {:?}", plan.acts);
    seen.ca_checks.insert(address(6), Known::Yes(born.ca_hash.clone()));
    let plan = decide(&seen, &ours);
    let next = plan.commit.as_ref().unwrap();
    assert_eq!((rule(&plan), next.era, next.certificate.as_ref().unwrap().era), ("cluster-restored", 2, 2));
    // One server of its own cluster is left.
    hears(&mut seen, server(3, &born, &ours), &ours);
    assert_ne!(rule(&decide(&seen, &ours)), "cluster-restored");
}

#[test]
fn an_agent_that_missed_an_annulment_is_told_to_fold_once_its_servers_are_gone() {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    record(&mut seen).data = Data::Member { role: Role::Agent, cluster: born.cluster_id.clone() };
    silence(&mut seen, 2);
    let ca_hash = CaHash::from_digest(&[9; 32]);
    let later = Arc::new(Certificate { era: 2, ca_hash, ..Certificate::clone(&certificate(4)) });
    hears(&mut seen, Claim { annulment: says(1), era: 2, ..server(4, &later, &ours) }, &ours);
    let is_told =
        |seen: &Observed| decide(seen, &ours).why.iter().any(|why| why.next.contains("fold --into"));
    assert!(is_told(&seen));
    hears(&mut seen, server(3, &born, &ours), &ours);
    assert!(!is_told(&seen), "its own cluster still has a server");
}

/// Under any plan, a server gives up its data only if another server holds it.
#[test]
fn no_plan_discards_data_that_nobody_else_holds() {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    record(&mut seen).data = Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
    record(&mut seen).served = true;
    (seen.k3s.server_data, seen.k3s.disk_ca) = (Known::Yes(()), Known::Yes(born.ca_hash.clone()));
    heal_of(&mut seen).own.wal = Known::Yes(());
    let next = Record { data: Data::Discarding { reason: "a whim".into() }, ..Record::clone(&seen.record) };
    let gives_up = |seen: &Observed, next: &Record| check_discard(seen, &ours, next).is_ok();
    assert!(gives_up(&seen, &next), "node2 serves the same cluster");
    let mut sick = seen.clone();
    view(&mut sick).peers.get_mut(&id(2)).unwrap().claim_mut().api = Some(false);
    assert!(!gives_up(&sick, &next), "a server that does not serve may be lost next");
    silence(&mut seen, 2);
    assert!(!gives_up(&seen, &next));
    assert_eq!(super::check_discard(&seen, &ours, &next).unwrap_err().rule, "data-in-use");
    let annulled = Record { era: 2, ..next.clone() };
    assert!(!gives_up(&seen, &annulled), "an annulment is no excuse");
    let recovery = crate::types::Recovery {
        number: 1,
        cluster: born.cluster_id.clone(),
        survivor: id(2),
        name: "node2".into(),
        reason: String::new(),
        keeps: false,
        restores: None,
        signature: String::new(),
    };
    assert!(gives_up(&seen, &Record { recovery: Some(recovery.clone()), ..next.clone() }), "node2 survives");
    let own = crate::types::Recovery { survivor: id(1), ..recovery };
    assert!(!gives_up(&seen, &Record { recovery: Some(own), ..next.clone() }), "this machine survives");
    for nothing in [
        (|seen| seen.k3s.server_data = Known::Absent) as fn(&mut Observed),
        |seen| heal_of(seen).own.wal = Known::Absent,
        |seen| seen.k3s.disk_ca = Known::Yes(crate::types::CaHash::from_digest(&[77; 32])),
        |seen| record(seen).data = Data::Provisional { ballot: ballot(1, 1), restores: None },
    ] {
        let mut seen = seen.clone();
        nothing(&mut seen);
        assert!(gives_up(&seen, &next), "there is nothing to lose");
    }
}
