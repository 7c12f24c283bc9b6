use muster_core::founding::testing::id;
use muster_core::gossip::TokenClaim;
use muster_core::gossip::testing::claim;
use muster_core::types::Secret;
use proptest::prelude::*;

use super::*;
use crate::testing::{decide, facts_of, find_step, healer, hears, server, settings, view};

pub(super) const NEW: &str = "new";

/// A machine: its disk, and the last claims that it received from the others.
#[derive(Clone)]
struct One {
    stage: Option<Stage>,
    heard: Vec<Option<Stage>>,
}

pub(super) fn said(stage: Option<Stage>) -> Claim {
    let (uses, knows) = match stage {
        None => ("old", None),
        Some(Stage::Known) => ("old", Some(NEW)),
        Some(Stage::Used) => (NEW, Some(NEW)),
        Some(Stage::Done) => (NEW, None),
    };
    let token = TokenClaim { uses: Some(uses.into()), knows: knows.map(Into::into), ..TokenClaim::default() };
    Claim { token, ..claim(&id(1), 1, 1) }
}

pub(super) fn speaks_new(stage: Option<Stage>) -> bool {
    matches!(stage, Some(Stage::Used | Stage::Done))
}

pub(super) fn understands(stage: Option<Stage>, new: bool) -> bool {
    if new { stage.is_some() } else { stage != Some(Stage::Done) }
}

/// Plays a change among four machines. Each step names a machine and the peer whose current claim it
/// receives; 4 advances its own stage. Fails if a machine sends with a token that another does not
/// understand, or if not all finish.
fn play(
    steps: impl IntoIterator<Item = (usize, usize)>,
    next: fn(Stage, &str, &RotationView<'_>) -> Stage,
) -> Result<(), String> {
    let mut group = vec![One { stage: None, heard: vec![None; 4] }; 4];
    group[0].stage = Some(Stage::Known);
    let orderly = (0..20).flat_map(|_| (0..4).flat_map(|who| (0..5).map(move |what| (who, what))));
    for (who, what) in steps.into_iter().chain(orderly) {
        if what < 4 {
            let now = group[what].stage;
            group[who].heard[what] = now;
            group[who].stage = group[who].stage.or(now.map(|_| Stage::Known));
        } else {
            let others = (0..4).filter(|other| *other != who);
            let others: Vec<Claim> = others.map(|other| said(group[who].heard[other])).collect();
            let seen = RotationView { sees_enough_servers: true, members: others.iter().collect() };
            group[who].stage = group[who].stage.map(|stage| next(stage, NEW, &seen));
        }
        for (a, b) in (0..4).flat_map(|a| (0..4).map(move |b| (a, b))) {
            if !understands(group[b].stage, speaks_new(group[a].stage)) {
                return Err(format!("{a} speaks, and {b} does not understand it"));
            }
        }
    }
    let over = group.iter().all(|one| one.stage == Some(Stage::Done));
    over.then_some(()).ok_or_else(|| "it does not end".to_owned())
}

proptest! {
    #[test]
    fn every_member_understands_every_other_one(
        steps in proptest::collection::vec((0_usize..4, 0_usize..5), 0..200),
    ) {
        prop_assert_eq!(play(steps, next_stage), Ok(()));
    }
}

/// A check that cannot fail proves nothing.
#[test]
fn a_step_that_waits_for_nobody_is_noticed() {
    let hasty = |stage: Stage, _: &str, _: &RotationView<'_>| match stage {
        Stage::Known => Stage::Used,
        Stage::Used | Stage::Done => Stage::Done,
    };
    assert!(play([], hasty).unwrap_err().contains("does not understand"));
    let never = |stage: Stage, _: &str, _: &RotationView<'_>| stage;
    assert_eq!(play([], never), Err("it does not end".to_owned()));
}

#[test]
fn a_machine_that_hears_too_few_takes_no_step_and_names_who_is_late() {
    let (late, ready) = (said(None), said(Some(Stage::Known)));
    let lonely = RotationView { sees_enough_servers: false, members: vec![&ready] };
    assert_eq!(next_stage(Stage::Known, NEW, &lonely), Stage::Known);
    let both = RotationView { sees_enough_servers: true, members: vec![&ready, &late] };
    assert_eq!(next_stage(Stage::Known, NEW, &both), Stage::Known);
    assert_eq!(list_members_behind(Stage::Known, NEW, &both.members).join(","), late.name);
    // A machine with an older Muster reports no tokens, so the change waits for it.
    let older = claim(&id(2), 1, 1);
    assert_eq!(
        next_stage(Stage::Known, NEW, &RotationView { sees_enough_servers: true, members: vec![&older] }),
        Stage::Known
    );
}

pub(super) fn change_to(token: &str, stage: Stage) -> TokenChange {
    TokenChange { members: (1..=3).map(id).collect(), ..TokenChange::new(token.into(), stage) }
}

/// The step of server 1, with servers 2 and 3 at these stages. A server beyond the list is silent.
fn step(own: TokenSeen, others: &[Option<Stage>]) -> Option<TokenStep> {
    let ours = settings(&[]);
    let (mut seen, _) = healer(&ours);
    facts_of::<Token>(&mut seen).tokens = Some(TokenSeen { id_at_start: "old".into(), ..own });
    for (at, peer) in view(&mut seen).peers.values_mut().enumerate() {
        peer.live = at < others.len();
        peer.claim_mut().token = said(others.get(at).copied().flatten()).token;
    }
    find_step(&decide(&seen, &ours))
}

#[test]
fn a_server_goes_from_asking_to_its_restart() {
    let (known, used) = (Some(Stage::Known), Some(Stage::Used));
    let at = |stage| TokenSeen { next: Some(change_to(NEW, stage)), ..TokenSeen::default() };
    let idle = TokenSeen::default;
    assert_eq!(step(idle(), &[None, None]), None);
    assert!(matches!(step(idle(), &[known, None]), Some(TokenStep::Ask(servers)) if servers.len() == 1));
    assert_eq!(step(at(Stage::Known), &[known, None]), None);
    assert_eq!(step(at(Stage::Known), &[]), None, "it hears no majority");
    assert_eq!(step(at(Stage::Known), &[known]), Some(TokenStep::Reach(Stage::Used)));
    assert_eq!(step(at(Stage::Used), &[used, known]), None);
    assert_eq!(step(at(Stage::Used), &[used, used]), Some(TokenStep::Reach(Stage::Done)));
    assert_eq!(step(at(Stage::Done), &[used, used]), Some(TokenStep::RestartAfter(RESTART_SPACING)));
    assert_eq!(step(TokenSeen { is_restart_scheduled: true, ..at(Stage::Done) }, &[used, used]), None);
}

#[test]
fn a_machine_that_is_off_gets_the_new_token_unless_the_old_one_has_leaked() {
    for (leaked, last) in [(false, 3), (true, 2)] {
        let next = Some(TokenChange { members: BTreeSet::new(), leaked, ..change_to(NEW, Stage::Known) });
        let listed = TokenStep::List((1..=last).map(id).collect());
        assert_eq!(step(TokenSeen { next, ..TokenSeen::default() }, &[None]), Some(listed));
    }
}

#[test]
fn a_machine_that_comes_during_the_change_gets_the_new_token_unless_the_old_one_has_leaked() {
    for (stage, leaked, is_listed) in [
        (Stage::Known, false, true),
        (Stage::Used, false, true),
        (Stage::Done, false, false),
        (Stage::Known, true, false),
    ] {
        let next = Some(TokenChange { members: [id(1), id(2)].into(), leaked, ..change_to(NEW, stage) });
        let taken = step(TokenSeen { next, ..TokenSeen::default() }, &[None, None]);
        assert_eq!(
            taken == Some(TokenStep::List((1..=3).map(id).collect())),
            is_listed,
            "{stage:?}: {taken:?}"
        );
    }
}

#[test]
fn a_worker_never_gets_the_new_token() {
    let ours = settings(&[]);
    for listed in [BTreeSet::new(), [id(1)].into()] {
        let (mut seen, born) = healer(&ours);
        let token = TokenClaim { worker: true, ..TokenClaim::default() };
        hears(&mut seen, Claim { role: Role::Agent, token, ..server(4, &born, &ours) }, &ours);
        let next = Some(TokenChange { members: listed, ..change_to(NEW, Stage::Known) });
        facts_of::<Token>(&mut seen).tokens = Some(TokenSeen { next, ..TokenSeen::default() });
        view(&mut seen).peers.get_mut(&id(4)).unwrap().is_polling = true;

        assert_eq!(find_step(&decide(&seen, &ours)), Some(TokenStep::List((1..=3).map(id).collect())));
    }
}

#[test]
fn a_machine_that_was_left_out_after_a_leak_is_listed_only_while_it_is_live() {
    for (others, last) in [(&[None][..], 2), (&[None, None], 3)] {
        let next = TokenChange { left_out: [id(3)].into(), ..TokenChange::new(NEW.into(), Stage::Known) };
        let listed = TokenStep::List((1..=last).map(id).collect());
        assert_eq!(step(TokenSeen { next: Some(next), ..TokenSeen::default() }, others), Some(listed));
    }
}

#[test]
fn a_worker_is_listed_for_the_worker_token_unless_the_old_one_has_leaked() {
    let ours = settings(&[]);
    for (stage, leaked, is_listed) in
        [(Stage::Known, false, true), (Stage::Known, true, false), (Stage::Done, false, false)]
    {
        let (mut seen, born) = healer(&ours);
        let token = TokenClaim { worker: true, ..TokenClaim::default() };
        hears(&mut seen, Claim { role: Role::Agent, token, ..server(4, &born, &ours) }, &ours);
        let next = Some(TokenChange { leaked, ..change_to(NEW, stage) });
        facts_of::<Token>(&mut seen).tokens = Some(TokenSeen { next, ..TokenSeen::default() });

        let taken: Option<TokenStep> = find_step(&decide(&seen, &ours));
        assert_eq!(taken == Some(TokenStep::ListWorkers([id(4)].into())), is_listed, "{taken:?}");
    }
}

#[test]
fn a_removed_machine_is_not_listed_and_loses_its_place_on_the_list() {
    let ours = settings(&[]);
    let without_it = TokenStep::List([id(1), id(2)].into());
    for (members, stage, leaked) in [
        (0, Stage::Known, false),
        (0, Stage::Known, true),
        (3, Stage::Known, false),
        (3, Stage::Done, false),
        (2, Stage::Known, false),
    ] {
        let (mut seen, _) = healer(&ours);
        view(&mut seen).removed = [id(3)].into();
        let next = TokenChange { members: (1..=members).map(id).collect(), leaked, ..change_to(NEW, stage) };
        facts_of::<Token>(&mut seen).tokens = Some(TokenSeen { next: Some(next), ..TokenSeen::default() });

        let taken: Option<TokenStep> = find_step(&decide(&seen, &ours));
        assert_eq!(taken, (members != 2).then(|| without_it.clone()), "{members} at {stage:?}");
    }
}

#[test]
fn a_muster_that_has_just_started_leaves_no_machine_out() {
    let step_after = |seconds, next: TokenChange| {
        let ours = settings(&[]);
        let (mut seen, _) = healer(&ours);
        seen.now = seen.watch.muster_started_at + Duration::from_secs(seconds);
        facts_of::<Token>(&mut seen).tokens = Some(TokenSeen { next: Some(next), ..TokenSeen::default() });
        for peer in view(&mut seen).peers.values_mut() {
            peer.live = peer.claim.owner == id(2);
            peer.claim_mut().token = said(Some(Stage::Used)).token;
        }
        find_step::<TokenStep>(&decide(&seen, &ours))
    };
    let after_leak = || TokenChange { leaked: true, ..TokenChange::new(NEW.into(), Stage::Known) };

    assert_eq!(step_after(4, change_to(NEW, Stage::Used)), None);
    assert_eq!(step_after(5, change_to(NEW, Stage::Used)), Some(TokenStep::Reach(Stage::Done)));
    assert_eq!(step_after(4, after_leak()), None);
    assert_eq!(step_after(5, after_leak()), Some(TokenStep::List([id(1), id(2)].into())));
}

#[test]
fn a_server_that_has_just_started_also_waits_for_the_spares_that_only_poll() {
    let lists_after = |seconds, spares: u8| {
        let ours = settings(&[]);
        let (mut seen, born) = healer(&ours);
        for number in 4..4 + spares {
            hears(&mut seen, Claim { role: Role::Agent, ..server(number, &born, &ours) }, &ours);
        }
        seen.now = seen.watch.muster_started_at + Duration::from_secs(seconds);
        let next = Some(TokenChange::new(NEW.into(), Stage::Known));
        facts_of::<Token>(&mut seen).tokens = Some(TokenSeen { next, ..TokenSeen::default() });
        matches!(find_step(&decide(&seen, &ours)), Some(TokenStep::List(_)))
    };

    assert!(lists_after(5, 6));
    assert!(!lists_after(89, 7));
    assert!(lists_after(90, 7));
}

#[test]
fn tokens_are_ordered_by_the_rotations_that_they_contain() {
    let rotate = |token: &Secret, seed| NextToken::new(successor::next(token, [seed; 32]).unwrap(), 0, false);
    let first = rotate(&Secret::new("0123456789abcdef".repeat(4)), 1);
    let second = rotate(&first.token, 2);
    let rival = rotate(&first.token, 3);

    assert_eq!(Succession::of(&second, Some(&first)), Succession::Newer);
    assert_eq!(Succession::of(&first, Some(&second)), Succession::Older);
    assert_eq!(Succession::of(&rival, Some(&second)), Succession::Concurrent);
    assert_eq!(Succession::of(&second, Some(&second)), Succession::Concurrent);
}

#[test]
fn a_received_token_never_replaces_a_newer_one() {
    use Succession::{Concurrent, Newer, Older};

    for (own, given, succession, accepted) in [
        (Stage::Known, change_to("b", Stage::Used), Concurrent, true),
        (Stage::Used, change_to("b", Stage::Known), Concurrent, false),
        (Stage::Known, change_to("c", Stage::Known), Concurrent, true),
        (Stage::Known, change_to("a", Stage::Known), Concurrent, false),
        (Stage::Used, change_to("c", Stage::Known), Concurrent, false),
        (Stage::Done, change_to("a", Stage::Known), Newer, true),
        (Stage::Known, change_to("c", Stage::Done), Older, false),
    ] {
        let seen = TokenSeen {
            next: Some(change_to("b", own)),
            received: Some((given, succession)),
            ..TokenSeen::default()
        };
        assert_eq!(step(seen.clone(), &[]) == Some(TokenStep::Accept), accepted, "{seen:?}");
    }
}
