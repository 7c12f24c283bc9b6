//! The faults in k3s's settings and services on this machine, and the warning for each.

use std::path::PathBuf;

use crate::config::k3s_changes::Procedure;
use crate::k3s::K3sRole;
use crate::types::{Rule, Unread, Why};

#[derive(Debug)]
#[rustfmt::skip]
pub enum K3sFileFault {
    /// Somebody edited Muster's `config.yaml`.
    Edited { file: PathBuf, copy: PathBuf },
    ListReplaced { file: PathBuf, key: &'static str, lost: Vec<String> },
    SettingOverridden { file: PathBuf, flag: &'static str, theirs: String, ours: String },
    /// `node-name` or `node-ip` is not what the node has.
    NodeKeyIgnored { file: PathBuf, key: &'static str },
    KeyRefused { file: PathBuf, key: String, reason: String },
    /// `values` are the file's and Muster's, if Muster has such a setting.
    GroupKeyIgnored { file: PathBuf, key: String, values: Option<(String, String)>, is_set_up: bool, is_permanent: bool },
    /// A change that needs more than a restart. Muster cannot hold it back if it comes from a drop-in.
    ChangeHeld { procedure: Procedure, running: Vec<String>, wanted: Vec<String>, drop_in: Option<PathBuf> },
    UsersFileUnreadable(Unread),
    StartRecordMissing { file: PathBuf, advice: &'static str },
    EncryptionUnset,
    ServiceOfOtherRole(K3sRole),
    ServiceReplaced { flags: Vec<String>, copy: PathBuf },
}

impl K3sFileFault {
    pub fn why(&self) -> Why {
        const TAKE_OUT: &str = "k3s runs without it; take the key out of that file, or use the one that is named, in muster.toml";
        match self {
            Self::Edited { file, copy } => Why::new(
                Rule::K3sConfigIgnored,
                format!("somebody edited {}, and Muster has undone that", file.display()),
                format!(
                    "move your lines from {} into [k3s.server-config] or [k3s.agent-config] of muster.toml, \
                     then delete that file",
                    copy.display()
                ),
            ),
            Self::ListReplaced { file, key, lost } => Why::new(
                Rule::K3sFileOverrides,
                format!("{} replaces the list {key}, so k3s ignores {}", file.display(), lost.join(", ")),
                format!("write {key}+ there, which adds to the list"),
            ),
            Self::SettingOverridden { file, flag, theirs, ours } => Why::new(
                Rule::K3sFileOverrides,
                format!("{} sets {flag} to {theirs:?}, so k3s ignores k3s.{flag} = {ours:?}", file.display()),
                "remove the one that you do not mean",
            ),
            Self::NodeKeyIgnored { file, key } => {
                let detail =
                    format!("{} sets {key}, and this node has another one: use {key}", file.display());
                Why::new(Rule::K3sConfigIgnored, detail, TAKE_OUT)
            }
            Self::KeyRefused { file, key, reason } => {
                Why::new(Rule::K3sConfigIgnored, format!("{} sets {key}: {reason}", file.display()), TAKE_OUT)
            }
            Self::GroupKeyIgnored { file, key, values, is_set_up, is_permanent } => {
                let effect = match values {
                    Some((theirs, ours)) => {
                        format!(" to {theirs:?}, and k3s gets {ours:?} from Muster's settings")
                    }
                    None => ", which this cluster does not have".to_owned(),
                };
                let detail = format!("{} sets {key}{effect}", file.display());
                Why::new(Rule::K3sConfigIgnored, detail, advice_for_group_key(key, *is_set_up, *is_permanent))
            }
            Self::ChangeHeld { procedure, running, wanted, drop_in } => {
                change_held(procedure, running, wanted, drop_in.as_ref())
            }
            Self::UsersFileUnreadable(unread) => {
                let next = "correct that file. Until then k3s keeps the settings that it has";
                Why::new(Rule::K3sFileUnreadable, unread.to_string(), next)
            }
            Self::StartRecordMissing { file, advice } => Why::new(
                Rule::StateFileUnreadable,
                format!("{} is missing, so the settings that k3s runs with are unknown", file.display()),
                *advice,
            ),
            Self::EncryptionUnset => Why::new(
                Rule::ClusterKeeps,
                "secrets-encryption is not set, and this cluster has keys for Secrets",
                "k3s keeps running with it, because it could not read the Secrets otherwise. Put it back \
                 under [k3s.server-config]: secrets-encryption = true",
            ),
            Self::ServiceOfOtherRole(role) => Why::new(
                Rule::K3sServiceForeign,
                format!(
                    "another tool has installed {}.service, and this machine is not a k3s {role}",
                    role.service()
                ),
                format!(
                    "take it out of service: systemctl disable --now {}. To upgrade k3s: muster upgrade k3s",
                    role.service()
                ),
            ),
            Self::ServiceReplaced { flags, copy } => Why::new(
                Rule::K3sServiceForeign,
                format!(
                    "another tool replaced k3s's service, and Muster put its own back. k3s starts without {}",
                    flags.join(", ")
                ),
                format!("put what you need into muster.toml, then delete {}", copy.display()),
            ),
        }
    }
}

fn advice_for_group_key(key: &str, is_set_up: bool, is_permanent: bool) -> String {
    if !is_set_up {
        "Muster's settings win. Remove the one that you do not mean".into()
    } else if is_permanent {
        "take the key out of that file, and leave Muster's settings as they are: the cluster depends on them"
            .into()
    } else {
        format!(
            "that file counts only until the cluster exists. To change it now: muster config set k3s.{key} \
             VALUE"
        )
    }
}

fn change_held(
    procedure: &Procedure,
    running: &[String],
    wanted: &[String],
    drop_in: Option<&PathBuf>,
) -> Why {
    let Procedure { default, harm, steps, .. } = procedure;
    let shown = |values: &[String]| match values {
        [] if default.is_empty() => "unset".to_owned(),
        [] => format!("{default:?}"),
        values => format!("{:?}", values.join(",")),
    };
    let (name, running, wanted) = (procedure.name(), shown(running), shown(wanted));
    let advice = format!("To change it: set k3s.allow-change = [{name:?}], restart Muster, and {steps}");
    match drop_in {
        Some(file) => Why::new(
            Rule::K3sFileContradicts,
            format!("{} changes {name} from {running} to {wanted}", file.display()),
            format!("undo that before k3s restarts: {harm}. {advice}"),
        ),
        None => Why::new(
            Rule::K3sChangeHeld,
            format!("{name} is {wanted} in the settings, and k3s keeps running with {running}"),
            format!("the setting must stay {running}: {harm}. {advice}"),
        ),
    }
}
