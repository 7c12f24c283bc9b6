//! Describes the settings. The command-line help, the manual pages and the tables of `docs/settings.md`
//! are generated from the table of keys.

use std::fmt::Write;

use muster_core::types::plain;

use super::{Key, Value};

impl Key {
    /// The key's description without Markdown.
    pub fn plain_description(self) -> String {
        plain(self.text())
    }

    /// The first sentence of the description, for the short help.
    pub fn first_sentence(self) -> String {
        let plain = self.plain_description();
        let end = plain.find(". ").unwrap_or(plain.len());
        plain[..end].trim_end_matches('.').to_owned()
    }

    /// The default, in Markdown. A key's `unset` text, which describes the default in words, takes precedence.
    fn describe_default(self) -> String {
        if !self.unset().is_empty() {
            return self.unset().to_owned();
        }
        match self.default() {
            None => "none".to_owned(),
            Some(Value::List(items)) => {
                let items: Vec<String> = items.iter().map(|item| format!("\"{item}\"")).collect();
                format!("`[{}]`", items.join(", "))
            }
            Some(value) => format!("`{}`", value.json()),
        }
    }
}

/// Puts the texts of the keys into the help of the flags that set them.
pub fn with_key_help(command: clap::Command) -> clap::Command {
    command.mut_args(|arg| {
        let flag = arg.get_long().map(|long| format!("--{long}"));
        match Key::ALL.iter().find(|key| Some(key.flag()) == flag) {
            Some(key) => arg.help(key.first_sentence()).long_help(key.plain_description()),
            None => arg,
        }
    })
}

/// Every key with its default and text, for a person who reads help or a manual page.
pub fn describe_all_keys() -> String {
    let mut text =
        String::from("Example:\n  muster config show\n\nEvery setting of muster.toml, with its default:\n");
    for key in Key::ALL {
        let default = plain(&key.describe_default());
        let _ = write!(text, "\n  {} ({default})\n      {}\n", key.name(), key.plain_description());
    }
    text
}

/// The key that an operator meant by an unknown flag. Most keys have no flag, but people guess `--key-name`.
pub fn key_of_flag(flag: &str) -> Option<&'static str> {
    Key::ALL.iter().find(|key| key.flag() == flag).map(|key| key.name())
}

#[cfg(test)]
mod tests {
    use muster_sys::manual;

    use super::*;

    /// The sections in the order of the page; the first is that of keys without one.
    const SECTIONS: [&str; 10] =
        ["", "k3s", "host", "api", "balancer", "labels", "healing", "backup", "timing", "discovery"];

    fn section(key: Key) -> &'static str {
        if key == Key::Pools {
            "labels"
        } else {
            key.name().split_once('.').map_or("", |(section, _)| section)
        }
    }

    fn table(section: &str) -> String {
        let mut text = String::from("| key | default | what |\n|---|---|---|\n");
        for key in Key::ALL.iter().filter(|key| self::section(**key) == section) {
            let _ = writeln!(text, "| `{}` | {} | {} |", key.name(), key.describe_default(), key.text());
        }
        text
    }

    #[test]
    fn the_page_holds_the_generated_tables() {
        assert!(Key::ALL.iter().all(|key| SECTIONS.contains(&section(*key))));
        for section in SECTIONS {
            let name = format!("keys {section}");
            manual::assert_section("settings.md", name.trim_end(), &table(section));
        }
    }

    #[test]
    fn every_text_is_whole_sentences_and_reads_without_markdown() {
        for key in Key::ALL {
            let (text, plain) = (key.text(), key.plain_description());
            assert!(text.ends_with('.') && text.starts_with(char::is_uppercase), "{}: {text}", key.name());
            assert!(!plain.contains(['`', '|']) && !plain.contains("]("), "{plain}");
            assert!(
                (10..=160).contains(&key.first_sentence().len()),
                "{}: {}",
                key.name(),
                key.first_sentence()
            );
        }
    }
}
