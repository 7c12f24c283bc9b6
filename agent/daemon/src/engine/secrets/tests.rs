//! Every server of a cluster encrypts Secrets as the cluster does, and only its first server generates a key.

use muster_core::decide::testing::address;
use muster_core::founding::testing::certificate;
use muster_k3s::Paths;
use muster_k3s::config::config_file::MARK;
use serde_json::json;

use super::*;
use crate::engine::database::Database;
use crate::engine::testing::{Idle, Machine, build_ca, build_database, put_file, reply, with_engine};

const KEY_FILE: &str = "server/cred/encryption-config.json";

fn build_spec(role: K3sRole, encrypts: bool) -> K3sSpec {
    K3sSpec { role, keys: Default::default(), secrets: Vec::new() }.with_encryption(encrypts)
}

fn mark_as_started(paths: &Paths) {
    for file in ["server/cred/passwd", "server/token"] {
        put_file(paths.data_dir.join(file), "a password");
    }
}

fn join_as(real: &RealWorld, role: Role) {
    real.edit_record(|record| {
        record.certificate = Some(certificate(2));
        record.data = Data::Joining { role, cluster: certificate(2).cluster_id.clone() };
    });
}

/// Whether k3s encrypts, and whether it is kept from generating a key.
fn choose_keys(real: &RealWorld, spec: K3sSpec, peer_encrypts: Option<bool>) -> (bool, bool) {
    let encrypts = real.with_clusters_keys(spec, peer_encrypts).unwrap().encrypts();
    (encrypts, real.k3s.paths.data_dir.join(KEY_FILE).exists())
}

#[test]
fn only_the_first_server_of_a_cluster_generates_a_key() {
    for (role, is_wanted, peer_encrypts, has_started, expected) in [
        (K3sRole::Server, true, None, false, (true, false)),
        (K3sRole::Server, true, None, true, (true, true)),
        (K3sRole::Server, false, None, true, (false, false)),
        (K3sRole::Server, false, Some(true), false, (true, true)),
        (K3sRole::Server, true, Some(false), false, (false, false)),
        (K3sRole::Agent, true, None, true, (true, false)),
    ] {
        with_engine(async |real, _| {
            if has_started {
                mark_as_started(&real.k3s.paths);
            }
            let found = choose_keys(real, build_spec(role, is_wanted), peer_encrypts);
            assert_eq!(found, expected, "{role}, {is_wanted}, {peer_encrypts:?}, {has_started}");
        });
    }
}

fn use_database(real: &mut RealWorld, keys: Keys, encrypts: Option<bool>) {
    real.settings.k3s.datastore = Some(build_database());
    real.database = Database::new(&real.settings, real.database.token.clone(), &real.wake);
    real.database.assume_keys(keys, encrypts);
}

#[test]
fn the_database_tells_a_first_start_whether_the_cluster_encrypts_and_has_keys() {
    for (keys, database_encrypts, is_wanted, expected) in [
        (Keys::None, None, false, (true, false)),
        (Keys::Saved, Some(true), false, (true, true)),
        (Keys::Saved, Some(false), false, (false, false)),
        (Keys::Saved, Some(false), true, (true, true)),
    ] {
        with_engine(async |real, _| {
            use_database(real, keys, database_encrypts);
            assert_eq!(choose_keys(real, build_spec(K3sRole::Server, is_wanted), None), expected, "{keys:?}");
        });
    }
}

#[test]
fn the_database_is_not_asked_by_an_agent_a_joining_server_or_one_that_has_started() {
    with_engine(async |real, _| {
        use_database(real, Keys::Saved, Some(true));
        assert_eq!(choose_keys(real, build_spec(K3sRole::Agent, false), None), (false, false));
        assert_eq!(choose_keys(real, build_spec(K3sRole::Server, false), Some(false)), (false, false));
        mark_as_started(&real.k3s.paths);
        assert_eq!(choose_keys(real, build_spec(K3sRole::Server, false), None), (false, false));
    });
}

#[test]
fn a_member_whose_keys_are_unknown_keeps_its_flag_and_others_follow_the_settings() {
    with_engine(async |real, seen| {
        let mut wanting = real.settings.k3s.clone();
        wanting.server_config.insert(key_file::FLAG.into(), json!(true));
        let judge =
            |real: &RealWorld| [&real.settings.k3s, &wanting].map(|one| real.should_encrypt_secrets(one));
        let config = format!("{MARK} for k3s server; changes are overwritten.\n{}: true\n", key_file::FLAG);
        put_file(real.k3s.paths.config(), config);
        assert_eq!(judge(real), [false, true]);

        real.edit_record(|record| {
            record.certificate.clone_from(&seen.record.certificate);
            record.data = seen.record.data.clone();
        });
        assert_eq!(judge(real), [true, true]);
        mark_as_started(&real.k3s.paths);
        assert_eq!(judge(real), [false, true]);
    });
}

#[test]
fn a_joining_server_takes_the_flags_only_from_a_server_with_our_ca() {
    let (ours, foreign) = (build_ca(), build_ca());
    for (role, has_started, served, encrypts) in [
        (Role::Server, false, &ours, Ok(Some(true))),
        (Role::Server, false, &foreign, Err(())),
        (Role::Server, true, &ours, Ok(None)),
        (Role::Agent, false, &ours, Ok(None)),
    ] {
        let machine = Machine::new(Idle(|outside, request| match request.uri().path() {
            "/cacerts" => Some(reply(200, outside.read("ca")?)),
            _ => Some(reply(200, json!({ "EncryptSecrets": true, "DisableNPC": true }))),
        }));
        machine.with_story(|_, outside| outside.write("ca", served.pem()));
        machine.call_engine(async |real, seen| {
            join_as(real, role);
            if has_started {
                mark_as_started(&real.k3s.paths);
            }
            real.k3s.learn_permanent_settings(&seen.record, [].into_iter());
            let wanted = K3sWanted::InCluster {
                role: Role::Server,
                server: Some(address(2)),
                ca: ours.hash().clone(),
            };
            assert_eq!(real.fetch_cluster_flags(&wanted).await.map_err(drop), encrypts);

            let flags = real.k3s_settings(&wanted).server_config;
            assert_eq!(flags.contains_key("disable-network-policy"), encrypts == Ok(Some(true)));
        });
    }
}

#[test]
fn an_edited_file_of_the_operator_replaces_the_settings_of_a_backup() {
    with_engine(async |real, _| {
        real.reset.settings = Some(real.settings.k3s.clone());
        real.reload_k3s_file_if_edited();
        assert!(real.reset.settings.is_some());

        put_file(real.k3s.paths.config(), "debug: true\n");
        real.reload_k3s_file_if_edited();
        assert_eq!(real.k3s_settings(&K3sWanted::Provisional).server_config["debug"], true);
    });
}
