//! Settings for tests and the model. A test of the program checks that they agree with its own reading of the
//! same variables.

use std::net::SocketAddr;

use super::*;
use crate::founding::FoundingDays;
use crate::founding::quorum::votes_for_listed_founders;
use crate::gossip::WantedRole;
use crate::identity::GroupToken;
use crate::identity::birth::TokenDate;
use crate::types::Secret;

/// The variables that [`settings`] starts from.
pub const VARIABLES: [(&str, &str); 2] =
    [("MUSTER_TOKEN", "a-token-for-tests-only-0123456789"), ("MUSTER_SEEDS", "10.0.0.9")];

const GOSSIP_PORT: u16 = 7846;

/// The default settings, changed by these environment variables.
///
/// # Panics
/// Panics on a variable or value that is not listed here.
pub fn settings(variables: &[(&str, &str)]) -> Settings {
    let mut settings = defaults();
    let mut founders = None;
    for &(name, value) in VARIABLES.iter().chain(variables) {
        let addresses = || value.split(',').map(|text| text.trim().parse().expect("an address"));
        let seed = |address| Seed::Address(SocketAddr::new(address, GOSSIP_PORT));
        match (name, value) {
            ("MUSTER_TOKEN", _) => {
                let token = Secret::new(value.to_owned());
                settings.founding_days = FoundingDays::of(TokenDate::of(&token), None);
                settings.token = GroupToken::Cluster(token);
            }
            ("MUSTER_SEEDS", _) => settings.seeds = addresses().map(seed).collect(),
            ("MUSTER_SERVERS", _) => settings.servers = value.parse().expect("a number"),
            ("MUSTER_FOUNDERS", _) if value.contains('.') => {
                settings.listed_founders = addresses().collect();
                settings.seeds.extend(settings.listed_founders.iter().copied().map(seed));
                founders = Some(votes_for_listed_founders(settings.listed_founders.len()));
            }
            ("MUSTER_FOUNDERS", _) => founders = Some(value.parse().expect("a number")),
            ("MUSTER_ROLE", "auto") | ("MUSTER_FOUNDING", "auto") => {}
            ("MUSTER_ROLE", "server") => settings.role = WantedRole::Server,
            ("MUSTER_ROLE", "agent" | "balancer") => {
                (settings.role, settings.is_balancer) = (WantedRole::Agent, value == "balancer");
            }
            ("MUSTER_FOUNDING", "never") => settings.founding = FoundingMode::Never,
            ("MUSTER_HEALING_MODE", "off") => {
                settings.healing.mode = HealingMode::Off;
                settings.healing.fast_failover = Some(false);
            }
            _ => panic!("the settings for tests do not know {name}={value}"),
        }
    }
    Settings { founders: founders.unwrap_or(settings.servers), ..settings }
}

fn defaults() -> Settings {
    Settings {
        cluster: "muster".to_owned(),
        servers: 3,
        founders: 3,
        listed_founders: Default::default(),
        role: WantedRole::Auto,
        is_balancer: false,
        balancer_engine: Engine::Muster,
        zone: None,
        founding: FoundingMode::Auto,
        founding_days: None,
        seeds: Vec::new(),
        discovery: Default::default(),
        token: GroupToken::Cluster(Secret::new(String::new())),
        previous_token: None,
        node_name: None,
        given_name: None,
        node_ips: Vec::new(),
        interface: None,
        gossip_port: GOSSIP_PORT,
        metrics_listen: None,
        state_dir: "/var/lib/muster".into(),
        run_dir: "/run/muster".into(),
        k3s: K3sSettings {
            version: "v1.36.3+k3s1".to_owned(),
            is_version_explicit: false,
            sources: Vec::new(),
            checksums: None,
            sha256: None,
            data_dir: "/var/lib/rancher/k3s".into(),
            cluster_cidr: "10.42.0.0/16".to_owned(),
            service_cidr: "10.43.0.0/16".to_owned(),
            cluster_dns: None,
            cluster_domain: "cluster.local".to_owned(),
            flannel_backend: "vxlan".to_owned(),
            is_flannel_backend_explicit: false,
            disable: Vec::new(),
            tls_san: Vec::new(),
            token: None,
            agent_token: None,
            datastore: None,
            server_config: Default::default(),
            agent_config: Default::default(),
            local_flags: Default::default(),
            local_tls_san: Vec::new(),
            allow_change: Vec::new(),
        },
        host: HostSettings::default(),
        api_addresses: Vec::new(),
        floating_address: None,
        monitor_url_file: None,
        timing: Timing::default(),
        healing: Healing::default(),
        wait_for: Default::default(),
        backups: BackupSettings::default(),
        pool: None,
        pools: Default::default(),
    }
}

/// A store with `backup.restore = "latest"`.
pub fn restoring_store() -> super::StoreSettings {
    super::StoreSettings {
        service: super::StoreService::S3,
        bucket: "backups".to_owned(),
        folder: String::new(),
        endpoint: None,
        region: None,
        credentials: None,
        ca_file: None,
        restores_automatically: true,
    }
}

/// A cloud that answers questions about instances.
pub fn cloud() -> super::discovery::CloudSettings {
    super::discovery::CloudSettings {
        kind: super::discovery::CloudKind::Aws,
        find: super::discovery::InstanceFilter::Group,
        endpoint: None,
        metadata: None,
        region: None,
        token_file: None,
        credential: None,
    }
}
