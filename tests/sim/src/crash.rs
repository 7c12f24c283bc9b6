//! Crashes a history after each of its effects in turn, with no randomness.

use crate::history::{Kind, Script, run};
use crate::machine::Crash;
use crate::recovery::Case;
use crate::run::{Totals, run_all};
use crate::scene::Scene;
use crate::share::Share;

/// The result of the enumeration.
#[derive(Default)]
pub struct Points {
    /// The number of base histories, which have no faults.
    pub bases: usize,
    /// The number of effects in them. Each gets two crashes: one of the machine, one of the agent alone.
    pub effects: usize,
    /// Histories run.
    pub points: usize,
    /// The totals; their indexes refer to [`Points::scripts`].
    pub totals: Totals,
    /// The scripts that were run.
    pub scripts: Vec<Script>,
}

impl Points {
    /// Plays a share of the points. The two crashes after one effect stay together.
    pub fn play(self, share: Share, threads: usize) -> Self {
        let scripts: Vec<Script> = share.select(self.scripts.chunks(2)).flatten().copied().collect();
        let totals = run_all(scripts.len(), threads, &|place| scripts[place]);
        Self { points: scripts.len(), totals, scripts, ..self }
    }
}

/// Crashes `bases` fault-free histories after each of their effects.
pub fn enumerate(kind: Kind, bases: usize, seed: u64) -> Points {
    let mut scripts = Vec::new();
    let mut effects = 0;
    for base in 0..bases as u64 {
        let calm = Script { kind, calm: Some(None), ..Script::of(seed + base) };
        let all = run(calm).effects;
        effects += all as usize;
        for at in 1..=all {
            for crash in [Crash::Power, Crash::Agent] {
                scripts.push(Script { calm: Some(Some((at, crash))), ..calm });
            }
        }
    }
    Points { bases, effects, scripts, ..Points::default() }
}

/// Crashes the healer, or the machine being healed, at every point of one history per scene, for at most
/// `most` scenes.
pub fn enumerate_healing(most: usize, seed: u64) -> Points {
    let scenes = Scene::ENUMERATED.iter().take(most).map(|scene| (Some(*scene), None));
    of_all(Kind::Healing, scenes, seed)
}

/// Crashes at every point of one history per recovery case, for at most `most` cases.
pub fn enumerate_recovery(most: usize, seed: u64) -> Points {
    let cases = Case::ENUMERATED[..most.min(Case::ENUMERATED.len())].iter().map(|case| (None, Some(*case)));
    of_all(Kind::Recovery, cases, seed)
}

fn of_all(
    kind: Kind,
    what: impl ExactSizeIterator<Item = (Option<Scene>, Option<Case>)>,
    seed: u64,
) -> Points {
    let mut scripts = Vec::new();
    let (bases, mut effects) = (what.len(), 0);
    for (at, (scene, case)) in what.enumerate() {
        let base = Script { kind, scene, case, calm: Some(None), ..Script::of(seed + at as u64) };
        let all = run(base).effects;
        effects += all as usize;
        for at in 1..=all {
            for crash in [Crash::Power, Crash::Agent] {
                scripts.push(Script { calm: Some(Some((at, crash))), ..base });
            }
        }
    }
    Points { bases, effects, scripts, ..Points::default() }
}
