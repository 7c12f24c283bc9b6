//! Settings and a web server for tests.

use muster_core::config::K3sSettings;

/// The default settings of k3s.
pub fn settings() -> K3sSettings {
    K3sSettings {
        version: "v1.33.1+k3s1".into(),
        is_version_explicit: true,
        sources: Vec::new(),
        checksums: None,
        sha256: None,
        data_dir: "/var/lib/rancher/k3s".into(),
        cluster_cidr: "10.42.0.0/16".into(),
        service_cidr: "10.43.0.0/16".into(),
        cluster_dns: None,
        cluster_domain: "cluster.local".into(),
        flannel_backend: "vxlan".into(),
        is_flannel_backend_explicit: false,
        disable: Vec::new(),
        tls_san: Vec::new(),
        token: None,
        agent_token: None,
        datastore: None,
        server_config: std::collections::BTreeMap::new(),
        agent_config: std::collections::BTreeMap::new(),
        local_flags: Default::default(),
        local_tls_san: Vec::new(),
        allow_change: Vec::new(),
    }
}
