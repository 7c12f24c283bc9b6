use super::*;

/// The second of the verdict, and whether the program passed.
fn verdict(status: impl Fn(i64) -> TrialStatus<'static>) -> Option<(i64, bool)> {
    let mut trial = MusterTrial::new(Instant::ZERO, status(-1));
    (0..999).find_map(|at| Some((at, trial.observe(Instant::from_secs(at as u64), status(at))?.is_ok())))
}

#[test]
fn a_program_passes_only_if_it_keeps_serving_with_its_peers() {
    let well = |at| TrialStatus {
        serves: true,
        is_joining: false,
        hears_peers: true,
        written_unix: Some(at),
        rule: None,
    };
    assert_eq!(verdict(well), Some((20, true)));
    assert_eq!(verdict(|at| TrialStatus { serves: at != 10, ..well(at) }), Some((31, true)));
    assert_eq!(verdict(|at| TrialStatus { hears_peers: at < 0, ..well(at) }), Some((180, false)));
    assert_eq!(verdict(|_| well(0)), Some((180, false)), "it hangs");
    assert_eq!(verdict(|at| TrialStatus { serves: false, is_joining: true, ..well(at) }), Some((20, true)));
    assert_eq!(
        verdict(|at| TrialStatus { serves: false, is_joining: at >= 0, ..well(at) }),
        Some((180, false))
    );
}
