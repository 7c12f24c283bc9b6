//! Parsers for single values of the configuration. Each returns the value, or an error that describes the allowed
//! values.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use ipnet::IpNet;
use muster_core::config::discovery::Cidr;
use muster_core::config::{BinarySource, Seed};

const API_PORT: u16 = 6443;

/// Parses a seed, the address of a known peer, with advice for common mistakes. People often add the API's port,
/// which is then replaced by the gossip port.
pub fn peer(text: &str, gossip_port: u16) -> anyhow::Result<Seed> {
    if let Some((_, rest)) = text.split_once("://") {
        let host = rest.split('/').next().unwrap_or_default();
        let host = host.strip_suffix(":6443").unwrap_or(host);
        seed(host, gossip_port)?;
        bail!("a seed is an address or a name alone. Write \"{host}\"");
    }
    if let Ok(network) = text.parse::<IpNet>() {
        bail!(
            "a seed is one machine. To look for machines in a network: discovery.sweep.networks = [\"{}\"]",
            network.trunc()
        );
    }
    let parts: Vec<&str> = text.split([',', ';', ' ']).filter(|part| !part.is_empty()).collect();
    if parts.len() > 1 && parts.iter().all(|part| seed(part, gossip_port).is_ok()) {
        let parts: Vec<String> = parts.iter().map(|part| format!("\"{part}\"")).collect();
        bail!("each seed has quotes of its own. Write {}", parts.join(", "));
    }
    let mut seed = seed(text, gossip_port)?;
    match &mut seed {
        Seed::Address(address) if address.port() == API_PORT => address.set_port(gossip_port),
        Seed::Name(_, given_port) if *given_port == API_PORT => *given_port = gossip_port,
        _ => {}
    }
    Ok(seed)
}

/// The warning for a seed that is a range of addresses, which would otherwise pass as a host name.
pub fn warn_of_address_range(text: &str) -> Option<String> {
    let (first, last) = text.split_once('-')?;
    let first: Ipv4Addr = first.parse().ok()?;
    let is_range = !last.is_empty() && last.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    is_range.then(|| {
        let [a, b, c, d] = first.octets();
        let next = Ipv4Addr::new(a, b, c, d.saturating_add(1));
        format!("a range is not a seed. Write each address: \"{first}\", \"{next}\", ...")
    })
}

/// A seed: address, `address:port`, `[v6]:port`, host name or `host:port`; without a port the gossip port is
/// taken.
pub fn seed(text: &str, port: u16) -> anyhow::Result<Seed> {
    let advice = "use an address or a name, with or without :port";
    if let Some(address) = address_and_port(text, port) {
        ensure!(address.port() != 0, "port 0 cannot be reached; {advice}");
        if address.ip().is_unspecified() || address.ip().is_multicast() {
            bail!("a seed is one machine, not a wildcard or multicast address; {advice}");
        }
        return Ok(Seed::Address(address));
    }
    let (host, port) = match text.rsplit_once(':') {
        None => (text, port),
        Some((host, number)) => match number.parse() {
            Ok(0) | Err(_) => bail!("the port must be a number from 1 to 65535; {advice}"),
            Ok(port) => (host, port),
        },
    };
    let host = dns_name(host).map_err(|reason| anyhow!("{reason}; {advice}"))?;
    Ok(Seed::Name(host, port))
}

fn address_and_port(text: &str, port: u16) -> Option<SocketAddr> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Some(address);
    }
    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']'));
    let ip = match bare {
        Some(text) => IpAddr::V6(text.parse().ok()?),
        None => text.parse().ok()?,
    };
    Some(SocketAddr::new(ip, port))
}

/// A DNS name: labels of letters, digits and hyphens, no label longer than 63, not longer than 253, the last
/// label not a number (it would be a mistyped address).
pub fn dns_name(text: &str) -> anyhow::Result<String> {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_valid_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    if name.is_empty() || name.len() > 253 || !name.split('.').all(is_valid_label) {
        bail!("this is neither an address nor a DNS name");
    }
    if name.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit())) {
        bail!("this is not an address, and a name does not end in a number");
    }
    Ok(text.to_owned())
}

/// Longest value of a Kubernetes label.
const LONGEST_LABEL: usize = 63;

/// Parses a node name as Kubernetes accepts it (RFC 1123 subdomain). `localhost` is refused, because every
/// machine has that name.
pub fn node_name(text: &str) -> anyhow::Result<String> {
    // The kubelet makes the name the value of the label `kubernetes.io/hostname`.
    if text.len() > LONGEST_LABEL {
        let advice = match text.split_once('.') {
            Some((short, _)) if short.len() <= LONGEST_LABEL => {
                format!(". Set node-name = \"{short}\", if no other machine is called that")
            }
            _ => String::new(),
        };
        bail!("it has {} characters, and Kubernetes takes {LONGEST_LABEL}{advice}", text.len());
    }

    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '.';
    let is_valid_part = |part: &str| !part.is_empty() && !part.starts_with('-') && !part.ends_with('-');
    if !text.chars().all(is_allowed) || !text.split('.').all(is_valid_part) {
        let corrected = text.to_ascii_lowercase().replace(|c: char| !is_allowed(c), "-");
        let corrected = corrected.trim_matches(['-', '.']);
        let advice =
            if corrected.is_empty() { String::new() } else { format!(". Set node-name = \"{corrected}\"") };
        bail!("a node's name has only a-z, 0-9, - and ., with a letter or digit first and last{advice}");
    }
    if text == "localhost" || text.starts_with("localhost.") {
        bail!("every machine is called that. Set node-name to a name of its own");
    }
    Ok(text.to_owned())
}

/// Derives the node's name from the host name. On Google's images that is a full domain name, which may be too long.
pub fn node_name_of_host(host: &str) -> anyhow::Result<String> {
    let short_name = host.split_once('.').map_or(host, |(first, _)| first);
    let name = if host.len() > LONGEST_LABEL { short_name } else { host };
    node_name(&name.to_ascii_lowercase())
}

/// Parses a cluster's name. It is part of every key derivation, so only one spelling is allowed.
pub fn cluster(text: &str) -> anyhow::Result<String> {
    let is_valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    ensure!(
        (1..=63).contains(&text.len()) && text.bytes().all(is_valid),
        "use 1 to 63 characters of a-z, 0-9 and hyphen"
    );
    Ok(text.to_owned())
}

/// A name of a network interface, as the kernel takes it (`dev_valid_name`).
pub fn interface(text: &str) -> anyhow::Result<String> {
    let forbidden = |c: char| c == '/' || c == ':' || c.is_whitespace() || c.is_control();
    ensure!(
        (1..=15).contains(&text.len()) && text != "." && text != ".." && !text.contains(forbidden),
        "an interface name has 1 to 15 characters and no `/`, `:` or blank"
    );
    Ok(text.to_owned())
}

fn node_ip(text: &str) -> anyhow::Result<IpAddr> {
    let ip: IpAddr = text.parse().ok().context("not an IPv4 or IPv6 address")?;
    let ip = ip.to_canonical();
    let kind = match ip {
        ip if ip.is_loopback() => "a loopback address",
        ip if ip.is_multicast() => "a multicast address",
        ip if ip.is_unspecified() => "the unspecified address",
        IpAddr::V4(Ipv4Addr::BROADCAST) => "the broadcast address",
        ip => return Ok(ip),
    };
    bail!("{kind} cannot be this node's: other nodes must reach it there")
}

/// Parses a founder, a machine that votes on creating the cluster. Only an address is accepted, because a name may
/// come to mean another machine during the vote.
pub fn founder(text: &str) -> anyhow::Result<IpAddr> {
    if text.parse::<IpAddr>().is_ok() {
        return node_ip(text);
    }
    if let Some(found) = address_and_port(without_scheme_and_path(text), API_PORT) {
        bail!("a founder is named by its address alone. Write \"{}\"", found.ip());
    }
    let host = text.rsplit_once(':').map_or(text, |(host, _)| host);
    if dns_name(host).is_ok() {
        let reason = "a name may lead to another machine while the cluster is being created. Write the machine's own address, such as";
        bail!("{reason} \"10.0.0.11\"");
    }
    bail!("not an IPv4 or IPv6 address")
}

/// Parses a floating address. People often add its port or its network.
pub fn floating_address(text: &str) -> anyhow::Result<IpAddr> {
    let advice = "use one IPv4 or IPv6 address that machines can reach, such as 10.0.1.100";
    let found = address_and_port(without_scheme_and_path(text), API_PORT).context(advice)?;
    let address = node_ip(&found.ip().to_string()).ok().context(advice)?;
    ensure!(text.parse::<IpAddr>().is_ok(), "it is an address alone. Write \"{address}\"");
    Ok(address)
}

fn without_scheme_and_path(text: &str) -> &str {
    let rest = text.split_once("://").map_or(text, |(_, rest)| rest);
    rest.split_once('/').map_or(rest, |(authority, _)| authority)
}

/// One address of this node, or one of IPv4 and one of IPv6 with a comma between them.
pub fn node_ips(text: &str) -> anyhow::Result<Vec<IpAddr>> {
    let ips: Vec<IpAddr> = text.split(',').map(|part| node_ip(part.trim())).collect::<Result<_, _>>()?;
    match ips.as_slice() {
        [_] => Ok(ips),
        [one, two] if one.is_ipv4() != two.is_ipv4() => Ok(ips),
        _ => bail!("use one address, or one IPv4 and one IPv6 address"),
    }
}

pub fn port(number: u64) -> anyhow::Result<u16> {
    u16::try_from(number).ok().filter(|port| *port != 0).context("valid values are ports from 1 to 65535")
}

pub fn family(is_ipv4: bool) -> &'static str {
    if is_ipv4 { "IPv4" } else { "IPv6" }
}

/// A network, which must be named by its first address.
pub fn network(text: &str) -> anyhow::Result<Cidr> {
    let (ip, _) = text.split_once('/').context("a network is written as address/prefix length")?;
    let ip: IpAddr = ip.parse().ok().with_context(|| format!("`{ip}` is not an IPv4 or IPv6 address"))?;
    let bits = if ip.is_ipv4() { 32 } else { 128 };
    let network =
        Cidr::containing(text).with_context(|| format!("the prefix length must be from 1 to {bits}"))?;
    ensure!(network.first() == ip, "host bits are set after the prefix; the network is {network}");
    Ok(network)
}

/// One network, or one of IPv4 and one of IPv6 with a comma between them.
pub fn networks(text: &str) -> anyhow::Result<Vec<Cidr>> {
    let networks: Vec<Cidr> = text.split(',').map(|part| network(part.trim())).collect::<Result<_, _>>()?;
    match networks.as_slice() {
        [_] => Ok(networks),
        [one, two] if one.is_ipv4() != two.is_ipv4() => Ok(networks),
        _ => bail!("use one network, or one IPv4 and one IPv6 network"),
    }
}

/// A version of k3s as its releases are named. A version without a build means its first build.
pub fn k3s_version(text: &str) -> anyhow::Result<String> {
    let prefix = if text.starts_with('v') { "" } else { "v" };
    let build = if text.contains('+') { "" } else { "+k3s1" };
    let version = format!("{prefix}{text}{build}");
    ensure!(
        is_k3s_version(&version),
        "a k3s version looks like v1.33.1+k3s1; it is pinned, channels are not followed"
    );
    Ok(version)
}

/// Whether this is like `v1.33.1+k3s1`, `v1.34.0-rc1+k3s1`, or a build of a commit, such as `v1.33.1+k3s-0a1b2c3`.
fn is_k3s_version(text: &str) -> bool {
    let is_number = |text: &str| (1..=5).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_digit());
    let is_commit = |text: &str| {
        (7..=40).contains(&text.len()) && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
    };
    let Some((kubernetes, build)) = text.strip_prefix('v').and_then(|text| text.split_once("+k3s")) else {
        return false;
    };
    let numbers = match kubernetes.split_once("-rc") {
        Some((numbers, candidate)) if is_number(candidate) => numbers,
        _ => kubernetes,
    };

    let has_three_numbers = numbers.split('.').count() == 3 && numbers.split('.').all(is_number);
    has_three_numbers && (is_number(build) || build.strip_prefix('-').is_some_and(is_commit))
}

pub fn absolute_path(text: &str) -> anyhow::Result<PathBuf> {
    let path = Path::new(text);
    ensure!(path.has_root(), "it needs a full path, which begins with /");
    // Paths are written into units, where a line break would begin another setting.
    ensure!(
        !text.contains(char::is_control),
        "a path must not have a line break or another control character"
    );
    Ok(path.to_owned())
}

/// Parses a source of k3s's binary: a URL or an absolute path.
pub fn source(text: &str) -> anyhow::Result<BinarySource> {
    if text.contains("://") {
        return web_url(text).map(BinarySource::Url);
    }
    let path = absolute_path(text).ok().context("it needs a full path, which begins with /, or a URL")?;
    Ok(BinarySource::Path(path))
}

/// Parses a URL with one of the schemes. It must contain nothing that could be a secret, because settings are
/// shown and logged. A trailing slash is dropped.
pub fn url(text: &str, schemes: &[&str]) -> anyhow::Result<String> {
    let allowed = format!("use {}://host[:port][/path]", schemes.join(" or "));
    let Some((scheme, rest)) = text.split_once("://").filter(|(scheme, _)| schemes.contains(scheme)) else {
        bail!(allowed);
    };
    let (authority, path) = rest.find('/').map_or((rest, ""), |at| rest.split_at(at));
    ensure!(!authority.contains('@'), "a URL must not hold a user name or password: it is shown and logged");
    ensure!(!rest.contains(['?', '#']), "a base URL has no query and no fragment; {allowed}");
    ensure!(!path.contains(|c: char| c.is_whitespace() || c.is_control()), "a URL has no blanks; {allowed}");
    // An authority has the syntax of a seed. The default port is not used.
    ensure!(seed(authority, 443).is_ok(), "`{authority}` is no host; {allowed}");
    // A bare IPv6 address parses, but clients need brackets.
    let is_bare_ipv6 = authority.parse::<Ipv6Addr>().is_ok();
    let authority = if is_bare_ipv6 { format!("[{authority}]") } else { authority.to_owned() };
    Ok(format!("{scheme}://{authority}{}", path.trim_end_matches('/')))
}

pub fn web_url(text: &str) -> anyhow::Result<String> {
    url(text, &["https", "http"])
}

/// Masks a URL for display: the part of its authority before an `@`, and the query.
pub fn masked_url(text: &str) -> String {
    let Some((scheme, rest)) = text.split_once("://") else { return text.to_owned() };
    let (rest, query) = match rest.split_once(['?', '#']) {
        Some((rest, _)) => (rest, "?***"),
        None => (rest, ""),
    };
    // A password may hold an unescaped slash, so mask everything before the last `@`.
    match rest.rsplit_once('@') {
        Some((_, host)) => format!("{scheme}://***@{host}{query}"),
        None => format!("{scheme}://{rest}{query}"),
    }
}

/// A name on the API's certificate: an address or a DNS name.
pub fn san(text: &str) -> anyhow::Result<String> {
    let host = text.split_once("://").and_then(|(_, rest)| rest.split(['/', ':']).next());
    if let Some(host) = host.filter(|host| dns_name(host).is_ok() || host.parse::<IpAddr>().is_ok()) {
        bail!("a certificate names a host alone. Write \"{host}\"");
    }
    if text.parse::<IpAddr>().is_ok() { Ok(text.to_owned()) } else { dns_name(text) }
}

/// The name of a component that k3s ships, such as `traefik`.
pub fn component(text: &str) -> anyhow::Result<String> {
    let is_valid =
        |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-' || byte == b'_';
    ensure!(
        !text.is_empty() && text.bytes().all(is_valid),
        "a component is named by a-z, 0-9 and hyphen, such as traefik or servicelb"
    );
    Ok(text.to_owned())
}

/// The longest flag name: three times k3s's longest, and far below YAML's limit of 1,024 for a key.
const LONGEST_FLAG: usize = 100;

/// The message for a k3s key that [`is_flag`] rejects.
pub const NOT_A_FLAG: &str = "a key is the name of one of k3s's flags, of lower-case letters, digits and hyphens, at most 100, with a letter in front";

/// Whether a key is spelt as k3s spells its flags. It is written into k3s's file unchanged: a line break
/// would begin another key, and a key that YAML reads as a number, a boolean or null would not be a string.
pub fn is_flag(key: &str) -> bool {
    const YAML_KEYWORDS: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];
    key.starts_with(|c: char| c.is_ascii_lowercase())
        && key.len() <= LONGEST_FLAG
        && key.chars().all(is_flag_character)
        && !YAML_KEYWORDS.contains(&key)
}

fn is_flag_character(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-'
}

/// The printable prefix of an invalid key. The rest may be a secret value.
pub fn printable_flag_prefix(key: &str) -> String {
    key.chars().take_while(|c| is_flag_character(*c)).take(32).chain("...".chars()).collect()
}

/// Parses the name of a host check, such as `swap`, `module.br_netfilter` or `sysctl.net.ipv4.ip_forward`.
pub fn host_row(text: &str) -> anyhow::Result<String> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'/');
    ensure!(
        !text.is_empty() && text.bytes().all(is_valid),
        "a row is named as `muster plan` prints it, such as swap or module.br_netfilter"
    );
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn seeds_in_every_form() {
        let address = |text: &str| Seed::Address(text.parse().expect("an address"));
        for (text, wanted) in [
            ("10.77.0.1", address("10.77.0.1:7846")),
            ("10.77.0.1:9000", address("10.77.0.1:9000")),
            ("fd00::1", address("[fd00::1]:7846")),
            ("[fd00::1]", address("[fd00::1]:7846")),
            ("[fd00::1]:9000", address("[fd00::1]:9000")),
            ("127.0.0.1:7001", address("127.0.0.1:7001")),
            ("host2", Seed::Name("host2".into(), 7846)),
            ("host2:9000", Seed::Name("host2".into(), 9000)),
            ("seed.example.org.", Seed::Name("seed.example.org.".into(), 7846)),
        ] {
            assert_eq!(seed(text, 7846).ok(), Some(wanted), "{text}");
        }
        for text in [
            "",
            ":",
            ":7846",
            "host:",
            "host:0",
            "host:70000",
            "host:x",
            "10.77.0",
            "10.77.0.1.5",
            "10.77.0.256",
            "10.77.0.1:0",
            "0.0.0.0",
            "[::]:7846",
            "224.0.0.1",
            "ff02::1",
            "a b",
            "a,b",
            "-a",
            "a-",
            "a..b",
            "https://a",
            "a/b",
            "user@host",
            "fd00::1::2",
            "[fd00::1",
            "[10.0.0.1]:1",
        ] {
            assert!(seed(text, 7846).is_err(), "{text}");
        }
    }

    #[test]
    fn networks_hold_their_rules() {
        for (text, shown) in [
            ("10.42.0.0/16", "10.42.0.0/16"),
            ("10.42.0.0/16, FD00:0::/56", "10.42.0.0/16,fd00::/56"),
            ("fd00::/56,10.42.0.0/16", "fd00::/56,10.42.0.0/16"),
            ("10.0.0.1/32", "10.0.0.1/32"),
            ("10.42.0.0/016", "10.42.0.0/16"),
            ("10.42.0.0/+16", "10.42.0.0/16"),
            ("::ffff:10.0.0.0/104", "::ffff:10.0.0.0/104"),
        ] {
            let found =
                networks(text).map(|all| all.iter().map(ToString::to_string).collect::<Vec<_>>().join(","));
            assert_eq!(found.unwrap(), shown);
        }
        for text in [
            "",
            "10.42.0.0",
            "10.42.0.0/",
            "10.42.0.0/33",
            "10.42.0.0/0",
            "010.42.0.0/16",
            "10.42.0.0/ 16",
            "10.42/16",
            "[fd00::]/56",
            "fe80::%eth0/64",
            "10.42.1.0/16",
            "fd00::/129",
            "x/16",
            "10.42.0.0/16,10.44.0.0/16",
            "10.42.0.0/16,fd00::/56,fd01::/56",
            "10.42.0.0/16,",
        ] {
            assert!(networks(text).is_err(), "{text}");
        }
        assert_eq!(
            networks("10.42.1.0/16").expect_err("a refusal").to_string(),
            "host bits are set after the prefix; the network is 10.42.0.0/16"
        );
    }

    #[test]
    fn versions_are_pinned_releases() {
        for text in ["v1.33.1+k3s1", "v1.21.2+k3s1", "v1.34.0-rc1+k3s1"] {
            assert_eq!(k3s_version(text).unwrap(), text);
        }
        for text in [
            "",
            "v1.33",
            "v1.33+k3s1",
            "v1.33.1+k3s",
            "v1.33.1-k3s1",
            "latest",
            "stable",
            "v1.33.1+k3s1 ",
            "v1.33.1-x+k3s1",
            "v1.33.x+k3s1",
            "v1.33.1+rke2r1",
            "v1.33.1+k3s1/../..",
        ] {
            assert!(k3s_version(text).is_err(), "{text}");
        }
    }

    #[test]
    fn urls_hold_no_secret_and_are_shown_without_one() {
        let schemes = ["https", "http"];
        for (text, wanted) in [
            ("https://mirror.example.org/k3s/", "https://mirror.example.org/k3s"),
            ("http://10.0.0.1:8080", "http://10.0.0.1:8080"),
            ("https://[fd00::1]:6443", "https://[fd00::1]:6443"),
            ("https://fd00::1/k3s", "https://[fd00::1]/k3s"),
        ] {
            assert_eq!(url(text, &schemes).unwrap(), wanted);
        }
        for text in [
            "ftp://a/b",
            "https://",
            "https:///x",
            "https://a b/",
            "https://a/b c",
            "https://a/?x=y",
            "https://a/#x",
            "https://u:p@a/",
            "https://a:b/",
            "file:///etc",
        ] {
            assert!(url(text, &schemes).is_err(), "{text}");
        }
        assert_eq!(masked_url("https://user:pa/ss@host/x?sig=abc"), "https://***@host/x?***");
        assert_eq!(masked_url("https://host/x"), "https://host/x");
        assert_eq!(masked_url("/opt/k3s"), "/opt/k3s");
    }

    proptest! {
        #[test]
        fn two_networks_overlap_as_their_addresses_do(a in 0u32.., b in 0u32.., p in 1u8..=32, q in 1u8..=32) {
            let net = |ip: u32, prefix: u8| {
                let mask = u32::MAX << (32 - u32::from(prefix));
                (Cidr::around(Ipv4Addr::from(ip).into(), prefix), ip & mask, (ip & mask) | !mask)
            };
            let ((one, from, to), (two, first, last)) = (net(a, p), net(b, q));
            prop_assert_eq!(one.overlaps(two), from <= last && first <= to);
            prop_assert_eq!(one.overlaps(two), two.overlaps(one));
            prop_assert!(one.contains(Ipv4Addr::from(to).into()));
        }

        #[test]
        fn no_reader_panics(text in "\\PC{0,40}") {
            let _ = (seed(&text, 1), networks(&text), k3s_version(&text), source(&text), node_ips(&text));
            let _ = (node_name(&text), cluster(&text), interface(&text), san(&text), masked_url(&text), host_row(&text));
            let _ = component(&text);
        }
    }
}
