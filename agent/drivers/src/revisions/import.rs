//! Imports the settings in the servers' own files into the cluster's stored settings (`Revisions`), so that all
//! machines follow them. It also finds lines in this machine's files that have no effect, because the cluster's
//! settings override them.

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use muster_config::sources::revision::is_for_workers;
use muster_config::{Loaded, Overridden, SetBy};
use muster_core::config::k3s_flags::plain_key;
use muster_core::config::revisions::{Imported, MARKERS, Revisions};
use muster_core::feature::View;
use muster_core::types::{Rule, Why};
use muster_k3s::Paths;
use muster_policies::revisions::{RevisionKeeper, import};
use muster_sys::edge::{clock, fs};

/// How many ignored keys a machine reports, because its claim must stay small.
const MAX_IGNORED_KEYS: usize = 4;
/// How long a server's files may differ from the cluster's settings without a warning. They differ during every
/// instance refresh, in which a cloud replaces the machines one at a time.
const REFRESH_GRACE: Duration = Duration::from_secs(3_600);

/// The cluster's settings with this server's files imported, if an import is due: right after this server has
/// created the cluster, or when the servers agree on files that differ from the last import.
pub(super) fn build_import_if_due(
    seen: View<'_>,
    keeper: &RevisionKeeper,
    loaded: &Loaded,
) -> Option<Revisions> {
    let import_at = |at_unix| Imported { values: loaded.sources.list_importable(), at_unix };
    let Some(stored) = keeper.stored() else {
        let ca = &seen.record.certificate.as_ref()?.ca_hash;
        if !import::has_just_founded(seen) {
            return None;
        }
        // The import with which a cluster is created has the time zero.
        return Some(Revisions::of_new_cluster(ca, &seen.node.name, import_at(0)));
    };

    if !import::is_agreed(seen, &keeper.claim) {
        return None;
    }
    // `is_agreed` judges by the servers' claims, which may predate the last import. So compare the values, too.
    let last_import = stored.imported.as_ref()?;
    if last_import.values == loaded.sources.list_importable() {
        return None;
    }
    Some(stored.clone().import(import_at(clock::wall_seconds())))
}

/// The keys that a local file sets in vain, because the cluster's settings override them. Only a file written after
/// the cluster's value last changed counts, because an older file is merely out of date.
pub(super) fn list_ignored_keys(paths: &Paths, loaded: &Loaded, stored: &Revisions) -> Vec<String> {
    let mut keys = Vec::new();
    for line in &loaded.overridden {
        // `seeds` is exempt, because a new machine needs that line to find the cluster in the first place.
        let is_overridden_by_revision = matches!(line.winner, SetBy::Revision(_));
        if !is_overridden_by_revision || line.key == "seeds" || keys.contains(&line.key) {
            continue;
        }
        if last_changed_unix(stored, &line.key).is_some_and(|at_unix| is_file_newer(paths, line, at_unix)) {
            keys.push(line.key.clone());
        }
    }
    keys.truncate(MAX_IGNORED_KEYS);
    keys
}

/// The time of the last change of this key, or else of the oldest change in the history.
fn last_changed_unix(stored: &Revisions, key: &str) -> Option<i64> {
    // The history does not say which keys a change has pruned, so that counts as a change of every key.
    let affects_key = |name: &String| plain_key(name) == key || MARKERS.contains(&name.as_str());
    let mut changes = stored.history.iter().rev().filter(|change| change.undone.is_none());
    let last_change = changes.find(|change| change.names.iter().any(affects_key));
    last_change.or(stored.history.first()).map(|change| change.at_unix)
}

/// Warns of a line that the imported settings override, in a worker's file that was written after the last import.
pub(super) fn report_ignored_line(paths: &Paths, loaded: &Loaded) -> Option<Why> {
    let at_unix = loaded.sources.imported.as_ref()?.at_unix;
    let line = loaded.overridden.iter().find(|line| {
        let affects_workers = line.key != "servers" && is_for_workers(&line.key, std::iter::empty());
        line.winner == SetBy::Imported && affects_workers && is_file_newer(paths, line, at_unix)
    })?;

    let detail = format!("{} sets {}, and the cluster has another value", line.path.display(), line.key);
    let next = format!(
        "to change it for all machines, run on a server: muster config set {} VALUE. For this machine only, move the \
         line to /etc/muster/override.toml. Otherwise remove it",
        line.key
    );
    Some(Why::new(Rule::ChangeIgnored, detail, next))
}

/// Warns if a server or spare keeps running with another value of a cluster-wide key than the cluster has.
pub(super) fn report_differing_key(loaded: &Loaded, running_for: Duration) -> Option<Why> {
    if running_for < REFRESH_GRACE {
        return None;
    }
    let key = loaded.sources.find_differing_key(&loaded.revision)?;

    let detail = format!("this machine's files give {key} another value than the cluster has");
    let next = format!(
        "to choose one value for all machines, run on a server: muster config set {key} VALUE. If this machine is \
         meant to differ, set the key in /etc/muster/override.toml. During an instance refresh, wait for its end"
    );
    Some(Why::new(Rule::SettingsDiffer, detail, next))
}

fn is_file_newer(paths: &Paths, line: &Overridden, than_unix: i64) -> bool {
    let file = paths.root.join(line.path.strip_prefix("/").unwrap_or(&line.path));
    fs::known_metadata(&file)
        .assume_absent("at worst a warning is missed")
        .is_some_and(|file| file.mtime() > than_unix)
}

#[cfg(test)]
mod tests {
    use muster_core::config::revisions::Revision;

    use super::*;
    use muster_daemon::revisions::testing::{Server, revision};

    /// The warning of a machine in a cluster that has imported `healing.drain-s = 30`.
    fn warn(machine: &Server, in_force: &Revision, minutes: u64) -> Option<String> {
        let values = revision("healing.drain-s = 30", &[]).values;
        let mut checker = machine.checker();
        checker.env = checker.env.with_import(Imported { values, at_unix: 0 });

        let loaded = checker.check_usable(in_force).unwrap();
        report_differing_key(&loaded, Duration::from_secs(minutes * 60)).map(|why| why.detail.into())
    }

    #[test]
    fn a_server_that_keeps_another_value_says_so_until_its_advice_is_followed() {
        let none = Revision::default();
        for file in ["healing.drain-s = 9", ""] {
            let server = Server::with_settings(file);
            assert_eq!(warn(&server, &none, 59), None);
            assert!(warn(&server, &none, 60).unwrap().contains("healing.drain-s"));

            assert_eq!(warn(&server, &revision("healing.drain-s = 20", &[]), 60), None);
            server.write("etc/muster/override.toml", "healing.drain-s = 9");
            assert_eq!(warn(&server, &none, 60), None);
        }
    }

    #[test]
    fn a_machine_that_runs_with_the_value_of_the_cluster_says_nothing() {
        for file in ["healing.drain-s = 30", "role = 'agent'\nhealing.drain-s = 9"] {
            assert_eq!(warn(&Server::with_settings(file), &Revision::default(), 60), None, "{file}");
        }
    }
}
