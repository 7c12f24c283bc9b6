//! A new machine asks a server whether the password of `k3s.token-file` is right.

use muster_core::decide::testing::address;
use muster_core::founding::testing::certificate;
use muster_sys::edge::http::HttpResponse;

use super::*;
use crate::engine::RealWorld;
use crate::engine::tasks::Probe;
use crate::engine::testing::{Idle, Machine, Outside, Request, build_database, reply, with_engine};

fn answer(outside: &mut Outside, request: &Request) -> Option<HttpResponse> {
    Some(match request.uri().path() {
        "/cacerts" => reply(200, outside.read("ca")?),
        _ => reply(outside.read("status")?.parse().ok()?, "{}"),
    })
}

/// The results, while the server answers with one status after the other.
fn check_password(has_our_ca: bool, statuses: &[&str]) -> Vec<CheckResult> {
    let machine = Machine::new(Idle(answer));
    let ca = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
    machine.with_story(|_, outside| outside.write("ca", ca));

    machine.call_engine(async |real, _| {
        let served = SupervisorApi::new(&real.http).cacerts_hash(&server_url(address(2))).await;
        let mut settings = real.settings.clone();
        settings.k3s.token = Some(Secret::new("a password".to_owned()));
        let check = SettingsCheck {
            due_checks: DueChecks {
                flags: false,
                release: false,
                password: Some(address(2)),
                database: false,
            },
            flags_failure: None,
            rehearsal_attempts: 0,
            started_at: clock::now(),
            password_server: watch::channel(Some(address(2))).1,
            rehearsal: Rehearsal::of(&settings, &Default::default()),
            settings,
            ca: if has_our_ca { served.yes().cloned().unwrap() } else { certificate(9).ca_hash.clone() },
            cluster: certificate(2).cluster_id.clone(),
            database_token: real.database.token.clone(),
            init: Arc::clone(&real.k3s.init),
            http: Arc::clone(&real.http),
        };
        let mut probe = Probe::new(&real.wake);
        probe.run_if(true, || check);

        let mut results = Vec::new();
        for status in statuses {
            machine.with_story(|_, outside| outside.write("status", status));
            tokio::time::sleep(RETRY_DELAY + Duration::from_secs(1)).await;
            results.push(probe.get(clock::now()));
        }
        results
    })
}

#[test]
fn the_password_is_checked_until_a_server_has_accepted_it() {
    use CheckResult::{Passed, PasswordRefused, Unknown};
    let results = check_password(true, &["503", "401", "200", "401"]);
    assert!(matches!(results[..], [Unknown(_), PasswordRefused, Passed, Passed]), "{results:?}");
}

#[test]
fn a_server_with_another_ca_confirms_no_password() {
    let results = check_password(false, &["200"]);
    assert!(
        matches!(&results[0], CheckResult::Unknown(cause) if cause.contains("another CA")),
        "{results:?}"
    );
}

fn build_check(real: &RealWorld, due_checks: DueChecks) -> SettingsCheck {
    SettingsCheck {
        due_checks,
        flags_failure: None,
        rehearsal_attempts: 0,
        started_at: clock::now(),
        password_server: watch::channel(None).1,
        rehearsal: Rehearsal::of(&real.settings, &Default::default()),
        settings: real.settings.clone(),
        ca: certificate(2).ca_hash.clone(),
        cluster: certificate(2).cluster_id.clone(),
        database_token: real.database.token.clone(),
        init: Arc::clone(&real.k3s.init),
        http: Arc::clone(&real.http),
    }
}

#[test]
fn a_database_or_a_release_that_cannot_be_had_fails_its_check() {
    with_engine(async |real, _| {
        real.settings.k3s.datastore = Some(build_database());
        real.settings.k3s.sources.clear();
        let database = build_check(real, DueChecks { database: true, ..DueChecks::default() }).check().await;
        assert!(matches!(database, CheckResult::DatabaseUnusable(_)), "{database:?}");
        let release = build_check(real, DueChecks { release: true, ..DueChecks::default() }).check().await;
        assert!(matches!(release, CheckResult::ReleaseMissing(_)), "{release:?}");
    });
}

#[test]
fn a_rehearsal_without_a_result_is_repeated_and_at_last_given_up() {
    with_engine(async |real, _| {
        // This machine has no systemd to run the sandbox.
        let arguments = serde_json::json!(["max-requests-inflight=800"]);
        real.settings.k3s.server_config.insert("kube-apiserver-arg".into(), arguments);
        let mut check = build_check(real, DueChecks { flags: true, ..DueChecks::default() });
        for _ in 0..2 {
            assert!(matches!(check.check().await, CheckResult::Unknown(_)));
        }
        tokio::time::sleep(Duration::from_secs(3_600)).await;
        assert_eq!(check.check().await, CheckResult::Passed);
    });
}
