use super::super::tests::Workstation;

const ONLY_SERVER: &str = "--servers 1 --founders 10.0.0.1";
const DROP_IN: &str = "/etc/rancher/k3s/config.yaml.d/a.yaml";
const CONFIG: &str = "/etc/rancher/k3s/config.yaml";
const KUBELET: &str = "/var/lib/rancher/k3s/agent/etc/kubelet.conf.d/50-a.conf";
const SETTINGS: &str = "";

/// A workstation that has a token and this text, and the option that puts the text into the user-data.
fn prepare(path: &str, text: &str) -> (Workstation, String) {
    let workstation = Workstation::new();
    workstation.run("").unwrap();
    if path == SETTINGS {
        workstation.write("settings.toml", text);
        return (workstation, String::new());
    }
    workstation.write("given", text);
    let option = format!("--file {path}={}/given", workstation.0.path().display());
    (workstation, option)
}

#[test]
fn a_name_or_an_address_is_accepted_only_for_one_machine() {
    for (path, text, name) in [
        (SETTINGS, "node-name = 'a'", "node-name"),
        (SETTINGS, "node-ip = '10.0.0.1'", "node-ip"),
        (SETTINGS, "metrics-listen = '10.0.0.1:7847'\nmetrics-access = 'network'", "metrics-listen"),
        (SETTINGS, "k3s.agent-config.node-external-ip = '192.0.2.1'", "node-external-ip"),
        (
            SETTINGS,
            "k3s.agent-config.kubelet-arg = ['v=2', 'provider-id=a://1']",
            "provider-id in kubelet-arg",
        ),
        (SETTINGS, "pools.gpu.kubelet-arg = ['provider-id=a://1']", "provider-id in kubelet-arg"),
        (CONFIG, "node-name: a", "node-name"),
        (CONFIG, "node-ip: 10.0.0.1", "node-ip"),
        (CONFIG, "node-external-ip+: [192.0.2.1]", "node-external-ip"),
        (DROP_IN, "node-external-dns: a.example", "node-external-dns"),
        (DROP_IN, "kubelet-arg+: [hostname-override=a]", "hostname-override in kubelet-arg"),
        (KUBELET, "kind: KubeletConfiguration\nproviderID: a://1", "providerID"),
        ("/etc/muster/conf.d/a.toml", "node-name = 'a'", "node-name"),
        ("/etc/hostname", "a", "/etc/hostname"),
    ] {
        let (workstation, option) = prepare(path, text);
        let cause = format!("{name} describes one machine");

        for several in ["", "--worker", &format!("{ONLY_SERVER} --worker"), "--servers 1 --founding never"] {
            let refusal = workstation.refusal(&format!("{option} {several}"));
            assert!(refusal.contains(&cause) && refusal.contains(path), "{text} {several}: {refusal}");
        }
        for one in [ONLY_SERVER, "--one-machine", "--worker --one-machine"] {
            let notes = workstation.run(&format!("{option} {one}")).unwrap().notes.concat();
            assert!(
                notes.contains(&format!("Boot only one machine with this file, because {cause}")),
                "{notes}"
            );
            assert_eq!(notes.matches("Boot ").count(), 1, "{notes}");
            assert!(!notes.contains("Set it there"), "{notes}");
        }
    }
}

#[test]
fn what_all_machines_can_share_or_do_not_get_is_accepted() {
    for (path, text, options) in [
        (SETTINGS, "metrics-listen = '0.0.0.0:7847'\nmetrics-access = 'network'", ""),
        (SETTINGS, "zone = 'a'\ninterface = 'eth1'", ""),
        (SETTINGS, "k3s.server-config.node-external-ip = '192.0.2.1'", "--worker"),
        (CONFIG, "advertise-address: 10.0.0.1", ""),
        (DROP_IN, "bind-address: 0.0.0.0\nkubelet-arg+: ['node-ip=::']", ""),
    ] {
        let (workstation, option) = prepare(path, text);
        let notes = workstation.run(&format!("{option} {options}")).unwrap().notes.concat();
        assert!(!notes.contains("one machine"), "{text}: {notes}");
    }
}
