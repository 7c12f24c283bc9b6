//! A ticket has all that a command needs to keep following its order in a new process. With `--ssh`, the machine
//! hands it to the workstation once the order is given, and gets it back after a reboot or a lost connection. It is
//! stored nowhere, and may contain secrets, so it has no `Debug`.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_core::config::revisions::Revisions;
use muster_core::decide::heal::LeaveRequest;
use muster_core::order::OrderKind;
use muster_core::status::StatusPeer;
use muster_core::types::{KeyState, MusterRelease, Pause, Upgrade};
use serde::{Deserialize, Serialize};

use crate::cli::context::Invocation;
use crate::cli::ssh::protocol::send_ticket;

static IS_WANTED: AtomicBool = AtomicBool::new(false);

/// The machine may return with a newer Muster, so a new field needs a default.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ticket {
    Reboot(Vec<OrderedReboot>),
    Remove(Box<OrderedRemoval>),
    Leave(LeaveRequest),
    UpgradeK3s(Upgrade),
    UpgradeMuster(MusterRelease),
    Revision { change: Box<Revisions>, files: BTreeSet<String>, no_wait: bool },
    RotateKey { from: KeyState },
    RotateToken { old: String, new: String, passwords: bool, wait: bool },
    Pause(Pause),
    TakeOver { order: u64 },
    Recover { after: u64 },
    Destroyed(Vec<String>),
    Fold { into: String, discarded: Option<u64> },
    Annul { era: u64 },
    Founding { kind: OrderKind, era: u64 },
    Join,
    Health { ready: bool, until_unix: i64 },
}

#[derive(Clone, Serialize, Deserialize)]
pub struct OrderedReboot {
    pub name: String,
    /// The machine's boot ID when the order was given.
    pub boot_id: Option<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct OrderedRemoval {
    pub request: LeaveRequest,
    pub target: StatusPeer,
    pub node_uid: String,
}

/// A ticket as the workstation keeps it.
#[derive(Serialize, Deserialize)]
pub struct Issued<T> {
    /// The name of the machine that has issued it, if Muster ran there.
    pub machine: Option<String>,
    pub ticket: T,
}

impl Ticket {
    /// From now on, tickets go to the workstation at the other end of standard output.
    pub fn enable() {
        IS_WANTED.store(true, Ordering::Relaxed);
    }

    pub fn is_enabled() -> bool {
        IS_WANTED.load(Ordering::Relaxed)
    }

    /// Call this only after the order is given, because the ticket's holder will wait for it.
    pub fn hand_out(&self, ctx: &Invocation) {
        if Self::is_enabled() {
            let machine = ctx.status().ok().map(|status| status.node.name);
            // The command runs to its end even if the workstation is gone.
            let _ = send_ticket(&mut io::stdout().lock(), &Issued { machine, ticket: self });
        }
    }
}
