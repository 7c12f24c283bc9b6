use muster_config::ConfigError;
use muster_sys::edge::fs;
use serde_json::json;

use super::*;
use crate::config::spec::Passwords;

const TOKEN_FILE: &str = "token-file = \"/etc/muster/token\"\n";

/// A root directory with files in it.
struct Root(tempfile::TempDir);

impl Root {
    fn with_token() -> Self {
        let root = Self(tempfile::tempdir().unwrap());
        root.put("/etc/muster/token", "canary-0123456789abcdef\n");
        root
    }

    fn put(&self, path: &str, text: &str) {
        let path = self.0.path().join(path.trim_start_matches('/'));
        fs::create_directory(fs::directory_of(&path), 0o755).unwrap();
        fs::write_atomic(&path, text.as_bytes(), 0o600).unwrap();
    }

    fn loaded(&self) -> Loaded {
        load(self.0.path(), &Env::default(), &Flags::default()).unwrap_or_else(|errors| panic!("{errors}"))
    }

    fn put_and_load(&self, text: &str) -> Settings {
        self.put("/etc/muster/muster.toml", text);
        self.loaded().settings
    }

    fn refused(&self) -> Vec<String> {
        let errors = load(self.0.path(), &Env::default(), &Flags::default()).expect_err("a refusal");
        errors.problems.iter().map(ConfigError::line).collect()
    }
}

const K3S_FILE: &str = "/etc/rancher/k3s/config.yaml";

/// A single machine with k3s's own `config.yaml`.
fn with_k3s_file(text: &str) -> Root {
    let root = Root::with_token();
    root.put("/etc/muster/muster.toml", &format!("{TOKEN_FILE}servers = 1\n"));
    root.put(K3S_FILE, text);
    root
}

fn make_member(root: &Root) {
    root.put(
        "/var/lib/muster/ledger.json",
        include_str!("../../../testdata/released/659c1a1/ledger-server.json"),
    );
}

#[test]
fn unset_keys_come_from_k3s_own_files() {
    let root = with_k3s_file(
        "debug: true\ncluster-cidr: 10.52.1.0/16\ndisable: traefik,servicelb\nflannel-backend: none\n",
    );
    root.put("/etc/rancher/k3s/config.yaml.d/10-net.yaml", "flannel-backend: host-gw\n");
    root.put("/etc/default/k3s", "K3S_DATA_DIR=/srv/k3s\n");
    let Loaded { settings: Settings { k3s, .. }, shown, .. } = root.loaded();
    assert_eq!((&*k3s.cluster_cidr, &*k3s.flannel_backend), ("10.52.0.0/16", "host-gw"));
    assert_eq!((k3s.disable, k3s.data_dir), (vec!["traefik".into(), "servicelb".into()], "/srv/k3s".into()));
    let row = shown.iter().find(|row| row.key == "k3s.cluster-cidr").unwrap();
    assert_eq!(row.origin, format!("{K3S_FILE}:2"));
}

#[test]
fn musters_own_key_wins_over_k3s_file() {
    let root = with_k3s_file("cluster-cidr: 10.52.0.0/16\n");
    let settings =
        root.put_and_load(&format!("{TOKEN_FILE}servers = 1\nk3s.cluster-cidr = \"10.42.0.0/16\"\n"));
    assert_eq!(settings.k3s.cluster_cidr, "10.42.0.0/16");
}

#[test]
fn a_member_keeps_what_it_took_when_the_file_changes() {
    let root = with_k3s_file("data-dir: /srv/k3s\n");
    load_making_token(root.0.path(), &Env::default(), &Flags::default(), || unreachable!()).unwrap();
    make_member(&root);
    root.put(K3S_FILE, "disable: [traefik]\n");
    let k3s = root.loaded().settings.k3s;
    assert_eq!((k3s.data_dir, k3s.disable), ("/srv/k3s".into(), vec![]));
}

#[test]
fn a_member_of_an_older_version_takes_nothing() {
    let root = with_k3s_file("cluster-cidr: 10.52.0.0/16\ndata-dir: /srv/k3s\n");
    make_member(&root);
    let k3s = root.loaded().settings.k3s;
    assert_eq!((&*k3s.cluster_cidr, k3s.data_dir), ("10.42.0.0/16", "/var/lib/rancher/k3s".into()));
}

#[test]
fn a_node_name_in_k3s_file_is_shown_and_checked() {
    let loaded = with_k3s_file("node-name: Rack-1\n").loaded();
    assert_eq!(loaded.shown.iter().find(|row| row.key == "node-name").unwrap().value, "rack-1");
    assert_eq!(loaded.settings.node_name, None, "a member would be renamed");
    let refused = with_k3s_file("node-name: Rack_One\n").refused();
    assert!(
        refused[0].starts_with("node-name = \"rack_one\" (/etc/rancher/k3s/config.yaml:1)"),
        "{refused:?}"
    );
}

#[test]
fn a_worker_token_gives_only_the_password_of_agents() {
    let server = Root::with_token().put_and_load(TOKEN_FILE);
    let worker = Root::with_token();
    worker.put("/etc/muster/token", server.cluster_keys().unwrap().worker_token.expose());
    let settings = format!("{TOKEN_FILE}role = \"agent\"\n");

    let passwords = Passwords::of(&worker.put_and_load(&settings));
    assert_eq!(passwords.agent, Passwords::of(&server).agent);
    assert!(passwords.server.expose().is_empty(), "no server is made of it");

    worker.put("/etc/muster/agent", "agent-password\n");
    let own = worker.put_and_load(&format!("{settings}k3s.agent-token-file = \"/etc/muster/agent\""));
    assert_eq!(Passwords::of(&own).agent.expose(), "agent-password");
}

#[test]
fn the_flags_of_k3s_file_lie_beneath_musters_and_each_has_its_origin() {
    let root = with_k3s_file(
        "token: hunter2\ntls-san: [k3s.example.org]\netcd-snapshot-retention: 9\nsecrets-encryption: true\n\
         kubelet-arg: [feature-gates=A=true, max-pods=250]\nkube-proxy-arg: v=1\n",
    );
    let flags = "etcd-snapshot-retention = 3\nkubelet-arg = ['max-pods=99']\n'kube-proxy-arg+' = 'v=2'";
    root.put("/etc/muster/conf.d/flags.toml", &format!("[k3s.server-config]\n{flags}"));
    let Loaded { settings, values, .. } = root.loaded();

    let of_servers = json!({
        "etcd-snapshot-retention": 3,
        "kube-proxy-arg+": ["v=1", "v=2"],
        "kubelet-arg": ["feature-gates=A=true", "max-pods=99"],
        "secrets-encryption": true,
    });
    assert_eq!(json!(settings.k3s.server_config), of_servers);
    let of_agents = Vec::from_iter(settings.k3s.agent_config.keys());
    assert_eq!(of_agents, ["kube-proxy-arg", "kubelet-arg"], "an agent exits on a server's flag");
    assert_eq!(settings.k3s.local_tls_san, ["k3s.example.org"]);
    assert!(values["k3s.server-config.secrets-encryption"].origin.to_string().ends_with("config.yaml:4"));
}

/// Muster 0.7.0 compares neither, and a file for joining another cluster often has that cluster's name in `tls-san`.
#[test]
fn k3s_file_changes_neither_the_parameters_nor_the_known_hosts() {
    let settings =
        with_k3s_file("secrets-encryption: true\ntls-san: [other.example.org]\n").loaded().settings;

    assert_eq!(settings.parameters(), with_k3s_file("debug: true\n").loaded().settings.parameters());
    assert!(!settings.lists_host("other.example.org"));
}

#[test]
fn an_edit_of_k3s_file_gives_the_same_flags_as_a_new_start() {
    let root = with_k3s_file("debug: true\ntls-san: [a.example.org]\n");
    let mut running = root.loaded();
    let read = || own::read_operators_file(&Paths::under(root.0.path()));
    assert!(!running.set_k3s_file(read()));

    root.put(K3S_FILE, "v: 2\n");
    assert!(running.set_k3s_file(read()));
    assert_eq!(json!(running.settings.k3s.server_config), json!({ "v": 2 }));
    assert!(running.settings.k3s.local_tls_san.is_empty() && running.can_switch_to(&root.loaded()));
}

/// The invariant: once a server has served, no settings change its cluster's permanent values.
#[test]
fn a_cluster_keeps_its_networks_whatever_the_settings_say_later() {
    let root = Root::with_token();
    make_member(&root);
    let record = muster_sys::ledger::peek(&root.0.path().join("var/lib/muster")).unwrap().unwrap();
    let keys = json!({ "cluster-cidr": "10.42.0.0/16", "service-cidr": "10.43.0.0/16", "cluster-domain": "cluster.local" });
    let kept = json!({ "certificate": record.certificate.unwrap().ca_hash, "keys": keys });
    root.put("/var/lib/muster/k3s-cluster.json", &kept.to_string());
    let founded = root.put_and_load(TOKEN_FILE).k3s;
    assert_eq!(root.loaded().permanent_warning, None);

    let later = "cluster-cidr = '10.52.0.0/16'\nservice-cidr = '10.53.0.0/16'\ncluster-dns = '10.53.0.9'\n\
                 cluster-domain = 'other.example'";
    assert_eq!(
        root.put_and_load(&format!("{TOKEN_FILE}[k3s]\n{later}")).k3s.shared_flags(),
        founded.shared_flags()
    );
    let Loaded { permanent_warning: kept, values, .. } = root.loaded();
    assert!(kept.unwrap().next.contains("k3s.cluster-cidr = \"10.42.0.0/16\""));
    assert_eq!(values["k3s.cluster-cidr"].origin.to_string(), "the running cluster");
}
