use super::*;
use crate::backup::{BackupInfo, DataVersion, Heartbeat, StoreContents};
use crate::decide::decide;
use crate::decide::recover::ResetSeen;
use crate::decide::tests::{alone, claim, hears, record, rule, settings};
use crate::founding::OpenRequest;
use crate::founding::testing::{ballot, certificate};
use crate::identity::birth::parse_day;
use crate::types::Known;

/// Three machines on this day, with a token that can create a cluster for three days from 17 December.
fn group(today: &str) -> (Observed, Settings) {
    let token = format!("muster-2026-12-17-3d-{}", "ab".repeat(32));
    let ours = settings(&[("MUSTER_TOKEN", &token)]);
    let mut seen = alone(&ours);
    seen.permission.today = Known::Yes(parse_day(today).unwrap());
    hears(&mut seen, claim(2, &ours), &ours);
    hears(&mut seen, claim(3, &ours), &ours);
    (seen, ours)
}

fn request(era: u64) -> Option<OpenRequest> {
    Some(OpenRequest {
        era,
        until_ms: 200_000,
        reason: "burnt".into(),
        restores: None,
        replaces: None,
        is_copy: false,
        is_alone: false,
    })
}

#[test]
fn machines_with_an_old_token_found_nothing_until_an_operator_says_so() {
    let (seen, ours) = group("2026-12-20");
    assert!(decide(&seen, &ours).commit.is_some(), "on its last day the token founds");
    assert!(!permission_claim(&seen, &ours, &seen.record).closed);

    let (mut seen, ours) = group("2026-12-21");
    let plan = decide(&seen, &ours);
    assert_eq!((rule(&plan), plan.phase), ("founding-closed", Phase::Seeking));
    assert!(plan.commit.is_none() && plan.acts.is_empty());
    assert!(plan.eligible, "it may become a server of a cluster that exists");
    assert!(permission_claim(&seen, &ours, &seen.record).closed);

    // The permission may be given here, or on any live machine of this era that knows no cluster.
    seen.permission.open_request = request(1);
    let plan = decide(&seen, &ours);
    assert!(
        plan.commit.is_some() && plan.why.iter().any(|why| why.rule == "founding-opened"),
        "{:?}",
        plan.why
    );
    assert!(permission_claim(&seen, &ours, &seen.record).opened);
    seen.permission.open_request = request(2);
    assert_eq!(rule(&decide(&seen, &ours)), "founding-closed", "a word for another era");
    seen.permission.open_request = None;

    let mut told = claim(2, &ours);
    told.permission.opened = true;
    hears(&mut seen, told.clone(), &ours);
    assert!(decide(&seen, &ours).commit.is_some());
    assert!(
        !permission_claim(&seen, &ours, &seen.record).opened,
        "only the machine where it was given passes it on"
    );
    told.era = 2;
    hears(&mut seen, told, &ours);
    assert_eq!(rule(&decide(&seen, &ours)), "founding-closed");
}

#[test]
fn a_closed_door_hinders_no_cluster_that_exists() {
    let (mut seen, ours) = group("2027-12-21");
    let mut member = claim(2, &ours);
    member.certificate = Some(certificate(2));
    hears(&mut seen, member, &ours);
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "certificate-stored");
    let stored = plan.commit.unwrap();
    assert_eq!(permission_claim(&seen, &ours, &stored), PermissionClaim::default());
}

#[test]
fn a_machine_that_stays_out_is_no_voter_and_one_that_began_is() {
    let (mut seen, ours) = group("2026-12-18");
    let mut late = claim(3, &ours);
    late.permission.closed = true;
    hears(&mut seen, late, &ours);
    record(&mut seen).heard.clear();
    let heard = decide(&seen, &ours).commit.unwrap().heard;
    assert_eq!(heard.len(), 2, "who stays out does not count towards the bound");

    let (mut seen, ours) = group("2027-12-21");
    record(&mut seen).register.promised = Some(ballot(1, 2));
    assert!(!permission_claim(&seen, &ours, &seen.record).closed);
}

#[test]
fn who_is_alone_behind_a_closed_door_reads_both_reasons() {
    let (mut seen, ours) = group("2027-12-21");
    crate::decide::tests::view(&mut seen).peers.clear();
    let rules: Vec<String> = decide(&seen, &ours).why.iter().map(|why| why.rule.to_string()).collect();
    assert_eq!(rules[..2], ["no-peer-answers", "founding-closed"]);
}

/// With a default configuration, agents of every version hash exactly these parameters.
#[test]
fn the_parameters_of_a_plain_configuration_are_those_of_the_first_release() {
    let released = [
        ("cluster", "muster"),
        ("founders", "3"),
        ("k3s.cluster-cidr", "10.42.0.0/16"),
        ("k3s.cluster-dns", ""),
        ("k3s.cluster-domain", "cluster.local"),
        ("k3s.disable", ""),
        ("k3s.flannel-backend", "vxlan"),
        ("k3s.service-cidr", "10.43.0.0/16"),
        ("servers", "3"),
    ];
    let parameters = settings(&[]).parameters();
    let found: Vec<(&str, &str)> = parameters.0.iter().map(|(key, value)| (&**key, &**value)).collect();
    assert_eq!(found, released);
}

fn store_of_era(era: u64, silence: Option<Duration>) -> Known<std::sync::Arc<StoreContents>> {
    let backup = BackupInfo {
        id: "one".to_owned(),
        cluster: certificate(1).cluster_id.clone(),
        ca: certificate(1).ca_hash.clone(),
        version: DataVersion { era, ..DataVersion::default() },
        taken_unix: 0,
        sequence: 0,
    };
    let heartbeat = silence.map(|age| Heartbeat { age, written_unix: 0, roster: None });
    Known::Yes(StoreContents::new(vec![backup], heartbeat, None).into())
}

#[test]
fn where_the_store_has_backups_no_empty_cluster_is_founded_and_a_word_brings_the_old_one_back() {
    let (mut seen, ours) = group("2026-12-18");
    seen.permission.store = Known::unknown("the bucket", "503");
    assert_eq!(rule(&decide(&seen, &ours)), "backups-unknown");
    let found = |silence| store_of_era(3, silence);
    seen.permission.store = found(None);
    let plan = decide(&seen, &ours);
    assert_eq!(rule(&plan), "backups-found");
    assert!(plan.commit.is_none() && plan.acts.is_empty());

    // The configuration alone may allow a restore, once no server reports that the cluster serves.
    let mut alone = ours.clone();
    alone.backups.store = Some(crate::config::StoreSettings {
        service: crate::config::StoreService::S3,
        bucket: "b".to_owned(),
        folder: String::new(),
        endpoint: None,
        region: None,
        credentials: None,
        ca_file: None,
        restores_automatically: true,
    });
    seen.permission.store = found(Some(Duration::from_secs(3_600)));
    seen.watch.store_read_since = Some(seen.now);
    assert!(decide(&seen, &alone).why[0].next.contains("has watched its silence"), "it has just booted");
    seen.now += alone.healing.grace;
    let silent = |seconds| Some(Duration::from_secs(seconds));
    // Without a heartbeat in the store the cluster may still run: an operator must confirm that it is lost.
    for (silent, goes_on, way_on) in [
        (silent(60), false, "fix the network"),
        (silent(300), true, ""),
        (None, false, "muster recover --from latest"),
    ] {
        seen.permission.store = found(silent);
        let plan = decide(&seen, &alone);
        assert_eq!(rule(&plan) == "era-annulled", goes_on, "{silent:?} {:?}", plan.why);
        assert!(plan.why[0].next.contains(way_on), "{:?}", plan.why);
    }

    // The request is for the era after the backup's. That era starts first, and then its founding begins with
    // the backup.
    let request = OpenRequest { restores: Some("one".to_owned()), ..request(4).unwrap() };
    seen.permission.open_request = Some(request);
    let next = decide(&seen, &ours).commit.unwrap();
    assert_eq!((next.era, next.annulment.as_ref().map(|one| one.era)), (4, Some(3)));
    *record(&mut seen) = *next;
    assert_eq!(restore::requested_backup(&seen, &seen.record).as_deref(), Some("one"));
    assert_eq!(restore::find_backup_to_restore(&seen, &ours).as_deref(), Some("one"));
    let own = ballot(1, 1);
    record(&mut seen).proposal = Some(Proposal { ballot: own.clone(), certificate: None });
    record(&mut seen).data = Data::Provisional { ballot: own, restores: Some("one".to_owned()) };
    let steps = keep_provisional(&seen, &ours);
    assert!(
        matches!(&steps[..], [Act::Restore { backup, ballot: 1, terms }] if backup == "one" && terms.is_ordered)
    );
    // k3s starts after its reset has succeeded. The cluster is published once no other machine can restore
    // it.
    seen.restore.reset = ResetSeen::Succeeded;
    assert!(matches!(keep_provisional(&seen, &ours)[0], Act::Configure { .. }));
    let ca = certificate(1).ca_hash.clone();
    (seen.k3s.disk_ca, seen.k3s.served_ca) = (Known::Yes(ca.clone()), Known::Yes(ca.clone()));
    seen.k3s.voter = Known::Yes(true);
    assert!(
        !keep_provisional(&seen, &ours).iter().any(|act| matches!(act, Act::Seal { .. })),
        "its keys may not be saved yet"
    );
    seen.k3s.api = Known::Yes(true);
    assert!(
        matches!(keep_provisional(&seen, &ours).last(), Some(Act::Seal { backup, .. }) if backup == "one")
    );
    assert!(own_of(&seen).is_unknown());
    seen.restore.sealed = true;
    assert_eq!(own_of(&seen), Known::Yes(ca));
}

#[test]
fn a_restored_copy_rests_while_another_machine_has_the_turn_unless_it_may_have_votes() {
    let ours = settings(&[]);
    let mut restorer = alone(&ours);
    record(&mut restorer).proposal = Some(Proposal { ballot: ballot(1, 1), certificate: None });
    record(&mut restorer).data = Data::Provisional { ballot: ballot(1, 1), restores: Some("one".to_owned()) };
    restorer.restore.reset = ResetSeen::Succeeded;
    restorer.k3s.server_unit = Known::Yes(crate::decide::UnitSeen::Active);
    let is_stopped = |seen: &Observed| keep_provisional(seen, &ours) == [Act::Stop { role: Role::Server }];
    assert!(!is_stopped(&restorer));

    let mut rival = claim(2, &ours);
    rival.proposal = Some(Proposal { ballot: ballot(2, 2), certificate: None });
    hears(&mut restorer, rival, &ours);
    assert!(is_stopped(&restorer));

    let mut sealed = restorer.clone();
    sealed.restore.sealed = true;
    assert!(!is_stopped(&sealed));

    record(&mut restorer).restored = Some(certificate(1));
    assert!(!is_stopped(&restorer));
}

fn own_of(seen: &Observed) -> Known<CaHash> {
    describe_own_node(seen, &settings(&[])).provisional_ca
}

#[test]
fn who_may_not_found_says_for_what_it_waits() {
    for (key, value, wanted) in [
        ("MUSTER_ROLE", "agent", "waiting-for-certificate"),
        ("MUSTER_FOUNDING", "never", "founding-never"),
        ("MUSTER_FOUNDING", "auto", "waiting-for-founders"),
    ] {
        let ours = settings(&[(key, value)]);
        let mut seen = alone(&ours);
        hears(&mut seen, claim(2, &ours), &ours);
        assert_eq!(rule(&decide(&seen, &ours)), wanted, "{key}={value}");
    }
}

#[test]
fn a_public_address_creates_no_cluster_until_a_backend_is_chosen_and_still_restores_one() {
    let mut ours = settings(&[]);
    let mut seen = alone(&ours);
    hears(&mut seen, claim(2, &ours), &ours);
    let mut with_two_addresses = seen.clone();
    with_two_addresses.host.public_address = Some([203, 0, 113, 1].into());
    assert_eq!(rule(&decide(&with_two_addresses, &ours)), "vxlan-public");

    seen.node.address = [203, 0, 113, 1].into();
    assert_eq!(rule(&decide(&seen, &ours)), "vxlan-public");

    let mut restoring = seen.clone();
    record(&mut restoring).restores = Some("monday".into());
    assert_ne!(rule(&decide(&restoring, &ours)), "vxlan-public");

    ours.k3s.is_flannel_backend_explicit = true;
    assert_eq!(rule(&decide(&seen, &ours)), "waiting-for-founders");
}

#[test]
fn a_cluster_that_comes_back_from_its_backup_says_how_far_it_is() {
    let ours = settings(&[]);
    let mut seen = alone(&ours);
    assert_eq!(restore::progress(&seen, &ours), None);
    record(&mut seen).data = Data::Provisional { ballot: ballot(1, 1), restores: Some("monday".into()) };
    assert_eq!(restore::progress(&seen, &ours).unwrap().rule, "restore-failed", "there is no bucket");
    seen.permission.store = store_of_era(0, None);
    let failed = || ResetSeen::Failed("no space".into(), None);
    for (reset, restorer, wanted) in [
        (ResetSeen::NotRun, None, Some("restoring-backup")),
        (ResetSeen::Running, None, Some("restoring-backup")),
        (failed(), None, Some("restore-failed")),
        (ResetSeen::Unknown("no answer".into()), None, Some("restore-failed")),
        (ResetSeen::Succeeded, None, None),
        (failed(), Some("node2"), Some("restored-elsewhere")),
    ] {
        (seen.restore.reset, seen.restore.restorer) = (reset.clone(), restorer.map(str::to_owned));
        let said = restore::progress(&seen, &ours).map(|why| why.rule.to_string());
        assert_eq!(said.as_deref(), wanted, "{reset:?} {restorer:?}");
    }
}

#[test]
fn each_ballot_of_a_restore_gets_more_time() {
    let (mut seen, ours) = group("2026-12-18");
    let mut find_required_servers = |counter, backup: Option<&str>| {
        record(&mut seen).register.promised = Some(ballot(counter, 2));
        record(&mut seen).restores = backup.map(str::to_owned);
        collect_inputs(&seen, &ours).nominee_timeout.as_secs()
    };

    assert_eq!(find_required_servers(3, None), 240);
    assert_eq!(
        [1, 3, u64::MAX].map(|counter| find_required_servers(counter, Some("large"))),
        [240, 720, 7_200]
    );
}
