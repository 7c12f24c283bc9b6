//! Updates `Since`, which records when each fact about the cluster became true. Also turns a cloud's termination
//! notice into a request to leave, because that depends on the notice's age.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{track_each, track_since};
use crate::decide::change::{expired, has_unproven_release};
use crate::decide::hand_over::has_other_possible_server;
use crate::decide::heal::quorum::{has_member, voters};
use crate::decide::heal::{
    HealSeen, LeaveRequest, Order, OwnServer, Verdict, judge, list_joining_servers, list_unlisted_voters,
    notice, still_counts_as_joining,
};
use crate::decide::observed::Observed;
use crate::decide::precedence;
use crate::decide::since::ages::Since;
use crate::gossip::Peer;
use crate::ledger::Data;
use crate::types::recovery::recovery_number;
use crate::types::{Datastore, Instant, Known, Why};

/// A k3s in a crash loop looks dead between its starts. If it looks dead for longer than this, its machine was off.
const LONGEST_CRASH_PAUSE: Duration = Duration::from_secs(60);

/// A longer gap between two ticks means that this process was suspended.
const LONGEST_TICK: Duration = Duration::from_secs(15);

impl Since {
    /// Updates every timer, and copies the timers into `heal`, with a verdict on each server's health. A timer that
    /// depends on the members or the Nodes is kept while those cannot be read.
    pub fn update(&mut self, seen: &Observed, heal: &mut HealSeen, wanted_servers: usize, grace: Duration) {
        self.note_tick(seen.now);
        self.update_own_timers(seen, heal);
        self.update_node_timers(seen, heal);
        self.update_departure(seen, heal);
        self.update_server_timers(seen, heal, wanted_servers, grace);
        // If this server fails, too, the cause may be common to all, so the others' grace period starts again.
        if !seen.serves() {
            self.failing.clear();
        }
        heal.since = self.clone();
    }

    fn note_tick(&mut self, now: Instant) {
        if self.last_tick.replace(now).is_some_and(|last| now > last + LONGEST_TICK) {
            self.resumed = Some(now);
        }
    }

    fn update_own_timers(&mut self, seen: &Observed, heal: &HealSeen) {
        let now = seen.now;
        // `nodeless` times how long this machine has had no Node, or only one that has lost the server label.
        let lacks_own_node = heal.own.node.is_absent() || has_lost_server_label(seen, heal);
        track_since(&mut self.nodeless, now, lacks_own_node);
        track_since(&mut self.release_on_trial, now, has_unproven_release(seen));
        track_since(&mut self.certificate_expired, now, expired::is_stuck(seen));

        let (record, peers) = (&*seen.record, &*seen.peers);
        track_since(&mut self.prevailing, now, seen.serves() && !precedence::is_outranked(record, peers));
        track_since(&mut self.yielding, now, precedence::yields_after_restore(record));
    }

    fn update_node_timers(&mut self, seen: &Observed, heal: &HealSeen) {
        let now = seen.now;
        // `silent` times each peer that gossip cannot reach.
        let unreachable_peers = seen.peers.peers.values().filter(|peer| !peer.live);
        track_each(&mut self.silent, now, unreachable_peers.map(|peer| peer.claim.owner.clone()));
        // `abandoned` times each Node whose kubelet has stopped reporting, and whose Muster is unreachable, too.
        let nodes_without_machine = heal.silent_nodes().filter(|node| !seen.has_live_machine(node));
        track_each(&mut self.abandoned, now, nodes_without_machine.map(|node| node.uid.clone()));

        let Known::Yes(nodes) = &heal.nodes else { return };
        let nodes_being_deleted = nodes.iter().filter(|node| node.deleting);
        track_each(&mut self.deleting, now, nodes_being_deleted.map(|node| node.uid.clone()));
        // `freed` times each Node whose pods and volumes Kubernetes has been asked to release.
        let nodes_being_freed = nodes.iter().filter(|node| node.volume_state.is_freed);
        track_each(&mut self.freed, now, nodes_being_freed.map(|node| node.uid.clone()));
    }

    /// Updates the timers of this machine's departure. It may add a request to leave to `heal`.
    fn update_departure(&mut self, seen: &Observed, heal: &mut HealSeen) {
        self.departure.update(seen, &heal.requests);
        track_since(&mut self.notice, seen.now, heal.requests.notice.is_some());
        self.request_leave_on_notice(seen, heal);

        let cannot_read_node = heal.requests.leave.is_some() && seen.k3s.ready.is_unknown();
        track_since(&mut self.own_node_unreadable, seen.now, cannot_read_node);
    }

    /// Turns the cloud's termination notice into a request to leave, or records in `heal` why it does not yet.
    fn request_leave_on_notice(&self, seen: &Observed, heal: &mut HealSeen) {
        let (Some(notice), Some(since)) = (&heal.requests.notice, self.notice) else { return };
        // A request is `unattended` if the machine goes down whether or not it has left: at a power-off, or after
        // a termination notice.
        let is_going_down_already = heal.requests.leave.as_ref().is_some_and(|leave| leave.unattended);
        if is_going_down_already {
            return;
        }

        let notice_age = seen.now - since;
        if let Err(why) = check_notice(seen, notice, notice_age) {
            heal.requests.notice_ignored_because = Some(why);
            return;
        }
        let ignores_budgets = heal.requests.leave.as_ref().is_some_and(|leave| leave.ignores_budgets);
        heal.requests.leave = Some(LeaveRequest { ignores_budgets, ..LeaveRequest::unattended(notice) });
    }

    /// Updates the timers that depend on etcd's members, and writes a verdict on each server into `heal`.
    fn update_server_timers(
        &mut self,
        seen: &Observed,
        heal: &mut HealSeen,
        wanted_servers: usize,
        grace: Duration,
    ) {
        let Some(certificate) = &seen.record.certificate else { return };
        let now = seen.now;
        let peers = &seen.peers.peers;
        let members = seen.k3s.members.yes();

        let recovery = recovery_number(seen.record.recovery.as_ref());
        let unlisted_voters =
            members.map(|list| list_unlisted_voters(list, peers, &certificate.cluster_id, recovery));
        self.update_unlisted_voters(now, unlisted_voters);

        let (Some(members), Known::Yes(nodes)) = (members, &heal.nodes) else { return };
        self.update_server_count(now, voters(members).count().cmp(&wanted_servers));

        // A joining server that falls silent may be rebooting, so it still counts during `grace`.
        let still_counts = |peer: &Peer| still_counts_as_joining(peer, &self.silent, now, grace);
        let unlisted_joiners = list_joining_servers(seen, certificate, members, still_counts);
        let promoted_nodes = nodes.iter().filter(|node| node.order == Some(Order::Server));
        let joining: BTreeSet<String> = promoted_nodes
            .map(|node| node.name.clone())
            .chain(unlisted_joiners.map(|claim| claim.name.clone()))
            .collect();
        track_each(&mut self.joining, now, joining);

        let own = OwnServer { id: &seen.node.id, name: &seen.node.name };
        let judged = judge(own, members, peers, heal);
        self.update_verdicts(now, judged.iter().map(|server| (server.name.as_str(), server.verdict)));
        let disputed = judged.iter().filter(|server| server.disputes_failure());
        track_each(&mut self.disputed, now, disputed.map(|server| server.name.clone()));
        heal.server_verdicts = Some(judged);
    }

    fn update_server_count(&mut self, now: Instant, voters_to_wanted: Ordering) {
        // Restart the timer when "too few" turns into "too many", or the reverse.
        if self.has_too_many_servers != voters_to_wanted.is_gt() {
            self.has_too_many_servers = voters_to_wanted.is_gt();
            self.wrong_server_count = None;
        }
        track_since(&mut self.wrong_server_count, now, voters_to_wanted.is_ne());
    }

    /// Restarts a server's timer whenever its verdict changes.
    fn update_verdicts<'a>(&mut self, now: Instant, verdicts: impl IntoIterator<Item = (&'a str, Verdict)>) {
        let mut updated = BTreeMap::new();
        for (name, verdict) in verdicts {
            let since = match self.verdicts.get(name) {
                Some((last, since)) if *last == verdict => *since,
                _ => now,
            };
            updated.insert(name.to_owned(), (verdict, since));
        }
        self.verdicts = updated;
        self.update_failing(now);
    }

    fn update_failing(&mut self, now: Instant) {
        let mut failing = Vec::new();
        for (name, (verdict, since)) in &self.verdicts {
            let is_between_starts = *verdict == Verdict::Dead
                && self.failing.contains_key(name)
                && now < *since + LONGEST_CRASH_PAUSE;
            if *verdict == Verdict::Failing || is_between_starts {
                failing.push(name.clone());
            }
        }
        track_each(&mut self.failing, now, failing);
    }

    /// Times the live peers that claim to vote but are missing from this server's member list: a sign of two
    /// clusters. The timers pause while the list cannot be read (`None`), because a server that joined just before
    /// a loss of quorum stays unlisted until the quorum is back.
    fn update_unlisted_voters<'a>(&mut self, now: Instant, names: Option<impl IntoIterator<Item = &'a str>>) {
        let elapsed = now - std::mem::replace(&mut self.unlisted_voters_updated_at, now);
        let Some(names) = names else {
            // Moving each start forward keeps the age unchanged.
            self.unlisted_voters.values_mut().for_each(|since| *since += elapsed);
            return;
        };
        track_each(&mut self.unlisted_voters, now, names.into_iter().map(str::to_owned));
    }
}

/// Whether this server was removed from a cluster on an external database. There, the members are the Nodes with the
/// server label. A Node gets that label together with its machine's ID, so the ID without the label means a removal.
fn has_lost_server_label(seen: &Observed, heal: &HealSeen) -> bool {
    seen.datastore() == Datastore::Database
        && heal.own.node_identity.yes() == Some(&seen.node.id)
        && seen.k3s.members.yes().is_some_and(|members| !has_member(members, &seen.node.name))
}

/// Returns `Ok` once this machine may act on a termination notice. It first waits for its peers to gossip their
/// notices, because a notice that most machines have may be a false alarm.
fn check_notice(seen: &Observed, notice: &str, notice_age: Duration) -> Result<(), Why> {
    let Some(certificate) = &seen.record.certificate else { return Ok(()) };

    // If Muster's lifecycle hook delays the termination, the cloud's API has confirmed the notice.
    let is_confirmed = seen.discovery.group.is_held_by_termination_hook;
    // A server loses nothing by a false alarm if another machine keeps the cluster running.
    let is_harmless = || seen.record.is_member_server() && has_other_possible_server(seen);
    let needs_false_alarm_check = !is_confirmed && !is_harmless();
    if needs_false_alarm_check {
        notice::rule_out_false_alarm(notice, &certificate.cluster_id, &seen.peers.peers)?;
    }

    // A machine without data has nothing to lose, so it does not wait for its peers' notices.
    if seen.record.data == Data::None {
        return Ok(());
    }
    notice::await_delay(notice, notice_age)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_outlasts_the_pauses_of_a_crash_loop_but_not_a_machine_that_was_off() {
        let mut since = Since::default();
        let mut look = |second, verdict| {
            since.update_verdicts(Instant::from_secs(second), [("a", verdict)]);
            since.failing.get("a").map(|since| since.since_origin().as_secs())
        };
        assert_eq!(look(1, Verdict::Dead), None);
        assert_eq!(look(2, Verdict::Failing), Some(2));
        assert_eq!(look(3, Verdict::Dead), Some(2));
        assert_eq!(look(8, Verdict::Failing), Some(2));
        assert_eq!(look(9, Verdict::Dead), Some(2));
        assert_eq!(look(69, Verdict::Dead), None);
        assert_eq!(look(70, Verdict::Failing), Some(70));
        assert_eq!(look(71, Verdict::Healthy), None);
    }

    #[test]
    fn a_long_gap_between_ticks_is_a_suspension_and_the_first_tick_is_none() {
        let mut since = Since::default();
        let resumed = [100, 115, 131, 136].map(|second| {
            since.note_tick(Instant::from_secs(second));
            since.resumed.map(|at| at.since_origin().as_secs())
        });
        assert_eq!(resumed, [None, None, Some(131), Some(131)]);
    }

    #[test]
    fn a_stranger_gets_no_older_while_the_list_of_members_cannot_be_read() {
        let mut watch = Since::default();
        let mut age = |now: u64, strangers: Option<[&str; 1]>| {
            watch.update_unlisted_voters(Instant::from_secs(now), strangers);
            now - watch.unlisted_voters["d"].since_origin().as_secs()
        };
        assert_eq!(age(100, Some(["d"])), 0);
        assert_eq!(age(104, Some(["d"])), 4);
        assert_eq!(age(160, None), 4);
        assert_eq!(age(200, None), 4);
        assert_eq!(age(203, Some(["d"])), 7);
    }

    #[test]
    fn an_age_begins_anew_with_every_other_verdict() {
        let mut watch = Since::default();
        let at = Instant::from_secs;
        let mut look = |now, verdict, voters_to_wanted| {
            watch.update_verdicts(at(now), [("a", verdict)]);
            watch.update_server_count(at(now), voters_to_wanted);
            let seen = HealSeen { since: watch.clone(), ..HealSeen::default() };
            (seen.since.verdicts["a"].1, seen.since.wrong_server_count)
        };
        assert_eq!(look(1, Verdict::Dead, Ordering::Less), (at(1), Some(at(1))));
        assert_eq!(look(5, Verdict::Dead, Ordering::Less), (at(1), Some(at(1))));
        assert_eq!(look(6, Verdict::Suspect, Ordering::Less), (at(6), Some(at(1))));
        assert_eq!(look(7, Verdict::Dead, Ordering::Greater), (at(7), Some(at(7))));
        assert_eq!(look(8, Verdict::Dead, Ordering::Equal), (at(7), None));
    }
}
