//! Holds back changes to k3s flags that need a manual procedure, and not just a restart. Each such flag has a
//! `Procedure`, which may cover just one `argument` of a flag such as `kube-apiserver-arg`. k3s keeps its running
//! value until the operator lists the flag or argument in `k3s.allow-change`.

use std::collections::BTreeMap;
use std::path::Path;

use muster_config::{OperatorsFile, argument_name, items};
use muster_core::config::K3sSettings;
use muster_core::config::k3s_changes::Procedure;
use muster_core::config::k3s_flags::{is_for_agents, plain_key, procedures};
use muster_core::k3s::K3sRole;
use muster_core::types::{Rule, Why};
use serde_json::Value;

use super::config_file::{is_false, musters_keys};
use super::own::drop_ins;
use crate::Paths;

/// The values of flags and arguments, by name. An empty list is k3s's default.
pub type FlagValues = BTreeMap<String, Vec<String>>;
/// The content of a configuration file of k3s, by flag.
type Keys = BTreeMap<String, Value>;

/// The only flag with a procedure that is a field of `K3sSettings`, and not a key of `server_config`.
const BACKEND: &str = "flannel-backend";

fn procedures_of(role: K3sRole) -> impl Iterator<Item = Procedure> {
    procedures().filter(move |procedure| role == K3sRole::Server || is_for_agents(procedure.flag))
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// The value of the procedure's flag in `keys`. Every spelling of k3s's default gives an empty list.
fn value_in(keys: &Keys, procedure: &Procedure) -> Vec<String> {
    let Some((_, value)) = keys.iter().find(|(key, _)| plain_key(key) == procedure.flag) else {
        return Vec::new();
    };
    let is_switch = procedure.default == "false";
    if is_switch {
        return if is_false(value) { Vec::new() } else { vec!["true".to_owned()] };
    }
    let values = items(value).filter(|item| !item.is_null()).map(text);
    let values: Vec<String> = match procedure.argument {
        None => values.collect(),
        Some(name) => {
            let named = values.filter(|item| argument_name(item) == name);
            named.map(|item| item.split_once('=').unwrap_or_default().1.to_owned()).collect()
        }
    };
    if values == [procedure.default] || values == [""] { Vec::new() } else { values }
}

pub(super) fn needs_manual_procedure(before: &Keys, after: &Keys) -> bool {
    procedures().any(|procedure| value_in(before, &procedure) != value_in(after, &procedure))
}

/// The value that k3s takes from `keys` and the drop-ins after them.
fn effective_value(keys: &Keys, drop_ins: &[OperatorsFile], procedure: &Procedure) -> Vec<String> {
    let mut value = value_in(keys, procedure);
    for file in drop_ins.iter().filter(|file| file.keys.contains_key(procedure.flag)) {
        if !file.appends(procedure.flag) {
            value.clear();
        }
        value.extend(value_in(&file.keys, procedure));
    }
    value
}

/// Sets the procedure's flag or argument to `values`. An empty list removes it, which selects k3s's default.
fn set(keys: &mut Keys, procedure: &Procedure, values: &[String]) {
    let key = keys.keys().find(|key| plain_key(key) == procedure.flag).cloned();
    let before = key.and_then(|key| keys.remove(&key));
    let all: Vec<Value> = match procedure.argument {
        None => values.iter().map(|value| value.as_str().into()).collect(),
        Some(name) => {
            let others = before.iter().flat_map(items).filter(|item| argument_name(&text(item)) != name);
            others.cloned().chain(values.iter().map(|value| format!("{name}={value}").into())).collect()
        }
    };
    // `true` and `"true"` mean the same to k3s, but a changed spelling would count as a changed setting.
    let value = match all.as_slice() {
        [] => return,
        [_] if procedure.default == "false" => Value::Bool(true),
        [single] if procedure.argument.is_none() => single.clone(),
        _ => Value::Array(all),
    };
    keys.insert(procedure.flag.to_owned(), value);
}

/// The values in k3s's files. `None` unless Muster has written `config.yaml`.
pub fn read_written_flags(paths: &Paths, role: K3sRole) -> Option<FlagValues> {
    let (keys, drop_ins) = (musters_keys(paths)?, drop_ins(paths));
    Some(
        procedures_of(role)
            .map(|procedure| (procedure.name().to_owned(), effective_value(&keys, &drop_ins, &procedure)))
            .collect(),
    )
}

/// The values in a server's response to `/v1-k3s/config`. k3s refuses a joining server with other values.
pub fn parse_server_values(config: &Value) -> FlagValues {
    const FIELDS: [(&str, &str); 6] = [
        ("DisableCCM", "disable-cloud-controller"),
        ("DisableKubeProxy", "disable-kube-proxy"),
        ("DisableNPC", "disable-network-policy"),
        ("EgressSelectorMode", "egress-selector-mode"),
        ("FlannelBackend", BACKEND),
        ("FlannelIPv6Masq", "flannel-ipv6-masq"),
    ];
    let keys: Keys = FIELDS
        .iter()
        .filter_map(|(field, flag)| Some(((*flag).to_owned(), config.get(field)?.clone())))
        .collect();
    let shown = procedures().filter(|procedure| keys.contains_key(procedure.flag));
    shown.map(|procedure| (procedure.name().to_owned(), value_in(&keys, &procedure))).collect()
}

/// Puts the `running` values into the settings, and reports the values that were requested instead.
pub fn hold(running: &FlagValues, settings: &mut K3sSettings, role: K3sRole, paths: &Paths) -> Vec<Why> {
    hold_changes(running, settings, role, paths).into_iter().map(|held| held.why).collect()
}

/// The warning about a changed flag. `drop_in` is set if a drop-in makes the change, which Muster cannot hold back.
fn describe_held(
    procedure: &Procedure,
    running: &[String],
    wanted: &[String],
    drop_in: Option<&Path>,
) -> Why {
    let Procedure { default, harm, steps, .. } = procedure;
    let shown = |values: &[String]| match values {
        [] if default.is_empty() => "unset".to_owned(),
        [] => format!("{default:?}"),
        values => format!("{:?}", values.join(",")),
    };
    let (name, running, wanted) = (procedure.name(), shown(running), shown(wanted));
    let advice = format!("To change it: set k3s.allow-change = [{name:?}], restart Muster, and {steps}");
    match drop_in {
        Some(file) => Why::new(
            Rule::K3sFileContradicts,
            format!("{} changes {name} from {running} to {wanted}", file.display()),
            format!("undo that before k3s restarts: {harm}. {advice}"),
        ),
        None => Why::new(
            Rule::K3sChangeHeld,
            format!("{name} is {wanted} in the settings, and k3s keeps running with {running}"),
            format!("the setting must stay {running}: {harm}. {advice}"),
        ),
    }
}

pub struct HeldChange {
    /// The flag or argument.
    pub name: &'static str,
    pub wanted: Vec<String>,
    pub why: Why,
}

/// [`hold`], with the values that were requested.
pub fn hold_changes(
    running: &FlagValues,
    settings: &mut K3sSettings,
    role: K3sRole,
    paths: &Paths,
) -> Vec<HeldChange> {
    let drop_ins = drop_ins(paths);
    let mut held_changes = Vec::new();
    let keys = if role == K3sRole::Server { &mut settings.server_config } else { &mut settings.agent_config };
    // Treat the backend like any other key during the loop, and move it back into its field afterwards.
    keys.insert(BACKEND.to_owned(), settings.flannel_backend.as_str().into());
    for procedure in procedures_of(role) {
        if settings.allow_change.iter().any(|name| name == procedure.name()) {
            continue;
        }
        let wanted = effective_value(keys, &drop_ins, &procedure);
        let Some(current) = running.get(procedure.name()) else { continue };
        if *current == wanted {
            continue;
        }
        set(keys, &procedure, current);
        // If k3s would still get another value than the running one, the last drop-in with this flag sets it.
        let drop_in_overrides = effective_value(keys, &drop_ins, &procedure) != *current;
        let last_drop_in = drop_ins.iter().rfind(|file| file.keys.contains_key(procedure.flag));
        let drop_in = if drop_in_overrides { last_drop_in } else { None };
        let why = describe_held(&procedure, current, &wanted, drop_in.map(|file| &*file.path));
        held_changes.push(HeldChange { name: procedure.name(), wanted, why });
    }
    let backend = keys.remove(BACKEND).as_ref().map(text);
    settings.flannel_backend = backend.unwrap_or_else(|| "vxlan".to_owned());
    held_changes
}

#[cfg(test)]
mod tests {
    use muster_core::types::Rule;
    use serde_json::json;

    use super::super::config_file::MARK;
    use super::super::own::tests::{host, write};
    use super::*;
    use crate::testing::settings;

    const DROP_IN: &str = "etc/rancher/k3s/config.yaml.d/10.yaml";

    /// A server that runs with these keys, and its settings after `hold`.
    fn held(runs: &str, drop_in: &str, mut settings: K3sSettings) -> (K3sSettings, Vec<Why>) {
        let (_root, paths) = host(&format!("{MARK}\n{runs}"));
        let running = read_written_flags(&paths, K3sRole::Server).unwrap();
        write(&paths, DROP_IN, drop_in);
        let notes = hold(&running, &mut settings, K3sRole::Server, &paths);
        (settings, notes)
    }

    fn with(keys: Value) -> K3sSettings {
        K3sSettings { server_config: serde_json::from_value(keys).unwrap(), ..settings() }
    }

    #[test]
    fn adding_changing_and_removing_are_held() {
        for (runs, asked, expected) in [
            ("", json!({ "disable-network-policy": true }), json!({})),
            ("snapshotter: native", json!({ "snapshotter": "stargz" }), json!({ "snapshotter": "native" })),
            ("docker: true", json!({}), json!({ "docker": true })),
            ("flannel-ipv6-masq: true", json!({}), json!({ "flannel-ipv6-masq": true })),
            ("", json!({ "servicelb-namespace": "edge" }), json!({})),
        ] {
            let (settings, notes) = held(runs, "", with(asked));
            assert_eq!(json!(settings.server_config), expected);
            assert!(notes.len() == 1 && notes[0].rule == Rule::K3sChangeHeld, "{notes:?}");
        }
    }

    #[test]
    fn another_backend_is_held_until_the_operator_allows_it() {
        let asked = K3sSettings { flannel_backend: "wireguard-native".into(), ..settings() };
        let (settings, notes) = held("flannel-backend: vxlan", "", asked.clone());
        assert_eq!(settings.flannel_backend, "vxlan");
        assert!(notes[0].next.contains("k3s.allow-change = [\"flannel-backend\"]"), "{notes:?}");
        let allowed = K3sSettings { allow_change: vec!["flannel-backend".into()], ..asked };
        let (settings, notes) = held("flannel-backend: vxlan", "", allowed);
        assert_eq!(
            (&*settings.flannel_backend, notes, settings.server_config.len()),
            ("wireguard-native", vec![], 0)
        );
    }

    #[test]
    fn only_the_argument_is_held_and_the_rest_of_its_list_changes() {
        let asked = with(json!({ "kubelet-arg+": ["max-pods=200", "--cpu-manager-policy=static"] }));
        let (settings, notes) = held("kubelet-arg: [max-pods=110]", "", asked);
        assert_eq!(json!(settings.server_config), json!({ "kubelet-arg": ["max-pods=200"] }));
        assert!(notes[0].next.contains("cpu_manager_state"), "{notes:?}");
    }

    #[test]
    fn a_default_that_is_written_out_is_no_change() {
        let asked = with(
            json!({ "snapshotter": "overlayfs", "docker": "false", "kubelet-arg": "cpu-manager-policy=none" }),
        );
        assert_eq!(held("", "", asked).1, []);
    }

    #[test]
    fn a_drop_in_that_would_apply_the_change_is_named() {
        let runs = "kube-apiserver-arg: [encryption-provider-config=/etc/kms.yaml]";
        let asked = || with(json!({ "kube-apiserver-arg": ["encryption-provider-config=/etc/kms.yaml"] }));
        assert_eq!(held(runs, "kube-apiserver-arg+: [v=2]", asked()).1, []);
        let notes = held(runs, "kube-apiserver-arg: [v=2]", asked()).1;
        assert!(
            notes[0].rule == Rule::K3sFileContradicts && notes[0].detail.contains("10.yaml"),
            "{notes:?}"
        );
    }

    #[test]
    fn a_joining_server_reads_the_values_of_the_cluster() {
        let values = parse_server_values(
            &json!({ "FlannelBackend": "host-gw", "DisableNPC": false, "DisableCCM": true }),
        );
        let expected = json!({
            "flannel-backend": ["host-gw"], "disable-network-policy": [], "disable-cloud-controller": ["true"]
        });
        assert_eq!(json!(values), expected);
    }
}
