//! If no server stays, each one that ends stores a snapshot at once, because it may never get to leave. The last one
//! stores a final backup.
//!
//! The invariant: once the last machine may go, the store has every acknowledged write. So k3s stops before the final
//! copy is made. The server remains a member with its data, because the machine may be switched on again.

use std::time::Duration;

use super::hand_over::{is_short_of_time, is_unattended, list_staying_servers};
use super::heal::quorum::voters;
use super::observed::Observed;
pub use super::plan::FinalStep;
use super::plan::{Act, FAST_TICK, WAITING_TICK, acts, waits};
use super::rules::{Case, RuleResult};
use crate::backup::FinalBackupSeen;
use crate::gossip::Role;
use crate::types::{Datastore, MemberSeen, Phase, Rule, Why};

const RETRY_DELAY: Duration = Duration::from_secs(3);

/// How far the end of a server has come. A later stage needs a backup of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    Ending,
    /// Its time is almost over, and it has not become the last server.
    Stuck,
    /// It has become the last server, and its k3s runs.
    Last,
    /// It is the last server, and its k3s is down.
    Stopped,
}

impl Stage {
    pub fn of(seen: &Observed) -> Option<Self> {
        read_ending(seen)?;

        Some(if has_stopped(seen) {
            Self::Stopped
        } else if is_due(seen) {
            Self::Last
        } else if is_short_of_time(seen) {
            Self::Stuck
        } else {
            Self::Ending
        })
    }

    /// Whether the backup of an earlier stage still counts. A server that was stuck has no time for another one.
    pub fn continues(self, earlier: Self) -> bool {
        self == earlier || (earlier, self) == (Self::Stuck, Self::Last)
    }
}

/// Whether the store has every write, so that this machine may go.
pub fn is_stored(seen: &Observed) -> bool {
    has_stopped(seen) && read_progress(seen).is_some_and(|progress| progress.has_database)
}

/// Whether this is the last server, its machine ends, and its k3s is down.
pub(super) fn has_stopped(seen: &Observed) -> bool {
    is_due(seen) && seen.is_stopped(Role::Server)
}

/// Whether this is the last server of a cluster with a store, and its machine ends.
pub(super) fn is_due(seen: &Observed) -> bool {
    read_progress(seen).is_some()
}

/// Whether etcd has removed this ending server, and no server is left to confirm that. The machine may go, and
/// keeps its data.
pub(super) fn is_removed_without_witness(seen: &Observed) -> bool {
    let is_ending = seen.heal.requests.leave.as_ref().is_some_and(|leave| leave.unattended);
    is_ending && seen.has_tombstone() && !seen.other_servers().any(|claim| claim.serves())
}

/// The progress on a server that ends, in a cluster with a store.
fn read_ending(seen: &Observed) -> Option<&FinalBackupSeen> {
    let progress = seen.backups.as_ref()?.final_backup.as_ref()?;
    let is_ending = is_unattended(seen) && seen.record.is_member_server();

    // Old data must not become the newest backup of a cluster that has continued elsewhere. Machines that only wait
    // to restore it need this backup.
    let mut clusters = seen.live().filter_map(|claim| claim.certificate.as_ref());
    let is_outdated = clusters.any(|other| other.era > seen.record.era);
    (is_ending && !is_outdated && seen.datastore() == Datastore::Etcd).then_some(progress)
}

/// The progress on the last server, unless that will not agree to go. It would then be stopped and alive, and no
/// machine could take its place.
fn read_progress(seen: &Observed) -> Option<&FinalBackupSeen> {
    let is_last = seen.record.voters.keys().eq([&seen.node.name]);
    read_ending(seen).filter(|_| is_last && super::group::find_objection(seen).is_none())
}

/// The snapshot of a server that ends while no other one stays. It runs in the background, next to any plan.
pub(super) fn store_snapshot(seen: &Observed) -> Option<Act> {
    let progress = read_ending(seen)?;
    let is_needed = seen.serves() && !progress.has_snapshot && list_staying_servers(seen).next().is_none();

    (is_needed && may_begin(seen, progress)).then_some(Act::FinalBackup { step: FinalStep::StoreSnapshot })
}

fn may_begin(seen: &Observed, progress: &FinalBackupSeen) -> bool {
    !progress.is_busy && progress.failure.as_ref().is_none_or(|failure| seen.age(failure.at) >= RETRY_DELAY)
}

pub(super) fn is_only_voter(members: &[MemberSeen], name: &str) -> bool {
    voters(members).map(|member| member.node.as_str()).eq([name])
}

/// The steps while k3s serves.
pub(super) fn begin(case: &Case<'_>) -> Option<RuleResult> {
    let seen = case.seen;
    let progress = read_progress(seen)?;
    if !is_only_voter(seen.k3s.members.yes()?, &seen.node.name) {
        return None;
    }

    plan_step(seen, progress, progress.has_snapshot.then_some(FinalStep::StopK3s))
}

/// The steps once k3s is down. It stays down until the machine boots again, or its notice is withdrawn.
pub(super) fn finish(case: &Case<'_>) -> Option<RuleResult> {
    let seen = case.seen;
    let progress = read_progress(seen)?;
    if !has_stopped(seen) || seen.target(case.certificate).is_some() {
        return None;
    }
    if !progress.has_database {
        return plan_step(seen, progress, Some(FinalStep::StoreDatabase));
    }

    let detail = "this is the last server; k3s is stopped, and the store has its final backup";
    let next = "the machine may end. If it starts again, the cluster continues here";
    RuleResult::plan(waits(Phase::Degraded, Why::new(Rule::FinalBackupStored, detail, next), WAITING_TICK))
}

fn plan_step(seen: &Observed, progress: &FinalBackupSeen, step: Option<FinalStep>) -> Option<RuleResult> {
    let next = match &progress.failure {
        Some(failure) => format!("its final backup has failed, and is tried again: {}", failure.cause),
        None => "it stops k3s, and puts a final backup into the store".to_owned(),
    };
    let why =
        Why::new(Rule::FinalBackup, "this is the last server, and its machine is being terminated", next);

    let act = step.filter(|_| may_begin(seen, progress)).map(|step| Act::FinalBackup { step });
    RuleResult::plan(acts(Phase::Degraded, why, act, FAST_TICK))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::BackupsSeen;
    use crate::config::testing::restoring_store;
    use crate::config::{HealingMode, Settings};
    use crate::decide::heal::LeaveRequest;
    use crate::decide::heal::tests::healer;
    use crate::decide::tests::{address, claim, etcd_voter, heal_of, hears, record, server, settings, view};
    use crate::decide::{UnitSeen, decide};
    use crate::founding::Certificate;
    use crate::founding::testing::{certificate, id};
    use crate::gossip::Claim;
    use crate::types::Known;

    /// Without healing, no successor is awaited.
    fn with_store() -> Settings {
        let mut ours = settings(&[]);
        ours.backups.store = Some(restoring_store());
        ours.healing.mode = HealingMode::Off;
        ours
    }

    fn last_server(request: LeaveRequest) -> Observed {
        let (mut seen, _) = healer(&with_store());
        view(&mut seen).peers.clear();
        record(&mut seen).voters = [("node1".to_owned(), address(1))].into();
        heal_of(&mut seen).requests.leave = Some(request);
        seen.k3s.members = Known::Yes(vec![etcd_voter(1)]);
        seen.backups = Some(BackupsSeen { final_backup: Some(Default::default()), ..Default::default() });
        seen
    }

    fn progress(seen: &mut Observed) -> &mut FinalBackupSeen {
        seen.backups.as_mut().unwrap().final_backup.as_mut().unwrap()
    }

    fn next_step(seen: &Observed) -> Option<FinalStep> {
        let step_of = |act| if let Act::FinalBackup { step } = act { Some(step) } else { None };
        decide(seen, &with_store()).acts.into_iter().find_map(step_of)
    }

    #[test]
    fn the_machine_may_go_only_with_a_backup_from_after_the_stop() {
        let mut seen = last_server(LeaveRequest::unattended("powered off"));
        assert_eq!(next_step(&seen), Some(FinalStep::StoreSnapshot));

        progress(&mut seen).has_snapshot = true;
        assert_eq!(next_step(&seen), Some(FinalStep::StopK3s));

        seen.k3s.server_unit = Known::Yes(UnitSeen::Inactive);
        assert_eq!(next_step(&seen), Some(FinalStep::StoreDatabase));
        assert!(!is_stored(&seen));

        progress(&mut seen).has_database = true;
        let plan = decide(&seen, &with_store());
        assert!(is_stored(&seen) && plan.acts.is_empty() && plan.commit.is_none(), "{plan:?}");

        seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
        assert!(!is_stored(&seen), "k3s takes writes again");
    }

    #[test]
    fn a_server_that_will_not_agree_to_go_keeps_serving_until_it_shuts_down() {
        let mut seen = last_server(LeaveRequest::unattended("its group ends it"));
        seen.discovery.group.has_lifecycle = true;
        heal_of(&mut seen).requests.notice = Some("its group ends it".to_owned());
        heal_of(&mut seen).volumes.own = Known::Yes(vec!["shop/data".into()]);
        progress(&mut seen).has_snapshot = true;

        let plan = decide(&seen, &with_store());
        assert_eq!((plan.phase, next_step(&seen)), (Phase::Serving, None));
        assert!(plan.why.iter().any(|why| why.next.contains("keeps the cluster running")), "{plan:?}");

        seen.k3s.server_unit = Known::Yes(UnitSeen::Inactive);
        assert!(!has_stopped(&seen), "k3s must start again");

        seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
        heal_of(&mut seen).since.departure.is_powering_off = true;
        assert_eq!(next_step(&seen), Some(FinalStep::StopK3s));
    }

    #[test]
    fn a_removed_server_may_go_after_the_last_one_has_stopped() {
        let mut seen = last_server(LeaveRequest::unattended("powered off"));
        assert!(!crate::decide::group::may_go(&seen));

        heal_of(&mut seen).own.tombstone = Known::Yes(());
        assert!(crate::decide::group::may_go(&seen));
    }

    #[test]
    fn k3s_keeps_running_for_a_persons_request_and_next_to_another_voter() {
        assert_eq!(next_step(&last_server(LeaveRequest::new("workshop"))), None);

        let mut seen = last_server(LeaveRequest::unattended("powered off"));
        seen.k3s.members = Known::Yes(vec![etcd_voter(1), etcd_voter(2)]);
        progress(&mut seen).has_snapshot = true;
        assert_eq!(next_step(&seen), None);
    }

    #[test]
    fn a_server_that_cannot_leave_stores_a_snapshot_at_once_and_in_its_last_seconds() {
        let mut seen = last_server(LeaveRequest::unattended("powered off"));
        let (three, _) = healer(&with_store());
        seen.peers = three.peers;
        seen.k3s.members = three.k3s.members;
        record(&mut seen).voters = (1..=3).map(|n| (format!("node{n}"), address(n))).collect();
        view(&mut seen).peers.get_mut(&id(3)).unwrap().live = false;
        assert_eq!(next_step(&seen), None, "node2 stays");

        view(&mut seen).peers.get_mut(&id(2)).unwrap().claim_mut().ending = true;
        assert_eq!(next_step(&seen), Some(FinalStep::StoreSnapshot));

        progress(&mut seen).has_snapshot = true;
        assert_eq!(next_step(&seen), None);

        let first = Stage::of(&seen).unwrap();
        assert!(!Stage::of(&last_server(LeaveRequest::unattended("powered off"))).unwrap().continues(first));
        heal_of(&mut seen).since.departure.deadline = Some(seen.now + Duration::from_secs(40));
        assert!(!Stage::of(&seen).unwrap().continues(first));
    }

    #[test]
    fn only_a_cluster_of_a_later_era_makes_the_final_backup_needless() {
        let ours = with_store();
        let mut seen = last_server(LeaveRequest::unattended("powered off"));
        let era = seen.record.era + 1;

        hears(&mut seen, Claim { era, restores: Some("older".into()), ..claim(4, &ours) }, &ours);
        assert!(is_due(&seen));
        assert_eq!(next_step(&seen), Some(FinalStep::StoreSnapshot));

        let restored = std::sync::Arc::new(Certificate { era, ..Certificate::clone(&certificate(4)) });
        hears(&mut seen, Claim { era, ..server(4, &restored, &ours) }, &ours);
        assert!(!is_due(&seen) && store_snapshot(&seen).is_none());
    }
}
