//! Reboots in turn, one machine at a time.
//!
//! ```text
//! machine: asks in its claim
//! healer:  drains it, puts the order on its Node
//! machine: reboots (a server waits for the restart Lease), then stops asking
//! healer:  lifts order and cordon
//! ```
//!
//! The order on the Node is the lock. It outlasts every crash, and a machine that does not come back stops
//! all other reboots. A machine whose pods cannot move gets no order: the healer lifts the cordon, and
//! retries later.

use std::borrow::Cow;
use std::time::Duration;

use super::due::{Due, Patience, server_is_missing};
use super::trial;
use crate::decide::admission::{Hazard, Operation, waits_to_ask};
use crate::decide::heal::healer::{Advice, Healer};
use crate::decide::heal::quorum::{restart_stops_api, voters};
use crate::decide::heal::{HealSeen, NodeSeen, Order, PastReboots, Remedy, Verdict};
use crate::decide::observed::Observed;
use crate::decide::plan::Act;
use crate::gossip::{Claim, Role};
use crate::ledger::Data;
use crate::types::receipt::{Blocker, Cause, OrderId, OrderKind, Receipt, State};
use crate::types::{Phase, Rule, Why, brief};

/// How long a drained machine may take to go down. Then it gets its pods back.
const DEADLINE: Duration = Duration::from_secs(600);
/// How long the machine waits after a missed deadline before it asks again.
const BACK_OFF: Duration = Duration::from_secs(3_600);
/// The first and the longest wait after pods have blocked a reboot. Every attempt evicts the machine's other
/// pods.
const RETRY_AFTER: (Duration, Duration) = (Duration::from_secs(300), Duration::from_secs(3_600));

/// Limits Muster's own reboots, in case something asks for a reboot again after every boot.
const MOST_IN_A_DAY: usize = 5;

/// Limits the size of the healer's claim.
const MOST_HELD_RECEIPTS: usize = 4;
const MISSED_DEADLINE: &str =
    "it did not reboot within 10 minutes, and asks again after an hour. For the cause: muster log -v";

/// An abandoned drain, for a reboot or for leaving.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RebootHeld {
    /// The pods that stayed, and why.
    pub cause: String,
    pub at: Duration,
    /// How many attempts were given up before this one.
    pub earlier: u32,
}

impl RebootHeld {
    /// The time until the next attempt; `None` once that is due.
    pub(in crate::decide) fn wait(&self, now: Duration) -> Option<Duration> {
        let pause = RETRY_AFTER.0.saturating_mul(1 << self.earlier.min(8)).min(RETRY_AFTER.1);
        (self.at + pause).checked_sub(now).filter(|left| !left.is_zero())
    }
}

/// The reboot orders that this agent has seen on its own Node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RebootOrder {
    /// An order may be from before this boot. Obeying it could reboot the machine again and again.
    #[default]
    MayBeOld,
    Absent,
    Since(Duration),
    /// The machine was still up at the deadline.
    Expired(Duration),
}

impl RebootOrder {
    pub(in crate::decide) fn next(self, heal: &HealSeen, now: Duration) -> Self {
        match (self, heal.own.order == Some(Order::Reboot)) {
            (Self::Since(at), _) if now.saturating_sub(at) >= DEADLINE => Self::Expired(now),
            (Self::Expired(at), _) if now.saturating_sub(at) < BACK_OFF => self,
            _ if heal.own.node.yes().is_none() => self,
            (_, false) => Self::Absent,
            (Self::Absent, true) => Self::Since(now),
            (_, true) => self,
        }
    }
}

/// Whether this machine asks the healer for a reboot.
pub fn asks_for_reboot(seen: &Observed) -> bool {
    let Data::Member { role, .. } = seen.record.data else { return false };
    // In a pause it gives its turn back, and so gets its pods back.
    seen.heal.restart.reboot
        && !seen.is_paused()
        && match seen.heal.since.reboot {
            RebootOrder::Since(_) => true,
            RebootOrder::Absent => objection(seen, role).is_none() && !lets_others_go_first(seen),
            RebootOrder::MayBeOld | RebootOrder::Expired(_) => false,
        }
}

/// etcd's leader reboots after the other servers, so that it changes only once.
fn lets_others_go_first(seen: &Observed) -> bool {
    seen.heal.restart.leads && seen.live().any(|claim| claim.role == Role::Server && claim.restart.reboot)
}

fn objection(seen: &Observed, role: Role) -> Option<Cow<'static, str>> {
    if let Some(inhibitor) = &seen.heal.restart.inhibitor {
        return Some(format!("waits while {inhibitor}").into());
    }
    if let Some(limit) = seen.heal.restart.past_reboots.as_ref().and_then(daily_limit) {
        return Some(limit.into());
    }
    if let Some(by_hand) = too_few_servers(role, voters(seen.own_members()).count()) {
        return server_is_missing(seen).or(Some(by_hand.into()));
    }
    if seen.heal.restart.release.replaced {
        return Some("waits for the upgrade of k3s: a reboot would start the new release too early".into());
    }
    waits_to_ask(seen, Operation::Reboot)
}

/// The advice for a machine that Muster does not reboot in a cluster of this size.
pub fn too_few_servers(role: Role, servers: usize) -> Option<&'static str> {
    (role == Role::Server && restart_stops_api(servers))
        .then_some("reboot it yourself: with fewer than three servers, the API is down meanwhile")
}

/// Why the daily limit forbids another reboot. An unreadable list may be a full one.
pub fn daily_limit(past: &PastReboots) -> Option<String> {
    match past.within_a_day() {
        Ok(recent) if recent.len() < MOST_IN_A_DAY => None,
        Ok(_) => Some(format!(
            "waits while this machine has had {MOST_IN_A_DAY} reboots within a day. Find the program that keeps asking for one, then run: muster retry"
        )),
        Err(unread) => {
            Some(format!("waits, because Muster {unread}. To allow the reboot, run: muster retry"))
        }
    }
}

pub(super) fn system_wants_reboot(seen: &Observed, role: Role) -> Option<Due> {
    seen.heal.restart.reboot.then(|| Due {
        operation: Operation::Reboot,
        rule: Rule::RebootDue,
        detail: "this machine needs a reboot".to_owned(),
        cure: "its pods were moved away, and it reboots now",
        hold: objection(seen, role).or(match seen.heal.since.reboot {
            RebootOrder::Since(_) => None,
            RebootOrder::Expired(_) => Some(MISSED_DEADLINE.into()),
            RebootOrder::MayBeOld | RebootOrder::Absent => Some(
                "waits for its turn: machines reboot one at a time, while all servers are healthy. See muster why on the servers"
                    .into(),
            ),
        }),
        patience: Patience::All,
        act: Some(Act::Reboot { role }),
    })
}

fn ordered<'a>(healer: &Healer<'a>) -> impl Iterator<Item = &'a NodeSeen> {
    let nodes = healer.seen.heal.listed_nodes();
    nodes.filter(|node| node.order == Some(Order::Reboot) && !node.deleting && !node.held.freed)
}

/// Uncordons a machine that serves and no longer asks for a reboot.
pub(in crate::decide) fn finishes(healer: &Healer<'_>) -> Option<Advice> {
    let is_back = |name: &str| {
        let done = |claim: &Claim| claim.phase == Phase::Serving && !claim.restart.reboot;
        if name == healer.seen.node.name {
            !asks_for_reboot(healer.seen)
        } else {
            healer.live().any(|claim| claim.name == name && done(claim))
        }
    };
    let name = &ordered(healer).find(|node| node.is_ready() && is_back(&node.name))?.name;
    let why = Why::new(Rule::Rebooting, format!("the turn of {name} is over"), "pods may run there again");
    Some(Advice::act(why, Remedy::Settle { name: name.clone() }))
}

/// Gives the next machine its turn, servers first.
pub(in crate::decide) fn begins(healer: &Healer<'_>) -> Advice {
    if let Some(NodeSeen { name, .. }) = ordered(healer).next() {
        let next = "no other machine reboots before it is back. If it never returns: docs/recovery.md#programs-of-a-dead-machine";
        return Advice::wait(Why::new(Rule::Rebooting, format!("{name} has its turn to reboot"), next));
    }
    // Any worker can claim the name of another machine.
    let is_unique = |name: &str| {
        name != healer.seen.node.name && healer.live().filter(|claim| claim.name == name).count() == 1
    };
    let asking = healer.live().filter(|claim| claim.restart.reboot && claim.phase == Phase::Serving);
    let mut asking: Vec<_> = asking.map(|claim| (claim.role != Role::Server, &*claim.name, false)).collect();
    asking.extend(asks_for_reboot(healer.seen).then_some((false, &*healer.seen.node.name, true)));
    asking.sort_by_key(|&(agent, name, _)| (healer.seen.heal.drained.as_deref() != Some(name), agent, name));
    let mut why = Vec::new();
    let mut names =
        asking.into_iter().filter(|&(_, name, own)| own || is_unique(name)).map(|(_, name, _)| name);
    let next = names.find(|name| is_held(healer.seen, name).map(|held| why.push(held)).is_none());
    let advice = next.map(|name| gives_turn(healer, name)).unwrap_or_default();
    why.extend(advice.why);
    Advice { why, ..advice }
}

/// Why a machine is skipped for now.
fn is_held(seen: &Observed, name: &str) -> Option<Why> {
    let held = seen.heal.held.get(name).filter(|_| !is_forced(seen, name))?;
    let next = format!(
        "Muster retries within {} minutes. To reboot it anyway, set host.reboots = \"forced\" on {name}, and restart Muster there",
        held.wait(seen.now)?.as_secs().div_ceil(300) * 5
    );
    Some(Why::new(Rule::RebootHeld, format!("{name} needs a reboot, but {}", held.cause), next))
}

/// Whether a machine's own configuration lets it reboot even if its pods cannot move.
fn is_forced(seen: &Observed, name: &str) -> bool {
    if name == seen.node.name {
        return seen.heal.restart.forced;
    }
    seen.live().any(|claim| claim.name == name && claim.restart.forced)
}

fn gives_turn(healer: &Healer<'_>, name: &str) -> Advice {
    let detail = format!("{name} needs a reboot");
    if let Some((other, unwell)) = trial::unwell(healer.seen).find(|(other, _)| *other != name) {
        let next = format!("waits until {other} is well: {}", brief(&unwell.cause));
        return Advice::wait(Why::new(Rule::RebootDue, detail, next));
    }
    match healer.judged.iter().find(|server| server.verdict != Verdict::Healthy) {
        Some(server) => {
            Advice::wait(Why::new(Rule::RebootDue, detail, format!("waits until {} is healthy", server.name)))
        }
        None => Advice::act(
            Why::new(Rule::Rebooting, detail, "its pods are moved away first"),
            Remedy::Reboot { name: name.to_owned(), forced: is_forced(healer.seen, name) },
        ),
    }
}

/// The receipts for reboots that cannot begin: this machine's own, and those that it skips as the healer. A machine
/// that only waits for its turn needs none, because its claim asks for the turn.
pub(in crate::decide) fn answer_reboots(seen: &Observed) -> Vec<Receipt> {
    let waiting =
        |name: &str, blocker| Receipt::new(OrderId::new(OrderKind::Reboot, name), State::Waiting(blocker));
    let mut receipts =
        Vec::from_iter(find_own_blocker(seen).map(|blocker| waiting(&seen.node.name, blocker)));
    if !seen.heal.is_mine(seen.now) {
        return receipts;
    }

    let others = seen.live().filter(|claim| claim.restart.reboot).map(|claim| &claim.name);
    let asking = others.chain(asks_for_reboot(seen).then_some(&seen.node.name));
    let held = asking.filter_map(|name| {
        Some(waiting(name, Blocker::from_hazard(Hazard::Budget, &is_held(seen, name)?).needing_person()))
    });
    receipts.extend(held.take(MOST_HELD_RECEIPTS));
    receipts
}

fn find_own_blocker(seen: &Observed) -> Option<Blocker> {
    let Data::Member { role, .. } = seen.record.data else { return None };
    // Every status shows a pause.
    if !seen.heal.restart.reboot || seen.is_paused() {
        return None;
    }

    let is_expired = matches!(seen.heal.since.reboot, RebootOrder::Expired(_));
    let detail = objection(seen, role).or(is_expired.then_some(MISSED_DEADLINE.into()))?;
    Some(Blocker::from_reason(Cause::Turn, &Why::new(Rule::RebootDue, detail, "")))
}
