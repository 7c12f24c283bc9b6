use proptest::prelude::*;
use proptest::sample::select;

use super::switch::{Arp, Measurements, Port, SERVING, Switch, identity};
use super::*;

const SWITCHES: [Arp; 3] = [Arp::Floods, Arp::Suppresses, Arp::Proxies];
const BROKEN_PORTS: [Port; 4] = [Port::NoCarrier, Port::Dead, Port::SendsOnly, Port::ReceivesOnly];
const KINDS: [Fitness; 5] = [
    SERVING,
    Fitness { has_api: false, ..SERVING },
    Fitness { has_api: false, runs_k3s: false, ..SERVING },
    Fitness { is_staying: false, ..SERVING },
    Fitness { is_web_open: Some(false), ..SERVING },
];

fn on_each_switch(play: impl Fn(&mut Switch)) {
    for arp in SWITCHES {
        for count in [3, 7] {
            println!("{arp:?}, {count} machines");
            play(&mut Switch::new(arp, count));
        }
    }
}

/// Runs until every cache has been renewed.
#[track_caller]
fn expect(switch: &mut Switch, holders: &[usize], max_outage_ms: u128) -> Measurements {
    let watched = switch.run(35);
    assert_eq!(switch.holders(), holders, "{watched:?}");
    assert!(watched.outage.as_millis() <= max_outage_ms && watched.peak_rate <= 10, "{watched:?}");
    watched
}

#[test]
fn at_rest_nothing_is_probed_or_announced_even_if_adverts_are_lost() {
    on_each_switch(|switch| {
        assert_eq!(expect(switch, &[0], 0).broadcasts, 0);
        switch.loses_every = 5;
        assert_eq!(expect(switch, &[0], 0).broadcasts, 0);
        switch.loses_every = 1;
        assert_eq!(expect(switch, &[0], 0).with_two_holders, Duration::ZERO);
    });
}

#[test]
fn the_address_stays_without_an_api_and_moves_until_the_last_machine_has_it() {
    on_each_switch(|switch| {
        switch.machines.iter_mut().for_each(|machine| machine.fitness.has_api = false);
        expect(switch, &[0], 0);

        for next in 1..switch.machines.len() {
            switch.cut_power(next - 1);
            assert_eq!(expect(switch, &[next], 2_000).with_two_holders, Duration::ZERO);
        }
    });
}

#[test]
fn a_better_machine_gets_the_address_at_once_and_keeps_it() {
    for worse in &KINDS[1..] {
        on_each_switch(|switch| {
            switch.machines[0].fitness = *worse;
            assert_eq!(expect(switch, &[1], 20).with_two_holders, Duration::ZERO);
            assert_eq!(switch.election(2).holder(), Some(Holder::Peer(identity(1).mac)));

            switch.machines[0].fitness = SERVING;
            expect(switch, &[1], 0);
        });
    }
}

#[test]
fn working_web_ports_count_more_than_an_api_and_a_doubt_moves_nothing() {
    let switch = &mut Switch::new(Arp::Floods, 2);
    switch.machines[0].fitness.is_web_open = None;
    expect(switch, &[0], 0);

    switch.machines[1].fitness.is_web_open = Some(false);
    switch.run(1);
    switch.machines[0].fitness = Fitness { is_web_open: Some(true), ..Fitness::default() };
    expect(switch, &[0], 0);
}

#[test]
fn a_holder_keeps_the_address_without_muster_until_it_dies() {
    on_each_switch(|switch| {
        switch.machines[0].election = None;
        assert!(expect(switch, &[0], 0).broadcasts < switch.machines.len());
        assert_eq!(expect(switch, &[0], 0).broadcasts, 0);
        switch.start(identity(1));
        expect(switch, &[0], 0);
        assert_eq!(switch.election(1).holder(), Some(Holder::Unadvertised(Some(identity(0).mac))));

        switch.cut_power(0);
        expect(switch, &[1], 2_000);
    });
}

#[test]
fn muster_may_die_right_after_it_got_the_address() {
    on_each_switch(|switch| {
        switch.machines[0].fitness.is_staying = false;
        switch.run_steps(5);
        switch.machines[1].election = None;
        assert_eq!(expect(switch, &[1], 0).with_two_holders, Duration::ZERO);
    });
}

#[test]
fn a_restart_right_after_taking_the_address_causes_no_burst() {
    let switch = &mut Switch::new(Arp::Floods, 3);
    switch.machines[1].port = Port::OnlyArp;
    switch.run_steps(246);
    (1..3).for_each(|index| switch.start(identity(index)));
    assert!(switch.run(5).peak_rate <= 10);
}

#[test]
fn a_muster_that_hangs_loses_the_address_without_a_gap_and_one_that_stalls_keeps_it() {
    on_each_switch(|switch| {
        for (seconds, holder) in [(2, 0), (20, 1)] {
            switch.machines[0].hangs = true;
            assert_eq!(switch.run(seconds).outage, Duration::ZERO);
            switch.machines[0].hangs = false;
            assert_eq!(expect(switch, &[holder], 0).with_two_holders, Duration::ZERO);
        }
    });
}

#[test]
fn a_standby_with_a_broken_port_never_takes_the_address() {
    for port in BROKEN_PORTS {
        on_each_switch(|switch| {
            for seconds in [1, 2, 4, 20] {
                switch.machines[1].port = port;
                assert_eq!(switch.run(seconds).with_two_holders, Duration::ZERO, "{port:?}");
                switch.machines[1].port = Port::Works;
                assert_eq!(expect(switch, &[0], 0).with_two_holders, Duration::ZERO, "{port:?}");
            }

            switch.machines[1].port = port;
            switch.run(5);
            switch.cut_power(0);
            assert!(switch.run(20).outage.as_millis() <= 2_000, "{port:?}");
            switch.machines[1].port = Port::Works;
            expect(switch, &[2], 0);
        });
    }
}

#[test]
fn a_holder_with_a_broken_port_loses_its_clients_and_does_not_get_them_back() {
    for port in BROKEN_PORTS {
        on_each_switch(|switch| {
            switch.machines[0].port = port;
            let watched = switch.run(30);
            assert!(watched.outage.as_millis() <= 3_500, "{port:?}: {watched:?}");

            switch.machines[0].port = Port::Works;
            assert!(expect(switch, &[1], 0).with_two_holders.as_millis() <= 600, "{port:?}");
        });
    }
}

#[test]
fn a_holder_that_goes_deaf_announces_nothing_when_its_hand_over_seems_to_fail() {
    for arp in SWITCHES {
        let switch = &mut Switch::new(arp, 2);
        switch.machines[0].port = Port::Dead;
        switch.run_steps(50);
        switch.machines[0].fitness.is_staying = false;
        switch.run_steps(10);
        assert!(switch.election(0).is_handing_over());

        switch.machines[0].port = Port::SendsOnly;
        switch.client_target = None;
        for _ in 0..1_000 {
            switch.run_steps(1);
            assert_ne!(switch.client_target, Some(0), "{arp:?}");
        }
        assert_eq!(switch.client_target, Some(1), "{arp:?}");
    }
}

#[test]
fn a_holder_that_goes_deaf_does_not_take_that_for_the_end_of_its_rival() {
    for arp in SWITCHES {
        let switch = &mut Switch::new(arp, 2);
        switch.machines[1].election = None;
        switch.run(10);
        switch.machines[1].is_held = true;
        switch.announce(1, 1);
        switch.run(2);

        switch.machines[0].port = Port::SendsOnly;
        switch.run(1);
        switch.announce(1, 1);
        assert_eq!(switch.run(10).outage, Duration::ZERO, "{arp:?}");
    }
}

#[test]
fn clients_end_up_with_the_larger_side_of_a_split() {
    for port in [Port::Split, Port::OnlyArp] {
        for (lone, keeps) in [(0, 1), (1, 0)] {
            on_each_switch(|switch| {
                switch.machines[lone].port = port;
                switch.run(30);
                assert_eq!(switch.client_target, Some(keeps), "{port:?}");

                // The lone machine tries the address twice a minute. Clients notice that only if a firewall keeps
                // them from it, and behind a cache until the holder's next probe.
                let most_ms = match (port, switch.arp) {
                    (Port::Split, _) => 0,
                    (_, Arp::Suppresses) => 2 * 5_100,
                    (_, Arp::Floods | Arp::Proxies) => 2 * 20,
                };
                let watched = switch.run(60);
                assert!(watched.outage.as_millis() <= most_ms, "{port:?}: {watched:?}");

                switch.machines[lone].port = Port::Works;
                expect(switch, &[keeps], 0);
            });
        }
    }
}

#[test]
fn a_holder_that_dies_as_a_split_ends_is_replaced_although_the_switch_still_names_it() {
    for count in [3, 7] {
        let switch = &mut Switch::new(Arp::Suppresses, count);
        switch.machines[1].port = Port::Split;
        switch.run(30);
        assert_eq!(switch.election(1).holder(), Some(Holder::Unadvertised(Some(identity(0).mac))));

        switch.cut_power(0);
        switch.machines[1].port = Port::Works;
        expect(switch, &[2], 2_000);
    }
}

#[test]
fn a_lone_machine_replaces_a_hidden_holder_that_has_died_although_the_switch_still_names_it() {
    for seconds in (5..60).step_by(3) {
        let switch = &mut Switch::new(Arp::Suppresses, 3);
        switch.machines[1].port = Port::Split;
        switch.run(seconds);
        switch.cut_power(0);
        switch.cut_power(2);

        let watched = switch.run(120);
        assert!(watched.outage.as_secs() < 45 && watched.peak_rate <= 10, "after {seconds} s: {watched:?}");
        assert_eq!((switch.holders(), switch.client_target), (vec![1], Some(1)), "after {seconds} s");
    }
}

#[test]
fn a_machine_that_defers_does_not_take_its_own_deafness_for_the_end_of_its_rival() {
    let switch = &mut Switch::new(Arp::Suppresses, 3);
    switch.machines[1].port = Port::Split;
    switch.run(30);
    switch.machines[1].port = Port::SendsOnly;
    assert_eq!(expect(switch, &[0], 0).with_two_holders, Duration::ZERO);
}

#[test]
fn a_second_power_cut_leaves_no_gap_of_three_seconds() {
    for arp in SWITCHES {
        for steps in (0..180).step_by(10) {
            let switch = &mut Switch::new(arp, 3);
            switch.cut_power(0);
            let before = switch.run_steps(steps).outage;
            switch.cut_power(1);
            expect(switch, &[2], 3_000 - before.as_millis());
        }
    }
}

#[test]
fn the_last_machine_takes_the_address_soon_after_its_link_returns() {
    for arp in SWITCHES {
        for steps in (0..150).step_by(10) {
            let switch = &mut Switch::new(arp, 3);
            switch.machines[1].port = Port::Dead;
            switch.run(5);
            switch.cut_power(0);
            switch.cut_power(2);
            switch.run_steps(steps);
            switch.machines[1].port = Port::Works;
            expect(switch, &[1], 2_500);
        }
    }
}

#[test]
fn a_holder_that_was_away_gets_its_clients_back_from_a_successor_that_has_died() {
    for arp in SWITCHES {
        for port in [Port::Dead, Port::ReceivesOnly, Port::SendsOnly] {
            let switch = &mut Switch::new(arp, 2);
            switch.machines[0].port = port;
            switch.run(20);
            assert_eq!(switch.client_target, Some(1), "{arp:?}, {port:?}");

            switch.cut_power(1);
            switch.run(5);
            switch.machines[0].port = Port::Works;
            expect(switch, &[0], 2_500);
        }

        let switch = &mut Switch::new(arp, 2);
        switch.machines[0].hangs = true;
        switch.run(4);
        assert_eq!(switch.client_target, Some(1), "{arp:?}");
        switch.cut_power(1);
        switch.machines[0].hangs = false;
        expect(switch, &[0], 2_500);
    }
}

/// Adverts that were queued during a hang make dead machines look like partners for a moment.
#[test]
fn the_loss_of_a_partner_cancels_announcements_but_not_the_first_after_a_hang() {
    let at = |ms| Instant::ZERO + Duration::from_millis(ms);
    let mut neighbours = Neighbours::new(at(0));
    neighbours.follow_partners(at(5_000), 1, true);
    neighbours.note_router(at(5_000), identity(9).mac);
    neighbours.follow_partners(at(5_500), 0, true);
    assert!(neighbours.take_due_announcement(at(6_000)));

    neighbours.follow_partners(at(7_000), 1, true);
    neighbours.follow_partners(at(7_500), 0, true);
    assert!(!neighbours.take_due_announcement(at(9_000)));
}

#[test]
fn a_machine_whose_link_fails_just_after_the_holder_does_not_keep_the_clients() {
    for steps in (0..160).step_by(10) {
        let switch = &mut Switch::new(Arp::Floods, 3);
        switch.cut_power(0);
        switch.run_steps(steps);
        switch.machines[2].port = Port::SendsOnly;
        switch.run(10);
        assert_eq!(switch.client_target, Some(1), "after {steps} steps");
    }
}

#[test]
fn a_machine_that_starts_as_the_holder_dies_delays_nobody() {
    for arp in SWITCHES {
        for steps in (0..180).step_by(10) {
            let switch = &mut Switch::new(arp, 4);
            switch.cut_power(1);
            switch.run(5);
            switch.cut_power(0);
            let before = switch.run_steps(steps).outage;
            switch.start(identity(1));
            expect(switch, &[2], 2_000 - before.as_millis());
        }
    }
}

#[test]
fn the_address_leaves_a_port_that_filters_it() {
    on_each_switch(|switch| {
        switch.machines[1].port = Port::Filters;
        switch.cut_power(0);
        expect(switch, &[2], 8_500);
        assert_eq!(switch.run(60).outage, Duration::ZERO, "it returns after the demotion");
        assert!(!switch.election(1).is_unreachable() && !switch.election(2).is_unreachable());
    });
}

#[test]
fn checks_that_failed_on_a_broken_link_do_not_demote_the_holder() {
    for steps in (0..50).step_by(5) {
        let switch = &mut Switch::new(Arp::Floods, 3);
        switch.machines[1].port = Port::ReceivesOnly;
        switch.run_steps(1_000 + steps);
        switch.cut_power(2);
        switch.run_steps(120);
        switch.machines[1].port = Port::Works;
        expect(switch, &[0], 0);
    }
}

#[test]
fn clients_find_the_holder_whenever_its_filter_is_lifted() {
    for seconds in 1..10 {
        let switch = &mut Switch::new(Arp::Floods, 3);
        switch.machines[1].port = Port::Filters;
        switch.machines[0].fitness.is_staying = false;
        switch.run_steps(100 * seconds + 50);
        switch.machines[1].port = Port::Works;
        switch.run(5);
        assert_eq!(switch.run(5).outage, Duration::ZERO, "after {seconds} s");
    }
}

#[test]
fn a_filter_after_a_hang_is_noticed_while_the_hung_machine_still_serves() {
    on_each_switch(|switch| {
        switch.machines[1].port = Port::Filters;
        switch.machines[0].hangs = true;
        expect(switch, &[2], 0);
    });
}

#[test]
fn the_side_of_a_split_that_has_an_api_announces_last() {
    for has_api in [true, false] {
        let switch = &mut Switch::new(Arp::Floods, 3);
        switch.machines[2].port = Port::Split;
        switch.machines.iter_mut().for_each(|machine| machine.fitness.has_api = has_api);
        switch.run(12);
        switch.announce(2, 2);
        switch.run(10);
        assert_eq!(switch.client_target == Some(0), has_api);
    }
}

#[test]
fn an_address_that_works_nowhere_is_reported_until_one_port_allows_it() {
    let switch = &mut Switch::new(Arp::Floods, 3);
    switch.machines.iter_mut().for_each(|machine| machine.port = Port::Filters);
    assert!(switch.run(55).peak_rate <= 10);
    for _ in 0..60 {
        assert!((0..3).all(|index| switch.election(index).is_unreachable()));
        switch.run(1);
    }

    switch.machines[1].port = Port::Works;
    switch.run(150);
    expect(switch, &[1], 0);
    assert!((0..3).all(|index| !switch.election(index).is_unreachable()));
}

#[test]
fn a_holder_takes_the_address_back_if_its_successor_has_stopped() {
    let switch = &mut Switch::new(Arp::Floods, 2);
    switch.machines[1].election = None;
    switch.machines[0].fitness.is_staying = false;
    switch.run_steps(1);
    assert!(switch.election(0).is_handing_over());
    expect(switch, &[0], 1_000);
}

#[test]
fn a_holder_gives_way_to_a_machine_that_keeps_the_address_even_behind_a_firewall() {
    for port in [Port::Works, Port::OnlyArp] {
        let switch = &mut Switch::new(Arp::Floods, 3);
        switch.cut_power(2);
        switch.machines[2].is_held = true;
        switch.machines[2].is_stranger = true;
        switch.machines[2].port = port;
        switch.run(18);

        assert_eq!(switch.run(300).with_two_holders, Duration::ZERO, "{port:?}");
        assert_eq!(switch.election(0).holder(), Some(Holder::Unadvertised(Some(identity(2).mac))));
        switch.cut_power(2);
        expect(switch, &[0], 3_000);
    }
}

/// The last machine has kept the address through a split, and its Muster has stopped.
fn add_second_holder(arp: Arp) -> Switch {
    let mut switch = Switch::new(arp, 3);
    switch.machines[2].election = None;
    switch.machines[2].is_held = true;
    switch
}

#[test]
fn clients_follow_when_the_holder_gives_way_to_a_machine_without_muster() {
    for arp in [Arp::Floods, Arp::Proxies] {
        for is_alone in [false, true] {
            let switch = &mut add_second_holder(arp);
            if is_alone {
                switch.cut_power(1);
            }
            expect(switch, &[2], 1_000);
            assert_eq!(expect(switch, &[2], 0).broadcasts, 0, "{arp:?}");
        }
    }
}

#[test]
fn clients_follow_when_the_holder_dies_next_to_a_machine_without_muster() {
    for arp in SWITCHES {
        for cached in [0, 2] {
            let switch = &mut add_second_holder(arp);
            if arp != Arp::Suppresses {
                switch.machines[1].arp_cache = Some(cached);
            }
            switch.cut_power(0);
            let watched = switch.run(35);
            assert!(watched.outage.as_secs() < 3, "{arp:?}, {cached}: {watched:?}");
        }
    }
}

#[test]
fn a_lone_holder_takes_its_clients_back_from_a_holder_that_hears_nobody() {
    for arp in SWITCHES {
        let switch = &mut Switch::new(arp, 3);
        switch.cut_power(2);
        switch.machines[1].port = Port::SendsOnly;
        switch.run(20);

        switch.machines[1].is_held = true;
        switch.start(identity(1));
        switch.announce(1, 1);
        expect(switch, &[0, 1], 100);
    }
}

#[test]
fn clients_return_from_a_machine_whose_adverts_never_showed_that_it_held_the_address() {
    for arp in SWITCHES {
        let switch = &mut Switch::new(arp, 3);
        switch.machines[1].port = Port::SendsOnly;
        switch.run_steps(126);
        switch.machines[1].port = Port::OnlyArp;
        switch.run_steps(63);
        assert_eq!(switch.client_target, Some(1), "{arp:?}");

        switch.machines[1].port = Port::Works;
        expect(switch, &[0], 100);
    }
}

#[test]
fn keepalived_takes_the_address_only_from_a_lower_rank_and_breaks_a_tie_itself() {
    let switch = &mut Switch::new(Arp::Floods, 3);
    for index in [2, 1] {
        switch.machines[index].fitness.is_working_balancer = true;
        switch.start(Identity { is_delegated: true, ..identity(index) });
        expect(switch, &[2], 0);
    }

    switch.machines[1].is_held = true;
    switch.start(Identity { is_delegated: true, ..identity(1) });
    expect(switch, &[1, 2], 0);
}

#[test]
fn an_advert_keeps_its_format_and_counts_only_for_its_address() {
    let text = br#"["10.0.0.100",{"from":{"node":"10.0.0.1","card":[2,0,0,0,0,1],"is_delegated":false},"rank":47,
        "holds":true,"successor":null,"sees_holder":true,"hears":[],"was_alone":true,"verdict":null,"later":1}]"#;
    let mut election = Election::new(Instant::ZERO, identity(1), true);
    election.decide(
        Instant::ZERO,
        Conditions { fitness: Some(SERVING), ..Conditions::default() },
        true,
        Vec::new(),
    );

    assert_eq!(Advert::decode(text, [10, 0, 0, 100].into()), Some(election.advert()));
    assert_eq!(Advert::decode(text, [10, 0, 0, 101].into()), None);

    let address = [10, 0, 0, 101].into();
    assert_eq!(Advert::decode(&election.advert().encode(address), address), Some(election.advert()));
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Port(Port),
    Offers(Fitness),
    Hangs(bool),
    Stops,
    Starts,
    LosesPower,
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        select(&BROKEN_PORTS[..]).prop_map(Event::Port),
        select(&[Port::Works, Port::Split, Port::Filters, Port::OnlyArp][..]).prop_map(Event::Port),
        select(&KINDS[..]).prop_map(Event::Offers),
        select(
            &[Event::Hangs(true), Event::Hangs(false), Event::Stops, Event::Starts, Event::LosesPower][..]
        ),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn after_any_faults_the_address_comes_to_rest_on_the_best_machine(
        arp in select(&SWITCHES[..]),
        events in prop::collection::vec((0..3_usize, any_event(), prop_oneof![0..10_u32, 0..800_u32]), 1..10),
    ) {
        let switch = &mut Switch::new(arp, 3);
        for (index, event, steps) in events {
            match event {
                Event::Port(port) => switch.machines[index].port = port,
                Event::Offers(fitness) => switch.machines[index].fitness = fitness,
                Event::Hangs(hangs) => switch.machines[index].hangs = hangs,
                Event::Stops => switch.machines[index].election = None,
                Event::Starts => switch.start(identity(index)),
                Event::LosesPower => switch.cut_power(index),
            }
            prop_assert!(switch.run_steps(steps).peak_rate <= 10);
        }
        for index in 0..3 {
            switch.machines[index].port = Port::Works;
            switch.machines[index].hangs = false;
            if switch.machines[index].election.is_none() {
                switch.start(identity(index));
            }
        }

        switch.run(15);
        let watched = switch.run(10);
        prop_assert!(watched.outage.as_millis() <= 50 && watched.with_two_holders.is_zero(), "{watched:?}");
        let rank = |index: usize| switch.election(index).advert().rank;
        prop_assert!(switch.holders().iter().all(|holder| (0..3).all(|index| rank(index) <= rank(*holder))));
    }
}
