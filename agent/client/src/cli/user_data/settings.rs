//! Builds the machines' `muster.toml`, and checks it with the agent's own loader in an empty root. Nothing of
//! the workstation's configuration or environment gets into it.

use std::path::Path;

use anyhow::{Context, anyhow, bail, ensure};
use muster_config::description::{DescribedFile, Description, RECORD_FILE};
use muster_config::{
    Env, ExplicitSetting, Flags, K3sFiles, Loaded, NoK3sFiles, explicit_settings_with, load_with,
};
use muster_core::gossip::WantedRole;
use muster_core::identity::GroupToken;
use muster_sys::edge::fs;
use serde_json::{Value as Json, json};
use zeroize::Zeroizing;

use super::UserDataArgs;
use super::cloud::Cloud;
use super::first_boot::MachineFile;
use super::k3s_config::GivenFiles;
use super::new_machine::{CONFIG_FILE, TOKEN_FILE};
use super::users_file::read_users_file;
use super::workers::{keep_for_workers, refuse_shared_password};

/// The drop-in for this command's options in the temporary root, where they override the user's file.
const OPTIONS_FILE: &str = "/etc/muster/conf.d/options.toml";
const OVERRIDE_FILE: &str = "/etc/muster/override.toml";

pub(super) struct MachineSettings {
    pub(super) loaded: Loaded,
    pub(super) files: Vec<MachineFile>,
    pub(super) warnings: Vec<String>,
}

/// Returns the validated settings, and all files that the machines need for them.
pub(super) fn build_settings(
    args: &UserDataArgs,
    flags: &Flags,
    token: &GroupToken,
) -> anyhow::Result<MachineSettings> {
    ensure!(flags.config_dir.is_none(), "give the machines' settings as one file: --settings FILE");
    let root = TemporaryRoot::new(args, flags)?;

    // The `--settings` file is a "description": the settings, and a list of files to install with them. It is refused
    // if it has masks in place of secrets.
    let description = args.settings.as_deref().map(Description::read_listed).transpose()?;
    if let Some(description) = &description {
        description.refuse_masks()?;
        write_beneath(root.path(), Path::new(CONFIG_FILE), &description.settings)?;
    }
    let listed_files = description.as_ref().map_or(&[][..], |description| &description.files);

    let mut settings = root.add_options()?;
    root.add_token_and_files(token, &settings, listed_files)?;
    let loaded = root.load(&NoK3sFiles)?;
    check_against_options(args, &loaded)?;

    if args.worker {
        refuse_shared_password(&loaded.settings.k3s)?;
        settings = keep_for_workers(settings);
    }
    let mut files = vec![render_config(&settings)?];
    // Read the files again, because workers keep fewer settings, and get only the files that those name.
    files.extend(read_named_files(args, &settings, listed_files)?);

    let (k3s_files, mut warnings) =
        super::k3s_files::collect(args, description.as_ref(), &loaded.settings.k3s)?;
    // Load again with k3s's files, because the machines take some of their settings from those.
    let given_k3s_files = GivenFiles(&k3s_files);
    let loaded_with_k3s_files = root.load(&given_k3s_files)?;
    warnings.extend(given_k3s_files.check(&loaded_with_k3s_files.settings)?);
    add_k3s_files(&mut files, k3s_files)?;

    if let Some(mut description) = description.filter(|_| !args.worker) {
        description.drop_overridden(&loaded.sources);
        let content = Zeroizing::new(description.render_record());
        files.push(MachineFile { path: RECORD_FILE.into(), is_secret: false, content });
    }

    warnings.extend(warn_of_missing_keys(&settings, &files));
    Ok(MachineSettings { loaded, files, warnings })
}

/// Parses a file from which the machines read Muster's settings. `None` for any other, and for one that does not parse.
pub(super) fn parse_settings_file(file: &MachineFile) -> Option<Json> {
    let is_toml = file.path.extension().is_some_and(|extension| extension == "toml");
    let is_drop_in = is_toml && file.path.parent() == Path::new(OPTIONS_FILE).parent();
    let is_read = is_drop_in || [CONFIG_FILE, OVERRIDE_FILE].map(Path::new).contains(&file.path.as_path());
    if is_read { toml::from_str(&file.content).ok() } else { None }
}

/// An empty directory that stands for a machine's `/`, so that the agent's own loader can check the settings.
struct TemporaryRoot<'a> {
    directory: tempfile::TempDir,
    args: &'a UserDataArgs,
    /// The flags as the machines would have them.
    flags: Flags,
}

impl<'a> TemporaryRoot<'a> {
    fn new(args: &'a UserDataArgs, flags: &Flags) -> anyhow::Result<Self> {
        let mut flags = Flags { token_file: Some(TOKEN_FILE.to_owned()), ..flags.clone() };
        if args.worker {
            flags.role.get_or_insert_with(|| "agent".to_owned());
        }
        let directory = tempfile::tempdir().context("cannot make a temporary directory")?;
        Ok(Self { directory, args, flags })
    }

    fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Writes this command's options as a drop-in, and returns all settings that are then set explicitly.
    fn add_options(&self) -> anyhow::Result<Vec<ExplicitSetting>> {
        let read_settings = || explicit_settings_with(&NoK3sFiles, self.path(), &Env::default(), &self.flags);
        // The options depend on the user's settings, so the settings are read before and after the options are added.
        let users_settings = read_settings();
        write_beneath(self.path(), Path::new(OPTIONS_FILE), &render_options(self.args, &users_settings)?)?;
        Ok(read_settings())
    }

    /// Writes the token and the files that the settings name, because the loader checks them.
    fn add_token_and_files(
        &self,
        token: &GroupToken,
        settings: &[ExplicitSetting],
        listed_files: &[DescribedFile],
    ) -> anyhow::Result<()> {
        let token = match token {
            GroupToken::Cluster(token) => token.expose(),
            GroupToken::Worker(token) => token.expose(),
        };
        write_beneath(self.path(), Path::new(TOKEN_FILE), token)?;
        for file in read_named_files(self.args, settings, listed_files)? {
            write_beneath(self.path(), &file.path, &file.content)?;
        }
        Ok(())
    }

    fn load(&self, k3s_files: &dyn K3sFiles) -> anyhow::Result<Loaded> {
        load_with(k3s_files, self.path(), &Env::default(), &self.flags)
            .map_err(|errors| with_typed_paths(self.args, &errors.to_string()))
    }
}

/// Appends k3s's files to `files`. Refuses one whose path is taken.
fn add_k3s_files(files: &mut Vec<MachineFile>, k3s_files: Vec<MachineFile>) -> anyhow::Result<()> {
    for file in k3s_files {
        let is_taken =
            file.path == Path::new(TOKEN_FILE) || files.iter().any(|other| other.path == file.path);
        ensure!(!is_taken, "the user-data has {} already", file.path.display());
        files.push(file);
    }
    Ok(())
}

/// Warns if the backup credentials file seems to have no keys. Only a machine can test whether keys are valid.
fn warn_of_missing_keys(settings: &[ExplicitSetting], files: &[MachineFile]) -> Option<String> {
    let path = settings.iter().find(|setting| setting.key == "backup.credentials-file")?.file()?;
    let content = &files.iter().find(|file| file.path == path)?.content;

    let names_key = |line: &str| {
        line.split_once(['=', ':']).is_some_and(|(name, _)| name.to_ascii_lowercase().contains("key"))
    };
    (!content.lines().any(names_key)).then(|| {
        format!(
            "Warning: the file for {} has no keys, so no backup will reach the bucket. See docs/backups.md.",
            path.display()
        )
    })
}

/// The settings that follow from `--floating-address`, `--api-name` and `--cloud`, as TOML.
fn render_options(args: &UserDataArgs, given: &[ExplicitSetting]) -> anyhow::Result<String> {
    let value_of = |key: &str| given.iter().find(|setting| setting.key == key).map(|setting| &setting.value);
    let mut text = String::new();

    if let Some(address) = args.floating_address {
        text += &format!("api.floating-address = \"{address}\"\n");
    }

    // Use `tls-san` and not `api.addresses`, where a load balancer that has no targets yet would block the
    // cluster's creation.
    if !args.api_name.is_empty() {
        let mut names = value_of("k3s.tls-san").and_then(Json::as_array).cloned().unwrap_or_default();
        names.extend(args.api_name.iter().map(|name| json!(name)));
        text += &format!("k3s.tls-san = {}\n", Json::from(names));
    }

    let knows_peers = value_of("founders").is_some_and(Json::is_array)
        || given.iter().any(|setting| setting.key == "seeds" || setting.key.starts_with("discovery."));
    if let Some(cloud) = args.cloud
        && !knows_peers
    {
        ensure!(
            cloud != Cloud::Hetzner,
            "Hetzner's machines cannot search their network. Name three by their private addresses: --founders 10.0.0.11,10.0.0.12,10.0.0.13"
        );
        let cluster = value_of("cluster").and_then(Json::as_str).unwrap_or("muster");
        text += &format!("[discovery]\n{}\n", cloud.discovery(cluster).unwrap_or_default());
    }
    Ok(text)
}

/// Refuses valid settings that cannot work with these options.
fn check_against_options(args: &UserDataArgs, loaded: &Loaded) -> anyhow::Result<()> {
    let settings = &loaded.settings;
    ensure!(
        !args.worker || settings.role == WantedRole::Agent,
        "a worker never becomes a server: leave out --role"
    );

    if let Some(cloud) = args.cloud
        && cloud != Cloud::Openstack
        && settings.floating_address.is_some()
    {
        bail!(
            "a floating address does not work in the network of {}. Use a load balancer, and name it: --api-name NAME",
            cloud.title()
        );
    }
    Ok(())
}

fn render_config(settings: &[ExplicitSetting]) -> anyhow::Result<MachineFile> {
    let mut document = json!({ "token-file": TOKEN_FILE });
    for setting in settings {
        // A key such as `k3s.version` is a path through nested tables. Indexing creates the missing ones.
        let entry = setting.key.split('.').fold(&mut document, |table, name| &mut table[name]);
        *entry = setting.value.clone();
    }

    // Drop the error, because it could quote a secret.
    let text = toml::to_string(&document).ok().context("the settings cannot be written as TOML")?;
    Ok(MachineFile {
        path: CONFIG_FILE.into(),
        // `masked` is the value with its secrets hidden, so it differs if there are any.
        is_secret: settings.iter().any(|setting| setting.value != setting.masked),
        content: Zeroizing::new(text),
    })
}

/// The files that the settings name. Each is taken from next to the `--settings` file, or else from its own path.
/// The `listed_files` are skipped, because they are installed separately.
fn read_named_files(
    args: &UserDataArgs,
    settings: &[ExplicitSetting],
    listed_files: &[DescribedFile],
) -> anyhow::Result<Vec<MachineFile>> {
    let directory = args.settings.as_deref().map_or(Path::new("."), fs::directory_of);
    let mut files: Vec<MachineFile> = Vec::new();

    for setting in settings.iter().filter(|setting| setting.key != "token-file") {
        let Some(path) = setting.file() else { continue };
        if files.iter().any(|file| file.path == path) || listed_files.iter().any(|file| file.path == path) {
            continue;
        }
        ensure!(path.iter().all(|part| part != ".."), "{} cannot have .. in its path", setting.key);

        let nearby = directory.join(path.file_name().unwrap_or_default());
        let source = if fs::known_there(&nearby).is_absent() { path } else { &nearby };
        let content = read_users_file(source).map_err(|error| {
            anyhow!("{}: {error:#}. Put the file for the machines at {}", setting.key, nearby.display())
        })?;
        let is_secret = setting.secret_file().is_some();
        files.push(MachineFile { path: path.to_owned(), is_secret, content });
    }
    Ok(files)
}

fn write_beneath(root: &Path, path: &Path, content: &str) -> anyhow::Result<()> {
    let path = root.join(path.strip_prefix("/")?);
    fs::create_directory(fs::directory_of(&path), 0o700)?;
    Ok(fs::write_volatile(&path, content.as_bytes(), 0o600)?)
}

/// Replaces the paths in the temporary root by what the user has typed.
fn with_typed_paths(args: &UserDataArgs, errors: &str) -> anyhow::Error {
    let users_file = args.settings.as_deref().unwrap_or(Path::new(CONFIG_FILE));
    let errors = errors.replace(CONFIG_FILE, &users_file.to_string_lossy());

    // Drop the line numbers of `OPTIONS_FILE`, because the user never sees that file.
    let options_place = format!("{OPTIONS_FILE}:");
    let parts =
        errors.split(&options_place).map(|part| part.trim_start_matches(|c: char| c.is_ascii_digit()));
    anyhow!(parts.collect::<Vec<_>>().join("command line"))
}
