//! Which scenarios CI plays: those that a change can break, and then others in rotation.
//!
//! A scenario's rank depends only on its name and the turn, so a new one does not shift the others.

use std::collections::BTreeMap;

use super::{Scenario, durations};

/// How many scenarios fit next to each other on two cores.
const AT_ONCE: u64 = 6;
/// Ten minutes, as the sum of the scenarios' seconds.
const BUDGET: u64 = 600 * AT_ONCE;
/// The rest is kept for the rotation, because the kernel's changes can break any scenario.
const BUDGET_OF_CHANGES: u64 = BUDGET * 3 / 4;
/// Each scenario is at the front of the rotation once in so many turns.
const PERIOD: u64 = 14;

const PRODUCT: [&str; 3] = ["agent/", "cloud-init/", "images/"];
/// Pages whose commands the folder `commands` types.
const TYPED_PAGES: [&str; 4] = ["README.md", "docs/create.md", "docs/tutorial.md", "docs/uninstall.md"];

/// Each folder of scenarios, with the beginnings of the names of the product's files and folders that it tests.
const COVERED: &[(&str, &[&str])] = &[
    ("address", &["address", "balance"]),
    ("adoption", &["adopt", "take_over", "watched"]),
    ("backups", &["backup", "restore", "store", "loss", "snapshot"]),
    ("commands", &["cli", "order", "receipt"]),
    ("datastore", &["database", "etcd"]),
    ("discovery", &["discover", "gossip", "peers"]),
    ("founding", &["founding", "join", "gate", "ledger"]),
    ("healing", &["heal.", "heal/", "hand_over", "recover", "drill", "leave", "voters", "parked", "loss"]),
    ("install", &["cloud-init", "image", "user_data"]),
    ("life", &["group", "cloud/", "new_settings"]),
    ("machine", &["host", "firewall", "memory", "provider_id", "service", "leftovers", "footprint"]),
    ("pods", &["pod", "add_ons", "local_volumes", "stranded_pods", "drain", "workloads"]),
    ("repair", &["damage", "unreadable", "late_disk", "state_files"]),
    ("reports", &["report", "status", "health", "vitals"]),
    ("secrets", &["token", "secrets", "passwords", "identity"]),
    ("settings", &["revisions", "config", "settings"]),
    ("upgrades", &["upgrade", "k3s_upgrade", "muster_upgrade", "reboot", "restart", "formats", "pruning"]),
];

pub struct Chosen<'a> {
    pub scenario: Scenario,
    /// The path that it was chosen for. `None` in the rotation.
    pub changed: Option<&'a str>,
}

pub fn choose<'a>(candidates: &[Scenario], changed: &[&'a str], turn: u64) -> Vec<Chosen<'a>> {
    let mut rotation = candidates.to_vec();
    rotation.sort_by_cached_key(|scenario| rank(scenario.name, turn));
    let affected = list_affected(&rotation, changed);
    let others = rotation.into_iter().map(|scenario| Chosen { scenario, changed: None });

    let mut chosen: Vec<Chosen> = Vec::new();
    let mut spent = 0;
    for next in affected.into_iter().chain(others) {
        let budget = if next.changed.is_some() { BUDGET_OF_CHANGES } else { BUDGET };
        let is_new = chosen.iter().all(|one| one.scenario.name != next.scenario.name);
        if is_new && spent + cost(&next.scenario) <= budget {
            spent += cost(&next.scenario);
            chosen.push(next);
        }
    }
    chosen
}

/// Features take turns, so that each gets a scenario before any gets a second one. Within a feature, the
/// scenarios of changed files come first.
fn list_affected<'a>(rotation: &[Scenario], changed: &[&'a str]) -> Vec<Chosen<'a>> {
    let mut edited = Vec::new();
    let mut covering = Vec::new();
    for &scenario in rotation {
        if changed.contains(&scenario.file) {
            edited.push(Chosen { scenario, changed: Some(scenario.file) });
        } else if let Some(path) = changed.iter().find(|path| covers(scenario.feature(), path)) {
            covering.push(Chosen { scenario, changed: Some(path) });
        }
    }

    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut rounds: BTreeMap<usize, Vec<Chosen>> = BTreeMap::new();
    for one in edited.into_iter().chain(covering) {
        let count = counts.entry(one.scenario.feature()).or_default();
        rounds.entry(*count).or_default().push(one);
        *count += 1;
    }
    rounds.into_values().flatten().collect()
}

fn covers(feature: &str, path: &str) -> bool {
    if let Some(its_feature) = super::feature_of(path) {
        return its_feature == feature;
    }
    if TYPED_PAGES.contains(&path) {
        return feature == "commands";
    }
    if !PRODUCT.iter().any(|folder| path.starts_with(folder)) || path.starts_with("agent/testdata/") {
        return false;
    }

    let Some((_, names)) = COVERED.iter().find(|(folder, _)| *folder == feature) else { return false };
    names.iter().any(|name| path.starts_with(name) || path.contains(&format!("/{name}")))
}

/// The turns until it is due, and a lot among those that are due together.
fn rank(name: &str, turn: u64) -> (u64, u64) {
    let hash = |text: &str| u128::from_le_bytes(md5::compute(text).0) as u64;
    let turns_left = (hash(name) % PERIOD + PERIOD - turn % PERIOD) % PERIOD;
    (turns_left, hash(&format!("{turn} {name}")))
}

fn cost(scenario: &Scenario) -> u64 {
    let seconds = durations::seconds(scenario);
    if scenario.runs_alone { seconds * AT_ONCE } else { seconds }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::scenarios::{every, list_for_ci};

    /// Twenty scenarios in each of ten features.
    fn samples() -> Vec<Scenario> {
        let sample = |number: usize| Scenario {
            file: format!("tests/lab/src/scenarios/{}/s{number}.rs", COVERED[number % 10].0).leak(),
            ..Scenario::new(format!("s{number}").leak(), "", |_| Ok(()))
        };
        (0..200).map(sample).collect()
    }

    fn names(chosen: &[Chosen]) -> BTreeSet<&'static str> {
        chosen.iter().map(|one| one.scenario.name).collect()
    }

    #[test]
    fn a_change_brings_the_scenarios_of_its_feature_and_a_page_brings_none() {
        let chosen = choose(&samples(), &["agent/drivers/src/address/mod.rs", "docs/backups.md"], 1);

        let for_change = chosen.iter().filter(|one| one.changed.is_some());
        assert_eq!(Vec::from_iter(for_change.map(|one| one.scenario.feature())), ["address"; 20]);
        assert!(chosen.len() > 20, "the rotation fills the time");
    }

    #[test]
    fn each_feature_begins_with_its_edited_scenario() {
        let samples = samples();
        let edited = &samples[50..60];

        let chosen = choose(&samples, &Vec::from_iter(edited.iter().map(|one| one.file)), 1);

        assert_eq!(names(&chosen[..10]), edited.iter().map(|one| one.name).collect());
    }

    #[test]
    fn the_budget_holds_when_everything_has_changed() {
        let changed = Vec::from_iter(every().map(|scenario| scenario.file));
        for turn in 0..PERIOD {
            let spent: u64 =
                choose(&list_for_ci(), &changed, turn).iter().map(|one| cost(&one.scenario)).sum();
            assert!((BUDGET_OF_CHANGES..=BUDGET).contains(&spent), "{spent}");
        }
    }

    #[test]
    fn the_rotation_reaches_every_scenario_and_a_new_one_displaces_at_most_one() {
        let samples = samples();
        let mut reached = BTreeSet::new();

        for turn in 100..100 + PERIOD {
            let played = names(&choose(&samples, &[], turn));
            assert!(names(&choose(&samples[1..], &[], turn)).difference(&played).count() <= 1);
            reached.extend(played);
        }
        assert_eq!(reached.len(), samples.len());
    }

    #[test]
    fn every_folder_says_what_it_covers() {
        let features: BTreeSet<&str> = every().map(|scenario| scenario.feature()).collect();

        assert_eq!(features, COVERED.iter().map(|(folder, _)| *folder).chain(["itself"]).collect());
    }
}
