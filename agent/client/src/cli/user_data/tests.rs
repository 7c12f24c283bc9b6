use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Parser;
use muster_config::{Env, NoK3sFiles, load_with};
use muster_core::founding::Permission;
use muster_core::types::Known;
use muster_sys::edge::fs;
use muster_sys::edge::http::testing::{Server, reply};

use super::cloud_config::{CloudConfig, wrap_invitation};
use super::*;
use crate::cli::args::{Cli, Command};

pub(super) struct Workstation(pub(super) tempfile::TempDir);

impl Workstation {
    pub(super) fn new() -> Self {
        let workstation = Self(tempfile::tempdir().unwrap());
        workstation.write("settings.toml", "");
        workstation
    }

    pub(super) fn write(&self, name: &str, content: &str) {
        fs::write_volatile(&self.0.path().join(name), content.as_bytes(), 0o600).unwrap();
    }

    pub(super) fn token(&self) -> Option<String> {
        Some(fs::read_text(&self.0.path().join("token")).unwrap()?.trim().to_owned())
    }

    pub(super) fn run(&self, options: &str) -> anyhow::Result<UserData> {
        self.run_with(None, None, options)
    }

    fn run_released(&self, release_url: Option<&str>, options: &str) -> anyhow::Result<UserData> {
        self.run_with(release_url, None, options)
    }

    fn run_with(
        &self,
        release_url: Option<&str>,
        running: Option<&RunningCluster>,
        options: &str,
    ) -> anyhow::Result<UserData> {
        let home = self.0.path().display();
        let line =
            format!("muster user-data --token-file {home}/token --settings {home}/settings.toml {options}");
        let cli = Cli::try_parse_from(line.split_whitespace())?;
        let Command::UserData(args) = cli.command else { panic!("another command") };
        make_user_data(&args, &cli.settings, release_url, running)
    }

    pub(super) fn refusal(&self, options: &str) -> String {
        format!("{:#}", self.run(options).err().unwrap_or_else(|| panic!("{options} was accepted")))
    }
}

/// The files that cloud-init would write.
fn written_files(user_data: &str) -> BTreeMap<String, String> {
    let data: serde_json::Value = serde_saphyr::from_str(user_data).unwrap();
    let read = |file: &serde_json::Value| {
        let mut content = file["content"].as_str().unwrap().to_owned();
        if file["encoding"] == "b64" {
            content = String::from_utf8(STANDARD.decode(content).unwrap()).unwrap();
        }
        (file["path"].as_str().unwrap().to_owned(), content)
    };
    data["write_files"].as_array().unwrap().iter().map(read).collect()
}

/// The settings of a machine that has booted with this user-data.
fn boot(user_data: &UserData) -> Settings {
    load_booted(user_data).settings
}

fn load_booted(user_data: &UserData) -> muster_config::Loaded {
    let root = tempfile::tempdir().unwrap();
    for (path, content) in written_files(&user_data.text) {
        let path = root.path().join(&path[1..]);
        fs::create_directory(path.parent().unwrap(), 0o755).unwrap();
        fs::write_volatile(&path, content.as_bytes(), 0o600).unwrap();
    }
    load_with(&NoK3sFiles, root.path(), &Env::default(), &Flags::default()).unwrap()
}

#[test]
fn a_missing_token_is_made_once_and_reaches_the_machines() {
    let workstation = Workstation::new();
    let first = workstation.run("--floating-address 10.0.0.100").unwrap();

    let settings = boot(&first);
    assert_eq!(settings.token.cluster().unwrap().expose(), workstation.token().unwrap());
    assert!(first.notes.concat().contains("--server https://10.0.0.100:6443"));
    assert_eq!(workstation.0.path().join("token").metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(workstation.run("--floating-address 10.0.0.100").unwrap().text, first.text);
}

#[test]
fn a_worker_gets_no_secret_of_the_servers() {
    let workstation = Workstation::new();
    workstation.write("store", "aws_secret_access_key = canary\n");
    workstation.write(
        "settings.toml",
        "cluster = \"shop\"\n[backup]\nbucket = \"backups\"\nregion = \"eu-west-1\"\ncredentials-file = \"/etc/muster/store\"\n",
    );

    let server = workstation.run("").unwrap();
    let worker = workstation.run("--worker").unwrap();

    assert!(written_files(&server.text)["/etc/muster/store"].contains("canary"));
    assert!(!worker.text.contains("canary") && !worker.text.contains(&workstation.token().unwrap()));
    assert_eq!(boot(&worker).worker_keys().agent_password, boot(&server).worker_keys().agent_password);
}

#[test]
fn the_same_options_give_a_worker_none_of_the_servers_files_and_flags() {
    let workstation = Workstation::new();
    let home = workstation.0.path().display();
    workstation.write(
        "settings.toml",
        "[k3s.server-config]\netcd-s3-access-key = \"canary\"\nembedded-registry = true\n\
         kube-apiserver-arg = [\"token-auth-file=/etc/kubernetes/users.csv\"]\n",
    );
    let files = [
        ("app.yaml", "apiVersion: v1\nkind: Secret\nmetadata: {name: db}\nstringData: {password: canary}\n"),
        ("users.csv", "canary,jane,1\n"),
        ("webhook.conf", "token: canary\n"),
        ("resolv.conf", "nameserver 10.0.0.53\n"),
        (
            "config.yaml",
            "# token: canary\ncluster-cidr: 10.99.0.0/16\nkubelet-arg+: [max-pods=50]\nresolv-conf: /etc/k3s/resolv.conf\n\
             kube-apiserver-arg: [audit-webhook-config-file=/etc/kubernetes/webhook.conf, oidc-client-id=canary]\n",
        ),
    ];
    let mut options = format!("--file /var/lib/rancher/k3s/server/manifests/shop/db.yaml={home}/app.yaml");
    for (name, content) in files {
        workstation.write(name, content);
        options += &format!(" --file {home}/{name}");
    }
    let count_canaries =
        |files: &BTreeMap<String, String>| files.values().filter(|text| text.contains("canary")).count();

    assert_eq!(count_canaries(&written_files(&workstation.run(&options).unwrap().text)), 6);

    let worker = workstation.run(&format!("{options} --worker")).unwrap();
    let given = written_files(&worker.text);
    assert_eq!(count_canaries(&given), 0);
    assert!(worker.notes.concat().contains("app.yaml, because only servers read it"));
    assert!(
        given.contains_key("/etc/k3s/resolv.conf")
            && given["/etc/muster/muster.toml"].contains("embedded-registry")
    );
    let flags = muster_config::files::yaml::entries(&given["/etc/rancher/k3s/config.yaml"]).unwrap();
    assert_eq!(
        serde_json::Value::from_iter(flags),
        serde_json::json!({
            "cluster-cidr": "10.99.0.0/16", "kubelet-arg+": ["max-pods=50"], "resolv-conf": "/etc/k3s/resolv.conf",
        })
    );
}

#[test]
fn no_worker_gets_a_password_of_k3s_that_admits_servers() {
    let workstation = Workstation::new();
    workstation.write(
        "settings.toml",
        "[k3s]\ntoken-file = \"/etc/muster/k3s-token\"\nagent-token-file = \"/etc/muster/k3s-agent-token\"\n",
    );
    workstation.write("k3s-token", "the-password-of-the-servers\n");
    workstation.write("k3s-agent-token", "the-password-of-the-servers\n");
    workstation.run("").unwrap();
    assert!(workstation.refusal("--worker").contains("one password for servers and agents"));

    workstation.write("k3s-agent-token", "another-password-for-agents\n");
    let given = written_files(&workstation.run("--worker").unwrap().text);
    assert!(
        given.contains_key("/etc/muster/k3s-agent-token") && !given.contains_key("/etc/muster/k3s-token")
    );
}

#[test]
fn every_cloud_has_a_form_for_servers_and_for_workers() {
    let workstation = Workstation::new();
    for cloud in ["aws", "gcp", "azure", "openstack", "hetzner --founders 10.0.0.1,10.0.0.2,10.0.0.3"] {
        for role in ["", "--worker"] {
            let settings =
                boot(&workstation.run(&format!("--api-name api.example --cloud {cloud} {role}")).unwrap());
            assert!(settings.looks_for_peers(), "{cloud} {role}");
            assert_eq!(settings.role == WantedRole::Agent, !role.is_empty());
        }
    }
}

#[test]
fn a_stored_token_is_not_in_the_user_data() {
    let workstation = Workstation::new();
    let options = format!("--cloud aws --secret /a/b --from s3://bucket/muster --sha256 {}", "a".repeat(64));
    let text = workstation.run(&options).unwrap().text;

    assert!(!text.contains(&workstation.token().unwrap()));
    assert!(text.contains("secret='/a/b'") && text.contains("download_with='download_private'"));
}

#[test]
fn a_mistake_is_named_and_leaves_no_token() {
    let large = format!("k3s.server-config.kubelet-arg = [{}]", "\"max-pods=100\",".repeat(900));
    for (settings, options, cause) in [
        ("", "--servers 2", "odd"),
        ("", "--servers 1", "--founders"),
        ("", "--node-name a", "one machine"),
        ("", "--floating-address 127.0.0.1", "(command line)"),
        ("", "--floating-address 10.0.0.2 --founders 10.0.0.1,10.0.0.2,10.0.0.3", "of a founder"),
        ("", "--floating-address 10.43.0.100", "k3s.service-cidr"),
        ("", "--floating-address 10.42.0.100", "k3s.cluster-cidr"),
        ("", "--worker", "only join"),
        ("", "--from ./muster", "needs a URL"),
        ("", "--from s3://bucket/muster", "--cloud aws"),
        ("", "--cloud hetzner", "--founders"),
        ("", "--cloud aws --floating-address 10.0.0.100", "load balancer"),
        ("", "--cloud openstack --secret a", "no secret store"),
        ("\nsevers = 3", "", "settings.toml:2"),
        ("discovery.file = \"/no/such/peers\"", "", "Put the file"),
        (&*large, "--cloud aws", "AWS accepts 16384"),
    ] {
        let workstation = Workstation::new();
        workstation.write("settings.toml", settings);

        let refusal = workstation.refusal(options);
        assert!(refusal.contains(cause), "{options}: {refusal}");
        assert_eq!(workstation.token(), None);
    }
}

#[test]
fn what_will_probably_fail_later_gets_a_note() {
    let founders = "--founders 10.77.0.1,10.77.0.2,10.77.0.3 --floating-address";
    let from = format!("--cloud aws --sha256 {} --from s3://a1.2", "a".repeat(64));

    for (options, words, is_expected) in [
        (format!("{founders} 10.78.0.100"), "no founder is in 10.78.0.0/24", true),
        (format!("{founders} 10.77.0.100"), "no founder", false),
        (format!("{from}/muster"), "its own URL", true),
        (format!("{from}/0.4.0/muster"), "its own URL", false),
    ] {
        let notes = Workstation::new().run(&options).unwrap().notes.concat();
        assert_eq!(notes.contains(words), is_expected, "{options}: {notes}");
    }
}

#[test]
fn machines_leave_at_a_power_off_only_if_asked_or_in_a_group() {
    let leaves = |options| Workstation::new().run(options).unwrap().text.contains("muster-leave.service");

    assert_eq!(["", "--leave-on-poweroff", "--cloud aws"].map(leaves), [false, true, true]);
}

#[test]
fn an_expired_or_rotated_token_keeps_automatic_restore_and_creates_no_cluster() {
    let workstation = Workstation::new();
    workstation
        .write("settings.toml", "[backup]\nbucket = 'backups'\nregion = 'eu-west-1'\nrestore = 'latest'\n");
    let original = workstation.run("").unwrap();
    let expired = format!("muster-2020-01-01-3d-{}\r\n", "0123456789abcdef".repeat(4));
    let rotated = format!("muster-next-{}.{}", "ab".repeat(32), workstation.token().unwrap());

    for (token, cause) in [(expired, "only until 2020-01-04"), (rotated, "has replaced another one")] {
        workstation.write("token", &token);
        let again = workstation.run("").unwrap();
        let notes = again.notes.concat();
        assert!(
            notes.contains(cause) && notes.contains("and restore it") && !notes.contains("Boot"),
            "{notes}"
        );

        let config = |user_data: &UserData| written_files(&user_data.text).remove(new_machine::CONFIG_FILE);
        assert_eq!(config(&again), config(&original));
        let today = muster_sys::edge::date::today();
        let permission = Permission::of(boot(&again).founding_days, &today, false, &Known::Absent);
        assert!(matches!(permission, Permission::Closed { .. }), "{permission:?}");
    }
    let joining = workstation.run("--founding never").unwrap();
    assert_eq!(boot(&joining).founding, FoundingMode::Never);
    assert!(joining.notes.concat().contains("restore no backup automatically"));
}

#[test]
fn only_the_keys_of_the_description_are_recorded_for_pruning() {
    let workstation = Workstation::new();
    workstation.write("settings.toml", "healing.grace-s = 600\nk3s.tls-san = ['a.example']\n");

    let files = written_files(&workstation.run("--servers 5 --api-name b.example").unwrap().text);
    assert_eq!(files[muster_config::description::RECORD_FILE], "{\"settings.toml\":[\"healing.grace-s\"]}\n");
}

#[test]
fn every_file_arrives_as_it_was() {
    for content in ["", "\n", "a", " a\n", "a\n\n", "a\r\n", "a\n\n  b: #c\n---\n", "\ta\n", "ä\u{85}\n"] {
        let mut config = CloudConfig::new("comment");
        config.add_file("/a: #b", 0o600, content);
        assert_eq!(written_files(&config.finish())["/a: #b"], content);
    }
}

#[test]
fn an_invitation_is_kept_on_disk_for_the_script_that_runs_it() {
    let files = written_files(&wrap_invitation("echo hello\n"));
    let (path, _) = files.iter().find(|(_, content)| *content == "echo hello\n").unwrap();

    assert!(path.starts_with("/var/lib/"));
    assert!(files["/var/lib/cloud/scripts/per-boot/muster-did-not-join"].contains(path));
}

#[test]
fn the_files_that_k3s_needs_are_included_or_named() {
    let workstation = Workstation::new();
    let home = workstation.0.path().display();
    workstation.write(
        "settings.toml",
        "[k3s.server-config]\nkube-apiserver-arg = [\"audit-policy-file=/etc/rancher/k3s/audit.yaml\"]\n",
    );

    let download = format!("--cloud aws --from s3://bucket/muster --sha256 {}", "0".repeat(64));
    for options in [&*download, ""] {
        let notes = workstation.run(options).unwrap().notes.concat();
        assert!(
            notes.contains("audit-policy-file names /etc/rancher/k3s/audit.yaml, which the image must have")
        );
    }

    workstation.write("audit.yaml", "");
    assert!(workstation.run("").is_err(), "the API would not start with an empty policy");

    workstation.write("audit.yaml", "kind: Policy\n");
    workstation.write("registries.yaml", "configs: {hub: {tls: {ca_file: /etc/ssl/hub.pem}}}\n");
    workstation.write("hub.pem", "a certificate\n");
    let options = format!("--file {home}/registries.yaml --file /etc/motd={home}/hub.pem");

    let server = written_files(&workstation.run(&options).unwrap().text);
    assert_eq!(server["/etc/rancher/k3s/audit.yaml"], "kind: Policy\n");
    assert!(server["/etc/rancher/k3s/registries.yaml"].contains("hub"));
    assert_eq!((&*server["/etc/ssl/hub.pem"], &*server["/etc/motd"]), ("a certificate\n", "a certificate\n"));

    let worker = written_files(&workstation.run(&format!("{options} --worker")).unwrap().text);
    assert!(worker.contains_key("/etc/ssl/hub.pem") && !worker.contains_key("/etc/rancher/k3s/audit.yaml"));
    assert!(workstation.refusal(&format!("--file /etc/muster/token={home}/hub.pem")).contains("already"));
}

#[test]
fn only_a_public_key_reaches_the_machines() {
    let workstation = Workstation::new();
    let option = format!("--ssh-key {}/key", workstation.0.path().display());
    assert!(workstation.run("").unwrap().notes.concat().contains("--ssh-key"));

    let key = format!("ssh-ed25519 {} me: #1", STANDARD.encode(b"\0\0\0\x0bssh-ed25519\0\0\0\x01k"));
    workstation.write("key", &format!("# mine\r\n{key}\r\n"));
    let data: serde_json::Value = serde_saphyr::from_str(&workstation.run(&option).unwrap().text).unwrap();
    assert_eq!(data["ssh_authorized_keys"], serde_json::json!([key]));

    workstation.write("key", "-----BEGIN OPENSSH PRIVATE KEY-----\ncanary\n");
    let refusal = workstation.refusal(&option);
    assert!(refusal.contains(".pub") && !refusal.contains("canary"), "{refusal}");
}

#[test]
fn values_that_cannot_work_on_the_machines_are_named() {
    let workstation = Workstation::new();
    workstation.write("settings.toml", "k3s.server-config.node-external-ip = \"192.0.2.1\"\n");
    assert!(workstation.refusal("").contains("node-external-ip describes one machine"));

    workstation.write("store", "garbage\n");
    workstation.write(
        "settings.toml",
        "[backup]\nbucket = \"backups\"\nregion = \"eu-west-1\"\ncredentials-file = \"/etc/muster/store\"\n",
    );
    assert!(workstation.run("").unwrap().notes.concat().contains("has no keys"));

    assert!(
        program::warn_of_localhost("http://localhost:8000/muster").is_some()
            && program::warn_of_localhost("http://[::1]/m").is_some()
    );
    assert_eq!(program::warn_of_localhost("http://10.0.0.2/muster"), None);
}

/// The user-data of a released program whose site gives this answer for the list of checksums.
fn run_with_release(status: u16, list: String, options: &str) -> (UserData, String) {
    let _ = rustls::crypto::ring::default_provider().install_default();
    let runtime = crate::cli::runtime().unwrap();
    let site = runtime.block_on(Server::start(None, move |seen| match seen.path.as_str() {
        "/v1/SHA256SUMS" => reply(status, list.clone()),
        _ => reply(404, ""),
    }));

    let url = format!("http://{}/v1", site.at);
    (Workstation::new().run_released(Some(&url), options).unwrap(), url)
}

fn release_line(digit: &str, ending: &str) -> String {
    format!("{}  muster-{}-linux-{ending}\n", digit.repeat(64), env!("CARGO_PKG_VERSION"))
}

fn script_variables(user_data: &UserData) -> String {
    written_files(&user_data.text)["/var/lib/cloud/muster/10-user-data.env"].replace('\'', "")
}

#[test]
fn a_released_program_sends_machines_to_its_release() {
    let list =
        [release_line("c", "amd64.tar.gz"), release_line("a", "amd64"), release_line("b", "arm64")].concat();
    let (user_data, url) = run_with_release(200, list.clone(), "");

    let files = format!("{url}/muster-{}-linux", env!("CARGO_PKG_VERSION"));
    let wanted = format!(
        "program_url={files}-amd64\nprogram_sha256={}\narm64_url={files}-arm64\narm64_sha256={}\nprefer_image=yes\n",
        "a".repeat(64),
        "b".repeat(64)
    );
    assert!(script_variables(&user_data).starts_with(&wanted), "{}", script_variables(&user_data));
    assert!(!user_data.notes.concat().contains("must contain Muster"));

    let own_source = format!("--cloud aws --from s3://own/muster --sha256 {}", "d".repeat(64));
    let variables = script_variables(&run_with_release(200, list, &own_source).0);
    assert!(variables.contains("s3://own/muster") && !variables.contains("prefer_image"), "{variables}");
}

#[test]
fn without_the_releases_checksums_machines_download_nothing() {
    for (status, list, cause) in [
        (404, String::new(), "404"),
        (200, release_line("a", "amd64"), "has no checksum"),
        (200, release_line("$", "amd64") + &release_line("b", "arm64"), "has no checksum"),
        (200, "x".repeat(1 << 17), "larger than"),
    ] {
        let (user_data, _) = run_with_release(status, list, "");

        let notes = user_data.notes.concat();
        assert!(notes.contains(cause) && notes.contains("The image must contain Muster"), "{notes}");
        assert!(!script_variables(&user_data).contains("program_url"));
    }
}

#[test]
fn a_manifest_goes_where_k3s_applies_it() {
    let workstation = Workstation::new();
    workstation.write("app.yaml", "apiVersion: v1\nkind: Namespace\nmetadata: {name: shop}\n");
    workstation.write("audit.yaml", "apiVersion: audit.k8s.io/v1\nkind: Policy\n");

    let home = workstation.0.path().display();
    let options = format!("--file {home}/app.yaml --file {home}/audit.yaml");
    let files = written_files(&workstation.run(&options).unwrap().text);
    assert!(files.contains_key("/var/lib/rancher/k3s/server/manifests/app.yaml"));
    assert!(files.contains_key("/etc/rancher/k3s/audit.yaml"));
}

#[test]
fn a_manifest_may_be_json_or_begin_with_a_byte_order_mark() {
    let object = r#"{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}"#;
    for (name, text, is_manifest) in [
        ("app.json", object.to_owned(), true),
        ("two.json", format!("\u{feff}{object}\r\n{object}\r\n"), true),
        ("app.yaml", "\u{feff}apiVersion: v1\r\nkind: Namespace\r\nmetadata: {name: shop}".to_owned(), true),
        ("audit.json", r#"{"apiVersion": "audit.k8s.io/v1", "kind": "Policy"}"#.to_owned(), false),
    ] {
        let workstation = Workstation::new();
        workstation.write(name, &text);

        let options = format!("--file {}/{name}", workstation.0.path().display());
        let files = written_files(&workstation.run(&options).unwrap().text);
        let path = format!("/var/lib/rancher/k3s/server/manifests/{name}");
        assert_eq!(files.contains_key(path.as_str()), is_manifest, "{name}");
    }
}

#[test]
fn a_new_file_is_compared_with_the_running_cluster() {
    let workstation = Workstation::new();
    workstation.write("settings.toml", "healing.drain-s = 90\nhealing.grace-s = 600\n");
    let mut settings =
        muster_config::compare::PublishedSettings::of(&load_booted(&workstation.run("").unwrap()));
    settings.revised.insert("healing.grace-s".to_owned());
    let running = RunningCluster { name: "muster".into(), release: "v1.36.3+k3s1".into(), settings };

    let answer = |text: &str| {
        workstation.write("settings.toml", text);
        let result = workstation.run_with(None, Some(&running), "");
        result.map_or_else(|error| format!("refused: {error:#}"), |made| made.notes.join("\n"))
    };
    for (text, words, is_refused) in [
        ("healing.drain-s = 90\nservers = 3", "would change no setting", false),
        ("servers = 5", "healing.drain-s: 90 -> 60\n  servers: 3 -> 5", false),
        ("healing.grace-s = 120", "muster config unset healing.grace-s", false),
        ("k3s.version = 'v1.36.4'", "v1.36.3+k3s1 -> v1.36.4+k3s1", false),
        ("k3s.version = 'v1.35.6'", "the cluster keeps v1.36.3+k3s1", false),
        ("k3s.version = 'v1.38.0'", "k3s.version is v1.38.0+k3s1", true),
        (
            "k3s.server-config.embedded-registry = true",
            "config set k3s.server-config.embedded-registry",
            true,
        ),
        (
            "k3s.server-config.kube-apiserver-arg = ['service-account-issuer=a']",
            "service-account-issuer",
            true,
        ),
        ("cluster = 'shop'", "cluster is shop", true),
        ("gossip-port = 7000", "gossip-port", true),
    ] {
        let said = answer(text);
        assert!(said.contains(words) && said.starts_with("refused") == is_refused, "{text}: {said}");
    }

    std::fs::remove_file(workstation.0.path().join("token")).unwrap();
    assert!(answer("").contains("does not have the cluster's token"));
    assert_eq!(workstation.token(), None);
}

const OBJECT: &str = "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: shop\n";

/// Runs the command with a `--file` for each of these names or paths.
fn run_with_files(files: &[(&str, &str)]) -> anyhow::Result<UserData> {
    let workstation = Workstation::new();
    let mut options = String::new();
    for (given, text) in files {
        let name = given.rsplit('/').next().unwrap();
        let place = if name == *given { String::new() } else { format!("{given}=") };
        workstation.write(name, text);
        options += &format!(" --file {place}{}/{name}", workstation.0.path().display());
    }
    workstation.run(&options)
}

#[test]
fn a_file_that_k3s_could_never_use_is_refused() {
    for (name, text, cause) in [
        ("app.yaml", &*format!("{OBJECT} labels: {{}}\n"), "app.yaml: line 5"),
        ("traefik.yaml", OBJECT, "such as traefik-config.yaml"),
        ("My_App.yaml", OBJECT, "a-z"),
        ("registries.yaml", "mirrors:\n  a:\n b:\n", "registries.yaml: line 3"),
        ("registries.yaml", "mirrors: {a: {endpoint: b}}", "mirrors: a: endpoint: k3s needs a list"),
        ("registries.yaml", "configs: {a: {tls: {insecure_skip_verify: 'true'}}}", "true or false"),
        ("config.yaml", "cluster-cidr: 10.52.0.0", "config.yaml:1"),
        ("config.yaml", "datastore-endpoint: postgres://k3s@db/k3s", "no cluster would be created"),
        ("/etc/rancher/k3s/config.yaml.d/a.yaml", "cluster-init: true", "does not start k3s"),
        ("config.yaml", "debug: true\n  v: 2\n", "config.yaml: line 2"),
        ("/etc/rancher/k3s/config.yaml.d/a.yaml", "node-label:\n\t- a=b\n", "a.yaml: line 2"),
        ("/var/lib/rancher/k3s/server/manifests/coredns.yaml", OBJECT, "its own add-on"),
        ("/var/lib/rancher/k3s/server/audit.yaml", OBJECT, "kind: Policy"),
    ] {
        let refusal = format!("{:#}", run_with_files(&[(name, text)]).err().expect(name));
        assert!(refusal.contains(cause), "{name}: {refusal}");
    }
}

#[test]
fn a_file_that_may_work_gets_a_warning() {
    let cases: [(&[(&str, &str)], &str); 7] = [
        (&[("registries.yaml", "mirror: {docker.io: {}}")], "does not know the key \"mirror\""),
        (&[("registries.yaml", "mirrors: {docker.io: {endpoints: [a]}}")], "endpoint and rewrite"),
        (&[("coredns.custom.yaml", OBJECT)], "own add-on"),
        (&[("shop.yaml", OBJECT), ("shop.v2.yaml", OBJECT)], "would delete the objects"),
        (&[("app.txt", OBJECT)], "end with .yaml"),
        (&[("config.yml", "debug: true")], "--file /etc/rancher/k3s/config.yaml.d/config.yml="),
        (&[("values.yaml", "a: [")], "It is no manifest either: line"),
    ];
    for (files, warning) in cases {
        let notes = run_with_files(files).unwrap().notes.concat();
        assert!(notes.contains(warning), "{files:?}: {notes}");
    }
}

#[test]
fn only_keys_that_a_machine_would_not_obey_get_a_warning() {
    let notes = |text| run_with_files(&[("config.yaml", text)]).unwrap().notes.concat();

    assert!(notes("server: https://10.0.0.9:6443").contains("no cluster is created"));
    assert!(notes("node-label: {a: b}").contains("k3s takes text"));
    assert!(!notes("cluster-cidr: 10.52.0.0/16\ndisable: [traefik]\ntls-san: [a]").contains("Warning"));
}

#[test]
fn disposable_machines_get_local_path_only_on_request() {
    for (options, is_left_out) in [
        ("--cloud aws", true),
        ("--leave-on-poweroff", true),
        ("--cloud aws --local-path", false),
        ("--cloud openstack", false),
        ("", false),
    ] {
        let files = written_files(&Workstation::new().run(options).unwrap().text);
        let skip = "/var/lib/rancher/k3s/server/manifests/local-storage.yaml.skip";
        assert_eq!(files.contains_key(skip), is_left_out, "{options}");
    }
}

#[test]
fn each_file_goes_where_k3s_reads_it() {
    let user_data = run_with_files(&[
        ("config.yaml", "kube-apiserver-arg: [audit-policy-file=/var/lib/rancher/k3s/server/audit.yaml]"),
        ("audit.yaml", "apiVersion: audit.k8s.io/v1\nkind: Policy\n"),
        ("registries.yml", "mirrors: {docker.io: {endpoint: [a]}}"),
        ("traefik.yaml.skip", ""),
        ("/var/lib/rancher/k3s/server/manifests/own/traefik.yaml", OBJECT),
    ])
    .unwrap();

    let files = written_files(&user_data.text);
    for path in [
        "/etc/rancher/k3s/config.yaml",
        "/etc/rancher/k3s/registries.yaml",
        "/var/lib/rancher/k3s/server/audit.yaml",
        "/var/lib/rancher/k3s/server/manifests/traefik.yaml.skip",
    ] {
        assert!(files.contains_key(path), "{path}");
    }
    assert!(!user_data.notes.concat().contains("Warning"), "{:?}", user_data.notes);
}

#[test]
fn a_config_of_k3s_does_not_bring_the_cluster_token_to_workers() {
    let workstation = Workstation::new();
    workstation.run("").unwrap();
    workstation.write("config.yaml", "token-file: /etc/rancher/k3s/token\n");

    let worker = workstation.run(&format!("--worker --file {}/config.yaml", workstation.0.path().display()));
    assert!(!worker.unwrap().text.contains(&workstation.token().unwrap()));
}

#[test]
fn a_key_that_is_cut_off_is_refused_unless_another_one_is_whole() {
    let workstation = Workstation::new();
    let option = format!("--ssh-key {}/key", workstation.0.path().display());
    let rsa = STANDARD.encode([&b"\0\0\0\x07ssh-rsa\0\0\0\x03\x01\0\x01\0\0\0\x1e"[..], &[7; 30]].concat());
    let ed25519 = STANDARD.encode([&b"\0\0\0\x0bssh-ed25519\0\0\0\x20"[..], &[7; 32]].concat());

    for (kind, key) in [("ssh-rsa", rsa), ("ssh-ed25519", ed25519)] {
        for length in [20, 24, 47, 48, key.len() - 4] {
            workstation.write("key", &format!("{kind} {}", &key[..length]));
            assert!(workstation.refusal(&option).contains("cut off"), "{kind} {length}");
        }

        workstation.write("key", &format!("no-pty {kind} {key}\n{kind} {}", &key[..48]));
        assert_eq!(workstation.run(&option).unwrap().notes.concat().matches("cut off").count(), 1);
    }

    workstation.write("key", "---- BEGIN SSH2 PUBLIC KEY ----\nAAAA\n---- END SSH2 PUBLIC KEY ----\n");
    assert!(workstation.refusal(&option).contains("ssh-keygen -i"));
}
