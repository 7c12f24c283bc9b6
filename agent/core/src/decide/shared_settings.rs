//! Compares the revisions that machines report. A machine that is behind neither joins nor is promoted to server.
//! Also orders the restarts that roll a revision out. A greater `Stamp` is newer, and `None` is older than any.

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
    if let Some(refused) = &own.refuses
        && Some(refused) > own.stamp.as_ref()
    {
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

/// Whether a spare has the settings that it needs as a server: it has fully received the last revision whose rollout
/// has begun.
pub fn has_current_revision(seen: View<'_>, spare: &Claim) -> bool {
    let last_begun_number = |stamp: Option<&Stamp>| match stamp {
        Some(stamp) if stamp.stage == Stage::Proposed => stamp.number.saturating_sub(1),
        Some(stamp) => stamp.number,
        None => 0,
    };
    let is_behind = last_begun_number(stamp(spare)) < last_begun_number(own_stamp(seen));
    !is_behind && !is_receiving(revision_of(spare))
}

fn own_stamp(seen: View<'_>) -> Option<&Stamp> {
    own_revision(seen)?.stamp.as_ref()
}

fn is_receiving(revision: Option<&RevisionClaim>) -> bool {
    revision.is_some_and(|revision| revision.progress == Progress::Receiving)
}

/// Whether both machines run with the same revision, or with none.
pub(super) fn has_same_revision_as(seen: View<'_>, other: &Claim) -> bool {
    let is_either_receiving = is_receiving(own_revision(seen)) || is_receiving(revision_of(other));
    own_stamp(seen) == stamp(other) && !is_either_receiving
}

/// Names the server that this machine's restart waits for. A server waits until the previous server has passed its
/// trial, because k3s is briefly ready even if its kubelet then rejects an argument. Agents go last.
pub fn explain_wait_for_server(seen: View<'_>, role: Role) -> Option<Cow<'static, str>> {
    let rolling_stamp = own_stamp(seen).filter(|stamp| stamp.stage == Stage::Rolling)?;
    let is_behind = |revision: &RevisionClaim| {
        let is_done = match revision.progress {
            Progress::Applied => true,
            // A server that waits for its turn holds back only agents, or all servers would wait for each other.
            Progress::Waiting => role == Role::Server,
            _ => false,
        };
        revision.stamp.as_ref() != Some(rolling_stamp) || !is_done
    };
    let server = seen.other_servers().find(|claim| revision_of(claim).is_some_and(is_behind))?;
    Some(format!("waits until {} is healthy with revision {}", server.name, rolling_stamp.number).into())
}
