use muster_core::decide::{Act, Observed, UnitSeen};
use muster_core::ledger::Data;

use super::*;
use crate::testing::{
    NO_TURN, Obstacle, SILENT, certified, decide, facts_of, find_step, happens_unless, hears, in_its_turn,
    node3, peer, record, server, settings, step_of,
};

pub fn muster(seen: &Observed, stage: MusterStage) -> MusterProgress {
    let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
    let sums = [("amd64".to_owned(), "a".repeat(64))].into();
    MusterRelease { number: 1, version: "9.0.0".into(), cluster, sums }.into_progress(stage, "")
}

fn reaches(seen: &mut Observed, number: u8, stage: MusterStage) {
    peer(seen, number).restart.muster = Some(Box::new(muster(seen, stage)));
}

#[test]
fn a_new_muster_is_tried_on_one_server_at_a_time_until_it_fails() {
    let mut seen = in_its_turn();
    facts_of::<MusterUpgrade>(&mut seen).progress = Some(muster(&seen, MusterStage::Ready));
    reaches(&mut seen, 2, MusterStage::Skipped);
    reaches(&mut seen, 3, MusterStage::Ready);
    happens_unless(
        &seen,
        |act| step_of(act) == Some(MusterStep::Try),
        &[
            SILENT,
            NO_TURN,
            ("another server tries it", |seen| reaches(seen, 3, MusterStage::Trial)),
            ("it failed there", |seen| reaches(seen, 3, MusterStage::Failed)),
            ("a server does not know it", |seen| peer(seen, 3).restart.muster = None),
        ],
    );
}

#[test]
fn an_invented_server_installs_no_program() {
    let fetches = |act: &Act| matches!(step_of(act), Some(MusterStep::Fetch { .. }));
    let mut seen = in_its_turn();
    reaches(&mut seen, 3, MusterStage::Done);
    happens_unless(
        &seen,
        fetches,
        &[
            ("the cluster does not know that machine", |seen| node3(seen).identity = None),
            ("that server has no binary yet", |seen| reaches(seen, 3, MusterStage::Fetching)),
            ("it was tried here", |seen| {
                facts_of::<MusterUpgrade>(seen).progress = Some(muster(seen, MusterStage::Failed))
            }),
        ],
    );

    let cluster = muster(&seen, MusterStage::Done).release.cluster;
    record(&mut seen).data = Data::Member { role: Role::Agent, cluster };
    seen.k3s.agent_unit = Known::Yes(UnitSeen::Active);
    reaches(&mut seen, 2, MusterStage::Done);
    happens_unless(
        &seen,
        fetches,
        &[
            ("only one server offers it", |seen| peer(seen, 2).restart.muster = None),
            ("a server has not finished", |seen| reaches(seen, 2, MusterStage::Trial)),
            ("a server restarts for its trial", |seen| {
                reaches(seen, 3, MusterStage::Ready);
                SILENT.1(seen);
            }),
            ("the checksums differ", |seen| {
                peer(seen, 2).restart.muster.as_mut().unwrap().release.sums.clear()
            }),
        ],
    );
}

#[test]
fn an_agent_says_that_it_waits_for_a_server_that_fell_silent_in_an_upgrade_of_muster() {
    let mut seen = in_its_turn();
    let cluster = muster(&seen, MusterStage::Done).release.cluster;
    record(&mut seen).data = Data::Member { role: Role::Agent, cluster };
    seen.k3s.agent_unit = Known::Yes(UnitSeen::Active);
    reaches(&mut seen, 2, MusterStage::Done);
    SILENT.1(&mut seen);
    let why = decide(&seen, &settings(&[])).why;
    assert!(why.iter().any(|why| why.rule == Rule::MusterUpgrade && why.next.contains("node3")), "{why:?}");
}

#[test]
fn no_server_restarts_for_settings_while_another_one_leaves_or_its_own_muster_is_on_trial() {
    let mut seen = in_its_turn();
    seen.restart.changed_settings = vec!["tls-san".to_owned()];
    let leaves: Obstacle =
        ("a server leaves", |seen| peer(seen, 3).asks = Some(muster_core::gossip::Ask::Leaving));
    let tries: Obstacle = ("it tries a new Muster", |seen| {
        facts_of::<MusterUpgrade>(seen).progress = Some(muster(seen, MusterStage::Trial))
    });
    happens_unless(&seen, |act| matches!(act, Act::Restart { .. }), &[leaves, tries]);
}

#[test]
fn a_newcomer_takes_the_servers_muster_first_and_joins_without_it_after_a_failure() {
    let ours = settings(&[]);
    let (mut seen, born) = certified(&ours);
    let cluster = born.cluster_id.clone();
    let release = MusterRelease { number: 1, version: "99.0.0".into(), cluster, sums: Default::default() };
    let mut upgrade_step = |theirs, own: Option<MusterStage>| {
        let mut server = server(2, &born, &ours);
        server.restart.muster = Some(Box::new(release.clone().into_progress(theirs, "")));
        hears(&mut seen, server, &ours);
        facts_of::<MusterUpgrade>(&mut seen).progress =
            own.map(|stage| release.clone().into_progress(stage, ""));

        find_step(&decide(&seen, &ours))
    };

    assert_eq!(upgrade_step(MusterStage::Trial, None), None, "no server has proved it");
    assert!(matches!(upgrade_step(MusterStage::Done, None), Some(MusterStep::Fetch { .. })));
    assert_eq!(upgrade_step(MusterStage::Done, Some(MusterStage::Ready)), Some(MusterStep::Try));
    for own in [MusterStage::Fetching, MusterStage::Trial, MusterStage::Failed, MusterStage::Skipped] {
        assert_eq!(upgrade_step(MusterStage::Done, Some(own)), None, "{own:?}");
    }
}
