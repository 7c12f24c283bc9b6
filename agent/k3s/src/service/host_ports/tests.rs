use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::*;

/// A machine whose `portmap` keeps one file for the rules of each sandbox.
struct Machine(tempfile::TempDir);

impl Machine {
    /// `after_add` is more shell for that command.
    fn new(after_add: &str) -> Self {
        let machine = Self(tempfile::tempdir().unwrap());
        let plugin = format!(
            "#!/bin/sh\ncd {}\ncase $CNI_COMMAND in\nCHECK) test -e $CNI_CONTAINERID;;\n\
             ADD) echo $PATH >> $CNI_CONTAINERID; {after_add};;\nDEL) rm $CNI_CONTAINERID;;\nesac\n",
            machine.root().display()
        );
        machine.put("data/cni/portmap", &plugin);
        machine.put("proc/7/status", "Name:\tpause\nPPid:\t6\n");
        machine.put("proc/6/environ", "A=b\0PATH=/bundled:/usr/bin:/bin\0");
        machine
    }

    fn root(&self) -> &Path {
        self.0.path()
    }

    fn put(&self, path: &str, text: &str) {
        let path = self.root().join(path);
        fs::create_directory(fs::directory_of(&path), 0o700).unwrap();
        fs::write_volatile(&path, text.as_bytes(), 0o700).unwrap();
    }

    fn add_pod(&self, name: &str, version: &str, pause: &str) {
        let plugins = json!([{ "type": "portmap", "capabilities": { "portMappings": true } }]);
        let network = json!({ "name": "cbr0", "cniVersion": version, "plugins": plugins });
        let attachment = json!({
            "containerId": name, "config": STANDARD.encode(network.to_string()), "cniArgs": [["K8S_POD_NAME", name]],
            "capabilityArgs": { "portMappings": [{ "HostPort": 80, "Protocol": "tcp", "HostIP": "" }] },
        });
        self.put(&format!("var/lib/cni/results/{name}"), &attachment.to_string());
        self.put(&format!("{BUNDLES}/{name}/init.pid"), pause);
    }

    fn read_rules(&self, name: &str) -> Option<String> {
        fs::read_text(&self.root().join(name)).unwrap()
    }

    async fn restore(&self) -> anyhow::Result<()> {
        restore_all(self.root(), self.root()).await
    }
}

#[tokio::test]
async fn only_a_running_pod_that_has_lost_its_rules_gets_them_with_containerds_iptables() {
    let machine = Machine::new("true");
    let root = machine.root();
    machine.add_pod("ended", "1.0.0", "8");
    assert!(!is_flushed(root, root, 0).await && list_host_ports(root).is_empty());

    machine.add_pod("flushed", "1.0.0", "7");
    assert!(is_flushed(root, root, 0).await);
    let port = HostPort { pod: "flushed".into(), protocol: "tcp".into(), address: None, port: 80 };
    assert_eq!(list_host_ports(root), [port]);

    machine.add_pod("uncheckable", "0.3.1", "7");
    machine.add_pod("whole", "1.0.0", "7");
    machine.put("whole", "as before");
    machine.restore().await.unwrap();

    assert!(machine.read_rules("flushed").unwrap().starts_with("/bundled:"));
    assert_eq!(machine.read_rules("whole").unwrap(), "as before");
    assert_eq!([machine.read_rules("ended"), machine.read_rules("uncheckable")], [None, None]);
}

#[tokio::test]
async fn a_check_that_a_signal_ends_is_no_flush() {
    let machine = Machine::new("true");
    machine.add_pod("web", "1.0.0", "7");
    machine.put("data/cni/portmap", "#!/bin/sh\nkill -TERM $$\n");

    assert!(!is_flushed(machine.root(), machine.root(), 0).await);
}

#[tokio::test]
async fn a_pod_that_ends_meanwhile_leaves_no_rules() {
    let machine = Machine::new("rm -r proc/7");
    machine.add_pod("ending", "1.0.0", "7");

    machine.restore().await.unwrap();
    assert_eq!(machine.read_rules("ending"), None);
}

#[tokio::test]
async fn rules_that_do_not_stay_are_reported() {
    let machine = Machine::new("rm $CNI_CONTAINERID");
    machine.add_pod("web", "1.0.0", "7");

    assert!(machine.restore().await.unwrap_err().to_string().contains("the pod web has lost"));
}
