//! Reads from the host whether a change, such as a sysctl, is in effect, so that Muster can continue after a crash.

use muster_core::types::{Known, chain};

use crate::facts::firewall::parse_ufw;
use crate::facts::sysctl::collapse_whitespace;
use crate::facts::{kernel, swap};
use crate::probe::{probe_package, sysctl_value};
use crate::{Change, Tree};

/// Whether the host has the state from before a change, or from after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ChangeState {
    Before,
    After,
    /// Neither: somebody else has changed it.
    Foreign,
    Unknown(String),
}

pub(super) fn change_state(tree: &Tree, change: &Change) -> ChangeState {
    use ChangeState::{After, Before, Foreign, Unknown};
    match change {
        Change::File { path, before, after } => match tree.read(path) {
            Ok(current) if current == *after => After,
            Ok(current) if current == *before => Before,
            Ok(_) => Foreign,
            Err(error) => Unknown(chain(&error)),
        },
        Change::Directory { path } => state_of_addition(tree.exists(path)),
        // The change turns swap off.
        Change::Swap { path, .. } => match tree.read_text("/proc/swaps") {
            Known::Yes(text) => match swap::parse_swaps(&text) {
                Ok(swaps) if swaps.iter().any(|swap| swap.path == *path) => Before,
                Ok(_) => After,
                Err(error) => Unknown(error.to_string()),
            },
            // A kernel without `/proc/swaps` has no swap.
            Known::Absent => After,
            Known::Unknown(unread) => Unknown(unread.to_string()),
        },
        Change::Module { name } => match tree.read_text("/proc/modules") {
            Known::Yes(text) if kernel::parse_modules(&text).contains(name) => After,
            Known::Yes(_) | Known::Absent => Before,
            Known::Unknown(unread) => Unknown(unread.to_string()),
        },
        Change::Package { package, .. } => state_of_addition(probe_package(tree, *package)),
        Change::Ufw { rule } => {
            // Each rule is in the file of its address family, or in both.
            let has_rule = |path| tree.read_text(path).map(|text| parse_ufw(&text).contains(rule));
            match (has_rule("/etc/ufw/user.rules"), has_rule("/etc/ufw/user6.rules")) {
                (Known::Yes(true), _) | (_, Known::Yes(true)) => After,
                (Known::Unknown(unread), _) | (_, Known::Unknown(unread)) => Unknown(unread.to_string()),
                _ => Before,
            }
        }
        Change::Sysctl { key, before, after } => match sysctl_value(tree, key) {
            Known::Yes(value) if collapse_whitespace(&value) == collapse_whitespace(after) => After,
            Known::Yes(value) if collapse_whitespace(&value) == collapse_whitespace(before) => Before,
            Known::Yes(_) => Foreign,
            // If the key disappeared with its module, the change is gone, too.
            Known::Absent => Before,
            Known::Unknown(unread) => Unknown(unread.to_string()),
        },
    }
}

/// The state of a change that adds something to the host.
fn state_of_addition(exists: Known<()>) -> ChangeState {
    match exists {
        Known::Yes(()) => ChangeState::After,
        Known::Absent => ChangeState::Before,
        Known::Unknown(unread) => ChangeState::Unknown(unread.to_string()),
    }
}
