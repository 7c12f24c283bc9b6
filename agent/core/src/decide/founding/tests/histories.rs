//! Seeded histories of the shipped rules.
//!
//! Replay a failing history event by event with `MUSTER_SEED=<seed> cargo test -p muster-core
//! founding::tests::histories::one -- --nocapture`.

use std::collections::BTreeMap;

use super::world::{Rules, Shipped, World};

/// The number of histories per test run.
const HISTORIES: u64 = 2500;

/// Histories that fail when the named rule is removed, and how. The seeds depend on this world, so a change
/// to it needs new seeds.
const REGRESSIONS: [(u64, &str); 5] = [
    (61, "an unproven founder holds up every voter for ever: stalls"),
    (41, "the turn does not go round the ranking: stalls"),
    (
        57,
        "votes under other parameters are counted by the reader's own number of founders: stores what is not chosen",
    ),
    (491, "one promise with a vote too many is overlooked: two clusters"),
    (3, "an overtaken nominee never withdraws: stalls"),
];

#[test]
fn no_history_founds_twice_or_stalls() {
    let mut seen: BTreeMap<String, usize> = BTreeMap::new();
    let mut blocked: BTreeMap<String, usize> = BTreeMap::new();
    let (mut formed, mut in_storm) = (0, 0);
    for seed in 0..HISTORIES {
        let ended = World::new(seed, &Shipped, false).run();
        if let Some(violation) = ended.violations.first() {
            let story = World::new(seed, &Shipped, true).run().story;
            panic!("MUSTER_SEED={seed}: {violation}\n{story}");
        }
        formed += u64::from(ended.formed);
        in_storm += u64::from(ended.chosen_in_storm);
        for rule in ended.rules.into_keys() {
            *seen.entry(rule).or_default() += 1;
        }
        if let Some(reason) = ended.blocked {
            *blocked.entry(reason).or_default() += 1;
        }
    }
    println!("{HISTORIES} histories, {formed} formed, {in_storm} of them chosen before the faults stopped");
    println!("not formed: {blocked:#?}\nhistories in which each rule spoke: {seen:#?}");
    assert!(formed * 10 >= HISTORIES * 7, "only {formed} of {HISTORIES} formed: too little happens");
    assert!(in_storm * 50 >= HISTORIES, "only {in_storm} were chosen in the storm");
    for rule in [
        "ballot-pause",
        "carrying-on",
        "certificate-chosen",
        "founder-unproven",
        "founding-elsewhere",
        "nominating",
        "overtaken",
        "promising",
        "proposing",
        "provisional-starting",
        "starting-provisional",
        "too-many-founders",
        "view-settling",
        "voted-founder-silent",
        "voters-heard",
        "voting",
        "waiting-for-founders",
        "waiting-for-promises",
        "waiting-for-votes",
    ] {
        assert!(seen.contains_key(rule), "no history in which {rule} speaks: {seen:?}");
    }
}

#[test]
fn histories_that_once_broke_hold_now() {
    for (seed, what) in REGRESSIONS {
        let ended = World::new(seed, &Shipped, false).run();
        assert_eq!(ended.violations, [], "MUSTER_SEED={seed}: {what}");
    }
}

#[test]
fn the_same_seed_tells_the_same_story() {
    let told = |seed, rules: &dyn Rules| World::new(seed, rules, true).run().story;
    assert_eq!(told(7, &Shipped), told(7, &Shipped));
    assert_ne!(told(7, &Shipped), told(8, &Shipped));
}

/// Replays the history that `MUSTER_SEED` selects.
#[test]
#[expect(clippy::disallowed_methods, reason = "a person names the seed to replay")]
fn one() {
    let seed = std::env::var("MUSTER_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    let ended = World::new(seed, &Shipped, true).run();
    println!("{}\n{:?} {:?}", ended.story, ended.blocked, ended.violations);
    assert_eq!(ended.violations, [], "MUSTER_SEED={seed}");
}
