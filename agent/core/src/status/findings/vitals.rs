//! Turns k3s's health data (`StatusVitals`) into findings, the problems that are shown to the operator: etcd,
//! system pods, certificates, memory and version skew.

use std::collections::BTreeMap;

use super::{Finding, FixedBy, finding};
use crate::gossip::Role;
use crate::k3s::authority::{CA_ADVICE, CA_WARNING_SECONDS, is_ca};
use crate::status::{Status, StatusEtcd, StatusOutOfMemory, StatusOverduePod, StatusVitals};
use crate::types::{Rule, Why, format_duration, mebibytes};

/// Muster renews certificates 30 days before they expire. After half of that time the renewal has failed.
const CERTIFICATE_WARNING_SECONDS: i64 = 15 * 86_400;
/// k3s adds every server's name to the API certificate, and removes none. The API breaks once the names outgrow
/// Kubernetes' limit for annotations (256 KiB) or rustls's limit for a certificate (64 KiB). By then k3s's file with
/// the certificate is larger than 256 KiB, so a warning at this size of the file comes in good time.
const API_CERTIFICATE_WARNING_BYTES: u64 = 100 << 10;
/// The largest quota that etcd recommends.
const MAX_QUOTA: u64 = 8 << 30;
/// How long system pods may be missing unreported, because some are missing whenever a machine restarts.
const MISSING_POD_GRACE_SECONDS: u64 = 300;
/// How long a kubelet may take to free the volumes of a pod that has stopped.
const TEARDOWN_GRACE_SECONDS: u64 = 300;
/// How many minor releases an agent may be older than the servers.
const MAX_MINOR_SKEW: u32 = 3;

pub(super) fn findings(status: &Status, now_unix: i64, found: &mut Vec<Finding>) {
    let vitals = &status.vitals;
    if let Some(etcd) = &vitals.etcd {
        add_etcd_findings(etcd, found);
    }
    add_missing_pods(vitals, found);
    found.extend(vitals.overdue_pod.as_ref().and_then(describe_overdue_pod));
    add_idle_components(vitals, found);
    add_expiring_certificates(&vitals.certificates, now_unix, found);
    if vitals.api_certificate_bytes.is_some_and(|bytes| bytes > API_CERTIFICATE_WARNING_BYTES) {
        let detail =
            "the API's certificate names hundreds of former servers, and will grow too large for clients";
        let next = "replace it, without a restart: docs/ageing.md#replace-the-apis-certificate";
        found.push(finding(FixedBy::You, None, Why::new(Rule::ApiCertificateLarge, detail, next)));
    }
    if let Some(event) = &vitals.out_of_memory {
        found.push(describe_oom(event));
    }
    if let Some(plans) = vitals.upgrade_plans {
        found.push(finding(FixedBy::Nobody, None, plans.why(Rule::UpgradePlans)));
    }
    add_version_skew(status, found);
}

fn add_missing_pods(vitals: &StatusVitals, found: &mut Vec<Finding>) {
    for workload in vitals.lacking.iter().filter(|workload| workload.seconds >= MISSING_POD_GRACE_SECONDS) {
        let cause = workload.cause.as_ref().map_or_else(String::new, |cause| format!(" ({cause})"));
        let name = &workload.name;
        let kubectl = format!("run kubectl -n {}", workload.namespace.as_deref().unwrap_or("kube-system"));
        let (detail, next) = match name.strip_prefix("job/helm-install-") {
            Some(chart) => {
                (format!("the HelmChart {chart} is not installed{cause}"), format!("{kubectl} logs {name}"))
            }
            None => (
                format!("{name} lacks {} of its pods{cause}", workload.pods),
                format!("{kubectl} describe {name}"),
            ),
        };
        let why = Why::new(Rule::SystemPodsMissing, detail, next);
        found.push(finding(FixedBy::You, Some(workload.seconds), why));
    }
}

fn describe_overdue_pod(pod: &StatusOverduePod) -> Option<Finding> {
    (pod.seconds >= TEARDOWN_GRACE_SECONDS).then(|| {
        let detail = format!("the pod {} was deleted, but this machine cannot stop it", pod.name);
        let next = "check whether one of its volumes hangs, such as an NFS share. If nothing frees it, reboot this machine";
        finding(FixedBy::You, Some(pod.seconds), Why::new(Rule::PodStuckTerminating, detail, next))
    })
}

/// Reports the components, such as kube-scheduler, that no longer renew their Lease.
fn add_idle_components(vitals: &StatusVitals, found: &mut Vec<Finding>) {
    // While etcd has an alarm, no Lease can be renewed, so an idle component is only a symptom.
    if vitals.etcd.as_ref().is_some_and(|etcd| !etcd.alarms.is_empty()) {
        return;
    }
    for (component, seconds) in &vitals.idle {
        let detail = format!("{component} has stopped working");
        let next = format!(
            "run kubectl -n kube-system delete lease {component}: a server that works takes it; if none does, restart k3s on the servers, one after the other"
        );
        found.push(finding(FixedBy::You, Some(*seconds), Why::new(Rule::KubernetesIdle, detail, next)));
    }
}

fn describe_oom(event: &StatusOutOfMemory) -> Finding {
    let mut results = Vec::new();
    if let Some(victim) = &event.victim {
        results.push(format!("the kernel OOM-killed the process {victim}"));
    }
    if event.has_k3s_died {
        results.push("k3s died".to_owned());
    }
    let detail = format!("memory ran out {} ago: {}", format_duration(event.seconds), results.join(", and "));
    let next = "give pods a memory limit, or use a larger machine. To see whether memory is reserved for k3s: muster doctor";

    finding(FixedBy::Nobody, None, Why::new(Rule::OutOfMemory, detail, next))
}

/// Reports the CA and the leaf certificate that expire first, if they expire soon.
fn add_expiring_certificates(expiries: &BTreeMap<String, i64>, now_unix: i64, found: &mut Vec<Finding>) {
    let is_clock_unset = now_unix <= 0;
    if is_clock_unset {
        return;
    }
    let certificates = || expiries.iter().map(|(file, expiry)| (file.as_str(), expiry - now_unix));
    let first_ca = certificates().filter(|(file, _)| is_ca(file)).min_by_key(|(_, left)| *left);
    let first_leaf = certificates().filter(|(file, _)| !is_ca(file)).min_by_key(|(_, left)| *left);

    if let Some((file, seconds_left)) = first_ca
        && seconds_left < CA_WARNING_SECONDS
    {
        let detail = describe_expiry(file, seconds_left);
        found.push(finding(FixedBy::You, None, Why::new(Rule::CaEnds, detail, CA_ADVICE)));
    }
    if let Some((file, seconds_left)) = first_leaf
        && seconds_left < CERTIFICATE_WARNING_SECONDS
    {
        let detail = describe_expiry(file, seconds_left);
        let next = "restart k3s here, which renews it: systemctl restart k3s, or k3s-agent on an agent";
        found.push(finding(FixedBy::You, None, Why::new(Rule::CertificateEnds, detail, next)));
    }
}

fn describe_expiry(file: &str, seconds_left: i64) -> String {
    let time = format_duration(seconds_left.unsigned_abs());
    if seconds_left <= 0 { format!("{file} expired {time} ago") } else { format!("{file} expires in {time}") }
}

/// Reports an etcd database that is full, or above 80% of its quota.
fn find_space_problem(etcd: &StatusEtcd) -> Option<Finding> {
    let is_full = etcd.alarms.iter().any(|alarm| alarm == "NOSPACE");
    let usage = |bytes: u64, quota: u64| format!("{} of {}", mebibytes(bytes), mebibytes(quota));
    let (rule, mut detail) = match etcd.bytes.zip(etcd.quota_bytes) {
        Some((bytes, quota)) if is_full => (
            Rule::EtcdFull,
            format!("etcd's database is full ({}): the cluster rejects all changes", usage(bytes, quota)),
        ),
        None if is_full => {
            (Rule::EtcdFull, "etcd's database is full: the cluster rejects all changes".to_owned())
        }
        Some((bytes, quota)) if bytes > quota / 5 * 4 => {
            (Rule::EtcdNearlyFull, format!("etcd uses {}", usage(bytes, quota)))
        }
        _ => return None,
    };
    if etcd.frees_space {
        let next = "Muster compacts etcd, and defragments one server at a time";
        return Some(finding(FixedBy::Muster, None, Why::new(rule, detail, next)));
    }

    let kinds: Vec<String> =
        etcd.largest.iter().map(|size| format!("{} ({})", size.kind, mebibytes(size.bytes))).collect();
    if !kinds.is_empty() {
        detail += &format!(". The largest kinds of object: {}", kinds.join(", "));
    }
    if let Some(cause) = &etcd.not_freed {
        detail += &format!(". Muster could not free space: {cause}");
    }

    let next = match etcd.quota_bytes {
        Some(quota) if quota < MAX_QUOTA => format!(
            "delete objects, or raise the limit: muster config set k3s.server-config.etcd-arg+ quota-backend-bytes={}",
            MAX_QUOTA.min(2 * quota)
        ),
        _ => "delete objects: docs/troubleshooting.md#a-full-database".to_owned(),
    };
    Some(finding(FixedBy::You, None, Why::new(rule, detail, next)))
}

fn add_etcd_findings(etcd: &StatusEtcd, found: &mut Vec<Finding>) {
    found.extend(find_space_problem(etcd));
    if let Some(alarm) = etcd.alarms.iter().find(|alarm| *alarm != "NOSPACE") {
        let (damaged_servers, next) = match etcd.damaged.first() {
            // The advice names only one server, because resetting two at once may break the quorum.
            Some(server) => (
                etcd.damaged.join(", "),
                format!(
                    "while the other servers are healthy, make {server} a new node, and no other machine: run muster reset there"
                ),
            ),
            None => ("a server".to_owned(), "change no server before it is known which one it is".to_owned()),
        };
        let detail = format!("etcd raised the alarm {alarm}: the data of {damaged_servers} are damaged");
        found.push(finding(FixedBy::You, None, Why::new(Rule::EtcdDamaged, detail, next)));
    }
    if let Some((took, limit)) = etcd.write_p99_seconds.zip(etcd.write_limit_seconds)
        && took > limit
    {
        let detail = format!(
            "the 99th percentile of etcd's disk writes is {:.0} ms; it should be at most {:.0} ms",
            took * 1e3,
            limit * 1e3
        );
        let next = "move /var/lib/rancher to a faster disk, or let a machine with a better one be the server";
        found.push(finding(FixedBy::Nobody, None, Why::new(Rule::EtcdDiskSlow, detail, next)));
    }
}

/// The minor release in a version such as `v1.36.3+k3s1`.
fn minor(version: &str) -> Option<u32> {
    version.strip_prefix("v1.")?.split('.').next()?.parse().ok()
}

/// A machine and its k3s version. It sorts by the minor release first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MachineVersion<'a> {
    minor: u32,
    name: &'a str,
    role: Role,
    version: &'a str,
}

impl<'a> MachineVersion<'a> {
    fn parse(name: &'a str, role: Role, version: &'a str) -> Option<Self> {
        Some(Self { minor: minor(version)?, name, role, version })
    }
}

/// Reports an unsupported version skew: servers more than one minor release apart, an agent that is newer than a
/// server, or an agent that is too old.
fn add_version_skew(status: &Status, found: &mut Vec<Finding>) {
    let mut machines = Vec::new();
    for peer in status.peers.iter().filter(|peer| peer.live) {
        let Some(version) = &peer.k3s_version else { continue };
        machines.extend(MachineVersion::parse(&peer.name, peer.role, version));
    }
    machines.extend(MachineVersion::parse(&status.node.name, status.node.role, &status.k3s.version));

    let servers = || machines.iter().filter(|machine| machine.role == Role::Server);
    let agents = || machines.iter().filter(|machine| machine.role == Role::Agent);
    let (Some(oldest_server), Some(newest_server)) = (servers().min(), servers().max()) else { return };

    let (newer, older) = if newest_server.minor > oldest_server.minor + 1 {
        (newest_server, oldest_server)
    } else if let Some(agent) = agents().max().filter(|agent| agent.minor > oldest_server.minor) {
        (agent, oldest_server)
    } else if let Some(agent) =
        agents().min().filter(|agent| agent.minor + MAX_MINOR_SKEW < newest_server.minor)
    {
        (newest_server, agent)
    } else {
        return;
    };
    let detail = format!(
        "{} runs k3s {}, and {} runs {}: Kubernetes does not support that",
        newer.name, newer.version, older.name, older.version
    );
    let next = format!(
        "{} is behind. On a server, one minor release at a time: muster upgrade k3s RELEASE",
        older.name
    );
    found.push(finding(FixedBy::You, None, Why::new(Rule::K3sVersionsApart, detail, next)));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NOW: i64 = 2_000_000_000;

    fn rules(vitals: serde_json::Value) -> Vec<String> {
        let mut status = crate::status::parked_status("lab", "node1", Vec::new(), NOW);
        status.vitals = serde_json::from_value(vitals).unwrap();
        let mut found = Vec::new();
        findings(&status, NOW, &mut found);
        found.into_iter().map(|finding| finding.why.rule.into_owned()).collect()
    }

    #[test]
    fn each_fault_of_k3s_has_a_rule_and_what_is_well_or_unknown_has_none() {
        let etcd = |bytes: u64, in_use: u64, alarms: &[&str]| json!({"etcd": {"bytes": bytes, "in_use_bytes": in_use, "quota_bytes": 1_000, "alarms": alarms}});
        for (vitals, expected) in [
            (json!({}), None),
            (json!({"api_certificate_bytes": 4_000}), None),
            (json!({"out_of_memory": {"seconds": 60, "has_k3s_died": true}}), Some("out-of-memory")),
            (json!({"api_certificate_bytes": 128_000}), Some("api-certificate-large")),
            (json!({"etcd": {"leader": "node2"}}), None),
            (etcd(700, 700, &[]), None),
            (etcd(900, 800, &[]), Some("etcd-nearly-full")),
            (etcd(1_000, 800, &["NOSPACE"]), Some("etcd-full")),
            (etcd(100, 80, &["CORRUPT"]), Some("etcd-damaged")),
            (json!({"etcd": {"write_p99_seconds": 0.016, "write_limit_seconds": 0.03}}), None),
            (
                json!({"etcd": {"write_p99_seconds": 0.064, "write_limit_seconds": 0.03}}),
                Some("etcd-disk-slow"),
            ),
            (json!({"lacking": [{"name": "deployment/coredns", "pods": 1, "seconds": 200}]}), None),
            (
                json!({"lacking": [{"name": "deployment/coredns", "pods": 1, "seconds": 400}]}),
                Some("system-pods-missing"),
            ),
            (json!({"overdue_pod": {"name": "shop/web-0", "seconds": 299}}), None),
            (json!({"overdue_pod": {"name": "shop/web-0", "seconds": 300}}), Some("pod-stuck-terminating")),
            (json!({"idle": {"kube-scheduler": 90}}), Some("kubernetes-idle")),
            (json!({"idle": {"kube-scheduler": 90}, "etcd": {"alarms": ["NOSPACE"]}}), Some("etcd-full")),
            (json!({"certificates": {"a.crt": NOW + 31 * 86_400, "b.crt": NOW + 20 * 86_400}}), None),
            (
                json!({"certificates": {"a.crt": NOW + 31 * 86_400, "b.crt": NOW + 86_400}}),
                Some("certificate-ends"),
            ),
            (json!({"certificates": {"a.crt": NOW - 60}}), Some("certificate-ends")),
            (json!({"certificates": {"server-ca.crt": NOW + 366 * 86_400}}), None),
            (json!({"certificates": {"server-ca.crt": NOW + 364 * 86_400}}), Some("ca-ends")),
            (json!({"certificates": {"server-ca.nochain.crt": NOW + 10 * 86_400}}), Some("ca-ends")),
            (json!({"certificates": {"root-ca.crt": NOW + 10 * 86_400}}), Some("ca-ends")),
        ] {
            let text = vitals.to_string();
            assert_eq!(rules(vitals), expected.map(str::to_owned).into_iter().collect::<Vec<_>>(), "{text}");
        }
    }

    #[test]
    fn a_chart_that_does_not_install_is_named_with_the_way_to_its_log() {
        let job = json!({"name": "job/helm-install-shop", "namespace": "apps", "pods": 1, "seconds": 300});
        let mut found = Vec::new();
        add_missing_pods(&serde_json::from_value(json!({ "lacking": [job] })).unwrap(), &mut found);

        assert_eq!(found[0].why.detail, "the HelmChart shop is not installed");
        assert_eq!(found[0].why.next, "run kubectl -n apps logs job/helm-install-shop");
    }

    #[test]
    fn releases_that_do_not_go_together_are_named() {
        for (own, peers, apart) in [
            ("v1.36.3+k3s1", vec![("server", "v1.35.1+k3s1"), ("agent", "v1.33.9+k3s1")], false),
            ("v1.36.3+k3s1", vec![("server", "v1.34.1+k3s1")], true),
            ("v1.36.3+k3s1", vec![("agent", "v1.37.0+k3s1")], true),
            ("v1.36.3+k3s1", vec![("agent", "v1.32.0+k3s1")], true),
            ("v1.36.3+k3s1", vec![("agent", "something else"), ("undecided", "v1.20.1+k3s1")], false),
            ("", vec![("agent", "v1.32.0+k3s1")], false),
        ] {
            let mut status = crate::status::parked_status("lab", "node1", Vec::new(), NOW);
            (status.node.role, status.k3s.version) = (Role::Server, own.to_owned());
            let peer = |(role, version): &(&str, &str)| {
                serde_json::from_value(json!({
                    "id": "2", "name": "node2", "address": "10.0.0.2", "role": role, "phase": "serving",
                    "voter": null, "ready": true, "live": true, "why": "", "k3s_version": version,
                }))
                .unwrap()
            };
            status.peers = peers.iter().map(peer).collect();
            let mut found = Vec::new();
            findings(&status, NOW, &mut found);
            assert_eq!(found.len(), usize::from(apart), "{own} {peers:?}: {found:?}");
        }
    }

    #[test]
    fn upgrade_plans_are_reported_whoever_writes_them() {
        for author in ["rancher", "other", "of-a-later-version"] {
            assert_eq!(rules(json!({ "upgrade_plans": author })), ["upgrade-plans"]);
        }
    }
}
