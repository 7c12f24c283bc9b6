//! An operator's order to pause the whole cluster, or to resume.

use serde::{Deserialize, Serialize};

use super::ClusterId;

/// The order with the highest [`Pause::rank`] counts, everywhere.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Pause {
    /// Higher than that of every order that its server knew.
    pub number: u64,
    pub cluster: ClusterId,
    /// The server on which it was given.
    pub by: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Its length; 0 for `muster resume`.
    pub seconds: u64,
    /// Its end by that server's clock, in seconds since 1970.
    pub until_unix: i64,
    /// Whether its time is over on the machine that stores or publishes this copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub over: bool,
}

impl Pause {
    /// The number follows the clock where it can, so that the later of two orders wins even if its server had
    /// not received the other one.
    pub fn after(
        known: u64,
        now_unix: i64,
        cluster: ClusterId,
        by: &str,
        reason: &str,
        seconds: u64,
    ) -> Self {
        Self {
            number: known.saturating_add(1).max(now_unix.try_into().unwrap_or(0)),
            cluster,
            by: by.to_owned(),
            reason: reason.to_owned(),
            seconds,
            until_unix: now_unix.saturating_add_unsigned(seconds),
            over: seconds == 0,
        }
    }

    /// The same for all copies of an order. Of two orders with one number, the longer pause wins.
    pub fn rank(&self) -> (u64, u64, &str) {
        (self.number, self.seconds, &self.by)
    }

    pub fn is_resume(&self) -> bool {
        self.seconds == 0
    }
}
