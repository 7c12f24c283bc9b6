//! Troubles that look a little like a machine's death, and must take none of its pods out of a Service.

use std::time::Duration;

use anyhow::Result;

use crate::faults::{self, Fault, Kind};
use crate::host::Host;
use crate::lab::Lab;

/// Several times what fast failover needs to act.
const LENGTH: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FalseAlarm {
    BusyProcessors,
    Loss,
    OneWayLink,
    FrozenProcesses,
    StoppedServices,
}

impl FalseAlarm {
    pub const ALL: [Self; 5] =
        [Self::BusyProcessors, Self::Loss, Self::OneWayLink, Self::FrozenProcesses, Self::StoppedServices];

    /// Troubles a server for a while. `other` is another server.
    ///
    /// # Errors
    /// The trouble cannot be begun or ended.
    pub fn play(self, lab: &Lab, victim: &Host, other: &Host) -> Result<()> {
        let disturb = |faults: &[Fault]| {
            lab.set_faults(faults)?;
            std::thread::sleep(LENGTH);
            lab.heal()
        };
        let seconds = LENGTH.as_secs();
        match self {
            Self::BusyProcessors => {
                // Programs that the lab starts have SIGTERM blocked.
                let loops = format!(
                    "for _ in $(seq 16); do timeout -s KILL {seconds} sh -c 'while :; do :; done' & done; wait"
                );
                victim.shell(&loops).map(drop)
            }
            Self::Loss => disturb(&faults::among(&lab.numbers(), Kind::Loss(30))),
            Self::OneWayLink => disturb(&[Fault { from: victim.index, to: other.index, kind: Kind::Cut }]),
            Self::FrozenProcesses => {
                victim.freeze()?;
                std::thread::sleep(Duration::from_secs(8));
                victim.thaw()
            }
            Self::StoppedServices => {
                victim.shell("systemctl stop muster k3s")?;
                std::thread::sleep(LENGTH);
                victim.shell("systemctl start --no-block k3s muster").map(drop)
            }
        }
    }
}

/// How many lines of the decision logs are about marked pods.
pub fn count_marks(lab: &Lab) -> usize {
    let logs = lab.hosts.iter().filter_map(|host| host.read("/var/lib/muster/decisions.jsonl"));
    logs.map(|log| String::from_utf8_lossy(&log).matches("mark-pods").count()).sum()
}
