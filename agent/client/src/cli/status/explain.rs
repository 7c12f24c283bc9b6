//! `muster why --explain`: explains a rule, or lists the rules that need an operator.

use std::path::Path;

use anyhow::bail;
use muster_core::types::{Rule, SECTIONS, plain, plain_with_link_targets};
use muster_sys::edge::fs;

use crate::cli::terminal::screen::fit_to_terminal;
use crate::cli::{DONE, print_json};

/// The page of the manual that documents the rules.
const PAGE: &str = "troubleshooting.md";
/// The label for the explanation of a host check (`host.NAME`) that has no entry on that page.
const HOST_CHECK_LABEL: &str = "why Muster looks at it";
/// Where packages and the archive put the manual.
const MANUALS: [&str; 2] = ["/usr/share/doc/muster", "/usr/local/share/doc/muster"];

/// Replaces page names with their local paths, if the manual is installed.
pub fn with_local_doc_paths(text: &str) -> String {
    match MANUALS.iter().find(|directory| {
        fs::known_there(&Path::new(directory).join("docs")).assume_absent("the path is only a hint").is_some()
    }) {
        Some(directory) => text.replace("docs/", &format!("{directory}/docs/")),
        None => text.to_owned(),
    }
}

/// Lists every rule that needs a person.
pub fn list_operator_rules(json: bool) -> anyhow::Result<u8> {
    let mut found = Vec::new();
    for section in SECTIONS {
        let rules = section.rules.iter().filter_map(|rule| Some((rule, rule.advice()?))).collect::<Vec<_>>();
        if !json && !rules.is_empty() {
            println!("{}\n", section.title.to_uppercase());
        }
        for (rule, advice) in rules {
            let happened = plain(rule.texts().first().copied().unwrap_or_default());
            let advice = with_local_doc_paths(&plain_with_link_targets(advice, PAGE));
            if json {
                found
                    .push(serde_json::json!({ "rule": rule.name(), "happened": happened, "advice": advice }));
            } else {
                println!("{}", fit_to_terminal(&format!("{rule}\n  {happened}\n  -> {advice}\n")));
            }
        }
    }
    if json {
        print_json(&found)?;
    }
    Ok(DONE)
}

pub fn explain(rule: &str, json: bool) -> anyhow::Result<u8> {
    // Accept the name as it is copied from the output.
    let name = rule.trim().trim_end_matches(':').to_ascii_lowercase();
    let name = name.as_str();
    let Some(sections) = sections(name) else {
        bail!("Muster has no rule \"{name}\". The nearest one is {}", nearest(name));
    };
    if json {
        let sections: serde_json::Map<_, _> = sections
            .into_iter()
            .map(|(label, text)| (label.to_lowercase().replace(' ', "_"), text.into()))
            .collect();
        print_json(&serde_json::json!({ "rule": name, "said": sections }))?;
    } else {
        println!("{name}");
        for (label, text) in sections {
            print!("{}", fit_to_terminal(&format!("  {label}: {}\n", with_local_doc_paths(&text))));
        }
    }
    Ok(DONE)
}

/// The texts about a rule, each with its label.
fn sections(name: &str) -> Option<Vec<(&'static str, String)>> {
    if let Some(rule) = Rule::named(name)
        && let Some(section) = rule.section()
    {
        let texts = rule.texts().iter().map(|text| {
            if text.is_empty() { "nothing".to_owned() } else { plain_with_link_targets(text, PAGE) }
        });
        return Some(section.columns.iter().copied().zip(texts).collect());
    }
    let row = muster_core::profile::row(name.strip_prefix("host.")?)?;
    Some(vec![(HOST_CHECK_LABEL, plain(row.reason))])
}

/// The rule name that is most similar to a misspelt one.
fn nearest(name: &str) -> &'static str {
    let score = |other: &&str| (strsim::normalized_damerau_levenshtein(other, name) * 1000.0) as u32;
    SECTIONS.iter().flat_map(|section| section.rules).map(|rule| rule.name()).max_by_key(score).unwrap_or("")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_is_explained_without_the_page() {
        let sections = sections("founder-silent").unwrap();
        let about: Vec<&str> = sections.iter().map(|(about, _)| *about).collect();
        assert_eq!(about, ["what happened", "what Muster does", "what you do"]);
        assert_eq!(sections[1].1, "waits");
        assert!(
            super::sections("etcd-full").unwrap()[2].1.contains("docs/troubleshooting.md#a-full-database")
        );
        assert!(
            super::sections("host.swap").unwrap()[0].1.contains("swap"),
            "a row without a line of its own"
        );
        assert!(super::sections("host.port.6444").unwrap().len() == 3);
        assert_eq!(super::sections("host.no-such-row").or_else(|| super::sections("founder-silence")), None);
        assert_eq!(nearest("founder-silence"), "founder-silent");
    }
}
