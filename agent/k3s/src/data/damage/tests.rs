use super::*;
use crate::etcd::bolt::{BoltBucket, Writer};

const ALL: Scope =
    Scope { is_member_server: true, reads_large_files: true, is_ready: false, has_crashed: true };
const KEY: &[u8] = b"-----BEGIN EC PRIVATE KEY-----\nMAYCAQECAQI=\n-----END EC PRIVATE KEY-----\n";
const LOG: &str = "server/db/etcd/member/wal/0.wal";
const META: &str = "agent/containerd/io.containerd.metadata.v1.bolt/meta.db";

/// A `.snap` file: the checksum, and the content.
const SNAPSHOT: &[u8] = b"\x08\x83\xa5\x9a\x98\x0e\x12\x09123456789";

fn damaged(paths: &Paths, scope: Scope) -> Vec<DamagedFile> {
    let seen = find(paths, scope);
    assert_eq!(seen.unread, None);
    seen.files
}

fn put(path: &Path, content: &[u8]) {
    fs::create_directory(fs::directory_of(path), 0o700).unwrap();
    fs::write_volatile(path, content, 0o600).unwrap();
}

fn database(path: &Path, applied: u64) {
    fs::create_directory(fs::directory_of(path), 0o700).unwrap();
    fs::remove(path).unwrap();
    let mut writer = Writer::new(fs::create_new(path).unwrap()).unwrap();
    let mut meta = writer.bucket(&BoltBucket::new("meta"));
    meta.put(b"consistent_index", &applied.to_be_bytes()).unwrap();
    meta.finish().unwrap();
    writer.finish().unwrap();
}

/// A whole server, and one file of each kind.
fn server(root: &Path) -> (Paths, Vec<PathBuf>) {
    let paths = Paths::under(root);
    let release = format!("data/{}/bin", "a".repeat(64));
    let state = format!("start-{}", "0".repeat(64));
    let contents: [(&str, &[u8]); 12] = [
        ("agent/client-kubelet.key", KEY),
        ("server/tls/server-ca.crt", KEY),
        ("server/tls/etcd/peer-ca.key", KEY),
        ("server/tls/dynamic-cert.json", b"{\"data\": {}}"),
        ("server/cred/passwd", b"secret,node,node,k3s:agent\n"),
        ("server/cred/encryption-state.json", state.as_bytes()),
        (ETCD_NAME, b"node1-0a1b2c3d"),
        (&format!("{release}/k3s"), b"a program"),
        (LOG, include_bytes!("../reset/entries.wal")),
        ("../../kubelet/cpu_manager_state", b"{\"policyName\": \"none\"}"),
        ("server/tls/client-admin.crt", KEY),
        ("server/cred/admin.kubeconfig", b"users:\n- name: user\n  user:\n    client-key: k\n"),
    ];
    let mut files: Vec<PathBuf> = contents.iter().map(|(path, _)| paths.data_dir.join(path)).collect();
    files.iter().zip(contents).for_each(|(path, (_, content))| put(path, content));
    let sums = format!("{}  k3s\n", checksum(&files[7]).unwrap());
    put(&files[7].with_file_name(".sha256sums"), sums.as_bytes());
    put(&paths.node_password(), b"0123456789abcdef\n");
    copy_password(&paths, K3sRole::Server).unwrap();
    let databases = [META, ETCD_DATABASE].map(|path| paths.data_dir.join(path));
    databases.iter().for_each(|path| database(path, 5));
    files.extend(databases.into_iter().chain([paths.node_password()]));
    (paths, files)
}

#[test]
fn each_kind_of_file_is_found_when_it_is_empty_cut_short_or_overwritten() {
    let root = tempfile::tempdir().unwrap();
    let (paths, files) = server(root.path());
    assert_eq!(damaged(&paths, ALL), []);
    for file in files {
        let whole = read(&file).unwrap().unwrap();
        let kept = if file.ends_with(LOG) { 40 } else { whole.len() / 2 };
        let zeros = [&whole[..kept], &vec![0; whole.len() - kept]].concat();
        for content in [&[][..], &whole[..kept], &zeros] {
            put(&file, content);
            let while_ready = damaged(&paths, Scope { is_ready: true, ..ALL });
            assert_eq!(while_ready.len(), usize::from(file.ends_with("bin/k3s")), "{file:?}");
            let found = damaged(&paths, ALL);
            let is_etcd = file.ends_with(LOG) || file.ends_with(ETCD_DATABASE);
            assert!(found.len() == 1 && found[0].is_etcd == is_etcd, "{file:?} {}: {found:?}", content.len());
        }
        put(&file, &whole);
    }
}

#[test]
fn a_database_must_fit_its_log_and_its_snapshots_and_a_healthy_start_does_not_read_it() {
    let root = tempfile::tempdir().unwrap();
    let (paths, _) = server(root.path());
    let path = paths.data_dir.join(ETCD_DATABASE);
    let (log, small) = (paths.data_dir.join(LOG), Scope { reads_large_files: false, ..ALL });
    let whole = read(&log).unwrap().unwrap();
    put(&log, include_bytes!("../reset/voter.wal"));
    database(&path, 1_000);
    assert_eq!((damaged(&paths, ALL).len(), damaged(&paths, small).len()), (1, 0));
    let only_behind = find(&paths, Scope { has_crashed: false, ..ALL });
    assert!(only_behind.files.is_empty() && only_behind.is_log_unverified, "{only_behind:?}");
    put(&paths.node_password(), b"");
    assert!(find(&paths, small).must_keep_files(), "other damage has etcd checked");
    fs::remove(&paths.node_password()).unwrap();
    put(&log, b"");
    assert_eq!(damaged(&paths, small).len(), 1, "an empty log shows at once");
    put(&log, &whole);
    database(&path, 3);
    put(&path.with_file_name("0000000000000002-0000000000000004.snap"), SNAPSHOT);
    assert_eq!(damaged(&paths, small).len(), 1);
    put(&path.with_file_name("0000000000000004.snap.db"), b"");
    assert_eq!(damaged(&paths, ALL), [], "etcd takes the database that the leader has sent");
}

#[test]
fn only_a_database_that_can_be_read_confirms_the_end_of_the_log() {
    let root = tempfile::tempdir().unwrap();
    let (paths, _) = server(root.path());
    let (path, log) = (paths.data_dir.join(ETCD_DATABASE), paths.data_dir.join(LOG));
    assert!(!find(&paths, ALL).is_log_unverified);
    let whole = read(&log).unwrap().unwrap();
    put(&log, &whole[..whole.len() / 2]);
    put(&path, b"");
    assert!(find(&paths, ALL).is_log_unverified);
    fs::remove(&path).unwrap();
    fs::create_directory(&path, 0o700).unwrap();
    let seen = find(&paths, ALL);
    assert!(seen.is_log_unverified && seen.unread.is_some() && seen.files.is_empty(), "{seen:?}");
    put(&log, b"");
    assert!(damaged(&paths, ALL)[0].path.ends_with("member/wal"));
}

#[test]
fn a_broken_snap_file_counts_only_if_the_log_cannot_replace_it() {
    let root = tempfile::tempdir().unwrap();
    let (paths, _) = server(root.path());
    let path = paths.data_dir.join(ETCD_DATABASE);
    let snapshot = path.with_file_name("0000000000000003-0000000000000028.snap.broken");
    put(&snapshot, &SNAPSHOT[..10]);
    assert_eq!(damaged(&paths, ALL), []);
    put(&paths.data_dir.join(LOG), include_bytes!("../reset/snapshot.wal"));
    database(&path, 40);
    assert!(matches!(&damaged(&paths, ALL)[..], [file] if file.is_etcd && file.path == snapshot));
    put(&snapshot.with_file_name("0000000000000004-0000000000000028.snap"), SNAPSHOT);
    assert_eq!(damaged(&paths, ALL), []);
}

#[test]
fn a_whole_program_that_is_newer_than_the_checksums_was_replaced_on_purpose() {
    let root = tempfile::tempdir().unwrap();
    let (paths, files) = server(root.path());
    let (program, list) = (&files[7], files[7].with_file_name(".sha256sums"));
    let date = |path: &Path| File::open(path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    date(&list);
    put(program, b"#!/bin/sh\nexec my-own\n");
    assert_eq!(damaged(&paths, ALL), []);
    date(program);
    assert_eq!(damaged(&paths, ALL).len(), 1);
    [program, &list].iter().for_each(|path| put(path, b""));
    assert_eq!(damaged(&paths, ALL).len(), 1, "a power cut may empty the checksums, too");
}

#[test]
fn an_unreadable_file_is_neither_whole_nor_damaged_and_a_users_file_is_not_read() {
    let root = tempfile::tempdir().unwrap();
    let (paths, files) = server(root.path());
    for users in ["server/tls/root-ca.key", "storage/volume/client.key", "agent/images/client.crt"] {
        put(&paths.data_dir.join(users), b"");
    }
    assert_eq!(damaged(&paths, ALL), []);
    let (kept, copy) = (root.path().join("kept"), password_copy(&paths));
    let unreadable = |file: &Path, check: &dyn Fn()| {
        fs::rename(file, &kept).unwrap();
        fs::create_directory(file, 0o700).unwrap();
        let seen = find(&paths, ALL);
        assert!(seen.files.is_empty() && seen.unread.is_some(), "{file:?}: {seen:?}");
        check();
        fs::rename(file, &root.path().join("directory")).unwrap();
        fs::rename(&kept, file).unwrap();
    };
    files.iter().chain([&copy]).for_each(|file| unreadable(file, &|| ()));
    // The source for a repair is unreadable, so no new password is made.
    unreadable(&copy, &|| {
        fs::remove(&paths.node_password()).unwrap();
        assert!(restore_password(&paths, K3sRole::Server).is_err());
    });
}

#[test]
fn a_program_must_be_as_long_as_its_segments() {
    let root = tempfile::tempdir().unwrap();
    let (own, cut) = (std::env::current_exe().unwrap(), root.path().join("k3s"));
    let mut beginning = Vec::new();
    File::open(&own).unwrap().take(65_536).read_to_end(&mut beginning).unwrap();
    assert_eq!((is_damaged_program(&own), is_damaged_program(&cut)), (Ok(false), Ok(false)));
    for length in [0, 100, beginning.len()] {
        put(&cut, &beginning[..length]);
        assert_eq!(is_damaged_program(&cut), Ok(true), "{length}");
    }
}

#[test]
fn a_new_database_next_to_old_layers_is_damaged() {
    let root = tempfile::tempdir().unwrap();
    let (paths, _) = server(root.path());
    let snapshotter = paths.data_dir.join("agent/containerd/io.containerd.snapshotter.v1.overlayfs");
    let list = snapshotter.join("metadata.db");

    put(&snapshotter.join("snapshots/1/fs/pause"), b"a layer");
    Writer::new(fs::create_new(&list).unwrap()).unwrap().finish().unwrap();
    assert_eq!(damaged(&paths, ALL), [], "containerd may be about to record its first layer");

    put(&snapshotter.join("snapshots/2/fs/sh"), b"a layer");
    let found = damaged(&paths, ALL);
    assert_eq!(Vec::from_iter(found.iter().map(|file| &file.path)), [&list]);

    database(&list, 1);
    assert_eq!(damaged(&paths, ALL), []);
}

#[test]
fn a_repair_keeps_what_it_moves_and_gives_the_node_its_password_back() {
    let root = tempfile::tempdir().unwrap();
    let (paths, files) = server(root.path());
    let layer = "agent/containerd/io.containerd.content.v1.content/blobs/a";
    let volume = "storage/volume/file";
    [layer, volume].iter().for_each(|path| put(&paths.data_dir.join(path), b"whole"));
    [&files[0], &files[6], &files[11], &paths.data_dir.join(META), &paths.node_password()]
        .iter()
        .for_each(|path| put(path, b"\0"));
    copy_password(&paths, K3sRole::Server).unwrap();
    move_aside(&paths, &damaged(&paths, ALL)).unwrap();
    assert_eq!(damaged(&paths, ALL), []);
    assert_eq!(**read(&paths.node_password()).unwrap().unwrap(), *b"0123456789abcdef\n");
    fs::remove(&paths.node_password()).unwrap();
    restore_password(&paths, K3sRole::Server).unwrap();
    assert_eq!(**read(&paths.node_password()).unwrap().unwrap(), *b"0123456789abcdef\n");
    let aside = paths.data_dir.with_file_name("k3s-discarded-1");
    assert!([&aside, &paths.data_dir].iter().all(|place| read(&place.join(layer)).unwrap().is_none()));
    for kept in ["agent/client-kubelet.key", ETCD_NAME, META, "password", "server/tls/client-admin.crt"] {
        assert!(read(&aside.join(kept)).unwrap().is_some(), "{kept}");
    }
    assert!(read(&paths.data_dir.join(volume)).unwrap().is_some() && read(&files[1]).unwrap().is_some());
}

#[test]
fn a_machine_that_joins_again_keeps_its_node_unless_a_server_becomes_an_agent() {
    use muster_core::k3s::K3sRole::{Agent, Server};
    let keeps_node = |served_as, joins_as: &[K3sRole]| {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        put(&paths.node_password(), b"0123456789abcdef\n");
        copy_password(&paths, served_as).unwrap();

        for role in joins_as {
            fs::remove(&paths.node_password()).unwrap();
            restore_password(&paths, *role).unwrap();
        }
        read(&paths.node_password()).unwrap().is_some()
    };

    assert!(keeps_node(Agent, &[Agent]));
    assert!(keeps_node(Agent, &[Server]));
    assert!(keeps_node(Server, &[Server]));
    assert!(!keeps_node(Server, &[Agent]));
    assert!(!keeps_node(Agent, &[Server, Agent]), "a failed promotion may have labelled the Node");
}
