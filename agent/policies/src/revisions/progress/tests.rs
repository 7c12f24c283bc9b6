use std::sync::Arc;

use muster_core::config::revisions::{Failure, Imported, Revision, Revisions};
use muster_core::decide::Observed;
use muster_core::decide::pause::PauseSeen;
use muster_core::decide::shared_settings::{explain_wait_for_server, has_current_revision};
use muster_core::founding::testing::id;
use muster_core::gossip::{Role, Unhealthy};
use muster_core::status::findings::{FixedBy, findings};
use muster_core::types::{InstanceStatus, Known, Pause};

use super::*;
use crate::revisions::rollout::Rollout;
use crate::revisions::urgent_restart::UrgentRestart;
use crate::revisions::{Applied, RevisionKeeper, RevisionStore};
use crate::testing::{heal_of, healer, hears, server, settings, view};

fn rolling() -> Stamp {
    Stamp { number: 2, stage: Stage::Rolling, attempt: 0, by: "node1".into() }
}

fn at(progress: Progress) -> RevisionClaim {
    RevisionClaim { stamp: Some(rolling()), progress, ..RevisionClaim::default() }
}

/// One of three servers. The others have come this far.
fn member(others: [RevisionClaim; 2]) -> Observed {
    let ours = settings(&[]);
    let (mut seen, born) = healer(&ours);
    for (number, claim) in (2..).zip(others) {
        let mut other = server(number, &born, &ours);
        other.restart.revision = Some(Box::new(claim));
        hears(&mut seen, other, &ours);
    }
    seen.condition.revision.claim = Some(at(Progress::Applied));
    seen
}

fn checked_by(names: &[&str]) -> Revisions {
    let ca = healer(&settings(&[])).1.ca_hash.clone();
    let proposal = Revisions::propose(None, &ca, "node1", Revision::default(), 1).unwrap();
    Revisions { checked_by: names.iter().map(ToString::to_string).collect(), ..proposal.begin(vec![], 0) }
}

fn result_after(seconds: u64, mut seen: Observed, copy: &Revisions) -> Option<Result<(), Failure>> {
    let mut rollout = Rollout::default();
    rollout.observe(seen.view(), &at(Progress::Applied), copy);

    seen.now += Duration::from_secs(seconds);
    rollout.observe(seen.view(), &at(Progress::Applied), copy)
}

#[test]
fn a_server_that_checked_a_change_is_awaited_and_its_silence_takes_the_change_back() {
    let mut seen = member([at(Progress::Waiting), at(Progress::Applied)]);
    view(&mut seen).peers.get_mut(&id(2)).unwrap().live = false;
    let copy = checked_by(&["node2"]);
    assert_eq!(result_after(299, seen.clone(), &copy), None);
    assert_eq!(result_after(300, seen.clone(), &copy).unwrap().unwrap_err().machine, "node2");

    let undo = Revisions { is_undo: true, ..copy.clone() };
    assert_eq!(result_after(60, seen.clone(), &undo), None);
    assert_eq!(result_after(300, seen.clone(), &undo), Some(Ok(())));

    let mut cut_off = seen;
    view(&mut cut_off).peers.clear();
    cut_off.k3s.api = Known::Yes(false);
    assert_eq!(result_after(900, cut_off, &copy), None);
}

/// The servers have applied the change, and the agent node4 fell silent at this point.
fn with_silent_agent(progress: Progress) -> Observed {
    let mut seen = member([at(Progress::Applied), at(Progress::Applied)]);
    hear_agent(&mut seen, 4, progress, "");
    view(&mut seen).peers.get_mut(&id(4)).unwrap().live = false;
    seen
}

fn hear_agent(seen: &mut Observed, number: u8, progress: Progress, pool: &str) {
    let ours = settings(&[]);
    let mut agent = Claim { role: Role::Agent, pool: pool.into(), ..server(number, &healer(&ours).1, &ours) };
    agent.instance = Some(format!("aws i-{number}").as_str().into());
    agent.restart.revision = Some(Box::new(at(progress)));
    hears(seen, agent, &ours);
}

#[test]
fn an_agent_that_never_ran_a_change_delays_it_briefly_and_never_takes_it_back() {
    let copy = checked_by(&["node4"]);
    let unheard = member([at(Progress::Applied), at(Progress::Applied)]);
    for seen in [unheard, with_silent_agent(Progress::Receiving), with_silent_agent(Progress::Waiting)] {
        assert_eq!(result_after(89, seen.clone(), &copy), None);
        assert_eq!(result_after(90, seen.clone(), &copy), Some(Ok(())));
        assert_eq!(result_after(900, seen, &copy), Some(Ok(())));
    }
}

#[test]
fn an_agent_that_falls_silent_in_its_trial_takes_a_change_back_unless_something_else_explains_that() {
    let copy = checked_by(&["node4"]);
    let is_taken_back = |seen: &Observed| result_after(300, seen.clone(), &copy).unwrap().is_err();
    let mut seen = with_silent_agent(Progress::Trying);
    assert_eq!(result_after(299, seen.clone(), &copy), None);
    assert!(is_taken_back(&seen));

    let mut terminated = seen.clone();
    heal_of(&mut terminated).instances.statuses.insert("aws i-4".into(), InstanceStatus::Terminated);
    assert!(!is_taken_back(&terminated));

    hear_agent(&mut seen, 5, Progress::Applied, "gpu");
    assert!(is_taken_back(&seen), "another pool has other settings");
    hear_agent(&mut seen, 6, Progress::Applied, "");
    assert!(!is_taken_back(&seen));
}

#[test]
fn the_old_claim_of_a_reinstalled_server_holds_no_change() {
    let mut seen = member([at(Progress::Trying), at(Progress::Applied)]);
    for peer in view(&mut seen).peers.values_mut() {
        peer.live = revision_of(&peer.claim).unwrap().progress == Progress::Applied;
        peer.claim_mut().name = "node2".into();
    }

    assert_eq!(result_after(0, seen, &checked_by(&["node2"])), Some(Ok(())));
}

#[test]
fn only_a_server_that_stays_sick_restarts_without_a_turn_and_voters_go_in_order() {
    let is_due_after = |seconds, mut seen: Observed, is_broken: bool| {
        let unhealthy = is_broken.then(|| Unhealthy { cause: "no DNS".into(), is_persistent: true });
        view(&mut seen)
            .peers
            .values_mut()
            .for_each(|peer| peer.claim_mut().restart.unhealthy = unhealthy.clone());
        seen.restart.health.unhealthy = unhealthy;

        let mut urgent_restart = UrgentRestart::default();
        urgent_restart.observe(seen.view());
        seen.now += Duration::from_secs(seconds);
        urgent_restart.observe(seen.view())
    };
    let mut seen = member([at(Progress::Waiting), at(Progress::Waiting)]);
    assert!(!is_due_after(60, seen.clone(), false));
    assert!(!is_due_after(9, seen.clone(), true));
    assert!(is_due_after(10, seen.clone(), true));

    seen.node.name = "zulu".into();
    assert!(!is_due_after(60, seen.clone(), true));
    seen.k3s.voter = Known::Absent;
    assert!(is_due_after(10, seen, false));
}

#[test]
fn a_change_begins_only_with_admission_and_without_an_objection_but_an_undo_always() {
    let change = checked_by(&[]);
    let proposal = Revisions { stamp: rolling().at(Stage::Proposed), since: None, ..change.clone() };
    let accepts = RevisionClaim { stamp: Some(proposal.stamp.clone()), ..RevisionClaim::default() };
    let begin = |seen: &Observed, copy: &Revisions| {
        let mut disk = Some(proposal.clone());
        let mut keeper = RevisionKeeper::new(disk.clone(), Applied::default(), false);
        keeper.advance(seen.view(), &mut disk).unwrap();
        keeper.take_request(seen.view(), &mut disk, copy.clone()).unwrap();

        let begun = disk.filter(|saved| saved.stamp == rolling());
        assert_eq!(begun.is_none(), keeper.refused.is_some());
        begun.map(|saved| saved.checked_by.len())
    };

    let mut seen = member([accepts.clone(), accepts.clone()]);
    assert_eq!(begin(&seen, &change), Some(3));

    let objects = RevisionClaim { refuses: accepts.stamp.clone(), ..accepts.clone() };
    assert_eq!(begin(&member([accepts.clone(), objects]), &change), None);

    seen.k3s.api = Known::Yes(false);
    view(&mut seen).peers.values_mut().for_each(|peer| peer.claim_mut().ready = Some(false));
    assert_eq!(begin(&seen, &change), Some(3), "it may cure the cluster");

    let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
    let order = Pause::after(0, 0, cluster, "node2", "", 60);
    seen.pause = Some(PauseSeen { order, left: Duration::from_secs(60), kept_by: Vec::new() });
    assert_eq!(begin(&seen, &change), None);
    assert_eq!(begin(&seen, &Revisions { overrides_pause: true, ..change.clone() }), Some(3));
    assert!(begin(&seen, &Revisions { is_undo: true, ..change.clone() }).is_some());
}

#[test]
fn a_change_is_done_when_all_have_applied_it_and_goes_back_when_one_fails() {
    let with = |third| result_after(0, member([at(Progress::Applied), third]), &checked_by(&[]));
    assert_eq!(with(at(Progress::Applied)), Some(Ok(())));
    assert_eq!(with(at(Progress::Trying)), None);
    assert_eq!(with(RevisionClaim::default()), None, "it has not received the change");
    assert!(matches!(with(at(Progress::Failed)), Some(Err(_))));
    assert!(matches!(with(RevisionClaim { refuses: Some(rolling()), ..Default::default() }), Some(Err(_))));
    let earlier = Some(Stamp { number: 1, ..rolling() });
    assert_eq!(with(RevisionClaim { stamp: earlier, ..at(Progress::Failed) }), None);
}

#[test]
fn a_machine_fails_only_if_it_worked_before_and_runs_the_new_settings() {
    let after = |seconds, worked, changed: &[&str]| {
        let (mut seen, mut trial) = (member(Default::default()), RevisionTrial::default());
        let restart = &mut seen.restart;
        restart.health.unhealthy = Some(Unhealthy { cause: "no DNS".into(), is_persistent: true });
        restart.changed_settings = changed.iter().map(ToString::to_string).collect();
        trial.observe(seen.view(), worked);
        seen.now += Duration::from_secs(seconds);
        trial.observe(seen.view(), worked).0
    };
    assert_eq!([after(299, true, &[]), after(300, true, &[])], [Progress::Trying, Progress::Failed]);
    assert_eq!(after(300, true, &["registries.yaml"]), Progress::Waiting);
    assert_eq!(after(300, false, &[]), Progress::Applied);
}

#[test]
fn an_agent_does_not_claim_to_try_a_change_before_its_k3s_has_restarted() {
    let (mut seen, mut trial) = (member(Default::default()), RevisionTrial::default());
    let Data::Member { role, .. } = &mut Arc::make_mut(&mut seen.record).data else { panic!("no member") };
    *role = Role::Agent;

    // Its first look comes before it has written k3s's files.
    let looks: [&[&str]; 3] = [&[], &["kubelet-arg"], &[]];
    let progress = looks.map(|changed| {
        seen.restart.changed_settings = changed.iter().map(ToString::to_string).collect();
        seen.now += Duration::from_secs(1);
        trial.observe(seen.view(), true).0
    });
    assert_eq!(progress, [Progress::Receiving, Progress::Waiting, Progress::Trying]);
}

#[test]
fn a_k3s_whose_settings_are_unknown_has_not_applied_a_change() {
    let after_a_minute = |unrecorded| {
        let (mut seen, mut trial) = (member(Default::default()), RevisionTrial::default());
        seen.restart.settings.is_start_record_lost = unrecorded;
        seen.condition.revision.is_restart_ordered = true;
        trial.observe(seen.view(), true);
        seen.now += Duration::from_secs(60);
        trial.observe(seen.view(), true).0
    };
    assert_eq!([after_a_minute(false), after_a_minute(true)], [Progress::Applied, Progress::Waiting]);
}

#[test]
fn the_next_server_waits_until_one_that_has_restarted_has_been_well_for_a_minute() {
    let waits = |other, role| {
        explain_wait_for_server(member([at(Progress::Applied), at(other)]).view(), role).is_some()
    };
    assert!(waits(Progress::Trying, Role::Server) && waits(Progress::Failed, Role::Server));
    assert!(!waits(Progress::Waiting, Role::Server) && waits(Progress::Waiting, Role::Agent));

    let (mut seen, mut trial) = (member(Default::default()), RevisionTrial::default());
    seen.restart.changed_settings = vec!["10-flags.yaml".into()];
    trial.observe(seen.view(), true);
    seen.restart.changed_settings.clear();
    let progress = [0, 59, 1].map(|seconds| {
        seen.now += Duration::from_secs(seconds);
        trial.observe(seen.view(), true).0
    });
    assert_eq!(progress, [Progress::Trying, Progress::Trying, Progress::Applied]);
}

#[test]
fn new_names_in_the_certificate_need_the_health_checks_but_not_the_minute() {
    let progress_after_restart = |changed: &[&str], unhealthy: Option<Unhealthy>| {
        let (mut seen, mut trial) = (member(Default::default()), RevisionTrial::default());
        seen.restart.changed_settings = changed.iter().map(ToString::to_string).collect();
        assert_eq!(trial.observe(seen.view(), true).0, Progress::Waiting);

        seen.restart.changed_settings.clear();
        seen.restart.health.unhealthy = unhealthy;
        trial.observe(seen.view(), true);
        seen.now += Duration::from_secs(15);
        trial.observe(seen.view(), true).0
    };
    let no_dns = Unhealthy { cause: "no DNS".into(), is_persistent: false };

    assert_eq!(progress_after_restart(&["tls-san"], None), Progress::Applied);
    assert_eq!(progress_after_restart(&["tls-san"], Some(no_dns)), Progress::Trying);
    assert_eq!(progress_after_restart(&["kubelet-arg", "tls-san"], None), Progress::Trying);
}

#[test]
fn a_change_that_restarts_k3s_is_done_only_after_a_minute_even_if_the_others_have_it_and_muster_restarts() {
    let mut seen = member([at(Progress::Applied), at(Progress::Applied)]);
    let mut disk = Some(checked_by(&[]));
    let mut keeper = RevisionKeeper::new(disk.clone(), Applied::default(), false);
    seen.restart.changed_settings = vec!["10-flags.yaml".into()];
    keeper.advance(seen.view(), &mut disk).unwrap();

    let mut keeper = RevisionKeeper::new(disk.clone(), keeper.applied.clone(), false);
    seen.restart.changed_settings.clear();
    let stages = [0, 59, 1].map(|seconds| {
        seen.now += Duration::from_secs(seconds);
        keeper.advance(seen.view(), &mut disk).unwrap();
        disk.as_ref().unwrap().stamp.stage
    });
    assert_eq!(stages, [Stage::Rolling, Stage::Rolling, Stage::Done]);
}

#[test]
fn a_machine_that_is_behind_waits_and_is_not_promoted() {
    let mut seen = member([at(Progress::Applied), RevisionClaim::default()]);
    let mut current: Vec<bool> =
        members(seen.view()).map(|claim| has_current_revision(seen.view(), claim)).collect();
    current.sort_unstable();
    assert_eq!(current, [false, true]);
    assert!(
        explain_missing_settings(seen.view()).is_none()
            && explain_wait_for_server(seen.view(), Role::Agent).is_some()
    );
    seen.condition.revision.claim = Some(RevisionClaim::default());
    assert!(explain_missing_settings(seen.view()).is_some() && list_sources(seen.view(), None).len() == 1);
}

#[test]
fn the_status_names_a_setting_that_must_be_the_same_and_an_older_muster() {
    let mut seen = member(Default::default());
    seen.condition.revision.claim = Some(RevisionClaim::default());
    assert_eq!(warning(seen.view()), None);
    let mut theirs = settings(&[]);
    theirs.k3s.disable.push("traefik".into());
    let peer = view(&mut seen).peers.values_mut().next().unwrap();
    let mut claim = Claim::clone(&peer.claim);
    (claim.parameters, peer.parameters) = (theirs.parameters().hash(), Some(theirs.parameters()));
    peer.claim = claim.into();
    assert!(warning(seen.view()).unwrap().detail.ends_with("differ in k3s.disable"));
}

impl RevisionStore for Option<Revisions> {
    type Error = ();

    fn save(&mut self, copy: Option<&Revisions>) -> Result<(), ()> {
        *self = copy.cloned();
        Ok(())
    }

    fn is_saved(&self) -> bool {
        self.is_some()
    }

    fn save_applied(&mut self, _: &Applied) -> Result<(), ()> {
        Ok(())
    }

    fn place_files(&mut self, _: &Revision) -> Result<(), ()> {
        Ok(())
    }

    fn objection(&self, _: &Revision, _: bool) -> Option<String> {
        None
    }

    fn object_to_import(&self, _: &Revision, imported: &Imported) -> Option<String> {
        imported.values.keys().next().cloned()
    }
}

#[test]
fn a_new_import_is_checked_although_its_revision_is_known() {
    let (seen, born) = healer(&settings(&[]));
    let created = Revisions::of_new_cluster(&born.ca_hash, "a", Imported { values: [].into(), at_unix: 0 });
    let mut disk = Some(created.clone());
    let mut keeper = RevisionKeeper::new(disk.clone(), Applied::default(), true);

    let harmful = Imported { values: [("unusable".to_owned(), true.into())].into(), at_unix: 1 };
    keeper.save_if_newer(seen.view(), &mut disk, created.clone().import(harmful)).unwrap();
    assert!(disk == Some(created) && keeper.claim.cause == "unusable");
}

#[test]
fn a_former_worker_fetches_the_whole_copy_and_a_lost_file_is_written_again() {
    let (mut seen, born) = healer(&settings(&[]));
    let whole = Revisions::propose(None, &born.ca_hash, "a", Revision::default(), 0).unwrap();
    let mut disk = Some(Revisions { is_partial: true, ..whole.clone() });
    assert!(RevisionKeeper::new(disk.clone(), Applied::default(), true).claim.stamp.is_some());
    let mut keeper = RevisionKeeper::new(disk.clone(), Applied::default(), false);
    keeper.advance(seen.view(), &mut disk).unwrap();
    assert_eq!(keeper.claim.stamp, None);
    keeper.save_if_newer(seen.view(), &mut disk, whole.clone()).unwrap();
    keeper.advance(seen.view(), &mut disk).unwrap();
    assert!(disk.take() == Some(whole.clone()) && keeper.claim.stamp.is_some());
    seen.now += Duration::from_secs(30);
    keeper.advance(seen.view(), &mut disk).unwrap();
    assert!(disk == Some(whole));
}

#[test]
fn only_a_change_that_touches_no_file_and_no_process_is_applied_at_once() {
    let progress = |after: Revision, has_restarted: bool| {
        let (seen, born) = healer(&settings(&[]));
        let proposal = Revisions::propose(None, &born.ca_hash, "a", after, 0).unwrap();
        let mut disk = Some(proposal.clone());
        let mut keeper = RevisionKeeper::new(disk.clone(), Applied::default(), false);
        keeper.advance(seen.view(), &mut disk).unwrap();
        keeper.save_if_newer(seen.view(), &mut disk, proposal.begin(Vec::new(), 0)).unwrap();
        if has_restarted {
            keeper = RevisionKeeper::new(disk.clone(), Applied::default(), false);
        }

        keeper.advance(seen.view(), &mut disk).unwrap();
        disk.unwrap().stamp.stage
    };
    let with_file = Revision { files: [("audit.yaml".into(), String::new())].into(), ..Revision::default() };

    assert_eq!(progress(Revision::default(), false), Stage::Done);
    assert_eq!(progress(Revision::default(), true), Stage::Rolling);
    assert_eq!(progress(with_file, false), Stage::Rolling);
}

#[test]
fn muster_restarts_as_soon_as_the_servers_before_it_are_back() {
    let may_restart = |progress, cards: [bool; 2]| {
        let mut seen = member([at(Progress::Waiting), at(progress)]);
        seen.node.name = "zulu".into();
        for (peer, has_mac) in view(&mut seen).peers.values_mut().zip(cards) {
            peer.claim_mut().traffic.mac = has_mac.then_some([1; 6]);
        }
        have_earlier_servers_reloaded(seen.view(), Some(&rolling()))
    };
    assert!(may_restart(Progress::Trying, [false, false]) && may_restart(Progress::Trying, [true, true]));
    assert!(!may_restart(Progress::Receiving, [true, true]));
    assert!(!may_restart(Progress::Trying, [true, false]), "it could not take the floating address");
}

#[test]
fn a_rollout_calls_for_a_person_only_when_it_stalls() {
    let mut seen = member([at(Progress::Applied), at(Progress::Waiting)]);
    let mut disk = Some(checked_by(&[]));
    let mut keeper = RevisionKeeper::new(disk.clone(), Applied::default(), false);

    let fixed_by = [0, 1_799, 1].map(|seconds| {
        seen.now += Duration::from_secs(seconds);
        keeper.advance(seen.view(), &mut disk).unwrap();

        let mut status = muster_core::status::testing::cluster();
        status.notes.extend(keeper.find_warning(seen.view()));
        findings(&status, &Default::default())[0].fixed_by
    });
    assert_eq!(fixed_by, [FixedBy::Muster, FixedBy::Muster, FixedBy::You]);
}
