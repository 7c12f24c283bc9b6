//! What keeps k3s from working now, and what would break its next start.

use std::path::PathBuf;

use super::facts::ForeignConfigFile;
use crate::types::{CaHash, Rule, Unread, Why, plain};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum K3sFault {
    /// A line of k3s's journal, and the rule that recognised it.
    Logged(Rule, String),
    /// The verdict of the gate on the last start.
    Gated(Why),
    /// A file that k3s cannot parse.
    Unreadable(Unread),
    /// An operator's file that sets keys which only Muster may set.
    Foreign(ForeignConfigFile),
    /// The kubelet waits for a network plug-in, and k3s brings none.
    NoNetworkPlugin,
}

impl K3sFault {
    pub fn rule(&self) -> Rule {
        match self {
            // Both mean that the cluster knows another machine of this name.
            Self::Logged(Rule::K3sDuplicateName | Rule::K3sNodePassword, _) => Rule::NameHeld,
            Self::Logged(rule, _) => *rule,
            Self::Gated(verdict) => Rule::named(&verdict.rule).unwrap_or(Rule::GateRefused),
            Self::Unreadable(_) => Rule::K3sFileUnreadable,
            Self::Foreign(_) => Rule::ForeignK3sConfig,
            Self::NoNetworkPlugin => Rule::NetworkPluginMissing,
        }
    }

    /// Whether k3s or one of its parts ended because of a flag.
    pub fn is_refused_flag(&self) -> bool {
        matches!(self, Self::Logged(Rule::K3sComponentArgument | Rule::K3sAgentFlag, _))
    }

    pub fn why(&self) -> Why {
        let (detail, next) = match self {
            Self::Logged(rule, line) => {
                // The texts are those of the rule that matched, but `Self::rule` may report it under another name.
                return Why { rule: self.rule().into(), ..explain_log_line(*rule, line) };
            }
            Self::Gated(verdict) => return verdict.clone(),
            Self::Unreadable(file) => (
                file.to_string(),
                "correct or remove that file. Do not restart k3s or reboot before: k3s would not start",
            ),
            Self::Foreign(file) => (
                format!("{} sets {}", file.path.display(), file.keys.join(", ")),
                "remove these keys: Muster sets them",
            ),
            Self::NoNetworkPlugin => (
                "k3s runs, and its CNI plugin is missing: k3s.flannel-backend is \"none\"".to_owned(),
                "kubectl works on every server. If a manifest installs the plugin, watch its pods: kubectl get \
                 pods -A. Otherwise install one now, such as Cilium or Calico",
            ),
        };
        Why::new(self.rule(), detail, next)
    }
}

/// Explains a line of k3s's journal with the texts of its rule.
pub fn explain_log_line(rule: Rule, line: &str) -> Why {
    let texts = rule.texts();
    let explanation = plain(texts.first().copied().unwrap_or_default());
    let advice = plain(texts.get(1).copied().unwrap_or_default());
    Why::new(rule, format!("{explanation} (k3s says: {line})"), advice)
}

/// A change to k3s's files that the running k3s has not read, and that its next start would fail on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartHazard {
    /// A drop-in changes a key whose value cannot change in an existing cluster.
    FileContradicts { path: PathBuf, key: String },
    /// The CA in the data directory is not signed by the cluster's.
    CaReplaced { found: CaHash, old: CaHash, data_dir: PathBuf },
    /// Somebody ran `k3s token rotate`.
    TokenRotated { data_dir: PathBuf },
}

impl StartHazard {
    pub fn rule(&self) -> Rule {
        match self {
            Self::FileContradicts { .. } => Rule::K3sFileContradicts,
            Self::CaReplaced { .. } => Rule::K3sCaReplaced,
            Self::TokenRotated { .. } => Rule::K3sTokenRotated,
        }
    }

    pub fn why(&self) -> Why {
        match self {
            Self::FileContradicts { path, key } => Why::new(
                self.rule(),
                format!(
                    "{} sets {key}, and this cluster has another value, which cannot be changed",
                    path.display()
                ),
                "take the key out of that file now: k3s would read it at its next start, and the cluster would break",
            ),
            Self::CaReplaced { found, old, data_dir } => Why::new(
                self.rule(),
                format!(
                    "k3s has the CA {} here, and the cluster's old CA {} has not signed it",
                    found.short(),
                    old.short()
                ),
                format!(
                    "do not restart k3s on any server: it would not start, and no machine could join. On a server \
                     that was not restarted since, put the old CA back: mkdir -p /root/old-ca && cp -r \
                     {}/server/tls /root/old-ca && k3s certificate rotate-ca --force --path=/root/old-ca; then \
                     restart k3s on one server after the other. k3s's rotate-default-ca-certs.sh makes a new CA \
                     that Muster takes over by itself",
                    data_dir.display()
                ),
            ),
            // Advise no command that contains the tokens: every local user can read arguments.
            Self::TokenRotated { data_dir } => Why::new(
                self.rule(),
                "the token of k3s's servers was changed on this machine, by k3s token rotate, and Muster's is the \
                 old one",
                format!(
                    "do not restart k3s or a server before this is settled: it would not start. Write the new \
                     token, which {}/server/token has here, into a file on every server, name that file as \
                     k3s.token-file, and run systemctl restart muster there",
                    data_dir.display()
                ),
            ),
        }
    }
}
