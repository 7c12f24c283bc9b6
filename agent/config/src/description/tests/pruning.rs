//! Pruning removes what was deleted from a description, and never what came from anywhere else.

use super::*;

const MODULE: &str = "servers = 5\nbackup.bucket = 'module'\nk3s.server-config.debug = true";
const REGION_FILE: &str = "config.yaml.d/50-region.yaml";

impl Server {
    /// A server whose settings and files come from a Terraform module.
    fn of_module() -> Self {
        let files = [(REGION_FILE.to_owned(), "node-label+: [region=a]\n".to_owned())].into();
        let mut server = Self { sources: Sources::default(), files, installed: Described::new() };
        server.add_settings("/etc/muster/conf.d/20-terraform.toml", MODULE);
        server
    }

    fn add_settings(&mut self, path: &str, text: &str) {
        let path = Path::new(path);
        self.sources.local.apply_file(path, fragment::parse(path, text).unwrap());
    }

    fn prune(&self, current: &Revision, toml: &str) -> (Revision, Vec<String>) {
        self.apply(current, &read(toml, &[]), Mode::Prune)
    }

    fn value(&self, revision: &Revision, name: &str) -> Option<Json> {
        self.cluster().effective_state(revision).values.remove(name)
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn no_series_of_descriptions_removes_what_none_of_them_had(
        steps in prop::collection::vec(prop::array::uniform8(0..3u8), 1..5),
    ) {
        let (mut server, mut current) = (Server::of_module(), Revision::default());
        server.add_settings("/etc/muster/muster.toml", "cluster = 'shop'");
        current.values.insert("healing.drain-s".into(), json!(9));
        current.files.insert("manifests/by-hand.yaml".into(), manifest("by-hand"));

        for choices in steps {
            current = server.apply(&current, &describe(&choices), Mode::Prune).0;
            let state = server.cluster().effective_state(&current);
            prop_assert_eq!(json!([state.values["servers"], state.values["healing.drain-s"]]), json!([5, 9]));
            prop_assert!(state.files.contains_key(REGION_FILE) && state.files.contains_key("manifests/by-hand.yaml"));

            let [_, bucket, ..] = choices;
            let expected = if bucket == 0 { "module".to_owned() } else { format!("bucket{bucket}") };
            prop_assert_eq!(&state.values["backup.bucket"], &json!(expected));
        }
    }
}

#[test]
fn another_machine_keeps_its_own_values_and_a_module_can_still_change_its_own() {
    let (first, _) =
        Server::of_module().prune(&Revision::default(), "healing.grace-s = 600\nhealing.drain-s = 9");
    let (pruned, changed) = Server::of_module().prune(&first, "healing.grace-s = 600");
    assert_eq!(changed, ["healing.drain-s"]);

    let mut other = Server::of_module();
    other.add_settings(
        "/etc/muster/conf.d/30-own.toml",
        "host.packages = ['nfs']\nservers = 7\nhealing.drain-s = 9",
    );
    assert_eq!(other.value(&pruned, "host.packages"), Some(json!(["nfs"])));
    assert_eq!(other.value(&pruned, "servers"), Some(json!(7)));
    assert_ne!(other.value(&pruned, "healing.drain-s"), Some(json!(9)), "older user-data brings it back");
}

#[test]
fn a_key_that_the_description_took_over_goes_with_its_line_and_the_rest_is_listed() {
    let (server, none) = (Server::of_module(), Revision::default());
    let exported = read("servers = 5\nk3s.server-config.debug = true", &[]);
    let (recorded, changed) = server.apply(&none, &exported, Mode::Prune);
    assert!(changed.is_empty() && server.cluster().is_record_changed(&none, &recorded, &exported));
    assert_eq!(
        Vec::from_iter(server.cluster().list_undescribed(&recorded, &exported)),
        ["backup.bucket", REGION_FILE]
    );

    let (mut pruned, changed) = server.prune(&recorded, "servers = 5");
    assert_eq!(changed, ["k3s.server-config.debug"]);

    pruned.values.insert("k3s.server-config.debug".into(), json!(true));
    assert!(server.prune(&pruned, "servers = 5").1.is_empty(), "it was set by hand since");
}

#[test]
fn a_description_prunes_nothing_of_another_one() {
    let server = Server::of_module();
    let secrets = Description { name: "secrets.toml".into(), ..read("healing.drain-s = 9", &[]) };

    let (first, _) = server.prune(&Revision::default(), "servers = 5\nhealing.drain-s = 9");
    let (moved, _) = server.apply(&first, &secrets, Mode::Merge);
    assert!(server.prune(&moved, "servers = 5").1.is_empty());
}

#[test]
fn a_complete_revision_stays_complete_and_loses_only_what_is_deleted() {
    let server = Server::of_module();
    let stored =
        r#"{"number": 1, "values": {"prune": [], "healing.grace-s": 600, "servers": 1}, "files": {}}"#;

    let (first, changed) = server.prune(&serde_json::from_str(stored).unwrap(), "servers = 1");
    assert!(changed.is_empty() && first.is_complete());
    let (second, changed) = server.prune(&first, "healing.grace-s = 600");
    assert_eq!(changed, ["servers"]);
    assert_eq!(server.value(&second, "servers"), Some(json!(3)));
}

#[test]
fn a_masked_file_stands_for_the_one_that_the_cluster_has() {
    let toml = "servers = 5\nfiles = ['registries.yaml']";
    let registries =
        "configs: {a.example: {auth: {password: hunter2}, tls: {key_file: /etc/muster/a.key}}}\n";
    let real = read(toml, &[("registries.yaml", registries), ("a.key", "key")]);
    let masked = read(toml, &[("registries.yaml", MASKED_FILE)]);

    let (server, none) = (Server::of_module(), Revision::default());
    let (first, _) = server.apply(&none, &real, Mode::Prune);
    let (second, _) = server.apply(&first, &masked, Mode::Prune);
    assert!(second.files.len() == 2 && second.files == first.files);
    assert!(server.prune(&second, "servers = 5").0.files.is_empty());

    assert!(refusal(server.cluster().apply(&none, &masked, Mode::Merge)).contains("does not have"));
    assert!(masked.refuse_masks().is_err());
}
