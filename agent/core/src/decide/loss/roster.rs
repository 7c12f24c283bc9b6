//! Lists the servers for the heartbeat in the store.

use std::collections::{BTreeMap, BTreeSet};

use crate::backup::{Roster, made_at};
use crate::decide::observed::Observed;
use crate::gossip::Role;
use crate::types::Instance;
use crate::types::recovery::number;

/// None if the instance of any server is unknown: a partial roster would prove a loss that has not happened.
pub fn build_roster(seen: &Observed) -> Option<Roster> {
    let certificate = seen.record.certificate.as_ref()?;
    let mut roster = Roster {
        cluster: certificate.cluster_id.clone(),
        recovery: number(seen.record.recovery.as_ref()),
        servers: BTreeMap::from([(seen.heal.instances.own.clone()?, seen.node.name.clone())]),
        behind: BTreeSet::new(),
    };

    // A machine claims its role before k3s starts, so it is listed before it can vote.
    for claim in seen.live_in(certificate).filter(|claim| claim.role == Role::Server) {
        roster.servers.insert(claim.instance.clone()?, claim.name.clone());
    }

    let members: Vec<&String> = match seen.k3s.members.yes() {
        Some(members) => members.iter().map(|member| &member.node).collect(),
        None if seen.record.voters.is_empty() => return None,
        None => seen.record.voters.keys().collect(),
    };
    // A member without a name has not started.
    for name in members.into_iter().filter(|name| !name.is_empty() && **name != seen.node.name) {
        let instances = instances_named(seen, name);
        if instances.is_empty() {
            return None;
        }
        roster.servers.extend(instances.into_iter().map(|instance| (instance.clone(), name.clone())));

        if has_missed_a_backup(seen, name) {
            roster.behind.insert(name.clone());
        }
    }
    Some(roster)
}

/// The instances that a member may run on. Names are used again, so there may be several.
fn instances_named<'a>(seen: &'a Observed, name: &str) -> Vec<&'a Instance> {
    let recorded = seen.heal.node(name).and_then(|node| node.instance.as_ref());
    let claims =
        seen.claims().filter(|(claim, live)| claim.name == name && (*live || !seen.could_vote(name)));
    claims.filter_map(|(claim, _)| claim.instance.as_ref()).chain(recorded).collect()
}

fn has_missed_a_backup(seen: &Observed, name: &str) -> bool {
    let Some(backups) = &seen.backups else { return false };
    let held = seen.live_in_own().filter_map(|claim| claim.backup.as_ref()).chain([&backups.own]);
    let Some(made) = held.filter_map(|backup| made_at(&backup.newest)).max() else { return false };

    let backup_age = backups.now_unix.saturating_sub(made).max(0).unsigned_abs();
    let mut claims = seen.heard().filter(|claim| claim.name == name);
    claims.all(|claim| seen.age(seen.silent_since(claim)).as_secs() > backup_age)
}
