use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::*;
use crate::decide::heal::{Evidence, HealSeen, Membership, OwnServer, Reach, VolumeState};
use crate::decide::tests::{alone, pause, record, settings, view};
use crate::feature::{OutsideRestart, OutsideRestarts};
use crate::founding::testing::{certificate, id};
use crate::gossip::{Claim, Fitness, Peer, Role, WantedRole};
use crate::types::{Datastore, Instant, Known, MemberSeen, NodeId, NodeReady, ParametersHash, Phase};

/// A cluster of servers 1, 2 and 3, as seen by server 1, which holds the Lease. Agents have higher numbers.
struct World {
    members: Vec<MemberSeen>,
    peers: BTreeMap<NodeId, Peer>,
    seen: HealSeen,
    target: usize,
    mode: HealingMode,
    with_local_volumes: Vec<u8>,
    are_orders_ignored: bool,
    is_paused: bool,
    outside_restarts: OutsideRestarts,
}

fn address(n: u8) -> IpAddr {
    [10, 0, 0, n].into()
}

fn name(n: u8) -> String {
    format!("node{n}")
}

fn claim(n: u8, role: Role) -> Claim {
    let server = role == Role::Server;
    Claim {
        certificate: Some(certificate(1)),
        phase: Phase::Serving,
        role,
        voter: server.then_some(true),
        api: server.then_some(true),
        ready: Some(true),
        ..Claim::new(id(n), name(n), address(n), ParametersHash::from_digest(&[1; 32]))
    }
}

fn node(n: u8, server: bool) -> NodeSeen {
    NodeSeen {
        instance: None,
        keys: None,
        name: name(n),
        uid: format!("uid{n}"),
        ready: Known::Yes(NodeReady::Ready),
        identity: Some(id(n).as_str().to_owned()),
        order: None,
        cordoned: false,
        ready_changed_unix: None,
        server,
        deleting: false,
        addresses: vec![address(n)],
        volume_state: VolumeState::default(),
    }
}

fn world(servers: u8, agents: u8) -> World {
    let mut world = World {
        members: (1..=servers)
            .map(|n| MemberSeen {
                node: name(n),
                learner: false,
                address: Some(address(n)),
                datastore: Datastore::Etcd,
            })
            .collect(),
        peers: BTreeMap::new(),
        seen: HealSeen {
            nodes: Known::Yes((1..=servers).map(|n| node(n, true)).collect()),
            ..HealSeen::default()
        },
        target: 3,
        mode: HealingMode::Auto,
        with_local_volumes: Vec::new(),
        are_orders_ignored: false,
        is_paused: false,
        outside_restarts: OutsideRestarts::default(),
    };
    for n in 2..=servers {
        world.hears(claim(n, Role::Server), true);
        world.seen.reach.insert(address(n), Reach::Serves);
    }
    for n in servers + 1..=servers + agents {
        world.hears(claim(n, Role::Agent), true);
    }
    world
}

impl World {
    fn hears(&mut self, claim: Claim, live: bool) {
        let gossip_address = std::net::SocketAddr::new(claim.address, 7846);
        let owner = claim.owner.clone();
        self.peers.insert(
            owner,
            Peer { parameters: None, live, gossip_address, is_polling: false, claim: claim.into() },
        );
    }

    fn nodes(&mut self) -> &mut Vec<NodeSeen> {
        match &mut self.seen.nodes {
            Known::Yes(nodes) => nodes,
            _ => unreachable!("the nodes of this world are known"),
        }
    }

    fn node(&mut self, n: u8) -> &mut NodeSeen {
        self.nodes().iter_mut().find(|node| node.name == name(n)).unwrap()
    }

    /// Makes every witness report the server as dead from the start.
    fn dies(&mut self, n: u8) {
        self.peers.get_mut(&id(n)).unwrap().live = false;
        self.seen.reach.insert(address(n), Reach::Silent);
        self.node(n).ready = Known::Yes(NodeReady::Unheard("NodeStatusUnknown".into()));
    }

    fn at(&mut self, seconds: u64) -> Advice {
        let own_id = id(1);
        let own_name = name(1);
        let own = OwnServer { id: &own_id, name: &own_name };
        let judged = super::super::judge(own, &self.members, &self.peers, &self.seen);
        // Nothing has changed since second 0.
        self.seen.since.verdicts =
            judged.iter().map(|one| (one.name.clone(), (one.verdict, Instant::ZERO))).collect();
        let mut settings = settings(&[]);
        (settings.servers, settings.zone) = (self.target, Some("a".to_owned()));
        settings.healing.mode = self.mode;
        settings.healing.grace = Duration::from_secs(300);
        settings.healing.promotion_timeout = Duration::from_secs(200);
        let mut seen = alone(&settings);
        (seen.now, seen.k3s.voter) = (Instant::from_secs(seconds), Known::Yes(true));
        seen.heal = self.seen.clone().into();
        seen.pause = pause().filter(|_| self.is_paused);
        let claims = self.with_local_volumes.iter().map(|n| (name(*n), vec!["default/db".to_owned()]));
        seen.condition.local_pvcs = Some(claims.collect());
        seen.condition.are_orders_ignored = self.are_orders_ignored;
        seen.condition.outside_restarts = self.outside_restarts.clone();
        view(&mut seen).peers = self.peers.clone();
        record(&mut seen).certificate = Some(certificate(1));
        let (certificate, members) = (&certificate(1), &self.members);
        choose(&Healer { seen: &seen, settings: &settings, certificate, members, judged: &judged })
    }

    /// The rule that applies, and the affected machine, if any.
    fn advice_after(&mut self, seconds: u64) -> (String, Option<String>) {
        let advice = self.at(seconds);
        match advice.remedy {
            Some((why, remedy)) => {
                let name = remedy.subject().0.to_owned();
                (why.rule.to_string(), Some(name))
            }
            None => (advice.why.first().map(|why| why.rule.to_string()).unwrap_or_default(), None),
        }
    }
}

fn acts(rule: &str, on: u8) -> (String, Option<String>) {
    (rule.to_owned(), Some(name(on)))
}

fn waits(rule: &str) -> (String, Option<String>) {
    (rule.to_owned(), None)
}

#[test]
fn nothing_is_done_about_a_cluster_that_is_as_it_should_be() {
    assert_eq!(world(3, 2).advice_after(1000), waits(""));
    assert_eq!(world(3, 2).at(1000), Advice::default());
}

#[test]
fn a_dead_server_is_removed_after_the_grace_when_another_can_take_its_place() {
    let mut world = world(3, 1);
    world.dies(3);
    assert_eq!(world.advice_after(299), waits("server-silent"));
    assert_eq!(world.advice_after(300), acts("server-removed", 3));
    // Without a replacement, its member is kept.
    world.are_orders_ignored = true;
    assert_eq!(world.advice_after(3000), waits("no-spare"), "the spare would ignore its order");
    world.are_orders_ignored = false;
    world.peers.remove(&id(4));
    assert_eq!(world.advice_after(3000), waits("no-spare"));
}

#[test]
fn a_pause_holds_every_change_of_the_servers_and_frees_a_drained_machine() {
    let (mut dead, mut vacant, mut surplus) = (world(3, 1), world(2, 1), world(4, 0));
    dead.dies(3);
    for (world, rule) in
        [(&mut dead, "server-silent"), (&mut vacant, "servers-missing"), (&mut surplus, "servers-surplus")]
    {
        world.seen.since.wrong_server_count = Some(Instant::ZERO);
        assert!(world.at(300).remedy.is_some());
        world.is_paused = true;
        assert_eq!(world.advice_after(300), waits(rule));
    }
    assert!(dead.at(10).why[0].next.contains("muster resume"));
    vacant.seen.drained = Some(name(3));
    vacant.nodes().push(NodeSeen { cordoned: true, ..node(3, false) });
    assert_eq!(vacant.advice_after(300), acts("cordon-left", 3));
}

#[test]
fn one_sign_of_life_keeps_a_server() {
    type Sign = fn(&mut World);
    let signs: [Sign; 3] = [
        |world| world.peers.get_mut(&id(3)).unwrap().live = true,
        |world| {
            world.seen.reach.insert(address(3), Reach::Serves);
        },
        |world| world.node(3).ready = Known::Yes(NodeReady::Ready),
    ];
    for sign in signs {
        let mut world = world(3, 1);
        world.dies(3);
        sign(&mut world);
        assert_eq!(world.at(10_000).remedy, None);
    }
}

#[test]
fn what_is_not_known_is_never_death() {
    let mut world = world(3, 1);
    world.dies(3);
    world.seen.reach.remove(&address(3));
    assert_eq!(world.at(10_000).remedy, None, "not asked directly");
    world.dies(3);
    world.seen.nodes = Known::unknown("the servers' Nodes", "no answer");
    assert_eq!(world.at(10_000).remedy, None, "no Nodes");
}

#[test]
fn a_terminated_or_replaced_machine_needs_no_grace() {
    let mut one = world(3, 1);
    one.dies(3);
    one.seen.terminated.insert(address(3), "aws".into());
    assert_eq!(one.advice_after(8), acts("server-removed", 3));
    // An operator's report counts the same as a cloud's.
    one.seen.terminated.clear();
    assert_eq!(one.advice_after(60), waits("server-silent"));
    one.node(3).volume_state = VolumeState { is_declared_destroyed: true, ..VolumeState::default() };
    assert_eq!(one.advice_after(8), acts("server-removed", 3));
    // Another identity is live at its address, under the same name or another.
    let mut two = world(3, 0);
    two.dies(3);
    let mut newcomer = claim(9, Role::Undecided);
    (newcomer.name, newcomer.address, newcomer.why) = (name(3), address(3), "name-held".into());
    newcomer.phase = Phase::Joining;
    two.hears(newcomer, true);
    assert_eq!(two.advice_after(8), acts("server-removed", 3));
    // The machine itself reports that it holds nothing: it lost its data, or its address changed.
    let mut three = world(3, 0);
    three.seen.reach.insert(address(3), Reach::Silent);
    three.node(3).ready = Known::Yes(NodeReady::NotReady);
    let mut lost = claim(3, Role::Undecided);
    (lost.address, lost.why, lost.phase) = (address(33), "name-held".into(), Phase::Joining);
    three.hears(lost.clone(), true);
    assert_eq!(three.advice_after(7), waits("server-silent"), "claims and lists are seconds apart");
    assert_eq!(three.advice_after(8), acts("server-removed", 3));
    let recovery = crate::types::Recovery {
        number: 1,
        cluster: certificate(1).cluster_id.clone(),
        survivor: id(3),
        name: name(3),
        reason: String::new(),
        keeps: false,
        restores: None,
        signature: String::new(),
    };
    three.hears(Claim { recovery: Some(recovery), ..lost }, true);
    assert_eq!(three.at(10_000).remedy, None, "a survivor claims no role, and has its data and its pods");
}

#[test]
fn a_server_that_rejoins_keeps_its_node_in_either_role() {
    for eligible in [true, false] {
        let mut world = world(3, 1);
        world.dies(3);
        let (phase, why) = (Phase::Joining, "name-held".into());
        world.hears(Claim { eligible, phase, why, ..claim(3, Role::Undecided) }, true);

        assert!(matches!(world.at(8).remedy, Some((_, Remedy::RemoveMember { loss: Loss::GivenUp, .. }))));
    }
}

#[test]
fn a_server_that_asks_for_its_name_while_it_joins_loses_only_a_member_that_does_not_answer() {
    for mode in [HealingMode::Auto, HealingMode::Off] {
        let mut world = World { mode, ..world(3, 1) };
        let (phase, why) = (Phase::Joining, "name-held".into());
        let joining = Claim { role: Role::Server, phase, why, ..claim(3, Role::Undecided) };

        world.hears(joining.clone(), true);
        assert!(world.at(8).remedy.is_none(), "the request is older than its new member");

        world.dies(3);
        world.hears(joining, true);
        assert!(matches!(world.at(8).remedy, Some((_, Remedy::RemoveMember { loss: Loss::GivenUp, .. }))));
    }
}

#[test]
fn with_healing_off_only_a_server_that_rejoins_loses_its_member() {
    let mut world = World { mode: HealingMode::Off, target: 5, ..world(5, 1) };
    world.dies(2);
    world.dies(3);
    assert!(world.at(10_000).remedy.is_none());

    let (phase, why) = (Phase::Joining, "name-held".into());
    world.hears(Claim { phase, why, ..claim(3, Role::Undecided) }, true);
    let (_, remedy) = world.at(10_000).remedy.unwrap();
    assert!(matches!(remedy, Remedy::RemoveMember { name, loss: Loss::GivenUp, .. } if name == "node3"));
}

#[test]
fn a_lost_server_loses_its_member_and_keeps_its_node() {
    for (volumes, is_terminated) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut world = world(3, 1);
        world.dies(3);
        world.node(3).volume_state.has_volumes = volumes;
        world.seen.terminated.extend(is_terminated.then(|| (address(3), "aws".into())));

        let (_, remedy) = world.at(300).remedy.unwrap();
        assert!(
            matches!(remedy, Remedy::RemoveMember { uid: Some(_), loss: Loss::Silent, .. }),
            "{remedy:?}"
        );
    }
}

#[test]
fn a_node_that_is_in_the_way_is_deleted_only_if_it_has_no_volume_or_its_machine_is_gone() {
    let mut world = world(3, 1);
    world.dies(3);
    let (phase, why) = (Phase::Joining, "name-held".into());
    world.hears(Claim { name: name(3), phase, why, ..claim(9, Role::Undecided) }, true);
    assert!(matches!(world.at(300).remedy, Some((_, Remedy::Remove { .. }))));

    world.node(3).volume_state.has_volumes = true;
    assert_eq!(world.advice_after(10_000), waits("server-silent"));

    // Kubernetes keeps the volumes of a deleted Node, so they are freed first. That wait is limited.
    world.node(3).volume_state =
        VolumeState { has_volumes: true, is_declared_destroyed: true, is_freed: true };
    assert_eq!(world.advice_after(59), waits("volumes-freed"));
    assert!(matches!(world.at(60).remedy, Some((_, Remedy::Remove { .. }))));
}

#[test]
fn a_dead_server_without_a_spare_does_not_hide_the_advice_for_another() {
    let mut world = World { target: 5, ..world(5, 0) };
    world.dies(2);
    world.dies(3);
    world.node(3).volume_state.has_volumes = true;
    let newcomer = Claim { name: name(3), phase: Phase::Joining, ..claim(9, Role::Undecided) };
    world.hears(Claim { why: "name-held".into(), ..newcomer }, true);

    let why = world.at(10_000).why;

    assert_eq!(Vec::from_iter(why.iter().map(|why| &*why.rule)), ["no-spare", "server-silent"]);
    assert!(why[1].next.ends_with("kubectl delete node node3"), "{why:?}");
}

#[test]
fn a_silent_server_on_an_external_database_keeps_its_node_too() {
    let mut world = world(3, 1);
    world.members.iter_mut().for_each(|member| member.datastore = Datastore::Database);
    world.dies(3);
    world.node(3).volume_state.has_volumes = true;

    assert!(matches!(world.at(300).remedy, Some((_, Remedy::RemoveMember { .. }))));
}

#[test]
fn a_machine_that_left_before_it_was_marked_is_out_by_its_own_word() {
    let left = |mut claim: Claim| {
        (claim.phase, claim.ready) = (Phase::Parked, None);
        claim
    };
    let gave_up = || {
        let mut world = world(3, 1);
        world.dies(3);
        world.node(3).identity = None;
        world.seen.reach.insert(address(3), Reach::Refuses);
        world.hears(left(claim(3, Role::Undecided)), true);
        world
    };
    assert_eq!(gave_up().advice_after(8), acts("server-removed", 3));
    let mut speaks = gave_up();
    speaks.node(3).ready = Known::Yes(NodeReady::NotReady);
    assert_eq!(speaks.at(10_000).remedy, None, "its kubelet may be new");
    let mut server = gave_up();
    server.hears(Claim { owner: id(9), ..claim(3, Role::Server) }, true);
    assert_eq!(server.at(10_000).remedy, None, "a live machine there says that it is a server");
    let mut elsewhere = gave_up();
    elsewhere.peers.get_mut(&id(3)).unwrap().gossip_address = (address(9), 7846).into();
    assert_eq!(elsewhere.at(10_000).remedy, None, "it only claims that place");
}

#[test]
fn an_address_that_is_only_claimed_replaces_nobody() {
    let mut world = world(3, 1);
    world.dies(3);
    let liar = Claim { address: address(3), ..claim(9, Role::Agent) };
    world.hears(liar, true);
    assert_eq!(world.advice_after(8), acts("server-removed", 3), "it speaks from there");
    world.seen.unproven_addresses.insert(address(3));
    assert_eq!(world.advice_after(299), waits("server-silent"), "nothing has come from there");
    world.seen.unproven_addresses.clear();
    world.peers.get_mut(&id(9)).unwrap().gossip_address = (address(9), 7846).into();
    assert_eq!(world.advice_after(299), waits("server-silent"), "the whole grace counts");
}

#[test]
fn a_role_of_a_newer_version_is_neither_a_server_nor_the_end_of_one() {
    let mut world = world(3, 1);
    world.seen.reach.insert(address(3), Reach::Silent);
    world.node(3).ready = Known::Yes(NodeReady::NotReady);
    world.hears(claim(3, Role::Unknown), true);
    assert_eq!(world.at(10_000).remedy, None);
    // It also does not count as a live voter for a removal.
    world.dies(2);
    assert_eq!(world.advice_after(10_000), waits("removal-refused"));
}

#[test]
fn a_dead_member_without_a_node_is_removed_by_etcd_itself() {
    let mut world = world(3, 1);
    world.dies(3);
    world.nodes().retain(|node| node.name != name(3));
    assert_eq!(world.advice_after(299), waits("server-silent"));
    assert_eq!(world.advice_after(300), acts("member-without-node", 3));
    assert!(
        matches!(world.at(300).remedy, Some((_, Remedy::RemoveMember { address: at, .. })) if at == address(3))
    );
    // An unreadable list of Nodes does not mean that this Node is missing.
    world.seen.nodes = Known::unknown("the servers' Nodes", "no answer");
    assert_eq!(world.at(10_000).remedy, None);
}

#[test]
fn a_dead_member_whose_node_does_not_go_is_removed_by_etcd_itself() {
    let mut hangs = world(3, 1);
    hangs.dies(3);
    hangs.node(3).deleting = true;
    hangs.seen.since.deleting.insert("uid3".into(), Instant::from_secs(250));
    assert_eq!(hangs.advice_after(309), waits("removing"));
    assert_eq!(hangs.advice_after(310), acts("member-without-node", 3));
    assert!(matches!(hangs.at(310).remedy, Some((_, Remedy::RemoveMember { .. }))));
    hangs.seen.since.deleting.insert("uid3".into(), Instant::ZERO);
    assert_eq!(hangs.advice_after(299), waits("server-silent"), "it is not dead for long enough");
    // The only voter stays until there is another one, or the wait for its Node's deletion would never end.
    let mut last = world(1, 1);
    last.node(1).deleting = true;
    assert!(last.at(10).why.iter().all(|why| why.rule != "removing"), "{:?}", last.at(10).why);
    // Without a majority among the others, the member is not removed from etcd either.
    let mut alone = world(3, 1);
    for n in [2, 3] {
        alone.dies(n);
        alone.node(n).deleting = true;
        alone.seen.since.deleting.insert(format!("uid{n}"), Instant::ZERO);
    }
    assert_eq!(alone.advice_after(10_000), waits("removal-refused"));
}

/// The deletion of the Node of server 2 has hung since second 250.
fn with_hanging_deletion(servers: u8) -> World {
    let mut world = world(servers, 1);
    world.node(2).deleting = true;
    world.seen.since.deleting.insert("uid2".into(), Instant::from_secs(250));
    world.seen.since.wrong_server_count = Some(Instant::ZERO);
    world
}

#[test]
fn a_live_servers_hanging_deletion_holds_a_repair_for_only_a_minute() {
    let [mut dead, mut ending, mut vacant] = [3, 3, 2].map(with_hanging_deletion);
    dead.dies(3);
    assert_eq!(dead.advice_after(10_000), waits("removing"), "silence is not enough");
    dead.seen.terminated.insert(address(3), "aws".into());
    ending.hears(Claim { departure: Some(Departure::Requested), ..claim(3, Role::Server) }, true);
    ending.hears(claim(4, Role::Agent), true);

    for (world, repair) in [
        (&mut dead, acts("server-removed", 3)),
        (&mut ending, acts("spare-promoted", 4)),
        (&mut vacant, acts("spare-promoted", 3)),
    ] {
        assert_eq!(world.advice_after(309), waits("removing"));
        assert_eq!(world.advice_after(310), repair);
    }
}

#[test]
fn no_server_is_demoted_while_the_deletion_of_another_hangs() {
    let mut surplus = with_hanging_deletion(4);

    assert_eq!(surplus.advice_after(10_000), waits("removing"));
    assert!(surplus.at(10_000).why[0].next.contains("kubectl get node node2"));
}

#[test]
fn a_node_without_k3s_label_is_its_members_all_the_same() {
    let mut dead = world(3, 1);
    dead.dies(3);
    dead.node(3).server = false;
    assert_eq!(dead.advice_after(300), acts("server-removed", 3));
    assert!(
        matches!(dead.at(300).remedy, Some((_, Remedy::RemoveMember { uid: Some(uid), .. })) if uid == "uid3")
    );
    // A report from its kubelet counts as a sign of life.
    dead.node(3).ready = Known::Yes(NodeReady::Ready);
    assert_eq!(dead.at(10_000).remedy, None);
}

#[test]
fn a_machine_that_waits_for_its_name_is_believed_where_no_node_bears_a_mark() {
    let lost = |why: &'static str| {
        let mut claim = claim(3, Role::Undecided);
        (claim.why, claim.phase) = (why.into(), Phase::Joining);
        claim
    };
    let wiped = |why: &'static str| {
        let mut world = world(3, 0);
        world.nodes().retain(|node| node.name != name(3));
        world.seen.reach.insert(address(3), Reach::Refuses);
        world.hears(lost(why), true);
        world
    };
    assert_eq!(wiped("name-held").advice_after(8), acts("member-without-node", 3));
    assert_eq!(wiped("asking-members").at(10_000).remedy, None, "it does not say so");
    let mut answers = wiped("name-held");
    answers.seen.reach.insert(address(3), Reach::Serves);
    assert_eq!(answers.at(10_000).remedy, None, "something serves there");
    // Another token holder makes that claim in its place, while the server itself is live.
    let mut lied = wiped("name-held");
    lied.hears(Claim { owner: id(9), ..lost("name-held") }, true);
    let mut server = claim(3, Role::Server);
    server.phase = Phase::Serving;
    lied.hears(server, true);
    assert_eq!(lied.at(10_000).remedy, None);
}

#[test]
fn nothing_is_removed_without_a_majority_of_the_living() {
    let mut world = world(5, 3);
    world.target = 5;
    for n in [3, 4, 5] {
        world.dies(n);
    }
    assert_eq!(world.advice_after(10_000), waits("removal-refused"));
    let mut world = self::world(5, 3);
    world.target = 5;
    for n in [4, 5] {
        world.dies(n);
    }
    assert_eq!(world.advice_after(10_000), acts("server-removed", 4));
}

#[test]
fn who_is_to_come_needs_every_dead_member_out() {
    // Two of five servers are dead. One was removed, and the only spare is joining in its place. etcd admits
    // no member while the other dead one is still listed.
    let mut world = world(4, 0);
    world.target = 5;
    world.dies(4);
    assert_eq!(world.advice_after(10_000), waits("no-spare"));
    let mut coming = claim(9, Role::Server);
    (coming.voter, coming.phase) = (Some(false), Phase::Joining);
    world.hears(coming, true);
    assert_eq!(world.advice_after(10_000), acts("server-removed", 4));
}

#[test]
fn a_vacancy_goes_to_the_fittest_live_spare() {
    let mut world = world(2, 3);
    world.seen.since.wrong_server_count = Some(Instant::ZERO);
    assert_eq!(world.advice_after(1), waits("servers-missing"), "a moment may be a list that is late");
    assert_eq!(world.advice_after(10), acts("spare-promoted", 3), "equals: the lowest identity");
    world.peers.get_mut(&id(5)).unwrap().claim_mut().fitness = Fitness { class: 3 };
    assert_eq!(world.advice_after(10), acts("spare-promoted", 5));
    world.peers.get_mut(&id(4)).unwrap().claim_mut().wants = WantedRole::Server;
    assert_eq!(world.advice_after(10), acts("spare-promoted", 4), "a machine that is meant to be one first");
    for (n, change) in [
        (3, (|claim| claim.wants = WantedRole::Agent) as fn(&mut Claim)),
        (4, |claim| claim.eligible = false),
        (5, |claim| claim.ready = Some(false)),
    ] {
        change(world.peers.get_mut(&id(n)).unwrap().claim_mut());
    }
    assert_eq!(world.advice_after(10), waits("servers-missing"));
}

#[test]
fn a_spare_with_local_volumes_is_promoted_only_if_its_zone_has_no_other() {
    let mut world = world(2, 2);
    world.seen.since.wrong_server_count = Some(Instant::ZERO);
    world.peers.get_mut(&id(3)).unwrap().claim_mut().fitness = Fitness { class: 3 };
    world.with_local_volumes = vec![3];
    assert_eq!(world.advice_after(10), acts("spare-promoted", 4));

    world.peers.get_mut(&id(4)).unwrap().claim_mut().zone = "a".into();
    world.peers.get_mut(&id(3)).unwrap().claim_mut().zone = "b".into();
    assert_eq!(world.advice_after(10), acts("spare-promoted", 3), "zone b has no server");

    world.peers.remove(&id(4));
    assert_eq!(world.advice_after(10), acts("spare-promoted", 3));
}

#[test]
fn servers_are_spread_over_zones() {
    // The healer is in zone a, like every machine that is not listed here.
    let zoned = |servers: u8, agents: u8, elsewhere: &[(u8, &str)]| {
        let mut world = world(servers, agents);
        world.seen.since.wrong_server_count = Some(Instant::ZERO);
        for peer in world.peers.values_mut() {
            peer.claim_mut().zone = "a".into();
        }
        for (n, zone) in elsewhere {
            world.peers.get_mut(&id(*n)).unwrap().claim_mut().zone = (*zone).to_owned();
        }
        world
    };
    assert_eq!(zoned(2, 3, &[]).advice_after(10), acts("spare-promoted", 3));
    assert_eq!(zoned(2, 3, &[(4, "b")]).advice_after(10), acts("spare-promoted", 4));
    assert_eq!(zoned(2, 3, &[(2, "b"), (4, "b"), (5, "c")]).advice_after(10), acts("spare-promoted", 5));
    let mut unfit = zoned(2, 3, &[(4, "b")]);
    unfit.peers.get_mut(&id(4)).unwrap().claim_mut().fitness = Fitness { class: 0 };
    assert_eq!(unfit.advice_after(10), acts("spare-promoted", 3), "a zone does not make a slow disk good");
    // The fullest zone loses a server.
    assert_eq!(zoned(4, 0, &[]).advice_after(30), acts("surplus-demoted", 4));
    assert_eq!(zoned(4, 0, &[(3, "b"), (4, "c")]).advice_after(30), acts("surplus-demoted", 2));
}

#[test]
fn of_too_many_servers_one_without_a_node_goes_first() {
    let mut world = world(4, 0);
    world.seen.since.wrong_server_count = Some(Instant::ZERO);
    assert_eq!(world.advice_after(30), acts("surplus-demoted", 4));
    world.nodes().retain(|node| node.name != name(2));
    assert_eq!(world.advice_after(29), waits("servers-surplus"));
    assert_eq!(world.advice_after(30), acts("surplus-demoted", 2));
    // A silent server is not demoted, and no other server is demoted while it is silent.
    world.peers.get_mut(&id(2)).unwrap().live = false;
    assert_ne!(world.advice_after(30), acts("surplus-demoted", 2));
    assert_ne!(world.advice_after(30), acts("surplus-demoted", 4));
}

#[test]
fn one_change_at_a_time() {
    // A machine is joining.
    let mut one = world(2, 2);
    one.seen.since.wrong_server_count = Some(Instant::ZERO);
    let mut joining = claim(9, Role::Server);
    (joining.voter, joining.phase) = (Some(false), Phase::Joining);
    one.hears(joining.clone(), true);
    assert_eq!(one.advice_after(100), waits("server-joining"));
    // It keeps its place only for a limited time, and not while it is parked.
    one.seen.since.joining.insert(name(9), Instant::ZERO);
    assert_eq!(one.advice_after(200), acts("spare-promoted", 3));
    one.seen.since.joining.clear();
    // If it goes silent, it has as long to return as a member.
    one.hears(joining.clone(), false);
    one.seen.since.silent.insert(id(9), Instant::from_secs(100));
    assert_eq!(one.advice_after(399), waits("server-joining"));
    assert_eq!(one.advice_after(400), acts("spare-promoted", 3));
    one.seen.since.silent.clear();
    let mut leaver = joining.clone();
    (leaver.role, leaver.why) = (Role::Server, "leaving".into());
    one.hears(leaver, true);
    assert_eq!(one.advice_after(100), acts("spare-promoted", 3), "who leaves is on no way");
    joining.phase = Phase::Parked;
    one.hears(joining, true);
    assert_eq!(one.advice_after(100), acts("spare-promoted", 3));
    // A learner.
    let mut two = world(3, 1);
    two.dies(3);
    two.members.push(MemberSeen {
        node: name(4),
        learner: true,
        address: Some(address(4)),
        datastore: Datastore::Etcd,
    });
    assert_eq!(two.advice_after(10_000), waits("heal-waits-for-learner"));
    // A learner that was added but never started. Only etcd's leader can remove it.
    let mut unstarted = world(2, 1);
    unstarted.members.push(MemberSeen {
        node: String::new(),
        learner: true,
        address: Some(address(9)),
        datastore: Datastore::Etcd,
    });
    unstarted.seen.reach.insert(address(9), Reach::Silent);
    assert_eq!(unstarted.advice_after(10_000), waits("heal-waits-for-learner"));
    // A drain.
    let mut three = world(3, 1);
    three.dies(3);
    three.seen.draining = Some(name(4));
    assert_eq!(three.advice_after(10_000), waits("draining"));
    // A Node that is already being deleted.
    let mut four = world(3, 1);
    four.dies(3);
    four.node(3).deleting = true;
    assert_eq!(four.advice_after(359), waits("removing"), "a minute beyond the grace");
    // A live server counts as leaving by its own claim, however long that takes.
    let mut five = world(3, 1);
    five.node(3).deleting = true;
    assert_eq!(five.advice_after(10_000), waits("removing"));
}

#[test]
fn a_dead_server_is_removed_for_a_spare_that_was_ordered_before_its_verdict() {
    let mut world = world(3, 1);
    world.nodes().push(NodeSeen { order: Some(Order::Server), ..node(4, false) });
    world.hears(Claim { phase: Phase::Joining, voter: None, ..claim(4, Role::Server) }, true);
    world.seen.since.joining.insert(name(4), Instant::from_secs(290));
    world.dies(3);

    assert_eq!(world.advice_after(299), waits("promoting"));
    assert_eq!(world.advice_after(300), acts("server-removed", 3));
}

#[test]
fn an_order_that_cannot_be_carried_out_keeps_no_other_change_waiting() {
    let ordered = |votes: bool| {
        let mut world = world(2, 2);
        let mut node = node(3, true);
        (node.order, node.cordoned, node.ready) =
            (Some(Order::Server), true, Known::Yes(NodeReady::NotReady));
        world.nodes().push(node);
        world.seen.since.joining.insert(name(3), Instant::ZERO);
        world.members.push(MemberSeen {
            node: name(3),
            learner: !votes,
            address: Some(address(3)),
            datastore: Datastore::Etcd,
        });
        let mut claim = claim(3, Role::Server);
        (claim.voter, claim.ready) = (Some(votes), Some(false));
        world.hears(claim, true);
        world
    };
    // It votes, but its Node does not become Ready.
    let mut votes = ordered(true);
    assert_eq!(votes.advice_after(199), waits("promoting"));
    assert_eq!(votes.advice_after(200), acts("spare-failed", 3));
    // The healer waits for a slow learner. etcd's leader removes one that makes no progress.
    let mut learns = ordered(false);
    assert_eq!(learns.advice_after(200), waits("promoting"));
    // It died as a learner, or between its vote and its Node's readiness, and the grace period has passed.
    for mut dead in [ordered(true), ordered(false)] {
        dead.seen.since.joining.insert(name(3), Instant::from_secs(250));
        dead.dies(3);
        assert_eq!(dead.advice_after(299), waits("promoting"));
        assert_eq!(dead.advice_after(300), acts("spare-failed", 3));
        dead.node(3).order = None;
        dead.node(3).cordoned = false;
        assert_eq!(dead.advice_after(300), acts("server-removed", 3));
    }
}

#[test]
fn an_order_is_followed_to_its_end() {
    let mut world = world(2, 2);
    world.seen.since.wrong_server_count = Some(Instant::ZERO);
    let mut ordered = node(3, false);
    (ordered.order, ordered.cordoned) = (Some(Order::Server), true);
    world.nodes().push(ordered);
    world.seen.since.joining.insert(name(3), Instant::ZERO);
    assert_eq!(world.advice_after(199), waits("promoting"));
    assert_eq!(world.advice_after(200), acts("spare-failed", 3));
    world.members.push(MemberSeen {
        node: name(3),
        learner: false,
        address: Some(address(3)),
        datastore: Datastore::Etcd,
    });
    world.hears(claim(3, Role::Server), true);
    assert_eq!(world.advice_after(200), acts("order-done", 3));
    world.node(3).order = None;
    assert_eq!(world.advice_after(201), acts("cordon-left", 3), "a healer died in between");
    world.seen.drained = Some(name(3));
    assert_eq!(world.advice_after(201), acts("cordon-left", 3), "drained, and not needed any more");
}

#[test]
fn with_healing_off_the_cordon_of_a_refused_leave_is_lifted() {
    let mut world = World { mode: HealingMode::Off, ..world(3, 1) };
    world.nodes().push(NodeSeen { cordoned: true, ..node(4, false) });
    assert_eq!(world.advice_after(300), acts("cordon-left", 4));

    world.hears(Claim { asks: Some(Ask::Leaving), ..claim(4, Role::Agent) }, true);
    assert_eq!(world.at(300).remedy, None, "it is still being drained");
}

#[test]
fn a_machine_that_has_left_stays_cordoned_while_its_node_counts_as_ready() {
    let mut world = world(3, 1);
    world.nodes().push(NodeSeen { cordoned: true, ..node(4, false) });

    for drained in [None, Some(name(4))] {
        world.seen.drained = drained;
        for is_live in [true, false] {
            world.hears(claim(4, Role::Undecided), is_live);
            assert_eq!(world.at(300).remedy, None, "live: {is_live}");

            world.hears(claim(4, Role::Agent), is_live);
            assert_eq!(world.advice_after(300), acts("cordon-left", 4), "its k3s may run");
        }
    }

    world.hears(claim(4, Role::Undecided), true);
    world.node(4).ready = Known::Yes(NodeReady::Unheard("NodeStatusUnknown".into()));
    assert_eq!(world.advice_after(300), acts("cordon-left", 4), "Kubernetes keeps pods away by now");
}

#[test]
fn a_name_is_uncordoned_although_its_earlier_owner_has_left() {
    for number in [1, 2] {
        let mut world = world(3, 0);
        world.node(number).cordoned = true;
        world.hears(Claim { name: name(number), ..claim(9, Role::Undecided) }, false);

        assert_eq!(world.advice_after(300), acts("cordon-left", number));
    }
}

#[test]
fn a_surplus_is_demoted_when_all_are_well_for_a_while() {
    let mut world = world(4, 0);
    world.seen.since.wrong_server_count = Some(Instant::ZERO);
    assert_eq!(world.advice_after(29), waits("servers-surplus"));
    assert_eq!(world.advice_after(30), acts("surplus-demoted", 4), "equals: the highest identity");
    world.peers.get_mut(&id(2)).unwrap().claim_mut().fitness = Fitness { class: 1 };
    assert_eq!(world.advice_after(30), acts("surplus-demoted", 2));
    world.node(3).ready = Known::Yes(NodeReady::NotReady);
    assert_eq!(world.advice_after(30), waits("servers-surplus"), "one is not well");
    world.node(3).ready = Known::Yes(NodeReady::Ready);
    world.dies(4);
    assert_eq!(world.advice_after(300), acts("server-removed", 4), "the dead one first, without a spare");
}

#[test]
fn a_member_is_removed_if_an_agent_runs_under_its_name_and_address() {
    let mut world = world(3, 0);
    *world.node(3) = NodeSeen { identity: None, ..node(3, false) };
    world.hears(claim(3, Role::Agent), true);
    assert_eq!(world.at(10).remedy, None, "a server answers there");

    world.seen.reach.insert(address(3), Reach::Refuses);
    let remedy = world.at(10).remedy.map(|(_, remedy)| remedy);
    assert!(matches!(remedy, Some(Remedy::RemoveMember { loss: Loss::GivenUp, .. })), "{remedy:?}");
}

#[test]
fn a_promoted_agent_keeps_its_node_when_a_former_member_has_its_name() {
    let mut world = world(3, 0);
    *world.node(3) = NodeSeen { identity: None, ..node(3, false) };
    world.seen.reach.insert(address(3), Reach::Refuses);
    let (phase, why) = (Phase::Joining, "name-held".into());
    world.hears(Claim { phase, why, voter: None, ..claim(3, Role::Server) }, true);

    let remedy = world.at(10).remedy.map(|(_, remedy)| remedy);
    assert!(matches!(remedy, Some(Remedy::RemoveMember { loss: Loss::GivenUp, .. })), "{remedy:?}");
}

#[test]
fn a_server_that_votes_elsewhere_stops_all_healing() {
    let mut world = world(3, 1);
    world.dies(3);
    world.hears(claim(8, Role::Server), true);
    assert_eq!(world.advice_after(29), waits("members-differ"));
    assert_eq!(world.advice_after(10_000), waits("members-split"));
}

#[test]
fn evidence_names_every_witness() {
    let evidence = Evidence {
        report: None,
        is_live_in_gossip: Some(false),
        reach: Some(Reach::Silent),
        node: Known::Yes(NodeReady::NotReady),
        etcd: Some(Membership::Voter),
        termination_source: Some("aws".into()),
        replaced: None,
    };
    let lines = evidence.lines().join("; ");
    assert_eq!(
        lines,
        "gossip: silent; asked directly: no answer; Kubernetes: not Ready; etcd: voter; terminated: aws"
    );
    let lines = Evidence { etcd: None, ..evidence }.lines().join("; ");
    assert_eq!(lines, "gossip: silent; asked directly: no answer; Kubernetes: not Ready; terminated: aws");
}

/// Server 3 has answered without serving since second 0. Its Node is Ready, and its claim is that it serves.
fn half_alive(agents: u8) -> World {
    let mut world = world(3, agents);
    world.seen.reach.insert(address(3), Reach::Answers);
    world.seen.since.failing.insert(name(3), Instant::ZERO);
    world
}

#[test]
fn a_server_that_does_not_serve_is_replaced_whatever_its_muster_does() {
    for is_live in [true, false] {
        let mut world = half_alive(1);
        world.hears(claim(3, Role::Server), is_live);
        assert_eq!(world.at(3_000).remedy, None, "the probe is the only witness");

        world.node(3).ready = Known::Yes(NodeReady::Unheard("NodeStatusUnknown".into()));
        assert_eq!(world.advice_after(119), waits(""));
        assert_eq!(world.advice_after(299), waits("server-silent"));
        assert!(matches!(world.at(300).remedy, Some((_, Remedy::RemoveMember { loss: Loss::Failing, .. }))));

        world.peers.remove(&id(4));
        assert_eq!(world.advice_after(300), waits("no-spare"));
        let asks = Claim { phase: Phase::Degraded, asks: Some(Ask::Name), ..claim(3, Role::Server) };
        world.hears(asks, is_live);
        assert_eq!(world.advice_after(300), waits("no-spare"), "it is not its own replacement");
    }
}

#[test]
fn a_failing_server_that_reports_its_return_gets_the_grace_period_again() {
    let mut world = half_alive(1);
    world.node(3).ready = Known::Yes(NodeReady::Unheard("NodeStatusUnknown".into()));
    world.seen.since.disputed.insert(name(3), Instant::from_secs(1_000));

    assert_eq!(world.at(1_000).remedy, None);
    assert_eq!(world.at(1_299).remedy, None);
    assert!(world.at(1_300).remedy.is_some(), "its Node has had enough time to become Ready");
}

#[test]
fn a_server_with_an_excuse_or_without_a_report_is_left_alone() {
    let read_only = Some(crate::gossip::NoVote::ReadOnly);
    let cases = [
        (Some(false), None, true),
        (Some(true), None, false),
        (None, None, false),
        (Some(false), read_only, true),
    ];
    for (is_excused, no_vote, is_replaced) in cases {
        let mut world = half_alive(1);
        world.hears(Claim { api: Some(false), is_excused, no_vote, ..claim(3, Role::Server) }, true);
        assert_eq!(world.at(300).remedy.is_some(), is_replaced, "{is_excused:?} {no_vote:?}");
    }
}

#[test]
fn a_cause_that_most_servers_share_replaces_none() {
    let mut world = half_alive(2);
    world.seen.reach.insert(address(2), Reach::Answers);
    for n in [2, 3] {
        world.hears(Claim { api: Some(false), is_excused: Some(false), ..claim(n, Role::Server) }, true);
    }
    assert_eq!(world.advice_after(3_000), waits("removal-refused"));
}

#[test]
fn a_server_that_another_tool_restarts_gets_a_quarter_of_an_hour_more() {
    let restarting = |n| {
        OutsideRestarts::Listed(vec![OutsideRestart { tool: "kured", node: name(n), remedy: String::new() }])
    };
    for (outside_restarts, seconds) in [
        (restarting(3), 1_200),
        (OutsideRestarts::Unread("no answer".into()), 1_200),
        (restarting(2), 300),
        (OutsideRestarts::Unwatched, 300),
    ] {
        let mut world = World { outside_restarts, ..world(3, 1) };
        world.dies(3);
        assert_eq!(world.advice_after(seconds - 1), ("server-silent".to_owned(), None));
        assert_eq!(world.advice_after(seconds), acts("server-removed", 3));
    }
}
