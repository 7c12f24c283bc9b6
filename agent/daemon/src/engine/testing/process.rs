//! One run of Muster. The driver is real; the core's readings come from a scene, and its acts go to the story.

use std::sync::Arc;
use std::time::Duration;

use muster_config::{Env, Flags, Loaded};
use muster_core::config::Settings;
use muster_core::control_loop::{self, OwnFacts, World};
use muster_core::decide::admission::Admitted;
use muster_core::decide::change::RestartSeen;
use muster_core::decide::guard::{GuardFacts, Question, Quorum};
use muster_core::decide::heal::LeaseHolder;
use muster_core::decide::{
    Act, HealReadings, Memory, Observed, Outcome, OwnNode, Readings, Report, Retries, SurveyReading, Waits,
};
use muster_core::feature::Features;
use muster_core::founding::testing::{certificate, id};
use muster_core::gossip::testing::signer;
use muster_core::gossip::{Claim, PeerView, Role};
use muster_core::ledger::Record;
use muster_core::status::{self, Status, Timeline};
use muster_core::types::{Instant, Known, Pause, Why};
use muster_gossip::{Gossip, GossipConfig, Mailbox, MemoryNetwork};
use muster_sys::edge::clock;
use muster_sys::edge::http::Http;
use muster_sys::edge::systemd::Systemd;
use tokio::runtime::Runtime;
use tokio::sync::{Notify, watch};

use super::hooks::Hooks;
use super::script::{CAUSE, Fault, Script, Target};
use super::story::{Need, OwnFact};
use crate::engine::context::Context;
use crate::engine::driver::{Launch, Tick};
use crate::engine::drivers::Drivers;
use crate::engine::health::Health;
use crate::engine::host::Host;
use crate::engine::k3s::K3s;
use crate::engine::listen::Listener;
use crate::engine::node::Node;
use crate::engine::start::gossip_keys;
use crate::engine::store_search::BackupStore;

pub const TICK: Duration = Duration::from_secs(5);
/// A pause ends by itself after so many ticks.
pub const FAULT_TICKS: u32 = 12;

pub fn is_named(act: &Act, name: &str) -> bool {
    format!("{act:?}").contains(name)
}

pub(super) struct Process {
    pub settings: Settings,
    /// The ledger, and the facts that no story has changed.
    pub scene: Observed,
    /// The steps that have passed their guards.
    pub tried: Vec<Act>,
    pub status: Option<Status>,
    script: Arc<Script<dyn Hooks>>,
    memory: Memory,
    restarted: Option<Instant>,
    published: Option<Claim>,
    drivers: Drivers,
    node: Node,
    http: Arc<Http>,
    wake: Arc<Notify>,
    health: Health,
    store: BackupStore,
    k3s: K3s,
    listener: Listener,
    mailbox: Mailbox,
    view: watch::Receiver<Arc<PeerView>>,
    host: Host,
}

impl Process {
    pub fn start(runtime: &Runtime, script: Arc<Script<dyn Hooks>>, scene: Observed) -> Self {
        runtime.block_on(Self::assemble(&script, scene))
    }

    /// Runs the loop once, and lets the time pass until the next tick.
    pub fn tick(&mut self, runtime: &Runtime) -> Report {
        let settings = self.settings.clone();
        let report = runtime.block_on(control_loop::tick(self, &settings));
        runtime.block_on(self.wait(TICK));
        report
    }

    async fn assemble(script: &Arc<Script<dyn Hooks>>, scene: Observed) -> Self {
        script.set_clock(scene.now);
        let flags = Flags::default();
        let loaded = load_settings(script);

        let settings = &loaded.settings;
        let http = Arc::default();
        let wake = Arc::default();
        let view = watch::channel(Arc::clone(&scene.peers)).1;
        let name = scene.node.name.clone();
        let mut process = Self {
            settings: settings.clone(),
            tried: Vec::new(),
            status: None,
            script: Arc::clone(script),
            memory: Memory::new(scene.now),
            restarted: None,
            published: None,
            drivers: Drivers::default(),
            health: Health::new(&wake),
            store: BackupStore::new(settings, &http, &wake),
            k3s: K3s::new(settings, &name, Arc::new(Systemd), &http, &wake),
            node: Node {
                id: id(1),
                name,
                address: scene.node.address,
                second: None,
                peers: Default::default(),
            },
            mailbox: open_mailbox(settings).await,
            listener: Listener::new(&wake),
            host: Host::new(view.clone(), &wake),
            scene,
            http,
            wake,
            view,
        };

        let list = script.with_story(|story, _| story.list_drivers());
        let launch = Launch { loaded: &loaded, env: Env::of(&[]), flags: &flags, signer: signer(1).into() };
        let (drivers, context) = process.split_off_drivers();
        *drivers = Drivers::start(&list, &context, &launch).await;
        process
    }

    fn split_off_drivers(&mut self) -> (&mut Drivers, Context<'_>) {
        let context = Context {
            settings: &self.settings,
            node: &self.node,
            http: &self.http,
            wake: &self.wake,
            health: &self.health,
            store: &self.store,
            k3s: &mut self.k3s,
            listener: &mut self.listener,
            mailbox: self.mailbox.clone(),
            claim: self.published.as_ref(),
            peer_view: &self.view,
            host: &self.host,
            record: Record::clone(&self.scene.record),
            retries: &mut self.memory.retries,
        };
        (&mut self.drivers, context)
    }

    fn fault(&self) -> Option<Fault> {
        self.script.faults().wanted.clone()
    }

    fn read_kernel(&self) -> Readings {
        let scene = self.scene.clone();
        let lease = Known::Yes(LeaseHolder { id: id(1).as_str().into(), until: Some(scene.now + TICK) });
        let survey = SurveyReading {
            lease: lease.clone(),
            turn: lease,
            nodes: scene.heal.nodes.clone(),
            reach: scene.heal.reach.clone(),
            ..SurveyReading::default()
        };
        let heal = HealReadings {
            survey,
            node: Known::Yes(OwnNode { identity: Some(id(1).to_string()), instance: None, order: None }),
            ..HealReadings::default()
        };
        Readings {
            now: scene.now,
            now_unix: 0,
            fresh_cluster_id: scene.fresh_cluster_id,
            node: scene.node,
            record: scene.record,
            annul_request: scene.annul_request,
            permission: scene.permission,
            host: scene.host,
            peers: scene.peers,
            shared: scene.shared_parameters,
            ca_checks: scene.ca_checks,
            members: scene.members,
            members_are_fresh: scene.members_are_fresh,
            api: scene.api,
            k3s: scene.k3s,
            database: scene.database,
            discovery: scene.discovery,
            random_bits: 0,
            features: Features::default(),
            heal,
            restart: RestartSeen { restarted_at: self.restarted, ..RestartSeen::default() },
            trial: None,
            restore: Default::default(),
            adoption: Default::default(),
        }
    }
}

pub fn load_settings(script: &Script<dyn Hooks>) -> Loaded {
    script.with_story(|story, outside| {
        let paths = &outside.paths;
        let mut loaded = muster_k3s::settings::load(&paths.root, &Env::of(&[]), &Flags::default()).unwrap();
        loaded.settings.state_dir = paths.state_dir.clone();
        loaded.settings.run_dir = paths.root.join("run/muster");
        loaded.settings.k3s.data_dir = paths.data_dir.clone();
        story.configure(outside, &mut loaded.settings);
        loaded
    })
}

/// No other machine is on its network, and its gossip ends at once.
async fn open_mailbox(settings: &Settings) -> Mailbox {
    let address = std::net::SocketAddr::from(([10, 0, 0, 1], settings.gossip_port));
    let config = GossipConfig {
        cluster: settings.cluster.clone(),
        generation: 1,
        next_generation: Arc::new(|| Ok(2)),
        listen: address,
        advertise: address,
        keys: gossip_keys(settings),
        directory: None,
        gossips: false,
        signer: signer(1),
        interval: TICK,
        network: Arc::new(MemoryNetwork::default()),
    };
    Gossip::start(config).await.unwrap().mailbox()
}

fn make_unknown(need: Need, facts: &[OwnFact], readings: &mut Readings) {
    match need {
        Need::Members => readings.k3s.members = Known::unknown("the members", CAUSE),
        Need::Nodes => readings.heal.survey.nodes = Known::unknown("the Nodes", CAUSE),
        Need::Lease => readings.heal.survey.lease = Known::unknown("the Lease", CAUSE),
        Need::Turn => readings.heal.survey.turn = Known::unknown("the turn", CAUSE),
        Need::Own(name) => (facts.iter().find(|fact| fact.name == name).unwrap().make_unknown)(readings),
        Need::Answers | Need::Configuration => {}
    }
}

impl World for Process {
    async fn observe(&mut self) -> Observed {
        let mut readings = self.read_kernel();
        let own_node = self.script.with_story(|story, outside| {
            story.edit_readings(outside, &mut readings);
            if outside.has_balancer {
                let check = hyper::Request::get("/ready/80").body(()).unwrap();
                drop(self.listener.ready.answer_for_web(&check, self.node.address));
            }
            serde_json::from_value(outside.api.get("/api/v1/nodes/node1").clone())
        });
        self.view = watch::channel(Arc::clone(&readings.peers)).1;
        self.k3s.assume(&readings, Known::of_result("its Node", own_node)).await;
        self.host.assume_prepared(readings.restart.release.staged.as_deref());

        let tick =
            Tick { now: readings.now, record: &readings.record, peers: &readings.peers, k3s: &readings.k3s };
        let (drivers, context) = self.split_off_drivers();
        readings.features = drivers.read(tick, context).await;
        match self.fault() {
            Some(Fault::Lack(need)) => {
                make_unknown(need, self.script.with_story(|story, _| story.list_facts()), &mut readings);
            }
            Some(Fault::Pause) => {
                let cluster = certificate(2).cluster_id.clone();
                readings.heal.requests.pause =
                    Some(Pause::after(0, 0, cluster, "node1", "", (FAULT_TICKS * TICK).as_secs()));
            }
            _ => {}
        }
        self.memory.observe(readings, &self.settings)
    }

    fn do_housekeeping(&mut self, seen: &Observed) {
        let (drivers, context) = self.split_off_drivers();
        drivers.update_sensors(seen, context);
    }

    fn waits(&mut self) -> &mut Waits {
        &mut self.memory.waits
    }

    fn retries(&mut self) -> &mut Retries {
        &mut self.memory.retries
    }

    async fn answer(&mut self, questions: &[Question], seen: &Observed) -> GuardFacts {
        let mut facts = GuardFacts::new(seen);
        if self.fault() == Some(Fault::Lack(Need::Answers)) {
            return facts;
        }

        facts.is_healer = seen.heal.holds_healer_lease(seen.now);
        if questions.contains(&Question::Quorum) {
            facts.quorum = seen.k3s.members.clone().map(|members| Quorum {
                alive: members.iter().map(|member| member.node.clone()).collect(),
                members,
            });
        }
        if questions.contains(&Question::ServerDown) {
            facts.server_down = Known::Yes(seen.view().core.is_stopped(Role::Server));
        }
        facts
    }

    async fn commit(&mut self, next: Admitted<Record>) -> Result<Record, Why> {
        if !self.script.faults().has_crashed {
            self.scene.record = next.get().clone().into();
        }
        Ok(next.into_inner())
    }

    fn is_ledger_in_doubt(&self) -> bool {
        false
    }

    fn own_facts(&mut self, _: Role) -> OwnFacts {
        OwnFacts::default()
    }

    async fn publish(&mut self, claim: Claim) {
        self.published = Some(claim);
    }

    async fn perform(&mut self, admitted: Admitted<Act>, seen: &Observed) -> Outcome {
        let act = admitted.get();
        self.tried.push(act.clone());
        if self.fault() == Some(Fault::Lack(Need::Configuration)) && matches!(act, Act::Configure { .. }) {
            return Outcome::failed(CAUSE);
        }
        if !self.script.faults().admit(|target| matches!(target, Target::Step(name) if is_named(act, name))) {
            return Outcome::failed(CAUSE);
        }

        let Act::Feature(step) = act else {
            if matches!(act, Act::Restart { .. }) {
                self.restarted = Some(seen.now);
            }
            self.script.with_story(|story, outside| story.follow_core(outside, act, seen));
            return Outcome::Done;
        };

        self.script.with_story(|story, outside| story.precede_step(outside, act));
        // A crash after this step must leave it its effects.
        let crashes_afterwards = std::mem::take(&mut self.script.faults().has_crashed);
        let (drivers, context) = self.split_off_drivers();
        let outcome = drivers.perform(step.clone(), &admitted, seen, context).await;
        self.script.faults().has_crashed |= crashes_afterwards;
        outcome.unwrap_or_else(Outcome::failed)
    }

    async fn report(&mut self, seen: &Observed, report: &Report) {
        if self.script.faults().has_crashed {
            return;
        }
        let timeline = Timeline::new(seen.now);
        let mut status = status::status(
            seen,
            &report.plan,
            &self.scene.record,
            &timeline,
            &self.settings,
            self.k3s.version(),
        );
        let (drivers, context) = self.split_off_drivers();
        drivers.show(seen, &context, &mut status);
        status.host.append(&mut drivers.supplies.warnings);
        self.script.with_story(|story, _| story.read_status(&status));
        self.status = Some(status);

        self.script
            .with_story(|story, outside| story.pass_time(outside, self.published.as_ref().unwrap(), seen));
    }

    /// Sensors and jobs run until the next tick, which comes at a fixed time.
    async fn wait(&mut self, _: Duration) {
        while self.scene.now <= clock::now() {
            self.scene.now += TICK;
        }
        tokio::time::sleep(self.scene.now - clock::now()).await;
        self.script.set_clock(self.scene.now);
    }

    fn is_outdated(&self) -> bool {
        self.drivers.is_outdated()
    }
}
