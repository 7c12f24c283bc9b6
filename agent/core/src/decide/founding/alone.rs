//! An operator's order that one machine, the restorer, restores the cluster from a backup that it has. This
//! founding (creation of a cluster) needs no votes, because no other machine may be left.
//!
//! Until the new cluster exists, the restorer's claim shows neither its attempt nor that it has abandoned the old
//! cluster. So no other machine can continue this founding, and the restorer can still safely give it up.

use std::time::Duration;

use crate::decide::observed::Observed;
use crate::decide::view::has_data_in_use;
use crate::founding::{PermissionClaim, Register};
use crate::gossip::{Claim, Role};
use crate::ledger::{Data, Record};
use crate::types::{Rule, Why};

/// How long a restorer listens for servers and rivals after each start of Muster.
const LISTEN_PERIOD: Duration = Duration::from_secs(10);

/// Whether this machine obeys the order: neither it nor a live machine has a server's data.
pub(super) fn may_begin(seen: &Observed) -> bool {
    let has_server_data = match seen.record.data {
        Data::Member { role, .. } => role != Role::Agent,
        Data::Recovering { .. } => true,
        // A joining server counts once etcd's log or the running k3s shows it as a voter.
        Data::Joining { .. } => seen.heal.own.votes_by_log || seen.k3s.votes(),
        Data::None | Data::Provisional { .. } | Data::Discarding { .. } => false,
    };
    let is_survivor =
        |claim: &Claim| claim.is_recovering() || (claim.role == Role::Server && has_data_in_use(claim));
    !has_server_data && !seen.live().any(is_survivor)
}

/// Whether this machine restores alone, or is about to obey that order.
pub(in crate::decide) fn is_restorer(seen: &Observed) -> bool {
    let lone_restore_order =
        seen.permission.open_request.as_ref().filter(|order| order.is_alone && order.restores.is_some());
    let has_new_order = lone_restore_order.is_some_and(|order| order.era > seen.record.era);
    seen.record.restores_alone() || (has_new_order && may_begin(seen))
}

/// Why this machine leaves the founding to another restorer. Of two restorers, the one with the later era wins,
/// and then the one with the higher id.
pub(super) fn find_other_restorer(seen: &Observed) -> Option<Why> {
    let is_ahead = |claim: &Claim| (claim.era, &claim.owner) > (seen.record.era, &seen.node.id);
    let takes_precedence = |claim: &Claim| !seen.record.restores_alone() || is_ahead(claim);
    let other = seen.live().find(|claim| claim.permission.alone && takes_precedence(claim))?;

    let name = &other.name;
    let detail = format!("{name} restores the cluster from a backup");
    let next = format!("this machine then joins it. If that takes long, run muster why on {name}");
    Some(Why::new(Rule::RestoredElsewhere, detail, next))
}

/// Why a restorer waits after a start of Muster: it knows no peers yet, so it would miss a server that has returned.
pub(super) fn listen_first(seen: &Observed) -> Option<Why> {
    let is_early = seen.record.restores_alone() && seen.age(seen.watch.muster_started_at) < LISTEN_PERIOD;
    is_early
        .then(|| Why::new(Rule::ViewSettling, "listening for other machines first", "continues by itself"))
}

/// Forgets the restore and its election state (`register`), because a server of the old cluster has returned.
pub(super) fn give_up(record: &mut Record) {
    record.register = Register::default();
    record.proposal = None;
    record.restored = None;
    record.restores = None;
    record.lone_restore = None;
    if record.data != Data::None {
        record.data = Data::Discarding { reason: "the cluster has returned during its restore".to_owned() };
    }
}

/// Removes the founding from a restorer's claim, which then says only: "I do not vote, and I restore alone".
pub(crate) fn hide_founding(claim: &mut Claim) {
    claim.register = Some(Register::default());
    claim.proposal = None;
    claim.annulment = None;
    claim.restores = None;
    claim.permission = PermissionClaim { closed: true, alone: true, ..PermissionClaim::default() };
}

#[cfg(test)]
mod tests;
