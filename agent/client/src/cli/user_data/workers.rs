//! Filters the servers' settings and k3s's flags for a worker: a less trusted agent that never becomes a server.
//! Both `muster user-data` and `muster invite` use this.

use anyhow::ensure;
use muster_config::ExplicitSetting;
use muster_config::files::yaml::{self, YamlError};
use muster_config::sources::revision::is_for_workers;
use muster_core::config::K3sSettings;
use muster_core::config::k3s_flags::{FlagOwner, owner_of_flag, plain_key};
use serde_json::Value as Json;
use zeroize::Zeroizing;

/// Keeps the settings that a worker may have, by the same rule as for revisions.
pub fn keep_for_workers(mut settings: Vec<ExplicitSetting>) -> Vec<ExplicitSetting> {
    let all_keys: Vec<&str> = settings.iter().map(|setting| setting.key).collect();
    let is_kept = |name: &str| is_for_workers(name, all_keys.iter().copied());

    settings.retain(|setting| is_kept(setting.key));
    for table in settings.iter_mut().filter(|setting| setting.key == "k3s.server-config") {
        for value in [&mut table.value, &mut table.masked] {
            if let Json::Object(flags) = value {
                flags.retain(|flag, _| is_kept(&format!("k3s.server-config.{flag}")));
            }
        }
    }
    settings
}

/// Fails if k3s's agents share the servers' password, because a worker could then act as a server.
pub fn refuse_shared_password(k3s: &K3sSettings) -> anyhow::Result<()> {
    ensure!(
        k3s.token.is_none() || k3s.token != k3s.agent_token,
        "k3s has one password for servers and agents in this cluster, so a worker could fetch the cluster's keys and \
         become an administrator. Add only machines that you trust like a server, and leave out --worker"
    );
    Ok(())
}

/// k3s's `config.yaml` or a drop-in without the servers' flags. Comments go too, because they may hold old secrets.
pub(super) fn filter_flags(text: &str) -> Result<Zeroizing<String>, YamlError> {
    let mut kept = Zeroizing::new("# Only the flags that a worker needs.\n".to_owned());
    for (key, value) in yaml::entries(text)? {
        if is_flag_for_workers(plain_key(&key)) {
            // JSON is YAML, too.
            kept.push_str(&format!("{}: {value}\n", Json::from(key)));
        }
    }
    Ok(kept)
}

/// Whether a worker gets this flag. That includes cluster-wide flags, which Muster reads from k3s's file.
/// Unknown flags are left out, because they may be secrets.
fn is_flag_for_workers(flag: &str) -> bool {
    matches!(
        owner_of_flag(flag),
        Some(FlagOwner::ServersAndAgents | FlagOwner::AllServers | FlagOwner::SharedSetting(_))
    ) || matches!(flag, "data-dir" | "d" | "node-name" | "node-ip" | "tls-san")
}
