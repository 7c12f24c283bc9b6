//! The trait for a feature's driver, which reads the feature's facts and performs the steps that the feature plans.
//!
//! **Only [`Driver::perform`] changes anything.** Everything else gets a client that cannot write. The exceptions
//! run on their own timers, independent of the loop: the Leases, the heartbeat and the check of the backup store,
//! the heartbeats of a cloud's hooks, and the election of the floating address.

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_config::{Env, Flags, Loaded};
use muster_core::control_loop::Outcome;
use muster_core::decide::K3sSeen;
use muster_core::decide::admission::Admitted;
use muster_core::feature::{Feature, View};
use muster_core::gossip::{PeerView, Signer};
use muster_core::ledger::Record;
use muster_core::status::Status;
use muster_core::types::{Instant, NodeId, Secret, Why};
use muster_sys::edge::fs::state::AnyStateFile;

use super::context::{Context, Controls};
use super::listen::Route;
use super::requests::RequestFile;

/// A tick calls `read`, `update_sensors`, `supply`, `perform` for each step, and `show`.
#[expect(async_fn_in_trait, reason = "the loop calls every driver on its own thread")]
pub trait Driver: Sized + 'static {
    type Feature: Feature;
    /// The driver's state files. The engine reports those that are damaged.
    const STATE_FILES: &'static [&'static dyn AnyStateFile] = &[];
    /// The files of operators' requests. The engine reports damaged ones, and deletes expired ones.
    const REQUESTS: &'static [RequestFile] = &[];

    /// Creates the driver when Muster starts.
    async fn start(context: &Context<'_>, launch: &Launch<'_>) -> Self;

    /// Gathers the facts that the feature decides on in this tick.
    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> Self::Feature;

    /// Starts, stops or adjusts the driver's background readers to suit this tick's facts.
    fn update_sensors(&mut self, _seen: View<'_, Self::Feature>, _context: &Context<'_>) {}

    /// Performs one step. The loop waits for this call, so slow work belongs in [`Controls::start_job`].
    async fn perform(
        &mut self,
        step: Admitted<<Self::Feature as Feature>::Step>,
        seen: View<'_, Self::Feature>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome>;

    // Most drivers need none of the rest.

    /// Whether the engine must forget its last attempt at this step, which cancels the step's background job or
    /// ends its backoff. Called before `update_sensors`.
    fn is_obsolete(
        &self,
        _step: &<Self::Feature as Feature>::Step,
        _seen: View<'_, Self::Feature>,
        _context: &Context<'_>,
    ) -> bool {
        false
    }

    /// Fills in this feature's part of the [`Supplies`].
    fn supply(&self, _seen: View<'_, Self::Feature>, _supplies: &mut Supplies) {}

    /// Adds facts to the status that are only for display.
    fn show(&mut self, _seen: View<'_, Self::Feature>, _context: &Context<'_>, _status: &mut Status) {}

    /// The handler for this feature's requests from other machines, on the gossip port.
    fn route(&self, _context: &Context<'_>) -> Option<Route> {
        None
    }

    /// Whether Muster must restart.
    fn is_outdated(&self) -> bool {
        false
    }

    /// Called before Muster stops k3s or reboots, for example to hand over the floating address.
    async fn prepare_for_k3s_stop(&self) {}

    /// Called just before Muster stops. Sensors and jobs end by themselves.
    async fn shut_down(&mut self, _is_rebooting: bool) {}
}

/// The configuration and the key that this Muster started with.
pub struct Launch<'a> {
    pub loaded: &'a Loaded,
    pub env: Env,
    pub flags: &'a Flags,
    pub signer: Arc<Signer>,
}

/// What the engine has already read in this tick, as input for a driver's `read`.
#[derive(Clone, Copy)]
pub struct Tick<'a> {
    pub now: Instant,
    pub record: &'a Record,
    pub peers: &'a PeerView,
    pub k3s: &'a K3sSeen,
}

/// The features' input for the engine's own effects. No decision reads it, so it may hold secrets.
#[derive(Default)]
pub struct Supplies {
    pub password_id: Option<String>,
    /// The cluster token in use. `None` on a machine with a worker token.
    pub token: Option<Secret>,
    /// After a change of the token: the token that encrypts outgoing gossip, and a second token that is still accepted.
    pub gossip_tokens: Option<(Secret, Option<Secret>)>,
    pub admin_group: Option<String>,
    /// The other machines that this server has recorded as removed. `None` if its record is unknown.
    pub removed: Option<BTreeSet<NodeId>>,
    /// The release whose images this machine fetches, until the first attempt ends.
    pub fetching_images_of: Option<String>,
    /// The PersistentVolumeClaims whose pods could start on no other machine.
    pub local_claims: Vec<String>,
    /// The settings that are published for the CLI on operators' workstations.
    pub settings: Option<Arc<Loaded>>,
    /// Warnings about this machine that a receipt may include.
    pub warnings: Vec<Why>,
}
