//! `muster config apply`, `diff FILE` and `export`: the commands that work on a description, which is a TOML file
//! that declares the cluster's settings and files. Applying a description creates a revision.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use muster_client::cli::DONE;
use muster_client::cli::context::Invocation;
use muster_config::description::{Applied, Description, FILES_KEY, MASKED_FILE, Mode};
use muster_config::files::file_kinds::FileKind;
use muster_config::files::secrets::may_hold_secret;
use muster_config::flag_files::NamedFile;
use muster_config::k3s_version;
use muster_config::sources::revision::check_key;
use muster_k3s::Paths;
use muster_sys::edge::fs;
use serde_json::{Value, json};

use super::change::{ChangeArgs, add_nothing_changed, change, preview, require_server};
use super::edit::Draft;
use super::preview::list_machines_to_align;
use super::state::read_overview;
use muster_daemon::revisions::local_files::read_cluster;
use muster_daemon::revisions::named_files::list_named_files;

/// The exit code of a diff that has found drift. 1 and 2 are errors, as with every command.
const DRIFT_EXIT_CODE: u8 = 3;

#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    Apply(Mode),
    /// Finds what pruning would change in the machines' settings and files.
    Compare,
}

pub(super) fn apply(ctx: &Invocation, file: &Path, mode: Mode, args: ChangeArgs) -> anyhow::Result<u8> {
    let description = Description::read(file).map_err(add_nothing_changed)?;
    change(ctx, args, &|draft| edit(ctx, draft, &description, Purpose::Apply(mode)))
}

pub(super) fn diff(ctx: &Invocation, file: &Path) -> anyhow::Result<u8> {
    let description = Description::read(file)?;
    let differs = preview(ctx, &|draft| edit(ctx, draft, &description, Purpose::Compare))?;
    Ok(if differs { DRIFT_EXIT_CODE } else { DONE })
}

/// Applies the description to the draft revision, unless every machine already runs as described.
fn edit(
    ctx: &Invocation,
    draft: &mut Draft<'_>,
    description: &Description,
    purpose: Purpose,
) -> anyhow::Result<()> {
    if let Some(described) = description.k3s_version() {
        let described = k3s_version(described)?;
        let running = ctx.status()?.k3s.version;
        ensure!(
            running.is_empty() || described == running,
            "k3s.version is {described}, and the cluster runs {running}. Correct the description, or first run: muster \
             upgrade k3s {described}"
        );
    }

    let paths = draft.checker.paths;
    let current = &draft.before.revision;
    let overview = read_overview(ctx)?;
    let file_names = description.files.iter().filter_map(|file| file.name.clone()).collect();
    let mut cluster = read_cluster(paths, draft.before, &file_names);
    cluster.missing_elsewhere =
        overview.machines.iter().flat_map(|machine| &machine.lacks).map(PathBuf::from).collect();

    let mode = match purpose {
        Purpose::Apply(mode) => mode,
        Purpose::Compare => Mode::Prune,
    };
    let Applied { revision, warnings } = cluster.apply(current, description, mode)?;
    for warning in warnings {
        eprintln!("Warning: {warning}.");
    }
    let kept = Vec::from_iter(cluster.list_undescribed(&revision, description));
    if mode == Mode::Prune && !kept.is_empty() {
        paragraph!(
            "These stay, because they did not come from {}: {}. To remove one: muster config unset NAME",
            description.name,
            kept.join(", ")
        );
    }

    let needs_record =
        purpose != Purpose::Compare && cluster.is_record_changed(current, &revision, description);
    let changes_this_server =
        !cluster.effective_state(current).differences(&cluster.effective_state(&revision)).is_empty();
    let changes_other_machines = || !list_machines_to_align(paths, current, &revision, &overview).is_empty();
    if needs_record || changes_this_server || changes_other_machines() {
        draft.revision = revision;
    }
    draft.given_files = file_names;
    Ok(())
}

pub(super) fn export(ctx: &Invocation, to: Option<&Path>) -> anyhow::Result<u8> {
    require_server(ctx)?;
    let loaded = ctx.load()?;
    let paths = Paths::of(&loaded.settings);

    let (mut exported, mut secret) = (BTreeSet::new(), BTreeSet::new());
    for file in list_named_files(&paths, &loaded) {
        let names = if may_be_secret(&file) { &mut secret } else { &mut exported };
        names.extend(file.name_in_revision(&paths));
    }
    let cluster = read_cluster(&paths, &loaded, &exported);
    let values = cluster.list_described_values(&loaded.revision);
    let mut files = cluster.effective_state(&loaded.revision).files;
    files.retain(|name, _| !secret.contains(name));

    let mut masked = Vec::new();
    for (name, text) in &mut files {
        // Only the setting that refers to a file tells what is in it. A bare token looks like any other text.
        let has_unknown_use =
            FileKind::of(name).is_some_and(FileKind::needs_setting) && !exported.contains(name);
        if has_unknown_use || may_hold_secret(text) {
            MASKED_FILE.clone_into(text);
            masked.push(name.clone());
        }
    }

    let toml = render(&values, &files)?;
    let mut document = json!({ "settings": values, "files": Vec::from_iter(files.keys()) });
    let Some(to) = to else {
        ctx.print(&document, || toml)?;
        return Ok(DONE);
    };

    ensure!(
        fs::known_there(to).is_absent(),
        "{} exists already. Name a new directory with --to",
        to.display()
    );
    files.insert("cluster.toml".to_owned(), toml);
    for (name, text) in &files {
        let path = to.join(name);
        fs::create_directory(fs::directory_of(&path), 0o700)?;
        fs::create_new(&path)?.write_all(text.as_bytes())?;
    }

    document["to"] = to.display().to_string().into();
    ctx.print(&document, || {
        let mut text = format!("Saved the description in {}.\n", to.display());
        if !masked.is_empty() {
            text +=
                "These files may hold secrets, so they contain only ***, which keeps the cluster's file:\n";
            text.extend(masked.iter().map(|name| format!("  {name}\n")));
        }
        text
    })?;
    Ok(DONE)
}

/// Whether a file may hold a secret, and so is not exported. The description does not need it, because the cluster
/// keeps such a file for as long as a setting refers to it.
fn may_be_secret(file: &NamedFile) -> bool {
    // Muster's own settings, unlike k3s's flags, mostly refer to files with tokens and credentials.
    let is_muster_setting = check_key(&file.setting).is_ok();
    is_muster_setting
        || file.is_per_machine()
        || ["token", "encryption"].iter().any(|word| file.setting.contains(word))
}

fn render(values: &BTreeMap<String, Value>, files: &BTreeMap<String, String>) -> anyhow::Result<String> {
    let mut document = json!({});
    for (name, value) in values {
        *name.split('.').fold(&mut document, |table, part| &mut table[part]) = value.clone();
    }
    if !files.is_empty() {
        document[FILES_KEY] = json!(Vec::from_iter(files.keys()));
    }
    toml::to_string(&document).context("the settings cannot be written as TOML")
}
