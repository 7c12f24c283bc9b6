use crate::control::Control;
use crate::history::{Kind, Script, run};
use crate::run::run_all;

#[test]
fn one_seed_gives_the_same_bytes_twice() {
    for seed in [1, 2, 3, 41, 977] {
        let story = || {
            let history = run(Script { tell: true, ..Script::of(seed) });
            let coverage = history.coverage.json().to_string();
            (history.story.join("\n"), history.effects, coverage)
        };
        let first = story();
        assert!(first.0.len() > 1_000, "the story of {seed} is empty");
        assert_eq!(first, story(), "seed {seed}");
    }
}

#[test]
fn the_sum_does_not_depend_on_the_threads() {
    let sum = |threads| {
        let totals = run_all(200, threads, &|place| Script::of(place as u64));
        (totals.formed, totals.formed_ms, totals.violations, totals.stuck, totals.coverage.json().to_string())
    };
    assert_eq!(sum(1), sum(3));
}

#[test]
fn every_agent_that_is_broken_on_purpose_is_caught() {
    for control in Control::ALL.iter().chain(Control::HEALING).chain(Control::RECOVERY) {
        let kind = control.kind();
        // The search ends at the first catch. A missing gate shows only once in thousands of histories.
        let caught = (0..20_000)
            .any(|seed| run(Script { control: *control, kind, ..Script::of(seed) }).violation.is_some());
        assert!(caught, "{control:?} was not caught");
    }
}

#[test]
fn each_invariant_of_a_removal_catches_its_control() {
    for (control, words) in [
        (Control::NoQuorumCheck, "others live"),
        (Control::NoReplacement, "no machine can take its place"),
        (Control::NoGrace, "before its grace was over"),
        (Control::LearnerPending, "is a learner"),
    ] {
        let script = |seed| Script { control, kind: Kind::Healing, ..Script::of(seed) };
        let mut violations = (0..400).filter_map(|seed| run(script(seed)).violation);
        assert!(violations.any(|text| text.contains(words)), "{control:?}");
    }
}

#[test]
fn some_histories_keep_the_promises_and_most_form_a_cluster() {
    let totals = run_all(200, 2, &|place| Script::of(1_000_000 + place as u64));
    assert!(totals.is_clean(), "{:?} {:?}", totals.violations, totals.stuck);
    assert!(totals.formed > 160, "only {} formed", totals.formed);
}

#[test]
fn groups_of_any_size_form_a_cluster_when_the_founders_are_listed() {
    let totals = run_all(200, 2, &|place| Script { listed: true, ..Script::of(place as u64) });
    assert!(totals.is_clean(), "{:?} {:?}", totals.violations, totals.stuck);
    assert!(totals.formed > 150, "only {} formed", totals.formed);
}

/// Each was broken or stuck once: a founder that was only off, and annulled; a copied disk under the name of
/// its original; a copy that recovered itself, alone and beside a server that had joined; an only server
/// whose Node is being deleted; a founder that returned after an annulment and kept its cluster for a machine
/// that had only begun to join; a ledger that was written half-way; a vote for a restorer that is destroyed;
/// a founder that lost its data and was annulled; a founder known by its identity alone; an annulment that a
/// reimaged founder cannot check; a quorum that is lost by one death and one new address; a survivor that was
/// taken for a machine without data; a founder whose copy was joined; nominees that took turns while only one
/// of them had the store's marker.
#[test]
fn histories_that_went_wrong_once_end_well() {
    let founding = [
        389_742_887_289,
        389_742_970_306,
        389_743_142_746,
        585_487_161_955,
        585_487_171_712,
        3_203_600_044,
        3_203_590_120,
        416_357_186_736,
        416_357_235_321,
        416_357_185_560,
        416_357_172_049,
        405_741_409_246,
        611_654_545_425,
    ]
    .map(Script::of);
    let restoring = [
        139,
        240,
        867_903_409,
        601_009_618_940,
        601_009_634_618,
        92_152_618_385,
        92_152_620_639,
        92_152_623_165,
        216_348_181_265,
    ]
    .map(|seed| Script { kind: Kind::Restoring, ..Script::of(seed) });
    let healing = [
        713_975_932_168,
        561_163_391_562,
        337_585_043_526,
        1_239,
        760_032_743_370,
        760_032_744_091,
        760_032_747_476,
        760_032_754_431,
        760_032_774_770,
        760_032_755_635,
        379_601_628_791,
        973_332_638_011,
        973_332_641_271,
        251_014_005_160,
        251_014_021_584,
        392_606_458_707,
        392_606_489_611,
        292_221_370_343,
        696_761_625_999,
        935_446_070_043,
        838_646_190_539,
        708_478_467_291,
    ]
    .map(|seed| Script { kind: Kind::Healing, ..Script::of(seed) });
    let recovery = [400_219_371_165].map(|seed| Script { kind: Kind::Recovery, ..Script::of(seed) });
    let overlapping = [
        49_070_143_756,
        53_186_720_813,
        53_186_723_376,
        243_466_060_067,
        243_466_060_127,
        243_466_060_271,
        243_466_060_415,
        243_466_060_509,
        243_466_060_584,
        243_466_061_193,
        243_466_061_406,
        243_466_063_215,
        243_466_063_529,
        301_166_881_270,
        301_166_884_596,
        301_166_885_396,
    ]
    .map(|seed| Script { kind: Kind::Overlapping, ..Script::of(seed) });
    for script in founding.into_iter().chain(restoring).chain(healing).chain(recovery).chain(overlapping) {
        let history = run(script);
        assert!(history.violation.is_none() && !history.stuck, "{}: {:?}", history.seed, history.violation);
    }
}

/// A machine that was paused passes on an old claim of the founder, while an annulment waits.
#[test]
fn an_old_claim_of_the_founder_lets_no_annulment_pass() {
    let history = run(Script { lies: true, ..Script::of(449_434_752_700) });
    assert!(history.violation.is_none() && !history.stuck, "{}", history.verdict());
}

/// In each, a false report reaches a founder that lacks one vote.
#[test]
fn a_false_report_chooses_no_cluster() {
    let seeds = [
        879_122_987_872,
        879_122_990_430,
        544_989_358_598,
        879_122_993_383,
        879_122_993_575,
        879_122_991_709,
    ];
    for seed in seeds {
        let history = run(Script { lies: true, ..Script::of(seed) });
        assert!(history.violation.is_none() && !history.stuck, "{}", history.verdict());
    }
}

#[test]
fn two_clusters_after_a_wrong_annulment_are_reported_and_counted() {
    let history = run(Script::of(405_741_414_933));
    assert_eq!(history.violation, None);
    assert!(history.coverage.json().to_string().contains(crate::checks::WRONG_ANNULMENT));
}

#[test]
fn a_vote_for_a_destroyed_copy_of_the_restorer_is_annulled() {
    let history = run(Script { kind: Kind::Restoring, ..Script::of(720_726_235_191) });
    assert!(history.violation.is_none() && history.formed_at.is_some(), "{}", history.verdict());
}

#[test]
fn a_folded_cluster_leaves_one_holder_of_the_floating_address() {
    let history = run(Script { kind: Kind::Recovery, ..Script::of(132_943_046_139) });
    assert!(history.violation.is_none() && !history.stuck, "{}", history.verdict());
}

#[test]
fn an_upgrade_with_reboots_and_a_new_key_survives_a_crash_at_every_step() {
    // All three at once, without other faults.
    let script = Script { kind: Kind::Upgrading, ..Script::of(29) };
    let steps = run(script).effects as usize;
    assert!(steps > 40, "{steps} steps");
    let crashes = [crate::machine::Crash::Agent, crate::machine::Crash::Power];
    let totals = run_all(2 * steps, 2, &|place| Script {
        calm: Some(Some((1 + place as u64 / 2, crashes[place % 2]))),
        ..script
    });
    assert!(totals.is_clean(), "{:?} {:?}", totals.violations, totals.stuck);
}

/// The cloud confirms the end of the old machine in the first history, and a person in the others.
#[test]
fn a_newcomer_at_another_address_gets_the_name_of_a_destroyed_server_with_volumes() {
    for seed in [77, 94, 102] {
        let history = run(Script { kind: Kind::Healing, ..Script::of(seed) });
        assert!(history.violation.is_none() && !history.stuck, "{seed}: {:?}", history.violation);
    }
}

#[test]
fn a_new_agent_is_not_newer_than_a_silent_server() {
    assert_eq!(run(Script { kind: Kind::Upgrading, ..Script::of(950_406_918_694) }).violation, None);
}

#[test]
fn hasty_keys_and_removals_are_caught() {
    for control in [Control::KeysNotLoaded, Control::VolumesOverlooked] {
        let script = |seed| Script { kind: control.kind(), control, ..Script::of(seed) };
        assert!((0..400).any(|seed| run(script(seed)).violation.is_some()), "{control:?}");
    }
}

#[test]
fn a_reboot_in_the_turn_of_a_machine_that_returns_is_caught() {
    let script =
        |seed| Script { kind: Kind::Upgrading, control: Control::RebootsTogether, ..Script::of(seed) };
    let mut violations = (0..400).filter_map(|seed| run(script(seed)).violation);
    assert!(violations.any(|text| text.contains("reboots in the turn of")));
}

#[test]
fn an_upgrade_reaches_everybody_and_never_takes_two_servers_away() {
    let script = |place: usize| Script { kind: Kind::Upgrading, ..Script::of(place as u64) };
    let totals = run_all(12, 2, &script);
    assert!(totals.is_clean(), "{:?} {:?}", totals.violations, totals.stuck);
}

#[test]
fn histories_of_healing_keep_the_promises_and_one_seed_gives_the_same_bytes() {
    let script = |place: usize| Script { kind: Kind::Healing, ..Script::of(1 + place as u64) };
    let totals = run_all(60, 2, &script);
    assert!(totals.is_clean(), "{:?} {:?}", totals.violations, totals.stuck);
    assert!(totals.coverage.remedies().contains_key("remove") && totals.filled(50).is_some());
    let story = || run(Script { tell: true, ..script(7) }).story.join("\n");
    assert_eq!(story(), story());
}

#[test]
fn histories_of_recoveries_keep_the_promises_and_one_seed_gives_the_same_bytes() {
    let script = |place: usize| Script { kind: Kind::Recovery, ..Script::of(1 + place as u64) };
    let totals = run_all(60, 2, &script);
    assert!(totals.is_clean(), "{:?} {:?}", totals.violations, totals.stuck);
    let story = || run(Script { tell: true, ..script(7) }).story.join("\n");
    assert_eq!(story(), story());
}

/// Another server already votes, and its agent may not know that yet. The cluster must return with its data,
/// and not be replaced by an empty one.
#[test]
fn the_last_member_survives_and_not_the_server_that_left() {
    for seed in 1..=12 {
        let scene = Some(crate::scene::Scene::LeavesBesideALoss);
        let history = run(Script { kind: Kind::Healing, scene, tell: true, ..Script::of(seed) });
        assert!(history.violation.is_none() && history.formed_at.is_some(), "{seed}: {:#?}", history.story);
    }
}

#[test]
fn a_founder_that_is_lost_at_the_second_vote_costs_no_data() {
    let case = Some(crate::recovery::Case::Young);
    let script = |place: usize| Script { kind: Kind::Recovery, case, ..Script::of(1 + place as u64) };
    let totals = run_all(40, 2, &script);
    assert!(totals.is_clean(), "{:?} {:?}", totals.violations, totals.stuck);
}
