//! Rotates the key for Secrets in k3s's three steps. One server, the driver, takes a step and restarts, and
//! then the other servers restart. The driver is the server where the command ran, or the healer for a
//! cluster's first key.
//!
//! **No step is taken before every server runs with the keys of the step before.** Otherwise one server would
//! write Secrets that another one cannot read, or write with a key that is about to be deleted. k3s keeps the
//! progress, so any server can take over.

use std::borrow::Cow;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::due::{Due, Patience, just_restarted};
use crate::decide::admission::Operation;
use crate::decide::heal::HealSeen;
use crate::decide::heal::quorum::{has_vote, lists, restart_stops_api, voters};
use crate::decide::observed::Observed;
use crate::decide::plan::Act;
use crate::gossip::{KeysClaim, Role};
use crate::types::{KeyState, KeyStep, Known, Phase, Rule, Why};

/// k3s writes its files first and the datastore second. It would refuse to start after a stop between the
/// two.
const SAVE_DELAY: Duration = Duration::from_secs(5);

/// How long k3s may take to rewrite Secrets. It silently gives up if one is deleted in the meantime. After a
/// restart it begins again and skips those that are done.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a server's Node may take to show its keys.
const ANNOTATION_DELAY: Duration = Duration::from_secs(30);

/// The request that `muster secrets rotate` leaves for the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysRequest {
    pub from: KeyState,
}

/// The keys of this server; none where Secrets are not encrypted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeysSeen {
    pub on_disk: Option<KeyState>,
    /// The keys on disk just before k3s started.
    pub at_start: Option<KeyState>,
    /// How many keys are on the disk; none without a readable file.
    pub count: Option<usize>,
    /// Whether the settings ask for encryption.
    pub wanted: bool,
    /// Why k3s cannot take the steps here.
    pub obstacle: Option<&'static str>,
}

/// The driver's keys, if its k3s is certain to use them.
fn loaded<'a>(seen: &'a Observed, request: &KeysRequest) -> Option<&'a KeyState> {
    let keys = &seen.heal.restart.keys;
    let state = keys.on_disk.as_ref()?;
    let untouched = *state == request.from && state.next_step() == Some(KeyStep::Prepare);
    (untouched || keys.at_start == keys.on_disk).then_some(state)
}

/// The claim that a driver publishes.
pub fn keys_claim(seen: &Observed) -> Option<KeysClaim> {
    let request = seen.heal.requests.keys.as_ref()?;
    Some(KeysClaim { loaded: loaded(seen, request).cloned() })
}

/// Whether a driver runs with newer keys than this server. A driver that takes over also follows the Nodes of
/// the other servers.
pub(in crate::decide) fn keys_are_behind(seen: &Observed, heal: &HealSeen) -> bool {
    let Some(own) = &heal.restart.keys.on_disk else { return false };
    let driven = seen.other_servers().filter_map(|claim| claim.restart.keys.as_ref()?.loaded.as_ref());
    let nodes = heal.requests.keys.as_ref().and(heal.nodes.yes()).into_iter().flatten();
    let shown = nodes.filter(|node| node.name != seen.node.name).filter_map(|node| node.keys.as_ref());
    driven.chain(shown).any(|theirs| own.is_behind(theirs))
}

/// Whether every server has the new key, and no other one.
pub fn keys_are_rotated(seen: &Observed) -> bool {
    let Some(request) = &seen.heal.requests.keys else { return false };
    loaded(seen, request)
        .is_some_and(|state| state.is_finished_since(&request.from) && straggler(seen, state).is_none())
}

/// Whether this server or another one drives a change.
pub(in crate::decide) fn is_driven(seen: &Observed) -> bool {
    seen.heal.requests.keys.is_some() || seen.other_servers().any(|claim| claim.restart.keys.is_some())
}

/// The keys of a server that should encrypt Secrets, while the first key is not in full use and no server
/// drives.
fn awaiting_driver(seen: &Observed) -> Option<&KeyState> {
    let keys = &seen.heal.restart.keys;
    let state = keys.on_disk.as_ref().filter(|_| seen.record.is_member_server())?;
    // Every later change has two keys until it ends.
    let begun = keys.count == Some(1) && state.next_step() != Some(KeyStep::Prepare);
    (!is_driven(seen) && (begun || keys.wanted && keys.count == Some(0))).then_some(state)
}

/// Why no server starts as the driver for the first key.
fn first_key_waits(seen: &Observed, state: &KeyState) -> Option<Cow<'static, str>> {
    if let Some(obstacle) = seen.heal.restart.keys.obstacle {
        return Some(obstacle.into());
    }
    let few = "with fewer than three servers, the API is down during each restart. To begin: muster secrets rotate --yes";
    // A driver that takes over restarts the servers that are behind.
    let begins = state.is_start().then(|| straggler(seen, state)).flatten();
    begins.or_else(|| restart_stops_api(voters(seen.own_members()).count()).then(|| few.into()))
}

/// The request with which the healer begins to drive for a cluster's first key, or takes over.
pub fn first_key_request(seen: &Observed) -> Option<KeysRequest> {
    let state = awaiting_driver(seen)?;
    (seen.heal.is_mine(seen.now) && first_key_waits(seen, state).is_none())
        .then(|| KeysRequest { from: state.clone() })
}

/// Whether this server's Node shows that k3s is rewriting the Secrets.
pub(in crate::decide) fn rewrites_secrets(seen: &Observed, heal: &HealSeen) -> bool {
    heal.node(&seen.node.name).and_then(|node| node.keys.as_ref()).is_some_and(KeyState::is_rewriting)
}

/// Another server whose keys differ from this one's by more than a step, with the keys that its Node shows.
pub(in crate::decide) fn with_other_keys<'a>(
    seen: &Observed,
    heal: &'a HealSeen,
) -> Option<(&'a str, Option<&'a KeyState>)> {
    let keys = &heal.restart.keys;
    let own = keys.on_disk.as_ref().filter(|_| keys.count > Some(0))?;
    let is_voter = |name: &str| name != seen.node.name && has_vote(seen.own_members(), name);
    let others = heal.nodes.yes()?.iter().filter(|node| is_voter(&node.name));
    others.map(|node| (node.name.as_str(), node.keys.as_ref())).find(|(name, theirs)| {
        // A server that is off takes the datastore's keys when it starts. Keys that servers made themselves
        // are not in the datastore.
        let serves = seen.other_servers().any(|claim| claim.name == *name && claim.serves());
        theirs.map_or(serves, |theirs| {
            let in_step = theirs == own
                || theirs.is_behind(own)
                || own.is_behind(theirs)
                || theirs.next_step().is_none();
            !in_step && (serves || own.is_start() && theirs.is_start())
        })
    })
}

/// Servers that cannot read each other's Secrets. A restart or a replacement could make that worse.
pub(in crate::decide) fn keys_differ(seen: &Observed) -> Option<Why> {
    seen.heal.since.keys_differ.filter(|since| seen.age(*since) >= ANNOTATION_DELAY)?;
    let (name, theirs) = with_other_keys(seen, &seen.heal)?;
    let own = seen.heal.restart.keys.on_disk.as_ref()?;
    let next = match theirs {
        Some(theirs) if !own.is_start() || !theirs.is_start() => {
            "if k3s secrets-encrypt rotate-keys ran on one server, restart k3s on the others, one at a time"
        }
        None if !own.is_start() => "set secrets-encryption there, then restart Muster and k3s there",
        _ => {
            "do not restart, reset or replace a server: it may have the only key to some Secrets. Run on every \
             server: muster secrets repair"
        }
    };
    let detail = format!("{name} and this server have different keys, and cannot read each other's Secrets");
    Some(Why::new(Rule::SecretsKeysDiffer, detail, next))
}

/// Whether this server has a key that another one lacks. That is unknown until the Nodes have caught up.
pub(in crate::decide) fn has_own_key(seen: &Observed) -> Known<Why> {
    match (keys_differ(seen), &seen.heal.nodes) {
        (Some(why), _) => Known::Yes(why),
        (None, Known::Unknown(unread)) if seen.heal.restart.keys.count > Some(0) => {
            Known::Unknown(unread.clone())
        }
        _ if with_other_keys(seen, &seen.heal).is_some() => {
            Known::unknown("the keys of the other servers", "their Nodes may be out of date")
        }
        _ => Known::Absent,
    }
}

/// Why it is not certain that every server uses these keys.
fn straggler(seen: &Observed, state: &KeyState) -> Option<Cow<'static, str>> {
    let Some((members, nodes)) = seen.k3s.members.yes().zip(seen.heal.nodes.yes()) else {
        return Some("waits until the servers are listed".into());
    };
    let keys_of = |name: &str| seen.heal.node(name)?.keys.as_ref();
    if let Some(member) =
        members.iter().find(|one| keys_of(&one.node).is_some_and(|keys| keys.next_step().is_none()))
    {
        let name = &member.node;
        return Some(
            format!("k3s on {name} rewrites all Secrets. If this lasts, look for SecretsUpdateError in kubectl get events").into(),
        );
    }
    if let Some(member) = members.iter().find(|member| keys_of(&member.node).is_none()) {
        let name = &member.node;
        return Some(
            format!("waits until k3s on {name} runs with secrets-encryption. Every server needs the setting")
                .into(),
        );
    }
    // A driver's Node shows a step before its k3s has restarted. A server that joins has keys before it has a
    // Node.
    let unsure = seen.other_servers().filter(|claim| {
        let drives_ahead =
            claim.restart.keys.as_ref().is_some_and(|keys| keys.loaded.as_ref() != Some(state));
        drives_ahead || claim.phase == Phase::Joining
    });
    let differ = members.iter().map(|member| &member.node).filter(|name| keys_of(name) != Some(state));
    if let Some(name) = differ.chain(unsure.map(|claim| &claim.name)).next() {
        return Some(
            format!("waits until k3s on {name} has restarted. If this lasts, see muster why there").into(),
        );
    }
    // k3s compares the Nodes of former servers, too.
    let former = nodes.iter().filter(|node| node.server && !lists(members, &node.name));
    let name = &former.into_iter().find(|node| node.keys.as_ref().is_some_and(|keys| keys != state))?.name;
    Some(
        format!(
            "waits for {name}, a former server. Start it. Only if it is destroyed: kubectl delete node {name}"
        )
        .into(),
    )
}

pub(super) fn keys_change(seen: &Observed, role: Role) -> Option<Due> {
    let restart = &seen.heal.restart;
    let state = restart.keys.on_disk.as_ref().filter(|_| role == Role::Server)?;
    let due = |detail: &str, hold, step: Option<KeyStep>| Due {
        operation: if step.is_some() { Operation::RotateKey } else { Operation::LoadKey },
        rule: Rule::SecretsKeyChanging,
        detail: detail.to_owned(),
        cure: if step.is_some() { "k3s takes the next step" } else { "k3s restarts; pods keep running" },
        hold,
        patience: Patience::All,
        act: step.map(|step| Act::ChangeKeys { step }),
    };
    if let Some(since) = seen.heal.since.keys_behind {
        let has_restarted = restart.restarted.is_some_and(|at| at > since);
        let hold = "k3s has restarted, and still has the old ones. See journalctl -u k3s, then: systemctl restart k3s";
        let unset = restart.keys.count == Some(0) && !restart.keys.wanted;
        let hold = if unset {
            Some("set secrets-encryption on this server, too")
        } else {
            has_restarted.then_some(hold)
        };
        return Some(due("another server has newer keys for Secrets", hold.map(Cow::Borrowed), None));
    }
    if awaiting_driver(seen).is_some() {
        let hold = first_key_waits(seen, state).unwrap_or("a server begins it in a moment".into());
        return Some(due("secrets-encryption is set, and Secrets are not encrypted yet", Some(hold), None));
    }
    let request = seen.heal.requests.keys.as_ref()?;
    if seen.heal.since.rewriting.is_some_and(|since| seen.age(since) >= REWRITE_TIMEOUT) {
        return Some(due(
            "k3s has not finished rewriting the Secrets, and must begin again",
            just_restarted(seen),
            None,
        ));
    }
    let is_finished = state.is_finished_since(&request.from);
    let detail = match state.next_step() {
        _ if is_finished => "step 3 of 3: every Secret has the new key, and the servers drop any other",
        Some(KeyStep::Reencrypt) => "step 2 of 3: the servers write Secrets with the new key",
        _ => "step 1 of 3: the servers get a new key for Secrets",
    };
    if loaded(seen, request).is_none() {
        let saves = restart.ready_since.is_some_and(|at| seen.age(at) < SAVE_DELAY);
        let again = just_restarted(seen).filter(|_| restart.restarted > restart.ready_since);
        return Some(due(detail, saves.then_some("k3s saves the keys".into()).or(again), None));
    }
    match (straggler(seen, state), state.next_step()) {
        (None, Some(_)) if is_finished => None,
        (None, None) => Some(due(detail, Some("see: k3s secrets-encrypt status".into()), None)),
        (hold, step) => Some(due(detail, hold.or(restart.keys.obstacle.map(Cow::Borrowed)), step)),
    }
}

#[cfg(test)]
mod tests;
