//! Warns when all configured seeds (addresses of peers) are gone, so a new machine could not find the cluster.

use std::net::IpAddr;
use std::time::Duration;

use crate::config::{Seed, Settings};
use crate::decide::observed::Observed;
use crate::types::{Rule, Why};

/// Longer than a reboot or a replacement takes.
const SEED_SILENCE: Duration = Duration::from_secs(3_600);

/// Members remember each other and need no seeds, so without this warning only the next new machine would notice.
pub fn warn_of_dead_seeds(seen: &Observed, settings: &Settings) -> Option<Why> {
    let relies_on_seeds = !settings.seeds.is_empty() && !settings.discovery.has_any_source();
    if !relies_on_seeds || !seen.serves() || seen.age(seen.watch.muster_started_at) < SEED_SILENCE {
        return None;
    }

    let may_answer = |seed: &Seed| match seed {
        Seed::Address(address) => is_in_use(seen, settings, address.ip()),
        // A DNS name may point to the current machines.
        Seed::Name(..) => true,
    };
    if settings.seeds.iter().any(may_answer) {
        return None;
    }

    let detail = "every listed founder and seed is gone, so a new machine with this configuration cannot find the cluster";
    let next = format!(
        "add a current server or a DNS name to seeds in your image or user-data. Then do the same here: muster config set seeds {}",
        seen.node.address
    );
    Some(Why::new(Rule::SeedsGone, detail, next))
}

fn is_in_use(seen: &Observed, settings: &Settings, address: IpAddr) -> bool {
    let is_own_address = address == seen.node.address || settings.node_ips.contains(&address);
    let mut peers =
        seen.peers.peers.values().filter(|peer| seen.age(seen.silent_since(&peer.claim)) < SEED_SILENCE);

    is_own_address
        || settings.floating_address == Some(address)
        || peers.any(|peer| peer.claim.address == address || peer.gossip_address.ip() == address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::heal::tests::healer;
    use crate::decide::tests::{address, heal_of, hears, server, settings};
    use crate::founding::testing::id;

    #[test]
    fn a_server_warns_an_hour_after_the_last_seed_has_gone() {
        let mut ours = settings(&[]);
        ours.seeds = [2, 9].map(|number| Seed::Address((address(number), 7846).into())).into();
        let (mut seen, born) = healer(&ours);
        hears(&mut seen, server(2, &born, &ours), &ours);
        seen.now += SEED_SILENCE;
        assert_eq!(warn_of_dead_seeds(&seen, &ours), None);

        let now = seen.now;
        heal_of(&mut seen).since.silent.insert(id(2), now);
        assert_eq!(warn_of_dead_seeds(&seen, &ours), None);
        seen.now += SEED_SILENCE;
        assert!(warn_of_dead_seeds(&seen, &ours).is_some());

        ours.discovery.mdns = true;
        assert_eq!(warn_of_dead_seeds(&seen, &ours), None);
    }
}
