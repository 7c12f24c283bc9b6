//! The command line and the variables, and the stages that they ask for.

use anyhow::{Context, Result, bail, ensure};

use crate::stages::{STAGES, Stage, When};

pub const HELP: &str = "\
Runs the tests, from a clean clone to one line: `N passed, N failed, N skipped`. It counts the stages
and, for the lab, its scenarios one by one. Each stage's whole output is in target/test-logs.
The exit code is 0 when nothing failed, 1 when something did, 2 when it could not begin.

  tests/run                      about 15 minutes on two cores; the lab needs root
  tests/run --ci                 with the stages marked `ci`. This is .ci/run
  tests/run --only test,docs     these stages alone
  tests/run --skip lab           all but these
  tests/run --list               the stages
  tests/run --choice             the scenarios that --ci adds, and why
  tests/run --share 2/3          the second third of the scenarios and of the fresh histories
  tests/run --everything         every stage and scenario. It continues where it was interrupted
      --again NAMES              first forget the results of these stages, features or scenarios
  tests/run --table              the results of --everything so far, for tested.md

  MUSTER_BASE=COMMIT             choose by the changes since this commit, not since the last release
  MUSTER_TURN=7                  play this turn of the rotation, not that of the commit's day
  MUSTER_NIGHTLY=1               with the nightly stages; --only names them without it
  MUSTER_LAB_K3S=PATH            with the stage `real`; MUSTER_LAB_NEXT_K3S=PATH adds upgrades to it
";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Play,
    Help,
    List,
    Choice,
    Table,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Extent {
    Quick,
    Ci,
    Nightly,
    Everything,
}

/// One of several parts of the work, written `2/3`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    pub number: u64,
    pub count: u64,
}

impl Share {
    pub const WHOLE: Self = Self { number: 1, count: 1 };

    /// Successive turns take successive shares, and turn 1 takes the first.
    pub fn of_turn(turn: u64, count: u64) -> Self {
        Self { number: (turn % count + count - 1) % count + 1, count }
    }

    fn parse(text: &str) -> Option<Self> {
        let (number, count) = text.split_once('/')?;
        let share = Self { number: number.parse().ok()?, count: count.parse().ok()? };
        (1..=share.count).contains(&share.number).then_some(share)
    }
}

impl std::fmt::Display for Share {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.number, self.count)
    }
}

#[derive(Debug)]
pub struct Options {
    pub action: Action,
    pub extent: Extent,
    pub only: Vec<String>,
    skip: Vec<String>,
    pub again: Vec<String>,
    pub share: Share,
}

impl Options {
    pub fn parse(mut words: impl Iterator<Item = String>, is_night: bool) -> Result<Self> {
        let mut options = Self {
            action: Action::Play,
            extent: if is_night { Extent::Nightly } else { Extent::Quick },
            only: Vec::new(),
            skip: Vec::new(),
            again: Vec::new(),
            share: Share::WHOLE,
        };

        while let Some(word) = words.next() {
            match word.as_str() {
                "--only" => options.only.extend(split_names(&word, words.next())?),
                "--skip" => options.skip.extend(split_names(&word, words.next())?),
                "--again" => options.again.extend(split_names(&word, words.next())?),
                "--share" => {
                    let text = words.next().context("--share needs a share, such as 2/3")?;
                    let advice = format!("there is no share {text}: write it as 2/3");
                    options.share = Share::parse(&text).context(advice)?;
                }
                "--ci" => options.extent = options.extent.max(Extent::Ci),
                "--everything" => options.extent = Extent::Everything,
                "--list" => options.action = Action::List,
                "--choice" => options.action = Action::Choice,
                "--table" => options.action = Action::Table,
                "-h" | "--help" => options.action = Action::Help,
                _ => bail!("unknown argument {word}: see tests/run --help"),
            }
        }

        let names: Vec<&str> = STAGES.iter().map(|stage| stage.name).collect();
        for name in options.only.iter().chain(&options.skip) {
            ensure!(names.contains(&name.as_str()), "there is no stage {name}: {}", names.join(" "));
        }
        if options.extent == Extent::Everything {
            ensure!(options.share == Share::WHOLE, "--everything takes no --share");
        } else {
            ensure!(options.again.is_empty(), "--again needs --everything");
        }
        Ok(options)
    }

    pub fn stages(&self) -> Vec<&'static Stage> {
        STAGES.iter().filter(|stage| self.wants(stage)).collect()
    }

    fn wants(&self, stage: &Stage) -> bool {
        if self.skip.iter().any(|name| name == stage.name) {
            return false;
        }
        if !self.only.is_empty() {
            return self.only.iter().any(|name| name == stage.name);
        }
        match stage.when {
            When::Always => true,
            When::Ci => self.extent >= Extent::Ci,
            When::OnlyCi => self.extent == Extent::Ci,
            When::Nightly => self.extent >= Extent::Nightly,
            When::Named => false,
        }
    }
}

fn split_names(flag: &str, list: Option<String>) -> Result<Vec<String>> {
    let list = list.unwrap_or_default();
    let names: Vec<String> = list.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect();
    ensure!(!names.is_empty(), "{flag} needs a name: see tests/run --list");
    Ok(names)
}

/// An empty variable counts as unset, because a workflow cannot unset one.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Whether generated files are rewritten instead of compared. It is insta's variable, so that one switch covers all.
pub fn is_updating() -> bool {
    variable("INSTA_UPDATE").is_some_and(|mode| mode == "always")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stages_of(line: &str, is_night: bool) -> Result<String> {
        let options = Options::parse(line.split_whitespace().map(str::to_owned), is_night)?;
        Ok(Vec::from_iter(options.stages().iter().map(|stage| stage.name)).join(" "))
    }

    #[test]
    fn the_flags_choose_stages_in_the_order_of_the_table() {
        for (line, expected) in [
            ("", "packages format clippy test docs deny build lab real"),
            (
                "--ci",
                "packages format clippy test docs deny manual modules build model sim lab lab-rotating real",
            ),
            ("--only fuzz,docs --only format --skip docs", "format fuzz"),
        ] {
            assert_eq!(stages_of(line, false).unwrap(), expected);
        }
    }

    #[test]
    fn the_night_plays_everything_and_no_share_of_it() {
        let night = stages_of("", true).unwrap();

        assert_eq!(night, stages_of("--everything", false).unwrap());
        assert!(night.contains("lab-long") && !night.contains("lab-rotating"), "{night}");
    }

    #[test]
    fn a_mistake_is_refused() {
        for line in ["--only", "--only ,", "--skip labs", "--share 0/3", "--share 4/3", "--again lab", "lab"]
        {
            assert!(stages_of(line, false).is_err(), "{line}");
        }
    }

    #[test]
    fn turns_take_the_shares_in_order() {
        assert_eq!([0, 1, 7, 10, 11].map(|turn| Share::of_turn(turn, 10).number), [10, 1, 7, 10, 1]);
    }
}
