//! The floating address: the real election, on a managed switch that delivers at once and loses the frames of a cut.
//! Mirrors `agent/drivers/src/address/candidate.rs` and `link.rs`.

use std::time::Duration;

use muster_core::decide::Observed;
use muster_core::types::Instant;
use muster_policies::address;
use muster_policies::address::election::{
    ADDRESS_LIFETIME, Advert, Answer, Conditions, Election, Heard, Identity, MacAddress, Output,
};
use muster_policies::address::{Address, AddressSeen, TrafficSeen};

use crate::control::Control;
use crate::features::view_of;
use crate::machine::Machine;
use crate::world::World;

/// Two holders settle with the first adverts after a lost one.
const SETTLING_TIME: Duration = Duration::from_secs(2);
const ROUTER: MacAddress = [4; 6];

/// What the switch does with ARP for the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Switch {
    Floods,
    /// It answers from its cache, which names the last machine that announced.
    Suppresses,
    Proxies,
    /// It forbids the address on this machine's port.
    Filters(u8),
    /// A machine that is cut off from all others has no carrier.
    DropsCarrier,
}

impl Switch {
    pub fn of(seed: u64) -> Self {
        let all = [Self::Floods, Self::Suppresses, Self::Proxies, Self::Filters(1), Self::DropsCarrier];
        all[(seed % 5) as usize]
    }
}

/// The state of the floating address on one machine.
#[derive(Debug, Default)]
pub struct Floating {
    election: Option<Election>,
    conditions: Conditions,
    last_advert: Option<Advert>,
    is_alone: bool,
    inbox: Vec<Heard>,
    /// The time of the next round.
    pub next: Option<Instant>,
    /// When the address expires on the interface. The kernel keeps it there even if the agent dies.
    held: Instant,
    /// When the last frame for this machine was lost, or when it began to listen.
    missed: Instant,
    /// When a round last had a frame.
    received: Instant,
}

impl Floating {
    /// Returns the state after a restart of the agent.
    pub fn restart(self) -> Self {
        Self { held: self.held, missed: self.missed, ..Self::default() }
    }
}

fn mac(number: u8) -> MacAddress {
    [2, 0, 0, 0, 0, number]
}

impl Machine {
    pub fn is_in_election(&self) -> bool {
        self.agent && self.paused.is_none() && self.healer.floating.election.is_some()
    }
}

impl World {
    fn floating(&mut self, number: u8) -> &mut Floating {
        &mut self.machine(number).healer.floating
    }

    /// The address as a machine's agent sees it; `None` without a floating address.
    pub fn address_seen(&self, number: u8) -> Option<AddressSeen> {
        let at = usize::from(number) - 1;
        self.settings[at].floating_address?;
        let floating = &self.machines[at].healer.floating;
        let takes_part = floating.election.is_some();

        Some(AddressSeen {
            takes_part: takes_part || floating.held > self.now,
            mac: takes_part.then(|| mac(number)),
            holder: floating.election.as_ref().and_then(|election| election.holder()?.mac()),
        })
    }

    /// With a floating address, the web ports of all machines but every third one are open.
    pub fn traffic_seen(&self, number: u8) -> TrafficSeen {
        let floats = self.settings[usize::from(number) - 1].floating_address.is_some();
        TrafficSeen { is_web_open: floats.then_some(!number.is_multiple_of(3)), ..TrafficSeen::default() }
    }

    pub fn steer_address(&mut self, number: u8, seen: &Observed) {
        let seen = view_of::<Address>(seen);
        let Some(address) = seen.own.floating else { return };
        let mut conditions = address::judge_conditions(seen, &self.settings[usize::from(number) - 1]);
        conditions.holder_may_be_member &= self.control != Control::MemberIsStranger;
        self.floating(number).is_alone = address::is_alone(seen);

        if address.takes_part {
            self.hold_address(number, true);
        }
        if std::mem::replace(&mut self.floating(number).conditions, conditions) != conditions {
            self.wake_election(number);
        }
    }

    /// Takes part in the election, or releases the address.
    pub fn hold_address(&mut self, number: u8, may: bool) {
        let (now, clock) = (self.now, self.clock(number));
        let floating = self.floating(number);
        if !may {
            floating.conditions.fitness = None;
            self.run_election(number);
            *self.floating(number) = std::mem::take(self.floating(number)).restart();
        } else if floating.election.is_none() {
            let own = Identity { node: [10, 0, 0, number].into(), mac: mac(number), is_delegated: false };
            floating.election = Some(Election::new(clock, own, floating.held > now));
            (floating.next, floating.missed) = (Some(now), now);
        }
    }

    /// Offers the address to the others, before k3s stops.
    pub fn prepare_for_k3s_stop(&mut self, number: u8) {
        self.floating(number).conditions.fitness.iter_mut().for_each(|fitness| fitness.is_staying = false);
        self.run_election(number);
    }

    fn wake_election(&mut self, number: u8) {
        let now = self.now;
        self.floating(number).next.iter_mut().for_each(|next| *next = now);
    }

    /// One round: decides, changes the card, and sends.
    pub fn run_election(&mut self, number: u8) {
        let (now, clock, is_deaf) = (self.now, self.clock(number), self.control == Control::AddressKept);
        let lacks_carrier = self.switch == Switch::DropsCarrier && self.is_deaf(number);
        let floating = self.floating(number);
        let Some(election) = &mut floating.election else { return };

        let (had, mut heard) = (floating.held > now, std::mem::take(&mut floating.inbox));
        if heard.iter().any(|one| !matches!(one, Heard::Checked(_))) {
            floating.received = now;
        }
        // The broken holder listens to nobody.
        heard.retain(|_| !(is_deaf && had));
        let has = election.decide(clock, Conditions { lacks_carrier, ..floating.conditions }, had, heard);
        floating.held = match (has, floating.is_alone) {
            (false, _) => Instant::ZERO,
            (true, false) => now + ADDRESS_LIFETIME,
            (true, true) => Instant::MAX,
        };
        let output = election.finish_round(clock, has);
        floating.next = Some(now + (election.next_round() - clock));

        self.send_frames(number, output);
        if has && !had {
            if self.is_deaf(number)
                && self.floating(number).conditions.has_peers
                && now > self.floating(number).received + SETTLING_TIME
            {
                self.broken(|| format!("node{number} hears nobody, and takes the floating address"));
            }
            self.coverage.remedy("address-taken");
            self.say(number, || "has the floating address".to_owned());
        }
    }

    fn list_other_ports(&self, number: u8) -> impl Iterator<Item = u8> + use<> {
        (1..=u8::try_from(self.machines.len()).unwrap_or(u8::MAX)).filter(move |other| *other != number)
    }

    /// A machine that receives from no other one does not receive from the router either.
    pub fn is_deaf(&self, number: u8) -> bool {
        self.machines.len() > 1 && self.list_other_ports(number).all(|other| self.is_cut(other, number))
    }

    /// A machine that reaches no other one does not reach the router either.
    pub fn is_mute(&self, number: u8) -> bool {
        self.machines.len() > 1 && self.list_other_ports(number).all(|other| self.is_cut(number, other))
    }

    /// A holder whose kernel answers this machine.
    fn find_answering(&self, from: u8) -> Option<u8> {
        self.list_other_ports(from).find(|to| {
            let is_open =
                !self.is_cut(from, *to) && !self.is_cut(*to, from) && self.switch != Switch::Filters(*to);
            is_open && self.has_address(&self.machines[usize::from(*to) - 1])
        })
    }

    fn send_frames(&mut self, from: u8, output: Output) {
        if let Some(advert) = output.advert {
            let is_news = self.floating(from).last_advert.replace(advert.clone()).as_ref() != Some(&advert);
            for to in self.list_other_ports(from) {
                self.deliver_frame(from, to, Heard::Advert(advert.clone()), is_news);
            }
        }
        if let Some([.., holder]) = output.announced_mac {
            self.announce_address(from, holder);
        }

        let mut answers = Vec::new();
        if output.sends_probe && !self.is_deaf(from) && !self.is_mute(from) {
            let named = if self.switch == Switch::Suppresses {
                self.clients.target
            } else {
                self.find_answering(from)
            };
            answers.push(Heard::Router(ROUTER));
            answers.extend((self.switch == Switch::Proxies).then_some(Heard::InUse(ROUTER)));
            answers.extend(named.filter(|holder| *holder != from).map(mac).map(Heard::InUse));
        }
        if output.check.is_some() {
            let answer = if self.find_answering(from).is_some() { Answer::Given } else { Answer::Missing };
            answers.push(Heard::Checked(answer));
        }
        if !answers.is_empty() {
            self.floating(from).inbox.extend(answers);
            self.wake_election(from);
        }
    }

    fn announce_address(&mut self, from: u8, holder: u8) {
        if self.switch == Switch::Filters(from) || self.is_mute(from) {
            return;
        }
        if self.control != Control::MoveUnannounced || self.clients.target.is_none() {
            self.clients.target = Some(holder);
        }
        if self.switch != Switch::Suppresses {
            for to in self.list_other_ports(from).filter(|to| *to != holder) {
                self.deliver_frame(from, to, Heard::InUse(mac(holder)), true);
            }
        }
    }

    pub fn is_cut(&self, from: u8, to: u8) -> bool {
        self.cut[usize::from(from) - 1] & (1 << to) != 0
    }

    /// A repeated advert waits for the receiver's next round, which saves most rounds.
    fn deliver_frame(&mut self, from: u8, to: u8, frame: Heard, is_news: bool) {
        let (now, is_cut) = (self.now, self.is_cut(from, to));
        let machine = self.machine(to);

        if machine.is_in_election() && !is_cut {
            machine.healer.floating.inbox.push(frame);
            if is_news {
                self.wake_election(to);
            }
        } else {
            machine.healer.floating.missed = now;
        }
    }

    pub fn has_address(&self, machine: &Machine) -> bool {
        machine.up && machine.paused.is_none() && machine.healer.floating.held > self.now
    }

    /// Whether a machine holds the floating address, if one is configured.
    pub fn is_address_held(&self) -> bool {
        self.settings[0].floating_address.is_none() || self.machines.iter().any(|one| self.has_address(one))
    }

    /// Reports two holders that have lost no frame lately and whose agents run. They may be of different clusters.
    pub fn wrong_holder(&self) -> Option<String> {
        let is_informed = |machine: &&Machine| {
            let floating = &machine.healer.floating;
            machine.agent && floating.election.is_some() && self.now - floating.missed > SETTLING_TIME
        };
        let mut having = self.machines.iter().filter(|machine| self.has_address(machine)).filter(is_informed);

        let (first, second) = (having.next()?, having.next()?);
        Some(format!("node{} and node{} both have the floating address", first.number, second.number))
    }
}
