//! Follows each procedure's order as its command would, and checks the receipts: an order that makes no progress
//! names its blocker, one that is done has had its effect, and every order has a final receipt once the cluster has
//! settled.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_core::config::Stage;
use muster_core::decide::heal::Order as Turn;
use muster_core::decide::{Observed, Report, issue_receipts};
use muster_core::ledger::Data as Kept;
use muster_core::order::leave::LeaveOrder;
use muster_core::order::reboot::{self, RebootNode};
use muster_core::order::rollout::{self, Rotation};
use muster_core::order::{Cause, OrderKind, Receipt, State, recover};
use muster_core::status::{Status, Timeline, status};
use muster_core::types::{Instant, KeyState, MusterRelease, MusterStage, Pause, Phase, Upgrade};
use muster_policies::k3s_upgrade::K3sUpgrade;
use muster_policies::secrets_key::SecretsKey;
use muster_policies::token::Token;

use super::procedure::Procedure;
use crate::control::Control;
use crate::features::view_of;
use crate::machine::{Data, Machine};
use crate::maintenance::key_state;
use crate::repair_orders::DELIVERY_LIMIT;
use crate::world::World;

/// How long an order may run without a new step. A trial of k3s takes up to five minutes.
const STEP_LIMIT: Duration = Duration::from_secs(420);
const READ_INTERVAL: Duration = Duration::from_secs(4);

#[derive(Debug, Default)]
pub struct Orders {
    open: Vec<Followed>,
    /// Each machine's receipts of its last tick.
    issued: BTreeMap<u8, Vec<Receipt>>,
    /// The members that etcd still listed when their machines' orders to leave were done.
    left_members: Vec<u64>,
}

#[derive(Debug)]
enum Order {
    Leave(LeaveOrder),
    /// The same order, as another server sees it.
    Remove(LeaveOrder),
    Reboot,
    UpgradeK3s(Upgrade),
    UpgradeMuster(MusterRelease),
    TakeOver,
    Pause(Pause),
    RotateKey {
        from: KeyState,
    },
    RotateToken,
    RotatePasswords,
    Recover {
        after: u64,
    },
}

#[derive(Debug)]
struct Followed {
    order: Order,
    /// The machine that got the order.
    target: u8,
    last: Option<Receipt>,
    /// For how long the command has read `last`.
    unchanged: Duration,
    next_read: Instant,
}

impl Orders {
    fn follow(&mut self, order: Order, target: u8) {
        let is_same = |open: &Followed| {
            open.target == target && std::mem::discriminant(&open.order) == std::mem::discriminant(&order)
        };
        if !self.open.iter().any(is_same) {
            self.open.push(Followed {
                order,
                target,
                last: None,
                unchanged: Duration::ZERO,
                next_read: Instant::ZERO,
            });
        }
    }

    /// Follows the orders that a machine finds in its request files.
    fn follow_requests(&mut self, number: u8, seen: &Observed) {
        let requests = &seen.heal.requests;
        let leave = if seen.record.is_member() { requests.leave.as_ref() } else { None };
        let orders = [
            leave.map(LeaveOrder::new).map(Order::Leave),
            leave.map(LeaveOrder::new).map(Order::Remove),
            view_of::<K3sUpgrade>(seen)
                .own
                .request
                .clone()
                .filter(|order| Some(order) > seen.record.wanted_upgrade())
                .map(Order::UpgradeK3s),
            requests.pause.clone().map(Order::Pause),
            view_of::<SecretsKey>(seen)
                .own
                .request
                .as_ref()
                .map(|request| Order::RotateKey { from: request.from.clone() }),
            requests.recover.as_ref().map(|request| Order::Recover { after: request.after }),
        ];
        orders.into_iter().flatten().for_each(|order| self.follow(order, number));
    }
}

impl World {
    /// Follows the order of a procedure that leaves no request file.
    pub(super) fn follow_procedure(&mut self, procedure: Procedure, target: u8) -> Option<()> {
        let order = match procedure {
            Procedure::Reboots => Order::Reboot,
            Procedure::Adopt => Order::TakeOver,
            Procedure::Token => Order::RotateToken,
            Procedure::Passwords => Order::RotatePasswords,
            Procedure::UpgradeMuster => {
                Order::UpgradeMuster(self.machine(target).maintenance.program.progress.clone()?.release)
            }
            _ => return None,
        };
        self.overlap.as_mut()?.orders.follow(order, target);
        Some(())
    }

    pub fn issued_receipts(&self, number: u8) -> Vec<Receipt> {
        self.overlap
            .as_ref()
            .and_then(|overlap| overlap.orders.issued.get(&number))
            .cloned()
            .unwrap_or_default()
    }

    /// Issues the receipts of a tick, and lets the commands that watch this machine read them.
    pub fn check_receipts(&mut self, number: u8, seen: &Observed, report: &Report) {
        self.follow_revision(number, seen, report);

        let Some(overlap) = &mut self.overlap else { return };
        let mut receipts = issue_receipts(seen, &self.settings[usize::from(number) - 1], report, &[]);
        if self.control == Control::NoReceipts {
            receipts.clear();
        }
        if self.control == Control::EarlyReceipt {
            for receipt in &mut receipts {
                if receipt.id.kind == OrderKind::Leave && receipt.state == State::Running {
                    receipt.state = State::Done;
                }
            }
        }
        overlap.orders.issued.insert(number, receipts);
        overlap.orders.follow_requests(number, seen);

        let mut open = std::mem::take(&mut overlap.orders.open);
        open.retain_mut(|followed| {
            if self.is_withdrawn(followed) {
                return false;
            }
            if self.now < followed.next_read || !followed.is_watched_from(number, seen, report) {
                return true;
            }
            followed.next_read = self.now + READ_INTERVAL;
            let status = self.build_status(number, seen, report);
            self.read_receipt(followed, &status, seen)
                .is_none_or(|receipt| self.judge_receipt(followed, receipt))
        });
        if let Some(overlap) = &mut self.overlap {
            overlap.orders.open = open;
        }
    }

    pub(super) fn find_open_order(&self) -> Option<String> {
        let open = self.overlap.as_ref()?.orders.open.first()?;
        Some(format!("an order has no final receipt in a settled cluster: {:?}: {:?}", open.order, open.last))
    }

    /// Whether the order has ended with its machine, or the operator has taken it back.
    fn is_withdrawn(&self, followed: &Followed) -> bool {
        let target = || &self.machines[usize::from(followed.target) - 1];
        match followed.order {
            Order::Leave(_) | Order::Remove(_) => target().gone || target().healer.leave.is_none(),
            Order::Pause(_)
            | Order::RotateKey { .. }
            | Order::RotateToken
            | Order::RotatePasswords
            | Order::Recover { .. } => target().gone || target().record.certificate.is_none(),
            Order::Reboot | Order::UpgradeK3s(_) | Order::UpgradeMuster(_) | Order::TakeOver => false,
        }
    }

    pub fn build_status(&mut self, number: u8, seen: &Observed, report: &Report) -> Status {
        let k3s = self.releases.as_mut().map(|releases| releases.said(number)).unwrap_or_default();
        let record = report.plan.commit.as_deref().unwrap_or(&seen.record);
        let settings = &self.settings[usize::from(number) - 1];
        let mut timeline = Timeline::new(seen.watch.muster_started_at);
        timeline.record_phase(seen.now, report.plan.phase);

        Status {
            receipts: self.issued_receipts(number),
            ..status(seen, &report.plan, record, &timeline, settings, k3s)
        }
    }

    fn read_receipt(&mut self, followed: &mut Followed, status: &Status, seen: &Observed) -> Option<Receipt> {
        Some(match &mut followed.order {
            Order::Leave(order) => order.read_here(status),
            Order::Remove(order) => {
                let name = &self.machine(followed.target).name;
                let target = status.peers.iter().find(|peer| peer.live && peer.name == *name)?;
                order.read_remotely(status, target)
            }
            Order::Reboot => reboot::read_receipt(status, &self.list_reboot_nodes()),
            Order::UpgradeK3s(order) => rollout::read_k3s_upgrade(status, order),
            Order::UpgradeMuster(order) => rollout::read_muster_upgrade(status, order),
            Order::TakeOver => rollout::read_take_over(status, 1),
            Order::Pause(order) => rollout::read_pause(status, order),
            Order::RotateKey { from } => {
                let own = view_of::<SecretsKey>(seen).own;
                // The command reads the file itself.
                let machine = self.machine(followed.target);
                let has_data = matches!(machine.disk.data, Data::Server { .. });
                let now = has_data.then(|| key_state(machine.maintenance.keys_on_disk));
                rollout::read_key_rotation(status, own.request.is_none(), from, now.as_ref())
            }
            Order::RotateToken => {
                let next = view_of::<Token>(seen).own.tokens.as_ref().and_then(|token| token.next.as_ref());
                rollout::read_rotation(
                    status,
                    Rotation::Token,
                    next.is_none_or(|next| next.stage == Stage::Done),
                )
            }
            Order::RotatePasswords => {
                rollout::read_rotation(status, Rotation::Passwords, self.has_new_passwords())
            }
            Order::Recover { after } => recover::read_recovery(
                status,
                Some(&seen.record),
                *after,
                seen.heal.requests.recover.is_some(),
            ),
        })
    }

    fn list_reboot_nodes(&self) -> Vec<RebootNode> {
        let nodes = self.etcds[self.current()].kube.nodes.values();
        let with_machines = nodes.map(|node| (node, &self.machines[usize::from(node.number) - 1]));
        with_machines
            .filter(|(_, machine)| !machine.gone)
            .map(|(node, machine)| RebootNode {
                name: machine.name.clone(),
                is_ordered: machine.maintenance.needs_reboot,
                is_cordoned: node.cordoned,
                has_turn: node.order == Some(Turn::Reboot),
                has_booted: !machine.maintenance.needs_reboot,
                ..RebootNode::default()
            })
            .collect()
    }

    /// The part of an order's result that the true state lacks. No receipt speaks for a machine that is down.
    fn find_missing_effect(&mut self, followed: &Followed) -> Option<String> {
        let (lack, target) = match followed.order {
            Order::Leave(_) | Order::Remove(_) => ("is still in the cluster", Some(followed.target)),
            Order::Recover { .. } => ("has not recovered", Some(followed.target)),
            _ => ("has not followed it", None),
        };

        let works = |number: &u8| {
            self.machines[usize::from(*number) - 1].record.is_member()
                && self.kubelet_reaches(*number).is_some()
        };
        let numbers: Vec<u8> = match target {
            Some(number) => vec![number],
            None => self.machines.iter().map(|machine| machine.number).filter(works).collect(),
        };

        let number = numbers.into_iter().find(|number| !self.has_effect_on(*number, followed))?;
        Some(format!("node{number} {lack}"))
    }

    fn has_effect_on(&mut self, number: u8, followed: &Followed) -> bool {
        let machine = &self.machines[usize::from(number) - 1];
        let etcd = &self.etcds[self.current()];
        let is_server = machine.record.is_member_server();

        match &followed.order {
            Order::Leave(_) | Order::Remove(_) => {
                let is_listed = etcd.members.iter().any(|member| member.number == number);
                let has_stopped = machine.k3s.is_none() && machine.disk.data == Data::Empty;
                has_stopped && (!is_listed || self.is_reset_under_way(machine))
            }
            Order::Recover { after } => {
                is_server && machine.record.recovery.as_ref().is_some_and(|recovery| recovery.number > *after)
            }
            Order::Reboot => !machine.maintenance.needs_reboot,
            Order::UpgradeK3s(order) => {
                self.releases.as_mut().is_some_and(|all| all.said(number) == order.release)
            }
            Order::UpgradeMuster(_) => machine.maintenance.program.is_at(MusterStage::Done),
            Order::TakeOver => machine.record.pending_adoption_step().is_none(),
            Order::Pause(order) => {
                !is_server || machine.record.pause.as_ref().is_some_and(|own| own.number >= order.number)
            }
            Order::RotateKey { .. } => !is_server || machine.maintenance.keys_loaded == etcd.kube.keys,
            Order::RotatePasswords => self.has_new_passwords(),
            Order::RotateToken => self.token_of(number) == self.token_of(followed.target),
        }
    }

    /// Whether a recovery that this machine has followed is resetting the list of members.
    fn is_reset_under_way(&self, follower: &Machine) -> bool {
        self.machines.iter().any(|one| {
            matches!(one.record.data, Kept::Recovering { .. })
                && one.record.recovery == follower.record.recovery
        })
    }

    /// Remembers the member of a machine that has left, if a recovery has yet to drop it. A recovery can be voided.
    fn note_left_member(&mut self, number: u8) {
        let member = self.etcds[self.current()].members.iter().find(|member| member.number == number);
        if let Some(overlap) = &mut self.overlap {
            overlap.orders.left_members.extend(member.map(|member| member.id));
        }
    }

    /// Once the cluster has settled, no machine that has left may be a member.
    pub(super) fn find_left_member(&self) -> Option<String> {
        let left = &self.overlap.as_ref()?.orders.left_members;
        let member = self.etcds[self.current()].members.iter().find(|member| left.contains(&member.id))?;
        Some(format!("node{} has left, and the settled cluster still lists its member", member.number))
    }

    /// Returns whether the order is still open.
    fn judge_receipt(&mut self, followed: &mut Followed, receipt: Receipt) -> bool {
        if receipt.state == State::Done
            && let Some(lack) = self.find_missing_effect(followed)
        {
            self.broken(|| format!("an order is done, and {lack}: {:?}", followed.order));
        }
        if receipt.state == State::Done && matches!(followed.order, Order::Leave(_) | Order::Remove(_)) {
            self.note_left_member(followed.target);
        }
        let goes_on = matches!(followed.order, Order::Recover { .. })
            && matches!(self.machine(followed.target).record.data, Kept::Recovering { .. });
        if goes_on && matches!(&receipt.state, State::Refused(blocker) if blocker.cause == Cause::Cancelled) {
            self.broken(|| {
                format!("a recovery goes on, and its receipt says that it is cancelled: {receipt:?}")
            });
        }
        if receipt.state.is_final() {
            self.coverage.fault(if receipt.state == State::Done { "order-done" } else { "order-refused" });
            return false;
        }

        let limit = match receipt.state.blocker() {
            None => STEP_LIMIT,
            Some(blocker) if blocker.cause == Cause::Undelivered => DELIVERY_LIMIT,
            Some(blocker) if blocker.rule == muster_core::types::Rule::Serving => DELIVERY_LIMIT,
            Some(_) => Duration::MAX,
        };
        let is_unchanged = followed.last.as_ref() == Some(&receipt);
        followed.unchanged = if is_unchanged { followed.unchanged + READ_INTERVAL } else { Duration::ZERO };
        if followed.unchanged > limit {
            self.broken(|| format!("an order stands still, and names no blocker: {receipt:?}"));
        }
        followed.last = Some(receipt);
        true
    }
}

impl Followed {
    fn is_watched_from(&self, number: u8, seen: &Observed, report: &Report) -> bool {
        let is_serving_server = seen.record.is_member_server() && report.plan.phase == Phase::Serving;
        match self.order {
            Order::Leave(_)
            | Order::Pause(_)
            | Order::RotateKey { .. }
            | Order::RotateToken
            | Order::RotatePasswords
            | Order::Recover { .. } => number == self.target,
            Order::Remove(_) => number != self.target && is_serving_server,
            Order::Reboot | Order::UpgradeK3s(_) | Order::UpgradeMuster(_) | Order::TakeOver => {
                is_serving_server
            }
        }
    }
}
