//! The sensors that watch a prepared host: its settings, the servers' ports, its clock and its disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use muster_core::config::{Limits, Settings};
use muster_core::decide::ClosedPort;
use muster_core::decide::shortcoming::{latency, offset};
use muster_core::gossip::{PeerView, Role};
use muster_core::ledger::Data;
use muster_core::types::{Instant, Known, Why};
use muster_host::{HostRequirements, OpenPorts, ProbeTarget, SlowCheckResults};
use muster_sys::edge::clock::{self, ClockSync};
use muster_sys::ledger;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::peer_ports::{PROBE_INTERVAL, PeerPorts, server_ports};
use super::{HOST_SLOW_INTERVAL, list_tolerated_faults, warn};
use crate::engine::tasks::{Output, Sensor};

const HAZARD_INTERVAL: Duration = Duration::from_secs(600);
const DISK_INTERVAL: Duration = Duration::from_secs(600);
/// How often the free space alone is read while it is short, so that its warning ends with its cause.
const SPACE_INTERVAL: Duration = Duration::from_secs(20);
/// The interval between clock checks doubles, because a clock settles within minutes of a boot, and drifts over days.
const MIN_CLOCK_INTERVAL: Duration = Duration::from_secs(30);
const MAX_CLOCK_INTERVAL: Duration = Duration::from_secs(600);

/// Finds the faults that a member's host has developed since it was last prepared. It only reports them, so that
/// it never undoes an operator's change.
pub(super) struct HazardSensor {
    state_dir: PathBuf,
    wanted: HostRequirements,
}

impl HazardSensor {
    pub(super) fn new(settings: &Settings, wanted: &HostRequirements) -> Self {
        let wanted = HostRequirements { k3s_runs: true, ..wanted.clone() };
        Self { state_dir: settings.state_dir.clone(), wanted }
    }
}

/// The unmet requirements that only cause a warning, such as those that would block a machine where no k3s runs yet.
pub(super) fn list_hazards(tree: &muster_host::Tree, wanted: &HostRequirements) -> Vec<Why> {
    let facts = muster_host::probe_as(tree, muster_host::Scope::Live);
    list_tolerated_faults(&muster_host::plan(&facts, wanted), wanted)
}

impl Sensor for HazardSensor {
    type Reading = Vec<Why>;
    const DELAY: Duration = HAZARD_INTERVAL;

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let record =
            ledger::known(&self.state_dir).assume_absent("an unreadable ledger parks this machine anyway");
        if !record.is_some_and(|record| record.is_member()) {
            output.publish(Vec::new());
            return HAZARD_INTERVAL;
        }

        let wanted = self.wanted.clone();
        let find_hazards = move || list_hazards(&muster_host::Tree::new(Path::new("/")), &wanted);
        if let Ok(hazards) = spawn_blocking(find_hazards).await {
            output.publish(hazards);
        }
        if output.peek(Vec::is_empty) { HAZARD_INTERVAL } else { HOST_SLOW_INTERVAL }
    }
}

/// Tests whether a firewall blocks the servers' ports, while this machine is not a member.
pub(super) struct PortSensor {
    state_dir: PathBuf,
    has_etcd: bool,
    /// All ports that a machine must open, for the advice.
    ports_to_open: String,
    view: watch::Receiver<Arc<PeerView>>,
    ports: PeerPorts,
}

impl PortSensor {
    pub(super) fn new(
        settings: &Settings,
        wanted: &HostRequirements,
        view: watch::Receiver<Arc<PeerView>>,
    ) -> Self {
        Self {
            state_dir: settings.state_dir.clone(),
            has_etcd: settings.k3s.datastore.is_none(),
            ports_to_open: wanted.ports_to_open.as_ref().map(OpenPorts::describe).unwrap_or_default(),
            view,
            ports: PeerPorts::default(),
        }
    }
}

impl Sensor for PortSensor {
    type Reading = Vec<ClosedPort>;

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let record =
            ledger::known(&self.state_dir).assume_absent("the ledger only selects the ports to probe");
        let data = record.map_or(Data::None, |record| record.data);
        let is_member = matches!(data, Data::Member { .. });
        let needs_etcd_ports = self.has_etcd && matches!(data, Data::Joining { role: Role::Server, .. });
        let wanted = if is_member { Vec::new() } else { server_ports(&self.view.borrow(), needs_etcd_ports) };
        let pending = self.ports.set_wanted(wanted);
        let targets: Vec<ProbeTarget> = pending
            .iter()
            .map(|server| ProbeTarget { host: server.address.to_string(), port: Some(server.port) })
            .collect();
        for (port, result) in pending.into_iter().zip(muster_host::check_ports(&targets).await) {
            self.ports.record(port, &result.answer, clock::now());
        }
        let closed = self.ports.closed(clock::now(), &self.ports_to_open);
        if output.peek(|last| *last != closed) {
            warn(&closed.iter().map(ClosedPort::why).collect::<Vec<_>>());
        }
        output.publish(closed);
        if is_member { HOST_SLOW_INTERVAL } else { PROBE_INTERVAL }
    }
}

/// Checks the clock. A machine with a wrong clock is less likely to be chosen as a server.
pub(super) struct ClockSensor {
    interval: Duration,
    limits: Limits,
}

impl ClockSensor {
    pub(super) fn new(limits: Limits) -> Self {
        Self { interval: Duration::ZERO, limits }
    }
}

impl Sensor for ClockSensor {
    type Reading = Option<Known<ClockSync>>;

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let seen = muster_host::read_clock_sync().await;
        if self.interval.is_zero() {
            tracing::info!(clock = ?seen, "clock asked");
        }
        let is_wrong = seen
            .yes()
            .is_some_and(|clock| offset(clock.synchronised, clock.offset_micros, &self.limits).is_err());
        output.publish(Some(seen));
        let max_interval = if is_wrong { MIN_CLOCK_INTERVAL } else { MAX_CLOCK_INTERVAL };
        self.interval = (2 * self.interval).clamp(MIN_CLOCK_INTERVAL, max_interval);
        self.interval
    }
}

#[derive(Clone)]
pub(super) struct DiskSensor {
    data_dir: PathBuf,
    limits: Limits,
    measurements: SlowCheckResults,
    checked_at: Instant,
}

impl DiskSensor {
    pub(super) fn new(settings: &Settings, measurements: &SlowCheckResults) -> Self {
        Self {
            data_dir: settings.k3s.data_dir.clone(),
            limits: settings.host.limits,
            measurements: measurements.clone(),
            checked_at: clock::now(),
        }
    }

    fn is_low_on_space(&self, free_mib: &Known<u64>) -> bool {
        free_mib.yes().is_some_and(|free| *free < self.limits.min_disk_free_mib)
    }

    /// Whether a check is due: the interval has passed, or a shortage of space has just ended.
    fn is_due(&self, now: Instant) -> bool {
        let has_regained_space = self.is_low_on_space(&self.measurements.disk_free_mib)
            && !self.is_low_on_space(&muster_host::disk_free(&self.data_dir));
        has_regained_space || now - self.checked_at >= DISK_INTERVAL
    }

    fn check(mut self) -> SlowCheckResults {
        // Measure a slow disk again, because the first measurement may have fallen into a busy boot.
        if let Known::Yes(disk) = &self.measurements.measured
            && latency(disk.fdatasync_p99_micros, disk.writes, &self.limits).is_err()
            && let measured @ Known::Yes(_) = muster_host::measure(&self.data_dir)
        {
            self.measurements.measured = measured;
        }
        muster_host::measure_space(&mut self.measurements, &self.data_dir, &self.limits);
        self.measurements
    }
}

impl Sensor for DiskSensor {
    type Reading = Option<SlowCheckResults>;
    const DELAY: Duration = SPACE_INTERVAL;

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let (sensor, now) = (self.clone(), clock::now());
        let check = move || sensor.is_due(now).then(|| sensor.check());
        if let Ok(Some(measurements)) = spawn_blocking(check).await {
            (self.measurements, self.checked_at) = (measurements.clone(), now);
            output.publish(Some(measurements));
        }
        if self.is_low_on_space(&self.measurements.disk_free_mib) { SPACE_INTERVAL } else { DISK_INTERVAL }
    }
}

#[cfg(test)]
mod tests {
    use muster_core::types::Rule;

    use super::*;
    use crate::engine::tasks::Probe;
    use crate::engine::testing::with_engine;

    #[test]
    fn a_disk_is_checked_early_only_when_its_space_is_back() {
        let data = tempfile::tempdir().unwrap();
        let mut measurements = muster_host::examine(data.path());
        measurements.disk_free_mib = Known::Yes(0);
        let is_due = |min_disk_free_mib, elapsed| {
            let limits = Limits { min_disk_free_mib, ..Limits::default() };
            DiskSensor {
                data_dir: data.path().into(),
                limits,
                measurements: measurements.clone(),
                checked_at: Instant::ZERO,
            }
            .is_due(Instant::ZERO + elapsed)
        };
        assert!(is_due(1, SPACE_INTERVAL) && is_due(0, DISK_INTERVAL));
        assert!(!is_due(u64::MAX, SPACE_INTERVAL) && !is_due(0, SPACE_INTERVAL));
    }

    #[test]
    fn a_disk_is_read_often_while_its_space_is_short() {
        with_engine(async |real, _| {
            let mut measurements = SlowCheckResults {
                measured: Known::Absent,
                write_failure: None,
                disk_free_mib: Known::Yes(100),
                largest: Vec::new(),
                clock: Known::Absent,
                peers: Vec::new(),
                paths: Vec::new(),
                certificates: Known::Absent,
            };
            let output = Probe::<DiskSensor>::new(&real.wake).output;
            for (minimum, interval) in [(100, DISK_INTERVAL), (u64::MAX, SPACE_INTERVAL)] {
                real.settings.host.limits.min_disk_free_mib = minimum;
                assert_eq!(DiskSensor::new(&real.settings, &measurements).read(&output).await, interval);
                assert_eq!(output.peek(Clone::clone), None, "no check is due");
            }

            measurements.disk_free_mib = Known::Absent;
            let mut sensor = DiskSensor::new(&real.settings, &measurements);
            tokio::time::sleep(DISK_INTERVAL).await;
            assert_eq!(sensor.read(&output).await, SPACE_INTERVAL);
            assert!(output.peek(Clone::clone).unwrap().disk_free_mib.yes().is_some());
        });
    }

    #[test]
    fn a_machine_that_is_no_member_has_no_hazards_and_tests_its_ports_often() {
        with_engine(async |real, seen| {
            let wanted = HostRequirements::default();
            let output = Probe::<HazardSensor>::new(&real.wake).output;
            output.publish(vec![Why::new(Rule::HostPreparationFailed, "", "")]);
            let mut hazards = HazardSensor::new(&real.settings, &wanted);
            assert_eq!(hazards.read(&output).await, HAZARD_INTERVAL);
            assert!(hazards.wanted.k3s_runs && output.peek(Vec::is_empty));

            let output = Probe::<PortSensor>::new(&real.wake).output;
            let mut ports = PortSensor::new(&real.settings, &wanted, watch::channel(Arc::default()).1);
            assert_eq!(ports.read(&output).await, PROBE_INTERVAL);
            real.edit_record(|record| {
                record.certificate.clone_from(&seen.record.certificate);
                record.data = seen.record.data.clone();
            });
            assert_eq!(ports.read(&output).await, HOST_SLOW_INTERVAL);
        });
    }
}
