//! The agent's background task for healing, mirroring `engine/heal/survey.rs`: the Lease, the Nodes and
//! direct probes. Also simulates draining a machine's pods.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use muster_core::decide::heal::{LeaseHolder, LeaveRequest, NodeSeen, Reach};
use muster_core::decide::{Drains, K3sSeen, SurveyReading};
use muster_core::k3s::lease::{LeaseAction, LeaseSeen, LeaseTracker};
use muster_core::types::{Instant, Known};

use crate::address::Floating;
use crate::kube::Kube;
use crate::machine::{Data, address};
use crate::world::World;

/// The intervals and timeouts of the real survey.
const STEADY_INTERVAL: Duration = Duration::from_secs(3);
const ALERT_INTERVAL: Duration = Duration::from_secs(1);
const MAX_AGE: Duration = Duration::from_secs(12);
const PROBE_TIMEOUT: Duration = Duration::from_millis(2_500);
const LISTS_PER_ROUND: usize = 3;

/// One agent's healing state. A restart clears it.
#[derive(Debug, Default)]
pub struct Healer {
    /// The last look at k3s, which is not repeated at every turn.
    pub k3s: Option<(Instant, K3sSeen)>,
    /// A request to leave: on the disk, so that a restart keeps it.
    pub leave: Option<LeaveRequest>,
    /// Whether its group ends it, and waits until it has left.
    pub has_notice: bool,
    pub final_backup: crate::shutdown::FinalBackup,
    /// When the agent last restarted k3s.
    pub restarted: Option<Instant>,
    /// Its k3s cannot run as a server, and no check shows that in advance.
    pub unfit: bool,
    /// The end of its latest permission to act, by its own clock.
    pub told_until: Option<Instant>,
    /// Since when its member has really served without a break.
    pub serves_since: Option<Instant>,
    /// When its member really served last.
    pub served: Option<Instant>,
    pub floating: Floating,
    /// The voters that its status shows.
    pub voters: BTreeMap<String, IpAddr>,
    /// Whether its server asks for the turn to restart.
    pub wants_turn: bool,
    /// The agent's requests to the API, and the Nodes in the answers.
    pub api_load: usize,
    turns: LeaseTracker,
    running: Option<LeaseTracker>,
    ask: BTreeSet<IpAddr>,
    names: BTreeSet<String>,
    next: Option<Instant>,
    coming: Option<(Instant, Found)>,
    at: Instant,
    found: Option<Found>,
    draining: Option<(String, Instant)>,
    drained: Option<String>,
}

#[derive(Debug, Clone, PartialEq)]
struct Found {
    lease: Known<LeaseHolder>,
    turn: Option<Known<LeaseHolder>>,
    nodes: Known<Vec<NodeSeen>>,
    reach: BTreeMap<IpAddr, Reach>,
}

impl Healer {
    /// Resets the state for a restart of the agent.
    pub fn restart(&mut self) {
        let kept = std::mem::take(self);
        self.leave = kept.leave;
        self.voters = kept.voters;
        self.has_notice = kept.has_notice;
        self.unfit = kept.unfit;
        self.serves_since = kept.serves_since;
        self.served = kept.served;
        self.floating = kept.floating.restart();
    }

    /// The time of its next action.
    pub fn next_event(&self, agent: bool) -> Option<Instant> {
        let coming = self.coming.as_ref().map(|(at, _)| *at);
        let at = [self.next, self.floating.next, coming, self.draining.as_ref().map(|(_, at)| *at)];
        at.into_iter().flatten().min().filter(|_| agent)
    }

    /// Runs the survey only while its server serves.
    pub fn keep(&mut self, wanted: bool, (ask, names): (BTreeSet<IpAddr>, BTreeSet<String>), now: Instant) {
        (self.ask, self.names) = (ask, names);
        match (&self.running, wanted) {
            (None, true) => {
                self.running = Some(LeaseTracker::default());
                self.next = Some(now);
            }
            (Some(_), false) => {
                self.running = None;
                self.next = None;
                self.coming = None;
                self.found = None;
            }
            _ => {}
        }
    }

    /// The latest findings.
    pub fn reading(&self, clock: Instant) -> SurveyReading {
        let fresh = self.found.clone().filter(|_| clock - self.at <= MAX_AGE);
        let Some(Found { lease, turn, nodes, reach }) = fresh else { return SurveyReading::default() };
        SurveyReading { lease, turn: turn.unwrap_or_default(), nodes, reach, ..SurveyReading::default() }
    }

    pub fn drains(&self) -> Drains {
        let draining = self.draining.as_ref().map(|(name, _)| name.clone());
        Drains { draining, drained: self.drained.clone(), ..Drains::default() }
    }

    /// Begins to move a machine's pods away.
    pub fn drain(&mut self, name: &str, until: Instant) -> bool {
        if self.draining.is_some() {
            return false;
        }
        self.draining = Some((name.to_owned(), until));
        self.drained = None;
        true
    }

    /// Forgets a drain, so that a machine that is schedulable again gets a new one.
    pub fn forget_drain(&mut self, name: &str) {
        self.drained.take_if(|drained| drained == name);
    }

    /// Whether a machine was drained by this agent.
    pub fn is_drained(&self, name: &str) -> bool {
        self.drained.as_deref() == Some(name)
    }
}

impl World {
    /// Runs the parts of the survey that are due.
    pub fn survey(&mut self, number: u8) {
        let now = self.now;
        let machine = self.machine(number);
        if !machine.agent {
            return;
        }
        let due = |at: &Instant| *at <= now;
        if machine.healer.coming.as_ref().is_some_and(|(at, _)| due(at))
            && let Some((_, found)) = machine.healer.coming.take()
        {
            self.found(number, found);
        }
        if self.machine(number).healer.draining.as_ref().is_some_and(|(_, at)| due(at)) {
            self.drained(number);
        }
        let machine = self.machine(number);
        if machine.agent && machine.healer.floating.next.as_ref().is_some_and(due) {
            self.run_election(number);
        }
        let machine = self.machine(number);
        if machine.agent && machine.healer.next.as_ref().is_some_and(due) {
            self.look_around(number);
        }
    }

    fn drained(&mut self, number: u8) {
        if self.heal_point(number) {
            return;
        }
        let Some((name, _)) = self.machine(number).healer.draining.take() else { return };
        let reached = self.api(number).is_some() || self.kubelet_reaches(number).is_some();
        let now = self.now;
        let machine = self.machine(number);
        machine.next = machine.next.min(now);
        if reached {
            self.say(number, || format!("{name} is drained"));
            self.machine(number).healer.drained = Some(name);
            self.heal_point(number);
        }
    }

    fn look_around(&mut self, number: u8) {
        let Some(mut memory) = self.machine(number).healer.running.take() else { return };
        let (lease, taken) = self.look_at_lease(number, &mut memory, |kube| &mut kube.lease);
        if taken {
            self.coverage.remedy("lease-taken");
            self.say(number, || "holds the Lease".to_owned());
            self.heal_point(number);
        }
        self.machine(number).healer.running = Some(memory);
        let mut turns = std::mem::take(&mut self.machine(number).healer.turns);
        let turn = self.machine(number).healer.wants_turn.then(|| {
            let (turn, _) = self.look_at_lease(number, &mut turns, |kube| &mut kube.turn);
            self.machine(number).healer.turns = turns;
            turn
        });
        if !self.machine(number).agent {
            return;
        }
        let nodes = match self.api(number) {
            Some(cluster) => {
                let names = &self.machines[usize::from(number) - 1].healer.names;
                let nodes = self.etcds[cluster].kube.servers(names);
                let unlisted =
                    names.iter().filter(|name| !nodes.iter().any(|node| node.server && node.name == **name));
                let load = LISTS_PER_ROUND + unlisted.count() + nodes.len();
                self.machine(number).healer.api_load += load;
                Known::Yes(nodes)
            }
            None => Known::unknown("the servers' Nodes", "no answer"),
        };
        let machine = &self.machines[usize::from(number) - 1];
        let own = machine.address();
        let reach: BTreeMap<IpAddr, Reach> = machine
            .healer
            .ask
            .iter()
            .filter(|at| **at != own)
            .map(|at| (*at, self.reach(number, *at)))
            .collect();
        // A silent machine delays the result until the probe times out.
        let slow = reach.values().any(|reach| *reach == Reach::Silent);
        let at = self.now + if slow { PROBE_TIMEOUT } else { Duration::ZERO };
        let found = Found { lease, turn, nodes, reach };
        if slow {
            let healer = &mut self.machine(number).healer;
            healer.coming = Some((at, found));
            healer.next = None;
        } else {
            self.found(number, found);
        }
    }

    fn found(&mut self, number: u8, found: Found) {
        let (now, clock) = (self.now, self.clock(number));
        let target = self.settings[usize::from(number) - 1].servers;
        let machine = self.machine(number);
        let calm = is_steady(&found, target);
        let holder = |found: &Found| found.lease.yes().map(|one| (one.id.clone(), one.until.is_some()));
        let news = machine.healer.found.as_ref().is_none_or(|last| {
            holder(last) != holder(&found) || last.nodes != found.nodes || last.reach != found.reach
        });
        machine.healer.at = clock;
        machine.healer.found = Some(found);
        machine.healer.next = Some(now + if calm { STEADY_INTERVAL } else { ALERT_INTERVAL });
        if news {
            machine.next = machine.next.min(now);
        }
    }

    /// The identity of the machine, as a Lease names it.
    pub fn identity_of(&self, number: u8) -> String {
        let identity = self.machines[usize::from(number) - 1].disk.identity;
        self.identities[usize::from(identity)].as_str().to_owned()
    }

    /// Reads a Lease once and makes the resulting write. Also returns whether it took the Lease from another
    /// holder.
    pub fn look_at_lease(
        &mut self,
        number: u8,
        memory: &mut LeaseTracker,
        which: fn(&mut Kube) -> &mut Option<LeaseSeen>,
    ) -> (Known<LeaseHolder>, bool) {
        let (clock, me) = (self.clock(number), self.identity_of(number));
        let Some(cluster) = self.api(number) else {
            memory.record_failed_write();
            return (Known::unknown("the Lease", "no answer"), false);
        };
        let mut taken = false;
        let over = match memory.next_action(clock, &me, which(&mut self.etcds[cluster].kube).clone()) {
            LeaseAction::Wait => None,
            LeaseAction::Create => Some(None),
            LeaseAction::Take(seen) | LeaseAction::Renew(seen) => Some(Some(seen)),
        };
        self.machine(number).healer.api_load += 1 + usize::from(over.is_some());
        if let Some(over) = over {
            // Three outcomes: refused because another machine wrote first, written with the reply lost, or
            // written.
            let fate = self.dice.below(100);
            if fate > 0 {
                let now = self.now;
                let kube = &mut self.etcds[cluster].kube;
                kube.version += 1;
                let changes = over.as_ref().is_none_or(|seen| !seen.is_held_by(&me));
                let before = over.as_ref().map_or(0, |seen| seen.transitions);
                let version = kube.version.to_string();
                *which(kube) = Some(LeaseSeen {
                    holder: Some(me.clone()),
                    renewed: Some(now.since_origin().as_millis().to_string()),
                    transitions: before + u64::from(changes),
                    version,
                });
                taken = changes;
            }
            if fate > 1 {
                memory.record_write(clock);
                return (Known::Yes(LeaseHolder { id: me, until: memory.authority_until() }), taken);
            }
            memory.record_failed_write();
            self.coverage.remedy("lease-write-lost");
        }
        let holder = match memory.holder() {
            Some(holder) => {
                Known::Yes(LeaseHolder { id: holder.to_owned(), until: memory.authority_until() })
            }
            None => Known::Absent,
        };
        (holder, taken)
    }

    /// The result of a direct probe of an address now.
    pub fn reach(&self, from: u8, at: IpAddr) -> Reach {
        let there = |m: &&crate::machine::Machine| !m.gone && m.up && address(m.at) == at;
        let Some(machine) = self.machines.iter().find(there) else { return Reach::Silent };
        if machine.paused.is_some() || !self.linked(from, machine.number) {
            return Reach::Silent;
        }
        let serves = matches!(machine.disk.data, Data::Server { .. });
        match &machine.k3s {
            Some(k3s) if serves && !k3s.hangs && self.now >= k3s.ready => {
                if self.api(machine.number).is_some() { Reach::Serves } else { Reach::Answers }
            }
            Some(k3s) if serves && k3s.hangs => Reach::Silent,
            _ => Reach::Refuses,
        }
    }
}

fn is_steady(found: &Found, target: usize) -> bool {
    let Known::Yes(nodes) = &found.nodes else { return false };
    let is_replaced = |node: &NodeSeen| {
        node.server
            && node.is_kubelet_silent()
            && !node.addresses.iter().any(|at| found.reach.contains_key(at))
    };
    let nodes = || nodes.iter().filter(|node| !is_replaced(node));
    let well = |node: &NodeSeen| {
        let is_left = !node.server && node.volume_state.is_freed;
        is_left || node.is_ready() && node.order.is_none() && !node.cordoned && !node.deleting
    };
    found.lease.yes().is_some()
        && nodes().filter(|node| node.server).count() == target
        && nodes().all(well)
        && found.reach.values().all(|reach| *reach == Reach::Serves)
}
