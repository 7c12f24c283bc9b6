use std::path::PathBuf;

use super::*;

#[test]
fn everything_is_moved_and_what_serves_the_new_node_stays() {
    let root = tempfile::tempdir().unwrap();
    let paths = Paths::under(root.path());
    let put = |path: PathBuf| {
        fs::create_directory(path.parent().unwrap(), 0o755).unwrap();
        fs::write_atomic(&path, b"x", 0o600).unwrap();
    };
    let stays = ["token", "host-journal.jsonl", "backups/one"];
    for name in stays.into_iter().chain(["ledger.json", "leave.json", "before-reset-1/ledger.json"]) {
        put(paths.state_dir.join(name));
    }
    put(paths.data_dir.join("server/db/etcd/member/wal/0.wal"));
    put(paths.data_dir.join("agent/images/baked.tar"));
    put(paths.data_dir.join("storage/volume/file"));
    put(paths.node_password());
    let planned = moves(&paths, &Mounts::default()).unwrap();
    discard::perform(&planned).unwrap();
    for (from, to) in planned.iter().map(|step| (&step.from, &step.to)) {
        assert!(fs::known_there(from).is_absent() && fs::known_there(to).yes().is_some(), "{from:?}");
    }
    assert!(fs::known_there(&paths.state_dir.join("before-reset-2/leave.json")).yes().is_some());
    let kept = stays.map(|name| paths.state_dir.join(name));
    let data = ["agent/images/baked.tar", "storage/volume/file"].map(|name| paths.data_dir.join(name));
    for path in kept.iter().chain(&data) {
        assert!(fs::known_there(path).yes().is_some(), "{path:?}");
    }
    assert!(fs::known_there(&paths.data_dir.join("server/db")).is_absent());
    assert_eq!(moves(&paths, &Mounts::default()).unwrap(), Vec::new(), "a second call finds nothing");
}
