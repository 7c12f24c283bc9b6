//! Corrects drift on the host while k3s runs: swap, k3s's sysctls, and the packet rules for pods' host ports.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::feature::{Declaration, Feature, Guard, LogEntry, Retry, Situation, Step, View, Work};
use muster_core::ledger::Data;
use muster_core::types::Rule;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostUpkeep {
    /// The names of the host checks that no longer pass, and that Muster may be able to correct.
    pub failing_checks: BTreeSet<&'static str>,
    /// Whether a running pod has lost the packet rules of its host ports.
    pub lacks_host_ports: bool,
}

impl Feature for HostUpkeep {
    const NAME: &str = "host_upkeep";
    type Step = CorrectHost;
    type Claim = ();

    fn plan(seen: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<CorrectHost> {
        if !checks_for_drift(seen) {
            return Work::default();
        }
        let mut steps = Vec::new();
        if !seen.own.failing_checks.is_empty() {
            steps.push(CorrectHost::Settings);
        }
        let is_k3s_run_by_muster = seen.record.pending_adoption_step().is_none();
        if seen.own.lacks_host_ports && is_k3s_run_by_muster {
            steps.push(CorrectHost::HostPorts);
        }
        Work::of(steps)
    }
}

/// A machine without k3s data needs no check for drift, because its host is prepared when k3s starts.
pub fn checks_for_drift(seen: View<'_, HostUpkeep>) -> bool {
    seen.record.data != Data::None
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CorrectHost {
    Settings,
    HostPorts,
}

impl Step for CorrectHost {
    fn declare(&self) -> Declaration {
        let detail =
            "restore the iptables rules of the pods' host ports, which a firewall's reload has flushed";
        Declaration {
            admission: None,
            // No precondition, because pods need their network even if Muster cannot write its own state file.
            guard: Guard::None,
            log: (*self == Self::HostPorts).then(|| LogEntry::new("pods", "restore-host-ports", detail)),
            failure: if *self == Self::HostPorts { Rule::RemedyFailed } else { Rule::HostPreparationFailed },
            retry: Retry::After(Duration::from_secs(20)),
            writes: &[],
        }
    }
}
