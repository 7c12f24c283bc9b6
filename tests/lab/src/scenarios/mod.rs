//! The product's acceptance tests: each on hosts of its own, watched for invariants while it runs.

mod address;
mod adoption;
mod backups;
pub mod choice;
mod cluster;
mod commands;
mod context;
mod datastore;
mod discovery;
pub mod durations;
mod founding;
mod healing;
mod install;
mod itself;
pub mod life;
mod machine;
mod pods;
mod repair;
mod reports;
pub mod runner;
mod secrets;
mod settings;
pub mod share;
mod upgrades;
mod workload;

pub(crate) use backups::without_store::boot_bare;
pub(crate) use commands::invite::{join as join_by_invitation, run as run_command};
pub use context::Context;
pub(crate) use datastore::large_database;
pub(crate) use healing::heal::quick;
pub(crate) use machine::firewall::hand as install_packages;
pub(crate) use settings::at_once::count_starts;
pub(crate) use settings::revisions::invite_host;
pub(crate) use upgrades::upgrade::{
    good as upgrade_target, put as put_release, source as locate_release, sources as release_sources,
};

use std::iter::successors;

use anyhow::Result;

use crate::setup::binaries::Binaries;

/// One scenario. Each file lists its own in `SCENARIOS`; nothing else needs to know of a new one.
#[derive(Clone, Copy)]
pub struct Scenario {
    /// Its name on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub about: &'static str,
    /// The file that lists it, from the top of the repository.
    pub file: &'static str,
    /// The run that it belongs to.
    pub when: When,
    /// The scenario whose cluster it takes over, if both are run.
    after: Option<&'static str>,
    /// Why it cannot run on a real k3s.
    pub needs_stand_in: Option<&'static str>,
    /// Why it cannot run on the stand-in.
    needs_real_k3s: Option<&'static str>,
    /// The add-on of k3s whose image it needs.
    needs_add_on: Option<&'static str>,
    /// An environment variable without which it cannot run.
    needs_variable: Option<&'static str>,
    /// Whether it upgrades k3s, so that a real one needs a second release.
    upgrades: bool,
    /// The commit of the released program that it runs.
    released: Option<&'static str>,
    /// Whether it measures something that other scenarios would slow down, such as the disk.
    runs_alone: bool,
    run: fn(&mut Context) -> Result<()>,
}

/// Why scenarios that copy, replace or delete `/var/lib/rancher` need the stand-in: containerd cannot work on
/// a host's overlay.
const DATA_MOUNT: &str = "with a real k3s, /var/lib/rancher is a mount of the lab";

/// When a scenario runs, unless it is selected by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum When {
    /// By `tests/run` if it is in `QUICK`, and otherwise by `.ci/run` for some commits.
    Always,
    /// At night, and for some commits: it takes minutes, or it is a variant of one that always runs.
    Long,
    /// At night: it first builds tools or packages for minutes.
    Nightly,
}

impl Scenario {
    /// A short scenario.
    #[track_caller]
    const fn new(name: &'static str, about: &'static str, run: fn(&mut Context) -> Result<()>) -> Self {
        Self {
            name,
            about,
            file: std::panic::Location::caller().file(),
            when: When::Always,
            after: None,
            needs_stand_in: None,
            needs_real_k3s: None,
            needs_add_on: None,
            needs_variable: None,
            upgrades: false,
            released: None,
            runs_alone: false,
            run,
        }
    }

    /// The name of its folder.
    pub fn feature(&self) -> &'static str {
        feature_of(self.file).unwrap_or(self.file)
    }

    pub fn to_json(&self) -> serde_json::Value {
        serde_json::json!({ "name": self.name, "feature": self.feature(), "about": self.about })
    }

    const fn stand_in_only(self, reason: &'static str) -> Self {
        Self { needs_stand_in: Some(reason), ..self }
    }

    const fn real_only(self, reason: &'static str) -> Self {
        Self { needs_real_k3s: Some(reason), ..self }
    }

    const fn with_add_on(self, name: &'static str) -> Self {
        Self { needs_add_on: Some(name), ..self }
    }

    const fn with_variable(self, name: &'static str) -> Self {
        Self { needs_variable: Some(name), ..self }
    }

    const fn with_next_release(self) -> Self {
        Self { upgrades: true, ..self }
    }

    const fn with_released(self, commit: &'static str) -> Self {
        Self { released: Some(commit), ..self }
    }

    /// Why its released program is not available.
    pub fn lacks_released_program(&self) -> Option<String> {
        upgrades::mixed::find_released(self.released?).err().map(|error| error.to_string())
    }

    /// Why it cannot run with these programs.
    pub fn obstacle(&self, binaries: &Binaries) -> Option<String> {
        if let Some(name) = self.needs_variable.filter(|name| std::env::var_os(name).is_none()) {
            return Some(format!("it needs {name}"));
        }
        if let Some(name) = self.needs_add_on.filter(|name| binaries.real && !binaries.add_ons.contains(name))
        {
            return Some(format!("it needs the image of {name}: --images DIR"));
        }
        let lacks_release = self.upgrades && binaries.next.is_none();
        let release = || lacks_release.then(|| "it needs a second release: --next-k3s PATH".to_owned());
        let stand_in = self.needs_stand_in.map(|reason| format!("it needs the stand-in: {reason}"));
        let real = || self.needs_real_k3s.map(|reason| format!("it needs a real k3s: {reason}"));
        if binaries.real { stand_in.or_else(release) } else { real() }
    }

    /// Reuses the cluster of `other`, which saves a formation. That scenario must ask for the same cluster,
    /// and leave it intact.
    const fn after(self, other: &'static str) -> Self {
        Self { after: Some(other), ..self }
    }

    const fn alone(self) -> Self {
        Self { runs_alone: true, ..self }
    }

    const fn long(self) -> Self {
        Self { when: When::Long, ..self }
    }

    const fn nightly(self) -> Self {
        Self { when: When::Nightly, ..self }
    }
}

/// The scenario of `cargo lab bench backup`.
pub(crate) const BACKUP_BENCH: Scenario = Scenario::new(
    "backup-bench",
    "50 MB: a backup with its copies, a drill, and the loss of every machine",
    backups::snapshots::measured,
);

/// The scenario of `cargo lab bench health`.
pub(crate) const HEALTH_BENCH: Scenario = Scenario::new(
    "health-bench",
    "the status page, a scrape, and muster health --all with a dead server among three",
    reports::page::measured,
);

/// The scenario of `cargo lab bench damage`.
pub(crate) const DAMAGE_BENCH: Scenario = Scenario::new(
    "damage-bench",
    "boots without damage, with damaged files, and with a damaged etcd",
    repair::damage::measured,
);

/// The scenarios of `cargo lab bench address`, which also measures the balancer alone.
pub(crate) const ADDRESS_BENCH: [&str; 3] = ["address-moves", "address-keepalived", "heal-certificates"];

/// The scenarios of each folder, by file.
const FOLDERS: &[&[&[Scenario]]] = &[
    address::FILES,
    adoption::FILES,
    backups::FILES,
    commands::FILES,
    datastore::FILES,
    discovery::FILES,
    founding::FILES,
    healing::FILES,
    install::FILES,
    machine::FILES,
    pods::FILES,
    repair::FILES,
    reports::FILES,
    secrets::FILES,
    settings::FILES,
    upgrades::FILES,
    &[life::group::SCENARIOS, life::group::by_file::SCENARIOS],
    &[itself::SCENARIOS],
];

/// The scenarios of `tests/run`: short ones for the main promises.
const QUICK: &[&str] = &[
    "formation",
    "partition-before-founding",
    "founder-dies-after-choice",
    "wrong-token",
    "heal-with-spare",
    "backup-copies",
    "restore-living",
    "mixed-formation",
    "cloud-init-baked",
    "bad-token",
    "unit-watchdog",
];

/// The long scenarios that boot dozens of hosts, which takes too long for `.ci/run`.
const LARGEST: &[&str] = &[
    "group-steps",
    "group-agents",
    "refresh-every-key",
    "database-found-20-postgres",
    "database-found-20-mysql",
    "large-forty",
];

pub fn every() -> impl Iterator<Item = Scenario> {
    FOLDERS.iter().flat_map(|files| files.concat())
}

fn feature_of(path: &str) -> Option<&str> {
    path.strip_prefix("tests/lab/src/scenarios/")?.split(['/', '.']).next()
}

/// The scenarios among which CI chooses. They need nothing but the stand-in, and `tests/run` lacks them.
pub fn list_for_ci() -> Vec<Scenario> {
    let mut scenarios: Vec<Scenario> = every().filter(|one| one.when != When::Nightly).collect();
    scenarios.retain(|one| !QUICK.contains(&one.name) && !LARGEST.contains(&one.name));
    scenarios.retain(|one| one.needs_real_k3s.is_none() && one.needs_variable.is_none());
    scenarios
}

/// Selects scenarios by a comma-separated list. Each word is `quick`, `rest`, `all` for both, `rotating`,
/// `largest`, `long` for these two, `nightly`, `real-only`, a name, a prefix followed by `*`, or a folder
/// followed by `/`.
///
/// # Errors
/// A word matches no scenario.
pub fn select(words: &str) -> Result<Vec<Scenario>> {
    let means = |word: &str, s: &Scenario| match word {
        "all" => s.when == When::Always,
        "quick" => QUICK.contains(&s.name),
        "rest" => s.when == When::Always && !QUICK.contains(&s.name),
        "long" => s.when == When::Long,
        "largest" => LARGEST.contains(&s.name),
        "rotating" => s.when == When::Long && !LARGEST.contains(&s.name),
        "nightly" => s.when == When::Nightly,
        "real-only" => s.needs_real_k3s.is_some(),
        _ if word.ends_with('/') => word.trim_end_matches('/') == s.feature(),
        _ => s.name == word || word.strip_suffix('*').is_some_and(|start| s.name.starts_with(start)),
    };
    if let Some(word) = words.split(',').find(|word| !every().any(|s| means(word, &s))) {
        anyhow::bail!("there is no scenario `{word}`: see `cargo lab scenario list`");
    }
    Ok(every().filter(|s| words.split(',').any(|word| means(word, s))).collect())
}

/// Groups the scenarios that share a cluster, keeping their order. A group takes the position of its first
/// member.
fn by_cluster(scenarios: &[Scenario]) -> Vec<Vec<Scenario>> {
    let before = |one: &Scenario| scenarios.iter().find(|other| Some(other.name) == one.after).copied();
    let next = |one: &Scenario| scenarios.iter().find(|other| other.after == Some(one.name)).copied();
    let mut groups: Vec<Vec<Scenario>> = Vec::new();
    for scenario in scenarios {
        if groups.iter().flatten().all(|placed| placed.name != scenario.name) {
            groups.push(successors(successors(Some(*scenario), before).last(), next).collect());
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scenarios_that_share_a_cluster_run_once_each_and_in_order() {
        let all: Vec<Scenario> = every().collect();
        let groups = by_cluster(&all);
        for scenario in &all {
            assert_eq!(groups.iter().flatten().filter(|one| one.name == scenario.name).count(), 1);
        }
        for group in &groups {
            assert_eq!(group[0].after, None, "{} follows no scenario", group[0].name);
            assert!(group.windows(2).all(|pair| pair[1].after == Some(pair[0].name)));
        }
        let follower = groups.iter().find_map(|group| group.get(1)).unwrap();
        assert_eq!(by_cluster(&[*follower]).concat().len(), 1, "it runs without the other one, too");
    }

    #[test]
    fn names_are_unique_and_fit_the_name_of_a_lab() {
        let mut names: Vec<&str> = every().map(|s| s.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), every().count());
        for name in names {
            crate::paths::check_name(&format!("s1234567-{name}")).unwrap();
        }
    }

    #[test]
    fn a_word_means_one_some_or_all() {
        let runs = ["quick", "rest", "long", "nightly"].map(|word| select(word).unwrap().len());
        assert_eq!((runs[0], runs[0] + runs[1]), (QUICK.len(), select("all").unwrap().len()));
        assert_eq!(runs.iter().sum::<usize>(), every().count());
        let [largest, rotating] = ["largest", "rotating"].map(|word| select(word).unwrap().len());
        assert_eq!((largest, largest + rotating), (LARGEST.len(), runs[2]));
        assert_eq!(select("heal-rolling").unwrap().len(), 1);
        assert_eq!(select("formation").unwrap().len(), 1);
        let packages = select("package-*").unwrap();
        assert!(packages.iter().any(|s| s.when == When::Always), "names of every run");
        assert!(packages.iter().any(|s| s.when == When::Nightly), "names of every run");
        assert!(select("bad-*").unwrap().len() > 5);
        assert!(select("founding/").unwrap().iter().any(|s| s.name == "formation"));
        assert!(select("nonsense").is_err());
    }

    #[test]
    fn each_of_several_words_must_mean_a_scenario() {
        assert_eq!(select("formation,upgrade,formation").unwrap().len(), 2);
        assert!(select("formation,nonsense").is_err());
    }

    #[test]
    fn a_scenario_names_the_k3s_that_it_needs() {
        let (path, version) = (std::path::PathBuf::new, String::new());
        let stand_in = Binaries {
            muster: path(),
            k3s: path(),
            version,
            real: false,
            next: None,
            images: Vec::new(),
            add_ons: Vec::new(),
        };
        let on_stand_in = |name: &str| select(name).unwrap()[0].obstacle(&stand_in);
        assert_eq!(on_stand_in("formation"), None);
        assert!(on_stand_in("memory-leak").unwrap().contains("a real k3s"));
        assert!(on_stand_in("windows-client").unwrap().contains("MUSTER_LAB_WINDOWS"));
        assert!(QUICK.iter().all(|name| on_stand_in(name).is_none()));

        let real = Binaries { real: true, ..stand_in };
        let obstacle = |name: &str| select(name).unwrap()[0].obstacle(&real);
        assert_eq!(obstacle("formation"), None);
        assert!(obstacle("upgrade").unwrap().contains("--next-k3s"));
        assert!(obstacle("upgrade-halted").unwrap().contains("stand-in"));
    }
}
