//! The engine asks a server for its members, configures k3s for each role, and stops it.

use muster_core::decide::testing::address;
use muster_core::founding::testing::certificate;
use muster_sys::edge::clock;
use serde_json::json;

use super::*;
use crate::engine::testing::{Idle, Machine, build_ca, build_rotated_cas, reply, with_engine};

#[test]
fn a_server_is_asked_for_its_members_only_if_it_has_a_ca_of_this_cluster() {
    let ([first, rotated], foreign) = (build_rotated_cas(), build_ca());
    for (served, knows_rotation, is_trusted) in
        [(&first, false, true), (&rotated, true, true), (&rotated, false, false), (&foreign, true, false)]
    {
        let machine = Machine::new(Idle(|outside, request| match request.uri().path() {
            "/cacerts" => Some(reply(200, outside.read("ca")?)),
            _ => Some(reply(200, json!({ "members": [] }))),
        }));
        machine.with_story(|_, outside| outside.write("ca", served.pem()));
        machine.call_engine(async |real, seen| {
            let mut record = (*seen.record).clone();
            std::sync::Arc::make_mut(record.certificate.as_mut().unwrap()).ca_hash = first.hash().clone();
            real.k3s.learn_permanent_settings(&record, knows_rotation.then_some(&rotated).into_iter());

            assert_eq!(real.ask_server_for_members(address(2), first.hash()).await.is_ok(), is_trusted);
            assert_eq!(real.peers.supervisors.members(clock::now()).yes().is_some(), is_trusted);
        });
    }
}

#[test]
fn a_server_has_the_names_of_the_api_and_an_agent_without_a_server_keeps_its_file() {
    with_engine(async |real, _| {
        real.settings.api_addresses = vec!["https://api.example.org:6443".into()];
        assert_eq!(real.node_names().api_names, ["api.example.org"]);

        let find_role = |role, server| {
            let wanted = K3sWanted::InCluster { role, server, ca: certificate(2).ca_hash.clone() };
            real.spec(&wanted).unwrap().map(|spec| spec.role)
        };
        assert_eq!(find_role(Role::Server, None), Some(K3sRole::Server));
        assert_eq!(find_role(Role::Agent, Some(address(2))), Some(K3sRole::Agent));
        assert_eq!(find_role(Role::Agent, None), None);
    });
}

#[test]
fn only_a_server_gets_the_address_of_the_database() {
    with_engine(async |real, _| {
        real.set_unit("inactive");
        real.settings.k3s.datastore = Some(crate::engine::testing::build_database());
        real.database =
            crate::engine::database::Database::new(&real.settings, real.database.token.clone(), &real.wake);
        let ca = certificate(2).ca_hash.clone();
        let join_as = |role| K3sWanted::InCluster { role, server: Some(address(2)), ca: ca.clone() };

        let error = real.configure(&join_as(Role::Server)).await.unwrap_err();
        assert!(error.to_string().contains("there is no password file"), "{error}");
        for outcome in [Outcome::Done, Outcome::AlreadySo] {
            assert_eq!(real.configure(&join_as(Role::Agent)).await.unwrap(), outcome);
        }
    });
}
