//! The cluster's settings on this machine: their state files, the check of a revision, and its way to other
//! machines. `engine/k3s/revisions.rs` keeps them up to date.

pub(crate) mod exchange;

use std::path::Path;

use anyhow::bail;
use serde::{Deserialize, Serialize};

use crate::config::revisions::{Revision, RevisionClaim, Revisions};
use crate::config::{Env, Flags, Loaded, ShownSetting, load};
use crate::edge::fs::state::{LEARNED_AGAIN, StateFile};
use crate::gossip::Role;
use crate::k3s::config::cluster_files::REGISTRIES;
use crate::k3s::config::config_file::digest_of;
use crate::k3s::config::permanent::Permanent;
use crate::k3s::config::{cluster_files, held, own};
use crate::k3s::{K3sRole, Paths};
use crate::ledger::{Data, Record};
use crate::types::Why;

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

/// The digests of [`COMPARED`]. They are too short to reveal a secret, and settings are masked first.
pub(crate) fn digests(shown: &[ShownSetting], registries: &str) -> String {
    let digest = |part: &str| {
        let rows = shown.iter().filter(|row| row.key.starts_with(part));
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

/// What a server knows about the live machines, for the commands.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Overview {
    pub(crate) refusal: Option<Why>,
    /// This server comes first.
    pub(crate) machines: Vec<Machine>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(crate) name: String,
    pub(crate) role: Role,
    /// `None` with an older Muster.
    pub(crate) revision: Option<RevisionClaim>,
    /// The settings in which it differs from this server.
    pub(crate) differs: Vec<String>,
}

/// The settings that this machine would have with a revision, or its objection. With its record, a warning that
/// the revision adds is an objection, too.
pub(crate) fn check(
    env: &Env,
    flags: &Flags,
    record: Option<&Record>,
    revision: &Revision,
) -> anyhow::Result<Loaded> {
    let with = |revision| load(Path::new("/"), &env.clone().with_revision(revision), flags);
    let loaded = with(revision.clone())?;
    for (name, text) in &revision.files {
        cluster_files::check(&Paths::of(&loaded.settings), name, text)?;
    }
    let Some(record) = record.filter(|record| record.is_member()) else { return Ok(loaded) };
    // With the same number, so that a warning about an unchanged value has the same text.
    let now = load(Path::new("/"), env, flags)
        .and_then(|now| with(Revision { number: revision.number, ..now.revision }));
    let known = now.map(|now| warnings(&now, record)).unwrap_or_default();
    match warnings(&loaded, record).into_iter().find(|warning| !known.contains(warning)) {
        Some(warning) => bail!(warning),
        None => Ok(loaded),
    }
}

fn warnings(loaded: &Loaded, record: &Record) -> Vec<String> {
    let paths = Paths::of(&loaded.settings);
    let mut whys: Vec<Why> = loaded.kept.iter().map(|kept| kept.why()).collect();
    if let (Some(certificate), Data::Member { role, .. }) = (&record.certificate, &record.data)
        && let Some(role) = K3sRole::of(*role)
    {
        let kept = Permanent::read(&paths.state_dir, &certificate.ca_hash);
        let mut k3s = own::with_users_keys(&loaded.settings.k3s, &paths).0;
        whys.extend(held::hold(kept.flags(), &mut k3s, role, &paths));
    }
    let whys = whys.into_iter().map(|why| format!("{}; {}", why.detail, why.next));
    whys.chain(loaded.notes.iter().cloned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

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
