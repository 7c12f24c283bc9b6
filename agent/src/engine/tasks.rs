//! Background work that the loop never waits for: periodic tasks, and jobs with a result. Both stop when
//! their owner is dropped.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;

use crate::edge::clock;
use crate::edge::task::spawn;
use crate::types::{Rule, Why, lock};

const RESTART_DELAY: Duration = Duration::from_secs(5);
/// How long a panic is reported.
const REPORT_PERIOD: Duration = Duration::from_secs(86_400);

/// When and where any task last panicked. The message is left out, because it may quote a secret.
static LAST_PANIC: Mutex<Option<(Duration, String)>> = Mutex::new(None);

/// Makes [`last_panic`] report the panics of this process.
pub(crate) fn record_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let place = panic.location().map_or_else(String::new, ToString::to_string);
        *lock(&LAST_PANIC) = Some((clock::since_boot(), place));
        print(panic);
    }));
}

pub(super) fn last_panic(now: Duration) -> Option<Why> {
    let (_, place) = lock(&LAST_PANIC).clone().filter(|(at, _)| now.saturating_sub(*at) < REPORT_PERIOD)?;
    let detail = format!("a background task of Muster failed at {place}");
    let next =
        "this is a bug: please report it, with journalctl -u muster. Then run systemctl restart muster";
    Some(Why::new(Rule::TaskFailed, detail, next))
}

struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A task that repeats while it is wanted.
#[derive(Default)]
pub(super) struct Periodic(Option<Task>);

impl Periodic {
    /// Starts, restarts or stops the task. Returns true if its results are stale, because it has ended.
    pub(super) fn keep<F>(&mut self, wanted: bool, looks: impl FnOnce() -> F) -> bool
    where
        F: Future<Output = ()> + Send + 'static,
    {
        // A task ends only when it panics. The pause keeps one that panics at once from spinning.
        if let Some(ended) = self.0.as_mut().filter(|task| wanted && task.0.is_finished()) {
            let again = looks();
            *ended = Task(spawn(async move {
                tokio::time::sleep(RESTART_DELAY).await;
                again.await;
            }));
            return true;
        }
        if wanted && self.0.is_none() {
            self.0 = Some(Task(spawn(looks())));
        }
        !wanted && self.stop()
    }

    pub(super) fn is_running(&self) -> bool {
        self.0.is_some()
    }

    /// Returns false if the task was not running.
    pub(super) fn stop(&mut self) -> bool {
        self.0.take().is_some()
    }
}

/// Work with a result, one piece at a time.
pub(super) struct Job<T>(Option<(Task, oneshot::Receiver<T>)>);

impl<T> Default for Job<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Send + 'static> Job<T> {
    /// Starts a job that wakes the loop when it ends. Returns false while another one runs or its result is
    /// uncollected.
    pub(super) fn begin(
        &mut self,
        wake: &Arc<Notify>,
        work: impl Future<Output = T> + Send + 'static,
    ) -> bool {
        if self.runs() {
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

    pub(super) fn runs(&self) -> bool {
        self.0.is_some()
    }

    /// Takes the result, once it is there.
    pub(super) fn poll(&mut self) -> Option<T> {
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
    use super::*;

    #[tokio::test]
    async fn a_job_wakes_the_loop_and_gives_its_result_once() {
        let (wake, mut job) = (Arc::new(Notify::new()), Job::default());
        assert!(job.poll().is_none() && !job.runs());
        assert!(job.begin(&wake, async { 1 }));
        assert!(!job.begin(&wake, async { 2 }), "one at a time");
        wake.notified().await;
        assert!(job.runs(), "its result is still to be taken");
        assert_eq!((job.poll(), job.poll(), job.runs()), (Some(1), None, false));
        assert!(job.begin(&wake, async { 3 }));
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_panics_is_reported_and_started_again() {
        record_panics();
        let mut periodic = Periodic::default();
        periodic.keep(true, || async { panic!("on purpose") });
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(last_panic(clock::since_boot()).is_some_and(|why| why.rule == Rule::TaskFailed));
        let (ran, has_run) = oneshot::channel();
        assert!(periodic.keep(true, || async { ran.send(()).unwrap() }), "its results are stale");
        has_run.await.unwrap();
    }

    #[tokio::test]
    async fn what_runs_ends_with_its_owner_or_when_it_is_not_wanted() {
        let alive = Arc::new(());
        let forever = |held: Arc<()>| async move {
            let _held = held;
            std::future::pending::<()>().await;
        };
        let mut looks = Periodic::default();
        assert!(!looks.keep(false, || forever(Arc::clone(&alive))));
        for _ in 0..2 {
            assert!(!looks.keep(true, || forever(Arc::clone(&alive))));
        }
        let mut job = Job::default();
        job.begin(&Arc::default(), forever(Arc::clone(&alive)));
        assert_eq!((Arc::strong_count(&alive), looks.is_running()), (3, true));
        assert!(looks.keep(false, || forever(Arc::clone(&alive))), "what they found is old");
        drop(job);
        while Arc::strong_count(&alive) > 1 {
            tokio::task::yield_now().await;
        }
    }
}
