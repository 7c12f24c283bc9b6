//! Finds settings that a new machine cannot bring into a running cluster, as when an instance refresh replaces all
//! machines. Machines gossip their *parameters*, the settings that all must share, in full. Of the other settings they
//! gossip only a short digest for each *part*: a section, a file, or a single flag of k3s.

use std::collections::BTreeSet;

use super::k3s_flags::{is_immutable_flag, plain_key, procedures};
use crate::founding::Parameters;
use crate::k3s::step::{Release, check_upgrade};

pub const SERVER_CONFIG: &str = "k3s.server-config";
pub const REGISTRIES: &str = "registries.yaml";
/// The flags and arguments whose change needs a manual procedure. Each has its own digest, because it is not a
/// parameter, and k3s would not notice a difference either.
pub const MANUAL_CHANGE_PARTS: [&str; 4] =
    ["servicelb-namespace", "encryption-provider-config", "service-account-issuer", "node-cidr-mask-size"];
/// The sections and files that have a digest. Machines of different versions match digests by position, and
/// those of [`MANUAL_CHANGE_PARTS`] follow these. So do not extend this list: append a new part after both lists.
const SECTIONS: [&str; 8] =
    [SERVER_CONFIG, "backup", "k3s.agent-config", "api", "healing", "host", "labels", REGISTRIES];
pub const DIGEST_LENGTH: usize = 3;

/// Every part, in the order of the digests.
pub fn list_parts() -> impl Iterator<Item = &'static str> {
    SECTIONS.into_iter().chain(MANUAL_CHANGE_PARTS)
}

/// The parts in which the concatenated digests of two machines differ. Only the parts that both have are compared,
/// and for a worker not those that only servers use.
pub fn list_differing_parts(ours: &str, theirs: &str, is_worker: bool) -> Vec<&'static str> {
    let is_only_for_servers =
        |part: &str| [SERVER_CONFIG, "backup"].contains(&part) || MANUAL_CHANGE_PARTS.contains(&part);
    let digests = ours.as_bytes().chunks(DIGEST_LENGTH).zip(theirs.as_bytes().chunks(DIGEST_LENGTH));

    let differing = list_parts().zip(digests).filter(|(_, (ours, theirs))| ours != theirs);
    differing.map(|(part, _)| part).filter(|part| !(is_worker && is_only_for_servers(part))).collect()
}

/// What a machine gossips about its settings.
#[derive(Debug, Clone, Copy)]
pub struct SettingsSummary<'a> {
    pub parameters: &'a Parameters,
    pub digests: &'a str,
    /// Whether it is known to have `healing.mode = "off"`.
    pub is_healing_off: bool,
}

/// A setting that new machines cannot bring into a running cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    /// Its full name, as in a revision.
    pub key: String,
    pub detail: String,
    pub advice: String,
}

/// The conflicts of a new machine with a server. `allowed` is the new machine's `k3s.allow-change`.
pub fn list_conflicts(
    new: SettingsSummary<'_>,
    server: SettingsSummary<'_>,
    allowed: &[String],
) -> Vec<Conflict> {
    let keys = new.parameters.0.keys().chain(server.parameters.0.keys());
    // A trailing `+` makes k3s append to a flag. With or without it, the key means the same flag.
    let keys: BTreeSet<&str> = keys.map(|key| key.trim_end_matches('+')).collect();

    let mut conflicts = Vec::new();
    for key in keys {
        let new_value = read_value(new.parameters, key);
        let cluster_value = read_value(server.parameters, key);
        if new_value != cluster_value
            && let Some(advice) = advise(key, new_value, cluster_value, allowed)
        {
            let detail = format!("{key} is {}, and the cluster has {}", show(new_value), show(cluster_value));
            conflicts.push(Conflict { key: key.to_owned(), detail, advice });
        }
    }

    let is_worker = false;
    let differing_parts = list_differing_parts(new.digests, server.digests, is_worker);
    for procedure in procedures().filter(|procedure| differing_parts.contains(&procedure.name())) {
        if let Some(advice) = advise_on_procedure(procedure.name(), allowed) {
            let detail = format!("{} in {SERVER_CONFIG} is not that of the cluster", procedure.name());
            conflicts.push(Conflict { key: format!("{SERVER_CONFIG}.{}", procedure.flag), detail, advice });
        }
    }
    if differing_parts.contains(&"healing") && new.is_healing_off && !server.is_healing_off {
        conflicts.push(Conflict {
            key: "healing.mode".to_owned(),
            detail: "healing.mode is off, so new servers would leave without a successor".to_owned(),
            advice: "put it back. Or first run on a server: muster config set healing.mode off".to_owned(),
        });
    }
    conflicts
}

/// The conflict of a `k3s.version` to which the servers would refuse to upgrade.
pub fn find_release_conflict(configured: &str, running: &str) -> Option<Conflict> {
    if Release::parse(configured) <= Release::parse(running) {
        return None;
    }
    let refusal = check_upgrade(running, configured).err()?;

    Some(Conflict {
        key: "k3s.version".to_owned(),
        detail: format!("k3s.version is {configured}, and the cluster runs {running}"),
        advice: format!("name another release: {refusal}"),
    })
}

/// Whether a refresh may change the number of servers between these two. A cluster with fewer than three has
/// no server to spare, so one machine with a wrong file would put it at risk.
pub fn can_resize(servers: usize, other_servers: usize) -> bool {
    servers.min(other_servers) >= 3
}

/// A parameter's value, normalised: it is empty where k3s's default applies.
fn read_value<'a>(parameters: &'a Parameters, key: &str) -> &'a str {
    let found = parameters.0.iter().find(|(name, _)| name.trim_end_matches('+') == key);
    let value = found.map_or("", |(_, value)| value.trim_matches('"'));

    match (flag_of(key), value) {
        (_, "false") | ("egress-selector-mode", "agent") | ("secrets-encryption-provider", "aescbc") => "",
        _ => value,
    }
}

fn flag_of(key: &str) -> &str {
    plain_key(key.rsplit('.').next().unwrap_or(key))
}

fn show(value: &str) -> &str {
    if value.is_empty() { "unset" } else { value }
}

/// The advice for a parameter that differs. `None` if replacing the machines is enough to make the change.
fn advise(key: &str, new_value: &str, cluster_value: &str, allowed: &[String]) -> Option<String> {
    let advise_config_set = |reason: &str| {
        let value = spell_for_config_set(key, new_value);
        Some(format!("put it back: {reason}. Or first run on a server: muster config set {key} {value}"))
    };
    let advise_unchangeable =
        || Some("put it back: this cannot be changed in an existing cluster".to_owned());
    let disables_service_lb = |disabled: &str| disabled.split(',').any(|name| name == "servicelb");

    match flag_of(key) {
        "cluster" | "founders" | "service-node-port-range" => None,
        "servers" => match (new_value.parse::<usize>(), cluster_value.parse::<usize>()) {
            (Ok(new), Ok(running)) if !can_resize(new, running) => {
                advise_config_set("a refresh changes this only from three servers upwards")
            }
            _ => None,
        },
        "disable" if disables_service_lb(new_value) == disables_service_lb(cluster_value) => None,
        "secrets-encryption" if cluster_value.is_empty() => None,
        "secrets-encryption" | "datastore" => advise_unchangeable(),
        flag if is_immutable_flag(flag) => advise_unchangeable(),
        flag if procedures().any(|procedure| procedure.name() == flag) => advise_on_procedure(flag, allowed),
        _ => advise_config_set("k3s refuses a new server with another value"),
    }
}

/// A normalised value as `muster config set` takes it. An unset flag is written as k3s's default.
fn spell_for_config_set(key: &str, value: &str) -> String {
    if !value.is_empty() || key == "k3s.disable" {
        return format!("'{value}'");
    }
    String::from(if flag_of(key) == "secrets-encryption-provider" { "aescbc" } else { "false" })
}

fn advise_on_procedure(name: &str, allowed: &[String]) -> Option<String> {
    if allowed.iter().any(|allowed_name| allowed_name == name) {
        return None;
    }
    let harm = procedures().find(|procedure| procedure.name() == name)?.harm;
    Some(format!("put it back: {harm}. To change it by hand: docs/configuration.md#changing-a-flag-of-k3s"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compared<'a>(parameters: &'a Parameters, digests: &'a str) -> SettingsSummary<'a> {
        SettingsSummary { parameters, digests, is_healing_off: false }
    }

    fn find_advice(key: &str, ours: Option<&str>, theirs: Option<&str>) -> Option<String> {
        let of = |value: Option<&str>| {
            Parameters(value.iter().map(|value| (key.into(), (*value).into())).collect())
        };
        let ours = of(ours);
        let theirs = of(theirs);

        let new = compared(&ours, "");
        list_conflicts(new, compared(&theirs, ""), &[]).pop().map(|one| one.advice)
    }

    #[test]
    fn two_spellings_of_a_value_are_no_conflict() {
        for (flag, ours, theirs) in [
            ("embedded-registry", Some("false"), None),
            ("embedded-registry", Some("\"true\""), Some("true")),
            ("egress-selector-mode", None, Some("\"agent\"")),
            ("secrets-encryption-provider", Some("\"aescbc\""), None),
        ] {
            assert_eq!(find_advice(&format!("{SERVER_CONFIG}.{flag}"), ours, theirs), None, "{flag}");
        }
    }

    #[test]
    fn some_changes_are_a_conflict_in_only_one_direction_or_range() {
        let encryption = "k3s.server-config.secrets-encryption";
        assert_eq!(find_advice(encryption, Some("true"), None), None);
        assert!(find_advice(encryption, None, Some("true")).unwrap().contains("cannot be changed"));

        assert_eq!(find_advice("servers", Some("5"), Some("3")), None);
        assert!(find_advice("servers", Some("3"), Some("1")).unwrap().ends_with("config set servers '3'"));

        assert_eq!(find_advice("k3s.disable", Some("servicelb,traefik"), Some("servicelb")), None);
        assert!(find_advice("k3s.disable", Some("traefik"), Some("servicelb")).is_some());
    }

    #[test]
    fn a_refresh_does_not_switch_healing_off() {
        let parameters = Parameters::default();
        let on = "aaa".repeat(SECTIONS.len());
        let off = "aaaaaaaaaaaabbbaaaaaaaaa";
        let new = SettingsSummary { is_healing_off: true, ..compared(&parameters, off) };
        let count = |new, server| list_conflicts(new, server, &[]).len();

        assert_eq!(count(new, compared(&parameters, &on)), 1);
        assert_eq!(count(compared(&parameters, &on), new), 0);
        assert_eq!(
            count(new, SettingsSummary { digests: &on, ..new }),
            0,
            "only another key of healing differs"
        );
        assert_eq!(count(new, compared(&parameters, off)), 0, "the same file");
    }

    #[test]
    fn a_held_argument_is_a_conflict_unless_it_is_allowed_or_the_server_is_older() {
        let parameters = Parameters::default();
        let theirs = "aaa".repeat(list_parts().count());
        let ours = format!("{}bbb", &theirs[DIGEST_LENGTH..]);
        let count = |theirs: &str, allowed: &[String]| {
            let new = compared(&parameters, &ours);
            list_conflicts(new, compared(&parameters, theirs), allowed).len()
        };

        assert_eq!(count(&theirs, &[]), 1);
        assert_eq!(count(&theirs, &["node-cidr-mask-size".to_owned()]), 0);
        assert_eq!(count(&theirs[..SECTIONS.len() * DIGEST_LENGTH], &[]), 0);
    }
}
