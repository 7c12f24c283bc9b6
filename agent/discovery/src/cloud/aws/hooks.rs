//! Serves Muster's two lifecycle hooks of an AWS autoscaling group, which delay an instance's launch until it has
//! joined, and its termination until it has left the cluster.
//!
//! The caller's `Answers` say whether the machine has joined ("arrived") or may be terminated. Until then this code
//! sends heartbeats. Afterwards it offers a `Consent`, the request that completes the hook, for the caller to
//! approve. The instance ID identifies a lifecycle action, so no SQS queue is needed to receive the action's token.

use std::time::Duration;

use muster_core::config::discovery::InstanceFilter;
use muster_core::decide::group::{Answers, Consent, GroupFailure, GroupSeen, identify_group};
use muster_core::decide::hand_over::HOOK_PERIOD;
use muster_sys::edge::clock;
use tokio::time::Instant;

use super::{Api, Aws, Failure, SpotNotice, child_text, find_text, parse, require_success};
use crate::cloud::error_text;

/// How often the group is asked while this instance moves between two states.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const LONGEST_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest heartbeat timeout that AWS allows. No retry waits longer, because a hook may be running out.
const SHORTEST_TIMEOUT: Duration = Duration::from_secs(30);
/// If heartbeats fail, this last part of the hook's timeout counts as a termination notice, so that a server still
/// leaves etcd in time.
const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(90);
const SPOT_NOTICE_PERIOD: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HookKind {
    Launch,
    Terminate,
}

impl HookKind {
    /// A hook with any other name belongs to another tool.
    fn name(self) -> &'static str {
        match self {
            Self::Launch => "muster-launch",
            Self::Terminate => "muster-terminate",
        }
    }

    fn transition(self) -> &'static str {
        match self {
            Self::Launch => "autoscaling:EC2_INSTANCE_LAUNCHING",
            Self::Terminate => "autoscaling:EC2_INSTANCE_TERMINATING",
        }
    }

    /// Whether this hook can be the one that holds an instance in this lifecycle state.
    fn may_wait_in(self, state: &str) -> bool {
        match state {
            "Pending:Wait" => self == Self::Launch,
            "Terminating:Wait" | "Warmed:Terminating:Wait" => self == Self::Terminate,
            // A new instance enters the warm pool through the launch hook, and a used one through the termination hook.
            "Warmed:Pending:Wait" => true,
            _ => false,
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Hook {
    kind: HookKind,
    timeout: Duration,
}

/// This instance's place in an autoscaling group.
struct Membership {
    instance: String,
    group: String,
    state: String,
}

/// The state of this instance's move to one target lifecycle state, such as `InService` or `Terminated`.
pub(super) struct Transition {
    target: String,
    began_at: Instant,
    answers: Answers,
    /// Muster's hooks; `None` until the group has listed them.
    hooks: Option<Vec<Hook>>,
    /// `None` once no hook is left to serve.
    next_call_at: Option<Instant>,
    retry_delay: Duration,
    is_held_by_launch_hook: bool,
    due_consent: Option<Consent>,
    /// When the termination hook runs out without another heartbeat.
    termination_held_until: Option<Instant>,
    failure: Option<GroupFailure>,
}

impl Transition {
    fn begin(target: String, now: Instant) -> Self {
        Self {
            target,
            began_at: now,
            answers: Answers::default(),
            hooks: None,
            next_call_at: Some(now),
            retry_delay: POLL_INTERVAL,
            is_held_by_launch_hook: false,
            due_consent: None,
            termination_held_until: None,
            failure: None,
        }
    }

    fn offer_consent(&mut self, hook: HookKind, group: &str) {
        if let Some(Consent::CompleteHooks { hooks, .. }) = &mut self.due_consent {
            hooks.push(hook.name());
            return;
        }
        self.due_consent = Some(Consent::CompleteHooks {
            group: group.to_owned(),
            hooks: vec![hook.name()],
            target: self.target.clone(),
        });
    }

    /// Plans the next call after one that returned a pause, `None` for "no further call", or a failure.
    fn schedule(&mut self, outcome: Result<Option<Duration>, GroupFailure>, now: Instant) {
        match outcome {
            Ok(pause) => {
                self.next_call_at = pause.map(|pause| now + pause);
                self.retry_delay = POLL_INTERVAL;
                self.failure = None;
            }
            Err(failure) => {
                self.next_call_at = Some(now + self.retry_delay);
                self.retry_delay = SHORTEST_TIMEOUT.min(self.retry_delay * 2);
                self.failure = Some(failure);
            }
        }
    }
}

impl SpotNotice {
    fn count_time_left(&self, now_unix: i64) -> Duration {
        let Some(end) = &self.time else { return SPOT_NOTICE_PERIOD };

        // Instead of parsing `end`, try each second from now until it is reached: these timestamps sort as text.
        for seconds in 0..SPOT_NOTICE_PERIOD.as_secs() {
            let timestamp = clock::utc(now_unix.saturating_add_unsigned(seconds)) + "Z";
            if timestamp >= *end {
                return Duration::from_secs(seconds);
            }
        }
        SPOT_NOTICE_PERIOD
    }
}

impl Aws {
    /// Advances the current transition if a call is due, and reports its state. Fails only if the metadata service
    /// does; a failure of the API is part of the result.
    pub(super) async fn watch_hooks(
        &mut self,
        api: &Api,
        answers: Answers,
        now: Instant,
    ) -> Result<GroupSeen, Failure> {
        let mut seen = GroupSeen::default();
        if answers.is_ending
            && let Some(notice) = self.read_spot_notice(api).await?
        {
            seen.notice_period = Some(notice.count_time_left(clock::wall_seconds()));
        }

        let Some(target) = self.read_target_state(api).await? else { return Ok(seen) };
        seen.has_lifecycle = true;
        seen.in_warm_pool = target.starts_with("Warmed:");
        let may_call_api = self.settings.find != InstanceFilter::Metadata;
        if !may_call_api {
            return Ok(seen);
        }

        let ongoing = self.transition.take().filter(|transition| transition.target == target);
        let mut transition = ongoing.unwrap_or_else(|| Transition::begin(target, now));
        self.advance_if_due(api, &mut transition, answers, now).await;

        seen.id.clone_from(&self.group_id);
        seen.is_held_by_launch_hook = transition.is_held_by_launch_hook;
        seen.due_consent.clone_from(&transition.due_consent);
        seen.failure.clone_from(&transition.failure);
        // AWS reclaims a spot instance after its notice, and no hook can delay that.
        let has_spot_notice = seen.notice_period.is_some();
        if !has_spot_notice
            && let Some(held_until) = transition.termination_held_until
            && now < held_until
        {
            seen.is_held_by_termination_hook = true;
            let time_left = held_until - now;
            if transition.failure.is_some() && time_left <= EXPIRY_WARNING_PERIOD {
                seen.hook_expires_in = Some(time_left);
            }
        }
        self.transition = Some(transition);
        Ok(seen)
    }

    /// Calls the API if the pause is over or the answers have changed, and schedules the next call.
    async fn advance_if_due(
        &mut self,
        api: &Api,
        transition: &mut Transition,
        answers: Answers,
        now: Instant,
    ) {
        let Some(next_call_at) = transition.next_call_at else { return };
        if answers != transition.answers {
            transition.answers = answers;
            // Withdraw a consent that was based on the earlier answers, even if the following call fails.
            transition.due_consent = None;
        } else if now < next_call_at {
            return;
        }
        let outcome = self.advance(api, transition, now).await;
        transition.schedule(outcome, now);
    }

    /// Serves each hook that is waiting for this instance. Returns the pause until the next call, if one is
    /// needed.
    async fn advance(
        &mut self,
        api: &Api,
        transition: &mut Transition,
        now: Instant,
    ) -> Result<Option<Duration>, GroupFailure> {
        let Some(member) = self.describe_membership(api).await? else {
            // Keep polling, because a new instance may not be listed yet. A detached instance never will be.
            return Ok((transition.target != "Detached").then_some(POLL_INTERVAL));
        };
        self.group_id = Some(identify_group(&member.group));

        if transition.hooks.is_none() {
            transition.hooks = Some(self.describe_hooks(api, &member.group).await?);
        }
        let hooks = transition.hooks.clone().unwrap_or_default();
        transition.is_held_by_launch_hook = false;
        transition.due_consent = None;
        if hooks.is_empty() || member.state == transition.target {
            return Ok(None);
        }

        let mut pause = POLL_INTERVAL;
        for hook in hooks {
            if hook.kind.may_wait_in(&member.state) {
                self.serve_hook(api, &member, hook, transition, now).await?;
                pause = LONGEST_HEARTBEAT_INTERVAL.min(hook.timeout / 3);
            } else if hook.kind == HookKind::Terminate {
                // In the state `Terminating`, the group deregisters the instance from its load balancers. The hook
                // begins only afterwards, so its whole timeout is still ahead.
                let is_hook_ahead = member.state == "Terminating";
                transition.termination_held_until = is_hook_ahead.then(|| now + hook.timeout);
            }
        }
        Ok(Some(pause))
    }

    /// Offers to complete the hook if the machine is ready, or else sends a heartbeat if it needs more time.
    async fn serve_hook(
        &mut self,
        api: &Api,
        member: &Membership,
        hook: Hook,
        transition: &mut Transition,
        now: Instant,
    ) -> Result<(), GroupFailure> {
        let answers = transition.answers;
        let is_done = match hook.kind {
            HookKind::Launch => answers.has_arrived,
            HookKind::Terminate => answers.may_go,
        };
        if is_done {
            transition.offer_consent(hook.kind, &member.group);
            return Ok(());
        }

        match hook.kind {
            HookKind::Launch => {
                transition.is_held_by_launch_hook = true;
                if answers.needs_time {
                    self.send_heartbeat(api, member, hook.kind).await?;
                }
            }
            HookKind::Terminate => {
                let has_termination_notice = answers.is_ending;
                // A machine that cannot leave the cluster delays its termination for `HOOK_PERIOD` at most.
                if has_termination_notice && now < transition.began_at + HOOK_PERIOD {
                    let is_hook_waiting = self.send_heartbeat(api, member, hook.kind).await?;
                    transition.termination_held_until = is_hook_waiting.then(|| now + hook.timeout);
                }
            }
        }
        Ok(())
    }

    /// Restarts a hook's timeout. Returns false if the hook does not wait for this instance.
    async fn send_heartbeat(
        &mut self,
        api: &Api,
        member: &Membership,
        hook: HookKind,
    ) -> Result<bool, GroupFailure> {
        let parameters = lifecycle_action_parameters(&member.group, hook.name(), member.instance.clone());
        let reply = self.call_autoscaling(api, "RecordLifecycleActionHeartbeat", &parameters).await?;
        Ok(reply.is_some())
    }

    pub(super) async fn complete_hook(
        &mut self,
        api: &Api,
        group: &str,
        hook: &str,
    ) -> Result<(), GroupFailure> {
        let mut parameters = lifecycle_action_parameters(group, hook, self.identity(api).await?.instance);
        parameters.push(("LifecycleActionResult", "CONTINUE".to_owned()));

        if self.call_autoscaling(api, "CompleteLifecycleAction", &parameters).await?.is_some() {
            tracing::info!(hook, "the lifecycle hook is completed");
        }
        Ok(())
    }

    async fn describe_membership(&mut self, api: &Api) -> Result<Option<Membership>, GroupFailure> {
        let action = "DescribeAutoScalingInstances";
        let instance = self.identity(api).await?.instance;
        let xml = self.call_autoscaling(api, action, &[("InstanceIds.member.1", instance.clone())]).await?;

        let document = parse(action, xml.as_deref().unwrap_or_default())?;
        let group = find_text(&document, "AutoScalingGroupName");
        let state = find_text(&document, "LifecycleState");
        Ok(group.zip(state).map(|(group, state)| Membership { instance, group, state }))
    }

    async fn describe_hooks(&mut self, api: &Api, group: &str) -> Result<Vec<Hook>, GroupFailure> {
        let action = "DescribeLifecycleHooks";
        let xml = self.call_autoscaling(api, action, &[("AutoScalingGroupName", group.to_owned())]).await?;

        let document = parse(action, xml.as_deref().unwrap_or_default())?;
        Ok(document.descendants().filter_map(parse_muster_hook).collect())
    }

    /// Calls the autoscaling API. `None` if the hook in the request does not wait for this instance.
    async fn call_autoscaling(
        &mut self,
        api: &Api,
        action: &str,
        parameters: &[(&str, String)],
    ) -> Result<Option<String>, GroupFailure> {
        let reply = self.send(api, "autoscaling", action, parameters).await?;
        let body = String::from_utf8_lossy(&reply.body).into_owned();

        if error_text(&reply.body).is_some_and(|code| code.starts_with("AccessDenied")) {
            return Err(GroupFailure::Denied { permission: format!("autoscaling:{action}") });
        }
        // AWS has no error code of its own for this.
        if reply.status == 400 && body.contains("No active Lifecycle Action") {
            return Ok(None);
        }
        require_success(action, reply)?;
        Ok(Some(body))
    }
}

fn lifecycle_action_parameters(group: &str, hook: &str, instance: String) -> Vec<(&'static str, String)> {
    vec![
        ("AutoScalingGroupName", group.to_owned()),
        ("LifecycleHookName", hook.to_owned()),
        ("InstanceId", instance),
    ]
}

fn parse_muster_hook(node: roxmltree::Node<'_, '_>) -> Option<Hook> {
    let name = child_text(node, "LifecycleHookName")?;
    let transition = child_text(node, "LifecycleTransition")?;
    let kind = [HookKind::Launch, HookKind::Terminate]
        .into_iter()
        .find(|kind| kind.name() == name && kind.transition() == transition)?;

    let seconds = child_text(node, "HeartbeatTimeout").and_then(|text| text.parse::<u16>().ok());
    let timeout = SHORTEST_TIMEOUT.max(Duration::from_secs(seconds.unwrap_or_default().into()));
    Some(Hook { kind, timeout })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_throttled_call_is_retried_within_half_a_minute_before_the_hooks_are_known() {
        let now = Instant::now();
        let mut transition = Transition::begin("Terminated".to_owned(), now);

        let pauses = [(); 6].map(|()| {
            transition.schedule(Err(GroupFailure::Request("Throttling".to_owned())), now);
            (transition.next_call_at.unwrap() - now).as_secs()
        });

        assert_eq!(pauses, [5, 10, 20, 30, 30, 30]);
    }

    #[test]
    fn a_notice_that_is_found_late_leaves_less_time() {
        let notice = SpotNotice { time: Some("1970-01-01T00:10:00Z".to_owned()) };

        let left = [0, 480, 570, 700].map(|now| notice.count_time_left(now).as_secs());

        assert_eq!(left, [120, 120, 30, 0]);
    }
}
