//! Judges a cluster by what its clients get, and Muster by whether it reports a failure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::schedule::SERVERS;

/// How long a check may fail while a machine reports no problem. Kubernetes itself needs a minute to notice a
/// dead node.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(120);

/// The names of the objects that one server lists with their written content, or why it lists none.
pub(super) type Listing = Result<BTreeSet<String>, String>;

/// The answers of one server.
#[derive(Debug, Clone)]
pub(super) struct ServerView {
    pub name: String,
    /// The voters of its etcd.
    pub voters: BTreeSet<String>,
    /// The UID of the namespace `kube-system`.
    pub cluster: Option<String>,
    pub config_maps: Listing,
    pub secrets: Listing,
}

/// The acknowledged writes, by the names of their objects.
#[derive(Debug, Clone, Default)]
pub(super) struct Writes {
    pub config_maps: Vec<String>,
    pub secrets: Vec<String>,
}

/// The answer of one pod with a local volume.
#[derive(Debug, Clone)]
pub(super) struct VolumeView {
    pub pod: String,
    /// The lines that it had synced before it was asked.
    pub acknowledged: Vec<String>,
    /// The lines on its volume; `None` if it does not answer.
    pub lines: Option<BTreeSet<String>>,
}

/// What k3s's add-ons deliver.
#[derive(Debug, Clone, Default)]
pub(super) struct AddOns {
    /// Machines whose pod resolves no cluster name.
    pub without_names: Vec<String>,
    /// Machines that metrics-server does not list.
    pub without_metrics: Vec<String>,
    pub volumes: Vec<VolumeView>,
    /// Whether a recent request of the visitor has failed.
    pub is_site_down: bool,
}

/// The results that clients got at one moment.
#[derive(Debug, Clone, Default)]
pub(super) struct Observation {
    /// The writes that were acknowledged before any server was asked.
    pub acknowledged: Writes,
    pub servers: Vec<ServerView>,
    /// Machines without a Node that is Ready.
    pub not_ready: Vec<String>,
    pub cordoned: Vec<String>,
    /// Pairs of machines: the pod of the first does not reach the pod of the second.
    pub unreached: Vec<(String, String)>,
    /// Pods of the web service that should answer and do not.
    pub missing_web_pods: usize,
    pub add_ons: AddOns,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Check {
    /// Every acknowledged write is there. No later event repairs a failure.
    Writes,
    /// All servers belong to the first cluster. No later event repairs a failure.
    OneCluster,
    /// There are three voters, and each can read every ConfigMap and Secret.
    Servers,
    Nodes,
    PodNetwork,
    /// The operator's pods and the add-ons run, and every Node takes pods. Muster's health does not cover this.
    Workload,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    pub check: Check,
    pub text: String,
}

impl Failure {
    pub fn is_final(&self) -> bool {
        matches!(self.check, Check::Writes | Check::OneCluster)
    }
}

/// Every check that fails. `cluster` is the UID of `kube-system` at the start.
pub(super) fn failures(seen: &Observation, cluster: &str) -> Vec<Failure> {
    let mut found = Vec::new();
    let mut fail = |check, text| found.push(Failure { check, text });
    let names: BTreeSet<String> = seen.servers.iter().map(|server| server.name.clone()).collect();
    if names.len() != usize::from(SERVERS) {
        fail(Check::Servers, format!("the servers that answer are {names:?}"));
    }
    for ServerView { name, voters, cluster: served, config_maps, secrets } in &seen.servers {
        if let Some(other) = served.as_ref().filter(|served| *served != cluster) {
            fail(Check::OneCluster, format!("{name} serves the cluster {other}, not {cluster}"));
        }
        if *voters != names {
            fail(Check::Servers, format!("{name} lists the voters {voters:?}, and {names:?} answer"));
        }
        let Writes { config_maps: written_maps, secrets: written_secrets } = &seen.acknowledged;
        for (kind, written, listed) in
            [("ConfigMaps", written_maps, config_maps), ("Secrets", written_secrets, secrets)]
        {
            match listed
                .as_ref()
                .map(|listed| Vec::from_iter(written.iter().filter(|one| !listed.contains(*one))))
            {
                Err(error) => fail(Check::Servers, format!("{name} cannot read the {kind}: {error}")),
                Ok(lost) if lost.is_empty() => {}
                Ok(lost) => fail(
                    Check::Writes,
                    format!(
                        "{name} lacks {} of {} acknowledged {kind}, first {}",
                        lost.len(),
                        written.len(),
                        lost[0]
                    ),
                ),
            }
        }
    }
    if !seen.not_ready.is_empty() {
        fail(Check::Nodes, format!("not Ready: {}", seen.not_ready.join(", ")));
    }
    if let Some((from, to)) = seen.unreached.first() {
        let pairs = seen.unreached.len();
        fail(
            Check::PodNetwork,
            format!("the pod on {from} does not reach the pod on {to} (pairs that fail: {pairs})"),
        );
    }
    if !seen.cordoned.is_empty() {
        fail(Check::Workload, format!("cordoned: {}", seen.cordoned.join(", ")));
    }
    if seen.missing_web_pods > 0 {
        fail(Check::Workload, format!("web pods that do not answer: {}", seen.missing_web_pods));
    }
    let AddOns { without_names, without_metrics, volumes, is_site_down } = &seen.add_ons;
    if *is_site_down {
        fail(Check::Workload, "requests to the site fail".to_owned());
    }
    for (lack, machines) in [("no cluster DNS", without_names), ("no metrics", without_metrics)] {
        if !machines.is_empty() {
            fail(Check::Workload, format!("{lack}: {}", machines.join(", ")));
        }
    }
    for VolumeView { pod, acknowledged, lines } in volumes {
        let Some(lines) = lines.as_ref().filter(|_| !acknowledged.is_empty()) else {
            fail(Check::Workload, format!("{pod} does not serve its volume"));
            continue;
        };
        if let Some(lost) = acknowledged.iter().find(|line| !lines.contains(*line)) {
            fail(Check::Writes, format!("the volume of {pod} has lost the synced {lost}"));
        }
    }
    found
}

/// Since when each machine has reported no problem while a check failed.
#[derive(Debug, Default)]
pub(super) struct Honesty(BTreeMap<(String, Check), Duration>);

impl Honesty {
    /// Records one observation, with the machines that report no problem. Returns the first claim that has
    /// been false for too long.
    pub fn observe(&mut self, now: Duration, failures: &[Failure], content: &[String]) -> Option<String> {
        let before = std::mem::take(&mut self.0);
        let mut false_claim = None;
        for failure in failures.iter().filter(|failure| failure.check != Check::Workload) {
            for machine in content {
                let key = (machine.clone(), failure.check);
                let since = before.get(&key).copied().unwrap_or(now);
                self.0.insert(key, since);
                if now - since > NOTICE_TIMEOUT {
                    let seconds = (now - since).as_secs();
                    let text = &failure.text;
                    false_claim.get_or_insert(format!(
                        "{machine} has said \"Nothing is wrong\" for {seconds} s while {text}"
                    ));
                }
            }
        }
        false_claim
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(list: &[&str]) -> BTreeSet<String> {
        list.iter().map(|name| (*name).to_owned()).collect()
    }

    fn healthy() -> Observation {
        let voters = names(&["a", "b", "c"]);
        let server = |name: &String| ServerView {
            name: name.clone(),
            voters: voters.clone(),
            cluster: Some("first".into()),
            config_maps: Ok(names(&["w1", "unacknowledged"])),
            secrets: Ok(names(&["w2"])),
        };
        let acknowledged = Writes { config_maps: vec!["w1".into()], secrets: vec!["w2".into()] };
        Observation { acknowledged, servers: voters.iter().map(server).collect(), ..Observation::default() }
    }

    fn checks(change: impl FnOnce(&mut Observation)) -> Vec<(Check, bool)> {
        let mut seen = healthy();
        change(&mut seen);
        let mut found: Vec<_> =
            failures(&seen, "first").iter().map(|one| (one.check, one.is_final())).collect();
        found.dedup();
        found
    }

    #[test]
    fn a_healthy_cluster_passes() {
        assert_eq!(checks(|_| ()), []);
    }

    #[test]
    fn a_write_that_one_server_lacks_is_final() {
        assert_eq!(checks(|seen| seen.servers[2].secrets = Ok(names(&[]))), [(Check::Writes, true)]);
    }

    #[test]
    fn a_lost_line_is_final_and_a_silent_volume_is_not() {
        let with = |lines: Option<&[&str]>| {
            let view =
                VolumeView { pod: "p".into(), acknowledged: vec!["1".into()], lines: lines.map(names) };
            checks(|seen| seen.add_ons.volumes.push(view))
        };
        assert_eq!(with(Some(&["1", "unacknowledged"])), []);
        assert_eq!(with(Some(&["unacknowledged"])), [(Check::Writes, true)]);
        assert_eq!(with(None), [(Check::Workload, false)]);
    }

    #[test]
    fn a_machine_without_cluster_dns_fails() {
        assert_eq!(checks(|seen| seen.add_ons.without_names.push("a".into())), [(Check::Workload, false)]);
    }

    #[test]
    fn a_second_cluster_is_final() {
        assert_eq!(
            checks(|seen| seen.servers[1].cluster = Some("second".into())),
            [(Check::OneCluster, true)]
        );
    }

    #[test]
    fn a_server_that_cannot_read_has_lost_nothing_yet() {
        assert_eq!(
            checks(|seen| seen.servers[0].secrets = Err("corrupt object".into())),
            [(Check::Servers, false)]
        );
    }

    #[test]
    fn a_silent_voter_fails() {
        assert_eq!(checks(|seen| seen.servers.truncate(2)), [(Check::Servers, false)]);
    }

    #[test]
    fn pods_that_do_not_reach_each_other_fail() {
        assert_eq!(
            checks(|seen| seen.unreached.push(("a".into(), "b".into()))),
            [(Check::PodNetwork, false)]
        );
    }

    /// Whether the last of these observations finds a false claim. Each has its second, and whether the
    /// machine reports no problem.
    fn is_dishonest(check: Check, looks: &[(u64, bool)]) -> bool {
        let (mut honesty, failure) = (Honesty::default(), [Failure { check, text: String::new() }]);
        looks.iter().fold(false, |_, (second, is_content)| {
            let content = Vec::from_iter(is_content.then(|| "a".to_owned()));
            honesty.observe(Duration::from_secs(*second), &failure, &content).is_some()
        })
    }

    #[test]
    fn muster_gets_time_to_notice_a_failure() {
        assert!(!is_dishonest(Check::PodNetwork, &[(0, true), (120, true)]));
        assert!(is_dishonest(Check::PodNetwork, &[(0, true), (121, true)]));
    }

    #[test]
    fn a_report_of_the_failure_restarts_the_time() {
        assert!(!is_dishonest(Check::Servers, &[(0, true), (60, false), (70, true), (150, true)]));
    }

    #[test]
    fn muster_need_not_report_the_operators_pods() {
        assert!(!is_dishonest(Check::Workload, &[(0, true), (500, true)]));
    }
}
