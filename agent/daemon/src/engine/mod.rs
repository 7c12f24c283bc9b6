//! Implements `World`, the control loop's interface to the outside, for a real machine: the ledger on disk,
//! gossip on the network, and k3s through the init system.
//!
//! [`RealWorld`] owns the engine's parts, and connects them for each phase of a tick: `observe` reads, `upkeep` runs
//! the background work, and `act` performs steps. A part gets what it needs as arguments, so only an act that spans
//! several parts is a method of `RealWorld`. `start` builds it all, and the features come in through `driver`.

mod act;
mod address_watch;
mod adopt;
pub mod client;
pub mod context;
mod database;
pub mod drill;
pub mod driver;
mod drivers;
mod etcd_log;
mod group;
mod heal;
mod health;
mod host;
mod jobs;
pub mod k3s;
pub mod kubelets;
pub mod listen;
pub mod marker;
mod neighbours;
mod node;
mod observe;
mod old_tokens;
mod peers;
pub mod permission;
mod recover;
pub mod report;
pub mod requests;
mod restart;
mod restore;
mod secrets;
mod settings_check;
pub mod start;
pub mod state_files;
pub mod store_search;
#[cfg(test)]
mod stories;
pub mod tasks;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "only tests use it")]
pub mod testing;
pub mod trial;
mod upkeep;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::control_loop::{Outcome, OwnFacts, Report, World};
use muster_core::decide::admission::Admitted;
use muster_core::decide::guard::{GuardFacts, Question};
use muster_core::decide::heal::LeaveRequest;
use muster_core::decide::standstill::ledger_unwritable;
use muster_core::decide::{Act, Memory, Observed};
use muster_core::gossip::{Claim, Role};
use muster_core::ledger::Record;
use muster_core::types::{Known, Why, chain, lock};
use muster_k3s::config::memory_reserve;
use muster_report::decisions::derive::of_record;
use muster_sys::edge::http::Http;
use muster_sys::edge::task::Task;
use muster_sys::ledger::Ledger;
use tokio::sync::Notify;

pub use self::drivers::DriverList;
pub use self::start::begin;
pub use self::tasks::record_panics;

/// The ledger is shared with gossip, which takes a new generation from it whenever its task restarts. Peers
/// prefer the claim with the higher generation.
pub(crate) type SharedLedger = Arc<Mutex<Ledger>>;

pub struct RealWorld {
    settings: Settings,
    /// The sources of `settings`.
    loaded: muster_config::Loaded,
    node: node::Node,
    address_watch: address_watch::AddressWatch,
    ledger: SharedLedger,
    memory: Memory,
    wake: Arc<Notify>,
    request_watch: Option<Task>,
    http: Arc<Http>,
    host: host::Host,
    peers: peers::Peers,
    group: group::Group,
    k3s: k3s::K3s,
    health: health::Health,
    database: database::Database,
    backups: store_search::BackupStore,
    reset: recover::Reset,
    etcd_log: etcd_log::EtcdLog,
    adoption: adopt::AdoptionWork,
    healing: heal::sensors::HealSensors,
    drivers: drivers::Drivers,
    reporter: report::reporter::Reporter,
}

impl RealWorld {
    /// Stops the background tasks. k3s keeps running, because the cluster does not depend on Muster.
    pub async fn shut_down(mut self) {
        self.finish_migration_before_exit().await;
        self.k3s.last_run.stop_watching();
        drop(self.request_watch.take());
        drill::end(&self.settings, self.k3s.init.as_ref()).await;
        let is_rebooting = self.peers.listener.is_rebooting();
        drop(self.peers.discovery);
        self.drivers.shut_down(is_rebooting).await;
        drop(self.backups);
        drop(self.peers.listener);
        self.healing.stop();
        self.health.vitals.stop();
        self.database.stop();
        self.peers.gossip.shutdown().await;
    }

    /// Borrows the drivers and their context separately, so that both can be used at once.
    fn split_off_drivers(&mut self) -> (&mut drivers::Drivers, context::Context<'_>) {
        let context = context::Context {
            settings: &self.settings,
            node: &self.node,
            http: &self.http,
            wake: &self.wake,
            health: &self.health,
            store: &self.backups,
            k3s: &mut self.k3s,
            listener: &mut self.peers.listener,
            mailbox: self.peers.gossip.mailbox(),
            claim: self.peers.claim.as_ref(),
            peer_view: &self.peers.view,
            host: &self.host,
            record: lock(&self.ledger).record().clone(),
            retries: &mut self.memory.retries,
        };
        (&mut self.drivers, context)
    }

    /// Whether Muster restarts itself, instead of exiting and leaving that to the service manager, which would pause
    /// first and starts nothing during a shutdown. True for a server, an agent, or a new machine with new settings.
    pub fn restarts_in_place(&self) -> bool {
        let record = lock(&self.ledger).record().clone();
        record.role().is_some() || (record.certificate.is_some() && self.drivers.is_outdated())
    }

    pub fn gossip_address(&self) -> SocketAddr {
        self.peers.gossip.address()
    }
}

impl World for RealWorld {
    async fn observe(&mut self) -> Observed {
        let readings = self.read().await;
        self.memory.observe(readings, &self.settings)
    }

    fn do_housekeeping(&mut self, seen: &Observed) {
        self.save_facts(seen);
        self.update_tasks(seen);
        self.update_drivers(seen);
    }

    fn waits(&mut self) -> &mut muster_core::decide::Waits {
        &mut self.memory.waits
    }

    fn retries(&mut self) -> &mut muster_core::decide::Retries {
        &mut self.memory.retries
    }

    async fn answer(&mut self, questions: &[Question], seen: &Observed) -> GuardFacts {
        self.answers(questions, seen).await
    }

    async fn commit(&mut self, record: Admitted<Record>) -> Result<Record, Why> {
        let record = record.into_inner();
        let (old, new) = {
            let mut ledger = lock(&self.ledger);
            let old = ledger.record().clone();
            ledger.commit(record).map_err(|error| ledger_unwritable(chain(&error)))?;
            (old, ledger.record().clone())
        };
        // If the disk was found to be rolled back, the ledger has raised its generation, and gossip must restart.
        self.peers.is_outdated |= old.rolled_back_unix != new.rolled_back_unix;
        // Log after the ledger is written, so that the log reports only what is on disk. After a crash in
        // between, the next start logs it.
        for decision in of_record(&self.node.id, &old, &new) {
            self.reporter.decisions.record(&decision);
        }
        Ok(new)
    }

    fn is_ledger_in_doubt(&self) -> bool {
        lock(&self.ledger).is_in_doubt()
    }

    fn own_facts(&mut self, role: Role) -> OwnFacts {
        OwnFacts {
            identity_hashes: self.peers.duplicates.hashes,
            k3s_version: Some(self.k3s.version()),
            shares: self.k3s.share_files(role, self.drivers.supplies.fetching_images_of.as_deref()),
            receipts: self.reporter.receipts.clone(),
            pods_by_route: self.k3s.pods_by_route,
            reserves_memory: role == Role::Server
                && memory_reserve::is_on(&self.k3s.paths) == Known::Yes(true),
            past_tokens: self.peers.old_tokens.sealed_keys(role),
            finding: self.reporter.lasting.shared(),
        }
    }

    async fn publish(&mut self, mut claim: Claim) {
        // Gossip may have taken a new generation since the observation.
        claim.generation = lock(&self.ledger).record().generation;
        self.peers.publish(claim);
    }

    async fn perform(&mut self, act: Admitted<Act>, seen: &Observed) -> Outcome {
        self.reporter.decisions.log_before_act(act.get());
        // The act may move k3s's data aside. If the cluster also holds that data, the marker allows pruning it later.
        let marker =
            marker::Marker::before_act(act.get(), lock(&self.ledger).record(), &self.k3s.paths.data_dir);
        let outcome = self.act(act, seen).await.unwrap_or_else(Outcome::failed);
        if let Some(Err(error)) = marker.map(marker::Marker::mark_new_directories) {
            tracing::warn!("the data that was moved aside stays until you delete it: {error:#}");
        }
        outcome
    }

    async fn report(&mut self, seen: &Observed, report: &Report) {
        self.group.answer(seen, &self.settings, &report.plan);
        self.show(seen, report);
    }

    fn set_gossip(&mut self, gossips: bool) {
        self.peers.gossip.set_gossiping(gossips);
    }

    async fn wait(&mut self, timeout: Duration) {
        let timeout = timeout.max(Duration::from_millis(20));
        self.k3s.tick_interval = timeout;
        tokio::select! {
            () = self.wake.notified() => {}
            // A closed channel means that gossip has ended for good; the deadline still wakes the loop.
            changed = self.peers.view.changed() => if changed.is_err() { tokio::time::sleep(timeout).await },
            () = tokio::time::sleep(timeout) => {}
        }
    }

    fn take_new_settings(&mut self) -> Option<Settings> {
        // A feature supplies the cluster's newest settings. The running loop adopts only `healing` and `pools`.
        let new = &self.drivers.supplies.settings.as_ref()?.settings;
        if new.healing == self.settings.healing && new.pools == self.settings.pools {
            return None;
        }

        self.settings.healing = new.healing;
        self.settings.pools.clone_from(&new.pools);
        Some(self.settings.clone())
    }

    fn is_outdated(&self) -> bool {
        // A request to leave in the run directory means that the machine is powering off. Muster must not restart
        // then, because that would interrupt the hand-over, whose time is short.
        if requests::read::<LeaveRequest>(&self.settings.run_dir).yes().is_some() {
            return false;
        }

        let record = lock(&self.ledger).record().clone();
        self.peers.is_outdated
            || self.drivers.is_outdated()
            || self.reporter.needs_restart(&record)
            || address_watch::has_better_address(&self.node, &self.settings, &record)
            || self.address_watch.needs_restart()
    }
}

#[cfg(test)]
mod tests {
    use super::testing::{Idle, Machine};
    use super::*;

    #[test]
    fn only_the_settings_of_healing_and_pools_change_without_a_restart() {
        Machine::new(Idle(|_, _| None)).call_engine(async |real, _| {
            let mut loaded = real.loaded.clone();
            let servers = loaded.settings.servers;
            loaded.settings.servers += 2;
            real.drivers.supplies.settings = Some(Arc::new(loaded.clone()));
            assert!(real.take_new_settings().is_none());

            loaded.settings.healing.grace *= 2;
            real.drivers.supplies.settings = Some(Arc::new(loaded.clone()));
            let taken = real.take_new_settings().unwrap();
            assert_eq!((taken.healing, taken.servers), (loaded.settings.healing, servers));
            assert!(real.take_new_settings().is_none(), "they are in force now");
        });
    }

    #[test]
    fn the_loop_waits_for_its_deadline_unless_it_is_woken() {
        testing::with_engine(async |real, _| {
            let _gossip = {
                let (sender, view) = tokio::sync::watch::channel(Arc::default());
                real.peers.view = view;
                sender
            };
            testing::is_woken(&real.wake).await;
            for (is_woken, milliseconds, waited) in [(false, 500, 500), (false, 0, 20), (true, 500, 0)] {
                if is_woken {
                    real.wake.notify_one();
                }
                let began = tokio::time::Instant::now();
                real.wait(Duration::from_millis(milliseconds)).await;
                assert_eq!(began.elapsed().as_millis(), waited);
            }
        });
    }

    #[test]
    fn a_member_restarts_in_place_after_a_rollback_unless_the_machine_powers_off() {
        testing::with_engine(async |real, seen| {
            real.edit_record(|record| record.certificate.clone_from(&seen.record.certificate));
            assert!(!real.restarts_in_place());
            real.edit_record(|record| record.data = seen.record.data.clone());
            assert!(real.restarts_in_place() && !real.is_outdated() && !real.is_ledger_in_doubt());

            real.peers.is_outdated = true;
            assert!(real.is_outdated());
            requests::submit(&real.settings.run_dir, &LeaveRequest::unattended("powered off")).unwrap();
            assert!(!real.is_outdated());
        });
    }

    #[test]
    fn only_a_server_gossips_its_reserve_of_memory() {
        testing::with_engine(async |real, _| {
            testing::put_file(real.k3s.paths.root.join("proc/1/root/proc/meminfo"), "MemTotal: 8000000 kB\n");
            for is_on in [false, true] {
                real.settings.host.reserves_memory = Some(is_on);
                real.reserve_memory(
                    &muster_core::decide::K3sWanted::Provisional,
                    muster_core::k3s::K3sRole::Server,
                )
                .unwrap();
                assert_eq!(
                    [Role::Server, Role::Agent].map(|role| real.own_facts(role).reserves_memory),
                    [is_on, false]
                );
            }
        });
    }
}
