//! Adds the cloud's answers to the advice about lost servers, so that nobody is told to start a terminated one.

use std::collections::BTreeSet;

use super::{Doubt, HEARTBEAT_SILENCE, account_for_servers, needs_proof, stored_roster};
use crate::config::Settings;
use crate::decide::heal::quorum::majority;
use crate::decide::observed::Observed;
use crate::decide::plan::Plan;
use crate::gossip::Role;
use crate::types::{Datastore, Rule, Why};

/// The reasons of a machine that waits for lost servers.
const WAITS: [Rule; 6] = [
    Rule::QuorumLost,
    Rule::NoServerLive,
    Rule::FounderSilent,
    Rule::BackupsFound,
    Rule::FoundingNever,
    Rule::ApiUnknown,
];

pub(in crate::decide) fn explain(seen: &Observed, settings: &Settings, plan: &mut Plan) {
    for why in plan.why.iter_mut().filter(|why| why.is_any(&WAITS)) {
        if let Some(next) = advise_command(seen, why) {
            why.next = next.into();
        }
        if needs_proof(seen, settings) {
            describe_progress(seen, why);
        }
    }
}

/// The command for a person, once starting the other servers cannot help.
fn advise_command(seen: &Observed, why: &Why) -> Option<String> {
    let mut terminated = BTreeSet::new();
    let mut silent = BTreeSet::new();
    for (claim, _) in seen.claims().filter(|(claim, live)| !live && claim.role == Role::Server) {
        match &claim.instance {
            Some(instance) if seen.heal.instances.is_terminated(instance) => terminated.insert(&*claim.name),
            _ => silent.insert(&*claim.name),
        };
    }

    let voters = &seen.record.voters;
    let is_survivor = seen.record.is_member_server();
    terminated.retain(|name| !silent.contains(name) && !seen.could_vote(name) && *name != seen.node.name);
    terminated.retain(|name| !is_survivor || voters.contains_key(*name));
    if terminated.is_empty() || seen.datastore() == Datastore::Database {
        return None;
    }

    let names = Vec::from_iter(terminated);
    let command = if is_survivor && voters.len() - names.len() < majority(voters.len()) {
        let destroyed = names.join(",");
        format!(
            "To continue without them: muster recover --destroyed {destroyed} --survivor {} --yes",
            seen.node.name
        )
    } else if is_survivor || !silent.is_empty() {
        return None;
    } else if why.rule == Rule::QuorumLost {
        "On a remaining server, muster why names the command that recovers the cluster".to_owned()
    } else if seen.record.certificate.is_some() && seen.other_servers().next().is_none() {
        "To restore the cluster, run this on a new machine: muster recover --from latest".to_owned()
    } else {
        return None;
    };
    Some(format!("the cloud reports {} as terminated. {command}", names.join(", ")))
}

/// Says what `backup.restore = "latest"` waits for.
fn describe_progress(seen: &Observed, why: &mut Why) {
    if why.rule == Rule::BackupsFound {
        why.detail = "the store has backups of this cluster, and no machine that answers knows it".into();
        why.next =
            "start its servers, or fix the network. Only if they are destroyed: muster recover --from latest"
                .into();
    }

    let is_behind = stored_roster(seen).is_some_and(|roster| roster.behind.contains(&seen.node.name));
    let progress = match (account_for_servers(seen), &seen.heal.instances.failure) {
        (Err(Doubt::MayExist(_)), Some(cause)) => format!("The cloud cannot be asked about the servers: {cause}"),
        (Err(doubt @ Doubt::MayExist(_)), None) => format!("An automatic recovery waits: {doubt}"),
        _ if is_behind && seen.holds_data() => {
            "The newest backup is newer than this server's data. To use it instead: muster recover --from latest".to_owned()
        }
        (Err(Doubt::RecentHeartbeat), _) => format!(
            "Or wait: Muster gives up terminated servers {} s after their last heartbeat in the store",
            HEARTBEAT_SILENCE.as_secs()
        ),
        (Err(Doubt::NoRoster) | Ok(_), _) => return,
    };
    why.next = format!("{}. {progress}", why.next).into();
}
