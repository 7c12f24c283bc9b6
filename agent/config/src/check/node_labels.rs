//! Finds labels and taints that a kubelet refuses. k3s would exit at every start, with the reason buried in a
//! long log.
//!
//! The rules are those of `kubelet --node-labels` (`IsKubeletLabel`) and `--register-with-taints`.

use std::collections::BTreeMap;

use anyhow::{anyhow, bail, ensure};
use muster_core::types::labels;
use serde_json::Value;

use super::k3s_keys::strings;

const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

/// The refused entries in a table of k3s's keys, each as the key, the label or taint, and the reason.
pub fn refused(table: &BTreeMap<String, Value>) -> Vec<(String, String, String)> {
    let mut found = Vec::new();
    for (name, value) in table {
        let check = match muster_core::config::k3s_flags::plain_key(name) {
            "node-label" => label,
            "node-taint" => taint,
            _ => continue,
        };
        for text in strings(value).flat_map(|text| text.split(',')).filter(|text| !text.is_empty()) {
            found.extend(check(text).err().map(|reason| (name.clone(), text.to_owned(), reason.to_string())));
        }
    }
    found
}

fn label(text: &str) -> anyhow::Result<()> {
    // `key` alone is a label without a value.
    let pair = if text.contains('=') { text.to_owned() } else { format!("{text}=") };
    let (key, _) = labels::parse(&pair).map_err(anyhow::Error::msg)?;
    ensure!(
        !labels::is_reserved(&key),
        "a kubelet may not set this label itself. Put it under pools.servers.labels or pools.agents.labels"
    );
    Ok(())
}

pub(super) fn taint(text: &str) -> anyhow::Result<()> {
    let (pair, effect) = text.split_once(':').unwrap_or((text, ""));
    if !EFFECTS.contains(&effect) {
        let meant = EFFECTS.iter().find(|known| known.eq_ignore_ascii_case(effect)).unwrap_or(&EFFECTS[0]);
        bail!(
            "a taint ends in its effect, NoSchedule, PreferNoSchedule or NoExecute. Write \"{pair}:{meant}\""
        );
    }
    let as_label = if pair.contains('=') { pair.to_owned() } else { format!("{pair}=") };
    labels::parse(&as_label)
        .map(drop)
        .map_err(|reason| anyhow!(format!("{reason:#}").replace("a label", "a taint")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_a_kubelet_refuses_is_refused_before_it_starts() {
        for (text, taken) in [
            ("tier=worker", true),
            ("tier", true),
            ("example.org/tier=a_b", true),
            ("node.kubernetes.io/pool=a", true),
            ("x.node.kubernetes.io/pool=a", true),
            ("topology.kubernetes.io/zone=a", true),
            ("mykubernetes.io/a=b", true),
            ("node-role.kubernetes.io/gha-runner=true", false),
            ("kubernetes.io/role=a", false),
            ("k8s.io/a=b", false),
            ("region=eu central", false),
            ("a b=c", false),
        ] {
            assert_eq!(label(text).is_ok(), taken, "{text}");
        }
        for (text, taken) in [
            ("gpu=yes:NoSchedule", true),
            ("CriticalAddonsOnly=true:NoExecute", true),
            ("node-role.kubernetes.io/control-plane:PreferNoSchedule", true),
            ("gpu=yes:Noschedule", false),
            ("dedicated=db", false),
            ("dedicated", false),
            ("a b=c:NoSchedule", false),
        ] {
            assert_eq!(taint(text).is_ok(), taken, "{text}");
        }
        assert!(taint("gpu=yes:noexecute").unwrap_err().to_string().ends_with("Write \"gpu=yes:NoExecute\""));
    }

    #[test]
    fn every_item_is_looked_at() {
        let table = BTreeMap::from([
            ("node-label+".to_owned(), json!(["a=b", "k8s.io/a=b"])),
            ("node-taint".to_owned(), json!("a=b:NoSchedule,dedicated=db")),
            ("kubelet-arg".to_owned(), json!(["a b"])),
        ]);
        let found: Vec<String> =
            refused(&table).into_iter().map(|(key, text, _)| format!("{key} {text}")).collect();
        assert_eq!(found, ["node-label+ k8s.io/a=b", "node-taint dedicated=db"]);
    }
}
