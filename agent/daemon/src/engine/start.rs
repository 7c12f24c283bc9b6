//! Builds [`RealWorld`], the engine's state, from the settings: chooses the node's name and address, opens the
//! ledger, and starts gossip and discovery. A failure leaves nothing half-done, so the caller can retry.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_config::{Env, Flags, Loaded, ShownSetting};
use muster_core::config::discovery::SweepNetwork;
use muster_core::config::{FoundingMode, Seed, Settings};
use muster_core::decide::standstill::{
    ADD_A_ROUTE, NAME_THE_NODE, ledger_damaged, ledger_unwritable, unfit_name,
};
use muster_core::decide::{Memory, gossips_at_start};
use muster_core::gossip::Signer;
use muster_core::identity::keys::ClusterKeys;
use muster_core::identity::successor;
use muster_core::k3s::ConfigFile;
use muster_core::k3s::fault::K3sFault;
use muster_core::ledger::{Data, Record};
use muster_core::types::{Known, Rule, Secret, Unread, Why, chain, lock};
use muster_discovery::{Discovery, DiscoveryInputs, GroupSize, SourceInputs};
use muster_gossip::{DirectoryKeys, Gossip, GossipConfig, GossipKeys, GroupNetwork, Network, UdpNetwork};
use muster_k3s::Paths;
use muster_k3s::config::{own, unreadable};
use muster_k3s::passwords::PasswordHistory;
use muster_report::decisions::derive::of_start;
use muster_sys::edge::http::Http;
use muster_sys::edge::net::netif;
use muster_sys::edge::net::netif::AddressError;
use muster_sys::edge::systemd::{self, Init};
use muster_sys::edge::{clock, fs};
use muster_sys::ledger::{Ledger, LedgerError};
use ring::signature::Ed25519KeyPair;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;

use super::database::Database;
use super::driver::Launch;
use super::drivers::{DriverList, Drivers};
use super::heal::survey::Survey;
use super::health::Health;
use super::host::duplicates::{Duplicates, fingerprint};
use super::k3s::K3s;
use super::k3s::supervisors::Supervisors;
use super::listen::{Listener, Route, any_address, route};
use super::node::Node;
use super::old_tokens::OldTokens;
pub use super::old_tokens::gossip_keys;
use super::peers::Peers;
use super::recover::Reset;
use super::report::decisions::Decisions;
use super::report::reporter::Reporter;
use super::report::status_endpoint::StatusEndpoint;
use super::store_search::BackupStore;
use super::tasks::Job;
use super::{RealWorld, SharedLedger, host, requests};
use crate::adopt::settings::ADDRESSES;

/// Opens the ledger, and starts gossip and the background work.
///
/// # Errors
/// The first failure. Everything opened before it is closed again.
pub async fn begin(loaded: &Loaded, flags: &Flags, list: &DriverList) -> Result<RealWorld, Why> {
    let settings = &loaded.settings;
    let name = choose_name(settings)?;
    // Use a blocking thread, because the peers' names may take seconds to resolve.
    let settings_copy = settings.clone();
    let peer_hints = spawn_blocking(move || find_peer_hints(&settings_copy))
        .await
        .map_err(|error| explain_no_address(&AddressError::Unreadable(error.to_string())))?;
    let is_booting = clock::since_boot() < INTERFACE_TIMEOUT;
    let chosen = choose_address(settings, &peer_hints, is_booting);
    let chosen = chosen.map_err(|error| explain_no_address(&error))?;
    tracing::info!(address = %chosen, "node address");
    let init = match systemd::detect() {
        Known::Yes(init) => init,
        Known::Absent => {
            let next = "k3s runs as a service of one of them";
            return Err(Why::new(Rule::NoInitSystem, "neither systemd nor OpenRC runs here", next));
        }
        Known::Unknown(unread) => {
            return Err(Why::new(Rule::NoInitSystem, unread.to_string(), "Muster looks again by itself"));
        }
    };

    let setup = MachineSetup { name, network: network(chosen.ip), address_choice: chosen, peer_hints, init };
    let (mut real, routes) = assemble(loaded, flags, list, setup).await?;
    real.peers.listener.begin(settings.gossip_port, real.node.address, routes);

    // Commands pass their requests to Muster as files. Wake the loop as soon as such a file is written.
    let mut request_names = Vec::from_iter(list.requests.iter().map(|request| request.name));
    request_names.push(crate::revisions::REQUEST.name);
    match requests::watch(settings, request_names, &real.wake) {
        Ok(watch) => real.request_watch = Some(watch),
        Err(error) => tracing::warn!(%error, "inotify has failed, so commands take a few seconds longer"),
    }
    Ok(real)
}

/// The node's name. Fails while a configuration file of k3s that may hold the name cannot be read.
fn choose_name(settings: &Settings) -> Result<String, Why> {
    let paths = Paths::of(settings);
    let is_member = || read_saved_record(settings).is_some_and(|record| record.is_member());
    // A cluster member must keep its name and address, which are in k3s's configuration, so that must be readable.
    if let Known::Unknown(unread) = fs::known_bytes(&paths.config())
        && is_member()
    {
        return Err(K3sFault::Unreadable(unread).why());
    }
    if let Some(name) = read_member_name(settings) {
        return Ok(name);
    }
    if settings.node_name.is_none() {
        ensure_k3s_config_parses(&paths, is_member()).map_err(|unread| K3sFault::Unreadable(unread).why())?;
    }
    node_name(settings)
}

pub(super) struct MachineSetup {
    pub(super) name: String,
    pub(super) address_choice: netif::Choice,
    pub(super) peer_hints: netif::PeerHints,
    pub(super) init: Arc<dyn Init>,
    pub(super) network: Arc<dyn Network>,
}

/// Builds the world. Also returns the HTTP routes for the gossip port, on which nothing listens yet.
pub(super) async fn assemble(
    loaded: &Loaded,
    flags: &Flags,
    list: &DriverList,
    MachineSetup { name, address_choice, peer_hints, init, network }: MachineSetup,
) -> Result<(RealWorld, Vec<Route>), Why> {
    let (settings, address) = (&loaded.settings, address_choice.ip);
    let ledger = open_ledger(settings)?;
    let id = ledger.key().id().clone();
    let gossip_signer = signer(&ledger)?;
    let launch = Launch { loaded, env: Env::of_process(), flags, signer: Arc::new(signer(&ledger)?) };
    let ledger: SharedLedger = Arc::new(Mutex::new(ledger));

    let gossips = gossips_at_start(settings, address, lock(&ledger).record());
    let gossip = start_gossip(settings, gossips, address, network, gossip_signer, &ledger).await?;
    // The time spent listening for peers counts from here, however long the rest of the start takes.
    let started = clock::now();
    let view = gossip.view();
    let wake = Arc::new(Notify::new());
    let http = Arc::new(Http::new());
    let k3s = K3s::new(settings, &name, Arc::clone(&init), &http, &wake);
    let mut decisions = Decisions::new(&settings.state_dir);
    decisions.resume_history(&settings.run_dir);
    decisions.record(&of_start(&id, &name, lock(&ledger).record()));
    let discovery = discover(settings, &gossip, &ledger, &wake);
    let host = host::Host::new(view.clone(), &wake);
    let group = super::group::Group::new(settings, &id, &wake);
    let status_endpoint = StatusEndpoint::new(settings);
    let mut real = RealWorld {
        settings: settings.clone(),
        loaded: loaded.clone(),
        node: Node { id, name, address, second: address_choice.second, peers: peer_hints },
        address_watch: Default::default(),
        ledger,
        memory: Memory::new(started),
        host,
        peers: Peers {
            discovery,
            gossip,
            old_tokens: OldTokens::new(settings),
            view,
            claim: None,
            is_outdated: false,
            parameters: Arc::new(settings.parameters().into()),
            duplicates: Duplicates::new(settings, &address_choice.interface),
            supervisors: Supervisors::new(&http),
            listener: Listener::new(&wake),
        },
        group,
        health: Health::new(&wake),
        database: Database::new(settings, k3s.passwords.server.clone(), &wake),
        backups: BackupStore::new(settings, &http, &wake),
        reset: Reset::new(flags),
        adoption_work: super::adopt::assume_interrupted_copy(),
        sqlite_job: Job::default(),
        survey: Survey::new(&wake),
        instances: super::heal::instances::Instances::new(&wake),
        pollers: super::tasks::Probe::new(&wake),
        drivers: Drivers::default(),
        reporter: Reporter::new(&settings.run_dir, started, Arc::clone(&status_endpoint), decisions),
        k3s,
        http,
        wake,
        request_watch: None,
    };

    let mut routes = list_own_routes(&real, status_endpoint);
    let (drivers, context) = real.split_off_drivers();
    *drivers = Drivers::start(list, &context, &launch).await;
    routes.extend(drivers.list_routes(&context));
    Ok((real, routes))
}

fn list_own_routes(real: &RealWorld, status: Arc<StatusEndpoint>) -> Vec<Route> {
    let arrival_probe = real.group.probe.clone();
    let shared_files = Arc::clone(&real.k3s.share);
    vec![
        route(move |request| arrival_probe.answer(request)),
        route(move |request| status.answer(request)),
        route(move |request| shared_files.answer(request)),
    ]
}

/// By this time after boot, every expected interface is up.
const INTERFACE_TIMEOUT: Duration = Duration::from_secs(60);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

fn explain_no_address(error: &AddressError) -> Why {
    let (rule, next) = match error {
        AddressError::NoRoute => (Rule::NoDefaultRoute, ADD_A_ROUTE),
        AddressError::NotHere(..) => {
            (Rule::NoNodeAddress, "give the machine that address, or change or delete node-ip")
        }
        AddressError::Late(_) => {
            (Rule::NoNodeAddress, "continues when the interface is up. To use another one, set interface")
        }
        _ => (
            Rule::NoNodeAddress,
            "set interface or node-ip in the configuration, or give the machine the address; \
             Muster looks again by itself",
        ),
    };
    Why::new(rule, error.to_string(), next)
}

/// Appends to an error about the node's address where `node-ip` and `interface` are set.
pub fn append_setting_origins(error: &str, shown: &[ShownSetting]) -> String {
    let configured = shown
        .iter()
        .filter(|setting| ["node-ip", "interface"].contains(&&*setting.key) && setting.origin != "default");
    configured.fold(error.to_owned(), |text, setting| {
        format!("{text}; {} is set in {}", setting.key, setting.origin)
    })
}

/// The node's address under these settings, as `muster run` and `muster doctor` choose it. Waits some seconds
/// at most for names to resolve.
pub fn node_address(settings: &Settings) -> Result<netif::Choice, AddressError> {
    choose_address(settings, &find_peer_hints(settings), /* booting */ false)
}

impl RealWorld {
    /// Whether Muster must restart with another address, as when a private network or a VPN comes up late.
    /// A machine that is in a cluster, or is creating one, keeps its address for as long as it has it.
    pub(super) fn has_better_address(&self, record: &Record) -> bool {
        record.is_new()
            && choose_address(&self.settings, &self.node.peers, /* booting */ false)
                .is_ok_and(|choice| (choice.ip, choice.second) != (self.node.address, self.node.second))
    }
}

pub(super) fn choose_address(
    settings: &Settings,
    peers: &netif::PeerHints,
    booting: bool,
) -> Result<netif::Choice, AddressError> {
    let used_by_k3s = read_configured_addresses(settings);
    let operators_addresses =
        read_operators_config(settings).map(|file| addresses(&file)).unwrap_or_default();
    let founders: Vec<IpAddr> = settings.listed_founders.iter().copied().collect();
    let wanted = netif::AddressSettings {
        ips: &settings.node_ips,
        interface: settings.interface.as_deref(),
        used_by_k3s: &used_by_k3s,
        founders: &founders,
        is_invited: settings.founding == FoundingMode::Never
            && settings.seeds.iter().any(|seed| matches!(seed, Seed::Address(_))),
        in_user_k3s_config: &operators_addresses,
        v6_first: settings.k3s.cluster_cidr.split(',').next().is_some_and(|pods| pods.contains(':')),
        is_dual_stack: settings.k3s.cluster_cidr.contains(','),
        floating: settings.floating_address,
    };
    netif::node_address(wanted, peers, booting)
}

/// The addresses with which Muster has set k3s up on this machine, if it has. They are kept, because a member that
/// changed its address would have to join again.
pub(super) fn read_configured_addresses(settings: &Settings) -> Vec<IpAddr> {
    let has_k3s_data = |data: &Data| !matches!(data, Data::None | Data::Discarding { .. });
    if let Some(file) = read_generated_config(settings, has_k3s_data) {
        return addresses(&file);
    }
    // A k3s that Muster has adopted keeps its addresses, too.
    ADDRESSES.read(&settings.state_dir).assume_absent("damage is reported elsewhere").unwrap_or_default()
}

fn addresses(file: &ConfigFile) -> Vec<IpAddr> {
    file.node_ip.iter().filter_map(|ip| ip.parse().ok()).collect()
}

fn read_operators_config(settings: &Settings) -> Option<ConfigFile> {
    own::parse_operators_config(&Paths::of(settings))
}

/// The name with which k3s is set up on this machine. A member keeps it when its host gets another one: its
/// Node, and the volumes that are bound to it, have that name. It also keeps it when its data is moved aside.
/// `None` if `node-name` is set, or if the machine has never joined: it may have been renamed to resolve a conflict.
pub(crate) fn read_member_name(settings: &Settings) -> Option<String> {
    let is_member = |data: &Data| {
        matches!(data, Data::Provisional { .. } | Data::Member { .. } | Data::Recovering { .. })
    };
    if settings.node_name.is_some() {
        return None;
    }
    let name_in_ledger = || read_saved_record(settings)?.node_name;
    read_generated_config(settings, is_member).and_then(|file| file.node_name).or_else(name_in_ledger)
}

/// Fails if a configuration file of k3s does not parse. That file may name this node, so the host name must not be
/// used instead.
fn ensure_k3s_config_parses(paths: &Paths, is_member: bool) -> Result<(), Unread> {
    let path = paths.config();
    let parse = |text: String| Known::of_result(path.display().to_string(), muster_k3s::parse_config(&text));
    if is_member {
        fs::known_text(&path).and_then(parse).into_result()?;
    }
    unreadable::find_operators_file_fault(paths).map_or(Ok(()), Err)
}

fn read_saved_record(settings: &Settings) -> Option<Record> {
    muster_sys::ledger::known(&settings.state_dir).assume_absent("Muster parks if the ledger is unreadable")
}

/// k3s's configuration as Muster wrote it, if `is_relevant` is true for the ledger's state of the data.
fn read_generated_config(settings: &Settings, is_relevant: impl Fn(&Data) -> bool) -> Option<ConfigFile> {
    let data = read_saved_record(settings)?.data;
    if !is_relevant(&data) {
        return None;
    }
    let text = fs::known_text(&Paths::of(settings).config());
    let text = text.assume_absent("a member does not start while it cannot be read")?;
    muster_k3s::parse_config(&text).ok().filter(|file| file.by_muster)
}

/// The addresses at which the configuration expects peers. Names are resolved to find the route to them.
fn find_peer_hints(settings: &Settings) -> netif::PeerHints {
    let mut peers = netif::PeerHints::default();
    let mut names: Vec<(String, u16)> = Vec::new();
    for seed in &settings.seeds {
        match seed {
            Seed::Address(address) => peers.addresses.push(*address),
            Seed::Name(name, port) => names.push((name.clone(), *port)),
        }
    }
    let names_for_system_resolver =
        settings.discovery.dns.iter().filter(|dns| dns.servers.is_empty()).flat_map(|dns| &dns.names);
    // A name that begins with an underscore is an SRV record, and not a host.
    let hosts = names_for_system_resolver.filter(|name| !name.starts_with('_'));
    names.extend(hosts.map(|name| (name.clone(), settings.gossip_port)));
    peers.resolved = resolve_all(&names, RESOLVE_TIMEOUT);
    // The choice of an address waits until `peers.names` resolve. That costs nothing if the founders have no other
    // way to find each other, because no cluster can form until then.
    if settings.founders > 1 && !settings.discovery.has_any_source() {
        peers.names = names.into_iter().map(|(name, _)| name).collect();
    }
    for network in settings.discovery.sweep.iter().flat_map(|sweep| &sweep.networks) {
        if let SweepNetwork::Explicit(network) = network
            && let Some((ip, prefix)) = network.to_string().split_once('/')
            && let (Ok(ip), Ok(prefix)) = (ip.parse(), prefix.parse())
        {
            peers.networks.push((ip, prefix));
        }
    }
    peers
}

/// Resolves names, with a common timeout.
fn resolve_all(names: &[(String, u16)], timeout: Duration) -> Vec<SocketAddr> {
    let (found, answers) = std::sync::mpsc::channel();
    for name in names {
        let (name, found) = (name.clone(), found.clone());
        // A thread that misses the deadline is left to end at the resolver's own timeout.
        std::thread::spawn(move || {
            let _ = found.send(name.to_socket_addrs().map(Iterator::collect::<Vec<_>>).unwrap_or_default());
        });
    }
    drop(found);
    let end = clock::now() + timeout;
    let mut all = Vec::new();
    while let Ok(addresses) = answers.recv_timeout(end - clock::now()) {
        all.extend(addresses);
    }
    all
}

/// The node's name, lower-cased as Kubernetes wants it.
pub fn node_name(settings: &Settings) -> Result<String, Why> {
    let configured = settings.node_name.clone().or_else(|| read_operators_config(settings)?.node_name);
    let name = match configured {
        Some(name) => name,
        None => nix::unistd::gethostname()
            .map_err(|error| {
                Why::new(Rule::HostName, format!("the host name cannot be read: {error}"), "set node-name")
            })?
            .to_string_lossy()
            .into_owned(),
    };
    muster_config::node_name_of_host(&name)
        .map_err(|reason| Why::new(Rule::HostName, unfit_name(&name, &reason.to_string()), NAME_THE_NODE))
}

fn describe_ledger_error(error: &LedgerError) -> Why {
    let cause = chain(error);
    match error {
        LedgerError::Damaged { newer: true, .. } => Why::new(
            Rule::LedgerNewer,
            cause,
            "put the newer binary back: it reads this file. Leave the state directory where it \
             is, because it records this machine's cluster. k3s keeps running",
        ),
        LedgerError::Damaged { .. } => ledger_damaged(cause),
        LedgerError::Held { .. } => Why::new(
            Rule::AlreadyRunning,
            cause,
            "if you started one by hand, stop that one, and not the service",
        ),
        LedgerError::Io(_) | LedgerError::Key(_) => ledger_unwritable(cause),
    }
}

fn open_ledger(settings: &Settings) -> Result<Ledger, Why> {
    let mut ledger = Ledger::open(&settings.state_dir, &settings.cluster, &fingerprint())
        .map_err(|error| describe_ledger_error(&error))?;
    if let Some(part) = ledger.cloned_from {
        tracing::warn!(
            differs = part,
            "the ledger was another machine's: put aside, and a new identity was made"
        );
    }
    // Starting gossip saves this flag, which locks older versions of Muster out before k3s's files change.
    ledger.has_new_passwords = PasswordHistory::of(settings).was_rotated();
    Ok(ledger)
}

fn signer(ledger: &Ledger) -> Result<Signer, Why> {
    let damaged = |_| ledger_damaged("the node key in the ledger is damaged");
    Ed25519KeyPair::from_pkcs8(ledger.key().pkcs8()).map(Signer::new).map_err(damaged)
}

async fn start_gossip(
    settings: &Settings,
    gossips: bool,
    address: IpAddr,
    network: Arc<dyn Network>,
    signer: Signer,
    ledger: &SharedLedger,
) -> Result<Gossip, Why> {
    // Each start of gossip takes a higher generation from the ledger, so that peers prefer its claims to older ones.
    let ledger = Arc::clone(ledger);
    let next_generation = move || lock(&ledger).next_generation().map_err(Into::into);
    let generation = next_generation().map_err(|error: Box<dyn std::error::Error + Send + Sync>| {
        ledger_unwritable(chain(error.as_ref()))
    })?;
    let config = GossipConfig {
        cluster: settings.cluster.clone(),
        generation,
        next_generation: Arc::new(next_generation),
        listen: SocketAddr::new(any_address(address), settings.gossip_port),
        advertise: SocketAddr::new(address, settings.gossip_port),
        keys: gossip_keys(settings),
        directory: directory_keys(settings),
        gossips,
        signer,
        interval: Duration::from_millis(settings.timing.gossip_interval_ms),
        network,
    };
    Gossip::start(config).await.map_err(|error| {
        let next = "free the port, or set gossip-port on every machine; tried again by itself";
        Why::new(Rule::GossipPortTaken, chain(&error), next)
    })
}

/// Starts discovery in the background. It greets peers over gossip, and wakes the loop on news.
fn discover(settings: &Settings, gossip: &Gossip, ledger: &SharedLedger, changed: &Arc<Notify>) -> Discovery {
    let role = lock(ledger).record().role();
    let ledger = Arc::clone(ledger);
    let read_ledger_peers =
        move || Ok(lock(&ledger).record().peers.values().map(|peer| peer.address).collect::<Vec<_>>());
    let source_inputs = SourceInputs {
        port: settings.gossip_port,
        keys: gossip_keys(settings),
        prober: gossip.prober(),
        read_ledger_peers: Box::new(read_ledger_peers),
        announce: true,
    };
    // Only jitter depends on this. A kernel without randomness fails the start elsewhere.
    let random_number = || clock::random().map_or(0, u64::from_be_bytes);
    let only_joins =
        !settings.may_found(gossip.address().ip()) && role != Some(muster_core::gossip::Role::Server);
    let discovery_inputs = DiscoveryInputs {
        own: gossip.address(),
        size: GroupSize {
            // Even in a cluster of one server, a machine that joins must find that server.
            founders: if only_joins { settings.founders.max(2) } else { settings.founders },
            are_founders_listed: !settings.listed_founders.is_empty(),
            servers: settings.servers,
        },
        view: gossip.view(),
        greet: Box::new(gossip.greeter()),
        random: Arc::new(random_number),
        changed: Arc::clone(changed),
    };
    Discovery::start(muster_discovery::sources(settings, source_inputs), discovery_inputs)
}

/// The keys for polls and their replies: a machine that does not gossip polls a member for the claims instead.
fn directory_keys(settings: &Settings) -> Option<DirectoryKeys> {
    let workers = settings.worker_keys();
    let Some(keys) = settings.cluster_keys() else {
        return Some(DirectoryKeys::of_worker(workers.directory));
    };
    let worker_key = |token: &Secret| *ClusterKeys::derive(&settings.cluster, token).worker_gossip.expose();
    let token = settings.token.cluster()?;
    let ring = GossipKeys {
        seal: *workers.gossip.expose(),
        open: settings.previous_token.iter().map(worker_key).collect(),
        // A worker that polls with an older token is told so, and then asks for the new one. The first entry is
        // skipped, because it is the source of the current passwords.
        retired: successor::password_sources(token).iter().skip(1).map(worker_key).collect(),
    };
    DirectoryKeys::of_member(ring, keys.directory.expose())
}

/// The host's UDP. With IPv6 it joins the multicast group that sweeps use.
fn network(address: IpAddr) -> Arc<dyn Network> {
    if address.is_ipv6()
        && let Ok((_, interface)) = netif::network_of(address)
    {
        return Arc::new(GroupNetwork { group: muster_discovery::sweep::GROUP, interface });
    }
    Arc::new(UdpNetwork)
}

#[cfg(test)]
mod tests {
    use muster_core::config::discovery::{Cidr, DnsSettings, SweepSettings};
    use muster_core::founding::testing::certificate;
    use muster_core::gossip::Role;
    use muster_core::identity::GroupToken;

    use super::*;
    use crate::engine::testing::{put_file, with_engine};

    #[test]
    fn the_host_name_does_not_replace_a_name_in_a_file_that_does_not_parse() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        fs::create_directory(&paths.config_dir(), 0o700).unwrap();
        let starts = |text: &str| {
            fs::write_atomic(&paths.config(), text.as_bytes(), 0o600).unwrap();
            [false, true].map(|is_member| ensure_k3s_config_parses(&paths, is_member).is_ok())
        };
        let broken = "node-name: db1\ntls-san: [a\n";
        assert_eq!(starts("node-name: db1\n"), [true, true]);
        assert_eq!(starts(broken), [false, false]);
        let musters = format!("{}\n{broken}", muster_k3s::config::config_file::MARK);
        assert_eq!(starts(&musters), [true, false], "a new machine writes it again");
    }

    #[test]
    fn a_missing_address_names_the_line_that_asks_for_it() {
        let root = tempfile::tempdir().unwrap();
        let text = "servers = 1\nnode-ip = \"192.0.2.7\"\n";
        muster_host::testing::put(root.path(), "/etc/muster/conf.d/40-adopt.toml", text);
        let loaded = muster_k3s::settings::load(root.path(), &Default::default(), &Default::default());
        let message =
            append_setting_origins("gone", &loaded.map_or_else(|errors| errors.shown, |loaded| loaded.shown));
        assert!(
            message.starts_with("gone; node-ip is set in /") && message.ends_with("40-adopt.toml:2"),
            "{message}"
        );
    }

    #[test]
    fn only_a_token_with_new_passwords_raises_the_version_of_the_ledger() {
        let state = tempfile::tempdir().unwrap();
        let mut settings = muster_core::config::testing::settings(&[]);
        settings.state_dir = state.path().to_owned();
        let first = settings.token.cluster().unwrap().clone();
        let with_passwords = successor::next_with_passwords(&first, [7; 32]).unwrap();
        for (token, version) in [
            (successor::next(&first, [7; 32]).unwrap(), 1),
            (successor::next(&with_passwords, [8; 32]).unwrap(), 2),
            (with_passwords, 2),
        ] {
            settings.token = GroupToken::Cluster(token);
            open_ledger(&settings).unwrap().next_generation().unwrap();
            let text = fs::read_text(&state.path().join("ledger.json")).unwrap().unwrap();
            assert!(text.contains(&format!(r#"{{\"version\":{version},"#)), "not version {version}");
        }
    }

    #[test]
    fn peers_are_expected_at_the_seeds_and_in_the_networks_that_are_swept() {
        let mut settings = muster_core::config::testing::settings(&[]);
        let seed = SocketAddr::from(([10, 0, 0, 2], 7846));
        // An address needs no resolver.
        settings.seeds = vec![Seed::Address(seed), Seed::Name("10.0.0.3".into(), 7000)];
        for (founders, awaited) in [(1, &[][..]), (2, &["10.0.0.3"])] {
            settings.founders = founders;
            let hints = find_peer_hints(&settings);
            assert_eq!((hints.addresses, hints.resolved), (vec![seed], vec![([10, 0, 0, 3], 7000).into()]));
            assert_eq!(hints.names, awaited);
        }

        settings.seeds.clear();
        let network = SweepNetwork::Explicit(Cidr::containing("10.1.0.0/24").unwrap());
        settings.discovery.sweep = Some(SweepSettings { networks: vec![network], rate: 1 });
        settings.discovery.dns = Some(DnsSettings { names: vec!["10.0.0.4".into()], servers: Vec::new() });
        let hints = find_peer_hints(&settings);
        assert_eq!(hints.resolved, [([10, 0, 0, 4], settings.gossip_port).into()]);
        assert_eq!((hints.networks, hints.names.len()), (vec![([10, 1, 0, 0].into(), 24)], 0));
    }

    #[test]
    fn each_lack_of_an_address_has_its_own_advice() {
        assert_eq!(explain_no_address(&AddressError::NoRoute).rule, Rule::NoDefaultRoute);
        assert!(explain_no_address(&AddressError::Late("eth1".into())).next.contains("interface is up"));
        assert!(explain_no_address(&AddressError::Unreadable("denied".into())).next.contains("looks again"));
    }

    #[test]
    fn a_member_keeps_its_name_and_does_not_start_while_the_file_with_it_is_unreadable() {
        with_engine(async |real, _| {
            let (settings, config) =
                (Settings { node_name: None, ..real.settings.clone() }, real.k3s.paths.config());
            let named = Settings { node_name: Some("Set".into()), ..settings.clone() };
            put_file(&config, "node-name: db1\n");
            assert_eq!([&settings, &named].map(|one| choose_name(one).unwrap()), ["db1", "set"]);

            fs::remove(&config).unwrap();
            fs::create_directory(&config, 0o700).unwrap();
            assert_eq!(choose_name(&named).unwrap(), "set");
            real.edit_record(|record| {
                record.certificate = Some(certificate(2));
                record.data = Data::member(Role::Server, &certificate(2));
                record.node_name = Some("kept".into());
            });
            assert!(choose_name(&named).is_err());

            fs::remove_tree(&config).unwrap();
            assert_eq!(choose_name(&settings).unwrap(), "kept");
        });
    }

    #[test]
    fn a_second_muster_on_the_same_ledger_is_told_so() {
        with_engine(async |real, _| {
            assert_eq!(open_ledger(&real.settings).err().unwrap().rule, Rule::AlreadyRunning);
            assert!(directory_keys(&real.settings).is_some());
        });
    }
}
