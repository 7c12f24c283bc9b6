//! Checks the floating address against the other settings, before any machine boots with it.

use anyhow::{bail, ensure};
use muster_core::config::Settings;
use muster_core::config::discovery::Cidr;

/// Refuses an address that cannot work. Returns a warning for one that probably does not.
pub(super) fn check(settings: &Settings) -> anyhow::Result<Option<String>> {
    let Some(address) = settings.floating_address else { return Ok(None) };
    let advice = "Choose a free address in the machines' network";

    ensure!(
        !settings.listed_founders.contains(&address),
        "the floating address {address} is the address of a founder. {advice}"
    );
    for (key, networks) in
        [("k3s.cluster-cidr", &settings.k3s.cluster_cidr), ("k3s.service-cidr", &settings.k3s.service_cidr)]
    {
        if networks.split(',').filter_map(Cidr::containing).any(|network| network.contains(address)) {
            bail!(
                "the floating address {address} is inside {networks}, which Kubernetes uses ({key}). {advice}"
            );
        }
    }

    // Only the machines know the size of their network, so assume the usual size, and only warn.
    let usual_network = Cidr::around(address, if address.is_ipv4() { 24 } else { 64 });
    let founders = &settings.listed_founders;
    let is_far_from_founders =
        !founders.is_empty() && !founders.iter().any(|founder| usual_network.contains(*founder));
    Ok(is_far_from_founders.then(|| {
        format!("Warning: no founder is in {usual_network}. The floating address {address} works only inside the machines' network.")
    }))
}
