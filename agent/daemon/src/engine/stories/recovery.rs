//! `muster recover` makes the survivor of three servers a cluster of one.

use std::time::Duration;

use muster_core::decide::recover::RecoverRequest;
use muster_sys::edge::clock;

use super::CoreStory;
use super::host::{LATEST_ORDER, is_on_disk, ledger};
use super::server::Server;
use crate::engine::requests;

const SNAPSHOT: &str = "var/lib/rancher/k3s/server/db/snapshots/nightly";
const KEPT_SNAPSHOT: &str = "var/lib/rancher/k3s-recovery-1/snapshots/nightly";

fn lose_two_of_three_servers(server: &mut Server) {
    server.create_cluster();
    server.with_host(|host, outside| {
        host.has_peers = true;
        host.set_members(outside, "123");
        outside.write(SNAPSHOT, "a snapshot of k3s");
    });
    server.run_until("it knows the voters", |server| {
        server.meets(|_, outside| ledger(outside).unwrap().voters.len() == 3)
    });
    server.with_host(|host, _| host.has_peers = false);
}

fn order_recovery(server: &mut Server) {
    lose_two_of_three_servers(server);
    let request = RecoverRequest {
        after: 0,
        survivor: "node1".into(),
        reason: "a fire".into(),
        destroyed: ["node2".into(), "node3".into()].into(),
        may_return: false,
        restores: None,
        asked_unix: clock::wall_seconds(),
    };
    server.with_host(|_, outside| requests::submit(&outside.paths.state_dir, &request).unwrap());
}

const RECOVERY: CoreStory = CoreStory {
    prepare: order_recovery,
    goal: |host, outside| host.serves(outside, LATEST_ORDER) && host.members(outside) == "1",
    // k3s's reset may delete its snapshots, so they are copied first.
    invariant: |host, outside| {
        is_on_disk(outside, LATEST_ORDER) && (host.resets == 0 || outside.has(KEPT_SNAPSHOT))
    },
};

#[test]
fn the_survivor_keeps_its_data_and_its_snapshots_whatever_fails() {
    RECOVERY.survives_every_fault();
}

#[test]
fn a_lost_quorum_is_never_reset_without_an_order() {
    let mut server = Server::new();
    lose_two_of_three_servers(&mut server);
    server.run_for(Duration::from_secs(600));

    assert!(server.meets(|host, outside| host.resets == 0 && host.members(outside) == "123"));
    assert!(server.shows("muster recover"));
}

#[test]
fn a_reset_that_fails_is_reported_with_its_cause_and_repeated() {
    let mut server = RECOVERY.begin(None);
    server.with_host(|host, _| host.failing_resets = 1);
    server.run_until("the status shows the cause", |server| server.shows("no space left on device"));
    assert!(server.meets(|host, _| !host.is_running));

    server.reach(RECOVERY.goal);
}
