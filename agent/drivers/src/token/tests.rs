//! The driver offers the new token, supplies it to the engine, and times Muster's restart.

use hyper::Request;
use muster_core::decide::testing::view;
use muster_core::feature::Features;
use muster_core::founding::testing::id;
use muster_core::identity::successor;

use super::*;
use muster_daemon::engine::testing::with_engine;

fn build_next(driver: &TokenDriver, stage: Stage, age: i64) -> NextToken {
    let token = successor::next(driver.starting_token.as_ref().unwrap(), [7; 32]).unwrap();
    NextToken {
        stage,
        members: [id(2), id(3)].into(),
        ..NextToken::new(token, clock::wall_seconds() - age, false)
    }
}

#[test]
fn the_token_is_offered_for_thirty_days_and_never_to_a_removed_machine() {
    with_engine(async |real, seen| {
        let (mut driver, mut seen) = (real.start_driver::<TokenDriver>().await, seen.clone());
        view(&mut seen).removed.insert(id(3));
        let period = HANDOVER_PERIOD.as_secs() as i64;
        for (age, statuses) in [(period - 1, [401, 404]), (period, [404, 404])] {
            driver.next = Some(build_next(&driver, Stage::Used, age));
            let mut features = Features::default().with::<Token>();
            *features.get_mut() = Token { tokens: driver.observe(), claim: driver.claim(), nodes: None };
            seen.features = features.into();
            driver.update_sensors(seen.view_of().unwrap(), &real.context());

            let ask = |number| {
                let target = format!("/token?of={}&key={}", id(number).as_str(), "00".repeat(32));
                driver.handover.answer(&Request::get(target).body(()).unwrap()).unwrap().status()
            };
            assert_eq!([2, 3].map(ask), statuses);
        }

        let mut supplies = Supplies::default();
        driver.supply(seen.view_of().unwrap(), &mut supplies);
        let new = driver.next.unwrap().token;
        assert!(
            supplies.token.as_ref() == Some(&new)
                && supplies.gossip_tokens == Some((new, driver.starting_token))
        );
    });
}

#[test]
fn a_process_that_starts_in_the_middle_of_a_rotation_counts_as_started_with_the_old_token() {
    with_engine(async |real, _| {
        let driver = real.start_driver::<TokenDriver>().await;
        for (stage, is_old) in [(Stage::Used, true), (Stage::Done, false)] {
            let next = build_next(&driver, stage, 0);
            next_token_file::FILE.write(&driver.state_dir, &next).unwrap();
            let settings =
                Settings { token: GroupToken::Cluster(next.token), ..real.context().settings.clone() };
            assert_eq!(find_starting_token(&settings) == driver.starting_token, is_old);
        }
    });
}

#[test]
fn muster_restarts_only_after_its_wait() {
    with_engine(async |real, _| {
        let mut driver = real.start_driver::<TokenDriver>().await;
        driver.schedule_restart(Duration::from_secs(10));
        for (seconds, is_due) in [(9, false), (1, true)] {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            assert_eq!(driver.is_outdated(), is_due);
        }
    });
}

#[test]
fn a_worker_gossips_the_id_of_its_token_and_that_it_is_one() {
    with_engine(async |real, _| {
        let token = real.context().settings.cluster_keys().unwrap().worker_token;
        let worker = Some(Worker { starting_token: token.clone(), received: None });
        let driver = TokenDriver { starting_token: None, worker, ..real.start_driver().await };
        let claim = driver.claim();
        assert_eq!((claim.worker, claim.uses), (true, Some(GroupToken::Worker(token).id(&driver.cluster))));
    });
}
