//! **An application on a healthy node is never interrupted**, except by a reboot or removal that someone asked for.
//!
//! The pods that are ready before a step are protected, until a step harms, reboots or removes their machine. Whatever
//! happens to the remaining ones is the work of Muster or of Kubernetes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;

use super::client::items;

/// One request may time out on a busy machine.
const MAX_SILENCE: Duration = Duration::from_secs(10);
/// Kubernetes's default toleration of a Node that is not Ready.
const DEFAULT_TOLERATION_SECONDS: u64 = 300;

/// The pods and Nodes as the API lists them. The Nodes were read last.
pub(super) struct Listed {
    pub pods: Value,
    pub nodes: BTreeMap<String, Value>,
}

#[derive(Debug)]
struct Protected {
    node: String,
    uid: Value,
    container: Value,
    /// For a pod that asks Kubernetes to evict it after seconds: since when its Node had been Ready.
    node_ready_since: Option<Value>,
    /// Set if the pod has a web server, and no such short toleration.
    address: Option<String>,
    silent_since: Option<Duration>,
}

/// A request to a protected pod, from another healthy machine if there is one.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Visit {
    pub pod: String,
    pub address: String,
    pub from: String,
}

#[derive(Debug, Default)]
pub(super) struct Uptime {
    protected: BTreeMap<String, Protected>,
    outage: Option<String>,
    pub longest_silence: Duration,
}

fn find_ready_condition(object: &Value) -> &Value {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.find(|condition| condition["type"] == "Ready").unwrap_or(&Value::Null)
}

fn has_short_toleration(pod: &Value) -> bool {
    let tolerations = pod["spec"]["tolerations"].as_array().into_iter().flatten();
    let mut seconds = tolerations.filter_map(|toleration| toleration["tolerationSeconds"].as_u64());
    seconds.any(|seconds| seconds < DEFAULT_TOLERATION_SECONDS)
}

impl Listed {
    fn read_ready_since(&self, node: &str) -> Value {
        find_ready_condition(self.nodes.get(node).unwrap_or(&Value::Null))["lastTransitionTime"].clone()
    }
}

impl Uptime {
    /// Protects the pods that are ready now, instead of the earlier ones.
    pub fn protect(&mut self, listed: &Listed) {
        self.protected.clear();
        for pod in items(&listed.pods) {
            let (Some(name), Some(node)) =
                (pod["metadata"]["name"].as_str(), pod["spec"]["nodeName"].as_str())
            else {
                continue;
            };
            if find_ready_condition(pod)["status"] != "True"
                || !pod["metadata"]["deletionTimestamp"].is_null()
            {
                continue;
            }

            let is_impatient = has_short_toleration(pod);
            let is_visited = !is_impatient && pod["spec"]["containers"][0]["name"] == "web";
            let protected = Protected {
                node: node.to_owned(),
                uid: pod["metadata"]["uid"].clone(),
                container: pod["status"]["containerStatuses"][0]["containerID"].clone(),
                node_ready_since: is_impatient.then(|| listed.read_ready_since(node)),
                address: pod["status"]["podIP"].as_str().filter(|_| is_visited).map(str::to_owned),
                silent_since: None,
            };
            self.protected.insert(name.to_owned(), protected);
        }
    }

    /// Call this before a step harms, reboots or removes the machine.
    pub fn excuse(&mut self, machine: &str) {
        self.protected.retain(|_, pod| pod.node != machine);
    }

    pub fn count_pods(&self) -> usize {
        self.protected.len()
    }

    pub fn plan_visits(&self) -> Vec<Visit> {
        let healthy: BTreeSet<&String> = self.protected.values().map(|pod| &pod.node).collect();
        let mut visits = Vec::new();
        for (name, pod) in &self.protected {
            let Some(address) = pod.address.clone() else { continue };
            let next = healthy.iter().find(|machine| ***machine > pod.node).or(healthy.first());
            let from = next.map_or(&pod.node, |machine| *machine).clone();
            visits.push(Visit { pod: name.clone(), address, from });
        }
        visits
    }

    /// `now` is when the request was sent.
    pub fn record_visit(&mut self, visit: &Visit, has_answered: bool, now: Duration) {
        let Some(pod) = self.protected.get_mut(&visit.pod) else { return };
        if has_answered {
            pod.silent_since = None;
            return;
        }

        let silence = now - *pod.silent_since.get_or_insert(now);
        self.longest_silence = self.longest_silence.max(silence);
        if silence > MAX_SILENCE && self.outage.is_none() {
            let (Visit { pod: name, from, .. }, node) = (visit, &pod.node);
            let seconds = silence.as_secs();
            self.outage =
                Some(format!("{name} on the healthy {node} has not answered {from} for {seconds} s"));
        }
    }

    /// `listed` is `None` while no server answers.
    pub fn find_interruption(&self, listed: Option<&Listed>) -> Option<String> {
        if self.outage.is_some() {
            return self.outage.clone();
        }
        let listed = listed?;
        self.protected.iter().find_map(|(name, pod)| {
            Some(format!("{name} on the healthy {} {}", pod.node, pod.find_change(listed)?))
        })
    }
}

impl Protected {
    fn find_change(&self, listed: &Listed) -> Option<&'static str> {
        let pod = items(&listed.pods).find(|pod| pod["metadata"]["uid"] == self.uid);
        let Some(pod) = pod.filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()) else {
            let ready_since = listed.read_ready_since(&self.node);
            let has_asked_for_it = self.node_ready_since.as_ref().is_some_and(|then| *then != ready_since);
            return (!has_asked_for_it).then_some("was evicted or deleted");
        };

        if pod["status"]["containerStatuses"][0]["containerID"] != self.container {
            return Some("was restarted");
        }
        let is_marked = find_ready_condition(pod)["reason"] == "MachineUnreachable";
        is_marked.then_some("was taken out of its Services by Muster")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// `db` on node1 has the default toleration, and `web` on node2 a short one.
    fn list_healthy() -> Listed {
        let ready = json!([{ "type": "Ready", "status": "True", "lastTransitionTime": "10:00" }]);
        let pod = |name: &str, node: &str, seconds: u64| {
            json!({
                "metadata": { "name": name, "uid": name },
                "spec": { "nodeName": node, "containers": [{ "name": "web" }], "tolerations": [{ "tolerationSeconds": seconds }] },
                "status": { "conditions": ready, "podIP": "10.42.0.5", "containerStatuses": [{ "containerID": "first" }] },
            })
        };
        let node = json!({ "status": { "conditions": ready } });
        Listed {
            pods: json!({ "items": [pod("db", "node1", 300), pod("web", "node2", 10)] }),
            nodes: [("node1".to_owned(), node.clone()), ("node2".to_owned(), node)].into(),
        }
    }

    fn protect_healthy() -> Uptime {
        let mut uptime = Uptime::default();
        uptime.protect(&list_healthy());
        uptime
    }

    #[test]
    fn an_eviction_a_restart_and_a_mark_are_interruptions_unless_a_step_has_hit_the_machine() {
        let changes: [fn(&mut Value); 4] = [
            |pod| pod["metadata"]["deletionTimestamp"] = json!("10:01"),
            |pod| pod["metadata"]["uid"] = json!("a successor of the same name"),
            |pod| pod["status"]["containerStatuses"][0]["containerID"] = json!("second"),
            |pod| pod["status"]["conditions"][0]["reason"] = json!("MachineUnreachable"),
        ];
        for change in changes {
            let (mut uptime, mut listed) = (protect_healthy(), list_healthy());
            assert_eq!(uptime.find_interruption(Some(&listed)), None);

            change(&mut listed.pods["items"][0]);
            uptime.excuse("node2");
            assert!(uptime.find_interruption(Some(&listed)).unwrap().starts_with("db on the healthy node1"));
            uptime.excuse("node1");
            assert_eq!(uptime.find_interruption(Some(&listed)), None);
        }
    }

    #[test]
    fn only_a_pod_with_a_short_toleration_may_go_after_its_node_was_not_ready() {
        for (pod, was_not_ready, is_interruption) in [(0, true, true), (1, false, true), (1, true, false)] {
            let mut listed = list_healthy();
            listed.pods["items"][pod] = Value::Null;
            for node in listed.nodes.values_mut().filter(|_| was_not_ready) {
                node["status"]["conditions"][0]["lastTransitionTime"] = json!("10:01");
            }
            let found = protect_healthy().find_interruption(Some(&listed));
            assert_eq!(found.is_some(), is_interruption, "{pod} {was_not_ready}");
        }
    }

    #[test]
    fn a_pod_that_another_healthy_machine_cannot_reach_for_long_is_interrupted() {
        let mut uptime = protect_healthy();
        let visit = Visit { pod: "db".into(), address: "10.42.0.5".into(), from: "node2".into() };
        assert_eq!(uptime.plan_visits(), std::slice::from_ref(&visit));

        for (second, has_answered) in [(0, false), (5, true), (6, false), (16, false)] {
            uptime.record_visit(&visit, has_answered, Duration::from_secs(second));
        }
        assert_eq!(uptime.find_interruption(None), None);
        uptime.record_visit(&visit, false, Duration::from_secs(17));
        assert!(uptime.find_interruption(None).is_some());
    }
}
