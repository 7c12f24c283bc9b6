use muster_core::backup::DAY;
use muster_core::decide::Observed;
use muster_core::gossip::{BackupClaim, Claim};

use super::*;
use crate::backups::BackupCauses;
use crate::testing::{alone, claim, facts_of, hears, settings, view_of};

#[test]
fn each_failed_backup_step_has_its_own_warning_until_it_is_needless() {
    let ours = settings(&[]);
    let mut seen = alone(&ours);
    let causes = BackupCauses {
        not_made: Some(("refused".into(), Some(Rule::K3sProxy))),
        not_uploaded: Some("denied".into()),
        test_failure: Some("damaged".into()),
    };
    let (attempted, unstored) = (Some((seen.now, 2)), Some("one".to_owned()));
    let here = BackupsSeen {
        causes,
        last_attempt: attempted,
        pending_upload: unstored,
        tested_unix: Some(100),
        ..Default::default()
    };
    facts_of::<Backups>(&mut seen).local = Some(here.clone());
    let rules =
        |seen: &Observed| list_warnings(view_of(seen)).into_iter().map(|why| why.rule).collect::<Vec<_>>();
    assert_eq!(rules(&seen), [Rule::BackupFailed, Rule::BackupNotStored, Rule::DrillFailed]);
    assert!(list_warnings(view_of(&seen))[0].next.contains("NO_PROXY"));

    let began = seen.now + BackupsSeen::RETRY_DELAY;
    seen.now += 2 * BackupsSeen::RETRY_DELAY;
    assert_eq!(rules(&seen), [Rule::BackupNotStored, Rule::DrillFailed], "it is not retried");
    facts_of::<Backups>(&mut seen).local =
        Some(BackupsSeen { is_busy: true, step_began_at: began, pending_upload: None, ..here.clone() });
    assert_eq!(rules(&seen), [Rule::BackupFailed, Rule::DrillFailed], "a slow retry runs");
    facts_of::<Backups>(&mut seen).local =
        Some(BackupsSeen { is_busy: true, step_began_at: seen.now, pending_upload: None, ..here });
    for (drilled, left) in [(99, 1), (101, 0)] {
        let backup = Some(BackupClaim { drilled: Some(drilled), ..BackupClaim::default() });
        hears(&mut seen, Claim { backup, ..claim(2, &ours) }, &ours);
        assert_eq!(rules(&seen).len(), left, "a test passed elsewhere at {drilled}");
    }
}

#[test]
fn a_busy_machine_excuses_one_failed_test_and_not_the_next() {
    let mut seen = alone(&settings(&[]));
    let mut warns_after = |day: i64, failure: Option<&str>, was_starved: bool| {
        let here = facts_of::<Backups>(&mut seen).local.get_or_insert_default();
        here.record_test(day * DAY, failure.map(str::to_owned), was_starved);
        list_warnings(view_of(&seen)).iter().any(|why| why.rule == Rule::DrillFailed)
    };

    assert!(!warns_after(1, Some("timeout"), true));
    assert!(warns_after(2, Some("timeout"), true));
    assert!(!warns_after(10, Some("timeout"), true), "another machine has passed a test meanwhile");
    assert!(!warns_after(11, None, false));
    assert!(warns_after(18, Some("damaged"), false));
    assert!(warns_after(19, Some("timeout"), true), "a busy day does not end the warning");
}
