//! Reads one token from a file, a credential or the environment.

use std::fmt;
use std::path::{Path, PathBuf};

use muster_core::identity::GroupToken;
use muster_core::identity::token::TokenError;
use muster_sys::edge::fs;
use muster_sys::edge::os::MetadataExt;

use crate::check;
use crate::keys::Key;
use crate::merge::Merged;
use crate::problem::ConfigError;
use crate::show::masked_text;
use crate::sources::fingerprint::SourceStamps;
use crate::sources::trust::InsecurePermissions;
use crate::sources::{CREDENTIAL, Env, Places};
use crate::token::token_file::{self, TokenUnread, detect_surrounding_text};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenSource {
    /// The file that `token-file` names.
    File(PathBuf),
    Credential,
    Environment,
    /// The file in the state directory that a single machine made for itself.
    Generated(PathBuf),
}

impl fmt::Display for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TokenSource::File(path) => write!(f, "file {}", path.display()),
            TokenSource::Credential => write!(f, "systemd credential {CREDENTIAL}"),
            TokenSource::Environment => f.write_str("environment MUSTER_TOKEN"),
            TokenSource::Generated(path) => write!(f, "state file {}", path.display()),
        }
    }
}

/// Reads the tokens, and collects what is wrong with them.
pub(super) struct TokenReader<'a> {
    pub(super) places: &'a Places,
    pub(super) merged: &'a Merged,
    pub(super) fingerprint: &'a mut SourceStamps,
    pub(super) problems: &'a mut Vec<ConfigError>,
    pub(super) doubts: &'a mut Vec<ConfigError>,
}

impl TokenReader<'_> {
    /// Reads the cluster token, or the worker token of an agent, from the first source that is given. A
    /// source that is given but wrong is never skipped.
    pub(super) fn read_cluster_token(&mut self, env: &Env) -> Option<(GroupToken, TokenSource)> {
        let allows_worker_token = self.merged.is_never_server();
        let parse = |text: &str| GroupToken::parse(text, allows_worker_token);
        if let Some(path) = self.merged.text(Key::TokenFile) {
            let token = self.read_from_key(Key::TokenFile, parse)?;
            return Some((token, TokenSource::File(path.into())));
        }
        if let Some(directory) = &env.credentials {
            let what = format!("the systemd credential {CREDENTIAL}");
            match self.read(&directory.join(CREDENTIAL), what, parse) {
                // A unit uses `SetCredential=muster.token:` to mark the credential as optional.
                None | Some(Err(ConfigError::Token { source: TokenError::Empty, .. })) => {}
                Some(token) => return self.ok_or_record(token).map(|token| (token, TokenSource::Credential)),
            }
        }
        if let Some(text) = &env.token {
            let what = "the token in the environment variable MUSTER_TOKEN".to_owned();
            let token = self.parse(text.expose(), what, parse);
            return self.ok_or_record(token).map(|token| (token, TokenSource::Environment));
        }
        let path = self.merged.state_dir().join("token");
        let is_standalone = check::is_standalone_machine(self.merged);
        let absent = ConfigError::NoToken { path: path.clone(), is_standalone };
        let token = self.read(&path, format!("the token in {}", path.display()), parse);
        self.ok_or_record(token.unwrap_or(Err(absent))).map(|token| (token, TokenSource::Generated(path)))
    }

    /// Rejects the secrets of servers on a machine with a worker token: no worker needs them.
    pub(super) fn refuse_server_secrets(&mut self) {
        for key in [Key::PreviousTokenFile, Key::K3sTokenFile] {
            if let Some(path) = self.merged.text(key) {
                let value = format!("\"{}\"", masked_text(key, path));
                let reason = "this machine has a worker token, and needs no secret of the servers. Remove the key and the file here";
                self.problems.push(ConfigError::refused(self.merged, key, value, reason));
            }
        }
    }

    /// The token in the file that a key names. `None` if it names no file, or if the token is wrong, which is
    /// recorded as a problem.
    pub(super) fn read_from_key<T>(
        &mut self,
        key: Key,
        parse: impl FnOnce(&str) -> Result<T, TokenError>,
    ) -> Option<T> {
        // A relative path is skipped here, because the check of the values refuses it.
        let path = self.merged.text(key).map(Path::new).filter(|path| path.has_root())?;
        let place = self.merged.origin(key);
        let absent = ConfigError::TokenAbsent { key: key.name(), path: path.to_owned(), place };
        let token = self.read(path, format!("the token in {} ({})", path.display(), key.name()), parse);
        self.ok_or_record(token.unwrap_or(Err(absent)))
    }

    /// Checks the permissions of a file with a cloud's API secret. Its content is not checked, because the file is
    /// read at each lookup and may appear later.
    pub(super) fn check_cloud_secret(&mut self, key: Key) {
        let Some(path) = self.merged.text(key).map(Path::new).filter(|path| path.has_root()) else { return };
        let real_path = self.places.under_root(path);
        self.fingerprint.watch(&real_path);
        if let Ok((_, Some(insecure))) = token_file::read(&real_path, self.places.trusted()) {
            let what = format!("the token in {} ({})", path.display(), key.name());
            self.doubts.push(access_error(what, path, &real_path, insecure));
        }
    }

    /// The token in a file. `None` if there is no such file.
    fn read<T>(
        &mut self,
        path: &Path,
        what: String,
        parse: impl FnOnce(&str) -> Result<T, TokenError>,
    ) -> Option<Result<T, ConfigError>> {
        let real_path = self.places.under_root(path);
        self.fingerprint.watch(&real_path);
        match token_file::read(&real_path, self.places.trusted()) {
            Ok((text, insecure)) => {
                if let Some(insecure) = insecure {
                    self.doubts.push(access_error(what.clone(), path, &real_path, insecure));
                }
                Some(self.parse(&text, what, parse))
            }
            Err(TokenUnread::Absent) => None,
            Err(TokenUnread::InsecurePermissions(insecure)) => {
                Some(Err(access_error(what, path, &real_path, insecure)))
            }
            Err(TokenUnread::Failed(source)) => Some(Err(ConfigError::TokenUnreadable { what, source })),
        }
    }

    /// Parses a token. Surrounding characters such as quotes cause a warning but are not removed, because an
    /// earlier Muster took them as part of the token, and running clusters depend on that.
    fn parse<T>(
        &mut self,
        text: &str,
        what: String,
        parse: impl FnOnce(&str) -> Result<T, TokenError>,
    ) -> Result<T, ConfigError> {
        match (parse(text.trim()), detect_surrounding_text(text)) {
            (Ok(token), around) => {
                self.doubts.extend(around.map(|around| ConfigError::TextAroundToken { what, around }));
                Ok(token)
            }
            // The wrong kind of token is a more useful error than the characters around it.
            (Err(source @ (TokenError::Worker | TokenError::NotWorker)), _) | (Err(source), None) => {
                Err(ConfigError::Token { what, source })
            }
            (Err(_), Some(around)) => Err(ConfigError::TextAroundToken { what, around }),
        }
    }

    /// Returns the token, or records its problem.
    fn ok_or_record<T>(&mut self, token: Result<T, ConfigError>) -> Option<T> {
        token.map_err(|problem| self.problems.push(problem)).ok()
    }
}

/// The error for a secret file that others can read or change.
fn access_error(what: String, path: &Path, real_path: &Path, insecure: InsecurePermissions) -> ConfigError {
    let metadata = fs::known_metadata(real_path).assume_absent("the mode is only shown");
    let mode = metadata.map_or(0, |metadata| metadata.mode());
    ConfigError::InsecurePermissions { what, path: path.to_owned(), mode, wanted: 0o600, insecure }
}
