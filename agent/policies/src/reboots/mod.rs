//! Rolling reboots, one machine at a time. The healer, the server that holds the Lease for repairs, grants the turns.
//!
//! ```text
//! machine: asks in its claim
//! healer:  drains it, puts the order on its Node
//! machine: reboots (a server waits for the restart Lease), then stops asking
//! healer:  lifts order and cordon
//! ```
//!
//! The order, a label on the Node, acts as the lock. It outlasts every crash, so a machine that does not
//! come back stops all other reboots. A machine that cannot be drained gets no order: the healer uncordons it, and
//! retries later.

mod overdue;
mod step;

use std::borrow::Cow;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::decide::admission::Operation;
use muster_core::decide::change::turn_waits::{advise_manual_reboot, wait_for_missing_server};
use muster_core::decide::heal::quorum::voters;
use muster_core::decide::heal::{Advice, NodeSeen, Order, Remedy};
use muster_core::feature::{
    Condition, Due, Feature, HealerPhase, HealerSeen, RebootsPart, RequiredServers, Situation, View, Work,
};
use muster_core::gossip::{Claim, Role};
use muster_core::ledger::Data;
use muster_core::types::receipt::{Blocker, Cause, OrderId, OrderKind, Receipt, State};
use muster_core::types::{
    Hazard, Instant, Known, Phase, PlannedOperation, QueueEntry, QueueState, Rule, Unread, Why, brief,
};

pub use overdue::Turn;
pub use step::Reboot;

/// How long a drained machine may take to go down. Then it gets its pods back.
const REBOOT_DEADLINE: Duration = Duration::from_secs(600);
/// How long the machine waits after a missed deadline before it asks again.
const BACK_OFF: Duration = Duration::from_secs(3_600);

/// Limits Muster's own reboots, in case something asks for a reboot again after every boot.
const MAX_PER_DAY: usize = 5;

/// The most receipts for blocked drains, to keep the healer's claim small.
const MAX_BLOCKED_RECEIPTS: usize = 4;
const MISSED_DEADLINE: &str =
    "it did not reboot within 10 minutes, and asks again after an hour. For the cause: muster log -v";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reboots {
    /// Whether `muster reboot` asks for a reboot, or the system does and the configuration leaves that to Muster.
    pub is_needed: bool,
    /// Whether it reboots even if pods cannot move.
    pub is_forced: bool,
    /// The program that forbids a reboot at the moment, such as a package manager.
    pub inhibitor: Option<String>,
    /// Muster's earlier reboots of this machine. Read only while the system needs a reboot.
    pub past_reboots: Option<PastReboots>,
    pub order: RebootOrder,
    /// `healing.grace-s`: how long a machine may take to come back.
    pub grace: Duration,
    /// The wall clock, in seconds since 1970.
    pub now_unix: i64,
    /// The turn that this server found in its last list of the Nodes.
    pub turn: Option<Turn>,
}

impl Feature for Reboots {
    const NAME: &str = "reboots";
    type Step = Reboot;
    type Claim = RebootsPart;

    fn recall(&mut self, earlier: &Self, seen: View<'_>) {
        self.order = earlier.order.next(&seen.core.order(), seen.now);
        self.turn.clone_from(&earlier.turn);
        self.turn = Turn::find(seen.with(&*self));
    }

    fn plan(seen: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<Reboot> {
        Work::default().with_reasons(Turn::find(seen).and_then(|turn| turn.raise_alarm()))
    }

    fn claim(seen: View<'_, Self>, _: Role) -> Option<RebootsPart> {
        Some(RebootsPart { asks: asks_for_reboot(seen), is_forced: seen.own.is_needed && seen.own.is_forced })
    }

    fn issue_receipts(seen: View<'_, Self>, _: &[&Why]) -> Vec<Receipt> {
        list_waiting_receipts(seen)
    }

    fn report_condition(&self, condition: &mut Condition) {
        if self.is_needed {
            condition.needs_drain = true;
        }
    }

    fn find_due(seen: View<'_, Self>, role: Role) -> Option<Due<Reboot>> {
        find_due_reboot(seen, role)
    }

    /// Each reboot takes the lock for itself, so other operations can run between two machines.
    fn find_planned(seen: View<'_, Self>) -> Known<QueueEntry> {
        let others = seen.live_members().filter(|claim| wants_reboot(claim)).count();
        let machines_left = others + usize::from(seen.own.is_needed);
        let state = match Turn::find(seen) {
            None if machines_left == 0 => return Known::Absent,
            None => QueueState::Waiting,
            Some(turn) if turn.is_overdue => QueueState::Blocked,
            Some(_) => QueueState::Running,
        };
        Known::Yes(QueueEntry { state, operation: PlannedOperation::Reboot, machines_left })
    }

    fn advise_healer(seen: View<'_, Self>, healer_phase: HealerPhase<'_>) -> Option<Advice> {
        match healer_phase {
            HealerPhase::Finish => finish_turn(seen),
            HealerPhase::Begin(healer) => Some(begin_next_turn(seen, healer)),
        }
    }
}

/// The state of the reboot order on this machine's Node, as Muster has observed it since it started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RebootOrder {
    /// Any order may date from before this boot, so it is not obeyed: that could cause a reboot loop.
    #[default]
    MayBeOld,
    Absent,
    /// An order appeared at this time, and is valid.
    Since(Instant),
    /// The machine was still up at the deadline.
    Expired(Instant),
}

impl RebootOrder {
    fn next(self, order: &Known<Order>, now: Instant) -> Self {
        match self {
            Self::Since(at) if now - at >= REBOOT_DEADLINE => return Self::Expired(now),
            Self::Expired(at) if now - at < BACK_OFF => return self,
            _ => {}
        }
        if order.is_unknown() {
            return self;
        }

        let is_ordered = *order == Known::Yes(Order::Reboot);
        match (self, is_ordered) {
            (_, false) => Self::Absent,
            // An order becomes valid only if Muster has seen the Node without it before.
            (Self::Absent, true) => Self::Since(now),
            (_, true) => self,
        }
    }
}

/// Whether this machine asks the healer for a reboot. Its claim publishes that as `restart.reboot`.
pub fn asks_for_reboot(seen: View<'_, Reboots>) -> bool {
    let Data::Member { role, .. } = seen.record.data else { return false };
    // During `muster pause` the machine stops asking, and so gets its pods back.
    if !seen.own.is_needed || seen.core.is_paused() {
        return false;
    }
    match seen.own.order {
        // It keeps asking until it goes down, because the healer ends the turn of a machine that stops asking.
        RebootOrder::Since(_) => true,
        RebootOrder::Absent => find_objection(seen, role).is_none() && !lets_others_go_first(seen),
        RebootOrder::MayBeOld | RebootOrder::Expired(_) => false,
    }
}

/// Whether a peer needs a reboot. One that cannot ask for its turn yet publishes a receipt instead.
fn wants_reboot(claim: &Claim) -> bool {
    let receipt_id = OrderId::new(OrderKind::Reboot, &claim.name);
    claim.restart.reboot || claim.receipts.iter().any(|receipt| receipt.id == receipt_id)
}

/// Whether this is etcd's leader and another server asks. It goes last, so that etcd elects only once.
fn lets_others_go_first(seen: View<'_, Reboots>) -> bool {
    seen.restart.is_etcd_leader && seen.live().any(|claim| claim.role == Role::Server && claim.restart.reboot)
}

/// Why this machine must not reboot now.
fn find_objection(seen: View<'_, Reboots>, role: Role) -> Option<Cow<'static, str>> {
    if let Some(inhibitor) = &seen.own.inhibitor {
        return Some(format!("waits while {inhibitor}").into());
    }
    if let Some(limit) = seen.own.past_reboots.as_ref().and_then(explain_daily_limit) {
        return Some(limit.into());
    }
    if let Some(manual_reboot_advice) = advise_manual_reboot(role, voters(seen.core.members()).count()) {
        // The cluster is too small. If that is only because a server is missing, report the wait for it instead.
        return wait_for_missing_server(seen.shared()).or(Some(manual_reboot_advice.into()));
    }
    if seen.restart.release.is_binary_replaced {
        return Some("waits for the upgrade of k3s: a reboot would start the new release too early".into());
    }
    seen.core.reason_to_delay_turn_request(Operation::Reboot)
}

/// Why the daily limit forbids another reboot. An unreadable list forbids it too, because it may be full.
pub fn explain_daily_limit(past: &PastReboots) -> Option<String> {
    match past.within_a_day() {
        Ok(recent) if recent.len() < MAX_PER_DAY => None,
        Ok(_) => Some(format!(
            "waits while this machine has had {MAX_PER_DAY} reboots within a day. Find the program that keeps asking for one, then run: muster retry"
        )),
        Err(unread) => {
            Some(format!("waits, because Muster {unread}. To allow the reboot, run: muster retry"))
        }
    }
}

fn find_due_reboot(seen: View<'_, Reboots>, role: Role) -> Option<Due<Reboot>> {
    if !seen.own.is_needed {
        return None;
    }
    let wait_for_order = match seen.own.order {
        RebootOrder::Since(_) => None,
        RebootOrder::Expired(_) => Some(MISSED_DEADLINE),
        RebootOrder::MayBeOld | RebootOrder::Absent => Some(
            "waits for its turn: machines reboot one at a time, while all servers are healthy. See muster why on the servers",
        ),
    };
    Some(Due {
        operation: Operation::Reboot,
        rule: Rule::RebootDue,
        detail: "this machine needs a reboot".to_owned(),
        fix: "it was drained, and it reboots now",
        hold: find_objection(seen, role).or(wait_for_order.map(Cow::Borrowed)),
        required_servers: RequiredServers::All,
        act: Some(Reboot { role }),
    })
}

/// The Nodes with an order to reboot, except those of machines that are being removed or are gone.
fn list_ordered_nodes(seen: View<'_, Reboots>) -> impl Iterator<Item = &NodeSeen> {
    let nodes = seen.listed_nodes();
    nodes.filter(|node| node.order == Some(Order::Reboot) && !node.deleting && !node.volume_state.is_freed)
}

/// Uncordons a machine that serves and no longer asks for a reboot.
fn finish_turn(seen: View<'_, Reboots>) -> Option<Advice> {
    let is_back = |name: &str| {
        let has_finished = |claim: &Claim| claim.phase == Phase::Serving && !claim.restart.reboot;
        if name == seen.node.name {
            !asks_for_reboot(seen)
        } else {
            seen.live_members().any(|claim| claim.name == name && has_finished(claim))
        }
    };
    let name = &list_ordered_nodes(seen).find(|node| node.is_ready() && is_back(&node.name))?.name;
    let why = Why::new(Rule::Rebooting, format!("the turn of {name} is over"), "pods may run there again");
    Some(Advice::act(why, Remedy::Settle { name: name.clone() }))
}

/// Gives the turn to the first machine in the queue whose drain is not blocked, unless a machine still has its turn.
fn begin_next_turn(seen: View<'_, Reboots>, healer: HealerSeen<'_>) -> Advice {
    if let Some(Turn { name, is_overdue, .. }) = Turn::find(seen) {
        // An overdue turn has its own alarm.
        if is_overdue {
            return Advice::default();
        }
        let next = "no other machine reboots before it is back";
        return Advice::wait(Why::new(Rule::Rebooting, format!("{name} has its turn to reboot"), next));
    }

    let mut why = Vec::new();
    for name in list_queue(seen, healer.drained) {
        if let Some(skipped) = explain_blocked_drain(seen, name) {
            why.push(skipped);
            continue;
        }
        let advice = give_turn(seen, name, healer);
        why.extend(advice.why);
        return Advice { why, ..advice };
    }
    Advice { why, ..Advice::default() }
}

/// The machines that ask for a reboot: first the one that is already drained, then servers, then agents, by name.
fn list_queue<'a>(seen: View<'a, Reboots>, drained: Option<&str>) -> Vec<&'a str> {
    // Skip duplicated names, because any worker can claim the name of another machine.
    let is_unique = |name: &str| {
        name != seen.node.name && seen.live_members().filter(|claim| claim.name == name).count() == 1
    };
    let asking = seen.live_members().filter(|claim| claim.restart.reboot && claim.phase == Phase::Serving);
    let mut queue: Vec<(&str, Role)> =
        asking.filter(|claim| is_unique(&claim.name)).map(|claim| (&*claim.name, claim.role)).collect();
    if asks_for_reboot(seen) {
        queue.push((&*seen.node.name, Role::Server));
    }

    queue.sort_by_key(|&(name, role)| {
        let precedence = if drained == Some(name) {
            Precedence::Drained
        } else if role == Role::Server {
            Precedence::Server
        } else {
            Precedence::Agent
        };
        (precedence, name)
    });
    queue.into_iter().map(|(name, _)| name).collect()
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    Drained,
    Server,
    Agent,
}

/// Why a machine is skipped for now: its last drain was blocked.
fn explain_blocked_drain(seen: View<'_, Reboots>, name: &str) -> Option<Why> {
    if is_forced(seen, name) {
        return None;
    }
    let blocked_drain = seen.core.find_blocked_drain(name)?;
    let retry_in = blocked_drain.time_until_retry(seen.now)?;
    // Rounded up to a multiple of five.
    let minutes = retry_in.as_secs().div_ceil(5 * 60) * 5;
    let next = format!(
        "Muster retries within {minutes} minutes. Give the pod a ready replica on another machine, or stop its \
         workload for the reboot. If its operator needs more time, raise healing.drain-s. \
         See docs/maintenance.md#a-pod-blocks-the-drain"
    );
    Some(Why::new(Rule::RebootHeld, format!("{name} needs a reboot, but {}", blocked_drain.cause), next))
}

/// Whether a machine's own configuration lets it reboot even if its pods cannot move.
fn is_forced(seen: View<'_, Reboots>, name: &str) -> bool {
    if name == seen.node.name {
        return seen.own.is_forced;
    }
    seen.live().any(|claim| claim.name == name && claim.restart.forced)
}

fn give_turn(seen: View<'_, Reboots>, name: &str, healer: HealerSeen<'_>) -> Advice {
    let detail = format!("{name} needs a reboot");
    if let Some(other_operation) = Hazard::Busy.reason_unless_absent(seen.core.hazard(Hazard::Busy)) {
        return Advice::wait(Why::new(Rule::RebootDue, detail, other_operation.next));
    }
    if let Some((other, unhealthy)) = healer.unhealthy.iter().find(|(other, _)| *other != name) {
        let next = format!("waits until {other} is healthy: {}", brief(&unhealthy.cause));
        return Advice::wait(Why::new(Rule::RebootDue, detail, next));
    }
    if let Some(next) = seen.condition.outside_restarts.explain_wait() {
        return Advice::wait(Why::new(Rule::RebootDue, detail, next));
    }
    // A machine that is drained goes ahead, because its drain may be why the storage is unhealthy.
    if healer.drained != Some(name)
        && let Some(unmet) = Hazard::Unmet.reason_unless_absent(seen.core.hazard_in_cluster(Hazard::Unmet))
    {
        return Advice::wait(Why::new(Rule::RebootDue, detail, unmet.next));
    }
    match healer.unhealthy_server {
        Some(server) => {
            Advice::wait(Why::new(Rule::RebootDue, detail, format!("waits until {server} is healthy")))
        }
        None => Advice::act(
            Why::new(Rule::Rebooting, detail, "it is drained first"),
            Remedy::Reboot { name: name.to_owned(), forced: is_forced(seen, name) },
        ),
    }
}

/// The receipts for reboots that cannot begin: this machine's own, and those that it skips as the healer. A machine
/// that only waits for its turn needs none, because its claim asks for the turn.
fn list_waiting_receipts(seen: View<'_, Reboots>) -> Vec<Receipt> {
    let waiting =
        |name: &str, blocker| Receipt::new(OrderId::new(OrderKind::Reboot, name), State::Waiting(blocker));
    let mut receipts = Vec::new();
    if let Some(blocker) = find_own_blocker(seen) {
        receipts.push(waiting(&seen.node.name, blocker));
    }
    if !seen.core.is_healer() {
        return receipts;
    }

    let mut asking: Vec<&str> =
        seen.live().filter(|claim| claim.restart.reboot).map(|claim| &*claim.name).collect();
    if asks_for_reboot(seen) {
        asking.push(&seen.node.name);
    }
    let blocked = asking.into_iter().filter_map(|name| {
        let why = explain_blocked_drain(seen, name)?;
        Some(waiting(name, Blocker::from_hazard(Hazard::Budget, &why).needing_person()))
    });
    receipts.extend(blocked.take(MAX_BLOCKED_RECEIPTS));
    receipts
}

fn find_own_blocker(seen: View<'_, Reboots>) -> Option<Blocker> {
    let Data::Member { role, .. } = seen.record.data else { return None };
    // A pause needs no receipt, because every status shows it.
    if !seen.own.is_needed || seen.core.is_paused() {
        return None;
    }

    let detail = match find_objection(seen, role) {
        Some(objection) => objection,
        None if matches!(seen.own.order, RebootOrder::Expired(_)) => MISSED_DEADLINE.into(),
        None => return None,
    };
    let no_advice = "";
    Some(Blocker::from_reason(Cause::Turn, &Why::new(Rule::RebootDue, detail, no_advice)))
}

/// The reboots that Muster has begun on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PastReboots {
    /// Their times, in seconds since 1970.
    pub times: Known<Vec<i64>>,
    pub now_unix: i64,
}

impl PastReboots {
    /// The reboots within a day of now, in either direction, because the clock may have been set back.
    pub fn within_a_day(&self) -> Result<Vec<i64>, Unread> {
        let times = self.times.clone().into_result()?.unwrap_or_default();
        Ok(times.into_iter().filter(|at| self.now_unix.abs_diff(*at) < 86_400).collect())
    }
}

#[cfg(test)]
mod tests;
