//! The background jobs of the features' steps. The engine owns them, and not the drivers, so that the runner
//! always learns how a job ended.

use std::any::Any;
use std::pin::Pin;
use std::sync::Arc;

use anyhow::anyhow;
use muster_core::feature::FeatureStep;
use tokio::sync::Notify;

use super::tasks::Job;

/// Gives a job's result to its driver.
pub(super) type Delivery = Box<dyn FnOnce(&mut dyn Any) + Send>;
pub(super) type StepWork = Pin<Box<dyn Future<Output = anyhow::Result<Delivery>> + Send>>;

#[derive(Default)]
pub(super) struct StepJobs(Vec<(FeatureStep, Job<anyhow::Result<Delivery>>)>);

impl StepJobs {
    pub(super) fn begin(&mut self, step: FeatureStep, work: StepWork, wake: &Arc<Notify>) {
        let mut job = Job::default();
        job.begin(wake, work);
        self.0.push((step, job));
    }

    pub(super) fn cancel(&mut self, step: &FeatureStep) {
        self.0.retain(|(running, _)| running != step);
    }

    pub(super) fn take_ended(&mut self) -> Vec<(FeatureStep, anyhow::Result<Delivery>)> {
        let mut ended = Vec::new();
        for (step, mut job) in std::mem::take(&mut self.0) {
            match job.poll() {
                Some(result) => ended.push((step, result)),
                None if job.is_pending() => self.0.push((step, job)),
                // It has panicked.
                None => ended.push((step, Err(anyhow!("the attempt ended without a result")))),
            }
        }
        ended
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use muster_policies::stranded_pods::RestartPods;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_panic_is_a_failure_and_a_cancelled_job_has_no_result() {
        let step = FeatureStep::new("test", RestartPods);
        for is_cancelled in [false, true] {
            let mut jobs = StepJobs::default();
            jobs.begin(step.clone(), Box::pin(async { panic!("a bug") }), &Arc::default());
            assert!(jobs.take_ended().is_empty());
            if is_cancelled {
                jobs.cancel(&step);
            }

            tokio::time::sleep(Duration::from_secs(1)).await;
            let failures = jobs.take_ended().iter().filter(|(_, result)| result.is_err()).count();
            assert_eq!(failures, usize::from(!is_cancelled));
        }
    }
}
