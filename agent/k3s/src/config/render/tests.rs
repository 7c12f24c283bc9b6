//! Golden files of everything that is rendered, and the refusals of the specification.

use std::path::Path;

use std::collections::BTreeMap;

use insta::assert_snapshot;
use muster_core::config::K3sSettings;
use muster_core::types::CaHash;
use serde_json::{Value, json};

use super::super::spec::{NodeNames, Passwords, SpecError};
use super::*;
use crate::config::kubelet::tests::machine;
use crate::config::shutdown;

fn node() -> NodeNames {
    NodeNames {
        name: "node1".into(),
        address: "10.77.0.1".parse().unwrap(),
        second_address: None,
        interface: Some("eth1".into()),
        api_names: vec!["vip.example".into(), "node1".into()],
    }
}

fn settings() -> K3sSettings {
    K3sSettings {
        disable: vec!["traefik".into(), "servicelb".into(), "traefik".into()],
        tls_san: vec!["10.77.0.100".into()],
        ..crate::testing::settings()
    }
}

fn paths() -> Paths {
    Paths::new(Path::new("/var/lib/rancher/k3s"), Path::new("/var/lib/muster"))
}

fn passwords() -> Passwords {
    Passwords {
        server: Secret::new("server-password-0123".into()),
        agent: Secret::new("agent-password-0123".into()),
    }
}

fn ca() -> CaHash {
    CaHash::from_digest(&[0x5a; 32])
}

fn peer() -> std::net::IpAddr {
    "10.77.0.2".parse().unwrap()
}

fn server_with(extras: &[(&str, Value)]) -> Result<K3sSpec, SpecError> {
    let mut settings = settings();
    settings.server_config = extras.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect();
    K3sSpec::founder(&node(), &settings, &paths(), &passwords())
}

#[test]
fn every_role_has_its_golden_configuration() {
    let (settings, paths, passwords) = (settings(), paths(), passwords());
    let six = NodeNames { address: "fd77::1".parse().unwrap(), ..node() };
    let dual = NodeNames { second_address: Some("fd77::1".parse().unwrap()), ..node() };
    let dual_settings = K3sSettings {
        cluster_cidr: "10.42.0.0/16,fd00:42::/56".into(),
        service_cidr: "10.43.0.0/16,fd00:43::/112".into(),
        ..settings.clone()
    };
    let cases = [
        ("config-founder-dual.yaml", K3sSpec::founder(&dual, &dual_settings, &paths, &passwords)),
        ("config-founder.yaml", K3sSpec::founder(&node(), &settings, &paths, &passwords)),
        (
            "config-joining-server.yaml",
            K3sSpec::joining_server(&node(), &settings, &paths, &passwords, &ca(), Some(peer())),
        ),
        (
            "config-disarmed-server-alone.yaml",
            K3sSpec::joining_server(&node(), &settings, &paths, &passwords, &ca(), None),
        ),
        (
            "config-agent-ipv6.yaml",
            K3sSpec::agent(&six, &settings, &paths, &passwords.agent, &ca(), "fd77::2".parse().unwrap()),
        ),
    ];
    for (name, spec) in cases {
        assert_snapshot!(name, config_text(&spec.unwrap()));
    }
}

#[test]
fn units_are_as_written_down() {
    assert_snapshot!("k3s.service", unit_text(K3sRole::Server, "", &paths()));
    assert_snapshot!("k3s-agent.service", unit_text(K3sRole::Agent, "", &paths()));
    assert_snapshot!("openrc-k3s", openrc_text(K3sRole::Server, "", &paths()));
    assert_snapshot!("openrc-k3s-agent", openrc_text(K3sRole::Agent, "", &paths()));
}

#[test]
fn units_call_a_packaged_muster_where_it_is_and_any_other_in_the_usual_place() {
    let gate = |program: Option<&str>| {
        let paths = paths().with_muster_run_from(program.map(Path::new));
        let text = unit_text(K3sRole::Server, "", &paths);
        text.lines().find(|line| line.starts_with("ExecCondition=")).map(str::to_owned).unwrap_or_default()
    };
    assert!(gate(Some("/usr/bin/muster")).starts_with("ExecCondition=/usr/bin/muster gate server"));
    for other in
        [None, Some("/usr/local/bin/muster"), Some("/root/muster"), Some("/usr/bin/muster (deleted)")]
    {
        assert!(gate(other).starts_with("ExecCondition=/usr/local/bin/muster gate server"), "{other:?}");
    }
}

#[test]
fn tokens_are_files_of_mode_0600_written_before_the_configuration_and_never_in_it() {
    let spec =
        K3sSpec::joining_server(&node(), &settings(), &paths(), &passwords(), &ca(), Some(peer())).unwrap();
    let files = files(&spec, &paths());
    let names: Vec<String> = files.iter().map(|file| file.path.display().to_string()).collect();
    assert_eq!(
        names,
        [
            "/etc/rancher/k3s/muster-server-token",
            "/etc/rancher/k3s/muster-agent-token",
            "/etc/rancher/k3s/config.yaml"
        ]
    );
    assert!(files.iter().all(|file| file.mode == 0o600));
    assert_eq!(files[0].content.expose(), format!("K10{}::server:server-password-0123\n", ca()));
    assert_eq!(files[1].content.expose(), "agent-password-0123\n");
    assert!(!files[2].content.expose().contains("password"));
    assert!(!format!("{files:?}{spec:?}").contains("password-0123"));
}

#[test]
fn the_founder_has_a_bare_password_and_an_agent_a_pinned_one() {
    let founder = K3sSpec::founder(&node(), &settings(), &paths(), &passwords()).unwrap();
    assert_eq!(founder.secrets[0].1.expose(), "server-password-0123");
    let agent = K3sSpec::agent(&node(), &settings(), &paths(), &passwords().agent, &ca(), peer()).unwrap();
    assert_eq!(agent.secrets.len(), 1);
    assert_eq!(agent.secrets[0].1.expose(), format!("K10{}::node:agent-password-0123", ca()));
}

#[test]
fn what_is_rendered_reads_back_as_what_was_meant() {
    let hostile = "true\n\"cluster-init: true\\ \u{e9}\u{2028}\u{feff}\u{1f600} #x";
    let spec = server_with(&[
        ("kubelet-arg", json!(["fail-cgroupv1=false", hostile])),
        ("etcd-snapshot-retention", json!(5)),
        ("node-label+", json!([])),
        ("protect-kernel-defaults", json!(true)),
    ])
    .unwrap();
    let text = config_text(&spec);
    assert!(text.is_ascii());
    let read: BTreeMap<String, Value> = serde_saphyr::from_str(&text).unwrap();
    assert_eq!(read, spec.keys);
    let file = crate::parse_config(&text).unwrap();
    assert!(file.cluster_init && file.server.is_none() && file.has_text(&text));
}

#[test]
fn an_operators_key_never_replaces_one_of_ours() {
    for key in [
        "cluster-init",
        "server",
        "s",
        "token",
        "token-file",
        "agent-token",
        "datastore-endpoint",
        "cluster-reset",
        "data-dir",
        "node-name",
        "node-ip",
        "node-ip+",
        "--server",
        "cluster-cidr",
        "tls-san",
        "disable",
        "disable-etcd",
        "advertise-address",
        "https-listen-port",
    ] {
        let refused = server_with(&[(key, json!("x"))]);
        assert!(matches!(refused, Err(SpecError::Key { .. })), "{key}: {refused:?}");
    }
    let error = server_with(&[("cluster-cidr", json!("10.0.0.0/8"))]).unwrap_err().to_string();
    assert_eq!(
        error,
        "k3s.server-config cannot have \"cluster-cidr\": Muster manages this key: use k3s.cluster-cidr"
    );
    let long = "a".repeat(101);
    for key in [
        "kubelet-arg: x\ncluster-init",
        "a #",
        "a: b",
        "",
        "+",
        "-",
        "Kubelet-Arg",
        "kubelet_arg",
        "ärger",
        &long,
    ] {
        let refused = server_with(&[(key, json!("x"))]);
        assert!(matches!(refused, Err(SpecError::Key { .. })), "{key}: {refused:?}");
        let said = refused.unwrap_err().to_string();
        assert!(!said.contains('\n') && said.len() < 400 && !said.contains("cluster-init"), "{said}");
    }
    for key in ["kubelet-arg", "kubelet-arg+", "--kubelet-arg", "vmodule", &long[..100]] {
        assert!(server_with(&[(key, json!("x"))]).is_ok(), "{key}");
    }
    for value in [json!(null), json!({"a": 1}), json!([["nested"]])] {
        assert!(matches!(server_with(&[("kubelet-arg", value)]), Err(SpecError::Key { .. })));
    }
    assert!(server_with(&[("kubelet-arg", json!("a")), ("kubelet-arg+", json!("b"))]).is_err());
    let secret = server_with(&[("etcd-s3-access-key", json!("hunter2"))]).unwrap();
    assert!(!format!("{secret:?}{:?}", files(&secret, &paths())).contains("hunter2"));
    let ours = server_with(&[]).unwrap();
    let added = server_with(&[("secrets-encryption", json!(true))]).unwrap();
    assert!(ours.keys.iter().all(|(key, value)| added.keys.get(key) == Some(value)));
}

#[test]
fn no_file_can_switch_encryption_on_or_off() {
    for (set, cluster) in [(true, false), (false, true), (true, true)] {
        let spec = server_with(&[("secrets-encryption", json!(set))]).unwrap().with_encryption(cluster);
        assert_eq!(config_text(&spec).contains("secrets-encryption: true\n"), cluster);
        for kind in [InitKind::Systemd, InitKind::OpenRc] {
            let service = service_file(kind, &spec, &paths(), &[]).content;
            assert!(service.expose().contains(&format!("k3s server --secrets-encryption={cluster}")));
        }
    }
}

#[test]
fn the_certificates_of_a_server_have_every_address_from_which_it_may_reach_the_others() {
    let addresses = [
        ("lo", "127.0.0.1", 8),
        ("eth1", "10.77.0.1", 24),
        ("eth1", "10.77.0.100", 32),
        ("eth2", "192.168.1.5", 24),
        ("cni0", "10.42.0.1", 24),
    ];
    let addresses = addresses.map(|(name, ip, prefix)| Address {
        interface: name.into(),
        ip: ip.parse().unwrap(),
        prefix,
    });
    let service = service_file(InitKind::Systemd, &server_with(&[]).unwrap(), &paths(), &addresses).content;
    assert!(service.expose().contains("k3s server --secrets-encryption=false --tls-san=192.168.1.5\n"));
}

#[test]
fn pods_of_different_nodes_talk_through_the_interface_of_the_nodes_address() {
    let of = |settings: &K3sSettings, node: &NodeNames| {
        let server = K3sSpec::founder(node, settings, &paths(), &passwords()).unwrap();
        let agent = K3sSpec::agent(node, settings, &paths(), &passwords().agent, &ca(), peer()).unwrap();
        [server, agent].map(|spec| spec.keys.get("flannel-iface").cloned())
    };
    let eth1 = || Some(json!("eth1"));
    assert_eq!(of(&settings(), &node()), [eth1(), eth1()]);
    assert_eq!(of(&settings(), &NodeNames { interface: None, ..node() }), [None, None]);
    let none = K3sSettings { flannel_backend: "none".into(), ..settings() };
    assert_eq!(of(&none, &node()), [None, None]);
    let own = K3sSettings {
        server_config: BTreeMap::from([("flannel-iface".to_owned(), json!("wg0"))]),
        ..settings()
    };
    assert_eq!(of(&own, &node()), [Some(json!("wg0")), eth1()]);
}

#[test]
fn a_group_that_is_named_for_the_kubeconfig_can_read_it() {
    let mode = |config: &[(&str, Value)]| server_with(config).unwrap().keys["write-kubeconfig-mode"].clone();
    assert_eq!(mode(&[]), json!("0600"));
    assert_eq!(mode(&[("write-kubeconfig-group", json!("admins"))]), json!("0640"));
}

#[test]
fn names_and_passwords_that_k3s_would_change_are_refused() {
    for name in ["localhost", "localhost.localdomain", "Node1", "", "a_b", "-a", "a-", "a..b"] {
        let node = NodeNames { name: name.into(), ..node() };
        let refused = K3sSpec::founder(&node, &settings(), &paths(), &passwords());
        assert!(matches!(refused, Err(SpecError::NodeName { .. })), "{name}");
    }
    let passwords = Passwords { agent: Secret::new("K10secret".into()), ..passwords() };
    let refused = K3sSpec::founder(&node(), &settings(), &paths(), &passwords).unwrap_err();
    assert!(matches!(refused, SpecError::Password { whose: "agent", .. }));
    assert!(!refused.to_string().contains("K10secret"));
}

#[test]
fn on_google_the_kubelet_leaves_most_of_a_shutdown_for_leaving() {
    let text_on = |kind| {
        let grace = shutdown_grace(&[CloudSettings { kind, ..muster_core::config::testing::cloud() }]);
        let (_root, paths) = machine(&[], &[(muster_core::profile::LOGIND_FILE, "")]);
        shutdown::put(&paths, grace).unwrap();
        std::fs::read_to_string(shutdown::path(&paths)).unwrap()
    };

    assert!(
        text_on(CloudKind::Gcp).ends_with("shutdownGracePeriod: 30s\nshutdownGracePeriodCriticalPods: 10s\n")
    );
    assert!(
        text_on(CloudKind::Aws).ends_with("shutdownGracePeriod: 90s\nshutdownGracePeriodCriticalPods: 20s\n")
    );
}
