//! Judges the probes that show whether a pod reaches Services, DNS and the pods of other machines, and whether a
//! visitor (a client from outside) reaches the ingress.
//!
//! Each machine probes a few others in rounds, so the cost grows only linearly with the cluster. Every lasting
//! failure is reported, in the status and to the peers. But the pod test, which decides whether this machine counts
//! as able to run pods, fails only if this machine is cut off: a fault of another machine, or of DNS, must not keep a
//! healthy machine from replacing the faulty one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use muster_core::feature::View;
use muster_core::gossip::{Claim, PodNetworkClaim, Role};
use muster_core::types::{Instant, Rule, Why, brief};

/// flannel's backend if the cluster has another CNI plugin.
const NO_FLANNEL: &str = "none";
const MAX_PEERS: usize = 3;
/// How long a failure must last. This is longer than Kubernetes keeps a dead machine's pods in their Services.
const FAILURE_DELAY: Duration = Duration::from_secs(60);
/// How many rounds in a row must fail, because two failures with a long gap are no lasting failure.
const MIN_FAILED_ROUNDS: usize = 5;
/// How long the pod test waits for the first round.
const ROUND_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the pod test waits for failures to either end or prove lasting.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(120);

/// What a probe tries to reach, the most basic first: a failure of one target can explain those of later ones.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// The Service of the API, which every cluster has.
    Service,
    /// A pod on this other machine.
    Machine(String),
    /// The ingress at this machine's own address. That connection passes no firewall for incoming packets.
    OwnIngress,
    /// The ingress at the address of this other machine.
    Ingress(String),
    FloatingIngress,
    /// This Service, which has lost the address that a load balancer gave it. It counts as a failure without a probe.
    Unassigned(String),
    /// This Service at the address that a load balancer other than ServiceLB gave it, through this node's own proxy.
    Balancer(String),
    /// The same through a load balancer outside the cluster, which may refuse the nodes.
    OutsideBalancer(String),
    /// An answer to ARP for the address of this Service. Visitors need that, and a node's own proxy does not.
    Announcement(String),
    Dns,
    /// DNS as a pod with `hostNetwork` reaches it.
    HostDns,
    /// The upstream name servers of the cluster's DNS. They are probed only while they answer the machine itself.
    OutsideNames,
    /// An outside name below this search domain of the pods.
    SearchDomain(String),
    /// This LoadBalancer Service, whose port is taken by other pods. It counts as a failure without a probe.
    PortlessService(String),
}

impl Target {
    /// The Service whose load balancer's address is probed.
    pub fn balanced_service(&self) -> Option<&str> {
        match self {
            Self::Balancer(name) | Self::OutsideBalancer(name) | Self::Announcement(name) => Some(name),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeResult {
    pub target: Target,
    pub address: SocketAddr,
    pub error: Option<String>,
}

/// The directions that network policies restrict in `kube-system`, where the probing pod and the probed pods run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Policies {
    pub ingress: bool,
    pub egress: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Round {
    pub began_at: Instant,
    /// The pod from whose network the probes were sent. Without one, the machine has sent them.
    pub source: Option<String>,
    pub policies: Policies,
    pub results: Vec<ProbeResult>,
}

impl Round {
    /// The failures that no network policy can explain.
    pub fn list_failures(&self) -> impl Iterator<Item = &ProbeResult> {
        let is_egress_restricted = self.policies.egress && self.source.is_some();
        let is_excused = move |target: &Target| match target {
            // These do not pass through `kube-system`, or are probed only if the Service's namespace has no policy.
            Target::PortlessService(_)
            | Target::Unassigned(_)
            | Target::Balancer(_)
            | Target::OutsideBalancer(_)
            | Target::Announcement(_) => false,
            Target::Service => is_egress_restricted,
            Target::Machine(_) | Target::Dns | Target::HostDns => {
                is_egress_restricted || self.policies.ingress
            }
            // These also need egress from CoreDNS's or ServiceLB's pods, so either policy can explain a failure.
            Target::OutsideNames
            | Target::SearchDomain(_)
            | Target::OwnIngress
            | Target::Ingress(_)
            | Target::FloatingIngress => self.policies.egress || self.policies.ingress,
        };

        self.results.iter().filter(move |result| result.error.is_some() && !is_excused(&result.target))
    }

    /// Whether there are other machines to reach, and all of them are among these failures.
    fn reaches_no_machine(&self, failures: &[&ProbeResult]) -> bool {
        let mut machines =
            self.results.iter().filter(|result| matches!(result.target, Target::Machine(_))).peekable();

        machines.peek().is_some() && machines.all(|result| failures.contains(&result))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkFault {
    pub claim: PodNetworkClaim,
    pub advice: String,
}

/// The effect on this machine's pod test.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Reach {
    /// The network does not hold the pod test back.
    #[default]
    Enough,
    /// The pod test waits for more rounds.
    Unproven,
    CutOff,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkSeen {
    pub is_probed: bool,
    pub reach: Reach,
    pub fault: Option<NetworkFault>,
    /// An ingress that has never answered this machine, and may be open only to a load balancer.
    pub closed_ingress: Option<SocketAddr>,
    /// The addresses of load balancers whose announcement the last round has missed.
    pub unannounced: Vec<IpAddr>,
}

/// Consecutive rounds in which one target has failed.
#[derive(Debug, Clone, Copy)]
struct Streak {
    since: Instant,
    rounds: usize,
}

/// The state of the network test since k3s last started.
#[derive(Debug, Clone, Default)]
pub(super) struct NetworkTest {
    began_at: Option<Instant>,
    last_round_began_at: Option<Instant>,
    streaks: BTreeMap<Target, Streak>,
    answered_targets: BTreeSet<Target>,
    /// Whether the pod test no longer waits for the probes: a round has shown enough reach, or a timeout has passed.
    is_wait_over: bool,
}

impl NetworkTest {
    /// Records and judges the latest round of probes. `backend` is flannel's backend, which the advice depends on.
    pub(super) fn observe(&mut self, seen: View<'_>, backend: &str, round: Option<&Round>) -> NetworkSeen {
        let began_at = *self.began_at.get_or_insert(seen.now);
        // Another plugin's own policies may explain any failure. It is reported, but must not roll a change back.
        let affects_pod_test = backend != NO_FLANNEL;
        self.is_wait_over |= !affects_pod_test;
        let Some(round) = round.filter(|round| round.began_at >= began_at) else {
            if seen.age(began_at) >= ROUND_TIMEOUT {
                self.is_wait_over = true;
            }
            return NetworkSeen { is_probed: true, reach: self.presumed_reach(), ..NetworkSeen::default() };
        };
        self.record_round(round);

        // One round in which this machine is not cut off is enough to end the wait.
        let failures: Vec<&ProbeResult> = round.list_failures().collect();
        if !is_cut_off(seen, round, &failures) || seen.age(began_at) >= VERDICT_TIMEOUT {
            self.is_wait_over = true;
        }

        // Only lasting failures count against this machine.
        let lasting_failures = failures.into_iter().filter(|failure| {
            self.has_lasted(&failure.target, round) && !may_be_announced_here(seen, failure)
        });
        let (closed_ingresses, faults): (Vec<&ProbeResult>, Vec<&ProbeResult>) =
            lasting_failures.partition(|failure| self.may_be_closed_on_purpose(seen, &failure.target));

        NetworkSeen {
            is_probed: true,
            reach: if affects_pod_test && is_cut_off(seen, round, &faults) {
                Reach::CutOff
            } else {
                self.presumed_reach()
            },
            fault: describe_fault(seen, backend, round, &faults),
            closed_ingress: closed_ingresses.first().map(|failure| failure.address),
            unannounced: list_unannounced(round),
        }
    }

    /// The reach while no lasting failure shows that this machine is cut off.
    fn presumed_reach(&self) -> Reach {
        if self.is_wait_over { Reach::Enough } else { Reach::Unproven }
    }

    /// Whether a remote ingress has never answered, perhaps because a security group admits only a load balancer. A
    /// broken ingress is still reported by its own machine. If this machine's firewall has a known problem, the remote
    /// one is assumed to have it too, and the failure is not excused.
    fn may_be_closed_on_purpose(&self, seen: View<'_>, target: &Target) -> bool {
        matches!(target, Target::Ingress(_) | Target::FloatingIngress | Target::OutsideBalancer(_))
            && !self.answered_targets.contains(target)
            && seen.core.describe_firewall().is_none()
    }

    /// Forgets the failures, because nothing is probed while the Node is not Ready.
    pub(super) fn suspend(&mut self) -> NetworkSeen {
        let answered_targets = std::mem::take(&mut self.answered_targets);
        *self = Self { is_wait_over: self.is_wait_over, answered_targets, ..Self::default() };
        NetworkSeen::default()
    }

    /// Extends the streak of each failed target, and ends all others. A round counts once, however many ticks see it.
    fn record_round(&mut self, round: &Round) {
        if self.last_round_began_at == Some(round.began_at) {
            return;
        }
        self.last_round_began_at = Some(round.began_at);

        let passed = round.results.iter().filter(|result| result.error.is_none());
        self.answered_targets.extend(passed.map(|result| result.target.clone()));

        let before = std::mem::take(&mut self.streaks);
        for ProbeResult { target, .. } in round.list_failures() {
            let streak = before.get(target).copied().unwrap_or(Streak { since: round.began_at, rounds: 0 });
            self.streaks.insert(target.clone(), Streak { rounds: streak.rounds + 1, ..streak });
        }
    }

    fn has_lasted(&self, target: &Target, round: &Round) -> bool {
        // The delay gives Kubernetes time to take a dead machine's pods out of their Services. If the cluster's DNS
        // answers but outside names fail, a dead pod is not the cause, so there is nothing to wait for.
        let is_upstream_dns_fault =
            *target == Target::OutsideNames && !self.streaks.contains_key(&Target::Dns);
        let delay = if is_upstream_dns_fault { Duration::ZERO } else { FAILURE_DELAY };

        self.streaks.get(target).is_some_and(|streak| {
            streak.rounds >= MIN_FAILED_ROUNDS && round.began_at - streak.since >= delay
        })
    }
}

fn list_unannounced(round: &Round) -> Vec<IpAddr> {
    let missed = round.list_failures().filter(|failure| matches!(failure.target, Target::Announcement(_)));
    missed.map(|failure| failure.address.ip()).collect()
}

/// Whether this failure may only mean that this machine announces the address itself, and so does not answer its own
/// request. It takes a second machine to rule that out.
fn may_be_announced_here(seen: View<'_>, failure: &ProbeResult) -> bool {
    matches!(failure.target, Target::Announcement(_))
        && !seen.live_members().any(|claim| claim.restart.unannounced.contains(&failure.address.ip()))
}

/// Whether the failures show that this machine is at fault: it cannot reach the API's Service, or any probed machine.
/// The latter proves nothing if each of those machines reports that it reaches nobody either.
fn is_cut_off(seen: View<'_>, round: &Round, failures: &[&ProbeResult]) -> bool {
    if failures.iter().any(|failure| failure.target == Target::Service) {
        return true;
    }
    if !round.reaches_no_machine(failures) {
        return false;
    }

    let reports_isolation = |name: &str| {
        let claim = seen.live_members().find(|claim| claim.name == name);
        claim.and_then(|claim| claim.restart.pod_network.as_ref()).is_some_and(|network| network.is_isolated)
    };
    failures
        .iter()
        .any(|failure| matches!(&failure.target, Target::Machine(name) if !reports_isolation(name)))
}

/// Describes the most basic failure, by the order of `Target`. DNS, for example, needs Services and other machines.
fn describe_fault(
    seen: View<'_>,
    backend: &str,
    round: &Round,
    failures: &[&ProbeResult],
) -> Option<NetworkFault> {
    let first = failures.iter().min_by_key(|failure| &failure.target)?;
    let source =
        round.source.as_ref().map_or_else(|| "the machine".to_owned(), |pod| format!("the pod {pod}"));
    let address = first.address.ip();
    let does_not_reach = |goal: &str| format!("{source} does not reach {goal} at {address}");
    let what = match &first.target {
        Target::Service => does_not_reach("the Service kubernetes"),
        Target::Machine(name) => does_not_reach(&format!("a pod on {name}")),
        Target::OwnIngress => format!("the ingress does not answer on port 80 or 443 of {address}"),
        Target::Ingress(name) => format!("a visitor does not reach the ingress on port 80 or 443 of {name}"),
        Target::FloatingIngress => {
            format!("a visitor does not reach the ingress at the floating address {address}")
        }
        Target::Unassigned(name) => format!("the LoadBalancer Service {name} has lost its address"),
        Target::Balancer(name) | Target::OutsideBalancer(name) => {
            format!("the ingress {name} does not answer at its address {address}")
        }
        Target::Announcement(name) => {
            format!("nobody announces {address}, the address of the ingress {name}")
        }
        Target::Dns => does_not_reach("the cluster's DNS"),
        Target::HostDns => format!("pods with hostNetwork do not reach the cluster's DNS at {address}"),
        Target::OutsideNames => does_not_reach("a name server for outside names through the cluster's DNS"),
        Target::SearchDomain(domain) => {
            format!("pods resolve outside names wrongly, because they try the search domain {domain} first")
        }
        Target::PortlessService(name) => format!("the LoadBalancer Service {name} gets no address"),
    };

    let failure = brief(&format!("{what} ({})", first.error.as_deref().unwrap_or_default()));
    let claim = PodNetworkClaim { failure, is_isolated: round.reaches_no_machine(failures) };

    let mut advice = advise(backend, &first.target);
    if may_be_blocked_by_own_firewall(&first.target)
        && let Some(firewall) = seen.core.describe_firewall()
    {
        advice = format!("{advice}. On this machine, {}", firewall.detail);
    }
    Some(NetworkFault { claim, advice })
}

fn may_be_blocked_by_own_firewall(target: &Target) -> bool {
    !matches!(
        target,
        Target::Ingress(_)
            | Target::SearchDomain(_)
            | Target::PortlessService(_)
            | Target::Unassigned(_)
            | Target::Announcement(_)
    )
}

fn advise(backend: &str, target: &Target) -> String {
    match target {
        Target::Service | Target::Machine(_) | Target::HostDns | Target::Dns if backend == NO_FLANNEL => {
            "check the pods of your CNI plugin, and that the firewalls allow its ports between the nodes. If a policy \
             of that plugin forbids this traffic in kube-system, allow it, or set healing.pod-test to off"
                .to_owned()
        }
        Target::Unassigned(_) | Target::Announcement(_) => {
            "check the pods and the address pool of your load balancer, such as MetalLB, kube-vip or Cilium. For its \
             events: kubectl events -A"
                .to_owned()
        }
        Target::OutsideBalancer(_) => {
            "check that the ingress has a ready pod, and that the load balancer finds its targets healthy".to_owned()
        }
        Target::Service => {
            "run muster doctor, which checks the firewall, IP forwarding, and whether a VPN or a network manager \
             interferes with pods. Then read what kube-proxy says in k3s's log"
                .to_owned()
        }
        Target::Machine(name) => {
            let traffic = match backend {
                "vxlan" => "UDP port 8472",
                "wireguard-native" => "UDP ports 51820 and 51821",
                _ => "packets with the addresses of pods",
            };
            format!(
                "run muster doctor here and on {name}. Both firewalls, and the network between them, must allow \
                 {traffic}. If they do, another program may have changed flannel's interface or routes: restart k3s on \
                 one machine, then on the other"
            )
        }
        Target::HostDns => "some kernels and network drivers give these packets a wrong checksum in the tunnel. To \
                            test that, run here: ethtool -K flannel.1 tx-checksum-ip-generic off"
            .to_owned(),
        Target::OwnIngress | Target::Balancer(_) => {
            "check that the ingress has a ready pod: kubectl get pods -A -o wide".to_owned()
        }
        Target::Ingress(name) => format!(
            "if the ingress has a ready pod, a firewall is the likely cause. Allow TCP ports 80 and 443 to {name}, \
             also from the nodes. Its own firewall must let it forward them to pods. Run there: muster doctor"
        ),
        Target::FloatingIngress => {
            "muster status shows which server holds the address. Check that it runs ServiceLB's pod, and that its \
             firewall forwards TCP ports 80 and 443 to pods. Run there: muster doctor"
                .to_owned()
        }
        Target::SearchDomain(_) => {
            "remove that domain from this machine's search list. Or, on a server, copy resolv.conf without it to \
             /etc/muster, and set resolv-conf to that file in k3s.server-config and k3s.agent-config. Then \
             restart the pods"
                .to_owned()
        }
        Target::PortlessService(_) => {
            "give it another port, or publish it with an Ingress. ServiceLB can give each port of a node to \
             one Service only, and Traefik has 80 and 443. To see the others: kubectl get services -A"
                .to_owned()
        }
        Target::OutsideNames => {
            "the machine's own name server answers. If it has changed, CoreDNS still has the old one: kubectl -n \
             kube-system rollout restart deployment coredns. If it is on a loopback address, k3s uses \
             8.8.8.8 instead, so set resolv-conf. Otherwise allow port 53 from pods to it"
                .to_owned()
        }
        Target::Dns => "read CoreDNS's log: kubectl -n kube-system logs -l k8s-app=kube-dns. Then check \
                        br_netfilter and the firewall, here and on CoreDNS's machines: muster doctor"
            .to_owned(),
    }
}

/// Remarks that the ingress cannot be checked from outside: it has never answered, or this is the only machine.
pub fn remark_on_visitors(seen: View<'_>, round: &Round, network: &NetworkSeen) -> Option<Why> {
    if let Some(address) = network.closed_ingress {
        return Some(Why::new(
            Rule::IngressUnchecked,
            format!(
                "the ingress at {} has never answered this machine, so Muster cannot check it",
                address.ip()
            ),
            "if a firewall admits only your load balancer, allow TCP ports 80 and 443 from the nodes, too. Otherwise \
             clients may be locked out as well: run muster doctor on that machine",
        ));
    }

    let is_only_machine = seen.heard().next().is_none();
    if !is_only_machine {
        return None;
    }
    let own_ingress = round
        .results
        .iter()
        .find(|result| matches!(result.target, Target::OwnIngress | Target::Balancer(_)))?;
    Some(Why::new(
        Rule::IngressUnchecked,
        "this is the only machine, so Muster cannot check that its firewall lets visitors reach the ingress",
        format!("test it from another computer: curl -I http://{}", own_ingress.address),
    ))
}

/// The machines to probe: the next few after this one by name, wrapping around, so that probes spread evenly.
pub fn list_peers(seen: View<'_>) -> Vec<String> {
    let runs_pods = |claim: &&Claim| {
        matches!(claim.role, Role::Server | Role::Agent) && claim.ready == Some(true) && !claim.is_departing()
    };
    let mut names: Vec<&String> = seen.live_members().filter(runs_pods).map(|claim| &claim.name).collect();
    names.retain(|name| **name != seen.node.name);
    names.sort();
    let earlier_names = names.partition_point(|name| **name < seen.node.name);
    names.rotate_left(earlier_names);

    names.into_iter().take(MAX_PEERS).cloned().collect()
}

#[cfg(test)]
mod tests;
