use muster_core::decide::admission::admit_act;
use muster_core::decide::guard::{GuardFacts, confirm_step};
use muster_core::types::Known;

use super::*;
use crate::testing::{act_of, facts_of, healer, pause, settings, view_of};

#[test]
fn pruning_is_an_act_that_the_table_and_the_ledger_must_allow() {
    let mut seen = healer(&settings(&[])).0;
    let data = Prune { branch: seen.record.branch().unwrap(), paths: vec!["/old".into()] };
    facts_of::<Pruning>(&mut seen).due = Some(data.clone());
    let act = act_of::<Pruning>(PruneStep::DeleteData(data));
    assert!(muster_core::decide::decide(&seen, &settings(&[])).acts.contains(&act));

    let facts = GuardFacts::new(&seen);
    assert!(confirm_step(&act, &seen.record, &facts).is_ok());
    assert!(confirm_step(&act, &seen.record.with_data(Data::None), &facts).is_err());

    seen.pause = pause();
    assert!(
        Pruning::plan_while_serving(view_of(&seen), Role::Server).steps.is_empty()
            && admit_act(&seen, &act).is_err()
    );
}

#[test]
fn nothing_is_deleted_in_an_outage_or_a_pause() {
    assert!(find_deletable(view_of(&healer(&settings(&[])).0)).is_some());

    let mut down = healer(&settings(&[])).0;
    down.k3s.voter = Known::Yes(false);
    assert_eq!(find_deletable(view_of(&down)), None);

    let mut paused = healer(&settings(&[])).0;
    paused.pause = pause();
    assert_eq!(find_deletable(view_of(&paused)), None);
}
