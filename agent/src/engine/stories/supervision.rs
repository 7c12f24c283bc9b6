//! Muster creates a cluster, and keeps its k3s configured and running.

use std::time::Duration;

use muster_sys::edge::fs;

use super::CoreStory;
use super::host::{CONFIG, LATEST_ORDER, UNIT, is_on_disk, ledger};
use super::server::Server;

#[test]
fn a_new_machine_creates_one_cluster_whatever_fails() {
    let story = CoreStory {
        prepare: |_| {},
        goal: |host, outside| host.is_running && host.is_enabled && ledger(outside).unwrap().is_member(),
        // A reboot must not start a cluster that no certificate names.
        invariant: |host, outside| {
            host.empty_starts <= 1 && (!host.is_enabled || ledger(outside).unwrap().certificate.is_some())
        },
    };
    story.survives_every_fault();
}

#[test]
fn a_server_that_has_lost_its_unit_and_settings_returns_with_its_data() {
    let story = CoreStory {
        prepare: |server: &mut Server| {
            server.create_cluster();
            server.stop_muster();
            server.with_host(|host, outside| {
                outside.remove(UNIT);
                outside.remove(CONFIG);
                host.reload(outside);
                host.is_running = false;
                host.is_enabled = false;
            });
        },
        goal: |host, outside| host.serves(outside, LATEST_ORDER) && host.is_enabled,
        invariant: |host, outside| host.empty_starts == 1 && is_on_disk(outside, LATEST_ORDER),
    };
    story.survives_every_fault();
}

#[test]
fn a_restart_of_muster_leaves_k3s_and_its_files_alone() {
    let mut server = Server::new();
    server.create_cluster();
    server.run_for(Duration::from_secs(30));
    server.stop_muster();
    server.watch(|host, _| host.is_running && host.starts == 1, None);
    server.run_for(Duration::from_secs(120));

    let effects = server.effects();
    assert!(effects.iter().all(|call| call.contains(" var/lib/muster/")), "{effects:?}");
}

#[test]
fn a_member_whose_data_has_vanished_starts_no_empty_cluster() {
    let mut server = Server::new();
    server.create_cluster();
    server.with_host(|host, outside| {
        host.is_running = false;
        fs::remove_tree(&outside.paths.data_dir).unwrap();
        // As at a boot, systemd does not wait for Muster.
        host.start(outside).unwrap();
    });
    server.watch(|host, _| host.empty_starts == 1, None);
    server.run_for(Duration::from_secs(600));

    assert!(server.meets(|host, _| !host.is_running));
    assert!(server.shows("data-missing"));
}
