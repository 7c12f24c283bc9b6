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
    let is_installed = |directory: &&str| {
        fs::known_there(&Path::new(directory).join("docs")).assume_absent("the path is only a hint").is_some()
    };
    match MANUALS.into_iter().find(is_installed) {
        Some(directory) => text.replace("docs/", &format!("{directory}/docs/")),
        None => text.to_owned(),
    }
}

pub fn list_operator_rules(json: bool) -> anyhow::Result<u8> {
    let mut json_rules = Vec::new();
    for section in SECTIONS {
        let rules = section.rules.iter().filter_map(|rule| Some((rule, rule.advice()?))).collect::<Vec<_>>();
        if !json && !rules.is_empty() {
            println!("{}\n", section.title.to_uppercase());
        }
        for (rule, advice) in rules {
            let happened = plain(rule.texts().first().copied().unwrap_or_default());
            let advice = with_local_doc_paths(&plain_with_link_targets(advice, PAGE));
            if json {
                json_rules
                    .push(serde_json::json!({ "rule": rule.name(), "happened": happened, "advice": advice }));
            } else {
                println!("{}", fit_to_terminal(&format!("{rule}\n  {happened}\n  -> {advice}\n")));
            }
        }
    }
    if json {
        print_json(&json_rules)?;
    }
    Ok(DONE)
}

pub fn explain(rule: &str, json: bool) -> anyhow::Result<u8> {
    // Accept the name as it is copied from the output.
    let name = rule.trim().trim_end_matches(':').to_ascii_lowercase();
    let name = name.as_str();
    let Some(texts) = labelled_texts(name) else {
        bail!("Muster has no rule \"{name}\". The nearest one is {}", nearest(name));
    };
    if json {
        let texts: serde_json::Map<_, _> = texts
            .into_iter()
            .map(|(label, text)| (label.to_lowercase().replace(' ', "_"), text.into()))
            .collect();
        print_json(&serde_json::json!({ "rule": name, "said": texts }))?;
    } else {
        println!("{name}");
        for (label, text) in texts {
            print!("{}", fit_to_terminal(&format!("  {label}: {}\n", with_local_doc_paths(&text))));
        }
    }
    Ok(DONE)
}

fn labelled_texts(name: &str) -> Option<Vec<(&'static str, String)>> {
    if let Some(rule) = Rule::named(name)
        && let Some(section) = rule.section()
    {
        let texts = rule.texts().iter().map(|text| {
            if text.is_empty() { "nothing".to_owned() } else { plain_with_link_targets(text, PAGE) }
        });
        return Some(section.columns.iter().copied().zip(texts).collect());
    }

    let host_check = name.strip_prefix("host.").and_then(muster_core::profile::row)?;
    Some(vec![(HOST_CHECK_LABEL, plain(host_check.reason))])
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
        let sections = labelled_texts("founder-silent").unwrap();
        let about: Vec<&str> = sections.iter().map(|(about, _)| *about).collect();
        assert_eq!(about, ["what happened", "what Muster does", "what you do"]);
        assert_eq!(sections[1].1, "waits");
        assert!(
            labelled_texts("etcd-full").unwrap()[2].1.contains("docs/troubleshooting.md#a-full-database")
        );
        assert!(
            labelled_texts("host.swap").unwrap()[0].1.contains("swap"),
            "a row without a line of its own"
        );
        assert!(labelled_texts("host.port.6444").unwrap().len() == 3);
        assert_eq!(labelled_texts("host.no-such-row").or_else(|| labelled_texts("founder-silence")), None);
        assert_eq!(nearest("founder-silence"), "founder-silent");
    }
}
