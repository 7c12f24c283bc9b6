use std::path::PathBuf;

use super::*;
use crate::types::CaHash;

fn seen(data: bool, others: usize, voters: Option<usize>, alive: usize) -> ResetFacts {
    ResetFacts {
        ca: Some(CaHash::from_digest(&[7; 32])),
        data,
        others: (1..=others as u8).map(|n| IpAddr::from([10, 0, 0, n])).collect(),
        voters: voters.map(|count| (0..count).map(|n| format!("node{n}")).collect()),
        alive,
    }
}

#[test]
fn a_machine_that_may_have_the_only_data_forgets_nothing() {
    assert_eq!(judge(&ResetFacts::default(), false), Ok(()), "it holds nothing of a cluster");
    assert_eq!(judge(&seen(false, 1, None, 0), false), Ok(()), "an agent has no database");
    assert_eq!(judge(&seen(true, 2, Some(3), 2), false), Ok(()));
    let refused = [
        // No other server exists; another server lists no voters; the others have no quorum without this one.
        (seen(true, 0, None, 0), "only copy"),
        (seen(false, 0, None, 0), "second one"),
        (seen(true, 1, None, 0), "do not report"),
        (seen(true, 1, Some(2), 1), "2 servers"),
        (seen(true, 1, Some(3), 1), "too few"),
    ];
    for (seen, why) in refused {
        let said = judge(&seen, false).unwrap_err().to_string();
        assert!(said.contains(why) && said.contains("muster reset --give-up-cluster"), "{said}");
        assert_eq!(judge(&seen, true), Ok(()), "a person knows that nobody needs it");
    }
}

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
