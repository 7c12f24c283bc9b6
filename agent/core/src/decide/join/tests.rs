//! Tests of the first steps with a certificate: provisional clusters, data of another cluster, and k3s's
//! prerequisites.

use std::sync::Arc;

use super::*;
use crate::config::revisions::{Progress, RevisionClaim, Stage, Stamp};
use crate::decide::heal::LeaveRequest;
use crate::decide::ready::explain_k3s_start;
use crate::decide::tests::{
    address, certified, decide, etcd_voter, hears, record, rule, server, settings, view,
};
use crate::decide::{Act, Binary, Learner, UnitSeen};
use crate::founding::testing::{ballot, certificate, id};
use crate::types::{CaHash, ClusterId};

#[test]
fn a_provisional_cluster_becomes_the_one_only_under_its_founder_and_its_ca() {
    let ours = settings(&[]);
    let ca = |n: u8| Known::Yes(CaHash::from_digest(&[n; 32]));
    for (founder, disk_ca, wanted) in [
        (1, ca(1), "founded"),
        (1, ca(7), "discarding"),
        (1, Known::Absent, "discarding"),
        (1, Known::unknown("the CA", "an input/output error"), "data-unknown"),
        (2, ca(1), "discarding"),
        (2, ca(2), "discarding"),
        (2, Known::Absent, "discarding"),
    ] {
        let (mut seen, _) = certified(&ours);
        record(&mut seen).data = Data::Provisional { ballot: ballot(1, 1), restores: None };
        seen.k3s.disk_ca = disk_ca.clone();
        let born = certificate(founder);
        let plan = plan_provisional(&seen, &born);
        assert_eq!(rule(&plan), wanted, "{founder} {disk_ca:?}");
        let disarms =
            matches!(plan.acts[..], [Act::Configure { wanted: crate::decide::K3sWanted::InCluster { .. } }]);
        assert_eq!(disarms, wanted == "founded", "{founder} {disk_ca:?}");
        let data = plan.commit.map(|next| next.data);
        let is_right = match wanted {
            "founded" => data == Some(Data::Member { role: Role::Server, cluster: born.cluster_id.clone() }),
            "discarding" => matches!(data, Some(Data::Discarding { .. })),
            _ => data.is_none(),
        };
        assert!(is_right, "{founder} {disk_ca:?}");
    }
}

#[test]
fn a_founder_whose_copy_was_joined_makes_no_second_cluster() {
    let ours = settings(&[]);
    let born =
        Arc::new(Certificate { first_servers: vec![id(1), id(2)], ..Certificate::clone(&certificate(1)) });
    for (n, voter, wanted) in
        [(2, Some(false), "discarding"), (2, None, "founded"), (7, Some(true), "founded")]
    {
        let (mut seen, _) = certified(&ours);
        record(&mut seen).data = Data::Provisional { ballot: ballot(1, 1), restores: None };
        seen.k3s.disk_ca = Known::Yes(born.ca_hash.clone());
        hears(&mut seen, Claim { voter, ..server(n, &born, &ours) }, &ours);
        assert_eq!(rule(&plan_provisional(&seen, &born)), wanted, "{n} {voter:?}");
    }
}

#[test]
fn data_of_another_cluster_are_discarded_and_its_own_are_kept() {
    let ours = settings(&[]);
    let (seen, born) = certified(&ours);
    let other = ClusterId::from_digest(&[77; 32]);
    for (cluster, discards) in [(other, true), (born.cluster_id.clone(), false)] {
        for data in [
            Data::Joining { role: Role::Server, cluster: cluster.clone() },
            Data::Member { role: Role::Agent, cluster: cluster.clone() },
            Data::Member { role: Role::Server, cluster: cluster.clone() },
        ] {
            let mut seen = seen.clone();
            seen.k3s.server_data = Known::Yes(());
            seen.k3s.agent_data = Known::Yes(());
            record(&mut seen).data = data.clone();
            let plan = decide(&seen, &ours);
            let next = plan.commit.as_ref().map(|next| &next.data);
            assert_eq!(matches!(next, Some(Data::Discarding { .. })), discards, "{data:?}: {:?}", plan.why);
            assert!(!discards || plan.acts.is_empty(), "{:?}", plan.acts);
        }
    }
}

#[test]
fn a_newcomer_takes_no_role_before_its_host_and_k3s_are_ready() {
    let ours = settings(&[]);
    for (wanted, change) in [
        ("preparing-host", (|seen| seen.host.prepared = false) as fn(&mut Observed)),
        ("k3s-wanted", |seen| seen.k3s.binary = Binary::Wanted),
        ("fetching-k3s", |seen| seen.k3s.binary = Binary::Fetching { progress: "1 of 2 MB".into() }),
        ("k3s-unavailable", |seen| {
            seen.k3s.binary = Binary::Failed { cause: "no source".into(), is_due: false }
        }),
        ("foreign-data", |seen| seen.k3s.agent_data = Known::Yes(())),
        ("data-unknown", |seen| seen.k3s.server_data = Known::unknown("data", "an input/output error")),
        ("data-unknown", |seen| seen.k3s.agent_data = Known::unknown("data", "an input/output error")),
        ("first-server", |_| {}),
    ] {
        let (mut seen, _) = certified(&ours);
        change(&mut seen);
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), wanted, "{:?}", plan.why);
        let takes = plan.commit.is_some_and(|next| matches!(next.data, Data::Joining { .. }));
        assert_eq!(takes, wanted == "first-server");
    }
}

#[test]
fn a_balancer_serves_without_k3s_and_beside_no_foreign_data() {
    let ours = settings(&[("MUSTER_ROLE", "balancer")]);
    for (wanted, phase, change) in [
        ("serving", Phase::Serving, (|_| {}) as fn(&mut Observed)),
        ("serving", Phase::Serving, |seen| seen.k3s.binary = Binary::Wanted),
        ("foreign-data", Phase::Parked, |seen| seen.k3s.server_data = Known::Yes(())),
        ("data-unknown", Phase::Joining, |seen| {
            seen.k3s.agent_data = Known::unknown("data", "an input/output error");
        }),
    ] {
        let (mut seen, _) = certified(&ours);
        change(&mut seen);
        let plan = decide(&seen, &ours);
        assert_eq!((rule(&plan), plan.phase), (wanted, phase), "{:?}", plan.why);
        let takes = plan.commit.is_some_and(|next| next.data != Data::None);
        assert!(plan.acts.is_empty() && !takes && !plan.eligible, "{:?}", plan.acts);
    }
    // A machine that runs k3s keeps running it: a setting in a file removes nothing from a cluster.
    let (mut seen, born) = certified(&ours);
    hears(&mut seen, server(3, &born, &ours), &ours);
    for role in [Role::Agent, Role::Server] {
        serves(&mut seen, role, &born);
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), "serving", "{:?}", plan.why);
        assert!(plan.why.iter().any(|why| why.rule == "balancer-runs-k3s"), "{:?}", plan.why);
    }
}

/// A machine that lost power while joining restarts with its own data, without asking a server.
#[test]
fn a_server_that_had_begun_to_join_starts_again_and_asks_nobody() {
    let ours = settings(&[]);
    type Change = fn(&mut Observed);
    let rows: [(&str, Change, bool); 6] = [
        ("as it was", |_| {}, true),
        ("its data are gone", |seen| seen.k3s.server_data = Known::Absent, false),
        ("its file names no server", |seen| seen.k3s.configured_server = Known::Absent, false),
        ("no CA is on the disk", |seen| seen.k3s.disk_ca = Known::Absent, false),
        (
            "k3s runs, and complains",
            |seen| {
                seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
                seen.k3s.faults.push(crate::k3s::K3sFault::Logged(Rule::K3sFatal, "no route to host".into()));
            },
            false,
        ),
        ("it is an agent", |seen| record_role(seen, Role::Agent), false),
    ];
    for (what, change, starts) in rows {
        let (mut seen, born) = certified(&ours);
        record(&mut seen).data = Data::Joining { role: Role::Server, cluster: born.cluster_id.clone() };
        seen.k3s.server_data = Known::Yes(());
        seen.k3s.configured_server = Known::Yes(address(2));
        seen.k3s.disk_ca = Known::Yes(born.ca_hash.clone());
        change(&mut seen);
        let plan = decide(&seen, &ours);
        assert_eq!(plan.acts == [Act::Start { role: Role::Server }], starts, "{what}: {:?}", plan.acts);
    }
}

#[test]
fn a_k3s_that_does_not_get_in_is_given_the_corrected_settings() {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    record(&mut seen).data = Data::Joining { role: Role::Agent, cluster: born.cluster_id.clone() };
    seen.k3s.agent_unit = Known::Yes(UnitSeen::Starting);
    seen.k3s.configured_server = Known::Yes(address(2));
    seen.watch.stalled_since = Some(seen.now);
    let rewrite = crate::decide::plan::configure(&born, Role::Agent, Some(address(2)));
    assert!(!decide(&seen, &ours).acts.contains(&rewrite));
    seen.now += std::time::Duration::from_secs(60);
    assert!(decide(&seen, &ours).acts.contains(&rewrite));
}

fn record_role(seen: &mut Observed, role: Role) {
    let cluster = certified(&settings(&[])).1.cluster_id.clone();
    record(seen).data = Data::Joining { role, cluster };
}

#[test]
fn what_k3s_has_not_shown_yet_is_named() {
    let ours = settings(&[]);
    let (seen, _) = certified(&ours);
    let unit = "k3s is not running yet";
    let votes = "it is not a voting etcd member yet";
    let unasked = "its etcd does not answer yet";
    let api = "its API is not ready yet";
    let node = "its Kubernetes node is not Ready yet";
    let (yes, no, unknown) = (Known::Yes(true), Known::Yes(false), Known::unknown("it", "timed out"));
    let rows = [
        (Role::Server, UnitSeen::Inactive, &yes, &yes, unit),
        (Role::Server, UnitSeen::Failed, &yes, &yes, unit),
        (Role::Server, UnitSeen::Starting, &no, &no, votes),
        (Role::Server, UnitSeen::Active, &unknown, &yes, unasked),
        (Role::Server, UnitSeen::Active, &yes, &no, api),
        (Role::Server, UnitSeen::Active, &yes, &unknown, api),
        (Role::Server, UnitSeen::Active, &yes, &yes, node),
        (Role::Agent, UnitSeen::Inactive, &no, &no, unit),
        (Role::Agent, UnitSeen::Active, &no, &no, node),
    ];
    for (role, running, voter, ready_api, wanted) in rows {
        let mut seen = seen.clone();
        seen.k3s.server_unit = Known::Yes(UnitSeen::Inactive);
        seen.k3s.agent_unit = Known::Yes(UnitSeen::Inactive);
        let mine = if role == Role::Server { &mut seen.k3s.server_unit } else { &mut seen.k3s.agent_unit };
        *mine = Known::Yes(running);
        (seen.k3s.voter, seen.k3s.api) = (voter.clone(), ready_api.clone());
        let why = explain_k3s_start(&seen, role);
        assert_eq!((&*why.rule, &*why.detail), ("k3s-starting", wanted), "{role:?} {running:?} {voter:?}");
    }
    // One that has served has voted before.
    let mut seen = seen.clone();
    record(&mut seen).served = true;
    (seen.k3s.server_unit, seen.k3s.voter) = (Known::Yes(UnitSeen::Active), Known::Yes(false));
    assert_eq!(explain_k3s_start(&seen, Role::Server).detail, "its etcd member is not healthy at the moment");
}

#[test]
fn a_server_is_ready_with_vote_api_and_node_and_an_agent_with_its_node() {
    let ours = settings(&[]);
    let (mut seen, _) = certified(&ours);
    let facts = [Known::Yes(true), Known::Yes(false), Known::Absent, Known::unknown("it", "timed out")];
    for voter in &facts {
        for api in &facts {
            for ready in &facts {
                (seen.k3s.voter, seen.k3s.api, seen.k3s.ready) = (voter.clone(), api.clone(), ready.clone());
                let all = [voter, api, ready].iter().all(|fact| **fact == Known::Yes(true));
                assert_eq!(seen.is_ready(Role::Server), all, "{voter:?} {api:?} {ready:?}");
                assert_eq!(seen.is_ready(Role::Agent), *ready == Known::Yes(true));
                assert!(!seen.is_ready(Role::Undecided));
            }
        }
    }
}

#[test]
fn who_wanted_to_be_a_server_and_serves_as_an_agent_says_so() {
    for (wants, role, says) in
        [("server", Role::Agent, true), ("server", Role::Server, false), ("auto", Role::Agent, false)]
    {
        let ours = settings(&[("MUSTER_ROLE", wants)]);
        let (mut seen, born) = certified(&ours);
        hears(&mut seen, server(3, &born, &ours), &ours);
        serves(&mut seen, role, &born);
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), "serving", "{:?}", plan.why);
        assert_eq!(plan.why.iter().any(|why| why.rule == "servers-full"), says, "{wants} {role:?}");
    }
}

#[test]
fn a_member_that_is_not_ready_founds_joins_or_is_degraded() {
    let ours = settings(&[]);
    for (founder, served, phase) in [
        (1, false, Phase::Founding),
        (2, false, Phase::Joining),
        (1, true, Phase::Degraded),
        (2, true, Phase::Degraded),
    ] {
        let (mut seen, _) = certified(&ours);
        let born = Arc::new(Certificate {
            first_servers: vec![seen.node.id.clone()],
            ..(*certificate(founder)).clone()
        });
        record(&mut seen).certificate = Some(born.clone());
        serves(&mut seen, Role::Server, &born);
        record(&mut seen).served = served;
        seen.k3s.ready = Known::Yes(false);
        let case = Case { seen: &seen, settings: &ours, certificate: &born, role: Role::Server };
        let plan = member::decide(&case);
        assert_eq!(plan.phase, phase, "{founder} {served}: {:?}", plan.why);
    }
}

/// The founder is lost just as another server begins to vote. That server's ledger must record its data and
/// its fellow voters, or the cluster cannot be recovered.
#[test]
fn a_server_is_a_member_from_its_first_vote_on_and_says_when_it_is_left_alone() {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    record(&mut seen).data = Data::Joining { role: Role::Server, cluster: born.cluster_id.clone() };
    seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
    (seen.k3s.server_data, seen.k3s.disk_ca) = (Known::Yes(()), Known::Yes(born.ca_hash.clone()));
    (seen.k3s.voter, seen.k3s.api, seen.k3s.ready) = (Known::Yes(true), Known::Yes(true), Known::Yes(false));
    seen.k3s.members = Known::Yes(vec![etcd_voter(1), etcd_voter(2)]);
    let next = decide(&seen, &ours).commit.unwrap();
    assert!(matches!(next.data, Data::Member { role: Role::Server, .. }), "{:?}", next.data);
    assert_eq!(next.voters.len(), 2);
    seen.record = next.into();
    (seen.k3s.voter, seen.k3s.api, seen.k3s.members) =
        (Known::Yes(false), Known::Yes(false), Known::unknown("members", "no answer"));
    view(&mut seen).peers.get_mut(&id(2)).unwrap().live = false;
    let plan = decide(&seen, &ours);
    assert_eq!((rule(&plan), plan.phase), ("quorum-lost", Phase::Degraded));
    assert!(plan.why[0].next.contains("muster recover"), "{:?}", plan.why[0]);
}

/// The founder may be lost before this agent has seen its own member vote. etcd's log then shows the vote,
/// and the data counts.
#[test]
fn a_server_whose_log_says_that_it_votes_can_recover_the_cluster() {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    record(&mut seen).data = Data::Joining { role: Role::Server, cluster: born.cluster_id.clone() };
    seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
    (seen.k3s.server_data, seen.k3s.disk_ca) = (Known::Yes(()), Known::Yes(born.ca_hash.clone()));
    (seen.k3s.voter, seen.k3s.api) = (Known::Yes(false), Known::Yes(false));
    let votes = |seen: &Observed| {
        let next = decide(seen, &ours).commit;
        next.filter(|next| matches!(next.data, Data::Member { role: Role::Server, .. }))
    };
    Arc::make_mut(&mut seen.heal).own.votes_by_log = true;
    assert!(votes(&seen).is_none(), "a server serves: its list of members will tell");
    for peer in view(&mut seen).peers.values_mut() {
        peer.live = false;
    }
    // A machine that is asked to leave at that moment keeps the only remaining data.
    Arc::make_mut(&mut seen.heal).requests.leave = Some(LeaveRequest::new("told"));
    let next = votes(&seen).expect("it is the last one that has the data");
    assert_eq!(next.voters.keys().map(String::as_str).collect::<Vec<_>>(), ["node1", "node2"]);
    Arc::make_mut(&mut seen.heal).own.votes_by_log = false;
    assert!(votes(&seen).is_none(), "etcd cannot be reset with a learner's data");
    seen.record = next.into();
    Arc::make_mut(&mut seen.heal).requests.leave = None;
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "quorum-lost");
    assert!(plan.why[0].next.contains("muster recover"), "{:?}", plan.why[0]);
}

/// Makes it a member in this role that serves.
fn serves(seen: &mut Observed, role: Role, born: &Certificate) {
    record(seen).data = Data::Member { role, cluster: born.cluster_id.clone() };
    record(seen).served = true;
    let k3s = &mut seen.k3s;
    k3s.disk_ca = Known::Yes(born.ca_hash.clone());
    if role == Role::Server {
        k3s.server_data = Known::Yes(());
        k3s.server_unit = Known::Yes(UnitSeen::Active);
    } else {
        k3s.agent_data = Known::Yes(());
        k3s.agent_unit = Known::Yes(UnitSeen::Active);
    }
    for fact in [&mut k3s.voter, &mut k3s.api, &mut k3s.ready] {
        *fact = Known::Yes(true);
    }
}

/// Each step of a machine that knows its cluster has its own rule. Two swapped rules would send users to the
/// wrong page.
#[test]
fn each_step_on_the_way_in_has_its_reason() {
    type Change = fn(&mut Observed, &Certificate);
    let cases: &[(&str, &str, Change)] = &[
        ("role-agent", "agent", |_, _| {}),
        ("first-server", "auto", |_, _| {}),
        ("members-call", "auto", |seen, _| {
            // Its certificate does not name this machine among the first servers.
            record(seen).certificate = Some(certificate(2));
            view(seen).peers.get_mut(&id(2)).unwrap().claim_mut().certificate = Some(certificate(2));
            seen.members = Known::Yes(Vec::new());
            (view(seen).is_polling, view(seen).is_invited) = (true, true);
        }),
        ("changing-role", "auto", |seen, _| {
            record_role(seen, Role::Server);
            seen.k3s.agent_unit = Known::Yes(UnitSeen::Active);
        }),
        ("server-unproven", "auto", |seen, _| record_role(seen, Role::Server)),
        ("founder-starting", "auto", |seen, _| {
            record_role(seen, Role::Server);
            let founder = view(seen).peers.get_mut(&id(2)).unwrap().claim_mut();
            (founder.phase, founder.api) = (Phase::Founding, Some(false));
        }),
        ("joined", "auto", |seen, born| {
            serves(seen, Role::Server, born);
            record_role(seen, Role::Server);
        }),
        ("joined", "auto", |seen, born| {
            serves(seen, Role::Agent, born);
            record(seen).served = false;
        }),
        ("serving", "auto", |seen, born| serves(seen, Role::Agent, born)),
        ("joining-again", "auto", |seen, born| {
            serves(seen, Role::Agent, born);
            (seen.k3s.agent_data, seen.k3s.ready) = (Known::Absent, Known::Absent);
        }),
        ("discarding", "auto", |seen, _| {
            record(seen).data = Data::Discarding { reason: "not chosen".into() };
            seen.k3s.server_data = Known::Yes(());
        }),
        ("provisional-discarded", "auto", |seen, _| {
            record(seen).data = Data::Discarding { reason: "not chosen".into() };
        }),
    ];
    for (wanted, role, change) in cases {
        let ours = settings(&[("MUSTER_ROLE", role)]);
        let (mut seen, born) = certified(&ours);
        change(&mut seen, &born);
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), *wanted, "{:?}", plan.why);
    }
}

/// After a restore, machines take their roles before the founder announces the backup's settings.
#[test]
fn a_machine_with_a_role_starts_k3s_only_with_the_clusters_settings() {
    let stamp = Some(Stamp { number: 2, stage: Stage::Done, attempt: 0, by: "node2".into() });
    let complete = RevisionClaim { stamp, ..RevisionClaim::default() };
    let receiving = RevisionClaim { progress: Progress::Receiving, ..complete.clone() };

    for role in [Role::Server, Role::Agent] {
        for (own, starts) in [(&RevisionClaim::default(), false), (&receiving, false), (&complete, true)] {
            let ours = settings(&[]);
            let (mut seen, born) = certified(&ours);
            record_role(&mut seen, role);
            seen.ca_checks.insert(address(2), Known::Yes(born.ca_hash.clone()));
            seen.condition.revision.claim = Some(own.clone());
            let founder = view(&mut seen).peers.get_mut(&id(2)).unwrap().claim_mut();
            founder.restart.revision = Some(Box::new(complete.clone()));

            let plan = decide(&seen, &ours);

            assert_eq!(plan.acts.contains(&Act::Start { role }), starts, "{role:?} {own:?}");
            assert_eq!(rule(&plan), if starts { "k3s-starting" } else { "settings-changing" });
        }
    }
}

#[test]
fn a_joining_server_abandons_its_join_only_if_its_stopped_k3s_has_never_run_etcd() {
    #[derive(Debug, PartialEq)]
    enum Next {
        Waits,
        Stops,
        Discards,
    }
    type Row = (&'static str, fn(&mut Observed), Next);
    const LEARNER: Learner = Learner { member: 7, runtime_is_up: true, has_crashed: false };
    fn without_log(seen: &mut Observed) {
        Arc::make_mut(&mut seen.heal).own.wal = Known::Absent;
    }
    fn stopped(seen: &mut Observed) {
        seen.k3s.server_unit = Known::Yes(UnitSeen::Inactive);
    }
    let rows: [Row; 7] = [
        ("its etcd does not answer", |_| {}, Next::Waits),
        ("its etcd is not healthy", |seen| seen.k3s.voter = Known::Yes(false), Next::Waits),
        ("its etcd is a learner", |seen| seen.k3s.learner = Some(LEARNER), Next::Waits),
        (
            "its disk cannot be read",
            |seen| Arc::make_mut(&mut seen.heal).own.wal = Known::unknown("wal", "unread"),
            Next::Waits,
        ),
        ("its k3s may be starting etcd", without_log, Next::Stops),
        ("its etcd has run before the stop", stopped, Next::Waits),
        (
            "its etcd has never run",
            |seen| {
                stopped(seen);
                without_log(seen);
            },
            Next::Discards,
        ),
    ];
    let ours = settings(&[]);
    for (what, change, next) in rows {
        let (mut seen, born) = certified(&ours);
        record_role(&mut seen, Role::Server);
        seen.k3s.server_unit = Known::Yes(UnitSeen::Starting);
        seen.k3s.disk_ca = Known::Yes(born.ca_hash.clone());
        seen.k3s.voter = Known::unknown("etcd", "no answer");
        Arc::make_mut(&mut seen.heal).own.wal = Known::Yes(());
        Arc::make_mut(&mut seen.heal).requests.leave = Some(LeaveRequest::new("told"));
        change(&mut seen);

        let plan = decide(&seen, &ours);

        let discards = plan.commit.is_some_and(|record| matches!(record.data, Data::Discarding { .. }));
        assert_eq!(discards, next == Next::Discards, "{what}");
        assert_eq!(plan.acts.contains(&Act::Stop { role: Role::Server }), next == Next::Stops, "{what}");
        assert_eq!(plan.why.iter().any(|why| why.rule == Rule::LeavingWaits), next == Next::Waits, "{what}");
    }
}

#[test]
fn a_learner_asks_for_its_vote_only_once_its_k3s_has_started() {
    type Row = (&'static str, fn(&mut Observed), bool);
    const STARTED: Learner = Learner { member: 7, runtime_is_up: true, has_crashed: false };
    let rows: [Row; 6] = [
        ("started", |_| {}, true),
        ("no containerd", |seen| seen.k3s.learner = Some(Learner { runtime_is_up: false, ..STARTED }), false),
        ("crashed", |seen| seen.k3s.learner = Some(Learner { has_crashed: true, ..STARTED }), false),
        ("no learner", |seen| seen.k3s.learner = None, false),
        ("another CA", |seen| seen.k3s.disk_ca = Known::Yes(CaHash::from_digest(&[77; 32])), false),
        (
            "asked to leave",
            |seen| Arc::make_mut(&mut seen.heal).requests.leave = Some(LeaveRequest::default()),
            false,
        ),
    ];
    let ours = settings(&[]);
    for (what, change, asks) in rows {
        let (mut seen, born) = certified(&ours);
        record_role(&mut seen, Role::Server);
        seen.k3s.server_unit = Known::Yes(UnitSeen::Starting);
        (seen.k3s.disk_ca, seen.k3s.learner) = (Known::Yes(born.ca_hash.clone()), Some(STARTED));
        change(&mut seen);
        assert_eq!(decide(&seen, &ours).acts.contains(&Act::PromoteLearner { member: 7 }), asks, "{what}");
    }
}
