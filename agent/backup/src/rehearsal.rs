//! Describes a rehearsal: a test of new flags or a new k3s release in the sandbox. Arguments that need
//! the machine's files or addresses are called "local". They cannot work there, so only their names are checked.

use std::collections::BTreeMap;
use std::path::PathBuf;

use muster_config::files::file_kinds::DROP_INS;
use muster_config::texts;
use muster_core::config::Settings;
use muster_core::config::k3s_flags::plain_key;
use muster_core::config::revisions::Revision;
use serde_json::Value;

use super::sandbox::flags::PROVIDER;
use muster_k3s::config::config_file::read_mapping;

const API_SERVER: &str = "kube-apiserver-arg";
/// The flags that can be rehearsed, because they need no kubelet, and none of the machine's files or networks.
const REHEARSABLE_FLAGS: &str = "kube-apiserver-arg etcd-arg kube-controller-manager-arg kube-scheduler-arg enable-pprof \
    etcd-expose-metrics etcd-snapshot-retention secrets-encryption service-node-port-range supervisor-metrics";
const FEATURE_GATES: &str = "feature-gates=";
const KUBELET: &str = "kubelet-arg";
const KUBE_PROXY: &str = "kube-proxy-arg";
/// An invalid argument that keeps the kubelet from starting in the sandbox. k3s sorts it last, and the kubelet
/// reports the first argument that it refuses. So if it reports this sentinel, it has accepted all others.
pub(super) const SENTINEL_ARGUMENT: &str = "zz-no-such-flag";

#[derive(Clone, Default)]
pub struct Rehearsal {
    /// Another release than the installed one.
    pub binary: Option<PathBuf>,
    /// The values of each flag that can work in the sandbox.
    pub(super) arguments: BTreeMap<String, Vec<String>>,
    /// The names of the arguments that cannot work in the sandbox.
    pub skipped: Vec<String>,
    /// The skipped arguments that a component in the sandbox would at least parse.
    local_arguments: BTreeMap<String, Vec<String>>,
    /// The arguments of the kubelet and of kube-proxy that no k3s of this release is known to accept.
    node_arguments: BTreeMap<String, Vec<String>>,
}

impl Rehearsal {
    /// A server with these settings, and with the drop-ins of this revision.
    pub fn of(settings: &Settings, revision: &Revision) -> Self {
        let k3s = settings.k3s.clone();
        let of_servers = collect_arguments(k3s.server_config, revision);
        let node_arguments =
            list_server_only_node_arguments(&of_servers, &collect_arguments(k3s.agent_config, revision));

        Self { node_arguments, ..Self::of_arguments(of_servers) }
    }

    /// Sorts a server's arguments, by flag, into those that can work in the sandbox and those that are skipped.
    fn of_arguments(mut all: BTreeMap<String, Vec<String>>) -> Self {
        move_feature_gates_to_api_server(&mut all);

        let mut arguments = BTreeMap::new();
        let mut skipped = Vec::new();
        let mut local_arguments = BTreeMap::new();
        for (flag, values) in all {
            let is_rehearsable = REHEARSABLE_FLAGS.split(' ').any(|listed| listed == flag);
            if !is_rehearsable {
                skipped.extend(values.iter().map(|arg| describe(&flag, arg)));
                continue;
            }
            let (local, usable) = split_local(values);
            skipped.extend(local.iter().map(|arg| describe(&flag, arg)));
            if !local.is_empty() {
                local_arguments.insert(flag.clone(), local);
            }
            if !usable.is_empty() {
                arguments.insert(flag, usable);
            }
        }
        skipped.dedup();
        Self { arguments, skipped, local_arguments, ..Self::default() }
    }

    /// The rehearsal of a change of settings. It starts no k3s if the change affects no argument of the sandbox.
    pub fn of_change(old: &Settings, before: &Revision, new: &Settings, after: &Revision) -> Self {
        let (old, mut new) = (Self::of(old, before), Self::of(new, after));
        new.skipped.retain(|name| !old.skipped.contains(name));
        if old.arguments == new.arguments {
            new.arguments.clear();
        }
        if old.local_arguments == new.local_arguments {
            new.local_arguments.clear();
        }
        new
    }

    /// The rehearsal of another release with the current arguments of servers and agents. `of_kubelets` has those
    /// that the Nodes report, which include a pool's and a single machine's.
    pub fn of_release(
        settings: &Settings,
        revision: &Revision,
        binary: PathBuf,
        of_kubelets: &[String],
    ) -> Self {
        let mut all = collect_arguments(settings.k3s.server_config.clone(), revision);
        let mut of_agents = collect_arguments(settings.k3s.agent_config.clone(), revision);
        for flag in [KUBELET, KUBE_PROXY] {
            add_missing(&mut all, flag, of_agents.remove(flag).unwrap_or_default());
        }
        let mut node_arguments = list_server_only_node_arguments(&all, &BTreeMap::new());
        add_missing(
            &mut node_arguments,
            KUBELET,
            of_kubelets.iter().filter(|arg| is_only_parsed(arg)).cloned(),
        );

        let mut rehearsal = Self { binary: Some(binary), node_arguments, ..Self::of_arguments(all) };
        // The sandbox takes the encryption provider's file from the backup that it runs on.
        let is_tried = |name: &str| {
            name.ends_with(PROVIDER) || name.starts_with(KUBELET) || name.starts_with(KUBE_PROXY)
        };
        rehearsal.skipped.retain(|name| !is_tried(name));
        rehearsal
    }

    /// This rehearsal with its local arguments added. k3s may then fail, but it checks their names first.
    pub(super) fn with_local_arguments(&self) -> Self {
        let mut extended = self.clone();
        for (flag, values) in std::mem::take(&mut extended.local_arguments) {
            extended.arguments.entry(flag).or_default().extend(values);
        }
        extended
    }

    /// A rehearsal in which the kubelet and kube-proxy only parse their arguments, and k3s then exits. `None` if
    /// there is no argument to test.
    pub(super) fn kubelet_rehearsal(&self) -> Option<Self> {
        if self.node_arguments.is_empty() {
            return None;
        }
        let mut arguments = self.node_arguments.clone();
        arguments.entry(KUBELET.to_owned()).or_default().push(SENTINEL_ARGUMENT.to_owned());

        Some(Self { binary: self.binary.clone(), arguments, ..Self::default() })
    }

    pub(super) fn is_kubelet_rehearsal(&self) -> bool {
        self.arguments.contains_key(KUBELET)
    }

    /// Whether it has arguments of which the sandbox can check only the names.
    pub fn has_local_arguments(&self) -> bool {
        !self.local_arguments.is_empty()
    }

    /// Whether it has a release or arguments that can work in the sandbox.
    pub fn can_work_in_sandbox(&self) -> bool {
        self.binary.is_some() || !self.arguments.is_empty()
    }
}

fn add_missing(all: &mut BTreeMap<String, Vec<String>>, flag: &str, more: impl IntoIterator<Item = String>) {
    for arg in more {
        let values = all.entry(flag.to_owned()).or_default();
        if !values.contains(&arg) {
            values.push(arg);
        }
    }
}

/// Whether k3s hands this argument to the kubelet unread, and before the sentinel. A worker can write any argument
/// into its Node, so no other one may reach the sandbox.
fn is_only_parsed(arg: &str) -> bool {
    let name = name(arg);
    let is_plain =
        name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
    is_plain && !name.is_empty() && !name.starts_with("config") && name < SENTINEL_ARGUMENT
}

/// Gives all feature gates to the API server. It knows the kubelet's too, because k3s's components share a process.
fn move_feature_gates_to_api_server(all: &mut BTreeMap<String, Vec<String>>) {
    let mut gates = Vec::new();
    for flag in [KUBELET, KUBE_PROXY, API_SERVER] {
        let Some(values) = all.get_mut(flag) else { continue };
        gates.extend(values.iter().filter_map(|arg| Some(arg.split_once(FEATURE_GATES)?.1.to_owned())));
        values.retain(|arg| !arg.contains(FEATURE_GATES));
    }
    if !gates.is_empty() {
        all.entry(API_SERVER.to_owned()).or_default().push(format!("{FEATURE_GATES}{}", gates.join(",")));
    }
}

/// Splits arguments into the local ones and the others. A local argument takes its whole family (such as `oidc-*`)
/// with it, because k3s refuses the rest of the family without it.
fn split_local(values: Vec<String>) -> (Vec<String>, Vec<String>) {
    let family = |arg: &str| name(arg).split('-').next().unwrap_or_default().to_owned();
    let local_families: Vec<String> =
        values.iter().filter(|arg| is_local(arg)).map(|arg| family(arg)).collect();
    values.into_iter().partition(|arg| local_families.contains(&family(arg)))
}

/// Names an argument without its value: `kubelet-arg max-pods`, or only the flag if that is k3s's own.
fn describe(flag: &str, arg: &str) -> String {
    if flag.ends_with("-arg") { format!("{flag} {}", name(arg)) } else { flag.to_owned() }
}

/// Whether an argument needs the machine's files or addresses, which the sandbox lacks. An HTTPS URL does not
/// count, because the API server starts without reaching its OIDC issuer, for example.
fn is_local(arg: &str) -> bool {
    let is_path = arg.contains('/') && !arg.contains("=https://");
    is_path || name(arg).ends_with("-address") || name(arg).ends_with("-port")
}

/// `--a-b=c` has the name `a-b`.
fn name(arg: &str) -> &str {
    arg.trim_start_matches('-').split('=').next().unwrap_or_default()
}

/// The values of each flag, with those of the revision's drop-ins.
fn collect_arguments(keys: BTreeMap<String, Value>, revision: &Revision) -> BTreeMap<String, Vec<String>> {
    let drop_ins = revision.files.iter().filter(|(name, _)| name.starts_with(DROP_INS));
    let drop_ins = drop_ins.filter_map(|(_, text)| read_mapping(text).ok()).flatten();

    let mut all: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (key, value) in keys.into_iter().chain(drop_ins) {
        let values = value.as_array().cloned().unwrap_or_else(|| vec![value.clone()]);
        let values = values.iter().map(|arg| arg.as_str().map_or_else(|| texts(arg).concat(), str::to_owned));
        all.entry(plain_key(&key).to_owned()).or_default().extend(values);
    }
    all
}

fn list_server_only_node_arguments(
    of_servers: &BTreeMap<String, Vec<String>>,
    of_agents: &BTreeMap<String, Vec<String>>,
) -> BTreeMap<String, Vec<String>> {
    let list = |flag: &str| {
        let is_on_agents = |arg: &String| of_agents.get(flag).is_some_and(|theirs| theirs.contains(arg));
        // k3s itself reads these two, from paths that the sandbox may hide.
        let is_file = |arg: &String| matches!(name(arg), "config" | "config-dir");

        let mut server_only = of_servers.get(flag)?.clone();
        server_only.retain(|arg| !is_on_agents(arg) && !is_file(arg));
        (!server_only.is_empty()).then(|| (flag.to_owned(), server_only))
    };
    [KUBELET, KUBE_PROXY].into_iter().filter_map(list).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sandbox_gets_every_feature_gate_and_nothing_that_needs_the_machine() {
        let list = |items: &[&str]| items.iter().map(ToString::to_string).collect::<Vec<_>>();
        let api =
            list(&["oidc-ca-file=/etc/muster/ca.pem", "oidc-client-id=b", "v=2", "feature-gates=A=true"]);
        let kubelet = list(&["max-pods=9", "feature-gates=B=true"]);
        let (ports, key) = (list(&["80-90"]), list(&["hunter2"]));
        let all = [
            (API_SERVER, api),
            ("kubelet-arg", kubelet),
            ("service-node-port-range", ports),
            ("etcd-s3-secret-key", key),
        ];
        let rehearsal = Rehearsal::of_arguments(all.map(|(flag, given)| (flag.to_owned(), given)).into());
        assert_eq!(rehearsal.arguments["service-node-port-range"], ["80-90"]);
        assert_eq!(rehearsal.arguments["kube-apiserver-arg"], ["v=2", "feature-gates=B=true,A=true"]);
        assert_eq!((rehearsal.skipped.len(), &*rehearsal.skipped[0]), (4, "etcd-s3-secret-key"));

        let whole = rehearsal.with_local_arguments();
        assert_eq!((whole.arguments.len(), whole.arguments["kube-apiserver-arg"].len()), (2, 4));
        assert!(!whole.is_kubelet_rehearsal());
    }

    #[test]
    fn the_sandbox_tries_oidc_although_it_cannot_reach_the_issuer() {
        let oidc = [
            "oidc-issuer-url=https://login.example.org/realm",
            "oidc-client-id=k3s",
            "oidc-usrname-prefix=x",
        ];
        let rehearsal =
            Rehearsal::of_arguments([(API_SERVER.to_owned(), oidc.map(str::to_owned).into())].into());

        assert_eq!(rehearsal.arguments[API_SERVER], oidc);
        assert!(rehearsal.skipped.is_empty() && !rehearsal.has_local_arguments());
    }

    #[test]
    fn a_new_release_parses_the_arguments_of_every_kubelet() {
        let mut settings = muster_core::config::testing::settings(&[]);
        settings.k3s.server_config.insert(KUBELET.into(), vec!["max-pods=9"].into());
        settings.k3s.agent_config.insert(KUBELET.into(), vec!["max-pods=9", "feature-gates=A=true"].into());
        let of_nodes = ["v=2", "max-pods=9", "config-dir=/root", "config+=/root", "zzz=1"].map(str::to_owned);
        let release = Rehearsal::of_release(&settings, &Revision::default(), "/new/k3s".into(), &of_nodes);

        let kubelet = release.kubelet_rehearsal().unwrap();
        assert_eq!(
            kubelet.arguments[KUBELET],
            ["max-pods=9", "feature-gates=A=true", "v=2", SENTINEL_ARGUMENT]
        );
        assert_eq!(kubelet.binary, release.binary);
        assert_eq!(release.arguments[API_SERVER], ["feature-gates=A=true"]);
        assert!(release.skipped.is_empty());
    }

    #[test]
    fn a_kubelet_gets_only_the_arguments_that_the_agent_lacks_and_can_never_start() {
        let of = |flag: &str, items: &[&str]| {
            BTreeMap::from([(flag.to_owned(), items.iter().map(ToString::to_string).collect::<Vec<_>>())])
        };
        let rehearse = |of_servers| {
            let node_arguments = list_server_only_node_arguments(&of_servers, &of(KUBELET, &["max-pods=9"]));
            Rehearsal { node_arguments, ..Rehearsal::default() }
                .kubelet_rehearsal()
                .map(|node| node.arguments)
        };

        assert_eq!(rehearse(of(KUBELET, &["max-pods=9", "config=/etc/rancher/kubelet.yaml"])), None);
        assert_eq!(
            rehearse(of(KUBELET, &["max-pods=9", "v=2"])),
            Some(of(KUBELET, &["v=2", SENTINEL_ARGUMENT]))
        );
        assert_eq!(rehearse(of("kube-proxy-arg", &["v=2"])).unwrap()[KUBELET], [SENTINEL_ARGUMENT]);
    }
}
