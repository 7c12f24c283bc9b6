//! What user-data and invitations have in common.

use muster_config::ExplicitSetting;
use muster_config::sources::revision::is_for_workers;
use serde_json::Value as Json;

pub const CONFIG_FILE: &str = "/etc/muster/muster.toml";
pub const TOKEN_FILE: &str = "/etc/muster/token";

pub fn keep_for_workers(mut settings: Vec<ExplicitSetting>) -> Vec<ExplicitSetting> {
    let all: Vec<&str> = settings.iter().map(|setting| setting.key).collect();
    settings.retain(|setting| is_for_workers(setting.key, all.iter().copied()));
    for ExplicitSetting { value, masked, .. } in
        settings.iter_mut().filter(|setting| setting.key == "k3s.server-config")
    {
        if let Json::Object(flags) = value {
            flags.retain(|name, value| masked.get(name) == Some(&*value));
        }
    }
    settings
}

/// Quotes a word for the shell.
pub fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "'\\''"))
}
