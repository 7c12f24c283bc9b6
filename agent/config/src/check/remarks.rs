//! Values that are accepted, and probably do not do what was meant.

use muster_core::config::k3s_flags::{S3_SECRET, Whose, hides_s3_secret, plain_key, whose};
use muster_core::profile::{ROWS, row};

use super::{misspelt_row, names};
use crate::keys::Key;
use crate::merge::Merged;
use crate::problem::{MOST_PROBLEMS, Remark, shortened};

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
    let about = |key: Key| move |text| Remark { key: key.name().to_owned(), text };
    let flags = [Key::K3sServerConfig, Key::K3sAgentConfig].map(|table| misplaced_flags(merged, table));

    unknown_rows(merged)
        .map(about(Key::HostSkip))
        .chain(misspelt_add_ons(merged).map(about(Key::K3sDisable)))
        .chain(flags.concat())
        .chain(ignored_s3_secret(merged).map(about(Key::K3sServerConfig)))
}

fn ignored_s3_secret(merged: &Merged) -> Option<String> {
    let table = merged.table(Key::K3sServerConfig);
    let flags = || table.keys().map(|name| plain_key(name));
    let other =
        flags().find(|flag| hides_s3_secret(flag)).filter(|_| flags().any(|flag| flag == S3_SECRET))?;
    Some(format!(
        "k3s.server-config has {} ({}), so k3s ignores {S3_SECRET}. Move all other etcd-s3-* keys into that Secret",
        shortened(other),
        merged.origin(Key::K3sServerConfig)
    ))
}

/// Names in `host.skip` that resemble no row.
fn unknown_rows(merged: &Merged) -> impl Iterator<Item = String> {
    let names =
        merged.list(Key::HostSkip).iter().take(MOST_PROBLEMS).filter(|name| names::host_row(name).is_ok());
    names.filter(|name| row(name).is_none() && misspelt_row(name).is_none()).map(|name| {
        let (name, place) = (shortened(name), merged.origin(Key::HostSkip));
        let rows: Vec<&str> = ROWS.iter().map(|row| row.name).collect();
        format!(
            "host.skip has \"{name}\" ({place}), and there is no such row. The rows are {}",
            rows.join(", ")
        )
    })
}

/// k3s also disables manifests of other names, so only a near miss is reported.
fn misspelt_add_ons(merged: &Merged) -> impl Iterator<Item = String> {
    merged.list(Key::K3sDisable).iter().take(MOST_PROBLEMS).filter_map(|name| {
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

fn misplaced_flags(merged: &Merged, table: Key) -> Vec<Remark> {
    let remark = |name: &String| {
        let flag = plain_key(name);
        let advice = if KUBELET_FLAGS.contains(&flag) {
            format!("a flag of the kubelet. Write: kubelet-arg = [\"{flag}=VALUE\"]")
        } else if table == Key::K3sAgentConfig
            && matches!(whose(flag), Some(Whose::Servers | Whose::AllServers))
        {
            "a flag of servers: an agent does not start with it. Move it to k3s.server-config".to_owned()
        } else {
            return None;
        };
        let text = format!("{} has {flag} ({}), which is {advice}", table.name(), merged.origin(table));
        Some(Remark { key: format!("{}.{name}", table.name()), text })
    };
    merged.table(table).keys().filter_map(remark).take(MOST_PROBLEMS).collect()
}
