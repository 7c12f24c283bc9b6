//! The trial of a new Muster binary during an upgrade. The installed binary runs the new one as a child process,
//! and judges from its status whether it is healthy.

use std::time::Duration;

use muster_core::types::Instant;

/// How long the new binary must serve without a break.
const SOAK_PERIOD: Duration = Duration::from_secs(20);
const DEADLINE: Duration = Duration::from_secs(180);

/// The facts from a binary's status. The default stands for a missing status.
#[derive(Debug, Clone, Copy, Default)]
pub struct TrialStatus<'a> {
    pub serves: bool,
    /// Whether it knows the cluster, and is on its way into it.
    pub is_joining: bool,
    pub hears_peers: bool,
    /// When it was written, in seconds since 1970.
    pub written_unix: Option<i64>,
    /// The name of the first problem or wait that the status reports.
    pub rule: Option<&'a str>,
}

#[derive(Debug)]
pub struct MusterTrial {
    began_at: Instant,
    /// Whether the installed binary heard any peer.
    had_peers: bool,
    /// Whether the installed binary had not joined yet. A join may outlast the trial, so joining is then enough.
    was_joining: bool,
    soak: Option<Soak>,
}

/// The period in which the new binary has been healthy without a break.
#[derive(Debug, Clone, Copy)]
struct Soak {
    since: Instant,
    /// The timestamp of the first healthy status.
    first_written_unix: Option<i64>,
}

impl MusterTrial {
    pub fn new(now: Instant, installed: TrialStatus<'_>) -> Self {
        Self {
            began_at: now,
            had_peers: installed.hears_peers,
            was_joining: installed.is_joining,
            soak: None,
        }
    }

    /// Records a status, and returns the verdict, with the cause of a failure. `None` while the trial lasts.
    pub fn observe(&mut self, now: Instant, status: TrialStatus<'_>) -> Option<Result<(), String>> {
        let works = status.serves || (status.is_joining && self.was_joining);
        let has_lost_peers = self.had_peers && !status.hears_peers;
        if works && !has_lost_peers {
            let soak = *self.soak.get_or_insert(Soak { since: now, first_written_unix: status.written_unix });
            // The timestamp must have changed, because a binary that hangs leaves its last status behind.
            if now - soak.since >= SOAK_PERIOD && status.written_unix != soak.first_written_unix {
                return Some(Ok(()));
            }
        } else {
            self.soak = None;
        }

        if now - self.began_at < DEADLINE {
            return None;
        }
        let limit = DEADLINE.as_secs();
        let rule = status.rule.unwrap_or("nothing");
        Some(Err(format!(
            "it was not ready and connected to its peers within {limit} s, and reported {rule}"
        )))
    }
}

#[cfg(test)]
mod tests;
