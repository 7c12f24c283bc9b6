//! Reads from the host how far a change got, so that Muster can continue after a crash.

use crate::host::facts::firewall::parse_ufw;
use crate::host::facts::sysctl::{key_path, plain};
use crate::host::facts::{kernel, swap};
use crate::host::probe::package_there;
use crate::host::{Change, Tree};
use crate::types::{Known, chain};

/// How far a change got.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ChangeState {
    Before,
    After,
    Foreign,
    Unknown(String),
}

pub(super) fn change_state(tree: &Tree, change: &Change) -> ChangeState {
    match change {
        Change::File { path, before, after } => match tree.read(path) {
            Ok(now) if now == *after => ChangeState::After,
            Ok(now) if now == *before => ChangeState::Before,
            Ok(_) => ChangeState::Foreign,
            Err(error) => ChangeState::Unknown(chain(&error)),
        },
        Change::Directory { path } => {
            from_known(tree.there(path), |()| ChangeState::After, ChangeState::Before)
        }
        Change::Swap { path, .. } => from_known(
            tree.text("/proc/swaps"),
            |text| match swap::parse_swaps(&text) {
                Ok(swaps) if swaps.iter().any(|swap| swap.path == *path) => ChangeState::Before,
                Ok(_) => ChangeState::After,
                Err(cause) => ChangeState::Unknown(cause),
            },
            ChangeState::After,
        ),
        Change::Module { name } => from_known(
            tree.text("/proc/modules"),
            |text| {
                if kernel::parse_modules(&text).contains(name) {
                    ChangeState::After
                } else {
                    ChangeState::Before
                }
            },
            ChangeState::Before,
        ),
        Change::Package { package, .. } => {
            from_known(package_there(tree, *package), |()| ChangeState::After, ChangeState::Before)
        }
        Change::Ufw { rule } => {
            // Each rule is in the file of its address family, or in both.
            let v4 = tree.text("/etc/ufw/user.rules").map(|text| parse_ufw(&text).contains(rule));
            let v6 = tree.text("/etc/ufw/user6.rules").map(|text| parse_ufw(&text).contains(rule));
            match (v4, v6) {
                (Known::Yes(true), _) | (_, Known::Yes(true)) => ChangeState::After,
                (Known::Unknown(unread), _) | (_, Known::Unknown(unread)) => {
                    ChangeState::Unknown(unread.to_string())
                }
                _ => ChangeState::Before,
            }
        }
        Change::Sysctl { key, before, after } => from_known(
            tree.text(&format!("/proc/sys/{}", key_path(key))),
            |value| match plain(&value) {
                value if value == plain(after) => ChangeState::After,
                value if value == plain(before) => ChangeState::Before,
                _ => ChangeState::Foreign,
            },
            // The key disappeared with its module, so the change is gone, too.
            ChangeState::Before,
        ),
    }
}

fn from_known<T>(known: Known<T>, yes: impl FnOnce(T) -> ChangeState, absent: ChangeState) -> ChangeState {
    match known {
        Known::Yes(value) => yes(value),
        Known::Absent => absent,
        Known::Unknown(unread) => ChangeState::Unknown(unread.to_string()),
    }
}
