//! One machine's interface to the simulated world. It implements the same trait as the real world.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use muster_core::control_loop::{Outcome, OwnFacts, Report, World as Door};
use muster_core::decide::admission::{Admitted, admit_act};
use muster_core::decide::guard::{GuardFacts, Question};
use muster_core::decide::heal::HealSeen;
use muster_core::decide::standstill::ledger_unwritable;
use muster_core::decide::{
    Act, DiscoverySeen, HealReadings, HostSeen, K3sWanted, NodeFacts, Observed, Readings,
};
use muster_core::gossip::{Claim, Role};
use muster_core::ledger::{Data as Kept, Record};
use muster_core::types::{AdoptionStep, ClusterId, Instant, Known, Why};
use muster_policies::address::{Address, AddressStep};
use muster_policies::token;

use crate::control::Control;
use crate::features::has_crash_points;
use crate::machine::{Data, Token, Writes};
use crate::world::World;

/// How long an answer from another machine stays valid.
const ANSWER_LIFETIME: Duration = Duration::from_secs(5);

/// The world as one machine accesses it.
pub struct One<'a> {
    pub world: &'a mut World,
    /// The machine's number.
    pub number: u8,
    /// Set when the agent ended in the middle of a tick.
    pub crashed: bool,
    /// Set while nothing has changed since the invariants were last checked.
    pub settled: bool,
}

impl One<'_> {
    /// Counts an effect and checks the invariants. Returns true if the agent has just crashed and must do
    /// nothing more.
    pub fn effect(&mut self) -> bool {
        if !self.crashed {
            if self.settled {
                self.world.coverage.checks += 1;
            } else {
                self.world.check_invariants();
            }
            self.crashed = self.world.crash_is_due(self.number);
            self.settled = !self.crashed;
        }
        self.crashed
    }

    fn refused(&self, changes_files: bool) -> Option<Outcome> {
        let machine = &self.world.machines[usize::from(self.number) - 1];
        let cause = match machine.writes {
            Writes::Succeed => return None,
            Writes::Full if changes_files => "no space left on device",
            Writes::Full => return None,
            Writes::ReadOnly => "read-only file system",
            Writes::Fail | Writes::FailLate => "input/output error",
        };
        Some(Outcome::Failed(cause.to_owned()))
    }

    pub fn configure(&mut self, wanted: K3sWanted) -> Outcome {
        let agent_alone = matches!(&wanted, K3sWanted::InCluster { role: Role::Agent, server: None, .. });
        let armed = self.world.control == Control::NoDisarm
            && self.world.machine(self.number).disk.config == Some(K3sWanted::Provisional)
            && wanted != K3sWanted::Provisional;
        // An agent keeps its file while no server is known.
        if agent_alone || armed {
            return Outcome::AlreadySo;
        }
        let token = match &wanted {
            K3sWanted::Provisional => Token::Password,
            K3sWanted::InCluster { role: Role::Agent, ca, .. } => Token::Pinned(ca.clone(), "node"),
            K3sWanted::InCluster { ca, .. } => Token::Pinned(ca.clone(), "server"),
        };
        self.world.machine(self.number).maintenance.settings.configure(wanted.role());
        let same_password = !self.world.configure_password(self.number);
        let disk = &self.world.machine(self.number).disk;
        if same_password && disk.token.as_ref() == Some(&token) && disk.config.as_ref() == Some(&wanted) {
            return Outcome::AlreadySo;
        }
        if let Some(failed) = self.refused(true) {
            return failed;
        }
        // Two files, one after the other.
        self.world.machine(self.number).disk.token = Some(token);
        if !self.effect() {
            self.world.machine(self.number).disk.config = Some(wanted);
        }
        Outcome::Done
    }

    /// In the order of the agent: the configuration, the unit, the data.
    fn discard(&mut self) -> Outcome {
        if let Some(failed) = self.refused(false) {
            return failed;
        }
        if self.world.control == Control::NoDiscard {
            let machine = self.world.machine(self.number);
            let record = Record { data: Kept::None, ..Record::clone(&machine.record) };
            machine.record = Arc::new(record);
            machine.disk.record = Arc::clone(&machine.record);
            return Outcome::Done;
        }
        self.world.machine(self.number).disk.config = None;
        if self.effect() {
            return Outcome::Done;
        }
        let machine = self.world.machine(self.number);
        machine.k3s = None;
        machine.k3s_again = None;
        machine.disk.enabled = false;
        if self.effect() {
            return Outcome::Done;
        }
        let machine = self.world.machine(self.number);
        machine.disk.data = Data::Empty;
        machine.disk.token = None;
        machine.disk.tombstone = false;
        machine.disk.password = None;
        Outcome::Done
    }

    fn remove_node(&mut self, gone: &str, seen_dead: bool) -> Outcome {
        let number = self.number;
        let Data::Server { cluster, .. } = self.world.machine(number).disk.data else {
            return Outcome::AlreadySo;
        };
        let world = &*self.world;
        let named = |member: &crate::k3s::Member| world.machines[usize::from(member.number) - 1].name == gone;
        let up = world.etcds[cluster].members.iter().any(|m| named(m) && world.member_up(m.number, cluster));
        if (seen_dead || !up) && world.quorate(number, cluster) {
            let kept: Vec<_> =
                world.etcds[cluster].members.iter().filter(|member| !named(member)).cloned().collect();
            self.world.etcds[cluster].members = kept;
        }
        Outcome::Done
    }
}

impl Door for One<'_> {
    async fn observe(&mut self) -> Observed {
        let world = &mut *self.world;
        let fresh_cluster = ClusterId::from_digest(&world.dice.bytes());
        let dice = world.dice.next();
        let now = world.clock(self.number);
        let shared = Arc::clone(&world.parameters);
        let k3s = world.k3s_looked_at(self.number);
        let no_check = world.control == Control::NoLiveCheck;
        let permission = world.store_seen(self.number, world.permission_seen(self.number));
        let mut features = muster_policies::list();
        let address = features.get_mut::<Address>();
        address.floating = world.address_seen(self.number);
        address.traffic = world.traffic_seen(self.number);
        features.get_mut::<token::Token>().claim =
            world.machine(self.number).maintenance.tokens.claim.clone();
        let restore = world.restore_seen(self.number);
        let machine = &mut world.machines[usize::from(self.number) - 1];
        let id = world.identities[usize::from(machine.disk.identity)].clone();
        if world.decision.quorate.is_none() {
            let may = |peer: &&muster_core::gossip::Peer| peer.live && peer.claim.eligible;
            let others = machine.ears.view.peers.values().filter(may).count();
            if others + 1 >= world.settings[usize::from(self.number) - 1].founders {
                world.decision.quorate = Some(world.now);
            }
        }
        let recent = |at: &Instant| now - *at < ANSWER_LIFETIME;
        let mut checks: BTreeMap<_, _> = machine
            .checks
            .iter()
            .filter(|(_, at, _)| recent(at))
            .map(|(address, _, served)| (*address, served.clone()))
            .collect();
        if no_check {
            let proposals = machine.ears.view.peers.values().filter_map(|peer| peer.claim.proposal.as_ref());
            for certificate in proposals.filter_map(|proposal| proposal.certificate.as_ref()) {
                checks.insert(certificate.founder_address, Known::Yes(certificate.ca_hash.clone()));
            }
        }
        let mut readings = Readings {
            database: Known::Absent,
            now,
            fresh_cluster_id: fresh_cluster,
            node: NodeFacts {
                id,
                name: machine.name.clone(),
                address: machine.address(),
                generation: machine.record.generation,
                counter: machine.counter,
                fitness: 2,
            },
            record: Arc::clone(&machine.record),
            annul_request: machine.words.annulment(world.now, &machine.record),
            permission,
            host: HostSeen { prepared: true, ..HostSeen::default() },
            peers: Arc::clone(&machine.ears.view),
            shared,
            random_bits: dice,
            ca_checks: checks,
            members: match &machine.members {
                Some((at, members)) if recent(at) => Known::Yes(members.clone()),
                _ => Known::unknown("members", "not asked lately"),
            },
            members_are_fresh: std::mem::take(&mut machine.members_are_fresh),
            api: BTreeMap::new(),
            heal: HealReadings { wal: k3s.server_data.clone(), ..HealReadings::default() },
            restart: Default::default(),
            trial: None,
            restore,
            adoption: Default::default(),
            now_unix: 0,
            k3s,
            discovery: DiscoverySeen::default(),
            features,
        };
        readings.heal.requests.fold = machine.words.folding(world.now, &machine.record);
        if self.world.heals.is_some() {
            self.read_healing(&mut readings);
            self.world.read_cloud(self.number, &mut readings);
            self.world.break_replacement(&mut readings);
        }
        let (world, at) = (&mut *self.world, usize::from(self.number) - 1);
        let mut seen = world.machines[at].memory.observe(readings, &world.settings[at]);
        let heal = Arc::make_mut(&mut seen.heal);
        if world.heals.is_none() {
            // Histories of the founding alone simulate no Kubernetes.
            let requests = std::mem::take(&mut heal.requests);
            *heal = HealSeen { nodes: Known::Yes(Vec::new()), requests, ..HealSeen::default() };
            (seen.restart, seen.adoption, seen.pause) = Default::default();
            return seen;
        }
        if world.control == Control::NoGrace {
            heal.since.verdicts.values_mut().for_each(|(_, since)| *since = Instant::ZERO);
        }
        world.break_recovery(self.number, &mut seen);
        world.break_precedence(&mut seen);
        seen
    }

    fn do_housekeeping(&mut self, seen: &Observed) {
        if self.world.heals.is_some() {
            self.steer_healing(seen);
            self.world.steer_address(self.number, seen);
            self.world.run_cloud_tasks(self.number, seen);
        }
        self.world.serve_workers(self.number, seen);
        self.world.choose_password(self.number, seen);
        self.world.save_settings(self.number);
    }

    fn waits(&mut self) -> &mut muster_core::decide::Waits {
        &mut self.world.machine(self.number).memory.waits
    }

    fn retries(&mut self) -> &mut muster_core::decide::Retries {
        &mut self.world.machine(self.number).memory.retries
    }

    async fn answer(&mut self, questions: &[Question], seen: &Observed) -> GuardFacts {
        self.answers(questions, seen)
    }

    async fn commit(&mut self, record: Admitted<Record>) -> Result<Record, Why> {
        let mut record = record.into_inner();
        // A crash may come before the write, or after it and before anything is published.
        let recovers = self.world.recovers.is_some() && matches!(record.data, Kept::Recovering { .. });
        let adopts = record.adoption != self.world.machine(self.number).record.adoption;
        if self.heal_point(recovers || adopts) || self.effect() {
            return Err(ledger_unwritable("the power is cut"));
        }
        self.settled = false;
        let fails = self.world.dice.chance(500);
        let number = self.number;
        if let Some(recovers) = &self.world.recovers {
            recovers.sign(self.world.machines[usize::from(number) - 1].disk.identity, &mut record);
        }
        self.world.check_decision(number, &record);
        if self.world.cloud.is_some() && recovers {
            self.world.check_survivor(number, &record);
        }
        self.world.check_last_copy(number, &record);
        self.world.check_routine_commit(number, &record);
        if record.halted > self.world.machine(number).record.halted {
            self.world.blames(number, "k3s");
        }
        let machine = self.world.machine(number);
        record.generation = record.generation.max(machine.record.generation);
        record.ballot_counter = record.ballot_counter.max(machine.record.ballot_counter);
        let cause = match machine.writes {
            Writes::Full => Some("no space left on device"),
            Writes::ReadOnly => Some("read-only file system"),
            Writes::Fail if fails => Some("input/output error"),
            Writes::FailLate if fails => {
                // The rename was done, the directory could not be synced: a restart may find the new content.
                machine.disk.record = Arc::new(record.clone());
                Some("input/output error after the rename")
            }
            Writes::Succeed | Writes::Fail | Writes::FailLate => None,
        };
        if let Some(cause) = cause {
            self.world.machine(number).in_doubt = true;
            self.world.coverage.fault("ledger-write-failed");
            self.world.say(number, || format!("cannot write its ledger: {cause}"));
            return Err(ledger_unwritable(cause));
        }
        if self.world.control == Control::PublishedFirst {
            let now = self.world.now;
            let machine = self.world.machine(number);
            let before = machine.unsynced.take().filter(|(until, _)| now < *until).map(|(_, before)| before);
            let before = before.unwrap_or_else(|| Arc::clone(&machine.disk.record));
            machine.unsynced = Some((now + Duration::from_secs(5), before));
        }
        let written = Arc::new(record.clone());
        let machine = self.world.machine(number);
        machine.disk.record = Arc::clone(&written);
        machine.record = written;
        machine.in_doubt = false;
        self.world.durable(number);
        if self.heal_point(adopts) || self.effect() {
            Err(ledger_unwritable("the power is cut"))
        } else {
            Ok(record)
        }
    }

    fn is_ledger_in_doubt(&self) -> bool {
        self.world.machines[usize::from(self.number) - 1].in_doubt
    }

    fn own_facts(&mut self, _role: Role) -> OwnFacts {
        let k3s_version = self.world.releases.as_mut().map(|releases| releases.said(self.number));
        let receipts = self.world.issued_receipts(self.number);
        let finding = self.world.machine(self.number).maintenance.health.lasting.shared();
        OwnFacts { k3s_version, receipts, finding, ..OwnFacts::default() }
    }

    async fn publish(&mut self, mut claim: Claim) {
        if self.effect() {
            return;
        }
        let number = self.number;
        let machine = self.world.machine(number);
        claim.generation = machine.record.generation;
        if let Some(recovers) = &self.world.recovers {
            recovers.lie(number, &mut claim);
        }
        let machine = self.world.machine(number);
        let last = machine.ears.said.last().filter(|said| said.claim.generation == claim.generation);
        claim.counter = last.map_or(0, |said| said.claim.counter);
        if last.is_some_and(|said| *said.claim == claim) {
            return;
        }
        claim.counter += 1;
        self.world.spoken(number, &claim);
        self.world.say_claim(number, claim);
    }

    async fn perform(&mut self, act: Admitted<Act>, seen: &Observed) -> Outcome {
        let act = act.into_inner();
        let calls_api =
            matches!(act, Act::Heal { .. } | Act::RemoveNode { .. } | Act::Mark | Act::RecordInstance { .. });
        self.world.machine(self.number).healer.api_load += usize::from(calls_api);

        let heals = matches!(act, Act::Heal { .. } | Act::RemoveNode { .. } | Act::ResetEtcd { .. });
        let in_turn = match &act {
            Act::Feature(step) => has_crash_points(step),
            _ => matches!(act, Act::Restart { .. }),
        };
        let heals = heals || in_turn && self.world.releases.is_some();
        let step = self.world.machine(self.number).record.pending_adoption_step();
        let heals = heals || step.is_some_and(|step| step != AdoptionStep::Watching);
        if self.heal_point(heals) || self.effect() {
            return Outcome::Failed("power cut".to_owned());
        }
        // An act that only reads or changes nothing keeps the last observation of k3s valid.
        let asks = matches!(act, Act::Check { .. } | Act::AskMembers { .. } | Act::Enable { .. })
            || matches!(&act, Act::Feature(step) if step.get::<AddressStep>().is_some());
        let configures = matches!(act, Act::Configure { .. });
        self.settled = false;
        let number = self.number;
        let clock = self.world.clock(number);
        if matches!(act, Act::Stop { .. } | Act::Retire { .. } | Act::Restart { .. } | Act::Discard { .. }) {
            self.world.prepare_for_k3s_stop(number);
        }
        self.world.check_routine_act(number, &act);
        self.world.check_pause(number, &act);
        let outcome = match act {
            Act::PrepareHost | Act::FetchK3s => Outcome::Done,
            Act::Feature(step) => self.perform_for_feature(&step, seen),
            Act::HoldDatabase { .. } | Act::FreeDatabase | Act::Halt | Act::RaiseDatabase => {
                unreachable!("k3s's own etcd keeps every cluster here")
            }
            Act::Check { address } => {
                let served = match self.world.cluster_at(number, address) {
                    Some(cluster) => Known::Yes(self.world.etcds[cluster].ca.clone()),
                    None => Known::Absent,
                };
                if let Known::Yes(ca) = &served {
                    let voter = self.world.machine(number).voter;
                    self.world.truth.show(voter, ca);
                }
                let checks = &mut self.world.machine(number).checks;
                checks.retain(|(at, _, _)| *at != address);
                checks.push((address, clock, served));
                Outcome::Done
            }
            Act::AskMembers { address, ca } => match self.world.cluster_at(number, address) {
                Some(cluster) if self.world.etcds[cluster].ca == ca => {
                    let members = self.world.members(cluster);
                    self.world.machine(number).members = Some((clock, members));
                    self.world.machine(number).members_are_fresh = true;
                    Outcome::Done
                }
                _ => {
                    self.world.machine(number).members = None;
                    Outcome::Failed("no answer".to_owned())
                }
            },
            Act::Configure { wanted } => self.configure(wanted),
            Act::Start { .. } => {
                self.world.start_k3s(number);
                Outcome::Done
            }
            Act::Stop { .. } | Act::StopInTurn { .. } | Act::Repair { .. } => {
                if matches!(act, Act::StopInTurn { .. }) {
                    self.world.check_turn(number);
                }
                let machine = self.world.machine(number);
                machine.k3s = None;
                machine.k3s_again = None;
                Outcome::Done
            }
            Act::Enable { .. } => match self.refused(true) {
                Some(failed) if !self.world.machine(number).disk.enabled => failed,
                _ => {
                    self.world.machine(number).disk.enabled = true;
                    Outcome::Done
                }
            },
            Act::Discard { .. } => self.discard(),
            Act::RemoveNode { name, by, is_agent, .. } if self.world.heals.is_some() => {
                self.remove_newcomers_node(&name, &by, is_agent)
            }
            Act::RemoveNode { name, seen_dead, .. } => self.remove_node(&name, seen_dead),
            Act::Retire { .. } => {
                let machine = self.world.machine(number);
                machine.k3s = None;
                machine.k3s_again = None;
                machine.disk.enabled = false;
                Outcome::Done
            }
            Act::Restart { next, .. } => self.restart_k3s(next),
            Act::Adopt { wanted } => self.adopt(wanted),
            Act::StopForDrill { .. } => Outcome::Refused("there are no drills here".to_owned()),
            Act::ResetEtcd { number: recovery, attempt } => {
                match self.world.reset_etcd(number, recovery, attempt) {
                    true => Outcome::Done,
                    false => Outcome::Failed("there is no data of a server".to_owned()),
                }
            }
            Act::Restore { backup, ballot, terms } => self.world.restore(number, &backup, ballot, *terms),
            Act::Seal { folder, .. } => self.world.seal(number, folder.as_deref()),
            Act::PromoteLearner { member } => self.world.promote_learner(number, member),
            Act::Mark => self.mark(),
            Act::RecordInstance { instance } => self.record_instance(instance),
            Act::Heal { remedy, .. } => self.heal(&remedy).await,
        };
        if !asks && outcome == Outcome::Done {
            self.world.machine(number).healer.k3s = None;
        }
        self.settled = asks || configures && outcome == Outcome::AlreadySo;
        let crashed = self.heal_point(heals) || self.effect();
        if crashed { Outcome::Failed("power cut".to_owned()) } else { outcome }
    }

    async fn report(&mut self, seen: &Observed, report: &Report) {
        if self.crashed {
            return;
        }
        for (act, outcome) in &report.outcomes {
            if let Outcome::Refused(_) = outcome
                && let Err(refusal) = admit_act(seen, act)
            {
                self.world
                    .broken(|| format!("a rule has planned {act:?} without asking the table: {refusal}"));
            }
        }
        self.world.check_repair_receipt(self.number, seen, report);
        self.world.check_receipts(self.number, seen, report);
        self.world.check_lost_reboot(self.number, seen, &report.plan.why);
        self.world.check_health(self.number, seen, report);
    }

    async fn wait(&mut self, _timeout: Duration) {}
}
