//! Merges the flags that k3s gets as a server or as an agent. Each layer wins over those before it: the operator's
//! `config.yaml`, Muster's `k3s.server-config` or `k3s.agent-config`, and this machine's node pool.

use std::collections::{BTreeMap, BTreeSet};

use muster_core::config::k3s_flags::{is_for_agents, plain_key};
use muster_core::config::pools::{AGENTS, POOL_LABEL, SERVERS, STARTUP_TAINT, is_applied_through_api};
use serde_json::{Value as Json, json};

use super::{Setting, SettingsByName, find_setting};
use crate::check::k3s_keys::list_refused_keys;
use crate::keys::{Key, Scope};
use crate::{OperatorsFile, SetBy, items, texts};

/// Maps a flag's plain name to its spelling in the last layer, which may end in `+`, and to its value.
type Flags = BTreeMap<String, (String, Setting)>;

/// The entries of a table, with the prefix `TABLE.` removed from their names.
pub(super) fn list_entries<'a>(values: &'a SettingsByName, table: &str) -> Vec<(&'a str, &'a Setting)> {
    let mut entries = Vec::new();
    for (name, setting) in values {
        if let Some(entry) = name.strip_prefix(table).and_then(|rest| rest.strip_prefix('.')) {
            entries.push((entry, setting));
        }
    }
    entries
}

/// Replaces the entries of `table` in `values` with the merge of all three layers.
pub(super) fn add_layers(values: &mut SettingsByName, table: Key, file: Option<&OperatorsFile>) {
    let mut flags = file.map(|file| read_file(file, table)).unwrap_or_default();
    for (flag, setting) in list_entries(values, table.name()) {
        merge_flag(&mut flags, flag, setting.clone());
    }
    merge_pool(&mut flags, values);
    let role_pool = if table == Key::K3sServerConfig { SERVERS } else { AGENTS };
    merge_startup_taint(&mut flags, values, role_pool);

    let prefix = format!("{}.", table.name());
    values.retain(|name, _| !name.starts_with(&prefix));
    for (flag, setting) in flags.into_values() {
        values.insert(format!("{prefix}{flag}"), setting);
    }
}

/// The flags of `config.yaml`, without those that Muster manages. An agent gets no server flags, which would stop it.
fn read_file(file: &OperatorsFile, table: Key) -> Flags {
    let managed = BTreeSet::from_iter(list_refused_keys(&file.keys).into_iter().map(|(flag, _)| flag));
    let names = file.text.lines().map(|line| plain_key(line.split(':').next().unwrap_or_default()));
    let line_numbers: BTreeMap<&str, usize> = names.zip(1..).collect();
    let mut flags = Flags::new();

    for (flag, value) in &file.keys {
        let fits_role = table == Key::K3sServerConfig || is_for_agents(flag);
        if fits_role && !managed.contains(flag.as_str()) {
            let line = line_numbers.get(flag.as_str()).copied().unwrap_or(1);
            let origin = SetBy::File { path: file.path.clone(), line };
            merge_flag(&mut flags, flag, Setting { value: value.clone(), origin, scope: Scope::Machine });
        }
    }
    flags
}

/// Merges in the pool's flags. They apply to servers and agents alike, because a promotion does not change a
/// machine's hardware or pods.
fn merge_pool(flags: &mut Flags, values: &SettingsByName) {
    let Some(pool) = values.get(Key::Pool.name()) else { return };
    let name = pool.value.as_str().unwrap_or_default();

    for (flag, setting) in list_entries(values, &format!("pools.{name}")) {
        let flag = plain_key(flag);
        if is_applied_through_api(flag) {
            continue;
        }
        let mut setting = setting.clone();
        // Make a single value a list, so that it is merged with the earlier layers' items.
        if flag.ends_with("-arg") || flag == "node-taint" {
            setting.value = items(&setting.value).cloned().collect();
        }
        merge_flag(flags, flag, setting);
    }
    let label = format!("{POOL_LABEL}={name}");
    merge_flag(flags, "node-label", Setting { value: json!([label]), ..pool.clone() });
}

/// Adds the taint that keeps pods off a new Node until a server has applied its pools' labels and taints through the
/// API. A machine needs it if it names a pool, or if the built-in pool of its role has taints.
fn merge_startup_taint(flags: &mut Flags, values: &SettingsByName, role_pool: &str) {
    let named_pool = values.get(Key::Pool.name());
    let role_taints = find_setting(values, &format!("pools.{role_pool}.taints"));
    let cause = match (named_pool, role_taints) {
        (Some(pool), _) => pool,
        (None, Some(taints)) if !texts(&taints.value).is_empty() => taints,
        (None, _) => return,
    };
    merge_flag(flags, "node-taint", Setting { value: json!([STARTUP_TAINT]), ..cause.clone() });
}

/// A later value replaces an earlier one. Lists are merged: a later `name=value` replaces the earlier items of that
/// name, unless the flag ends in `+`, which only appends.
fn merge_flag(flags: &mut Flags, flag: &str, mut later: Setting) {
    if let Some((_, earlier)) = flags.get(plain_key(flag)) {
        if flag.ends_with('+') {
            later.value = items(&earlier.value).chain(items(&later.value)).cloned().collect();
        } else if earlier.value.is_array() || later.value.is_array() {
            let replaced: Vec<&str> = items(&later.value).filter_map(name_of).collect();
            let stays = |item: &&Json| name_of(item).is_none_or(|name| !replaced.contains(&name));
            later.value = items(&earlier.value).filter(stays).chain(items(&later.value)).cloned().collect();
        }
    }
    flags.insert(plain_key(flag).to_owned(), (flag.to_owned(), later));
}

fn name_of(item: &Json) -> Option<&str> {
    item.as_str()?.split('=').next()
}
