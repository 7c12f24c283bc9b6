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
    // `Known::Absent` means that the directory, package, rule or key does not exist, and becomes `Before` below.
    let state = match change {
        Change::File { path, before, after } => Known::Yes(match tree.read(path) {
            Ok(current) if current == *after => After,
            Ok(current) if current == *before => Before,
            Ok(_) => Foreign,
            Err(error) => Unknown(chain(&error)),
        }),
        Change::Directory { path } => tree.exists(path).map(|()| After),
        // The change turns swap off. A kernel without `/proc/swaps` has no swap.
        Change::Swap { path, .. } => match tree.read_text("/proc/swaps") {
            Known::Absent => Known::Yes(After),
            text => text.map(|text| match swap::parse_swaps(&text) {
                Ok(swaps) if swaps.iter().any(|swap| swap.path == *path) => Before,
                Ok(_) => After,
                Err(error) => Unknown(error.to_string()),
            }),
        },
        Change::Module { name } => {
            let loaded = tree.read_text("/proc/modules").map(|text| kernel::parse_modules(&text));
            loaded.map(|loaded| if loaded.contains(name) { After } else { Before })
        }
        Change::Package { package, .. } => probe_package(tree, *package).map(|()| After),
        Change::Ufw { rule } => {
            // Each rule is in the file of its address family, or in both.
            let has_rule = |path| tree.read_text(path).map(|text| parse_ufw(&text).contains(rule));
            match (has_rule("/etc/ufw/user.rules"), has_rule("/etc/ufw/user6.rules")) {
                (Known::Yes(true), _) | (_, Known::Yes(true)) => Known::Yes(After),
                (Known::Unknown(unread), _) | (_, Known::Unknown(unread)) => Known::Unknown(unread),
                _ => Known::Absent,
            }
        }
        // If the key disappeared with its module, the change is gone, too.
        Change::Sysctl { key, before, after } => {
            sysctl_value(tree, key).map(|value| match collapse_whitespace(&value) {
                value if value == collapse_whitespace(after) => After,
                value if value == collapse_whitespace(before) => Before,
                _ => Foreign,
            })
        }
    };
    match state {
        Known::Yes(state) => state,
        Known::Absent => Before,
        Known::Unknown(unread) => Unknown(unread.to_string()),
    }
}
