//! Measures how long the founding decision takes once enough machines are present.

use std::process::ExitCode;
use std::time::Duration;

use muster_core::types::{CaHash, Instant};
use serde_json::json;

use crate::history::Script;
use crate::run::{Totals, run_all};

/// Datagram loss per mille, and the gossip intervals within which 99 of 100 histories must decide.
const RUNS: [(u64, Option<f64>); 3] = [(0, Some(5.0)), (100, None), (300, Some(15.0))];

/// The timing of the decision in one history.
#[derive(Debug, Default)]
pub struct Decision {
    /// When an agent first saw enough live candidates for a quorum, including itself.
    pub quorate: Option<Instant>,
    /// For every founding: the time from the start of k3s until its datastore can vote.
    founding: Vec<(CaHash, Duration)>,
    /// When the first certificate was chosen, and how much of that time its founder's k3s took.
    chosen: Option<(Instant, Duration)>,
}

impl Decision {
    /// Records that k3s has begun to create a cluster.
    pub fn founding(&mut self, ca: &CaHash, takes: Duration) {
        self.founding.push((ca.clone(), takes));
    }

    /// Records that a certificate was chosen.
    pub fn choose(&mut self, now: Instant, ca: &CaHash) {
        let takes = self.founding.iter().find(|(of, _)| of == ca).map(|(_, takes)| *takes);
        self.chosen.get_or_insert((now, takes.unwrap_or_default()));
    }

    /// The time from the quorate view to the choice, without k3s's time; `None` if nothing was chosen.
    pub fn took(&self) -> Option<Duration> {
        let ((chosen, k3s), quorate) = (self.chosen?, self.quorate?);
        Some((chosen - quorate).saturating_sub(k3s))
    }
}

/// Measures the time in histories whose only fault is packet loss, and prints it next to the targets.
pub fn bench(histories: usize, seed: u64, threads: usize, as_json: bool) -> ExitCode {
    let mut rows = Vec::new();
    let mut good = true;
    if !as_json {
        println!("loss   histories   decided   intervals P50     P99   goal of P99");
    }
    for (loss, goal) in RUNS {
        let script = |place: usize| Script { calm: Some(None), loss, ..Script::of(seed + place as u64) };
        let totals = run_all(histories, threads, &script);
        good &= totals.is_clean();
        // The simulator's interval is one second, as the agent's own is by default.
        let (p50, p99) = (totals.decided(50), totals.decided(99));
        let met = goal.zip(p99).map(|(goal, p99)| p99 <= goal);
        if as_json {
            rows.push(json!({
                "loss_percent": loss / 10, "histories": totals.histories, "decided": totals.decided_ms.len(),
                "intervals_p50": p50, "intervals_p99": p99, "goal_p99": goal, "met": met,
                "violations": totals.violations.len(), "stuck": totals.stuck.len(),
            }));
        } else {
            row(loss, &totals, goal, met);
        }
    }
    if as_json {
        println!("{}", json!({ "decision": rows }));
    }
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn row(loss: u64, totals: &Totals, goal: Option<f64>, met: Option<bool>) {
    let shown = |p| totals.decided(p).map_or_else(|| "-".to_owned(), |intervals| format!("{intervals:.1}"));
    let goal = match (goal, met) {
        (Some(goal), Some(true)) => format!("{goal}: met"),
        (Some(goal), _) => format!("{goal}: MISSED"),
        (None, _) => "none".to_owned(),
    };
    println!(
        "{:>3}%   {:>9}   {:>7}   {:>13}   {:>5}   {goal}",
        loss / 10,
        totals.histories,
        totals.decided_ms.len(),
        shown(50),
        shown(99)
    );
    for (place, violation) in totals.violations.iter().take(5) {
        println!("  history {place}: {violation}");
    }
}
