//! Gives the drivers of a test what the core would have probed.

use std::fs::File;
use std::io::Read;

use muster_core::decide::Readings;
use muster_core::founding::testing::certificate;
use muster_core::k3s::facts::{ConfigFile, DiskFacts};
use muster_core::types::{Datastore, Known, NodeReady};
use muster_k3s::config::started::Started;
use muster_k3s::data::damage::Scope;
use muster_k3s::facts::{EndpointFacts, InstalledBinary, K3sFacts, ListedMember};
use muster_kube::NodeInfo;
use muster_sys::edge::clock;
use muster_sys::edge::systemd::UnitState;

use super::K3s;

impl K3s {
    pub(in crate::engine) async fn assume(&mut self, readings: &Readings, node: Known<NodeInfo>) {
        let mut facts = match self.facts.take() {
            Some((_, facts)) => facts,
            None => self.probe_now().await,
        };
        facts.endpoints = Known::Yes(EndpointFacts {
            ping: Known::Yes(()),
            ca: Known::default(),
            members: Known::default(),
            etcd_healthy: Known::default(),
            api_ready: readings.k3s.api.clone(),
            node,
            learner: None,
        });

        let ready = readings.k3s.ready == Known::Yes(true);
        self.facts = Some((readings.now, facts));
        self.file_check_scope = Some((readings.now, Scope { is_ready: ready, ..Scope::default() }));
        self.running = readings.restart.release.clone();
        self.on_disk.0 = Started::from_current_files(&self.paths);
    }
}

pub(in crate::engine) const RELEASE: &str = "v1.36.3+k3s1";

impl K3s {
    /// The last probe has found a healthy server, except for this change.
    pub(in crate::engine) fn assume_probe(&mut self, change: impl FnOnce(&mut K3sFacts)) {
        let mut facts = build_facts();
        change(&mut facts);
        self.facts = Some((clock::now(), facts));
    }
}

/// Node 1 serves in the cluster of `certificate(2)`.
pub(super) fn build_facts() -> K3sFacts {
    let ca = Known::Yes(certificate(2).ca_hash.clone());
    let member = ListedMember {
        id: 1,
        name: "node1-0123abcd".into(),
        peer_urls: vec!["https://10.0.0.1:2380".into()],
        is_learner: false,
        datastore: Datastore::Etcd,
    };
    let endpoints = EndpointFacts {
        ping: Known::Yes(()),
        ca: ca.clone(),
        members: Known::Yes(vec![member]),
        etcd_healthy: Known::Yes(true),
        api_ready: Known::Yes(true),
        node: Known::Yes(NodeInfo { ready: Known::Yes(NodeReady::Ready), ..NodeInfo::default() }),
        learner: None,
    };
    let disk = DiskFacts {
        wal: Known::Yes(()),
        sqlite: Known::Absent,
        tombstone: Known::Absent,
        ca,
        etcd_name: Known::Absent,
        kubelet_certificate: Known::Yes(()),
    };
    let server = Some("https://10.0.0.2:6443".into());
    K3sFacts {
        node_name: "node1".into(),
        binary: build_binary(RELEASE),
        server_unit: build_unit("active"),
        agent_unit: Known::Absent,
        foreign_services: Vec::new(),
        competing_service: None,
        has_issued_certificate: Known::Yes(()),
        config: Known::Yes(ConfigFile { by_muster: true, server, ..ConfigFile::default() }),
        token: Known::Absent,
        foreign: Known::Absent,
        disk,
        endpoints: Known::Yes(endpoints),
        findings: Known::Absent,
    }
}

pub(super) fn build_binary(release: &str) -> Known<InstalledBinary> {
    Known::Yes(InstalledBinary { version: Known::Yes(release.into()), sha256: Known::Absent })
}

pub(super) fn build_unit(active: &str) -> Known<UnitState> {
    Known::Yes(UnitState { active: active.into(), ..UnitState::default() })
}

/// A file that passes for this release of k3s. It begins like the running program, which suits this machine.
pub(super) fn build_program(release: &str) -> Vec<u8> {
    let mut header = [0; 20];
    File::open("/proc/self/exe").unwrap().read_exact(&mut header).unwrap();
    [&header, format!("k3s version {release} (0123abcd)\n").as_bytes()].concat()
}

pub(super) fn endpoints_of(facts: &mut K3sFacts) -> &mut EndpointFacts {
    let Known::Yes(endpoints) = &mut facts.endpoints else { panic!("k3s runs") };
    endpoints
}

pub(in crate::engine) fn node_of(facts: &mut K3sFacts) -> &mut NodeInfo {
    let Known::Yes(node) = &mut endpoints_of(facts).node else { panic!("it has a Node") };
    node
}

pub(super) fn set_ready(facts: &mut K3sFacts, is_ready: bool) {
    node_of(facts).ready = Known::Yes(if is_ready { NodeReady::Ready } else { NodeReady::NotReady });
}
