//! `muster recover --from` restores a backup on a new machine, and on a server that still runs.

use std::collections::BTreeSet;
use std::fs::File;
use std::time::Duration;

use muster_backup::pack::{self, BackupHeader, Manifest};
use muster_backup::{BackupDir, snapshot};
use muster_core::backup::made_at;
use muster_core::decide::recover::RecoverRequest;
use muster_k3s::CaBundle;
use muster_k3s::data::reset::snapshot_path;
use muster_sys::edge::clock;

use super::CoreStory;
use super::host::{BACKED_UP_ORDER, CA, DATABASE, LATEST_ORDER, is_on_disk, ledger, write_snapshot};
use super::server::Server;
use crate::engine::permission::{OrderedRestore, request_founding};
use crate::engine::requests;
use crate::engine::state_files::RESTORED_RELEASE;
use crate::engine::testing::Outside;

const BACKUP: &str = "20261218T210000Z-1a2b3c";

fn backup_file(outside: &Outside) -> std::path::PathBuf {
    BackupDir::new(&outside.paths.state_dir).path(BACKUP).unwrap()
}

/// What goes into the backup's file.
struct Content {
    about: BackupHeader,
    manifest: Manifest,
    snapshot: Option<std::path::PathBuf>,
}

fn order_restore(server: &mut Server, edit: impl FnOnce(&mut Content)) {
    let settings = server.settings();
    server.with_host(|_, outside| {
        let mut about = pack::testing::about(BACKUP, made_at(BACKUP).unwrap());
        about.ca = CaBundle::from_pem(CA.as_bytes().to_vec()).unwrap().hash().clone();
        outside.write(backup_file(outside), "");
        let (file, key) = (File::create(backup_file(outside)).unwrap(), settings.backup_key().unwrap());
        let snapshot = Some(write_snapshot(outside, BACKED_UP_ORDER));
        let mut content = Content { about, manifest: Manifest::default(), snapshot };
        edit(&mut content);
        pack::write(file, &content.about, &key, content.snapshot.as_deref(), &[], content.manifest).unwrap();

        let restore = OrderedRestore { backup: BACKUP.into(), replaces: None, is_copy: true, is_alone: true };
        request_founding(&settings.run_dir, 2, "back to a backup", Some(restore)).unwrap();
    });
}

const ON_NEW_MACHINE: CoreStory = CoreStory {
    prepare: |server| order_restore(server, |_| {}),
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

#[test]
fn a_backup_that_does_not_suit_this_machine_is_reported_and_k3s_does_not_start() {
    type Edit = fn(&mut Content);
    let cases: [(&str, Edit); 3] = [
        ("holds files alone", |content| content.snapshot = None),
        ("needs the k3s token", |content| content.manifest.tokens = ["0123456789ab".to_owned()].into()),
        ("its file holds", |content| content.about.id = "20261217T210000Z-4d5e6f".to_owned()),
    ];
    for (words, edit) in cases {
        let mut server = Server::new();
        order_restore(&mut server, edit);
        server.watch(|host, _| host.starts == 0 && host.resets == 0, None);

        server.run_until(words, |server| server.shows(words));
        server.run_for(Duration::from_secs(40));
    }
}

#[test]
fn the_backup_of_a_newer_k3s_waits_for_that_release() {
    const NEWER: &str = "v1.37.1+k3s1";
    let mut server = Server::new();
    order_restore(&mut server, |content| NEWER.clone_into(&mut content.about.k3s));
    server.watch(|host, _| host.starts == 0 && host.resets == 0, None);

    server.run_until("the status names the release", |server| server.shows(NEWER));
    server.run_for(Duration::from_secs(40));
    let wanted = server.with_host(|_, outside| RESTORED_RELEASE.read(&outside.paths.state_dir));
    assert_eq!(wanted.yes().map(String::as_str), Some(NEWER));
}

#[test]
fn a_restore_drops_the_node_with_this_machines_name_and_keeps_the_others() {
    let mut server = Server::new();
    order_restore(&mut server, |content| {
        let keys = ["configmaps/shop/order", "minions/node1", "minions/agent7", "masterleases/10.0.0.9"];
        let keys = keys.map(|key| format!("/registry/{key}"));
        let objects = keys.each_ref().map(|key| (key.as_str(), Some(BACKED_UP_ORDER)));
        snapshot::testing::snapshot(content.snapshot.as_ref().unwrap(), &objects);
    });
    server.reach(ON_NEW_MACHINE.goal);

    let mut objects = server.with_host(|_, outside| {
        let database = outside.paths.root.join(DATABASE);
        snapshot::summary(&database, database.metadata().unwrap().len()).unwrap().objects
    });
    objects.retain(|_, count| *count > 0);
    assert_eq!(objects, [("configmaps".to_owned(), 1), ("minions".to_owned(), 1)].into());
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

#[test]
fn the_backup_of_a_newer_patch_release_is_restored_by_the_installed_k3s_if_no_source_has_it() {
    const PATCH: &str = "v1.36.9+k3s1";
    let mut server = Server::new();
    order_restore(&mut server, |content| PATCH.clone_into(&mut content.about.k3s));
    server.reach(ON_NEW_MACHINE.goal);

    let wanted = server.with_host(|_, outside| RESTORED_RELEASE.read(&outside.paths.state_dir));
    assert_eq!(wanted.yes().map(String::as_str), Some(PATCH));
}
