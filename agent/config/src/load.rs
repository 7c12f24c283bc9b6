//! Loads the settings: reads every source, merges the values, checks them, and finds the cluster token.
//!
//! A "problem" always makes the load fail. A "doubt" does so on a new machine, but is only a warning on a machine
//! that already runs with the value: see [`MachineHistory`].

mod history;
mod loaded;
mod rotation;
mod secrets;
mod token_reader;

use std::io;
use std::path::Path;

use muster_core::config::{GivenName, Settings, revisions};
use muster_core::identity::GroupToken;
use muster_core::identity::token;
use muster_core::types::Secret;

use self::history::MachineHistory;
use self::secrets::read_secrets;
use self::token_reader::TokenReader;
use super::check::{self, Secrets};
use super::effective::{Effective, Sources};
use super::keys::{Key, Value};
use super::merge::Merged;
use super::problem::{ConfigError, ConfigErrors, Remark, shortened};
use super::show::{list_masked_settings, token_row};
use super::sources::fingerprint::SourceStamps;
use super::sources::flags::Flags;
use super::sources::inherited::{self, Inherited};
use super::sources::k3s_files::{DATABASE_FLAG, K3sFiles, OperatorsFile, PermanentFlags};
use super::sources::{Env, Places, SourceValues};
use super::token::token_file;

pub use self::loaded::Loaded;
pub use self::token_reader::TokenSource;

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

#[cfg(test)]
mod tests;
