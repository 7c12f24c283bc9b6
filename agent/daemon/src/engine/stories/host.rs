//! Models of systemd and of a k3s server. The cluster is in k3s's files, so it moves and vanishes with them.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use muster_backup::snapshot;
use muster_core::config::{BinarySource, Settings};
use muster_core::decide::gate::{may_start, may_start_watched};
use muster_core::decide::testing::address;
use muster_core::k3s::K3sRole;
use muster_core::k3s::gate::GateLedger;
use muster_core::ledger::Record;
use muster_core::types::Known;
use muster_k3s::config::started::Started;
use muster_k3s::data::reset;
use muster_k3s::probe::gate_facts;
use muster_kube::NODE_ARGUMENTS;
use muster_sys::edge::http::HttpResponse;
use muster_sys::edge::{clock, fs};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use crate::engine::testing::{Bystander, Expected, Outside, Request, Story, reply};

pub type Condition = fn(&Host, &Outside) -> bool;

/// What a user has saved last, and what a backup has instead.
pub const LATEST_ORDER: &str = "the order of today";
pub const BACKED_UP_ORDER: &str = "the order of yesterday";
pub const RELEASE: &str = "v1.36.3+k3s1";

pub const UNIT: &str = "etc/systemd/system/k3s.service";
pub const CONFIG: &str = "etc/rancher/k3s/config.yaml";
pub const GATE_DROP_IN: &str = "etc/systemd/system/k3s.service.d/50-muster-gate.conf";
pub const DATABASE: &str = "var/lib/rancher/k3s/server/db/etcd/member/snap/db";
pub const SQLITE: &str = "var/lib/rancher/k3s/server/db/state.db";
const SETTINGS: &str = r#"
node-name = "node1"
servers = 1
founders = ["10.0.0.1"]
seeds = ["10.0.0.1"]
# The machine that runs the test may have a public address, next to which the default creates no cluster.
k3s.flannel-backend = "vxlan"
"#;
const BINARY: &str = "#!/bin/sh\n";
const WAL: &str = "var/lib/rancher/k3s/server/db/etcd/member/wal";
/// The numbers of etcd's members, as digits.
const MEMBERS: &str = "var/lib/rancher/k3s/server/db/etcd/member/members";
const TLS: &str = "var/lib/rancher/k3s/server/tls";
const RESET_UNIT: &str = "run/systemd/system/muster-reset.service";
pub const NODE: &str = "/api/v1/nodes/node1";

/// The CA of the user's cluster, and that of any cluster which k3s creates after it.
pub static CA: LazyLock<String> = LazyLock::new(make_certificate);
pub static OTHER_CA: LazyLock<String> = LazyLock::new(make_certificate);

fn make_certificate() -> String {
    rcgen::generate_simple_self_signed([]).unwrap().cert.pem()
}

#[derive(Default)]
pub struct Host {
    pub invariant: Option<Condition>,
    pub is_running: bool,
    pub is_enabled: bool,
    /// Whether etcd's other members answer.
    pub has_peers: bool,
    /// How often k3s has started, has started without data, and has reset etcd.
    pub starts: usize,
    pub empty_starts: usize,
    pub resets: usize,
    /// How many of the next resets fail, before they change anything.
    pub failing_resets: usize,
    /// Whether k3s exits in the middle of its move from sqlite to etcd.
    pub fails_to_migrate: bool,
    /// A flag that k3s gets from elsewhere than its files, from its next start on.
    pub stray_flag: Option<&'static str>,
    was_refused: bool,
    /// k3s's unit with its drop-in, as systemd has read them last.
    loaded_unit: Option<String>,
}

impl Host {
    /// Leaves a machine that has only Muster's settings and the binary of k3s.
    pub fn install(&mut self, outside: &mut Outside) {
        fs::remove_tree(&outside.paths.data_dir).unwrap();
        for number in 1..=3 {
            outside.api.remove(&format!("/api/v1/nodes/node{number}"));
        }
        outside.write("etc/muster/muster.toml", SETTINGS);
        outside.write(&outside.paths.binary, BINARY);
    }

    pub fn keeps_invariant(&self, outside: &Outside) -> bool {
        self.invariant.is_none_or(|invariant| invariant(self, outside))
    }

    pub fn write_through_api(&self, outside: &Outside, order: &str) {
        assert!(self.is_running);
        write_database(outside, &write_snapshot(outside, order));
    }

    /// Whether clients read this from the API.
    pub fn serves(&self, outside: &Outside, order: &str) -> bool {
        let has_it = [DATABASE, SQLITE].iter().any(|file| contains(&outside.paths.root.join(file), order));
        self.is_running && self.has_quorum(outside) && has_it
    }

    pub fn set_members(&self, outside: &Outside, members: &str) {
        outside.write(MEMBERS, members);
    }

    pub fn members(&self, outside: &Outside) -> String {
        outside.read(MEMBERS).unwrap_or_default()
    }

    fn has_quorum(&self, outside: &Outside) -> bool {
        self.has_peers || self.members(outside).len() <= 1
    }

    pub fn reload(&mut self, outside: &Outside) {
        let drop_in = outside.read(GATE_DROP_IN).unwrap_or_default();
        self.loaded_unit = outside.read(UNIT).map(|unit| unit + &drop_in);
    }

    /// Starts the unit, as an operator or a boot would.
    pub fn start(&mut self, outside: &mut Outside) -> Option<()> {
        if self.loaded_unit.is_none() {
            self.reload(outside);
        }
        let unit = self.loaded_unit.clone()?;
        if self.is_running {
            return Some(());
        }
        self.was_refused = !passes_gate(outside, &unit);
        if self.was_refused {
            return Some(());
        }

        Started::record_start(&outside.paths);
        self.starts += 1;
        if outside.has(SQLITE) && !outside.has(WAL) && unit.contains("K3S_CLUSTER_INIT=true") {
            write_database(outside, &write_snapshot(outside, &outside.read(SQLITE).unwrap()));
            if self.fails_to_migrate {
                return Some(());
            }
            let sqlite = outside.paths.root.join(SQLITE);
            fs::rename(&sqlite, &sqlite.with_extension("db.migrated")).unwrap();
        } else if !outside.has(SQLITE) && !outside.has(WAL) {
            write_database(outside, &write_snapshot(outside, "nothing"));
            write_certificates(outside, if self.empty_starts == 0 { &CA } else { &OTHER_CA });
            self.empty_starts += 1;
        }
        register_node(outside, self.stray_flag);
        self.is_running = true;
        Some(())
    }

    /// `k3s server --cluster-reset`, which has ended by the time that Muster looks.
    fn reset(&mut self, outside: &mut Outside) -> Option<()> {
        assert!(!self.is_running, "etcd is reset under a running k3s");
        let unit = outside.read(RESET_UNIT)?;
        let word_after = |text: &str| Some(unit.split_once(text)?.1.split_whitespace().next()?.to_owned());
        let log = word_after("StandardOutput=append:").unwrap();
        assert!(outside.has(word_after("--config ").unwrap().trim_matches('"')), "the reset has no settings");
        if self.failing_resets > 0 {
            self.failing_resets -= 1;
            outside.write(log, "level=fatal msg=\"no space left on device\"\n");
            return Some(());
        }

        match word_after("--cluster-reset-restore-path ") {
            Some(snapshot) => {
                // k3s keeps the data that it replaces.
                let etcd = outside.paths.data_dir.join("server/db/etcd");
                if outside.has(&etcd) {
                    fs::rename(&etcd, &etcd.with_file_name(format!("etcd-old-{}", self.resets))).unwrap();
                }
                write_database(outside, Path::new(snapshot.trim_matches('"')));
                write_certificates(outside, &CA);
            }
            None => assert!(outside.has(WAL), "a reset without data would create an empty cluster"),
        }
        self.set_members(outside, "1");
        self.resets += 1;
        outside.write(log, reset::SUCCESS_MESSAGE);
        Some(())
    }

    fn show(&self, outside: &Outside, unit: &str) -> String {
        if unit != "k3s.service" || self.loaded_unit.is_none() && !outside.has(UNIT) {
            return "LoadState=not-found\n".to_owned();
        }
        let (active, sub) = if self.is_running { ("active", "running") } else { ("inactive", "dead") };
        let result = if self.was_refused { "exec-condition" } else { "success" };
        let at_boot = if self.is_enabled { "enabled" } else { "disabled" };
        format!(
            "LoadState=loaded\nActiveState={active}\nSubState={sub}\nResult={result}\nUnitFileState={at_boot}\n"
        )
    }

    fn list_members(&self, outside: &Outside) -> Value {
        let mut members = Vec::new();
        for digit in self.members(outside).bytes() {
            let number = digit - b'0';
            let url = format!("https://{}:2380", address(number));
            members
                .push(json!({ "ID": number, "name": format!("node{number}-0123abcd"), "peerURLs": [url] }));
        }
        json!({ "members": members })
    }
}

fn passes_gate(outside: &Outside, unit: &str) -> bool {
    if !unit.contains(" gate server") {
        return true;
    }
    let paths = &outside.paths;
    let facts =
        gate_facts(paths, ledger(outside).map_or(Known::Absent, |one| Known::Yes(GateLedger::of(&one))));
    if unit.contains("--watched") {
        return may_start_watched(K3sRole::Server, &facts).is_ok();
    }
    may_start(K3sRole::Server, &facts, &paths.data_dir).is_ok()
}

pub fn ledger(outside: &Outside) -> Option<Record> {
    muster_sys::ledger::peek(&outside.paths.state_dir).unwrap()
}

/// A snapshot of etcd with one object.
pub fn write_snapshot(outside: &Outside, order: &str) -> PathBuf {
    let file = outside.paths.root.join("snapshot");
    snapshot::testing::snapshot(&file, &[("/registry/configmaps/shop/order", Some(order))]);
    file
}

fn write_database(outside: &Outside, snapshot: &Path) {
    // The database is a snapshot without its checksum.
    let bytes = std::fs::read(snapshot).unwrap();
    outside.write(DATABASE, &bytes[..bytes.len() - 32]);
    let log = include_bytes!("../../../../k3s/src/data/reset/voter.wal");
    outside.write(format!("{WAL}/0000000000000000-0000000000000000.wal"), log);
    outside.write(outside.paths.data_dir.join("server/db/etcd/name"), "node1-0123abcd");
    if !outside.has(MEMBERS) {
        outside.write(MEMBERS, "1");
    }
}

pub fn write_certificates(outside: &Outside, ca: &str) {
    let for_api = ["server-ca.crt", "client-admin.crt", "client-admin.key"];
    for name in for_api.iter().chain(&["etcd/server-ca.crt", "etcd/client.crt", "etcd/client.key"]) {
        outside.write(format!("{TLS}/{name}"), ca);
    }
}

/// k3s records its flags on its Node, with those of its configuration files.
fn register_node(outside: &mut Outside, stray_flag: Option<&str>) {
    let mut arguments = vec!["server".to_owned()];
    arguments.extend(stray_flag.map(str::to_owned));
    let mut files = vec![outside.paths.config()];
    let drop_ins = outside.paths.config().with_extension("yaml.d");
    let names = fs::known_names(&drop_ins).into_result().unwrap().unwrap_or_default();
    files.extend(names.iter().map(|name| drop_ins.join(name)));
    for text in files.iter().filter_map(|file| outside.read(file)) {
        let keys: serde_json::Map<String, Value> = serde_saphyr::from_str(&text).unwrap();
        for (key, value) in keys {
            for item in value.as_array().cloned().unwrap_or(vec![value]) {
                arguments.push(format!("--{}", key.trim_end_matches('+')));
                arguments.push(item.as_str().map_or_else(|| item.to_string(), str::to_owned));
            }
        }
    }

    if !outside.api.has(NODE) {
        outside.api.put(NODE, json!({}));
    }
    let now = clock::utc(clock::wall_seconds()) + "Z";
    let change = json!({
        "metadata": {
            "labels": { muster_kube::CONTROL_PLANE: "true" },
            "annotations": { NODE_ARGUMENTS: json!(arguments).to_string(), muster_kube::NODE_ENVIRONMENT: "{}" },
        },
        "status": {
            "conditions": [{ "type": "Ready", "status": "True", "lastHeartbeatTime": now }],
            "addresses": [{ "type": "InternalIP", "address": address(1) }],
            "nodeInfo": { "kubeletVersion": RELEASE },
        },
    });
    outside.api.merge(NODE, &change);
}

fn contains(file: &Path, text: &str) -> bool {
    String::from_utf8_lossy(&std::fs::read(file).unwrap_or_default()).contains(text)
}

/// Whether a database in k3s's data directory, or next to it, has this text.
pub fn is_on_disk(outside: &Outside, text: &str) -> bool {
    search(fs::directory_of(&outside.paths.data_dir), text)
}

fn search(path: &Path, text: &str) -> bool {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| search(&entry.path(), text)),
        Err(_) => (path.ends_with("snap/db") || path.ends_with("db/state.db")) && contains(path, text),
    }
}

impl Story for Host {
    type Driver = Bystander;
    const STEPS: &[Expected] = &[];

    fn list() -> Vec<Self> {
        Vec::new()
    }

    /// Commands to systemd, and changes of files. Reports repeat on every tick, and decide nothing.
    fn is_effect(call: &str) -> bool {
        let Some((verb, target)) = call.split_once(' ') else { return false };
        match verb {
            "run" => target.starts_with("systemctl") && !target.contains("reset-failed"),
            _ if target.starts_with('/') => false,
            _ => !target.starts_with("run/muster/") && !target.contains("decisions"),
        }
    }

    fn configure(&mut self, outside: &Outside, settings: &mut Settings) {
        settings.k3s.sources = vec![BinarySource::Path(outside.paths.root.join("opt/k3s"))];
        settings.k3s.sha256 = Some(hex::encode(digest(&SHA256, BINARY.as_bytes())));
        RELEASE.clone_into(&mut settings.k3s.version);
    }

    fn run_command(&mut self, outside: &mut Outside, line: &str) -> Option<String> {
        let words = Vec::from_iter(line.split(' ').filter(|word| !word.starts_with("--")));
        match words[..] {
            [program] if program.ends_with("k3s") => {
                return Some(format!("k3s version {RELEASE} (0123abcd)\n"));
            }
            ["systemctl", "show", ref units @ ..] => {
                return Some(Vec::from_iter(units.iter().map(|unit| self.show(outside, unit))).join("\n"));
            }
            ["systemctl", "daemon-reload"] => self.reload(outside),
            ["systemctl", "start", "k3s.service"] => self.start(outside)?,
            ["systemctl", "start", "muster-reset.service"] => self.reset(outside)?,
            ["systemctl", "stop", "k3s.service"] => self.is_running = false,
            ["systemctl", "enable", "k3s.service"] => self.is_enabled = true,
            ["systemctl", "disable", "k3s.service"] => self.is_enabled = false,
            ["systemctl", "reset-failed", _] | ["journalctl", ..] => {}
            _ => return None,
        }
        Some(String::new())
    }

    fn is_listening(&self, request: &Request) -> bool {
        let host = request.uri().host().unwrap_or_default();
        self.is_running && (host == "127.0.0.1" || host == address(1).to_string() || self.has_peers)
    }

    fn answer(&mut self, outside: &mut Outside, request: &Request) -> Option<HttpResponse> {
        let has_quorum = self.has_quorum(outside);
        Some(match request.uri().path() {
            "/ping" => reply(200, "pong"),
            "/cacerts" => reply(200, outside.read(format!("{TLS}/server-ca.crt"))?),
            "/health" => reply(200, json!({ "health": has_quorum.to_string() })),
            _ if !has_quorum => reply(500, "etcdserver: no leader"),
            "/readyz" => reply(200, "ok"),
            "/db/info" | "/v3/cluster/member/list" => reply(200, self.list_members(outside)),
            "/v3/maintenance/status" => reply(200, json!({ "header": {}, "leader": "1" })),
            // Enough entries make etcd write a snapshot.
            path if path.starts_with("/v3/kv/") => {
                outside
                    .write(Path::new(DATABASE).with_file_name("0000000000000002-0000000000002711.snap"), "");
                reply(200, "{}")
            }
            _ => return None,
        })
    }

    fn is_at_goal(&self, _: &Outside) -> bool {
        unreachable!("each story of the kernel names its own goal")
    }

    fn is_safe(&self, outside: &Outside) -> bool {
        self.keeps_invariant(outside)
    }
}
