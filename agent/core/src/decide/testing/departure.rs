//! A server that leaves.

use std::time::Duration;

use super::scenes::{claim, decide, etcd_voter, heal_of, healer, hears, node, server, view};
use crate::config::Settings;
use crate::config::testing::settings;
use crate::decide::heal::{HealSeen, HeldDrain, LeaveRequest, Remedy};
use crate::decide::{Act, Observed};
use crate::founding::testing::id;
use crate::gossip::{Claim, Role};
use crate::types::{Known, Phase, Rule};

/// One of so many healthy servers.
pub fn one_of(servers: u8) -> Observed {
    let ours = settings(&[]);
    let (mut seen, born) = healer(&ours);
    (2..=servers).for_each(|number| hears(&mut seen, server(number, &born, &ours), &ours));
    seen.k3s.members = Known::Yes((1..=servers).map(etcd_voter).collect());
    heal_of(&mut seen).nodes = Known::Yes((1..=servers).map(node).collect());
    seen
}

pub fn leaving(servers: u8) -> Observed {
    let mut seen = one_of(servers);
    heal_of(&mut seen).requests.leave = Some(LeaveRequest::new("workshop"));
    seen
}

/// What a server that was asked to leave reports in place of leaving.
pub fn stays(seen: &Observed) -> Option<String> {
    let plan = decide(seen, &settings(&[]));
    let leaves =
        |act: &Act| matches!(act, Act::Heal { remedy: Remedy::Leave { name, .. }, .. } if name == "node1");
    let why = plan.why.iter().find(|why| why.has_any_rule(&[Rule::LeaveRefused, Rule::LeavingWaits]));
    assert_eq!(plan.acts.iter().any(leaves), why.is_none(), "{plan:?}");
    why.map(|why| format!("{}: {}; {}", why.rule, why.detail, why.next))
}

pub struct Cluster {
    pub seen: Observed,
    pub settings: Settings,
}

impl Cluster {
    pub fn leaving(request: LeaveRequest) -> Self {
        let settings = settings(&[]);
        let (mut seen, _) = healer(&settings);
        heal_of(&mut seen).requests.leave = Some(request);

        Self { seen, settings }
    }

    pub fn powering_off() -> Self {
        Self::leaving(LeaveRequest::unattended("powered off"))
    }

    /// Its group's hook holds it, and the notice has just become a request to leave.
    pub fn under_hook() -> Self {
        let mut cluster = Self::leaving(LeaveRequest::new("replaced by the notice"));
        cluster.seen.discovery.group.is_held_by_termination_hook = true;
        heal_of(&mut cluster.seen).requests.notice = Some("it ends".to_owned());
        cluster.plan_after(12);
        cluster
    }

    pub fn with_successor(mut self) -> Self {
        let born = self.seen.record.certificate.clone().unwrap();
        hears(&mut self.seen, server(4, &born, &self.settings), &self.settings);
        self.seen.k3s.members = Known::Yes((1..=4).map(etcd_voter).collect());
        heal_of(&mut self.seen).nodes = Known::Yes((1..=4).map(node).collect());
        self
    }

    pub fn with_protected_pod(mut self) -> Self {
        let held = HeldDrain { cause: "a budget holds db-0".into(), at: self.seen.now, earlier_attempts: 0 };
        heal_of(&mut self.seen).held_drains.insert("node1".into(), held);
        self
    }

    pub fn find_reason(&self, rule: Rule) -> Option<String> {
        let why = decide(&self.seen, &self.settings).why.into_iter().find(|why| why.rule == rule)?;
        Some(format!("{}; {}", why.detail, why.next))
    }

    pub fn with_spare(mut self) -> Self {
        let spare = Claim {
            role: Role::Agent,
            phase: Phase::Serving,
            ready: Some(true),
            eligible: true,
            certificate: self.seen.record.certificate.clone(),
            ..claim(4, &self.settings)
        };
        hears(&mut self.seen, spare, &self.settings);
        self
    }

    pub fn peer(&mut self, number: u8) -> &mut Claim {
        view(&mut self.seen).peers.get_mut(&id(number)).unwrap().claim_mut()
    }

    /// The remedies that node 1 plans so long after its departure began.
    pub fn plan_after(&mut self, seconds: u64) -> Vec<Remedy> {
        let mut heal = HealSeen::clone(&self.seen.heal);
        let mut since = heal.since.clone();
        // The agent reads its request again in every tick. One that follows from a notice is in no file.
        let request =
            heal.requests.leave.clone().filter(|one| !one.unattended || heal.requests.notice.is_none());
        // One long step would look like a suspension.
        let began = self.seen.now;
        for passed in (0..seconds).step_by(5).chain([seconds]) {
            self.seen.now = began + Duration::from_secs(passed);
            heal.requests.leave.clone_from(&request);
            since.update(&self.seen, &mut heal, self.settings.servers, self.settings.healing.grace);
        }
        if let Known::Yes(lease) = &mut heal.lease {
            lease.until = Some(self.seen.now + Duration::from_secs(5));
        }
        *heal_of(&mut self.seen) = heal;

        let remedy = |act| if let Act::Heal { remedy, .. } = act { Some(remedy) } else { None };
        decide(&self.seen, &self.settings).acts.into_iter().filter_map(remedy).collect()
    }
}
