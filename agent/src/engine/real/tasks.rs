//! Background work that the loop never waits for: periodic tasks, and jobs with a result. Both stop when
//! their owner is dropped.

use crate::edge::task::spawn;
use std::sync::Arc;

use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;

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
    /// Starts or stops the task. Returns true if this call stopped it, which makes its results stale.
    pub(super) fn keep<F>(&mut self, wanted: bool, looks: impl FnOnce() -> F) -> bool
    where
        F: Future<Output = ()> + Send + 'static,
    {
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
