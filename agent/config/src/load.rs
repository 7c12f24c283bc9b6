//! Loads the settings: reads every source, merges the values, checks them, and finds the cluster token.
//!
//! A "problem" always makes the load fail. A "doubt" does so on a new machine, but is only a warning on a machine
//! that already runs with the value: see [`MachineHistory`].

use std::path::{Path, PathBuf};
use std::{fmt, io};

use muster_core::config::{GivenName, Settings, revisions};
use muster_core::identity::GroupToken;
use muster_core::identity::token::{self, K3sUser, TokenError};
use muster_core::types::{Known, Rule, Secret, Why};
use muster_sys::edge::fs;
use muster_sys::edge::os::MetadataExt;

use super::check::{self, Secrets};
use super::effective::{Effective, Overridden, SettingsByName, Sources};
use super::keys::{Key, Value};
use super::merge::{Merged, SetBy};
use super::problem::{ConfigError, ConfigErrors, Remark, shortened};
use super::show::{ShownSetting, list_masked_settings, masked_text, token_row};
use super::sources::fingerprint::SourceStamps;
use super::sources::flags::Flags;
use super::sources::inherited::{self, Inherited};
use super::sources::k3s_files::{DATABASE_FLAG, K3sFiles, OperatorsFile, PermanentFlags};
use super::sources::trust::InsecurePermissions;
use super::sources::{CREDENTIAL, Env, Places, SourceValues};
use super::token::next_token_file;
use super::token::token_file::{self, TokenUnread, detect_surrounding_text};

/// The keys that can change without a restart of Muster, because its loop reads them again in every tick.
const READ_IN_EVERY_TICK: [&str; 6] = [
    "healing.grace-s",
    "healing.patience-s",
    "healing.drain-s",
    "healing.forget-agents-s",
    "labels.",
    "pools.",
];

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

/// A valid configuration.
#[derive(Debug, Clone)]
pub struct Loaded {
    pub settings: Settings,
    /// Every value that is set, with its origin.
    pub values: SettingsByName,
    /// Every key with value and origin, secrets masked.
    pub shown: Vec<ShownSetting>,
    pub token_source: TokenSource,
    /// The metadata of the source files just before they were read, to detect later changes.
    pub fingerprint: SourceStamps,
    /// Probable mistakes, one line each. The agent accepts them.
    pub notes: Vec<String>,
    /// The probable mistakes that concern the value of a key.
    pub doubtful_values: Vec<Remark>,
    /// Lines that a later source overrides. They are not reported as mistakes, because that may be intended.
    pub overridden: Vec<Overridden>,
    /// A warning if the files differ from the values that the cluster keeps for life. The loaded settings have the
    /// cluster's values.
    pub permanent_warning: Option<Why>,
    /// For each file with insecure permissions: the problem, and the command that fixes it. Only a machine that has
    /// run before accepts such files.
    pub insecure_files: Vec<(String, String)>,
    /// The revision of the cluster-wide settings that was merged in.
    pub revision: revisions::Revision,
    /// This machine's local sources, with which another revision can be merged later.
    pub sources: Sources,
}

impl Loaded {
    /// Whether an agent that runs with this configuration can use the next one without a restart.
    pub fn can_switch_to(&self, next: &Self) -> bool {
        self.notes == next.notes && self.list_read_at_start() == next.list_read_at_start()
    }

    /// Takes another version of the operator's `config.yaml`, which Muster obeys without a restart. Returns whether it
    /// differs.
    pub fn set_k3s_file(&mut self, file: Option<OperatorsFile>) -> bool {
        if self.sources.k3s_file == file {
            return false;
        }
        self.sources.k3s_file = file;

        let effective = self.sources.resolve(&self.revision);
        effective.write_flags_into(&mut self.settings.k3s);
        self.values = effective.values;
        true
    }

    /// The settings that need a restart of Muster to change. A key that is explicitly set to its default is
    /// included, because some keys mean something else while they are unset.
    fn list_read_at_start(&self) -> Vec<(&String, &serde_json::Value)> {
        let mut list = Vec::new();
        for (name, setting) in &self.values {
            let needs_restart = !READ_IN_EVERY_TICK.iter().any(|key| name.starts_with(key));
            if setting.origin != SetBy::Default && needs_restart {
                list.push((name, &setting.value));
            }
        }
        list
    }

    /// The warnings that an agent shows for as long as it runs with this configuration.
    pub fn list_warnings(&self) -> Vec<Why> {
        let mut warnings = Vec::from_iter(self.permanent_warning.clone());
        if !self.insecure_files.is_empty() {
            let (what, commands): (Vec<String>, Vec<String>) = self.insecure_files.iter().cloned().unzip();
            let next = format!(
                "run: {}. This machine keeps running; a new one would not start with such files",
                commands.join(" && ")
            );
            warnings.push(Why::new(Rule::ConfigurationUnprotected, what.join("; "), next));
        }
        if !self.notes.is_empty() {
            let next =
                "this machine keeps using it. Before you change it, compare it with the other machines";
            warnings.push(Why::new(Rule::ConfigurationDoubtful, self.notes.join("; "), next));
        }
        warnings
    }
}

/// Reads, merges and checks the whole configuration. `root` is `/`, except in tests: every file is looked for
/// beneath it.
///
/// # Errors
/// With the first problem of each file and of the environment; or, when all could be read, with every value
/// that is refused. Nothing is changed.
pub fn load_with(
    k3s_files: &dyn K3sFiles,
    root: &Path,
    env: &Env,
    flags: &Flags,
) -> Result<Loaded, ConfigErrors> {
    let places = Places::of(root, env, flags);
    let Unchecked { sources, revision, history, mut fingerprint, mut problems, mut doubts, notes } =
        Unchecked::read(k3s_files, root, &places, env, flags);
    let effective = sources.resolve(&revision);
    let merged = &effective.merged;

    // Stop early if a source is unreadable or its directory is missing, because further errors would follow from that.
    let is_missing_directory =
        |doubt: &ConfigError| matches!(doubt, ConfigError::NoDirectory { .. }) && !history.tolerates(doubt);
    if !problems.is_empty() || doubts.iter().any(is_missing_directory) {
        problems.extend(doubts.into_iter().filter(|doubt| !history.tolerates(doubt)));
        return Err(ConfigErrors { problems, shown: list_masked_settings(merged), fingerprint });
    }

    let mut tokens = TokenReader {
        places: &places,
        merged,
        fingerprint: &mut fingerprint,
        problems: &mut problems,
        doubts: &mut doubts,
    };
    let secrets = read_secrets(&mut tokens, env);
    let token = secrets.as_ref().map(|(secrets, source)| (&secrets.token, source.to_string()));
    let mut shown = vec![token_row(token)];
    let with_node_name = check_k3s_node_name(k3s_files, &places, merged, &mut doubts);
    shown.extend(list_masked_settings(&with_node_name));

    let (secrets, token_source) = secrets.unzip();
    let (checked_settings, value_doubts) = check::settings(merged, secrets);

    // A doubt that this machine tolerates becomes a warning, and any other one a problem.
    doubts.extend(value_doubts);
    let (tolerated, refused): (Vec<_>, Vec<_>) =
        doubts.into_iter().partition(|doubt| history.tolerates(doubt));
    problems.extend(refused);

    let (mut settings, token_source) = match (checked_settings, token_source) {
        (Ok(settings), Some(source)) if problems.is_empty() => (settings, source),
        (checked_settings, _) => {
            let mut all_problems = checked_settings.err().unwrap_or_default();
            all_problems.extend(problems);
            return Err(ConfigErrors { problems: all_problems, shown, fingerprint });
        }
    };
    if let Some(problem) = find_removed_database(&sources, &settings, merged) {
        return Err(ConfigErrors { problems: vec![problem], shown, fingerprint });
    }

    let Warnings { notes, doubtful_values, insecure_files } = Warnings::collect(notes, merged, &tolerated);
    effective.write_flags_into(&mut settings.k3s);
    settings.given_name = with_node_name.text(Key::NodeName).map(|name| GivenName {
        name: name.to_ascii_lowercase(),
        origin: with_node_name.origin(Key::NodeName).to_string(),
    });
    let Effective { values, mut overridden, permanent_warning, .. } = effective;
    if let Some(stored) = sources.resolve_stored_pools(&revision) {
        settings.pools = check::pools::read_stored_pools(&stored);
        overridden.extend(sources.list_pool_overrides());
    }
    Ok(Loaded {
        settings,
        values,
        shown,
        token_source,
        fingerprint,
        notes,
        doubtful_values,
        overridden,
        permanent_warning,
        insecure_files,
        revision,
        sources,
    })
}

/// What a valid configuration warns of. The fields are those of [`Loaded`].
struct Warnings {
    notes: Vec<String>,
    doubtful_values: Vec<Remark>,
    insecure_files: Vec<(String, String)>,
}

impl Warnings {
    /// Adds to the sources' `notes` the remarks on the values, and then the doubts that this machine tolerates.
    fn collect(mut notes: Vec<String>, merged: &Merged, tolerated: &[ConfigError]) -> Self {
        let mut doubtful_values: Vec<Remark> = check::remarks::all(merged).collect();
        notes.extend(doubtful_values.iter().map(|remark| remark.text.clone()));

        let mut insecure_files = Vec::new();
        for doubt in tolerated {
            if let Some(file) = doubt.describe_insecure_file() {
                insecure_files.push(file);
            } else {
                notes.push(doubt.note());
                doubtful_values.extend(Remark::of_error(doubt));
            }
        }
        Self { notes, doubtful_values, insecure_files }
    }
}

/// All sources as they were read, before any value is checked.
struct Unchecked {
    sources: Sources,
    revision: revisions::Revision,
    history: MachineHistory,
    fingerprint: SourceStamps,
    problems: Vec<ConfigError>,
    doubts: Vec<ConfigError>,
    notes: Vec<String>,
}

impl Unchecked {
    fn read(k3s_files: &dyn K3sFiles, root: &Path, places: &Places, env: &Env, flags: &Flags) -> Self {
        let mut fingerprint = places.fingerprint();
        let mut values = places.merge(env, flags, &mut fingerprint);
        let history = MachineHistory::of(places, &values.local);
        // The values from k3s's own files, which fill in the keys that are unset.
        let inherited = Inherited::read(k3s_files, places, &values.local, &mut fingerprint);
        let inherited = inherited.unwrap_or_else(|problem| {
            values.problems.push(problem);
            Inherited::default()
        });

        let SourceValues { local, revision, imported, overrides, problems, doubts, notes, .. } = values;
        let permanent =
            if history == MachineHistory::HasRun { read_permanent(k3s_files, places, &local) } else { None };
        let k3s_file = read_k3s_file(k3s_files, root);
        let sources = Sources { local, inherited, imported, overrides, k3s_file, permanent };
        Self { sources, revision, history, fingerprint, problems, doubts, notes }
    }
}

/// Checks the node name in k3s's own `config.yaml`, if there is one. Returns a copy of the values with that name, only
/// for display: the name must not become a setting, because a member keeps the name that it has.
fn check_k3s_node_name(
    k3s_files: &dyn K3sFiles,
    places: &Places,
    merged: &Merged,
    doubts: &mut Vec<ConfigError>,
) -> Merged {
    let mut with_node_name = merged.clone();
    if let Some((name, place)) = inherited::node_name(k3s_files, places, merged) {
        with_node_name.set(Key::NodeName, Value::Text(name.clone()), place);
        if let Err(reason) = super::node_name(&name) {
            let value = format!("\"{}\"", shortened(&name));
            doubts.push(ConfigError::unfit(&with_node_name, Key::NodeName, value, reason.to_string()));
        }
    }
    with_node_name
}

/// The problem that the cluster is in an external database, which the settings no longer name.
fn find_removed_database(sources: &Sources, settings: &Settings, merged: &Merged) -> Option<ConfigError> {
    let has_database = sources.permanent.as_ref().is_some_and(|flags| flags.contains_key(DATABASE_FLAG));
    if !has_database || settings.k3s.datastore.is_some() {
        return None;
    }
    let reason = "this machine's cluster is in an external database, for life. Put the section \
                  [k3s.datastore] back. k3s keeps running";
    Some(ConfigError::refused(merged, Key::DatastoreKind, "\"\"".into(), reason))
}

/// Reads all tokens. Returns `None` if the cluster token is missing or wrong, but still records the problems of the
/// others.
fn read_secrets(tokens: &mut TokenReader<'_>, env: &Env) -> Option<(Secrets, TokenSource)> {
    let mut cluster_token = tokens.read_cluster_token(env);
    let is_worker = matches!(cluster_token, Some((GroupToken::Worker(_), _)));
    if is_worker {
        tokens.refuse_server_secrets();
    }
    let mut previous =
        if is_worker { None } else { tokens.read_from_key(Key::PreviousTokenFile, token::parse) };
    if let Some((token, _)) = &mut cluster_token {
        let also_accepted = follow_rotation(tokens, token);
        previous = previous.or(also_accepted);
    }

    let parse_server_token = |text: &str| token::parse_k3s(text, K3sUser::Server);
    let parse_agent_token = |text: &str| token::parse_k3s(text, K3sUser::Agent);
    let k3s = if is_worker { None } else { tokens.read_from_key(Key::K3sTokenFile, parse_server_token) };
    let k3s_agent = tokens.read_from_key(Key::K3sAgentTokenFile, parse_agent_token);
    tokens.check_cloud_secret(Key::DiscoveryHetznerTokenFile);
    tokens.check_cloud_secret(Key::DiscoveryOpenstackSecretFile);
    tokens.check_cloud_secret(Key::DiscoveryDigitaloceanTokenFile);

    let (token, source) = cluster_token?;
    Some((Secrets { token, previous, k3s, k3s_agent }, source))
}

/// Replaces the `configured` token if the cluster has rotated it since. While a rotation is under way, returns the
/// second token that is accepted.
fn follow_rotation(tokens: &mut TokenReader<'_>, configured: &mut GroupToken) -> Option<Secret> {
    match configured {
        GroupToken::Cluster(token) => {
            let next =
                read_next_token(tokens, &next_token_file::FILE).filter(|next| next.supersedes(token))?;
            let (current, also_accepted) = next.tokens();
            *token = current;
            also_accepted
        }
        GroupToken::Worker(token) => {
            let next =
                read_next_token(tokens, &next_token_file::WORKER_FILE).filter(|next| next.replaces(token))?;
            *token = next.token;
            None
        }
    }
}

fn read_next_token<T>(tokens: &mut TokenReader<'_>, file: &fs::state::StateFile<T>) -> Option<T> {
    let state = tokens.places.under_root(tokens.merged.state_dir());
    file.read(&state).into_result().unwrap_or_else(|unread| {
        // Report the error only if the file is known to exist, so that users who cannot read the state directory
        // can still run commands.
        if let Known::Yes(()) = fs::known_there(&file.path(&state)) {
            tokens.fingerprint.watch(&file.path(&state));
            tokens.problems.push(ConfigError::NextToken { unread, advice: file.advice });
        }
        None
    })
}

/// The k3s flags that this machine's cluster keeps for life, or `None` if it has no cluster yet.
fn read_permanent(k3s_files: &dyn K3sFiles, places: &Places, local: &Merged) -> Option<PermanentFlags> {
    let state = places.under_root(local.state_dir());
    let record = muster_sys::ledger::known(&state).assume_absent("the agent parks for an unreadable ledger");
    k3s_files.permanent_flags(&places.under_root(Path::new("/")), &state, &record?.certificate?.ca_hash)
}

/// Reads the operator's main `config.yaml`. Drop-ins are left out, because k3s applies them itself.
fn read_k3s_file(k3s_files: &dyn K3sFiles, root: &Path) -> Option<OperatorsFile> {
    k3s_files.operators_files(root).into_iter().rfind(|file| !file.is_drop_in)
}

#[cfg(test)]
pub(super) fn load(root: &Path, env: &Env, flags: &Flags) -> Result<Loaded, ConfigErrors> {
    load_with(&super::NoK3sFiles, root, env, flags)
}

/// A machine's history, which decides whether a doubtful value is an error or only a warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MachineHistory {
    /// Muster has run here: its ledger exists. A new version's stricter checks only warn.
    HasRun,
    /// It is new and may only join. Its cluster may already use the doubtful values.
    NewJoiner,
    /// It is new and could create a cluster.
    NewFounder,
}

impl MachineHistory {
    fn of(places: &Places, merged: &Merged) -> Self {
        let ledger = places.under_root(&merged.state_dir().join("ledger.json"));
        // Another user's file could name any state directory, so a ledger with insecure permissions does not count.
        let metadata =
            fs::known_metadata(&ledger).assume_absent("unknown permissions are not held against the ledger");
        let is_insecure = metadata.is_some_and(|metadata| places.trusted().check_secret(&metadata).is_some());
        let may_exist = !fs::known_there(&ledger).is_absent();
        if may_exist && !is_insecure {
            Self::HasRun
        } else if merged.text(Key::Founding) == Some("never") || merged.is_never_server() {
            Self::NewJoiner
        } else {
            Self::NewFounder
        }
    }

    /// Whether such a machine accepts the doubtful value, with a warning.
    fn tolerates(self, doubt: &ConfigError) -> bool {
        match self {
            Self::HasRun => true,
            Self::NewJoiner => !doubt.is_tolerated_only_after_first_run(),
            Self::NewFounder => false,
        }
    }
}

/// Like [`load_with`], for a start of Muster. It also saves the settings taken from k3s's files. A single machine
/// without a token (`servers = 1`, no seeds) first generates one from `random_bytes`, and saves it
/// as `<state-dir>/token` with mode 0600. It never overwrites a token, and leaves no file if it fails.
pub fn load_making_token_with(
    k3s_files: &dyn K3sFiles,
    root: &Path,
    env: &Env,
    flags: &Flags,
    random_bytes: impl FnOnce() -> io::Result<[u8; 32]>,
) -> Result<Loaded, ConfigErrors> {
    let save_inherited = |loaded: Loaded| {
        let state = Places::of(root, env, flags).under_root(&loaded.settings.state_dir);
        match loaded.sources.inherited.save(&state) {
            Ok(()) => Ok(loaded),
            Err(source) => {
                let problems = vec![ConfigError::SaveInherited { source }];
                Err(ConfigErrors { problems, shown: loaded.shown, fingerprint: loaded.fingerprint })
            }
        }
    };
    let errors = match load_with(k3s_files, root, env, flags) {
        Ok(loaded) => return save_inherited(loaded),
        Err(errors) => errors,
    };
    let Some(path) = errors.path_for_generated_token().cloned() else { return Err(errors) };
    let real_path = Places::of(root, env, flags).under_root(&path);
    match random_bytes().and_then(|bytes| token_file::save_new(&real_path, &token::generate(bytes))) {
        Ok(()) => load_with(k3s_files, root, env, flags).and_then(save_inherited),
        Err(source) => {
            Err(ConfigErrors { problems: vec![ConfigError::SaveToken { path, source }], ..errors })
        }
    }
}

/// Like [`load_with`], but a missing or wrong token is not an error, and the settings hold an empty one. For
/// commands that run before a machine has its token, or as a user who may not read it.
pub fn load_without_token_with(
    k3s_files: &dyn K3sFiles,
    root: &Path,
    env: &Env,
    flags: &Flags,
) -> Result<Settings, ConfigErrors> {
    let mut errors = match load_with(k3s_files, root, env, flags) {
        Ok(loaded) => return Ok(loaded.settings),
        Err(errors) => errors,
    };
    let is_about_token = |problem: &ConfigError| {
        matches!(
            problem,
            ConfigError::NoToken { .. }
                | ConfigError::TokenAbsent { .. }
                | ConfigError::TokenUnreadable { .. }
                | ConfigError::TextAroundToken { .. }
                | ConfigError::Token { .. }
                | ConfigError::NextToken { .. }
        )
    };
    errors.problems.retain(|problem| !is_about_token(problem));
    if !errors.problems.is_empty() {
        return Err(errors);
    }
    let effective = load_unchecked(k3s_files, root, env, flags);
    let token = GroupToken::Cluster(Secret::new(String::new()));
    let secrets = Secrets { token, previous: None, k3s: None, k3s_agent: None };
    let (checked_settings, _doubts) = check::settings(&effective.merged, Some(secrets));
    let mut settings = checked_settings.map_err(|problems| ConfigErrors { problems, ..errors })?;
    effective.write_flags_into(&mut settings.k3s);
    Ok(settings)
}

/// The values before any check. A source that cannot be read is left out.
pub(super) fn load_unchecked(k3s_files: &dyn K3sFiles, root: &Path, env: &Env, flags: &Flags) -> Effective {
    let places = Places::of(root, env, flags);
    let mut stamps = SourceStamps::default();
    let SourceValues { local, revision, imported, overrides, .. } = places.merge(env, flags, &mut stamps);
    let inherited = Inherited::read(k3s_files, &places, &local, &mut stamps).unwrap_or_default();
    let k3s_file = read_k3s_file(k3s_files, root);
    Sources { local, inherited, imported, overrides, k3s_file, permanent: None }.resolve(&revision)
}

/// Reads the tokens, and collects what is wrong with them.
struct TokenReader<'a> {
    places: &'a Places,
    merged: &'a Merged,
    fingerprint: &'a mut SourceStamps,
    problems: &'a mut Vec<ConfigError>,
    doubts: &'a mut Vec<ConfigError>,
}

impl TokenReader<'_> {
    /// Reads the cluster token, or the worker token of an agent, from the first source that is given. A
    /// source that is given but wrong is never skipped.
    fn read_cluster_token(&mut self, env: &Env) -> Option<(GroupToken, TokenSource)> {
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
    fn refuse_server_secrets(&mut self) {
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
    fn read_from_key<T>(&mut self, key: Key, parse: impl FnOnce(&str) -> Result<T, TokenError>) -> Option<T> {
        // A relative path is skipped here, because the check of the values refuses it.
        let path = self.merged.text(key).map(Path::new).filter(|path| path.has_root())?;
        let place = self.merged.origin(key);
        let absent = ConfigError::TokenAbsent { key: key.name(), path: path.to_owned(), place };
        let token = self.read(path, format!("the token in {} ({})", path.display(), key.name()), parse);
        self.ok_or_record(token.unwrap_or(Err(absent)))
    }

    /// Checks the permissions of a file with a cloud's API secret. Its content is not checked, because the file is
    /// read at each lookup and may appear later.
    fn check_cloud_secret(&mut self, key: Key) {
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

#[cfg(test)]
mod tests;
