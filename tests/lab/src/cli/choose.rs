//! `cargo lab choose`: the scenarios that CI plays for this clone's changes.

use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Args;

use super::Output;
use crate::run::Run;
use crate::scenarios::choice::{Chosen, choose};
use crate::scenarios::{self, durations};
use crate::view;

const RELEASES: &str = include_str!("../../../releases");

#[derive(Debug, Args)]
pub(super) struct ChooseArgs {
    /// The turn of the rotation. `tests/run --choice` gives that of the commit.
    #[arg(long)]
    turn: u64,
    /// The commit since which changes count. Without it: the last release.
    #[arg(long, env = "MUSTER_BASE", value_name = "COMMIT")]
    base: Option<String>,
    #[arg(long, value_enum, default_value = "table")]
    output: Output,
}

impl ChooseArgs {
    pub(super) fn run(&self) -> Result<ExitCode> {
        let base = match self.base.as_deref() {
            None | Some("") => last_release().context("tests/releases is empty")?,
            Some(base) => base,
        };
        let diff = Run::new("git").args(["diff", "--name-only", "--no-renames", base, "--"]).output();
        let (changed, basis): (Vec<&str>, String) = match &diff {
            Ok(diff) if diff.success() => {
                (diff.stdout.lines().collect(), format!("the changes since {base}"))
            }
            _ => {
                let everything = scenarios::every().map(|scenario| scenario.file);
                (everything.collect(), format!("every feature, because git does not know {base}"))
            }
        };
        let chosen = choose(&scenarios::list_for_ci(), &changed, self.turn);

        if self.output == Output::Json {
            chosen.iter().for_each(|one| println!("{}", one.scenario.to_json()));
        } else {
            println!("{} scenarios for turn {} and {basis}:", chosen.len(), self.turn);
            print!("{}", view::table(&Vec::from_iter(chosen.iter().map(to_row))));
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn last_release() -> Option<&'static str> {
    RELEASES.lines().last()?.split(' ').next()
}

fn to_row(Chosen { scenario, changed }: &Chosen) -> [String; 4] {
    let seconds = format!("{} s", durations::seconds(scenario));
    [scenario.name, scenario.feature(), &seconds, changed.unwrap_or("rotation")].map(str::to_owned)
}
