//! Compares a host with the table of requirements, `ROWS`, in which each row is one thing that k3s or Muster
//! needs, such as a kernel module or a free port. The resulting plan has steps for what Muster can fix, and
//! findings for what a person must fix. Pure: the same facts give the same plan.
//!
//! Steps depend only on known facts: if a fact becomes unknown, no step is added. A row that cannot be judged
//! is reported as unknown, and keeps the machine from the same roles (server, or any) as an unmet row would.
//!
//! The "doctor" is `muster doctor`. A "balancer" is a machine that only balances load, and runs no k3s.

/// Like `?`, for a row: borrows a fact as an `Option`, or returns an unknown row if it could not be read.
macro_rules! try_fact {
    ($fact:expr) => {
        match &$fact {
            Known::Yes(value) => Some(value),
            Known::Absent => None,
            Known::Unknown(unread) => return RowResult::unknown(unread).into(),
        }
    };
}

mod checks;
mod firewall;
mod forwarding;
mod kernel;
mod machine;
mod managed_file;
mod measured;
mod metadata;
mod modules;
mod networks;
mod node_networks;
mod pod_network;
mod runtime;
mod shadowed_ports;
mod step;
mod swap;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use muster_config::nearest_row;
use muster_core::config::{Engine, Limits, Reboots, Settings};
use muster_core::gossip::WantedRole;
use muster_core::profile::{
    Blocks, IPV6_FORWARDING, Level, METADATA_ROW, Package, ROWS, RequiredBy, Row, RowKind, row,
};
use muster_core::types::{Known, Rule, Why};
use muster_k3s::Paths;
use muster_k3s::config::config_file::is_false;
use muster_k3s::config::kubelet::KubeletConfig;
use muster_k3s::config::memory_reserve::MissingReserve;
use muster_k3s::config::own::parse_operators_config;
use muster_k3s::config::render::DEFAULT_SHUTDOWN_GRACE;
use muster_k3s::config::shutdown;
use muster_sys::ledger;
use serde::Serialize;

pub(crate) use self::forwarding::list_disabled_among;
pub use self::measured::warn_of_small_mtu;
use self::networks::ClusterNetworks;
pub use self::step::{HostAct, HostStep};
use crate::facts::Scope;
use crate::k3s_options::read_kubelets;
use crate::{HostFacts, K3sOptions, OpenPorts};

/// The wanted state of the host, and facts that the caller knows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostRequirements {
    /// Rows switched off by name.
    pub skip: BTreeSet<String>,
    /// The configured role. With `agent`, the rows that only servers need do not apply.
    pub role: WantedRole,
    /// Whether the machine is configured as a balancer. Rows of k3s do not apply then.
    pub is_balancer: bool,
    /// Whether Muster's k3s runs, so that its ports are in use.
    pub k3s_runs: bool,
    /// Whether the ledger records a cluster, whose networks can no longer change.
    pub knows_cluster: bool,
    pub networks: ClusterNetworks,
    /// The gossip port that must be free. `None` when Muster's service holds it, or is not meant to run.
    pub gossip_port: Option<u16>,
    /// Whether the node address is configured, so that no default route is needed to choose one.
    pub node_address_given: bool,
    /// Why no node address could be chosen, and what to do. Set only by `muster doctor`.
    pub no_address: Option<(String, &'static str)>,
    /// A message and advice if another machine wrongly has the floating address. Set only by `muster doctor`.
    pub floating_address_conflict: Option<(String, &'static str)>,
    /// Whether fast failover is off only because the cluster predates it.
    pub lacks_fast_failover: bool,
    /// A message and advice if pods give a worker an administrator's rights. Set only by `muster doctor`.
    pub worker_exposure: Option<(String, &'static str)>,
    /// Why this machine reserves no memory; for the doctor.
    pub missing_reserve: Option<MissingReserve>,
    /// How long the kubelet delays a shutdown.
    pub shutdown_period: Duration,
    /// Whether Muster reboots this machine when its system asks for that.
    pub manages_reboots: bool,
    /// The size of the k3s data that was moved aside, if it is large. Set only by `muster doctor`.
    pub discarded_data_size: Option<String>,
    /// Where k3s keeps its data; none for the usual place.
    pub data_dir: Option<PathBuf>,
    /// Whether the user is not root, and so cannot read everything.
    pub unprivileged: bool,
    /// Whether the node name is configured, so that the host name does not matter.
    pub node_name_given: bool,
    /// The k3s version that runs or will run, such as `v1.33.1+k3s1`; empty if unknown.
    pub k3s_version: String,
    /// Flannel's backend; empty means k3s's default, vxlan.
    pub flannel_backend: String,
    pub options: K3sOptions,
    /// Whether both Traefik and ServiceLB are enabled.
    pub has_ingress: bool,
    /// The files that the servers' flags name and this machine lacks.
    pub missing_server_files: Vec<String>,
    pub limits: Limits,
    pub interface: Option<String>,
    /// The wanted numbers of servers and founders, for the doctor.
    pub servers_and_founders: Option<(usize, usize)>,
    /// The voters of etcd as Muster's service reports them, for the doctor; none if unknown.
    pub voters: Option<usize>,
    /// The optional modules that were requested.
    pub modules: BTreeSet<String>,
    /// Whether pods or nodes have addresses of IPv6.
    pub ipv6: bool,
    /// The optional packages that were requested.
    pub packages: BTreeSet<String>,
    /// The ports to open; none while the configuration is unknown.
    pub ports_to_open: Option<OpenPorts>,
    /// The addresses of the other machines that are known.
    pub peers: Known<BTreeSet<IpAddr>>,
    /// Whether a firewall is opened, or only reported.
    pub open_firewall: bool,
    /// Identifiers that this machine shares with others, as Muster's service reports them; for the doctor.
    pub duplicate_identifiers: Vec<Why>,
    /// The error in the configuration, and whether it is only that a token is missing; for the doctor.
    pub misconfigured: Option<(String, bool)>,
}

const OPTIONAL_MODULES: [&str; 2] = ["wireguard", "ip_vs"];

impl HostRequirements {
    /// Whether `host.skip` switches a row off.
    pub fn skips(&self, row: &Row) -> bool {
        self.skip.contains(row.name)
            || (row.kind == RowKind::MetadataUsers && self.skip.contains(METADATA_ROW))
    }

    /// Whether a row applies. `Metadata` is the row that blocks the cloud's metadata service.
    pub fn requires(&self, row: &Row) -> bool {
        match row.kind {
            RowKind::Module(name, _) => !OPTIONAL_MODULES.contains(&name) || self.modules.contains(name),
            RowKind::Package(package) => self.packages.contains(package.word()),
            RowKind::Sysctl(IPV6_FORWARDING, _) => self.ipv6,
            RowKind::Metadata => !self.is_balancer,
            _ => true,
        }
    }

    pub fn of(settings: &Settings, k3s_runs: bool, muster_runs: bool) -> Self {
        let paths = Paths::of(settings);
        let k3s = &settings.k3s;
        let options = K3sOptions::read(settings, k3s, &paths);
        let kubelets = read_kubelets(settings, k3s, &paths);
        let shutdown_periods =
            kubelets.iter().map(|kubelet| shutdown::total_period(kubelet, DEFAULT_SHUTDOWN_GRACE));
        // A server's `embedded-registry` flag turns the registry on for workers, too.
        let has_registry = options.is_set("embedded-registry")
            || k3s.server_config.get("embedded-registry").is_some_and(|value| !is_false(value));
        let modules = list_requested_modules(settings, &options);
        // A balancer that still runs k3s has k3s's requirements.
        let is_balancer = settings.is_balancer && !k3s_runs;
        let ports_to_open = OpenPorts::of(settings, is_balancer).with_registry(has_registry && !is_balancer);
        let record = Known::of_result("the ledger", ledger::peek(&settings.state_dir));
        Self {
            skip: list_skipped_rows(settings, &kubelets),
            role: settings.role,
            is_balancer,
            k3s_runs,
            knows_cluster: matches!(&record, Known::Yes(Some(record)) if !record.is_new()),
            peers: record.map(|record| node_networks::list_peers(settings, record.as_ref())),
            networks: ClusterNetworks::of(settings),
            gossip_port: (!muster_runs).then_some(settings.gossip_port),
            node_address_given: !settings.node_ips.is_empty() || settings.interface.is_some(),
            data_dir: Some(settings.k3s.data_dir.clone()),
            node_name_given: settings.node_name.is_some()
                || parse_operators_config(&paths).is_some_and(|file| file.node_name.is_some()),
            k3s_version: settings.k3s.version.clone(),
            flannel_backend: settings.k3s.flannel_backend.clone(),
            has_ingress: shadowed_ports::has_ingress(&k3s.disable, &options),
            missing_server_files: options.find_missing_files(&paths),
            options,
            shutdown_period: shutdown_periods.max().unwrap_or(DEFAULT_SHUTDOWN_GRACE),
            manages_reboots: settings.healing.reboots != Reboots::ByHand,
            limits: settings.host.limits,
            interface: settings.interface.clone(),
            modules,
            ipv6: settings.k3s.cluster_cidr.contains(':') || settings.node_ips.iter().any(IpAddr::is_ipv6),
            packages: list_requested_packages(settings, is_balancer),
            ports_to_open: Some(ports_to_open),
            open_firewall: settings.host.open_firewall,
            ..Self::default()
        }
    }
}

/// The rows in `host.skip`, and those that no kubelet needs. There is one kubelet configuration for each role that the
/// machine may take.
fn list_skipped_rows(settings: &Settings, kubelets: &[KubeletConfig]) -> BTreeSet<String> {
    let mut skip = settings.host.skip.clone();
    if kubelets.iter().all(|kubelet| kubelet.fields["failCgroupV1"] == false) {
        skip.insert("cgroup.version".to_owned());
    }
    if kubelets.iter().all(|kubelet| kubelet.feature_gate("KubeletInUserNamespace") == Some(true)) {
        skip.insert("kmsg".to_owned());
    }
    skip
}

/// The modules in `host.modules`, and the optional ones that k3s's options need.
fn list_requested_modules(settings: &Settings, options: &K3sOptions) -> BTreeSet<String> {
    let mut modules = settings.host.modules.clone();
    if settings.k3s.flannel_backend == "wireguard-native" {
        modules.insert("wireguard".to_owned());
    }
    if options.has_argument("kube-proxy-arg", "proxy-mode=ipvs").any(|is_set_for_role| is_set_for_role) {
        modules.insert("ip_vs".to_owned());
    }
    modules
}

/// The packages in `host.packages`, and those that a balancer's engine needs.
fn list_requested_packages(settings: &Settings, is_balancer: bool) -> BTreeSet<String> {
    let mut packages = settings.host.packages.clone();
    if is_balancer && settings.balancer_engine != Engine::Muster {
        packages.insert(Package::Haproxy.word().to_owned());
    }
    if is_balancer && settings.balancer_engine == Engine::HaproxyKeepalived {
        packages.insert(Package::Keepalived.word().to_owned());
    }
    packages
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum HostVerdict {
    Ok,
    Missing,
    Unknown,
    /// Switched off by `host.skip`.
    Skipped,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RowState {
    pub row: String,
    pub level: Level,
    pub need: RequiredBy,
    pub verdict: HostVerdict,
    /// Whether steps of this plan work on it.
    pub planned: bool,
    pub detail: String,
}

/// Something that the plan cannot fix, or that a person should know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HostFinding {
    /// Name of the row it belongs to; `host.skip` for an unknown name in that setting.
    pub row: String,
    pub level: Level,
    pub verdict: HostVerdict,
    /// The roles that this finding rules out.
    pub blocks: Blocks,
    /// The reason: rule `host.<row>`, the observation and the advice.
    pub why: Why,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HostPlan {
    pub scope: Scope,
    pub rows: Vec<RowState>,
    /// The changes to make, in order.
    pub steps: Vec<HostStep>,
    /// The faults that no step fixes.
    pub findings: Vec<HostFinding>,
    /// Whether it is for a balancer.
    #[serde(skip)]
    pub balances: bool,
}

impl HostPlan {
    /// The roles that the worst finding rules out.
    pub fn blocks(&self) -> Blocks {
        self.findings.iter().map(|finding| finding.blocks).max().unwrap_or(Blocks::Nothing)
    }

    pub fn may_run(&self) -> bool {
        self.blocks() < Blocks::Everything
    }

    /// The findings, the worst first: by how much they block, then needed before recommended, then in the order of
    /// the table.
    pub fn ranked(&self) -> Vec<&HostFinding> {
        let mut all: Vec<&HostFinding> = self.findings.iter().collect();
        all.sort_by_key(|finding| std::cmp::Reverse((finding.blocks, finding.level)));
        all
    }

    pub fn worst(&self) -> Option<&HostFinding> {
        self.ranked().into_iter().next()
    }
}

/// The minor and patch numbers of a version such as `v1.33.1+k3s1`.
fn minor_and_patch(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.strip_prefix('v').unwrap_or(version).strip_prefix("1.")?.split(['.', '+', '-']);
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Whether the kubelet of this release refuses cgroup version 1, unless it has `failCgroupV1: false`.
pub fn refuses_cgroup_v1(release: &str) -> bool {
    minor(release).is_some_and(|minor| minor >= 35)
}

fn minor(version: &str) -> Option<u32> {
    Some(minor_and_patch(version)?.0)
}

/// A list in a sentence: four names, and how many more there are.
fn abbreviate_list<T: AsRef<str>>(names: &[T]) -> String {
    const NAME_LIMIT: usize = 4;
    let named = names.iter().take(NAME_LIMIT).map(AsRef::as_ref).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAME_LIMIT) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// The advice for a fact that cannot be read.
const FIX_OR_SKIP: &str = "fix the cause, or leave the row out: host.skip in /etc/muster/muster.toml";

/// The judgement of one row. The functions that judge a row return `None` if it does not apply to this machine.
struct RowResult {
    verdict: HostVerdict,
    detail: String,
    steps: Vec<HostAct>,
    /// Each finding's verdict, detail and advice.
    findings: Vec<(HostVerdict, String, String)>,
    /// Whether the findings rule out the roles that depend on the row, or only warn.
    blocks: bool,
}

impl RowResult {
    fn ok(detail: impl Into<String>) -> Self {
        Self {
            verdict: HostVerdict::Ok,
            detail: detail.into(),
            steps: Vec::new(),
            findings: Vec::new(),
            blocks: true,
        }
    }

    /// Not as wanted; these steps fix it.
    fn with_steps(detail: impl Into<String>, steps: Vec<HostAct>) -> Self {
        Self { verdict: HostVerdict::Missing, steps, ..Self::ok(detail) }
    }

    /// Not as wanted; Muster cannot fix it.
    fn missing(detail: impl Into<String>, next: impl Into<String>) -> Self {
        Self::with_finding(HostVerdict::Missing, detail.into(), next)
    }

    fn unknown(unread: &muster_core::types::Unread) -> Self {
        Self::with_finding(HostVerdict::Unknown, unread.to_string(), FIX_OR_SKIP)
    }

    fn with_finding(verdict: HostVerdict, detail: String, next: impl Into<String>) -> Self {
        Self { verdict, ..Self::ok(&detail) }.add_finding(verdict, detail, next)
    }

    /// Adds a further finding, and leaves the row's verdict as it is.
    fn add_finding(
        mut self,
        verdict: HostVerdict,
        detail: impl Into<String>,
        next: impl Into<String>,
    ) -> Self {
        self.findings.push((verdict, detail.into(), next.into()));
        self
    }

    /// Makes the findings mere warnings, which do not keep the machine from running k3s in any role.
    fn only_warn(mut self) -> Self {
        self.blocks = false;
        self
    }
}

const AS_ROOT: &str = "run this as root, with sudo for one";

/// Judges every row that applies and is not switched off. A machine with a k3s that Muster did not install is
/// not changed.
pub fn plan(facts: &HostFacts, wanted: &HostRequirements) -> HostPlan {
    let mut plan = HostPlan {
        scope: facts.scope(),
        rows: Vec::new(),
        steps: Vec::new(),
        findings: Vec::new(),
        balances: wanted.is_balancer,
    };
    for name in wanted.skip.iter().filter(|name| row(name).is_none()) {
        plan.findings.push(report_unknown_skip(name));
    }

    let applies_here = |row: &&Row| {
        let is_for_balancers_too =
            row.need == RequiredBy::Muster || matches!(row.kind, RowKind::Firewall | RowKind::Package(_));
        row.applies.to(wanted.role) && wanted.requires(row) && (is_for_balancers_too || !wanted.is_balancer)
    };
    for row in ROWS.iter().filter(applies_here) {
        let is_skipped = wanted.skips(row);
        let result = if is_skipped { Some(judge_skipped(row, facts)) } else { judge(row, facts, wanted) };
        if let Some(result) = result {
            add_row(&mut plan, row, result, wanted);
        }
    }

    let has_foreign_k3s =
        plan.rows.iter().any(|state| state.row == OTHER_K3S && state.verdict != HostVerdict::Skipped);
    if has_foreign_k3s {
        plan.steps.clear();
        plan.rows.iter_mut().for_each(|row| row.planned = false);
    }
    plan
}

/// The row that reports a k3s that Muster did not install. It is in a plan only if such a k3s runs, or may run.
const OTHER_K3S: &str = "other-k3s";

/// The finding for a name in `host.skip` that no row has.
fn report_unknown_skip(name: &str) -> HostFinding {
    HostFinding {
        row: "host.skip".into(),
        level: Level::Recommended,
        verdict: HostVerdict::Unknown,
        blocks: Blocks::Nothing,
        why: Why::new(
            Rule::HostSkip,
            format!("host.skip names no row: {name:?}"),
            format!("the nearest row is {:?}", nearest_row(name)),
        ),
    }
}

fn judge(row: &Row, facts: &HostFacts, wanted: &HostRequirements) -> Option<RowResult> {
    match row.kind {
        RowKind::Swap => Some(swap::judge(facts)),
        RowKind::Module(name, _) => kernel::judge_module(name, &facts.files, facts.live.as_ref()?),
        RowKind::PersistModules => Some(kernel::plan_modules_file(facts, wanted)),
        RowKind::Sysctl(key, wanted_value) => kernel::judge_sysctl(key, wanted_value, facts, wanted),
        RowKind::PersistSysctls => Some(kernel::plan_sysctl_file(facts, wanted)),
        RowKind::NetworkManager => kernel::plan_network_manager(facts),
        RowKind::Logind => machine::plan_logind(facts, wanted.shutdown_period),
        RowKind::Package(package) => Some(machine::plan_package(package, facts)),
        RowKind::Firewall => firewall::judge(facts, wanted),
        RowKind::Metadata => metadata::judge(facts),
        RowKind::MetadataUsers => metadata::judge_users(facts),
        RowKind::Check(check) => checks::judge(check, facts, wanted),
    }
}

/// A skipped row has no steps, except that Muster unblocks the cloud's metadata service.
fn judge_skipped(row: &Row, facts: &HostFacts) -> RowResult {
    let steps = match row.kind {
        RowKind::Metadata => metadata::plan_removal(facts),
        RowKind::MetadataUsers => metadata::plan_removal_for_users(facts),
        _ => Vec::new(),
    };
    RowResult { verdict: HostVerdict::Skipped, steps, ..RowResult::ok("switched off by host.skip") }
}

fn add_row(plan: &mut HostPlan, row: &'static Row, result: RowResult, wanted: &HostRequirements) {
    let rule = format!("host.{}", row.name);
    let planned = !result.steps.is_empty();
    let blocks = match row.blocks {
        _ if !result.blocks => Blocks::Nothing,
        // Once k3s runs here, no finding may stop Muster, because it could then not heal the cluster.
        Blocks::Everything if wanted.k3s_runs => Blocks::Nothing,
        blocks => blocks,
    };
    for (verdict, detail, next) in result.findings {
        let next =
            if wanted.unprivileged && verdict == HostVerdict::Unknown { AS_ROOT.to_owned() } else { next };
        plan.findings.push(HostFinding {
            row: row.name.into(),
            level: row.level,
            verdict,
            blocks,
            why: Why::with_rule_name(rule.clone(), detail, next),
        });
    }
    for act in result.steps {
        let why = Why::with_rule_name(rule.clone(), result.detail.clone(), row.reason);
        plan.steps.push(HostStep { row: row.name, level: row.level, act, why });
    }
    let RowResult { verdict, detail, .. } = result;
    plan.rows.push(RowState {
        row: row.name.into(),
        level: row.level,
        need: row.need,
        verdict,
        planned,
        detail,
    });
}
