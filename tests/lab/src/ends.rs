//! The lab's own record of the machines that it has ended, as a person or as their cloud. Only these may lose their
//! Nodes. Nothing that Muster reports counts.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use crate::host::Host;
use crate::paths;

/// With these, a command ends the machine on which it runs.
const ENDS_OWN: [&str; 4] = ["leave", "uninstall", "reset", "fold"];
/// With these, it ends the machines that it names.
const ENDS_NAMED: [&str; 2] = ["remove", "--destroyed"];

fn file_of(host: &Host) -> PathBuf {
    paths::run_dir(&host.lab).join("ends")
}

fn append(host: &Host, machine: &str) -> Result<()> {
    let mut file = fs::OpenOptions::new().create(true).append(true).open(file_of(host))?;
    file.write_all(format!("{machine}\n").as_bytes()).context("record a machine's end")
}

/// Records an end that no command shows, such as a cloud's.
///
/// # Errors
/// The record cannot be written.
pub fn declare(host: &Host) -> Result<()> {
    append(host, &host.address())
}

/// Records the ends that a command on this host orders.
pub(crate) fn note_command(host: &Host, command: &[&str]) -> Result<()> {
    list_ended(&host.address(), &command.join(" ")).into_iter().try_for_each(|machine| append(host, machine))
}

/// The names and addresses of the machines that a line ends, among its other words.
fn list_ended<'a>(own: &'a str, line: &'a str) -> Vec<&'a str> {
    if line.contains("enable --now muster-leave.service") {
        return vec![own];
    }
    let words = line.split([' ', ',', ';', '\'']).skip_while(|word| !word.ends_with("muster"));
    let words: Vec<&str> = words.collect();

    if words.iter().any(|word| ENDS_OWN.contains(word)) && !words.contains(&"--cancel") {
        return vec![own];
    }
    words
        .into_iter()
        .skip_while(|word| !ENDS_NAMED.contains(word))
        .take_while(|word| *word != "--survivor")
        .collect()
}

/// How often the machine with this Node was ended.
pub fn count(host: &Host, node: &str) -> usize {
    let record = fs::read_to_string(file_of(host)).unwrap_or_default();
    record.lines().filter(|machine| *machine == node || *machine == host.address()).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_ends_its_own_machine_or_those_that_it_names() {
        for (line, expected) in [
            ("sh -c muster --output json leave --wait", &["a"][..]),
            ("muster fold --into b", &["a"]),
            ("muster remove b --yes", &["b"]),
            ("muster recover --destroyed b,c --survivor a", &["b", "c"]),
            ("muster leave --cancel", &[]),
            ("muster reboot b", &[]),
            ("apt-get remove b", &[]),
        ] {
            let mut ended = list_ended("a", line);
            ended.retain(|word| ["a", "b", "c"].contains(word));
            assert_eq!(ended, expected, "{line}");
        }
    }
}
