//! Compatibility tests: files that released versions of Muster wrote must load completely and keep their meaning.
//! `FIRST`, `SECOND` and the `V0_...` constants are the commits of those releases.

use std::path::Path;

use muster_backup::pack;
use muster_config::{Env, Flags};
use muster_core::config::revisions::Revisions;
use muster_core::config::{NextToken, Settings};
use muster_core::gossip::Role;
use muster_core::identity::{Fingerprint, successor};
use muster_core::k3s::gate::GateLedger;
use muster_core::ledger::{Data, Record};
use muster_core::status::StatusSummary;
use muster_core::types;
use muster_k3s::settings::load;
use muster_report::decisions::chain::{ChainFile, walk};
use muster_sys::edge::fs;
use muster_sys::ledger::{Ledger, peek};

use super::fields::collect_lost_fields;
use super::{FIRST, SECOND, V0_5_0, V0_6_0, V0_7_0, V0_8_0, sample, samples};

fn write_file(directory: &Path, name: &str, text: &str, mode: u32) {
    fs::create_directory(directory, 0o755).unwrap();
    fs::write_atomic(&directory.join(name), text.as_bytes(), mode).unwrap();
}

/// The ledger's JSON, which the file stores as a string inside an outer object.
fn read_ledger_json(state: &Path) -> serde_json::Value {
    let outer: serde_json::Value =
        serde_json::from_str(&fs::read_text(&state.join("ledger.json")).unwrap().unwrap()).unwrap();
    serde_json::from_str(outer["ledger"].as_str().unwrap()).unwrap()
}

/// Asserts that the record of the sample `name` describes a member of the cluster that `founder` founded.
fn assert_is_member(record: &Record, name: &str, role: Role, founder: &str) {
    let certificate = record.certificate.clone().unwrap();
    assert_eq!(record.data, Data::Member { role, cluster: certificate.cluster_id.clone() }, "{name}");
    assert_eq!((certificate.founder_name.as_str(), certificate.first_servers.len()), (founder, 3));
    let gate = GateLedger::of(record);
    assert!(gate.is_member && gate.recovery_obstacle.is_none() && !gate.is_annulled, "{name}: {gate:?}");
    assert_eq!(gate.ca_hash.unwrap(), certificate.ca_hash);
    assert_eq!(
        types::recovery::recovery_number(record.recovery.as_ref()),
        u64::from(name.contains("recovered"))
    );
}

/// Asserts that the rewritten ledger has lost no field, and has gained none that the released program refuses.
fn assert_release_can_read(name: &str, expected: &serde_json::Value, rewritten: &serde_json::Value) {
    let mut lost = Vec::new();
    collect_lost_fields(name, expected, rewritten, &mut lost);
    assert_eq!(lost, Vec::<String>::new());
    // The released program refuses the whole file for an extra field in one of these objects. In all
    // others it skips the field.
    for place in ["", "/record", "/record/certificate"] {
        let names = |value: &serde_json::Value| {
            value.pointer(place).unwrap().as_object().unwrap().keys().cloned().collect::<Vec<_>>()
        };
        let (written, released) = (names(rewritten), names(expected));
        assert_eq!(written, released, "{name}: a field more makes the way back impossible");
    }
}

#[test]
fn a_released_ledger_opens_means_the_same_and_survives_a_downgrade() {
    for (release, name, role, node_id, founder) in [
        (FIRST, "ledger-server.json", Role::Server, "dbebd9a0f6878c795b2640e3e2d105f8", "node2"),
        (FIRST, "ledger-agent.json", Role::Agent, "9c7df402942d1019c2768c14680aa23d", "node2"),
        (FIRST, "ledger-recovered.json", Role::Server, "dbebd9a0f6878c795b2640e3e2d105f8", "node2"),
        (SECOND, "ledger-server.json", Role::Server, "1a2994d23af96061687bb31acb5aee49", "node1"),
        (SECOND, "ledger-agent.json", Role::Agent, "60bb78cbb2e92d5fd30d73f825eb3430", "node1"),
        (V0_5_0, "ledger-server.json", Role::Server, "5c16fc893a50817950c2f6d6c16cc193", "node1"),
        (V0_5_0, "ledger-agent.json", Role::Agent, "9646fd5332c396baa78fb59f204d9dc0", "node1"),
        (V0_6_0, "ledger-server.json", Role::Server, "5b824ace32e2ed2b5a929a00346b2d98", "node3"),
        (V0_6_0, "ledger-agent.json", Role::Agent, "b599eb2207c8bc31d4650c256696066b", "node3"),
        (V0_7_0, "ledger-server.json", Role::Server, "945bb9689f7498cf5daf4a6d7b27a1d7", "node3"),
        (V0_7_0, "ledger-agent.json", Role::Agent, "3ad00edd683b49674e68179d8cd40bd5", "node3"),
        (V0_8_0, "ledger-server.json", Role::Server, "664d3240fb9a1db4a9e2f5709d22b32d", "node3"),
        (V0_8_0, "ledger-agent.json", Role::Agent, "911e6dc5a007a9cb5ccde37ffec286ae", "node3"),
    ] {
        let state = tempfile::tempdir().unwrap();
        write_file(state.path(), "ledger.json", &sample(release, name), 0o600);
        let before = read_ledger_json(state.path());
        let fingerprint = Fingerprint {
            machine_id: before["fingerprint"]["machine_id"].as_str().map(str::to_owned),
            product_uuid: None,
        };
        let mut ledger = Ledger::open(state.path(), "lab", &fingerprint).unwrap();
        assert_eq!((ledger.key().id().as_str(), ledger.cloned_from), (node_id, None), "{name}");
        assert_is_member(ledger.record(), name, role, founder);

        // `next_generation` rewrites the file. After a downgrade, the released program must be able to read it.
        let generation = ledger.next_generation().unwrap();
        drop(ledger);
        let mut expected = before.clone();
        expected["record"]["generation"] = generation.into();
        assert_release_can_read(name, &expected, &read_ledger_json(state.path()));
        assert_eq!(peek(state.path()).unwrap().unwrap().generation, generation);
    }
}

/// An old configuration must still yield the hash of the shared settings (parameters) that its certificate
/// records. Otherwise a new and an old version could not vote together to create a cluster.
#[test]
fn a_released_configuration_gives_the_parameters_of_its_certificate() {
    for release in [FIRST, SECOND, V0_5_0, V0_6_0, V0_7_0, V0_8_0] {
        let settings = settings_of(release);
        let state = tempfile::tempdir().unwrap();
        write_file(state.path(), "ledger.json", &sample(release, "ledger-server.json"), 0o600);
        let certificate = peek(state.path()).unwrap().unwrap().certificate.unwrap();
        assert_eq!(settings.parameters().hash(), certificate.parameters_hash, "{release}");
    }
}

/// The settings of a machine of that release, under the token of its group.
fn settings_of(release: &str) -> Settings {
    let root = tempfile::tempdir().unwrap();
    let etc = root.path().join("etc/muster");
    write_file(&etc, "muster.toml", &sample(release, "muster.toml"), 0o644);
    if [V0_7_0, V0_8_0].contains(&release) {
        write_file(&etc.join("conf.d"), "60-group.toml", &sample(release, "60-group.toml"), 0o644);
    }
    let token = match release {
        V0_8_0 => "3e83550ee564de9fd33d25533af13ec00018c0423bbf8e01bd4dced2ff884081\n",
        V0_7_0 => "ac4443ade32f595315e95537ea8023fc756522245066e11214638b92e0a0a544\n",
        V0_5_0 => "cd92c5ed863819417d533f4951204d1ed30789cb6f2bc85760e994d66fd72210\n",
        V0_6_0 => "94c087c2c63895a4b55ca4762c63af17572ccb00a646038d676f83d1c7a42e56\n",
        _ => "dc9cf44b0691d1345a6544720f524f08fe41f80d67fef9ae0c3e0dec535f550c\n",
    };
    write_file(&etc, "token", token, 0o600);
    let loaded = load(root.path(), &Env::default(), &Flags::default());
    loaded.unwrap_or_else(|errors| panic!("{errors}")).settings
}

/// Old backups must stay readable, because a cluster depends on them after the loss of all machines.
#[test]
fn a_released_backup_opens_whole() {
    for release in [SECOND, V0_5_0, V0_6_0, V0_7_0, V0_8_0] {
        let path = samples(release).join("backup.muster-backup");
        let key = settings_of(release).backup_key().unwrap();
        let place = tempfile::tempdir().unwrap();
        let (about, manifest) = pack::open(&path, &key, Some(place.path())).unwrap();
        assert_eq!((about.cluster.as_str(), manifest.has_snapshot()), ("lab", true), "{about:?}");
    }
}

/// The values that a server recorded for its cluster override later changes of the settings, before and after
/// a restart of its agent.
#[test]
fn a_server_keeps_the_networks_and_the_datastore_of_its_cluster() {
    let root = tempfile::tempdir().unwrap();
    let (etc, state) = (root.path().join("etc/muster"), root.path().join("var/lib/muster"));
    write_file(&etc, "muster.toml", &sample(FIRST, "muster.toml"), 0o644);
    write_file(&etc, "token", "correct-horse-battery-staple\n", 0o600);
    write_file(&state, "ledger.json", &sample(FIRST, "ledger-server.json"), 0o600);
    let ca = peek(&state).unwrap().unwrap().certificate.unwrap().ca_hash.clone();
    let keys = "{\"cluster-cidr\":\"10.42.0.0/16\",\"service-cidr\":\"10.43.0.0/16\",\"cluster-domain\":\"cluster.local\"}";
    write_file(&state, "k3s-cluster.json", &format!("{{\"certificate\":\"{ca}\",\"keys\":{keys}}}"), 0o600);
    // Returns the pod network, whether a datastore is set, and whether Muster warns of an overridden setting.
    let read = || {
        let loaded =
            load(root.path(), &Env::default(), &Flags::default()).unwrap_or_else(|errors| panic!("{errors}"));
        let rules: Vec<String> = loaded.list_warnings().iter().map(|why| why.rule.to_string()).collect();
        let warns = rules.contains(&"cluster-keeps".to_owned());
        (loaded.settings.k3s.cluster_cidr, loaded.settings.k3s.datastore.is_some(), warns)
    };
    assert_eq!(read(), ("10.42.0.0/16".to_owned(), false, false));
    let later = "k3s = { cluster-cidr = \"10.52.0.0/16\", datastore = { kind = \"postgres\", host = \"db\", password-file = \"/etc/muster/token\" } }";
    write_file(&etc.join("conf.d"), "k3s.toml", later, 0o644);
    assert_eq!(read(), ("10.42.0.0/16".to_owned(), false, true));
}

#[test]
fn a_released_host_journal_still_undoes_what_was_done() {
    for release in [FIRST, SECOND] {
        assert_lists_changes_to_undo(&sample(release, "host-journal.jsonl"));
    }

    for (release, entries) in [(V0_5_0, 5), (V0_6_0, 5), (V0_7_0, 3), (V0_8_0, 3)] {
        let journal = muster_host::Journal::parse(&sample(release, "host-journal.jsonl")).unwrap();
        assert_eq!(
            (journal.entries().count(), journal.newer(), journal.has_unfinished_work()),
            (entries, 0, false)
        );
    }
}

#[test]
fn released_revisions_keep_every_field() {
    for release in [V0_5_0, V0_6_0, V0_7_0, V0_8_0] {
        let before: serde_json::Value = serde_json::from_str(&sample(release, "revisions.json")).unwrap();
        let revisions: Revisions = serde_json::from_value(before.clone()).unwrap();
        assert_eq!(revisions.in_force().values["healing.grace-s"], 600);

        let mut lost = Vec::new();
        collect_lost_fields("revisions", &before, &serde_json::to_value(revisions).unwrap(), &mut lost);
        assert_eq!(lost, Vec::<String>::new());
    }
}

/// The previous release refuses a higher number. It would then fetch no settings and no token from this version, and
/// could not start after a rollback.
#[test]
fn formats_that_the_previous_release_must_read_keep_its_numbers() {
    let released: serde_json::Value = serde_json::from_str(&sample(V0_8_0, "revisions.json")).unwrap();
    let mut revisions: Revisions = serde_json::from_value(released.clone()).unwrap();
    revisions.after.prune_key("healing.grace-s");
    assert_eq!(serde_json::to_value(revisions).unwrap()["version"], released["version"]);

    let first = types::Secret::new("correct-horse-battery-staple".to_owned());
    let mut next = NextToken::new(successor::next(&first, [7; 32]).unwrap(), 0, false);
    next.earlier_ids.push("a1".to_owned());
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&next.text()).unwrap()["version"], 2);
}

/// Checks that a sample of the host journal still lists the changes to undo, also after it is rewritten.
fn assert_lists_changes_to_undo(text: &str) {
    let mut journal = muster_host::Journal::parse(text).unwrap();
    let changes: Vec<String> = journal.entries().map(|entry| entry.change.to_string()).collect();
    assert_eq!(
        changes,
        [
            "sysctl net.ipv4.ip_forward",
            "sysctl net.netfilter.nf_conntrack_tcp_timeout_established",
            "/etc/sysctl.d/90-muster.conf"
        ]
    );
    assert!(!journal.has_unfinished_work() && journal.next_number() == 4 && journal.newer() == 0);
    let again = muster_host::Journal::parse(&journal.compact().unwrap()).unwrap();
    assert!(again.entries().eq(journal.entries()));
}

#[test]
fn a_released_decision_log_is_whole() {
    for (release, last_rule) in [
        (FIRST, "founding-elsewhere"),
        (SECOND, "nominated"),
        (V0_5_0, "nominating"),
        (V0_6_0, "promising"),
        (V0_7_0, "view-settling"),
        (V0_8_0, "voters-heard"),
    ] {
        let text = sample(release, "decisions.jsonl");
        let part = ChainFile { name: muster_report::decisions::files::NEWER, bytes: text.as_bytes() };
        let mut rules = Vec::new();
        let walked = walk(None, part, |_, entry| rules.push(entry.decision.rule));
        assert_eq!((walked.lines, walked.faults.len(), walked.torn_bytes), (8, 0, 0), "{release}");
        assert_eq!((rules[0].as_str(), rules[7].as_str()), ("agent-started", last_rule));
    }
}

#[test]
fn a_released_status_is_read() {
    for (release, written) in [
        (FIRST, 1_797_535_098),
        (SECOND, 1_798_111_961),
        (V0_5_0, 1_798_799_169),
        (V0_6_0, 1_798_874_871),
        (V0_7_0, 1_799_152_688),
        (V0_8_0, 1_799_536_528),
    ] {
        let text = sample(release, "status.json");
        let status: muster_core::status::Status = serde_json::from_str(&text).unwrap();
        assert_eq!(
            (status.phase, status.peers.len(), status.k3s.voters.len()),
            (types::Phase::Serving, 4, 3)
        );
        let summary = StatusSummary::read(&text).unwrap();
        assert_eq!(
            (&*summary.name, summary.phase, summary.written_unix),
            ("node1", types::Phase::Serving, Some(written))
        );
    }
}

/// An old unit calls the new binary, so its arguments must still parse, or k3s would stay down.
#[test]
fn the_command_lines_of_released_units_hold() {
    for (file, directive, command) in [
        ("k3s.service", "ExecCondition=", "gate"),
        ("k3s-agent.service", "ExecCondition=", "gate"),
        ("muster.service", "ExecStart=", "run"),
        ("muster-leave.service", "ExecStop=", "leave"),
    ] {
        for text in [FIRST, SECOND, V0_5_0, V0_6_0, V0_7_0, V0_8_0].map(|release| sample(release, file)) {
            let line = text.lines().find_map(|line| line.strip_prefix(directive)).unwrap();
            assert!(line.starts_with("/usr/local/bin/muster "), "{line}");
            let parsed = muster_cli::command().try_get_matches_from(line.split(' '));
            assert!(parsed.is_ok_and(|given| given.subcommand_name() == Some(command)), "{line}");
        }
    }
}

#[test]
fn the_gate_reads_released_configurations_of_k3s() {
    for (name, role) in [("config-server.yaml", "server"), ("config-agent.yaml", "agent")] {
        for release in [FIRST, SECOND, V0_5_0, V0_6_0, V0_7_0, V0_8_0] {
            let config = muster_k3s::parse_config(&sample(release, name)).unwrap();
            assert!(
                config.server.is_some() && !config.cluster_init && config.cluster_deciding_argument.is_none(),
                "{role}"
            );
            assert_eq!(config.data_dir.as_deref(), Some(Path::new("/var/lib/rancher/k3s")));
        }
    }
}

/// A sample that no test opens protects nothing.
#[test]
fn every_sample_is_opened_by_a_test() {
    let tests = [
        include_str!("released.rs"),
        include_str!("fields.rs"),
        include_str!("../../../../agent/config/src/keys/mod.rs"),
    ]
    .concat();
    let names = [FIRST, SECOND, V0_5_0, V0_6_0, V0_7_0, V0_8_0]
        .map(|release| fs::known_names(&samples(release)).yes().unwrap().clone());
    for name in names.iter().flatten() {
        // A request file such as `leave.json` is covered by its format's name, because `fields.json` has it too.
        assert!(
            tests.contains(name.as_str())
                || tests.contains(&format!("\"{}\"", name.trim_end_matches(".json"))),
            "{name}"
        );
    }
}
