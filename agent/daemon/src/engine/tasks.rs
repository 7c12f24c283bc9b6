//! Background work that the loop never waits for. A [`Probe`] repeats while it is wanted, and a [`Job`] runs
//! once. Both stop when their owner is dropped. Below, the healer is the one server that manages cluster-wide objects.
//!
//! | probe | in | runs | interval | maximum age |
//! |---|---|---|---|---|
//! | database | `database.rs` | on a server or a possible one | 3 s | 15 s |
//! | survey | `heal/survey.rs` | on a server that serves | 1 or 3 s | 12 s |
//! | instances | `heal/instances.rs` | with a cloud, while machines are unreachable | 5 s to 2 min | |
//! | vanished pollers | `heal/pollers.rs` | on a server that Ready machines poll | 3 s | |
//! | vitals | `report/vitals.rs` | on a server whose k3s runs | 30 s | |
//! | the Nodes that are down | `report/nodes.rs` | on a server whose k3s runs | 30 s; 5 s while one is down | 120 s |
//! | ports | `host/probes.rs` | after the host was prepared | see there | |
//! | hazards of the host | `host/probes.rs` | on a member | 10 min; 60 s while it has one | |
//! | clock, disk | `host/probes.rs` | after the machine was measured | up to 10 min | |
//! | k3s's files | `k3s/repair.rs` | with a role | 1 s to 2 min; a day while k3s is Ready | |
//! | a write to k3s's disk | `k3s/write_test.rs` | unless that disk is still to be mounted | 20 s | |
//! | path MTU | `host/path_mtu.rs` | after the machine was measured | 1 h | |
//! | answers to the group | `group.rs` | with a cloud | 10 s | |
//! | check of new settings | `settings_check.rs` | on a new spare with an external database, or with settings that no server has | once; 15 s while it fails or has no result | |
//! | search for backups | `store_search.rs` | with a store, while no cluster serves | 20 s | 60 s |
//!
//! The probes of the drivers, in `agent/drivers`:
//!
//! | probe | in | runs | interval | maximum age |
//! |---|---|---|---|---|
//! | local volumes | `local_volumes.rs` | on a server that serves | 60 s; 4 s during a termination | 150 s |
//! | add-ons | `add_ons.rs` | on the healer | 60 s; 3 s after a change, and in a drain | |
//! | where add-ons run | `add_on_placement.rs` | on the healer | 15 s to 60 s | |
//! | web ports | `address/traffic.rs` | on a server | 5 s; 1 s while they are closed | |
//! | etcd's space | `etcd_space.rs` | on a server whose k3s runs or starts | 10 s; 2 s under the alarm | |
//! | swap and sysctls | `host_upkeep.rs` | on a prepared host with data | 20 s | |
//! | redundant data | `pruning/mod.rs` | on a Ready member | 1 h | |
//! | the admission policy | `node_protection.rs` | on a server that serves | 10 s | |
//! | leftovers in the API | `leftovers.rs` | on the healer | 5 min; 15 s after a change | |
//! | clues in k3s's log | `pod_tests/mod.rs` | while the pod test fails | 30 s | |
//! | the pods' network | `pod_tests/prober.rs` | on a Ready member | 60 s; 2 to 20 s while it fails | 150 s |
//! | check of the store | `backups/store_check.rs` | with a store, on a server or a possible one | a day; 5 s to 5 min while it fails | |
//! | k3s's sources | `backups/sources.rs` | on a server that serves, with automatic restores | a day | |
//! | heartbeat | `backups/heartbeat.rs` | with a store, on a server that serves | 60 s | |
//! | the administrators' binding | `admin_binding.rs` | on a server that serves | 10 s | |
//! | removed machines | `removals.rs` | on a server | 5 s | 20 s |
//! | workers' Nodes | `token/nodes.rs` | on a server with workers, or after a rotation | 30 s, and 0.2 s for each Node | |
//! | the user's Gateway API | `k3s_upgrade/gateway_api.rs` | on a server that has staged the upgrade to v1.37 | 10 s | |
//! | kured and system-upgrade-controller | `other_tools.rs` | on a server that serves, while a restart or a reboot is due, or a server is down | 3 s | 10 s |
//! | k3s's manifests | `manifests/mod.rs` | on a server | 30 s; 15 s while one is not applied | 120 s |
//! | the pods' addresses | `stranded_pods.rs` | while k3s is Ready | 10 s | |
//! | `healing.wait-for` | `wait_for.rs` | on a server that serves, with that setting | 5 s | 20 s |
//!
//! The engine's jobs: preparing the host (`host/mod.rs`), a drain (`heal/survey/drains.rs`), a check of the local k3s
//! (`trial.rs`), a reset of etcd (`recover.rs`), an Event (`report/events.rs`), a report to the monitor
//! (`report/monitor.rs`), asking the cloud's other machines (`neighbours.rs`), and fetching k3s (`k3s/fetch.rs`).
//! The jobs of the features' steps are in `jobs.rs`.
//!
//! Tasks with their own timing: the floating address and its proxies (the driver `address`), gossip, discovery, the
//! HTTP listeners (`listen.rs`, `report/metrics.rs`), and measuring discarded data (`report/reporter.rs`).

use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_core::types::{Instant, Rule, Why, lock};
use muster_sys::edge::clock;
use muster_sys::edge::task::{Task, spawn};
use tokio::sync::{Notify, oneshot, watch};

const RESTART_DELAY: Duration = Duration::from_secs(5);
/// How long a panic is reported.
const REPORT_PERIOD: Duration = Duration::from_secs(86_400);

/// When and where any task last panicked. The message is left out, because it may quote a secret.
static LAST_PANIC: Mutex<Option<(Instant, String)>> = Mutex::new(None);

/// Makes [`last_panic`] report the panics of this process.
pub fn record_panics() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let place = panic.location().map_or_else(String::new, ToString::to_string);
        *lock(&LAST_PANIC) = Some((clock::now(), place));
        previous_hook(panic);
    }));
}

pub(super) fn last_panic(now: Instant) -> Option<Why> {
    let (_, place) = lock(&LAST_PANIC).clone().filter(|(at, _)| now - *at < REPORT_PERIOD)?;
    Some(Why::new(
        Rule::TaskFailed,
        format!("a background task of Muster failed at {place}"),
        "this is a bug: please report it, with journalctl -u muster. Then run systemctl \
         restart muster",
    ))
}

/// The work of a [`Probe`].
pub trait Sensor: Send + 'static {
    /// The default value means that nothing is known.
    type Reading: Clone + Default + Send + Sync + 'static;
    /// An older reading counts as unknown.
    const MAX_AGE: Duration = Duration::MAX;
    /// The delay before the first reading.
    const DELAY: Duration = Duration::ZERO;

    /// Takes a reading and publishes it. Returns the interval until the next one.
    fn read(&mut self, output: &Output<Self::Reading>) -> impl Future<Output = Duration> + Send;

    /// Clears the reading when the task has stopped or panicked.
    fn clear(reading: &mut Self::Reading) {
        *reading = Default::default();
    }
}

/// A probe's latest reading, and when it was taken.
#[derive(Clone)]
pub struct Output<T> {
    latest: watch::Sender<(Instant, T)>,
    wake: Arc<Notify>,
}

impl<T> Output<T> {
    /// Replaces the reading, and wakes the loop if it differs.
    pub fn publish(&self, reading: T)
    where
        T: PartialEq,
    {
        self.update(|current| {
            let previous = std::mem::replace(current, reading);
            previous != *current
        });
    }

    /// Changes the reading, resets its age, and wakes the loop if `change` returns true.
    pub fn update(&self, change: impl FnOnce(&mut T) -> bool) {
        let changed = self.latest.send_if_modified(|(at, reading)| {
            *at = clock::now();
            change(reading)
        });
        if changed {
            self.wake.notify_one();
        }
    }

    /// Corrects the reading. It keeps its age, and the loop is not woken.
    pub fn amend(&self, change: impl FnOnce(&mut T)) {
        self.latest.send_modify(|(_, reading)| change(reading));
    }

    /// Reads a part of the reading, whatever its age.
    pub fn peek<U>(&self, part: impl FnOnce(&T) -> U) -> U {
        part(&self.latest.borrow().1)
    }
}

/// Runs a [`Sensor`] in the background while it is wanted, and restarts it after a panic.
pub struct Probe<S: Sensor> {
    pub output: Output<S::Reading>,
    task: Option<Task>,
}

impl<S: Sensor> Probe<S> {
    pub fn new(wake: &Arc<Notify>) -> Self {
        let latest = watch::Sender::new(Default::default());
        Self { output: Output { latest, wake: Arc::clone(wake) }, task: None }
    }

    /// The latest reading, or the default if it is older than `MAX_AGE`.
    pub fn get(&self, now: Instant) -> S::Reading {
        let (at, reading) = &*self.output.latest.borrow();
        if now - *at <= S::MAX_AGE { reading.clone() } else { Default::default() }
    }

    /// Starts, restarts or stops the task.
    pub fn run_if(&mut self, wanted: bool, sensor: impl FnOnce() -> S) {
        // A task ends only when it panics. `RESTART_DELAY` prevents a busy loop of panics.
        let panicked = self.task.as_ref().is_some_and(|task| task.0.is_finished());
        if self.is_running() && (panicked || !wanted) {
            self.stop();
        }
        if wanted && !self.is_running() {
            let (mut sensor, output) = (sensor(), self.output.clone());
            let mut pause = if panicked { RESTART_DELAY.max(S::DELAY) } else { S::DELAY };
            self.task = Some(Task(spawn(async move {
                loop {
                    if !pause.is_zero() {
                        tokio::time::sleep(pause).await;
                    }
                    pause = sensor.read(&output).await;
                }
            })));
        }
    }

    /// Starts the sensor, unless it runs.
    pub fn run(&mut self, sensor: impl FnOnce() -> S) {
        self.run_if(true, sensor);
    }

    pub fn is_running(&self) -> bool {
        self.task.is_some()
    }

    /// Stops the task and clears its reading.
    pub fn stop(&mut self) {
        self.task = None;
        self.output.amend(S::clear);
    }
}

/// A slot for one background task at a time, and for its result.
pub(crate) struct Job<T>(Option<(Task, oneshot::Receiver<T>)>);

impl<T> Default for Job<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Send + 'static> Job<T> {
    /// Starts a job that wakes the loop when it ends. If a job is pending, it starts nothing and returns false.
    pub(crate) fn begin(
        &mut self,
        wake: &Arc<Notify>,
        work: impl Future<Output = T> + Send + 'static,
    ) -> bool {
        if self.is_pending() {
            return false;
        }
        let (done, result) = oneshot::channel();
        let wake = Arc::clone(wake);
        let task = spawn(async move {
            // When the owner is gone, nobody waits for the result.
            let _ = done.send(work.await);
            wake.notify_one();
        });
        self.0 = Some((Task(task), result));
        true
    }

    /// Whether a job has begun whose result has not been collected by `poll` yet.
    pub(crate) fn is_pending(&self) -> bool {
        self.0.is_some()
    }

    /// Takes the result, once it is there.
    pub(crate) fn poll(&mut self) -> Option<T> {
        let (_, result) = self.0.as_mut()?;
        match result.try_recv() {
            Err(oneshot::error::TryRecvError::Empty) => None,
            // A job that panicked has no result, and the next one may begin.
            ended => {
                self.0 = None;
                ended.ok()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_core::types::Rule;

    use super::*;

    #[tokio::test]
    async fn a_job_wakes_the_loop_and_gives_its_result_once() {
        let (wake, mut job) = (Arc::new(Notify::new()), Job::default());
        assert!(job.poll().is_none() && !job.is_pending());
        assert!(job.begin(&wake, async { 1 }));
        assert!(!job.begin(&wake, async { 2 }), "one at a time");
        wake.notified().await;
        assert!(job.is_pending(), "its result is still to be taken");
        assert_eq!((job.poll(), job.poll(), job.is_pending()), (Some(1), None, false));
        assert!(job.begin(&wake, async { 3 }));
    }

    /// Publishes its number once, and panics on its next round if the number is 13.
    struct Fixed(Arc<u8>);

    impl Sensor for Fixed {
        type Reading = Option<u8>;
        const MAX_AGE: Duration = Duration::from_secs(10);

        async fn read(&mut self, output: &Output<Option<u8>>) -> Duration {
            assert_ne!(output.peek(|last| *last), Some(13), "on purpose");
            output.publish(Some(*self.0));
            Duration::from_secs(1)
        }
    }

    async fn started(number: &Arc<u8>) -> (Probe<Fixed>, Arc<Notify>) {
        let wake = Arc::new(Notify::new());
        let mut probe = Probe::new(&wake);
        probe.run_if(true, || Fixed(Arc::clone(number)));
        wake.notified().await;
        (probe, wake)
    }

    #[tokio::test(start_paused = true)]
    async fn an_unchanged_reading_does_not_wake_the_loop() {
        let (_probe, wake) = started(&Arc::new(1)).await;
        assert!(tokio::time::timeout(Duration::from_secs(5), wake.notified()).await.is_err());
    }

    #[tokio::test]
    async fn an_old_reading_is_unknown() {
        let (probe, _) = started(&Arc::new(1)).await;
        let now = clock::now();
        assert_eq!((probe.get(now), probe.get(now + 2 * Fixed::MAX_AGE)), (Some(1), None));
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_panics_is_reported_and_started_again() {
        record_panics();
        let (mut probe, wake) = started(&Arc::new(13)).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(last_panic(clock::now()).is_some_and(|why| why.rule == Rule::TaskFailed));
        probe.run_if(true, || Fixed(Arc::new(1)));
        assert_eq!(probe.output.peek(|last| *last), None);
        wake.notified().await;
        assert_eq!(probe.output.peek(|last| *last), Some(1));
    }

    #[tokio::test]
    async fn a_task_ends_with_its_owner_or_when_it_is_not_wanted() {
        let alive = Arc::new(1);
        let (mut probe, wake) = started(&alive).await;
        probe.run_if(true, || unreachable!("it runs already"));
        let (mut job, held) = (Job::default(), Arc::clone(&alive));
        job.begin(&wake, async move {
            std::future::pending::<()>().await;
            drop(held);
        });
        assert_eq!((Arc::strong_count(&alive), probe.is_running()), (3, true));
        probe.run_if(false, || unreachable!("it is not wanted"));
        assert_eq!(probe.output.peek(|last| *last), None);
        drop(job);
        while Arc::strong_count(&alive) > 1 {
            tokio::task::yield_now().await;
        }
    }
}
