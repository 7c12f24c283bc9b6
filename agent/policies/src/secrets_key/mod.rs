//! Rotates the encryption key for Secrets in k3s's three steps (prepare, rotate, reencrypt), and reports servers
//! whose keys differ. One server, the coordinator, takes a step and restarts, and then the others restart. It is the
//! server where `muster secrets rotate` ran. For a cluster's first key it is the healer (the server that holds the
//! Lease for repairs). Each server's Node shows its `KeyState`: k3s's stage, and a hash of the keys.
//!
//! **No step is taken before every server runs with the keys of the step before.** Otherwise one server would
//! write Secrets that another one cannot read, or write with a key that is about to be deleted. k3s keeps the
//! progress, so any server can take over.

mod step;

use std::borrow::Cow;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::decide::admission::Operation;
use muster_core::decide::change::turn_waits::wait_after_restart;
use muster_core::decide::heal::quorum::{has_member, has_vote, restart_stops_api, voters};
use muster_core::decide::track_since;
use muster_core::feature::{Due, Feature, RequiredServers, Situation, View, Work};
use muster_core::gossip::{KeysClaim, Role};
use muster_core::types::{
    Hazard, Instant, KeyState, KeyStep, Known, Phase, PlannedOperation, QueueEntry, QueueState, Rule, Why,
};

pub use step::{KeysRequest, KeysStep};

/// How long a restart waits for k3s to save its keys. k3s writes its files first and the datastore second, and
/// would refuse to start after a stop between the two.
const SAVE_DELAY: Duration = Duration::from_secs(5);

/// How long k3s may take to rewrite Secrets. It silently gives up if one is deleted in the meantime. After a
/// restart it begins again and skips those that are done.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a server's Node may take to show its keys.
const ANNOTATION_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SecretsKey {
    pub keys: KeysSeen,
    /// Set while this server is the coordinator. `KeysStep::Drive` saves it, and `from` is the state it began with.
    pub request: Option<KeysRequest>,
    pub since: KeysSince,
}

/// Since when each of these conditions has been true.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeysSince {
    /// Another server has newer keys for Secrets.
    pub keys_behind: Option<Instant>,
    /// Another server has unrelated keys.
    pub keys_differ: Option<Instant>,
    /// k3s rewrites all Secrets here.
    pub rewriting: Option<Instant>,
}

impl Feature for SecretsKey {
    const NAME: &str = "secrets_key";
    type Step = KeysStep;
    type Claim = KeysClaim;

    fn recall(&mut self, earlier: &Self, seen: View<'_>) {
        let seen = seen.with(&*self);
        let mut since = earlier.since.clone();
        track_since(&mut since.keys_behind, seen.now, keys_are_behind(seen));
        track_since(&mut since.keys_differ, seen.now, find_server_with_unrelated_keys(seen).is_some());
        track_since(&mut since.rewriting, seen.now, rewrites_secrets(seen));
        self.since = since;
    }

    fn plan(seen: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<KeysStep> {
        if keys_are_rotated(seen) {
            return Work::of([KeysStep::Finish]);
        }
        Work::of(first_key_request(seen).map(KeysStep::Drive))
    }

    fn claim(seen: View<'_, Self>, _: Role) -> Option<KeysClaim> {
        keys_claim(seen)
    }

    fn find_due(seen: View<'_, Self>, role: Role) -> Option<Due<KeysStep>> {
        if role == Role::Server { find_due_action(seen) } else { None }
    }

    fn find_planned(seen: View<'_, Self>) -> Known<QueueEntry> {
        let own = keys_claim(seen);
        let others = seen.other_servers().filter_map(|claim| claim.restart.keys.as_ref());
        let Some(state) = others.chain(&own).map(queue_state_of).min() else { return Known::Absent };
        Known::Yes(QueueEntry { state, operation: PlannedOperation::RotateKey, machines_left: 0 })
    }

    fn find_hazard(seen: View<'_, Self>, hazard: Hazard) -> Known<Why> {
        match hazard {
            Hazard::KeysDiffer => find_key_hazard(seen),
            _ => Known::Absent,
        }
    }
}

/// The keys of this server; none where Secrets are not encrypted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysSeen {
    pub on_disk: Option<KeyState>,
    /// The keys on disk just before k3s started.
    pub at_start: Option<KeyState>,
    /// How many keys are on the disk; absent without a file.
    pub count: Known<usize>,
    /// Whether the settings ask for encryption.
    pub is_encryption_wanted: bool,
    /// Why k3s cannot take the steps here.
    pub obstacle: Option<&'static str>,
}

impl Default for KeysSeen {
    fn default() -> Self {
        Self {
            on_disk: None,
            at_start: None,
            count: Known::Absent,
            is_encryption_wanted: false,
            obstacle: None,
        }
    }
}

impl KeysSeen {
    fn may_have_keys(&self) -> bool {
        !matches!(self.count, Known::Absent | Known::Yes(0))
    }
}

/// The keys on the coordinator's disk, if its k3s is certain to use them: it started with them, or no step was taken.
fn find_loaded_keys<'a>(seen: View<'a, SecretsKey>, request: &KeysRequest) -> Option<&'a KeyState> {
    let keys = &seen.own.keys;
    let state = keys.on_disk.as_ref()?;
    let is_untouched = *state == request.from && state.next_step() == Some(KeyStep::Prepare);
    (is_untouched || keys.at_start == keys.on_disk).then_some(state)
}

/// What this server gossips about its keys while it is the coordinator.
pub fn keys_claim(seen: View<'_, SecretsKey>) -> Option<KeysClaim> {
    let request = seen.own.request.as_ref()?;
    Some(KeysClaim { loaded: find_loaded_keys(seen, request).cloned() })
}

/// The rotation's state in the queue of operations. k3s saves the keys some time after a step, so the step is
/// critical until the coordinator runs with the new keys.
fn queue_state_of(claim: &KeysClaim) -> QueueState {
    match &claim.loaded {
        Some(keys) if !keys.is_rewriting() => QueueState::Running,
        _ => QueueState::Critical,
    }
}

/// Whether a coordinator runs with newer keys than this server. If this server is the coordinator, it may have taken
/// over from another, so it also compares the keys that the other servers' Nodes show.
fn keys_are_behind(seen: View<'_, SecretsKey>) -> bool {
    let Some(own) = &seen.own.keys.on_disk else { return false };
    let mut keys_of_coordinators =
        seen.other_servers().filter_map(|claim| claim.restart.keys.as_ref()?.loaded.as_ref());
    if keys_of_coordinators.any(|theirs| own.is_behind(theirs)) {
        return true;
    }

    let is_coordinator = seen.own.request.is_some();
    let Some(nodes) = seen.nodes.yes() else { return false };
    let other_nodes = nodes.iter().filter(|node| node.name != seen.node.name);
    is_coordinator && other_nodes.filter_map(|node| node.keys.as_ref()).any(|theirs| own.is_behind(theirs))
}

/// Whether every server has the new key, and no other one.
pub fn keys_are_rotated(seen: View<'_, SecretsKey>) -> bool {
    let Some(request) = &seen.own.request else { return false };
    find_loaded_keys(seen, request).is_some_and(|state| {
        state.is_finished_since(&request.from) && describe_straggler(seen, state).is_none()
    })
}

fn has_coordinator(seen: View<'_, SecretsKey>) -> bool {
    seen.own.request.is_some() || seen.other_servers().any(|claim| claim.restart.keys.is_some())
}

/// This server's keys, if the change to the cluster's first key is wanted or half done, and has no coordinator.
fn keys_awaiting_coordinator(seen: View<'_, SecretsKey>) -> Option<&KeyState> {
    let keys = &seen.own.keys;
    let state = keys.on_disk.as_ref()?;
    // A single key identifies the first change, because every later change has two keys until it ends.
    let is_half_done = keys.count == Known::Yes(1) && state.next_step() != Some(KeyStep::Prepare);
    let is_wanted = keys.is_encryption_wanted && keys.count == Known::Yes(0);
    (seen.record.is_member_server() && !has_coordinator(seen) && (is_half_done || is_wanted)).then_some(state)
}

/// Why no server becomes the coordinator for the first key yet.
fn find_first_key_wait(seen: View<'_, SecretsKey>, state: &KeyState) -> Option<Cow<'static, str>> {
    if let Some(obstacle) = seen.own.keys.obstacle {
        return Some(obstacle.into());
    }
    // Only a fresh start waits for the other servers. A coordinator that takes over restarts those that are behind.
    if state.is_start()
        && let Some(straggler) = describe_straggler(seen, state)
    {
        return Some(straggler);
    }
    if restart_stops_api(voters(seen.core.members()).count()) {
        let too_few_servers = "with fewer than three servers, the API is down during each restart. To begin: muster secrets rotate --yes";
        return Some(too_few_servers.into());
    }
    None
}

/// The request that makes the healer the coordinator for a cluster's first key, to begin that change or to resume it.
pub fn first_key_request(seen: View<'_, SecretsKey>) -> Option<KeysRequest> {
    let state = keys_awaiting_coordinator(seen)?;
    (seen.core.is_healer() && find_first_key_wait(seen, state).is_none())
        .then(|| KeysRequest { from: state.clone() })
}

/// Whether this server's Node shows that k3s is rewriting the Secrets.
fn rewrites_secrets(seen: View<'_, SecretsKey>) -> bool {
    seen.find_node(&seen.node.name).and_then(|node| node.keys.as_ref()).is_some_and(KeyState::is_rewriting)
}

/// The keys that this server could lose. If its files cannot be read, its Node still shows them.
fn own_keys(seen: View<'_, SecretsKey>) -> Option<&KeyState> {
    let keys = &seen.own.keys;
    if !keys.may_have_keys() {
        return None;
    }
    keys.on_disk.as_ref().or_else(|| seen.find_node(&seen.node.name)?.keys.as_ref())
}

/// Another server whose keys differ from this one's by more than a step, with the keys that its Node shows.
fn find_server_with_unrelated_keys(seen: View<'_, SecretsKey>) -> Option<(&str, Option<&KeyState>)> {
    let own = own_keys(seen)?;
    let is_voter = |name: &str| name != seen.node.name && has_vote(seen.core.members(), name);
    let others = seen.nodes.yes()?.iter().filter(|node| is_voter(&node.name));
    others.map(|node| (node.name.as_str(), node.keys.as_ref())).find(|(name, theirs)| {
        // A server that does not serve is ignored, because it takes the datastore's keys when it starts. The exception
        // is keys that each server made itself and never rotated, because the datastore does not have those.
        let serves = seen.other_servers().any(|claim| claim.name == *name && claim.serves());
        let Some(theirs) = *theirs else { return serves };
        // Keys without a next step, as during a rewrite, cannot be compared.
        let are_related =
            theirs == own || theirs.is_behind(own) || own.is_behind(theirs) || theirs.next_step().is_none();
        let are_self_made = own.is_start() && theirs.is_start();
        !are_related && (serves || are_self_made)
    })
}

/// Reports servers that cannot read each other's Secrets. A restart or a replacement could make that worse.
fn keys_differ(seen: View<'_, SecretsKey>) -> Option<Why> {
    if seen.age(seen.own.since.keys_differ?) < ANNOTATION_DELAY {
        return None;
    }
    let (name, theirs) = find_server_with_unrelated_keys(seen)?;
    let own = own_keys(seen)?;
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
fn find_key_hazard(seen: View<'_, SecretsKey>) -> Known<Why> {
    if let Known::Unknown(unread) = &seen.own.keys.count
        && own_keys(seen).is_none()
        && seen.find_node(&seen.node.name).is_none()
    {
        return Known::Unknown(unread.clone());
    }

    if let Some(why) = keys_differ(seen) {
        return Known::Yes(why);
    }
    if let Known::Unknown(unread) = seen.nodes
        && seen.own.keys.may_have_keys()
    {
        return Known::Unknown(unread.clone());
    }
    // The keys differ, but not for `ANNOTATION_DELAY` yet.
    if find_server_with_unrelated_keys(seen).is_some() {
        return Known::unknown("the keys of the other servers", "their Nodes may be out of date");
    }
    Known::Absent
}

/// Describes the first server that may not use the keys `state` yet. `None` if every server is certain to.
fn describe_straggler(seen: View<'_, SecretsKey>, state: &KeyState) -> Option<Cow<'static, str>> {
    let Some((members, nodes)) = seen.k3s.members.yes().zip(seen.nodes.yes()) else {
        return Some("waits until the servers are listed".into());
    };
    let keys_of = |name: &str| seen.find_node(name)?.keys.as_ref();
    let servers = || members.iter().map(|member| &member.node);

    let is_rewriting = |name: &str| keys_of(name).is_some_and(|keys| keys.next_step().is_none());
    if let Some(name) = servers().find(|name| is_rewriting(name)) {
        let wait = format!(
            "k3s on {name} rewrites all Secrets. If this lasts, look for SecretsUpdateError in kubectl get events"
        );
        return Some(wait.into());
    }
    if let Some(name) = servers().find(|name| keys_of(name).is_none()) {
        let wait =
            format!("waits until k3s on {name} runs with secrets-encryption. Every server needs the setting");
        return Some(wait.into());
    }

    let differing_servers = servers().filter(|name| keys_of(name) != Some(state));
    // Some servers cannot be judged by their Nodes. A coordinator's Node shows a step before its k3s has restarted,
    // and a joining server has keys before it has a Node.
    let uncertain_servers = seen.other_servers().filter(|claim| {
        let coordinates_other_keys =
            claim.restart.keys.as_ref().is_some_and(|keys| keys.loaded.as_ref() != Some(state));
        coordinates_other_keys || claim.phase == Phase::Joining
    });
    if let Some(name) = differing_servers.chain(uncertain_servers.map(|claim| &claim.name)).next() {
        let wait = format!("waits until k3s on {name} has restarted. If this lasts, see muster why there");
        return Some(wait.into());
    }

    // Before a step, k3s also compares the keys on the Nodes of former servers.
    let mut former_servers = nodes.iter().filter(|node| node.server && !has_member(members, &node.name));
    if let Some(node) = former_servers.find(|node| node.keys.as_ref().is_some_and(|keys| keys != state)) {
        let name = &node.name;
        let wait = format!(
            "waits for {name}, a former server. Start it. Only if it is destroyed: kubectl delete node {name}"
        );
        return Some(wait.into());
    }
    None
}

/// What the rotation needs next on this server: a restart that loads keys, or k3s's next step. A `hold` is the
/// reason why that must wait.
fn find_due_action(seen: View<'_, SecretsKey>) -> Option<Due<KeysStep>> {
    let keys = &seen.own.keys;
    let state = keys.on_disk.as_ref()?;

    if let Some(since) = seen.own.since.keys_behind {
        let lacks_setting = keys.count == Known::Yes(0) && !keys.is_encryption_wanted;
        let has_restarted = seen.restart.restarted_at.is_some_and(|at| at > since);
        let hold = if lacks_setting {
            Some("set secrets-encryption on this server, too")
        } else if has_restarted {
            Some(
                "k3s has restarted, and still has the old ones. See journalctl -u k3s, then: systemctl restart k3s",
            )
        } else {
            None
        };
        return Some(due_restart("another server has newer keys for Secrets", hold.map(Cow::Borrowed)));
    }

    // This restart is always held. It only makes the status show why the change has not begun.
    if keys_awaiting_coordinator(seen).is_some() {
        let hold = find_first_key_wait(seen, state).unwrap_or("a server begins it in a moment".into());
        return Some(due_restart("secrets-encryption is set, and Secrets are not encrypted yet", Some(hold)));
    }

    let request = seen.own.request.as_ref()?;
    find_coordinator_action(seen, request, state)
}

/// The coordinator restarts to load its keys, waits until all servers have them, and then takes the next step.
fn find_coordinator_action(
    seen: View<'_, SecretsKey>,
    request: &KeysRequest,
    state: &KeyState,
) -> Option<Due<KeysStep>> {
    if seen.own.since.rewriting.is_some_and(|since| seen.age(since) >= REWRITE_TIMEOUT) {
        let detail = "k3s has not finished rewriting the Secrets, and must begin again";
        return Some(due_restart(detail, wait_after_restart(seen.shared())));
    }

    let is_finished = state.is_finished_since(&request.from);
    let detail = match state.next_step() {
        _ if is_finished => "step 3 of 3: every Secret has the new key, and the servers drop any other",
        Some(KeyStep::Reencrypt) => "step 2 of 3: the servers write Secrets with the new key",
        _ => "step 1 of 3: the servers get a new key for Secrets",
    };
    if find_loaded_keys(seen, request).is_none() {
        let restart = seen.restart;
        let hold = if restart.files_changed_at.is_some_and(|at| seen.age(at) < SAVE_DELAY) {
            Some("k3s saves the keys".into())
        } else if restart.restarted_at > restart.files_changed_at {
            // k3s has restarted with these keys, but the facts may still be those from before.
            wait_after_restart(seen.shared())
        } else {
            None
        };
        return Some(due_restart(detail, hold));
    }

    let straggler = describe_straggler(seen, state);
    // There is no next step while k3s rewrites the Secrets, or in a stage that Muster does not know.
    let Some(step) = state.next_step() else {
        let hold = straggler.unwrap_or("see: k3s secrets-encrypt status".into());
        return Some(due_restart(detail, Some(hold)));
    };
    if is_finished && straggler.is_none() {
        return None;
    }
    let hold = straggler.or(seen.own.keys.obstacle.map(Cow::Borrowed));
    Some(Due {
        operation: Operation::RotateKey,
        fix: "k3s takes the next step",
        act: Some(KeysStep::Change(step)),
        ..due_restart(detail, hold)
    })
}

fn due_restart(detail: &str, hold: Option<Cow<'static, str>>) -> Due<KeysStep> {
    Due {
        operation: Operation::LoadKey,
        rule: Rule::SecretsKeyChanging,
        detail: detail.to_owned(),
        fix: "k3s restarts; pods keep running",
        hold,
        required_servers: RequiredServers::All,
        act: None,
    }
}

#[cfg(test)]
mod tests;
