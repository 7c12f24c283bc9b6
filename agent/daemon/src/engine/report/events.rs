//! Writes Muster's Events and this machine's Node condition. Both are best effort: one request at a time, in
//! the background, and nothing depends on the result.

use std::sync::Arc;
use std::time::Duration;

use muster_core::control_loop::Report;
use muster_core::status::Status;
use muster_core::status::findings::find_operator_task;
use muster_core::types::{Instant, Known, Why, chain};
use muster_kube::KubeError;
use muster_report::events::{Event, EventQueue};
use muster_sys::edge::clock;
use serde_json::{Value, json};

use crate::engine::heal::survey::Surveyor;
use crate::engine::tasks::Job;

pub const CONDITION: &str = "MusterNeedsPerson";
/// The delay after a failed request, and between two writes of the condition.
const RETRY_DELAY: Duration = Duration::from_secs(15);

enum Write {
    Event(Event),
    /// The reason for which an operator is needed, if any.
    Condition(Option<Why>),
}

#[derive(Default)]
pub(crate) struct EventWriter {
    queue: EventQueue,
    /// The rule that the condition was last written with; empty for "no operator is needed".
    written_rule: Option<String>,
    /// Returns the finished write, or `None` if the write must be retried.
    job: Job<Option<Write>>,
    retry_at: Instant,
    next_condition_at: Instant,
}

impl EventWriter {
    /// Queues the Events of a tick, and starts the next write. Only a member has a `kube_client`.
    pub(crate) fn update(
        &mut self,
        now: Instant,
        report: &Report,
        status: &Status,
        kube_client: Option<Surveyor>,
    ) {
        self.queue.queue_events_of_tick(now, report, status);
        if let Some(finished_write) = self.job.poll() {
            match finished_write {
                Some(Write::Event(event)) => self.queue.mark_delivered(&event),
                Some(Write::Condition(why)) => {
                    self.written_rule = Some(rule_of(why.as_ref()));
                    self.next_condition_at = now + RETRY_DELAY;
                }
                None => self.retry_at = now + RETRY_DELAY,
            }
        }
        let Some(kube_client) = kube_client else {
            // Forget the written condition, because the machine gets a new Node when it joins again.
            self.written_rule = None;
            return;
        };
        if self.job.is_pending() || now < self.retry_at {
            return;
        }
        let why = find_operator_task(status);
        let is_condition_outdated = self.written_rule != Some(rule_of(why.as_ref()));
        let write = match self.queue.pending(now) {
            Some(event) => Write::Event(event.clone()),
            None if is_condition_outdated && now >= self.next_condition_at => Write::Condition(why),
            None => return,
        };
        let own_node = status.node.name.clone();
        let wake = Arc::clone(&kube_client.wake);
        self.job.begin(&wake, async move {
            let is_finished = send(&kube_client, &write, &own_node).await;
            is_finished.then_some(write)
        });
    }
}

fn rule_of(why: Option<&Why>) -> String {
    why.map(|why| why.rule.to_string()).unwrap_or_default()
}

/// Sends one write. Returns false if it should be tried again.
async fn send(kube_client: &Surveyor, write: &Write, own_node: &str) -> bool {
    let Known::Yes(api) = kube_client.kube() else { return false };
    let written = match write {
        Write::Event(event) => api.create_node_event(&event_object(event, own_node)).await,
        Write::Condition(why) => {
            api.patch_node_conditions(own_node, &condition_patch(why.as_ref(), clock::wall_seconds())).await
        }
    };
    let Err(error) = written else { return true };
    tracing::debug!(error = %chain(&error), "an Event or the Node condition was not written");
    // These errors count as finished, because the API will never accept the request.
    matches!(error, KubeError::Status { status: 400 | 409 | 422, .. })
}

fn timestamp(unix: i64) -> String {
    format!("{}Z", clock::utc(unix))
}

/// As in the kubelet's Events, the uid is the Node's name, so that `kubectl describe node` finds the Event.
fn event_object(event: &Event, own_node: &str) -> Value {
    let Event { node, reason, message, unix } = event;
    json!({
        "apiVersion": "v1", "kind": "Event",
        // A request that is repeated after a timeout has the same name, and creates no second Event.
        "metadata": { "name": format!("{node}.muster-{}-{unix:x}", reason.to_ascii_lowercase()), "namespace": "default" },
        "involvedObject": { "kind": "Node", "name": node, "uid": node },
        "reason": reason, "message": message, "type": "Normal", "count": 1,
        "firstTimestamp": timestamp(*unix), "lastTimestamp": timestamp(*unix),
        "source": { "component": "muster", "host": own_node },
    })
}

/// The patch that sets Muster's condition. It is a strategic merge, which keeps the Node's other conditions.
fn condition_patch(why: Option<&Why>, unix: i64) -> Value {
    let (status, reason, message) = match why {
        Some(why) => ("True", &*why.rule, format!("{}. Next: {}", why.detail, why.next)),
        None => ("False", "NothingToDo", "Muster needs no operator on this machine".to_owned()),
    };
    let now = timestamp(unix);
    json!({ "status": { "conditions": [{
        "type": CONDITION, "status": status, "reason": reason, "message": message,
        "lastHeartbeatTime": now, "lastTransitionTime": now,
    }] } })
}

#[cfg(test)]
mod tests;
