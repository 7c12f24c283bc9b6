//! `muster invite`: prints a script that makes a bare machine join this cluster. The script downloads Muster's
//! binary from this server, and installs the settings and the token.

use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use muster_client::cli::context::Invocation;
use muster_client::cli::terminal::Terminal;
use muster_client::cli::user_data::cloud_config::wrap_invitation;
use muster_client::cli::user_data::new_machine::{CONFIG_FILE, TOKEN_FILE, quoted};
use muster_client::cli::user_data::one_machine::is_own_listen_address;
use muster_client::cli::user_data::workers::{keep_for_workers, refuse_shared_password};
use muster_client::cli::{DONE, FAILED, output};
use muster_config::description::RECORD_FILE;
use muster_config::files::content::check_shared_flag;
use muster_config::{Env, ExplicitSetting, Flags};
use muster_core::config::Settings;
use muster_core::config::pools::Pools;
use muster_core::gossip::Role;
use muster_core::k3s::facts::digest_of;
use muster_core::status::Status;
use muster_k3s::settings::explicit_settings;
use muster_sys::edge::fs;
use serde_json::{Value as Json, json};
use zeroize::Zeroizing;

use super::rollout::ServingServer;
use muster_drivers::muster_upgrade::save_program;

const SCRIPT: &str = include_str!("invite.sh");

#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct InviteArgs {
    /// Pass on only the worker token. The machine never becomes a server, and cannot read the cluster's keys
    /// or backups.
    #[arg(long)]
    worker: bool,
    /// Print user-data for cloud-init instead of a script.
    #[arg(long)]
    cloud_init: bool,
}

struct Invitation<'a> {
    cluster: &'a str,
    /// The address from which the new machine downloads the binary.
    server: SocketAddr,
    /// The binary's SHA-256.
    sum: String,
    files: Vec<(PathBuf, Zeroizing<String>)>,
    /// The arguments of `muster adopt`, if the machine may already be a node of this cluster.
    adopt_arguments: Option<String>,
}

pub(super) fn invite(ctx: &Invocation, args: InviteArgs) -> anyhow::Result<u8> {
    print_invitation(ctx, args).inspect_err(|_| {
        // If the output is piped into a shell, an empty script would hide the error, so print one that fails.
        if !args.cloud_init && !Terminal::current().stdout {
            println!("echo 'muster: the server made no invitation. Nothing was changed' >&2; exit 1");
        }
    })
}

fn print_invitation(ctx: &Invocation, args: InviteArgs) -> anyhow::Result<u8> {
    let here = ServingServer::here(ctx, "muster invite")?;
    check_can_invite(ctx, &here.settings, args)?;
    let servers = list_live_servers(&here.status);
    let script = script(&prepare_invitation(ctx, &here, &servers, args)?);

    output::hide_from_other_users();
    let invitation = if args.cloud_init { wrap_invitation(&script) } else { script };
    print!("{}", *invitation);
    if let Some(cause) = output::flush_and_find_error() {
        eprintln!("muster: cannot write the invitation: {cause}");
        return Ok(FAILED);
    }
    print_expected_role(&here, servers.len(), args);
    Ok(DONE)
}

fn check_can_invite(ctx: &Invocation, settings: &Settings, args: InviteArgs) -> anyhow::Result<()> {
    // This warning means that this machine's files contradict a setting that is fixed for the cluster's life.
    if let Some(why) = ctx.load()?.permanent_warning {
        bail!("{}, so a new machine would get wrong settings. First: {}", why.detail, why.next);
    }
    if args.worker {
        refuse_shared_password(&settings.k3s)?;
    }
    check_flags(&ctx.flags, &settings.pools)
}

fn check_flags(flags: &Flags, pools: &Pools) -> anyhow::Result<()> {
    ensure!(
        flags.node_name.is_none() && flags.node_ip.is_none(),
        "--node-name and --node-ip describe one machine, and an invitation is for any number. Leave them out: a \
         machine uses its host name, and chooses its address"
    );
    if let Some(pool) = &flags.pool {
        let known = pools.list_names().join(", ");
        ensure!(
            pools.find_named(pool).is_some(),
            "the cluster has no pool {pool}. Its pools are: {}. To create it: muster config set pools.{pool}.labels '[]'",
            if known.is_empty() { "none" } else { &known }
        );
    }
    Ok(())
}

fn list_live_servers(status: &Status) -> Vec<IpAddr> {
    let machines = status.machines();
    let servers = machines.iter().filter(|machine| machine.live && machine.role == Role::Server);
    servers.map(|server| server.address).collect()
}

/// Collects what the new machine needs, and offers this binary for download.
fn prepare_invitation<'a>(
    ctx: &Invocation,
    here: &'a ServingServer<'_>,
    servers: &[IpAddr],
    args: InviteArgs,
) -> anyhow::Result<Invitation<'a>> {
    let ServingServer { settings, status, record, .. } = here;
    let keys = settings.cluster_keys().context("this machine has no cluster token")?;
    let token = match settings.token.cluster() {
        Some(cluster_token) if !args.worker => cluster_token.expose(),
        _ => keys.worker_token.expose(),
    };
    let mut files = files(Path::new("/"), &Env::of_process(), &ctx.flags, servers, args.worker)?;
    files.push((TOKEN_FILE.into(), Zeroizing::new(token.to_owned())));

    let program = fs::read(Path::new("/proc/self/exe"))?.context("this binary cannot be read")?;
    let address = status.node.address.context("the address of this server is not known yet")?;
    let server = SocketAddr::new(address, settings.gossip_port);

    let is_adopted = status.machines().iter().any(|machine| machine.adoption.is_some());
    let worker_flag = if args.worker { " --worker" } else { "" };
    let adopt_arguments = match &record.certificate {
        Some(certificate) if is_adopted => Some(format!("--invited {}{worker_flag}", certificate.ca_hash)),
        _ => None,
    };
    // `save_program` puts the binary where this server offers it for download, and returns its checksum.
    Ok(Invitation {
        cluster: &settings.cluster,
        server,
        sum: save_program(&settings.state_dir, &program)?,
        files,
        adopt_arguments,
    })
}

/// Tells the operator what the new machine will become. `live_count` is the number of live servers.
fn print_expected_role(here: &ServingServer<'_>, live_count: usize, args: InviteArgs) {
    let wanted_count = here.settings.servers;
    if here.status.only_watches() {
        eprintln!("A machine of this cluster keeps its role. A new one waits for the take-over.");
    } else if args.worker {
        eprintln!("The new machine becomes an agent, with the worker token only.");
    } else if live_count < wanted_count {
        eprintln!("The new machine becomes a server: the cluster has {live_count} of {wanted_count}.");
    } else if wanted_count == 1 {
        eprintln!("The new machine becomes an agent. For three servers, first: muster up --servers 3");
    } else {
        eprintln!("The new machine becomes an agent. If a server dies, it can take its place.");
    }
}

/// The settings that the new machine gets. A worker gets no secret of the servers or of a cloud.
fn select_for_new_machine(mut settings: Vec<ExplicitSetting>, worker: bool) -> Vec<ExplicitSetting> {
    // `interface` is copied, so that a machine without that interface stops instead of using another network.
    settings.retain(|setting| !setting.is_per_machine() || setting.key == "interface");
    settings.retain(|setting| setting.key != "metrics-listen" || !is_own_listen_address(&setting.value));
    for table in
        settings.iter_mut().filter(|setting| setting.key.ends_with("-config") || setting.key == "pools")
    {
        remove_machine_flags(&mut table.value);
        remove_machine_flags(&mut table.masked);
    }
    if worker { keep_for_workers(settings) } else { settings }
}

/// Removes the flags that describe only this machine, such as `provider-id`, from a table of k3s flags.
pub(super) fn remove_machine_flags(table: &mut Json) {
    let Json::Object(flags) = table else { return };
    flags.retain(|name, value| {
        if let Json::Array(arguments) = value {
            arguments.retain(|argument| check_shared_flag(name, argument).is_ok());
        }
        check_shared_flag(name, value).is_ok()
    });
}

/// The new machine's `muster.toml`, and the files that the settings refer to. Settings made with `muster config`
/// are left out: the machine fetches those itself, and a copy in its file would survive `muster config unset`.
fn files(
    root: &Path,
    env: &Env,
    flags: &Flags,
    servers: &[IpAddr],
    worker: bool,
) -> anyhow::Result<Vec<(PathBuf, Zeroizing<String>)>> {
    // `founding = "never"`, because a machine that cannot reach this cluster must not create another one.
    let mut document = json!({ "founding": "never", "token-file": TOKEN_FILE, "seeds": [] });
    if worker {
        document["role"] = "agent".into();
    }
    if let Some(pool) = &flags.pool {
        document["pool"] = pool.as_str().into();
    }
    let select = |env: &Env| select_for_new_machine(explicit_settings(root, env, flags), worker);
    let local_settings = select(&env.clone().without_cluster());
    let settings_with_revision = select(env);
    for setting in &local_settings {
        // Turn the dotted key into nested tables.
        *setting.key.split('.').fold(&mut document, |table, name| &mut table[name]) = setting.value.clone();
    }
    let mut files = read_referenced_files(local_settings.iter().chain(&settings_with_revision))?;
    if !worker && let Some(record) = fs::read_text(&root.join(RECORD_FILE.trim_start_matches('/')))? {
        files.push((RECORD_FILE.into(), Zeroizing::new(record)));
    }
    if let Some(seeds) = document["seeds"].as_array_mut() {
        let new: Vec<Json> =
            servers.iter().map(|at| at.to_string().into()).filter(|seed| !seeds.contains(seed)).collect();
        seeds.extend(new);
    }
    // The error is dropped, because it could quote a secret.
    let text = toml::to_string(&document).map_err(|_| anyhow!("the settings cannot be written as TOML"))?;
    files.push((CONFIG_FILE.into(), Zeroizing::new(format!("# Written by muster invite.\n{text}"))));
    Ok(files)
}

/// The path and the text of every file that one of the settings names, each file once.
fn read_referenced_files<'a>(
    settings: impl Iterator<Item = &'a ExplicitSetting>,
) -> anyhow::Result<Vec<(PathBuf, Zeroizing<String>)>> {
    let mut files: Vec<(PathBuf, _)> = Vec::new();
    for setting in settings {
        let Some(path) = setting.file() else { continue };
        if files.iter().any(|(added, _)| added == path) {
            continue;
        }
        let text = fs::read_text(path)?
            .with_context(|| format!("{} names {}, which is not there", setting.key, path.display()))?;
        ensure!(!text.contains('\0'), "{} is not text, and an invitation cannot carry it", path.display());
        files.push((path.to_owned(), Zeroizing::new(text)));
    }
    Ok(files)
}

/// Fills in the script's template. Files are here-documents, so that no secret appears on a command line.
fn script(invitation: &Invitation<'_>) -> Zeroizing<String> {
    let Invitation { cluster, server, sum, files, adopt_arguments } = invitation;
    let token =
        files.iter().find(|(path, _)| path == Path::new(TOKEN_FILE)).map_or("", |(_, text)| text.trim_end());
    let values = [
        ("@TOKEN_SUM@", digest_of(&Zeroizing::new(format!("{token}\n")))),
        ("@CLUSTER@", (*cluster).to_owned()),
        ("@HOST@", server.ip().to_string()),
        ("@PORT@", server.port().to_string()),
        ("@URL@", quoted(&format!("http://{server}/programs/{sum}"))),
        ("@SUM@", sum.clone()),
        ("@PROCESSOR@", std::env::consts::ARCH.to_owned()),
    ];
    let template = values.iter().fold(SCRIPT.to_owned(), |text, (name, value)| text.replace(name, value));
    let adopt_command =
        adopt_arguments.as_ref().map(|arguments| format!("  \"$program\" adopt {arguments}\n"));
    let mut commands = Zeroizing::new(adopt_command.unwrap_or_default());
    for (path, text) in files {
        let mut eof = "END_OF_FILE".to_owned();
        while text.contains(&eof) {
            eof.push('_');
        }
        let text = text.strip_suffix('\n').unwrap_or(text);
        let _ = writeln!(commands, "  put {} <<'{eof}'\n{text}\n{eof}", quoted(&path.to_string_lossy()));
    }
    Zeroizing::new(template.replace("@FILES@", &commands))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use muster_core::config::revisions::Revision;
    use muster_core::config::{FoundingMode, Settings};
    use muster_core::gossip::WantedRole;
    use muster_k3s::settings::load;
    use muster_sys::edge::exec;

    use super::*;

    const TOKEN: &str = "correct-horse-battery-staple";
    const SERVERS: [IpAddr; 1] = [IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1))];

    fn put(root: &Path, path: &Path, text: &str) {
        let path = root.join(path.strip_prefix("/").unwrap());
        fs::create_directory(path.parent().unwrap(), 0o755).unwrap();
        fs::write_atomic(&path, text.as_bytes(), 0o600).unwrap();
    }

    /// The files of an invitation from a server with this configuration, and the settings that they give the
    /// new machine.
    fn invited(config: &str, worker: bool) -> (String, Settings) {
        let (server, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let secret = server.path().join("secret");
        fs::write_atomic(&secret, b"aws_secret_access_key = hunter2-of-the-store\n", 0o600).unwrap();
        put(server.path(), Path::new(CONFIG_FILE), &config.replace("SECRET", &secret.to_string_lossy()));
        let files = files(server.path(), &Env::default(), &Flags::default(), &SERVERS, worker).unwrap();
        files.iter().for_each(|(path, text)| put(new.path(), path, text));
        put(new.path(), Path::new(TOKEN_FILE), TOKEN);
        let loaded = load(new.path(), &Env::default(), &Flags::default()).unwrap();
        (files.iter().map(|(_, text)| text.as_str()).collect(), loaded.settings)
    }

    const WITH_SECRETS: &str = "cluster = \"shop\"\nnode-name = \"first\"\nnode-ip = \"10.0.0.1\"\nseeds = [\"10.0.0.9\"]\n\
        [k3s]\ndisable = [\"traefik\"]\n[k3s.server-config]\nkube-apiserver-arg = [\"oidc-client-secret=hunter2-of-k3s\"]\netcd-s3-access-key = \"hunter2\"\n\
        [k3s.agent-config]\nkubelet-arg = [\"max-pods=50\"]\n\
        [backup]\nbucket = \"backups\"\nregion = \"eu-west-1\"\ncredentials-file = \"SECRET\"\n\
        [discovery.hetzner]\nfind = \"label:muster=shop\"\ntoken-file = \"SECRET\"\n";

    #[test]
    fn a_new_machine_gets_the_settings_of_the_group_and_creates_no_cluster() {
        let (text, settings) = invited(WITH_SECRETS, false);
        assert_eq!((&*settings.cluster, &settings.k3s.disable), ("shop", &vec!["traefik".to_owned()]));
        assert_eq!((settings.founding, settings.seeds.len()), (FoundingMode::Never, 2));
        assert_eq!((settings.node_name, settings.node_ips), (None, Vec::new()));
        assert!(text.contains("hunter2-of-the-store") && text.contains("hunter2-of-k3s"));
    }

    #[test]
    fn a_worker_gets_no_secret_of_the_servers() {
        let (text, settings) = invited(WITH_SECRETS, true);
        assert_eq!(settings.role, WantedRole::Agent);
        assert!(!text.contains("hunter2") && text.contains("max-pods=50"), "{text}");
    }

    #[test]
    fn the_flags_of_one_machine_stay_there() {
        let config = "[k3s.agent-config]\nnode-external-ip = \"192.0.2.7\"\nkubelet-arg = [\"provider-id=a://7\", \"v=2\"]\n";
        for worker in [false, true] {
            assert_eq!(json!(invited(config, worker).1.k3s.agent_config), json!({ "kubelet-arg": ["v=2"] }));
        }
    }

    #[test]
    fn the_metrics_address_is_passed_on_unless_it_is_this_servers() {
        for (given, passed_on) in [("10.0.0.1:9100", "127.0.0.1:7847"), ("0.0.0.0:9100", "0.0.0.0:9100")] {
            let config = format!("metrics-listen = '{given}'\nmetrics-access = 'network'\n");
            assert_eq!(invited(&config, false).1.metrics_listen.unwrap().to_string(), passed_on);
        }
    }

    #[test]
    fn one_machines_name_or_address_and_an_unknown_pool_are_refused() {
        let pools = Pools::from([("gpu", Default::default())]);
        let given = |text: &str| Some(text.to_owned());
        check_flags(&Flags { pool: given("gpu"), ..Flags::default() }, &pools).unwrap();

        for (flags, cause) in [
            (Flags { node_name: given("a"), ..Flags::default() }, "one machine"),
            (Flags { node_ip: given("10.0.0.2"), ..Flags::default() }, "one machine"),
            (Flags { pool: given("gpi"), ..Flags::default() }, "no pool gpi. Its pools are: gpu."),
        ] {
            assert!(check_flags(&flags, &pools).unwrap_err().to_string().contains(cause), "{flags:?}");
        }
    }

    #[test]
    fn a_network_from_the_files_of_k3s_is_passed_on() {
        let server = tempfile::tempdir().unwrap();
        put(server.path(), Path::new("/etc/rancher/k3s/config.yaml"), "cluster-cidr: 10.99.0.0/16\n");
        let files = files(server.path(), &Env::default(), &Flags::default(), &SERVERS, false).unwrap();
        assert!(files[0].1.contains("cluster-cidr = \"10.99.0.0/16\""), "{}", *files[0].1);
    }

    #[test]
    fn the_settings_of_a_revision_are_not_copied_but_the_files_that_they_name_are() {
        let server = tempfile::tempdir().unwrap();
        put(server.path(), Path::new(CONFIG_FILE), "servers = 1\n");
        put(server.path(), Path::new("/etc/muster/override.toml"), "healing.mode = \"off\"\n");
        put(server.path(), Path::new("/store"), "hunter2");
        let store = server.path().join("store").display().to_string();
        let values = [("servers".to_owned(), json!(3)), ("backup.credentials-file".to_owned(), json!(store))];
        let env = Env::default().with_revision(Revision { values: values.into(), ..Revision::default() });
        let texts = |worker| -> String {
            let files = files(server.path(), &env, &Flags::default(), &SERVERS, worker).unwrap();
            files.iter().map(|(_, text)| text.as_str()).collect()
        };
        let text = texts(false);
        assert!(text.contains("servers = 1") && text.contains("hunter2"), "{text}");
        assert!(!text.contains("healing") && !text.contains("backup") && !texts(true).contains("hunter2"));
    }

    #[test]
    fn a_cluster_of_one_server_can_invite() {
        assert_eq!(invited("servers = 1\n", false).1.servers, 1);
    }

    #[tokio::test]
    async fn the_shell_writes_every_file_as_it_was_typed() {
        let room = tempfile::tempdir().unwrap();
        let (path, text) = (room.path().join("it's a file"), "$(id) `id` \\ ' \" @SUM@\nEND_OF_FILE\n\n");
        let files = vec![(path.clone(), Zeroizing::new(text.to_owned()))];
        let script = script(&Invitation {
            cluster: "lab",
            server: ([127, 0, 0, 1], 0).into(),
            sum: "0".into(),
            adopt_arguments: None,
            files,
        });
        let shell = async |flag: &str, text: &str| {
            exec::run("sh", &[flag, text], Duration::from_secs(20)).await.unwrap()
        };
        shell("-nc", &script).await;
        // Keep only the function that writes files, and its calls.
        let between =
            |start: &str, end: &str| &script[script.find(start).unwrap()..script.find(end).unwrap()];
        shell(
            "-ec",
            &[between("  put() {", "  [ \"$(id -u)\""), between("  put '", "  umask 022\n  \"$program")]
                .concat(),
        )
        .await;
        assert_eq!(fs::read_text(&path).unwrap().as_deref(), Some(text));
    }
}
