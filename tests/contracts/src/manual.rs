//! Checks of the manual against the code: its generated tables, and the rules that it explains.

use std::collections::BTreeSet;
use std::fmt::Write;

use muster_core::decide::admission::{Hazard, Operation, Verdict};
use muster_core::types::SECTIONS;
use muster_sys::edge::fs;
use muster_sys::manual::{assert_section, sources};

/// The sections of rules (the named reasons in `muster why`) that affect a cluster or its data. `docs/rules.md`
/// lists those of their rules that need an operator.
const ON_THE_PAGE: [&str; 5] =
    ["Creating the cluster", "Eras and two clusters", "Joining", "Healing", "Recovery and two clusters"];

#[test]
fn the_page_holds_the_generated_tables() {
    for title in ON_THE_PAGE {
        let section = SECTIONS.iter().find(|section| section.title == title).expect(title);
        let mut text = String::from("| rule | what happened | what you do |\n|---|---|---|\n");
        for rule in section.rules {
            if let (Some(happened), Some(advice)) = (rule.texts().first(), rule.advice()) {
                let _ = writeln!(text, "| `{rule}` | {happened} | {advice} |");
            }
        }
        assert_section("rules.md", title, &text);
    }
}

/// Lists the operations for a cell of the table. A group's name replaces its members if all of them are present.
fn join_names(mut remaining: Vec<Operation>) -> String {
    use muster_core::decide::admission::Operation::*;
    let groups: [(&str, &[Operation]); 6] = [
        ("restarts", &[Restart, Reboot, UpgradeK3s, UpgradeMuster]),
        ("upgrades", &[UpgradeK3s, UpgradeMuster]),
        ("renewals", &[RenewSoon, RenewNow]),
        ("new keys", &[RotateKey, LoadKey]),
        ("all leaving", &[Leave, LeaveAtOnce, LeaveUnattended]),
        ("`leave`", &[Leave, LeaveAtOnce]),
    ];

    let mut names = Vec::new();
    while let Some(&first) = remaining.first() {
        let complete_group = groups.iter().find(|(_, members)| {
            members[0] == first && members.iter().all(|member| remaining.contains(member))
        });
        if let Some((name, members)) = complete_group {
            names.push(*name);
            remaining.retain(|operation| !members.contains(operation));
        } else {
            names.push(first.describe());
            remaining.remove(0);
        }
    }
    names.join(", ")
}

#[test]
fn the_page_holds_the_admission_table() {
    let mut text = String::from("| while | these wait | these are refused |\n|---|---|---|\n");
    for &hazard in Hazard::ALL {
        let cell = |verdict| {
            let (matching, others): (Vec<Operation>, _) =
                Operation::ALL.iter().partition(|operation| operation.verdict_under(hazard) == verdict);
            if others.len() < 5 { format!("all except {}", join_names(others)) } else { join_names(matching) }
        };
        let _ =
            writeln!(text, "| {} | {} | {} |", hazard.describe(), cell(Verdict::Wait), cell(Verdict::Refuse));
    }
    assert_section("development/admission.md", "The admission table", &text);
}

#[test]
fn the_code_uses_each_rule() {
    let code: String = sources().iter().filter_map(|file| fs::read_text(file).unwrap()).collect();
    let identifiers: BTreeSet<&str> = code.split(|c: char| !c.is_alphanumeric()).collect();
    for rule in SECTIONS.iter().flat_map(|section| section.rules) {
        // The code refers to a rule `host.NAME` by the string "NAME", and to any other rule by its enum variant.
        let is_host_check =
            rule.name().strip_prefix("host.").is_some_and(|check| code.contains(&format!("\"{check}\"")));
        assert!(
            is_host_check || identifiers.contains(&*format!("{rule:?}")),
            "nothing says {rule}: take it out of the table"
        );
    }
}
