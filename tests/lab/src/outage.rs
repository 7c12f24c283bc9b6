//! Outages of the cloud's API and of the store, for each host separately.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::Duration;

use muster_core::types::lock;

use crate::bucket::{Answer, HANG_UP, answer, error};

/// How long a late or lost request is held.
const HOLD_TIME: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outage {
    Throttled,
    /// A request takes effect, perhaps after its sender has given up.
    Late,
    Denied,
    /// The cloud misses instances that exist. The store carries a request out, and reports an error.
    Inconsistent,
    Unreachable,
}

impl Outage {
    pub const ALL: [Self; 5] =
        [Self::Throttled, Self::Late, Self::Denied, Self::Inconsistent, Self::Unreachable];

    /// Holds a request, and returns the answer that replaces the service's. The arguments are the service's
    /// codes for its errors.
    pub(crate) fn intercept(self, throttled: &str, denied: &str) -> Option<Answer> {
        if matches!(self, Self::Late | Self::Unreachable) {
            sleep(HOLD_TIME);
        }
        match self {
            Self::Throttled => Some(error(503, throttled)),
            Self::Denied => Some(error(403, denied)),
            Self::Unreachable => Some(answer(HANG_UP, "")),
            Self::Late | Self::Inconsistent => None,
        }
    }
}

/// The present outages of one service.
#[derive(Debug, Clone, Default)]
pub struct Outages(Arc<Mutex<Vec<Option<Outage>>>>);

impl Outages {
    /// The pattern repeats over the hosts' numbers, so it also covers hosts that do not exist yet.
    pub fn set(&self, pattern: Vec<Option<Outage>>) {
        *lock(&self.0) = pattern;
    }

    pub fn of_host(&self, index: u8) -> Option<Outage> {
        let pattern = lock(&self.0);
        *pattern.get(usize::from(index) % pattern.len().max(1))?
    }

    pub(crate) fn of_caller(&self, caller: IpAddr) -> Option<Outage> {
        let IpAddr::V4(address) = caller else { return None };
        self.of_host(address.octets()[3])
    }
}
