//! The simulated operator, and the conditions that end a history.

use std::sync::Arc;
use std::time::Duration;

use muster_core::founding::Certificate;
use muster_core::ledger::{Data as Kept, Record};
use muster_core::types::{Phase, Rule, Why};

use crate::control::Control;
use crate::machine::{Crash, Data, Machine};
use crate::world::World;

/// Whether a machine follows an annulment only after the operator has repeated it there.
fn asks_for_an_annulment(why: &Why) -> bool {
    why.rule == Rule::AnnulmentUnproven
        || why.rule == Rule::AnnulmentRefused && why.next.contains("annul the cluster here, too")
}

fn vote_of(machine: &Machine) -> Option<&Certificate> {
    machine.record.register.accepted.as_ref().map(|accepted| &*accepted.certificate)
}

impl World {
    /// Whether the chosen cluster has permanently lost its majority: more than half of its voters' disks are
    /// gone. This must never be repaired automatically.
    pub fn lost_quorum(&self) -> bool {
        let mut chosen = self.etcds.iter().enumerate().filter(|(_, etcd)| {
            let certified =
                |m: &Machine| m.disk.record.certificate.as_ref().is_some_and(|c| c.ca_hash == etcd.ca);
            self.machines.iter().any(|m| !m.gone && certified(m))
        });
        // Clusters restored from one backup share a CA, and one of them is enough.
        let mut any = false;
        let kept = chosen.any(|(cluster, etcd)| {
            any = true;
            let voters = || etcd.members.iter().filter(|member| !member.learner);
            let kept = voters().filter(|member| {
                let machine = &self.machines[usize::from(member.number) - 1];
                !machine.gone
                    && machine.at == member.at
                    && machine.disk.data == Data::Server { cluster, member: member.id }
            });
            2 * kept.count() > voters().count()
        });
        any && !kept
    }

    /// Whether every machine that knew the cluster was reimaged or destroyed. The rest create another
    /// cluster, or wait for founders.
    pub fn is_forgotten(&self) -> bool {
        self.machines.iter().filter(|m| !m.gone).all(|m| m.disk.record.certificate.is_none())
    }

    /// Whether a machine waits for a named founder whose cluster is on no disk, or whose machine will not
    /// return soon. Only an operator can end that wait.
    pub fn founder_gone(&self) -> bool {
        let silent = ["founder-silent", "voted-founder-silent", "name-held", "no-server-live"];
        // Another machine that restores the same backup has the same CA, but is not the awaited founder.
        let lives = |named: &Certificate| {
            self.machines.iter().any(|machine| match machine.disk.data {
                Data::Server { cluster, .. } => {
                    let founds = matches!(machine.record.data, Kept::Provisional { .. });
                    // A copy of a disk has the same identity at another address.
                    let is_founder = self.identities[usize::from(machine.disk.identity)] == named.founder
                        && machine.address() == named.founder_address;
                    let there = !machine.gone && machine.up && (is_founder || !founds);
                    there && self.etcds[cluster].ca == named.ca_hash
                }
                _ => false,
            })
        };
        let running = || self.machines.iter().filter(|machine| machine.up);
        running().any(|machine| {
            let record = &machine.record;
            // A nominee also waits for a founder that only the others have voted for.
            if machine.rule() == "voted-founder-silent" && vote_of(machine).is_none() {
                return running().filter_map(vote_of).any(|named| !lives(named));
            }
            let named = record.certificate.as_deref().or(vote_of(machine)).or(record.restored.as_deref());
            named.is_some_and(|named| !lives(named)) && silent.contains(&machine.rule())
        })
    }

    /// Requests an annulment on every running machine.
    pub fn annul(&mut self) {
        let era = self.machines.iter().map(|machine| machine.record.era).max().unwrap_or(1);
        let on: Vec<u8> = self.machines.iter().filter(|machine| machine.up).map(|m| m.number).collect();
        for number in on {
            self.annul_on(number);
        }
        self.coverage.fault("annulled");
        self.say(0, || format!("the operator annuls era {era}"));
    }

    /// Follows a machine's advice. `spare` returns whether one more identity is within the bound.
    pub fn mend(&mut self, late: bool, mut spare: impl FnMut() -> bool) {
        for number in 1..=self.machines.len() as u8 {
            let machine = &self.machines[usize::from(number) - 1];
            if !machine.up {
                continue;
            }
            let (copy, identity) = (machine.copy, machine.disk.identity);
            match machine.rule().to_owned().as_str() {
                "identity-cloned" => {
                    let is_copy = |m: &&Machine| m.up && m.copy && m.disk.identity == identity;
                    match self.machines.iter().find(is_copy).map(|machine| machine.number) {
                        Some(copy) => self.make_new(copy, &mut spare),
                        // The original continues with a later generation once its copy is gone.
                        None => {
                            self.coverage.fault("mended-restart");
                            self.stop(number, Crash::Agent);
                            self.start_agent(number);
                        }
                    }
                }
                "ledger-unreadable"
                | "unclaimed-data"
                | "foreign-data"
                | "gate-tombstone"
                | "annulled-cluster-lives" => {
                    self.make_new(number, &mut spare);
                }
                // These may resolve without help, which can take minutes.
                "certificate-unproven"
                    if late && machine.why.iter().any(|why| why.next.contains("a new node")) =>
                {
                    self.make_new(number, &mut spare);
                }
                // This also applies if the copy has been reimaged since: the name belongs to the machine, not
                // to the disk.
                "duplicate-name" | "name-held" if machine.name != crate::machine::name(number) => {
                    self.coverage.fault("mended-rename");
                    self.machine(number).name = crate::machine::name(number);
                }
                // The operator who annulled the era knows that the annulment is real.
                _ if late
                    && machine.why.iter().any(asks_for_an_annulment)
                    && self.machines.iter().any(|other| other.words.has_annulled(machine.record.era)) =>
                {
                    self.coverage.fault("obeyed: founding annul");
                    self.annul_on(number);
                }
                // The disk of a destroyed machine, now in another one. Its member can be reached only at the
                // old address.
                _ if copy && late && machine.phase != Some(Phase::Serving) => {
                    self.make_new(number, &mut spare);
                }
                _ => {}
            }
        }
    }

    /// Makes a machine a new node. If that would be one identity too many, the machine is destroyed instead.
    fn make_new(&mut self, number: u8, spare: &mut impl FnMut() -> bool) {
        // A newcomer learns nothing from a machine that is off.
        let knows = |m: &Machine| m.up && !m.disk.damaged && m.disk.record.certificate.is_some();
        let known = self.machines.iter().any(|machine| machine.number != number && knows(machine));
        self.stop(number, Crash::Power);
        if known || spare() {
            self.coverage.fault("mended-reimage");
            self.wipe(number);
            self.start(number);
        } else {
            self.coverage.fault("mended-scrapped");
            self.machine(number).gone = true;
            self.machine(number).copy = false;
        }
    }

    /// Whether every machine that is on serves, or is parked with a reason.
    pub fn at_rest(&self) -> bool {
        self.machines.iter().filter(|machine| machine.up).all(|machine| {
            match machine.phase {
                // A paused machine still shows its old phase, which may change when it resumes.
                _ if machine.paused.is_some() => false,
                // A step that failed is tried again: not yet at rest.
                Some(Phase::Serving) => machine.rule() == "serving",
                Some(Phase::Parked) => !machine.why.is_empty(),
                _ => false,
            }
        })
    }

    /// Copies a machine's disk onto a machine that is off. The copy either keeps the identity, or has its own
    /// fingerprint, which makes the agent create a new identity.
    pub fn clone_disk(&mut self, from: u8, to: u8, with_identity: bool) {
        let original = &self.machines[usize::from(from) - 1];
        let (mut disk, voter) = (original.disk.clone(), original.voter);
        if with_identity {
            let voter = self.truth.new_voter(Some(voter));
            let name = original.name.clone();
            let same_name = self.dice.chance(300);
            let machine = self.machine(to);
            machine.voter = voter;
            machine.copy = true;
            if same_name {
                machine.name = name;
            }
            self.has_copies = true;
        } else {
            let own = &self.machines[usize::from(to) - 1].disk;
            disk.identity = own.identity;
            disk.record = Arc::clone(&own.record);
            disk.damaged = false;
        }
        let machine = self.machine(to);
        machine.record = Arc::clone(&disk.record);
        machine.disk = disk;
        self.say(to, || format!("boots from a copy of node{from}'s disk"));
    }

    /// For the two controls without votes: a machine makes itself the founder.
    pub fn turn_without_votes(&mut self, number: u8) {
        let founders = self.settings[0].founders;
        let machine = &self.machines[usize::from(number) - 1];
        let me = self.identities[usize::from(machine.disk.identity)].clone();
        if machine.record.certificate.is_some() || machine.ears.heard.is_empty() {
            return;
        }
        let live = || machine.ears.view.peers.values().filter(|peer| peer.live);
        let enough = live().count() + 1 >= founders;
        let lowest = live().all(|peer| me < peer.claim.owner);
        let leaderless = machine.ears.view.peers.values().all(|peer| peer.claim.certificate.is_none());
        let takes = match self.control {
            Control::LowestIdentity => enough && lowest,
            _ => enough && leaderless && self.dice.chance(200),
        };
        if !takes {
            return;
        }
        let ca = muster_core::types::CaHash::from_digest(&self.dice.bytes());
        let machine = self.machine(number);
        let certificate = muster_core::founding::Certificate {
            cluster_id: muster_core::types::ClusterId::from_digest(ca.as_str().as_bytes()),
            era: 1,
            ca_hash: ca,
            founder: me.clone(),
            founder_name: machine.name.clone(),
            founder_address: machine.address(),
            first_servers: vec![me],
            parameters_hash: muster_core::founding::Parameters::default().hash(),
        };
        let record = Record {
            certificate: Some(certificate.into()),
            data: Kept::None,
            ..Record::clone(&machine.record)
        };
        machine.record = Arc::new(record);
        machine.disk.record = Arc::clone(&machine.record);
        self.durable(number);
    }

    /// Ends all temporary faults. The machine `away` stays off.
    pub fn peace(&mut self, away: Option<u8>) {
        let now = self.now;
        for number in 1..=self.machines.len() as u8 {
            self.machine(number).crash_in = None;
            if away != Some(number) && self.machine(number).back <= now {
                self.start(number);
            }
            self.end_maintenance(number);
            let machine = self.machine(number);
            machine.writes = crate::machine::Writes::Succeed;
            machine.wrong_date = false;
            machine.k3s_dies = None;
            if let Some(k3s) = &mut machine.k3s {
                if k3s.hangs {
                    k3s.ready = now + Duration::from_secs(2);
                }
                k3s.hangs = false;
                k3s.lies = None;
            }
        }
        self.cut.fill(0);
        self.weather.loss = self.weather.loss.min(300);
        self.weather.delay = self.weather.delay.min(100);
    }
}
