//! Builds [`RealWorld`], the engine's state, from the settings: chooses the node's name and address, opens the
//! ledger, and starts gossip and discovery. A failure leaves nothing half-done, so the caller can retry.

pub(super) mod address;
mod gossip;
mod ledger;
pub(super) mod name;
mod peer_hints;
mod saved;

use std::sync::{Arc, Mutex};

use muster_config::{Env, Flags, Loaded};
use muster_core::decide::{Memory, gossips_at_start};
use muster_core::types::{Known, Rule, Why, lock};
use muster_gossip::Network;
use muster_report::decisions::derive::of_start;
use muster_sys::edge::clock;
use muster_sys::edge::http::Http;
use muster_sys::edge::net::netif;
use muster_sys::edge::net::netif::AddressError;
use muster_sys::edge::systemd::{self, Init};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;

use self::address::{Interfaces, choose_address, explain_no_address};
use self::gossip::{discover, network, start_gossip};
use self::ledger::{open_ledger, signer};
use self::name::choose_name;
use self::peer_hints::find_peer_hints;
use super::database::Database;
use super::driver::Launch;
use super::drivers::{DriverList, Drivers};
use super::heal::sensors::HealSensors;
use super::health::Health;
use super::host::duplicates::Duplicates;
use super::k3s::K3s;
use super::k3s::supervisors::Supervisors;
use super::listen::{Listener, Route, route};
use super::node::Node;
use super::old_tokens::OldTokens;
use super::peers::Peers;
use super::recover::Reset;
use super::report::decisions::Decisions;
use super::report::reporter::Reporter;
use super::report::status_endpoint::StatusEndpoint;
use super::store_search::BackupStore;
use super::{RealWorld, SharedLedger, host, requests};

pub use self::address::{append_setting_origins, node_address};
pub use self::name::node_name;
pub use super::old_tokens::gossip_keys;

/// Opens the ledger, and starts gossip and the background work.
///
/// # Errors
/// The first failure. Everything opened before it is closed again.
pub async fn begin(loaded: &Loaded, flags: &Flags, list: &DriverList) -> Result<RealWorld, Why> {
    let settings = &loaded.settings;
    let name = choose_name(settings)?;
    // Use a blocking thread, because the peers' names may take seconds to resolve.
    let settings_copy = settings.clone();
    let peer_hints = spawn_blocking(move || find_peer_hints(&settings_copy))
        .await
        .map_err(|error| explain_no_address(&AddressError::Unreadable(error.to_string())))?;
    let chosen = choose_address(settings, &peer_hints, Interfaces::now());
    let chosen = chosen.map_err(|error| explain_no_address(&error))?;
    tracing::info!(address = %chosen, "node address");
    let init = match systemd::detect() {
        Known::Yes(init) => init,
        Known::Absent => {
            let next = "k3s runs as a service of one of them";
            return Err(Why::new(Rule::NoInitSystem, "neither systemd nor OpenRC runs here", next));
        }
        Known::Unknown(unread) => {
            return Err(Why::new(Rule::NoInitSystem, unread.to_string(), "Muster looks again by itself"));
        }
    };

    let setup = MachineSetup { name, network: network(chosen.ip), address_choice: chosen, peer_hints, init };
    let (mut real, routes) = assemble(loaded, flags, list, setup).await?;
    real.peers.listener.begin(settings.gossip_port, real.node.address, routes);

    // Commands pass their requests to Muster as files. Wake the loop as soon as such a file is written.
    let mut request_names = Vec::from_iter(list.requests.iter().map(|request| request.name));
    request_names.push(crate::revisions::REQUEST.name);
    match requests::watch(settings, request_names, &real.wake) {
        Ok(watch) => real.request_watch = Some(watch),
        Err(error) => tracing::warn!(%error, "inotify has failed, so commands take a few seconds longer"),
    }
    Ok(real)
}

pub(super) struct MachineSetup {
    pub(super) name: String,
    pub(super) address_choice: netif::Choice,
    pub(super) peer_hints: netif::PeerHints,
    pub(super) init: Arc<dyn Init>,
    pub(super) network: Arc<dyn Network>,
}

/// Builds the world. Also returns the HTTP routes for the gossip port, on which nothing listens yet.
pub(super) async fn assemble(
    loaded: &Loaded,
    flags: &Flags,
    list: &DriverList,
    MachineSetup { name, address_choice, peer_hints, init, network }: MachineSetup,
) -> Result<(RealWorld, Vec<Route>), Why> {
    let (settings, address) = (&loaded.settings, address_choice.ip);
    let ledger = open_ledger(settings)?;
    let id = ledger.key().id().clone();
    let gossip_signer = signer(&ledger)?;
    let launch = Launch { loaded, env: Env::of_process(), flags, signer: Arc::new(signer(&ledger)?) };
    let ledger: SharedLedger = Arc::new(Mutex::new(ledger));

    let gossips = gossips_at_start(settings, address, lock(&ledger).record());
    let gossip = start_gossip(settings, gossips, address, network, gossip_signer, &ledger).await?;
    // The time spent listening for peers counts from here, however long the rest of the start takes.
    let started = clock::now();
    let view = gossip.view();
    let wake = Arc::new(Notify::new());
    let http = Arc::new(Http::new());
    let k3s = K3s::new(settings, &name, Arc::clone(&init), &http, &wake);
    let mut decisions = Decisions::new(&settings.state_dir);
    decisions.resume_history(&settings.run_dir);
    decisions.record(&of_start(&id, &name, lock(&ledger).record()));
    let discovery = discover(settings, &gossip, &ledger, &wake);
    let host = host::Host::new(view.clone(), &wake);
    let group = super::group::Group::new(settings, &id, &wake);
    let status_endpoint = StatusEndpoint::new(settings);
    let mut real = RealWorld {
        settings: settings.clone(),
        loaded: loaded.clone(),
        node: Node { id, name, address, second: address_choice.second, peers: peer_hints },
        address_watch: Default::default(),
        ledger,
        memory: Memory::new(started),
        host,
        peers: Peers {
            discovery,
            gossip,
            old_tokens: OldTokens::new(settings),
            view,
            claim: None,
            is_outdated: false,
            parameters: Arc::new(settings.parameters().into()),
            duplicates: Duplicates::new(settings, &address_choice.interface),
            supervisors: Supervisors::new(&http),
            listener: Listener::new(&wake),
        },
        group,
        health: Health::new(&wake),
        database: Database::new(settings, k3s.passwords.server.clone(), &wake),
        backups: BackupStore::new(settings, &http, &wake),
        reset: Reset::new(flags),
        etcd_log: Default::default(),
        adoption: Default::default(),
        healing: HealSensors::new(&wake),
        drivers: Drivers::default(),
        reporter: Reporter::new(&settings.run_dir, started, Arc::clone(&status_endpoint), decisions),
        k3s,
        http,
        wake,
        request_watch: None,
    };

    let mut routes = list_own_routes(&real, status_endpoint);
    let (drivers, context) = real.split_off_drivers();
    *drivers = Drivers::start(list, &context, &launch).await;
    routes.extend(drivers.list_routes(&context));
    Ok((real, routes))
}

fn list_own_routes(real: &RealWorld, status: Arc<StatusEndpoint>) -> Vec<Route> {
    let arrival_probe = real.group.probe.clone();
    let shared_files = Arc::clone(&real.k3s.share);
    vec![
        route(move |request| arrival_probe.answer(request)),
        route(move |request| status.answer(request)),
        route(move |request| shared_files.answer(request)),
    ]
}
