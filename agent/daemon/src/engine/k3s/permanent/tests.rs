//! The engine learns the cluster's CAs and networks, and keeps them across restarts.

use std::sync::Arc;

use muster_core::founding::Certificate;
use muster_core::founding::testing::certificate;
use muster_core::gossip::Role;
use muster_k3s::config::config_file::MARK;
use muster_k3s::config::permanent::FILE;
use muster_k3s::service::logtext;

use super::*;
use crate::engine::k3s::testing::{endpoints_of, set_ready};
use crate::engine::testing::{Fault, Idle, Machine, build_ca, build_rotated_cas, put_file, with_engine};

fn build_record(ca: &CaBundle) -> Record {
    let certificate = Certificate { ca_hash: ca.hash().clone(), ..Certificate::clone(&certificate(2)) };
    Record { certificate: Some(Arc::new(certificate)), ..Record::new("lab") }
}

#[test]
fn a_rotated_ca_is_learned_from_a_server_or_from_the_disk_and_a_foreign_one_is_not() {
    let ([old, new], foreign) = (build_rotated_cas(), build_ca());
    for (served, on_disk, newest) in [(&new, &old, &new), (&old, &new, &new), (&foreign, &foreign, &old)] {
        with_engine(async |real, _| {
            let k3s = &mut real.k3s;
            put_file(k3s.paths.data_dir.join("server/tls/server-ca.crt"), on_disk.pem());
            k3s.assume_probe(|facts| facts.disk.ca = Known::Yes(on_disk.hash().clone()));
            k3s.learn_permanent_settings(&build_record(&old), [served, &old].into_iter());
            k3s.save_permanent();

            assert_eq!(k3s.token_ca(old.hash()), *newest.hash());
            assert_eq!(k3s.token_ca(foreign.hash()), *foreign.hash());
            assert_eq!(Permanent::read(&k3s.paths.state_dir, old.hash()).newest_ca(), newest.hash());
            assert_eq!(k3s.permanent().unwrap().newest_ca(), newest.hash());
        });
    }
}

#[test]
fn the_file_is_written_until_that_succeeds_and_then_only_after_a_change() {
    let [old, new] = build_rotated_cas();
    let mut machine = Machine::new(Idle(|_, _| None));
    let save_thrice = |machine: &Machine<Idle>| {
        machine.call_engine(async |real, _| {
            fs::remove(&FILE.path(&real.k3s.paths.state_dir)).unwrap();
            let earlier = machine.effects().len();
            for _ in 0..3 {
                real.k3s.learn_permanent_settings(&build_record(&old), [&new].into_iter());
                real.k3s.save_permanent();
            }
            machine.effects().split_off(earlier)
        })
    };
    let effects = save_thrice(&machine);
    assert_eq!(effects, ["write var/lib/muster/k3s-cluster.json"]);

    let target = crate::engine::testing::Target::Effect { call: effects[0].clone(), earlier: 0 };
    machine.set_fault(Some(Fault::Fail(target)));
    assert_eq!(save_thrice(&machine).len(), 3);
}

#[test]
fn networks_are_learned_only_from_a_serving_server_and_flags_from_any_ready_member() {
    let member = |role| Data::member(role, &certificate(2));
    for (data, served, is_ready, learned) in [
        (member(Role::Server), true, true, (true, true)),
        (member(Role::Server), false, true, (false, true)),
        (member(Role::Agent), true, true, (false, true)),
        (member(Role::Server), true, false, (false, false)),
        (Data::None, true, true, (false, false)),
    ] {
        with_engine(async |real, seen| {
            let k3s = &mut real.k3s;
            let config =
                format!("{MARK} for k3s server; changes are overwritten.\ncluster-cidr: 10.42.0.0/16\n");
            put_file(k3s.paths.config(), config);
            k3s.assume_probe(|facts| set_ready(facts, is_ready));
            let record = Record { data, served, ..Record::clone(&seen.record) };
            k3s.learn_permanent_settings(&record, [].into_iter());
            k3s.save_permanent();

            let saved = Permanent::read(&k3s.paths.state_dir, &certificate(2).ca_hash);
            let has_flags = !saved.flags().is_empty();
            assert_eq!((saved.into_keys().is_some(), has_flags), learned, "{:?}", record.data);
        });
    }
}

#[test]
fn a_ca_is_unknown_if_k3s_serves_another_one_or_logs_a_mismatch() {
    with_engine(async |real, seen| {
        real.k3s.learn_permanent_settings(&seen.record, [].into_iter());
        for (served, line, is_unknown) in [
            (2, "", false),
            (9, "", true),
            (2, "token CA hash does not match the Cluster CA certificate hash", true),
            (2, "failed to do connect handshake", false),
        ] {
            real.k3s.assume_probe(|facts| {
                endpoints_of(facts).ca = Known::Yes(certificate(served).ca_hash.clone());
                facts.findings = Known::Yes(logtext::read(line));
            });
            assert_eq!(real.k3s.has_seen_unknown_ca(), is_unknown, "{served}, {line}");
        }
    });
}
