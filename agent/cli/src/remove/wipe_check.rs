//! Checks that `muster reset` or `muster uninstall` may wipe this machine without destroying its cluster. This
//! file gathers the facts, from the local disk and from the other servers. `WipeFacts::admit` decides.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::bail;
use muster_client::cli::context::Invocation;
use muster_core::decide::admission::wipe::{Wipe, WipeFacts};
use muster_core::decide::admission::{Admitted, Operation, Verdict, to};
use muster_core::gossip::Role;
use muster_core::k3s::K3sRole;
use muster_core::k3s::facts::{ConfigFile, DiskFacts};
use muster_core::k3s::token::{TokenFile, TokenForm};
use muster_core::ledger::Record;
use muster_core::types::{CaHash, Datastore, KeyState, Known, Secret, server_url, try_yes, url_host};
use muster_k3s::facts::ListedMember;
use muster_k3s::secrets::key_file;
use muster_k3s::supervisor::SupervisorApi;
use muster_k3s::{Paths, probe};
use muster_kube::{KubeApi, NodeInfo};
use muster_sys::edge::fs;
use muster_sys::edge::http::Http;
use muster_sys::edge::net::netif;
use muster_sys::ledger;

use crate::watched;

/// How many times a slow server is asked before the wipe is refused.
const ATTEMPTS: usize = 4;
const RETRY_DELAY: Duration = Duration::from_secs(2);

pub(crate) struct WipeCheck {
    paths: Paths,
    /// The servers to ask: those in the last status, however old, and those that answered an earlier `run`. They
    /// are remembered because a machine that has left no longer has the k3s files that list them.
    known_servers: RefCell<BTreeSet<IpAddr>>,
    /// k3s's server password, as a fallback for when k3s's token file is gone.
    password: Option<Secret>,
    /// Whether the operator gave `--give-up-cluster`, and so accepts the loss of the cluster.
    gives_up_cluster: bool,
    /// Set if this machine, once wiped, would create a cluster of its own instead of joining one. The text has the
    /// extra flags that `muster up` then needs in order to join.
    pub(crate) join_flags_if_sole_founder: Option<String>,
}

/// What k3s's files and Muster's ledger on this machine say about its cluster.
struct LocalFiles {
    disk: DiskFacts,
    config: Known<ConfigFile>,
    record: Option<Record>,
    /// The content of k3s's token file.
    token: Option<String>,
}

impl LocalFiles {
    fn read(paths: &Paths) -> Self {
        let disk = probe::disk(paths);
        let config = probe::config(paths);
        // An unreadable ledger is ignored: it is a good reason to wipe, and k3s's files also identify the cluster.
        let record = ledger::peek(&paths.state_dir).ok().flatten();
        let token_file = config.yes().and_then(|config| config.token_file.as_ref());
        let token = token_file.and_then(|file| {
            fs::known_text(file)
                .assume_absent("without the token, the CA is taken from k3s's data or from the ledger")
        });
        Self { disk, config, record, token }
    }

    /// The cluster's CA: from k3s's data, or else from the token, or else from the ledger.
    fn find_ca(&self) -> Option<CaHash> {
        if let Some(ca) = self.disk.ca.yes() {
            return Some(ca.clone());
        }
        if let Some(token) = &self.token
            && let TokenForm::Full { ca, .. } = TokenFile::parse(token).form
        {
            return Some(ca);
        }
        let certificate = self.record.as_ref()?.certificate.as_ref()?;
        Some(certificate.ca_hash.clone())
    }
}

struct ServerAnswer {
    members: Known<Vec<ListedMember>>,
    nodes: Known<Vec<NodeInfo>>,
}

impl WipeCheck {
    pub(crate) fn new(
        ctx: &Invocation,
        paths: &Paths,
        password: Option<Secret>,
        gives_up_cluster: bool,
    ) -> Self {
        let peers = ctx.status().into_iter().flat_map(|status| status.peers);
        let known_servers = peers.filter(|peer| peer.role == Role::Server).map(|peer| peer.address).collect();
        Self {
            paths: paths.clone(),
            known_servers: RefCell::new(known_servers),
            password,
            gives_up_cluster,
            join_flags_if_sole_founder: None,
        }
    }

    /// Gathers the facts, and returns the permission to wipe, or the refusal as an error.
    pub(crate) async fn run(&self, wipe: Wipe) -> anyhow::Result<Admitted<to::WipeMachine>> {
        let local = LocalFiles::read(&self.paths);
        let servers = self.list_other_servers(&local);
        let mut facts = self.gather_local_facts(&local);

        // Only the CA tells this cluster's servers from others, so without it no server is asked.
        if let Some(ca) = local.find_ca() {
            let password = self.password_for_listing_members(&local, &facts);
            let asks_for_members = password.is_some();
            let may_have_keys = !facts.keys.is_absent();
            // The Nodes show which of etcd's members are leaving, and which keys for Secrets the others have.
            let wants_nodes = asks_for_members || may_have_keys;

            let http = Http::new();
            let ask = async |address| self.ask(&http, address, &ca, password.as_ref(), wants_nodes).await;
            let allows_wipe = |facts: &WipeFacts| facts.admit(wipe, self.gives_up_cluster).is_ok();
            poll(&mut facts, servers, ask, allows_wipe).await;
        }
        self.known_servers.borrow_mut().extend(&facts.servers);

        self.admit_or_explain(&facts, wipe)
    }

    /// The addresses of all servers that this machine has heard of, except its own.
    fn list_other_servers(&self, local: &LocalFiles) -> BTreeSet<IpAddr> {
        let mut servers = self.known_servers.borrow().clone();
        let joined_server = local.config.yes().and_then(|config| config.server.as_deref());
        servers.extend(joined_server.and_then(|url| url_host(url).parse::<IpAddr>().ok()));
        if let Some(record) = &local.record {
            servers.extend(record.voters.values());
            servers.extend(record.peers.values().filter(|peer| peer.voter).map(|peer| peer.address.ip()));
        }
        servers.retain(|address| netif::lacks_address(*address));
        servers
    }

    /// The facts that need no other server. `poll` adds the rest.
    fn gather_local_facts(&self, local: &LocalFiles) -> WipeFacts {
        // A CA file that cannot be read may still be a cluster's. It counts as one, because a machine with no
        // cluster and no data is wiped without any server having to answer.
        let has_unreadable_ca = local.disk.ca.is_unknown();
        WipeFacts {
            is_watched: watched::detect_watching(&self.paths),
            data_in_ledger: local.record.as_ref().map(|record| record.data.clone()),
            knows_cluster: local.find_ca().is_some() || has_unreadable_ca,
            has_data: !local.disk.wal.is_absent() || !local.disk.sqlite.is_absent(),
            is_external: local.config.yes().is_some_and(|config| config.datastore == Datastore::Database),
            join_flags_if_sole_founder: self.join_flags_if_sole_founder.clone(),
            keys: own_keys(&self.paths),
            ..WipeFacts::default()
        }
    }

    /// The password with which to ask for etcd's members. `None` if there is none, or if the members do not matter.
    fn password_for_listing_members(&self, local: &LocalFiles, facts: &WipeFacts) -> Option<Secret> {
        let may_be_etcd_member = facts.has_data && !facts.is_external;
        if !may_be_etcd_member {
            // Wiping this machine cannot cost etcd its quorum.
            return None;
        }
        local.token.as_deref().map(TokenFile::password).or_else(|| self.password.clone())
    }

    fn admit_or_explain(&self, facts: &WipeFacts, wipe: Wipe) -> anyhow::Result<Admitted<to::WipeMachine>> {
        let command = if wipe == Wipe::Reset { "reset" } else { "uninstall" };
        match facts.admit(wipe, self.gives_up_cluster) {
            Ok(admitted) => Ok(admitted),
            // Recommend `--give-up-cluster` only if that flag would override the refusal.
            Err(refusal) if Operation::GiveUp.verdict_under(refusal.hazard) != Verdict::Allow => {
                bail!(refusal)
            }
            Err(refusal) => bail!(
                "{refusal}.\nOnly if nobody needs that cluster any more: muster {command} --give-up-cluster"
            ),
        }
    }

    /// Asks a server for etcd's members and the Nodes. `Absent` if no other server of this cluster is there.
    async fn ask(
        &self,
        http: &Http,
        address: IpAddr,
        ca: &CaHash,
        password: Option<&Secret>,
        wants_nodes: bool,
    ) -> Known<ServerAnswer> {
        let api = SupervisorApi::new(http);
        let url = server_url(address);
        if !netif::lacks_address(address) {
            return Known::Absent;
        }
        let bundle = try_yes!(api.cacerts(&url).await);
        if bundle.hash() != ca {
            return Known::Absent;
        }
        let members =
            if password.is_some() { api.members(&url, &bundle, password).await } else { Known::Absent };
        let nodes = match KubeApi::through(http, K3sRole::Server, &self.paths, &url) {
            Known::Yes(api) if wants_nodes => Known::of_result(
                "the servers' Nodes",
                api.nodes("node-role.kubernetes.io/control-plane").await,
            ),
            Known::Yes(_) | Known::Absent | Known::Unknown(_) => Known::Absent,
        };
        Known::Yes(ServerAnswer { members, nodes })
    }
}

/// The state of this server's keys for encrypting Secrets. `Absent` only if it certainly has none.
fn own_keys(paths: &Paths) -> Known<KeyState> {
    match key_file::count_keys(paths) {
        Known::Absent | Known::Yes(0) => Known::Absent,
        Known::Yes(_) | Known::Unknown(_) => key_file::state(paths).or_else(Known::default),
    }
}

/// Asks the `pending` servers and the members that they list, and records the answers in `facts`. Slow servers are
/// asked again until the answers are enough, or the attempts are used up.
async fn poll(
    facts: &mut WipeFacts,
    mut pending: BTreeSet<IpAddr>,
    ask: impl AsyncFn(IpAddr) -> Known<ServerAnswer>,
    is_enough: impl Fn(&WipeFacts) -> bool,
) {
    let mut ever_queued = pending.clone();
    let mut nodes = None;
    for attempt in 1..=ATTEMPTS {
        while let Some(address) = pending.pop_first() {
            let answer = ask(address).await;
            let is_partial = |answer: &ServerAnswer| answer.members.is_unknown() || answer.nodes.is_unknown();
            if answer.is_unknown() || answer.yes().is_some_and(is_partial) {
                facts.slow_addresses.insert(address);
            }
            let Known::Yes(answer) = answer else { continue };
            facts.servers.insert(address);
            nodes = answer.nodes.yes().cloned().or(nodes);
            let Known::Yes(members) = answer.members else { continue };
            record_voters(facts, address, &members);
            for member_address in members.iter().filter_map(address_of) {
                if ever_queued.insert(member_address) {
                    pending.insert(member_address);
                }
            }
        }
        if let Some(nodes) = &nodes {
            record_nodes(facts, nodes);
        } else {
            facts.other_servers_keys =
                Known::unknown("the keys of the other servers", "no server lists its Nodes for this one");
        }
        if facts.slow_addresses.is_empty() || attempt == ATTEMPTS || is_enough(facts) {
            return;
        }
        pending = std::mem::take(&mut facts.slow_addresses);
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Records the voters among the etcd `members` that `server` has listed.
fn record_voters(facts: &mut WipeFacts, server: IpAddr, members: &[ListedMember]) {
    let voters = || members.iter().filter(|member| !member.is_learner);
    // A server counts as voting only if it lists itself as a voter.
    if voters().any(|voter| address_of(voter) == Some(server)) {
        facts.voting_servers.insert(server);
    }
    facts.voter_lists.insert(voters().map(|voter| voter.name.clone()).collect());
}

/// Records which servers are leaving, and which keys for Secrets the servers that answered have.
fn record_nodes(facts: &mut WipeFacts, nodes: &[NodeInfo]) {
    let leaving = nodes.iter().filter(|node| node.is_being_deleted).flat_map(|node| &node.addresses);
    facts.leaving_servers = leaving.flat_map(|address| address.parse()).collect();

    let has_answered =
        |node: &&NodeInfo| facts.servers.iter().any(|server| node.addresses.contains(&server.to_string()));
    let answered = nodes.iter().filter(has_answered);
    let keys = answered.filter_map(|node| node.annotations.get(key_file::ANNOTATION));
    facts.other_servers_keys = Known::Yes(keys.cloned().map(KeyState).collect());
}

fn address_of(member: &ListedMember) -> Option<IpAddr> {
    member.peer_urls.iter().find_map(|url| url_host(url).parse().ok())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// The refusal of a reset on the first of three servers, while the third times out so often.
    async fn refusal(timeouts: usize) -> Option<String> {
        let member = |n: u64| ListedMember {
            id: n,
            name: format!("node{n}"),
            peer_urls: vec![format!("https://10.0.0.{n}:2380")],
            is_learner: false,
            datastore: Datastore::Etcd,
        };
        let left = Cell::new(timeouts);
        let ask = async |address: IpAddr| match &*address.to_string() {
            "10.0.0.1" => Known::Absent,
            "10.0.0.3" if left.replace(left.get().saturating_sub(1)) > 0 => Known::unknown("it", "timed out"),
            _ => Known::Yes(ServerAnswer {
                members: Known::Yes((1..=3).map(member).collect()),
                nodes: Known::Absent,
            }),
        };
        let mut facts = WipeFacts {
            is_watched: Known::Absent,
            knows_cluster: true,
            has_data: true,
            keys: Known::Absent,
            ..WipeFacts::default()
        };
        poll(&mut facts, [[10, 0, 0, 2].into()].into(), ask, |facts| facts.admit(Wipe::Reset, false).is_ok())
            .await;
        facts.admit(Wipe::Reset, false).err().map(|refusal| refusal.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_server_is_asked_again_and_never_called_dead() {
        assert_eq!(refusal(ATTEMPTS - 1).await, None);
        let message = refusal(ATTEMPTS).await.unwrap();
        assert!(
            message.starts_with("10.0.0.3 did not answer in time") && message.contains("try again"),
            "{message}"
        );
    }
}
