use muster_core::decide::Observed;

use super::*;
use crate::testing::{decide, facts_of, find_step, healer, pause, settings};

#[test]
fn stranded_pods_are_restarted_or_else_reported() {
    let ours = settings(&[]);
    let restarts_and_reports = |seen: &Observed| {
        let plan = decide(seen, &ours);
        (find_step(&plan) == Some(RestartPods), plan.why.iter().any(|why| why.rule == Rule::PodNetwork))
    };
    let (mut seen, _) = healer(&ours);
    assert_eq!(restarts_and_reports(&seen), (false, false));

    facts_of::<StrandedPods>(&mut seen).addresses.push([10, 42, 3, 2].into());
    assert_eq!(restarts_and_reports(&seen), (true, false));

    let mut without_healing = seen.clone();
    without_healing.k3s.damage.is_healing_off = true;
    assert_eq!(restarts_and_reports(&without_healing), (false, true));

    let mut paused = seen.clone();
    paused.pause = pause();
    assert_eq!(restarts_and_reports(&paused), (false, true));

    for (restarts, reports) in [(2, true), (1, false)] {
        facts_of::<StrandedPods>(&mut seen).restarts = restarts;
        assert_eq!(restarts_and_reports(&seen), (true, reports));
    }
    facts_of::<StrandedPods>(&mut seen).failure = Some("containerd does not answer".to_owned());
    assert_eq!(restarts_and_reports(&seen), (true, true));

    facts_of::<StrandedPods>(&mut seen).addresses.clear();
    facts_of::<StrandedPods>(&mut seen).unread =
        Some(muster_core::types::Unread { what: "subnet.env".into(), cause: "an input/output error".into() });
    assert_eq!(restarts_and_reports(&seen), (false, true));
}
