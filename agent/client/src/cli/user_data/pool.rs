//! Checks that the machines' pool exists, because a Node of an unknown pool takes no pods.

use std::collections::BTreeSet;

use anyhow::bail;
use muster_core::config::pools::is_role_pool;
use muster_core::types::brief;

use super::UserDataArgs;
use super::first_boot::MachineFile;
use super::running::RunningCluster;
use super::settings::parse_settings_file;

/// What is known of the cluster that the machines will be in.
#[derive(Clone, Copy)]
pub(super) enum Cluster<'a> {
    /// It does not exist yet, because the token is new.
    New,
    Running(&'a RunningCluster),
    Unknown,
}

/// Refuses a pool that neither the settings nor the cluster have. Returns a note if that cannot be told.
pub(super) fn check(
    args: &UserDataArgs,
    files: &[MachineFile],
    cluster: Cluster<'_>,
) -> anyhow::Result<Option<String>> {
    let documents = Vec::from_iter(files.iter().filter_map(parse_settings_file));
    let Some(pool) = documents.iter().rev().find_map(|settings| settings["pool"].as_str()) else {
        return Ok(None);
    };

    let tables = documents.iter().filter_map(|settings| settings["pools"].as_object());
    let mut entries = Vec::from_iter(tables.flat_map(|table| table.keys()).map(String::as_str));
    if let Cluster::Running(running) = cluster {
        entries.extend(running.settings.values.keys().filter_map(|name| name.strip_prefix("pools.")));
    }
    let names = entries.into_iter().filter_map(|entry| entry.split('.').next());
    let known: BTreeSet<&str> = names.filter(|name| !is_role_pool(name)).collect();
    if known.contains(pool) {
        return Ok(None);
    }

    let pool = brief(pool);
    let (source, alternative) = match cluster {
        Cluster::Unknown if args.settings.is_none() => {
            return Ok(Some(format!(
                "The cluster must have the pool {pool}, or these machines take no pods. To check that, add --kubeconfig."
            )));
        }
        Cluster::Unknown => {
            ("the settings have", ". If only the running cluster has the pool, add --kubeconfig")
        }
        Cluster::New => ("the settings have", ""),
        Cluster::Running(_) => ("the settings and the cluster have", ""),
    };
    let known = if known.is_empty() { "none".to_owned() } else { brief(&Vec::from_iter(known).join(", ")) };
    bail!(
        "{source} no pool {pool}, so these machines would take no pods. The pools are: {known}. Correct the name, or \
         add [pools.{pool}] to --settings{alternative}"
    )
}

#[cfg(test)]
mod tests {
    use muster_config::compare::PublishedSettings;
    use serde_json::json;

    use super::super::tests::Workstation;
    use super::*;

    #[test]
    fn a_pool_must_be_in_the_settings_or_in_the_running_cluster() {
        let workstation = Workstation::new();
        workstation.write("settings.toml", "[pools.web]\n[pools.agents]\nlabels = ['a=b']\n");
        assert!(workstation.refusal("--pool wbe").contains("no pool wbe"));
        assert_eq!(workstation.token(), None);

        workstation.run("--pool web").unwrap();
        workstation.run("--worker --pool web").unwrap();
        let refusal = workstation.refusal("--worker --pool gpu");
        assert!(refusal.contains("The pools are: web.") && refusal.contains("--kubeconfig"), "{refusal}");

        let mut settings = PublishedSettings::default();
        settings.values.insert("pools.gpu.labels".to_owned(), json!([]));
        let running = RunningCluster { name: "muster".into(), release: String::new(), settings };
        let check_pool = |pool: &str, cluster| {
            let content = format!("pool = '{pool}'").into();
            let file = MachineFile { path: "/etc/muster/conf.d/a.toml".into(), is_secret: false, content };
            check(&UserDataArgs::default(), &[file], cluster)
        };
        assert_eq!(check_pool("gpu", Cluster::Running(&running)).unwrap(), None);
        assert!(
            check_pool("gpi", Cluster::Running(&running)).is_err()
                && check_pool("gpu", Cluster::New).is_err()
        );
        assert!(check_pool("gpu", Cluster::Unknown).unwrap().is_some(), "nothing says that it is missing");
    }
}
