//! Configuration errors. Each is one line that names the place and the allowed values, and never a secret.

use std::path::PathBuf;

use muster_core::identity::token::TokenError;
use muster_core::types::{Rule, Why, chain};

use super::keys::Key;
use super::merge::{Merged, SetBy};
use super::show::{ShownSetting, escaped};
use super::sources::fingerprint::SourceStamps;
use super::sources::trust::InsecurePermissions;
use super::token::token_file::SurroundingText;

/// A message about one setting.
#[derive(Debug, Clone)]
pub struct Remark {
    /// The full name of a key, or of one flag in a table.
    pub key: String,
    pub text: String,
}

impl Remark {
    /// The remark for an error about one key's value. `None` for other errors, such as those about a file.
    pub(super) fn of_error(error: &ConfigError) -> Option<Self> {
        let (ConfigError::Refused { key, .. } | ConfigError::Unfit { key, .. }) = error else { return None };
        Some(Self { key: key.clone(), text: error.to_string() })
    }
}

/// One error in the configuration. Nothing was changed; a person must correct the source that is named.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file, directory or link that may hold configuration and cannot be read. It is not treated as absent.
    #[error("cannot read the configuration {}", path.display())]
    Unreadable { path: PathBuf, source: std::io::Error },
    /// The text is not TOML: a typo, or a file that was caught half-written.
    #[error("{place}: {message}")]
    Syntax {
        place: SetBy,
        /// The suggested correction. It contains no secret.
        message: String,
    },
    /// A configuration directory that was named but does not exist.
    #[error("{place}: there is no directory {}. Name the one that holds muster.toml", path.display())]
    NoDirectory { place: SetBy, path: PathBuf },
    /// A file that holds settings, but is ignored because of its name.
    #[error("{} is not read, because its name does not end in .toml. Run: mv {} {}", path.display(), path.display(), to.display())]
    Misnamed { path: PathBuf, to: PathBuf },
    /// A dangling link in place of a file with settings.
    #[error("{} is a link to {}, which is not there. Restore that file, or remove the link", path.display(), target.display())]
    DeadLink { path: PathBuf, target: PathBuf },
    /// A user other than root can change the configuration, or read a secret.
    #[error("{what} {insecure} (mode {:04o}). Run: {}", mode & 0o7777, insecure.remedy(path, *wanted))]
    InsecurePermissions {
        /// The file or directory, as the message calls it.
        what: String,
        path: PathBuf,
        mode: u32,
        /// The mode that it should have.
        wanted: u32,
        insecure: InsecurePermissions,
    },
    #[error("{place}: unknown key `{key}`; {hint}")]
    UnknownKey {
        place: SetBy,
        /// Its name with its section, or the variable.
        key: String,
        /// The nearest key, or a list of the valid ones.
        hint: String,
    },
    /// A secret where everybody can read it.
    #[error("{place}: a secret does not belong there: `{key}`; {hint}")]
    InlineSecret { place: SetBy, key: String, hint: &'static str },
    #[error("{place}: `{key}` must be {wanted}. Here it is {found}")]
    Kind { place: SetBy, key: String, wanted: String, found: String },
    /// A value with which k3s does not start on a new machine. It is tolerated on a machine that has run before.
    #[error("{key} = {value} ({place}): {reason}")]
    Unfit { key: String, value: String, place: SetBy, reason: String },
    /// A value that is invalid on every machine.
    #[error("{key} = {value} ({place}): {reason}")]
    Refused {
        key: String,
        /// The value, masked where it could be a secret.
        value: String,
        place: SetBy,
        reason: String,
    },
    /// A token file that the configuration names does not exist.
    #[error("{key} = {} ({place}): there is no such file", path.display())]
    TokenAbsent { key: &'static str, path: PathBuf, place: SetBy },
    #[error("cannot read {what}")]
    TokenUnreadable { what: String, source: std::io::Error },
    #[error("{what} is refused")]
    Token { what: String, source: TokenError },
    /// The cluster has rotated its token, so the configured one is retired, but the file with the new one cannot
    /// be read.
    #[error(
        "{unread}. It holds the token that replaced the configured one. Put a good copy back, or delete the file: {advice}"
    )]
    NextToken { unread: muster_core::types::Unread, advice: &'static str },
    /// A token with surrounding characters that are probably not part of it.
    #[error("{what} {}", around.advice_for_new_machine())]
    TextAroundToken { what: String, around: SurroundingText },
    /// A pod network that is too small for the wanted servers.
    #[error("k3s.cluster-cidr = \"{value}\" ({place}): {fact}. Take a larger network, such as {larger}")]
    PodNetworkTooSmall { value: String, place: SetBy, fact: String, larger: &'static str },
    #[error(
        "there is no cluster token. Copy that of the other machines into a file of mode 0600, and name the file as `token-file`. For a new \
         cluster, `muster token new` makes one: once, for all machines. Looked for `token-file`, the systemd credential `muster.token`, the environment variable MUSTER_TOKEN and {}",
        path.display()
    )]
    NoToken {
        /// The file in which a single machine saves the token that it generates.
        path: PathBuf,
        /// Whether this is a single machine, which may generate its token.
        is_standalone: bool,
    },
    #[error("cannot save the settings that come from k3s's own files")]
    SaveInherited { source: muster_sys::edge::fs::FsError },
    /// The token of a single machine could not be put in place; no token file was left behind.
    #[error("cannot keep a new token as {}", path.display())]
    SaveToken { path: PathBuf, source: std::io::Error },
}

impl ConfigError {
    pub(super) fn refused(merged: &Merged, key: Key, value: String, reason: impl Into<String>) -> Self {
        Self::Refused { key: key.name().into(), value, place: merged.origin(key), reason: reason.into() }
    }

    pub(super) fn unfit(merged: &Merged, key: Key, value: String, reason: impl Into<String>) -> Self {
        Self::Unfit { key: key.name().into(), value, place: merged.origin(key), reason: reason.into() }
    }

    /// Whether this mistake is tolerated only on a machine that has run before. On a new machine it would stop
    /// k3s, or let other users control root.
    pub(super) fn is_tolerated_only_after_first_run(&self) -> bool {
        matches!(self, Self::InsecurePermissions { .. } | Self::NoDirectory { .. } | Self::Unfit { .. })
    }

    /// The problem with a file's owner or mode, and the command that fixes it.
    pub(super) fn describe_insecure_file(&self) -> Option<(String, String)> {
        match self {
            Self::InsecurePermissions { what, path, wanted, insecure, .. } => {
                Some((escaped(&format!("{what} {insecure}")), escaped(&insecure.remedy(path, *wanted))))
            }
            _ => None,
        }
    }

    /// The message for a machine that already runs with this setting. It omits the usual advice to change the
    /// value, which would do harm there.
    pub fn note(&self) -> String {
        match self {
            Self::TextAroundToken { what, around } => {
                escaped(&format!("{what} {}", around.warning_for_running_machine()))
            }
            Self::PodNetworkTooSmall { fact, .. } => {
                escaped(&format!("k3s.cluster-cidr: {fact}. A running cluster keeps its networks"))
            }
            _ => self.line(),
        }
    }

    /// The error and its causes in one line. Line breaks and other control characters quoted from a file are
    /// escaped.
    pub fn line(&self) -> String {
        escaped(&chain(self))
    }
}

/// The most errors of one kind that are collected from one source. A file with more is probably not a
/// configuration at all.
pub(super) const MAX_PROBLEMS: usize = 20;

pub(super) fn shortened(value: &str) -> String {
    const MAX_CHARACTERS: usize = 300;
    let Some((end, _)) = value.char_indices().nth(MAX_CHARACTERS) else { return value.to_owned() };
    format!("{}…", &value[..end])
}

/// The errors of a load: the first problem of each file, or every value that the check refused. It also has
/// the values that could be read.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.lines().join("; "))]
pub struct ConfigErrors {
    /// At least one, in the order of precedence of their sources.
    pub problems: Vec<ConfigError>,
    /// The merged values, for `muster config show`.
    pub shown: Vec<ShownSetting>,
    /// The state of the sources just before they were read. When it changes, they must be read again.
    pub fingerprint: SourceStamps,
}

impl ConfigErrors {
    pub fn lines(&self) -> Vec<String> {
        self.problems.iter().map(ConfigError::line).collect()
    }

    pub fn lacks_only_token(&self) -> bool {
        matches!(self.problems.as_slice(), [ConfigError::NoToken { .. }])
    }

    /// Where a single machine without a token may make its own: set only when nothing else is wrong.
    pub fn path_for_generated_token(&self) -> Option<&PathBuf> {
        match self.problems.as_slice() {
            [ConfigError::NoToken { path, is_standalone: true }] => Some(path),
            _ => None,
        }
    }

    /// The reason that Muster reports while it is parked.
    pub fn why(&self) -> Why {
        let next = "correct what is named; Muster reads it again when a file changes, and nothing is \
                    lost meanwhile";
        Why::new(Rule::ConfigurationRefused, self.to_string(), next)
    }
}
