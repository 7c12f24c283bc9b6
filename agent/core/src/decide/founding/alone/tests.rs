use super::*;
use crate::config::{FoundingMode, Settings};
use crate::control_loop::{OwnFacts, build_claim};
use crate::decide::tests::{alone, claim, hears, record, rule, server, settings, view};
use crate::decide::{Act, Plan, decide};
use crate::founding::OpenRequest;
use crate::founding::testing::certificate;

/// A new machine of a cluster of three servers, with the order.
fn ordered() -> (Observed, Settings) {
    let ours = Settings { founding: FoundingMode::Never, ..settings(&[]) };
    let mut seen = alone(&ours);
    seen.now += 10 * LISTEN_PERIOD;
    seen.permission.open_request = Some(OpenRequest {
        era: 2,
        until_ms: u64::MAX,
        reason: String::new(),
        restores: Some("saved".into()),
        replaces: None,
        is_copy: true,
        is_alone: true,
    });
    (seen, ours)
}

/// Makes every write of the ledger, and returns the plan after them.
fn settle(seen: &mut Observed, settings: &Settings) -> Plan {
    for _ in 0..20 {
        let plan = decide(seen, settings);
        let Some(next) = plan.commit else { return plan };
        *record(seen) = *next;
    }
    panic!("the ledger changes without end");
}

fn restores(plan: &Plan) -> bool {
    plan.acts.iter().any(|act| matches!(act, Act::Restore { backup, .. } if backup == "saved"))
}

#[test]
fn one_machine_restores_without_a_store_also_after_a_reboot_and_publishes_no_founding() {
    let (mut seen, ours) = ordered();
    assert!(restores(&settle(&mut seen, &ours)));

    seen.permission.open_request = None;
    let plan = settle(&mut seen, &ours);
    assert!(restores(&plan));

    let claim = build_claim(&seen, &ours, &plan, &seen.record, OwnFacts::default());
    assert!(
        claim.permission.alone
            && claim.annulment.is_none()
            && claim.proposal.is_none()
            && claim.restores.is_none()
    );
}

#[test]
fn a_live_server_prevents_the_restore_or_ends_it() {
    for has_begun in [false, true] {
        let (mut seen, ours) = ordered();
        if has_begun {
            assert!(restores(&settle(&mut seen, &ours)));
        }
        hears(&mut seen, server(2, &certificate(2), &ours), &ours);

        assert!(!restores(&settle(&mut seen, &ours)));
        assert_eq!(seen.record.certificate, Some(certificate(2)));
    }
}

#[test]
fn a_retired_token_restores_only_while_no_member_reports_a_live_server() {
    let agent = Some([10, 0, 0, 2].into());
    for (is_refused, orphan, may_restore) in [(true, agent, true), (true, None, false), (false, None, true)] {
        let (mut seen, ours) = ordered();
        record(&mut seen).retired_token = Some(ours.token_id());
        (view(&mut seen).is_token_retired, view(&mut seen).orphaned_reporter) = (is_refused, orphan);
        let plan = settle(&mut seen, &ours);
        assert_eq!((restores(&plan), rule(&plan) != "token-retired"), (may_restore, may_restore));

        seen.permission.open_request = None;
        assert_eq!(restores(&settle(&mut seen, &ours)), may_restore, "after a reboot");
        (view(&mut seen).is_token_retired, view(&mut seen).orphaned_reporter) = (true, None);
        assert_eq!(rule(&settle(&mut seen, &ours)), "token-retired", "a server has returned");
    }
}

#[test]
fn no_other_order_lets_a_retired_token_create_a_cluster() {
    let changes: [fn(&mut OpenRequest); 3] =
        [|order| order.is_alone = false, |order| order.restores = None, |order| order.era = 1];
    for change in changes {
        let (mut seen, ours) = ordered();
        change(seen.permission.open_request.as_mut().unwrap());
        (view(&mut seen).is_token_retired, view(&mut seen).orphaned_reporter) =
            (true, Some([10, 0, 0, 2].into()));
        assert_eq!(rule(&settle(&mut seen, &ours)), "token-retired");
    }
}

#[test]
fn of_two_restorers_one_waits() {
    for (era, waits) in [(1, false), (3, true)] {
        let (mut seen, ours) = ordered();
        let mut rival = Claim { era, ..claim(2, &ours) };
        hide_founding(&mut rival);
        hears(&mut seen, rival, &ours);

        assert_eq!(restores(&settle(&mut seen, &ours)), !waits);
    }
}
