use super::*;

/// A machine of 2 GB with these flags in `config.yaml`. A relative name is below the kubelet's directory.
pub(crate) fn machine(flags: &[&str], files: &[(&str, &str)]) -> (tempfile::TempDir, Paths) {
    let root = tempfile::tempdir().unwrap();
    let paths = Paths::under(root.path());
    let config = format!("kubelet-arg: {}\n", json!(flags));
    let usual =
        [("/etc/rancher/k3s/config.yaml", &*config), ("/proc/1/root/proc/meminfo", "MemTotal: 2013184 kB")];

    for (name, text) in usual.iter().chain(files) {
        let path = match name.strip_prefix('/') {
            Some(name) => paths.root.join(name),
            None => directory(&paths).join(name),
        };
        fs::create_directory(fs::directory_of(&path), 0o700).unwrap();
        fs::write_atomic(&path, text.as_bytes(), 0o600).unwrap();
    }
    (root, paths)
}

pub(crate) fn effective(paths: &Paths) -> Value {
    KubeletConfig::read(paths, Layers::All).unwrap().fields
}

#[test]
fn files_merge_in_the_order_of_their_paths_and_flags_come_last() {
    let (_root, paths) = machine(
        &["config=/own.yaml", "--config-dir", "/own", "kube-reserved=cpu=1", "feature-gates=B=false"],
        &[
            ("00-k3s-defaults.conf", "evictionHard: {a: 5%, b: 5%}\nmaxPods: 1"),
            ("/own.yaml", "\u{feff}---\r\nevictionHard: {b: null, c: 1Mi}\r\nmaxPods: 2"),
            ("15-own.conf", "kubeReserved: {memory: 1Gi}\nfeatureGates: {A: true, B: true}\nmaxPods: 3"),
            ("/own/deep/a.conf", "maxPods: 4"),
            ("20-cli-config-dir/gone.conf", "maxPods: 5"),
            ("99-own.yaml", "maxPods: 6"),
        ],
    );

    let expected = json!({
        "evictionHard": { "a": "5%", "c": "1Mi" }, "kubeReserved": { "cpu": "1" },
        "featureGates": { "A": true, "B": false }, "maxPods": 4,
    });
    assert_eq!(effective(&paths), expected);
    assert_eq!(
        KubeletConfig::read(&paths, Layers::OperatorOnly).unwrap().fields["evictionHard"],
        json!({ "c": "1Mi" })
    );
}

#[test]
fn a_drop_in_of_k3s_replaces_the_flags_unless_it_appends() {
    for (text, pods) in [("kubelet-arg+: [v=2]", json!(9)), ("kubelet-arg: [v=2]", Value::Null)] {
        let (_root, paths) = machine(&["max-pods=9"], &[("/etc/rancher/k3s/config.yaml.d/a.yaml", text)]);
        assert_eq!(effective(&paths)["maxPods"], pods, "{text}");
    }
}

#[test]
fn a_copy_goes_with_its_flag_or_its_source_and_the_owners_files_stay() {
    let files = [(CONFIG_COPY, "maxPods: 1"), ("20-cli-config-dir/a.conf", ""), ("30-own.conf", "")];
    let itself = "config=/var/lib/rancher/k3s/agent/etc/kubelet.conf.d/10-cli-config.conf";

    for (flags, kept, unused) in [
        (vec![], vec!["30-own.conf"], 2),
        (vec!["config=/own.yaml", "config-dir=/own"], vec![CONFIG_COPY, "30-own.conf"], 0),
        (vec![itself], vec![CONFIG_COPY, "30-own.conf"], 1),
    ] {
        let (_root, paths) = machine(&flags, &files);
        let aside = remove_stale_copies(&paths).unwrap();

        assert_eq!(fs::known_names(&directory(&paths)).required("").unwrap(), kept, "{flags:?}");
        assert_eq!(aside.iter().filter(|path| path.exists()).count(), unused, "{flags:?}");
    }
}

#[test]
fn a_file_that_was_moved_aside_outlasts_later_starts() {
    let (_root, paths) = machine(&["config-dir=/own"], &[("20-cli-config-dir/by-hand.conf", "maxPods: 1")]);
    let copy = directory(&paths).join("20-cli-config-dir");

    for _ in 0..3 {
        remove_stale_copies(&paths).unwrap();
        assert!(!copy.exists());
        fs::create_directory(&copy, 0o700).unwrap();
        fs::write_atomic(&copy.join("copied.conf"), b"", 0o600).unwrap();
    }

    let aside = directory(&paths).with_file_name("muster-unused-20-cli-config-dir");
    assert_eq!(fs::known_names(&aside).required("").unwrap(), ["by-hand.conf", "copied.conf"]);
}
