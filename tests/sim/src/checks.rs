//! The invariants. They are checked after every event against the true state, which no agent sees.

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_core::decide::{K3sWanted, Plan};
use muster_core::founding::{Ballot, Certificate, Register};
use muster_core::ledger::{Data as Kept, Record};
use muster_core::types::{CaHash, ClusterId, NodeId, Rule};

use crate::machine::{Data, Machine};
use crate::world::World;

/// The name under which the coverage counts histories that end with two clusters because of an operator's
/// error.
pub const WRONG_ANNULMENT: &str = "wrong-annulment";

/// The cluster whose data is on a machine's disk.
fn cluster_of(machine: &Machine) -> Option<usize> {
    match machine.disk.data {
        Data::Server { cluster, .. } | Data::Agent { cluster } => Some(cluster),
        Data::Empty => None,
    }
}

/// All votes and stored certificates of a history, with the machines that made them.
#[derive(Debug, Default)]
pub struct Truth {
    /// Era, ballot and certificate, with the voters.
    votes: Vec<(u64, Ballot, Arc<Certificate>, Vec<usize>)>,
    /// Certificates that have been chosen.
    chosen: Vec<Arc<Certificate>>,
    /// CAs of chosen clusters that are no longer on any disk.
    gone: Vec<CaHash>,
    /// Certificates that have been stored.
    stored: Vec<(u64, ClusterId)>,
    /// By voter: the era and the register it published last.
    published: Vec<(u64, Register)>,
    /// By voter: the CAs that it received from other machines.
    shown: Vec<(usize, CaHash)>,
    /// The cluster that each ballot proposed.
    carried: Vec<(u64, Ballot, ClusterId)>,
    /// Eras that an operator annulled.
    annulled: BTreeSet<u64>,
    /// Clusters that an operator annulled while all machines with their data were unreachable.
    annulled_unseen: BTreeSet<usize>,
    /// Eras that a person has begun again with a file, where no machine of the first cluster could be reached.
    repeated: BTreeSet<u64>,
}

impl Truth {
    /// Registers a new ledger as a voter.
    pub fn new_voter(&mut self, copied_from: Option<usize>) -> usize {
        let register = copied_from.map(|voter| self.published[voter].clone()).unwrap_or_default();
        self.published.push(register);
        let voter = self.published.len() - 1;
        let seen: Vec<CaHash> = self
            .shown
            .iter()
            .filter(|(who, _)| Some(*who) == copied_from)
            .map(|(_, ca)| ca.clone())
            .collect();
        self.shown.extend(seen.into_iter().map(|ca| (voter, ca)));
        voter
    }

    /// Records a CA that a voter received from an address.
    pub fn show(&mut self, voter: usize, ca: &CaHash) {
        if !self.shown.iter().any(|(who, shown)| *who == voter && shown == ca) {
            self.shown.push((voter, ca.clone()));
        }
    }

    /// Forgets the votes and certificates. A cluster that is no longer on any disk restricts no later choice.
    pub fn forget_clusters(&mut self) {
        self.votes.clear();
        self.gone.extend(self.chosen.drain(..).map(|certificate| certificate.ca_hash.clone()));
        self.stored.clear();
    }

    /// No protocol can keep a restorer from using an era whose cluster is out of its reach.
    pub fn allow_second_restore(&mut self, era: u64) {
        self.repeated.insert(era);
    }

    /// Whether a cluster was given up at an operator's request.
    pub fn gave_up(&self) -> bool {
        !self.gone.is_empty()
    }

    /// Whether a certificate with this CA was chosen.
    pub fn is_chosen(&self, ca: &CaHash) -> bool {
        self.gone.contains(ca) || self.chosen.iter().any(|certificate| certificate.ca_hash == *ca)
    }
}

impl World {
    /// Records a violation, if it is the first of the history.
    pub fn broken(&mut self, text: impl FnOnce() -> String) {
        if self.violation.is_none() {
            let text = text();
            self.say(0, || format!("VIOLATED: {text}"));
            self.violation = Some(text);
        }
    }

    /// Called when a record is durable on a machine: after a write, or when it is read at a start.
    pub fn durable(&mut self, number: u8) {
        let machine = &self.machines[usize::from(number) - 1];
        let (voter, record) = (machine.voter, std::sync::Arc::clone(&machine.record));
        let me = self.identities[usize::from(machine.disk.identity)].clone();
        let identity = usize::from(machine.disk.identity);
        self.vote_counts(voter, identity, &record, &me);
        if let Some(certificate) = &record.certificate
            && certificate.founder == me
            && record.lone_restore.is_some()
        {
            self.choose(certificate);
        }
        self.certificate_counts(&record);
        self.annulment_counts(number, &record, &me);
        self.withdraw_lie(number);
    }

    /// Checks that no machine discards its data as a removed member while its cluster lists it at its current
    /// address.
    pub fn data_counts(&mut self, number: u8, plan: &Plan) {
        let discards = plan.commit.as_ref().is_some_and(|next| matches!(next.data, Kept::Discarding { .. }));
        if !discards || !plan.why.iter().any(|why| why.has_any_rule(&[Rule::Rejoining])) {
            return;
        }
        let machine = &self.machines[usize::from(number) - 1];
        let Data::Server { cluster, member } = machine.disk.data else { return };
        let listed = self.etcds[cluster].members.iter().any(|m| m.id == member && m.at == machine.at);
        if listed {
            let name = machine.name.clone();
            self.broken(|| format!("{name} gives up the data of a member that its cluster lists"));
        }
    }

    /// Counts votes by identity, as the agents do: two copies of one ledger share one vote.
    fn vote_counts(&mut self, voter: usize, identity: usize, record: &Record, me: &NodeId) {
        let Some(accepted) = &record.register.accepted else { return };
        let (era, ballot) = (record.era, &accepted.ballot);
        let votes = &mut self.truth.votes;
        let at = votes.iter().position(|(e, b, c, _)| *e == era && b == ballot && *c == accepted.certificate);
        let at = at.unwrap_or_else(|| {
            votes.push((era, ballot.clone(), accepted.certificate.clone(), Vec::new()));
            votes.len() - 1
        });
        if votes[at].3.contains(&identity) {
            return;
        }
        votes[at].3.push(identity);
        let certificate = &accepted.certificate;
        // Nobody hears the vote of a lone restorer, so only its stored certificate counts.
        let is_alone = record.lone_restore.is_some();
        if !is_alone && votes[at].3.len() >= self.settings[0].founders {
            self.choose(certificate);
        }
        let shown = self.truth.shown.iter().any(|(who, ca)| *who == voter && *ca == certificate.ca_hash);
        if !shown && certificate.founder != *me {
            self.broken(|| "a vote was cast for a CA that its voter never saw served".to_owned());
        }
    }

    fn choose(&mut self, certificate: &Arc<Certificate>) {
        if self.truth.chosen.contains(certificate) {
            return;
        }
        let (era, founder) = (certificate.era, certificate.founder_name.clone());
        let other = self.truth.chosen.iter().any(|c| c.era == era && c.cluster_id != certificate.cluster_id);
        self.truth.chosen.push(certificate.clone());
        self.decision.choose(self.now, &certificate.ca_hash);
        self.say(0, || format!("chosen: the certificate of {founder}"));
        if other && !self.truth.repeated.contains(&era) {
            self.broken(|| format!("two certificates were chosen in era {era}"));
        }
    }

    fn certificate_counts(&mut self, record: &Record) {
        let Some(certificate) = &record.certificate else { return };
        let stored = (record.era, certificate.cluster_id.clone());
        if self.truth.stored.contains(&stored) {
            return;
        }
        let is_second = self.truth.stored.iter().any(|(era, _)| *era == record.era);
        if is_second && !self.truth.repeated.contains(&record.era) {
            self.broken(|| format!("two certificates are believed in era {}", record.era));
        }
        let chosen = self.truth.chosen.iter().any(|c| c.cluster_id == certificate.cluster_id);
        if !chosen && !self.control.without_votes() && record.adoption.is_none() {
            self.broken(|| "a certificate was stored that was not chosen".to_owned());
        }
        self.truth.stored.push(stored);
    }

    /// Notes the clusters that still exist when an operator annuls their era, and that the machine cannot
    /// see.
    fn annulment_counts(&mut self, number: u8, record: &Record, me: &NodeId) {
        let machine = &self.machines[usize::from(number) - 1];
        let Some(era) = record.annulment.as_ref().filter(|one| one.by == *me).map(|one| one.era) else {
            return;
        };
        if !machine.words.has_annulled(era) || !self.truth.annulled.insert(era) {
            return;
        }
        let is_seen = |holder: &&Machine| {
            let id = &self.identities[usize::from(holder.disk.identity)];
            id == me || machine.ears.view.peers.get(id).is_some_and(|peer| peer.live)
        };
        let machines = self.machines.iter().filter(|machine| !machine.gone);
        let (seen, unseen): (Vec<_>, Vec<_>) = machines.partition(is_seen);
        let [seen, unseen] =
            [seen, unseen].map(|holders| holders.into_iter().filter_map(cluster_of).collect::<BTreeSet<_>>());
        self.truth.annulled_unseen.extend(unseen.difference(&seen));
    }

    /// Whether a cluster serves because of a wrong annulment, which no protocol can prevent: an operator
    /// annulled it while it was out of sight, and others have joined its founder. All its servers must report
    /// that.
    fn is_wrongly_annulled(&self, cluster: usize) -> bool {
        let holders = || self.machines.iter().filter(|machine| cluster_of(machine) == Some(cluster));
        let mut servers = holders().filter(|one| one.up && matches!(one.disk.data, Data::Server { .. }));
        let was_joined = holders().count() > 1 || self.etcds[cluster].members.len() > 1;
        self.truth.annulled_unseen.contains(&cluster)
            && was_joined
            && servers.all(|server| server.why.iter().any(|why| why.rule == Rule::AnnulmentRefused))
    }

    /// Checks that a published claim is on the machine's disk and is never behind an earlier claim.
    pub fn spoken(&mut self, number: u8, claim: &muster_core::gossip::Claim) {
        let machine = &self.machines[usize::from(number) - 1];
        let voter = machine.voter;
        let Some(register) = &claim.register else { return };
        let at_least = |disk: &Register, said: &Register| {
            let ballot = |register: &Register| register.accepted.as_ref().map(|a| a.ballot.clone());
            disk.promised >= said.promised && ballot(disk) >= ballot(said)
        };
        // After a write that failed after its rename, the disk is ahead of the claim.
        if machine.disk.record.era == claim.era && !at_least(&machine.disk.record.register, register) {
            self.broken(|| format!("node{number} spoke of a promise or a vote that is not on its disk"));
            return;
        }
        let (era, last) = &self.truth.published[voter];
        let ballot = |register: &Register| register.accepted.as_ref().map(|a| a.ballot.clone());
        let behind = *era == claim.era
            && last != register
            && (register.promised < last.promised || ballot(register) < ballot(last));
        let era_behind = *era > claim.era;
        if behind {
            self.broken(|| format!("node{number} went back behind its promise or its vote"));
        }
        if era_behind {
            self.broken(|| format!("node{number} went back to era {}", claim.era));
        }
        if self.truth.published[voter] != (claim.era, register.clone()) {
            self.truth.published[voter] = (claim.era, register.clone());
        }
        if let Some((ballot, certificate)) =
            claim.proposal.as_ref().and_then(|p| Some((&p.ballot, p.certificate.as_ref()?)))
        {
            let carried = &mut self.truth.carried;
            match carried.iter().find(|(era, b, _)| *era == claim.era && b == ballot) {
                Some((_, _, cluster)) if *cluster != certificate.cluster_id && !self.has_copies => {
                    self.broken(|| "one ballot carried two certificates".to_owned());
                }
                Some(_) => {}
                None => carried.push((claim.era, ballot.clone(), certificate.cluster_id.clone())),
            }
        }
    }

    /// Called when k3s creates a new cluster on this machine.
    pub fn founds(&mut self, number: u8) {
        let record = &self.machines[usize::from(number) - 1].disk.record;
        if record.certificate.is_some() {
            self.broken(|| format!("node{number} knows a certificate and founds all the same"));
        } else if !matches!(record.data, Kept::Provisional { .. }) {
            self.broken(|| format!("node{number} founds without its ledger's word"));
        }
    }

    /// Checks the invariants that must hold at every moment.
    pub fn check_invariants(&mut self) {
        self.coverage.checks += 1;
        let mut serving: Option<(u64, usize)> = None;
        let mut broken = None;
        // The disk of a destroyed machine counts until an operator has given its cluster up.
        for machine in self.machines.iter().filter(|machine| !(machine.gone && self.truth.gave_up())) {
            let record = &machine.disk.record;
            if let (Kept::Member { .. }, Data::Server { cluster, .. } | Data::Agent { cluster }) =
                (&record.data, machine.disk.data)
            {
                let certified = record.certificate.as_ref().map(|c| &c.ca_hash);
                if certified != Some(&self.etcds[cluster].ca) {
                    broken = Some(format!("{} serves a cluster without its certificate", machine.name));
                }
                match serving {
                    // Histories with recoveries track separately which clusters serve and whether they may.
                    Some((era, other))
                        if era == record.era && other != cluster && self.recovers.is_none() =>
                    {
                        broken = Some(format!("two clusters have members in era {era}"));
                    }
                    _ => serving = Some((record.era, cluster)),
                }
            }
            if record.data == Kept::None
                && machine.k3s.is_some()
                && !machine.disk.damaged
                && machine.installed.is_none()
            {
                broken = Some(format!("{} runs k3s without its ledger's word", machine.name));
            }
            // Once a certificate is known, only its founder may still be configured to create a cluster.
            let other = record
                .certificate
                .as_ref()
                .is_some_and(|c| c.founder != self.identities[usize::from(machine.disk.identity)]);
            // A machine with a copied disk has a configuration that its own ledger never armed. The gate
            // refuses to start k3s with it, and joining rewrites it.
            let copied = record.discarded == 0 && matches!(record.data, Kept::None | Kept::Joining { .. });
            let given_up = copied || matches!(record.data, Kept::Discarding { .. });
            if other && !given_up && machine.disk.config == Some(K3sWanted::Provisional) {
                broken = Some(format!("{} is armed beside the cluster there is", machine.name));
            }
        }
        for etcd in &self.etcds {
            if etcd.members.len() > 1 && !self.truth.is_chosen(&etcd.ca) && !self.control.without_votes() {
                broken = Some("a cluster that was not chosen was joined".to_owned());
            }
        }
        self.check_outcome();
        if self.heals.is_some() {
            broken = broken.or_else(|| self.two_healers()).or_else(|| self.wrong_holder());
        }
        if let Some(broken) = broken {
            self.broken(|| broken);
        }
    }

    /// Voters that do not report the lost quorum, although their agent runs and their ledger has the true
    /// list of voters.
    pub fn hiding_lost_quorum(&self) -> Vec<u8> {
        let tells =
            [Rule::QuorumLost, Rule::ServersRenumbered, Rule::Recovering, Rule::RecoveryWaitsForFence];
        let hides = |machine: &&Machine| {
            let Data::Server { cluster, member } = machine.disk.data else { return false };
            let voters = || self.etcds[cluster].members.iter().filter(|one| !one.learner);
            let names: BTreeSet<_> =
                voters().map(|one| &self.machines[usize::from(one.number) - 1].name).collect();
            let knows = names.len() > 1 && names.into_iter().eq(machine.record.voters.keys());
            let runs = machine.phase.is_some() && machine.paused.is_none();
            let told = machine.why.iter().any(|why| why.has_any_rule(&tells));
            voters().any(|one| one.id == member) && knows && runs && !told
        };
        self.machines.iter().filter(hides).map(|machine| machine.number).collect()
    }

    /// Checks the invariants that must hold once all machines are at rest.
    pub fn check_rest(&mut self) {
        let mut clusters: Vec<usize> = Vec::new();
        let mut broken = None;
        for machine in self.machines.iter().filter(|machine| machine.up) {
            let Some(data) = cluster_of(machine) else { continue };
            let serving = machine.phase == Some(muster_core::types::Phase::Serving);
            if serving && machine.disk.config == Some(K3sWanted::Provisional) {
                broken = Some(format!("{} serves and is still armed to found", machine.name));
            }
            if serving && !clusters.contains(&data) {
                clusters.push(data);
            }
            let parked = machine.phase == Some(muster_core::types::Phase::Parked);
            if !serving && !parked && machine.k3s.is_some() && !self.truth.is_chosen(&self.etcds[data].ca) {
                broken = Some(format!("{} still runs a cluster that was not chosen", machine.name));
            }
        }
        if clusters.len() == 2 && clusters.iter().any(|cluster| self.is_wrongly_annulled(*cluster)) {
            self.coverage.fault(WRONG_ANNULMENT);
            self.say(0, || "two clusters serve after a wrong annulment, and the old one says so".to_owned());
        } else if clusters.len() > 1 {
            broken = Some("two clusters serve at the end".to_owned());
        }
        if let Some(machine) = self
            .machines
            .iter()
            .find(|m| m.up && ["two-clusters", "certificate-disputed"].contains(&m.rule()))
        {
            broken = Some(format!("{} sees two clusters", machine.name));
        }
        if let Some(broken) = broken {
            self.broken(|| broken);
        }
    }
}
