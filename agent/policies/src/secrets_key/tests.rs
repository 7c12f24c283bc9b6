//! A cluster's first key for Secrets, keys that differ, and a rewrite that stalls.

use muster_core::decide::heal::{LeaseHolder, NodeSeen};
use muster_core::decide::{Act, Observed};
use muster_core::founding::testing::id;
use muster_core::types::Known;

use super::*;
use crate::testing::{
    NO_TURN, SILENT, decide, facts_of, happens_unless, heal_of, healer, hears, in_its_turn, leaving, node,
    node3, peer, rule, server, settings, stays, step_of, view, view_of,
};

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
    let holder = Known::Yes(LeaseHolder { id: id(1).as_str().into(), until: Some(seen.now + SAVE_DELAY) });
    let heal = heal_of(&mut seen);
    (heal.lease, heal.turn) = (holder.clone(), holder);
    let (on_disk, at_start) = (state(shown[0]), state(shown[0]));
    facts_of::<SecretsKey>(&mut seen).keys =
        KeysSeen { on_disk, at_start, count: Known::Yes(count), is_encryption_wanted: true, obstacle: None };
    let nodes = (1..).zip(shown).map(|(number, keys)| NodeSeen { keys: state(keys), ..node(number) });
    heal_of(&mut seen).nodes = Known::Yes(nodes.collect());
    facts_of::<SecretsKey>(&mut seen).since.keys_differ = Some(Instant::ZERO);
    seen
}

fn advice(seen: &Observed) -> String {
    let plan = decide(seen, &settings(&[]));
    let about_keys = plan.why.iter().filter(|why| why.rule.starts_with("secrets-"));
    about_keys.map(|why| why.next.to_string()).collect()
}

#[test]
fn the_first_key_is_made_when_every_server_runs_with_the_flag() {
    assert_eq!(first_key_request(view_of(&servers(0, ["start-0"; 3]))).map(|one| one.from), state("start-0"));
    let waits = servers(0, ["start-0", "start-0", ""]);
    assert_eq!(first_key_request(view_of(&waits)), None);
    assert!(advice(&waits).contains("node3 runs with secrets-encryption"), "{}", advice(&waits));
}

#[test]
fn no_first_key_is_made_against_the_settings_or_by_two_servers() {
    let changes: [fn(&mut Observed); 4] = [
        |seen| facts_of::<SecretsKey>(seen).keys.is_encryption_wanted = false,
        |seen| facts_of::<SecretsKey>(seen).keys.obstacle = Some("too old"),
        |seen| heal_of(seen).lease = Known::Absent,
        |seen| {
            view(seen).peers.get_mut(&id(3)).unwrap().claim_mut().restart.keys =
                Some(KeysClaim { loaded: None })
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut seen = servers(0, ["start-0"; 3]);
        change(&mut seen);
        assert_eq!(first_key_request(view_of(&seen)), None, "change {number}");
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
        assert_eq!(first_key_request(view_of(&servers(count, shown))).is_some(), expected, "{shown:?}");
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
        seen.restart.changed_settings = vec!["debug".into()];
        let plan = decide(&seen, &settings(&[]));
        assert_eq!((plan.phase, rule(&plan)), (Phase::Degraded, "secrets-keys-differ"), "{shown:?}");
        assert!(plan.acts.iter().all(|act| !matches!(act, Act::Restart { .. })), "{plan:?}");
        assert!(advice(&seen).contains(expected), "{plan:?}");
    }
}

#[test]
fn an_unreadable_key_may_be_the_only_one_if_its_server_has_no_node() {
    let mut seen = servers(1, ["", "", ""]);
    facts_of::<SecretsKey>(&mut seen).keys.count = Known::unknown("the key file", "I/O error");
    assert!(find_key_hazard(view_of(&seen)).is_absent(), "its Node shows that it has never had a key");

    heal_of(&mut seen).nodes = Known::Yes(vec![node(2), node(3)]);
    assert!(find_key_hazard(view_of(&seen)).is_unknown());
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
        assert_eq!(keys_differ(view_of(&servers(count, shown))), None, "{shown:?}");
    }
}

#[test]
fn a_rewrite_that_does_not_end_is_begun_again() {
    let mut seen = servers(2, ["reencrypt_active-c", "rotate-c", "rotate-c"]);
    let keys = &mut facts_of::<SecretsKey>(&mut seen).keys;
    (keys.on_disk, keys.at_start) = (state("rotate-c"), state("rotate-c"));
    facts_of::<SecretsKey>(&mut seen).request = state("start-a").map(|from| KeysRequest { from });
    assert!(rewrites_secrets(view_of(&seen)));
    for (lasts, restarts) in [(REWRITE_TIMEOUT / 2, false), (REWRITE_TIMEOUT, true)] {
        facts_of::<SecretsKey>(&mut seen).since.rewriting = Some(seen.now - lasts);
        let acts = decide(&seen, &settings(&[])).acts;
        assert_eq!(acts.iter().any(|act| matches!(act, Act::Restart { .. })), restarts, "{acts:?}");
    }
}

fn all_have(shown: &str) -> Observed {
    let mut seen = in_its_turn();
    facts_of::<SecretsKey>(&mut seen).request = state("start-a").map(|from| KeysRequest { from });
    facts_of::<SecretsKey>(&mut seen).keys =
        KeysSeen { on_disk: state(shown), at_start: state(shown), ..KeysSeen::default() };
    heal_of(&mut seen).nodes =
        Known::Yes((1..=3).map(|number| NodeSeen { keys: state(shown), ..node(number) }).collect());
    seen
}

#[test]
fn the_old_key_is_deleted_only_when_every_server_writes_with_the_new_one() {
    happens_unless(
        &all_have("rotate-c"),
        |act| step_of(act) == Some(KeysStep::Change(KeyStep::Reencrypt)),
        &[
            SILENT,
            NO_TURN,
            ("nobody asked", |seen| facts_of::<SecretsKey>(seen).request = None),
            ("this server has not restarted", |seen| {
                facts_of::<SecretsKey>(seen).keys.at_start = state("prepare-b")
            }),
            ("its start is not on record", |seen| facts_of::<SecretsKey>(seen).keys.at_start = None),
            ("another one has not restarted", |seen| node3(seen).keys = state("prepare-b")),
            ("a Node shows no keys", |seen| node3(seen).keys = None),
            ("it has begun already", |seen| node3(seen).keys = state("reencrypt_active-c")),
            ("another driver has not restarted", |seen| {
                peer(seen, 3).restart.keys = Some(KeysClaim { loaded: None })
            }),
            ("the Nodes are unknown", |seen| heal_of(seen).nodes = Known::default()),
        ],
    );
    assert!(
        !keys_are_rotated(view_of(&all_have("start-a")))
            && keys_are_rotated(view_of(&all_have("reencrypt_finished-d")))
    );
}

#[test]
fn a_server_that_may_have_the_only_key_does_not_leave() {
    let with_keys = |shown: [&str; 3]| {
        let mut seen = leaving(3);
        seen.now += Duration::from_secs(60);
        facts_of::<SecretsKey>(&mut seen).keys =
            KeysSeen { on_disk: state(shown[0]), count: Known::Yes(1), ..KeysSeen::default() };
        let nodes = (1..).zip(shown).map(|(number, keys)| NodeSeen { keys: state(keys), ..node(number) });
        heal_of(&mut seen).nodes = Known::Yes(nodes.collect());
        seen
    };
    assert_eq!(stays(&with_keys(["start-a"; 3])), None);
    let mut differ = with_keys(["start-a", "start-b", "start-c"]);
    assert!(stays(&differ).is_some(), "the difference is too young to be reported");
    facts_of::<SecretsKey>(&mut differ).since.keys_differ = Some(Instant::ZERO);
    let refusal = stays(&differ).unwrap();
    assert!(refusal.starts_with("leave-refused") && refusal.contains("muster secrets repair"), "{refusal}");
    heal_of(&mut differ).nodes = Known::unknown("the Nodes", "no answer");
    assert!(stays(&differ).unwrap().contains("the Nodes"));

    for count in [Known::Yes(1), Known::unknown("the file of keys", "Input/output error")] {
        for (shown, is_held) in [(["start-a"; 3], false), (["start-a", "start-b", "start-b"], true)] {
            let mut unread = with_keys(shown);
            facts_of::<SecretsKey>(&mut unread).keys =
                KeysSeen { count: count.clone(), ..KeysSeen::default() };
            assert_eq!(stays(&unread).is_some(), is_held, "{count:?} {shown:?}");
        }
    }
}
