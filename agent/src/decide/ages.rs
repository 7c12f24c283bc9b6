//! Since when things are as they are: memory only, so that an agent that starts anew waits the whole grace again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::heal::{
    HealSeen, Judged, LeaveRequest, OwnServer, Verdict, is_tried, judge, keeps_place, notice, on_their_way,
    strangers,
};
use super::observed::Observed;
use crate::core::recovery::number;
use crate::core::{Known, NodeId};
use crate::gossip::Peer;
use crate::ledger::Data;

/// Since when each of these has been there: one that was there before keeps its moment.
fn follow<K: Ord>(known: &mut BTreeMap<K, Duration>, now: Duration, there: impl IntoIterator<Item = K>) {
    let aged = there.into_iter().map(|key| {
        let since = known.get(&key).copied().unwrap_or(now);
        (key, since)
    });
    *known = aged.collect();
}

/// Since when a thing has been so without a break.
pub(crate) fn lasts(since: &mut Option<Duration>, now: Duration, holds: bool) {
    *since = holds.then_some(since.unwrap_or(now));
}

/// Follows the verdicts from look to look.
#[derive(Debug, Clone, Default)]
pub struct Ages {
    since: BTreeMap<String, (Verdict, Duration)>,
    on_way: BTreeMap<String, Duration>,
    silent: BTreeMap<NodeId, Duration>,
    strangers: BTreeMap<String, Duration>,
    at: Duration,
    uneven: Option<(bool, Duration)>,
    unheard: Option<Duration>,
    notice: Option<Duration>,
    nodeless: Option<Duration>,
    tried: Option<Duration>,
    going: BTreeMap<String, Duration>,
}

impl Ages {
    /// Takes a whole look in, with what healing saw of it, and writes the ages into that. Gives the verdicts; none where the members or
    /// the Nodes are unread: unknown is no other verdict, and keeps the ages.
    pub fn take(
        &mut self,
        seen: &Observed,
        heal: &mut HealSeen,
        target: usize,
        grace: Duration,
    ) -> Option<Vec<Judged>> {
        let (now, peers, members) = (seen.now, &seen.peers.peers, seen.k3s.members.yes());
        let silent = peers.values().filter(|peer| !peer.live).map(|peer| peer.claim.owner.clone());
        follow(&mut self.silent, now, silent);
        lasts(&mut self.nodeless, now, heal.own_node.is_absent());
        lasts(&mut self.tried, now, is_tried(seen, &heal.release));
        if let Known::Yes(nodes) = &heal.nodes {
            let going = nodes.iter().filter(|node| node.deleting).map(|node| node.uid.clone());
            follow(&mut self.going, now, going);
        }
        lasts(&mut self.notice, now, heal.notice.is_some());
        if heal.leave.is_none()
            && let (Some(notice), Some(since)) = (&heal.notice, self.notice)
        {
            // Who holds no data costs nobody anything, and does not even begin.
            let lasts = match seen.record.data {
                Data::None => Duration::MAX,
                _ => now.saturating_sub(since),
            };
            let follows = match &seen.record.certificate {
                Some(certificate) => notice::follow(notice, lasts, &certificate.cluster_id, peers),
                None => Ok(()),
            };
            match follows {
                Ok(()) => heal.leave = Some(LeaveRequest { reason: notice.clone() }),
                Err(why) => heal.stays = Some(why),
            }
        }
        let unheard = heal.leave.is_some() && matches!(seen.k3s.ready, Known::Unknown(_));
        lasts(&mut self.unheard, now, unheard);
        let mut verdicts = None;
        if let Some(certificate) = &seen.record.certificate {
            let recovery = number(seen.record.recovery.as_ref());
            let strangers = members.map(|list| strangers(list, peers, &certificate.cluster_id, recovery));
            self.strangers(now, strangers);
            if let (Some(members), Known::Yes(nodes)) = (members, &heal.nodes) {
                let own = OwnServer { id: &seen.node.id, name: &seen.node.name };
                let judged = judge(own, members, peers, heal);
                let ordered = nodes.iter().filter(|node| node.order.is_some());
                let (cluster, first) = (&certificate.cluster_id, &certificate.first_servers);
                let there = |peer: &Peer| keeps_place(peer, &self.silent, now, grace);
                let coming = on_their_way(peers, cluster, first, members, there);
                let on_way: BTreeSet<&str> = ordered
                    .map(|node| node.name.as_str())
                    .chain(coming.map(|claim| claim.name.as_str()))
                    .collect();
                let voters = members.iter().filter(|member| !member.learner).count();
                let named = judged.iter().map(|one| (one.name.as_str(), one.verdict));
                self.update(now, named, on_way, Some(voters.cmp(&target)));
                verdicts = Some(judged);
            }
        }
        self.fill(heal);
        verdicts
    }

    /// Takes the verdicts by name, who is on its way, and how the number of voters compares with the wanted one (unknown keeps what
    /// was).
    fn update<'a>(
        &mut self,
        now: Duration,
        verdicts: impl IntoIterator<Item = (&'a str, Verdict)>,
        on_way: impl IntoIterator<Item = &'a str>,
        uneven: Option<std::cmp::Ordering>,
    ) {
        let mut since = BTreeMap::new();
        for (name, verdict) in verdicts {
            let at = match self.since.get(name) {
                Some((last, at)) if *last == verdict => *at,
                _ => now,
            };
            since.insert(name.to_owned(), (verdict, at));
        }
        self.since = since;
        follow(&mut self.on_way, now, on_way.into_iter().map(str::to_owned));
        self.uneven = match uneven {
            None => self.uneven,
            Some(std::cmp::Ordering::Equal) => None,
            Some(order) => {
                let more = order == std::cmp::Ordering::Greater;
                let at = self.uneven.filter(|(was, _)| *was == more).map_or(now, |(_, at)| at);
                Some((more, at))
            }
        };
    }

    /// Which live servers say that they vote and are not in this server's own list. While the list cannot be read nobody gets older: a
    /// server that joined in the moment before the quorum was lost is in no list for as long as that lasts.
    fn strangers<'a>(&mut self, now: Duration, strangers: Option<impl IntoIterator<Item = &'a str>>) {
        let passed = now.saturating_sub(std::mem::replace(&mut self.at, now));
        let Some(strangers) = strangers else {
            self.strangers.values_mut().for_each(|since| *since += passed);
            return;
        };
        follow(&mut self.strangers, now, strangers.into_iter().map(str::to_owned));
    }

    /// Writes what is remembered into a look.
    fn fill(&self, seen: &mut HealSeen) {
        seen.since.clone_from(&self.since);
        seen.on_way.clone_from(&self.on_way);
        seen.silent.clone_from(&self.silent);
        seen.strangers.clone_from(&self.strangers);
        seen.going.clone_from(&self.going);
        seen.nodeless_since = self.nodeless;
        seen.tried_since = self.tried;
        seen.uneven_since = self.uneven.map(|(_, at)| at);
        seen.unheard_since = self.unheard;
    }
}

#[cfg(test)]
mod tests {
    use std::cmp::Ordering;

    use super::*;

    #[test]
    fn a_stranger_gets_no_older_while_the_list_of_members_cannot_be_read() {
        let mut watch = Ages::default();
        let mut age = |now: u64, strangers: Option<[&str; 1]>| {
            watch.strangers(Duration::from_secs(now), strangers);
            now - watch.strangers["d"].as_secs()
        };
        assert_eq!(age(100, Some(["d"])), 0);
        assert_eq!(age(104, Some(["d"])), 4);
        assert_eq!(age(160, None), 4);
        assert_eq!(age(200, None), 4);
        assert_eq!(age(203, Some(["d"])), 7);
    }

    #[test]
    fn an_age_begins_anew_with_every_other_verdict() {
        let mut watch = Ages::default();
        let at = Duration::from_secs;
        let mut look = |now, verdict, uneven| {
            watch.update(at(now), [("a", verdict)], [], uneven);
            let mut seen = HealSeen::default();
            watch.fill(&mut seen);
            (seen.since["a"].1, seen.uneven_since)
        };
        assert_eq!(look(1, Verdict::Dead, Some(Ordering::Less)), (at(1), Some(at(1))));
        assert_eq!(look(5, Verdict::Dead, None), (at(1), Some(at(1))));
        assert_eq!(look(6, Verdict::Suspect, Some(Ordering::Less)), (at(6), Some(at(1))));
        assert_eq!(look(7, Verdict::Dead, Some(Ordering::Greater)), (at(7), Some(at(7))));
        assert_eq!(look(8, Verdict::Dead, Some(Ordering::Equal)), (at(7), None));
    }
}
