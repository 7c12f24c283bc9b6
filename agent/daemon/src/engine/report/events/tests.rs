//! The Events and the Node's condition, as an operator finds them in the API.

use muster_core::decide::decide;
use muster_core::decide::standstill::ledger_damaged;
use muster_core::status::{parked_status, testing};
use muster_sys::edge::http::HttpResponse;

use super::*;
use crate::engine::testing::{Idle, Machine, Outside, Request, reply};

const CONDITION_WRITE: &str = "PATCH /api/v1/nodes/node1/status";
const EVENT_WRITE: &str = "POST /api/v1/namespaces/default/events";

/// It refuses Events with the status in the file `refusal`.
fn answer(outside: &mut Outside, request: &Request) -> Option<HttpResponse> {
    let status = outside.read("refusal").filter(|_| request.method() == "POST")?;
    Some(reply(status.parse().ok()?, "{}"))
}

/// Shows each status for so many ticks of a second.
fn play(machine: &Machine<Idle>, statuses: &[(Status, usize)]) {
    machine.call_engine(async |real, seen| {
        let report = Report { plan: decide(seen, &real.settings), outcomes: Vec::new() };
        let mut writer = EventWriter::default();
        for (status, ticks) in statuses {
            for _ in 0..*ticks {
                writer.update(clock::now(), &report, status, Some(real.surveyor()));
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    });
}

fn count(machine: &Machine<Idle>, call: &str) -> usize {
    machine.effects().iter().filter(|one| *one == call).count()
}

#[test]
fn the_condition_is_written_when_it_changes_and_not_more_than_four_times_a_minute() {
    let healthy = testing::cluster;
    let broken = || parked_status("muster", "node1", vec![ledger_damaged("a torn write")], 0);

    for (statuses, writes, state) in [
        (vec![(healthy(), 60)], 1, "False"),
        (vec![(healthy(), 3), (broken(), 10)], 1, "False"),
        (vec![(healthy(), 3), (broken(), 60)], 2, "True"),
    ] {
        let machine = Machine::new(Idle(answer));
        play(&machine, &statuses);
        let node = machine.with_story(|_, outside| outside.api.get("/api/v1/nodes/node1").clone());
        let own =
            node["status"]["conditions"].as_array().unwrap().iter().find(|one| one["type"] == CONDITION);
        assert_eq!((count(&machine, CONDITION_WRITE), &own.unwrap()["status"]), (writes, &json!(state)));
        assert!(own.unwrap()["lastHeartbeatTime"].as_str().unwrap().starts_with("2026-12-"));
    }
}

#[test]
fn an_event_is_repeated_only_if_that_can_help() {
    let mut upgraded = testing::cluster();
    upgraded.k3s.version = "v1.37.0+k3s1".to_owned();

    for (refusal, attempts) in [(None, 1), (Some("409"), 1), (Some("422"), 1), (Some("503"), 3)] {
        let machine = Machine::new(Idle(answer));
        if let Some(status) = refusal {
            machine.with_story(|_, outside| outside.write("refusal", status));
        }
        play(&machine, &[(testing::cluster(), 3), (upgraded.clone(), 40)]);
        assert_eq!(count(&machine, EVENT_WRITE), attempts, "{refusal:?}");

        let events = machine.with_story(|_, outside| json!(outside.api.list("/api/v1/events")));
        let is_stored =
            events[0]["reason"] == "K3sUpgraded" && events[0]["involvedObject"]["name"] == "node1";
        assert_eq!(is_stored, refusal.is_none());
    }
}
