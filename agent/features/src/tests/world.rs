//! One machine in virtual time, behind the real loop.

use std::future::pending;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::decide::admission::Admitted;
use muster_core::decide::guard::{GuardFacts, Question, Quorum};
use muster_core::decide::heal::{Holder, RestartSeen};
use muster_core::decide::{
    Act, HealReadings, Memory, Observed, Outcome, OwnNode, Readings, Report, Retries, SurveyReading, Waits,
};
use muster_core::engine::{self, OwnFacts, World};
use muster_core::feature::{Declaration, Feature, Guard, Retry, Situation, Step, View, Work};
use muster_core::founding::testing::{certificate, id};
use muster_core::gossip::{Claim, Role};
use muster_core::ledger::Record;
use muster_core::types::{Known, Pause, Rule, Why};

use crate::testing::{healer, record, settings};
use crate::tests::fake::{Fake, Need};

pub const TICK: Duration = Duration::from_secs(5);
/// A pause ends by itself after so many ticks.
pub const FAULT_TICKS: u32 = 12;
pub const CAUSE: &str = "the test has broken it";

/// A step is named by a part of its `Debug` text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    CrashBefore(&'static str),
    CrashAfter(&'static str),
    Fail(&'static str),
    Lack(Need),
    Pause,
}

pub fn is_named(act: &Act, name: &str) -> bool {
    format!("{act:?}").contains(name)
}

/// The last feature of the list. It always has one step before the kernel's, and one after all others.
#[derive(Debug, Clone, Default)]
pub struct Bystander;

#[derive(Debug, Clone, PartialEq)]
pub enum Chore {
    Early,
    Late,
}

impl Feature for Bystander {
    const NAME: &str = "bystander";
    type Step = Chore;

    fn plan(_: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<Chore> {
        Work::of([Chore::Early])
    }

    fn plan_while_serving(_: View<'_, Self>, _: Role) -> Work<Chore> {
        Work::of([Chore::Late])
    }
}

impl Step for Chore {
    fn declare(&self) -> Declaration {
        let retry = if *self == Self::Early { Retry::BackOff } else { Retry::NextTick };
        Declaration {
            admission: None,
            guard: Guard::Managed,
            log: None,
            failure: Rule::MarkFailed,
            retry,
            writes: &[],
        }
    }
}

pub struct Machine<F> {
    pub fake: F,
    pub fault: Option<Fault>,
    /// The steps of the last tick that have reached a driver.
    pub tried: Vec<Act>,
    /// Names the run in a failed assertion.
    pub label: String,
    settings: Settings,
    /// The time, the ledger, and the facts that no fake has changed.
    scene: Observed,
    memory: Memory,
    restarted: Option<Duration>,
    published: Option<Claim>,
}

impl<F: Fake> Machine<F> {
    pub fn new(story: usize) -> Self {
        let fake = F::list_stories().remove(story);
        let mut settings = settings(&[]);
        let (mut scene, _) = healer(&settings);
        fake.prepare(record(&mut scene), &mut settings);

        let label = format!("{}, story {story}", F::Feature::NAME);
        let memory = Memory::new(scene.now);
        Self {
            fake,
            fault: None,
            tried: Vec::new(),
            label,
            settings,
            scene,
            memory,
            restarted: None,
            published: None,
        }
    }

    /// `None` if Muster has crashed in this tick.
    pub fn tick(&mut self) -> Option<Report> {
        self.tried.clear();
        let settings = self.settings.clone();
        let polled = pin!(engine::tick(self, &settings)).poll(&mut Context::from_waker(Waker::noop()));
        self.scene.now += TICK;
        assert!(self.fake.is_safe(), "{}: unsafe after {:?}", self.label, self.tried);
        if let Poll::Ready(report) = polled {
            return Some(report);
        }

        self.memory = Memory::new(self.scene.now);
        self.restarted = None;
        self.fake.crash();
        None
    }

    pub fn has_tried(&self, name: &str) -> bool {
        self.tried.iter().any(|act| is_named(act, name))
    }

    fn read_kernel(&self) -> Readings {
        let scene = self.scene.clone();
        let lease = Known::Yes(Holder { id: id(1).as_str().into(), until: Some(scene.now + TICK) });
        let survey = SurveyReading {
            lease: lease.clone(),
            turn: lease,
            nodes: scene.heal.nodes.clone(),
            reach: scene.heal.reach.clone(),
            ..SurveyReading::default()
        };
        let heal = HealReadings {
            survey,
            node: Known::Yes(OwnNode { identity: Some(id(1).to_string()), instance: None, order: None }),
            restart: RestartSeen { restarted: self.restarted, ..RestartSeen::default() },
            ..HealReadings::default()
        };
        Readings {
            now: scene.now,
            fresh_cluster: scene.fresh_cluster,
            node: scene.node,
            record: scene.record,
            annul: scene.annul,
            permission: scene.permission,
            host: scene.host,
            peers: scene.peers,
            shared: scene.shared,
            checks: scene.checks,
            members: scene.members,
            members_are_fresh: scene.members_are_fresh,
            api: scene.api,
            k3s: scene.k3s,
            database: scene.database,
            discovery: scene.discovery,
            dice: 0,
            features: crate::list().with::<Bystander>(),
            heal,
        }
    }
}

fn make_unknown<F: Fake>(need: Need, readings: &mut Readings) {
    match need {
        Need::Members => readings.k3s.members = Known::unknown("the members", CAUSE),
        Need::Nodes => readings.heal.survey.nodes = Known::unknown("the Nodes", CAUSE),
        Need::Lease => readings.heal.survey.lease = Known::unknown("the Lease", CAUSE),
        Need::Turn => readings.heal.survey.turn = Known::unknown("the turn", CAUSE),
        Need::Own(name) => (F::FACTS.iter().find(|fact| fact.name == name).unwrap().make_unknown)(readings),
        Need::Answers | Need::Configuration => {}
    }
}

impl<F: Fake> World for Machine<F> {
    async fn observe(&mut self) -> Observed {
        let mut readings = self.read_kernel();
        *readings.features.get_mut() = self.fake.read(&mut readings);
        match self.fault {
            Some(Fault::Lack(need)) => make_unknown::<F>(need, &mut readings),
            Some(Fault::Pause) => {
                let cluster = certificate(2).cluster_id.clone();
                readings.heal.requests.pause =
                    Some(Pause::after(0, 0, cluster, "node1", "", (FAULT_TICKS * TICK).as_secs()));
            }
            _ => {}
        }
        self.memory.observe(readings, &self.settings)
    }

    fn waits(&mut self) -> &mut Waits {
        &mut self.memory.waits
    }

    fn retries(&mut self) -> &mut Retries {
        &mut self.memory.retries
    }

    async fn answer(&mut self, questions: &[Question], seen: &Observed) -> GuardFacts {
        let mut facts = GuardFacts::new(seen);
        if self.fault == Some(Fault::Lack(Need::Answers)) {
            return facts;
        }

        facts.heals = seen.heal.is_mine(seen.now);
        if questions.contains(&Question::Quorum) {
            facts.quorum = seen.k3s.members.clone().map(|members| Quorum {
                alive: members.iter().map(|member| member.node.clone()).collect(),
                members,
            });
        }
        if questions.contains(&Question::ServerDown) {
            facts.server_down = Known::Yes(seen.view().kernel.is_stopped(Role::Server));
        }
        facts
    }

    async fn commit(&mut self, next: Admitted<Record>) -> Result<Record, Why> {
        self.scene.record = next.get().clone().into();
        Ok(next.into_inner())
    }

    fn is_ledger_in_doubt(&self) -> bool {
        false
    }

    fn own_facts(&mut self, _: Role) -> OwnFacts {
        OwnFacts::default()
    }

    async fn publish(&mut self, claim: Claim) {
        self.published = Some(claim);
    }

    /// A crash is a step that never returns.
    async fn perform(&mut self, admitted: Admitted<Act>, seen: &Observed) -> Outcome {
        let act = admitted.get();
        self.tried.push(act.clone());
        match self.fault {
            Some(Fault::CrashBefore(name)) if is_named(act, name) => return pending().await,
            Some(Fault::Fail(name)) if is_named(act, name) => return Outcome::failed(CAUSE),
            Some(Fault::Lack(Need::Configuration)) if matches!(act, Act::Configure { .. }) => {
                return Outcome::failed(CAUSE);
            }
            _ => {}
        }

        match admitted.narrow() {
            Some(step) => self.fake.perform(step.into_inner(), seen),
            None => self.fake.follow_kernel(act, seen),
        }
        if matches!(act, Act::Restart { .. }) {
            self.restarted = Some(seen.now);
        }
        assert!(self.fake.is_safe(), "{}: unsafe after {act:?}", self.label);

        match self.fault {
            Some(Fault::CrashAfter(name)) if is_named(act, name) => pending().await,
            _ => Outcome::Done,
        }
    }

    async fn report(&mut self, seen: &Observed, _: &Report) {
        self.fake.pass_time(self.published.as_ref().unwrap(), seen);
    }

    async fn wait(&mut self, _: Duration) {
        unreachable!("the test moves the clock");
    }
}
