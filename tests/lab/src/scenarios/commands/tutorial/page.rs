//! The steps of a tutorial, as its Markdown has them.
//!
//! A block marked `sh` is typed. A block marked `text` shows what the block before it prints.

use anyhow::{Context as _, Result};

const MONTHS: [&str; 12] =
    ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
/// A line that stands for output which the page leaves out.
const OMISSION: &str = "...";

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Step {
    /// The last heading above the step.
    pub(super) heading: String,
    pub(super) commands: String,
    pub(super) shown_output: Option<String>,
}

impl Step {
    /// Whether the step changes nothing, so that a reader may repeat it until it prints what the page shows.
    pub(super) fn only_reads(&self) -> bool {
        let reading = ["muster status ", "kubectl get ", "curl "];
        self.commands.lines().all(|line| reading.iter().any(|command| line.starts_with(command)))
    }

    /// The first line that the page shows and the output lacks. Numbers, dates and line breaks may differ.
    pub(super) fn find_missing_line(&self, output: &str) -> Option<&str> {
        let printed = list_stable_words(output);

        self.shown_output.as_deref()?.lines().filter(|line| line.trim() != OMISSION).find(|line| {
            let shown = list_stable_words(line);
            !shown.is_empty() && !printed.windows(shown.len()).any(|words| words == shown)
        })
    }
}

/// Replaces numbers and months, except the 2 in "2 of 3".
fn list_stable_words(text: &str) -> Vec<&str> {
    let varies = |word: &str| word.bytes().any(|byte| byte.is_ascii_digit()) || MONTHS.contains(&word);
    let mut words = text.split_whitespace().peekable();

    let mut stable = Vec::new();
    while let Some(word) = words.next() {
        let is_count = words.peek() == Some(&"of") && word.len() == 1;
        stable.push(if varies(word) && !is_count { "#" } else { word });
    }
    stable
}

pub(super) fn read_steps(markdown: &str) -> Result<Vec<Step>> {
    let mut steps: Vec<Step> = Vec::new();
    let mut heading = "";
    let mut lines = markdown.lines();

    while let Some(line) = lines.next() {
        if line.starts_with('#') {
            heading = line.trim_start_matches(['#', ' ']);
        }
        let Some(language) = line.strip_prefix("```") else { continue };
        let block = lines.by_ref().take_while(|line| *line != "```").collect::<Vec<_>>().join("\n");

        if language == "sh" {
            steps.push(Step { heading: heading.to_owned(), commands: block, shown_output: None });
        } else {
            let step = steps.last_mut().filter(|step| language == "text" && step.shown_output.is_none());
            let step = step.with_context(|| format!("a block in \"{heading}\" belongs to no command"))?;
            step.shown_output = Some(block);
        }
    }
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "## Look\n\n```sh\n# A comment\nmuster status\n```\n\n\
                        ```text\n3 of 3 servers vote\n\n...\nDec 30 10:25  node1 left\n```\n";

    #[test]
    fn output_may_differ_only_in_numbers_dates_and_line_breaks() {
        let steps = read_steps(PAGE).unwrap();
        let [step] = &steps[..] else { panic!("{steps:?}") };
        assert_eq!(step.heading, "Look");

        assert_eq!(step.find_missing_line("3 of 3 servers\r\nvote\nmore\nJan 2 08:00 node4 left"), None);
        assert_eq!(step.find_missing_line("2 of 3 servers vote"), Some("3 of 3 servers vote"));
        assert_eq!(
            step.find_missing_line("3 of 3 servers vote\nDec 30 10:25  node1 joined"),
            Some("Dec 30 10:25  node1 left")
        );
    }

    #[test]
    fn a_block_that_would_not_be_played_is_refused() {
        assert!(read_steps(&format!("{PAGE}\n```\nmuster why\n```\n")).is_err());
        assert!(read_steps("```text\noutput\n```\n").is_err());
    }
}
