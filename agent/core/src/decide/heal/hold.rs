//! The request for a drill (a deliberate outage, as a test): what it switches off here, and for how long.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{Instant, Known};

/// Maximum time that k3s stays off. Kubernetes moves pods away from a silent Node after five minutes.
const MAX_K3S_OUTAGE: Duration = Duration::from_secs(150);
/// Maximum time that a server does not take the floating address.
const MAX_ADDRESS_OUTAGE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DrillTarget {
    /// k3s, while the other servers keep the quorum.
    K3s,
    /// k3s, although that costs the quorum.
    Quorum,
    /// The floating address: another server should hold it.
    Address,
}

impl DrillTarget {
    /// The longest duration: at most half of the grace period after which a silent server is replaced.
    pub fn max_duration(self, grace: Duration) -> Duration {
        match self {
            DrillTarget::K3s | DrillTarget::Quorum => MAX_K3S_OUTAGE.min(grace / 2),
            DrillTarget::Address => MAX_ADDRESS_OUTAGE,
        }
    }
}

/// The request that `muster drill` leaves for the agent. It applies to this boot only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillRequest {
    pub off: DrillTarget,
    /// End time, in milliseconds since boot.
    pub until_ms: u64,
}

impl DrillRequest {
    pub fn begin(off: DrillTarget, now: Instant, duration: Duration) -> Self {
        Self { off, until_ms: (now + duration).since_origin().as_millis() as u64 }
    }

    /// Returns `None` for a drill that is over, unreadable or implausibly long, so that k3s runs.
    pub fn read(text: &Known<String>, now: Instant, grace: Duration) -> Option<Self> {
        let drill: Self = serde_json::from_str(text.yes()?).ok()?;
        let left = drill.time_left(now);
        (!left.is_zero() && left <= drill.off.max_duration(grace)).then_some(drill)
    }

    pub fn time_left(&self, now: Instant) -> Duration {
        Instant::from_millis(self.until_ms) - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Instant {
        Instant::from_secs(seconds)
    }

    const fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_drill_ends_by_itself_and_what_cannot_be_read_is_none() {
        let text = |hold: &DrillRequest| Known::Yes(serde_json::to_string(hold).unwrap());
        let hold = DrillRequest::begin(DrillTarget::K3s, at(1_000), seconds(60));
        let read = |text: &Known<String>, now| DrillRequest::read(text, at(now), seconds(300));
        assert_eq!(read(&text(&hold), 1_000), Some(hold));
        assert_eq!(read(&text(&hold), 1_059), Some(hold));
        assert_eq!(read(&text(&hold), 1_060), None, "it is over");
        assert_eq!(read(&text(&hold), 10), None, "of another boot");
        let bad = ["", "{}", "null", r#"{"off":"k3s"}"#, r#"{"off":"etcd","until_ms":1060000}"#];
        for text in bad {
            assert_eq!(read(&Known::Yes(text.to_owned()), 1_000), None, "{text}");
        }
        assert_eq!(read(&Known::Absent, 1_000), None);
        assert_eq!(read(&Known::unknown("the drill", "unread"), 1_000), None);
    }

    #[test]
    fn a_drill_is_over_well_before_the_server_would_be_replaced() {
        for (off, grace, longest) in [
            (DrillTarget::K3s, 300, 150),
            (DrillTarget::Quorum, 60, 30),
            (DrillTarget::K3s, 86_400, 150),
            (DrillTarget::Address, 5, 60),
        ] {
            assert_eq!(off.max_duration(seconds(grace)), seconds(longest));
            let long = DrillRequest::begin(off, at(0), seconds(longest + 1));
            let text = Known::Yes(serde_json::to_string(&long).unwrap());
            assert_eq!(DrillRequest::read(&text, at(0), seconds(grace)), None, "{off:?} {grace}");
        }
    }
}
