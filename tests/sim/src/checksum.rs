//! One checksum over many histories. Two builds with the same checksum made the same decisions and effects in
//! every turn of every machine.

use std::hash::{DefaultHasher, Hasher};
use std::process::ExitCode;

use muster_core::decide::Report;

use crate::history::{History, Kind, Script};
use crate::run::run_all;

/// A hash of the decisions and effects of all agents in a history, turn by turn.
#[derive(Debug, Default)]
pub struct Turns(DefaultHasher);

impl Turns {
    /// Takes a turn in.
    pub fn add(&mut self, number: u8, report: &Report) {
        let Report { plan, outcomes: done } = report;
        let record = plan.commit.as_ref().map(|record| serde_json::json!(record));
        self.0.write_u8(number);
        self.0.write(format!("{:?} {:?} {record:?}", plan.phase, plan.why).as_bytes());
        self.0.write(format!("{:?} {:?} {:?} {done:?}", plan.eligible, plan.role, plan.wake).as_bytes());
    }

    /// The checksum of a finished history.
    pub fn of(mut self, history: &History) -> u64 {
        let coverage = history.coverage.json();
        let text = format!("{} {} {coverage}", history.story.join("\n"), history.verdict());
        self.0.write(text.as_bytes());
        self.0.finish()
    }
}

/// Prints the checksum of `histories` histories of each kind.
pub fn print(histories: usize, seed: u64, threads: usize) -> ExitCode {
    let kinds = [
        ("founding", Kind::Founding, false),
        ("listed", Kind::Founding, true),
        ("restoring", Kind::Restoring, false),
        ("healing", Kind::Healing, false),
        ("recovery", Kind::Recovery, false),
        ("upgrading", Kind::Upgrading, false),
    ];
    for (name, kind, listed) in kinds {
        let script = |place: usize| Script { kind, listed, tell: true, ..Script::of(seed + place as u64) };
        let totals = run_all(histories, threads, &script);
        println!("{name:<10} {histories} histories  {:016x}", totals.checksum);
    }
    ExitCode::SUCCESS
}
