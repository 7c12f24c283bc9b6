//! Checks k3s's `config.yaml` and drop-ins in the user-data, so that mistakes show before a machine boots with
//! them.

use std::path::Path;

use anyhow::bail;
use muster_config::files::yaml::read_flags;
use muster_config::{
    K3sFiles, OperatorsFile, deciding_argument, is_cluster_wide_flag, list_conflicting_keys, refused_k3s_keys,
};
use muster_core::config::k3s_flags::decides_cluster;
use muster_core::config::{FoundingMode, Settings};
use muster_core::gossip::WantedRole;
use muster_core::types::brief;

use super::first_boot::MachineFile;
use super::k3s_files::{CONFIG, DROP_INS};

/// The user-data's files, presented to the configuration loader as if they were on a machine's disk.
pub(super) struct GivenFiles<'a>(pub(super) &'a [MachineFile]);

impl GivenFiles<'_> {
    /// Refuses keys with which k3s would not start or no cluster would form. Returns warnings about others.
    pub(super) fn check(&self, settings: &Settings) -> anyhow::Result<Vec<String>> {
        let mut warnings = Vec::new();
        for file in self.0.iter().filter_map(parse_k3s_file) {
            if file.is_drop_in {
                check_drop_in(&file)?;
            } else {
                warnings.extend(check_config(&file, settings)?);
            }
        }
        Ok(warnings)
    }
}

/// Parses k3s's `config.yaml` or a drop-in. `None` for any other file, and for one that does not parse.
pub(super) fn parse_k3s_file(file: &MachineFile) -> Option<OperatorsFile> {
    let is_yaml = file.path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml");
    let is_drop_in = is_yaml && file.path.parent() == Some(Path::new(DROP_INS));
    if !is_drop_in && file.path != Path::new(CONFIG) {
        return None;
    }
    let keys = read_flags(&file.content).ok()?;
    Some(OperatorsFile { path: file.path.clone(), keys, is_drop_in, text: file.content.to_string() })
}

/// Refuses a drop-in with a key that decides which cluster k3s creates or joins.
fn check_drop_in(file: &OperatorsFile) -> anyhow::Result<()> {
    for (key, value) in &file.keys {
        if decides_cluster(key) || deciding_argument(key, value).is_some() {
            bail!("{}: Muster does not start k3s with that in a drop-in. Remove it", describe_key(file, key));
        }
    }
    Ok(())
}

/// Returns warnings about keys that Muster overrides or ignores. Fails if no cluster would be created.
fn check_config(file: &OperatorsFile, settings: &Settings) -> anyhow::Result<Vec<String>> {
    let creates_cluster = settings.founding != FoundingMode::Never && settings.role != WantedRole::Agent;
    let mut warnings = Vec::new();

    for key in list_conflicting_keys(&file.keys, &settings.k3s).into_iter().map(|conflict| conflict.key) {
        let place = describe_key(file, &key);
        if key == "datastore-endpoint" && settings.k3s.datastore.is_none() && creates_cluster {
            bail!(
                "{place}, so no cluster would be created. Use k3s.datastore in --settings: see docs/databases.md"
            );
        }
        warnings.push(format!("Warning: {place}, but the machines use the value in Muster's settings."));
    }

    for (key, reason) in refused_k3s_keys(&file.keys) {
        match key {
            // No warning, because Muster adopts these keys as its own settings.
            "tls-san" | "node-name" | "node-ip" => {}
            // Cluster-wide keys were compared with the settings above.
            _ if is_cluster_wide_flag(key) => {}
            // `server` points k3s at an existing server. Whether that is one of the new machines is unknown until
            // they boot, so this is only a warning.
            "server" | "s" if creates_cluster => warnings.push(format!(
                "Warning: {}. Unless that is one of these machines, no cluster is created. Remove it: Muster \
                 finds the servers by itself.",
                describe_key(file, key)
            )),
            _ => warnings.push(format!("Warning: {}, which is ignored. {reason}.", describe_key(file, key))),
        }
    }
    Ok(warnings)
}

fn describe_key(file: &OperatorsFile, key: &str) -> String {
    format!("{} sets {}", file.path.display(), brief(key))
}

impl K3sFiles for GivenFiles<'_> {
    fn operators_files(&self, _: &Path) -> Vec<OperatorsFile> {
        self.0.iter().filter_map(parse_k3s_file).collect()
    }
}
