//! Conditions that delay a planned restart of k3s. Most functions return the message that says what the restart
//! waits for, or `None` if it may proceed.

use std::borrow::Cow;
use std::time::Duration;

use crate::decide::heal::quorum::{has_member, restart_stops_api};
use crate::decide::observed::Observed;
use crate::feature::View;
use crate::gossip::Role;
use crate::types::{Datastore, NodeId, Upgrade};

/// Why k3s would not start again with the current files.
pub(in crate::decide) fn find_restart_blocker(seen: &Observed) -> Option<Cow<'static, str>> {
    let restart = &seen.restart;
    if let Some(file) = &restart.settings.unreadable {
        return Some(format!("waits until {} can be read", file.what).into());
    }
    if let Some(hazard) = restart.hazards.first() {
        return Some(format!("waits until {} is settled: k3s would not start again", hazard.rule()).into());
    }
    find_failure_elsewhere(seen)
}

/// Blocks the restart if the staged (downloaded) release has failed on another server, which gossips it as `halted`.
fn find_failure_elsewhere(seen: &Observed) -> Option<Cow<'static, str>> {
    let staged = seen.restart.release.staged.as_ref()?;
    // A failure counts only if it happened under the operator's latest request for an upgrade.
    let latest_request = seen.record.wanted_upgrade_number();
    let is_this_upgrade = |halted: &Upgrade| halted.release == *staged && halted.number >= latest_request;
    let failed_server =
        seen.other_servers().find(|claim| claim.restart.halted.as_ref().is_some_and(is_this_upgrade))?;

    let name = &failed_server.name;
    let message = format!(
        "waits: {name} did not work with {staged}. When that is settled: muster upgrade k3s {staged}"
    );
    Some(message.into())
}

/// Waits while an etcd member is a learner or not ready, or while the cluster has two servers and wants more.
pub fn wait_for_missing_server(seen: View<'_>) -> Option<Cow<'static, str>> {
    let Some(members) = seen.k3s.members.yes() else {
        return Some("waits until etcd lists its members".into());
    };
    let is_serving = |name: &str| {
        name == seen.node.name || seen.other_servers().any(|claim| claim.name == name && claim.serves())
    };
    if let Some(away) = members.iter().find(|member| member.learner || !is_serving(&member.node)) {
        return Some(format!("waits until {} is a voting etcd member and is ready", away.node).into());
    }
    let wanted = seen.restart.wanted_servers;
    if members.len() == 2 && wanted > 2 {
        let message = format!(
            "waits for a third server: the cluster has 2 of {wanted}, and the API would be down meanwhile"
        );
        return Some(message.into());
    }
    None
}

/// How long a restart waits for a third server.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(600);

/// Waits while a spare can be promoted, because a restart with fewer than three voters stops the API.
pub(super) fn wait_for_third_server(seen: &Observed) -> Option<Cow<'static, str>> {
    let members = seen.own_members();
    let lacks_third_server =
        members.len() < 3 && seen.restart.wanted_servers > 2 && seen.datastore() == Datastore::Etcd;
    let lacking_since = seen.heal.since.wrong_server_count;
    if !lacks_third_server || seen.age(lacking_since) >= PROMOTION_TIMEOUT {
        return None;
    }
    let has_spare = seen.live_members().any(|claim| claim.eligible && !has_member(members, &claim.name));
    has_spare
        .then(|| "waits up to 10 minutes for a third server, because the API would be down meanwhile".into())
}

/// How long a restart may take to show in the observed facts.
pub(super) const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// The time that an operator gets to finish editing a file, or to restart the servers by hand.
const OPERATOR_GRACE: Duration = Duration::from_secs(300);

/// Waits after k3s's files have changed. The operator may be restarting another server, and two would then be down.
pub fn wait_for_operator(seen: View<'_>) -> Option<Cow<'static, str>> {
    let changed_at = seen.restart.files_changed_at?;
    let time_left = OPERATOR_GRACE.saturating_sub(seen.age(changed_at));
    if time_left.is_zero() {
        return None;
    }
    let message = format!(
        "k3s is restarted for it in {} s, one machine at a time, unless you restart it first",
        time_left.as_secs()
    );
    Some(message.into())
}

/// Waits after a restart, because the facts may still be those from before it, and would ask for another.
pub fn wait_after_restart(seen: View<'_>) -> Option<Cow<'static, str>> {
    restarted_within(seen, RESTART_TIMEOUT).then(|| "k3s has just been restarted".into())
}

pub fn restarted_within(seen: View<'_>, time: Duration) -> bool {
    seen.restart.restarted_at.is_some_and(|at| seen.age(at) < time)
}

/// The length of an agent's restart slot, in seconds.
const SLOT_SECONDS: i64 = 30;

/// The maximum number of slots. Agents restart in about this many batches.
const MAX_SLOTS: usize = 10;

/// A stable hash of a machine's id, which spreads the agents' restarts over time.
pub(super) fn hash_node_id(id: &NodeId) -> i64 {
    id.as_str().bytes().fold(0, |sum, byte| (sum * 31 + i64::from(byte)) % 1_000_003)
}

/// Makes an agent wait for its recurring time slot, so that agents do not all restart at once. They need no Lease,
/// because no quorum depends on them. There are at most as many slots as agents, so a small cluster waits little.
pub fn wait_for_agent_slot(seen: View<'_>, role: Role) -> Option<Cow<'static, str>> {
    if role != Role::Agent {
        return None;
    }
    let other_agents = seen.live().filter(|claim| claim.role == Role::Agent).count();
    let slots = i64::try_from((other_agents + 1).min(MAX_SLOTS)).unwrap_or(1);
    let current_slot = i64::try_from(seen.now.since_origin().as_secs()).unwrap_or(0) / SLOT_SECONDS;
    let is_own_slot = (current_slot + hash_node_id(&seen.node.id)) % slots == 0;
    if is_own_slot {
        return None;
    }
    Some(format!("agents restart one after the other: this one within {} s", slots * SLOT_SECONDS).into())
}

/// The advice for a machine that Muster does not reboot in a cluster of this size.
pub fn advise_manual_reboot(role: Role, servers: usize) -> Option<&'static str> {
    (role == Role::Server && restart_stops_api(servers))
        .then_some("reboot it yourself: with fewer than three servers, the API is down meanwhile")
}
