//! An operator's order to pause Muster's replacements, planned restarts and reboots in the whole cluster, or to
//! resume them. Machines pass copies of the order on by gossip.

use serde::{Deserialize, Serialize};

use super::ClusterId;

/// One `muster pause` or `muster resume`. Every machine obeys the order with the highest [`Pause::rank`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Pause {
    /// A sequence number, higher than that of every order that the issuing server knew.
    pub number: u64,
    pub cluster: ClusterId,
    /// The server on which the command ran.
    pub by: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The duration of the pause; 0 for `muster resume`.
    pub seconds: u64,
    /// When the pause ends by the issuing server's clock, in seconds since 1970.
    pub until_unix: i64,
    /// Whether the pause has expired on the machine that stores or publishes this copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub over: bool,
}

impl Pause {
    /// Creates an order that supersedes the one numbered `latest_number`. The new number is at least the current Unix
    /// time, so that the later of two orders wins even if its server had not received the earlier one.
    pub fn after(
        latest_number: u64,
        now_unix: i64,
        cluster: ClusterId,
        by: &str,
        reason: &str,
        seconds: u64,
    ) -> Self {
        Self {
            number: latest_number.saturating_add(1).max(now_unix.try_into().unwrap_or(0)),
            cluster,
            by: by.to_owned(),
            reason: reason.to_owned(),
            seconds,
            until_unix: now_unix.saturating_add_unsigned(seconds),
            over: seconds == 0,
        }
    }

    /// The order's priority, equal for all its copies. Of two orders with the same number, the longer pause wins.
    pub fn rank(&self) -> (u64, u64, &str) {
        (self.number, self.seconds, &self.by)
    }

    pub fn is_resume(&self) -> bool {
        self.seconds == 0
    }
}
