//! The newest `muster pause` or `muster resume`, as the status shows it. A pause keeps replacements, planned
//! restarts and reboots from beginning. Each server times the pause by its own clock.

use serde::{Deserialize, Serialize};

use super::Status;
use crate::types::{Rule, Why, format_duration, listed};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusPause {
    pub in_force: bool,
    pub number: u64,
    /// The server on which the command ran.
    pub by: String,
    pub reason: String,
    /// The time that is left by this machine's clock.
    pub left_seconds: u64,
    /// The other live servers on which the pause has not expired.
    pub kept_by: Vec<String>,
    /// The live servers on which the pause has expired.
    pub over_on: Vec<String>,
    /// The live servers that have not received the order yet.
    pub unaware: Vec<String>,
}

impl StatusPause {
    /// The remaining duration, as text that follows the word "paused". From two minutes on, it is rounded up.
    pub fn describe_remaining(&self) -> String {
        match self.left_seconds {
            // The pause has expired here, but it stays in force until it has on the other servers.
            0 => format!("until its time is over on {}, too", format_name_list(&self.kept_by)),
            left @ 1..120 => format!("for another {}", format_duration(left)),
            left => format!("for another {}", format_duration(left.div_ceil(60) * 60)),
        }
    }

    /// Says on which server the pause was ordered, and why.
    pub fn origin(&self) -> String {
        let colon = if self.reason.is_empty() { "" } else { ": " };
        format!("muster pause ran on {}{colon}{}", self.by, self.reason)
    }

    /// The warning to show while the pause is in force.
    pub fn reasons(&self) -> impl Iterator<Item = Why> {
        let next = format!(
            "no replacement, planned restart or reboot begins {}. To end the pause, on a server: muster resume",
            self.describe_remaining()
        );
        self.in_force.then(|| Why::new(Rule::Paused, self.origin(), next)).into_iter()
    }
}

pub fn format_name_list(machines: &[String]) -> String {
    listed(&machines.iter().map(String::as_str).collect::<Vec<_>>())
}

impl Status {
    pub fn paused(&self) -> Option<&StatusPause> {
        self.pause.as_ref().filter(|pause| pause.in_force)
    }
}
