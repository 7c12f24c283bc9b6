//! Checks the health of the local k3s in the background: etcd's space and disk, essential pods, the scheduler
//! and the controllers.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use muster_core::status::{StatusEtcd, StatusLacking, StatusVitals, UpgradePlans};
use muster_core::types::{Instant, Known};
use muster_k3s::facts::ListedMember;
use muster_k3s::vitals::{EtcdMetrics, EtcdState, etcd_metrics};
use muster_kube::SYSTEM_NAMESPACE;
use muster_kube::unready::UnreadyWorkload;
use muster_sys::edge::{clock, fs};

use crate::engine::client::Reader;
use crate::engine::tasks::{Output, Sensor};

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The number of checks over which the disk is judged.
const DISK_SAMPLES: usize = 10;
/// The components whose Leases are watched. A working one renews its Lease every two seconds.
const COMPONENTS: [&str; 2] = ["kube-scheduler", "kube-controller-manager"];

#[derive(Debug, Clone, Default)]
pub(crate) struct VitalsSeen {
    state: Option<EtcdState>,
    metrics: VecDeque<EtcdMetrics>,
    /// The essential workloads that lack pods, and since when.
    lacking: BTreeMap<UnreadyWorkload, Instant>,
    /// Set while the lists fail. That time counts only if the pods turn out to be still missing.
    unlisted_since: Option<Instant>,
    api_certificate_bytes: Option<u64>,
    /// Who manages the Plans of system-upgrade-controller, if the cluster has any.
    upgrade_plans: Option<UpgradePlans>,
    /// The latest renewal of each component's Lease, and when it was first seen.
    renewals: BTreeMap<&'static str, (String, Instant)>,
}

impl VitalsSeen {
    fn record_metrics(&mut self, metrics: Known<EtcdMetrics>) {
        let Known::Yes(metrics) = metrics else {
            self.metrics.clear();
            return;
        };
        // Figures from before etcd's restart say nothing about its current disk.
        if self.metrics.back().is_some_and(|last| metrics.was_reset(last)) {
            self.metrics.clear();
        }
        self.metrics.push_back(metrics);
        if self.metrics.len() > DISK_SAMPLES {
            self.metrics.pop_front();
        }
    }

    /// Each workload keeps the time since which it lacks pods, even if the number of its pods changes.
    fn record_lacking(&mut self, now: Instant, found: Known<Vec<UnreadyWorkload>>) {
        let Known::Yes(found) = found else {
            self.unlisted_since.get_or_insert(now);
            return;
        };
        self.unlisted_since = None;
        let before = std::mem::take(&mut self.lacking);
        for workload in found {
            let is_same = |other: &UnreadyWorkload| {
                other.name == workload.name && other.namespace == workload.namespace
            };
            let earlier = before.iter().find(|(earlier, _)| is_same(earlier));
            self.lacking.insert(workload, earlier.map_or(now, |(_, since)| *since));
        }
    }

    fn record_lease_renewal(&mut self, now: Instant, component: &'static str, renewed: Option<String>) {
        let Some(renewed) = renewed else {
            self.renewals.remove(component);
            return;
        };
        if self.renewals.get(component).is_none_or(|(last, _)| *last != renewed) {
            self.renewals.insert(component, (renewed, now));
        }
    }

    /// The minor version of etcd's cluster.
    pub fn etcd_version(&self) -> Option<u32> {
        self.metrics.back()?.cluster_version
    }

    fn etcd_status(&self, members: &[ListedMember]) -> Option<StatusEtcd> {
        if self.state.is_none() && self.metrics.is_empty() {
            return None;
        }
        let name_of_member = |id: u64| {
            let member = members.iter().find(|member| member.id == id)?;
            Some(member.node_name().to_owned())
        };

        let mut etcd = StatusEtcd::default();
        if let Some(state) = &self.state {
            let name_or_id = |id: &u64| name_of_member(*id).unwrap_or_else(|| format!("member {id:x}"));
            etcd.leader = state.leader.and_then(name_of_member);
            etcd.damaged = state.corrupt_members.iter().map(name_or_id).collect();
            etcd.alarms = state.alarms.clone();
        }
        if let (Some(oldest), Some(newest)) = (self.metrics.front(), self.metrics.back()) {
            etcd.bytes = newest.bytes;
            etcd.in_use_bytes = newest.in_use;
            etcd.quota_bytes = newest.quota;
            etcd.write_p99_seconds = newest.p99_latency_since(oldest).map(|took| took.as_secs_f64());
        }
        Some(etcd)
    }

    pub(crate) fn status(&self, now: Instant, members: &[ListedMember]) -> StatusVitals {
        let seconds_since = |since: &Instant| (now - *since).as_secs();
        let lacking = self.lacking.iter().map(|(workload, since)| StatusLacking {
            name: workload.name.clone(),
            namespace: Some(workload.namespace.clone()).filter(|namespace| namespace != SYSTEM_NAMESPACE),
            pods: workload.unready_pods,
            cause: workload.cause.clone(),
            seconds: (self.unlisted_since.unwrap_or(now) - *since).as_secs(),
        });
        // A component counts as idle only after two intervals, because it may have renewed since the last check.
        let idle = self
            .renewals
            .iter()
            .map(|(component, (_, since))| ((*component).to_owned(), seconds_since(since)))
            .filter(|(_, seconds)| *seconds >= 2 * CHECK_INTERVAL.as_secs());
        StatusVitals {
            etcd: self.etcd_status(members),
            upgrade_plans: self.upgrade_plans,
            lacking: lacking.collect(),
            idle: idle.collect(),
            api_certificate_bytes: self.api_certificate_bytes,
            ..StatusVitals::default()
        }
    }
}

pub(crate) struct VitalsSensor(pub(crate) Reader);

impl Sensor for VitalsSensor {
    type Reading = VitalsSeen;

    async fn read(&mut self, output: &Output<VitalsSeen>) -> Duration {
        let reader = &self.0;
        let state = async { reader.etcd().ok()?.state().await.ok() };
        let kube = reader.kube();
        let workloads_and_leases = async {
            let Known::Yes(api) = &kube else { return (Known::Absent, [None, None]) };
            let [scheduler, controllers] = COMPONENTS.map(|component| async move {
                api.lease(component).await.yes().and_then(|lease| lease.renewed.clone())
            });
            let (lacking, scheduler, controllers) =
                tokio::join!(api.list_unready_system_workloads(), scheduler, controllers);
            (Known::of_result("the system's workloads", lacking), [scheduler, controllers])
        };
        let (state, metrics, (lacking, renewals)) =
            tokio::join!(state, etcd_metrics(&reader.http, reader.loopback), workloads_and_leases);
        let now = clock::now();
        let certificate = fs::known_metadata(&reader.paths.data_dir.join("server/tls/dynamic-cert.json"));
        // No plan waits for these figures, so the loop is not woken.
        output.amend(|seen| {
            seen.state = state;
            seen.api_certificate_bytes = certificate.yes().map(|file| file.len());
            seen.record_metrics(metrics);
            seen.record_lacking(now, lacking);
            for (component, renewed) in COMPONENTS.into_iter().zip(renewals) {
                seen.record_lease_renewal(now, component, renewed);
            }
        });
        if let Known::Yes(api) = &kube
            && let Ok(plans) = api.find_upgrade_plans().await
        {
            output.amend(|seen| seen.upgrade_plans = plans);
        }
        CHECK_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::engine::testing::{Idle, Machine, reply};

    const fn at(seconds: u64) -> Instant {
        Instant::from_secs(seconds)
    }

    #[test]
    fn each_fault_has_the_time_at_which_it_began() {
        let mut seen = VitalsSeen::default();
        let lacks = |name: &str, pods| UnreadyWorkload {
            name: name.to_owned(),
            unready_pods: pods,
            ..Default::default()
        };
        seen.record_lacking(at(10), Known::Yes(vec![lacks("deployment/a", 1)]));
        seen.record_lacking(at(40), Known::Yes(vec![lacks("deployment/a", 2), lacks("deployment/b", 1)]));
        for (now, renewed) in [(10, "x"), (40, "y"), (70, "y"), (100, "y")] {
            seen.record_lease_renewal(at(now), COMPONENTS[0], Some(renewed.to_owned()));
            seen.record_lease_renewal(at(now), COMPONENTS[1], Some(now.to_string()));
        }
        let status = seen.status(at(100), &[]);
        let lacking: Vec<_> =
            status.lacking.iter().map(|one| (one.name.as_str(), one.pods, one.seconds)).collect();
        assert_eq!(lacking, [("deployment/a", 2, 90), ("deployment/b", 1, 60)]);
        assert_eq!(status.idle, [(COMPONENTS[0].to_owned(), 60)].into());
        // A failed list does not say that the pods are back. A Lease that was not read may have been renewed.
        seen.record_lacking(at(110), Known::unknown("the API", "no answer"));
        seen.record_lease_renewal(at(110), COMPONENTS[0], None);
        let status = seen.status(at(200), &[]);
        assert_eq!((status.lacking.len(), status.idle.get(COMPONENTS[0])), (2, None));
        assert_eq!(status.lacking[0].seconds, 100);
        seen.record_lacking(at(300), Known::Yes(vec![lacks("deployment/a", 1)]));
        assert_eq!(seen.status(at(300), &[]).lacking[0].seconds, 290);
    }

    #[test]
    fn a_disk_is_judged_anew_after_a_restart_of_etcd() {
        let mut seen = VitalsSeen::default();
        let took = |seen: &VitalsSeen| seen.status(at(1), &[]).etcd.and_then(|etcd| etcd.write_p99_seconds);
        let look = |quick: u64, all: u64| {
            let writes = vec![(0.001, quick), (0.512, all), (f64::INFINITY, all)];
            Known::Yes(EtcdMetrics { fsync_buckets: writes, ..EtcdMetrics::default() })
        };
        seen.record_metrics(look(0, 1_000));
        seen.record_metrics(look(0, 1_200));
        assert_eq!(took(&seen), Some(0.512));
        seen.record_metrics(look(50, 50));
        assert_eq!(took(&seen), None, "too few writes");
        seen.record_metrics(look(250, 250));
        assert_eq!(took(&seen), Some(0.001));
    }

    #[test]
    fn the_leader_is_named_by_its_node() {
        let mut seen = VitalsSeen::default();
        assert!(seen.status(at(1), &[]).is_empty());
        seen.state = Some(EtcdState {
            leader: Some(7),
            alarms: vec!["CORRUPT".to_owned()],
            corrupt_members: vec![7, 26],
        });
        let member: ListedMember = serde_json::from_str(r#"{"ID":"7","name":"node2-0123abcd"}"#).unwrap();
        let etcd = seen.status(at(1), &[member]).etcd.unwrap();
        assert_eq!((etcd.leader.as_deref(), etcd.alarms.len(), etcd.bytes), (Some("node2"), 1, None));
        assert_eq!(etcd.damaged, ["node2", "member 1a"]);
        assert_eq!(seen.status(at(1), &[]).etcd.unwrap().leader, None, "no list, no name");
    }

    const METRICS: &str = "etcd_mvcc_db_total_size_in_bytes 30\netcd_mvcc_db_total_size_in_use_in_bytes 20\n\
    etcd_server_quota_backend_bytes 100\netcd_cluster_version{cluster_version=\"3.6\"} 1\n";

    #[test]
    fn the_status_has_etcd_and_the_workloads() {
        let machine = Machine::new(Idle(|_, request| match request.uri().path() {
            "/metrics" => Some(reply(200, METRICS)),
            "/v3/maintenance/status" => Some(reply(200, json!({ "header": {}, "leader": "1" }))),
            _ => None,
        }));
        machine.with_story(|_, outside| {
            let lacking =
                json!({ "metadata": { "namespace": "kube-system" }, "status": { "unavailableReplicas": 1 } });
            outside.api.put("/apis/apps/v1/namespaces/kube-system/deployments/coredns", lacking);
            outside.api.put("/apis/upgrade.cattle.io/v1/namespaces/system-upgrade/plans/servers", json!({}));
            outside.write(outside.paths.data_dir.join("server/tls/dynamic-cert.json"), "12345");
        });
        machine.call_engine(async |real, seen| {
            real.settings.host.limits.max_fsync_ms = 250;
            real.k3s.assume_probe(|_| {});
            assert!(!real.read_restarts(seen.now, &seen.record).is_etcd_leader);
            let reader = real.surveyor().into();
            real.health.vitals.run_if(true, || VitalsSensor(reader));
            tokio::time::sleep(CHECK_INTERVAL + Duration::from_secs(1)).await;

            let now = clock::now();
            let etcd = StatusEtcd {
                leader: Some("node1".into()),
                bytes: Some(30),
                in_use_bytes: Some(20),
                quota_bytes: Some(100),
                write_limit_seconds: Some(0.25),
                ..StatusEtcd::default()
            };
            let expected = StatusVitals {
                etcd: Some(etcd),
                lacking: vec![StatusLacking {
                    name: "deployment/coredns".into(),
                    namespace: None,
                    pods: 1,
                    cause: None,
                    seconds: 31,
                }],
                api_certificate_bytes: Some(5),
                upgrade_plans: Some(UpgradePlans::Other),
                ..StatusVitals::default()
            };
            assert_eq!((real.vitals(now), real.health.etcd_version(now)), (expected, Some(6)));
            assert!(real.read_restarts(now, &seen.record).is_etcd_leader);
        });
    }

    #[test]
    fn a_disk_is_judged_by_its_last_ten_checks() {
        let mut seen = VitalsSeen::default();
        for (bytes, kept) in (1..=12).zip((1..=10).chain([10, 10])) {
            seen.record_metrics(Known::Yes(EtcdMetrics { bytes: Some(bytes), ..EtcdMetrics::default() }));
            assert_eq!((seen.metrics.len(), seen.etcd_status(&[]).unwrap().bytes), (kept, Some(bytes)));
        }
    }
}
