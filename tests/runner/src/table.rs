//! The results of `--everything` as Markdown, for docs/development/tested.md.

use std::collections::{BTreeMap, BTreeSet};

use crate::results::{Outcome, Record, Results};
use crate::stages::lab::Scenario;
use crate::stages::{STAGES, When};

#[derive(Default)]
struct Row {
    scenarios: usize,
    passed: usize,
    on_real_k3s: usize,
}

pub fn render(results: &Results, scenarios: &[Scenario]) -> String {
    let mut rows: BTreeMap<&str, Row> = BTreeMap::new();
    let mut lists: BTreeMap<String, Vec<&str>> = BTreeMap::new();

    for Scenario { name, feature } in scenarios {
        // Of several stages that had it, a failure outweighs a pass, and a pass outweighs a skip.
        let records = results.records.iter().filter(|record| record.part.as_ref() == Some(name));
        let record = records.max_by_key(|record| record.outcome);
        let row = rows.entry(feature).or_default();
        row.scenarios += 1;

        if has_passed(record) {
            row.passed += 1;
            row.on_real_k3s += usize::from(has_passed(results.find("real", Some(name))));
        } else {
            lists.entry(format!("Scenarios {}", describe(record))).or_default().push(name);
        }
    }
    for stage in STAGES.iter().filter(|stage| !matches!(stage.when, When::OnlyCi | When::Named)) {
        let title = format!("Stages {}", describe(results.find(stage.name, None)));
        lists.entry(title).or_default().push(stage.name);
    }

    for record in results.records.iter().filter(|record| record.outcome == Outcome::Skipped) {
        let is_scenario = scenarios.iter().any(|scenario| scenario.name == record.name());
        if record.part.is_some() && !is_scenario {
            let title = format!("Checks of the stage `{}` {}", record.stage, describe(Some(record)));
            lists.entry(title).or_default().push(record.name());
        }
    }

    let commits: BTreeSet<&str> = results.records.iter().map(|record| record.commit.as_str()).collect();
    let commits = Vec::from_iter(commits).join(", ");
    let mut text =
        format!("Muster {}, by `tests/run --everything` at {commits}:\n\n", env!("CARGO_PKG_VERSION"));
    text += "| feature | scenarios | passed | of those, on a real k3s |\n|---|--:|--:|--:|\n";
    for (feature, row) in rows {
        text += &format!("| {feature} | {} | {} | {} |\n", row.scenarios, row.passed, row.on_real_k3s);
    }
    text += "\n| result | of |\n|---|---|\n";
    for (title, names) in lists {
        text += &format!("| {title} | `{}` |\n", names.join("`, `"));
    }
    text
}

fn has_passed(record: Option<&Record>) -> bool {
    record.is_some_and(|record| record.outcome == Outcome::Passed)
}

fn describe(record: Option<&Record>) -> String {
    let Some(record) = record else { return "not played to the end".to_owned() };
    match record.outcome {
        Outcome::Passed => "that passed".to_owned(),
        Outcome::Failed => "that **failed**".to_owned(),
        Outcome::Skipped => format!("skipped ({})", record.why),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::tests::record;

    #[test]
    fn a_scenario_has_passed_if_one_stage_passed_it_and_none_failed_it() {
        let mut results = Results::default();
        for (outcome, stage, name) in [
            (Outcome::Passed, "real", "pods"),
            (Outcome::Skipped, "lab-long", "pods"),
            (Outcome::Failed, "real", "heal"),
            (Outcome::Passed, "lab", "heal"),
        ] {
            results.add(record(outcome, stage, Some(name))).unwrap();
        }
        let scenarios =
            ["pods", "heal", "new"].map(|name| Scenario { name: name.into(), feature: "x".into() });

        let text = render(&results, &scenarios);

        for row in ["| x | 3 | 1 | 1 |", "**failed** | `heal` |", "not played to the end | `new` |"] {
            assert!(text.contains(row), "{text}");
        }
    }

    #[test]
    fn a_check_that_a_passed_stage_left_out_is_listed() {
        let mut results = Results::default();
        results.add(record(Outcome::Skipped, "deny", Some("advisories"))).unwrap();
        results.add(record(Outcome::Passed, "deny", None)).unwrap();

        let text = render(&results, &[]);

        assert!(text.contains("`deny` skipped (a\treason) | `advisories` |"), "{text}");
    }
}
