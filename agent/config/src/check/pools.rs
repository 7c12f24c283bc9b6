//! Validates `[pools.NAME]`: the labels, taints and k3s flags that a group of machines shares.
//!
//! The table `pools` is stored flat, with entries such as `gpu.labels`, so that each entry can be changed
//! separately. Machines are in the pool `servers` or `agents` by their role, and may name one more.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use muster_core::config::k3s_flags::{FlagOwner, describes_one_machine, owner_of_flag, plain_key};
use muster_core::config::pools::{AGENTS, POOL_LABEL, Pool, PoolSource, Pools, SERVERS, is_role_pool};
use muster_core::types::labels;
use serde_json::Value;

use super::k3s_keys::{self, strings};
use super::{Checker, node_labels};
use crate::items;
use crate::keys::Key;
use crate::merge::Merged;
use crate::problem::{ConfigError, MAX_PROBLEMS, shortened};
use crate::show::displayable_key;

/// The pools in the cluster's stored settings. The servers have validated those before they stored them.
pub(crate) fn read_stored_pools(merged: &Merged) -> Pools {
    let mut check = Checker { merged, problems: Vec::new(), warnings: Vec::new() };
    Pools { source: PoolSource::Cluster, ..check.pools() }
}

impl Checker<'_> {
    /// The pool that this machine names. It need not be defined yet, because its section may come with a revision.
    pub(super) fn own_pool(&mut self) -> Option<String> {
        let is_balancer = self.merged.text(Key::Role) == Some("balancer");
        self.text(Key::Pool, |name| {
            ensure!(!is_balancer, "a balancer runs no k3s, so it is in no pool. Remove this setting");
            ensure!(!is_role_pool(name), "a machine is in this pool by its role. Remove this setting");
            check_name(name)?;
            Ok(name.to_owned())
        })
    }

    pub(super) fn pools(&mut self) -> Pools {
        let mut pools = BTreeMap::<String, Pool>::new();
        // The two settings for the labels of a role count as labels of that role's pool.
        for (name, key) in [(SERVERS, Key::LabelsServer), (AGENTS, Key::LabelsAgent)] {
            for (label, value) in self.list(key, |text| Ok(labels::parse(text)?)) {
                pools.entry(name.to_owned()).or_default().labels.insert(label, value);
            }
        }

        for (entry, value) in self.merged.table(Key::Pools) {
            let Err(reason) = add_entry(&mut pools, &entry, &value) else { continue };
            if self.problems.len() < MAX_PROBLEMS {
                let parts: Vec<String> = entry.splitn(2, '.').map(displayable_key).collect();
                let key = format!("pools.{}", parts.join("."));
                let place = self.merged.origin(Key::Pools);
                let reason = format!("{reason:#}");
                self.problems.push(ConfigError::Refused { key, value: "***".into(), place, reason });
            }
        }
        Pools { by_name: pools, source: PoolSource::OwnFiles }
    }
}

/// Checks a pool's name. It becomes the value of a label and a part of a key, so it must be valid as both.
fn check_name(name: &str) -> anyhow::Result<()> {
    ensure!(
        super::names::is_flag(name) && name.len() <= 63 && !name.ends_with('-'),
        "a pool's name has up to 63 characters of a-z, 0-9 and hyphen, with a letter first and no hyphen last"
    );
    Ok(())
}

/// Validates an entry such as `gpu.labels`, and adds its labels or taints to the pool. A k3s flag is only validated.
fn add_entry(pools: &mut BTreeMap<String, Pool>, entry: &str, value: &Value) -> anyhow::Result<()> {
    let Some((name, key)) = entry.split_once('.') else {
        bail!("each pool is a section of its own, such as [pools.gpu]");
    };
    check_name(name)?;
    let pool = pools.entry(name.to_owned()).or_default();

    match plain_key(key) {
        "labels" => {
            for text in list_texts(value)? {
                let (label, value) =
                    labels::parse(text).map_err(|reason| quote_with_reason(text, &reason))?;
                ensure!(label != POOL_LABEL, "{POOL_LABEL} is Muster's own label");
                ensure!(
                    is_role_pool(name) || !labels::is_reserved(&label),
                    "Kubernetes reserves {label} for administrators, and every worker can name this pool. Use a \
                     domain of your own, or select the pool by its label {POOL_LABEL}={name}. For single Nodes, \
                     use kubectl label"
                );
                pool.labels.insert(label, value);
            }
        }
        "taints" => {
            for text in list_texts(value)? {
                node_labels::taint(text).map_err(|reason| quote_with_reason(text, &reason))?;
                ensure!(
                    !labels::is_system_taint(text),
                    quote_with_reason(text, &"Kubernetes sets and removes this taint itself")
                );
                pool.taints.push(text.to_owned());
            }
        }
        flag => check_flag(name, flag, value)?,
    }
    Ok(())
}

fn quote_with_reason(text: &str, reason: &impl std::fmt::Display) -> anyhow::Error {
    anyhow::anyhow!("\"{}\": {reason}", shortened(text))
}

/// The items of a list. As in k3s's `node-label`, one item may hold several, separated by commas.
fn list_texts(value: &Value) -> anyhow::Result<Vec<&str>> {
    ensure!(items(value).all(Value::is_string), "it must be a list of texts, such as [\"ONE\", \"TWO\"]");
    let texts = strings(value).flat_map(|text| text.split(','));
    Ok(texts.map(str::trim).filter(|text| !text.is_empty()).collect())
}

fn check_flag(pool: &str, flag: &str, value: &Value) -> anyhow::Result<()> {
    let single_flag = BTreeMap::from([(flag.to_owned(), value.clone())]);
    if let Some((_, reason)) = k3s_keys::list_refused_keys(&single_flag).pop() {
        bail!(reason);
    }
    if let Some((_, text, reason)) = node_labels::refused(&single_flag).pop() {
        return Err(quote_with_reason(&text, &reason));
    }
    if let Some((_, meant)) = k3s_keys::find_misspelt_flags(&single_flag).pop() {
        bail!("k3s has no such flag. Did you mean {meant}?");
    }

    match owner_of_flag(flag) {
        Some(FlagOwner::ServersAndAgents) => {}
        Some(_) => bail!("only servers have this flag. Move it to k3s.server-config"),
        None => bail!(
            "a pool has labels, taints and the flags of k3s's agent. For a flag of the kubelet, write \
             kubelet-arg = [\"{flag}=VALUE\"]"
        ),
    }
    ensure!(
        !super::remarks::sets_labels_or_taints(flag, value),
        "no existing Node would get these labels or taints. Write the pool's labels and taints instead"
    );
    ensure!(flag != "node-label", "write labels instead, which needs no restart of k3s");
    ensure!(
        !describes_one_machine(flag),
        "it belongs to one machine. Set it there, in /etc/muster/muster.toml"
    );
    ensure!(pool != SERVERS, "the flags of all servers belong in k3s.server-config");
    ensure!(pool != AGENTS, "the flags of all agents belong in k3s.agent-config");
    Ok(())
}

#[cfg(test)]
mod tests {
    use muster_core::config::pools::STARTUP_TAINT;
    use muster_core::config::revisions::Revision;
    use muster_sys::edge::fs;
    use serde_json::json;

    use crate::sources::revision::{masked, values_of};
    use crate::{ConfigErrors, Env, Loaded, load};

    const POOLS: &str = r#"
        labels.on-agents = ["tier=work", "node-role.kubernetes.io/worker=true"]
        k3s.agent-config = { "kubelet-arg+" = ["max-pods=200", "v=2"], snapshotter = "native" }
        [pools.servers]
        taints = ["node-role.kubernetes.io/control-plane:NoSchedule"]
        [pools.gpu]
        labels = ["tier=gpu", "env=prod"]
        taints = ["gpu=true:NoSchedule"]
        kubelet-arg = "max-pods=50"
        snapshotter = "stargz"
        [pools.empty]
    "#;

    fn load_text(text: &str, revision: Revision) -> Result<Loaded, ConfigErrors> {
        let root = tempfile::tempdir().unwrap();
        fs::create_directory(&root.path().join("etc/muster"), 0o755).unwrap();
        fs::write_atomic(&root.path().join("etc/muster/muster.toml"), text.as_bytes(), 0o644).unwrap();
        let env = Env::of(&[("MUSTER_TOKEN", "correct-horse-battery-staple")]).with_revision(revision);
        load(root.path(), &env, &crate::Flags::default())
    }

    #[test]
    fn a_machine_gets_the_flags_of_its_pool_from_a_file_or_a_revision() {
        let values = values_of(std::path::Path::new("f"), POOLS).unwrap();
        assert_eq!(masked("pools.gpu.labels", &values["pools.gpu.labels"]), json!(["tier=gpu", "env=prod"]));

        let from_file = load_text(&format!("pool = 'gpu'\n{POOLS}"), Revision::default());
        let from_revision = load_text("pool = 'gpu'", Revision { number: 1, values, ..Revision::default() });
        for loaded in [from_file, from_revision] {
            let settings = loaded.unwrap().settings;
            let flags = json!({
                "kubelet-arg": ["v=2", "max-pods=50"],
                "snapshotter": "stargz",
                "node-label": ["node.muster.internal/pool=gpu"],
                "node-taint": [STARTUP_TAINT],
            });
            assert_eq!(json!(settings.k3s.agent_config), flags);
            assert_eq!(settings.k3s.server_config["kubelet-arg"], json!(["max-pods=50"]));
            assert_eq!(settings.pools.list_names(), ["empty", "gpu"]);

            let labels = json!({ "env": "prod", "node-role.kubernetes.io/worker": "true", "tier": "gpu" });
            assert_eq!(json!(settings.pools.for_node(false, Some("gpu")).labels), labels);
        }
    }

    #[test]
    fn a_machine_without_a_pool_gets_only_the_startup_taint_of_a_tainted_role() {
        let k3s = load_text(POOLS, Revision::default()).unwrap().settings.k3s;

        assert_eq!(json!(k3s.server_config), json!({ "node-taint": [STARTUP_TAINT] }));
        assert_eq!(Vec::from_iter(k3s.agent_config.keys()), ["kubelet-arg+", "snapshotter"]);
    }

    #[test]
    fn what_would_have_no_effect_or_give_a_worker_too_much_is_refused_with_advice() {
        for (line, advice) in [
            (
                "pools.gpu.labels = ['node-restriction.kubernetes.io/pci=yes']",
                "every worker can name this pool",
            ),
            ("pools.gpu.labels = ['node-role.kubernetes.io/gpu=true']", "every worker can name this pool"),
            ("pools.gpu.labels = ['muster.internal/order=server']", "Muster's own"),
            ("pools.agents.labels = ['node.muster.internal/pool=gpu']", "Muster's own"),
            ("pools.gpu.labels = { a = 'b' }", "a list of texts"),
            ("pools.gpu.taints = ['gpu=true']", "Write \"gpu=true:NoSchedule\""),
            ("pools.gpu.taints = ['node.kubernetes.io/out-of-service:NoExecute']", "Kubernetes sets"),
            ("pools.gpu.node-label = ['a=b']", "write labels instead"),
            ("pools.gpu.kubelet-arg = ['node-labels=a=b']", "no existing Node"),
            ("pools.gpu.max-pods = 5", "kubelet-arg = [\"max-pods=VALUE\"]"),
            ("pools.gpu.kubelet-args = ['v=2']", "Did you mean kubelet-arg?"),
            ("pools.gpu.etcd-arg = ['a=b']", "Move it to k3s.server-config"),
            ("pools.gpu.node-name = 'a'", "use node-name"),
            ("pools.gpu.node-external-ip = '192.0.2.1'", "one machine"),
            ("pools.servers.kubelet-arg = ['v=2']", "belong in k3s.server-config"),
            ("pools.labels = ['a=b']", "a section of its own"),
            ("pools.GPU.labels = ['a=b']", "a pool's name"),
            ("pool = 'gpu'\nrole = 'balancer'", "runs no k3s"),
            ("pool = 'servers'", "by its role"),
        ] {
            let errors = load_text(line, Revision::default()).map(drop).expect_err(line).to_string();
            assert!(errors.contains(advice), "{line}: {errors}");
        }
    }
}
