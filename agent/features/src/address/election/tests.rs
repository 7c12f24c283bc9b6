//! Three machines on a LAN, in steps of 10 ms.

use super::*;

const STEP: Duration = Duration::from_millis(10);
const SERVING: Fitness = Fitness {
    balances: false,
    is_web_open: Some(true),
    stays: true,
    runs_k3s: true,
    has_api: true,
    position: 0,
};

struct Machine {
    /// `None` while its Muster is stopped.
    election: Option<Election>,
    fitness: Fitness,
    is_held: bool,
    is_cut_off: bool,
    inbox: Vec<Heard>,
}

struct Lan {
    now: Duration,
    machines: Vec<Machine>,
}

/// What a client saw.
#[derive(Debug, Default)]
struct Watched {
    without_holder: Duration,
    with_two_holders: Duration,
}

fn hardware(index: usize) -> Hardware {
    [2, 0, 0, 0, 0, index as u8]
}

impl Lan {
    /// The first machine holds the address.
    fn new() -> Self {
        let machine = |index: usize| Machine {
            election: Some(Election::new(Duration::ZERO, hardware(index), false, false)),
            fitness: Fitness { position: index as u32, ..SERVING },
            is_held: false,
            is_cut_off: false,
            inbox: Vec::new(),
        };
        let mut lan = Self { now: Duration::ZERO, machines: (0..3).map(machine).collect() };

        assert_eq!(lan.run(5).with_two_holders, Duration::ZERO);
        assert_eq!(lan.holders(), [0]);
        lan
    }

    fn holders(&self) -> Vec<usize> {
        (0..3).filter(|index| self.machines[*index].is_held && !self.machines[*index].is_cut_off).collect()
    }

    fn run(&mut self, seconds: u32) -> Watched {
        let mut watched = Watched::default();
        for _ in 0..seconds * 100 {
            self.now += STEP;
            (0..3).for_each(|index| self.run_round(index));
            match self.holders().len() {
                0 => watched.without_holder += STEP,
                1 => {}
                _ => watched.with_two_holders += STEP,
            }
        }
        watched
    }

    fn run_round(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        let heard = std::mem::take(&mut machine.inbox);
        let Some(election) = &mut machine.election else { return };
        machine.is_held = election.decide(self.now, Some(machine.fitness), machine.is_held, &heard);
        let output = election.speak(self.now, machine.is_held);
        assert!(election.next_round() > self.now, "the task would spin");

        let Some(message) = output.message.filter(|_| !machine.is_cut_off) else { return };
        for other in (0..3).filter(|other| *other != index) {
            let receiver = &mut self.machines[other];
            if receiver.is_cut_off {
                continue;
            }
            receiver.inbox.push(Heard::Message(hardware(index), Message::decode(message.encode())));
            receiver.inbox.extend(output.announces.then_some(Heard::InUse(hardware(index))));
            if receiver.is_held {
                self.machines[index].inbox.push(Heard::InUse(hardware(other)));
            }
        }
    }

    fn holder_seen_by(&self, index: usize) -> Option<Holder> {
        self.machines[index].election.as_ref().unwrap().holder()
    }
}

#[test]
fn the_address_stays_without_an_api_and_still_moves_when_its_holder_dies() {
    let mut lan = Lan::new();
    for index in 0..3 {
        lan.machines[index].fitness.has_api = false;
        assert_eq!(lan.run(2).without_holder, Duration::ZERO);
    }
    assert_eq!(lan.run(60).without_holder, Duration::ZERO);
    assert_eq!(lan.holders(), [0]);

    lan.machines[0].is_cut_off = true;
    let watched = lan.run(10);
    assert!(watched.without_holder < Duration::from_millis(2_500), "{watched:?}");
    assert_eq!((lan.holders(), watched.with_two_holders), (vec![1], Duration::ZERO));
    assert_eq!(lan.holder_seen_by(2), Some(Holder::Peer(hardware(1))), "the status names a dead holder");
}

#[test]
fn a_better_machine_gets_the_address_at_once_and_never_next_to_the_holder() {
    let flaws: [fn(&mut Fitness); 3] =
        [|own| own.stays = false, |own| own.runs_k3s = false, |own| own.is_web_open = Some(false)];

    for flaw in flaws {
        let mut lan = Lan::new();
        flaw(&mut lan.machines[0].fitness);
        let watched = lan.run(1);
        assert!(watched.without_holder < Duration::from_millis(100), "{watched:?}");
        assert_eq!((lan.holders(), watched.with_two_holders), (vec![1], Duration::ZERO));

        lan.machines[0].fitness = SERVING;
        assert_eq!(lan.run(20).without_holder, Duration::ZERO);
        assert_eq!(lan.holders(), [1], "it does not move back");
    }
}

#[test]
fn working_web_ports_count_more_than_an_api_and_a_doubt_moves_nothing() {
    let mut lan = Lan::new();
    lan.machines[0].fitness.is_web_open = None;
    assert_eq!(lan.run(20).without_holder, Duration::ZERO);

    lan.machines[0].fitness = Fitness { is_web_open: Some(true), ..Fitness::default() };
    (1..3).for_each(|index| lan.machines[index].fitness.is_web_open = Some(false));
    assert_eq!(lan.run(20).without_holder, Duration::ZERO);
    assert_eq!(lan.holders(), [0]);
}

#[test]
fn nobody_takes_the_address_from_a_machine_whose_muster_is_stopped() {
    let mut lan = Lan::new();
    assert_eq!(lan.holder_seen_by(1), Some(Holder::Peer(hardware(0))));

    lan.machines[0].election = None;
    assert_eq!(lan.run(60).with_two_holders, Duration::ZERO);
    assert_eq!(lan.holder_seen_by(1), Some(Holder::Mute(hardware(0))));
}

#[test]
fn a_holder_takes_the_address_back_if_the_bidder_has_stopped() {
    let mut lan = Lan::new();
    (1..3).for_each(|index| lan.machines[index].election = None);
    lan.machines[0].fitness.stays = false;
    lan.machines[0].inbox.push(Heard::Message(hardware(1), Message::Bids(SERVING.rank())));

    let watched = lan.run(5);
    assert!(
        (HANDOVER_TIMEOUT..Duration::from_millis(1_500)).contains(&watched.without_holder),
        "{watched:?}"
    );
    assert_eq!(lan.holders(), [0]);
}

#[test]
fn a_bidder_may_stop_only_once_it_has_the_address() {
    let mut lan = Lan::new();
    lan.machines[2].election = None;
    lan.machines[0].fitness.stays = false;
    let is_handing_over = |lan: &Lan| lan.machines[1].election.as_ref().unwrap().is_handing_over(lan.now);

    (0..2).for_each(|index| lan.run_round(index));
    assert!(is_handing_over(&lan));
    lan.run(1);
    assert_eq!((lan.holders(), is_handing_over(&lan)), (vec![1], false));
}

#[test]
fn two_holders_settle_without_a_gap() {
    // Whether the first holder has its API, whether its Muster runs, and who keeps the address within what time.
    for (has_api, runs, keeps, seconds) in [(true, true, 0, 1), (false, true, 1, 1), (true, false, 0, 6)] {
        let mut lan = Lan::new();
        lan.machines[0].is_cut_off = true;
        lan.machines[0].fitness.has_api = has_api;
        lan.machines[0].election.take_if(|_| !runs);
        lan.run(20);

        lan.machines[0].is_cut_off = false;
        let watched = lan.run(20);
        assert!(watched.with_two_holders <= Duration::from_secs(seconds), "{watched:?}");
        assert_eq!((lan.holders(), watched.without_holder), (vec![keeps], Duration::ZERO));
    }
}

#[test]
fn a_holder_that_hung_until_the_kernel_removed_the_address_does_not_take_it_back() {
    let mut lan = Lan::new();
    let frozen = lan.machines[0].election.take();
    lan.machines[0].is_held = false;
    lan.run(5);

    lan.machines[0].election = frozen;
    assert_eq!(lan.run(20).with_two_holders, Duration::ZERO);
    assert_eq!(lan.holders(), [1]);
}

#[test]
fn keepalived_may_take_the_address_only_from_a_lower_rank() {
    let balancer = Fitness { balances: true, ..SERVING };
    let may_take = |heard: Heard| {
        Election::new(Duration::ZERO, hardware(0), true, false).decide(STEP, Some(balancer), false, &[heard])
    };

    assert!(may_take(Heard::Message(hardware(1), Message::Holds(SERVING.rank()))));
    assert!(!may_take(Heard::Message(hardware(1), Message::Holds(balancer.rank()))));
    assert!(!may_take(Heard::InUse(hardware(1))));
}

#[test]
fn a_tie_between_two_holders_is_left_to_keepalived() {
    let rival = [Heard::Message(hardware(0), Message::Holds(SERVING.rank()))];

    for is_delegated in [true, false] {
        let mut election = Election::new(Duration::ZERO, hardware(1), is_delegated, true);
        assert_eq!(election.decide(STEP, Some(SERVING), true, &rival), is_delegated);
    }
}

#[test]
fn the_address_of_a_muster_that_hangs_moves_within_six_seconds() {
    let mut lan = Lan::new();
    lan.machines[0].election = None;
    assert_eq!(lan.run(ADDRESS_LIFETIME.as_secs() as u32).with_two_holders, Duration::ZERO);

    lan.machines[0].is_held = false;
    let gap = lan.run(5).without_holder;
    assert!(gap < Duration::from_millis(1_200), "{gap:?}");
    assert!(ADDRESS_LIFETIME + gap < Duration::from_secs(6));
    assert_eq!(lan.holders(), [1]);
}

#[test]
fn the_address_comes_to_rest_on_the_best_machine_whatever_its_position() {
    let kinds = [
        SERVING,
        Fitness { has_api: false, ..SERVING },
        Fitness { has_api: false, runs_k3s: false, ..SERVING },
        Fitness { stays: false, ..SERVING },
        Fitness { is_web_open: Some(false), ..SERVING },
    ];
    let count = kinds.len();

    for number in 0..count.pow(3) {
        let chosen = [number % count, number / count % count, number / count / count].map(|kind| kinds[kind]);
        let mut lan = Lan::new();
        for (machine, kind) in lan.machines.iter_mut().zip(chosen) {
            machine.fitness = Fitness { position: machine.fitness.position, ..kind };
        }

        assert!(lan.run(15).without_holder < Duration::from_secs(2), "{chosen:?}");
        assert_eq!(lan.run(5).without_holder, Duration::ZERO, "{chosen:?}");
        let held = chosen[lan.holders()[0]].rank();
        assert!(chosen.iter().all(|kind| kind.rank() <= held), "{chosen:?}");
    }
}
