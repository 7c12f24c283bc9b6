//! The last two sources of settings: this machine's copy of the revision, and then its exceptions in `override.toml`.
//! Both hold values by full name, such as `k3s.agent-config.v`, which this file also checks, parses and masks.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, bail};
use muster_core::config::k3s_flags::{FlagOwner, describes_one_machine, owner_of_flag, plain_key};
use muster_core::config::revisions::{MARKERS, Revisions};
use muster_core::types::Known;
use muster_sys::edge::fs::state::StateFile;
use muster_sys::edge::fs::{self, text};
use serde_json::Value as Json;

use super::fingerprint::SourceStamps;
use super::{Env, Places, SourceValues, fragment};
use crate::keys::{Audience, Key, Scope, Value, ValueKind};
use crate::merge::{Merged, SetBy};
use crate::problem::ConfigError;
use crate::show;

pub const FILE: StateFile<Revisions> = StateFile::json(
    "revisions.json",
    "Muster fetches the cluster's settings from another machine, and leaves k3s as it is. Only if no machine has \
     them: take this file from a backup, or delete it to use this machine's own settings",
);
const OVERRIDE: &str = "/etc/muster/override.toml";

/// Splits a full name into its key and, if that key is a table, the entry in it.
fn split(name: &str) -> anyhow::Result<(Key, Option<&str>)> {
    if let Some((table, entry)) = Key::split_table_entry(name) {
        return Ok((table, Some(entry)));
    }
    match Key::named(name) {
        Some(Key::Pools) => bail!("name one key of a pool, such as pools.gpu.labels"),
        Some(key) if key.kind() == ValueKind::Table => bail!("name one flag, such as {name}.kubelet-arg"),
        Some(key) => Ok((key, None)),
        None => bail!("unknown key `{}`; {}", show::escaped(name), fragment::unknown_hint(name)),
    }
}

/// Refuses a key that a revision cannot have.
pub fn check_key(name: &str) -> anyhow::Result<()> {
    let (key, flag) = split(name)?;
    let scope = if flag.is_some_and(describes_one_machine) { Scope::Machine } else { key.scope() };

    match scope {
        Scope::Cluster => Ok(()),
        Scope::Machine => bail!("{name} belongs to one machine. Set it there, in /etc/muster/muster.toml"),
        Scope::ForLife => bail!("{name} is fixed for the life of a cluster"),
        Scope::Upgrade => bail!("to change the release of k3s: muster upgrade k3s"),
    }
}

/// Whether a machine with a worker token receives this setting; `all` names every setting in the revision. Workers
/// get no secrets, and no settings of a cloud whose discovery needs a secret. Of the servers' flags they get only
/// those that all servers share, which determine a worker's ports and network.
pub fn is_for_workers<'a>(name: &str, mut all: impl Iterator<Item = &'a str>) -> bool {
    if let Some(flag) = name.strip_prefix("k3s.server-config.") {
        return owner_of_flag(plain_key(flag)) == Some(FlagOwner::AllServers);
    }
    if audience_of(name) != Audience::Workers {
        return false;
    }
    match name.rsplit_once('.') {
        Some((cloud, _)) if cloud.starts_with("discovery.") => {
            !all.any(|other| other.starts_with(cloud) && audience_of(other) == Audience::Servers)
        }
        _ => true,
    }
}

/// Who may receive a setting. An unknown key, from a newer version, goes only to servers because it may be a
/// secret.
fn audience_of(name: &str) -> Audience {
    let key = Key::named(name).or_else(|| Some(split(name).ok()?.0));
    key.map_or(Audience::Servers, Key::audience)
}

/// Reads a value as it is typed on a command line: text needs no quotes, and a list no brackets.
pub fn parse_typed_value(name: &str, text: &str) -> anyhow::Result<Json> {
    // Parse the text as the value of a made-up k3s flag, because such a flag may have any TOML type.
    let as_toml = || {
        let table = values_of(Path::new(""), &format!("k3s.server-config.value = {text}")).ok()?;
        table.into_values().next()
    };
    let as_flag_text = || -> Json {
        let arguments = split_arguments(text);
        if plain_key(name).ends_with("-arg") && arguments.len() > 1 { arguments.into() } else { text.into() }
    };

    let (key, _) = split(name)?;
    Ok(match key.kind() {
        ValueKind::Text => text.into(),
        ValueKind::Whole => {
            text.parse::<u64>().ok().context(format!("{name} must be a whole number"))?.into()
        }
        // A value such as `1.10` stays text, because a float would drop the zero.
        ValueKind::Table => as_toml().filter(|value| !value.is_f64()).unwrap_or_else(as_flag_text),
        _ => as_toml().filter(Json::is_array).unwrap_or_else(|| Value::parse_list(text).json()),
    })
}

/// Splits `a=1,b=2` into two arguments. Commas within a value stay, as in `kube-reserved=cpu=1,memory=1Gi` and
/// `enable-admission-plugins=A,B`.
fn split_arguments(text: &str) -> Vec<String> {
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
    let mut arguments: Vec<String> = Vec::new();

    for part in text.split(',') {
        let is_argument = part.split_once('=').is_some_and(|(name, _)| is_name(name));
        let has_pairs_as_value = |argument: &str| argument.matches('=').count() > 1;
        match arguments.last_mut() {
            Some(last) if !is_argument || has_pairs_as_value(last.as_str()) => {
                *last = format!("{last},{part}")
            }
            _ => arguments.push(part.to_owned()),
        }
    }
    arguments
}

/// Refuses a name that is neither a key nor a flag in a table.
pub fn check_name(name: &str) -> anyhow::Result<()> {
    if Key::named(name).is_some() { Ok(()) } else { split(name).map(drop) }
}

/// The keys that a revision may set.
#[cfg(any(test, feature = "testing"))]
pub fn list_cluster_keys() -> impl Iterator<Item = &'static str> {
    Key::ALL.iter().filter(|key| key.scope() == Scope::Cluster).map(|key| key.name())
}

/// The values of a TOML text by their full names.
pub fn values_of(path: &Path, text: &str) -> Result<BTreeMap<String, Json>, ConfigError> {
    let mut values = BTreeMap::new();
    for (key, (value, _)) in fragment::parse(path, text)? {
        values.extend(flatten(key, &value));
    }
    Ok(values)
}

/// Pairs a value with its full name. A table yields a pair for each of its entries.
pub(crate) fn flatten(key: Key, value: &Value) -> Vec<(String, Json)> {
    let Value::Table(table) = value else { return vec![(key.name().to_owned(), value.json())] };
    table.iter().map(|(entry, value)| (format!("{}.{entry}", key.name()), value.clone())).collect()
}

/// A value for people, with its secrets masked.
pub fn masked(name: &str, value: &Json) -> Json {
    match split(name) {
        Ok((_, Some(flag))) => show::masked(flag, value),
        Ok((key, None)) => value_of(key, value).map_or(Json::Null, |value| show::masked_json(key, &value)),
        Err(_) => Json::Null,
    }
}

fn value_of(key: Key, value: &Json) -> Option<Value> {
    Some(match (key.kind(), value) {
        (ValueKind::Text, Json::String(text)) => Value::Text(text.clone()),
        (ValueKind::Whole | ValueKind::WholeOrList, Json::Number(number)) => Value::Whole(number.as_u64()?),
        (ValueKind::List | ValueKind::WholeOrList, list) => {
            Value::List(serde_json::from_value(list.clone()).ok()?)
        }
        _ => return None,
    })
}

/// Sets one value. Unlike a file, it leaves the other flags of a table as they are.
pub(crate) fn apply_value(
    merged: &mut Merged,
    name: &str,
    value: &Json,
    origin: SetBy,
) -> anyhow::Result<()> {
    let (key, flag) = split(name)?;
    let value = match flag {
        None => value_of(key, value).with_context(|| format!("{name} must be {}", key.kind().describe()))?,
        Some(flag) => {
            let mut table = merged.table(key);
            table.retain(|other, _| plain_key(other) != plain_key(flag));
            table.insert(flag.to_owned(), value.clone());
            Value::Table(table)
        }
    };
    merged.set(key, value, origin);
    Ok(())
}

/// Refuses a value that a revision or `override.toml` cannot have. `path` is the file with that value.
fn check_value(path: &Path, name: &str, value: &Json) -> Result<(), ConfigError> {
    let applied =
        check_key(name).and_then(|()| apply_value(&mut Merged::default(), name, value, SetBy::Override));
    applied.map_err(|cause| unreadable(path, cause.to_string()))
}

/// Reads the saved revision, the imported values and `override.toml` into `values`, and records their problems. A
/// caller that tries out a proposed revision or import passes it in `env`.
pub(super) fn read(places: &Places, env: &Env, values: &mut SourceValues, stamps: &mut SourceStamps) {
    if env.is_without_cluster {
        return;
    }
    let state = places.under_root(values.local.state_dir());
    let path = FILE.path(&state);
    let saved = FILE.read(&state);
    values.imported = env.imported.clone().or_else(|| saved.yes()?.imported.clone());

    // A user who cannot even look into the state directory gets the default revision instead of an error.
    let is_locked_out = || !muster_sys::edge::os::is_root() && fs::known_there(&path).is_unknown();
    values.revision = match (&env.revision, saved) {
        (Some(proposed), _) => proposed.clone(),
        (None, Known::Yes(revisions)) => revisions.in_force().clone(),
        (None, Known::Unknown(unread)) if !is_locked_out() => {
            stamps.watch(&path);
            values.problems.push(unreadable(&path, format!("{}; {}", unread.cause, FILE.advice)));
            return;
        }
        (None, Known::Absent | Known::Unknown(_)) => Default::default(),
    };
    for (name, value) in values.revision.values.iter().filter(|(name, _)| !MARKERS.contains(&name.as_str())) {
        values.problems.extend(check_value(&path, name, value).err());
    }

    match read_overrides(places, stamps) {
        Ok(overrides) => values.overrides = overrides,
        Err(problem) => values.problems.push(problem),
    }
    for (name, value) in &values.overrides {
        values.problems.extend(check_value(Path::new(OVERRIDE), name, value).err());
    }
}

fn read_overrides(places: &Places, stamps: &mut SourceStamps) -> Result<BTreeMap<String, Json>, ConfigError> {
    let path = Path::new(OVERRIDE);
    let path_under_root = places.under_root(path);
    stamps.watch(&path_under_root);
    let mut is_insecure = false;
    let read = text::read_if(&path_under_root, text::MAX_TEXT_BYTES, |metadata| {
        is_insecure = places.trusted().check(metadata).is_some();
        true // Read the file whatever its permissions are.
    });
    match read {
        Ok(_) if is_insecure => Err(unreadable(path, "other users can change it. Only root may".to_owned())),
        Ok(text) => values_of(path, &text.unwrap_or_default()),
        Err(source) => Err(ConfigError::Unreadable { path: path.to_owned(), source }),
    }
}

fn unreadable(path: &Path, cause: String) -> ConfigError {
    ConfigError::Unreadable { path: path.to_owned(), source: std::io::Error::other(cause) }
}

#[cfg(test)]
mod tests {
    use muster_core::config::revisions::Revision;
    use serde_json::json;

    use super::*;
    use crate::{Flags, load};

    #[test]
    fn a_revision_wins_over_files_and_environment_and_only_an_override_wins_over_it() {
        let root = tempfile::tempdir().unwrap();
        let put = |name: &str, text: &str| {
            fs::create_directory(&root.path().join("etc/muster"), 0o755).unwrap();
            fs::write_atomic(&root.path().join("etc/muster").join(name), text.as_bytes(), 0o644).unwrap();
        };
        put("muster.toml", "seeds = [\"10.0.0.1\"]\n[k3s.server-config]\ndebug = true\nv = 1\n");
        let values = [("servers".to_owned(), json!(5)), ("k3s.server-config.v".to_owned(), json!(2))].into();
        let env = Env::of(&[("MUSTER_SERVERS", "3"), ("MUSTER_TOKEN", "correct-horse-battery-staple")])
            .with_revision(Revision { number: 7, values, ..Revision::default() });
        let loaded = load(root.path(), &env, &Flags::default()).unwrap();
        assert_eq!(json!(loaded.settings.k3s.server_config), json!({ "debug": true, "v": 2 }));
        assert!(loaded.shown.iter().any(|row| row.key == "servers" && row.origin == "revision 7"));
        let [line] = &loaded.overridden[..] else { panic!("{:?}", loaded.overridden) };
        assert!(
            line.text.contains("config.v in /etc/muster/muster.toml:2 has no effect, because revision 7")
        );
        put("override.toml", "k3s.server-config.v = 3\n");
        let loaded = load(root.path(), &env, &Flags::default()).unwrap();
        assert_eq!((loaded.settings.servers, &loaded.settings.k3s.server_config["v"]), (5, &json!(3)));
        assert_eq!(loaded.sources.list_overrides(), ["k3s.server-config.v"]);
        let own = load(root.path(), &env.without_cluster(), &Flags::default()).unwrap().settings;
        assert_eq!((own.servers, &own.k3s.server_config["v"]), (3, &json!(1)));
    }

    #[test]
    fn typed_values_get_the_kind_of_their_key() {
        for (name, text, value) in [
            ("servers", "3", json!(3)),
            ("backup.bucket", "007", json!("007")),
            ("k3s.disable", "traefik,servicelb", json!(["traefik", "servicelb"])),
            ("k3s.server-config.debug", "true", json!(true)),
            ("k3s.server-config.kubelet-arg", "max-pods=9", json!("max-pods=9")),
            ("k3s.server-config.kubelet-arg", "a=1,b=2", json!(["a=1", "b=2"])),
            ("k3s.server-config.kubelet-arg", "a=X,Y,b=cpu=1,memory=2", json!(["a=X,Y", "b=cpu=1,memory=2"])),
            ("k3s.server-config.vmodule", "a=1,b=2", json!("a=1,b=2")),
            ("k3s.server-config.kubelet-arg", "[\"a=1\", \"b=2\"]", json!(["a=1", "b=2"])),
        ] {
            assert_eq!(parse_typed_value(name, text).unwrap(), value);
        }
    }

    #[test]
    fn keys_of_one_machine_and_for_life_are_refused_and_secrets_are_masked() {
        for name in
            ["zone", "k3s.cluster-cidr", "k3s.version", "sevrers", "k3s.agent-config.node-external-ip"]
        {
            assert!(check_key(name).is_err(), "{name}");
        }
        assert_eq!(masked("k3s.server-config.etcd-s3-secret-key", &json!("hunter2")), "***");
    }

    #[test]
    fn a_worker_gets_no_unknown_key_and_no_secret_but_its_own_password() {
        let secrets = Key::ALL.iter().filter(|key| key.names_secret_file()).map(|key| key.name());
        let given = secrets.chain(["newer.key"]).filter(|name| is_for_workers(name, [].into_iter()));

        assert_eq!(Vec::from_iter(given), ["k3s.agent-token-file"]);
    }
}
