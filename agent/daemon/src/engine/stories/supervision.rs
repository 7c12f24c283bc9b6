//! Muster creates a cluster, and keeps its k3s configured and running.

use std::time::Duration;

use muster_core::config::Settings;
use muster_core::decide::testing::address;
use muster_sys::edge::fs;

use super::CoreStory;
use super::host::{CONFIG, LATEST_ORDER, OTHER_CA, UNIT, is_on_disk, ledger, write_certificates};
use super::server::Server;
use crate::engine::start::address::read_configured_addresses;
use crate::engine::start::name::read_member_name;
use crate::engine::testing::Outside;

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

#[test]
fn a_change_by_hand_that_would_break_the_next_start_is_reported_and_k3s_keeps_running() {
    type Change = fn(&Outside);
    let changes: [(&str, Change); 3] = [
        ("k3s-file-contradicts", |outside| {
            outside.write(format!("{CONFIG}.d/pods.yaml"), "cluster-cidr: 10.99.0.0/16\n");
        }),
        ("k3s-token-rotated", |outside| {
            outside.write("var/lib/rancher/k3s/server/token", "another password\n")
        }),
        ("k3s-ca-replaced", |outside| write_certificates(outside, &OTHER_CA)),
    ];
    for (rule, change) in changes {
        let mut server = Server::new();
        server.create_cluster();
        server.run_for(Duration::from_secs(30));
        assert!(!server.shows(rule));

        server.watch(|host, _| host.is_running && host.starts == 1, None);
        server.with_host(|_, outside| change(outside));
        server.run_until(rule, |server| server.shows(rule));
    }
}

#[test]
fn a_member_keeps_the_name_and_the_address_that_k3s_has() {
    let mut server = Server::new();
    let read_kept = |server: &Server| {
        let settings = Settings { node_name: None, ..server.settings() };
        (read_member_name(&settings), read_configured_addresses(&settings))
    };
    assert_eq!(read_kept(&server), (None, Vec::new()));

    server.create_cluster();
    assert_eq!(read_kept(&server), (Some("node1".to_owned()), vec![address(1)]));
}
