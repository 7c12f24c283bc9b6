//! Output of a running agent: status, decision log, Events, metrics, the status page, the console and the monitor.

pub mod console;
pub(super) mod decisions;
pub mod events;
pub mod metrics;
mod monitor;
pub(super) mod nodes;
pub(super) mod out_of_memory;
pub(super) mod page;
mod publisher;
pub(super) mod reporter;
pub mod status_endpoint;
pub(super) mod stuck_pods;
pub(super) mod vitals;

/// The unit as this version installs it.
pub(crate) const UNIT: (&str, &str) =
    ("/etc/systemd/system/muster.service", include_str!("../../../../../images/systemd/muster.service"));
