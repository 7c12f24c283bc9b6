//! Runs on a server, and tests whether a machine that asks for it can start a pod. The result (the "answer") is
//! written to that machine's Node. When the machine withdraws its request, the pod and the answer are deleted.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use muster_core::feature::PodResult;
use muster_core::types::brief;
use muster_policies::pod_tests::{Assignment, Part, PodAnswer};
use muster_requests::test_pod::{Progress, TestPod};
use muster_sys::edge::clock;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::sleep;

use muster_daemon::engine::client::Writer;

/// How long an obstacle may last before the test fails. Even a healthy start has some, such as a network that is
/// not up yet. It cannot be much longer, because stuck pods must be reported within 90 s, and the machine may take
/// 35 s of that to ask for a test.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a pod may fail to start without a visible obstacle before the test fails.
const WAITING_TIMEOUT: Duration = Duration::from_secs(75);
/// After this time the pod is replaced, which resets the kubelet's backoff and frees the slot for other machines.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(120);
/// For so long, a pod that has failed to start is replaced at once. A Node is Ready a moment before its network plugin
/// is, and the kubelet would wait up to 15 s before it tries the same pod again.
const QUICK_RETRY_PERIOD: Duration = Duration::from_secs(10);
const FAST_INTERVAL: Duration = Duration::from_millis(500);
const SLOW_INTERVAL: Duration = Duration::from_secs(5);
const REPEAT_INTERVAL: Duration = Duration::from_secs(20);

pub(super) struct Tester {
    pub(super) writer: Writer,
    pub(super) wake: Arc<Notify>,
    pub(super) assignment: Assignment,
    pub(super) is_self_test: bool,
    pub(super) is_enabled: bool,
    /// Limits how many other machines this server tests at a time.
    pub(super) slots: Arc<Semaphore>,
    /// Carries the answer of a self-test. For any test, it closes when the request is withdrawn.
    pub(super) answers: watch::Sender<Option<PodAnswer>>,
}

impl Tester {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let result = tokio::select! {
            () = self.answers.closed() => Ok(()),
            result = self.test_and_answer() => result,
        };
        let node = &self.assignment.node;
        let cleaned = self.clean_up().await;

        result.with_context(|| format!("the pod test of {node} could not run"))?;
        cleaned.with_context(|| format!("the test pod of {node} may stay for a few minutes"))
    }

    fn connect(&self) -> anyhow::Result<TestPod<'_>> {
        let api = self.writer.kube().required("there is no admin certificate")?;
        Ok(TestPod { api, assignment: &self.assignment })
    }

    async fn test_and_answer(&self) -> anyhow::Result<()> {
        let result = loop {
            if let Some(result) = self.make_attempt().await? {
                break result;
            }
            sleep(FAST_INTERVAL).await;
        };

        // Keep repeating the answer, because the clean-up of an earlier test may remove it.
        loop {
            let no_failed_part = Part::default();
            self.send_answer(result.clone(), no_failed_part).await?;
            sleep(REPEAT_INTERVAL).await;
        }
    }

    /// Watches one test pod. Returns `Passed` or `Skipped`, or `None` after a timeout. A failure is not returned. It is
    /// sent as the answer while the watch goes on, because the pod may still start.
    async fn make_attempt(&self) -> anyhow::Result<Option<PodResult>> {
        if !self.is_enabled {
            return Ok(Some(PodResult::Skipped));
        }
        let _slot = if self.is_self_test { None } else { Some(self.slots.acquire().await?) };
        let pod = self.connect()?;
        let began = clock::now();
        let mut reported_cause: Option<String> = None;
        let mut api_answered_at = began;

        let result = loop {
            let progress = pod.advance().await;
            let elapsed = clock::now() - began;
            if progress.is_ok() {
                api_answered_at = clock::now();
            }
            let is_api_lost = clock::now() >= api_answered_at + BLOCKED_TIMEOUT;
            let failure = match progress {
                Ok(Progress::Passed) => break Some(PodResult::Passed),
                Ok(Progress::Skipped(reason)) => {
                    tracing::info!(node = %self.assignment.node, "the pod test is skipped: {}", brief(&reason));
                    break Some(PodResult::Skipped);
                }
                Ok(Progress::Blocked(Part::Start, _)) if elapsed < QUICK_RETRY_PERIOD => {
                    pod.delete().await?;
                    None
                }
                Ok(Progress::Blocked(failed_part, cause)) if elapsed >= BLOCKED_TIMEOUT => {
                    Some((failed_part, brief(&cause)))
                }
                // A mere wait never replaces a cause that was already reported.
                Ok(Progress::Waiting(step)) if elapsed >= WAITING_TIMEOUT && reported_cause.is_none() => {
                    Some((Part::Start, step.to_owned()))
                }
                Err(error) if is_api_lost => return Err(error.into()),
                Ok(_) | Err(_) => None,
            };

            if let Some((failed_part, cause)) = failure
                && reported_cause.as_ref() != Some(&cause)
            {
                self.send_answer(PodResult::Failed(cause.clone()), failed_part).await?;
                tracing::warn!(node = %self.assignment.node, "the pod test fails: {cause}");
                reported_cause = Some(cause);
            }
            if elapsed >= ATTEMPT_TIMEOUT {
                break None;
            }
            // Poll less often the longer the pod takes.
            sleep((elapsed / 8).clamp(FAST_INTERVAL, SLOW_INTERVAL)).await;
        };

        // Delete the pod before the final answer. That answer closes the request, and if this server then crashed, no
        // other server would take over and delete the pod.
        pod.delete().await?;
        Ok(result)
    }

    async fn send_answer(&self, result: PodResult, failed_part: Part) -> anyhow::Result<()> {
        let answer = PodAnswer { since: self.assignment.since, result, part: failed_part };
        if self.is_self_test {
            self.answers.send_replace(Some(answer));
            self.wake.notify_one();
            return Ok(());
        }

        Ok(self.connect()?.write_answer(Some(&answer)).await?)
    }

    async fn clean_up(&self) -> anyhow::Result<()> {
        let pod = self.connect()?;
        pod.delete().await?;

        if !self.is_self_test {
            pod.write_answer(None).await?;
        }
        Ok(())
    }
}
