//! Checks "Nothing is wrong" against k3s and the hosts, at the end of a scenario.
//!
//! A fault counts only if the lab has seen it in every look for longer than Muster's patience, through the server that
//! is then asked, and while the same Muster was serving there. A look that fails starts the time again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use muster_core::gossip::Role;
use muster_core::status::Status;
use muster_core::status::health::PATIENCE;
use muster_core::types::Phase;
use muster_core::types::labels::OUT_OF_SERVICE;
use serde_json::Value;

use crate::host::Host;
use crate::probe;

/// How often each server is asked for the Nodes.
pub(super) const INTERVAL: Duration = Duration::from_secs(10);
/// What Muster gets beyond its patience, because it looks only every 30 s, and the hosts may be slow.
const MARGIN: Duration = Duration::from_secs(60);
/// How long Kubernetes may take to notice that a host is off.
const NODE_MONITOR_GRACE: Duration = Duration::from_secs(120);

/// The times that the manual promises.
const CHART_PATIENCE: Duration = Duration::from_secs(300);
const MANIFEST_PATIENCE: Duration = Duration::from_secs(600);
const HELM_JOBS: &str = "apis/batch/v1/jobs?labelSelector=helmcharts.helm.cattle.io/chart";
const ADD_ONS: &str = "apis/k3s.cattle.io/v1/namespaces/kube-system/addons";

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    NotReady(String),
    /// The host of this Node has no power.
    HostOff(String),
    /// This Helm job has not succeeded.
    ChartMissing(String),
    /// k3s has tried this manifest, and has never applied it.
    ManifestMissing(String),
}

impl Fault {
    fn limit(&self) -> Duration {
        match self {
            Self::NotReady(_) => PATIENCE + MARGIN,
            Self::HostOff(_) => NODE_MONITOR_GRACE + PATIENCE + MARGIN,
            Self::ChartMissing(_) => CHART_PATIENCE + MARGIN,
            Self::ManifestMissing(_) => MANIFEST_PATIENCE + MARGIN,
        }
    }

    fn describe(&self) -> String {
        match self {
            Self::NotReady(name) => format!("the Node {name} has not been Ready"),
            Self::HostOff(name) => format!("the host of the Node {name} has been off"),
            Self::ChartMissing(name) => format!("the Job {name} has not succeeded"),
            Self::ManifestMissing(name) => format!("k3s has not applied the manifest {name}"),
        }
    }
}

/// What one server shows at one moment.
struct Look {
    /// It changes when Muster restarts.
    generation: u64,
    faults: BTreeSet<Fault>,
}

/// Since when each server, by its host's number and its Muster's generation, has shown each fault.
#[derive(Debug, Clone, Default)]
pub(super) struct Faults(BTreeMap<(u8, u64, Fault), Instant>);

impl Faults {
    pub(super) fn update(&mut self, hosts: &[Host]) {
        let looks = hosts.iter().filter_map(|host| Some((host.index, look(host, hosts)?)));
        self.record(Instant::now(), looks);
    }

    fn record(&mut self, now: Instant, looks: impl Iterator<Item = (u8, Look)>) {
        let earlier = std::mem::take(&mut self.0);
        for (server, Look { generation, faults }) in looks {
            for fault in faults {
                let key = (server, generation, fault);
                self.0.insert(key.clone(), earlier.get(&key).copied().unwrap_or(now));
            }
        }
    }

    fn find_lasting(&self, now: Instant, server: u8) -> Option<String> {
        self.0.iter().find_map(|((on, _, fault), since)| {
            let lasted = now - *since;
            (*on == server && lasted > fault.limit())
                .then(|| format!("{} for {} s", fault.describe(), lasted.as_secs()))
        })
    }

    /// A server that keeps saying the sentence next to a lasting fault. Without such a fault, no command runs.
    pub(super) fn find_false_health(mut self, hosts: &[Host]) -> Option<String> {
        hosts.iter().find_map(|server| {
            let began = Instant::now();
            loop {
                self.find_lasting(Instant::now(), server.index)?;
                let said = server.inside(&["muster", "health", "--all"], Duration::from_secs(20)).ok()?;
                if !said.stdout.contains("Nothing is wrong") {
                    return None;
                }
                // The fault may have just ended, or Muster may have been frozen until now.
                self.update(hosts);
                let fault = self.find_lasting(Instant::now(), server.index)?;
                if began.elapsed() > MARGIN {
                    return Some(format!("{} says \"Nothing is wrong\", while {fault}", server.name));
                }
                std::thread::sleep(INTERVAL);
            }
        })
    }
}

/// `None` unless this is a server that Muster manages, that serves, and whose API answers.
fn look(server: &Host, hosts: &[Host]) -> Option<Look> {
    let status: Status = serde_json::from_str(&server.status_text()?).ok()?;
    if status.node.role != Role::Server || status.phase != Phase::Serving || status.only_watches() {
        return None;
    }
    let nodes = probe::read_nodes(server).ok()?;
    let is_off = |name: &str| {
        let mut namesakes = hosts.iter().filter(|host| host.name == name).peekable();
        namesakes.peek().is_some() && namesakes.all(|host| host.running().is_none())
    };
    let mut faults = list_faults(&nodes, is_off);
    if server.real {
        let read = |path| probe::read_api(server, path).unwrap_or_default();
        faults.extend(list_uninstalled(&read(HELM_JOBS), &read(ADD_ONS), |file| server.path(file).exists()));
    }
    Some(Look { generation: status.node.generation, faults })
}

/// An Addon outlives its file, so it counts only if the server has that file.
fn list_uninstalled(jobs: &Value, add_ons: &Value, has_file: impl Fn(&str) -> bool) -> Vec<Fault> {
    let name = |object: &Value| object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    let unfinished = jobs["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|job| name(job).starts_with("helm-install-") && job["status"]["succeeded"].is_null());
    let unapplied = add_ons["items"].as_array().into_iter().flatten().filter(|add_on| {
        add_on["spec"]["checksum"].is_null() && add_on["spec"]["source"].as_str().is_some_and(&has_file)
    });
    unfinished
        .map(name)
        .map(Fault::ChartMissing)
        .chain(unapplied.map(name).map(Fault::ManifestMissing))
        .collect()
}

fn list_faults(nodes: &Value, is_off: impl Fn(&str) -> bool) -> BTreeSet<Fault> {
    let is_given_up = |node: &Value| {
        let mut taints = node["spec"]["taints"].as_array().into_iter().flatten();
        !node["metadata"]["deletionTimestamp"].is_null() || taints.any(|taint| taint["key"] == OUT_OF_SERVICE)
    };
    let mut faults = BTreeSet::new();
    for node in nodes["items"].as_array().into_iter().flatten().filter(|node| !is_given_up(node)) {
        let name = node["metadata"]["name"].as_str().unwrap_or_default();
        faults.extend((!probe::is_ready(node)).then(|| Fault::NotReady(name.to_owned())));
        faults.extend(is_off(name).then(|| Fault::HostOff(name.to_owned())));
    }
    faults
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_fault_counts_only_if_the_same_muster_has_had_it_in_every_look() {
        let began = Instant::now();
        let counts = |generations: [Option<u64>; 3], last_second: u64| {
            let mut seen = Faults::default();
            for (second, generation) in [0, 90, last_second].into_iter().zip(generations) {
                let faults = [Fault::NotReady("node2".into())].into();
                let look = generation.map(|generation| (1, Look { generation, faults }));
                seen.record(began + Duration::from_secs(second), look.into_iter());
            }
            seen.find_lasting(began + Duration::from_secs(last_second), 1).is_some()
        };

        assert!(counts([Some(1); 3], 181));
        assert!(!counts([Some(1); 3], 180));
        assert!(!counts([Some(1), None, Some(1)], 181));
        assert!(!counts([Some(1), Some(2), Some(2)], 181));
    }

    #[test]
    fn a_chart_or_a_manifest_is_a_fault_until_it_is_installed_or_its_file_is_gone() {
        let jobs = json!({ "items": [
            { "metadata": { "name": "helm-install-done" }, "status": { "succeeded": 1 } },
            { "metadata": { "name": "helm-install-shop" }, "status": { "active": 1 } },
        ] });
        let add_ons = json!({ "items": [
            { "metadata": { "name": "done" }, "spec": { "source": "/here", "checksum": "ab" } },
            { "metadata": { "name": "limits" }, "spec": { "source": "/here" } },
            { "metadata": { "name": "removed" }, "spec": { "source": "/gone" } },
        ] });
        let expected =
            [Fault::ChartMissing("helm-install-shop".into()), Fault::ManifestMissing("limits".into())];
        assert_eq!(list_uninstalled(&jobs, &add_ons, |file| file == "/here"), expected);
    }

    #[test]
    fn a_node_that_was_given_up_is_no_fault() {
        let ready = json!({ "conditions": [{ "type": "Ready", "status": "True" }] });
        let nodes = json!({ "items": [
            { "metadata": { "name": "well" }, "status": ready },
            { "metadata": { "name": "off" }, "status": ready },
            { "metadata": { "name": "down" } },
            { "metadata": { "name": "deleted", "deletionTimestamp": "2027-01-01T00:00:00Z" } },
            { "metadata": { "name": "freed" }, "spec": { "taints": [{ "key": OUT_OF_SERVICE }] } },
        ] });
        let expected = [Fault::NotReady("down".into()), Fault::HostOff("off".into())];
        assert_eq!(list_faults(&nodes, |name| name == "off"), expected.into());
    }
}
