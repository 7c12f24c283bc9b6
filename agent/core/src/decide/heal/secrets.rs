//! A new key for Secrets, by k3s's three steps. The server where the command ran drives: it takes a step and restarts, then the other
//! servers restart.
//!
//! **No step is taken before every server runs with the keys of the step before.** Otherwise one server would write Secrets that another
//! one cannot read, or write with a key that is about to be deleted. k3s keeps the progress, so any server can take over.

use std::borrow::Cow;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::HealSeen;
use super::due::{Due, Patience, just_restarted};
use crate::core::{KeyState, KeyStep, Phase, Rule};
use crate::decide::observed::Observed;
use crate::decide::plan::Act;
use crate::gossip::{KeysClaim, Role};

/// k3s writes its files first and the datastore second. It would refuse to start after a stop between the two.
const SAVED: Duration = Duration::from_secs(5);

/// What `muster secrets rotate` leaves for the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysRequest {
    pub from: KeyState,
}

/// The keys of this server; none where Secrets are not encrypted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeysSeen {
    pub on_disk: Option<KeyState>,
    /// What was on the disk just before k3s started.
    pub at_start: Option<KeyState>,
}

/// The keys of a driver whose k3s surely uses them.
fn loaded<'a>(seen: &'a Observed, request: &KeysRequest) -> Option<&'a KeyState> {
    let keys = &seen.heal.restart.keys;
    let state = keys.on_disk.as_ref()?;
    let untouched = *state == request.from && state.next_step() == Some(KeyStep::Prepare);
    (untouched || keys.at_start == keys.on_disk).then_some(state)
}

/// What a driver publishes.
#[must_use]
pub fn keys_claim(seen: &Observed) -> Option<KeysClaim> {
    let request = seen.heal.requests.keys.as_ref()?;
    Some(KeysClaim { loaded: loaded(seen, request).cloned() })
}

/// Whether a driver runs with newer keys than this server. A driver that takes over also follows the Nodes of the other servers.
pub(in crate::decide) fn keys_are_behind(seen: &Observed, heal: &HealSeen) -> bool {
    let Some(own) = &heal.restart.keys.on_disk else { return false };
    let driven = seen.other_servers().filter_map(|claim| claim.restart.keys.as_ref()?.loaded.as_ref());
    let nodes = heal.requests.keys.as_ref().and(heal.nodes.yes()).into_iter().flatten();
    let shown = nodes.filter(|node| node.name != seen.node.name).filter_map(|node| node.keys.as_ref());
    driven.chain(shown).any(|theirs| own.is_behind(theirs))
}

/// Whether every server has the new key, and no other one.
#[must_use]
pub fn keys_are_rotated(seen: &Observed) -> bool {
    let Some(request) = &seen.heal.requests.keys else { return false };
    loaded(seen, request).is_some_and(|state| is_new(state, request) && straggler(seen, state).is_none())
}

fn is_new(state: &KeyState, request: &KeysRequest) -> bool {
    *state != request.from && state.next_step() == Some(KeyStep::Prepare)
}

/// Why it is not certain that every server uses these keys.
fn straggler(seen: &Observed, state: &KeyState) -> Option<Cow<'static, str>> {
    let Some((members, nodes)) = seen.k3s.members.yes().zip(seen.heal.nodes.yes()) else {
        return Some("waits until the servers are listed".into());
    };
    let keys_of = |name: &str| nodes.iter().find(|node| node.name == name)?.keys.as_ref();
    let is_member = |name: &str| members.iter().any(|member| member.node == name);
    if let Some(member) =
        members.iter().find(|one| keys_of(&one.node).is_some_and(|keys| keys.next_step().is_none()))
    {
        let name = &member.node;
        return Some(
            format!(
                "k3s on {name} rewrites all Secrets. If kubectl get events shows SecretsUpdateError, fix its cause and restart k3s there"
            )
            .into(),
        );
    }
    // A driver's Node shows a step before its k3s has restarted. A server that joins has keys before it has a Node.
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
    let former = nodes.iter().filter(|node| node.server && !is_member(&node.name));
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
        rule: Rule::SecretsKeyChanging,
        detail: detail.to_owned(),
        cure: if step.is_some() { "k3s takes the next step" } else { "k3s restarts; pods keep running" },
        hold,
        patience: Patience::All,
        act: step.map(|step| Act::ChangeKeys { step }),
    };
    if let Some(since) = seen.heal.since.keys_behind {
        let annulled_but_live = restart.restarted.is_some_and(|at| at > since);
        let hold = "k3s has restarted, and still has the old ones. See journalctl -u k3s, then: systemctl restart k3s";
        return Some(due(
            "another server has newer keys for Secrets",
            annulled_but_live.then_some(hold.into()),
            None,
        ));
    }
    let request = seen.heal.requests.keys.as_ref()?;
    let detail = match state.next_step() {
        _ if is_new(state, request) => "step 3 of 3: the servers drop the old key for Secrets",
        Some(KeyStep::Reencrypt) => "step 2 of 3: the servers write Secrets with the new key",
        _ => "step 1 of 3: the servers get a new key for Secrets",
    };
    if loaded(seen, request).is_none() {
        let saves = restart.ready_since.is_some_and(|at| seen.age(at) < SAVED);
        let again = just_restarted(seen).filter(|_| restart.restarted > restart.ready_since);
        return Some(due(detail, saves.then_some("k3s saves the keys".into()).or(again), None));
    }
    match (straggler(seen, state), state.next_step()) {
        (None, Some(_)) if is_new(state, request) => None,
        (None, None) => Some(due(detail, Some("see: k3s secrets-encrypt status".into()), None)),
        (hold, step) => Some(due(detail, hold, step)),
    }
}
