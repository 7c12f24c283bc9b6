//! A simulated network for testing the election of the floating address: machines and one client on
//! a managed switch, in virtual time. Kernels, the client and the switch all cache MAC addresses. A machine's
//! index is the last byte of its MAC address and of its IP address.

use std::collections::VecDeque;

use super::*;

const TICK_INTERVAL: Duration = Duration::from_millis(10);
const SECOND: Duration = Duration::from_secs(1);
const ROUTER: MacAddress = [4; 6];
pub const SERVING: Fitness = Fitness {
    is_working_balancer: false,
    is_web_open: Some(true),
    is_staying: true,
    runs_k3s: true,
    has_api: true,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arp {
    Floods,
    /// The switch answers ARP requests itself, from a cache that never ages, and hides announcements from machines.
    Suppresses,
    /// Like `Floods`, but the router also answers every ARP probe (proxy ARP).
    Proxies,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Port {
    #[default]
    Works,
    NoCarrier,
    /// It has a carrier, but passes nothing.
    Dead,
    SendsOnly,
    ReceivesOnly,
    /// It reaches only the router and the client.
    Split,
    /// It drops ARP frames whose sender is the floating address.
    Filters,
    /// A firewall passes only ARP.
    OnlyArp,
}

#[derive(Default)]
pub struct Machine {
    /// `None` while its Muster is stopped.
    pub election: Option<Election>,
    pub fitness: Fitness,
    pub port: Port,
    pub hangs: bool,
    /// Whether the floating address is on its interface.
    pub is_held: bool,
    /// Whether it is outside the cluster.
    pub is_stranger: bool,
    conditions: Conditions,
    last_round: Instant,
    inbox: Vec<Heard>,
    /// The result of its running check (a connection to the floating address), and when that result arrives.
    pending_answer: Option<(Instant, Answer)>,
    /// The machine that this kernel's ARP cache has for the floating address.
    pub arp_cache: Option<usize>,
    looked_up_at: Instant,
    recent_arp_times: VecDeque<Instant>,
}

#[derive(Debug, Default)]
pub struct Measurements {
    /// How long the client got no answer.
    pub outage: Duration,
    pub with_two_holders: Duration,
    /// Muster's own probes and announcements.
    pub broadcasts: usize,
    /// The most frames of ARP on one port within a second.
    pub peak_rate: usize,
}

pub struct Switch {
    pub machines: Vec<Machine>,
    /// The machine to which the client sends. It changes only with an announcement.
    pub client_target: Option<usize>,
    /// Every n-th advert (election message) is lost.
    pub loses_every: usize,
    pub arp: Arp,
    advert_count: usize,
    now: Instant,
    measurements: Measurements,
}

pub fn identity(index: usize) -> Identity {
    Identity { node: [10, 0, 0, index as u8].into(), mac: [2, 0, 0, 0, 0, index as u8], is_delegated: false }
}

fn index_of(mac: MacAddress) -> usize {
    usize::from(mac[5])
}

impl Switch {
    /// Starts `count` machines, and runs until the first one holds the address.
    pub fn new(arp: Arp, count: usize) -> Self {
        let mut switch = Self {
            machines: (0..count).map(|_| Machine { fitness: SERVING, ..Machine::default() }).collect(),
            client_target: None,
            loses_every: usize::MAX,
            advert_count: 0,
            arp,
            now: Instant::from_secs(100),
            measurements: Measurements::default(),
        };
        for index in 0..count {
            switch.start(identity(index));
            switch.run_steps(7);
        }

        assert_eq!(switch.run(10).with_two_holders, Duration::ZERO);
        assert_eq!(switch.holders(), [0]);
        switch
    }

    pub fn start(&mut self, own: Identity) {
        let machine = &mut self.machines[index_of(own.mac)];
        machine.election = Some(Election::new(self.now, own, machine.is_held));
        machine.inbox.clear();
    }

    pub fn cut_power(&mut self, index: usize) {
        self.machines[index] = Machine { fitness: SERVING, ..Machine::default() };
    }

    pub fn holders(&self) -> Vec<usize> {
        (0..self.machines.len()).filter(|index| self.machines[*index].is_held).collect()
    }

    pub fn election(&self, index: usize) -> &Election {
        self.machines[index].election.as_ref().unwrap()
    }

    pub fn run(&mut self, seconds: u32) -> Measurements {
        self.run_steps(100 * seconds)
    }

    pub fn run_steps(&mut self, steps: u32) -> Measurements {
        for _ in 0..steps {
            self.now += TICK_INTERVAL;
            (0..self.machines.len()).for_each(|index| self.run_round(index));

            let serves =
                |machine: &Machine| machine.is_held && matches!(machine.port, Port::Works | Port::Split);
            if !self.client_target.is_some_and(|index| serves(&self.machines[index])) {
                self.measurements.outage += TICK_INTERVAL;
            }
            if self.holders().len() > 1 {
                self.measurements.with_two_holders += TICK_INTERVAL;
            }
        }
        std::mem::take(&mut self.measurements)
    }

    fn conditions_of(&self, index: usize) -> Conditions {
        let machine = &self.machines[index];
        let is_silent =
            |other: &Machine| other.election.is_none() || matches!(other.port, Port::Split | Port::OnlyArp);
        let is_member = |mac: MacAddress| mac != ROUTER && !self.machines[index_of(mac)].is_stranger;
        let holder_mac = machine.election.as_ref().and_then(|election| election.holder()?.mac());

        Conditions {
            fitness: Some(machine.fitness),
            lacks_carrier: machine.port == Port::NoCarrier,
            has_peers: true,
            has_silent_server: self.machines.iter().any(is_silent),
            holder_may_be_member: holder_mac.is_some_and(is_member),
        }
    }

    fn run_round(&mut self, index: usize) {
        let now = self.now;
        let conditions = self.conditions_of(index);
        let machine = &mut self.machines[index];
        if machine.hangs {
            // The kernel removes the address when a hung Muster stops renewing its lifetime.
            if now >= machine.last_round + ADDRESS_LIFETIME - SECOND {
                machine.is_held = false;
            }
            return;
        }
        let Some(election) = &mut machine.election else { return };

        if let Some((_, answer)) = machine.pending_answer.take_if(|(arrives_at, _)| now >= *arrives_at) {
            machine.inbox.push(Heard::Checked(answer));
        }
        let has_changed = std::mem::replace(&mut machine.conditions, conditions) != conditions;
        if !has_changed && machine.inbox.is_empty() && now < election.next_round() {
            return;
        }

        machine.last_round = now;
        machine.is_held =
            election.decide(now, conditions, machine.is_held, std::mem::take(&mut machine.inbox));
        let output = election.finish_round(now, machine.is_held);
        assert!(election.next_round() > now, "the task would spin");

        if let Some(advert) = output.advert {
            self.advertise(index, &advert);
        }
        if let Some(mac) = output.announced_mac {
            self.announce(index, index_of(mac));
        }
        if output.sends_probe {
            self.probe(index);
        }
        if let Some(check) = output.check {
            self.check(index, check);
        }
    }

    fn can_send(&self, index: usize) -> bool {
        !matches!(self.machines[index].port, Port::NoCarrier | Port::Dead | Port::ReceivesOnly)
    }

    fn can_receive(&self, index: usize) -> bool {
        !matches!(self.machines[index].port, Port::NoCarrier | Port::Dead | Port::SendsOnly)
    }

    fn passes_arp(&self, from: usize, to: usize) -> bool {
        let is_split = [from, to].iter().any(|end| self.machines[*end].port == Port::Split);
        from != to && self.can_send(from) && self.can_receive(to) && !is_split
    }

    fn passes_ip(&self, from: usize, to: usize) -> bool {
        self.passes_arp(from, to) && [from, to].iter().all(|end| self.machines[*end].port != Port::OnlyArp)
    }

    fn count_arp_frames(&mut self, index: usize, count: usize) {
        let recent_arp_times = &mut self.machines[index].recent_arp_times;
        recent_arp_times.retain(|at| self.now < *at + SECOND);
        recent_arp_times.extend(std::iter::repeat_n(self.now, count));
        self.measurements.peak_rate = self.measurements.peak_rate.max(recent_arp_times.len());
    }

    fn advertise(&mut self, from: usize, advert: &Advert) {
        for to in 0..self.machines.len() {
            self.advert_count += 1;
            if self.passes_ip(from, to) && !self.advert_count.is_multiple_of(self.loses_every) {
                self.machines[to].inbox.push(Heard::Advert(advert.clone()));
            }
        }
    }

    pub fn announce(&mut self, from: usize, holder: usize) {
        // An announcement is two frames.
        self.count_arp_frames(from, 2);
        self.measurements.broadcasts += 1;
        if !self.can_send(from) || self.machines[from].port == Port::Filters {
            return;
        }

        self.client_target = Some(holder);
        for to in 0..self.machines.len() {
            if self.arp != Arp::Suppresses && to != holder && self.passes_arp(from, to) {
                self.machines[to].inbox.push(Heard::InUse(identity(holder).mac));
                // A kernel updates an existing entry, but creates none.
                if let Some(cached) = &mut self.machines[to].arp_cache {
                    *cached = holder;
                }
            }
        }
    }

    fn probe(&mut self, from: usize) {
        self.count_arp_frames(from, 1);
        self.measurements.broadcasts += 1;
        if self.can_send(from) && self.can_receive(from) {
            self.machines[from].inbox.push(Heard::Router(ROUTER));
            if self.arp == Arp::Proxies {
                self.machines[from].inbox.push(Heard::InUse(ROUTER));
            }
        }
        self.request_arp(from);
    }

    /// Sends an ARP request for the floating address, and returns the machine that the first reply names.
    fn request_arp(&mut self, from: usize) -> Option<usize> {
        self.count_arp_frames(from, 1);
        let mut responders = Vec::new();
        if self.arp == Arp::Suppresses {
            // The switch replies from its own cache, which holds the last announcement, as the client's does.
            if self.can_send(from) && self.can_receive(from) {
                responders.extend(self.client_target.filter(|holder| *holder != from));
            }
        } else {
            for holder in self.holders() {
                if !self.passes_arp(from, holder) {
                    continue;
                }
                // The holder sends a reply, which may be lost on its way back.
                self.count_arp_frames(holder, 1);
                if self.passes_arp(holder, from) && self.machines[holder].port != Port::Filters {
                    responders.push(holder);
                }
            }
        }

        self.machines[from].inbox.extend(responders.iter().map(|holder| Heard::InUse(identity(*holder).mac)));
        responders.first().copied()
    }

    /// Connects to the floating address. A `Fresh` check bypasses the kernel's ARP cache.
    fn check(&mut self, from: usize, check: Check) {
        let machine = &self.machines[from];
        let kernel_retries_arp = machine.arp_cache.is_none() && self.now >= machine.looked_up_at + SECOND;
        if check == Check::Fresh || kernel_retries_arp {
            self.machines[from].arp_cache = self.request_arp(from);
            self.machines[from].looked_up_at = self.now;
        }

        let reached =
            self.machines[from].arp_cache.filter(|to| self.passes_ip(from, *to) && self.passes_ip(*to, from));
        let answer = match reached.map(|to| &self.machines[to]).filter(|to| to.is_held) {
            Some(holder) if holder.hangs => (self.now + CHECK_TIMEOUT, Answer::Stalled),
            Some(_) => (self.now, Answer::Given),
            None => (self.now + CHECK_TIMEOUT, Answer::Missing),
        };
        self.machines[from].pending_answer = Some(answer);
    }
}
