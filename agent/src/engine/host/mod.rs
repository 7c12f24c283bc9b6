//! Prepares the host and measures the machine, in the background. The loop is woken when a result changes.

pub(super) mod duplicates;
pub(super) mod path_mtu;
pub(super) mod peer_ports;
pub(super) mod pods;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::{Notify, watch};

use crate::config::{Limits, Settings};
use crate::decide::HostSeen;
use crate::edge::clock;
use crate::edge::task::spawn;
use crate::gossip::{PeerView, Role};
use crate::host::{self, Examined, HostPlan, HostWanted, LocalMachine, Machine, OpenPorts, ProbeTarget};
use crate::k3s::upgrade::unpacked;
use crate::ledger::{self, Data, Record};
use crate::profile::{Blocks, row};
use crate::types::{Known, Rule, Why, chain, lock};
use path_mtu::{NarrowPaths, watch_paths};
use peer_ports::PeerPorts;

/// How soon a host with a blocking fault is checked again. A fix must show within seconds.
const HOST_INTERVAL: Duration = Duration::from_secs(2);
/// The same for a host with faults that block nothing.
const HOST_SLOW_INTERVAL: Duration = Duration::from_secs(60);

/// Host preparation.
pub(super) struct Host {
    state: Arc<Mutex<HostState>>,
    view: watch::Receiver<Arc<PeerView>>,
    wake: Arc<Notify>,
}

#[derive(Default)]
struct HostState {
    seen: HostSeen,
    /// The k3s release for which the host was checked, if it was known.
    release: Option<String>,
    examined: Option<Examined>,
    limits: Limits,
    narrow: NarrowPaths,
    /// Ports of servers that stay unreachable.
    closed_ports: Vec<Why>,
    upkeep: host::Upkeep,
    watched: bool,
    running: bool,
    ended: Duration,
}

impl HostState {
    /// Whether the host was judged for this release, as far as one is known.
    fn is_of(&self, release: Option<&str>) -> bool {
        release.is_none() || self.release.as_deref() == release
    }

    fn class(&self) -> Option<u8> {
        self.examined.as_ref().and_then(|seen| host::fitness(seen, &self.limits))
    }

    /// A small path MTU is reported but does not lower the class, because it is the fault of neither machine.
    fn short(&self) -> Vec<Why> {
        let own = self.examined.as_ref().map(|seen| host::shortcomings(seen, &self.limits));
        let network = self.closed_ports.iter().cloned().chain(self.narrow.short());
        own.unwrap_or_default().into_iter().chain(network).chain(self.upkeep.why()).collect()
    }
}

impl Host {
    pub(super) fn new(view: watch::Receiver<Arc<PeerView>>, wake: Arc<Notify>) -> Self {
        Self { state: Arc::default(), view, wake }
    }

    /// The result of the last pass. The host counts as prepared only for the release of that pass.
    pub(super) fn seen(&self, release: Option<&str>) -> HostSeen {
        let state = lock(&self.state);
        let short = state.seen.short.iter().cloned().chain(state.short()).collect();
        let prepared = state.seen.prepared && state.is_of(release);
        HostSeen { prepared, short, ..state.seen.clone() }
    }

    /// The machine's class; the middle one until it is measured.
    pub(super) fn class(&self) -> u8 {
        lock(&self.state).class().unwrap_or(1)
    }

    /// Whether a pass is due: something is wrong, or k3s starts with another release next.
    pub(super) fn is_due(&self, now: Duration, release: Option<&str>) -> bool {
        let state = lock(&self.state);
        let blocked = !state.seen.blocks_all.is_empty() || !state.seen.blocks_server.is_empty();
        let pause = if blocked { HOST_INTERVAL } else { HOST_SLOW_INTERVAL };
        let amiss = blocked || !state.seen.short.is_empty();
        let due = amiss && now.saturating_sub(state.ended) >= pause || !state.is_of(release);
        state.seen.prepared && due && !state.running
    }

    /// Starts a pass, unless one runs.
    pub(super) fn begin(&self, settings: &Settings, k3s_runs: bool, release: Option<&str>) -> bool {
        {
            let mut state = lock(&self.state);
            if state.running {
                return false;
            }
            state.running = true;
        }
        let release = release.map(ToOwned::to_owned);
        let k3s_version = release.clone().unwrap_or_default();
        let wanted = HostWanted { k3s_version, ..HostWanted::of(settings, k3s_runs, true) };
        let limits = settings.host.limits;
        let has_etcd = settings.k3s.datastore.is_none();
        let (state_dir, data_dir) = (settings.state_dir.clone(), settings.k3s.data_dir.clone());
        let (state, view, wake) = (Arc::clone(&self.state), self.view.clone(), Arc::clone(&self.wake));
        spawn(async move {
            let seen = pass(&state_dir, &wanted).await;
            let unmeasured = lock(&state).class().is_none();
            let examined = if unmeasured { measured(data_dir.clone(), limits).await } else { None };
            let keep = unmeasured && examined.is_some();
            let (changed, first) = {
                let mut state = lock(&state);
                let first = !std::mem::replace(&mut state.watched, true);
                let before = (std::mem::replace(&mut state.seen, seen), state.class());
                if let Some(examined) = examined {
                    state.examined = Some(examined);
                    state.limits = limits;
                }
                state.running = false;
                state.ended = clock::since_boot();
                let other = std::mem::replace(&mut state.release, release) != state.release;
                (other || before != (state.seen.clone(), state.class()), first)
            };
            if changed {
                wake.notify_one();
            }
            if first {
                let to_open = wanted.opening.as_ref().map(OpenPorts::describe).unwrap_or_default();
                let ports = PortWatch { state_dir: state_dir.clone(), has_etcd, to_open, view: view.clone() };
                spawn(ports.run(Arc::downgrade(&state), Arc::clone(&wake)));
                spawn(watch_needs(Arc::downgrade(&state), state_dir, wanted, Arc::clone(&wake)));
            }
            if keep {
                spawn(watch_clock(Arc::downgrade(&state), Arc::clone(&wake)));
                spawn(watch_disk(Arc::downgrade(&state), data_dir, Arc::clone(&wake)));
                let measure = |peers: Vec<String>| async move { host::paths(&peers).await };
                spawn(watch_paths(
                    Arc::downgrade(&state),
                    |state: &mut HostState| &mut state.narrow,
                    view,
                    wake,
                    measure,
                ));
            }
        });
        true
    }
}

/// The plan's findings by what they block. `short` are faults that block nothing.
fn judged(plan: &HostPlan, short: Vec<Why>) -> HostSeen {
    let of = |blocks| {
        let findings = plan.findings.iter().filter(move |finding| finding.blocks == blocks);
        findings.map(|finding| finding.why.clone()).collect()
    };
    HostSeen {
        prepared: true,
        due: false,
        blocks_all: of(Blocks::Everything),
        blocks_server: of(Blocks::Server),
        firewall: plan.findings.iter().find(|one| one.row == "firewall").map(|one| one.why.clone()),
        short,
    }
}

/// The findings that `muster why` shows although they block nothing: on a machine with data, faults that keep a
/// new machine out; and a firewall that the settings ask to open and that Muster cannot open.
fn warnings(plan: &HostPlan, wanted: &HostWanted) -> Vec<Why> {
    let keeps_out = |name: &str| row(name).is_some_and(|row| row.blocks == Blocks::Everything);
    let told = |finding: &&host::HostFinding| {
        let shown =
            wanted.k3s_runs && keeps_out(&finding.row) || wanted.open_firewall && finding.row == "firewall";
        shown && finding.verdict == host::HostVerdict::Missing
    };
    plan.findings.iter().filter(told).map(|finding| finding.why.clone()).collect()
}

async fn pass(state_dir: &std::path::Path, wanted: &HostWanted) -> HostSeen {
    let mut machine = LocalMachine::live(state_dir);
    match host::prepare(&mut machine, wanted).await {
        Ok(prepared) => {
            for report in prepared.reports.iter().filter(|report| !report.succeeded()) {
                tracing::warn!(row = %report.row, what = %report.what, outcome = ?report.outcome, "host step did not succeed");
            }
            judged(&prepared.plan, warnings(&prepared.plan, wanted))
        }
        // A journal that cannot be read stops changes of the host, and nothing else on a member.
        Err(error) if wanted.k3s_runs => {
            let plan = host::plan(&host::probe_as(machine.tree(), machine.scope()), wanted);
            let next = "nothing is changed on this host until it can be read; k3s keeps running";
            judged(&plan, vec![Why::new(Rule::HostPreparationFailed, chain(&error), next)])
        }
        Err(error) => {
            let next = "nothing runs here until the host has been checked; tried again";
            HostSeen {
                prepared: true,
                blocks_all: vec![Why::new(Rule::HostPreparationFailed, chain(&error), next)],
                ..HostSeen::default()
            }
        }
    }
}

/// Measures the machine; none when the result gives no class.
async fn measured(data_dir: PathBuf, limits: Limits) -> Option<Examined> {
    let examine = move || {
        let mut seen = host::examine(&data_dir);
        host::measure_space(&mut seen, &data_dir, &limits);
        seen
    };
    let seen = tokio::task::spawn_blocking(examine).await.ok()?;
    let class = host::fitness(&seen, &limits)?;
    if let Known::Yes(measured) = &seen.measured {
        tracing::info!(
            class,
            fdatasync_p99_us = measured.fdatasync_p99_micros,
            memory_mib = measured.memory_mib,
            cores = measured.cores,
            disk_free_mib = seen.disk_free_mib.yes(),
            "machine measured"
        );
    }
    warn(&host::shortcomings(&seen, &limits));
    Some(seen)
}

fn warn(short: &[Why]) {
    for why in short {
        tracing::warn!(rule = %why.rule, "{}: {}", why.detail, why.next);
    }
}

/// Maintains what a running k3s needs from its host. This starts once k3s has data here: before that there is
/// nothing to lose, and starting k3s prepares the host.
async fn watch_needs(
    state: Weak<Mutex<HostState>>,
    state_dir: PathBuf,
    wanted: HostWanted,
    wake: Arc<Notify>,
) {
    let wanted = HostWanted { k3s_runs: true, ..wanted };
    loop {
        tokio::time::sleep(host::UPKEEP_INTERVAL).await;
        let Some(state) = state.upgrade() else { return };
        let has_data = |record: Option<Record>| record.is_some_and(|record| record.data != Data::None);
        if !ledger::peek(&state_dir).map_or(true, has_data) {
            continue;
        }
        let resting = lock(&state).upkeep.resting(clock::since_boot());
        match host::repair(&mut LocalMachine::live(&state_dir), &wanted, &resting).await {
            Ok(found) => {
                if lock(&state).upkeep.record(clock::since_boot(), &found) {
                    wake.notify_one();
                }
            }
            Err(error) => tracing::warn!("the settings of this host could not be checked: {}", chain(&error)),
        }
    }
}

/// Tests the ports of servers while this machine is on its way into a cluster.
struct PortWatch {
    state_dir: PathBuf,
    has_etcd: bool,
    /// All ports that a machine must open, for the advice.
    to_open: String,
    view: watch::Receiver<Arc<PeerView>>,
}

impl PortWatch {
    async fn run(self, state: Weak<Mutex<HostState>>, wake: Arc<Notify>) {
        let mut ports = PeerPorts::default();
        loop {
            let data = ledger::peek(&self.state_dir).ok().flatten().map_or(Data::None, |record| record.data);
            let is_member = matches!(data, Data::Member { .. });
            let with_etcd = self.has_etcd && matches!(data, Data::Joining { role: Role::Server, .. });
            let wanted =
                if is_member { Vec::new() } else { peer_ports::server_ports(&self.view.borrow(), with_etcd) };
            let pending = ports.pending(wanted);
            let targets: Vec<ProbeTarget> = pending
                .iter()
                .map(|one| ProbeTarget { host: one.address.to_string(), port: Some(one.port) })
                .collect();
            for (port, result) in pending.into_iter().zip(host::check_ports(&targets).await) {
                ports.record(port, &result.answer, clock::since_boot());
            }
            let closed = ports.warnings(clock::since_boot(), &self.to_open);
            let Some(state) = state.upgrade() else { return };
            if std::mem::replace(&mut lock(&state).closed_ports, closed.clone()) != closed {
                warn(&closed);
                wake.notify_one();
            }
            drop(state);
            tokio::time::sleep(if is_member { HOST_SLOW_INTERVAL } else { peer_ports::PROBE_INTERVAL }).await;
        }
    }
}

/// The interval between disk checks.
const DISK_INTERVAL: Duration = Duration::from_secs(600);
/// The first and the longest interval between clock checks. A clock settles within minutes of a boot, and
/// drifts over days.
const CLOCK_INTERVAL: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(600));

/// Checks the clock periodically. A machine with a wrong clock ranks lower until the clock is set.
async fn watch_clock(state: Weak<Mutex<HostState>>, wake: Arc<Notify>) {
    let mut pause = CLOCK_INTERVAL.0;
    let mut told = false;
    loop {
        let seen = host::clock().await;
        if !told {
            told = true;
            tracing::info!(clock = ?seen, "clock asked");
        }
        let Some(state) = state.upgrade() else { return };
        if update(&mut lock(&state), |examined| examined.clock = seen) {
            wake.notify_one();
        }
        drop(state);
        tokio::time::sleep(pause).await;
        pause = pause.saturating_mul(2).min(CLOCK_INTERVAL.1);
    }
}

/// Checks the disk periodically, and deletes the programs of old k3s releases.
async fn watch_disk(state: Weak<Mutex<HostState>>, data_dir: PathBuf, wake: Arc<Notify>) {
    loop {
        tokio::time::sleep(DISK_INTERVAL).await;
        let Some((mut seen, limits)) = state.upgrade().and_then(|state| {
            let state = lock(&state);
            Some((state.examined.clone()?, state.limits))
        }) else {
            return;
        };
        let data_dir = data_dir.clone();
        let look = move || {
            let booted = clock::wall_seconds().saturating_sub_unsigned(clock::since_boot().as_secs());
            match unpacked::remove_unused(&data_dir, Path::new("/proc"), booted) {
                Ok(removed) if removed.is_empty() => {}
                Ok(removed) => tracing::info!(?removed, "programs of old releases of k3s were deleted"),
                Err(error) => {
                    tracing::warn!(error = %chain(&error), "old programs of k3s could not be deleted")
                }
            }
            host::measure_space(&mut seen, &data_dir, &limits);
            seen
        };
        let Ok(seen) = tokio::task::spawn_blocking(look).await else { continue };
        let Some(state) = state.upgrade() else { return };
        let taken = |examined: &mut Examined| {
            (examined.disk_free_mib, examined.largest) = (seen.disk_free_mib, seen.largest);
        };
        if update(&mut lock(&state), taken) {
            wake.notify_one();
        }
    }
}

/// Records new measurements. Returns whether the machine's class or faults changed.
fn update(state: &mut HostState, change: impl FnOnce(&mut Examined)) -> bool {
    let rules = |state: &HostState| state.short().into_iter().map(|why| why.rule).collect::<Vec<_>>();
    let before = (state.class(), rules(state));
    let Some(examined) = &mut state.examined else { return false };
    change(examined);
    let changed = before != (state.class(), rules(state));
    if changed {
        warn(&state.short());
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edge::clock::Discipline;
    use crate::host::Measured;

    #[test]
    fn a_clock_that_is_off_takes_the_class_away_until_it_is_set() {
        let measured = Measured {
            fdatasync_p99_micros: 900,
            fdatasync_median_micros: 500,
            writes: 30,
            memory_mib: 3_900,
            cores: 2,
        };
        let examined = Examined {
            measured: Known::Yes(measured),
            disk_free_mib: Known::Yes(20_000),
            largest: vec![],
            clock: Known::unknown("the discipline of the clock", "Operation not permitted"),
            peers: vec![],
            paths: vec![],
            certificates: Known::Absent,
        };
        let clock = |offset_micros| Known::Yes(Discipline { synchronised: true, offset_micros });
        let mut state = HostState { examined: Some(examined), ..HostState::default() };
        assert_eq!((state.class(), state.short().len()), (Some(3), 0));
        assert!(!update(&mut state, |seen| seen.clock = clock(300)));
        assert!(update(&mut state, |seen| seen.clock = clock(9_000_000)));
        assert_eq!((state.class(), &*state.short()[0].rule), (Some(0), "host.time.offset"));
        assert!(!update(&mut state, |seen| seen.clock = clock(8_000_000)), "nothing new to act on");
        assert!(update(&mut state, |seen| seen.clock = Known::unknown("the discipline of the clock", "gone")));
        assert_eq!(state.class(), Some(3), "what is not known is on no side");
        let way =
            crate::edge::net::path::PathMtu { bytes: Known::Yes(1_420), own: Some(1_500), silent: false };
        let way = host::PathSeen { peer: "10.0.0.2".into(), mtu: way };
        assert!(state.narrow.take(&["10.0.0.2".parse().unwrap()].into(), &[way]));
        assert_eq!((state.class(), &*state.short()[0].rule), (Some(3), "host.peer.mtu"));
    }

    /// A kubelet of 1.35 refuses what one of 1.33 takes.
    #[test]
    fn a_host_is_judged_by_the_release_that_runs_there_and_anew_for_another_one() {
        let host = Host::new(watch::channel(Arc::default()).1, Arc::default());
        let (old, new) = ("v1.33.1+k3s1", "v1.36.3+k3s1");
        assert!(!host.seen(Some(old)).prepared);
        {
            let mut state = lock(&host.state);
            (state.seen.prepared, state.release) = (true, Some(old.to_owned()));
        }
        let prepared = |release| host.seen(release).prepared;
        assert_eq!((prepared(Some(old)), prepared(None), prepared(Some(new))), (true, true, false));
        let due = |release| host.is_due(Duration::ZERO, release);
        assert_eq!((due(Some(old)), due(None), due(Some(new))), (false, false, true));
    }

    #[test]
    fn a_member_is_warned_of_what_keeps_a_new_machine_out() {
        let tree = crate::host::testing::copy_of("debian-12.cloud-vm.by-hand");
        crate::host::testing::put(tree.path(), "/sys/fs/cgroup/cgroup.controllers", "cpu pids\n");
        let facts = host::probe_as(&host::Tree::new(tree.path()), host::Scope::Live);
        for (k3s_runs, blocked, told) in [(false, true, false), (true, false, true)] {
            let wanted = HostWanted { k3s_runs, ..HostWanted::default() };
            let plan = host::plan(&facts, &wanted);
            let seen = judged(&plan, warnings(&plan, &wanted));
            let is = |why: &Why| why.rule == "host.cgroup.controllers";
            assert_eq!((seen.blocks_all.iter().any(is), seen.short.iter().any(is)), (blocked, told));
        }
    }

    #[test]
    fn a_firewall_that_cannot_be_opened_as_asked_is_a_warning() {
        let tree = crate::host::testing::copy_of("debian-12.cloud-vm.by-hand");
        crate::host::testing::put(
            tree.path(),
            "/etc/iptables/rules.v4",
            "*filter\n-A INPUT -j DROP\nCOMMIT\n",
        );
        let facts = host::probe_as(&host::Tree::new(tree.path()), host::Scope::Live);
        for open_firewall in [false, true] {
            let wanted = HostWanted { open_firewall, ..HostWanted::default() };
            let shown = warnings(&host::plan(&facts, &wanted), &wanted);
            assert_eq!(shown.iter().any(|why| why.rule == "host.firewall"), open_firewall);
        }
    }
}
