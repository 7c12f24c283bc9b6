//! One machine in virtual time, whose Muster starts again after each crash.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;

use muster_config::Flags;
use muster_core::control_loop::World;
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

use super::hooks::Hooks;
use super::outside::Outside;
use super::process::{Process, is_named, load_settings};
use super::script::{Fault, Script};
use super::story::Story;
use crate::engine::start::{MachineSetup, assemble};
use crate::engine::{DriverList, RealWorld};

/// Twenty minutes.
const MOST_TICKS: usize = 240;

/// A thread can have one at a time.
pub struct Machine<S: ?Sized> {
    /// The steps of the last tick that have passed their guards.
    pub tried: Vec<Act>,
    /// Names the run after a failed assertion.
    pub(super) label: String,
    pub(super) script: Arc<Script<S>>,
    /// The same script, without the type of its story.
    hooks: Arc<Script<dyn Hooks>>,
    process: Process,
    runtime: Runtime,
}

pub fn build_runtime(script: Arc<Script<dyn Hooks>>) -> Runtime {
    let install = move || script.clone().install();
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

fn start_engine(runtime: &Runtime, script: &Script<dyn Hooks>, scene: &Observed) -> RealWorld {
    runtime.block_on(async {
        script.set_clock(scene.now);
        let place = place_of(&scene.node.name, scene.node.address);
        let list = DriverList::new(Features::default());
        let (mut real, _) = assemble(&load_settings(script), &Flags::default(), &list, place).await.unwrap();
        real.peers.view = watch::channel(Arc::clone(&scene.peers)).1;
        real
    })
}

/// Hides the future's type, because tokio's scheduler would be compiled again for each test.
fn block_on<T>(runtime: &Runtime, work: impl Future<Output = T>) -> T {
    let mut result = None;
    let boxed: Pin<Box<dyn Future<Output = ()>>> = Box::pin(async { result = Some(work.await) });
    runtime.block_on(boxed);
    result.unwrap()
}

impl<S: Story> Machine<S> {
    pub fn new(story: S) -> Self {
        Self::start(story, |script| script)
    }
}

impl Machine<dyn Hooks> {
    pub(super) fn without_type(story: impl Story) -> Self {
        Self::start(story, |script| script)
    }
}

impl<S: Hooks + ?Sized> Machine<S> {
    fn start<T: Story>(story: T, keep: fn(Arc<Script<T>>) -> Arc<Script<S>>) -> Self {
        assert!(seam::current().is_none(), "this thread has a machine already");
        let (mut scene, _) = healer(&settings(&[]));
        let script = Arc::new(Script::new(story, scene.now));
        Script::<dyn Hooks>::install(script.clone());
        script.with_story(|story, outside| story.prepare(outside, record(&mut scene)));

        let runtime = build_runtime(script.clone());
        let process = Process::start(&runtime, script.clone(), scene);
        Self {
            tried: Vec::new(),
            label: String::new(),
            hooks: script.clone(),
            script: keep(script),
            process,
            runtime,
        }
    }

    pub fn tick(&mut self) -> Report {
        let report = self.process.tick(&self.runtime);
        self.tried = std::mem::take(&mut self.process.tried);
        assert!(self.with_story(|story, outside| story.is_safe(outside)), "unsafe after {:?}", self.tried);

        let has_crashed = self.script.faults().has_crashed;
        if has_crashed || self.process.is_outdated() {
            // Every task ends with its runtime.
            self.runtime = build_runtime(self.hooks.clone());
            self.script.faults().has_crashed = false;
            self.process = Process::start(&self.runtime, self.hooks.clone(), self.process.scene.clone());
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
        block_on(&self.runtime, work(api.yes().unwrap()))
    }

    /// Runs code of the real engine on this machine, next to the scene's peers. It has no feature.
    pub fn call_engine<T>(&self, work: impl AsyncFnOnce(&mut RealWorld, &Observed) -> T) -> T {
        let scene = &self.process.scene;
        // Its tasks hold the ledger until their runtime ends.
        let runtime = build_runtime(self.hooks.clone());
        let mut real = start_engine(&runtime, &self.hooks, scene);
        block_on(&runtime, async move { work(&mut real, scene).await })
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

impl<S: ?Sized> Drop for Machine<S> {
    fn drop(&mut self) {
        seam::install(None);
        if std::thread::panicking() {
            let effects = &self.script.faults().effects;
            eprintln!("{}\nlast effects: {:?}", self.label, &effects[effects.len().saturating_sub(12)..]);
        }
    }
}
