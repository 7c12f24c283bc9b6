//! Brings the real engine into a state from which a test calls one of its functions.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use muster_config::{Env, Flags};
use muster_core::config::DatastoreSettings;
use muster_core::database::{DatabaseKind, DatabaseTrust};
use muster_core::decide::Observed;
use muster_core::gossip::PeerView;
use muster_core::gossip::testing::signer;
use muster_core::ledger::Record;
use muster_core::types::lock;
use muster_k3s::CaBundle;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, Issuer, KeyPair};
use tokio::sync::{Notify, watch};

use super::idle::Idle;
use super::machine::Machine;
use crate::engine::RealWorld;
use crate::engine::context::Context;
use crate::engine::driver::{Driver, Launch};

/// Runs code of the engine on a machine that has only the API around it.
pub fn with_engine<T>(work: impl AsyncFnOnce(&mut RealWorld, &Observed) -> T) -> T {
    Machine::new(Idle(|_, _| None)).call_engine(work)
}

impl RealWorld {
    /// Returns the context in which a driver acts on this machine.
    pub fn context(&mut self) -> Context<'_> {
        self.split_off_drivers().1
    }

    pub async fn start_driver<D: Driver>(&mut self) -> D {
        let (loaded, flags) = (self.loaded.clone(), Flags::default());
        let launch = Launch { loaded: &loaded, env: Env::of(&[]), flags: &flags, signer: signer(1).into() };
        D::start(&self.context(), &launch).await
    }

    /// Writes the ledger, and returns its new content.
    pub fn edit_record(&self, edit: impl FnOnce(&mut Record)) -> Record {
        let mut ledger = lock(&self.ledger);
        let mut record = ledger.record().clone();
        edit(&mut record);
        ledger.commit(record).unwrap();
        ledger.record().clone()
    }

    pub fn hear_peers(&mut self, peers: PeerView) {
        self.peers.view = watch::channel(Arc::new(peers)).1;
    }

    /// From now on every order to systemd succeeds, and the server's unit has this `ActiveState`.
    pub fn set_unit(&self, state: &str) {
        let units = format!("LoadState=loaded\nActiveState={state}\n\nLoadState=not-found\n");
        put_file(self.k3s.paths.root.join("commands/systemctl"), units);
    }

    /// A load balancer has just found this server ready.
    pub fn attract_clients(&self) {
        self.peers.listener.ready.set(true, false);
        self.peers.listener.ready.answer(&hyper::Request::get("/ready").body(()).unwrap());
    }
}

/// Writes a private file. That is no effect of Muster.
pub fn put_file(path: impl AsRef<Path>, content: impl AsRef<[u8]>) {
    std::fs::create_dir_all(path.as_ref().parent().unwrap()).unwrap();
    std::fs::write(&path, content).unwrap();
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o600)).unwrap();
}

/// Whether the loop was woken since the last call.
pub async fn is_woken(wake: &Notify) -> bool {
    tokio::time::timeout(Duration::ZERO, wake.notified()).await.is_ok()
}

/// Its password file is missing, so nothing connects to it.
pub fn build_database() -> DatastoreSettings {
    DatastoreSettings {
        kind: DatabaseKind::Postgres,
        host: "database.invalid".into(),
        port: 5432,
        database: "k3s".into(),
        user: "k3s".into(),
        password: "/nonexistent/password".into(),
        trust: DatabaseTrust::Plain,
        client: None,
        backup_within: Duration::from_secs(3_600),
    }
}

pub fn build_ca() -> CaBundle {
    CaBundle::from_pem(rcgen::generate_simple_self_signed([]).unwrap().cert.pem().into_bytes()).unwrap()
}

/// A CA, and the bundle that `k3s certificate rotate-ca` puts in its place.
pub fn build_rotated_cas() -> [CaBundle; 2] {
    let describe = |name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    };
    let generate_key = || KeyPair::generate().unwrap();
    let old = CertifiedIssuer::self_signed(describe("old"), generate_key()).unwrap();
    let (root, key) = (describe("new root"), generate_key());

    let new = [
        describe("new").signed_by(&generate_key(), &Issuer::new(root.clone(), &key)).unwrap().pem(),
        root.self_signed(&key).unwrap().pem(),
        root.signed_by(&key, &old).unwrap().pem(),
        old.pem(),
    ];
    [old.pem(), new.concat()].map(|pem| CaBundle::from_pem(pem.into_bytes()).unwrap())
}
