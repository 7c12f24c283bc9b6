//! Node 1, from its first minute until it is the healer of three servers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::config::Settings;
use crate::decide::heal::{HealSeen, LeaseHolder, NodeSeen, OwnSeen, Reach, VolumeState};
use crate::decide::pause::PauseSeen;
use crate::decide::{
    Binary, DiscoverySeen, HostSeen, K3sSeen, NodeFacts, Observed, Plan, Since, UnitSeen, Watch,
};
use crate::founding::Certificate;
use crate::founding::testing::{certificate, id};
use crate::gossip::{Claim, Peer, PeerView, Role};
use crate::ledger::{Data, Record};
use crate::types::{ClusterId, Datastore, Instant, Known, MemberSeen, NodeReady, Phase};

pub fn address(n: u8) -> IpAddr {
    [10, 0, 0, n].into()
}

/// Machine `n` as a voting member of etcd.
pub fn etcd_voter(n: u8) -> MemberSeen {
    MemberSeen {
        node: format!("node{n}"),
        learner: false,
        address: Some(address(n)),
        datastore: Datastore::Etcd,
    }
}

pub fn quiet() -> K3sSeen {
    K3sSeen {
        binary: Binary::Ready,
        server_unit: Known::Yes(UnitSeen::Inactive),
        agent_unit: Known::Yes(UnitSeen::Inactive),
        server_data: Known::Absent,
        agent_data: Known::Absent,
        disk_ca: Known::Absent,
        served_ca: Known::Absent,
        voter: Known::Absent,
        members: Known::Absent,
        api: Known::Absent,
        ready: Known::Absent,
        configuration: Known::Absent,
        configured_server: Known::Absent,
        ..K3sSeen::default()
    }
}

/// Node 1 with a prepared host, alone, a minute after its start.
pub fn alone(settings: &Settings) -> Observed {
    Observed {
        database: Known::Absent,
        now: Instant::from_secs(100),
        fresh_cluster_id: ClusterId::from_digest(&[9; 32]),
        node: NodeFacts {
            id: id(1),
            name: "node1".into(),
            address: address(1),
            generation: 1,
            counter: 5,
            fitness: 2,
        },
        record: Record::new(&settings.cluster).into(),
        annul_request: None,
        permission: crate::founding::PermissionSeen::default(),
        host: HostSeen { prepared: true, ..HostSeen::default() },
        peers: PeerView::default().into(),
        shared_parameters: Arc::new(settings.parameters().into()),
        watch: Watch {
            muster_started_at: Instant::from_secs(40),
            peers_stable_since: Instant::from_secs(40),
            ..Watch::default()
        },
        ca_checks: BTreeMap::new(),
        members: Known::unknown("members", "not asked"),
        members_are_fresh: true,
        api: BTreeMap::new(),
        k3s: quiet(),
        heal: Arc::default(),
        restart: Default::default(),
        restore: Default::default(),
        adoption: Default::default(),
        pause: None,
        now_unix: 0,
        discovery: DiscoverySeen::default(),
        features: Arc::default(),
        condition: Default::default(),
    }
}

pub fn record(seen: &mut Observed) -> &mut Record {
    Arc::make_mut(&mut seen.record)
}

pub fn view(seen: &mut Observed) -> &mut PeerView {
    Arc::make_mut(&mut seen.peers)
}

pub fn heal_of(seen: &mut Observed) -> &mut HealSeen {
    Arc::make_mut(&mut seen.heal)
}

/// A pause that is in force.
pub fn pause() -> Option<PauseSeen> {
    let order = crate::types::Pause::after(0, 0, ClusterId::from_digest(&[1; 32]), "node2", "", 3_600);
    Some(PauseSeen { order, left: Duration::from_secs(3_600), kept_by: Vec::new() })
}

pub fn claim(n: u8, settings: &Settings) -> Claim {
    Claim {
        register: Some(crate::founding::Register::default()),
        ..Claim::new(id(n), format!("node{n}"), address(n), settings.parameters().hash())
    }
}

pub fn hears(seen: &mut Observed, claim: Claim, settings: &Settings) {
    let gossip_address = std::net::SocketAddr::new(claim.address, 7846);
    let peer = Peer {
        parameters: Some(settings.parameters()),
        live: true,
        gossip_address,
        is_polling: false,
        claim: claim.into(),
    };
    let me = seen.node.id.clone();
    record(seen).heard.extend([peer.claim.owner.clone(), me]);
    view(seen).peers.insert(peer.claim.owner.clone(), peer);
}

pub fn server(n: u8, certificate: &Arc<Certificate>, settings: &Settings) -> Claim {
    Claim {
        role: Role::Server,
        phase: Phase::Serving,
        voter: Some(true),
        api: Some(true),
        ready: Some(true),
        register: None,
        certificate: Some(Arc::clone(certificate)),
        ..claim(n, settings)
    }
}

pub fn rule(plan: &Plan) -> &str {
    &plan.why[0].rule
}

/// A node that knows the certificate of node 2, which serves.
pub fn certified(ours: &Settings) -> (Observed, Arc<Certificate>) {
    let mut seen = alone(ours);
    let born =
        Arc::new(Certificate { first_servers: vec![id(2), id(1), id(3)], ..(*certificate(2)).clone() });
    hears(&mut seen, server(2, &born, ours), ours);
    record(&mut seen).certificate = Some(born.clone());
    record(&mut seen).ever_certified = true;
    (seen, born)
}

/// [`crate::decide::decide`] after the servers were judged, as in a tick. The ages stay as the test has set them.
pub fn decide(seen: &Observed, settings: &Settings) -> Plan {
    let (mut seen, mut heal) = (seen.clone(), (*seen.heal).clone());
    derive_condition(&mut seen);
    Since::default().update(&seen, &mut heal, settings.servers, settings.healing.grace);
    heal_of(&mut seen).server_verdicts = heal.server_verdicts;
    crate::decide::decide(&seen, settings)
}

/// Node 1 as a server that served with 2 and 3, and is not running now.
pub fn stopped_server(ours: &Settings) -> (Observed, Arc<Certificate>) {
    let (mut seen, born) = certified(ours);
    hears(&mut seen, server(3, &born, ours), ours);
    record(&mut seen).data = Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
    record(&mut seen).served = true;
    record(&mut seen).voters = (1..=3).map(|n| (format!("node{n}"), address(n))).collect();
    seen.k3s.server_data = Known::Yes(());
    seen.k3s.disk_ca = Known::Yes(born.ca_hash.clone());
    (seen, born)
}

/// The same node, serving and holding the Lease.
pub fn healer(ours: &Settings) -> (Observed, Arc<Certificate>) {
    let (mut seen, born) = stopped_server(ours);
    seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
    for fact in [&mut seen.k3s.voter, &mut seen.k3s.api, &mut seen.k3s.ready] {
        *fact = Known::Yes(true);
    }
    seen.k3s.members = Known::Yes((1..=3).map(etcd_voter).collect());
    *heal_of(&mut seen) = HealSeen {
        lease: Known::Yes(LeaseHolder {
            id: id(1).as_str().into(),
            until: Some(seen.now + Duration::from_secs(5)),
        }),
        nodes: Known::Yes((1..=3).map(node).collect()),
        reach: [2, 3].map(|n| (address(n), Reach::Serves)).into(),
        own: OwnSeen { node_identity: Known::Yes(id(1)), ..Default::default() },
        ..HealSeen::default()
    };
    (seen, born)
}

pub fn node(n: u8) -> NodeSeen {
    NodeSeen {
        instance: None,
        keys: None,
        name: format!("node{n}"),
        uid: "u".into(),
        ready: Known::Yes(NodeReady::Ready),
        identity: Some(id(n).as_str().into()),
        order: None,
        cordoned: false,
        ready_changed_unix: None,
        server: true,
        deleting: false,
        addresses: vec![address(n)],
        volume_state: VolumeState::default(),
    }
}

/// Asks the features, as a tick does. A scene without features keeps the condition that its test has set.
pub fn derive_condition(seen: &mut Observed) {
    if seen.features.names().next().is_some() {
        seen.condition = seen.features.report_condition();
    }
}
