//! A server in a temporary directory.

use std::path::Path;

use muster_config::sources::revision::values_of;
use muster_config::{Env, Flags, Loaded};
use muster_core::config::revisions::Revision;
use muster_core::founding::testing::certificate;
use muster_core::gossip::Role;
use muster_core::ledger::{Data, Record};
use muster_k3s::Paths;
use muster_sys::edge::fs;
use muster_sys::ledger::Ledger;

use super::check::Checker;

pub struct Server {
    pub paths: Paths,
    pub record: Record,
    flags: Flags,
    _root: tempfile::TempDir,
}

impl Server {
    pub fn with_settings(settings: &str) -> Self {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        let certificate = certificate(1);
        let data = Data::Member { role: Role::Server, cluster: certificate.cluster_id.clone() };
        let record = Record { data, certificate: Some(certificate), ..Record::new("muster") };
        Ledger::open(&paths.state_dir, "muster", &Default::default())
            .unwrap()
            .commit(record.clone())
            .unwrap();

        let server = Self { paths, record, flags: Flags::default(), _root: root };
        server.write("etc/muster/muster.toml", settings);
        server
    }

    pub fn write(&self, file: &str, text: &str) {
        let path = self.paths.root.join(file);
        fs::create_directory(fs::directory_of(&path), 0o755).unwrap();
        fs::write_atomic(&path, text.as_bytes(), 0o600).unwrap();
    }

    pub fn checker(&self) -> Checker<'_> {
        let env = Env::of(&[("MUSTER_TOKEN", "correct-horse-battery-staple")]);
        Checker { paths: &self.paths, env, flags: &self.flags, address: Some([10, 77, 0, 1].into()) }
    }

    pub fn propose(&self, revision: &Revision) -> anyhow::Result<Loaded> {
        self.checker().check_proposal(revision, &self.record)
    }
}

pub fn revision(values: &str, files: &[(&str, &str)]) -> Revision {
    let files = files.iter().map(|(name, text)| (name.to_string(), text.to_string())).collect();
    Revision { number: 1, values: values_of(Path::new(""), values).unwrap(), files, ..Revision::default() }
}
