//! Keeps the cluster's settings up to date on a machine where Muster's control loop cannot start. The settings may
//! be the cause, so `muster config undo` must still reach this machine. A damaged settings file is replaced in the
//! same way. A "copy" is one machine's `Revisions`, which it stores in `FILE`.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use muster_config::sources::revision::FILE;
use muster_config::{Env, Flags};
use muster_core::config::Settings;
use muster_core::config::revisions::Revisions;
use muster_core::ledger::Record;
use muster_core::types::{Instant, Known};
use muster_k3s::settings::load;
use muster_sys::edge::clock;
use muster_sys::edge::http::Http;
use muster_sys::ledger;
use tokio::task::JoinSet;

use super::REQUEST;
use super::exchange::Exchange;

/// How many peers are asked in one round, voting servers first.
const MAX_PEERS_PER_ROUND: usize = 7;
const FETCH_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Rescue {
    asked_at: Option<Instant>,
    /// Requests to peers. They run in the background, so that an unreachable peer delays nothing.
    fetches: JoinSet<anyhow::Result<Revisions>>,
    fetched: Vec<Revisions>,
}

impl Rescue {
    /// Saves a newer copy from `muster config undo` or from another machine. Returns whether there was one.
    pub fn update_settings(&mut self, env: &Env, flags: &Flags) -> bool {
        self.save_newest(env, flags).unwrap_or_else(|cause| {
            tracing::debug!("the cluster's settings were not fetched: {cause:#}");
            false
        })
    }

    fn save_newest(&mut self, env: &Env, flags: &Flags) -> anyhow::Result<bool> {
        let settings = load(Path::new("/"), &env.clone().without_cluster(), flags)?.settings;
        let state_dir = &settings.state_dir;
        let record = ledger::peek(state_dir)?.unwrap_or_default();
        let Some(certificate) = &record.certificate else { return Ok(false) };
        // A stamp is the version of a copy. A damaged file has none.
        let saved_stamp = match FILE.read(state_dir) {
            Known::Absent => return Ok(false),
            Known::Yes(copy) => Some(copy.stamp),
            Known::Unknown(_) => None,
        };

        self.poll_peers(&settings, &record);
        // Any copy would replace a damaged file, so wait for all answers in order to take the newest.
        if saved_stamp.is_none() && !self.fetches.is_empty() {
            return Ok(false);
        }

        // A command on this machine leaves its copy in `REQUEST`. An undo is accepted. New settings on trial are not,
        // because only a running loop can admit a change.
        let request =
            REQUEST.read(state_dir).assume_absent("the command then times out, and tells the operator");
        let undo = request.filter(|copy| !copy.is_trying_new_settings());

        let copies = self.fetched.drain(..).chain(undo);
        let of_this_cluster = copies.filter(|copy| copy.ca == certificate.ca_hash);
        let Some(newest) = of_this_cluster.max_by_key(|copy| copy.stamp.clone()) else { return Ok(false) };
        if saved_stamp.is_some_and(|saved| newest.stamp <= saved) {
            return Ok(false);
        }

        FILE.replace(state_dir, &newest)?;
        tracing::info!(stamp = ?newest.stamp, "the cluster's settings");
        Ok(true)
    }

    /// Collects the answers that have arrived, and starts the next round of requests when it is due.
    fn poll_peers(&mut self, settings: &Settings, record: &Record) {
        while let Some(answer) = self.fetches.try_join_next() {
            if let Ok(Ok(copy)) = answer {
                self.fetched.push(copy);
            }
        }

        let now = clock::now();
        let is_busy = !self.fetches.is_empty() || !self.fetched.is_empty();
        if is_busy || self.asked_at.is_some_and(|at| now < at + FETCH_INTERVAL) {
            return;
        }
        self.asked_at = Some(now);

        let mut peers: Vec<_> = record.peers.values().collect();
        peers.sort_by_key(|peer| !peer.voter);
        let addresses: Vec<SocketAddr> =
            peers.iter().take(MAX_PEERS_PER_ROUND).map(|peer| peer.address).collect();

        let exchange = Arc::new(Exchange::new(settings));
        let http = Arc::new(Http::new());
        for from in addresses {
            let exchange = Arc::clone(&exchange);
            let http = Arc::clone(&http);
            self.fetches.spawn(async move { exchange.fetch(&http, from).await });
        }
    }
}
