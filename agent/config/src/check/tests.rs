//! Tests every refusal of a value, from input text to error line.

use muster_core::config::{BinarySource, Seed};

use super::*;
use crate::merge::SetBy;

const CANARY: &str = "canary-0123456789abcdef";

fn merged(text: &str) -> Merged {
    let path = std::path::Path::new("/etc/muster/muster.toml");
    let mut merged = Merged::default();
    merged.apply_file(path, crate::sources::fragment::parse(path, text).expect("a fragment"));
    merged
}

fn secrets() -> Secrets {
    Secrets {
        token: GroupToken::Cluster(Secret::new(CANARY.into())),
        previous: None,
        k3s: None,
        k3s_agent: None,
    }
}

fn checked(text: &str) -> Result<Settings, Vec<String>> {
    let (settings, doubts) = settings(&merged(text), Some(secrets()));
    assert!(doubts.is_empty(), "{doubts:?}");
    settings.map_err(|problems| problems.iter().map(ConfigError::line).collect())
}

#[test]
fn a_worker_accepts_its_part_of_settings_that_are_valid_as_a_whole() {
    for line in ["servers = 2", "k3s.allow-change = ['flag-of-next-year']"] {
        assert!(checked(line).is_err(), "{line}");
        assert!(checked(&format!("role = 'agent'\n{line}")).is_ok(), "{line}");
    }
}

#[test]
fn a_release_and_a_role_are_read_as_commands_take_them() {
    for (typed, release) in
        [("v1.36.3", "v1.36.3+k3s1"), ("1.36.3", "v1.36.3+k3s1"), ("v1.36.3+k3s2", "v1.36.3+k3s2")]
    {
        assert_eq!(checked(&format!("k3s.version = \"{typed}\"")).unwrap().k3s.version, release);
    }
    assert_eq!(checked("role = \"Worker\"").unwrap().role, WantedRole::Agent);
}

#[test]
fn a_line_break_in_a_path_is_refused() {
    let lines = checked("state-dir = \"/var/lib/a\\nExecStart=b\"").unwrap_err();
    assert!(lines[0].contains("line break") && !lines[0].contains('\n'), "{lines:?}");
}

#[test]
fn a_misspelt_add_on_and_a_flag_in_the_wrong_place_get_a_suggestion() {
    for (text, suggestion) in [
        ("k3s.disable = [\"treafik\"]", Some("Did you mean \"traefik\"?")),
        ("k3s.disable = [\"traefik\", \"my-manifest\"]", None),
        ("k3s.server-config.max-pods = 200", Some("kubelet-arg = [\"max-pods=VALUE\"]")),
        ("k3s.agent-config.secrets-encryption = true", Some("Move it to k3s.server-config")),
        ("k3s.server-config.secrets-encryption = true\nk3s.agent-config.debug = true", None),
        (
            "k3s.server-config = { etcd-s3 = true, etcd-s3-config-secret = \"a\", etcd-s3-bucket = \"b\" }",
            Some("that Secret"),
        ),
        (
            "k3s.server-config = { etcd-s3 = true, etcd-s3-config-secret = \"a\", etcd-s3-retention = 3 }",
            None,
        ),
        ("k3s.server-config = { etcd-s3 = true, etcd-s3-bucket = \"b\" }", None),
    ] {
        assert!(checked(text).is_ok(), "{text}");
        let found: Vec<String> = remarks::all(&merged(text)).map(|remark| remark.text).collect();
        assert_eq!(found.len(), usize::from(suggestion.is_some()), "{found:?}");
        assert!(suggestion.is_none_or(|suggestion| found[0].ends_with(suggestion)), "{found:?}");
    }
}

#[test]
fn a_setting_without_effect_is_named_with_what_to_do() {
    let database = "k3s.datastore = { kind = 'mysql', host = 'db', password-file = '/etc/muster/db' }";
    for (text, advice) in [
        ("k3s.server-config.etcd-s3-bucket = 'b'", Some("etcd-s3 is not true")),
        ("k3s.server-config = { etcd-s3 = false, etcd-s3-bucket = 'b' }", Some("etcd-s3 is not true")),
        ("k3s.server-config = { etcd-s3 = 'true', etcd-s3-bucket = 'b' }", None),
        (
            "k3s.server-config.disable-kube-proxy = true\nk3s.agent-config.kube-proxy-arg = 'v=2'",
            Some("is set"),
        ),
        ("k3s.server-config = { disable-kube-proxy = false, kube-proxy-arg = 'v=2' }", None),
        ("k3s = { disable = ['servicelb'], server-config.servicelb-namespace = 'a' }", Some("has servicelb")),
        ("k3s = { flannel-backend = 'none', agent-config.flannel-iface = 'eth1' }", Some("is none")),
        ("k3s.server-config.profile = 'cis'", Some("no flag of k3s")),
        ("k3s.server-config.profile = 'cis'\nk3s.allow-change = ['profile']", None),
        ("k3s.agent-config.kubelet-arg = ['v=2', '--register-with-taints=a:NoSchedule']", Some("of a pool")),
        (&format!("{database}\nk3s.server-config.etcd-snapshot-retention = 9"), Some("external database")),
        ("k3s.server-config.etcd-snapshot-retention = 9", None),
        ("backup.restore = 'latest'", Some("no effect without backup.bucket")),
        ("backup.restore = 'latest'\nbackup.bucket = 'backups'", None),
        ("backup.restore = 'ask'\nbackup.copies = 1", None),
        ("discovery.aws.region = 'eu-west-1'", Some("no effect without discovery.aws.find")),
        ("discovery.aws = { find = 'group', region = 'eu-west-1' }", None),
    ] {
        assert!(checked(text).is_ok(), "{text}");
        let found: Vec<String> = remarks::all(&merged(text)).map(|remark| remark.text).collect();
        assert_eq!(found.len(), usize::from(advice.is_some()), "{text}: {found:?}");
        assert!(advice.is_none_or(|advice| found[0].contains(advice)), "{found:?}");
    }
}

#[test]
fn a_wrong_number_of_copies_does_not_hide_a_wrong_bucket() {
    let messages = checked("backup.copies = 99\nbackup.bucket = \"X\"").unwrap_err();
    assert!(messages.len() == 2 && messages[1].starts_with("backup.bucket"), "{messages:?}");
}

/// Each text is accepted without a warning, or with a warning for this reason.
#[test]
fn a_pod_network_must_have_room_where_k3s_gives_out_its_parts() {
    for (text, doubt) in [
        ("k3s.cluster-cidr = \"10.50.0.0/24\"", Some("room for the pods of 1 node")),
        (
            "k3s.cluster-cidr = \"10.50.0.0/24\"\nk3s.server-config.\"kube-controller-manager-arg+\" = [\"node-cidr-mask-size=26\"]",
            None,
        ),
        ("k3s.cluster-cidr = \"10.50.0.0/24\"\nk3s.flannel-backend = \"none\"", None),
        ("founders = [\"fd00::1\", \"fd00::2\", \"fd00::3\"]", Some("k3s = { cluster-cidr = \"fd42::/56\"")),
    ] {
        let (settings, doubts) = settings(&merged(text), Some(secrets()));
        let messages: Vec<String> = doubts.iter().map(ConfigError::line).collect();
        let right = match doubt {
            Some(doubt) => messages.len() == 1 && messages[0].contains(doubt),
            None => messages.is_empty(),
        };
        assert!(settings.is_ok() && right, "{text}: {messages:?}");
    }
}

#[test]
fn a_variable_that_nobody_replaced_is_doubted_wherever_any_text_is_allowed() {
    for (text, key) in [
        ("state-dir = \"/srv/${name}/muster\"", "state-dir"),
        ("k3s.server-config.node-external-ip = \"<ip>\"", "k3s.server-config"),
        (
            "k3s.server-config.kube-apiserver-arg = [\"v=2\", \"oidc-client-id={{ client }}\"]",
            "k3s.server-config",
        ),
    ] {
        let (settings, doubts) = settings(&merged(text), Some(secrets()));
        let messages: Vec<String> = doubts.iter().map(ConfigError::line).collect();
        assert!(settings.is_ok() && messages.len() == 1, "{text}: {messages:?}");
        assert!(messages[0].starts_with(key) && messages[0].contains("was not replaced"), "{messages:?}");
    }
    // A shell command's arguments may contain its own variables.
    let (_, doubts) =
        settings(&merged("discovery.exec.command = [\"sh\", \"-c\", \"echo ${HOME}\"]"), Some(secrets()));
    assert!(doubts.is_empty(), "{doubts:?}");
}

#[test]
fn every_refusal_names_key_value_origin_and_what_is_allowed() {
    let cases = [
        ("cluster = \"\"", "cluster = \"\" (", "1 to 63 characters of a-z, 0-9 and hyphen"),
        ("cluster = \"Lab\"", "cluster = \"Lab\" (", "1 to 63 characters"),
        ("servers = 0", "servers = 0 (", "odd numbers"),
        ("servers = 4", "servers = 4 (", "4 voters survive no more failures than 3"),
        ("founders = 0", "founders = 0 (", "at least 1 machine"),
        ("founders = 1", "founders = 1 (", "only with servers = 1"),
        ("founders = []", "founders = [] (", "Name the machines that create"),
        ("founders = [\"10.0.0.1\"]", "founders = \"10.0.0.1\" (", "only with servers = 1"),
        ("founders = [\"node1\"]", "founders = \"node1\" (", "may lead to another machine"),
        ("founders = [\"node1:7846\"]", "founders = \"node1:7846\" (", "may lead to another machine"),
        ("founders = [\"10.0.0.1:7846\"]", "founders = \"10.0.0.1:7846\" (", "Write \"10.0.0.1\""),
        ("founders = [\"10.0.0.300\"]", "founders = \"10.0.0.300\" (", "not an IPv4 or IPv6 address"),
        ("founders = [\"127.0.0.1\"]", "founders = \"127.0.0.1\" (", "loopback"),
        ("machines = 0", "machines = 0 (", "at least 1 machine"),
        ("machines = 501", "machines = 501 (", "founders = [\"10.0.0.11\""),
        ("founders = 5\nmachines = 40", "founders = 5 (", "machines = 40, which needs 21"),
        (
            "machines = 40\nfounders = [\"10.0.0.1\", \"10.0.0.2\", \"10.0.0.3\"]",
            "machines = 40 (",
            "the list of founders is enough",
        ),
        ("role = \"master\"", "role = \"master\" (", "auto, server, agent and balancer"),
        ("founding = \"always\"", "founding = \"always\" (", "auto and never"),
        ("seeds = [\"a b\"]", "seeds = \"a b\" (", "quotes of its own"),
        ("seeds = [\"10.0.0\"]", "seeds = \"10.0.0\" (", "does not end in a number"),
        ("seeds = [\"host:0\"]", "seeds = \"host:0\" (", "from 1 to 65535"),
        ("seeds = [\"0.0.0.0\"]", "seeds = \"0.0.0.0\" (", "one machine"),
        ("token-file = \"etc/token\"", "token-file = *** (", "full path"),
        ("previous-token-file = \"x\"", "previous-token-file = *** (", "full path"),
        ("node-name = \"Node_1\"", "node-name = \"Node_1\" (", "Set node-name = \"node-1\""),
        ("node-name = \"localhost\"", "node-name = \"localhost\" (", "a name of its own"),
        ("node-ip = \"node1\"", "node-ip = \"node1\" (", "not an IPv4 or IPv6 address"),
        ("node-ip = \"127.0.0.1\"", "node-ip = \"127.0.0.1\" (", "loopback"),
        ("node-ip = \"::1\"", "node-ip = \"::1\" (", "loopback"),
        ("node-ip = \"::ffff:127.0.0.1\"", "node-ip = \"::ffff:127.0.0.1\" (", "loopback"),
        ("node-ip = \"224.0.0.1\"", "node-ip = \"224.0.0.1\" (", "multicast"),
        ("node-ip = \"0.0.0.0\"", "node-ip = \"0.0.0.0\" (", "unspecified"),
        ("node-ip = \"255.255.255.255\"", "node-ip = \"255.255.255.255\" (", "broadcast"),
        ("node-ip = \"10.0.0.5,10.0.0.6\"", "node-ip = \"10.0.0.5,10.0.0.6\" (", "one IPv4 and one IPv6"),
        ("node-ip = \"10.0.0.5,::1\"", "node-ip = \"10.0.0.5,::1\" (", "loopback"),
        ("node-ip = \"10.0.0.5,\"", "node-ip = \"10.0.0.5,\" (", "not an IPv4 or IPv6 address"),
        (
            "node-ip = \"fd00::5\"",
            "node-ip = \"fd00::5\" (",
            "fd00::5 is of IPv6, and the pod network 10.42.0.0/16",
        ),
        (
            "node-ip = \"10.0.0.5,fd00::5\"",
            "node-ip = \"10.0.0.5,fd00::5\" (",
            "has no pod network of its family",
        ),
        (
            "k3s.service-cidr = \"fd01::/112\"",
            "k3s.service-cidr = \"fd01::/112\" (",
            "it has IPv6, and k3s.cluster-cidr has IPv4",
        ),
        (
            "k3s.service-cidr = \"10.43.0.0/16,fd01::/112\"",
            "k3s.service-cidr = \"10.43.0.0/16,fd01::/112\" (",
            "the same families in the same order",
        ),
        ("interface = \"a/b\"", "interface = \"a/b\" (", "1 to 15 characters"),
        ("gossip-port = 0", "gossip-port = 0 (", "1 to 65535"),
        ("gossip-port = 65536", "gossip-port = 65536 (", "1 to 65535"),
        ("metrics-listen = \"7847\"", "metrics-listen = \"7847\" (", "127.0.0.1:7847"),
        ("metrics-listen = \"127.0.0.1:0\"", "metrics-listen = \"127.0.0.1:0\" (", "1 to 65535"),
        ("metrics-listen = \"0.0.0.0:7847\"", "metrics-listen = \"0.0.0.0:7847\" (", "metrics-access"),
        ("metrics-access = \"all\"", "metrics-access = \"all\" (", "loopback and network"),
        ("gossip-port = 8472", "gossip-port = 8472 (", "k3s's own network"),
        ("state-dir = \"state\"", "state-dir = \"state\" (", "full path"),
        ("state-dir = \"/var/lib/rancher/k3s/m\"", "state-dir = \"/var/lib/rancher/k3s/m\" (", "outlive"),
        ("run-dir = \"run\"", "run-dir = \"run\" (", "full path"),
        ("cluster = \"${cluster}\"", "cluster = \"${cluster}\" (", "was not replaced"),
        ("node-name = \"{{ name }}\"", "node-name = \"{{ name }}\" (", "was not replaced"),
        ("backup.bucket = \"${bucket}\"", "backup.bucket = \"${bucket}\" (", "was not replaced"),
        ("k3s.version = \"stable\"", "k3s.version = \"stable\" (", "v1.33.1+k3s1"),
        ("k3s.sources = []", "k3s.sources = [] (", "at least one"),
        ("k3s.sources = [\"k3s\"]", "k3s.sources = \"k3s\" (", "a full path, which begins with /, or a URL"),
        ("k3s.sources = [\"ftp://a/b\"]", "k3s.sources = \"ftp://a/b\" (", "https or http://host"),
        ("k3s.checksums = \"sums\"", "k3s.checksums = \"sums\" (", "a full path"),
        ("k3s.data-dir = \"k3s\"", "k3s.data-dir = \"k3s\" (", "full path"),
        ("k3s.cluster-cidr = \"10.42.0.0\"", "k3s.cluster-cidr = \"10.42.0.0\" (", "address/prefix length"),
        ("k3s.cluster-cidr = \"10.42.0.1/16\"", "k3s.cluster-cidr = \"10.42.0.1/16\" (", "10.42.0.0/16"),
        ("k3s.service-cidr = \"10.42.8.0/24\"", "k3s.service-cidr = \"10.42.8.0/24\" (", "overlaps"),
        (
            "k3s.cluster-dns = \"10.44.0.10\"",
            "k3s.cluster-dns = \"10.44.0.10\" (",
            "outside the service network",
        ),
        ("k3s.cluster-dns = \"dns\"", "k3s.cluster-dns = \"dns\" (", "not an IPv4 or IPv6 address"),
        ("k3s.cluster-domain = \"a b\"", "k3s.cluster-domain = \"a b\" (", "DNS name"),
        ("k3s.flannel-backend = \"vxlam\"", "k3s.flannel-backend = \"vxlam\" (", "vxlan, host-gw"),
        ("k3s.disable = [\"My Addon\"]", "k3s.disable = \"My Addon\" (", "a-z, 0-9 and hyphen"),
        ("k3s.tls-san = [\"https://vip:6443\"]", "k3s.tls-san = \"https://vip:6443\" (", "Write \"vip\""),
        ("k3s.tls-san = [\"a b\"]", "k3s.tls-san = \"a b\" (", "DNS name"),
        ("k3s.token-file = \"x\"", "k3s.token-file = *** (", "full path"),
        ("k3s.agent-token-file = \"x\"", "k3s.agent-token-file = *** (", "full path"),
        (
            "k3s.server-config.cluster-init = true",
            "k3s.server-config.cluster-init = *** (",
            "creates the cluster",
        ),
        ("k3s.server-config.\"tls-san+\" = []", "k3s.server-config.tls-san+ = *** (", "use k3s.tls-san"),
        ("k3s.server-config.\"v: 1\\nserver\" = \"x\"", "k3s.server-config.v... = *** (", "lower-case"),
        (
            "k3s.agent-config.\"\" = \"x\"",
            "k3s.agent-config.... = *** (",
            "lower-case letters, digits and hyphens",
        ),
        ("k3s.server-config.\"--server\" = 1", "k3s.server-config.--server = *** (", "knows the servers"),
        (
            "k3s.server-config.datastore-cafile = \"x\"",
            "k3s.server-config.datastore-cafile = *** (",
            "use k3s.datastore",
        ),
        (
            "k3s.server-config.supervisor-port = 1",
            "k3s.server-config.supervisor-port = *** (",
            "address and port",
        ),
        ("k3s.server-config.s = \"x\"", "k3s.server-config.s = *** (", "the long name"),
        ("k3s.server-config.kubelet-arg.a = 1", "k3s.server-config.kubelet-arg = *** (", "a list of those"),
        (
            "k3s.server-config = { kubelet-arg = [], \"kubelet-arg+\" = [] }",
            "k3s.server-config.kubelet-arg+ = *** (",
            "twice",
        ),
        (
            "k3s.server-config.etcd-arg = [\"force-new-cluster=true\"]",
            "k3s.server-config.etcd-arg = *** (",
            "a cluster of one",
        ),
        ("k3s.agent-config.server = \"x\"", "k3s.agent-config.server = *** (", "knows the servers"),
        ("host.skip = [\"\"]", "host.skip = \"\" (", "muster plan"),
        ("api.addresses = [\"http://vip\"]", "api.addresses = \"http://vip\" (", "https://host"),
        ("api.addresses = [\"vip:6443\"]", "api.addresses = \"vip:6443\" (", "https://host"),
        ("api.floating-address = \"vip\"", "api.floating-address = \"vip\" (", "such as 10.0.1.100"),
        (
            "api.floating-address = \"0.0.0.0\"",
            "api.floating-address = \"0.0.0.0\" (",
            "that machines can reach",
        ),
        (
            "api.floating-address = \"https://10.0.1.100:6443\"",
            "api.floating-address = \"https://10.0.1.100:6443\" (",
            "Write \"10.0.1.100\"",
        ),
        (
            "api.floating-address = \"10.0.1.100/24\"",
            "api.floating-address = \"10.0.1.100/24\" (",
            "Write \"10.0.1.100\"",
        ),
        (
            "api.floating-address = \"10.0.1.100\"\nnode-ip = \"10.0.1.100\"",
            "api.floating-address = \"10.0.1.100\" (",
            "the node's own address",
        ),
        ("timing.gossip-interval-ms = 1", "timing.gossip-interval-ms = 1 (", "10 to 60000 milliseconds"),
        ("timing.settle-ms = 600001", "timing.settle-ms = 600001 (", "0 to 600000 milliseconds"),
        ("timing.nominee-patience-ms = 1", "timing.nominee-patience-ms = 1 (", "1000 to 3600000"),
    ];
    for (text, start, reason) in cases {
        let messages = checked(text).err().unwrap_or_else(|| panic!("{text} was taken"));
        assert_eq!(messages.len(), 1, "{text}: {messages:?}");
        assert!(
            messages[0].starts_with(&format!("{start}/etc/muster/muster.toml:1): ")),
            "{text}: {}",
            messages[0]
        );
        assert!(messages[0].contains(reason), "{text}: {}", messages[0]);
    }
}

#[test]
fn all_refusals_are_told_at_once() {
    let messages = checked("servers = 2\nrole = \"x\"\n[k3s]\nversion = \"y\"").expect_err("refusals");
    let keys: Vec<&str> = messages.iter().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(keys, ["servers", "role", "k3s.version"]);
}

#[test]
fn a_refusal_never_shows_a_secret() {
    for text in [
        format!("token-file = \"{CANARY}\""),
        format!("k3s.token-file = \"{CANARY}\""),
        format!("k3s.sources = [\"https://user:{CANARY}@mirror/k3s\"]"),
        format!("k3s.sources = [\"https://user:a/{CANARY}@mirror/k3s\"]"),
        format!("k3s.sources = [\"https://mirror/k3s?sig={CANARY}\"]"),
        format!("k3s.sources = [\"ftp://user:{CANARY}@mirror/k3s\"]"),
        format!("api.addresses = [\"https://{CANARY}@vip\"]"),
        format!("k3s.server-config.token = \"{CANARY}\""),
        format!("k3s.server-config.\"token: {CANARY}\" = true"),
        format!("k3s.server-config.datastore-endpoint = \"postgres://k3s:{CANARY}@db\""),
        format!("k3s.server-config.etcd-arg = [\"initial-cluster-token={CANARY}\"]"),
        format!("k3s.server-config.etcd-arg = \"name=a,initial-cluster-token={CANARY}\""),
        format!("k3s.server-config.etcd-s3-secret-key = \"{CANARY}\""),
    ] {
        let problems = settings(&merged(&text), Some(secrets())).0.expect_err("a refusal");
        assert!(!format!("{problems:?}").contains(CANARY), "{problems:?}");
        assert!(problems.iter().all(|problem| !problem.line().contains(CANARY)), "{problems:?}");
        let shown = crate::show::list_masked_settings(&merged(&text));
        assert!(!format!("{shown:?}").contains(CANARY), "{shown:?}");
    }
}

#[test]
fn the_defaults_are_those_of_the_documentation() {
    let settings = checked("").expect("settings");
    assert_eq!((settings.cluster.as_str(), settings.servers, settings.founders), ("muster", 3, 3));
    assert_eq!((settings.role, settings.founding), (WantedRole::Auto, FoundingMode::Auto));
    assert_eq!(settings.gossip_port, 7846);
    assert_eq!(settings.metrics_listen, Some("127.0.0.1:7847".parse().unwrap()));
    assert_eq!(settings.state_dir.to_str(), Some("/var/lib/muster"));
    assert_eq!(settings.run_dir.to_str(), Some("/run/muster"));
    assert_eq!((&*settings.k3s.version, settings.k3s.is_version_explicit), ("v1.36.6+k3s1", false));
    assert_eq!(settings.k3s.sources[0], BinarySource::Path("/opt/muster/k3s".into()));
    assert_eq!(settings.k3s.cluster_cidr, "10.42.0.0/16");
    assert_eq!(settings.k3s.service_cidr, "10.43.0.0/16");
    assert_eq!(settings.timing, Timing::default());
    assert!(settings.seeds.is_empty() && settings.node_ips.is_empty() && settings.api_addresses.is_empty());
}

#[test]
fn the_floating_address_is_the_first_of_the_apis_addresses() {
    for (text, address, url) in [
        ("10.0.1.100", "10.0.1.100", "https://10.0.1.100:6443"),
        ("FD00::64", "fd00::64", "https://[fd00::64]:6443"),
    ] {
        let text = format!("[api]\naddresses = [\"https://vip.example.org\"]\nfloating-address = \"{text}\"");
        let settings = checked(&text).expect("settings");
        assert_eq!(settings.floating_address, Some(address.parse().unwrap()));
        assert_eq!(settings.api_addresses, [url, "https://vip.example.org"]);
    }
}

#[test]
fn metrics_leave_the_machine_only_when_that_is_said() {
    for (text, wanted) in [
        ("metrics-listen = \"off\"", None),
        ("metrics-listen = \"[::1]:9\"", Some("[::1]:9")),
        ("metrics-listen = \"10.0.0.1:9\"\nmetrics-access = \"network\"", Some("10.0.0.1:9")),
    ] {
        let wanted = wanted.map(|text| text.parse().unwrap());
        assert_eq!(checked(text).expect("settings").metrics_listen, wanted, "{text}");
    }
}

#[test]
fn founders_follow_servers_unless_they_are_set() {
    for (text, wanted) in [
        ("servers = 1", (1, 1)),
        ("servers = 5", (5, 5)),
        ("servers = 1\nfounders = 1", (1, 1)),
        ("servers = 1\nfounders = 3", (1, 3)),
        ("servers = 3\nfounders = 5", (3, 5)),
    ] {
        let settings = checked(text).expect("settings");
        assert_eq!((settings.servers, settings.founders), wanted, "{text}");
    }
}

#[test]
fn machines_stand_for_the_number_of_founders_that_they_need() {
    let hash = |text: &str| checked(text).expect("settings").parameters().hash();
    for (text, same) in [
        ("machines = 40", "founders = 21"),
        ("machines = 12", "founders = 7"),
        ("machines = 2", "founders = 3"),
        ("machines = 500", "founders = 251"),
        ("machines = 9\nservers = 1", "founders = 5\nservers = 1"),
        ("machines = 5\nfounders = 4", "founders = 4"),
    ] {
        assert_eq!(hash(text), hash(same), "{text}");
    }
}

#[test]
fn listed_founders_are_seeds_and_one_list_however_they_are_written() {
    let text = "founders = [\"fd00::1\", \"10.0.0.12\", \"::ffff:10.0.0.11\", \"10.0.0.12\"]\nseeds = [\"10.0.0.11\", \"host2\"]";
    let settings = checked(text).expect("settings");
    assert_eq!((settings.founders, settings.listed_founders.len(), settings.seeds.len()), (3, 3, 4));
    assert_eq!(settings.parameters().0["founders"], "10.0.0.11,10.0.0.12,fd00::1");
    let other = checked("founders = [\"FD00:0::1\", \"10.0.0.11\", \"10.0.0.12\"]").expect("settings");
    assert_eq!(settings.parameters().hash(), other.parameters().hash());
    assert!(other.looks_for_peers() && other.discovery.sweep.is_none());

    let list = |count: u8| {
        let all: Vec<String> = (1..=count).map(|n| format!("\"10.0.0.{n}\"")).collect();
        checked(&format!("founders = [{}]", all.join(",")))
    };
    assert_eq!(list(15).expect("settings").founders, 9);
    assert!(list(16).expect_err("a refusal")[0].contains("16 machines are listed, and the limit is 15"));
}

#[test]
fn seeds_take_the_gossip_port_and_are_not_doubled() {
    let settings =
        checked("gossip-port = 9000\nseeds = [\"host2\", \"10.0.0.1\", \"host2:9000\", \"10.0.0.1:9000\"]")
            .expect("settings");
    assert_eq!(
        settings.seeds,
        [Seed::Name("host2".into(), 9000), Seed::Address("10.0.0.1:9000".parse().expect("an address"))]
    );
}

#[test]
fn equal_parameters_have_one_spelling() {
    let hash = |text: &str| checked(text).expect("settings").parameters().hash();
    let dual = "k3s.service-cidr = \"10.43.0.0/16,fd01::/112\"\nk3s.cluster-cidr";
    assert_eq!(
        hash(&format!("{dual} = \"10.42.0.0/16,fd00::/56\"")),
        hash(&format!("{dual} = \"10.42.0.0/16, FD00:0:0::/56\"")),
    );
    assert_eq!(
        hash("k3s.disable = [\"traefik\", \"servicelb\"]"),
        hash("k3s.disable = [\"servicelb\", \"traefik\"]")
    );
    for other in [
        "servers = 5",
        "cluster = \"other\"",
        "k3s.cluster-cidr = \"10.44.0.0/16\"",
        "k3s.server-config.secrets-encryption = true",
    ] {
        assert_ne!(hash(""), hash(other), "{other}");
    }
    // Settings that may differ between nodes are not cluster parameters.
    for same in ["node-name = \"a\"", "k3s.server-config.node-label = [\"a=b\"]", "role = \"agent\""] {
        assert_eq!(hash(""), hash(same), "{same}");
    }
}

#[test]
fn addresses_follow_the_families_of_the_pods() {
    let both = "k3s.cluster-cidr = \"10.42.0.0/16,fd00:42::/56\"\nk3s.service-cidr = \"10.43.0.0/16,fd00:43::/112\"\n";
    let six_first = "k3s.cluster-cidr = \"fd00:42::/56,10.42.0.0/16\"\nk3s.service-cidr = \"fd00:43::/112,10.43.0.0/16\"\n";
    let six = "k3s.cluster-cidr = \"fd00:42::/56\"\nk3s.service-cidr = \"fd00:43::/112\"\n";
    let ips = |text: String| checked(&text).expect("settings").node_ips;
    let ip = |text: &str| text.parse::<std::net::IpAddr>().expect("an address");
    for (networks, node_ip, wanted) in [
        (both, "10.0.0.5, fd00::5", vec![ip("10.0.0.5"), ip("fd00::5")]),
        (both, "10.0.0.5", vec![ip("10.0.0.5")]),
        (six_first, "fd00::5,10.0.0.5", vec![ip("fd00::5"), ip("10.0.0.5")]),
        (six, "fd00::5", vec![ip("fd00::5")]),
    ] {
        assert_eq!(ips(format!("{networks}node-ip = \"{node_ip}\"")), wanted, "{networks}{node_ip}");
    }
    for (networks, node_ip) in
        [(both, "fd00::5,10.0.0.5"), (six_first, "10.0.0.5"), (six, "10.0.0.5"), (six, "fd00::5,10.0.0.5")]
    {
        assert!(checked(&format!("{networks}node-ip = \"{node_ip}\"")).is_err(), "{networks}{node_ip}");
    }
}

#[test]
fn a_lone_machine_has_one_server_one_vote_and_no_seed() {
    for (text, wanted) in [
        ("servers = 1", true),
        ("servers = 1\nfounders = 1", true),
        ("servers = 1\nrole = \"server\"", true),
        ("", false),
        ("servers = 1\nfounders = 3", false),
        ("servers = 1\nfounders = [\"10.0.0.1\"]", false),
        ("servers = 1\nmachines = 3", false),
        ("servers = 1\nseeds = [\"host2\"]", false),
        ("servers = 1\nrole = \"agent\"", false),
    ] {
        assert_eq!(is_standalone_machine(&merged(text)), wanted, "{text}");
    }
}

#[test]
fn values_that_nobody_set_have_the_default_as_origin() {
    assert_eq!(merged("").origin(Key::Servers), SetBy::Default);
    assert_eq!(merged("").origin(Key::Founders), SetBy::Default);
}

#[test]
fn a_host_name_loses_its_domain_only_if_it_is_too_long() {
    let name = |project: &str| {
        crate::node_name_of_host(&format!("Muster-worker-x7k2.europe-west1-b.c.{project}.internal")).unwrap()
    };

    assert_eq!(name(&"p".repeat(18)).len(), 63);
    assert_eq!(name(&"p".repeat(19)), "muster-worker-x7k2");
}
