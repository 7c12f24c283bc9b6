//! The engine probes k3s, follows its release, and watches its certificates.

use muster_core::control_loop::Outcome;
use muster_core::decide::Binary;
use muster_core::decide::release::BinaryGoal;
use muster_core::decide::testing::address;
use muster_core::founding::testing::certificate;
use muster_core::gossip::Role;
use muster_core::types::Upgrade;
use muster_k3s::upgrade::kept;
use tokio::time::sleep;

use super::testing::{RELEASE, build_binary, build_program, node_of, set_ready};
use super::*;
use crate::engine::testing::{put_file, with_engine};

const OLDER: &str = "v1.35.6+k3s1";
const NEWER: &str = "v1.37.1+k3s1";
const DAY: i64 = 86_400;
const SECOND: Duration = Duration::from_secs(1);

/// k3s has been started with these files.
fn install(k3s: &K3s) {
    put_file(k3s.paths.config(), "debug: true\n");
    put_file(&k3s.paths.binary, build_program(RELEASE));
    Started::record_start(&k3s.paths);
}

async fn stage(k3s: &mut K3s, release: &str) {
    put_file(kept::path(&k3s.paths.binary, release), build_program(release));
    k3s.fetch.set_goal(BinaryGoal::Prepare(release.into()));
    k3s.fetch();
    sleep(SECOND).await;
    assert_eq!(k3s.fetch.binary(clock::now()), Binary::Ready);
}

fn describe_release(running: Option<&str>, staged: Option<&str>, is_binary_replaced: bool) -> ReleaseSeen {
    ReleaseSeen { running: running.map(str::to_owned), staged: staged.map(str::to_owned), is_binary_replaced }
}

#[test]
fn k3s_is_probed_often_only_while_it_comes_up() {
    with_engine(async |real, seen| {
        let (new, member) = (Record::new("lab"), Record::clone(&seen.record));
        let joined = Record { served: false, ..member.clone() };
        for (record, is_ready, tick_seconds, milliseconds) in [
            (&new, false, 5, 2_000),
            (&member, true, 5, 4_000),
            (&member, true, 0, 800),
            (&member, false, 5, 400),
            (&joined, true, 5, 400),
        ] {
            real.k3s.tick_interval = tick_seconds * SECOND;
            real.k3s.assume_probe(|facts| set_ready(facts, is_ready));
            let due = real.k3s.probed_at().unwrap() + Duration::from_millis(milliseconds);

            // A new probe finds no binary.
            real.k3s.refresh(due - Duration::from_millis(1), record).await;
            assert_eq!(real.k3s.installed(), Some(RELEASE));
            real.k3s.refresh(due, record).await;
            assert_eq!(real.k3s.installed(), None, "{milliseconds} ms");
        }
    });
}

#[test]
fn a_replaced_binary_and_changed_settings_wait_for_the_next_start() {
    with_engine(async |real, seen| {
        let k3s = &mut real.k3s;
        let probe = async |k3s: &mut K3s| {
            sleep(10 * SECOND).await;
            k3s.refresh(clock::now(), &seen.record).await;
            k3s.save_release();
            clock::now()
        };
        install(k3s);
        let installed_at = probe(k3s).await;
        probe(k3s).await;
        assert_eq!(k3s.running, describe_release(Some(RELEASE), None, false));
        assert_eq!((k3s.on_disk.1, k3s.changed_settings.len()), (installed_at, 0));

        put_file(&k3s.paths.binary, [build_program(NEWER), b"of another size".into()].concat());
        put_file(k3s.paths.config(), "debug: false\n");
        let changed_at = probe(k3s).await;
        assert_eq!(k3s.running, describe_release(Some(RELEASE), Some(NEWER), true));
        assert_eq!((k3s.on_disk.1, k3s.changed_settings.join(" ")), (changed_at, "debug".to_owned()));
        assert_eq!(k3s.version(), RELEASE);
    });
}

#[test]
fn the_node_tells_the_running_release_only_if_no_start_is_recorded() {
    with_engine(async |real, _| {
        let compare = |k3s: &mut K3s, installed: Option<&str>, reported: &str| {
            k3s.assume_probe(|facts| {
                facts.binary = installed.map_or(Known::Absent, build_binary);
                node_of(facts).kubelet_version = Some(reported.into());
            });
            k3s.compare_with_start().0
        };
        let k3s = &mut real.k3s;
        assert_eq!(compare(k3s, Some(RELEASE), RELEASE), describe_release(Some(RELEASE), None, false));
        assert_eq!(compare(k3s, Some(RELEASE), OLDER), describe_release(Some(OLDER), Some(RELEASE), true));

        install(k3s);
        k3s.on_disk.0 = Started::from_current_files(&k3s.paths);
        assert_eq!(compare(k3s, Some(RELEASE), OLDER), describe_release(Some(RELEASE), None, false));
        assert_eq!(compare(k3s, None, OLDER), describe_release(None, None, false));

        stage(k3s, NEWER).await;
        assert_eq!(compare(k3s, Some(RELEASE), OLDER), describe_release(Some(RELEASE), Some(NEWER), false));
        assert_eq!(compare(k3s, Some(NEWER), OLDER), describe_release(Some(NEWER), None, false));
    });
}

#[test]
fn only_an_upgrade_swaps_the_staged_binary_in_and_it_keeps_the_running_one() {
    with_engine(async |real, _| {
        real.set_unit("inactive");
        let k3s = &mut real.k3s;
        install(k3s);
        k3s.running = describe_release(Some(RELEASE), None, false);
        stage(k3s, NEWER).await;
        let (binary, saved) = (k3s.paths.binary.clone(), kept::path(&k3s.paths.binary, RELEASE));

        for (upgrades, installed, kept) in [(false, RELEASE, None), (true, NEWER, Some(RELEASE))] {
            assert_eq!(k3s.restart(K3sRole::Server, upgrades).await.unwrap(), Outcome::Done);
            assert_eq!(fs::read(&binary).unwrap(), Some(build_program(installed)));
            assert_eq!(fs::read(&saved).unwrap(), kept.map(build_program));
        }
    });
}

#[test]
fn k3s_is_not_restarted_into_a_release_whose_binary_is_gone() {
    with_engine(async |real, _| {
        real.set_unit("inactive");
        let k3s = &mut real.k3s;
        install(k3s);
        stage(k3s, NEWER).await;
        fs::remove(&kept::path(&k3s.paths.binary, NEWER)).unwrap();

        let error = k3s.restart(K3sRole::Server, true).await.unwrap_err();
        assert!(error.to_string().contains("is gone from the disk"), "{error}");
        assert_eq!(k3s.fetch.binary(clock::now()), Binary::Wanted);
    });
}

#[test]
fn only_a_server_offers_its_files_and_tells_what_it_fetches() {
    with_engine(async |real, _| {
        let fetches = |k3s: &K3s, role| k3s.share_files(role, Some(OLDER)).map(|shared| shared.fetches);
        assert_eq!(fetches(&real.k3s, Role::Agent), None);
        assert_eq!(fetches(&real.k3s, Role::Server), Some(Some(OLDER.to_owned())));
        real.k3s.fetch.set_goal(BinaryGoal::Prepare(NEWER.into()));
        assert_eq!(fetches(&real.k3s, Role::Server), Some(Some(NEWER.to_owned())));
        stage(&mut real.k3s, NEWER).await;
        assert_eq!(fetches(&real.k3s, Role::Server), Some(Some(OLDER.to_owned())));
    });
}

#[test]
fn a_release_is_an_upgrade_if_it_was_requested_or_is_newer_than_the_configured_one() {
    with_engine(async |real, seen| {
        real.k3s.assume_probe(|_| {});
        for (configured, is_explicit, requested, is_upgrade) in [
            (RELEASE, true, Some(RELEASE), false),
            (RELEASE, false, Some(RELEASE), false),
            (OLDER, true, None, true),
            (OLDER, false, None, false),
            (OLDER, false, Some(RELEASE), true),
            (OLDER, false, Some(NEWER), false),
            (NEWER, true, None, false),
        ] {
            real.k3s.settings.version = configured.into();
            real.k3s.settings.is_version_explicit = is_explicit;
            let upgrade =
                requested.map(|release| Upgrade::new(1, release, certificate(2).cluster_id.clone()));
            let record = Record { upgrade, ..Record::clone(&seen.record) };
            let found = real.k3s.upgraded_to(&record, &seen.peers);
            assert_eq!(found.as_deref(), is_upgrade.then_some(RELEASE), "{configured}, {requested:?}");
        }
    });
}

#[test]
fn only_a_newer_release_that_an_operator_has_configured_is_reported_as_overruled() {
    with_engine(async |real, _| {
        let k3s = &mut real.k3s;
        k3s.assume_probe(|_| {});
        let is_reported = |k3s: &mut K3s, configured: &str, is_explicit| {
            (k3s.settings.version, k3s.settings.is_version_explicit) = (configured.into(), is_explicit);
            k3s.warnings(address(1), [].into_iter()).iter().any(|why| why.rule == Rule::K3sVersionOverruled)
        };
        assert_eq!(
            [OLDER, RELEASE, NEWER].map(|release| is_reported(k3s, release, true)),
            [false, false, true]
        );
        assert!(!is_reported(k3s, NEWER, false));

        k3s.fetch.set_goal(BinaryGoal::Keep(Some(Why::new(Rule::K3sUpgradeRefused, "", ""))));
        assert!(!is_reported(k3s, NEWER, true));
    });
}

fn put_certificate(k3s: &K3s, name: &str, seconds_left: i64) {
    let mut params = rcgen::CertificateParams::default();
    params.not_after =
        time::OffsetDateTime::from_unix_timestamp(clock::wall_seconds() + seconds_left).unwrap();
    let pem = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem();
    put_file(k3s.paths.data_dir.join("server/tls").join(name), pem);
}

#[test]
fn certificates_are_read_often_only_while_one_expires_or_k3s_is_not_ready() {
    with_engine(async |real, seen| {
        let k3s = &mut real.k3s;
        assert!(k3s.seconds_until_leaf_expiry().is_unknown());
        for (leaf_left, ca_left, is_ready, interval) in [
            (RENEW_BEFORE, 400 * DAY, true, CERTIFICATE_INTERVAL),
            (RENEW_BEFORE - 1, 400 * DAY, true, EXPIRING_CERTIFICATE_INTERVAL),
            (300 * DAY, 100 * DAY, true, EXPIRING_CERTIFICATE_INTERVAL),
            (300 * DAY, 400 * DAY, false, EXPIRING_CERTIFICATE_INTERVAL),
        ] {
            fs::remove_tree(&k3s.paths.data_dir).unwrap();
            put_certificate(k3s, "client-admin.crt", leaf_left);
            put_certificate(k3s, "server-ca.crt", ca_left);
            k3s.assume_probe(|facts| set_ready(facts, is_ready));
            k3s.certificates = None;
            k3s.check_certificates(seen.now);
            assert_eq!(k3s.seconds_until_leaf_expiry(), Known::Yes(leaf_left));

            put_certificate(k3s, "serving.crt", 500 * DAY);
            for (age, count) in [(interval - SECOND, 2), (interval, 3)] {
                k3s.check_certificates(seen.now + age);
                assert_eq!(k3s.certificates().len(), count, "{leaf_left}, {ca_left}, {is_ready}");
            }
        }
    });
}

#[test]
fn a_renamed_machine_is_probed_under_its_new_name() {
    with_engine(async |real, _| {
        real.k3s.assume_probe(|_| {});
        real.k3s.rename("db1");
        assert!(real.k3s.facts().is_none());
        assert_eq!(real.k3s.probe_now().await.node_name, "db1");
    });
}

#[test]
fn a_known_id_selects_its_passwords_and_an_unknown_one_changes_nothing() {
    with_engine(async |real, _| {
        let id = real.k3s.passwords.id();
        real.k3s.passwords.server = muster_core::types::Secret::new("another password".to_owned());
        for (wanted, is_selected) in [(None, false), (Some("unknown"), false), (Some(id.as_str()), true)] {
            real.k3s.use_passwords(wanted);
            assert_eq!(real.k3s.passwords.id() == id, is_selected);
        }
    });
}

#[test]
fn a_selected_password_is_untried_until_k3s_starts() {
    with_engine(async |real, _| {
        let id = real.k3s.passwords.id();
        assert!(!real.k3s.is_password_untried());
        real.k3s.use_passwords(Some(&id));
        assert!(real.k3s.is_password_untried());

        real.k3s.start(K3sRole::Agent).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        real.k3s.use_passwords(Some(&id));
        assert!(!real.k3s.is_password_untried());

        real.k3s.passwords.agent = muster_core::types::Secret::new("another password".to_owned());
        real.k3s.use_passwords(Some(&id));
        assert!(real.k3s.is_password_untried());
    });
}

#[test]
fn an_agent_knows_the_servers_of_its_balancer() {
    with_engine(async |real, _| {
        assert!(real.k3s.listed_servers().is_empty());
        let list = r#"{"ServerURL":"https://10.0.0.2:6443","ServerAddresses":["10.0.0.2:6443"]}"#;
        put_file(real.k3s.paths.data_dir.join("agent/etc/k3s-agent-load-balancer.json"), list);
        assert!(real.k3s.listed_servers().contains(&address(2)));
    });
}

#[test]
fn the_mounts_are_recorded_only_after_a_probe_has_found_k3s_ready() {
    with_engine(async |real, seen| {
        let k3s = &mut real.k3s;
        let mounts = format!("1 1 8:1 / {} rw - ext4 /dev/sda rw\n", k3s.paths.root.display());
        put_file(k3s.paths.root.join("proc/1/mountinfo"), mounts);
        let record = data_mounts::RECORD.path(&k3s.paths.state_dir);

        k3s.refresh(seen.now, &seen.record).await;
        k3s.save_mounts();
        assert!(!record.exists());
        k3s.must_record_mounts = true;
        k3s.save_mounts();
        assert!(record.exists());
    });
}
