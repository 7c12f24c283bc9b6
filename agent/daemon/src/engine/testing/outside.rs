//! The disk and the API of a machine under test. They outlast its crashes.

use std::path::Path;

use muster_core::config::testing::VARIABLES;
use muster_k3s::Paths;
use muster_sys::edge::fs;
use serde_json::json;
use tempfile::TempDir;

use super::api::Api;

pub struct Outside {
    pub paths: Paths,
    pub api: Api,
    /// Whether a load balancer checks this machine's web ports.
    pub has_balancer: bool,
    /// All requests so far, such as `GET /api/v1/nodes?limit=50`.
    pub requests: Vec<String>,
    _root: TempDir,
}

impl Outside {
    pub(super) fn new() -> Self {
        // In memory, a sync takes no time. A container may have too little room there for a backup.
        let has_room =
            muster_host::disk_free(Path::new("/dev/shm")).yes().is_some_and(|free_mib| *free_mib > 1_024);
        let root = if has_room { tempfile::tempdir_in("/dev/shm") } else { tempfile::tempdir() }.unwrap();
        let paths = Paths::under(&root.path().canonicalize().unwrap());
        let mut outside =
            Self { paths, api: Api::default(), has_balancer: false, requests: Vec::new(), _root: root };

        let [(_, token), (_, seed)] = VARIABLES;
        outside.write("var/lib/muster/token", token);
        outside.write("etc/muster/muster.toml", format!("seeds = [\"{seed}\"]\n"));
        for directory in ["run/muster", "var/lib/muster"] {
            fs::create_directory(&outside.paths.root.join(directory), 0o700).unwrap();
        }

        let for_api = ["server-ca.crt", "client-admin.crt", "client-admin.key"];
        for name in for_api.iter().chain(&["etcd/server-ca.crt", "etcd/client.crt", "etcd/client.key"]) {
            outside.write(outside.paths.data_dir.join("server/tls").join(name), "");
        }
        for number in 1..=3 {
            let status = json!({ "conditions": [{ "type": "Ready", "status": "True" }] });
            outside.api.put(&format!("/api/v1/nodes/node{number}"), json!({ "status": status }));
        }
        outside
    }

    /// Here and below, a relative path begins at the machine's root.
    pub fn write(&self, path: impl AsRef<Path>, content: impl AsRef<[u8]>) {
        let path = self.paths.root.join(path);
        fs::create_directory(fs::directory_of(&path), 0o700).unwrap();
        fs::write_volatile(&path, content.as_ref(), 0o600).unwrap();
    }

    pub fn read(&self, path: impl AsRef<Path>) -> Option<String> {
        fs::read_text(&self.paths.root.join(path)).unwrap()
    }

    pub fn has(&self, path: impl AsRef<Path>) -> bool {
        self.paths.root.join(path).exists()
    }

    pub fn remove(&self, path: impl AsRef<Path>) {
        fs::remove(&self.paths.root.join(path)).unwrap();
    }
}
