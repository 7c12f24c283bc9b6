use std::time::Duration;

use super::*;
use crate::decide::change::trial_limits::READY_WITHIN;
use crate::decide::testing::upgrade::*;
use crate::decide::testing::{decide, heal_of, record, rule, settings, view};
use crate::gossip::Unhealthy;
use crate::types::Known;

#[test]
fn a_server_that_does_not_get_ready_gives_the_release_up() {
    let ours = settings(&[]);
    let mut seen = all_ready(&ours);
    record(&mut seen).ran = Some(OLD.into());
    seen.restart.release = release(NEW, None);
    let ran = decide(&seen, &ours).commit.and_then(|record| record.ran);
    assert_eq!(ran.as_deref(), Some(NEW), "ready: it is the one to go back to from now on");
    assert!(!has_unproven_release(&seen));
    for fact in [&mut seen.k3s.voter, &mut seen.k3s.api, &mut seen.k3s.ready] {
        *fact = Known::Yes(false);
    }
    assert!(has_unproven_release(&seen));
    let failed = |seen: &Observed| {
        let record = decide(seen, &ours).commit;
        record.and_then(|record| record.halted).map(|halted| halted.release)
    };
    let began = seen.now;
    heal_of(&mut seen).since.release_on_trial = Some(began);
    assert!(is_on_trial(&seen), "its data would be moved aside before it goes back");
    let mut refused = seen.clone();
    refused
        .k3s
        .faults
        .push(crate::k3s::K3sFault::Logged(crate::types::Rule::K3sComponentArgument, "unknown flag".into()));
    refused.now = began + Duration::from_secs(30);
    assert!(decide(&refused, &ours).commit.unwrap().halted.unwrap().cause.contains("unknown flag"));
    seen.now = began + Duration::from_secs(299);
    assert_eq!(failed(&seen), None);
    seen.now = began + Duration::from_secs(300);
    assert_eq!(failed(&seen).as_deref(), Some(NEW));
    assert_eq!(rule(&decide(&seen, &ours)), "k3s-upgrade-halted");
    let mut alone = seen.clone();
    view(&mut alone).peers.clear();
    assert!(!has_unproven_release(&alone), "without the others no release gets ready");
    record(&mut seen).halted = Some(wanted(&seen, 0, false));
    assert!(!restarts(&seen, &ours), "the old binary is not in place yet");
    seen.restart.release.is_binary_replaced = true;
    assert!(restarts(&seen, &ours));
}

#[test]
fn a_server_that_is_ready_and_not_well_goes_back_without_a_turn() {
    let ours = settings(&[]);
    let mut seen = all_ready(&ours);
    record(&mut seen).ran = Some(OLD.into());
    seen.restart.release = release(NEW, None);
    seen.restart.health.unhealthy = Some(no_dns());
    assert!(has_unproven_release(&seen));
    assert!(decide(&seen, &ours).commit.is_none_or(|record| record.ran.as_deref() == Some(OLD)));

    heal_of(&mut seen).since.release_on_trial = Some(seen.now);
    seen.now += READY_WITHIN;
    let plan = decide(&seen, &ours);
    assert!(plan.why[0].detail.contains("coredns"), "{:?}", plan.why);
    *record(&mut seen) = *plan.commit.unwrap();
    seen.restart.release = release(NEW, Some(OLD));
    assert!(restarts(&seen, &ours));
}

#[test]
fn a_server_that_is_not_well_is_reported_on_the_others() {
    let ours = settings(&[]);
    let mut seen = all_ready(&ours);
    let reports = |seen: &Observed| decide(seen, &ours).why.iter().any(|why| why.rule == Rule::MachineUnwell);
    other(&mut seen).restart.unhealthy = Some(Unhealthy { is_persistent: false, ..no_dns() });
    assert!(!reports(&seen));
    other(&mut seen).restart.unhealthy = Some(no_dns());
    assert!(reports(&seen));
}

#[test]
fn a_release_is_not_blamed_while_changed_settings_may_be_the_cause() {
    let mut seen = all_ready(&settings(&[]));
    (record(&mut seen).served, record(&mut seen).ran) = (true, Some(OLD.into()));
    seen.restart.release = release(NEW, None);
    seen.restart.health.unhealthy = Some(no_dns());
    assert!(has_unproven_release(&seen));
    seen.restart.settings.trial_started_at = Some(seen.now);
    assert!(!has_unproven_release(&seen));
    (seen.restart.settings.trial_started_at, seen.restart.settings.runs_failed_settings) = (None, true);
    assert!(!has_unproven_release(&seen));
}

#[test]
fn an_only_server_goes_back_to_an_older_etcd_unless_its_data_may_be_converted() {
    use crate::decide::release::{BinaryGoal, OwnRelease, choose};
    const BEFORE: &str = "v1.36.6+k3s1";
    const FAILED: &str = "v1.37.2+k3s1";

    let mut seen = all_ready(&settings(&[]));
    let halted = Upgrade { release: FAILED.into(), ..wanted(&seen, 0, false) };
    record(&mut seen).halted = Some(halted);
    record(&mut seen).ran = Some(BEFORE.into());
    view(&mut seen).peers.clear();
    let goes_back = |seen: &Observed, etcd_data_minor| {
        let here = OwnRelease {
            node: "node1",
            version: FAILED,
            is_version_configured: true,
            installed: Some(FAILED),
            running: Some(FAILED),
            known_servers: &[],
            backup_release: None,
            wanted_servers: 1,
            etcd_data_minor,
        };
        let goal = choose(&here, &seen.record, &seen.peers);
        assert!(!matches!(goal, BinaryGoal::Install(_)), "it could start before the data is read again");
        goal == BinaryGoal::Prepare(BEFORE.into())
    };

    assert!(!goes_back(&seen, Known::Yes(6)), "the servers that are off may have a newer version");
    record(&mut seen).voters.retain(|name, _| name == "node1");
    assert!(goes_back(&seen, Known::Yes(6)) && goes_back(&seen, Known::Absent));
    assert!(!goes_back(&seen, Known::Yes(7)) && !goes_back(&seen, Known::unknown("it", "unreadable")));
}
