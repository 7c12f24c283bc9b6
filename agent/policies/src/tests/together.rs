//! Features that wait for each other.

use std::time::Duration;

use muster_core::config::revisions::{Progress, RevisionClaim, Stage, Stamp};
use muster_core::decide::admission::queue::{self, STALL_LIMIT, StallTimer};
use muster_core::decide::admission::{Hazard, Operation, admit_now};
use muster_core::decide::heal::{Order, Remedy};
use muster_core::decide::testing::upgrade::{NEW, OLD};
use muster_core::decide::{Act, Observed};
use muster_core::gossip::{KeysClaim, Role};
use muster_core::types::{KeyState, MusterStage, PlannedOperation, QueueState};

use crate::k3s_upgrade::tests::{upgrades, upgrading};
use crate::muster_upgrade::tests::muster;
use crate::muster_upgrade::{MusterStep, MusterUpgrade};
use crate::passwords::{Passwords, PasswordsSeen};
use crate::testing::{facts_of, happens_unless, heal_of, in_its_turn, node3, peer, step_of};

const PLANNED: [Operation; 6] = [
    Operation::UpgradeK3s,
    Operation::UpgradeMuster,
    Operation::ChangeSettings,
    Operation::Reboot,
    Operation::RotateKey,
    Operation::AddPasswords,
];

fn store_passwords(seen: &mut Observed, stored: &[&str]) {
    let known = vec!["new".to_owned(), "old".to_owned()];
    let stored = Some(stored.iter().map(ToString::to_string).collect());
    facts_of::<Passwords>(seen).ids =
        Some(PasswordsSeen { in_token: known, in_etcd: stored, ..PasswordsSeen::default() });
}

/// Three servers, between two steps of this operation.
fn in_the_middle_of(operation: Operation) -> Observed {
    let mut seen = in_its_turn();
    match operation {
        Operation::UpgradeK3s => {
            peer(&mut seen, 2).k3s_version = Some(NEW.into());
            peer(&mut seen, 3).restart.next = Some(NEW.into());
        }
        Operation::UpgradeMuster => {
            for (number, stage) in [(2, MusterStage::Done), (3, MusterStage::Ready)] {
                peer(&mut seen, number).restart.muster = Some(Box::new(muster(&seen, stage)));
            }
        }
        Operation::ChangeSettings => {
            let stamp = Some(Stamp { number: 1, stage: Stage::Rolling, attempt: 0, by: "node2".into() });
            let claim = RevisionClaim { stamp, progress: Progress::Waiting, ..RevisionClaim::default() };
            peer(&mut seen, 2).restart.revision = Some(Box::new(claim));
        }
        Operation::Reboot => node3(&mut seen).order = Some(Order::Reboot),
        Operation::RotateKey => {
            peer(&mut seen, 2).restart.keys = Some(KeysClaim { loaded: Some(KeyState("prepare-a".into())) });
        }
        _ => store_passwords(&mut seen, &["old", "new"]),
    }
    seen
}

fn list_admitted(seen: &Observed) -> Vec<Operation> {
    PLANNED.into_iter().filter(|operation| admit_now(seen, *operation).is_ok()).collect()
}

fn wait(seen: &mut Observed, timer: &mut StallTimer, time: Duration) {
    seen.now += time;
    seen.restart.stalled = timer.observe(seen);
}

#[test]
fn an_operation_that_has_begun_holds_all_other_planned_ones_and_no_urgent_work() {
    for holder in PLANNED {
        let seen = in_the_middle_of(holder);
        assert_eq!(list_admitted(&seen), [holder]);

        // An undo needs no admission, and `Restart` applies it.
        for urgent in [Operation::Heal, Operation::Rejoin, Operation::RenewNow, Operation::Restart] {
            let hazard = admit_now(&seen, urgent).err().map(|refusal| refusal.hazard);
            assert_ne!(hazard, Some(Hazard::Busy), "{urgent:?} during {holder:?}");
        }
    }
}

#[test]
fn an_operation_that_has_not_begun_or_has_failed_holds_nothing() {
    let mut seen = in_the_middle_of(Operation::UpgradeMuster);
    peer(&mut seen, 3).restart.muster = Some(Box::new(muster(&seen, MusterStage::Failed)));
    peer(&mut seen, 3).restart.next = Some(NEW.into());
    peer(&mut seen, 3).restart.reboot = true;
    store_passwords(&mut seen, &["old"]);

    assert_eq!(list_admitted(&seen), PLANNED);
    let states = Vec::from_iter(queue::list(&seen).iter().map(|entry| entry.state));
    assert_eq!(states, [QueueState::Waiting, QueueState::Waiting, QueueState::Waiting, QueueState::Blocked]);
}

#[test]
fn a_stalled_operation_gives_up_the_lock_until_it_advances() {
    let (mut seen, mut timer) = (in_the_middle_of(Operation::UpgradeK3s), StallTimer::default());
    seen.restart.release.staged = Some(NEW.into());
    wait(&mut seen, &mut timer, Duration::ZERO);
    wait(&mut seen, &mut timer, STALL_LIMIT - Duration::from_secs(1));
    assert_eq!(list_admitted(&seen), [Operation::UpgradeK3s]);

    wait(&mut seen, &mut timer, Duration::from_secs(1));
    wait(&mut seen, &mut timer, Duration::from_secs(1));
    assert_eq!(list_admitted(&seen), PLANNED);
    assert_eq!(queue::list(&seen)[0].to_string(), "k3s upgrade (blocked, 2 machines left)");

    peer(&mut seen, 3).restart.next = None;
    wait(&mut seen, &mut timer, Duration::from_secs(1));
    assert_eq!(list_admitted(&seen), [Operation::UpgradeK3s]);
}

#[test]
fn a_step_towards_a_new_key_keeps_the_lock_however_long_it_takes() {
    for loaded in [None, Some(KeyState("reencrypt_active-a".into()))] {
        let (mut seen, mut timer) = (in_its_turn(), StallTimer::default());
        peer(&mut seen, 2).restart.keys = Some(KeysClaim { loaded });
        store_passwords(&mut seen, &["old"]);
        seen.condition.has_token_leaked = true;
        wait(&mut seen, &mut timer, Duration::ZERO);
        wait(&mut seen, &mut timer, STALL_LIMIT * 2);
        assert_eq!(list_admitted(&seen), [Operation::RotateKey]);
    }
}

#[test]
fn the_response_to_a_leak_takes_the_lock() {
    for holder in &PLANNED[..5] {
        let mut seen = in_the_middle_of(*holder);
        store_passwords(&mut seen, &["old"]);
        assert_eq!(list_admitted(&seen), [*holder]);

        seen.condition.has_token_leaked = true;
        assert_eq!(list_admitted(&seen), [Operation::AddPasswords]);
        assert_eq!(queue::list(&seen)[0].operation, PlannedOperation::RotatePasswords);
    }
}

#[test]
fn a_worker_cannot_hold_the_lock() {
    let mut seen = in_the_middle_of(Operation::UpgradeK3s);
    let agent = peer(&mut seen, 3);
    (agent.role, agent.k3s_version) = (Role::Agent, Some(OLD.into()));
    assert_eq!(queue::list(&seen).len(), 1);

    peer(&mut seen, 3).token.worker = true;
    assert!(queue::list(&seen).is_empty());
}

#[test]
fn no_machine_is_drained_for_a_reboot_during_an_upgrade() {
    let mut seen = in_its_turn();
    peer(&mut seen, 2).restart.reboot = true;
    happens_unless(
        &seen,
        |act| matches!(act, Act::Heal { remedy: Remedy::Reboot { .. }, .. }),
        &[("k3s is being upgraded", |seen| {
            peer(seen, 2).k3s_version = Some(NEW.into());
            peer(seen, 3).restart.next = Some(NEW.into());
        })],
    );
}

#[test]
fn k3s_and_muster_are_never_on_trial_together() {
    happens_unless(
        &upgrading(),
        upgrades,
        &[
            ("Muster is on trial here", |seen| {
                facts_of::<MusterUpgrade>(seen).progress = Some(muster(seen, MusterStage::Trial))
            }),
            ("it is on another server", |seen| {
                peer(seen, 3).restart.muster = Some(Box::new(muster(seen, MusterStage::Trial)))
            }),
        ],
    );
    let mut seen = in_its_turn();
    let ready = muster(&seen, MusterStage::Ready);
    [2, 3]
        .into_iter()
        .for_each(|number| peer(&mut seen, number).restart.muster = Some(Box::new(ready.clone())));
    facts_of::<MusterUpgrade>(&mut seen).progress = Some(ready);
    happens_unless(
        &seen,
        |act| step_of(act) == Some(MusterStep::Try),
        &[
            ("k3s has just restarted", |seen| seen.restart.restarted_at = Some(seen.now)),
            ("its release is on trial", |seen| heal_of(seen).since.release_on_trial = Some(seen.now)),
        ],
    );
}
