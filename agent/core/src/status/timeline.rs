//! The phases that a machine has passed since Muster started.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{Instant, Phase};

/// A phase that was entered.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PhaseTime {
    pub phase: Phase,
    /// When it was entered, in seconds since Muster started.
    pub at_seconds: f64,
    /// How long it lasted, in seconds; up to now for the last one.
    pub seconds: f64,
}

#[derive(Debug, Clone, Default)]
pub struct Timeline {
    started: Instant,
    entered: Vec<(Phase, Instant)>,
}

/// The most phases that are kept, so that the status of a node that flaps for weeks stays small.
const MAX_PHASES: usize = 64;

impl Timeline {
    /// `started` is when Muster started.
    pub fn new(started: Instant) -> Self {
        Self { started, entered: Vec::new() }
    }

    /// Records the phase of a tick. Returns true if it changed.
    pub fn record_phase(&mut self, now: Instant, phase: Phase) -> bool {
        if self.entered.last().is_some_and(|(last, _)| *last == phase) {
            return false;
        }
        if self.entered.len() == MAX_PHASES {
            // Drops the oldest entry but one, so that the phase in which Muster started stays visible.
            self.entered.remove(1);
        }
        self.entered.push((phase, now));
        true
    }

    pub fn time_in_phase(&self, now: Instant) -> Duration {
        self.entered.last().map_or(Duration::ZERO, |(_, at)| now - *at)
    }

    /// The recorded phases with their start times and durations, the oldest first.
    pub fn list_phases(&self, now: Instant) -> Vec<PhaseTime> {
        let ends = self.entered.iter().skip(1).map(|(_, at)| *at).chain([now]);
        let entries = self.entered.iter().zip(ends);
        entries
            .map(|((phase, at), end)| PhaseTime {
                phase: *phase,
                at_seconds: seconds(*at - self.started),
                seconds: seconds(end - *at),
            })
            .collect()
    }
}

/// Seconds, rounded to milliseconds.
pub(super) fn seconds(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1_000.0).round() / 1_000.0
}
