//! Keeps the first day's image and configuration usable: a new machine catches up before it joins, and servers
//! warn when it could not find them.

use std::net::IpAddr;
use std::time::Duration;

use crate::config::{Seed, Settings};
use crate::decide::change::{revision, upgrade_newcomer};
use crate::decide::observed::Observed;
use crate::decide::plan::{Plan, WAITING_TICK, waits};
use crate::types::{Phase, Rule, Why};

/// After this time since Muster's start, a machine joins with what it has, and catches up as a member.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(900);
/// Longer than a reboot or a replacement takes.
const SEED_SILENCE: Duration = Duration::from_secs(3_600);

pub(super) fn fetch_muster(seen: &Observed) -> Option<Plan> {
    let must_upgrade = revision::lacks(seen).is_some();
    if !must_upgrade && seen.age(seen.watch.started) >= CATCH_UP_TIMEOUT {
        return None;
    }
    upgrade_newcomer(seen, must_upgrade)
}

pub(super) fn wait_for_images(seen: &Observed) -> Option<Plan> {
    if !seen.heal.restart.fetches_images || seen.age(seen.watch.started) >= CATCH_UP_TIMEOUT {
        return None;
    }

    let detail = "this machine fetches the archive with the images of the cluster's k3s";
    Some(waits(Phase::Preparing, Why::new(Rule::FetchingK3s, detail, "continues by itself"), WAITING_TICK))
}

/// Members remember each other, so only the next new machine would notice that every listed address is dead.
pub fn warn_of_dead_seeds(seen: &Observed, settings: &Settings) -> Option<Why> {
    let relies_on_seeds = !settings.seeds.is_empty() && !settings.discovery.looks();
    if !relies_on_seeds || !seen.serves() || seen.age(seen.watch.started) < SEED_SILENCE {
        return None;
    }

    let may_answer = |seed: &Seed| match seed {
        Seed::Address(address) => is_in_use(seen, settings, address.ip()),
        // A name can follow the machines.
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
    let is_own = address == seen.node.address || settings.node_ips.contains(&address);
    let mut peers =
        seen.peers.peers.values().filter(|peer| seen.age(seen.silent_since(&peer.claim)) < SEED_SILENCE);

    is_own
        || settings.floating_address == Some(address)
        || peers.any(|peer| peer.claim.address == address || peer.gossip_address.ip() == address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::Act;
    use crate::decide::heal::tests::healer;
    use crate::decide::tests::{address, certified, decide, heal_of, hears, server, settings};
    use crate::founding::testing::id;
    use crate::types::{MusterRelease, MusterStage};

    #[test]
    fn a_newcomer_takes_the_servers_muster_first_and_joins_without_it_after_a_failure() {
        let ours = settings(&[]);
        let (mut seen, born) = certified(&ours);
        let cluster = born.cluster_id.clone();
        let release =
            MusterRelease { number: 1, version: "99.0.0".into(), cluster, sums: Default::default() };
        let mut upgrade_step = |theirs, own: Option<MusterStage>| {
            let mut server = server(2, &born, &ours);
            server.restart.muster = Some(Box::new(release.clone().at(theirs, "")));
            hears(&mut seen, server, &ours);
            heal_of(&mut seen).restart.muster = own.map(|stage| release.clone().at(stage, ""));

            let mut acts = decide(&seen, &ours).acts.into_iter();
            acts.find(|act| matches!(act, Act::FetchMuster { .. } | Act::TryMuster))
        };

        assert_eq!(upgrade_step(MusterStage::Trial, None), None, "no server has proved it");
        assert!(matches!(upgrade_step(MusterStage::Done, None), Some(Act::FetchMuster { .. })));
        assert_eq!(upgrade_step(MusterStage::Done, Some(MusterStage::Ready)), Some(Act::TryMuster));
        for own in [MusterStage::Fetching, MusterStage::Trial, MusterStage::Failed, MusterStage::Skipped] {
            assert_eq!(upgrade_step(MusterStage::Done, Some(own)), None, "{own:?}");
        }
    }

    #[test]
    fn a_restored_cluster_requests_the_release_of_its_backup_and_no_downgrade() {
        let (mut seen, born) = healer(&settings(&[]));
        heal_of(&mut seen).restore.release = Some("v1.37.1+k3s1".into());
        let mut request_while_running = |release: &str| {
            heal_of(&mut seen).restart.release.runs = Some(release.into());
            crate::decide::change::learns(&seen, &born).map(|request| request.release)
        };

        assert_eq!(request_while_running("v1.37.1+k3s1").as_deref(), Some("v1.37.1+k3s1"));
        assert_eq!(request_while_running("v1.37.2+k3s1"), None);
    }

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
