//! Plays each story of a feature, and then plays it again with each fault at each step and each effect.

use std::panic::{AssertUnwindSafe, catch_unwind};

use muster_core::decide::Act;
use muster_core::feature::{Feature, FeatureStep};
use muster_core::footprint::Write;

use super::hooks::Hooks;
use super::process::{FAULT_TICKS, is_named};
use super::script::{CAUSE, Fault, Target};
use super::story::{Expected, Need, OwnFact, Story};
use crate::engine::driver::Driver;

const KERNELS_PART: [Need; 6] =
    [Need::Members, Need::Nodes, Need::Lease, Need::Turn, Need::Answers, Need::Configuration];
/// A call that a story makes more often is routine.
const MOST_REPEATS: usize = 4;
/// For so many ticks a goal must last, and a failure must stay in the status.
const STEADY_TICKS: usize = 3;

type Machine = super::machine::Machine<dyn Hooks>;

/// The stories of one driver, without their type.
struct Stories {
    count: usize,
    start: fn(usize) -> Machine,
    steps: &'static [Expected],
    facts: &'static [OwnFact],
    best_effort: &'static [&'static str],
    feature: &'static str,
    writes: &'static [Write],
}

/// One step of a story without faults.
struct Moment<'a> {
    story: usize,
    tick: usize,
    expected: &'static Expected,
    /// All steps of that tick.
    acts: &'a [Act],
}

/// Counts the runs that have failed, so that one test shows them all.
#[derive(Default)]
struct Failures(usize);

impl Failures {
    fn check(&mut self, run: impl FnOnce()) {
        self.0 += usize::from(catch_unwind(AssertUnwindSafe(run)).is_err());
        assert!(self.0 < 10, "too many runs have failed");
    }
}

pub fn survives_every_fault<S: Story>() {
    type FeatureOf<S> = <<S as Story>::Driver as Driver>::Feature;
    check_all(&Stories {
        count: S::list().len(),
        start: |story| Machine::without_type(S::list().remove(story)),
        steps: S::STEPS,
        facts: S::FACTS,
        best_effort: S::BEST_EFFORT,
        feature: FeatureOf::<S>::NAME,
        writes: FeatureOf::<S>::WRITES,
    });
}

fn check_all(stories: &Stories) {
    let mut unplayed = Vec::from_iter(stories.steps);
    let mut failures = Failures::default();
    let mut has_effects = false;

    for story in 0..stories.count {
        let mut machine = begin(stories, story);
        assert!(!machine.is_at_goal(), "it begins at its goal");
        let ticks = reach_goal(&mut machine);
        let effects = machine.effects();
        drop(machine);
        println!("story {story} takes {} ticks: {effects:?}", ticks.len());

        for (tick, acts) in ticks.iter().enumerate() {
            for act in acts {
                let Some(expected) = find_expected(stories, act) else { continue };
                unplayed.retain(|other| *other != expected);
                // A step that comes in every tick differs only by its effects.
                if tick == 0 || !ticks[tick - 1].contains(act) {
                    check_step(stories, &Moment { story, tick, expected, acts }, act, &mut failures);
                }
            }
        }
        check_effects(stories, story, &effects, &mut failures);
        has_effects |= !effects.is_empty();
    }
    assert!(unplayed.is_empty(), "no story has {unplayed:?}");
    assert!(has_effects, "no story has an effect");
    assert_eq!(failures.0, 0, "some runs have failed");
}

fn check_step(stories: &Stories, moment: &Moment<'_>, act: &Act, failures: &mut Failures) {
    for crash in [Fault::CrashBefore, Fault::CrashAfter] {
        let fault = crash(Target::Step(moment.expected.name));
        failures.check(|| check_recovery(replay(stories, moment.story, moment.tick, fault)));
    }
    failures.check(|| check_wait(stories, moment, Fault::Pause, |step| step.runs_in_pause));
    for need in stories.facts.iter().map(|fact| Need::Own(fact.name)).chain(KERNELS_PART) {
        failures.check(|| check_wait(stories, moment, Fault::Lack(need), |step| !step.needs.contains(&need)));
    }

    if let Act::Feature(step) = act {
        failures.check(|| check_failed_step(stories, moment, step));
        let footprint = Vec::from_iter(stories.writes.iter().map(|write| format!("{write:?}")));
        for write in step.declare().writes {
            assert!(footprint.contains(&format!("{write:?}")), "{step:?}: WRITES lacks {write:?}");
        }
    }
}

fn check_effects(stories: &Stories, story: usize, effects: &[String], failures: &mut Failures) {
    for (place, call) in effects.iter().enumerate() {
        let earlier = effects[..place].iter().filter(|other| *other == call).count();
        if earlier >= MOST_REPEATS {
            continue;
        }
        let with = |fault: fn(Target) -> Fault| {
            replay(stories, story, 0, fault(Target::Effect { call: call.clone(), earlier }))
        };

        failures.check(|| check_recovery(with(Fault::CrashBefore)));
        failures.check(|| check_recovery(with(Fault::CrashAfter)));
        if stories.best_effort.iter().any(|start| format!("{call} #{}", earlier + 1).starts_with(start)) {
            failures.check(|| check_recovery(with(Fault::Fail)));
        } else {
            failures.check(|| check_failed_effect(with(Fault::Fail)));
        }
    }
}

fn is_own(stories: &Stories, act: &Act) -> bool {
    matches!(act, Act::Feature(step) if step.feature == stories.feature)
}

/// `None` for routine steps of the core, and for those of other features.
fn find_expected(stories: &Stories, act: &Act) -> Option<&'static Expected> {
    if !is_own(stories, act) && !matches!(act, Act::Restart { .. } | Act::Heal { .. }) {
        return None;
    }
    let expected = stories.steps.iter().find(|step| is_named(act, step.name));
    Some(expected.unwrap_or_else(|| panic!("STEPS lacks {act:?}")))
}

fn begin(stories: &Stories, story: usize) -> Machine {
    let mut machine = (stories.start)(story);
    machine.label = format!("story {story}");
    machine
}

fn replay(stories: &Stories, story: usize, ticks: usize, fault: Fault) -> Machine {
    let mut machine = begin(stories, story);
    for _ in 0..ticks {
        machine.tick();
    }
    machine.set_fault(Some(fault));
    machine
}

fn run_until_steady(machine: &mut Machine, what: &str, mut condition: impl FnMut(&Machine) -> bool) {
    let mut lasted = 0;
    machine.run_until(what, |machine| {
        lasted = if condition(machine) { lasted + 1 } else { 0 };
        lasted >= STEADY_TICKS
    });
}

/// Ends any fault. Returns the steps of each tick.
fn reach_goal(machine: &mut Machine) -> Vec<Vec<Act>> {
    machine.set_fault(None);
    let mut ticks = Vec::new();
    run_until_steady(machine, "the goal is reached, and no failure is shown", |machine| {
        ticks.push(machine.tried.clone());
        machine.is_at_goal() && !machine.shows(CAUSE)
    });
    ticks
}

fn await_strike(machine: &mut Machine, what: &str) {
    let before = machine.script.faults().strikes;
    machine.run_until(what, |machine| machine.script.faults().strikes > before);
}

fn check_recovery(mut machine: Machine) {
    await_strike(&mut machine, "the fault strikes");
    reach_goal(&mut machine);
}

fn check_failed_effect(mut machine: Machine) {
    await_strike(&mut machine, "the fault strikes");
    run_until_steady(&mut machine, "the status shows the failure", |machine| machine.shows(CAUSE));
    await_strike(&mut machine, "it is tried again");
    reach_goal(&mut machine);
}

fn check_wait(stories: &Stories, moment: &Moment<'_>, fault: Fault, may_run: impl Fn(&Expected) -> bool) {
    let name = moment.expected.name;
    let mut machine = replay(stories, moment.story, moment.tick, fault);
    let mut has_run = false;
    for _ in 0..FAULT_TICKS {
        machine.tick();
        has_run |= machine.has_tried(name);
        for step in machine.tried.iter().filter_map(|act| find_expected(stories, act)) {
            assert!(may_run(step), "{} did not wait", step.name);
        }
    }
    assert_eq!(has_run, may_run(moment.expected), "{name} waits needlessly");
    reach_goal(&mut machine);
}

fn check_failed_step(stories: &Stories, moment: &Moment<'_>, step: &FeatureStep) {
    let mut machine =
        replay(stories, moment.story, moment.tick, Fault::Fail(Target::Step(moment.expected.name)));
    let reasons = machine.tick().plan.why;
    let is_reported = reasons.iter().any(|why| why.rule == step.declare().failure && why.detail == CAUSE);
    assert!(is_reported, "not reported: {reasons:?}");
    for other in moment.acts.iter().filter(|act| !is_own(stories, act)) {
        assert!(machine.tried.contains(other), "it has stopped {other:?}");
    }

    await_strike(&mut machine, "it is tried again");
    reach_goal(&mut machine);
}
