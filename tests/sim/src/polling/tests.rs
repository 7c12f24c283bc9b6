use clap::ValueEnum;

use super::Operation;
use crate::control::Control;
use crate::history::{Kind, Script, run};
use crate::run::run_all;

#[test]
fn every_operation_finishes_while_workers_come_and_go() {
    for operation in Operation::value_variants() {
        let totals =
            run_all(16, 1, &|seed| Script { kind: Kind::Polling(*operation), ..Script::of(seed as u64) });
        assert!(totals.is_clean(), "{operation:?}: {:#?}", totals.violations);
    }
}

/// A check that cannot fail proves nothing.
#[test]
fn each_fault_of_the_previous_release_is_caught() {
    for (control, words) in [
        (Control::WorkersFromMemory, "a worker gets no token"),
        (Control::WorkersFromMemory, "takes the dead worker"),
        (Control::SilenceUndoes, "a good change has failed"),
        (Control::RebootNeverOverdue, "holds the lock"),
        (Control::NodesOverlooked, "says that nothing is wrong"),
    ] {
        let script = |seed| Script { control, kind: control.kind(), ..Script::of(seed) };
        let mut violations = (0..200).filter_map(|seed| run(script(seed)).violation);
        assert!(violations.any(|text| text.contains(words)), "{control:?}: {words}");
    }
}
