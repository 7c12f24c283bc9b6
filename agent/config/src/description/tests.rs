use std::collections::BTreeSet;

use muster_core::config::revisions::{Described, Revision};
use proptest::prelude::*;
use serde_json::json;

use super::*;

mod pruning;

const POLICY: &str = "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: []\n";
const AUDIT_FLAG: &str =
    "k3s.server-config.kube-apiserver-arg = ['audit-policy-file=/etc/rancher/k3s/policy.yaml']\n";
const POLICY_NAME: &str = "server-files/etc/rancher/k3s/policy.yaml";

fn manifest(name: &str) -> String {
    format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n")
}

fn read_bytes(toml: &[u8], files: &[(&str, &[u8])]) -> anyhow::Result<Description> {
    let directory = tempfile::tempdir().unwrap();
    for (name, content) in files.iter().chain([&("cluster.toml", toml)]) {
        let path = directory.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }
    Description::read(&directory.path().join("cluster.toml"))
}

fn read(toml: &str, files: &[(&str, &str)]) -> Description {
    let files: Vec<_> = files.iter().map(|(name, text)| (*name, text.as_bytes())).collect();
    read_bytes(toml.as_bytes(), &files).unwrap()
}

fn refusal<T>(result: anyhow::Result<T>) -> String {
    format!("{:#}", result.err().expect("a refusal"))
}

/// A server that booted with the user-data of this description.
struct Server {
    sources: Sources,
    files: BTreeMap<String, String>,
    installed: Described,
}

impl Server {
    fn created_from(description: &Description) -> Self {
        let (path, mut sources) = (Path::new("/etc/muster/muster.toml"), Sources::default());
        sources.local.apply_file(path, fragment::parse(path, &description.settings).unwrap());
        let files = description.files.iter().map(|file| (file.name.clone().unwrap(), file.text.clone()));
        let installed = serde_json::from_str(&description.render_record()).unwrap();
        Self { sources, files: files.collect(), installed }
    }

    fn cluster(&self) -> Cluster<'_> {
        Cluster {
            sources: &self.sources,
            own_files: self.files.clone(),
            missing_elsewhere: BTreeSet::new(),
            installed: self.installed.clone(),
        }
    }

    /// The next revision, and the names of what it changes.
    fn apply(&self, current: &Revision, description: &Description, mode: Mode) -> (Revision, Vec<String>) {
        let cluster = self.cluster();
        let next = cluster.apply(current, description, mode).unwrap().revision;
        let (before, after) = (cluster.effective_state(current), cluster.effective_state(&next));
        let changed = before.differences(&after).into_iter().map(str::to_owned).collect();
        (next, changed)
    }
}

/// Each number chooses one of two values of a key or a file, or leaves it out.
fn describe(choices: &[u8; 8]) -> Description {
    let [grace, bucket, kubelet, debug, audit, web, db, registries] = *choices;
    let (mut listed, mut files) = (Vec::new(), Vec::new());
    let mut toml = "cluster = 'shop'\n".to_owned();

    for (choice, line) in [
        (grace, format!("healing.grace-s = {}\n", 150 * u32::from(grace))),
        (bucket, format!("backup.bucket = 'bucket{bucket}'\n")),
        (kubelet, format!("k3s.agent-config.kubelet-arg = ['max-pods={kubelet}']\n")),
        (debug, format!("k3s.server-config.debug = {}\n", debug == 1)),
        (audit, AUDIT_FLAG.to_owned()),
    ] {
        if choice > 0 {
            toml += &line;
        }
    }
    files.push(("policy.yaml", format!("{POLICY}# {audit}\n")));

    for (choice, name, text) in [
        (web, "manifests/web.yaml", manifest(&format!("web{web}"))),
        (db, "apps/db.yaml", manifest(&format!("db{db}"))),
        (registries, "registries.yaml", format!("mirrors: {{registry{registries}: }}\n")),
    ] {
        if choice > 0 {
            listed.push(name);
            files.push((name, text));
        }
    }
    let files: Vec<_> = files.iter().map(|(name, text)| (*name, &**text)).collect();
    read(&format!("files = {listed:?}\n{toml}"), &files)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn apply_followed_by_diff_is_empty_and_pruning_forgets_the_past(
        first in prop::array::uniform8(0..3u8),
        steps in prop::collection::vec((prop::array::uniform8(0..3u8), any::<bool>()), 1..5),
    ) {
        let server = Server::created_from(&describe(&first));
        let mut current = Revision::default();
        for mode in [Mode::Merge, Mode::Prune] {
            prop_assert_eq!(server.apply(&current, &describe(&first), mode).1, Vec::<String>::new());
        }

        for (choices, prunes) in steps {
            let description = describe(&choices);
            let mode = if prunes { Mode::Prune } else { Mode::Merge };
            current = server.apply(&current, &description, mode).0;
            prop_assert_eq!(server.apply(&current, &description, mode).1, Vec::<String>::new());

            if prunes {
                let fresh = Server::created_from(&description).cluster().effective_state(&Revision::default());
                let mut pruned = server.cluster().effective_state(&current);
                // k3s reads no policy that its flags do not name.
                pruned.files.retain(|name, _| name != POLICY_NAME || fresh.files.contains_key(name));
                prop_assert_eq!(pruned.differences(&fresh), BTreeSet::new());
            }
        }
    }
}

#[test]
fn only_pruning_removes_a_key_and_a_file_that_the_user_data_brought() {
    let web = manifest("web");
    let server =
        Server::created_from(&read("files = ['web.yaml']\nhealing.grace-s = 900", &[("web.yaml", &web)]));
    let (none, empty) = (Revision::default(), read("servers = 3", &[]));

    assert!(server.apply(&none, &empty, Mode::Merge).1.is_empty());
    let (pruned, changed) = server.apply(&none, &empty, Mode::Prune);
    assert_eq!(changed, ["healing.grace-s", "manifests/web.yaml"]);
    assert_eq!(Vec::from_iter(pruned.pruned_files()), ["manifests/web.yaml"]);
}

#[test]
fn an_invited_machine_keeps_the_defaults_of_the_servers_image() {
    let flag = "k3s.agent-config.kubelet-arg = ['max-pods=9']";
    let mut server = Server::created_from(&read("healing.grace-s = 900", &[]));
    let image = Path::new("/usr/lib/muster/conf.d/image.toml");
    server.sources.local.apply_file(image, fragment::parse(image, flag).unwrap());
    let (pruned, changed) = server.apply(&Revision::default(), &read("servers = 3", &[]), Mode::Prune);
    assert_eq!(changed, ["healing.grace-s"]);

    let invited = Server::created_from(&read(flag, &[]));
    assert_eq!(
        invited.cluster().effective_state(&pruned).values["k3s.agent-config.kubelet-arg"],
        json!(["max-pods=9"])
    );
}

#[test]
fn a_policy_is_carried_once_it_changes_and_stays_while_a_flag_names_it() {
    let server = Server::created_from(&read(AUDIT_FLAG, &[("policy.yaml", POLICY)]));
    let other_key = read(&format!("{AUDIT_FLAG}healing.grace-s = 900"), &[("policy.yaml", POLICY)]);
    let (first, _) = server.apply(&Revision::default(), &other_key, Mode::Prune);
    assert!(first.files.is_empty(), "k3s would restart for an unchanged policy");

    let edited = read(AUDIT_FLAG, &[("policy.yaml", &format!("{POLICY}# more\n"))]);
    let (second, changed) = server.apply(&first, &edited, Mode::Merge);
    assert_eq!(changed, [POLICY_NAME]);

    let (third, _) = server.apply(&second, &read(AUDIT_FLAG, &[]), Mode::Prune);
    assert_eq!(third.files, second.files);
}

#[test]
fn a_policy_with_which_the_api_would_not_start_is_refused() {
    for text in [String::new(), format!("```yaml\n{POLICY}```\n")] {
        let refused = refusal(read_bytes(AUDIT_FLAG.as_bytes(), &[("policy.yaml", text.as_bytes())]));
        assert!(refused.starts_with("policy.yaml: "), "{refused}");
    }
}

#[test]
fn a_permanent_key_must_match_and_an_empty_description_prunes_nothing() {
    let server = Server::created_from(&read("cluster = 'shop'\nservers = 5", &[]));
    let apply = |toml: &str, mode| server.cluster().apply(&Revision::default(), &read(toml, &[]), mode);

    assert!(refusal(apply("cluster = 'blog'", Mode::Merge)).contains("fixed for the life of a cluster"));
    assert!(refusal(apply("# empty", Mode::Prune)).contains("has no settings"));
    assert_eq!(apply("servers = 3", Mode::Prune).unwrap().revision.values["servers"], 3);

    let applied = apply("founders = 3\nzone = 'a'", Mode::Merge).unwrap();
    assert!(applied.revision.values.is_empty() && applied.warnings.concat().contains("zone"));
}

#[test]
fn a_masked_secret_stands_for_the_value_that_the_cluster_has() {
    let flags = |list: &str| read(&format!("k3s.server-config.kube-apiserver-arg = [{list}]"), &[]);
    let server = Server::created_from(&flags("'oidc-client-secret=hunter2'"));
    let (cluster, none) = (server.cluster(), Revision::default());
    assert_eq!(
        json!(cluster.list_described_values(&none)),
        json!({"k3s.server-config.kube-apiserver-arg": ["oidc-client-secret=***"]})
    );

    let longer = flags("'v=2', 'oidc-client-secret=***'");
    let (next, _) = server.apply(&none, &longer, Mode::Prune);
    assert_eq!(
        next.values["k3s.server-config.kube-apiserver-arg"],
        json!(["v=2", "oidc-client-secret=hunter2"])
    );

    assert!(
        refusal(cluster.apply(&none, &flags("'other-secret=***'"), Mode::Merge)).contains("does not have")
    );
    assert!(longer.refuse_masks().is_err());
}

#[test]
fn a_description_that_was_saved_on_windows_reads_the_same() {
    let toml = format!("files = [\n  'apps/web.yaml',\n]\n{AUDIT_FLAG}");
    let web = manifest("web");
    let summary = |description: Description| {
        let files: Vec<_> = description.files.into_iter().map(|file| (file.name, file.text)).collect();
        (description.settings, files)
    };
    let expected = summary(read(&toml, &[("apps/web.yaml", &web), ("policy.yaml", POLICY)]));
    assert_eq!(expected.0, format!("\n\n\n{AUDIT_FLAG}"));

    let as_utf8: fn(&str) -> Vec<u8> = |text| format!("\u{feff}{}", text.replace('\n', "\r\n")).into_bytes();
    let as_utf16: fn(&str) -> Vec<u8> = |text| {
        format!("\u{feff}{}", text.replace('\n', "\r\n")).encode_utf16().flat_map(u16::to_le_bytes).collect()
    };
    for save in [as_utf8, as_utf16] {
        let toml = save(&toml.replace("apps/", ".\\apps\\"));
        let saved = read_bytes(&toml, &[("apps/web.yaml", &save(&web)), ("policy.yaml", &save(POLICY))]);
        assert_eq!(summary(saved.unwrap()), expected);
    }
}

#[test]
fn a_description_stays_in_its_directory_and_below_its_size() {
    for entry in ["../other.yaml", "/etc/shadow", "C:\\other.yaml", "."] {
        let refused = refusal(read_bytes(format!("files = ['{entry}']").as_bytes(), &[]));
        assert!(refused.contains("inside the description's directory"), "{refused}");
    }

    let large = vec![b'#'; text::MAX_TEXT_BYTES + 1];
    assert!(refusal(read_bytes(&large, &[])).contains("larger than 1 MiB"));
    let names = ["a", "b", "c", "d", "e"].map(|name| format!("manifests/{name}.yaml"));
    let files: Vec<_> = names.iter().map(|name| (&**name, &large[1..])).collect();
    assert!(refusal(read_bytes(b"files = ['manifests']", &files)).contains("4 MiB in all"));
}
