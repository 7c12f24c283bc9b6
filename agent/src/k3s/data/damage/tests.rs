use super::*;
use crate::backup::bolt::{BoltBucket, Writer};

const ALL: Scope = Scope { server: true, large: true, ready: false };
const KEY: &[u8] = b"-----BEGIN EC PRIVATE KEY-----\nMAYCAQECAQI=\n-----END EC PRIVATE KEY-----\n";
const LOG: &str = "server/db/etcd/member/wal/0.wal";
const META: &str = "agent/containerd/io.containerd.metadata.v1.bolt/meta.db";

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
    let contents: [(&str, &[u8]); 10] = [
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
    ];
    let mut files: Vec<PathBuf> = contents.iter().map(|(path, _)| paths.data_dir.join(path)).collect();
    files.iter().zip(contents).for_each(|(path, (_, content))| put(path, content));
    let sums = format!("{}  k3s\n", checksum(&files[7]).unwrap());
    put(&files[7].with_file_name(".sha256sums"), sums.as_bytes());
    put(&paths.node_password(), b"0123456789abcdef\n");
    copy_password(&paths).unwrap();
    let databases = [META, ETCD_DATABASE].map(|path| paths.data_dir.join(path));
    databases.iter().for_each(|path| database(path, 5));
    files.extend(databases.into_iter().chain([paths.node_password()]));
    (paths, files)
}

#[test]
fn each_kind_of_file_is_found_when_it_is_empty_cut_short_or_overwritten() {
    let root = tempfile::tempdir().unwrap();
    let (paths, files) = server(root.path());
    assert_eq!(find(&paths, ALL), []);
    for file in files {
        let whole = read(&file).unwrap();
        let kept = if file.ends_with(LOG) { 40 } else { whole.len() / 2 };
        let zeros = [&whole[..kept], &vec![0; whole.len() - kept]].concat();
        for content in [&[][..], &whole[..kept], &zeros] {
            put(&file, content);
            let while_ready = find(&paths, Scope { ready: true, ..ALL });
            assert_eq!(while_ready.len(), usize::from(file.ends_with("bin/k3s")), "{file:?}");
            let found = find(&paths, ALL);
            let is_etcd = file.starts_with(paths.data_dir.join("server/db"));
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
    database(&path, 6);
    assert_eq!((find(&paths, ALL).len(), find(&paths, Scope { large: false, ..ALL }).len()), (1, 0));
    database(&path, 3);
    put(&path.with_file_name("0000000000000002-0000000000000004.snap"), b"");
    assert_eq!(find(&paths, ALL).len(), 1);
    put(&path.with_file_name("0000000000000004.snap.db"), b"");
    assert_eq!(find(&paths, ALL), [], "etcd takes the database that the leader has sent");
    [&path, &paths.data_dir.join(LOG)].iter().for_each(|path| put(path, b""));
    assert!(find(&paths, ALL)[0].is_etcd_log(), "a damaged database must not hide a damaged log");
}

#[test]
fn an_unreadable_file_and_a_users_file_are_not_damaged() {
    let root = tempfile::tempdir().unwrap();
    let (paths, files) = server(root.path());
    for file in files {
        fs::remove(&file).unwrap();
        fs::create_directory(&file, 0o700).unwrap();
    }
    for users in ["server/tls/root-ca.key", "storage/volume/client.key", "agent/images/client.crt"] {
        put(&paths.data_dir.join(users), b"");
    }
    assert_eq!(find(&paths, ALL), []);
}

#[test]
fn a_program_must_be_as_long_as_its_segments() {
    let root = tempfile::tempdir().unwrap();
    let (own, cut) = (std::env::current_exe().unwrap(), root.path().join("k3s"));
    let mut beginning = Vec::new();
    File::open(&own).unwrap().take(65_536).read_to_end(&mut beginning).unwrap();
    assert!(!is_cut_program(&own) && !is_cut_program(&cut));
    for length in [0, 100, beginning.len()] {
        put(&cut, &beginning[..length]);
        assert!(is_cut_program(&cut), "{length}");
    }
}

#[test]
fn a_repair_keeps_what_it_moves_and_gives_the_node_its_password_back() {
    let root = tempfile::tempdir().unwrap();
    let (paths, files) = server(root.path());
    let (layer, volume) = ("agent/containerd/io.containerd.content.v1.content/blob", "storage/volume/file");
    [layer, volume].iter().for_each(|path| put(&paths.data_dir.join(path), b"whole"));
    [&files[0], &paths.data_dir.join(META), &paths.node_password()].iter().for_each(|path| put(path, b"\0"));
    copy_password(&paths).unwrap();
    move_aside(&paths, &find(&paths, ALL)).unwrap();
    assert_eq!(find(&paths, ALL), []);
    assert_eq!(**read(&paths.node_password()).unwrap(), *b"0123456789abcdef\n");
    fs::remove(&paths.node_password()).unwrap();
    restore_password(&paths).unwrap();
    assert_eq!(**read(&paths.node_password()).unwrap(), *b"0123456789abcdef\n");
    let aside = paths.data_dir.with_file_name("k3s-discarded-1");
    for kept in ["agent/client-kubelet.key", META, layer, "password"] {
        assert!(read(&aside.join(kept)).is_some(), "{kept}");
    }
    assert!(read(&paths.data_dir.join(volume)).is_some() && read(&files[1]).is_some());
}
