//! A server keeps its status file fresh, and publishes its status and its log in the API.

use std::time::Duration;

use muster_core::status::Status;
use muster_core::types::Phase;
use muster_sys::edge::clock;
use serde_json::json;

use super::host::NODE;
use super::server::Server;

const STATUS: &str = "/api/v1/namespaces/kube-system/configmaps/muster-status";
const LOG: &str = "/api/v1/namespaces/kube-system/configmaps/muster-log";

fn read_status(server: &Server) -> Status {
    server.with_host(|_, outside| {
        serde_json::from_str(&outside.read("run/muster/status.json").unwrap()).unwrap()
    })
}

fn settle() -> Server {
    let mut server = Server::new();
    server.create_cluster();
    server.run_for(Duration::from_secs(60));
    server
}

#[test]
fn the_status_is_fresh_and_has_the_state_of_the_log() {
    let mut server = settle();
    for _ in 0..5 {
        server.run_for(Duration::from_secs(7));
        let status = read_status(&server);
        let age = clock::wall_seconds() - status.written_unix;
        assert!((0..20).contains(&age), "{age} s");
        assert_eq!(status.phase, Phase::Serving);
        assert!(status.decisions.last > 0 && !status.decisions.head.is_empty());
    }

    let conditions = json!({ "status": { "conditions": [{ "type": "Ready", "status": "False" }] } });
    server.with_host(|_, outside| outside.api.merge(NODE, &conditions));
    server.run_until("the status shows it", |server| read_status(server).k3s.ready == Some(false));
}

#[test]
fn deleted_reports_return_and_an_unchanged_log_is_seldom_written() {
    let mut server = settle();
    server.with_host(|_, outside| {
        assert!(outside.api.has(STATUS) && outside.api.has(LOG));
        outside.api.remove(STATUS);
        outside.api.remove(LOG);
        outside.requests.clear();
    });

    server.run_for(Duration::from_secs(30));
    assert!(server.meets(|_, outside| outside.api.has(STATUS)));
    server.run_for(Duration::from_secs(300));
    assert!(server.meets(|_, outside| outside.api.has(LOG)));

    let count_writes = |path: &str| {
        let write = format!("PATCH {path}");
        server.with_host(|_, outside| outside.requests.iter().filter(|one| one.starts_with(&write)).count())
    };
    let (status, log) = (count_writes(STATUS), count_writes(LOG));
    assert!((15..=40).contains(&status) && (1..=3).contains(&log), "{status} and {log} writes");
}
