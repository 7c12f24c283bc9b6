//! The true state during a recovery: the serving clusters, the writes of clients, and the decisions that each
//! machine has received.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_core::decide::Observed;
use muster_core::gossip::recovery_signature;
use muster_core::gossip::{Claim, Role, Signer};
use muster_core::ledger::{Data as Kept, Record};
use muster_core::types::recovery::recovery_number as number_of;
use muster_core::types::{Instant, LogEnd, MemberStatus, NodeId, Recovery};
use ring::signature::Ed25519KeyPair;

use crate::control::Control;
use crate::machine::{Data, Machine, identity};
use crate::person::Persons;
use crate::world::World;

/// The time that an agent has to notice a change.
const NOTICE_GRACE: Duration = Duration::from_secs(15);
/// Two clusters that exchange gossip must be reported within this time.
const REPORT_DEADLINE: Duration = Duration::from_secs(90);
/// One of two clusters that exchange gossip must leave the election of the floating address within this time.
const ELECTION_DEADLINE: Duration = Duration::from_secs(30);
/// Rules that report two clusters.
pub const DISPUTES: &[&str] = &[
    "recovery-against-quorum",
    "recovery-disputed",
    "members-split",
    "members-split-told",
    "two-recoveries",
    "recovery-unproven",
];

/// The world's state for recoveries.
#[derive(Debug, Default)]
pub struct Recovers {
    /// The keys behind the identities, in their order.
    pub signers: Vec<Option<Signer>>,
    /// By etcd member: how many writes of clients its log holds.
    logs: BTreeMap<u64, u64>,
    /// Clusters with a quorum, and since when they have had it.
    serves: BTreeMap<usize, Instant>,
    /// Machines whose agent runs, and since when.
    up: BTreeMap<u8, Instant>,
    /// Servers that have received a real decision and have not applied it, and since when.
    heard: BTreeMap<u8, Instant>,
    /// The cut links, and when they last changed.
    cuts: (Vec<u32>, Instant),
    /// Every decision that a survivor really made.
    decided: Vec<(u64, NodeId)>,
    /// A token holder that announces a recovery which no survivor decided.
    pub liar: Option<(u8, Recovery)>,
    /// The operators' state.
    pub persons: Persons,
}

fn since<K: Ord>(map: &mut BTreeMap<K, Instant>, key: K, holds: bool, now: Instant) {
    if holds {
        map.entry(key).or_insert(now);
    } else {
        map.remove(&key);
    }
}

fn lasts<K: Ord>(map: &BTreeMap<K, Instant>, key: &K, now: Instant) -> Duration {
    map.get(key).map_or(Duration::ZERO, |since| now - *since)
}

impl Recovers {
    /// Creates an identity with its own key.
    pub fn identity(&mut self, seed: &[u8; 32]) -> NodeId {
        let signer = Ed25519KeyPair::from_seed_unchecked(seed).ok().map(Signer::new);
        let id = signer.as_ref().map_or_else(|| identity(seed), |signer| signer.node_id().clone());
        self.signers.push(signer);
        id
    }

    /// Signs a decision as this identity's ledger does: only its own decision.
    pub fn sign(&self, identity: u8, record: &mut Record) {
        let (Some(Some(signer)), Some(recovery)) =
            (self.signers.get(usize::from(identity)), &mut record.recovery)
        else {
            return;
        };
        if recovery.survivor == *signer.node_id() && recovery.signature.is_empty() {
            recovery_signature::sign_with(recovery, &record.cluster, signer);
        }
    }

    /// Signs a decision with this identity's key, regardless of the survivor that it names.
    pub fn sign_as(&self, identity: u8, recovery: &mut Recovery, cluster: &str) {
        if let Some(Some(signer)) = self.signers.get(usize::from(identity)) {
            recovery_signature::sign_with(recovery, cluster, signer);
        }
    }

    /// Signs any decision with the key of the survivor that it names. This simulates an agent that checks no
    /// signature.
    fn forge(&self, recovery: &mut Recovery, cluster: &str) {
        let of_it = |signer: &&Signer| *signer.node_id() == recovery.survivor;
        if let Some(signer) = self.signers.iter().flatten().find(of_it) {
            recovery_signature::sign_with(recovery, cluster, signer);
        }
    }

    fn is_true(&self, recovery: &Recovery) -> bool {
        self.decided
            .iter()
            .any(|(number, survivor)| (*number, survivor) == (recovery.number, &recovery.survivor))
    }

    /// Gives the only member of a restored cluster the writes of its backup.
    pub fn begin_log(&mut self, member: u64, writes: u64) {
        self.logs.insert(member, writes);
    }

    /// All members go back to an early state together.
    pub fn rewind_logs(&mut self) {
        self.logs.values_mut().for_each(|writes| *writes = 1);
    }

    /// Clusters that have a quorum.
    pub fn serving(&self) -> impl Iterator<Item = usize> {
        self.serves.keys().copied()
    }

    /// Puts the false recovery into the liar's claim.
    pub fn lie(&self, number: u8, claim: &mut Claim) {
        if let Some((liar, recovery)) = &self.liar
            && *liar == number
            && claim.certificate.is_some()
        {
            claim.recovery = Some(recovery.clone());
        }
    }
}

impl World {
    /// Gives every machine a key, so that decisions are signed. Call it before any machine starts.
    pub fn hand_out_keys(&mut self) {
        let mut recovers = Recovers::default();
        for at in 0..self.identities.len() {
            let seed = self.dice.bytes();
            self.identities[at] = recovers.identity(&seed);
        }
        self.recovers = Some(recovers);
    }

    /// The end of etcd's log on a machine's disk.
    pub fn log_end(&self, number: u8) -> Option<LogEnd> {
        let recovers = self.recovers.as_ref()?;
        let Data::Server { cluster, member } = self.machines[usize::from(number) - 1].disk.data else {
            return None;
        };
        let index = recovers.logs.get(&member).copied().unwrap_or_default();
        Some(LogEnd { term: cluster as u64 + 1, index })
    }

    /// The status of a machine's etcd member, according to the log on its disk.
    pub fn status_in_log(&self, number: u8) -> MemberStatus {
        let disk = &self.machines[usize::from(number) - 1].disk;
        let Data::Server { cluster, member } = disk.data else { return MemberStatus::Unconfirmed };
        if disk.removed_member == Some(member) {
            MemberStatus::Removed
        } else if self.etcds[cluster].members.iter().any(|one| one.id == member && !one.learner) {
            MemberStatus::Voter
        } else {
            MemberStatus::Unconfirmed
        }
    }

    /// Changes the observations of agents that are broken on purpose.
    pub fn break_recovery(&self, number: u8, seen: &mut Observed) {
        let Some(recovers) = &self.recovers else { return };
        let own = seen.record.recovery.clone();
        let survives = matches!(seen.record.data, Kept::Recovering { .. });
        let change: &dyn Fn(&mut Claim) = match self.control {
            Control::NoSignature => &|claim| {
                if let Some(recovery) = &mut claim.recovery {
                    recovers.forge(recovery, &self.settings[usize::from(number) - 1].cluster);
                }
            },
            Control::NoFence if survives => &|claim| {
                (claim.fenced, claim.recovery) = (true, own.clone());
            },
            Control::NoFence => &|claim| claim.recovery = None,
            _ => return,
        };
        let peers = std::sync::Arc::make_mut(&mut seen.peers);
        for peer in peers.peers.values_mut().filter(|peer| peer.claim.recovery.is_some() || survives) {
            change(peer.claim_mut());
        }
    }

    /// The cluster on a machine's disk after a reset of etcd. It is a separate cluster if other machines keep
    /// their earlier data.
    pub fn fork(&mut self, number: u8, cluster: usize, member: u64) -> usize {
        let Some(recovers) = &mut self.recovers else { return cluster };
        let log = recovers.logs.get(&member).copied().unwrap_or_default();
        recovers.logs.insert(self.next_member, log);
        let members = &self.etcds[cluster].members;
        if !members.iter().any(|one| one.number != number && self.keeps(cluster, one)) {
            return cluster;
        }
        let mut fork = self.etcds[cluster].clone();
        // Deletions that the others have begun since then are not in this log.
        fork.kube.nodes.values_mut().for_each(|node| node.deleting = None);
        self.etcds.push(fork);
        self.etcds.len() - 1
    }

    /// Tracks and checks clusters that serve at the same time. Runs several times a second.
    pub fn follow_clusters(&mut self) {
        let Some(mut recovers) = self.recovers.take() else { return };
        let now = self.now;
        if recovers.cuts.0 != self.cut {
            recovers.cuts = (self.cut.clone(), now);
        }
        for machine in &self.machines {
            let on = machine.up && machine.agent && machine.paused.is_none();
            since(&mut recovers.up, machine.number, on, now);
            let behind = on && is_behind(machine, &recovers);
            since(&mut recovers.heard, machine.number, behind, now);
        }
        for cluster in 0..self.etcds.len() {
            let members = self.etcds[cluster].members.iter();
            let leader = members.filter(|m| !m.learner && self.serves(cluster, m)).map(|m| m.number).next();
            since(&mut recovers.serves, cluster, leader.is_some(), now);
            if let Some(leader) = leader {
                self.clients_write(cluster, leader, &mut recovers.logs);
            }
        }
        self.agents_follow();
        let broken = if recovers.serves.len() > 1 {
            self.judge_two(&recovers).or_else(|| self.judge_election(&recovers))
        } else {
            None
        };
        self.recovers = Some(recovers);
        if let Some(broken) = broken {
            self.broken(|| broken);
        }
    }

    /// A write is acknowledged when a majority has it; the others may lack it for a moment.
    fn clients_write(&mut self, cluster: usize, leader: u8, logs: &mut BTreeMap<u64, u64>) {
        let members = &self.etcds[cluster].members;
        let reached: Vec<u64> = members
            .iter()
            .filter(|m| self.linked(leader, m.number) && self.member_up(m.number, cluster))
            .map(|m| m.id)
            .collect();
        let majority = members.iter().filter(|m| !m.learner).count() / 2 + 1;
        let top = reached.iter().filter_map(|id| logs.get(id)).max().copied().unwrap_or_default() + 1;
        let first = self.dice.below(reached.len() as u64) as usize;
        for step in 0..reached.len() {
            if step < majority || self.dice.chance(700) {
                logs.insert(reached[(first + step) % reached.len()], top);
            }
        }
    }

    /// An agent's k3s remembers every server that it has learned of, and uses those that answer.
    fn agents_follow(&mut self) {
        for number in 1..=self.machines.len() as u8 {
            let Data::Agent { cluster } = self.machines[usize::from(number) - 1].disk.data else { continue };
            let answers = |at: usize| {
                let serves =
                    |m: &crate::k3s::Member| self.linked(number, m.number) && self.api(m.number) == Some(at);
                self.etcds[at].ca == self.etcds[cluster].ca && self.etcds[at].members.iter().any(serves)
            };
            if self.etcds.len() < 2 || answers(cluster) {
                continue;
            }
            let Some(other) = (0..self.etcds.len()).find(|at| answers(*at)) else { continue };
            let name = self.machine(number).name.clone();
            let known = self.etcds[other].kube.nodes.get(&name).is_some_and(|node| node.number == number);
            let machine = self.machine(number);
            machine.disk.data = Data::Agent { cluster: other };
            if let Some(k3s) = &mut machine.k3s {
                k3s.registered = known;
            }
        }
    }

    /// Checks two serving clusters: no machine that has received the decision serves in the old one, and both
    /// are reported.
    fn judge_two(&self, recovers: &Recovers) -> Option<String> {
        let now = self.now;
        let mut all = Vec::new();
        for (cluster, since) in &recovers.serves {
            for member in self.etcds[*cluster].members.iter().filter(|m| self.serves(*cluster, m)) {
                let name = &self.machines[usize::from(member.number) - 1].name;
                if recovers.heard.get(&member.number).is_some_and(|heard| *heard + NOTICE_GRACE < *since) {
                    return Some(format!(
                        "{name} heard of a recovery, and votes again in the cluster as it was"
                    ));
                }
                all.push(member.number);
            }
        }
        let whole = self.cut.iter().all(|cut| *cut == 0) && now - recovers.cuts.1 > REPORT_DEADLINE;
        let heard = whole && all.iter().all(|number| lasts(&recovers.up, number, now) > REPORT_DEADLINE);
        let lasting = recovers.serves.values().all(|since| now - *since > REPORT_DEADLINE);
        let said = |number: &u8| {
            let why = &self.machines[usize::from(*number) - 1].why;
            why.iter().any(|why| DISPUTES.contains(&&*why.rule) || why.rule == "two-clusters")
        };
        (heard && lasting && !all.iter().any(said))
            .then(|| "two clusters serve, and nobody says so".to_owned())
    }

    /// Only one of the serving clusters competes for the floating address, once they have had time to meet.
    fn judge_election(&self, recovers: &Recovers) -> Option<String> {
        let is_long_ago = |since: &Instant| self.now - *since > ELECTION_DEADLINE;
        let is_whole = self.cut.iter().all(|cut| *cut == 0) && is_long_ago(&recovers.cuts.1);
        if !is_whole || !recovers.serves.values().all(is_long_ago) {
            return None;
        }

        let mut competing = Vec::new();
        for cluster in recovers.serving() {
            let competes = |member: &&crate::k3s::Member| {
                self.serves(cluster, member)
                    && recovers.up.get(&member.number).is_some_and(is_long_ago)
                    && self.machines[usize::from(member.number) - 1].is_in_election()
            };
            competing.extend(self.etcds[cluster].members.iter().find(competes).map(|member| member.number));
        }
        let [one, other, ..] = competing[..] else { return None };
        Some(format!("node{one} and node{other} of two clusters compete for the floating address"))
    }

    /// Checks the decision and the discarded data before a ledger is written.
    pub fn check_decision(&mut self, number: u8, next: &Record) {
        let Some(mut recovers) = self.recovers.take() else { return };
        let machine = &self.machines[usize::from(number) - 1];
        let me = &self.identities[usize::from(machine.disk.identity)];
        let before = number_of(machine.record.recovery.as_ref());
        let news = next.recovery.as_ref().filter(|recovery| recovery.number > before);
        let gives_up = matches!(next.data, Kept::Discarding { .. })
            && matches!(
                machine.record.data,
                Kept::Member { role: Role::Server, .. } | Kept::Recovering { .. }
            );
        let name = &machine.name;
        let mut broken = None;
        match news {
            Some(own) if own.survivor == *me => {
                recovers.decided.push((own.number, own.survivor.clone()));
                if !own.keeps
                    && own.restores.is_none()
                    && let Some(other) = self.newer(number, &recovers)
                {
                    broken = Some(format!("{name} survives, and {other}, which lives, has newer data"));
                }
            }
            Some(other) if gives_up && !recovers.is_true(other) => {
                broken = Some(format!("{name} gives its data up for a recovery that nobody decided"));
            }
            _ => {}
        }
        if let Data::Server { cluster, member } = machine.disk.data
            && gives_up
            && lasts(&recovers.serves, &cluster, self.now) > NOTICE_GRACE
            && !machine.words.folds()
            && news.is_none_or(|recovery| recovery.restores.is_none())
        {
            let voters = || self.etcds[cluster].members.iter().filter(|one| !one.learner);
            let stay = voters().filter(|one| one.id != member && self.keeps(cluster, one)).count();
            let listed = voters().any(|one| one.id == member);
            if listed && 2 * stay <= voters().count() {
                broken = Some(format!("{name} gives up data in use, and nobody told it to"));
            }
        }
        self.recovers = Some(recovers);
        if let Some(broken) = broken {
            self.broken(|| broken);
        }
    }

    /// Another voter with newer data that this one has seen in gossip for a long time.
    fn newer(&self, number: u8, recovers: &Recovers) -> Option<&str> {
        const LONG: Duration = Duration::from_secs(45);
        let Data::Server { cluster, member } = self.machines[usize::from(number) - 1].disk.data else {
            return None;
        };
        let log = |id: &u64| recovers.logs.get(id).copied().unwrap_or_default();
        let well = |n: &u8| lasts(&recovers.up, n, self.now) > LONG;
        if !well(&number) || recovers.cuts.0 != self.cut || self.now - recovers.cuts.1 <= LONG {
            return None;
        }
        let members = self.etcds[cluster].members.iter().filter(|one| !one.learner && one.number != number);
        let lives = |one: &&crate::k3s::Member| {
            self.keeps(cluster, one) && well(&one.number) && self.linked(number, one.number)
        };
        let newer = members.filter(lives).find(|one| log(&one.id) > log(&member))?;
        Some(&self.machines[usize::from(newer.number) - 1].name)
    }
}

/// Whether a server's data is older than a decision that it has received.
fn is_behind(machine: &Machine, recovers: &Recovers) -> bool {
    let record = &machine.record;
    let server = matches!(
        record.data,
        Kept::Member { role: Role::Server, .. } | Kept::Joining { role: Role::Server, .. }
    );
    let own = number_of(record.recovery.as_ref());
    server
        && matches!(machine.disk.data, Data::Server { .. })
        && machine.ears.view.peers.values().any(|peer| {
            let news =
                peer.claim.recovery.as_ref().filter(|recovery| recovery.number > own && !recovery.keeps);
            news.is_some_and(|recovery| recovers.is_true(recovery))
        })
}
