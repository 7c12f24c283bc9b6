//! Watches the configuration files while Muster runs, and warns when they no longer match the settings that it
//! started with.

use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_core::types::{Instant, Rule, Why};

use super::keys::Key;
use super::load::{Loaded, load_with};
use super::show::ShownSetting;
use super::sources::Env;
use super::sources::fingerprint::SourceStamps;
use super::sources::flags::Flags;
use super::sources::k3s_files::K3sFiles;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Settings that are fixed for a cluster's life, because k3s or the other machines would not accept a change.
const FIXED: [Key; 6] = [
    Key::Cluster,
    Key::K3sClusterCidr,
    Key::K3sServiceCidr,
    Key::K3sClusterDns,
    Key::K3sClusterDomain,
    Key::K3sDataDir,
];

/// Polls the files from which the running Muster has read its settings.
pub struct ConfigWatcher {
    k3s: &'static dyn K3sFiles,
    root: PathBuf,
    env: Env,
    flags: Flags,
    started_with: Vec<ShownSetting>,
    warnings: Vec<Why>,
    fingerprint: SourceStamps,
    checked_at: Option<Instant>,
    change_warning: Option<Why>,
    /// Whether the settings could not be loaded at the last check.
    is_invalid: bool,
    /// Whether Muster started with the cluster's values for settings that are fixed for life, and not with the files'.
    uses_cluster_values: bool,
}

impl ConfigWatcher {
    /// `loaded` has the settings with which Muster is starting.
    pub fn of(k3s: &'static dyn K3sFiles, root: &Path, env: Env, flags: &Flags, loaded: &Loaded) -> Self {
        Self {
            k3s,
            root: root.to_owned(),
            // Keep the revision as it was at the start, so that only local edits are reported.
            env: env.with_revision(loaded.revision.clone()),
            flags: flags.clone(),
            started_with: loaded.shown.clone(),
            warnings: loaded.list_warnings(),
            fingerprint: loaded.fingerprint.clone(),
            checked_at: None,
            change_warning: None,
            is_invalid: false,
            uses_cluster_values: loaded.permanent_warning.is_some(),
        }
    }

    /// The current warnings about the settings. The files are checked every few seconds.
    pub fn poll_warnings(&mut self, now: Instant) -> Vec<Why> {
        if self.checked_at.is_none_or(|checked_at| now - checked_at >= CHECK_INTERVAL) {
            self.checked_at = Some(now);
            self.reload_if_needed();
        }
        self.change_warning.iter().chain(&self.warnings).cloned().collect()
    }

    /// Whether Muster must restart to load its settings. Only for a machine that is in no cluster: it restarts if
    /// its former cluster's values still override the files, or if it is `parked` and the files have a valid change.
    pub fn is_outdated(&self, parked: bool) -> bool {
        let has_valid_change = self.change_warning.is_some() && !self.is_invalid;
        self.uses_cluster_values || (parked && has_valid_change)
    }

    fn reload_if_needed(&mut self) {
        // Reload if a file has changed. Also reload after an error, because a read error may be temporary.
        if self.fingerprint.is_unchanged() && !self.is_invalid {
            return;
        }
        let loaded = load_with(self.k3s, &self.root, &self.env, &self.flags);
        self.is_invalid = loaded.is_err();
        match loaded {
            Ok(reloaded) => {
                self.warnings = reloaded.list_warnings();
                self.change_warning = describe_change(&self.started_with, &reloaded.shown);
                self.fingerprint = reloaded.fingerprint;
            }
            Err(errors) => {
                self.change_warning = Some(Why::new(
                    Rule::ConfigurationChanged,
                    format!("the settings have an error now: {errors}"),
                    "fix it before the next start of Muster. It still uses the settings with which it started",
                ));
                self.fingerprint = errors.fingerprint;
            }
        }
    }
}

/// The warning for a Muster that runs with the settings `before`, while the files now say `now`.
fn describe_change(before: &[ShownSetting], now: &[ShownSetting]) -> Option<Why> {
    let names = before
        .iter()
        .zip(now)
        .filter(|(before, now)| before.value != now.value)
        .map(|(before, _)| before.key.as_str().to_owned());
    let is_fixed = |name: &String| FIXED.iter().any(|key| key.name() == *name);
    let (fixed, changeable): (Vec<_>, Vec<_>) = names.partition(is_fixed);
    if fixed.is_empty() && changeable.is_empty() {
        return None;
    }

    let detail =
        format!("changed since Muster started: {}", [&fixed[..], &changeable[..]].concat().join(", "));
    let next = if fixed.is_empty() {
        "run systemctl restart muster. k3s keeps running".to_owned()
    } else {
        format!(
            "put {} back: that cannot be changed in an existing cluster. Only a new cluster can have another value",
            fixed.join(", ")
        )
    };
    Some(Why::new(Rule::ConfigurationChanged, detail, next))
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::fs;

    use super::*;
    use crate::{NoK3sFiles, load};

    #[test]
    fn what_was_put_right_is_said_no_longer() {
        use std::os::unix::fs::PermissionsExt;
        let root = tempfile::tempdir().unwrap();
        let settings = root.path().join("etc/muster/muster.toml");
        for path in [&settings, &root.path().join("var/lib/muster/ledger.json")] {
            fs::create_directory(path.parent().unwrap(), 0o755).unwrap();
            fs::write_atomic(path, b"", 0o600).unwrap();
        }
        let mode = |mode| std::fs::set_permissions(&settings, std::fs::Permissions::from_mode(mode)).unwrap();
        mode(0o666);
        let env = Env::of(&[("MUSTER_TOKEN", "a-token-for-tests-only-0123456789")]);
        let loaded = load(root.path(), &env, &Flags::default()).unwrap_or_else(|errors| panic!("{errors}"));
        let mut watch = ConfigWatcher::of(&NoK3sFiles, root.path(), env, &Flags::default(), &loaded);
        assert_eq!(watch.poll_warnings(Instant::ZERO + CHECK_INTERVAL)[0].rule, "configuration-unprotected");
        mode(0o644);
        assert_eq!(watch.poll_warnings(Instant::ZERO + 2 * CHECK_INTERVAL), Vec::new());
    }

    /// A watcher of valid settings, and a function that replaces them.
    fn watched() -> (ConfigWatcher, impl Fn(&str)) {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().to_owned();
        let write = move |text: &str| {
            let path = root.path().join("etc/muster/muster.toml");
            fs::create_directory(path.parent().unwrap(), 0o755).unwrap();
            fs::write_atomic(&path, text.as_bytes(), 0o644).unwrap();
        };
        let env = Env::of(&[("MUSTER_TOKEN", "a-token-for-tests-only-0123456789")]);
        write("founding = \"never\"\nseeds = [\"10.0.0.1\"]\n");
        let loaded = load(&directory, &env, &Flags::default()).unwrap_or_else(|errors| panic!("{errors}"));
        let watch = ConfigWatcher::of(&NoK3sFiles, &directory, env, &Flags::default(), &loaded);
        (watch, write)
    }

    #[test]
    fn an_error_that_ends_without_a_change_of_a_file_is_forgotten() {
        let (mut watch, _files) = watched();
        watch.change_warning = Some(Why::new(Rule::ConfigurationChanged, "Input/output error", ""));
        watch.is_invalid = true;
        assert_eq!(watch.poll_warnings(Instant::ZERO + CHECK_INTERVAL), []);
    }

    /// A machine that is parked by wrong settings, and is in no cluster, restarts when they are corrected.
    #[test]
    fn only_a_parked_agent_starts_anew_for_changed_settings() {
        let (mut watch, write) = watched();
        let mut now = Instant::ZERO;
        for (text, anew) in [
            ("founding = \"never\"\nseeds = [\"10.0.0.1\"]\n", false),
            ("founding = \"never\"\nseeds = [\"10.0.0.2\"]\n", true),
            ("seeds = 1 2\n", false),
            ("founding = \"never\"\nseeds = [\"10.0.0.1\"]\n", false),
        ] {
            write(text);
            now += CHECK_INTERVAL;
            watch.poll_warnings(now);
            assert_eq!((watch.is_outdated(true), watch.is_outdated(false)), (anew, false), "{text}");
        }
    }

    #[test]
    fn a_change_is_named_with_what_it_needs_and_one_that_is_taken_back_is_forgotten() {
        let (mut watch, write) = watched();
        let mut now = Instant::ZERO;
        let mut warnings_for = |text: Option<&str>| {
            text.into_iter().for_each(&write);
            now += CHECK_INTERVAL;
            watch
                .poll_warnings(now)
                .iter()
                .map(|why| format!("{}: {}; {}", why.rule, why.detail, why.next))
                .collect::<Vec<_>>()
        };
        assert_eq!(warnings_for(None), Vec::<String>::new());
        for (text, words) in [
            (
                "founding = \"never\"\nseeds = [\"10.0.0.2\"]\n",
                ["since Muster started: seeds;", "systemctl restart muster"],
            ),
            (
                "cluster = \"b\"\nservers = 5\nseeds = [\"10.0.0.1\"]\n",
                ["cluster, servers, founders, founding;", "put cluster back"],
            ),
            ("servers = \"b\"\n", ["have an error now", "still uses"]),
        ] {
            let warnings_for = warnings_for(Some(text));
            let holds = |words: &&str| warnings_for[0].contains(*words);
            assert!(warnings_for.len() == 1 && words.iter().all(holds), "{warnings_for:?}");
        }
        assert_eq!(
            warnings_for(Some("founding = \"never\"\nseeds = [\"10.0.0.1\"]\n")),
            Vec::<String>::new()
        );
    }
}
