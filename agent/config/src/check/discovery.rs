//! Validates the keys of `[discovery]`: the sources in which a machine looks for its peers, such as DNS, a cloud's
//! API, or a sweep (a scan of a network).

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use muster_core::config::discovery::{
    CloudKind, CloudSettings, DiscoverySettings, DnsSettings, ExecSettings, InstanceFilter, SweepNetwork,
    SweepSettings,
};

use super::{Checker, Key, Merged, names};

const DNS_PORT: u16 = 53;

/// Whether any key other than the seeds configures a source of peers.
pub(crate) fn has_discovery_source(merged: &Merged) -> bool {
    let lists = [Key::DiscoveryDnsNames, Key::DiscoverySweepNetworks, Key::DiscoveryExecCommand];
    lists.iter().any(|key| !merged.list(*key).is_empty())
        || merged.text(Key::DiscoveryMdns) == Some("on")
        || merged.get(Key::DiscoveryFile).is_some()
        || FIND_KEYS.iter().any(|(_, key)| merged.text(*key).is_some_and(|find| find != "none"))
}

/// Each cloud with its key `discovery.CLOUD.find`, which says which of its machines are peers.
const FIND_KEYS: [(CloudKind, Key); 6] = [
    (CloudKind::Aws, Key::DiscoveryAwsFind),
    (CloudKind::Gcp, Key::DiscoveryGcpFind),
    (CloudKind::Azure, Key::DiscoveryAzureFind),
    (CloudKind::Hetzner, Key::DiscoveryHetznerFind),
    (CloudKind::OpenStack, Key::DiscoveryOpenstackFind),
    (CloudKind::DigitalOcean, Key::DiscoveryDigitaloceanFind),
];

impl Checker<'_> {
    /// A standalone machine looks for no peers by default.
    pub(super) fn discovery(&mut self, is_standalone: bool) -> Option<DiscoverySettings> {
        let dns_names = self.list(Key::DiscoveryDnsNames, service_name);
        let servers = self.list(Key::DiscoveryDnsServers, name_server);
        let rate = self.integer(Key::DiscoverySweepRate, |rate| match rate {
            16..=10_000 => Ok(u32::try_from(rate)?),
            _ => bail!("use 16 to 10000 probes per second"),
        });
        let sweep = self.sweep(is_standalone);
        let mdns = self.keyword(Key::DiscoveryMdns) == "on";
        let timeout = self.integer(Key::DiscoveryExecTimeoutMs, |number| match number {
            100..=60_000 => Ok(Duration::from_millis(number)),
            _ => bail!("use 100 to 60000 milliseconds"),
        });
        let command = self.merged.list(Key::DiscoveryExecCommand).to_vec();
        if let Some(program) = command.first()
            && let Err(reason) = names::absolute_path(program)
        {
            // The value is masked, because the command's arguments may be secret.
            self.refuse(Key::DiscoveryExecCommand, "***", format!("the program: {reason}"));
        }
        let file = self.text(Key::DiscoveryFile, names::absolute_path);
        let clouds = FIND_KEYS.iter().filter_map(|(kind, key)| self.cloud(*kind, *key)).collect();

        let (rate, timeout) = (rate?, timeout?);
        Some(DiscoverySettings {
            dns: (!dns_names.is_empty()).then_some(DnsSettings { names: dns_names, servers }),
            sweep: (!sweep.is_empty()).then_some(SweepSettings { networks: sweep, rate }),
            mdns,
            exec: (!command.is_empty()).then_some(ExecSettings { command, timeout }),
            file,
            clouds,
        })
    }

    /// The networks to sweep (to probe address by address). Without any other source of peers, the default is the
    /// local network, so that a machine with only a token finds its cluster.
    fn sweep(&mut self, is_standalone: bool) -> Vec<SweepNetwork> {
        let has_other_source = has_discovery_source(self.merged) || super::has_peer_addresses(self.merged);
        let sweeps_by_default = !has_other_source && !is_standalone;
        if self.merged.get(Key::DiscoverySweepNetworks).is_none() {
            return if sweeps_by_default { vec![SweepNetwork::LocalIfPrivate] } else { Vec::new() };
        }
        self.list(Key::DiscoverySweepNetworks, |text| {
            if text == "local" {
                return Ok(SweepNetwork::Local);
            }
            let network =
                names::network(text).map_err(|reason| anyhow!("{reason}; use local or a network"))?;
            match network.find_sweep_obstacle() {
                Some(reason) => bail!(reason),
                None => Ok(SweepNetwork::Explicit(network)),
            }
        })
    }

    /// One cloud's section, or `None` without a valid `find`. Its other keys are validated in either case.
    fn cloud(&mut self, kind: CloudKind, key: Key) -> Option<CloudSettings> {
        let find = self.text(key, |text| parse_filter(kind, text));
        // `sibling` finds the first of these keys that exists in this cloud's section, as the sections differ.
        let section = key.name().trim_end_matches("find");
        let sibling = |names: &[&str]| names.iter().find_map(|name| Key::named(&format!("{section}{name}")));
        let secret_file_key = sibling(&["token-file", "secret-file"]);
        let endpoint = sibling(&["endpoint", "auth-url"]).and_then(|key| self.text(key, names::web_url));
        let metadata = sibling(&["metadata"]).and_then(|key| self.text(key, names::web_url));
        let region = sibling(&["region"]).and_then(|key| self.text(key, plain_word));
        let token_file = secret_file_key.and_then(|key| self.text(key, names::absolute_path));
        let credential = sibling(&["credential-id"]).and_then(|key| self.text(key, plain_word));

        let find = find?;
        let find_text = self.merged.text(key)?;
        let uses_cloud_api = find != InstanceFilter::Metadata;
        if uses_cloud_api
            && let Some(secret_file_key) = secret_file_key
            && self.merged.get(secret_file_key).is_none()
        {
            let reason = format!("it needs {}: a file with what the API asks for", secret_file_key.name());
            self.refuse(key, find_text, reason);
        }
        let lacks_login = endpoint.is_none() || credential.is_none();
        if kind == CloudKind::OpenStack && uses_cloud_api && lacks_login {
            let reason = "it needs discovery.openstack.auth-url and discovery.openstack.credential-id";
            self.refuse(key, find_text, reason);
        }
        Some(CloudSettings { kind, find, endpoint, metadata, region, token_file, credential })
    }
}

/// Parses the value of a cloud's `find` key: `none`, `group`, or a filter such as `tag:NAME=VALUE`.
fn parse_filter(kind: CloudKind, text: &str) -> anyhow::Result<InstanceFilter> {
    let has_groups = matches!(kind, CloudKind::Aws | CloudKind::Gcp | CloudKind::Azure);
    let filter_type = match kind {
        CloudKind::Gcp | CloudKind::Hetzner => "label",
        CloudKind::OpenStack => "metadata",
        _ => "tag",
    };
    let has_values = kind != CloudKind::DigitalOcean;
    let allowed = || {
        let group = if has_groups { "group, " } else { "" };
        let value = if has_values { "=VALUE" } else { "" };
        format!("valid values are {group}{filter_type}:NAME{value}, and none for the metadata service alone")
    };
    let is_valid = |text: &str| {
        (1..=255).contains(&text.len())
            && text.bytes().all(|byte| {
                byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\\' | b'&' | b'<' | b'>' | b'\'' | b',')
            })
    };
    match text {
        "none" => return Ok(InstanceFilter::Metadata),
        "group" if has_groups => return Ok(InstanceFilter::Group),
        _ => {}
    }
    let rest =
        text.strip_prefix(filter_type).and_then(|rest| rest.strip_prefix(':')).with_context(allowed)?;
    match rest.split_once('=') {
        Some((name, value)) if has_values && is_valid(name) && is_valid(value) => {
            Ok(InstanceFilter::Tag(name.to_owned(), Some(value.to_owned())))
        }
        None if !has_values && is_valid(rest) => Ok(InstanceFilter::Tag(rest.to_owned(), None)),
        _ => bail!(allowed()),
    }
}

/// Parses a region or a credential's id: letters, digits, hyphens and underscores.
pub(crate) fn plain_word(text: &str) -> anyhow::Result<String> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    ensure!(
        (1..=64).contains(&text.len()) && text.bytes().all(is_valid),
        "use only letters, digits, hyphens and underscores"
    );
    Ok(text.to_owned())
}

/// Parses a DNS name or a service name: `_muster._udp.example.org`.
fn service_name(text: &str) -> anyhow::Result<String> {
    let plain: Vec<&str> = text.split('.').map(|label| label.strip_prefix('_').unwrap_or(label)).collect();
    names::dns_name(&plain.join("."))?;
    Ok(text.to_owned())
}

fn name_server(text: &str) -> anyhow::Result<SocketAddr> {
    match names::seed(text, DNS_PORT) {
        Ok(muster_core::config::Seed::Address(address)) => Ok(address),
        _ => bail!("use address, address:port or [v6 address]:port"),
    }
}

#[cfg(test)]
mod tests {
    use muster_core::config::Settings;
    use muster_core::config::discovery::{DiscoverySettings, InstanceFilter, SweepNetwork};

    use crate::{ConfigErrors, Env, Flags, load};

    fn check_toml(toml: &str) -> Result<Settings, ConfigErrors> {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("etc/muster");
        muster_sys::edge::fs::create_directory(&path, 0o755).unwrap();
        muster_sys::edge::fs::write_atomic(&path.join("muster.toml"), toml.as_bytes(), 0o644).unwrap();
        let env = Env::of(&[("MUSTER_TOKEN", "a-token-for-tests-only-0123456789")]);
        load(root.path(), &env, &Flags::default()).map(|loaded| loaded.settings)
    }

    fn discovery(toml: &str) -> DiscoverySettings {
        check_toml(&format!("seeds = [\"10.0.0.1\"]\n{toml}")).unwrap().discovery
    }

    #[test]
    fn a_machine_that_knows_a_token_and_nothing_else_sweeps_and_one_that_is_told_or_alone_does_not() {
        use muster_core::config::discovery::SweepNetwork::{Local, LocalIfPrivate};
        let networks = |toml: &str| check_toml(toml).unwrap().discovery.sweep.map(|sweep| sweep.networks);
        assert_eq!(networks(""), Some(vec![LocalIfPrivate]));
        assert_eq!(networks("seeds = [\"10.0.0.1\"]"), None);
        assert_eq!(networks("servers = 1"), None);
        assert_eq!(networks("[discovery]\nmdns = \"on\""), None);
        assert_eq!(networks("[discovery]\nsweep.networks = []"), None);
        assert_eq!(
            networks("seeds = [\"10.0.0.1\"]\n[discovery]\nsweep.networks = [\"local\"]"),
            Some(vec![Local])
        );
        // A machine that looks for peers is not standalone.
        let one = check_toml("servers = 1\nfounders = 1\n[discovery]\nmdns = \"on\"").unwrap();
        assert!(one.looks_for_peers());
    }

    #[test]
    fn every_source_is_read() {
        let all = discovery(
            "[discovery]\nmdns = \"on\"\nfile = \"/run/peers\"\n[discovery.dns]\nnames = [\"_muster._udp.example.org\", \"peers.example.org\"]\n\
             servers = [\"10.0.0.53\"]\n[discovery.sweep]\nnetworks = [\"local\", \"10.1.0.0/20\"]\nrate = 100\n[discovery.exec]\n\
             command = [\"/usr/local/bin/peers\", \"--all\"]\n[discovery.aws]\nfind = \"group\"\nregion = \"eu-west-1\"\n\
             [discovery.hetzner]\nfind = \"label:role=k3s\"\ntoken-file = \"/etc/muster/hetzner\"\n[discovery.digitalocean]\nfind = \"none\"\n",
        );
        assert_eq!(all.dns.unwrap().names.len(), 2);
        assert_eq!(
            all.sweep.unwrap().networks[1],
            SweepNetwork::Explicit(super::names::network("10.1.0.0/20").unwrap())
        );
        assert_eq!(all.exec.unwrap().command.len(), 2);
        let clouds: Vec<_> =
            all.clouds.iter().map(|cloud| (cloud.kind.config_name(), cloud.find.clone())).collect();
        assert_eq!(clouds[0], ("aws", InstanceFilter::Group));
        assert_eq!(clouds[1], ("hetzner", InstanceFilter::Tag("role".into(), Some("k3s".into()))));
        assert_eq!(clouds[2], ("digitalocean", InstanceFilter::Metadata));
    }

    #[test]
    fn bad_values_are_refused_by_name() {
        for (toml, wanted) in [
            ("sweep.networks = [\"10.0.0.0/15\"]", "larger than /16"),
            ("sweep.networks = [\"10.0.0.0/8\"]", "larger than /16"),
            ("sweep.networks = [\"10.0.0.1/20\"]", "host bits are set after the prefix"),
            ("sweep.networks = [\"everything\"]", "use local or a network"),
            ("sweep.networks = [\"fd00::/64\"]", "multicast"),
            ("sweep.rate = 1000000", "16 to 10000"),
            ("mdns = \"maybe\"", "valid values are on and off"),
            ("dns.names = [\"-\"]", "neither an address nor a DNS name"),
            ("dns.servers = [\"dns.example.org\"]", "use address"),
            ("exec.command = [\"peers\"]", "full path"),
            ("file = \"peers\"", "full path"),
            ("aws.find = \"groups\"", "valid values are group, tag:NAME=VALUE"),
            ("digitalocean.find = \"group\"", "valid values are tag:NAME, and none"),
            ("hetzner.find = \"label:a=b\"", "discovery.hetzner.token-file"),
            ("openstack.find = \"metadata:a=b\"", "discovery.openstack.secret-file"),
            ("aws.endpoint = \"https://user:pass@example.org\"", "must not hold a user name"),
            ("aws.finds = \"group\"", "did you mean `discovery.aws.find`?"),
            ("sweeep.rate = 5", "unknown key"),
            ("aws = 5", "must be a section"),
        ] {
            let message = check_toml(&format!("seeds = [\"10.0.0.1\"]\n[discovery]\n{toml}\n"))
                .unwrap_err()
                .to_string();
            assert!(message.contains(wanted), "{toml}: {message}");
        }
    }
}
