use crate::config::Settings;
use crate::decide::tests::{address, alone, claim, hears, record, settings, view};
use crate::decide::{AnnulRequest, Observed, decide};
use crate::founding::testing::id;
use crate::gossip::{Claim, WantedRole};
use crate::types::Phase;

/// Settings that list nodes 1, 2 and 3 as founders.
fn listed() -> Settings {
    settings(&[("MUSTER_FOUNDERS", "10.0.0.3, 10.0.0.1,10.0.0.2")])
}

/// The claim that another node's agent would publish.
fn other(n: u8, settings: &Settings) -> Claim {
    Claim { eligible: settings.gives_vote(address(n)), ..claim(n, settings) }
}

/// This machine at the address of node `n`, with these peers.
fn at(n: u8, others: &[u8], settings: &Settings) -> Observed {
    let mut seen = alone(settings);
    seen.node.id = id(n);
    seen.node.name = format!("node{n}");
    seen.node.address = address(n);
    for other in others.iter().map(|other| self::other(*other, settings)) {
        hears(&mut seen, other, settings);
    }
    record(&mut seen).heard.clear();
    seen
}

/// Applies the ledger writes until the machine waits, and returns its first reason.
fn first_why(mut seen: Observed, settings: &Settings) -> (String, String, String) {
    loop {
        let plan = decide(&seen, settings);
        match plan.commit {
            Some(next) if plan.why[0].rule == "voters-heard" => *record(&mut seen) = *next,
            _ => {
                let why = &plan.why[0];
                return (why.rule.to_string(), why.detail.to_string(), why.next.to_string());
            }
        }
    }
}

#[test]
fn only_listed_machines_take_part_and_the_others_say_whom_they_wait_for() {
    let ours = listed();
    let seen = at(4, &[1, 5], &ours);
    let plan = decide(&seen, &ours);
    assert!(!plan.eligible && plan.commit.is_none() && plan.phase == Phase::Seeking);
    let (rule, detail, next) = first_why(seen, &ours);
    assert_eq!(rule, "not-a-founder");
    assert_eq!(
        detail,
        "this machine has the address 10.0.0.4, which founders does not list; waiting for 10.0.0.2 and 10.0.0.3"
    );
    assert!(next.contains("10.0.0.4") && next.contains("a NAT"), "{next}");

    // Unlisted machines neither block nor help, however many there are.
    let (rule, detail, _) = first_why(at(1, &[2, 4, 5, 6, 7, 8, 9], &ours), &ours);
    assert_eq!(rule, "waiting-for-founders");
    assert!(detail.ends_with("not up yet: 10.0.0.3"), "{detail}");
    let plan = decide(&at(1, &[2, 3, 4, 5, 6, 7, 8, 9], &ours), &ours);
    assert_eq!(plan.commit.unwrap().heard, [id(1), id(2), id(3)].into());
    assert!(plan.eligible);
    assert_eq!(first_why(at(1, &[2, 3, 4, 5, 6, 7, 8], &ours), &ours).0, "nominating");
}

#[test]
fn a_group_that_was_too_large_founds_with_the_line_that_it_is_told() {
    let before = settings(&[]);
    let others: Vec<u8> = (2..=12).collect();
    let mut seen = at(1, &others, &before);
    let (rule, _, next) = first_why(seen.clone(), &before);
    assert_eq!(rule, "too-many-founders");
    assert!(next.ends_with(r#"founders = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]"#), "{next}");

    // A machine that saw fewer voters gets the same advice through the peers that stopped taking part.
    let mut few = at(1, &[2, 3], &before);
    for peer in view(&mut few).peers.values_mut() {
        peer.claim =
            Claim { eligible: false, why: "too-many-founders".into(), ..Claim::clone(&peer.claim) }.into();
    }
    let (rule, detail, line) = first_why(few, &before);
    assert_eq!((rule.as_str(), line), ("waiting-for-founders", next));
    assert!(detail.ends_with("node2 has discovered more machines than founders = 3 is safe for"), "{detail}");

    // Identities and promises recorded under the number do not count under the list.
    let old =
        crate::founding::Register { promised: Some(crate::founding::testing::ballot(1, 9)), accepted: None };
    let ours = listed();
    record(&mut seen).heard = (1..=12).map(id).collect();
    record(&mut seen).register = old.clone();
    seen.shared_parameters = std::sync::Arc::new(ours.parameters().into());
    view(&mut seen).peers.clear();
    for n in 2..=12 {
        hears(&mut seen, Claim { register: Some(old.clone()), ..other(n, &ours) }, &ours);
    }
    let next = decide(&seen, &ours).commit.unwrap();
    assert_eq!((next.heard.len(), next.heard_under.as_ref()), (3, Some(&seen.shared_parameters.hash)));
    *record(&mut seen) = *next;
    assert_ne!(first_why(seen, &ours).0, "too-many-founders");
}

#[test]
fn a_slow_machine_counts_those_that_have_stopped_at_the_bound() {
    let rule_under = |ours: &Settings| {
        let mut seen = at(1, &[2, 3], ours);
        for n in 4..=9 {
            hears(
                &mut seen,
                Claim { eligible: false, why: "too-many-founders".into(), ..claim(n, ours) },
                ours,
            );
        }
        record(&mut seen).heard.clear();
        first_why(seen, ours).0
    };

    assert_eq!(rule_under(&settings(&[])), "too-many-founders");
    assert_eq!(rule_under(&listed()), "nominating");
}

#[test]
fn founders_that_are_replaced_too_often_are_noticed() {
    let ours = listed();
    let mut seen = at(1, &[2, 3], &ours);
    *record(&mut seen) = *decide(&seen, &ours).commit.unwrap();
    record(&mut seen).heard.extend([id(21), id(22)]);
    assert_eq!(first_why(seen.clone(), &ours).0, "nominating");
    record(&mut seen).heard.insert(id(23));
    let (rule, _, next) = first_why(seen.clone(), &ours);
    assert_eq!(rule, "too-many-founders");
    assert!(next.contains("muster founding annul"), "{next}");
    // The advised command starts a new count.
    seen.annul_request =
        Some(AnnulRequest { era: 1, reason: "replaced".to_owned(), ..AnnulRequest::default() });
    let next = decide(&seen, &ours).commit.unwrap();
    assert_eq!((next.era, next.heard.len(), next.heard_under), (2, 0, None));
}

#[test]
fn one_listed_founder_founds_alone_and_nobody_else_does() {
    let ours = settings(&[("MUSTER_SERVERS", "1"), ("MUSTER_FOUNDERS", "10.0.0.1")]);
    assert_eq!(first_why(at(1, &[], &ours), &ours).0, "nominating");
    assert_eq!(first_why(at(1, &[2, 3], &ours), &ours).0, "nominating");
    assert_eq!(first_why(at(2, &[], &ours), &ours).0, "no-peer-answers");
    assert_eq!(first_why(at(2, &[1, 3], &ours), &ours).0, "not-a-founder");
}

#[test]
fn another_list_is_named_with_both() {
    let ours = listed();
    let theirs = settings(&[("MUSTER_FOUNDERS", "10.0.0.1,10.0.0.2")]);
    let mut seen = alone(&ours);
    hears(&mut seen, claim(2, &theirs), &theirs);
    let (rule, detail, _) = first_why(seen, &ours);
    assert_eq!(rule, "parameters-differ");
    assert_eq!(detail, "founders is 10.0.0.1,10.0.0.2,10.0.0.3 here and 10.0.0.1,10.0.0.2 on node2");
}

#[test]
fn who_may_found_is_told_by_address_role_and_mode() {
    let may = |extra: &[(&str, &str)], n| {
        let list = [("MUSTER_FOUNDERS", "10.0.0.1,10.0.0.2")];
        settings(&[&list, extra].concat()).may_found(address(n))
    };
    assert!(may(&[], 1) && !may(&[], 3));
    assert!(!may(&[("MUSTER_ROLE", "agent")], 1) && !may(&[("MUSTER_FOUNDING", "never")], 1));
    assert!(settings(&[]).may_found(address(200)));
    assert_eq!(settings(&[]).role, WantedRole::Auto);
}
