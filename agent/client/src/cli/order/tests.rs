use super::*;

fn needs_person(cause: Cause) -> State {
    State::Waiting(Blocker::new(cause, "no").needing_person())
}

/// The second and the code with which a command exits, given the state in each second.
fn find_exit(follow: Follow, state_at: impl Fn(u64) -> State) -> Option<(u64, u8)> {
    let mut timer = ExitTimer::default();
    (0..600).find_map(|at| Some((at, timer.update(follow, &state_at(at), Instant::from_secs(at))?)))
}

#[test]
fn a_blocker_that_passes_does_not_end_the_command() {
    let state_at = |at| if at == 15 { State::Running } else { needs_person(Cause::Hazard) };
    assert_eq!(find_exit(Follow::default(), state_at), Some((31, FAILED)));
}

#[test]
fn a_machine_that_powers_off_outlasts_every_blocker() {
    let follow = Follow { is_unattended: true, ..Follow::default() };
    let state_at = |at| if at < 200 { needs_person(Cause::Hazard) } else { State::Done };
    assert_eq!(find_exit(follow, state_at), Some((200, DONE)));
}

#[test]
fn each_state_has_its_exit_code() {
    let follow = Follow { settle_time: Duration::from_secs(8), ..Follow::default() };
    let exit = |state: State| find_exit(follow, |_| state.clone());

    assert_eq!(exit(State::Done), Some((8, DONE)));
    assert_eq!(exit(State::Refused(Blocker::new(Cause::Cancelled, "no"))), Some((0, FAILED)));
    assert_eq!(exit(needs_person(Cause::Parked)), Some((15, PARKED)));
    assert_eq!(exit(State::Waiting(Blocker::new(Cause::Turn, "soon"))), None);
}

#[test]
fn a_command_with_a_kubeconfig_waits_for_a_server_that_reboots_but_not_forever() {
    let id = OrderId::new(muster_core::order::OrderKind::Reboot, "node1");
    let mut watcher =
        Watcher { outlasts_reboot: true, ..Watcher::new(Follow::default(), id.clone(), Display::Hidden) };
    let back_at = watcher.last_heard + REBOOT_TIMEOUT;
    let refused = || Err(anyhow::anyhow!("nothing listens"));

    assert!(watcher.take_receipt(refused(), back_at).unwrap().is_none());
    let answer = watcher.take_receipt(Ok(Receipt::new(id, State::Done)), back_at).unwrap();
    assert_eq!(answer.unwrap().code, DONE);
    assert!(watcher.take_receipt(refused(), back_at + REBOOT_TIMEOUT + POLL_INTERVAL).is_err());
}
