//! The true state of k3s and its etcd: clusters, members and voters, and the result of a start on a given
//! disk.

use std::time::Duration;

use muster_core::control_loop::Outcome;
use muster_core::decide::gate::may_start;
use muster_core::decide::{Binary, K3sSeen, K3sWanted, Learner, UnitSeen};
use muster_core::gossip::Role;
use muster_core::k3s::facts::DiskFacts;
use muster_core::k3s::gate::{GateFacts, GateLedger};
use muster_core::k3s::{ConfigFile, K3sFault, K3sRole, TokenFile, TokenForm};
use muster_core::types::{CaHash, Datastore, Instant, Known, MemberSeen, Rule, Why};

use crate::control::Control;
use crate::kube::Kube;
use crate::machine::{Data, Lie, Machine, Running, Token, Writes, address};
use crate::world::World;

const DATA_DIR: &str = "/nowhere/var/lib/rancher/k3s";

/// How long a member that was added has no name in the list: etcd writes it there once the member runs.
const NAMELESS_PERIOD: Duration = Duration::from_secs(3);

/// If etcd learns of its removal within this time after its start, k3s misses the removal and hangs.
const SETTING_UP: Duration = Duration::from_secs(2);

/// How long after its etcd a server's containerd listens.
const RUNTIME_DELAY: Duration = Duration::from_millis(300);

/// A member of an etcd cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// An id that is unique across all clusters.
    pub id: u64,
    /// Its machine.
    pub number: u8,
    /// Not a voter yet.
    pub learner: bool,
    /// The last part of the address of its peer URL.
    pub at: u8,
}

/// An etcd cluster.
#[derive(Debug, Clone)]
pub struct Etcd {
    pub ca: CaHash,
    pub members: Vec<Member>,
    /// Since when its learner has made no progress.
    pub stalled: Option<Instant>,
    /// The Kubernetes objects stored in it.
    pub kube: Kube,
}

/// A learner without progress for this long is removed by the etcd leader, as in k3s.
const LEARNER_TIMEOUT: Duration = Duration::from_secs(300);
/// systemd's pause before it starts a dead k3s again.
const RESTART_DELAY: Duration = Duration::from_secs(5);

impl World {
    /// The gate's decision: the production rule, applied to this machine's disk.
    fn gate(&mut self, number: u8, role: K3sRole) -> bool {
        let machine = &self.machines[usize::from(number) - 1];
        let facts = self.gate_facts(machine);
        if machine.installed.is_some()
            && let Some(starts) = self.gate_of_adoption(number, role, facts.clone())
        {
            return starts;
        }
        match may_start(role, &facts, DATA_DIR.as_ref()) {
            Ok(()) => true,
            Err(why) => {
                self.coverage.gate(&why.rule);
                self.say(number, || format!("the gate refuses: {}: {}", why.rule, why.detail));
                self.control == Control::NoGate
            }
        }
    }

    fn gate_facts(&self, machine: &Machine) -> GateFacts {
        let there = |yes: bool| if yes { Known::Yes(()) } else { Known::Absent };
        let server = match machine.disk.data {
            Data::Server { cluster, .. } => Some(self.etcds[cluster].ca.clone()),
            Data::Empty | Data::Agent { .. } => None,
        };
        let disk = DiskFacts {
            wal: there(server.is_some()),
            sqlite: Known::Absent,
            tombstone: there(machine.disk.tombstone),
            ca: server.map_or(Known::Absent, Known::Yes),
            etcd_name: Known::Absent,
            kubelet_certificate: there(matches!(machine.disk.data, Data::Agent { .. })),
        };
        let config = match &machine.disk.config {
            None => Known::Absent,
            Some(wanted) => Known::Yes(ConfigFile {
                cluster_init: *wanted == K3sWanted::Provisional,
                server: match wanted {
                    K3sWanted::InCluster { server: Some(server), .. } => Some(server.to_string()),
                    _ => None,
                },
                data_dir: Some(DATA_DIR.into()),
                ..ConfigFile::default()
            }),
        };
        let form = |form| Known::Yes(TokenFile { form, password_hash12: String::new() });
        let token = match &machine.disk.token {
            None => Known::Absent,
            Some(Token::Password) => form(TokenForm::Short),
            Some(Token::Pinned(ca, user)) => {
                form(TokenForm::Full { ca: ca.clone(), user: (*user).to_owned() })
            }
        };
        let ledger = if machine.disk.damaged {
            Known::unknown("the ledger", "its content does not have its checksum")
        } else {
            Known::Yes(GateLedger::of(&machine.disk.record))
        };
        GateFacts {
            ledger,
            config,
            token,
            disk,
            foreign: Known::Yes(Vec::new()),
            database_is_right: false,
            missing_mount: self.missing_mount(machine),
        }
    }

    /// Whether a member of an etcd cluster runs and has had its time to start.
    pub fn member_up(&self, number: u8, cluster: usize) -> bool {
        let machine = &self.machines[usize::from(number) - 1];
        let own = matches!(machine.disk.data, Data::Server { cluster: on_disk, .. } if on_disk == cluster);
        let works = !matches!(machine.writes, Writes::Full | Writes::ReadOnly) && !machine.wrong_date;
        let running = |k3s: &Running| !k3s.hangs && self.now >= k3s.ready;
        // The other members cannot reach a member whose address has changed.
        let moved = || self.etcds[cluster].members.iter().any(|m| m.number == number && m.at != machine.at);
        machine.up
            && machine.paused.is_none()
            && own
            && !machine.has_damaged_etcd()
            && works
            && machine.k3s.as_ref().is_some_and(running)
            && !moved()
    }

    /// Whether a member sees a majority of the voters.
    pub fn quorate(&self, number: u8, cluster: usize) -> bool {
        let voters = || self.etcds[cluster].members.iter().filter(|member| !member.learner);
        let seen = voters().filter(|m| self.linked(number, m.number) && self.member_up(m.number, cluster));
        2 * seen.count() > voters().count()
    }

    /// Whether any cluster has a learner, whose state changes with time.
    pub fn has_learners(&self) -> bool {
        self.etcds.iter().any(|etcd| etcd.members.iter().any(|member| member.learner))
    }

    /// Promotes or drops learners, and lets removed members detect their removal.
    pub fn etcd(&mut self) {
        let now = self.now;
        for at in 0..self.machines.len() {
            self.find_removed(at as u8 + 1);
        }
        for cluster in 0..self.etcds.len() {
            let Some(at) = self.etcds[cluster].members.iter().position(|member| member.learner) else {
                continue;
            };
            let Member { id: member, number, .. } = self.etcds[cluster].members[at];
            let own = self.machine(number).disk.data == Data::Server { cluster, member };
            let progress = own && self.member_up(number, cluster) && self.quorate(number, cluster);
            if progress {
                self.etcds[cluster].stalled = None;
            } else if now - *self.etcds[cluster].stalled.get_or_insert(now) > LEARNER_TIMEOUT {
                self.etcds[cluster].stalled = None;
                self.etcds[cluster].members.remove(at);
                self.say(number, || "its stalled learner is removed by the leader".to_owned());
                continue;
            }
            // This control needs a learner and a dead server at the same time, so the fourth server learns
            // slowly.
            let slow = self.control == Control::LearnerPending && self.etcds[cluster].members.len() > 3;
            if progress && self.dice.chance(if slow { 4 } else { 500 }) {
                self.etcds[cluster].members[at].learner = false;
                self.machine(number).next = now;
            }
        }
    }

    /// Whether a server has started all parts that need no vote. One that is about to die never gets that far.
    fn runtime_is_up(&self, number: u8) -> bool {
        let machine = &self.machines[usize::from(number) - 1];
        let has_started = |k3s: &Running| !k3s.hangs && self.now >= k3s.ready + RUNTIME_DELAY;
        machine.k3s_dies.is_none() && machine.k3s.as_ref().is_some_and(has_started)
    }

    /// A learner's agent asks for its vote, ahead of k3s's timer.
    pub fn promote_learner(&mut self, number: u8, id: u64) -> Outcome {
        let Data::Server { cluster, .. } = self.machine(number).disk.data else { return Outcome::Begun };
        let at = self.etcds[cluster].members.iter().position(|member| member.id == id && member.learner);
        let is_in_sync = self.member_up(number, cluster) && self.quorate(number, cluster);
        let is_held = self.control == Control::LearnerPending;
        let Some(at) = at.filter(|_| is_in_sync && !is_held) else { return Outcome::Begun };
        if !self.runtime_is_up(number) {
            self.broken(|| format!("node{number} gets its vote early, and its k3s has not started"));
        }
        self.coverage.fault("learner-promoted-by-its-agent");
        self.etcds[cluster].members[at].learner = false;
        Outcome::Done
    }

    /// A member that runs, is in nobody's list any more and reaches one that is leaves a tombstone and dies. That one
    /// needs no quorum to tell it.
    fn find_removed(&mut self, number: u8) {
        let machine = &self.machines[usize::from(number) - 1];
        let Data::Server { cluster, member } = machine.disk.data else { return };
        let listed = self.etcds[cluster].members.iter().any(|m| m.id == member);
        if listed || machine.disk.tombstone || !self.member_up(number, cluster) {
            return;
        }
        let told = |m: &Member| self.linked(number, m.number) && self.member_up(m.number, cluster);
        if !self.etcds[cluster].members.iter().any(told) {
            return;
        }
        let starts = machine.k3s.as_ref().is_some_and(|k3s| self.now < k3s.ready + SETTING_UP);
        if starts {
            // As k3s sometimes does: it misses the removal and waits forever.
            self.coverage.fault("member-found-itself-removed-and-hangs");
            self.say(number, || "its etcd finds that it was removed, and k3s hangs".to_owned());
            if let Some(k3s) = &mut self.machine(number).k3s {
                k3s.hangs = true;
            }
            return;
        }
        self.coverage.fault("member-found-itself-removed");
        self.machine(number).disk.tombstone = true;
        self.say(number, || "its etcd finds that it was removed".to_owned());
        self.kill_k3s(number);
    }

    /// The etcd cluster whose supervisor answers at an address, as seen from a machine.
    pub fn cluster_at(&self, from: u8, at: std::net::IpAddr) -> Option<usize> {
        let machine = self.machines.iter().find(|machine| !machine.gone && machine.address() == at)?;
        let Data::Server { cluster, .. } = machine.disk.data else { return None };
        let answers = machine.paused.is_none() && machine.k3s.as_ref().is_some_and(|k3s| !k3s.hangs);
        (self.linked(from, machine.number) && answers).then_some(cluster)
    }

    /// systemd starts k3s: at boot, at the agent's request, or after k3s has died.
    pub fn start_k3s(&mut self, number: u8) {
        let machine = self.machine(number);
        machine.k3s_again = None;
        if machine.k3s.is_some() || machine.writes == Writes::ReadOnly {
            return;
        }
        let role = match &machine.disk.config {
            Some(wanted) if wanted.role() == Role::Agent => K3sRole::Agent,
            _ => K3sRole::Server,
        };
        if !self.gate(number, role) {
            return;
        }
        self.machine(number).routine.stale_removal = false;
        let ready = self.now + Duration::from_millis(300 + self.dice.below(3_000));
        let fresh = CaHash::from_digest(&self.dice.bytes());
        let machine = self.machine(number);
        let (data, config) = (machine.disk.data, machine.disk.config.clone());
        let placed = match (data, config) {
            // An agent that becomes a server keeps its name and its Node.
            (
                Data::Agent { .. },
                Some(K3sWanted::InCluster { role: Role::Server, server: Some(server), ca }),
            ) => {
                let through = self.cluster_at(number, server);
                through.is_some_and(|cluster| {
                    self.etcds[cluster].ca == ca && self.join(number, Role::Server, cluster)
                })
            }
            (Data::Server { cluster, member }, Some(_)) if self.has_moved(number, cluster, member) => false,
            (Data::Server { .. } | Data::Agent { .. }, Some(_)) => true,
            (Data::Empty, Some(K3sWanted::Provisional)) => {
                self.founds(number);
                self.decision.founding(&fresh, ready - self.now);
                let restored = self.store.as_ref().map(|store| store.ca.clone());
                self.make_cluster(number, restored.unwrap_or(fresh));
                if self.cloud.is_some() {
                    self.load_backup(number);
                }
                true
            }
            (Data::Empty, Some(K3sWanted::InCluster { role: Role::Server, server: None, .. })) => {
                self.make_cluster(number, fresh);
                self.broken(|| format!("node{number} started a lone cluster"));
                true
            }
            (Data::Empty, Some(K3sWanted::InCluster { role, server: Some(server), ca })) => {
                let wrong_date = self.machine(number).wrong_date;
                let through = self.cluster_at(number, server).filter(|_| !wrong_date);
                through
                    .is_some_and(|cluster| self.etcds[cluster].ca == ca && self.join(number, role, cluster))
            }
            (Data::Empty, _) | (_, None) => false,
        };
        if placed {
            let hangs = false;
            let ready = self.starts_release(number, ready);
            self.machine(number).k3s = Some(Running { ready, hangs, lies: None, registered: false });
            self.say(number, || "k3s starts".to_owned());
        } else {
            // A join that fails ends the process; systemd tries again, and so does the agent.
            self.machine(number).k3s_again = Some(self.now + RESTART_DELAY);
        }
    }

    fn make_cluster(&mut self, number: u8, ca: CaHash) {
        let id = self.next_member;
        self.next_member += 1;
        let at = self.machine(number).at;
        let members = vec![Member { id, number, learner: false, at }];
        self.etcds.push(Etcd { ca, members, stalled: None, kube: Kube::default() });
        self.machine(number).disk.data = Data::Server { cluster: self.etcds.len() - 1, member: id };
    }

    fn join(&mut self, number: u8, role: Role, cluster: usize) -> bool {
        if role == Role::Agent {
            self.machine(number).disk.data = Data::Agent { cluster };
            return true;
        }
        let name = self.machine(number).name.clone();
        let taken =
            |member: &Member| member.learner || self.machines[usize::from(member.number) - 1].name == name;
        let unfit = self.machines[usize::from(number) - 1].healer.unfit;
        if role != Role::Server || unfit || self.etcds[cluster].members.iter().any(taken) {
            return false;
        }
        let id = self.next_member;
        self.next_member += 1;
        let at = self.machine(number).at;
        self.etcds[cluster].members.push(Member { id, number, learner: true, at });
        self.machine(number).disk.data = Data::Server { cluster, member: id };
        true
    }

    /// Whether a member's machine has another address than its member.
    fn has_moved(&self, number: u8, cluster: usize, member: u64) -> bool {
        let at = self.machines[usize::from(number) - 1].at;
        self.etcds[cluster].members.iter().any(|m| m.id == member && m.at != at)
    }

    /// Ends the k3s process, as if it had crashed.
    pub fn kill_k3s(&mut self, number: u8) {
        let again = self.now + RESTART_DELAY;
        let machine = self.machine(number);
        machine.k3s_dies = None;
        if machine.k3s.take().is_some() {
            machine.k3s_again = Some(again);
            self.say(number, || "k3s dies".to_owned());
        }
    }

    /// Restarts a provisional cluster that no machine has joined with a new CA, as if only its keys had been
    /// lost.
    pub fn remake_ca(&mut self, number: u8) -> bool {
        let Data::Server { cluster, .. } = self.machine(number).disk.data else { return false };
        let machine = &self.machines[usize::from(number) - 1];
        let provisional = |record: &muster_core::ledger::Record| {
            matches!(record.data, muster_core::ledger::Data::Provisional { .. })
        };
        let unused = self.etcds[cluster].members.len() == 1;
        if !unused || !provisional(&machine.disk.record) || !provisional(&machine.record) {
            return false;
        }
        let fresh = CaHash::from_digest(&self.dice.bytes());
        self.make_cluster(number, fresh);
        self.say(number, || "k3s comes up with another CA".to_owned());
        true
    }

    /// The members of a cluster, as its servers list them.
    pub fn members(&self, cluster: usize) -> Vec<MemberSeen> {
        let list = self.etcds[cluster].members.iter();
        list.map(|member| {
            let machine = &self.machines[usize::from(member.number) - 1];
            let nameless = self.is_young(machine, cluster, member.id);
            MemberSeen {
                node: if nameless { String::new() } else { machine.name.clone() },
                learner: member.learner,
                address: Some(address(member.at)),
                datastore: Datastore::Etcd,
            }
        })
        .collect()
    }

    /// k3s as the machine's agent sees it.
    pub fn k3s_seen(&self, number: u8) -> K3sSeen {
        let machine = &self.machines[usize::from(number) - 1];
        let data = machine.disk.data;
        let there = |yes: bool| if yes { Known::Yes(()) } else { Known::Absent };
        let mut seen = K3sSeen {
            binary: Binary::Ready,
            server_unit: Known::Yes(UnitSeen::Inactive),
            agent_unit: Known::Yes(UnitSeen::Inactive),
            server_data: there(matches!(data, Data::Server { .. })),
            agent_data: there(matches!(data, Data::Agent { .. })),
            disk_ca: Known::Absent,
            served_ca: Known::Absent,
            voter: Known::Absent,
            members: Known::Absent,
            api: Known::Absent,
            ready: Known::Absent,
            configuration: there(machine.disk.config.is_some()),
            configured_server: match &machine.disk.config {
                Some(K3sWanted::InCluster { server: Some(server), .. }) => Known::Yes(*server),
                _ => Known::Absent,
            },
            faults: self.k3s_says(machine),
            not_ready: None,
            missing_mount: None,
            stopped_by_hand: false,
            data_replaced: false,
            damage: machine.damage_seen(),
            learner: None,
        };
        let unit = |working: bool| match machine.k3s.as_ref().map(|k3s| k3s.lies) {
            Some(Some(Lie::Ready)) => UnitSeen::Active,
            Some(Some(Lie::Failed)) => UnitSeen::Failed,
            Some(None) if working => UnitSeen::Active,
            Some(None) => UnitSeen::Starting,
            None if machine.k3s_again.is_some() => UnitSeen::Starting,
            None => UnitSeen::Inactive,
        };
        match data {
            Data::Server { cluster, member } => {
                let ca = &self.etcds[cluster].ca;
                seen.disk_ca = Known::Yes(ca.clone());
                let mut voter = false;
                if let Some(k3s) = &machine.k3s {
                    let listed =
                        self.etcds[cluster].members.iter().find(|m| m.id == member && m.number == number);
                    voter = listed.is_some_and(|m| !m.learner)
                        && self.member_up(number, cluster)
                        && self.quorate(number, cluster);
                    if !k3s.hangs {
                        seen.served_ca = Known::Yes(ca.clone());
                    }
                    if listed.is_some_and(|m| m.learner) && self.member_up(number, cluster) {
                        let runtime_is_up =
                            self.runtime_is_up(number) || self.control == Control::EagerPromotion;
                        seen.learner = Some(Learner { member, runtime_is_up, has_crashed: false });
                    }
                    seen.voter = Known::Yes(voter);
                    seen.api = Known::Yes(voter);
                    seen.ready = Known::Yes(voter);
                    if voter {
                        seen.members = Known::Yes(self.members(cluster));
                    }
                }
                seen.server_unit = Known::Yes(unit(voter));
            }
            Data::Agent { cluster } => {
                let served = machine.k3s.as_ref().is_some_and(|k3s| !k3s.hangs)
                    && self.etcds[cluster].members.iter().any(|m| {
                        self.linked(number, m.number)
                            && self.member_up(m.number, cluster)
                            && self.quorate(m.number, cluster)
                    });
                // The unit that restarts depends on the configuration that k3s was started with, not on data
                // from an earlier run.
                let as_server = matches!(&machine.disk.config, Some(wanted) if wanted.role() == Role::Server);
                if machine.k3s.is_none() && as_server {
                    seen.server_unit = Known::Yes(unit(false));
                } else {
                    seen.agent_unit = Known::Yes(unit(served));
                }
                if machine.k3s.is_some() {
                    // Without a server, an agent cannot read its Node.
                    let alone = !served && self.recovers.is_some();
                    seen.ready = if alone {
                        Known::unknown("this node's Node", "no answer")
                    } else {
                        Known::Yes(served)
                    };
                }
            }
            Data::Empty if machine.k3s_again.is_some() => match &machine.disk.config {
                Some(wanted) if wanted.role() == Role::Agent => seen.agent_unit = Known::Yes(unit(false)),
                _ => seen.server_unit = Known::Yes(unit(false)),
            },
            Data::Empty => {}
        }
        if self.heals.is_some() && seen.ready == Known::Yes(true) {
            seen.ready = self.own_node_ready(number);
        }
        self.add_routine(machine, &mut seen);
        seen
    }

    /// Whether a machine's etcd is a learner that has just started.
    fn is_young(&self, machine: &Machine, cluster: usize, member: u64) -> bool {
        let learner = |m: &Member| m.id == member && m.learner;
        let started = machine.k3s.as_ref().is_some_and(|k3s| self.now < k3s.ready + NAMELESS_PERIOD);
        started && self.etcds[cluster].members.iter().any(learner)
    }

    /// Whether the server that this machine joins has just refused it, because of such a member.
    fn is_refused_for(&self, machine: &Machine, is_cause: impl Fn(&Member) -> bool) -> bool {
        let Some(K3sWanted::InCluster { role: Role::Server, server: Some(server), ca }) =
            &machine.disk.config
        else {
            return false;
        };
        let failed = machine.k3s.is_none() && machine.k3s_again.is_some();
        let joins = failed && !matches!(machine.disk.data, Data::Server { .. });
        let through = if joins { self.cluster_at(machine.number, *server) } else { None };
        through.is_some_and(|cluster| {
            let etcd = &self.etcds[cluster];
            etcd.ca == *ca && etcd.members.iter().any(is_cause)
        })
    }

    /// The problems that k3s or its gate reports.
    fn k3s_says(&self, machine: &Machine) -> Vec<K3sFault> {
        if machine.disk.tombstone && machine.k3s.is_none() && machine.k3s_again.is_none() {
            return vec![K3sFault::Gated(Why::new(
                Rule::GateTombstone,
                "the cluster has removed this member",
                "",
            ))];
        }
        if self.is_refused_for(machine, |m| self.machines[usize::from(m.number) - 1].name == machine.name) {
            return vec![K3sFault::Logged(
                Rule::K3sDuplicateName,
                "duplicate node name found, please use a unique name for this node".into(),
            )];
        }
        if self.is_refused_for(machine, |m| m.learner) {
            return vec![K3sFault::Logged(
                Rule::K3sAnotherLearner,
                "too many learner members in cluster".into(),
            )];
        }
        if self.heals.is_none() {
            return Vec::new();
        }
        match machine.disk.data {
            Data::Server { cluster, member } if self.has_moved(machine.number, cluster, member) => {
                vec![K3sFault::Logged(
                    Rule::K3sNotAMember,
                    "this server is not a member of the etcd cluster".into(),
                )]
            }
            // A member that was just added does not find its name in the list yet, and logs the same message
            // as a removed one.
            Data::Server { cluster, member } if self.is_young(machine, cluster, member) => {
                vec![K3sFault::Logged(
                    Rule::K3sNotAMember,
                    "this server is not a member of the etcd cluster".into(),
                )]
            }
            Data::Agent { cluster } if self.password_differs(machine, cluster) => {
                vec![K3sFault::Logged(
                    Rule::K3sNodePassword,
                    "Node password rejected, duplicate hostname".into(),
                )]
            }
            _ => Vec::new(),
        }
    }
}
