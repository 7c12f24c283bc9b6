//! Corrects swap and the sysctls that a running k3s needs, after somebody has changed them.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::feature::{Declaration, Feature, Guard, Retry, Situation, Step, View, Work};
use muster_core::ledger::Data;
use muster_core::types::Rule;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostUpkeep {
    /// The rows of the host's profile that are not as k3s needs them, and may be correctable.
    pub changed: BTreeSet<&'static str>,
}

impl Feature for HostUpkeep {
    const NAME: &str = "host_upkeep";
    type Step = CorrectHost;

    fn plan(seen: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<CorrectHost> {
        Work::of((is_watched(seen) && !seen.own.changed.is_empty()).then_some(CorrectHost))
    }
}

/// Without data there is nothing to lose, and the start of k3s prepares the host.
pub fn is_watched(seen: View<'_, HostUpkeep>) -> bool {
    seen.record.data != Data::None
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorrectHost;

impl Step for CorrectHost {
    fn declare(&self) -> Declaration {
        Declaration {
            admission: None,
            // Pods need their network even if the ledger cannot be written.
            guard: Guard::None,
            log: None,
            failure: Rule::HostPreparationFailed,
            retry: Retry::After(Duration::from_secs(20)),
            writes: &[],
        }
    }
}
