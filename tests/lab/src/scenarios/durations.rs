//! How long each scenario takes on the stand-in. The longest begin first, and CI's choice fits its time.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::sync::LazyLock;

use anyhow::{Context as _, Result};

use super::{Scenario, When};
use crate::setup::binaries::workspace;

const TABLE: &str = include_str!("../../durations.txt");
const HEADING: &str =
    "# Seconds on the stand-in. To update them: cargo lab scenario NAMES --keep-durations\n";
/// Assumed for scenarios that the table lacks: somewhat more than the average of their kind.
const SHORT_SECONDS: u64 = 70;
const LONG_SECONDS: u64 = 180;

fn parse(table: &str) -> BTreeMap<&str, u64> {
    let rows = table.lines().filter_map(|line| line.split_once(' '));
    rows.filter_map(|(name, seconds)| Some((name, seconds.parse().ok()?))).collect()
}

/// Sorts groups of scenarios that run one after the other.
pub(super) fn sort_longest_first(groups: &mut [Vec<Scenario>]) {
    sort_by_table(groups, TABLE);
}

fn sort_by_table(groups: &mut [Vec<Scenario>], table: &str) {
    let table = parse(table);
    groups.sort_by_key(|group| Reverse(group.iter().map(|one| look_up(&table, one)).sum::<u64>()));
}

pub fn seconds(scenario: &Scenario) -> u64 {
    static PARSED: LazyLock<BTreeMap<&str, u64>> = LazyLock::new(|| parse(TABLE));
    look_up(&PARSED, scenario)
}

fn look_up(table: &BTreeMap<&str, u64>, scenario: &Scenario) -> u64 {
    let assumed = if scenario.when == When::Always { SHORT_SECONDS } else { LONG_SECONDS };
    table.get(scenario.name).copied().unwrap_or(assumed)
}

/// Writes these scenarios' seconds into the table of the clone, rounded up to ten.
///
/// # Errors
/// The table cannot be read or written.
pub fn keep<'a>(measured: impl Iterator<Item = (&'a str, f64)>) -> Result<()> {
    let file = workspace().join("tests/lab/durations.txt");
    let old = fs::read_to_string(&file).with_context(|| format!("read {}", file.display()))?;
    let mut table = parse(&old);
    for (name, seconds) in measured {
        table.insert(name, (seconds.ceil() as u64).next_multiple_of(10));
    }
    table.retain(|name, _| super::every().any(|scenario| scenario.name == *name));

    let rows: String = table.iter().map(|(name, seconds)| format!("{name} {seconds}\n")).collect();
    fs::write(&file, format!("{HEADING}{rows}")).with_context(|| format!("write {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_group_begins_first_and_an_unknown_long_scenario_counts_as_long() {
        let scenario = |name| Scenario::new(name, "", |_| Ok(()));
        let mut groups = [
            vec![scenario("brief")],
            vec![scenario("single")],
            vec![scenario("leads"), scenario("follows")],
            vec![scenario("unknown").long()],
        ];

        sort_by_table(&mut groups, &format!("{HEADING}brief 10\nfollows 40\nleads 40\nsingle 60\n"));

        assert_eq!(groups.map(|group| group[0].name), ["unknown", "leads", "single", "brief"]);
    }
}
