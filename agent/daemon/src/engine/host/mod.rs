//! Prepares the host for k3s and measures the machine, in the background. One run of the preparation is a "pass".
//! The measurements give the machine a class, which ranks its fitness as a server. A changed result wakes the
//! loop.

pub(super) mod duplicates;
pub(super) mod path_mtu;
pub(super) mod peer_ports;
pub(super) mod pods;
mod probes;

use std::borrow::Cow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use muster_core::config::{Limits, Settings};
use muster_core::decide::HostSeen;
use muster_core::gossip::PeerView;
use muster_core::profile::{Blocks, row};
use muster_core::types::{Instant, Known, Rule, Why, chain};
use muster_host::{HostPlan, HostRequirements, LocalMachine, Machine, SlowCheckResults};
use muster_k3s::config::render::DEFAULT_SHUTDOWN_GRACE;
use muster_sys::edge::clock;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;

use self::path_mtu::PathSensor;
use self::probes::{ClockSensor, DiskSensor, HazardSensor, PortSensor};
use super::tasks::{Job, Probe};

/// How soon a host with a blocking fault is checked again. A fix must show within seconds.
const BLOCKED_HOST_INTERVAL: Duration = Duration::from_secs(2);
/// How soon a host is checked again if its faults block nothing.
const HOST_SLOW_INTERVAL: Duration = Duration::from_secs(60);
/// How soon a host is checked again if Muster manages its firewall, which must admit new nodes.
const FIREWALL_INTERVAL: Duration = Duration::from_secs(20);

pub(super) struct Host {
    job: Job<JobResult>,
    last_pass: Pass,
    measurements: Option<SlowCheckResults>,
    limits: Limits,
    /// How long logind must let the kubelet delay a shutdown. A change makes a pass due.
    shutdown_period: Duration,
    has_new_shutdown_period: bool,
    ports: Probe<PortSensor>,
    hazards: Probe<HazardSensor>,
    clock: Probe<ClockSensor>,
    disk: Probe<DiskSensor>,
    paths: Probe<PathSensor>,
    view: watch::Receiver<Arc<PeerView>>,
    wake: Arc<Notify>,
}

struct JobResult {
    pass: Pass,
    /// `None` if the machine had been measured before, or if measuring failed.
    measurements: Option<SlowCheckResults>,
}

/// The result of preparing the host once.
#[derive(Default)]
struct Pass {
    /// What decisions read: whether the host is prepared, and which faults block k3s.
    seen: HostSeen,
    /// The faults that are reported, but block nothing on this machine.
    tolerated: Vec<Why>,
    /// Whether the kubelet of `release` would refuse this host's cgroups.
    has_old_cgroups: bool,
    wanted: HostRequirements,
    /// The k3s release for which the host was checked, if it was known.
    release: Option<String>,
    ended_at: Instant,
}

impl Pass {
    fn is_for(&self, release: Option<&str>) -> bool {
        release.is_none() || self.release.as_deref() == release
    }
}

impl Host {
    pub(super) fn new(view: watch::Receiver<Arc<PeerView>>, wake: &Arc<Notify>) -> Self {
        Self {
            job: Job::default(),
            last_pass: Pass::default(),
            measurements: None,
            limits: Limits::default(),
            shutdown_period: DEFAULT_SHUTDOWN_GRACE,
            has_new_shutdown_period: false,
            ports: Probe::new(wake),
            hazards: Probe::new(wake),
            clock: Probe::new(wake),
            disk: Probe::new(wake),
            paths: Probe::new(wake),
            view,
            wake: Arc::clone(wake),
        }
    }

    /// Collects a finished pass and the latest measurements. Logs the warnings when they change.
    pub(super) fn refresh(&mut self, now: Instant) {
        if let Some(JobResult { pass, measurements }) = self.job.poll() {
            self.last_pass = pass;
            self.measurements = measurements.or(self.measurements.take());
        }
        let Some(mut measurements) = self.measurements.clone() else { return };
        if let Some(clock) = self.clock.get(now) {
            measurements.clock = clock;
        }
        if let Some(disk) = self.disk.get(now) {
            // The sensor copies all measurements, but renews only free space, largest directories and latency.
            measurements.disk_free_mib = disk.disk_free_mib;
            measurements.largest = disk.largest;
            measurements.measured = disk.measured;
        }
        let before = self.class_and_warning_rules();
        self.measurements = Some(measurements);
        if self.class_and_warning_rules() != before {
            warn(&self.warnings());
        }
    }

    fn class_and_warning_rules(&self) -> (u8, Vec<Cow<'static, str>>) {
        (self.class(), self.warnings().into_iter().map(|why| why.rule).collect())
    }

    pub(super) fn run_probes(&mut self, settings: &Settings) {
        let (prepared, wanted) = (self.last_pass.seen.prepared, &self.last_pass.wanted);
        self.ports.run_if(prepared, || PortSensor::new(settings, wanted, self.view.clone()));
        self.hazards.run_if(prepared, || HazardSensor::new(settings, wanted));
        let Some(measurements) = &self.measurements else { return };
        self.clock.run(|| ClockSensor::new(settings.host.limits));
        self.disk.run(|| DiskSensor::new(settings, measurements));
        self.paths.run(|| PathSensor::new(self.view.clone()));
    }

    /// The result of the last pass. The host counts as prepared only for the release of that pass.
    pub(super) fn seen(&self, release: Option<&str>) -> HostSeen {
        let mut seen = self.last_pass.seen.clone();
        seen.prepared = seen.prepared && self.last_pass.is_for(release);
        seen.closed_ports = self.ports.output.peek(Clone::clone);
        seen
    }

    /// What a running k3s needs of this host. `None` until the host is prepared.
    pub(super) fn profile(&self) -> Option<HostRequirements> {
        let Pass { seen, wanted, .. } = &self.last_pass;
        seen.prepared.then(|| HostRequirements { k3s_runs: true, ..wanted.clone() })
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn assume_prepared(&mut self, release: Option<&str>) {
        self.last_pass.seen.prepared = true;
        self.last_pass.release = release.map(str::to_owned);
    }

    /// Why a running k3s must not be restarted into this release yet.
    pub(super) fn find_host_blocker(&self, release: &str) -> Option<String> {
        if !self.seen(Some(release)).prepared {
            return Some(format!("waits until this host has been checked for {release}"));
        }
        let rule = Rule::HostCgroupVersion;
        self.last_pass
            .has_old_cgroups
            .then(|| format!("waits, because {release} would not start on this host: see {rule}"))
    }

    /// The machine's class; the middle one until it is measured.
    pub(super) fn class(&self) -> u8 {
        self.measured_class().unwrap_or(1)
    }

    fn measured_class(&self) -> Option<u8> {
        muster_host::fitness(self.measurements.as_ref()?, &self.limits)
    }

    /// The host's current warnings. A small path MTU is among them but does not lower the class, because it is the
    /// fault of the network between two machines.
    pub(super) fn warnings(&self) -> Vec<Why> {
        let mut warnings = self.last_pass.tolerated.clone();
        if let Some(measurements) = &self.measurements {
            warnings.extend(muster_host::list_violated_limits(measurements, &self.limits));
        }
        self.paths.output.peek(|path_mtus| warnings.extend(path_mtus.warnings()));
        for hazard in self.hazards.output.peek(Clone::clone) {
            if warnings.iter().all(|known| known.rule != hazard.rule) {
                warnings.push(hazard);
            }
        }
        warnings
    }

    pub(super) fn follow_shutdown_period(&mut self, period: Duration) {
        let needed = period.max(DEFAULT_SHUTDOWN_GRACE);
        if needed != self.shutdown_period {
            self.shutdown_period = needed;
            self.has_new_shutdown_period = true;
        }
    }

    /// Whether a pass is due: something is wrong or outdated, or k3s starts with another release next.
    pub(super) fn is_due(&self, now: Instant, release: Option<&str>) -> bool {
        let Pass { seen, tolerated, ended_at, wanted, .. } = &self.last_pass;
        let is_blocked = !seen.blocks_all.is_empty() || !seen.blocks_server.is_empty();
        let age = now - *ended_at;
        let needs_recheck = (is_blocked && age >= BLOCKED_HOST_INTERVAL)
            || (wanted.open_firewall && age >= FIREWALL_INTERVAL)
            || (!tolerated.is_empty() && age >= HOST_SLOW_INTERVAL);
        let is_outdated = !self.last_pass.is_for(release) || self.has_new_shutdown_period;
        seen.prepared && (needs_recheck || is_outdated) && !self.job.is_pending()
    }

    /// Starts a pass, unless one runs.
    pub(super) fn begin(&mut self, settings: &Settings, k3s_runs: bool, release: Option<&str>) -> bool {
        let release = release.map(ToOwned::to_owned);
        let k3s_version = release.clone().unwrap_or_default();
        let muster_runs = true;
        let wanted =
            HostRequirements { k3s_version, ..HostRequirements::of(settings, k3s_runs, muster_runs) };
        self.limits = settings.host.limits;
        if self.job.is_pending() {
            return false;
        }

        // The pass that starts below applies the new shutdown period.
        self.has_new_shutdown_period = false;
        let limits = self.limits;
        let needs_measuring = self.measured_class().is_none();
        let (state_dir, data_dir) = (settings.state_dir.clone(), settings.k3s.data_dir.clone());
        self.job.begin(&self.wake, async move {
            let pass = prepare(&state_dir, &wanted).await;
            let measurements = if needs_measuring { measure(data_dir, limits).await } else { None };
            JobResult { pass: Pass { wanted, release, ended_at: clock::now(), ..pass }, measurements }
        })
    }
}

/// Builds a pass's result, with the plan's findings sorted by what they block.
fn build_pass(plan: &HostPlan, tolerated: Vec<Why>) -> Pass {
    let faults_that_block = |blocks| {
        let findings = plan.findings.iter().filter(move |finding| finding.blocks == blocks);
        findings.map(|finding| finding.why.clone()).collect()
    };
    let finding = |row: &str| plan.findings.iter().find(|finding| finding.row == row);
    let firewall_fault = finding("firewall").map(|finding| finding.why.clone());
    let seen = HostSeen {
        prepared: true,
        blocks_all: faults_that_block(Blocks::Everything),
        blocks_server: faults_that_block(Blocks::Server),
        firewall: firewall_fault.filter(|why| !tolerated.contains(why)),
        ..HostSeen::default()
    };
    let has_old_cgroups =
        finding("cgroup.version").is_some_and(|finding| finding.verdict == muster_host::HostVerdict::Missing);
    Pass { seen, tolerated, has_old_cgroups, ..Pass::default() }
}

/// The findings that `muster why` shows although they block nothing. A finding's `row` names its check.
/// - Faults that would block a new machine, on a machine where k3s already runs.
/// - A firewall that the settings ask to open, and that Muster cannot open.
/// - Missing files that a spare needs to become a server, a missing SELinux policy, and automatic reboots.
fn list_tolerated_faults(plan: &HostPlan, wanted: &HostRequirements) -> Vec<Why> {
    let blocks_new_machine = |name: &str| row(name).is_some_and(|row| row.blocks == Blocks::Everything);
    let is_reported = |finding: &&muster_host::HostFinding| {
        let shown = (wanted.k3s_runs && blocks_new_machine(&finding.row))
            || (wanted.open_firewall && finding.row == "firewall")
            || ["server-files", "selinux", "automatic-reboot"].contains(&&*finding.row);
        shown && finding.verdict == muster_host::HostVerdict::Missing
    };
    plan.findings.iter().filter(is_reported).map(|finding| finding.why.clone()).collect()
}

async fn prepare(state_dir: &std::path::Path, wanted: &HostRequirements) -> Pass {
    let mut machine = LocalMachine::live(state_dir);
    match muster_host::prepare(&mut machine, wanted).await {
        Ok(prepared) => {
            for report in prepared.reports.iter().filter(|report| !report.succeeded()) {
                tracing::warn!(row = %report.row, what = %report.what, outcome = ?report.outcome, "host step did not succeed");
            }
            build_pass(&prepared.plan, list_tolerated_faults(&prepared.plan, wanted))
        }
        // If the journal of host changes cannot be read, a member stops changing the host but keeps running.
        Err(error) if wanted.k3s_runs => {
            let plan = muster_host::plan(&muster_host::probe_as(machine.tree(), machine.scope()), wanted);
            let next = "nothing is changed on this host until it can be read; k3s keeps running";
            build_pass(&plan, vec![Why::new(Rule::HostPreparationFailed, chain(&error), next)])
        }
        Err(error) => {
            let next = "nothing runs here until the host has been checked; tried again";
            let blocks_all = vec![Why::new(Rule::HostPreparationFailed, chain(&error), next)];
            Pass { seen: HostSeen { prepared: true, blocks_all, ..HostSeen::default() }, ..Pass::default() }
        }
    }
}

/// Measures the machine. `None` if the result gives no class.
async fn measure(data_dir: PathBuf, limits: Limits) -> Option<SlowCheckResults> {
    let examine = move || {
        let mut seen = muster_host::examine(&data_dir);
        muster_host::measure_space(&mut seen, &data_dir, &limits);
        seen
    };
    let seen = spawn_blocking(examine).await.ok()?;
    let class = muster_host::fitness(&seen, &limits)?;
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
    warn(&muster_host::list_violated_limits(&seen, &limits));
    Some(seen)
}

fn warn<'a>(warnings: impl IntoIterator<Item = &'a Why>) {
    for why in warnings {
        tracing::warn!(rule = %why.rule, "{}: {}", why.detail, why.next);
    }
}

#[cfg(test)]
mod tests {
    use muster_host::MachineMeasurements;
    use muster_sys::edge::clock::ClockSync;

    use super::*;

    #[test]
    fn a_clock_that_is_off_takes_the_class_away_until_it_is_set() {
        let measured = MachineMeasurements::GOOD;
        let measurements = SlowCheckResults {
            measured: Known::Yes(measured),
            write_failure: None,
            disk_free_mib: Known::Yes(20_000),
            largest: vec![],
            clock: Known::unknown("the discipline of the clock", "Operation not permitted"),
            peers: vec![],
            paths: vec![],
            certificates: Known::Absent,
        };
        let clock = |offset_micros| Known::Yes(ClockSync { synchronised: true, offset_micros });
        let mut host = Host::new(watch::channel(Arc::default()).1, &Arc::default());
        host.measurements = Some(measurements);
        let mut with_clock = |reading| {
            host.clock.output.publish(Some(reading));
            host.refresh(Instant::ZERO);
            (host.class(), host.warnings().first().map(|why| why.rule.to_string()))
        };
        assert_eq!(with_clock(clock(300)), (3, None));
        assert_eq!(with_clock(clock(9_000_000)), (0, Some("host.time.offset".to_owned())));
        assert_eq!(with_clock(Known::unknown("the discipline of the clock", "gone")), (3, None));
        let mtu = muster_sys::edge::net::path::PathMtu {
            bytes: Known::Yes(1_420),
            own: Some(1_500),
            silent: false,
        };
        let path = muster_host::PeerPathMtu { peer: "10.0.0.2".into(), mtu };
        host.paths
            .output
            .update(|path_mtus| path_mtus.update(&["10.0.0.2".parse().unwrap()].into(), &[path]));
        assert_eq!((host.class(), &*host.warnings()[0].rule), (3, "host.peer.mtu"));
    }

    /// A kubelet of 1.35 refuses hosts that one of 1.33 accepts.
    #[test]
    fn a_host_is_judged_by_the_release_that_runs_there_and_anew_for_another_one() {
        let mut host = Host::new(watch::channel(Arc::default()).1, &Arc::default());
        let (old, new) = ("v1.33.1+k3s1", "v1.36.3+k3s1");
        assert!(!host.seen(Some(old)).prepared);
        (host.last_pass.seen.prepared, host.last_pass.release) = (true, Some(old.to_owned()));
        let prepared = |release| host.seen(release).prepared;
        assert_eq!((prepared(Some(old)), prepared(None), prepared(Some(new))), (true, true, false));
        let due = |release| host.is_due(Instant::ZERO, release);
        assert_eq!((due(Some(old)), due(None), due(Some(new))), (false, false, true));
    }

    #[test]
    fn a_member_is_warned_of_what_keeps_a_new_machine_out() {
        let tree = muster_host::testing::copy_of("debian-12.cloud-vm.by-hand");
        muster_host::testing::put(tree.path(), "/sys/fs/cgroup/cgroup.controllers", "cpu pids\n");
        let facts = muster_host::probe_as(&muster_host::Tree::new(tree.path()), muster_host::Scope::Live);
        for (k3s_runs, blocked, told) in [(false, true, false), (true, false, true)] {
            let wanted = HostRequirements { k3s_runs, ..HostRequirements::default() };
            let plan = muster_host::plan(&facts, &wanted);
            let Pass { seen, tolerated, .. } = build_pass(&plan, list_tolerated_faults(&plan, &wanted));
            let is = |why: &Why| why.rule == "host.cgroup.controllers";
            assert_eq!((seen.blocks_all.iter().any(is), tolerated.iter().any(is)), (blocked, told));
        }
    }

    #[test]
    fn a_firewall_that_cannot_be_opened_as_asked_is_a_warning() {
        let tree = muster_host::testing::copy_of("debian-12.cloud-vm.by-hand");
        muster_host::testing::put(
            tree.path(),
            "/etc/iptables/rules.v4",
            "*filter\n-A INPUT -j DROP\nCOMMIT\n",
        );
        let facts = muster_host::probe_as(&muster_host::Tree::new(tree.path()), muster_host::Scope::Live);
        for open_firewall in [false, true] {
            let wanted = HostRequirements { open_firewall, ..HostRequirements::default() };
            let shown = list_tolerated_faults(&muster_host::plan(&facts, &wanted), &wanted);
            assert_eq!(shown.iter().any(|finding| finding.rule == "host.firewall"), open_firewall);
        }
    }

    #[test]
    fn selinux_without_a_policy_for_the_data_of_k3s_is_reported() {
        for (system, data_dir, cause) in [
            ("rocky-9.minimal.by-hand", "/var/lib/rancher/k3s", Some("is not installed")),
            ("almalinux-10.minimal.by-hand", "/srv/k3s", Some("does not cover /srv/k3s")),
            ("almalinux-10.minimal.by-hand", "/var/lib/rancher/k3s/", None),
            ("debian-12.cloud-vm.by-hand", "/srv/k3s", None),
        ] {
            let tree = muster_host::testing::copy_of(system);
            let wanted = HostRequirements {
                k3s_runs: true,
                data_dir: Some(data_dir.into()),
                ..HostRequirements::default()
            };
            let hazards = probes::list_hazards(&muster_host::Tree::new(tree.path()), &wanted);

            let found = hazards.iter().find(|why| why.rule == "host.selinux");
            assert_eq!(found.is_some(), cause.is_some(), "{system} with {data_dir}");
            assert!(found.zip(cause).is_none_or(|(why, cause)| why.detail.contains(cause)));
        }
    }

    #[test]
    fn a_hazard_that_comes_after_the_last_pass_is_reported_once_and_for_as_long_as_it_is_there() {
        let tree = muster_host::testing::copy_of("debian-12.cloud-vm.by-hand");
        let wanted = HostRequirements { k3s_runs: true, ..HostRequirements::default() };
        let mut host = Host::new(watch::channel(Arc::default()).1, &Arc::default());
        let count = |host: &Host, controllers: &str| {
            muster_host::testing::put(tree.path(), "/sys/fs/cgroup/cgroup.controllers", controllers);
            host.hazards.output.publish(probes::list_hazards(&muster_host::Tree::new(tree.path()), &wanted));
            host.warnings().iter().filter(|why| why.rule == "host.cgroup.controllers").count()
        };

        let (whole, lacking) = ("cpuset cpu io memory pids\n", "cpu pids\n");
        assert_eq!(
            [whole, lacking, whole, lacking].map(|controllers| count(&host, controllers)),
            [0, 1, 0, 1]
        );

        host.last_pass.tolerated = host.hazards.output.peek(Clone::clone);
        assert_eq!(count(&host, lacking), 1);
    }

    const RELEASE: &str = "v1.36.3+k3s1";

    fn build_prepared() -> Host {
        let mut host = Host::new(watch::channel(Arc::default()).1, &Arc::default());
        host.assume_prepared(Some(RELEASE));
        host.last_pass.ended_at = Instant::from_secs(1_000);
        host
    }

    fn build_fault() -> Vec<Why> {
        vec![Why::new(Rule::HostPreparationFailed, "", "")]
    }

    #[test]
    fn the_worse_a_fault_is_the_sooner_the_host_is_checked_again() {
        type Change = fn(&mut Pass);
        let cases: [(Change, Option<u64>); 5] = [
            (|_| {}, None),
            (|pass| pass.seen.blocks_all = build_fault(), Some(2)),
            (|pass| pass.seen.blocks_server = build_fault(), Some(2)),
            (|pass| pass.wanted.open_firewall = true, Some(20)),
            (|pass| pass.tolerated = build_fault(), Some(60)),
        ];
        for (change, seconds) in cases {
            let mut host = build_prepared();
            change(&mut host.last_pass);
            assert_eq!((0..100).find(|age| host.is_due(Instant::from_secs(1_000 + age), None)), seconds);
        }
    }

    #[tokio::test]
    async fn a_longer_shutdown_makes_a_pass_due_unless_one_is_running() {
        let mut host = build_prepared();
        for (period, is_due) in [(DEFAULT_SHUTDOWN_GRACE / 2, false), (DEFAULT_SHUTDOWN_GRACE * 2, true)] {
            host.follow_shutdown_period(period);
            assert_eq!(host.is_due(Instant::ZERO, None), is_due);
        }
        host.job.begin(&Arc::default(), std::future::pending());
        assert!(!host.is_due(Instant::ZERO, None));
    }

    #[test]
    fn k3s_is_restarted_only_into_a_release_for_which_the_host_is_fit() {
        let mut host = build_prepared();
        assert_eq!(host.find_host_blocker(RELEASE), None);
        assert!(host.find_host_blocker("v1.37.1+k3s1").unwrap().contains("has been checked"));
        host.last_pass.has_old_cgroups = true;
        assert!(host.find_host_blocker(RELEASE).unwrap().contains("would not start"));

        assert!(host.profile().unwrap().k3s_runs);
        host.last_pass.seen.prepared = false;
        assert_eq!(host.profile(), None);
    }

    #[test]
    fn a_pass_sorts_its_findings_by_what_they_block() {
        let tree = muster_host::testing::copy_of("debian-12.cloud-vm.by-hand");
        muster_host::testing::put(
            tree.path(),
            "/etc/iptables/rules.v4",
            "*filter\n-A INPUT -j DROP\nCOMMIT\n",
        );
        let facts = muster_host::probe_as(&muster_host::Tree::new(tree.path()), muster_host::Scope::Live);
        for open_firewall in [false, true] {
            let wanted = HostRequirements { open_firewall, ..HostRequirements::default() };
            let plan = muster_host::plan(&facts, &wanted);
            let pass = build_pass(&plan, list_tolerated_faults(&plan, &wanted));
            assert!(pass.seen.prepared && !pass.has_old_cgroups);
            let rule = pass.seen.firewall.as_ref().map(|why| &*why.rule);
            assert_eq!(
                rule,
                (!open_firewall).then_some("host.firewall"),
                "a tolerated one is reported already"
            );
        }

        let mut plan = muster_host::plan(&facts, &HostRequirements::default());
        let mut finding = plan.findings.remove(0);
        finding.row = "cgroup.version".into();
        (finding.blocks, finding.verdict) = (Blocks::Server, muster_host::HostVerdict::Missing);
        plan.findings = vec![finding];
        let pass = build_pass(&plan, Vec::new());
        assert_eq!(
            (pass.seen.blocks_all.len(), pass.seen.blocks_server.len(), pass.has_old_cgroups),
            (0, 1, true)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_finished_pass_is_collected_and_starts_the_sensors() {
        let mut host = Host::new(watch::channel(Arc::default()).1, &Arc::default());
        let settings = muster_core::config::testing::settings(&[]);
        host.run_probes(&settings);
        assert_eq!((host.class(), host.ports.is_running()), (1, false));

        let pass = Pass { tolerated: build_fault(), ..build_prepared().last_pass };
        host.job.begin(&host.wake, async { JobResult { pass, measurements: None } });
        host.wake.notified().await;
        host.refresh(Instant::ZERO);
        host.run_probes(&settings);
        assert_eq!(host.warnings(), build_fault());
        assert!(host.ports.is_running() && host.hazards.is_running() && !host.disk.is_running());
    }
}
