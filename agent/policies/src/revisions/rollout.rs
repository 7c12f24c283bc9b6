//! Decides when a change of the cluster's settings may begin, and when its rollout has succeeded or failed. No
//! progress is stored: every server derives the result from the machines' claims. A `copy` is this machine's copy of
//! the revisions. Its stamp has the change's number and stage: `Proposed`, `Rolling`, and then `Done` or `Undone`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_core::config::revisions::{Failure, Progress, RevisionClaim, Revisions, Stage, Stamp};
use muster_core::decide::admission::{Admitted, to};
use muster_core::decide::change::trial_limits::has_enough_servers_for_trial;
use muster_core::decide::heal::quorum::has_member;
use muster_core::decide::shared_settings::{members, revision_of, stamp};
use muster_core::feature::View;
use muster_core::gossip::{Ask, Claim, Role};
use muster_core::types::receipt::{Blocker, Cause};
use muster_core::types::{Instant, brief};

/// How long a machine may be unreachable before a change is blamed for that. It is enough for a reboot.
const SILENCE_LIMIT: Duration = Duration::from_secs(300);
/// The time in which a server hears from every live machine. Those that do not gossip report once a minute.
const ALL_HEARD_WITHIN: Duration = Duration::from_secs(90);

/// A machine's answer to a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Vote {
    Pending,
    Accepts,
    Objects,
}

impl Vote {
    pub fn of(claim: &RevisionClaim, proposal: &Stamp) -> Self {
        if claim.refuses.as_ref() == Some(proposal) {
            Self::Objects
        } else if claim.stamp.as_ref() == Some(proposal) && claim.progress != Progress::Receiving {
            Self::Accepts
        } else {
            Self::Pending
        }
    }
}

pub fn describe_objection(name: &str, claim: &RevisionClaim) -> Blocker {
    Blocker::new(Cause::Machine, format!("{name} objects: {}", brief(&claim.cause))).on_machine(name)
}

/// The names and revision claims of the live machines, this one included. An older Muster has no such claim.
fn list_claims<'a>(
    seen: View<'a>,
    own_claim: &'a RevisionClaim,
) -> impl Iterator<Item = (&'a str, &'a RevisionClaim)> {
    let others = members(seen).filter_map(|claim| Some((&*claim.name, revision_of(claim)?)));
    others.chain([(&*seen.node.name, own_claim)])
}

pub fn admit_change(seen: View<'_>, overrides_pause: bool) -> Result<Admitted<to::ChangeSettings>, Blocker> {
    let admitted = seen.core.admit_revision(overrides_pause)?;

    if !has_enough_servers_for_trial(seen, Role::Server) {
        return Err(Blocker::new(Cause::Silent, "this server cannot reach a majority of the servers"));
    }
    Ok(admitted)
}

/// Returns the machines that have accepted the proposed change, or the first objection. The unused argument proves
/// that the change was admitted.
pub fn collect_votes(
    _: Admitted<to::ChangeSettings>,
    seen: View<'_>,
    own_claim: &RevisionClaim,
    change: &Stamp,
) -> Result<BTreeSet<String>, Blocker> {
    let proposal = change.at(Stage::Proposed);
    if own_claim.stamp.as_ref() != Some(&proposal) {
        return Err(Blocker::new(Cause::Cancelled, "another change was made at the same time"));
    }

    let mut accepted = BTreeSet::new();
    for (name, claim) in list_claims(seen, own_claim) {
        match Vote::of(claim, &proposal) {
            Vote::Objects => return Err(describe_objection(name, claim)),
            Vote::Accepts => _ = accepted.insert(name.to_owned()),
            // This machine has just appeared, and will check the settings when it fetches them.
            Vote::Pending => {}
        }
    }
    Ok(accepted)
}

/// The machines that accepted the change (`checked_by`), and that it waits for because they are unreachable now.
pub fn list_awaited<'a>(seen: View<'a>, copy: &'a Revisions) -> BTreeSet<&'a str> {
    let mut awaited: BTreeSet<&str> = copy.checked_by.iter().map(String::as_str).collect();
    let has_copy = |claim: &Claim| stamp(claim) == Some(&copy.stamp);
    let is_rolling = copy.stamp.stage == Stage::Rolling;

    if !is_rolling && seen.core.running_for() >= ALL_HEARD_WITHIN {
        // A change that is not rolling waits only for live machines that Muster has not heard since its start. By now
        // it has heard them all.
        return BTreeSet::new();
    }

    for (claim, is_live) in seen.claims() {
        let has_applied =
            has_copy(claim) && revision_of(claim).is_some_and(|theirs| theirs.progress == Progress::Applied);
        let is_leaving_or_out = claim.asks() == Some(Ask::Leaving) || claim.role == Role::Undecided;
        // A claim from before the previous change may be from an earlier machine of the same name, so it is ignored.
        let has_left =
            is_leaving_or_out && stamp(claim).is_some_and(|theirs| theirs.number + 1 >= copy.stamp.number);
        let is_awaited = is_rolling && !is_live && !has_applied && !has_left;
        if !is_awaited {
            awaited.remove(&*claim.name);
        }
    }
    awaited.remove(&*seen.node.name);
    awaited
}

/// Whether the change fails if the machine `name` stays unreachable.
///
/// For an etcd member it does, because no other server can restart while that one is missing. Any other machine
/// comes and goes for reasons of its own. It counts only if it fell silent while it was trying the change, and no
/// machine of its kind has passed that trial.
fn is_silence_a_failure(seen: View<'_>, copy: &Revisions, name: &str) -> bool {
    // A failed undo would bring the bad settings back.
    if copy.is_undo {
        return false;
    }
    if seen.record.voters.contains_key(name) || has_member(seen.core.members(), name) {
        return true;
    }

    let list_at = |progress| {
        let has_copy = seen.heard().filter(|claim| stamp(claim) == Some(&copy.stamp));
        has_copy.filter(move |claim| revision_of(claim).is_some_and(|theirs| theirs.progress == progress))
    };
    list_at(Progress::Trying).filter(|claim| claim.name == name).any(|claim| {
        let is_terminated =
            claim.instance.as_ref().is_some_and(|instance| seen.instances.is_terminated(instance));
        let is_proven =
            list_at(Progress::Applied).any(|other| other.role == claim.role && other.pool == claim.pool);
        !is_terminated && !is_proven
    })
}

/// Tracks since when each awaited machine has been unreachable, during one change.
#[derive(Debug, Default)]
pub struct Rollout {
    silent_since: BTreeMap<String, Instant>,
}

impl Rollout {
    /// Updates the timers, and returns the result of the change that is rolling, once this server can tell.
    pub fn observe(
        &mut self,
        seen: View<'_>,
        own_claim: &RevisionClaim,
        copy: &Revisions,
    ) -> Option<Result<(), Failure>> {
        if copy.stamp.stage != Stage::Rolling || !seen.record.is_member_server() {
            return None;
        }

        let mut is_done = true;
        for (name, claim) in list_claims(seen, own_claim) {
            let has_copy = claim.stamp.as_ref() == Some(&copy.stamp);
            let has_failed = has_copy && claim.progress == Progress::Failed;
            if has_failed || claim.refuses.as_ref() == Some(&copy.stamp) {
                return Some(Err(Failure { machine: name.to_owned(), cause: brief(&claim.cause) }));
            }
            if !has_copy || claim.progress != Progress::Applied {
                is_done = false;
            }
        }

        // If this server is the one that is cut off, it must not blame the others, so it keeps resetting their timers.
        let is_cut_off = !has_enough_servers_for_trial(seen, Role::Server) && !seen.core.serves();
        let awaited = list_awaited(seen, copy);
        self.silent_since.retain(|name, _| awaited.contains(&**name) && !is_cut_off);

        for name in awaited {
            let silence = seen.age(*self.silent_since.entry(name.to_owned()).or_insert(seen.now));
            let may_fail = is_silence_a_failure(seen, copy, name);
            if may_fail && silence >= SILENCE_LIMIT {
                let cause = "it accepted the change, and has not answered for 5 minutes".to_owned();
                return Some(Err(Failure { machine: name.to_owned(), cause }));
            }
            // Any other machine gets time to restart Muster or to poll. After that, it fetches the change when it returns.
            if may_fail || silence < ALL_HEARD_WITHIN {
                is_done = false;
            }
        }
        if is_done { Some(Ok(())) } else { None }
    }
}
