//! `muster recover --from` restores a backup on a new machine, and on a server that still runs.

use std::collections::BTreeSet;
use std::fs::File;
use std::time::Duration;

use muster_core::backup::made_at;
use muster_core::decide::recover::RecoverRequest;
use muster_k3s::CaBundle;
use muster_k3s::backup::BackupDir;
use muster_k3s::backup::pack::{self, Manifest};
use muster_k3s::data::reset::snapshot_path;
use muster_sys::edge::clock;

use super::CoreStory;
use super::host::{BACKED_UP_ORDER, CA, LATEST_ORDER, is_on_disk, ledger, write_snapshot};
use super::server::Server;
use crate::engine::permission::{OrderedRestore, request_founding};
use crate::engine::requests;
use crate::engine::testing::Outside;

const BACKUP: &str = "20261218T210000Z-1a2b3c";

fn backup_file(outside: &Outside) -> std::path::PathBuf {
    BackupDir::new(&outside.paths.state_dir).path(BACKUP).unwrap()
}

fn order_restore_on_new_machine(server: &mut Server) {
    let settings = server.settings();
    server.with_host(|_, outside| {
        let mut about = pack::testing::about(BACKUP, made_at(BACKUP).unwrap());
        about.ca = CaBundle::from_pem(CA.as_bytes().to_vec()).unwrap().hash().clone();
        outside.write(backup_file(outside), "");
        let (file, key) = (File::create(backup_file(outside)).unwrap(), settings.backup_key().unwrap());
        let snapshot = write_snapshot(outside, BACKED_UP_ORDER);
        pack::write(file, &about, &key, Some(&snapshot), &[], Manifest::default()).unwrap();

        let restore = OrderedRestore { backup: BACKUP.into(), replaces: None, is_copy: true, is_alone: true };
        request_founding(&settings.run_dir, 2, "back to a backup", Some(restore)).unwrap();
    });
}

const ON_NEW_MACHINE: CoreStory = CoreStory {
    prepare: order_restore_on_new_machine,
    goal: |host, outside| host.serves(outside, BACKED_UP_ORDER) && ledger(outside).unwrap().is_member(),
    invariant: |host, outside| host.empty_starts == 0 && outside.has(backup_file(outside)),
};

#[test]
fn a_new_machine_restores_the_backup_and_never_starts_an_empty_cluster() {
    ON_NEW_MACHINE.survives_every_fault();
    assert!(ON_NEW_MACHINE.play().meets(|host, _| host.resets == 1 && host.starts == 1));
}

#[test]
fn a_damaged_backup_is_reported_and_no_cluster_takes_its_place() {
    let mut server = ON_NEW_MACHINE.begin(None);
    server.with_host(|_, outside| {
        let mut bytes = std::fs::read(backup_file(outside)).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        outside.write(backup_file(outside), bytes);
    });

    server.run_until("the status says so", |server| server.shows("is damaged"));
    server.run_for(Duration::from_secs(120));
    assert!(server.meets(|host, _| host.starts == 0 && host.resets == 0));
}

fn order_restore_on_running_server(server: &mut Server) {
    server.create_cluster();
    server.with_host(|_, outside| {
        let snapshot = std::fs::read(write_snapshot(outside, BACKED_UP_ORDER)).unwrap();
        outside.write(snapshot_path(&outside.paths, BACKUP), snapshot);
        let request = RecoverRequest {
            after: 0,
            survivor: "node1".into(),
            reason: "back to a backup".into(),
            destroyed: BTreeSet::new(),
            may_return: true,
            restores: Some(BACKUP.into()),
            asked_unix: clock::wall_seconds(),
        };
        requests::submit(&outside.paths.state_dir, &request).unwrap();
    });
}

const ON_RUNNING_SERVER: CoreStory = CoreStory {
    prepare: order_restore_on_running_server,
    goal: |host, outside| host.serves(outside, BACKED_UP_ORDER),
    invariant: |host, outside| host.empty_starts == 1 && is_on_disk(outside, LATEST_ORDER),
};

#[test]
fn a_server_returns_to_a_backup_and_keeps_the_data_that_it_replaces() {
    ON_RUNNING_SERVER.survives_every_fault();
}

#[test]
fn a_server_is_not_reset_if_the_snapshot_of_the_backup_is_gone() {
    let mut server = ON_RUNNING_SERVER.begin(None);
    server.with_host(|_, outside| outside.remove(snapshot_path(&outside.paths, BACKUP)));

    server.run_until("the status says so", |server| server.shows("run muster recover --from again"));
    assert!(server.meets(|host, _| host.resets == 0));
}
