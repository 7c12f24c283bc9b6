//! Watches the size of the local etcd, and frees space: it compacts, defragments and clears the NOSPACE alarm.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use muster_backup::sizes::find_largest_kinds;
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_core::status::{KindSize, Status};
use muster_core::types::{Instant, Known, brief, mebibytes};
use muster_host::disk_free;
use muster_k3s::etcd::EtcdReader;
use muster_k3s::etcd::space::SpaceStatus;
use muster_k3s::vitals::etcd_metrics;
use muster_policies::etcd_space::{Alarm, EtcdSpace, SpaceStep, Usage, is_enabled, is_watched};
use muster_sys::edge::clock;
use tokio::task::spawn_blocking;

use muster_daemon::engine::client::Reader;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::tasks::{Output, Probe, Sensor};

const USUAL_INTERVAL: Duration = Duration::from_secs(10);
/// Used under the NOSPACE alarm or without a reading, because k3s may then run for only seconds at a time.
const URGENT_INTERVAL: Duration = Duration::from_secs(2);
/// The quota is read rarely, because it changes only when etcd restarts, and comes from a large metrics page.
const QUOTA_INTERVAL: Duration = Duration::from_secs(600);
const DATABASE: &str = "server/db/etcd/member/snap/db";

#[derive(Clone, Default, PartialEq)]
struct Reading {
    usage: Option<Usage>,
    alarms: Vec<Alarm>,
}

impl Reading {
    fn has_room(&self) -> bool {
        self.alarms.is_empty() && self.usage.is_some_and(|usage| !usage.is_nearly_full())
    }
}

/// Before 3.6, only etcd's metrics have the quota.
fn to_usage(status: &SpaceStatus, quota: u64) -> Usage {
    Usage { file: status.file_bytes, in_use: status.in_use_bytes, revision: status.revision, quota }
}

/// Adds the Node name to each member id.
async fn list_alarms(etcd: &EtcdReader<'_>, full_members: &[u64]) -> anyhow::Result<Vec<Alarm>> {
    if full_members.is_empty() {
        return Ok(Vec::new());
    }

    let members = etcd.members().await?;
    let name = |id: u64| Some(members.iter().find(|member| member.id == id)?.node_name().to_owned());
    Ok(full_members.iter().map(|&member| Alarm { member, node: name(member) }).collect())
}

struct SpaceSensor {
    reader: Reader,
    quota: u64,
    next_quota_read_at: Instant,
}

impl SpaceSensor {
    async fn ask_etcd(&mut self) -> Option<Reading> {
        let now = clock::now();
        if now >= self.next_quota_read_at {
            let metrics = etcd_metrics(&self.reader.http, self.reader.loopback).await;
            self.quota = metrics.yes()?.quota.filter(|quota| *quota > 0)?;
            self.next_quota_read_at = now + QUOTA_INTERVAL;
        }

        let etcd = self.reader.etcd().ok()?;
        let status = etcd.read_space().await.ok()?;
        let alarms = list_alarms(&etcd, &status.full_members).await.ok()?;
        Some(Reading { usage: Some(to_usage(&status, self.quota)), alarms })
    }
}

impl Sensor for SpaceSensor {
    type Reading = Reading;

    async fn read(&mut self, output: &Output<Reading>) -> Duration {
        let reading = self.ask_etcd().await.unwrap_or_default();
        if reading.has_room() {
            // Nothing needs doing, so do not wake the loop.
            output.amend(|last| *last = reading);
            return USUAL_INTERVAL;
        }

        let is_urgent = reading.usage.is_none() || !reading.alarms.is_empty();
        // etcd may have restarted with a larger quota, so read the quota again next time.
        self.next_quota_read_at = Instant::ZERO;
        output.publish(reading);
        if is_urgent { URGENT_INTERVAL } else { USUAL_INTERVAL }
    }
}

struct StepResult {
    usage: Usage,
    largest: Option<Vec<KindSize>>,
}

pub(super) struct SpaceDriver {
    probe: Probe<SpaceSensor>,
    seen: EtcdSpace,
    /// The kinds of objects that take the most space, from the last `Measure` step.
    largest: Vec<KindSize>,
    /// Why the last step has failed, until there is room again.
    failure: Option<String>,
}

impl Driver for SpaceDriver {
    type Feature = EtcdSpace;

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self {
            probe: Probe::new(context.wake),
            seen: EtcdSpace::default(),
            largest: Vec::new(),
            failure: None,
        }
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> EtcdSpace {
        self.seen.is_backing_off = false;
        if let Some(attempt) = context.last_attempt::<SpaceStep>()
            && !attempt.is_running()
        {
            // A step has just ended. Even a failed one may have changed the database, so stop the probe, which
            // discards its reading.
            if self.seen.running.is_some() {
                self.seen.running = None;
                self.probe.stop();
            }
            self.seen.is_backing_off = !attempt.may_retry(tick.now);
            self.failure.clone_from(&attempt.failure);
        }

        let reading = self.probe.get(tick.now);
        if reading.usage.is_some_and(|usage| !usage.is_data_near_quota()) {
            self.largest.clear();
        }
        if reading.has_room() {
            self.failure = None;
        }
        self.seen.record_reading(tick.now, reading.usage, reading.alarms);
        self.seen.clone()
    }

    fn update_sensors(&mut self, seen: View<'_, EtcdSpace>, context: &Context<'_>) {
        let sensor = || SpaceSensor { reader: context.reader(), quota: 0, next_quota_read_at: Instant::ZERO };
        self.probe.run_if(is_watched(seen), sensor);
    }

    async fn perform(
        &mut self,
        step: Admitted<SpaceStep>,
        _: View<'_, EtcdSpace>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let usage = self.seen.usage.context("etcd's size is unknown")?;
        self.seen.running = Some(*step.get());
        // Wake the loop, so that this machine gossips at once that the step is running.
        controls.wake.notify_one();

        let work = run_step(step, controls.reader(), usage.quota);
        Ok(controls.start_job(work, Self::record_result))
    }

    fn show(&mut self, seen: View<'_, EtcdSpace>, _: &Context<'_>, status: &mut Status) {
        // These figures are newer than those of the vitals, and are known even while k3s cannot start.
        if let Some(usage) = self.seen.usage {
            let etcd = status.vitals.etcd.get_or_insert_default();
            etcd.bytes = Some(usage.file);
            etcd.in_use_bytes = Some(usage.in_use);
            etcd.quota_bytes = Some(usage.quota);
            etcd.alarms.retain(|alarm| alarm != "NOSPACE");
            if self.seen.has_alarm() {
                etcd.alarms.push("NOSPACE".to_owned());
            }
        }

        // A failure is shown even if nothing else is known about etcd.
        if self.failure.is_some() && status.vitals.etcd.is_none() {
            status.vitals.etcd = Some(Default::default());
        }
        let Some(etcd) = &mut status.vitals.etcd else { return };
        // `largest` is measured only if the data is still near the quota after a compaction.
        let is_stuck = self.failure.is_some() || !self.largest.is_empty();
        etcd.frees_space = is_enabled(seen) && !is_stuck;
        etcd.not_freed = self.failure.as_deref().map(brief);
        etcd.largest.clone_from(&self.largest);
    }
}

impl SpaceDriver {
    fn record_result(&mut self, StepResult { usage, largest }: StepResult) {
        // Stopping the probe discards its reading from before the step, which would trigger the step again.
        self.probe.stop();
        self.seen.record_success(clock::now(), usage);
        self.failure = None;
        if let Some(largest) = largest {
            self.largest = largest;
        }
    }
}

async fn run_step(step: Admitted<SpaceStep>, reader: Reader, quota: u64) -> anyhow::Result<StepResult> {
    let etcd = reader.etcd_for(&step)?;
    let database = reader.paths.data_dir.join(DATABASE);
    let mut largest = None;

    match step.into_inner() {
        SpaceStep::Compact => etcd.compact().await?,
        SpaceStep::Defragment => {
            etcd.compact().await?;
            // etcd writes a second file before it deletes the first.
            let needed_bytes = etcd.read_space().await?.in_use_bytes;
            let needed_mib = needed_bytes / (1024 * 1024);
            if let Known::Yes(free_mib) = disk_free(&database) {
                let needed = mebibytes(needed_bytes);
                ensure!(free_mib > needed_mib, "defragmentation needs {needed} of free disk space");
            }
            etcd.defragment().await?;
        }
        SpaceStep::Disarm { member } => etcd.clear_alarm(member).await?,
        SpaceStep::Measure => {
            let kinds = spawn_blocking(move || find_largest_kinds(&database)).await?;
            // Hide the cause. It would report a damaged file, although etcd may only have changed it during the read.
            largest = Some(kinds.ok().context("the objects in the database could not be counted")?);
        }
    }

    Ok(StepResult { usage: to_usage(&etcd.read_space().await?, quota), largest })
}

#[cfg(test)]
mod stories;
