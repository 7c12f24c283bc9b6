//! Compares the revisions that machines report. A machine that is behind neither joins nor is promoted to server.

use std::borrow::Cow;

use crate::config::revisions::{Progress, RevisionClaim, Stage, Stamp};
use crate::feature::View;
use crate::gossip::{Claim, Role};
use crate::types::{Rule, Why};

pub fn own_revision(seen: View<'_>) -> Option<&RevisionClaim> {
    seen.condition.revision.claim.as_ref()
}

pub fn revision_of(claim: &Claim) -> Option<&RevisionClaim> {
    claim.restart.revision.as_deref()
}

pub fn stamp(claim: &Claim) -> Option<&Stamp> {
    revision_of(claim)?.stamp.as_ref()
}

/// The live machines that run k3s for this cluster, without this one.
pub fn members(seen: View<'_>) -> impl Iterator<Item = &Claim> {
    let removed = &seen.peers.removed;
    seen.live_members().filter(move |claim| {
        matches!(claim.role, Role::Server | Role::Agent) && !removed.contains(&claim.owner)
    })
}

/// Why this machine does not use the cluster's settings yet. A new machine does not join until it does.
pub fn explain_missing_settings(seen: View<'_>) -> Option<Why> {
    let own = own_revision(seen)?;
    if let Some(refused) = own.refuses.as_ref().filter(|refused| Some(*refused) > own.stamp.as_ref()) {
        let detail = format!("this machine cannot use revision {}: {}", refused.number, own.cause);
        let next = "correct that here, or set the key for this machine in /etc/muster/override.toml";
        return Some(Why::new(Rule::SettingsRefused, detail, next));
    }
    let newer_server = seen.other_servers().find(|claim| stamp(claim) > own.stamp.as_ref());
    let detail = match newer_server {
        Some(server) => format!("this machine fetches the cluster's settings from {}", server.name),
        None if own.progress == Progress::Receiving => "this machine applies the cluster's settings".into(),
        None => return None,
    };
    let next = "continues by itself. If it lasts, open the gossip port of the servers for TCP";
    Some(Why::new(Rule::SettingsChanging, detail, next))
}

/// Whether a spare has the settings that it needs as a server.
pub fn is_current(seen: View<'_>, spare: &Claim) -> bool {
    // The last revision whose rollout has begun. A revision that is only proposed does not count.
    let last_begun_number = |stamp: Option<&Stamp>| match stamp {
        Some(stamp) if stamp.stage == Stage::Proposed => stamp.number.saturating_sub(1),
        Some(stamp) => stamp.number,
        None => 0,
    };
    own_revision(seen)
        .is_none_or(|own| last_begun_number(stamp(spare)) >= last_begun_number(own.stamp.as_ref()))
        && revision_of(spare).is_none_or(|revision_claim| revision_claim.progress != Progress::Receiving)
}

/// Whether both machines run with the same revision, or with none.
pub(super) fn is_shared_with(seen: View<'_>, other: &Claim) -> bool {
    let has_received = |revision_claim: Option<&RevisionClaim>| {
        revision_claim.is_none_or(|revision_claim| revision_claim.progress != Progress::Receiving)
    };

    own_revision(seen).and_then(|own| own.stamp.as_ref()) == stamp(other)
        && has_received(own_revision(seen))
        && has_received(revision_of(other))
}

/// Names the server that this machine's restart waits for. A server waits until the previous one has passed its
/// health check, because k3s is briefly ready even if its kubelet then rejects an argument. Agents go last.
pub fn waits_for_servers(seen: View<'_>, role: Role) -> Option<Cow<'static, str>> {
    let rolling = own_revision(seen)?.stamp.as_ref().filter(|stamp| stamp.stage == Stage::Rolling)?;
    let is_behind = |revision_claim: &RevisionClaim| match revision_claim.progress {
        _ if revision_claim.stamp.as_ref() != Some(rolling) => true,
        Progress::Applied => false,
        // A server that waits for its turn holds back only agents, or all servers would wait for each other.
        Progress::Waiting => role != Role::Server,
        _ => true,
    };
    let server = seen.other_servers().find(|claim| revision_of(claim).is_some_and(is_behind))?;
    Some(format!("waits until {} is healthy with revision {}", server.name, rolling.number).into())
}
