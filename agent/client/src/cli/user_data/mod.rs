//! `muster user-data`: validates the settings, and writes one cloud-init file with which any number of machines
//! create a cluster or join it. "Program" means the Muster binary.

mod cloud;
pub mod cloud_config;
#[cfg(test)]
mod examples;
mod first_boot;
mod floating_address;
mod founding;
mod k3s_config;
mod k3s_files;
pub mod new_machine;
pub mod one_machine;
mod pool;
mod program;
mod release;
mod running;
mod settings;
mod ssh_keys;
mod storage;
#[cfg(test)]
mod tests;
mod users_file;
pub mod workers;

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use muster_config::Flags;
use muster_config::token::token_file;
use muster_core::config::{FoundingMode, Settings};
use muster_core::gossip::WantedRole;
use muster_core::identity::{ClusterKeys, GroupToken};
use muster_core::types::{Secret, Sha256, server_url};
use muster_sys::edge::fs;
use zeroize::Zeroizing;

use self::cloud::Cloud;
use self::first_boot::{FirstBoot, TokenDelivery};
use self::program::Download;
use self::running::RunningCluster;
use self::settings::{MachineSettings, build_settings};
use super::workstation::{generate_token, is_stream, read_token_file};
use super::{DONE, Invocation, output};

const COMMENT: &str = "Made by muster user-data. Keep it secret.";

#[derive(Debug, Clone, Default, clap::Args)]
pub struct UserDataArgs {
    /// The URL from which the machines download Muster, as a binary or an archive. By default they use the
    /// Muster in their image, or else this binary's release.
    #[arg(long, value_name = "URL")]
    from: Option<String>,
    /// The SHA-256 of that file. The default is the checksum of this binary.
    #[arg(long, value_name = "SUM", requires = "from", value_parser = parse_sha256)]
    sha256: Option<Sha256>,
    /// A free IP address in the machines' subnet, to use as the virtual IP of the API.
    #[arg(long, value_name = "ADDRESS")]
    floating_address: Option<IpAddr>,
    /// The name or address of your load balancer for the API.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    api_name: Vec<String>,
    /// Additional settings, in the format of muster.toml. Files that they refer to are included.
    #[arg(long, value_name = "FILE")]
    settings: Option<PathBuf>,
    /// An SSH public key for the image's default user. Commands with --ssh need it.
    #[arg(long, value_name = "FILE")]
    ssh_key: Vec<PathBuf>,
    /// Include a text file, such as registries.yaml. Without PATH, it goes to the path in the k3s flag that
    /// refers to it, or else to /etc/rancher/k3s. A manifest goes to k3s's manifests directory.
    #[arg(long, value_name = "[PATH=]FILE")]
    file: Vec<String>,
    /// Generate user-data for workers. They get only the worker token, and never become servers.
    #[arg(long)]
    worker: bool,
    /// Allow one machine's name or address in the settings and files, because only that machine gets this user-data.
    #[arg(long)]
    one_machine: bool,
    /// Make a machine leave the cluster when it is powered off. A server first waits for its replacement.
    /// Always on with --cloud aws, gcp or azure.
    #[arg(long)]
    leave_on_poweroff: bool,
    /// Keep k3s's storage class local-path on machines that leave at power-off, although its volumes are lost with them.
    #[arg(long)]
    local_path: bool,
    /// Discover peers through this cloud's API, and stay within its size limit for user-data.
    #[arg(long, value_enum, ignore_case = true)]
    cloud: Option<Cloud>,
    /// Omit the token. The machines read it from this secret in AWS, Google Cloud or Azure.
    #[arg(long, value_name = "NAME", requires = "cloud")]
    secret: Option<String>,
    /// Write the user-data to this file, instead of printing it. Only earlier user-data is replaced.
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
}

impl UserDataArgs {
    /// Requires `--sha256` with `--from`. The workstation client needs this, because the default is its own
    /// checksum, and the machines run another binary.
    pub(super) fn require_checksum(&self) -> anyhow::Result<()> {
        ensure!(
            self.from.is_none() || self.sha256.is_some(),
            "--from needs --sha256 on this computer. Take the checksum of the Linux binary from its release"
        );
        Ok(())
    }
}

fn parse_sha256(text: &str) -> Result<Sha256, &'static str> {
    Sha256::parse(text).ok_or("a SHA-256 has 64 hexadecimal digits")
}

struct UserData {
    text: Zeroizing<String>,
    /// What the user should know and do next.
    notes: Vec<String>,
}

pub fn print_user_data(ctx: &Invocation, args: &UserDataArgs) -> anyhow::Result<u8> {
    if let Some(to) = &args.to {
        let exists = fs::known_there(to).into_result()?.is_some();
        ensure!(
            !exists || may_replace(to, &ctx.flags),
            "{} exists already. Name another file with --to",
            to.display()
        );
    }

    let running = ctx.remote.as_ref().map(RunningCluster::read).transpose()?;
    let UserData { text, notes } =
        make_user_data(args, &ctx.flags, release::own_release_url(), running.as_ref())?;

    write_out(&text, args.to.as_deref()).context("cannot write the user-data")?;
    notes.iter().for_each(|note| eprintln!("{note}"));
    Ok(DONE)
}

/// Whether the file is earlier user-data. It stays if the token's file is lost, as it may have the only copy.
fn may_replace(file: &Path, flags: &Flags) -> bool {
    let has_token = |path: &Path| {
        is_stream(path) || fs::known_there(path).assume_absent("the user-data then stays").is_some()
    };
    let head = format!("#cloud-config\n# {COMMENT}\n");
    flags.token_file.as_deref().map(Path::new).is_some_and(has_token)
        && fs::known_text(file).map(Zeroizing::new).yes().is_some_and(|text| text.starts_with(&head))
}

fn write_out(text: &str, to: Option<&Path>) -> anyhow::Result<()> {
    if let Some(to) = to {
        return Ok(fs::write_atomic(&std::path::absolute(to)?, text.as_bytes(), 0o600)?);
    }

    output::hide_from_other_users();
    print!("{text}");
    if let Some(cause) = output::flush_and_find_error() {
        bail!(cause);
    }
    Ok(())
}

/// Builds and checks the user-data. A new token is saved last, so that a refused command leaves nothing behind.
fn make_user_data(
    args: &UserDataArgs,
    flags: &Flags,
    release_url: Option<&str>,
    running: Option<&RunningCluster>,
) -> anyhow::Result<UserData> {
    let token_path = flags.token_file.as_deref().context(
        "name the file for the cluster token: --token-file token. Muster creates it if it is missing",
    )?;
    let saved_token = read_token_file(Path::new(token_path))?;
    let is_token_new = saved_token.is_none();
    let token = choose_token(args, token_path, saved_token)?;

    let MachineSettings { loaded, mut files, warnings } = build_settings(args, flags, &token)?;
    let settings = &loaded.settings;
    let may_create_cluster = settings.founding == FoundingMode::Auto && settings.role != WantedRole::Agent;
    ensure!(
        may_create_cluster || !is_token_new,
        "there is no file {token_path}. These machines only join a cluster, so they need its token"
    );

    let own_value = one_machine::check(args, settings, &files)?;
    let cluster = match running {
        Some(running) => pool::Cluster::Running(running),
        None if is_token_new => pool::Cluster::New,
        None => pool::Cluster::Unknown,
    };

    let mut notes: Vec<String> = loaded.notes.iter().map(|note| format!("Warning: {note}")).collect();
    notes.extend(pool::check(args, &files, cluster)?);
    notes.extend(floating_address::check(settings)?);
    notes.extend(settings.explain_api_only_address());
    notes.extend(warnings);
    notes.extend(storage::leave_out_local_path(args, &settings.k3s, &mut files));
    notes.extend(args.from.as_deref().and_then(program::warn_of_localhost));
    if args.ssh_key.is_empty() {
        notes.push(ssh_keys::NO_KEY_NOTE.to_owned());
    }
    let (program, arm64_program) = choose_programs(args, release_url, &mut notes)?;
    notes.extend(describe_setup(args, settings, token_path)?);
    notes.extend(founding::warn_of_blocked_restore(settings));
    notes.extend(
        own_value.as_ref().map(|own| format!("Boot only one machine with this file, because {own}.")),
    );
    let expiry = founding::describe_expiry(settings).filter(|_| may_create_cluster);
    if let Some(running) = running {
        notes.extend(running.preview(&loaded)?);
        notes.extend(expiry);
    } else if let Some(expiry) = expiry {
        founding::refuse_lone_founders(settings)?;
        notes.push(expiry);
    } else if may_create_cluster {
        founding::refuse_lone_founders(settings)?;
        let describe =
            if own_value.is_some() { founding::describe_founders } else { founding::describe_boot };
        notes.push(describe(settings));
        notes.push(describe_next_command(args, settings, token_path));
    }

    let first_boot = FirstBoot {
        comment: COMMENT.to_owned(),
        cloud: args.cloud,
        leaves_on_poweroff: args.leave_on_poweroff,
        token: choose_delivery(args, &token, &settings.cluster),
        files,
        prefers_image: args.from.is_none() && program.is_some(),
        program,
        arm64_program,
    };
    let mut text = first_boot.render();
    let keys = ssh_keys::read_keys(&args.ssh_key, &mut notes)?;
    cloud_config::append_ssh_keys(&mut text, &keys);
    check_size(text.len(), args.cloud)?;

    // Save a new token last, so that a refusal above leaves no file behind.
    if is_token_new && let Some(new_token) = token.cluster() {
        save_token(Path::new(token_path), new_token)?;
        let note =
            format!("Saved a new cluster token in {token_path}. Keep it: you need it to decrypt backups.");
        notes.insert(0, note);
    }
    Ok(UserData { text, notes })
}

/// The token that was saved in `token_path`, or else a new cluster token, which is not saved yet.
fn choose_token(
    args: &UserDataArgs,
    token_path: &str,
    saved_token: Option<GroupToken>,
) -> anyhow::Result<GroupToken> {
    match saved_token {
        Some(GroupToken::Worker(_)) if !args.worker => {
            bail!("{token_path} has a worker token. Add --worker, or name the cluster token")
        }
        Some(token) => Ok(token),
        None => Ok(GroupToken::Cluster(generate_token()?)),
    }
}

/// The program that machines download, and the one for arm64 if that is another file.
fn choose_programs(
    args: &UserDataArgs,
    release_url: Option<&str>,
    notes: &mut Vec<String>,
) -> anyhow::Result<(Option<Download>, Option<Download>)> {
    if let Some(url) = &args.from {
        return Ok((Some(Download::new(url, args.sha256.as_ref(), args.cloud)?), None));
    }

    if let Some(url) = release_url {
        match release::find_programs(url) {
            Ok(programs) => {
                notes.push(format!("Unless the image contains Muster, the machines download it from {url}."));
                return Ok((Some(programs.amd64), Some(programs.arm64)));
            }
            // Only warn, because the image may have Muster, and this computer may have no internet access.
            Err(error) => notes.push(format!("Warning: {error:#}. The machines will not download Muster.")),
        }
    }
    notes.push("The image must contain Muster. For a plain image, add --from URL.".to_owned());
    Ok((None, None))
}

/// How the machines get their token: from the cloud's secret store, or inline. Workers get only the worker token.
fn choose_delivery(args: &UserDataArgs, token: &GroupToken, cluster: &str) -> TokenDelivery {
    if let Some(secret) = &args.secret {
        return TokenDelivery::Stored(secret.clone());
    }

    let worker_token = match token {
        GroupToken::Cluster(token) if !args.worker => return TokenDelivery::Inline(token.clone()),
        GroupToken::Cluster(token) => ClusterKeys::derive(cluster, token).worker_token,
        GroupToken::Worker(token) => token.clone(),
    };
    TokenDelivery::Inline(Secret::new(worker_token.expose().to_owned()))
}

fn check_size(bytes: usize, cloud: Option<Cloud>) -> anyhow::Result<()> {
    let Some(cloud) = cloud else { return Ok(()) };
    ensure!(
        bytes <= cloud.max_user_data_bytes(),
        "the user-data has {bytes} bytes, and {} accepts {}. Leave out large settings and files, and add them later with muster config",
        cloud.title(),
        cloud.max_user_data_bytes()
    );
    Ok(())
}

fn save_token(path: &Path, token: &Secret) -> anyhow::Result<()> {
    let shown = path.display();
    token_file::save_new(&std::path::absolute(path)?, token)
        .with_context(|| format!("cannot write {shown}"))?;

    let saved = read_token_file(path)?;
    ensure!(
        saved.as_ref().and_then(GroupToken::cluster) == Some(token),
        "another program has written {shown} meanwhile. Run this command again"
    );
    Ok(())
}

/// Notes on what the user must set up before the machines boot.
fn describe_setup(args: &UserDataArgs, settings: &Settings, token_path: &str) -> anyhow::Result<Vec<String>> {
    let cluster = &settings.cluster;
    let mut needs = Vec::new();

    if args.from.as_ref().is_some_and(|url| !has_version_in_path(url)) {
        needs.push(
            "Never replace the file at --from: machines with this user-data install no other. Put each version at its own URL."
                .to_owned(),
        );
    }
    // The clouds with autoscaling groups are also those in which machines find each other by a tag.
    if args.cloud.is_some_and(Cloud::has_autoscaling_groups) {
        needs.push(format!(
            "Tag the machines muster-cluster={cluster}, and allow them to list instances: docs/discovery.md."
        ));
    }

    if let Some(secret) = &args.secret {
        let advice = "--secret needs a parameter of AWS such as /muster/token, a secret of Google such as muster-token, or one of \
                      Azure such as https://VAULT.vault.azure.net/secrets/muster-token. Other clouds have no secret store";
        let is_name = secret.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/:._-".contains(&byte));
        ensure!(is_name && !secret.is_empty(), advice);

        let store_command = args.cloud.and_then(|cloud| cloud.store_command(secret)).context(advice)?;
        let command = if args.worker && settings.token.cluster().is_some() {
            format!("muster token worker --cluster {cluster} --token-file {token_path} | {store_command}")
        } else {
            format!("{store_command} < {token_path}")
        };
        needs.push(format!("Store the token, and allow the machines to read it:\n  {command}"));
    }
    Ok(needs)
}

/// Whether the path of a URL has a number such as `1.2`.
fn has_version_in_path(url: &str) -> bool {
    let is_version = |part: &[u8]| matches!(part, [b'0'..=b'9', b'.', b'0'..=b'9']);
    reqwest::Url::parse(url).is_ok_and(|url| url.path().as_bytes().windows(3).any(is_version))
}

fn describe_next_command(args: &UserDataArgs, settings: &Settings, token_path: &str) -> String {
    let url_of = |name: &String| name.parse().map_or_else(|_| format!("https://{name}:6443"), server_url);
    let server = args.api_name.first().map(url_of).or_else(|| settings.api_addresses.first().cloned());
    let server = server.unwrap_or_else(|| "https://A-SERVER:6443".to_owned());

    let founders: Vec<String> = settings.listed_founders.iter().map(IpAddr::to_string).collect();
    let ask = if founders.is_empty() { String::new() } else { format!(" --ask {}", founders.join(",")) };
    format!(
        "Then:\n  muster kubeconfig --server {server} --token-file {token_path}{ask} > admin.yaml\n\
         If that takes long, a machine's console says why, and so does:\n  muster why --server MACHINE --token-file {token_path}"
    )
}
