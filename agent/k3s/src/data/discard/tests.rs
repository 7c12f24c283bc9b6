//! Tests moves over real directories, interrupted at any point.

use muster_sys::edge::fs::{create_directory, write_atomic};

use super::*;

fn put(path: &Path) {
    create_directory(path.parent().unwrap(), 0o755).unwrap();
    write_atomic(path, path.display().to_string().as_bytes(), 0o600).unwrap();
}

/// A host that ran a provisional cluster, on an image that brought its own images and manifests.
fn host() -> (tempfile::TempDir, Paths) {
    laid_out(|_, _| ())
}

fn fill(paths: &Paths) {
    for file in [
        "server/db/etcd/member/wal/0.wal",
        "server/db/etcd/name",
        "server/db/snapshots/one",
        "server/tls/server-ca.crt",
        "server/token",
        "server/manifests/mine.yaml",
        "server/audit.yaml",
        "agent/etc/containerd/config.toml.tmpl",
        "agent/client-kubelet.crt",
        "agent/etc/k3s-agent-load-balancer.json",
        "agent/images/airgap.tar",
        "agent/containerd/state",
        "data/current",
    ] {
        put(&paths.data_dir.join(file));
    }
    put(&paths.node_password());
}

fn planned(paths: &Paths) -> Vec<Rename> {
    plan(paths, &Mounts::default()).unwrap()
}

/// A host whose data is where `layout` puts them.
fn laid_out(layout: impl Fn(&Path, &Paths)) -> (tempfile::TempDir, Paths) {
    let root = tempfile::tempdir().unwrap();
    let paths = Paths::under(root.path());
    layout(root.path(), &paths);
    fill(&paths);
    (root, paths)
}

/// Makes `link` a link to a directory in `disk` under the root.
fn linked(root: &Path, link: &Path, disk: &str) {
    let target = root.join(disk);
    create_directory(&target, 0o755).unwrap();
    create_directory(link.parent().unwrap(), 0o755).unwrap();
    std::os::unix::fs::symlink(target, link).unwrap();
}

/// Every file under the root, with its content, sorted.
fn files(root: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let mut left = vec![root.to_owned()];
    while let Some(directory) = left.pop() {
        for entry in std::fs::read_dir(&directory).unwrap() {
            let path = entry.unwrap().path();
            if std::fs::symlink_metadata(&path).unwrap().is_dir() {
                left.push(path);
            } else {
                found.push(path.strip_prefix(root).unwrap().display().to_string());
            }
        }
    }
    found.sort();
    found
}

#[test]
fn what_ties_to_a_cluster_goes_and_what_the_image_brought_stays() {
    let (root, paths) = host();
    perform(&planned(&paths)).unwrap();
    assert_eq!(
        files(root.path()),
        [
            "etc/rancher/node/password-discarded-1",
            "var/lib/rancher/k3s-discarded-1/agent/client-kubelet.crt",
            "var/lib/rancher/k3s-discarded-1/agent/etc/k3s-agent-load-balancer.json",
            "var/lib/rancher/k3s-discarded-1/server/db/etcd/member/wal/0.wal",
            "var/lib/rancher/k3s-discarded-1/server/db/etcd/name",
            "var/lib/rancher/k3s-discarded-1/server/db/snapshots/one",
            "var/lib/rancher/k3s-discarded-1/server/tls/server-ca.crt",
            "var/lib/rancher/k3s-discarded-1/server/token",
            "var/lib/rancher/k3s/agent/containerd/state",
            "var/lib/rancher/k3s/agent/etc/containerd/config.toml.tmpl",
            "var/lib/rancher/k3s/agent/images/airgap.tar",
            "var/lib/rancher/k3s/data/current",
            "var/lib/rancher/k3s/server/audit.yaml",
            "var/lib/rancher/k3s/server/manifests/mine.yaml",
        ]
    );
    assert_eq!(planned(&paths), []);
}

#[test]
fn the_database_goes_first_and_an_interrupted_discard_is_finished_by_the_next() {
    let whole = planned(&host().1).len();
    for done in 0..whole {
        let (root, paths) = host();
        let moves = planned(&paths);
        assert!(moves[0].from.ends_with("server/db"));
        perform(&moves[..done]).unwrap();
        let rest = planned(&paths);
        assert_eq!(rest.len(), whole - done, "{done}");
        perform(&rest).unwrap();
        assert_eq!(planned(&paths), []);
        assert_eq!(files(root.path()).len(), files(host().0.path()).len(), "nothing is lost");
    }
}

#[test]
fn performing_the_same_moves_twice_is_performing_them_once() {
    let (root, paths) = host();
    let moves = planned(&paths);
    perform(&moves).unwrap();
    let after = files(root.path());
    perform(&moves).unwrap();
    assert_eq!(files(root.path()), after);
}

#[test]
fn a_second_discard_does_not_touch_the_first() {
    let (root, paths) = host();
    perform(&planned(&paths)).unwrap();
    put(&paths.data_dir.join("server/db/etcd/member/wal/0.wal"));
    put(&paths.node_password());
    perform(&planned(&paths)).unwrap();
    let all = files(root.path());
    for name in [
        "var/lib/rancher/k3s-discarded-1/server/db/etcd/name",
        "var/lib/rancher/k3s-discarded-2/server/db/etcd/member/wal/0.wal",
        "etc/rancher/node/password-discarded-1",
        "etc/rancher/node/password-discarded-2",
    ] {
        assert!(all.iter().any(|file| file == name), "{name} in {all:?}");
    }
}

/// The remains of a cluster in the data directory, following any links.
fn left(paths: &Paths) -> Vec<&'static str> {
    let all = [
        "server/db/etcd/member/wal/0.wal",
        "server/db/etcd/name",
        "server/tls/server-ca.crt",
        "server/token",
    ];
    let more = ["agent/client-kubelet.crt", "agent/etc/k3s-agent-load-balancer.json"];
    all.into_iter().chain(more).filter(|file| paths.data_dir.join(file).exists()).collect()
}

#[test]
fn data_behind_a_link_move_on_their_own_disk_and_the_link_stays() {
    let cases: [(&str, &str, &str); 4] = [
        ("var/lib/rancher/k3s", "disk/k3s", "disk/k3s-discarded-1/server/db/etcd/name"),
        ("var/lib/rancher", "disk/rancher", "disk/rancher/k3s-discarded-1/server/db/etcd/name"),
        ("var/lib/rancher/k3s/server/db", "fast/db", "fast/db/discarded-1/etcd/name"),
        ("var/lib/rancher/k3s/server/db/etcd", "fast/etcd", "fast/etcd/discarded-1/name"),
    ];
    for (link, disk, kept) in cases {
        let (root, paths) = laid_out(|root, _| linked(root, &root.join(link), disk));
        let before = files(root.path()).len();
        perform(&planned(&paths)).unwrap();
        assert!(root.path().join(link).is_symlink() && root.path().join(kept).exists(), "{link}");
        assert_eq!(left(&paths), Vec::<&str>::new(), "{link}");
        assert_eq!(files(root.path()).len(), before, "nothing is lost");
        assert_eq!(planned(&paths), [], "{link}");
        // The next member begins on the same disk, and is moved aside in its turn.
        fill(&paths);
        perform(&planned(&paths)).unwrap();
        assert_eq!((left(&paths), planned(&paths)), (Vec::new(), Vec::new()), "{link}");
    }
}

#[test]
fn a_link_whose_disk_is_missing_stops_everything() {
    for link in ["var/lib/rancher/k3s", "var/lib/rancher", "var/lib/rancher/k3s/server/db/etcd"] {
        let (root, paths) = laid_out(|root, _| linked(root, &root.join(link), "disk"));
        fs::rename(&root.path().join("disk"), &root.path().join("away")).unwrap();
        let before = files(root.path());
        assert!(
            matches!(plan(&paths, &Mounts::default()), Err(DiscardError::DanglingLink(at)) if at == root.path().join(link))
        );
        assert_eq!(files(root.path()), before);
        assert!(find_dangling_link(&paths.data_dir.join("server/db/etcd/member/wal")).is_some());
    }
}

/// Needs the right to mount. It uses real bind mounts, across which the kernel refuses every rename although
/// the disk is the same.
#[test]
#[ignore = "needs root"]
fn nothing_is_renamed_across_a_mount() {
    use nix::mount::{MsFlags, mount};
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
    let cases: [&[&str]; 7] = [
        &["var/lib/rancher/k3s"],
        &["var/lib/rancher"],
        &["var/lib/rancher/k3s/server"],
        &["var/lib/rancher/k3s/server/db"],
        &["var/lib/rancher/k3s/server/db/etcd"],
        &["var/lib/rancher/k3s/agent/containerd"],
        &["var/lib/rancher/k3s", "var/lib/rancher/k3s/server/db", "var/lib/rancher/k3s/server/tls"],
    ];
    for points in cases {
        let (root, paths) = laid_out(|root, _| {
            for (index, point) in points.iter().enumerate() {
                let (disk, point) = (root.join(format!("disk{index}")), root.join(point));
                create_directory(&disk, 0o755).unwrap();
                create_directory(&point, 0o755).unwrap();
                mount(Some(&disk), &point, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
            }
        });
        let Known::Yes(mounts) = Mounts::now() else { panic!("no mounts") };
        let moves = plan(&paths, &mounts).unwrap();
        // Interrupted after each move, and begun again.
        for step in &moves {
            perform(std::slice::from_ref(step))
                .unwrap_or_else(|error| panic!("{points:?}: {error}: {}", error.io()));
        }
        assert_eq!(left(&paths), Vec::<&str>::new(), "{points:?}");
        assert_eq!(plan(&paths, &mounts).unwrap(), [], "{points:?}");
        assert!(paths.data_dir.join("agent/images/airgap.tar").exists());
        for point in points.iter().rev() {
            nix::mount::umount2(&root.path().join(point), nix::mount::MntFlags::MNT_DETACH).unwrap();
        }
        // The content of a mount is still on its disk.
        let kept = files(root.path()).iter().filter(|file| file.ends_with("server-ca.crt")).count();
        assert_eq!(kept, 1, "{points:?}");
    }
}

#[test]
fn a_failure_is_tried_more_and_more_seldom_and_leaves_no_directory() {
    let (root, paths) = host();
    let mut aside = Discarder::default();
    let refused =
        Rename { from: paths.data_dir.join("server"), to: root.path().join("new/one/server/inside") };
    // A directory cannot be moved into itself.
    let refused = Rename { to: refused.from.join("db/new/one/server"), ..refused };
    assert!(perform(&[refused]).is_err());
    assert!(!paths.data_dir.join("server/db/new").exists());
    let mut now = Instant::ZERO;
    let mut pauses = Vec::new();
    for _ in 0..8 {
        assert!(aside.backoff_cause(now).is_none());
        assert!(aside.update_backoff(Err(anyhow::anyhow!("Invalid cross-device link")), now).is_err());
        assert_eq!(aside.backoff_cause(now).as_deref(), Some("Invalid cross-device link"));
        let from = now;
        while aside.backoff_cause(now).is_some() {
            now += Duration::from_secs(1);
        }
        pauses.push((now - from).as_secs());
    }
    assert_eq!(pauses, [2, 4, 8, 16, 32, 64, 120, 120]);
    aside.update_backoff(Ok(1), now).unwrap();
    assert!(aside.backoff_cause(now).is_none());
}

#[test]
fn an_empty_host_has_nothing_to_discard() {
    let root = tempfile::tempdir().unwrap();
    assert_eq!(planned(&Paths::under(root.path())), []);
}

#[test]
fn a_restore_leaves_a_persons_files_and_deletes_only_its_own_earlier_attempt() {
    for is_retry in [false, true] {
        let (root, paths) = laid_out(|root, paths| linked(root, &paths.data_dir.join("server/db"), "disk"));
        put(&paths.data_dir.join("server/token-webhook.yaml"));
        let before = files(root.path()).len();
        clear_for_restore(&paths, is_retry).unwrap();

        let left = files(&paths.data_dir.join("server"));
        assert_eq!(left, ["audit.yaml", "db", "manifests/mine.yaml", "token-webhook.yaml"]);
        assert!(fs::known_there(&paths.data_dir.join("server/db/etcd")).is_absent());
        assert_eq!(before - files(root.path()).len(), if is_retry { 5 } else { 0 });
    }
}
