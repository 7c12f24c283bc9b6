//! Builds [`Observed`] from plain readings. Muster and its simulator only read; [`Memory::observe`] derives
//! everything else.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::admission::queue::StallTimer;
use super::adoption::AdoptionSeen;
use super::change::{
    Check, RestartSeen, SettingsTrial, SettingsVerdict, Trial, UntestedSettings, is_on_trial,
};
use super::features::find_hazard;
use super::heal::{HealSeen, LeaseHolder, NodeSeen, Order, OwnSeen, Reach, Requests};
use super::pause::PauseTimer;
use super::recover::RestoreSeen;
use super::since::vanished::{self, ReadyPoller};
use super::since::{Departures, Since, TerminatedPollers, Watcher, track_since};
use super::{AnnulRequest, DiscoverySeen, HostSeen, K3sSeen, NodeFacts, Observed, database};
use crate::config::Settings;
use crate::database::DatabaseSeen;
use crate::decide::heal::HeldDrain;
use crate::feature::{Condition, Features};
use crate::founding::{HashedParameters, PermissionSeen};
use crate::gossip::PeerView;
use crate::ledger::Record;
use crate::types::{
    AdoptionStep, CaHash, ClusterId, Hazard, Instance, InstancesSeen, Instant, Known, LogEnd, MemberSeen,
    MemberStatus, NodeId,
};

/// The readings of one tick. [`Memory::observe`] copies most of them to [`Observed`], which describes them.
#[derive(Debug)]
pub struct Readings {
    pub now: Instant,
    pub now_unix: i64,
    pub fresh_cluster_id: ClusterId,
    /// Random bits for the jitter of the backoff after this machine's attempt to found a cluster was overtaken.
    pub random_bits: u64,
    pub node: NodeFacts,
    pub record: Arc<Record>,
    pub annul_request: Option<AnnulRequest>,
    pub permission: PermissionSeen,
    pub host: HostSeen,
    pub peers: Arc<PeerView>,
    pub shared: Arc<HashedParameters>,
    pub ca_checks: BTreeMap<IpAddr, Known<CaHash>>,
    pub members: Known<Vec<MemberSeen>>,
    pub members_are_fresh: bool,
    pub api: BTreeMap<String, Known<CaHash>>,
    pub k3s: K3sSeen,
    pub database: Known<DatabaseSeen>,
    pub discovery: DiscoverySeen,
    pub features: Features,
    pub heal: HealReadings,
    pub restart: RestartSeen,
    /// `None` in the simulator, which has no workloads and sets `restart.health` itself.
    pub trial: Option<TrialReading>,
    pub restore: RestoreSeen,
    /// The adoption of another installer's k3s. [`Memory::observe`] fills in its `since`.
    pub adoption: AdoptionSeen,
}

/// The readings for healing. [`HealSeen`] and [`OwnSeen`] describe the fields of the same name.
#[derive(Debug, Default)]
pub struct HealReadings {
    pub survey: SurveyReading,
    pub instances: InstancesSeen,
    /// The polling machines whose Node contradicts their last claim.
    pub vanished: BTreeSet<ReadyPoller>,
    pub drains: Drains,
    pub unproven_addresses: BTreeSet<IpAddr>,
    pub node: Known<OwnNode>,
    pub wal: Known<()>,
    pub tombstone: Known<()>,
    /// etcd's files are read only while [`super::tasks::reads_etcd_log`] says so.
    pub log_end: Option<LogEnd>,
    pub status_in_log: MemberStatus,
    pub revision: Option<u64>,
    pub requests: Requests,
}

/// A serving server's latest reading of the cluster's Leases and Nodes. By default everything is unknown.
#[derive(Debug, Clone, Default)]
pub struct SurveyReading {
    pub lease: Known<LeaseHolder>,
    pub turn: Known<LeaseHolder>,
    pub nodes: Known<Vec<NodeSeen>>,
    pub predates_remedy: bool,
    pub census: Option<Arc<super::heal::Census>>,
    pub overdue: BTreeSet<String>,
    pub reach: BTreeMap<IpAddr, Reach>,
}

/// The drains that this process has started, by node name: the current one, the last finished one, and blocked ones.
#[derive(Debug, Clone, Default)]
pub struct Drains {
    pub draining: Option<String>,
    pub drained: Option<String>,
    pub blocked: BTreeMap<String, HeldDrain>,
}

/// What Muster has written on this machine's Node object.
#[derive(Debug)]
pub struct OwnNode {
    pub identity: Option<String>,
    pub instance: Option<Instance>,
    pub order: Option<Order>,
}

/// The input of the health checks that follow a restart of k3s: the [`Trial`] and the [`SettingsTrial`].
#[derive(Debug)]
pub struct TrialReading {
    /// The release that this machine's Node shows.
    pub kubelet_release: Option<String>,
    /// A check that has just ended, and the saved list of workloads that ran before.
    pub check: Option<(Check, Known<BTreeSet<String>>)>,
    pub untested_settings: Option<UntestedSettings>,
    /// Changes whenever k3s is given other settings.
    pub settings_version: u64,
}

/// Everything that observing remembers between ticks, mostly since when a fact holds. A restart of Muster loses it.
#[derive(Debug)]
pub struct Memory {
    watcher: Watcher,
    since: Since,
    departures: Departures,
    terminated: TerminatedPollers,
    store_read_since: Option<Instant>,
    adoption_step: Option<AdoptionStep>,
    adoption_step_since: Instant,
    pause: PauseTimer,
    stalls: StallTimer,
    trial: Trial,
    /// The features of the previous tick, with their memory.
    features: Arc<Features>,
    settings_trial: SettingsTrial,
    settings_version: u64,
    pub waits: super::Waits,
    pub retries: super::Retries,
    /// The verdict on k3s's settings, until it is saved.
    pub settings_verdict: Option<SettingsVerdict>,
    /// The running workloads, if they differ from the saved list.
    pub unsaved_workloads: Option<BTreeSet<String>>,
}

impl Memory {
    pub fn new(now: Instant) -> Self {
        Self {
            watcher: Watcher::new(now),
            since: Since::default(),
            departures: Departures::default(),
            terminated: TerminatedPollers::default(),
            store_read_since: None,
            adoption_step: None,
            adoption_step_since: now,
            pause: PauseTimer::default(),
            stalls: StallTimer::default(),
            trial: Trial::default(),
            settings_trial: SettingsTrial::default(),
            settings_version: 0,
            features: Arc::default(),
            waits: super::Waits::default(),
            retries: super::Retries::default(),
            settings_verdict: None,
            unsaved_workloads: None,
        }
    }

    /// Whether the local k3s is due for a check.
    pub fn wants_check(&self, now: Instant) -> bool {
        self.trial.wants_check(now)
    }

    /// Lets the features take over their memory from the previous tick, and adds them to `seen`.
    fn add_features(&mut self, seen: &mut Observed, mut features: Features) {
        features.recall(&self.features, seen.view());
        self.features = Arc::new(features);
        seen.features = Arc::clone(&self.features);
        seen.condition = seen.features.report_condition();

        if seen.heal.nodes.yes().is_some() {
            self.since.keys_agreed = find_hazard(seen, Hazard::KeysDiffer).is_absent();
        }
    }

    /// Updates the timers and trials, and returns the readings with their ages and verdicts.
    pub fn observe(&mut self, readings: Readings, settings: &Settings) -> Observed {
        let Readings { now, record, mut peers, k3s, discovery, heal, .. } = readings;
        // Correct gossip's view for the machines that are known to be terminated or gone.
        self.terminated.mark_as_silent(&heal.instances, &mut peers);
        vanished::mark_as_silent(&heal.vanished, &mut peers);
        self.departures.drop_claims(&record, &mut peers);
        let mut seen = Observed {
            watch: self.watcher.update(now, &peers, &record, &k3s, &heal.wal, readings.random_bits),
            now,
            record,
            peers,
            k3s,
            discovery,
            database: readings.database,
            fresh_cluster_id: readings.fresh_cluster_id,
            node: readings.node,
            annul_request: readings.annul_request,
            permission: readings.permission,
            host: readings.host,
            shared_parameters: readings.shared,
            ca_checks: readings.ca_checks,
            members: readings.members,
            members_are_fresh: readings.members_are_fresh,
            api: readings.api,
            features: Arc::default(),
            condition: Condition::default(),
            now_unix: readings.now_unix,
            restart: readings.restart,
            restore: readings.restore,
            adoption: readings.adoption,
            // These are derived from all the others, below.
            pause: None,
            heal: Arc::default(),
        };
        if settings.k3s.datastore.is_some() {
            database::complete_observation(&mut seen);
        }
        track_since(&mut self.store_read_since, now, seen.permission.store.yes().is_some());
        seen.watch.store_read_since = self.store_read_since;
        self.track_adoption_step(&seen.record, now);
        seen.adoption.since = self.adoption_step_since;

        // Each step may read what the earlier ones have added.
        seen.pause = self.pause.observe(&seen, heal.requests.pause.as_ref(), seen.now_unix);
        seen.heal = Arc::new(heal.interpret(&seen));
        self.add_features(&mut seen, readings.features);
        seen.restart.settings.runs_failed_settings |= seen.condition.revision.must_restart_now;
        if let Some(trial) = readings.trial {
            self.advance_trials(&mut seen, trial);
        }
        self.add_healing_ages(&mut seen, settings);
        if is_on_trial(&seen) {
            self.watcher.reset_not_serving_timer(&mut seen.watch);
        }
        seen.restart.stalled = self.stalls.observe(&seen);
        seen
    }

    /// Restarts the adoption's timer whenever its pending step changes.
    fn track_adoption_step(&mut self, record: &Record, now: Instant) {
        let step = record.pending_adoption_step();
        if self.adoption_step != step {
            self.adoption_step = step;
            self.adoption_step_since = now;
        }
    }

    /// Advances the health checks that follow a restart of k3s, and adds their state to `seen`.
    fn advance_trials(&mut self, seen: &mut Observed, reading: TrialReading) {
        self.trial.observe(seen, reading.kubelet_release.as_deref());
        if let Some((check, saved_workloads)) = reading.check {
            self.unsaved_workloads = self.trial.record_check(check, saved_workloads);
        }
        seen.restart.health = self.trial.health(seen.now);

        if self.settings_version != reading.settings_version {
            self.settings_version = reading.settings_version;
            self.settings_trial = SettingsTrial::default();
        }
        self.settings_verdict = self.settings_trial.observe(seen, &seen.restart, reading.untested_settings);
        seen.restart.settings.trial_started_at = self.settings_trial.began();
    }

    /// Updates healing's timers, and adds them to `seen`, with the verdicts on the servers and the departed machines.
    fn add_healing_ages(&mut self, seen: &mut Observed, settings: &Settings) {
        // This count reads the healing facts, so it must come before they are taken out of `seen`.
        let wanted_servers = super::count_wanted_servers(seen, settings);
        let mut heal = std::mem::take(Arc::make_mut(&mut seen.heal));

        self.since.update(seen, &mut heal, wanted_servers, settings.healing.grace);
        heal.departed = self.departures.announce(seen, &heal);
        *Arc::make_mut(&mut seen.heal) = heal;

        // Forget this machine's own drain once pods may return, because it is then no longer empty.
        if !seen.needs_own_drain() {
            Arc::make_mut(&mut seen.heal).drained.take_if(|name| *name == seen.node.name);
        }
    }
}

impl Readings {
    /// The same as [`Observed::serves`].
    pub fn serves(&self) -> bool {
        self.record.is_member_server() && self.k3s.serves()
    }
}

impl HealReadings {
    fn interpret(self, seen: &Observed) -> HealSeen {
        let node_identity = self.node_identity();
        let order = self.node.yes().and_then(|node| node.order);
        // Only a serving server refreshes the survey. Otherwise keep only `turn`, the Lease for restarts.
        let survey = if super::tasks::surveys(seen) {
            self.survey
        } else {
            SurveyReading { turn: self.survey.turn, ..Default::default() }
        };
        let is_member = seen.record.is_member_server();

        HealSeen {
            lease: survey.lease,
            turn: survey.turn,
            nodes: survey.nodes,
            predates_remedy: survey.predates_remedy,
            census: survey.census,
            overdue_nodes: survey.overdue,
            departed: Vec::new(),
            instances: self.instances,
            reach: survey.reach,
            unproven_addresses: self.unproven_addresses,
            terminated: seen.discovery.terminated.clone(),
            draining: self.drains.draining,
            drained: self.drains.drained,
            held_drains: self.drains.blocked,
            own: OwnSeen {
                order,
                instance: self.node.yes().and_then(|node| node.instance.clone()),
                node: self.node.map(|_| ()),
                node_identity,
                log: if is_member { self.log_end } else { None },
                revision: self.revision,
                votes_by_log: self.status_in_log == MemberStatus::Voter && !is_member,
                is_removed_by_log: self.status_in_log == MemberStatus::Removed && is_member,
                wal: self.wal,
                tombstone: self.tombstone,
            },
            requests: self.requests,
            since: Since::default(),
            server_verdicts: None,
        }
    }

    /// The identity that Muster has written on this machine's Node.
    fn node_identity(&self) -> Known<NodeId> {
        match self.node.as_ref() {
            // `Absent` would mean that the Node lacks Muster's identity, so a missing Node is `Unknown`.
            Known::Absent => Known::unknown("this node's Node", "there is none"),
            node => node.and_then(|node| {
                node.identity.as_ref().and_then(|text| text.parse().ok()).map_or(Known::Absent, Known::Yes)
            }),
        }
    }
}
