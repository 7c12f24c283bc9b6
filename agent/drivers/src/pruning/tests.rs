use muster_core::types::ClusterId;
use muster_k3s::data::discard;
use muster_k3s::data::reset::{ResetFiles, keep_snapshots};
use muster_report::discarded;

use super::*;
use muster_daemon::engine::marker::Marker;

const DATABASE: &str = "server/db/etcd/member/snap/db";

struct Machine {
    _root: tempfile::TempDir,
    pruner: Pruner,
}

fn no_mounts() -> Mounts {
    Mounts::parse(b"")
}

fn put(path: &Path) {
    fs::create_directory(path.parent().unwrap(), 0o700).unwrap();
    fs::write_volatile(path, b"data", 0o600).unwrap();
}

impl Machine {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(&root.path().canonicalize().unwrap());
        let branch = Branch { cluster: ClusterId::from_digest(&[1; 32]), recovery: 0 };
        Self { _root: root, pruner: Pruner { paths, branch } }
    }

    /// Moves a database and one more file aside. The data is redundant if it has a time.
    fn discard(&self, file: &str, redundant_at: Option<i64>) {
        let Pruner { paths, branch } = &self.pruner;
        put(&paths.data_dir.join(DATABASE));
        put(&paths.data_dir.join(file));

        let marker = redundant_at.map(|at| Marker::before_step(&paths.data_dir, branch.clone(), at).unwrap());
        discard::perform(&discard::plan(paths, &no_mounts()).unwrap()).unwrap();
        if let Some(marker) = marker {
            marker.mark_new_directories().unwrap();
        }
    }

    fn aside(&self, number: u64) -> PathBuf {
        self.pruner.paths.data_dir.with_file_name(format!("k3s-discarded-{number}"))
    }

    fn delete_due(&self, mounts: &Mounts, now_unix: i64) {
        let due = self.pruner.find_due(mounts, now_unix).unwrap();
        self.pruner.delete(&due, mounts, now_unix).unwrap();
    }

    /// Returns the numbers of the directories that are left.
    fn prune(&self, now_unix: i64) -> Vec<u64> {
        self.delete_due(&no_mounts(), now_unix);
        discarded::find(&self.pruner.paths.data_dir).unwrap().iter().map(|aside| aside.number).collect()
    }
}

#[test]
fn only_the_newest_redundant_data_stays_and_only_for_a_month() {
    let machine = Machine::new();
    for number in 1..=5 {
        machine.discard("server/db/snapshots/etcd-snapshot-node1-1", Some(number));
        assert_eq!(machine.prune(number), [number as u64]);
    }
    assert!(machine.prune(5 + KEEP_SECONDS).is_empty());
}

#[test]
fn data_that_may_be_the_only_copy_stays() {
    let mut machine = Machine::new();
    machine.discard("server/token", Some(1));
    machine.pruner.branch.recovery += 1;
    machine.discard("server/token", None);
    for file in ["server/db/snapshots/on-demand-node1-1", "server/db/etcd-old-1/db", "server/tls/root-ca.key"]
    {
        machine.discard(file, Some(2));
    }
    machine.discard("server/token", Some(3));

    assert_eq!(machine.prune(i64::MAX), [1, 2, 3, 4, 5]);
    assert!((1..=5).all(|number| machine.aside(number).join(DATABASE).exists()));
}

#[test]
fn keys_for_secrets_and_mounted_disks_stay() {
    const KEYS: &str = "server/cred/encryption-config.json";
    let machine = Machine::new();
    machine.discard(KEYS, Some(1));
    let aside = machine.aside(1);

    let mounts = Mounts::parse(format!("2 1 0:2 / {}/server/db rw\n", aside.display()).as_bytes());
    machine.delete_due(&mounts, i64::MAX);
    assert!(aside.join(DATABASE).exists());

    machine.prune(i64::MAX);
    assert!(aside.join(KEYS).exists() && !aside.join(DATABASE).exists());
}

#[test]
fn the_last_two_recoveries_keep_their_copies_and_a_persons_snapshot_stays() {
    let mut machine = Machine::new();
    let paths = machine.pruner.paths.clone();
    for number in 1..=4 {
        let name = if number == 2 { "mine" } else { "etcd-snapshot-1" };
        put(&paths.data_dir.join("server/db/snapshots").join(name));
        put(&ResetFiles::new(&paths, number, 1).log);
        keep_snapshots(&paths, number).unwrap();
    }

    machine.pruner.branch.recovery = 4;
    machine.delete_due(&no_mounts(), 0);
    let count = |number| names(&kept_snapshots_directory(&paths.data_dir, number, false)).unwrap().len();
    assert_eq!([1, 2, 3, 4].map(count), [0, 1, 2, 2]);
    assert_eq!(names(&paths.state_dir).unwrap().len(), 2);
}

#[test]
fn looking_deletes_nothing_and_only_admitted_data_goes() {
    let machine = Machine::new();
    (1..=2).for_each(|number| machine.discard("server/token", Some(number)));

    let due = machine.pruner.find_due(&no_mounts(), i64::MAX).unwrap();
    assert_eq!(due, [machine.aside(1), machine.aside(2)]);

    machine.pruner.delete(&due[..1], &no_mounts(), i64::MAX).unwrap();
    assert_eq!(machine.pruner.find_due(&no_mounts(), i64::MAX).unwrap(), [machine.aside(2)]);
}

#[test]
fn no_link_is_followed() {
    let machine = Machine::new();
    machine.discard("server/token", Some(0));
    let elsewhere = machine.pruner.paths.root.join("elsewhere");
    put(&elsewhere.join("file"));
    fs::remove_tree(&machine.aside(1).join("server")).unwrap();
    for name in ["server", "agent"] {
        fs::link_atomic(&elsewhere, &machine.aside(1).join(name)).unwrap();
    }

    assert!(machine.prune(KEEP_SECONDS).is_empty());
    assert!(elsewhere.join("file").exists());
}

#[test]
fn the_mounts_that_protect_old_data_come_from_the_kernel() {
    assert!(read_mounts().unwrap().points().any(|point| point == Path::new("/proc")));
}
