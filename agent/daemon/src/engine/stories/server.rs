//! The real engine of one machine in virtual time. It starts again after each crash.

use std::sync::Arc;
use std::time::Duration;

use muster_config::Flags;
use muster_core::config::Settings;
use muster_core::control_loop::{self, OwnFacts, World};
use muster_core::decide::admission::Admitted;
use muster_core::decide::guard::{GuardFacts, Question};
use muster_core::decide::testing::address;
use muster_core::decide::{Act, HostSeen, Observed, Outcome, Report, Retries, Waits};
use muster_core::feature::Features;
use muster_core::gossip::{Claim, Role};
use muster_core::ledger::Record;
use muster_core::types::{Instant, Phase, Why};
use muster_sys::edge::{clock, seam};
use tokio::runtime::Runtime;

use super::host::{Condition, Host};
use crate::engine::start::assemble;
use crate::engine::testing::{Fault, Hooks, Outside, Script, build_runtime, load_settings, place_of};
use crate::engine::{DriverList, RealWorld};

const MOST_TICKS: usize = 400;
/// Longer than the shortest tick of the product, so that a story takes fewer of them.
const SHORTEST_TICK: Duration = Duration::from_secs(2);
const FIRST_START: Instant = Instant::from_secs(3_600);

/// A thread can have one at a time.
pub struct Server {
    script: Arc<Script<Host>>,
    process: Option<Process>,
    now: Instant,
    last: Option<Report>,
    /// Names the run after a failed assertion.
    label: String,
}

/// The engine ends before its runtime, whose tasks hold the ledger.
struct Process {
    engine: OnPreparedHost,
    runtime: Runtime,
}

impl Server {
    pub fn new() -> Self {
        assert!(seam::current().is_none(), "this thread has a machine already");
        let script = Arc::new(Script::new(Host::default(), FIRST_START));
        Script::<dyn Hooks>::install(script.clone());
        script.with_story(|host, outside| host.install(outside));
        Self { script, process: None, now: FIRST_START, last: None, label: String::new() }
    }

    /// Lets Muster create a cluster, in which a user then saves something.
    pub fn create_cluster(&mut self) {
        self.reach(|host, _| host.is_running && host.is_enabled);
        self.with_host(|host, outside| host.write_through_api(outside, super::host::LATEST_ORDER));
    }

    /// Ends Muster. The next tick starts it again.
    pub fn stop_muster(&mut self) {
        self.process = None;
    }

    pub fn with_host<T>(&self, work: impl FnOnce(&mut Host, &mut Outside) -> T) -> T {
        self.script.with_story(work)
    }

    pub fn settings(&self) -> Settings {
        load_settings(&*self.script).settings
    }

    pub fn meets(&self, condition: Condition) -> bool {
        self.with_host(|host, outside| condition(host, outside))
    }

    /// From now on, the invariant is checked and effects are counted.
    pub fn watch(&mut self, invariant: Condition, fault: Option<Fault>) {
        self.with_host(|host, _| host.invariant = Some(invariant));
        self.label = format!("{fault:?}");
        let mut faults = self.script.faults();
        faults.effects.clear();
        faults.wanted = fault;
    }

    pub fn effects(&self) -> Vec<String> {
        self.script.faults().effects.clone()
    }

    /// Whether the status has this text anywhere.
    pub fn shows(&self, text: &str) -> bool {
        self.with_host(|_, outside| outside.read("run/muster/status.json").unwrap().contains(text))
    }

    /// Runs until the fault has struck once, and then ends it.
    pub fn run_until_fault(&mut self) {
        self.run_until("the fault strikes", |server| server.script.faults().strikes > 0);
        self.script.faults().wanted = None;
    }

    /// Runs until the goal holds while Muster has nothing left to do.
    pub fn reach(&mut self, goal: Condition) {
        self.run_until("it rests at its goal", |server| {
            let phase = server.last.as_ref().map(|report| report.plan.phase);
            matches!(phase, Some(Phase::Serving | Phase::Parked)) && server.meets(goal)
        });
    }

    pub fn run_until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) {
        for _ in 0..MOST_TICKS {
            self.tick();
            if condition(self) {
                return;
            }
        }
        let Report { plan, outcomes: done } = self.last.as_ref().expect("Muster has started");
        panic!("waited in vain until {what}\n{:?}, reasons: {:#?}\nsteps: {done:?}", plan.phase, plan.why);
    }

    pub fn run_for(&mut self, period: Duration) {
        let end = self.now + period;
        self.run_until("the period is over", |server| server.now >= end);
    }

    fn tick(&mut self) {
        if self.process.is_none() {
            self.process = self.start();
        }
        if let Some(Process { engine, runtime }) = &mut self.process {
            runtime.block_on(async {
                let settings = engine.0.settings.clone();
                let report = Box::pin(control_loop::tick(engine, &settings)).await;
                tokio::time::sleep(report.plan.wake.max(SHORTEST_TICK)).await;
                self.now = clock::now();
                self.script.set_clock(self.now);
                self.last = Some(report);
            });
        }
        self.with_host(|host, outside| assert!(host.keeps_invariant(outside), "unsafe after a tick"));

        if self.script.faults().has_crashed {
            self.process = None;
            self.last = None;
            self.script.faults().has_crashed = false;
        }
    }

    /// A start that fails is repeated, as the service does it.
    fn start(&self) -> Option<Process> {
        let runtime = build_runtime(self.script.clone());
        let assembled = runtime.block_on(async {
            self.script.set_clock(self.now);
            let loaded = load_settings(&*self.script);
            let list = DriverList::new(Features::default());
            assemble(&loaded, &Flags::default(), &list, place_of("node1", address(1))).await
        });
        let (real, _) = assembled.ok()?;
        Some(Process { engine: OnPreparedHost(real), runtime })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.process = None;
        seam::install(None);
        if std::thread::panicking() {
            let effects = self.effects();
            eprintln!("{}\nlast effects: {:#?}", self.label, &effects[effects.len().saturating_sub(20)..]);
        }
    }
}

/// The engine without its preparation of the host, which would examine the machine that runs the test.
struct OnPreparedHost(RealWorld);

impl World for OnPreparedHost {
    async fn observe(&mut self) -> Observed {
        let mut readings = self.0.read().await;
        readings.host = HostSeen { prepared: true, is_check_due: false, ..readings.host };
        self.0.memory.observe(readings, &self.0.settings)
    }

    fn do_housekeeping(&mut self, seen: &Observed) {
        self.0.do_housekeeping(seen);
    }

    fn waits(&mut self) -> &mut Waits {
        self.0.waits()
    }

    fn retries(&mut self) -> &mut Retries {
        self.0.retries()
    }

    async fn answer(&mut self, questions: &[Question], seen: &Observed) -> GuardFacts {
        self.0.answer(questions, seen).await
    }

    async fn commit(&mut self, record: Admitted<Record>) -> Result<Record, Why> {
        self.0.commit(record).await
    }

    fn is_ledger_in_doubt(&self) -> bool {
        self.0.is_ledger_in_doubt()
    }

    fn own_facts(&mut self, role: Role) -> OwnFacts {
        self.0.own_facts(role)
    }

    async fn publish(&mut self, claim: Claim) {
        self.0.publish(claim).await;
    }

    async fn perform(&mut self, act: Admitted<Act>, seen: &Observed) -> Outcome {
        assert_ne!(*act.get(), Act::PrepareHost);
        self.0.perform(act, seen).await
    }

    async fn report(&mut self, seen: &Observed, report: &Report) {
        self.0.report(seen, report).await;
    }

    fn set_gossip(&mut self, gossips: bool) {
        self.0.set_gossip(gossips);
    }

    async fn wait(&mut self, timeout: Duration) {
        self.0.wait(timeout).await;
    }

    fn is_outdated(&self) -> bool {
        self.0.is_outdated()
    }
}
