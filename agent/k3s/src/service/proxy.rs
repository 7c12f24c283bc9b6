//! Whether k3s's environment sends its calls to etcd through a proxy. If that proxy refuses them, k3s logs
//! only timeouts, so the gate logs the cause: it runs in the same environment.

use std::net::{IpAddr, SocketAddr};

use hyper_util::client::proxy::matcher::Matcher;

use super::logtext::{GATE_OPENED, PROXY_WARNING};
use crate::Paths;
use crate::config::config_file::musters_keys;

/// The warning that the gate logs if this process's environment proxies the node's address. It never holds the
/// proxy's URL, which may have a password.
#[expect(clippy::disallowed_methods, reason = "these are k3s's variables, and no setting of Muster")]
pub fn build_warning(paths: &Paths) -> Option<String> {
    let keys = musters_keys(paths)?;
    let address = keys.get("node-ip")?.as_str()?.split(',').next()?.parse().ok()?;
    is_proxied(address, |name| std::env::var(name).ok()).then(|| format!("{PROXY_WARNING} {address}"))
}

/// Whether the gate has logged that warning at the last start in this log.
pub fn is_logged(log: &str) -> bool {
    log.rsplit(GATE_OPENED).next().is_some_and(|this_run| this_run.contains(PROXY_WARNING))
}

/// As in Go, the name in capitals wins unless it is empty, and `ALL_PROXY` means nothing.
fn is_proxied(address: IpAddr, variable: impl Fn(&str) -> Option<String>) -> bool {
    let value = |name: &str| {
        let upper = variable(name).filter(|text| !text.is_empty());
        upper.or_else(|| variable(&name.to_lowercase())).unwrap_or_default()
    };
    let no_proxy = value("NO_PROXY");
    if no_proxy.split(',').any(|entry| entry.trim() == "*") {
        return false;
    }
    let matcher = Matcher::builder().https(value("HTTPS_PROXY")).no(no_proxy).build();
    let etcd = format!("https://{}", SocketAddr::new(address, 2379)).parse();
    etcd.is_ok_and(|uri| matcher.intercept(&uri).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_is_proxied_unless_its_address_is_spared() {
        for (environment, address, proxied) in [
            ("", "10.0.0.2", false),
            ("HTTP_PROXY=http://p:3128 ALL_PROXY=http://p:3128", "10.0.0.2", false),
            ("HTTPS_PROXY=http://p:3128 NO_PROXY=localhost", "10.0.0.2", true),
            ("HTTPS_PROXY= https_proxy=p:3128", "10.0.0.2", true),
            ("HTTPS_PROXY=http://p:3128 NO_PROXY=localhost,10.0.0.0/24", "10.0.0.2", false),
            ("HTTPS_PROXY=http://p:3128 no_proxy=10.0.0.2", "10.0.0.2", false),
            ("HTTPS_PROXY=http://p:3128 NO_PROXY=*", "10.0.0.2", false),
            ("HTTPS_PROXY=http://p:3128 NO_PROXY=10.0.0.0/8", "fd00::2", true),
            ("HTTPS_PROXY=http://p:3128 NO_PROXY=fd00::/64", "fd00::2", false),
        ] {
            let variable = |name: &str| {
                let mut pairs = environment.split(' ').filter_map(|pair| pair.split_once('='));
                pairs.find(|(key, _)| *key == name).map(|(_, value)| value.to_owned())
            };
            assert_eq!(is_proxied(address.parse().unwrap(), variable), proxied, "{environment} {address}");
        }
    }
}
