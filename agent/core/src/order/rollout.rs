//! The progress reports (receipts) of orders that every machine carries out: upgrades, the take-over of another
//! installer's k3s, rotations and the pause. A blocker says why an order makes no progress.

use super::blockers::{NO_NOTE, describe_idle_machine, find_own_blocker, find_reported_blocker};
use super::{Blocker, Cause, OrderId, OrderKind, Receipt, Stage, State, Step, find_cluster_blocker};
use crate::gossip::Role;
use crate::status::pause::format_name_list;
use crate::status::{Status, StatusPeer};
use crate::types::{
    KeyState, MusterProgress, MusterRelease, MusterStage, Pause, Phase, Rule, Upgrade, brief, listed,
};

/// An agent that has been silent for this many seconds is not waited for. It follows when it is back.
pub(super) const AGENT_TIMEOUT_SECONDS: u64 = 120;

pub fn awaited_machines(status: &Status) -> Vec<StatusPeer> {
    let is_awaited = |machine: &StatusPeer| {
        machine.live
            || machine.role == Role::Server
            || machine.silent_seconds.is_some_and(|silent| silent < AGENT_TIMEOUT_SECONDS)
    };
    status.machines().into_iter().filter(|machine| machine.runs_k3s() && is_awaited(machine)).collect()
}

/// Why no machine makes progress; `None` if all are done. `steps` has one step for each of `machines`. A wait that
/// this server reports under one of `rules` counts as the reason.
fn explain_standstill(
    status: &Status,
    machines: &[StatusPeer],
    steps: &[Step],
    rules: &[Rule],
) -> Option<Blocker> {
    let (next, _) = machines.iter().zip(steps).find(|(_, step)| step.stage != Stage::Done)?;
    let shared_blocker =
        find_cluster_blocker(status).or_else(|| find_own_blocker(status, Cause::Turn, rules));
    Some(shared_blocker.unwrap_or_else(|| describe_idle_machine(next)))
}

/// Holds back `Done` while Muster has just started, because it may not know all machines that still have work.
fn delay_done_after_start(status: &Status, receipt: Receipt) -> Receipt {
    if receipt.state != State::Done || !status.has_just_started() {
        return receipt;
    }
    Receipt { state: State::Waiting(wait_after_own_start(status)), ..receipt }
}

fn wait_after_own_start(status: &Status) -> Blocker {
    let name = &status.node.name;
    let detail = format!("Muster has just started on {name}, and listens for the other machines");
    Blocker::new(Cause::Machine, detail).on_machine(name).with_advice("this takes up to half a minute")
}

/// A machine's progress towards a k3s release.
pub fn describe_k3s_step(machine: &StatusPeer, release: &str) -> Step {
    let has_release = machine.k3s_version.as_deref() == Some(release);
    // An agent that has finished and then vanished holds nothing up.
    let was_ready_agent = !machine.live && machine.role == Role::Agent && machine.ready == Some(true);
    let is_done = has_release && (machine.serves() || was_ready_agent) && !machine.unhealthy;
    let note = match () {
        () if !machine.live => "does not answer",
        () if is_done => "done",
        () if has_release && machine.serves() => "checks that k3s works",
        () if has_release => "k3s is starting",
        () if machine.k3s_next.as_deref() == Some(release) => "waits for its turn",
        () if machine.role == Role::Agent => "waits for the servers",
        () => "downloads k3s",
    };
    Step::new(is_done, &machine.name, note)
}

pub fn read_k3s_upgrade(status: &Status, order: &Upgrade) -> Receipt {
    let id = OrderId::new(OrderKind::UpgradeK3s, order.number);
    let machines = awaited_machines(status);
    let steps = Vec::from_iter(machines.iter().map(|machine| describe_k3s_step(machine, &order.release)));

    if let Some(later) = &status.wanted.k3s
        && later > order
        && later.release != order.release
    {
        let detail =
            format!("another command has cancelled this upgrade, and asks for k3s {}", later.release);
        return Receipt { id, state: State::Refused(Blocker::new(Cause::Cancelled, detail)), steps };
    }

    let is_at_work = |machine: &StatusPeer| {
        let has_release = machine.k3s_version.as_ref() == Some(&order.release);
        // A machine counts as unhealthy until it has passed the trial of its new release.
        let is_on_trial = has_release && machine.unhealthy;
        let is_staged = machine.k3s_next.as_ref() == Some(&order.release);
        let is_downloading = machine.role == Role::Server && !has_release && !is_staged;
        machine.serves() && (is_on_trial || is_downloading)
    };
    // While a machine is at work, the upgrade does not stand still. Only an unhealthy machine is then reported.
    let wait = if machines.iter().any(is_at_work) {
        find_own_blocker(status, Cause::Machine, &[Rule::MachineUnwell])
    } else {
        explain_standstill(status, &machines, &steps, &[Rule::K3sUpgrade, Rule::MachineUnwell])
    };
    let failure = find_reported_blocker(status, |id| id.kind == OrderKind::UpgradeK3s);
    delay_done_after_start(status, Receipt::from_steps(id, steps, failure.or(wait)))
}

fn find_muster_progress<'a>(machine: &'a StatusPeer, order: &MusterRelease) -> Option<&'a MusterProgress> {
    machine.muster.as_deref().filter(|progress| progress.release.number >= order.number)
}

/// The names of the machines that are at this stage of an upgrade of Muster.
pub fn list_at_stage<'a>(
    machines: &'a [StatusPeer],
    order: &MusterRelease,
    stage: MusterStage,
) -> Vec<&'a str> {
    let is_at_stage = |machine: &&StatusPeer| {
        find_muster_progress(machine, order).is_some_and(|progress| progress.stage == stage)
    };
    machines.iter().filter(is_at_stage).map(|machine| &*machine.name).collect()
}

fn describe_muster_step(machine: &StatusPeer, order: &MusterRelease) -> Step {
    let progress = find_muster_progress(machine, order);
    let note = match progress {
        _ if !machine.live => "does not answer".to_owned(),
        Some(progress) => progress.to_string(),
        None if machine.role == Role::Agent => "waits for the servers".to_owned(),
        None => "has not received the request yet".to_owned(),
    };
    let is_done =
        progress.is_some_and(|progress| matches!(progress.stage, MusterStage::Done | MusterStage::Skipped));
    Step::new(is_done, &machine.name, note)
}

pub fn read_muster_upgrade(status: &Status, order: &MusterRelease) -> Receipt {
    let id = OrderId::new(OrderKind::UpgradeMuster, order.number);
    let machines = awaited_machines(status);
    let steps = Vec::from_iter(machines.iter().map(|machine| describe_muster_step(machine, order)));

    if let Some(later) = status.wanted.muster.as_ref().map(|progress| &progress.release)
        && later > order
        && (later.is_cancellation() || later.version != order.version)
    {
        let detail = match later.is_cancellation() {
            true => "the upgrade was cancelled".to_owned(),
            false => {
                format!("another command has cancelled this upgrade, and asks for Muster {}", later.version)
            }
        };
        return Receipt { id, state: State::Refused(Blocker::new(Cause::Cancelled, detail)), steps };
    }

    let failed = list_at_stage(&machines, order, MusterStage::Failed);
    if let Some(first) = failed.first() {
        let detail = format!(
            "Muster {} failed on {}. The old binary runs there again, and the upgrade has stopped",
            order.version,
            listed(&failed)
        );
        let blocker = Blocker::new(Cause::Failed, detail)
            .on_machine(first)
            .with_advice("to find the cause, run there: journalctl -u muster");
        return Receipt { id, state: State::Refused(blocker), steps };
    }

    let is_on_trial = |machine: &StatusPeer| {
        let stage = find_muster_progress(machine, order).map(|progress| progress.stage);
        machine.live && stage == Some(MusterStage::Trial)
    };
    if machines.iter().any(is_on_trial) {
        return Receipt::from_steps(id, steps, None);
    }
    let blocker = explain_standstill(status, &machines, &steps, &[Rule::MusterUpgrade]);
    delay_done_after_start(status, Receipt::from_steps(id, steps, blocker))
}

/// A machine's k3s is `watched` until Muster takes it over, and `switching` while it restarts with Muster's files.
fn describe_take_over_step(machine: &StatusPeer) -> Step {
    let (stage, note) = match machine.adoption.as_deref() {
        _ if !machine.live => (Stage::Running, "does not answer"),
        Some(claim) if claim.switching => (Stage::Running, "k3s restarts"),
        Some(claim) if claim.watched => (Stage::Running, "waits for its turn"),
        _ => (Stage::Done, "done"),
    };
    Step { stage, name: machine.name.clone(), note: note.to_owned() }
}

/// `order` is the number of the operator's order. A failure under an earlier order does not count.
fn find_take_over_failure(machine: &StatusPeer, order: u64) -> Option<Blocker> {
    let claim = machine.adoption.as_deref()?;
    let obstacle = claim.obstacle.as_ref()?;
    if claim.order < order || claim.switching {
        return None;
    }
    let name = &machine.name;
    let blocker = Blocker::new(Cause::Failed, format!("{name} keeps its old files: {}", brief(obstacle)));
    Some(blocker.on_machine(name).with_advice(format!("run muster why on {name}")))
}

pub fn read_take_over(status: &Status, order: u64) -> Receipt {
    let machines = awaited_machines(status);
    let steps = Vec::from_iter(machines.iter().map(describe_take_over_step));

    let is_switching =
        |machine: &StatusPeer| machine.live && machine.adoption.as_ref().is_some_and(|claim| claim.switching);
    let blocker = if let Some(machine) = machines.iter().find(|machine| is_switching(machine)) {
        let name = &machine.name;
        let detail = format!("k3s restarts on {name}, and must pass its checks");
        let advice = format!("if this lasts, run muster why on {name}");
        Some(Blocker::new(Cause::Turn, detail).on_machine(name).with_advice(advice))
    } else {
        explain_standstill(status, &machines, &steps, &[Rule::Adopting])
    };
    let receipt = Receipt::from_steps(OrderId::new(OrderKind::TakeOver, order), steps, blocker);

    match machines.iter().find_map(|machine| find_take_over_failure(machine, order)) {
        Some(failure) if receipt.state != State::Done => {
            Receipt { state: State::Refused(failure), ..receipt }
        }
        _ => delay_done_after_start(status, receipt),
    }
}

/// A secret that the cluster replaces.
#[derive(Debug, Clone, Copy)]
pub enum Rotation {
    Key,
    Token,
    Passwords,
}

/// The receipt of a rotation. The caller passes `is_over`, because only the server's secret files show that.
pub fn read_rotation(status: &Status, rotation: Rotation, is_over: bool) -> Receipt {
    let (kind, rule, step) = match rotation {
        Rotation::Key => (OrderKind::RotateKey, Rule::SecretsKeyChanging, "Change the key"),
        Rotation::Token => (OrderKind::RotateToken, Rule::TokenChanging, "Change the token"),
        Rotation::Passwords => {
            (OrderKind::RotatePasswords, Rule::K3sPasswordsChanging, "Change k3s's passwords")
        }
    };

    let blocker = match find_own_blocker(status, Cause::Turn, &[rule]) {
        None if status.phase != Phase::Serving => Some(describe_idle_machine(&status.own_as_peer())),
        reported => reported,
    };
    let steps = vec![Step::new(is_over, step, NO_NOTE)];
    Receipt::from_steps(OrderId::new(kind, &status.node.name), steps, blocker)
}

/// The receipt of a rotation of the encryption key for Secrets. `is_over` is also true if it was cancelled or its
/// server has left. So success needs proof: the server's keys `now` must show a finished rotation since `from`.
pub fn read_key_rotation(status: &Status, is_over: bool, from: &KeyState, now: Option<&KeyState>) -> Receipt {
    let mut receipt = read_rotation(status, Rotation::Key, is_over);
    if receipt.state == State::Done && !now.is_some_and(|now| now.is_finished_since(from)) {
        let blocker = Blocker::new(
            Cause::Cancelled,
            "the rotation was cancelled, or this machine stopped being a server",
        );
        receipt.state =
            State::Refused(blocker.with_advice("to finish it, run the command again on a server"));
    }
    receipt
}

/// The receipt of `muster pause` or `muster resume`, which is done when all live servers have the order.
pub fn read_pause(status: &Status, order: &Pause) -> Receipt {
    let state = match status.pause.as_ref().filter(|newest| newest.number >= order.number) {
        None => {
            let blocker = Blocker::new(Cause::Undelivered, "Muster has not taken the request yet");
            State::Waiting(blocker.with_advice("it does when it runs: systemctl status muster"))
        }
        Some(newest) if newest.number > order.number || newest.by != order.by => {
            let detail =
                format!("another request was made on {} at the same time, and that one counts", newest.by);
            State::Refused(
                Blocker::new(Cause::Cancelled, detail)
                    .on_machine(&newest.by)
                    .with_advice("see muster status"),
            )
        }
        Some(newest) => match newest.unaware.first() {
            Some(first) => {
                let detail = format!("{} has not received it yet", format_name_list(&newest.unaware));
                State::Waiting(Blocker::new(Cause::Undelivered, detail).on_machine(first))
            }
            None if status.awaits_servers() => State::Waiting(wait_after_own_start(status)),
            None => State::Done,
        },
    };
    Receipt::new(OrderId::new(OrderKind::Pause, order.number), state)
}
