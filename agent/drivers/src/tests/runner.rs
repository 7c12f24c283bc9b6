//! What a failed step holds up, and when it is tried again.

use crate::host_upkeep::stories::World as Steady;
use crate::muster_upgrade::stories::World as Upgrading;
use muster_daemon::engine::testing::{CAUSE, Fault, Machine, Story, TICK, Target};

fn failing<S: Story>(name: &'static str) -> Machine<S> {
    let mut machine = Machine::new(S::list().remove(0));
    machine.set_fault(Some(Fault::Fail(Target::Step(name))));
    machine
}

/// The seconds at which a step is tried, while every tick reports its failure.
fn list_attempts(machine: &mut Machine<Steady>, name: &str, ticks: u64) -> Vec<u64> {
    let mut attempts = Vec::new();
    for tick in 0..ticks {
        assert!(machine.tick().plan.why.iter().any(|why| why.detail == CAUSE), "tick {tick}");
        attempts.extend(machine.has_tried(name).then_some(tick * TICK.as_secs()));
    }
    attempts
}

#[test]
fn a_step_that_backs_off_waits_twice_as_long_up_to_a_minute_and_starts_afresh_after_a_good_while() {
    let mut machine = failing("Early");
    assert_eq!(list_attempts(&mut machine, "Early", 40), [0, 5, 10, 20, 40, 75, 135, 195]);

    machine.set_fault(None);
    for _ in 0..36 {
        machine.tick();
    }
    machine.set_fault(Some(Fault::Fail(Target::Step("Early"))));
    assert_eq!(list_attempts(&mut machine, "Early", 5), [0, 5, 10, 20]);
}

#[test]
fn any_other_step_is_tried_in_every_tick() {
    for name in ["Late", "Configure"] {
        assert_eq!(list_attempts(&mut failing(name), name, 5), [0, 5, 10, 15, 20]);
    }
}

#[test]
fn a_failure_stops_the_later_steps_of_its_feature_and_its_back_off_does_not() {
    let mut machine = failing::<Steady>("Early");
    for is_tried in [true, true, true, false] {
        machine.tick();
        assert_eq!(
            ["Early", "Enable", "Late"].map(|name| machine.has_tried(name)),
            [is_tried, true, !is_tried]
        );
    }
}

#[test]
fn a_failure_of_the_kernel_stops_its_own_steps_and_those_in_its_turn() {
    let mut machine = failing::<Upgrading>("Configure");
    for _ in 0..3 {
        machine.tick();
        assert_eq!(["Enable", "Try", "Late"].map(|name| machine.has_tried(name)), [false, false, true]);
    }

    machine.set_fault(None);
    machine.tick();
    assert!(machine.has_tried("Enable") && machine.has_tried("Try"));
}

#[test]
fn only_a_failure_on_the_kernels_path_is_the_first_reason() {
    for (name, is_first) in [("Configure", true), ("Try", true), ("Early", false), ("Late", false)] {
        let mut machine = failing::<Upgrading>(name);
        machine.tick();
        machine.tick();
        let reasons = machine.tick().plan.why;
        assert_eq!(
            reasons.iter().position(|why| why.detail == CAUSE).map(|at| at == 0),
            Some(is_first),
            "{name}"
        );
    }
}
