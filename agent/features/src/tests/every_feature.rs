//! Plays each story of each feature, and then plays it again with each fault at each of its steps.

use muster_core::decide::Act;
use muster_core::feature::{Declaration, Feature};

use super::world::{CAUSE, FAULT_TICKS, Fault, Machine, is_named};
use crate::tests::fake::{Expected, Fake, Need};

/// Ten minutes.
const MOST_TICKS: usize = 120;
const KERNELS_PART: [Need; 6] =
    [Need::Members, Need::Nodes, Need::Lease, Need::Turn, Need::Answers, Need::Configuration];

macro_rules! survive_every_fault {
    ($($feature:ident,)*) => {
        $(#[test]
        fn $feature() {
            check_feature::<crate::$feature::fake::State>(stringify!($feature));
        })*

        #[test]
        fn every_feature_has_a_fake() {
            assert_eq!(Vec::from_iter(crate::list().names()), [$(stringify!($feature)),*]);
        }
    };
}

survive_every_fault! {
    revisions,
    k3s_upgrade,
    secrets_key,
    passwords,
    etcd_space,
    muster_upgrade,
    reboots,
    backups,
    address,
    token,
    local_volumes,
    add_ons,
    stranded_pods,
    pod_tests,
    pruning,
}

/// One step of a story without faults.
struct Moment<'a> {
    story: usize,
    tick: usize,
    act: &'a Act,
    expected: &'static Expected,
    /// All steps of that tick.
    acts: &'a [Act],
}

fn check_feature<F: Fake>(folder: &str) {
    assert_eq!(F::Feature::NAME, folder);
    let mut unplayed = Vec::from_iter(F::STEPS);
    for story in 0..F::list_stories().len() {
        let machine = Machine::<F>::new(story);
        assert!(!machine.fake.is_at_goal(), "{}: it begins at its goal", machine.label);

        for (tick, acts) in reach_goal(machine).iter().enumerate() {
            for act in acts {
                let Some(expected) = find_expected::<F>(act) else { continue };
                unplayed.retain(|other| *other != expected);
                check_step::<F>(&Moment { story, tick, act, expected, acts });
            }
        }
    }
    assert!(unplayed.is_empty(), "no story has {unplayed:?}");
}

fn check_step<F: Fake>(moment: &Moment<'_>) {
    check_crash::<F>(moment, Fault::CrashBefore(moment.expected.name));
    check_crash::<F>(moment, Fault::CrashAfter(moment.expected.name));
    check_wait::<F>(moment, Fault::Pause, |step| step.runs_in_pause);
    for need in F::FACTS.iter().map(|fact| Need::Own(fact.name)).chain(KERNELS_PART) {
        check_wait::<F>(moment, Fault::Lack(need), |step| !step.needs.contains(&need));
    }

    if let Act::Feature(step) = moment.act {
        check_failure::<F>(moment, &step.declare());
        let footprint = Vec::from_iter(F::Feature::WRITES.iter().map(|write| format!("{write:?}")));
        for write in step.declare().writes {
            assert!(footprint.contains(&format!("{write:?}")), "{step:?}: WRITES lacks {write:?}");
        }
    }
}

fn is_own<F: Fake>(act: &Act) -> bool {
    matches!(act, Act::Feature(step) if step.feature == F::Feature::NAME)
}

/// `None` for routine steps of the kernel, and for those of other features.
fn find_expected<F: Fake>(act: &Act) -> Option<&'static Expected> {
    if !is_own::<F>(act) && !matches!(act, Act::Restart { .. } | Act::Heal { .. }) {
        return None;
    }
    let expected = F::STEPS.iter().find(|step| is_named(act, step.name));
    Some(expected.unwrap_or_else(|| panic!("STEPS lacks {act:?}")))
}

/// Ends any fault. Returns the steps of each tick, until the goal has lasted for three.
fn reach_goal<F: Fake>(mut machine: Machine<F>) -> Vec<Vec<Act>> {
    machine.fault = None;
    let mut ticks = Vec::new();
    let mut at_goal = 0;
    while at_goal < 3 {
        let report = machine.tick().unwrap();
        assert!(
            ticks.len() < MOST_TICKS,
            "{}: no goal: {:?} {:?}",
            machine.label,
            report.plan.why,
            report.done
        );
        ticks.push(machine.tried.clone());
        at_goal = if machine.fake.is_at_goal() { at_goal + 1 } else { 0 };
    }
    ticks
}

fn replay_until<F: Fake>(moment: &Moment<'_>, fault: Fault) -> Machine<F> {
    let mut machine = Machine::new(moment.story);
    for _ in 0..moment.tick {
        machine.tick();
    }
    machine.fault = Some(fault);
    machine.label += &format!(", {fault:?} at {} in tick {}", moment.expected.name, moment.tick);
    machine
}

fn check_crash<F: Fake>(moment: &Moment<'_>, fault: Fault) {
    let mut machine = replay_until::<F>(moment, fault);
    assert!(machine.tick().is_none(), "{}: no crash", machine.label);
    reach_goal(machine);
}

fn check_wait<F: Fake>(moment: &Moment<'_>, fault: Fault, may_run: impl Fn(&Expected) -> bool) {
    let mut machine = replay_until::<F>(moment, fault);
    let mut has_run = false;
    for _ in 0..FAULT_TICKS {
        machine.tick();
        has_run |= machine.has_tried(moment.expected.name);
        for step in machine.tried.iter().filter_map(find_expected::<F>) {
            assert!(may_run(step), "{}: {} did not wait", machine.label, step.name);
        }
    }
    assert_eq!(has_run, may_run(moment.expected), "{}: it waits needlessly", machine.label);
    reach_goal(machine);
}

fn check_failure<F: Fake>(moment: &Moment<'_>, declared: &Declaration) {
    let name = moment.expected.name;
    let mut machine = replay_until::<F>(moment, Fault::Fail(name));
    let reasons = machine.tick().unwrap().plan.why;
    let is_reported = reasons.iter().any(|why| why.rule == declared.failure && why.detail == CAUSE);
    assert!(is_reported, "{}: not reported: {reasons:?}", machine.label);
    for other in moment.acts.iter().filter(|act| !is_own::<F>(act)) {
        assert!(machine.tried.contains(other), "{}: it has stopped {other:?}", machine.label);
    }

    let is_retried = (0..FAULT_TICKS).any(|_| {
        machine.tick();
        machine.has_tried(name)
    });
    assert!(is_retried, "{}: no retry", machine.label);
    reach_goal(machine);
}
