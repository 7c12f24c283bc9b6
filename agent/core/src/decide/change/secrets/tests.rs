//! A cluster's first key for Secrets, keys that differ, and a rewrite that stalls.

use super::*;
use crate::decide::heal::tests::{healer, node};
use crate::decide::heal::{Holder, NodeSeen};
use crate::decide::tests::{decide, heal_of, hears, rule, server, settings, view};
use crate::founding::testing::id;
use crate::types::Known;

fn state(text: &str) -> Option<KeyState> {
    (!text.is_empty()).then(|| KeyState(text.to_owned()))
}

/// Node 1 holds both Leases and has `count` keys. The Nodes of the three servers show these states.
fn servers(count: usize, shown: [&str; 3]) -> Observed {
    let ours = settings(&[]);
    let (mut seen, born) = healer(&ours);
    for number in [2, 3] {
        hears(&mut seen, server(number, &born, &ours), &ours);
    }
    seen.now += REWRITE_TIMEOUT;
    let holder = Known::Yes(Holder { id: id(1).as_str().into(), until: Some(seen.now + SAVE_DELAY) });
    let heal = heal_of(&mut seen);
    (heal.lease, heal.turn) = (holder.clone(), holder);
    let (on_disk, at_start) = (state(shown[0]), state(shown[0]));
    heal.restart.keys = KeysSeen { on_disk, at_start, count: Some(count), wanted: true, obstacle: None };
    let nodes = (1..).zip(shown).map(|(number, keys)| NodeSeen { keys: state(keys), ..node(number) });
    heal.nodes = Known::Yes(nodes.collect());
    heal.since.keys_differ = Some(Duration::ZERO);
    seen
}

fn advice(seen: &Observed) -> String {
    let plan = decide(seen, &settings(&[]));
    let about_keys = plan.why.iter().filter(|why| why.rule.starts_with("secrets-"));
    about_keys.map(|why| why.next.to_string()).collect()
}

#[test]
fn the_first_key_is_made_when_every_server_runs_with_the_flag() {
    assert_eq!(first_key_request(&servers(0, ["start-0"; 3])).map(|one| one.from), state("start-0"));
    let waits = servers(0, ["start-0", "start-0", ""]);
    assert_eq!(first_key_request(&waits), None);
    assert!(advice(&waits).contains("node3 runs with secrets-encryption"), "{}", advice(&waits));
}

#[test]
fn no_first_key_is_made_against_the_settings_or_by_two_servers() {
    let changes: [fn(&mut Observed); 4] = [
        |seen| heal_of(seen).restart.keys.wanted = false,
        |seen| heal_of(seen).restart.keys.obstacle = Some("too old"),
        |seen| heal_of(seen).lease = Known::Absent,
        |seen| {
            view(seen).peers.get_mut(&id(3)).unwrap().claim_mut().restart.keys =
                Some(KeysClaim { loaded: None })
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut seen = servers(0, ["start-0"; 3]);
        change(&mut seen);
        assert_eq!(first_key_request(&seen), None, "change {number}");
    }
}

#[test]
fn only_an_unfinished_first_key_is_taken_over() {
    for (count, shown, expected) in [
        (1, ["rotate-a", "prepare-a", "rotate-a"], true),
        (2, ["rotate-b"; 3], false),
        (1, ["start-a"; 3], false),
        (1, ["reencrypt_finished-a"; 3], false),
    ] {
        assert_eq!(first_key_request(&servers(count, shown)).is_some(), expected, "{shown:?}");
    }
}

#[test]
fn servers_with_different_keys_need_a_person_and_are_not_restarted() {
    for (shown, expected) in [
        (["start-a", "start-a", "start-c"], "muster secrets repair"),
        (["start-a", "", ""], "muster secrets repair"),
        (["reencrypt_finished-b", "start-a", "start-a"], "restart k3s on the others"),
    ] {
        let mut seen = servers(1, shown);
        heal_of(&mut seen).restart.changed = vec!["debug".into()];
        let plan = decide(&seen, &settings(&[]));
        assert_eq!((plan.phase, rule(&plan)), (Phase::Degraded, "secrets-keys-differ"), "{shown:?}");
        assert!(plan.acts.iter().all(|act| !matches!(act, Act::Restart { .. })), "{plan:?}");
        assert!(advice(&seen).contains(expected), "{plan:?}");
    }
}

#[test]
fn the_steps_of_a_change_are_no_difference() {
    for (count, shown) in [
        (0, ["start-0", "", ""]),
        (1, ["prepare-a", "start-0", "start-0"]),
        (1, ["start-a", "prepare-b", "start-a"]),
        (2, ["rotate-c", "reencrypt_active-c", "rotate-c"]),
        (1, ["reencrypt_finished-d", "rotate-c", "rotate-c"]),
    ] {
        assert_eq!(keys_differ(&servers(count, shown)), None, "{shown:?}");
    }
}

#[test]
fn a_rewrite_that_does_not_end_is_begun_again() {
    let mut seen = servers(2, ["reencrypt_active-c", "rotate-c", "rotate-c"]);
    let heal = heal_of(&mut seen);
    (heal.restart.keys.on_disk, heal.restart.keys.at_start) = (state("rotate-c"), state("rotate-c"));
    heal.requests.keys = state("start-a").map(|from| KeysRequest { from });
    assert!(rewrites_secrets(&seen, &seen.heal));
    for (lasts, restarts) in [(REWRITE_TIMEOUT / 2, false), (REWRITE_TIMEOUT, true)] {
        heal_of(&mut seen).since.rewriting = Some(seen.now - lasts);
        let acts = decide(&seen, &settings(&[])).acts;
        assert_eq!(acts.iter().any(|act| matches!(act, Act::Restart { .. })), restarts, "{acts:?}");
    }
}
