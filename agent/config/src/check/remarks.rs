//! Warns about settings that are valid, but probably do not do what the operator meant.

use muster_core::config::k3s_flags::{FlagOwner, S3_SECRET, hides_s3_secret, owner_of_flag, plain_key};
use muster_core::profile::{ROWS, row};
use serde_json::Value;

use super::k3s_keys::{self, argument_name};
use super::{names, suggest_host_check};
use crate::keys::Key;
use crate::merge::Merged;
use crate::problem::{MAX_PROBLEMS, Remark, shortened};
use crate::texts;

/// The kubelet's flags that people often give to k3s itself.
const KUBELET_FLAGS: [&str; 11] = [
    "container-log-max-files",
    "container-log-max-size",
    "cpu-manager-policy",
    "eviction-hard",
    "eviction-soft",
    "fail-swap-on",
    "image-gc-high-threshold",
    "image-gc-low-threshold",
    "kube-reserved",
    "max-pods",
    "system-reserved",
];

pub fn all(merged: &Merged) -> impl Iterator<Item = Remark> {
    let remark_on = |key: Key| move |text| Remark { key: key.name().to_owned(), text };
    let flags = [Key::K3sServerConfig, Key::K3sAgentConfig].map(|table| misplaced_flags(merged, table));

    unknown_rows(merged)
        .map(remark_on(Key::HostSkip))
        .chain(misspelt_add_ons(merged).map(remark_on(Key::K3sDisable)))
        .chain(flags.concat())
        .chain(Key::ALL.iter().filter_map(|key| find_unused(merged, *key)))
        .chain(ignored_s3_secret(merged).map(remark_on(Key::K3sServerConfig)))
}

fn ignored_s3_secret(merged: &Merged) -> Option<String> {
    let table = merged.table(Key::K3sServerConfig);
    let flags = || table.keys().map(|name| plain_key(name));
    if !flags().any(|flag| flag == S3_SECRET) {
        return None;
    }
    let other = flags().find(|flag| hides_s3_secret(flag))?;
    Some(format!(
        "k3s.server-config has {} ({}), so k3s ignores {S3_SECRET}. Move all other etcd-s3-* keys into that Secret",
        shortened(other),
        merged.origin(Key::K3sServerConfig)
    ))
}

/// Warnings about names in `host.skip` that resemble no host check (a "row").
fn unknown_rows(merged: &Merged) -> impl Iterator<Item = String> {
    let well_formed =
        merged.list(Key::HostSkip).iter().take(MAX_PROBLEMS).filter(|name| names::host_row(name).is_ok());
    well_formed.filter(|name| row(name).is_none() && suggest_host_check(name).is_none()).map(|name| {
        let (name, place) = (shortened(name), merged.origin(Key::HostSkip));
        let rows: Vec<&str> = ROWS.iter().map(|row| row.name).collect();
        format!(
            "host.skip has \"{name}\" ({place}), and there is no such row. The rows are {}",
            rows.join(", ")
        )
    })
}

/// Warnings about names in `k3s.disable` that nearly match an add-on. Any other name may be a manifest, which k3s
/// disables too.
fn misspelt_add_ons(merged: &Merged) -> impl Iterator<Item = String> {
    merged.list(Key::K3sDisable).iter().take(MAX_PROBLEMS).filter_map(|name| {
        let name = shortened(name);
        let meant = Key::K3sDisable
            .keywords()
            .iter()
            .find(|known| matches!(strsim::damerau_levenshtein(&name, known), 1..=2))?;
        let place = merged.origin(Key::K3sDisable);
        Some(format!(
            "k3s.disable has \"{name}\" ({place}), and k3s has no such add-on. Did you mean \"{meant}\"?"
        ))
    })
}

/// A key that has no effect, because the one that switches its feature on is missing.
fn find_unused(merged: &Merged, key: Key) -> Option<Remark> {
    let (section, _) = key.name().rsplit_once('.')?;
    let switch = match key {
        Key::BackupRegion | Key::BackupCredentialsFile | Key::BackupCaFile | Key::BackupRestore => {
            Key::BackupBucket
        }
        // A section such as `discovery.aws` is switched on by its key `find`. Other sections have no switch.
        _ => Key::named(&format!("{section}.find"))?,
    };
    let setting = merged.get(key)?;
    let is_at_default = key.default().as_ref() == Some(&setting.value);
    if is_at_default || merged.get(switch).is_some() {
        return None;
    }

    let (name, place, switch) = (key.name(), merged.origin(key), switch.name());
    let text = format!("{name} ({place}) has no effect without {switch}. Set both, or neither");
    Some(Remark { key: name.to_owned(), text })
}

fn misplaced_flags(merged: &Merged, table: Key) -> Vec<Remark> {
    let flags = merged.table(table);
    // Misspelt flags are skipped here, because they get a message of their own.
    let misspelt = k3s_keys::find_misspelt_flags(&flags);

    let mut remarks = Vec::new();
    for (name, value) in flags.iter().filter(|(name, _)| misspelt.iter().all(|(other, _)| other != *name)) {
        let flag = plain_key(name);
        let Some(advice) = advise_on_flag(merged, table, flag, value) else { continue };
        let text = format!("{} has {flag} ({}), which is {advice}", table.name(), merged.origin(table));
        remarks.push(Remark { key: format!("{}.{name}", table.name()), text });
        if remarks.len() == MAX_PROBLEMS {
            break;
        }
    }
    remarks
}

/// Whether `kubelet-arg` sets labels or taints. The kubelet applies those only when it creates its Node.
pub(super) fn sets_labels_or_taints(flag: &str, value: &Value) -> bool {
    let mut arguments = k3s_keys::strings(value).map(argument_name);
    flag == "kubelet-arg" && arguments.any(|name| name == "node-labels" || name == "register-with-taints")
}

/// Why k3s ignores this flag, if another setting switches its feature off (see k3s's `pkg/cli/server`).
fn explain_ignored_flag(merged: &Merged, flag: &str) -> Option<&'static str> {
    let flags = merged.table(Key::K3sServerConfig);
    let is_on = |switch: &str| {
        let mut values = flags.iter().filter(|(name, _)| plain_key(name) == switch);
        values.any(|(_, value)| texts(value).concat().eq_ignore_ascii_case("true"))
    };
    let is_disabled = |add_on: &str| merged.list(Key::K3sDisable).iter().any(|name| name == add_on);
    let has_flannel = merged.text(Key::K3sFlannelBackend) != Some("none");

    Some(match flag {
        _ if flag.starts_with("etcd-s3-") && !is_on("etcd-s3") => "etcd-s3 is not true",
        "etcd-snapshot-schedule-cron" if is_on("etcd-disable-snapshots") => "etcd-disable-snapshots is set",
        "kube-proxy-arg" if is_on("disable-kube-proxy") => "disable-kube-proxy is set",
        "helm-controller-arg" | "helm-job-image" if is_on("disable-helm-controller") => {
            "disable-helm-controller is set"
        }
        // ServiceLB runs in the cloud controller.
        "kube-cloud-controller-manager-arg"
            if is_on("disable-cloud-controller") && is_disabled("servicelb") =>
        {
            "disable-cloud-controller is set"
        }
        "servicelb-namespace" if is_disabled("servicelb") => "k3s.disable has servicelb",
        "default-local-storage-path" if is_disabled("local-storage") => "k3s.disable has local-storage",
        "flannel-conf" | "flannel-cni-conf" | "flannel-iface" | "flannel-ipv6-masq" if !has_flannel => {
            "k3s.flannel-backend is none"
        }
        _ => return None,
    })
}

/// What is wrong with a flag. The text continues the sentence "TABLE has FLAG, which is ...".
fn advise_on_flag(merged: &Merged, table: Key, flag: &str, value: &Value) -> Option<String> {
    if KUBELET_FLAGS.contains(&flag) {
        return Some(format!("a flag of the kubelet. Write: kubelet-arg = [\"{flag}=VALUE\"]"));
    }

    let advice = match owner_of_flag(flag) {
        Some(FlagOwner::Servers | FlagOwner::AllServers) if table == Key::K3sAgentConfig => {
            "a flag of servers: an agent does not start with it. Move it to k3s.server-config"
        }
        Some(FlagOwner::Servers) if flag.starts_with("etcd-") && merged.get(Key::DatastoreKind).is_some() => {
            "for k3s's own etcd, and this cluster has an external database. Remove it"
        }
        Some(_) if sets_labels_or_taints(flag, value) => {
            "setting labels or taints that no existing Node would get. Use the labels and taints of a pool: \
             docs/node-pools.md"
        }
        Some(_) => {
            let switch = explain_ignored_flag(merged, flag)?;
            return Some(format!("ignored while {switch}. Change that first, or remove the flag"));
        }
        // A key that does not even look like a flag is not shown, because it may be a pasted secret.
        None if !names::is_flag(flag) => return None,
        // The operator has declared it a flag of a newer k3s.
        None if merged.list(Key::K3sAllowChange).iter().any(|name| name == flag) => return None,
        None => {
            "no flag of k3s, so servers skip it and agents do not start. Remove it. If a newer k3s has it, name it in \
             k3s.allow-change, too"
        }
    };
    Some(advice.to_owned())
}
