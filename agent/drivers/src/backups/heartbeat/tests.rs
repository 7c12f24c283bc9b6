//! The heartbeat of a serving cluster, in a store that works, denies it, or belongs to another cluster.

use muster_core::config::StoreSettings;
use muster_core::config::testing::restoring_store;
use muster_core::decide::testing::settings;
use muster_core::founding::testing::certificate;
use muster_sys::edge::http::HttpResponse;

use super::*;
use muster_daemon::engine::tasks::Probe;
use muster_daemon::engine::testing::{Idle, Machine, Outside, Request, reply};

const TIME: &str = "Sat, 19 Dec 2026 21:00:00 GMT";

/// Each bucket's heartbeat is a file with the bucket's name. It lists nothing, and the bucket `closed` denies all.
fn answer(outside: &mut Outside, request: &Request) -> Option<HttpResponse> {
    let path = request.uri().path();
    let bucket = path.split('/').nth(1)?;
    if bucket == "closed" || !path.ends_with("/alive") {
        return Some(reply(403, "<Error><Code>AccessDenied</Code></Error>"));
    }
    if request.method() == "PUT" {
        outside.write(bucket, request.body());
    }

    let Some(text) = outside.read(bucket) else {
        return Some(reply(404, "<Error><Code>NoSuchKey</Code></Error>"));
    };
    let length = text.len().to_string();
    let mut response = reply(200, text);
    for (name, value) in
        [("date", TIME), ("last-modified", TIME), ("etag", "\"1\""), ("content-length", &length)]
    {
        response.headers.insert(name, value.parse().unwrap());
    }
    Some(response)
}

fn open_store(machine: &Machine<Idle>, bucket: &str) -> Arc<Store> {
    let credentials = machine.with_story(|_, outside| {
        outside.write("key", "aws_access_key_id = AKID\naws_secret_access_key = secret\n");
        outside.paths.root.join("key")
    });
    let mut ours = settings(&[]);
    ours.backups.store = Some(StoreSettings {
        bucket: bucket.to_owned(),
        endpoint: Some("https://store.invalid".to_owned()),
        credentials: Some(credentials),
        ..restoring_store()
    });
    Arc::new(Store::new(&ours).unwrap().unwrap())
}

/// The rules of its warnings after two and a half minutes.
fn serve(machine: &Machine<Idle>, bucket: &str, former: Option<&str>, restores: bool) -> Vec<String> {
    machine.call_api(async |_| {
        let input = HeartbeatInput {
            roster: Roster::of(&certificate(2)),
            certificate: certificate(2),
            rivalry: None,
        };
        let (_cluster, serving) = watch::channel(Some(input));
        let former =
            former.map(|bucket| FormerStore { store: open_store(machine, bucket), is_in_config_files: true });
        let writer = HeartbeatWriter {
            store: Some(open_store(machine, bucket)),
            former_stores: Vec::from_iter(former),
            restores_automatically: restores,
            input: serving,
            started_at: clock::now(),
            cache: HeaderCache::default(),
            copied_by: None,
        };
        let mut probe = Probe::new(&Arc::default());
        probe.run_if(true, || writer);

        tokio::time::sleep(Duration::from_secs(150)).await;
        probe.get(clock::now()).warnings.iter().map(|why| why.rule.to_string()).collect()
    })
}

fn read_roster(machine: &Machine<Idle>, bucket: &str) -> Roster {
    serde_json::from_str(&machine.with_story(|_, outside| outside.read(bucket)).unwrap()).unwrap()
}

#[test]
fn a_serving_cluster_writes_once_a_minute() {
    let machine = Machine::new(Idle(answer));
    assert!(serve(&machine, "backups", None, true).is_empty());
    assert_eq!(machine.effects().iter().filter(|call| call.starts_with("PUT ")).count(), 3);
    assert_eq!(read_roster(&machine, "backups"), Roster::of(&certificate(2)));
}

#[test]
fn a_denied_heartbeat_is_a_problem_only_if_silence_starts_a_restore() {
    for restores in [true, false] {
        let machine = Machine::new(Idle(answer));
        let warnings = serve(&machine, "closed", None, restores);
        assert_eq!(warnings, Vec::from_iter(restores.then_some(Rule::BackupNotStored.name())));

        let attempts = machine.effects().iter().filter(|call| call.starts_with("PUT ")).count();
        assert_eq!(attempts > 3, restores);
    }
}

#[test]
fn the_heartbeat_of_another_living_cluster_stays() {
    let machine = Machine::new(Idle(answer));
    let theirs = Roster::of(&certificate(7));
    machine.with_story(|_, outside| outside.write("backups", serde_json::to_vec(&theirs).unwrap()));

    assert_eq!(serve(&machine, "backups", None, true), [Rule::StoreShared.name()]);
    assert_eq!(read_roster(&machine, "backups"), theirs);
}

#[test]
fn a_former_store_names_the_new_one() {
    let machine = Machine::new(Idle(answer));
    assert_eq!(serve(&machine, "backups", Some("former"), true), [Rule::StoreMoved.name()]);
    assert!(read_roster(&machine, "former").moved_to.unwrap().contains("backups"));
}
