//! `muster support`: writes one archive for a bug report, with secrets masked.

mod redact;
mod shapes;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use flate2::Compression;
use flate2::write::GzEncoder;
use muster_client::cli::context::{Invocation, require_root};
use muster_client::cli::{DONE, print_json, runtime, ssh};
use muster_config::Env;
use muster_core::types::{Known, chain};
use muster_sys::edge::systemd::{self, InitKind};
use muster_sys::edge::{clock, exec, fs};

use self::redact::Redactor;

/// The archive's files that hold the output of a `muster` command, with its arguments. Each command runs in its
/// own process, so one that fails or hangs affects only its own file.
const COMMANDS: [(&str, &[&str]); 7] = [
    ("version.txt", &["version", "--output", "table"]),
    ("status.txt", &["status", "--verbose", "--output", "table"]),
    ("status.json", &["status", "--output", "json"]),
    ("health.txt", &["health", "--all", "--output", "table"]),
    ("settings.txt", &["config", "show", "--output", "table"]),
    ("host.txt", &["doctor", "--verbose", "--output", "table"]),
    ("decisions.jsonl", &["log", "--lines", "5000", "--output", "json"]),
];
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const JOURNAL_LINES: usize = 3_000;

#[derive(Debug, Clone, clap::Args)]
pub(super) struct SupportArgs {
    /// Where to write the bundle. The default is muster-support-TIME.tar.gz in the current directory.
    #[arg(long, value_name = "FILE")]
    pub(super) to: Option<PathBuf>,
    /// Include k3s's journal. It can contain an application's secrets, which Muster cannot recognise.
    #[arg(long, conflicts_with = "no_journals")]
    k3s_journal: bool,
    /// Omit Muster's own journal, too.
    #[arg(long)]
    no_journals: bool,
}

pub(super) fn support(ctx: &Invocation, args: SupportArgs) -> anyhow::Result<u8> {
    require_root("muster support must read this machine's secrets in order to mask them")?;
    let name = name_archive();
    let to = std::path::absolute(args.to.unwrap_or_else(|| format!("{name}.tar.gz").into()))?;
    if !fs::known_there(&to).is_absent() {
        bail!("{} exists already. Name another file with --to", to.display());
    }
    let root = Path::new("/");
    let redactor = Redactor::of_machine(root, &Env::of_command(), &ctx.flags);
    let runtime = runtime()?;
    let mut files = runtime.block_on(collect(ctx))?;
    if !args.no_journals {
        let services: &[&str] = if args.k3s_journal { &["muster", "k3s", "k3s-agent"] } else { &["muster"] };
        files.extend(runtime.block_on(read_journals(services)));
    }
    fs::write_atomic(&to, &pack(&name, &files, &redactor)?, 0o600)?;
    if ctx.json {
        print_json(&serde_json::json!({ "archive": to }))?;
        return Ok(DONE);
    }
    println!("Wrote {}", to.display());
    paragraph!(
        "It has the status, the settings, the decision log and the host checks. The secrets of Muster and k3s on this machine are \
         masked, and so is text that looks like a secret. Names and addresses are not."
    );
    if args.k3s_journal {
        paragraph!(
            "It also has the end of the journals of Muster and k3s. That of k3s can contain an application's password."
        );
    } else if !args.no_journals {
        paragraph!(
            "It also has the end of Muster's journal. If the problem is in k3s, add its journal with --k3s-journal."
        );
    }
    println!("Read it before you share it.");
    Ok(DONE)
}

pub(super) fn name_archive() -> String {
    format!("{}{}", ssh::SUPPORT_ARCHIVE, clock::utc(clock::wall_seconds()).replace([':', '-'], ""))
}

/// Runs `COMMANDS` and reads the OS version. Returns each file's name and its unmasked text.
async fn collect(ctx: &Invocation) -> anyhow::Result<Vec<(String, String)>> {
    let program = std::env::current_exe().context("cannot find this binary")?.display().to_string();
    let config_dir = ctx.flags.config_dir.as_ref().map(|path| path.display().to_string());
    let mut directory_flags: Vec<&str> = Vec::new();
    for (flag, value) in [
        ("--config-dir", &config_dir),
        ("--state-dir", &ctx.flags.state_dir),
        ("--run-dir", &ctx.flags.run_dir),
    ] {
        if let Some(value) = value {
            directory_flags.extend([flag, value.as_str()]);
        }
    }

    let mut files = Vec::new();
    for (name, args) in COMMANDS {
        let output = exec::output(&program, &[args, &directory_flags[..]].concat(), COMMAND_TIMEOUT).await;
        let text = output.map_or_else(|error| chain(&error), |output| output.stdout + &output.stderr);
        files.push((name.to_owned(), text));
    }
    for (name, path) in [("etc-os-release.txt", "/etc/os-release"), ("proc-version.txt", "/proc/version")] {
        if let Ok(Some(text)) = fs::read_text(Path::new(path)) {
            files.push((name.to_owned(), text));
        }
    }
    Ok(files)
}

async fn read_journals(services: &[&str]) -> Vec<(String, String)> {
    let mut files = Vec::new();
    let Known::Yes(init) = systemd::detect() else { return files };
    for &service in services {
        // On systemd, `journalctl` is used instead of `init.tail`, because it shows timestamps and earlier boots.
        let args = ["-u", service, "-n", &JOURNAL_LINES.to_string(), "-o", "short-iso", "--no-pager", "-q"];
        let text = match init.kind() {
            InitKind::Systemd => exec::run("journalctl", &args, COMMAND_TIMEOUT)
                .await
                .map_or_else(|error| chain(&error), |output| output.stdout),
            InitKind::OpenRc => match init.tail(service, JOURNAL_LINES).await {
                Known::Yes(text) => text,
                Known::Absent => String::new(),
                Known::Unknown(unread) => unread.to_string(),
            },
        };
        files.push((format!("journal-{service}.txt"), text));
    }
    files
}

fn pack(directory: &str, files: &[(String, String)], redactor: &Redactor) -> std::io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, text) in files {
        let text = redactor.redact(text);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(clock::wall_seconds().max(0).unsigned_abs());
        archive.append_data(&mut header, format!("{directory}/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use muster_config::Flags;
    use muster_core::config::NextToken;
    use muster_core::config::revisions::{Revision, Revisions};
    use muster_core::identity::successor;
    use muster_core::types::Secret;
    use muster_k3s::config::spec::Passwords;
    use muster_k3s::settings::load;

    use super::*;

    const TOKEN: &str = "planted-cluster-token-0123456789";
    const CONFIG: &str = "token-file = \"/etc/muster/token\"\nprevious-token-file = \"/etc/muster/previous\"\n\
        [k3s.datastore]\nkind = \"postgres\"\nhost = \"db.example.org\"\npassword-file = \"/etc/muster/database\"\n\
        [k3s.server-config]\nkube-apiserver-arg = [\"oidc-client-secret=planted-argument\"]\n\
        [backup]\nbucket = \"backups\"\nregion = \"eu-west-1\"\ncredentials-file = \"/etc/muster/store\"\n\
        [discovery.hetzner]\nfind = \"label:muster=shop\"\ntoken-file = \"/etc/muster/cloud\"\n";
    /// Each file, its text, and the secret in it.
    const FILES: [(&str, &str, &str); 18] = [
        ("etc/muster/token", "{}\n", TOKEN),
        ("etc/muster/previous", "{}\n", "planted-previous-token-0123456789"),
        ("etc/muster/database", "{}\n", "planted database password"),
        (
            "etc/muster/store",
            "[default]\naws_access_key_id = AKIAEXAMPLE\naws_secret_access_key = {}\n",
            "planted/store+key",
        ),
        ("etc/muster/cloud", "{}", "planted-cloud"),
        ("etc/rancher/node/password", "{}\n", "planted-node"),
        ("etc/rancher/k3s/muster-agent-token", "K10abc::node:{}\n", "planted-agent"),
        ("var/lib/rancher/k3s/server/token", "K10abc::server:{}\n", "planted-server"),
        (
            "etc/rancher/k3s/registries.yaml",
            "configs:\n  r:\n    auth:\n      password: {} # ours\n",
            "planted a b",
        ),
        (
            "etc/rancher/k3s/config.yaml",
            "private-registry: /etc/r.yaml\nvpn-auth-file: /etc/vpn\ntoken: >-\n  {}\n",
            "planted-block",
        ),
        ("etc/r.yaml", "configs: {r: {auth: {auth: bWU6cGxhbnRlZC1iYXNlNjQ=}}}\n", "planted-base64"),
        ("etc/vpn", "name=tailscale,joinKey={},controlServerURL=https://vpn\n", "planted-vpn"),
        ("etc/rancher/k3s/config.yaml.d/1.yaml", "a: [\netcd-s3-secret-key: \"{}\"\n", "planted-broken"),
        ("etc/rancher/k3s/config.yaml.d/2.yaml", "agent-token: 'planted\"quote'\n", "planted\\\"quote"),
        ("etc/rancher/k3s/k3s.yaml", "users:\n- user:\n    client-key-data: {}\n", "planted-admin"),
        ("etc/systemd/system/k3s.service.env", "HTTPS_PROXY='http://me:{}@proxy'\n", "planted-env"),
        ("etc/default/k3s-agent", "K3S_TOKEN={}\n", "planted-default"),
        (
            "var/lib/rancher/k3s/server/cred/encryption-config.json",
            r#"{"keys":[{"secret":"{}"}]}"#,
            "planted-aes",
        ),
    ];
    /// Secrets of other programs, which are in no file of Muster.
    const STRANGERS: &str = "Authorization: Bearer planted-bearer\nk3s server --token planted-argv\nHTTPS_PROXY=http://me:planted-proxy@proxy:3128\n\
        msg=\"join\" password=\"planted-quoted\" K10ffff::server:planted-full\nurl=https://s3.example.org/a?X-Amz-Signature=planted-signed\n\
        jwt eyJplanted.planted.planted\n-----BEGIN EC PRIVATE KEY-----\nplanted-pem\n-----END EC PRIVATE KEY-----\nthe last line\n";

    fn put(root: &Path, path: &str, text: &str) {
        let path = root.join(path);
        fs::create_directory(path.parent().unwrap(), 0o755).unwrap();
        fs::write_atomic(&path, text.as_bytes(), 0o600).unwrap();
    }

    /// A machine with every kind of secret, and these secrets.
    fn machine() -> (tempfile::TempDir, Vec<String>) {
        let root = tempfile::tempdir().unwrap();
        put(root.path(), "etc/muster/muster.toml", CONFIG);
        let mut secrets = vec!["planted-argument".to_owned()];
        for (path, text, secret) in FILES {
            put(root.path(), path, &text.replace("{}", secret));
            secrets.push(secret.to_owned());
        }
        let token = successor::next(&Secret::new(TOKEN.to_owned()), [7; 32]).unwrap();
        secrets.push(token.expose().to_owned());
        let next = NextToken::new(token, 0, false);
        put(root.path(), "var/lib/muster/next-token.json", std::str::from_utf8(&next.text()).unwrap());
        let values = [("k3s.server-config.etcd-s3-secret-key".to_owned(), "planted-value".into())].into();
        let files = [("registries.yaml".to_owned(), "password: planted-file\n".to_owned())].into();
        let ca = muster_core::founding::testing::certificate(1).ca_hash.clone();
        let proposal =
            Revisions::propose(None, &ca, "a", Revision { values, files, ..Revision::default() }, 0);
        put(root.path(), "var/lib/muster/revisions.json", &serde_json::to_string(&proposal).unwrap());
        secrets.extend(["planted-value", "planted-file"].map(str::to_owned));
        (root, secrets)
    }

    fn assert_left_out(root: &Path, secrets: &[String]) {
        let journal: String =
            secrets.iter().map(|secret| format!("a program has logged {secret} by mistake\n")).collect();
        let files = [("journal-k3s.txt".to_owned(), journal + STRANGERS)];
        let redactor = Redactor::of_machine(root, &Env::default(), &Flags::default());
        let mut archive = Vec::new();
        flate2::read::GzDecoder::new(&*pack("report", &files, &redactor).unwrap())
            .read_to_end(&mut archive)
            .unwrap();
        let archive = String::from_utf8_lossy(&archive).replace('\0', "");
        assert!(
            !archive.contains("planted") && secrets.iter().all(|secret| !archive.contains(secret)),
            "{archive}"
        );
        assert_eq!(
            archive.matches("a program has logged *** by mistake").count(),
            secrets.len(),
            "{archive}"
        );
        assert!(archive.contains("the last line"), "{archive}");
    }

    #[test]
    fn no_planted_secret_is_in_the_archive() {
        let (root, mut secrets) = machine();
        let settings = load(root.path(), &Env::default(), &Flags::default()).unwrap().settings;
        let Passwords { server, agent } = Passwords::of(&settings);
        let worker = settings.cluster_keys().unwrap().worker_token;
        secrets.extend([server.expose(), agent.expose(), worker.expose()].map(str::to_owned));
        assert_left_out(root.path(), &secrets);
    }

    #[test]
    fn a_configuration_with_an_error_reveals_no_secret_either() {
        let (root, mut secrets) = machine();
        let refused = "[k3s]\nsources = [\"https://user:planted-mirror@mirror.example.org/k3s\"]\ntoken-file = \"planted-for-a-path\"\n\
            [k3s.agent-config]\netcd-s3-secret-key = \"planted-flag\"\n";
        put(root.path(), "etc/muster/conf.d/10-wrong.toml", refused);
        secrets.extend(["planted-mirror", "planted-for-a-path", "planted-flag"].map(str::to_owned));
        assert!(load(root.path(), &Env::default(), &Flags::default()).is_err());
        assert_left_out(root.path(), &secrets);
    }
}
