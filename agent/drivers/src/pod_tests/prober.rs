//! Periodically probes the pod network, DNS and the ingress from this machine. A round probes each target once.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use muster_core::k3s::K3sRole;
use muster_core::types::Instant;
use muster_k3s::service::network_probe::{self, NetworkProbe};
use muster_k3s::service::pod_network::find_namespace;
use muster_policies::pod_tests::network::{ProbeResult, Round, Target};
use muster_requests::network_targets::{
    NetworkTargets, SourcePod, find_balancers, find_network_targets, find_portless_service,
};
use muster_sys::edge::systemd::InitKind;
use muster_sys::edge::{clock, task};
use tokio::sync::watch;

use super::visitor::{is_announced, visit};
use muster_daemon::engine::client::Reader;
use muster_daemon::engine::tasks::{Output, Sensor};

const DNS_PORT: u16 = 53;
const HTTP_PORT: u16 = 80;
const STEADY_INTERVAL: Duration = Duration::from_secs(60);
/// After a failure, the interval grows by this step with each round.
const RETRY_STEP: Duration = Duration::from_secs(2);
const LONGEST_RETRY_INTERVAL: Duration = Duration::from_secs(20);
/// Enough quick rounds for a failure to count as lasting. The machine that announces an address misses it for ever.
const MOST_UNANNOUNCED_ROUNDS: u32 = 10;
/// How long the list of targets is cached at most. A failed round clears the cache.
const TARGETS_LIFETIME: Duration = Duration::from_secs(600);

/// What this machine probes besides itself.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Peers {
    pub(super) machines: Vec<String>,
    /// The floating address (virtual IP), if this machine is a server, and servers hold that address.
    pub(super) floating: Option<IpAddr>,
    /// Whether it probes the addresses of load balancers other than ServiceLB.
    pub(super) probes_balancers: bool,
}

pub(super) struct Prober {
    pub(super) reader: Reader,
    pub(super) init: InitKind,
    pub(super) node: String,
    pub(super) address: IpAddr,
    pub(super) cluster_domain: String,
    pub(super) started_at: Instant,
    pub(super) peers: watch::Receiver<Peers>,
    /// When the targets were last read from the API, and those targets.
    pub(super) targets: Option<(Instant, NetworkTargets)>,
    pub(super) failed_rounds: u32,
    /// The latest rounds in a row in which only announcements were missing.
    pub(super) unannounced_rounds: u32,
    /// The Services that have had an address from such a load balancer.
    pub(super) balanced_services: BTreeSet<String>,
}

impl Prober {
    /// The cached targets if they are still valid. Otherwise it reads them from the API, and updates the cache.
    async fn load_targets(&mut self, now: Instant) -> anyhow::Result<NetworkTargets> {
        let has_same_peers = !self.peers.has_changed()?;
        if has_same_peers && let Some((cached_at, targets)) = &self.targets {
            // Soon after the prober's start the cache expires quickly, because a new cluster's ingress appears late.
            let prober_age_when_cached = *cached_at - self.started_at;
            if now < *cached_at + TARGETS_LIFETIME.min(prober_age_when_cached) {
                return Ok(targets.clone());
            }
        }

        let Peers { machines: peers, floating, probes_balancers } = self.peers.borrow_and_update().clone();
        let api = self.reader.kube().required("k3s has not written its certificates")?;
        let controller = api.as_network_controller(&self.reader.paths).required("k3s has no controller")?;
        let mut targets = find_network_targets(&api, &controller, &self.node, &peers).await?;
        let has_ingress = targets.addresses.iter().any(|(target, _)| *target == Target::OwnIngress);
        if has_ingress && let Some(floating) = floating {
            targets.addresses.push((Target::FloatingIngress, SocketAddr::new(floating, HTTP_PORT)));
        }
        if probes_balancers {
            match find_balancers(&api, &controller, &targets.on_service_lb).await {
                Ok(found) => {
                    targets.addresses.extend(drop_never_assigned(found, &mut self.balanced_services))
                }
                Err(error) => tracing::debug!("the addresses of load balancers were not read: {error}"),
            }
        }
        if self.reader.role == K3sRole::Server {
            // A "portless" Service is a LoadBalancer Service whose port another pod has taken on the nodes.
            match find_portless_service(&api).await {
                Ok(service) => targets.addresses.extend(service),
                Err(error) => tracing::debug!("the LoadBalancer Services were not checked: {error}"),
            }
        }

        // Cache only a complete list, because on a new machine or in a new cluster more pods are about to start.
        let has = |wanted: Target| targets.addresses.iter().any(|(target, _)| *target == wanted);
        let is_complete = has(Target::Dns) && peers.into_iter().all(|peer| has(Target::Machine(peer)));
        self.targets = is_complete.then(|| (now, targets.clone()));
        Ok(targets)
    }

    /// Sends the probes from a pod's network namespace, or else from the host. Returns that pod, and each probe's
    /// error.
    async fn send(
        &self,
        sources: &[SourcePod],
        probes: Vec<NetworkProbe>,
    ) -> (Option<String>, Vec<Option<String>>) {
        let paths = &self.reader.paths;
        let source = sources.iter().find_map(|pod| Some((pod, find_namespace(&paths.root, &pod.uid)?)));

        if let Some((pod, namespace)) = source {
            match network_probe::send_from_pod(&paths.muster, self.init, &namespace, &probes).await {
                Ok(errors) => return (Some(pod.name.clone()), errors),
                Err(error) => tracing::debug!("the pods' network is probed from the machine: {error:#}"),
            }
        }
        (None, task::blocking(move || network_probe::send_all(&probes)).await)
    }

    async fn resolves_outside_names(&self) -> bool {
        let servers = muster_host::upstream_name_servers(&muster_host::Tree::new(&self.reader.paths.root));
        let addresses = servers.into_iter().map(|server| (server, DNS_PORT).into());
        task::blocking(move || network_probe::any_resolves_root(addresses)).await
    }

    async fn probe_all_targets(&mut self) -> anyhow::Result<Round> {
        let began = clock::now();
        let NetworkTargets { sources, mut addresses, policies, .. } = self.load_targets(began).await?;
        self.add_dns_targets(&mut addresses).await;

        let name = format!("kubernetes.default.svc.{}", self.cluster_domain);
        let mut probes = Vec::new();
        let mut batched_targets = Vec::new();
        let mut results = Vec::new();
        for (target, address) in addresses {
            let probe = match &target {
                // These are sent below, from a pod and in one batch.
                Target::Service => NetworkProbe::Connect(address),
                Target::Machine(_) => NetworkProbe::Reach(address),
                Target::Dns => NetworkProbe::Resolve { server: address, name: name.clone() },
                Target::OutsideNames => NetworkProbe::ResolveRoot(address),
                Target::SearchDomain(domain) => {
                    NetworkProbe::Search { server: address, domain: domain.clone() }
                }
                // These get their result at once, on the host.
                Target::HostDns => {
                    let probe = NetworkProbe::Resolve { server: address, name: name.clone() };
                    let error = task::blocking(move || probe.find_error()).await;
                    results.push(ProbeResult { target, address, error });
                    continue;
                }
                Target::PortlessService(_) => {
                    let error = Some("another pod has its port on the nodes".to_owned());
                    results.push(ProbeResult { target, address, error });
                    continue;
                }
                Target::Unassigned(_) => {
                    let error = Some("its load balancer has withdrawn it".to_owned());
                    results.push(ProbeResult { target, address, error });
                    continue;
                }
                Target::Announcement(_) => {
                    if let Some(is_announced) = is_announced(self.address, address.ip()).await {
                        let error = (!is_announced).then(|| "no answer to ARP".to_owned());
                        results.push(ProbeResult { target, address, error });
                    }
                    continue;
                }
                Target::OwnIngress
                | Target::Ingress(_)
                | Target::FloatingIngress
                | Target::Balancer(_)
                | Target::OutsideBalancer(_) => {
                    results.extend(self.visit_ingress(target, address).await);
                    continue;
                }
            };
            probes.push(probe);
            batched_targets.push((target, address));
        }

        let (source, errors) = self.send(&sources, probes).await;
        for ((target, address), error) in batched_targets.into_iter().zip(errors) {
            results.push(ProbeResult { target, address, error });
        }
        Ok(Round { began_at: began, source, policies, results })
    }

    /// If the cluster's DNS is among the targets, adds the further checks of that DNS server.
    async fn add_dns_targets(&self, addresses: &mut Vec<(Target, SocketAddr)>) {
        let Some(&(_, dns)) = addresses.iter().find(|(target, _)| *target == Target::Dns) else { return };
        addresses.push((Target::HostDns, dns));
        if self.resolves_outside_names().await {
            addresses.push((Target::OutsideNames, dns));
            let domains = network_probe::list_search_domains(&self.reader.paths).unwrap_or_default();
            addresses.extend(domains.into_iter().map(|domain| (Target::SearchDomain(domain), dns)));
        }
    }

    async fn visit_ingress(&self, target: Target, address: SocketAddr) -> Option<ProbeResult> {
        if address.is_ipv4() != self.address.is_ipv4() {
            return None;
        }
        // Only a visit to another node's ingress needs `conntrack`, to get past the local kube-proxy.
        let conntrack = self.reader.paths.data_dir.join("data/current/bin/conntrack");
        let conntrack = matches!(target, Target::Ingress(_)).then_some(conntrack.as_path());
        Some(ProbeResult { error: visit(self.address, address.ip(), conntrack).await, target, address })
    }
}

/// A Service that has never had an address is no fault, because a cluster need not have a load balancer.
fn drop_never_assigned(
    mut found: Vec<(Target, SocketAddr)>,
    assigned: &mut BTreeSet<String>,
) -> Vec<(Target, SocketAddr)> {
    found.retain(|(target, _)| !matches!(target, Target::Unassigned(name) if !assigned.contains(name)));
    assigned.extend(found.iter().filter_map(|(target, _)| target.balanced_service()).map(str::to_owned));
    found
}

impl Sensor for Prober {
    type Reading = Option<Round>;
    const MAX_AGE: Duration = Duration::from_secs(150);

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let has_passed = match self.probe_all_targets().await {
            Ok(round) => {
                let failure = round.list_failures().next().cloned();
                let is_same = |last: &Round| last.source == round.source && last.results == round.results;
                if !output.peek(|last| last.as_ref().is_some_and(is_same)) {
                    let probes = round.results.len();
                    tracing::info!(source = ?round.source, probes, ?failure, "the pods' network was probed");
                }
                // No pod could send the probes, so the next round looks for pods again.
                if round.source.is_none() {
                    self.targets = None;
                }
                let is_only_unannounced = failure.is_some()
                    && round.list_failures().all(|failure| matches!(failure.target, Target::Announcement(_)));
                self.unannounced_rounds =
                    if is_only_unannounced { self.unannounced_rounds.saturating_add(1) } else { 0 };
                output.publish(Some(round));
                failure.is_none() || self.unannounced_rounds > MOST_UNANNOUNCED_ROUNDS
            }
            Err(error) => {
                tracing::debug!("the pods' network was not probed: {error:#}");
                false
            }
        };

        if has_passed {
            self.failed_rounds = 0;
            return STEADY_INTERVAL;
        }
        self.targets = None;
        self.failed_rounds = self.failed_rounds.saturating_add(1);
        choose_retry_interval(self.failed_rounds)
    }
}

/// Quick rounds confirm a failure. A lasting failure is then probed slowly, so that it does not load the API.
fn choose_retry_interval(failed_rounds: u32) -> Duration {
    const MOST_QUICK_ROUNDS: u32 = 25;
    if failed_rounds > MOST_QUICK_ROUNDS {
        return STEADY_INTERVAL;
    }
    RETRY_STEP.saturating_mul(failed_rounds).min(LONGEST_RETRY_INTERVAL)
}

#[cfg(test)]
mod tests {
    use muster_core::decide::testing::address;
    use serde_json::json;

    use super::*;
    use muster_daemon::engine::RealWorld;
    use muster_daemon::engine::tasks::Probe;
    use muster_daemon::engine::testing::{Idle, Machine, put_file, with_engine};

    #[test]
    fn a_failure_that_stays_is_probed_no_more_often_than_a_healthy_network() {
        assert_eq!([1, 10, 100].map(|rounds| choose_retry_interval(rounds).as_secs()), [2, 20, 60]);
    }

    #[test]
    fn a_service_without_an_address_counts_only_if_it_had_one() {
        let mut assigned = BTreeSet::new();
        let mut count =
            |target| drop_never_assigned(vec![(target, (address(200), 80).into())], &mut assigned).len();
        assert_eq!(count(Target::Unassigned("web".into())), 0);
        assert_eq!(count(Target::Balancer("web".into())), 1);
        assert_eq!(count(Target::Unassigned("web".into())), 1);
    }

    const SYSTEM: &str = "/api/v1/namespaces/kube-system";

    fn build_prober(real: &mut RealWorld, peers: &watch::Sender<Peers>) -> Prober {
        let reader = real.context().reader();
        for name in ["server-ca.crt", "client-k3s-controller.crt", "client-k3s-controller.key"] {
            put_file(reader.paths.data_dir.join("agent").join(name), "");
        }
        Prober {
            reader,
            init: InitKind::Systemd,
            node: "node1".into(),
            address: address(1),
            cluster_domain: "cluster.local".into(),
            started_at: Instant::ZERO,
            peers: peers.subscribe(),
            targets: None,
            failed_rounds: 0,
            unannounced_rounds: 0,
            balanced_services: BTreeSet::new(),
        }
    }

    /// DNS and an ingress, whose only pod is on node 1.
    fn build_cluster() -> Machine<Idle> {
        let labels = json!({ "svccontroller.k3s.cattle.io/svcnamespace": "kube-system", "svccontroller.k3s.cattle.io/svcname": "web" });
        let pod = json!({
            "metadata": { "labels": labels },
            "spec": { "nodeName": "node1", "restartPolicy": "Always" },
            "status": {
                "hostIP": "10.0.0.1",
                "conditions": [{ "type": "Ready", "status": "True" }],
                "containerStatuses": [{ "name": "lb-tcp-80" }],
            },
        });
        let machine = Machine::new(Idle(|_, _| None));
        machine.with_story(|_, outside| {
            outside.api.put(&format!("{SYSTEM}/pods/lb"), pod);
            for name in ["kube-dns", "web"] {
                outside.api.put(
                    &format!("{SYSTEM}/services/{name}"),
                    json!({ "spec": { "clusterIP": "10.43.0.10" } }),
                );
                outside.api.put(
                    &format!("{SYSTEM}/endpoints/{name}"),
                    json!({ "subsets": [{ "addresses": [{}] }] }),
                );
            }
        });
        machine
    }

    #[test]
    fn a_complete_list_of_targets_is_kept_for_as_long_as_the_prober_had_run() {
        let machine = build_cluster();
        machine.call_engine(async |real, _| {
            let peers = watch::Sender::new(Peers {
                machines: Vec::new(),
                floating: Some(address(100)),
                probes_balancers: true,
            });
            let mut prober = build_prober(real, &peers);
            let mut is_read_at = async |second| {
                let targets = prober.load_targets(Instant::from_secs(second)).await.unwrap();
                let found = Vec::from_iter(targets.addresses.into_iter().map(|(target, _)| target));
                assert_eq!(found, [Target::Dns, Target::OwnIngress, Target::FloatingIngress]);
                let requests = machine.with_story(|_, outside| std::mem::take(&mut outside.requests));
                // A server also looks for ServiceLB's pods that have no node.
                requests.iter().any(|call| call.contains("spec.nodeName%3D&"))
            };
            for (second, is_read) in
                [(50, true), (99, false), (100, true), (1_000, true), (1_599, false), (1_600, true)]
            {
                assert_eq!(is_read_at(second).await, is_read, "at {second} s");
            }

            // This peer has no pod yet.
            peers.send_modify(|peers| peers.machines.push("node2".into()));
            assert!(is_read_at(1_601).await && is_read_at(1_602).await);
        });
    }

    #[test]
    fn rounds_are_quick_only_while_they_fail() {
        with_engine(async |real, _| {
            let (peers, output) =
                (watch::Sender::default(), Probe::<Prober>::new(&Default::default()).output);
            let mut prober = build_prober(real, &peers);
            assert_eq!(prober.read(&output).await, STEADY_INTERVAL);
            assert!(
                output
                    .peek(Clone::clone)
                    .is_some_and(|round| round.results.is_empty() && round.source.is_none())
            );

            muster_sys::edge::fs::remove_tree(&prober.reader.paths.data_dir).unwrap();
            for seconds in [2, 4] {
                assert_eq!(prober.read(&output).await.as_secs(), seconds);
            }
            assert_eq!([25, 26].map(choose_retry_interval), [LONGEST_RETRY_INTERVAL, STEADY_INTERVAL]);
        });
    }

    #[test]
    fn the_host_asks_dns_too_and_no_ingress_of_the_other_family_is_visited() {
        with_engine(async |real, _| {
            let (prober, dns) = (build_prober(real, &watch::Sender::default()), ([10, 43, 0, 10], 53).into());
            let mut addresses = vec![(Target::Dns, dns)];
            prober.add_dns_targets(&mut addresses).await;
            assert_eq!(
                addresses,
                [(Target::Dns, dns), (Target::HostDns, dns)],
                "this host has no name server"
            );
            assert_eq!(prober.visit_ingress(Target::OwnIngress, "[::1]:80".parse().unwrap()).await, None);
        });
    }

    #[test]
    fn the_errors_of_probes_come_in_their_order() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let closed =
            tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap().block_on(async {
                let socket = tokio::net::TcpSocket::new_v4().unwrap();
                socket.bind(([127, 0, 0, 1], 0).into()).map(|()| socket).unwrap()
            });
        with_engine(async |real, _| {
            let probes =
                [listener.local_addr(), closed.local_addr()].map(|at| NetworkProbe::Connect(at.unwrap()));
            let (source, errors) =
                build_prober(real, &watch::Sender::default()).send(&[], probes.into()).await;
            assert_eq!(
                (source, Vec::from_iter(errors.iter().map(Option::is_some))),
                (None, vec![false, true])
            );
        });
    }
}
