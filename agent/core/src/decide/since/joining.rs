//! The timers for founding and joining a cluster. They only decide when to try; safety never depends on them. A
//! ballot identifies one machine's attempt to found the cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use super::track_since;
use crate::decide::facts::{K3sSeen, UnitSeen, Watch};
use crate::founding::Ballot;
use crate::gossip::{PeerView, Role};
use crate::ledger::{Data, Record};
use crate::types::{Instant, Known, NodeId, Rule};

/// After its ballot has lost, a machine waits this long, plus a random part of the spread, before it proposes again.
const MIN_BACKOFF_MS: u64 = 500;
const BACKOFF_SPREAD_MS: u64 = 2_000;

/// Keeps the timers in `Watch`, by comparing each tick with the previous one.
#[derive(Debug, Clone, Default)]
pub struct Watcher {
    watch: Watch,
    live_eligible_peers: BTreeSet<NodeId>,
    /// The highest ballot that a live peer proposes. That peer is the nominee.
    nominee_ballot: Option<Ballot>,
    own_ballot: Option<Ballot>,
    last_tick_at: Instant,
    progress: super::progress::Progress,
}

impl Watcher {
    pub fn new(now: Instant) -> Self {
        let watch =
            Watch { peers_stable_since: now, nominee_since: now, muster_started_at: now, ..Watch::default() };
        Self { watch, last_tick_at: now, ..Self::default() }
    }

    /// Resets the timer of how long this server has not served, both here and in this tick's copy, `watch`.
    pub fn reset_not_serving_timer(&mut self, watch: &mut Watch) {
        self.watch.not_serving_since = None;
        watch.not_serving_since = None;
    }

    /// Updates the timers. `wal` says whether etcd's log exists, and `jitter` is random bits for the backoff.
    pub fn update(
        &mut self,
        now: Instant,
        view: &PeerView,
        record: &Record,
        k3s: &K3sSeen,
        wal: &Known<()>,
        jitter: u64,
    ) -> Watch {
        self.track_membership(now, k3s, wal);
        self.count_time_trying(now, view, record, k3s);
        self.progress.update(&mut self.watch, now, view, record, k3s);
        self.track_election(now, view);
        self.back_off_if_outbid(now, record, jitter);
        self.watch
    }

    fn track_membership(&mut self, now: Instant, k3s: &K3sSeen, wal: &Known<()>) {
        track_since(&mut self.watch.removal_reported_since, now, k3s.removal_notice().is_some());

        let running = matches!(k3s.server_unit, Known::Yes(UnitSeen::Active | UnitSeen::Starting));
        // Count the time without a vote only once etcd has a log: k3s may first wait long to be added as a member.
        let voteless = running && wal.yes().is_some() && !k3s.votes();
        track_since(&mut self.watch.voteless_since, now, voteless);

        if let Known::Yes(is_voter) = k3s.voter {
            self.watch.was_etcd_voter = is_voter;
        }
    }

    /// Records when the possible founders, and the nominee's ballot, last changed.
    fn track_election(&mut self, now: Instant, view: &PeerView) {
        let live_eligible_peers =
            || view.peers.iter().filter(|(_, peer)| peer.live && peer.claim.eligible).map(|(owner, _)| owner);
        if !live_eligible_peers().eq(&self.live_eligible_peers) {
            self.live_eligible_peers = live_eligible_peers().cloned().collect();
            self.watch.peers_stable_since = now;
        }

        let proposals = view.live().filter_map(|claim| claim.proposal.as_ref());
        let nominee_ballot = proposals.map(|proposal| &proposal.ballot).max();
        if nominee_ballot != self.nominee_ballot.as_ref() {
            self.nominee_ballot = nominee_ballot.cloned();
            self.watch.nominee_since = now;
        }
    }

    fn back_off_if_outbid(&mut self, now: Instant, record: &Record, jitter: u64) {
        let own_ballot = record.proposal.as_ref().map(|proposal| &proposal.ballot);
        // If this machine's proposal has vanished and no cluster exists, a higher ballot won.
        let had_proposal = self.own_ballot.is_some();
        if had_proposal && own_ballot.is_none() && record.certificate.is_none() {
            self.watch.retry_at = now + Duration::from_millis(MIN_BACKOFF_MS + jitter % BACKOFF_SPREAD_MS);
        }
        self.own_ballot = own_ballot.cloned();
    }

    /// Counts the time spent trying to become a server. The count continues when data is discarded, as after the
    /// removal of an etcd learner. Time without a serving server is not counted, and nor is the wait for another
    /// learner, because etcd admits one at a time.
    fn count_time_trying(&mut self, now: Instant, view: &PeerView, record: &Record, k3s: &K3sSeen) {
        let elapsed = now - std::mem::replace(&mut self.last_tick_at, now);
        match &record.data {
            Data::Joining { role: Role::Server, .. } if !k3s.votes() => {
                let has_serving_peer = view.live().any(|claim| claim.serves());
                let is_k3s_trying = matches!(
                    k3s.server_unit,
                    Known::Yes(UnitSeen::Active | UnitSeen::Starting | UnitSeen::Failed)
                );
                let is_queued =
                    k3s.faults.first().is_some_and(|fault| fault.rule() == Rule::K3sAnotherLearner);
                if has_serving_peer && is_k3s_trying && !is_queued {
                    self.watch.trying_for += elapsed;
                }
            }
            Data::Discarding { .. } => {
                // `gave_up` holds the number of the discard with which the machine gives up becoming a server.
                let is_giving_up = record.gave_up == Some(record.next_discard_number());
                if is_giving_up {
                    self.watch.gave_up_at = Some(now);
                }
            }
            Data::None => {}
            _ => self.watch.trying_for = Duration::ZERO,
        }
        if record.certificate.is_none() {
            self.watch.trying_for = Duration::ZERO;
            self.watch.gave_up_at = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_vote_counts_from_etcds_first_start_on() {
        let (view, record) = (PeerView::default(), Record::new("lab"));
        let mut seen = crate::decide::tests::quiet();
        (seen.server_unit, seen.voter) = (Known::Yes(UnitSeen::Starting), Known::Yes(false));
        let mut watcher = Watcher::new(Instant::ZERO);
        let mut at = |seconds, seen: &K3sSeen, wal: &Known<()>| {
            watcher.update(Instant::from_secs(seconds), &view, &record, seen, wal, 0).voteless_since
        };
        assert_eq!(at(1, &seen, &Known::Absent), None, "it waits to be added");
        assert_eq!(at(40, &seen, &Known::unknown("etcd's log", "unread")), None);
        assert_eq!(at(41, &seen, &Known::Yes(())), Some(Instant::from_secs(41)));
        assert_eq!(at(50, &seen, &Known::Yes(())), Some(Instant::from_secs(41)));
        seen.voter = Known::Yes(true);
        assert_eq!(at(51, &seen, &Known::Yes(())), None);
    }

    #[test]
    fn the_last_vote_is_remembered_while_nothing_is_known_of_it() {
        let (view, record) = (PeerView::default(), Record::new("lab"));
        let mut seen = crate::decide::tests::quiet();
        let mut watcher = Watcher::new(Instant::ZERO);
        for (voter, voted) in [
            (Known::unknown("etcd", "no answer"), false),
            (Known::Yes(true), true),
            (Known::unknown("etcd", "no answer"), true),
            (Known::Absent, true),
            (Known::Yes(false), false),
            (Known::unknown("etcd", "no answer"), false),
        ] {
            seen.voter = voter.clone();
            let watch = watcher.update(Instant::from_secs(1), &view, &record, &seen, &Known::Yes(()), 0);
            assert_eq!(watch.was_etcd_voter, voted, "{voter:?}");
        }
    }

    #[test]
    fn the_time_of_trying_counts_while_it_runs_beside_a_server_that_serves() {
        use crate::founding::testing::{certificate, id};
        use crate::gossip::testing::claim;
        let (born, mut record) = (certificate(2), Record::new("lab"));
        let joining = Data::Joining { role: Role::Server, cluster: born.cluster_id.clone() };
        let member = Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
        let discards = Data::Discarding { reason: "whatever it says".into() };
        record.certificate = Some(born);
        let alone = PeerView::default();
        let mut beside = PeerView::default();
        let mut serves = claim(&id(2), 1, 1);
        (serves.role, serves.voter, serves.api) = (Role::Server, Some(true), Some(true));
        let gossip_address = ([10, 0, 0, 2], 7846).into();
        beside.peers.insert(
            id(2),
            crate::gossip::Peer {
                claim: serves.into(),
                parameters: None,
                live: true,
                gossip_address,
                is_polling: false,
            },
        );
        let mut seen = crate::decide::tests::quiet();
        let mut watcher = Watcher::new(Instant::ZERO);
        let (up, off) = (UnitSeen::Starting, UnitSeen::Inactive);
        // One row every ten seconds: ledger state, unit, peers, and the expected seconds of trying.
        for (step, (data, unit, view, tried)) in [
            (&joining, up, &beside, 10),
            (&joining, off, &beside, 10),
            (&joining, up, &alone, 10),
            (&joining, UnitSeen::Failed, &beside, 20),
            // A learner that was removed has its data moved aside, and tries again.
            (&discards, off, &beside, 20),
            (&Data::None, off, &beside, 20),
            (&joining, up, &beside, 30),
            (&member, up, &beside, 0),
            (&joining, up, &beside, 10),
            (&discards, off, &beside, 10),
            (&Data::None, off, &beside, 10),
        ]
        .into_iter()
        .enumerate()
        {
            record.data = data.clone();
            // The second time that data is moved aside, the machine has given up.
            (record.discarded, record.gave_up) = (u64::from(step > 4), Some(2));
            seen.server_unit = Known::Yes(unit);
            let now = Instant::from_secs(10 * (step as u64 + 1));
            let watch = watcher.update(now, view, &record, &seen, &Known::Absent, 0);
            assert_eq!(watch.trying_for.as_secs(), tried, "step {step}");
            let at = if step < 9 { None } else { Some(Instant::from_secs(100)) };
            assert_eq!(watch.gave_up_at, at, "step {step}");
        }
        // This does not carry over to another era.
        record.certificate = None;
        let watch = watcher.update(Instant::from_secs(120), &beside, &record, &seen, &Known::Absent, 0);
        assert_eq!((watch.trying_for, watch.gave_up_at), (Duration::ZERO, None));
    }

    #[test]
    fn what_is_watched_begins_anew_with_every_change_of_the_view() {
        use crate::founding::Proposal;
        use crate::founding::testing::{ballot, id};
        use crate::gossip::{Peer, testing};
        // A peer: whether it is live, whether it may vote, and the counter of its ballot.
        type Node = (u8, bool, bool, Option<u64>);
        let view = |nodes: &[Node]| {
            let mut view = PeerView::default();
            for (n, live, eligible, counter) in nodes {
                let mut claim = testing::claim(&id(*n), 1, 1);
                claim.eligible = *eligible;
                claim.proposal = counter.map(|c| Proposal { ballot: ballot(c, *n), certificate: None });
                let gossip_address = ([10, 0, 0, *n], 7846).into();
                view.peers.insert(
                    id(*n),
                    Peer {
                        claim: claim.into(),
                        parameters: None,
                        live: *live,
                        gossip_address,
                        is_polling: false,
                    },
                );
            }
            view
        };
        let two = (2, true, true, None);
        // One row per second: the peers, and since when the voters and the highest ballot have been
        // unchanged.
        let steps: &[(&[Node], u64, u64)] = &[
            (&[], 0, 0),
            (&[two], 2, 0),
            (&[two], 2, 0),
            (&[two, (3, true, true, None)], 4, 0),
            (&[two, (3, true, true, Some(1))], 4, 5),
            (&[two, (3, true, true, Some(1))], 4, 5),
            (&[(2, true, true, Some(1)), (3, true, true, Some(1))], 4, 5),
            (&[(2, true, true, Some(2)), (3, true, true, Some(1))], 4, 8),
            // Dead nodes count neither as voters nor as nominees. A node that may not vote may still have
            // proposed.
            (&[(2, false, true, Some(2)), (3, true, true, Some(1))], 9, 9),
            (&[(2, false, true, Some(2)), (3, true, false, Some(1))], 10, 9),
            (&[(2, true, true, None), (3, true, false, None)], 11, 11),
            (&[(2, true, true, None), (3, false, false, None)], 11, 11),
            (&[(4, true, true, None)], 13, 11),
        ];
        let (record, seen) = (Record::new("lab"), crate::decide::tests::quiet());
        let mut watcher = Watcher::new(Instant::ZERO);
        for (step, (nodes, settled, nominee)) in steps.iter().enumerate() {
            let now = Instant::from_secs(step as u64 + 1);
            let watch = watcher.update(now, &view(nodes), &record, &seen, &Known::Absent, 0);
            let since = (
                watch.peers_stable_since.since_origin().as_secs(),
                watch.nominee_since.since_origin().as_secs(),
            );
            assert_eq!(since, (*settled, *nominee), "second {}", step + 1);
        }
    }

    #[test]
    fn an_own_ballot_that_was_overtaken_is_followed_by_a_pause() {
        use crate::founding::Proposal;
        use crate::founding::testing::{ballot, certificate};
        let own_ballot = |counter| Some(Proposal { ballot: ballot(counter, 1), certificate: None });
        let (view, seen) = (PeerView::default(), crate::decide::tests::quiet());
        let look = |watcher: &mut Watcher, seconds, record: &Record, jitter| {
            let now = Instant::from_secs(seconds);
            watcher.update(now, &view, record, &seen, &Known::Absent, jitter).retry_at
        };
        for (jitter, pause) in [(0, 500), (1_999, 2_499), (2_000, 500)] {
            let mut watcher = Watcher::new(Instant::ZERO);
            let mut record = Record::new("lab");
            record.proposal = own_ballot(1);
            assert_eq!(look(&mut watcher, 1, &record, jitter), Instant::ZERO);
            record.proposal = own_ballot(2);
            assert_eq!(look(&mut watcher, 2, &record, jitter), Instant::ZERO);
            record.proposal = None;
            let until = Instant::from_millis(3_000 + pause);
            assert_eq!(look(&mut watcher, 3, &record, jitter), until);
            assert_eq!(look(&mut watcher, 4, &record, jitter), until, "once");
            record.proposal = own_ballot(3);
            look(&mut watcher, 5, &record, jitter);
            (record.proposal, record.certificate) = (None, Some(certificate(1)));
            assert_eq!(look(&mut watcher, 6, &record, jitter), until, "it was not overtaken, it was chosen");
        }
    }
}
