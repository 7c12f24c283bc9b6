//! Adds the cloud's answers to the advice about lost servers, so that nobody is told to start a terminated one.
//! Also says what an automatic restore waits for. Servers write a heartbeat to the store, with their instance IDs.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Doubt, account_for_servers, check_loss, find_newer_backup, has_cloud, needs_proof, store};
use crate::backup::StoreContents;
use crate::config::Settings;
use crate::decide::heal::quorum::majority;
use crate::decide::observed::Observed;
use crate::decide::plan::Plan;
use crate::gossip::Role;
use crate::types::{Datastore, Known, Rule, Why};

/// How long after its start a server may lack its instance ID without a warning.
const IDENTIFICATION_TIMEOUT: Duration = Duration::from_secs(60);

/// The rules that a machine reports while it waits for lost servers. `explain` extends their advice.
const LOST_SERVER_RULES: [Rule; 6] = [
    Rule::QuorumLost,
    Rule::NoServerLive,
    Rule::FounderSilent,
    Rule::BackupsFound,
    Rule::FoundingNever,
    Rule::ApiUnknown,
];

pub(in crate::decide) fn explain(seen: &Observed, settings: &Settings, plan: &mut Plan) {
    for why in plan.why.iter_mut().filter(|why| why.has_any_rule(&LOST_SERVER_RULES)) {
        if let Some(next) = advise_command(seen, why) {
            why.next = next.into();
        }
        if settings.backups.restores_automatically() && seen.datastore() == Datastore::Etcd {
            advise_on_automatic_restore(seen, settings, why);
        } else if let Some(Err(ambiguity)) = store(seen).map(StoreContents::find_latest) {
            why.next = format!("{}. Note that {ambiguity}", why.next).into();
        }
    }
    plan.why.extend(warn_of_unknown_instance(seen, settings));
}

/// Warns that this server lacks its instance ID, so the heartbeat cannot list it, and its loss could not be
/// proven.
fn warn_of_unknown_instance(seen: &Observed, settings: &Settings) -> Option<Why> {
    let instances = &seen.heal.instances;
    let has_had_time = seen.age(seen.watch.muster_started_at) >= IDENTIFICATION_TIMEOUT;
    let needs_instance_id = seen.serves() && settings.backups.restores_automatically();
    if instances.own.is_some() || !has_had_time || !needs_instance_id {
        return None;
    }
    let is_cluster_in_cloud =
        has_cloud(seen, settings) || seen.other_servers().any(|claim| claim.instance.is_some());
    if !is_cluster_in_cloud {
        return None;
    }

    let cause = instances.failure.as_deref().unwrap_or("it has no discovery source for the cluster's cloud");
    let detail = format!("this server does not know its instance ID: {cause}");
    let next = "fix the cause. Until then, the cluster is neither recovered nor restored without an operator";
    Some(Why::new(Rule::InstanceUnknown, detail, next))
}

/// The command for an operator, once so many servers are terminated that starting the others cannot help. A surviving
/// server judges that by etcd's voters. Any other machine requires that all silent servers are terminated.
fn advise_command(seen: &Observed, why: &Why) -> Option<String> {
    let mut terminated = BTreeSet::new();
    let mut only_unreachable = BTreeSet::new();
    for (claim, _) in seen.claims().filter(|(claim, live)| !live && claim.role == Role::Server) {
        match &claim.instance {
            Some(instance) if seen.heal.instances.is_terminated(instance) => terminated.insert(&*claim.name),
            _ => only_unreachable.insert(&*claim.name),
        };
    }

    let voters = seen.voters();
    let is_surviving_server = seen.record.is_member_server();
    // Names are reused, so a name counts as terminated only if no other server has it.
    terminated.retain(|name| {
        !only_unreachable.contains(name) && !seen.has_live_voter_named(name) && *name != seen.node.name
    });
    // A surviving server knows the voters, and only their loss affects the quorum.
    terminated.retain(|name| !is_surviving_server || voters.contains_key(*name));
    if terminated.is_empty() || seen.datastore() == Datastore::Database {
        return None;
    }

    let terminated_names = Vec::from_iter(terminated);
    let is_quorum_gone_for_good =
        is_surviving_server && voters.len() - terminated_names.len() < majority(voters.len());
    let command = if is_quorum_gone_for_good {
        let destroyed = terminated_names.join(",");
        format!(
            "To continue without them: muster recover --destroyed {destroyed} --survivor {} --yes",
            seen.node.name
        )
    } else if is_surviving_server || !only_unreachable.is_empty() {
        // Starting the remaining servers may still help.
        return None;
    } else if why.rule == Rule::QuorumLost {
        "On a remaining server, muster why names the command that recovers the cluster".to_owned()
    } else if seen.record.certificate.is_some() && seen.other_servers().next().is_none() {
        "To restore the cluster, run this on a new machine: muster recover --from latest".to_owned()
    } else {
        return None;
    };
    Some(format!("the cloud reports {} as terminated. {command}", terminated_names.join(", ")))
}

/// Extends the advice with what `backup.restore = "latest"` waits for.
fn advise_on_automatic_restore(seen: &Observed, settings: &Settings, why: &mut Why) {
    if why.rule == Rule::BackupsFound {
        why.next =
            "start its servers, or fix the network. Only if they are destroyed: muster recover --from latest"
                .into();
    } else if !needs_proof(seen, settings) {
        // Without a cloud, no proof of termination can be awaited.
        return;
    }

    if let Some(obstacle) = describe_obstacle(seen, settings, why) {
        why.next = format!("{}. {obstacle}", why.next).into();
    }
}

/// What keeps Muster from recovering or restoring the cluster by itself.
fn describe_obstacle(seen: &Observed, settings: &Settings, why: &Why) -> Option<String> {
    if let Known::Unknown(unread) = &seen.permission.store {
        return Some(format!("Muster needs the bucket to continue by itself: {}", unread.cause));
    }

    // A server with data needs every other server to answer or be proven gone. Other machines need the cluster to be
    // lost.
    let has_data = seen.has_server_data_to_lose();
    let proof = if has_data { account_for_servers(seen) } else { check_loss(seen, settings) };

    // A recent heartbeat only delays the recovery, but a newer backup prevents it.
    let is_proof_in_sight = matches!(proof, Ok(()) | Err(Doubt::RecentHeartbeat(_)));
    let knows_own_etcd_revision = has_data && seen.heal.own.revision.is_some();
    if is_proof_in_sight
        && knows_own_etcd_revision
        && let Some(backup) = find_newer_backup(seen)
    {
        return Some(format!(
            "Backup {backup} is newer than this server's data. To use it instead: muster recover --from {backup}"
        ));
    }

    let Err(doubt) = proof else { return None };
    if let (Doubt::MayExist(_), Some(cause)) = (&doubt, &seen.heal.instances.failure) {
        return Some(format!("The cloud cannot be asked about the servers: {cause}"));
    }
    match doubt {
        Doubt::RecentHeartbeat(silence) => Some(format!(
            "Or wait: Muster gives up lost servers {} s after their last heartbeat in the bucket",
            silence.as_secs()
        )),
        Doubt::Unwatched(grace) => Some(format!(
            "Or wait: Muster restores the cluster when this machine has watched its silence for {} s",
            grace.as_secs()
        )),
        Doubt::NoHeartbeat if why.rule != Rule::BackupsFound => None,
        _ => Some(format!("Muster does not continue by itself: {doubt}")),
    }
}
