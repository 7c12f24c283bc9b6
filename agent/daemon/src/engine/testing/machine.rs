//! One machine in virtual time, whose Muster starts again after each crash.

use std::net::IpAddr;
use std::sync::Arc;

use muster_config::Flags;
use muster_core::control_loop::{self, World};
use muster_core::decide::testing::{healer, record, settings};
use muster_core::decide::{Act, Observed, Report};
use muster_core::feature::Features;
use muster_core::k3s::K3sRole;
use muster_gossip::MemoryNetwork;
use muster_kube::KubeApi;
use muster_sys::edge::http::Http;
use muster_sys::edge::net::netif::{Choice, PeerHints};
use muster_sys::edge::seam;
use muster_sys::edge::systemd::Systemd;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use super::outside::Outside;
use super::process::{Process, TICK, is_named, load_settings};
use super::script::{Fault, Script};
use super::story::Story;
use crate::engine::start::{MachineSetup, assemble};
use crate::engine::{DriverList, RealWorld};

/// Twenty minutes.
const MOST_TICKS: usize = 240;

/// A thread can have one at a time.
pub struct Machine<S: Story> {
    /// The steps of the last tick that have passed their guards.
    pub tried: Vec<Act>,
    /// Names the run after a failed assertion.
    pub(super) label: String,
    pub(super) script: Arc<Script<S>>,
    process: Process<S>,
    runtime: Runtime,
}

pub fn build_runtime<S: Story>(script: &Arc<Script<S>>) -> Runtime {
    let script = Arc::clone(script);
    let install = move || seam::install(Some(script.clone()));
    let test = std::thread::current().name().unwrap_or_default().to_owned();
    // It has no driver for sockets, so a task that gets past the seam cannot use one.
    Builder::new_current_thread()
        .thread_name(test)
        .enable_time()
        .start_paused(true)
        .on_thread_start(install)
        .build()
        .unwrap()
}

/// A machine with systemd, alone on its network.
pub(in crate::engine) fn place_of(name: &str, address: IpAddr) -> MachineSetup {
    let chosen = Choice {
        ip: address,
        second: None,
        interface: "eth0".into(),
        because: Vec::new(),
        passed_over: Vec::new(),
    };
    MachineSetup {
        name: name.to_owned(),
        address_choice: chosen,
        peer_hints: PeerHints::default(),
        init: Arc::new(Systemd),
        network: Arc::new(MemoryNetwork::default()),
    }
}

impl<S: Story> Machine<S> {
    pub fn new(story: S) -> Self {
        assert!(seam::current().is_none(), "this thread has a machine already");
        let (mut scene, _) = healer(&settings(&[]));
        let script = Arc::new(Script::new(story, scene.now));
        seam::install(Some(script.clone()));
        script.with_story(|story, outside| story.prepare(outside, record(&mut scene)));

        let runtime = build_runtime(&script);
        let process = runtime.block_on(Process::start(&script, scene));
        Self { tried: Vec::new(), label: String::new(), script, process, runtime }
    }

    pub fn tick(&mut self) -> Report {
        let settings = self.process.settings.clone();
        let report = self.runtime.block_on(control_loop::tick(&mut self.process, &settings));
        self.runtime.block_on(self.process.wait(TICK));
        self.tried = std::mem::take(&mut self.process.tried);
        assert!(self.with_story(|story, outside| story.is_safe(outside)), "unsafe after {:?}", self.tried);

        let has_crashed = self.script.faults().has_crashed;
        if has_crashed || self.process.is_outdated() {
            // Every task ends with its runtime.
            self.runtime = build_runtime(&self.script);
            self.script.faults().has_crashed = false;
            self.process = self.runtime.block_on(Process::start(&self.script, self.process.scene.clone()));
        }
        report
    }

    /// Panics if the condition does not come true in time.
    pub fn run_until(&mut self, what: &str, mut condition: impl FnMut(&Self) -> bool) {
        for _ in 0..MOST_TICKS {
            self.tick();
            if condition(self) {
                return;
            }
        }
        let Report { plan, outcomes: done } = self.tick();
        let notes = self.process.status.as_ref().map(|status| (&status.notes, &status.host));
        panic!("waited in vain until {what}\nreasons: {:?}\nnotes: {notes:?}\nsteps: {done:?}", plan.why);
    }

    /// Runs other code of Muster against this machine's API, with a server's certificate.
    pub fn call_api<T>(&self, work: impl AsyncFnOnce(&KubeApi<'_>) -> T) -> T {
        let http = Http::new();
        let paths = self.with_story(|_, outside| outside.paths.clone());
        let api = KubeApi::local(&http, K3sRole::Server, &paths, ([127, 0, 0, 1], 6443).into());
        self.runtime.block_on(work(api.yes().unwrap()))
    }

    /// Runs code of the real engine on this machine, next to the scene's peers. It has no feature.
    pub fn call_engine<T>(&self, work: impl AsyncFnOnce(&mut RealWorld, &Observed) -> T) -> T {
        let scene = &self.process.scene;
        let place = place_of(&scene.node.name, scene.node.address);

        // Its tasks hold the ledger until their runtime ends.
        build_runtime(&self.script).block_on(async {
            self.script.set_clock(scene.now);
            let (loaded, list) = (load_settings(&self.script), DriverList::new(Features::default()));
            let (mut real, _) = assemble(&loaded, &Flags::default(), &list, place).await.unwrap();
            real.peers.view = watch::channel(Arc::clone(&scene.peers)).1;
            work(&mut real, scene).await
        })
    }

    /// The facts that the next tick or call begins with.
    pub fn scene(&mut self) -> &mut Observed {
        &mut self.process.scene
    }

    pub fn with_story<T>(&self, work: impl FnOnce(&mut S, &mut Outside) -> T) -> T {
        self.script.with_story(work)
    }

    pub fn is_at_goal(&self) -> bool {
        self.with_story(|story, outside| story.is_at_goal(outside))
    }

    pub fn has_tried(&self, step: &str) -> bool {
        self.tried.iter().any(|act| is_named(act, step))
    }

    /// Whether the last status has this text anywhere.
    pub fn shows(&self, text: &str) -> bool {
        serde_json::to_string(&self.process.status).unwrap().contains(text)
    }

    /// All effects so far, with those that have failed.
    pub fn effects(&self) -> Vec<String> {
        self.script.faults().effects.clone()
    }

    pub fn set_fault(&mut self, fault: Option<Fault>) {
        self.label += &format!(", {fault:?} from {:?}", self.process.scene.now);
        self.script.faults().wanted = fault;
    }
}

impl<S: Story> Drop for Machine<S> {
    fn drop(&mut self) {
        seam::install(None);
        if std::thread::panicking() {
            let effects = self.effects();
            eprintln!("{}\nlast effects: {:?}", self.label, &effects[effects.len().saturating_sub(12)..]);
        }
    }
}
