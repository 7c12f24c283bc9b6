//! `muster adopt` moves a server of k3s's installer from sqlite to etcd, and takes it over.

use muster_core::decide::adoption::AdoptRequest;
use muster_core::gossip::Role;
use muster_core::types::AdoptionStep;
use muster_k3s::CaBundle;

use super::CoreStory;
use super::host::{
    CA, CONFIG, DATABASE, GATE_DROP_IN, LATEST_ORDER, NODE, SQLITE, UNIT, is_on_disk, ledger,
    write_certificates,
};
use super::server::Server;
use crate::engine::requests;
use crate::engine::testing::Outside;

const USERS_CONFIG: &str = "kube-apiserver-arg:\n  - max-requests-inflight=800\n";

fn installers_unit(outside: &Outside) -> String {
    format!("[Service]\nKillMode=process\nExecStart={} server\n", outside.paths.binary.display())
}

fn adoption_step(outside: &Outside) -> Option<AdoptionStep> {
    ledger(outside)?.adoption.map(|adoption| adoption.step)
}

/// After a failure Muster goes back, and waits for the operator.
fn has_given_up(outside: &Outside) -> bool {
    let adoption = ledger(outside).and_then(|record| record.adoption);
    adoption.is_some_and(|adoption| adoption.step == AdoptionStep::Watching && adoption.failed.is_some())
}

fn has_users_files(outside: &Outside) -> bool {
    outside.read(UNIT) == Some(installers_unit(outside))
        && outside.read(CONFIG).as_deref() == Some(USERS_CONFIG)
}

fn order_adoption(server: &mut Server) {
    server.with_host(|host, outside| {
        outside.write(UNIT, installers_unit(outside));
        outside.write(CONFIG, USERS_CONFIG);
        outside.write(SQLITE, LATEST_ORDER);
        write_certificates(outside, &CA);
        host.start(outside).unwrap();
        host.is_enabled = true;

        let ca = CaBundle::from_pem(CA.as_bytes().to_vec()).unwrap().hash().clone();
        let request = AdoptRequest::Watch { role: Role::Server, ca, first: true, sqlite: true };
        requests::submit(&outside.paths.state_dir, &request).unwrap();
    });
}

const MOVE_TO_ETCD: CoreStory = CoreStory {
    prepare: order_adoption,
    goal: |host, outside| {
        let has_moved = adoption_step(outside) == Some(AdoptionStep::Watching) && !outside.has(SQLITE);
        host.serves(outside, LATEST_ORDER) && (has_moved || has_given_up(outside))
    },
    invariant: |host, outside| {
        host.empty_starts == 0 && is_on_disk(outside, LATEST_ORDER) && has_users_files(outside)
    },
};

#[test]
fn the_move_from_sqlite_leaves_a_running_k3s_with_the_users_data_and_files() {
    MOVE_TO_ETCD.survives_every_fault();
    assert!(MOVE_TO_ETCD.play().meets(|_, outside| !outside.has(SQLITE) && !has_given_up(outside)));
}

#[test]
fn a_move_that_k3s_does_not_finish_is_taken_back() {
    let story = CoreStory {
        prepare: |server| {
            order_adoption(server);
            server.with_host(|host, _| host.fails_to_migrate = true);
        },
        goal: |host, outside| {
            let is_on_sqlite = outside.has(SQLITE) && !outside.has(DATABASE);
            host.serves(outside, LATEST_ORDER) && is_on_sqlite && has_given_up(outside)
        },
        ..MOVE_TO_ETCD
    };
    story.survives_every_fault();
    assert!(story.play().shows("k3s exited while it copied its data into etcd"));
}

fn order_take_over(server: &mut Server) {
    order_adoption(server);
    server.reach(MOVE_TO_ETCD.goal);
    let request = AdoptRequest::TakeOver { order: 1 };
    server.with_host(|_, outside| requests::submit(&outside.paths.state_dir, &request).unwrap());
}

const TAKE_OVER: CoreStory = CoreStory {
    prepare: order_take_over,
    goal: |host, outside| {
        let is_done = adoption_step(outside) == Some(AdoptionStep::Done) && !outside.has(GATE_DROP_IN);
        host.serves(outside, LATEST_ORDER) && (is_done || has_given_up(outside) && has_users_files(outside))
    },
    invariant: |host, outside| {
        let has_users_flag = outside.api.get(NODE).to_string().contains("max-requests-inflight=800");
        host.empty_starts == 0 && is_on_disk(outside, LATEST_ORDER) && has_users_flag
    },
};

#[test]
fn a_take_over_leaves_a_running_k3s_with_the_users_data_and_flags() {
    TAKE_OVER.survives_every_fault();
    assert!(TAKE_OVER.play().meets(|_, outside| adoption_step(outside) == Some(AdoptionStep::Done)));
}

#[test]
fn a_take_over_is_taken_back_if_k3s_then_reports_other_flags() {
    let mut server = TAKE_OVER.begin(None);
    server.with_host(|host, _| host.stray_flag = Some("--disable-network-policy"));

    server.reach(|host, outside| {
        host.serves(outside, LATEST_ORDER) && has_given_up(outside) && has_users_files(outside)
    });
    assert!(server.shows("k3s started with other values of these flags on node1: disable-network-policy"));
}

#[test]
fn a_take_over_does_not_begin_while_musters_settings_would_change_a_flag() {
    let mut server = TAKE_OVER.begin(None);
    server.stop_muster();
    server.with_host(|_, outside| {
        outside.write("etc/muster/conf.d/pods.toml", "k3s.cluster-cidr = \"10.99.0.0/16\"\n");
    });
    server.watch(|host, outside| host.is_running && has_users_files(outside), None);

    server.run_for(std::time::Duration::from_secs(120));
    assert!(server.shows("would change these flags of k3s on node1: cluster-cidr"));
}
