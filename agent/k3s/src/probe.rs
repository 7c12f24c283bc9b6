//! Reads the full state of k3s on this node: files, units, endpoints, journal. Also reads the facts for the gate.
//! "Foreign" services and files are those that Muster did not write.
//!
//! It is cheap when nothing runs. Endpoints are probed only while a unit is up, and the journal is read only
//! when a unit is unhealthy. The binary is hashed and run for its version only when the file changes.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_core::decide::Learner;
use muster_core::k3s::facts::{DiskFacts, ForeignConfigFile, ForeignKind};
use muster_core::k3s::gate::{GateFacts, GateLedger};
use muster_core::k3s::token::TokenFile;
use muster_core::k3s::{ConfigFile, K3sRole};
use muster_core::types::{Datastore, Instant, Known, Secret, lock, server_url, try_known, try_yes};
use muster_kube::{KubeReader, NodeInfo};
use muster_sys::edge::http::{Http, HttpError, HttpRequest};
use muster_sys::edge::systemd::{Init, UnitState};
use muster_sys::edge::{clock, fs};

use super::ca::CaBundle;
use super::config::extra_files::{extra_config_files, text_for_k3s};
use super::config::permanent::Permanent;
use super::config::render::is_musters_service;
use super::data::{data_mounts, discard};
use super::etcd::learner;
use super::facts::{
    EndpointFacts, InstalledBinary, K3sFacts, ListedMember, discount_stale_ready,
    find_conflicting_unit_settings, list_cluster_deciding_keys, parse_health, parse_version,
};
use super::release::fetch::{BinaryRunner, sum_of_file};
use super::service::exits::CrashLoopDetector;
use super::service::logtext::{self, JournalFinding};
use super::service::{foreign_service, permit};
use super::supervisor::{SupervisorApi, TIMEOUT};
use super::{Paths, loopbacks};

/// Lines of the journal that are read: two starts of k3s, at about 600 lines each.
const TAIL_LINES: usize = 1_500;
/// How long the journal is cached. Reading it costs more than all other probes.
const JOURNAL_CACHE_LIFETIME: Duration = Duration::from_secs(2);
const CONTAINERD_SOCKET: &str = "run/k3s/containerd/containerd.sock";
/// The timeout for asking etcd whether it is a learner. A starting etcd accepts connections and does not answer.
const LEARNER_TIMEOUT: Duration = Duration::from_millis(500);
const LEARNER_INTERVAL: Duration = Duration::from_millis(250);
/// How often to look for the tombstone, the file that k3s writes when its etcd member is removed. A healthy k3s
/// answers before the first look, so a tombstone that an operator placed does not make it seem removed.
const REMOVAL_INTERVAL: Duration = Duration::from_millis(500);
const TOMBSTONE: &str = "server/db/etcd/tombstone";

/// Ports on loopback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    /// Supervisor and API of a server.
    pub supervisor: u16,
    /// An agent's local balancer.
    pub balancer: u16,
    /// etcd's plain health listener.
    pub etcd_health: u16,
}

impl Default for Ports {
    fn default() -> Self {
        Self { supervisor: 6443, balancer: 6444, etcd_health: 2381 }
    }
}

pub struct Probe {
    paths: Paths,
    ports: Ports,
    node_name: String,
    /// k3s releases before April 2024 require it to list etcd's members (`/db/info`), even on loopback.
    server_password: Option<Secret>,
    init: Arc<dyn Init>,
    runner: Arc<dyn BinaryRunner>,
    http: Arc<Http>,
    binary: Mutex<Option<(FileIdentity, InstalledBinary)>>,
    journal: Mutex<Option<JournalCache>>,
    exits: Mutex<CrashLoopDetector>,
}

/// The cached findings of the journal. They are valid only while the role and the unit's state stay the same.
struct JournalCache {
    read_at: Instant,
    role: K3sRole,
    unit: UnitState,
    findings: Known<Vec<JournalFinding>>,
}

/// The metadata that distinguishes one file from another without reading it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct FileIdentity {
    path: PathBuf,
    device: u64,
    inode: u64,
    size: u64,
    modified: (i64, i64),
}

/// Why this server's etcd member does not vote.
enum NonVoter {
    Learner(Learner),
    Removed,
}

impl Probe {
    pub fn new(
        paths: Paths,
        node_name: String,
        server_password: Option<Secret>,
        init: Arc<dyn Init>,
        runner: Arc<dyn BinaryRunner>,
        http: Arc<Http>,
    ) -> Self {
        let ports = Ports::default();
        Self {
            paths,
            ports,
            node_name,
            server_password,
            init,
            runner,
            http,
            binary: Mutex::default(),
            journal: Mutex::default(),
            exits: Mutex::default(),
        }
    }

    pub fn rename(&mut self, node: &str) {
        node.clone_into(&mut self.node_name);
    }

    /// Takes at most a few seconds, even if nothing answers.
    pub async fn read(&self) -> K3sFacts {
        let services = [K3sRole::Server.service(), K3sRole::Agent.service()];
        let mut units = self.init.states(&services).await.into_iter();
        let unreported = || Known::unknown("a unit", "the init system did not report its state");
        let mut server_unit = units.next().unwrap_or_else(unreported);
        let mut agent_unit = units.next().unwrap_or_else(unreported);
        let foreign_services = list_foreign_services(&self.paths);
        // A foreign service next to Muster's own is reported separately, and must not count as this node's k3s.
        let competing_service =
            foreign_service::find_competing_role(&foreign_services, &server_unit, &agent_unit);
        match competing_service {
            Some(K3sRole::Server) => server_unit = Known::Absent,
            Some(K3sRole::Agent) => agent_unit = Known::Absent,
            None => {}
        }
        let config = config(&self.paths);
        let mut facts = K3sFacts {
            node_name: self.node_name.clone(),
            binary: self.probe_binary().await,
            token: token(&config),
            config,
            foreign: foreign(&self.paths),
            disk: disk(&self.paths),
            server_unit,
            agent_unit,
            foreign_services,
            competing_service,
            has_issued_certificate: exists(&self.paths.data_dir.join("server/tls/client-admin.crt")),
            endpoints: Known::Absent,
            findings: Known::Absent,
        };
        facts.endpoints = match facts.running_role() {
            Known::Yes(role) => Known::Yes(self.probe_endpoints(role, &facts).await),
            Known::Absent => Known::Absent,
            Known::Unknown(unread) => Known::Unknown(unread),
        };
        facts.findings = self.read_journal(&facts).await;
        facts
    }

    async fn probe_binary(&self) -> Known<InstalledBinary> {
        let path = &self.paths.binary;
        let identity = try_yes!(identity(path));
        if let Some((cached_identity, binary)) = &*lock(&self.binary)
            && *cached_identity == identity
        {
            return Known::Yes(binary.clone());
        }
        let sha256 = match sum_of_file(path).await {
            Ok(Some(sum)) => Known::Yes(sum),
            Ok(None) => return Known::Absent,
            Err(error) => Known::unknown(path.display().to_string(), error.io().to_string()),
        };
        let line = self.runner.version_line(path).await;
        let version = Known::of_result(format!("the version of {}", path.display()), line).and_then(|line| {
            parse_version(&line).map_or(Known::Absent, |version| Known::Yes(version.to_owned()))
        });
        let binary = InstalledBinary { version, sha256 };
        // The next tick retries after a failure.
        if !binary.version.is_unknown() && !binary.sha256.is_unknown() {
            *lock(&self.binary) = Some((identity, binary.clone()));
        }
        Known::Yes(binary)
    }

    async fn probe_endpoints(&self, role: K3sRole, facts: &K3sFacts) -> EndpointFacts {
        let port = match role {
            K3sRole::Server => self.ports.supervisor,
            K3sRole::Agent => self.ports.balancer,
        };
        let supervisor = SupervisorApi::new(&self.http);
        let [v4, v6] = loopbacks(port);
        let (at, ping) = match supervisor.ping(&format!("https://{v4}")).await {
            Known::Absent => (v6, supervisor.ping(&format!("https://{v6}")).await),
            answer => (v4, answer),
        };
        if ping.is_absent() {
            // Nothing listens yet, so the other endpoints would refuse the connection, too.
            return EndpointFacts {
                ping,
                ca: Known::Absent,
                members: Known::Absent,
                etcd_healthy: Known::Absent,
                api_ready: Known::Absent,
                node: Known::Absent,
                learner: None,
            };
        }
        // While its etcd member is a learner or removed, k3s leaves most requests unanswered. Stop waiting as soon
        // as either is detected, rather than run into each timeout.
        if let Some(learner) = self.find_learner(facts).await {
            return self.probe_non_voter(NonVoter::Learner(learner), at, ping).await;
        }
        let non_voter = tokio::select! {
            answers = self.ask_endpoints(role, facts, at, ping.clone()) => return answers,
            learner = self.await_learner(facts) => NonVoter::Learner(learner),
            () = self.await_removal(), if role == K3sRole::Server => NonVoter::Removed,
        };
        self.probe_non_voter(non_voter, at, ping).await
    }

    /// Asks only for the CA. The other facts follow from the state of the etcd member.
    async fn probe_non_voter(&self, non_voter: NonVoter, at: SocketAddr, ping: Known<()>) -> EndpointFacts {
        let (cause, learner) = match non_voter {
            NonVoter::Learner(learner) => ("this server is not a voting etcd member yet", Some(learner)),
            NonVoter::Removed => ("this server's etcd member was removed", None),
        };
        EndpointFacts {
            ping,
            ca: SupervisorApi::new(&self.http).cacerts_hash(&format!("https://{at}")).await,
            members: Known::unknown("the members of etcd", cause),
            etcd_healthy: Known::Yes(false),
            api_ready: Known::Yes(false),
            node: Known::unknown("this machine's Node", cause),
            learner,
        }
    }

    async fn ask_endpoints(
        &self,
        role: K3sRole,
        facts: &K3sFacts,
        at: SocketAddr,
        ping: Known<()>,
    ) -> EndpointFacts {
        let datastore = facts.datastore();
        let supervisor = SupervisorApi::new(&self.http);
        let base = format!("https://{at}");
        let api = KubeReader::local(&self.http, role, &self.paths, at);
        let (ca, members, etcd_healthy, api_ready, node) = tokio::join!(
            supervisor.cacerts_hash(&base),
            async {
                match (role, datastore, &api) {
                    (K3sRole::Server, Datastore::Etcd, _) => self.members(&supervisor, &base).await,
                    (K3sRole::Server, Datastore::Database, Known::Yes(api)) => list_servers(api).await,
                    (K3sRole::Server, Datastore::Database, _) | (K3sRole::Agent, ..) => Known::Absent,
                }
            },
            async {
                match (role, datastore) {
                    (K3sRole::Server, Datastore::Etcd) => self.etcd_health().await,
                    (K3sRole::Server, Datastore::Database) | (K3sRole::Agent, _) => Known::Absent,
                }
            },
            async { try_yes!(api.as_ref()).ready().await },
            // `api` is absent without this node's certificate. The node has then never registered from this disk.
            async { try_yes!(api.as_ref()).node(&self.node_name).await },
        );
        let etcd_healthy = match (role, datastore) {
            // The API is ready only while its datastore answers.
            (K3sRole::Server, Datastore::Database) => api_ready.clone(),
            (K3sRole::Server, Datastore::Etcd) | (K3sRole::Agent, _) => etcd_healthy,
        };
        let k3s_uptime = facts.unit(role).yes().and_then(|unit| clock::process_seconds(unit.main_pid));
        let node = node.map(|node| discount_stale_ready(node, k3s_uptime, clock::wall_seconds()));
        EndpointFacts { ping, ca, members, etcd_healthy, api_ready, node, learner: None }
    }

    /// Completes when k3s has written the tombstone. k3s may run for ten seconds after that.
    async fn await_removal(&self) {
        loop {
            tokio::time::sleep(REMOVAL_INTERVAL).await;
            if exists(&self.paths.data_dir.join(TOMBSTONE)).yes().is_some() {
                return;
            }
        }
    }

    async fn await_learner(&self, facts: &K3sFacts) -> Learner {
        loop {
            tokio::time::sleep(LEARNER_INTERVAL).await;
            if let Some(learner) = self.find_learner(facts).await {
                return learner;
            }
        }
    }

    /// The local etcd member, if it is a learner. Only a server whose unit is still starting can be one.
    async fn find_learner(&self, facts: &K3sFacts) -> Option<Learner> {
        let unit = facts.server_unit.yes().filter(|unit| unit.active != "active" && unit.is_up())?;
        let request = learner::find_own_learner_id(&self.http, &self.paths);
        let member = tokio::time::timeout(LEARNER_TIMEOUT, request).await.ok()??;
        let runtime_is_up =
            tokio::net::UnixStream::connect(self.paths.root.join(CONTAINERD_SOCKET)).await.is_ok();
        Some(Learner { member, runtime_is_up, has_crashed: unit.restarts > 0 })
    }

    async fn members(&self, supervisor: &SupervisorApi<'_>, base: &str) -> Known<Vec<ListedMember>> {
        let ca = try_yes!(ca_of_servers(&self.paths));
        supervisor.members(base, &ca, self.server_password.as_ref()).await
    }

    /// Whether this member is in touch with a quorum. An alarm stops writes but removes no vote, so a full
    /// database is not a lost quorum.
    async fn etcd_health(&self) -> Known<bool> {
        for at in loopbacks(self.ports.etcd_health) {
            let url = format!("http://{at}/health?exclude=NOSPACE&exclude=CORRUPT");
            let request = HttpRequest::anonymous(&url, TIMEOUT, /* most_bytes: */ 4096);
            return match self.http.get(&request).await {
                // etcd answers 503 with the same body when it is not healthy.
                Ok(answer) => match parse_health(&answer.body) {
                    Some(healthy) => Known::Yes(healthy),
                    None => Known::unknown(url, format!("{}: {}", answer.status, answer.excerpt())),
                },
                Err(HttpError::Refused { .. }) => continue,
                Err(error) => Known::unknown(url, error.to_string()),
            };
        }
        Known::Absent
    }

    async fn read_journal(&self, facts: &K3sFacts) -> Known<Vec<JournalFinding>> {
        let ready = facts.node_ready() == Known::Yes(true);
        let role = try_yes!(choose_journal(&facts.server_unit, &facts.agent_unit, ready));
        let unit = facts.unit(role).yes().cloned().unwrap_or_default();
        let now = clock::now();
        let keeps_exiting = lock(&self.exits).observe(now, unit.restarts);
        if let Some(last) = &*lock(&self.journal)
            && (last.role, &last.unit) == (role, &unit)
            && now - last.read_at < JOURNAL_CACHE_LIFETIME
        {
            return last.findings.clone();
        }
        let findings = self.init.tail(role.service(), TAIL_LINES).await.and_then(|tail| {
            let has_restarted = unit.restarts > 0;
            let mut findings = logtext::read_runs(&tail, has_restarted);
            if keeps_exiting {
                logtext::add_crash_loop(&tail, &mut findings);
            }
            if findings.is_empty() { Known::Absent } else { Known::Yes(findings) }
        });
        let journal = JournalCache { read_at: now, role, unit, findings: findings.clone() };
        *lock(&self.journal) = Some(journal);
        findings
    }
}

/// The servers of a cluster in an external database. No etcd lists them, so their Nodes count.
async fn list_servers(api: &KubeReader<'_>) -> Known<Vec<ListedMember>> {
    match api.nodes(&format!("{}=true", muster_kube::CONTROL_PLANE)).await {
        Ok(nodes) => {
            Known::Yes(nodes.iter().filter(|node| !node.is_being_deleted).map(server_as_member).collect())
        }
        Err(error) => Known::unknown("the servers of the cluster", error.to_string()),
    }
}

/// Describes a server on an external database as if it were an etcd member.
pub fn server_as_member(node: &NodeInfo) -> ListedMember {
    let addresses = node.addresses.iter().filter_map(|address| address.parse().ok());
    ListedMember {
        id: 0,
        name: node.name.clone(),
        peer_urls: addresses.map(server_url).collect(),
        is_learner: false,
        datastore: Datastore::Database,
    }
}

/// Selects the journal to read: that of the running unit, if it restarted or its node is not Ready. A failed
/// unit counts only if the other is known to be down, because a former role's unit stays `failed` until the
/// next boot.
fn choose_journal(server: &Known<UnitState>, agent: &Known<UnitState>, ready: bool) -> Known<K3sRole> {
    let units = [(K3sRole::Server, server), (K3sRole::Agent, agent)];
    let known = || units.iter().filter_map(|(role, state)| Some((*role, state.yes()?)));
    if let Some((role, state)) = known().find(|(_, state)| state.is_up()) {
        // While the gate (the check before each start of k3s) runs, the journal still ends with an earlier run. That
        // run matters only after an automatic restart.
        let is_outdated = state.is_at_gate() && state.restarts == 0;
        let is_worth_reading = (!ready || state.sub == "auto-restart") && !is_outdated;
        return if is_worth_reading { Known::Yes(role) } else { Known::Absent };
    }
    if let (Known::Unknown(unread), _) | (_, Known::Unknown(unread)) = (server, agent) {
        return Known::Unknown(unread.clone());
    }
    known().find(|(_, state)| state.active == "failed").map_or(Known::Absent, |(role, _)| Known::Yes(role))
}

fn identity(path: &Path) -> Known<FileIdentity> {
    fs::known_metadata(path).map(|metadata| FileIdentity {
        path: path.to_owned(),
        device: metadata.dev(),
        inode: metadata.ino(),
        size: metadata.size(),
        modified: (metadata.mtime(), metadata.mtime_nsec()),
    })
}

/// config.yaml as it is on disk. One that cannot be parsed is unknown, not absent.
pub fn config(paths: &Paths) -> Known<ConfigFile> {
    let path = paths.config();
    text_for_k3s(&path)
        .and_then(|text| Known::of_result(path.display().to_string(), crate::parse_config(&text)))
}

pub fn token(config: &Known<ConfigFile>) -> Known<TokenFile> {
    config.as_ref().and_then(|config| match &config.token_file {
        Some(path) => fs::known_text(path).map(|text| TokenFile::parse(&text)),
        None => Known::Absent,
    })
}

/// Unreadable services are left out.
fn list_foreign_services(paths: &Paths) -> Vec<K3sRole> {
    let etc = paths.root.join("etc");
    let is_foreign = |role: &K3sRole| {
        let unit = etc.join("systemd/system").join(format!("{}.service", role.service()));
        let texts = [unit, etc.join("init.d").join(role.service())].map(|path| fs::known_text(&path));
        texts.iter().any(|text| text.yes().is_some_and(|text| !is_musters_service(text)))
    };
    [K3sRole::Server, K3sRole::Agent].into_iter().filter(is_foreign).collect()
}

pub fn disk(paths: &Paths) -> DiskFacts {
    let data = &paths.data_dir;
    let db = data.join("server/db");
    DiskFacts {
        wal: exists(&db.join("etcd/member/wal")),
        sqlite: exists(&db.join("state.db")),
        tombstone: exists(&data.join(TOMBSTONE)),
        ca: ca_of_servers(paths).map(|bundle| bundle.hash().clone()),
        etcd_name: fs::known_text(&db.join("etcd/name")).map(|text| text.trim().to_owned()),
        kubelet_certificate: exists(&data.join("agent/client-kubelet.crt")),
    }
}

/// Whether a path exists. Unknown if a link on the way is dangling, because a disk that is not mounted is not
/// an empty one.
fn exists(path: &Path) -> Known<()> {
    fs::known_there(path).or_else(|| {
        let Some(link) = discard::find_dangling_link(path) else { return Known::Absent };
        let cause = format!("{} leads nowhere: is its disk mounted?", link.display());
        Known::unknown(path.display().to_string(), cause)
    })
}

/// The CA of the servers, as stored on a server's disk.
pub fn ca_of_servers(paths: &Paths) -> Known<CaBundle> {
    let path = paths.data_dir.join("server/tls/server-ca.crt");
    fs::known_bytes(&path)
        .and_then(|pem| Known::of_result(path.display().to_string(), CaBundle::from_pem(pem)))
}

/// Files that Muster did not write and that affect which cluster k3s is in. Absent when there are none.
pub fn foreign(paths: &Paths) -> Known<Vec<ForeignConfigFile>> {
    let files = try_yes!(extra_config_files(paths));
    let mut found = Vec::new();
    for (kind, path) in files {
        let Some(text) = try_known!(text_for_k3s(&path)) else { continue };
        let keys = match kind {
            ForeignKind::ConfigDropIn => list_cluster_deciding_keys(&text),
            ForeignKind::Environment | ForeignKind::UnitDropIn => find_conflicting_unit_settings(&text),
        };
        if !keys.is_empty() {
            found.push(ForeignConfigFile { kind, path, keys });
        }
    }
    if found.is_empty() { Known::Absent } else { Known::Yes(found) }
}

/// The facts for the gate, the check before each start of k3s. It reads only local files.
pub fn gate_facts(paths: &Paths, ledger: Known<GateLedger>) -> GateFacts {
    let config = config(paths);
    let mut disk = disk(paths);
    let mut token = token(&config);
    if let Some(first_ca) = ledger.yes().and_then(|ledger| ledger.ca_hash.as_ref()) {
        // Map a rotated CA back to the cluster's first CA, which the ledger names. The bundle on a server's disk
        // is accepted if a known CA has signed it.
        let mut known_cas = Permanent::read(&paths.state_dir, first_ca);
        if let Known::Yes(bundle) = ca_of_servers(paths) {
            known_cas.learn_rotated_ca(&bundle);
        }
        disk.ca = disk.ca.map(|ca| known_cas.to_first_ca(ca));
        token = token.map(|token| token.map_ca(|ca| known_cas.to_first_ca(ca)));
    }
    GateFacts {
        ledger,
        token,
        config,
        disk,
        foreign: foreign(paths),
        database_is_right: permit::is_granted(paths),
        missing_mount: data_mounts::find_missing_mount(paths),
    }
}

#[cfg(test)]
mod tests;
