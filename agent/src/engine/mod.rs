//! The real world: the ledger on disk, gossip on the wire, k3s through systemd, all behind the one trait of
//! the engine.
//!
//! [`Real`] owns everything. `observe` reads, `act` performs steps, `tasks` lists and runs the background
//! work, and `start` builds it all from the configuration.

mod act;
pub(crate) mod address;
mod adopt;
mod backup;
mod database;
pub(crate) mod drill;
mod etcd_space;
mod group;
pub(crate) mod heal;
mod host;
mod k3s;
mod listen;
mod neighbours;
mod node;
mod observe;
pub(crate) mod permission;
mod pod_test;
mod prune;
mod recover;
pub(crate) mod report;
pub(crate) mod requests;
pub(crate) mod restart;
mod secrets;
mod settings_check;
pub mod start;
pub mod state_files;
mod tasks;
mod token;
pub(crate) mod upgrade;
mod upkeep;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::decide::admission::Admitted;
use muster_core::decide::guard::{GuardFacts, Question};
use muster_core::decide::heal::LeaveRequest;
use muster_core::decide::{Act, Memory, Observed, Standstill};
use muster_core::engine::{Outcome, OwnFacts, Report, World};
use muster_core::founding::HashedParameters;
use muster_core::gossip::{Claim, PeerView, Role, TokenClaim};
use muster_core::ledger::Record;
use muster_core::types::{Known, Why, chain, lock};
use muster_discovery::Discovery;
use muster_gossip::Gossip;
use muster_k3s::config::memory_reserve;
use muster_report::decisions::derive::of_record;
use muster_sys::edge::http::Http;
use muster_sys::ledger::Ledger;
use tokio::sync::{Notify, watch};

pub use self::start::begin;
pub(crate) use self::tasks::record_panics;
use crate::balance::Ready;

/// The ledger is shared with gossip, which takes a new generation from it when its task must be restarted.
pub(crate) type SharedLedger = Arc<Mutex<Ledger>>;

pub struct Real {
    settings: Settings,
    shared: Arc<HashedParameters>,
    node: node::Node,
    duplicates: host::duplicates::Duplicates,
    ledger: SharedLedger,
    gossip: Gossip,
    old_tokens: token::old_tokens::OldTokens,
    rotation: token::rotation::Rotation,
    self_upgrade: upgrade::self_upgrade::SelfUpgrade,
    reboot_began: Option<Duration>,
    /// Whether `muster reboot` names this machine, by the last reading of its Node.
    reboot_ordered: bool,
    adoption_work: adopt::Work,
    sqlite_job: tasks::Job<anyhow::Result<()>>,
    view: watch::Receiver<Arc<PeerView>>,
    /// The last published claim.
    claim: Option<Claim>,
    wake: Arc<Notify>,
    http: Arc<Http>,
    host: host::Host,
    discovery: Discovery,
    group: group::Group,
    k3s: k3s::K3s,
    supervisors: k3s::supervisors::Supervisors,
    database: database::Database,
    memory: Memory,
    survey: heal::survey::Survey,
    instances: heal::instances::Instances,
    reset: recover::Reset,
    backups: backup::Backups,
    floating: address::floating::Floating,
    fallback_duties: BTreeSet<address::fallback::Duty>,
    ready: Arc<Ready>,
    web_ports: tasks::Probe<address::traffic::WebPortCheck>,
    vitals: tasks::Probe<report::vitals::Vitals>,
    shortage: tasks::Probe<report::out_of_memory::ShortageCheck>,
    k3s_deaths: report::out_of_memory::K3sDeaths,
    etcd_space: etcd_space::EtcdSpace,
    add_ons: heal::add_ons::AddOns,
    local_volumes: heal::local_volumes::LocalVolumes,
    pruning: prune::Pruning,
    check: tasks::Job<muster_core::decide::change::Check>,
    pod_tests: pod_test::PodTests,
    decisions: report::decisions::Decisions,
    reporter: report::reporter::Reporter,
}

impl Real {
    /// Stops the background tasks. k3s keeps running: the cluster outlives the agent.
    pub async fn shut_down(mut self) {
        self.end_move().await;
        self.k3s.last_run.stop_watching();
        self.end_drill().await;
        let is_rebooting = self.is_rebooting();
        drop(self.discovery);
        self.floating.shut_down(is_rebooting).await;
        self.backups.stop();
        self.survey.stop();
        self.vitals.stop();
        self.database.stop();
        self.gossip.shutdown().await;
    }

    /// Whether this machine is a server or an agent, or is joining as one.
    pub(crate) fn has_role(&self) -> bool {
        lock(&self.ledger).record().role().is_some()
    }

    /// The address of the gossip socket.
    pub fn gossip_address(&self) -> SocketAddr {
        self.gossip.address()
    }
}

impl World for Real {
    async fn observe(&mut self) -> Observed {
        let readings = self.read().await;
        self.memory.observe(readings, &self.settings)
    }

    fn keep_up(&mut self, seen: &Observed) {
        self.save_facts(seen);
        self.steer_tasks(seen);
    }

    fn waits(&mut self) -> &mut muster_core::decide::Waits {
        &mut self.memory.waits
    }

    async fn answer(&mut self, questions: &[Question], seen: &Observed) -> GuardFacts {
        self.answers(questions, seen).await
    }

    async fn commit(&mut self, record: Admitted<Record>) -> Result<Record, Why> {
        let record = record.into_inner();
        let (old, new) = {
            let mut ledger = lock(&self.ledger);
            let old = ledger.record().clone();
            ledger.commit(record).map_err(|error| Standstill::LedgerUnwritable.why(chain(&error)))?;
            (old, ledger.record().clone())
        };
        // Log after the ledger is written, so that the log reports only what is on disk. After a crash in
        // between, the next start logs it.
        for decision in of_record(&self.node.id, &old, &new) {
            self.decisions.note(&decision);
        }
        Ok(new)
    }

    fn is_ledger_in_doubt(&self) -> bool {
        lock(&self.ledger).is_in_doubt()
    }

    fn own_facts(&mut self, role: Role) -> OwnFacts {
        OwnFacts {
            identity_hashes: self.duplicates.hashes,
            k3s_version: Some(self.k3s.version()),
            shares: self.k3s.share_files(role),
            muster_version: Some(env!("CARGO_PKG_VERSION").to_owned()),
            receipts: self.reporter.receipts.clone(),
            pods_by_route: self.k3s.pods_by_route,
            reserves_memory: role == Role::Server
                && memory_reserve::is_on(&self.k3s.paths) == Known::Yes(true),
            token: TokenClaim { past: self.old_tokens.sealed_keys(role), ..self.rotation.claim() },
        }
    }

    async fn publish(&mut self, mut claim: Claim) {
        // Gossip may have taken a new generation since the observation.
        claim.generation = lock(&self.ledger).record().generation;
        let last = self.claim.as_ref().filter(|last| last.generation == claim.generation);
        claim.counter = last.map_or(0, |last| last.counter);
        let sends_clients_away = claim.sends_clients_away(self.view.borrow().live());
        self.ready.set(claim.takes_requests(), sends_clients_away || self.is_rebooting());
        if self.claim.as_ref() == Some(&claim) {
            return;
        }
        claim.counter += 1;
        match self.gossip.publish(&claim, &self.shared.values) {
            Ok(()) => self.claim = Some(claim),
            Err(error) => tracing::warn!(%error, "this machine's state could not be published to the others"),
        }
    }

    async fn perform(&mut self, act: Admitted<Act>) -> Outcome {
        let act = act.into_inner();
        self.decisions.before(&act);
        let marker = self.prepare_marker(&act);
        let outcome = self.act(act).await.unwrap_or_else(Outcome::failed);
        if let Some(Err(error)) = marker.map(prune::Marker::mark_new_directories) {
            tracing::warn!("the data that was moved aside stays until you delete it: {error:#}");
        }
        outcome
    }

    async fn report(&mut self, seen: &Observed, report: &Report) {
        self.group.answer(seen, &self.settings, &report.plan);
        self.show(seen, report);
    }

    fn set_gossip(&mut self, gossips: bool) {
        self.gossip.speak(gossips);
    }

    async fn wait(&mut self, at_most: Duration) {
        let at_most = at_most.max(Duration::from_millis(20));
        self.k3s.tick = at_most;
        tokio::select! {
            () = self.wake.notified() => {}
            // A closed channel means that gossip has ended for good; the deadline still wakes the loop.
            changed = self.view.changed() => if changed.is_err() { tokio::time::sleep(at_most).await },
            () = tokio::time::sleep(at_most) => {}
            () = drill::begins(&self.settings.run_dir) => {}
        }
    }

    fn is_outdated(&self) -> bool {
        // Only a power-off puts the request there. A restart would interrupt the hand-over, whose time is short.
        if requests::read::<LeaveRequest>(&self.settings.run_dir).yes().is_some() {
            return false;
        }

        let record = lock(&self.ledger).record().clone();
        self.self_upgrade.begins_trial
            || self.rotation.is_over()
            || self.reporter.is_outdated(&record)
            || self.has_better_address(&record)
    }
}
