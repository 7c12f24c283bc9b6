//! The cluster's settings on this machine: their state files, the check of a revision, and its way to other
//! machines. `engine/k3s/revisions.rs` keeps them up to date.

pub(crate) mod check;
pub(crate) mod content;
pub(crate) mod exchange;
pub(crate) mod local_files;
pub(crate) mod named_files;
pub(crate) mod preview;
pub(crate) mod rescue;
#[cfg(test)]
pub(crate) mod testing;

pub(crate) use crate::order::revision::{Machine, Overview};

use crate::config::revisions::Revisions;
use crate::config::{SetBy, ShownSetting};
use crate::edge::fs::state::{LEARNED_AGAIN, StateFile};
use crate::k3s::config::config_file::digest_of;
use crate::k3s::config::file_kinds::REGISTRIES;

/// The next copy, from a command or a restored backup.
pub(crate) const REQUEST: StateFile<Revisions> =
    StateFile::json("revision-request.json", "run the command again");
/// In the run directory of a server.
pub(crate) const OVERVIEW: StateFile<Overview> = StateFile::json("revisions.json", LEARNED_AGAIN);

/// The settings that `config diff` compares, besides those that must be the same. The list may
/// only grow at its end.
const COMPARED: [&str; 8] =
    ["k3s.server-config", "backup", "k3s.agent-config", "api", "healing", "host", "labels", REGISTRIES];
/// How many of them, at the beginning, a machine with a worker token lacks.
const OF_SERVERS: usize = 2;
/// Muster 0.3.0 lacks these keys, so their defaults are no difference.
const NEWER_KEYS: [&str; 3] = ["healing.forget-agents-s", "healing.pod-test", "healing.spread-add-ons"];

/// The digests of [`COMPARED`]. They are too short to reveal a secret, and settings are masked first.
pub(crate) fn digests(shown: &[ShownSetting], registries: &str) -> String {
    let digest = |part: &str| {
        let rows = shown.iter().filter(|row| row.key.starts_with(part));
        let rows =
            rows.filter(|row| !NEWER_KEYS.contains(&&*row.key) || row.origin != SetBy::Default.to_string());
        let values: String = rows.map(|row| row.value.to_string()).collect();
        digest_of(if part == REGISTRIES { registries } else { &values })[..3].to_owned()
    };
    COMPARED.map(digest).concat()
}

/// The parts in which the digests of two machines differ.
pub(crate) fn other_parts(ours: &str, theirs: &str, is_worker: bool) -> Vec<String> {
    let pairs = COMPARED.iter().zip(ours.as_bytes().chunks(3).zip(theirs.as_bytes().chunks(3)));
    let other =
        pairs.skip(if is_worker { OF_SERVERS } else { 0 }).filter(|(_, (ours, theirs))| ours != theirs);
    other.map(|(part, _)| (*part).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Env, Flags, load};

    #[test]
    fn the_parts_that_differ_are_named_except_those_that_a_worker_lacks() {
        let of = |variables: &[(&str, &str)], registries| {
            let env = Env::of(
                &[&[("MUSTER_TOKEN", "correct-horse-battery-staple"), ("MUSTER_SERVERS", "1")], variables]
                    .concat(),
            );
            digests(
                &load(tempfile::tempdir().unwrap().path(), &env, &Flags::default()).unwrap().shown,
                registries,
            )
        };
        let ours = of(&[], "");
        assert!(other_parts(&ours, &of(&[("MUSTER_ZONE", "b")], ""), false).is_empty());
        let theirs = of(&[("MUSTER_HEALING_MODE", "off"), ("MUSTER_BACKUP_EVERY_MIN", "77")], "mirrors: {}");
        assert_eq!(other_parts(&ours, &theirs, false), ["backup", "healing", REGISTRIES]);
        assert_eq!(other_parts(&ours, &theirs, true), ["healing", REGISTRIES]);
    }
}
