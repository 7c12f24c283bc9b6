//! Flips each cell of the table between "allow", "wait" and "refuse", and checks that a machine or a command then
//! behaves differently. A cell that nothing reads would promise a protection that does not exist.
//!
//! A stand-in plays the features. Their own tests check which rows they name, and which hazards they cause.

use std::cell::Cell;

use super::*;
use crate::decide::adoption::Readiness;
use crate::decide::heal::{LeaseHolder, SPLIT_DELAY};
use crate::decide::recover::RecoverRequest;
use crate::decide::testing::stand_in::StandIn;
use crate::decide::tests::{etcd_voter, pause, record};
use crate::feature::Guard;
use crate::k3s::damage::DamagedFile;
use crate::order::check::removal::NodeToRemove;
use crate::types::{Instant, NodeReady, QueueEntry, QueueState, Unread};

thread_local! {
    /// The cells that differ from the table in this test.
    static CHANGED: Cell<Option<Row>> = const { Cell::new(None) };
}

/// A row that allows everything but one hazard. Real hazards come together, and would hide each other.
#[derive(Clone, Copy)]
struct Row {
    operation: Operation,
    hazard: Hazard,
    verdict: Verdict,
}

pub(in crate::decide::admission) fn changed_verdict(operation: Operation, hazard: Hazard) -> Option<Verdict> {
    let row = CHANGED.get().filter(|row| row.operation == operation)?;
    Some(if row.hazard == hazard { row.verdict } else { Verdict::Allow })
}

fn watching() -> Option<Adoption> {
    Some(Adoption { step: AdoptionStep::Watching, sqlite: false, order: 1, failed: None })
}

/// One of five healthy servers, in its turn, with the work of this operation ahead.
fn prepare(operation: Operation) -> Observed {
    const DAY: i64 = 86_400;
    let mut seen = one_of(5);
    seen.now += SPLIT_DELAY;
    let until = Some(seen.now + Duration::from_secs(5));
    heal_of(&mut seen).turn = Known::Yes(LeaseHolder { id: id(1).as_str().into(), until });

    match operation {
        Operation::Restart => seen.restart.changed_settings = vec!["tls-san".to_owned()],
        Operation::RenewSoon => seen.restart.certificate_secs_left = Known::Yes(3 * DAY),
        Operation::RenewNow => seen.restart.certificate_secs_left = Known::Yes(DAY),
        Operation::UpgradeK3s | Operation::LoadKey => StandIn::of(&mut seen).due = Some(operation),
        Operation::Leave => heal_of(&mut seen).requests.leave = Some(LeaveRequest::new("workshop")),
        Operation::LeaveUnattended | Operation::HandOver => {
            heal_of(&mut seen).requests.notice = Some("spot".to_owned());
            heal_of(&mut seen).requests.leave = Some(LeaveRequest::unattended("spot"));
        }
        Operation::LeaveAtOnce => {
            heal_of(&mut seen).requests.leave = Some(LeaveRequest::new("workshop"));
            seen.restart.health.unhealthy = Some(Unhealthy { cause: "no DNS".into(), is_persistent: true });
        }
        Operation::Recover => {
            heal_of(&mut seen).own.tombstone = Known::Absent;
            heal_of(&mut seen).requests.recover = Some(RecoverRequest {
                after: 0,
                survivor: "node1".to_owned(),
                reason: "a mistake".to_owned(),
                destroyed: Default::default(),
                may_return: true,
                restores: Some("backup".to_owned()),
                asked_unix: 0,
            });
        }
        Operation::TakeOver => {
            seen.adoption.readiness = Readiness::Ready;
            record(&mut seen).adoption = watching();
        }
        Operation::Rejoin => {
            seen.k3s.voter = Known::Yes(false);
            seen.members = Known::Yes((1..=5).map(etcd_voter).collect());
            seen.k3s.damage.files.push(DamagedFile { path: "/db".into(), fault: "is empty", is_etcd: true });
        }
        _ => {}
    }
    seen
}

/// Adds the facts of a hazard. Only commands have those of the last four.
fn add_hazard(seen: &mut Observed, operation: Operation, hazard: Hazard) {
    let now = seen.now;
    let born = seen.record.certificate.clone().unwrap();
    let cluster = born.cluster_id.clone();
    let watched = AdoptionClaim { order: 1, watched: true, switching: false, obstacle: None, failed: false };

    // A broken server is exempt from `healing.wait-for`, so a healthy agent plays this row.
    if (operation, hazard) == (Operation::LeaveAtOnce, Hazard::Unmet) {
        seen.restart.health.unhealthy = None;
        let Data::Member { role, .. } = &mut record(seen).data else { panic!("it is a member") };
        *role = Role::Agent;
    }

    match hazard {
        Hazard::Watched => record(seen).adoption = watching(),
        Hazard::Recovery => {
            record(seen).data =
                Data::Recovering { cluster, number: 1, attempt: 1, step: RecoveryStep::Starting };
        }
        Hazard::Split => heal_of(seen).since.unlisted_voters = [("node9".to_owned(), Instant::ZERO)].into(),
        Hazard::Busy => {
            let is_reboot = operation == Operation::Reboot;
            let operation = if is_reboot { PlannedOperation::Revision } else { PlannedOperation::Reboot };
            StandIn::of(seen).planned =
                Some(QueueEntry { state: QueueState::Running, operation, machines_left: 1 });
        }
        Hazard::KeysDiffer | Hazard::Unmet => {
            StandIn::of(seen).hazard = Some((hazard, Known::Yes(Why::new(Rule::RemedyFailed, "", ""))));
        }
        Hazard::ServerWatched => claim_of(seen, 5).adoption = Some(Box::new(watched)),
        Hazard::AgentWatched => {
            let ours = settings(&[]);
            hears(
                seen,
                Claim { role: Role::Agent, adoption: Some(Box::new(watched)), ..server(6, &born, &ours) },
                &ours,
            );
        }
        Hazard::Paused => seen.pause = pause(),
        Hazard::WouldNotStart => {
            seen.restart.settings.unreadable = Some(Unread::new("a file", "I/O error"));
        }
        Hazard::ServerLeaving => {
            heal_of(seen).nodes =
                Known::Yes((1..=5).map(|at| NodeSeen { deleting: at == 5, ..node(at) }).collect());
        }
        Hazard::Needed => {
            seen.k3s.members = Known::Yes(vec![etcd_voter(1)]);
            seen.members = seen.k3s.members.clone();
        }
        Hazard::SettingsUntried | Hazard::K3sOnTrial => seen.restart.settings.trial_started_at = Some(now),
        Hazard::Unhealthy => {
            claim_of(seen, 5).restart.unhealthy =
                Some(Unhealthy { cause: "no DNS".into(), is_persistent: false })
        }
        Hazard::Budget => {
            let heal = heal_of(seen);
            heal.requests.leave.get_or_insert(LeaveRequest::new("workshop"));
            heal.held_drains.insert(
                "node1".into(),
                HeldDrain { cause: "db-0 stays".into(), at: now, earlier_attempts: 0 },
            );
        }
        Hazard::Unmanaged | Hazard::WouldFound | Hazard::MayRun | Hazard::NotServing => {}
    }
}

/// Whether the change begins, by the code that has the last word on it.
fn begins(operation: Operation, hazard: Hazard) -> bool {
    use Operation::*;
    let mut seen = prepare(operation);
    add_hazard(&mut seen, operation, hazard);

    let role = Role::Server;
    let performs = |act| admit_act(&seen, &act).is_ok();
    let heals = |remedy| performs(Act::Heal { remedy, why: Why::new(Rule::Removing, "", "") });
    let next_ledger =
        || decide(&seen, &settings(&[])).commit.map_or_else(|| (*seen.record).clone(), |next| *next);

    match operation {
        Restart | RenewSoon | RenewNow | UpgradeK3s | LoadKey => {
            performs(Act::Restart { role, next: operation == UpgradeK3s })
        }
        Reboot | UpgradeMuster | RotateKey | AddPasswords => {
            performs(StandIn::act(Some(operation), Guard::Managed))
        }
        Drill => performs(Act::StopForDrill { costs_quorum: false }),
        Heal | HandOver => heals(Remedy::Promote { name: "node6".into(), machine: id(6) }),
        Repair => heals(Remedy::Settle { name: "node6".into() }),
        Leave | LeaveAtOnce | LeaveUnattended => heals(Remedy::Leave { name: "node1".into(), stuck: false }),
        ChangeSettings => admit_revision(&seen, false).is_ok(),
        RotateToken => !refused_requests(&seen).contains_key(operation.name()),
        Rejoin => matches!(next_ledger().data, Data::Discarding { .. }),
        Recover => next_ledger().recovery.is_some(),
        TakeOver if hazard == Hazard::Unmanaged => {
            TakeOverFacts { upgrade_plans: Some(crate::status::UpgradePlans::Other), ..Default::default() }
                .admit()
                .is_ok()
        }
        TakeOver => next_ledger().pending_adoption_step() == Some(AdoptionStep::Switching(Switch::Service)),
        Undo => {
            let mut ledger = (*seen.record).clone();
            let step = if hazard == Hazard::K3sOnTrial {
                AdoptionStep::Trying(Switch::Service)
            } else {
                AdoptionStep::Done
            };
            ledger.adoption = watching().map(|adoption| Adoption { step, ..adoption });
            admit_undo(&ledger, &Known::Yes(OldFiles::OfOtherRole)).is_ok()
        }
        Remove => {
            let node = NodeToRemove {
                name: "node6",
                ready: &Known::Yes(NodeReady::Ready),
                is_voter: false,
                holds_volumes: false,
            };
            node.admit_deletion(&seen.record).is_ok()
        }
        Operation::Wipe | GiveUp => {
            endangered_server(&seen).admit(wipe::Wipe::Reset, operation == GiveUp).is_ok()
        }
        DeleteDiscarded => admit_deletion(&seen.record.data, &Known::Yes(false)).is_ok(),
    }
}

/// The facts of every hazard that `muster reset` looks for.
fn endangered_server(seen: &Observed) -> WipeFacts {
    WipeFacts {
        is_watched: Known::Yes(()),
        data_in_ledger: Some(seen.record.data.clone()),
        keys: Known::Yes(keys("start-a")),
        other_servers_keys: Known::Yes(vec![keys("start-b")]),
        voting_servers: addresses(1),
        join_flags_if_sole_founder: Some(String::new()),
        ..server_to_wipe()
    }
}

/// Whether most operations never meet the hazard, so that their cells must say "allow".
fn is_impossible(hazard: Hazard) -> bool {
    use Hazard::*;
    matches!(hazard, Unmanaged | WouldFound | MayRun | NotServing)
}

#[test]
fn flipping_any_cell_changes_what_happens() {
    let mut dead = Vec::new();
    for &operation in Operation::ALL {
        for &hazard in Hazard::ALL {
            let [if_allowed, if_refused] = [Verdict::Allow, Verdict::Refuse].map(|verdict| {
                CHANGED.set(Some(Row { operation, hazard, verdict }));
                begins(operation, hazard)
            });
            CHANGED.set(None);

            let allows = operation.verdict_under(hazard) == Verdict::Allow;
            // Only a broken server rejoins.
            let is_exempt = (operation, hazard) == (Operation::Rejoin, Hazard::Unmet);
            let is_sound = match (if_allowed, if_refused) {
                (true, false) => allows || !begins(operation, hazard),
                (true, true) => allows && (is_impossible(hazard) || is_exempt),
                // A machine that is watched or recovers follows other rules, and never gets to this change.
                (false, false) => matches!(hazard, Hazard::Watched | Hazard::Recovery),
                (false, true) => false,
            };
            if !is_sound {
                dead.push(format!(
                    "{operation:?} under {hazard:?}: begins {if_allowed} if allowed, {if_refused} if refused"
                ));
            }
        }
    }
    assert!(dead.is_empty(), "{}", dead.join("\n"));
}

/// Whether a command leaves its request. `None` if no command asks the table for that.
fn accepts_request(operation: Operation, hazard: Hazard) -> Option<bool> {
    use Operation::*;
    let mut seen = prepare(operation);
    add_hazard(&mut seen, operation, hazard);

    match operation {
        UpgradeK3s | UpgradeMuster | ChangeSettings | RotateKey | RotateToken | Recover | Drill => {
            Some(!refused_requests(&seen).contains_key(operation.name()))
        }
        TakeOver => {
            let facts = TakeOverFacts {
                obstacle: Some("a flag"),
                upgrade_plans: Some(crate::status::UpgradePlans::Other),
                ..Default::default()
            };
            Some(facts.admit().is_ok())
        }
        _ => None,
    }
}

#[test]
fn a_cell_that_waits_takes_the_request_and_one_that_refuses_does_not() {
    use Operation::*;
    for &operation in Operation::ALL {
        for &hazard in Hazard::ALL.iter().filter(|hazard| operation.verdict_under(**hazard) != Verdict::Allow)
        {
            let cell = format!("{operation:?} under {hazard:?}");
            let [if_waiting, if_refused] = [Verdict::Wait, Verdict::Refuse].map(|verdict| {
                CHANGED.set(Some(Row { operation, hazard, verdict }));
                assert!(
                    operation == RotateToken || hazard == Hazard::Unmanaged || !begins(operation, hazard),
                    "{cell}"
                );
                accepts_request(operation, hazard)
            });
            CHANGED.set(None);

            // Nothing would hold these, or take them up again when the hazard is over.
            let cannot_wait = matches!(hazard, Hazard::Watched | Hazard::Unmanaged)
                || matches!(
                    operation,
                    Undo | Remove | Operation::Wipe | GiveUp | DeleteDiscarded | RotateToken | Drill
                );
            let can_refuse = if_refused.is_some();

            if can_refuse {
                assert_eq!([if_waiting, if_refused], [Some(true), Some(false)], "{cell}");
            }
            if cannot_wait {
                assert_eq!(operation.verdict_under(hazard), Verdict::Refuse, "{cell}");
            } else if !can_refuse {
                assert_eq!(operation.verdict_under(hazard), Verdict::Wait, "{cell}");
            }
        }
    }
}

#[test]
fn the_ledger_takes_no_change_whose_rule_has_ignored_the_table() {
    let ours = settings(&[]);
    for (operation, hazard) in [
        (Operation::Recover, Hazard::ServerWatched),
        (Operation::TakeOver, Hazard::Paused),
        (Operation::Rejoin, Hazard::Needed),
        (Operation::Rejoin, Hazard::Paused),
    ] {
        let mut seen = prepare(operation);
        let plan = decide(&seen, &ours);
        let next = *plan.commit.unwrap();
        assert!(admit_commit(&seen, &ours, next.clone(), plan.discarded_by).is_ok(), "{operation:?}");

        add_hazard(&mut seen, operation, hazard);
        assert_eq!(admit_commit(&seen, &ours, next, plan.discarded_by).unwrap_err().hazard, hazard);
        assert!(admit_commit(&seen, &ours, (*seen.record).clone(), None).is_ok(), "facts are still saved");
    }
}
