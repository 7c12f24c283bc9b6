//! Tests the gate as a table: data on disk, configuration, token, ledger, and the verdict.

use std::path::Path;

use muster_core::decide::gate::may_start;
use muster_core::k3s::facts::{DiskFacts, ForeignConfigFile, ForeignKind};
use muster_core::k3s::gate::{GateFacts, GateLedger};
use muster_core::k3s::token::{TokenFile, full_agent_token, full_server_token};
use muster_core::k3s::{ConfigFile, K3sRole, facts};
use muster_core::types::{CaHash, Known, Secret};

fn ca() -> CaHash {
    CaHash::from_digest(&[1; 32])
}

fn other() -> CaHash {
    CaHash::from_digest(&[2; 32])
}

fn data_dir() -> &'static Path {
    Path::new("/var/lib/rancher/k3s")
}

fn unread<T>() -> Known<T> {
    Known::unknown("a thing", "I/O error")
}

fn empty_disk() -> DiskFacts {
    DiskFacts {
        wal: Known::Absent,
        sqlite: Known::Absent,
        tombstone: Known::Absent,
        ca: Known::Absent,
        etcd_name: Known::Absent,
        kubelet_certificate: Known::Absent,
    }
}

fn config(text: &str) -> Known<ConfigFile> {
    Known::Yes(crate::parse_config(text).unwrap())
}

fn token(secret: &Secret) -> Known<TokenFile> {
    Known::Yes(TokenFile::parse(secret.expose()))
}

fn password() -> Secret {
    Secret::new("0123456789abcdef".into())
}

const JOIN: &str = "server: https://10.77.0.2:6443\ntoken-file: /t\n";
const INIT: &str = "cluster-init: true\ntoken-file: /t\n";
const NEITHER: &str = "token-file: /t\n";

fn in_cluster(member: bool) -> GateLedger {
    GateLedger {
        ca_hash: Some(ca()),
        is_member: member,
        role: Some(K3sRole::Server),
        ..GateLedger::default()
    }
}

fn armed() -> GateLedger {
    GateLedger { may_run_provisional: true, role: Some(K3sRole::Server), ..GateLedger::default() }
}

/// A server about to join for the first time: everything in place, nothing on disk.
fn joiner() -> GateFacts {
    GateFacts {
        ledger: Known::Yes(in_cluster(false)),
        config: config(JOIN),
        token: token(&full_server_token(&ca(), &password())),
        disk: empty_disk(),
        foreign: Known::Absent,
        database_is_right: false,
        missing_mount: None,
    }
}

/// A member with its data.
fn member() -> GateFacts {
    GateFacts {
        ledger: Known::Yes(in_cluster(true)),
        disk: DiskFacts { wal: Known::Yes(()), ca: Known::Yes(ca()), ..empty_disk() },
        ..joiner()
    }
}

/// A node that creates the cluster.
fn founder() -> GateFacts {
    GateFacts { ledger: Known::Yes(armed()), config: config(INIT), token: token(&password()), ..joiner() }
}

/// The rule that refuses, or `ok`.
fn word(facts: &GateFacts) -> String {
    match may_start(K3sRole::Server, facts, data_dir()) {
        Ok(()) => "ok".to_owned(),
        Err(why) => why.rule.into_owned(),
    }
}

#[test]
fn what_a_server_may_start_on() {
    let disk = |facts: GateFacts, change: fn(&mut DiskFacts)| {
        let mut facts = facts;
        change(&mut facts.disk);
        facts
    };
    let ledger = |facts: GateFacts, ledger: Known<GateLedger>| GateFacts { ledger, ..facts };
    let conf = |facts: GateFacts, text: &str| GateFacts { config: config(text), ..facts };
    let tok = |facts: GateFacts, token: Known<TokenFile>| GateFacts { token, ..facts };
    let table: Vec<(&str, GateFacts, &str)> = vec![
        // A member: its data decide, the network does not.
        ("member", member(), "ok"),
        ("member, disarmed without a peer", conf(member(), NEITHER), "ok"),
        ("member, crashed before it was disarmed", conf(member(), INIT), "ok"),
        ("member whose CA file is gone", disk(member(), |d| d.ca = Known::Absent), "ok"),
        ("member whose CA file cannot be read", disk(member(), |d| d.ca = unread()), "ok"),
        ("member, ledger not written yet", ledger(member(), Known::Yes(in_cluster(false))), "ok"),
        ("member, ledger unreadable, can only join", ledger(member(), unread()), "ok"),
        ("member, token unreadable", tok(member(), unread()), "ok"),
        ("member, drop-ins unreadable", GateFacts { foreign: unread(), ..member() }, "ok"),
        // Data that are not this cluster's.
        ("data of another cluster", disk(member(), |d| d.ca = Known::Yes(other())), "gate-other-cluster"),
        (
            "data without a CA, never seen as a member",
            disk(ledger(member(), Known::Yes(in_cluster(false))), |d| d.ca = Known::Absent),
            "gate-data-of-unknown-cluster",
        ),
        ("data, no ledger", ledger(member(), Known::Absent), "gate-data-without-certificate"),
        (
            "data, blank ledger",
            ledger(member(), Known::Yes(GateLedger::default())),
            "gate-data-without-certificate",
        ),
        ("data, ledger unreadable, armed", conf(ledger(member(), unread()), INIT), "gate-ledger-unreadable"),
        ("data, ledger unreadable, the token pins their CA", conf(ledger(member(), unread()), NEITHER), "ok"),
        (
            "data, ledger unreadable, the token pins another CA",
            disk(conf(ledger(member(), unread()), NEITHER), |d| d.ca = Known::Yes(other())),
            "gate-ledger-unreadable",
        ),
        (
            "data without a CA, ledger unreadable",
            disk(conf(ledger(member(), unread()), NEITHER), |d| d.ca = Known::Absent),
            "gate-ledger-unreadable",
        ),
        (
            "data, ledger unreadable, a bare password",
            tok(conf(ledger(member(), unread()), NEITHER), token(&password())),
            "gate-ledger-unreadable",
        ),
        ("tombstone, server set", disk(member(), |d| d.tombstone = Known::Yes(())), "gate-tombstone"),
        ("tombstone cannot be told", disk(member(), |d| d.tombstone = unread()), "gate-tombstone"),
        (
            "annulled",
            ledger(member(), Known::Yes(GateLedger { is_annulled: true, ..in_cluster(true) })),
            "gate-annulled",
        ),
        (
            "given up by a recovery, or in the middle of one",
            ledger(
                member(),
                Known::Yes(GateLedger {
                    recovery_obstacle: Some("recovery 1".to_owned()),
                    ..in_cluster(true)
                }),
            ),
            "gate-fenced",
        ),
        (
            "a copied disk under an identity of its own, which knows the certificate",
            ledger(member(), Known::Yes(GateLedger { role: None, ..in_cluster(false) })),
            "gate-no-word",
        ),
        // A provisional cluster.
        ("founder, first start", founder(), "ok"),
        ("founder, killed before etcd wrote", disk(founder(), |d| d.ca = Known::Yes(other())), "ok"),
        ("founder with its data", disk(founder(), |d| d.wal = Known::Yes(())), "ok"),
        (
            "cluster-init without the ledger's word",
            ledger(founder(), Known::Yes(GateLedger::default())),
            "gate-no-word",
        ),
        ("cluster-init without a ledger", ledger(founder(), Known::Absent), "gate-no-word"),
        ("cluster-init on an unreadable ledger", ledger(founder(), unread()), "gate-ledger-unreadable"),
        ("armed, but not configured to found", conf(founder(), NEITHER), "gate-not-armed"),
        (
            "armed, configured for both",
            conf(founder(), "cluster-init: true\nserver: https://x:6443\ntoken-file: /t\n"),
            "gate-not-armed",
        ),
        ("armed, configured to join", conf(founder(), JOIN), "gate-not-armed"),
        ("founder over a sqlite database", disk(founder(), |d| d.sqlite = Known::Yes(())), "gate-sqlite"),
        ("founder, sqlite cannot be told", disk(founder(), |d| d.sqlite = unread()), "gate-sqlite"),
        // A first join, or a wiped disk.
        ("joiner", joiner(), "ok"),
        ("wiped member joins", ledger(joiner(), Known::Yes(in_cluster(true))), "ok"),
        ("joiner with its cluster's CA on disk", disk(joiner(), |d| d.ca = Known::Yes(ca())), "ok"),
        ("wiped founder still armed", conf(joiner(), INIT), "gate-armed-after-founding"),
        (
            "both keys",
            conf(joiner(), "cluster-init: true\nserver: https://x:6443\ntoken-file: /t\n"),
            "gate-armed-after-founding",
        ),
        ("wiped member, neither key", conf(joiner(), NEITHER), "gate-no-server"),
        ("empty server", conf(joiner(), "server: \"\"\ntoken-file: /t\n"), "gate-no-server"),
        ("a bare password", tok(joiner(), token(&password())), "gate-token-not-pinned"),
        (
            "another CA pinned",
            tok(joiner(), token(&full_server_token(&other(), &password()))),
            "gate-token-not-pinned",
        ),
        (
            "an agent's token",
            tok(joiner(), token(&full_agent_token(&ca(), &password()))),
            "gate-token-not-pinned",
        ),
        ("another cluster's keys left", disk(joiner(), |d| d.ca = Known::Yes(other())), "gate-other-cluster"),
        ("unreadable keys left", disk(joiner(), |d| d.ca = unread()), "gate-data-of-unknown-cluster"),
        ("a sqlite database left", disk(joiner(), |d| d.sqlite = Known::Yes(())), "gate-sqlite"),
        ("no ledger", ledger(joiner(), Known::Absent), "gate-no-word"),
        ("ledger unreadable", ledger(joiner(), unread()), "gate-ledger-unreadable"),
        // An unknown fact must be acceptable with either value.
        ("data cannot be told, joiner", disk(joiner(), |d| d.wal = unread()), "gate-data-of-unknown-cluster"),
        ("data cannot be told, member", disk(member(), |d| d.wal = unread()), "ok"),
        (
            "data cannot be told, disarmed",
            conf(disk(member(), |d| d.wal = unread()), NEITHER),
            "gate-no-server",
        ),
        // Token and configuration.
        ("empty token", tok(member(), Known::Yes(TokenFile::parse("\n"))), "gate-token-missing"),
        ("torn token", tok(member(), Known::Yes(TokenFile::parse("K10abc"))), "gate-token-missing"),
        ("no token file", tok(joiner(), Known::Absent), "gate-token-missing"),
        ("unreadable token, no data", tok(joiner(), unread()), "gate-token-missing"),
        ("no configuration", GateFacts { config: Known::Absent, ..member() }, "gate-no-config"),
        ("half a configuration", GateFacts { config: unread(), ..member() }, "gate-config-unreadable"),
        (
            "etcd is to make a cluster of one",
            conf(member(), &format!("{JOIN}etcd-arg: [force-new-cluster=true]\n")),
            "gate-argument",
        ),
        ("cluster-reset", conf(member(), &format!("{JOIN}cluster-reset: true\n")), "gate-cluster-reset"),
        (
            "a database elsewhere",
            conf(joiner(), &format!("{JOIN}datastore-endpoint: postgres://x\n")),
            "gate-datastore",
        ),
        ("a token in the file", conf(joiner(), &format!("{JOIN}token: abc\n")), "gate-token-in-config"),
        ("another data directory", conf(member(), &format!("{JOIN}data-dir: /data\n")), "gate-data-dir"),
        (
            "the ledger says agent",
            ledger(joiner(), Known::Yes(GateLedger { role: Some(K3sRole::Agent), ..in_cluster(false) })),
            "gate-other-role",
        ),
    ];
    for (name, facts, wanted) in table {
        assert_eq!(word(&facts), wanted, "{name}");
    }
}

#[test]
fn a_drop_in_with_a_critical_key_stops_a_first_start_and_only_a_dangerous_one_a_member() {
    let with = |facts: GateFacts, kind: ForeignKind, key: &str| {
        let file = ForeignConfigFile {
            kind,
            path: "/etc/rancher/k3s/config.yaml.d/x.yaml".into(),
            keys: vec![key.into()],
        };
        GateFacts { foreign: Known::Yes(vec![file]), ..facts }
    };
    let drop_in = ForeignKind::ConfigDropIn;
    assert_eq!(word(&with(joiner(), drop_in, "cluster-init")), "gate-foreign-config");
    assert_eq!(word(&with(joiner(), drop_in, "(unreadable)")), "gate-foreign-config");
    assert_eq!(word(&with(founder(), drop_in, "token")), "gate-foreign-config");
    assert_eq!(word(&with(member(), drop_in, "node-ip")), "ok");
    assert_eq!(word(&with(member(), drop_in, "cluster-reset")), "gate-foreign-config");
    assert_eq!(word(&with(member(), drop_in, "data-dir")), "gate-foreign-config");
    assert_eq!(word(&with(member(), drop_in, "etcd-arg: force-new-cluster")), "gate-foreign-config");
    // Our units read no environment files.
    assert_eq!(word(&with(joiner(), ForeignKind::Environment, "K3S_URL")), "ok");
    assert_eq!(word(&GateFacts { foreign: unread(), ..joiner() }), "gate-foreign-config");
}

#[test]
fn what_an_agent_may_start_on() {
    let ledger = |role| GateLedger { ca_hash: Some(ca()), role, ..GateLedger::default() };
    let agent = || GateFacts {
        ledger: Known::Yes(ledger(Some(K3sRole::Agent))),
        token: token(&full_agent_token(&ca(), &password())),
        ..joiner()
    };
    let word = |facts: GateFacts| match may_start(K3sRole::Agent, &facts, data_dir()) {
        Ok(()) => "ok".to_owned(),
        Err(why) => why.rule.into_owned(),
    };
    assert_eq!(word(agent()), "ok");
    assert_eq!(
        word(GateFacts { ledger: unread(), ..agent() }),
        "ok",
        "the pinned token is enough for an agent"
    );
    assert_eq!(word(GateFacts { ledger: Known::Absent, ..agent() }), "gate-no-word");
    assert_eq!(word(GateFacts { ledger: Known::Yes(GateLedger::default()), ..agent() }), "gate-no-word");
    assert_eq!(
        word(GateFacts { ledger: Known::Yes(ledger(Some(K3sRole::Server))), ..agent() }),
        "gate-other-role"
    );
    assert_eq!(word(GateFacts { config: config(NEITHER), ..agent() }), "gate-no-server");
    assert_eq!(word(GateFacts { config: config(INIT), ..agent() }), "gate-no-server");
    let server_token = token(&full_server_token(&ca(), &password()));
    assert_eq!(word(GateFacts { token: server_token.clone(), ..agent() }), "gate-token-not-pinned");
    assert_eq!(
        word(GateFacts { token: server_token, ledger: unread(), ..agent() }),
        "gate-ledger-unreadable"
    );
    assert_eq!(word(GateFacts { token: token(&password()), ..agent() }), "gate-token-not-pinned");
    let roleless = GateLedger { role: None, ..ledger(Some(K3sRole::Agent)) };
    assert_eq!(word(GateFacts { ledger: Known::Yes(roleless), ..agent() }), "gate-no-word");
    let annulled = GateLedger { is_annulled: true, ..ledger(Some(K3sRole::Agent)) };
    assert_eq!(word(GateFacts { ledger: Known::Yes(annulled), ..agent() }), "gate-annulled");
}

/// Replacing any one fact by unknown never opens the gate.
#[test]
fn not_knowing_never_opens_the_gate() {
    let mut starts: Vec<GateFacts> = Vec::new();
    for ledger in [
        Known::Absent,
        Known::Yes(GateLedger::default()),
        Known::Yes(armed()),
        Known::Yes(in_cluster(false)),
        Known::Yes(in_cluster(true)),
    ] {
        for text in [JOIN, INIT, NEITHER] {
            for secret in [Secret::new(String::new()), password(), full_server_token(&ca(), &password())] {
                for wal in [Known::Absent, Known::Yes(())] {
                    for found in [Known::Absent, Known::Yes(ca()), Known::Yes(other())] {
                        for bits in 0..4_u8 {
                            let set = |bit: u8| if bits & bit != 0 { Known::Yes(()) } else { Known::Absent };
                            starts.push(GateFacts {
                                ledger: ledger.clone(),
                                config: config(text),
                                token: token(&secret),
                                disk: DiskFacts {
                                    wal: wal.clone(),
                                    ca: found.clone(),
                                    tombstone: set(1),
                                    sqlite: set(2),
                                    ..empty_disk()
                                },
                                database_is_right: false,
                                missing_mount: None,
                                foreign: Known::Absent,
                            });
                        }
                    }
                }
            }
        }
    }
    type Blind = fn(&mut GateFacts);
    let blind: [(&str, Blind); 6] = [
        ("config", |f| f.config = unread()),
        ("wal", |f| f.disk.wal = unread()),
        ("tombstone", |f| f.disk.tombstone = unread()),
        ("sqlite", |f| f.disk.sqlite = unread()),
        ("foreign", |f| f.foreign = unread()),
        ("token", |f| f.token = unread()),
    ];
    let mut checked = 0;
    for facts in starts.iter().filter(|facts| word(facts) != "ok") {
        for (name, change) in blind {
            let mut blinded = facts.clone();
            change(&mut blinded);
            // The only exception is an unreadable token with a member's data: k3s either reads it or exits.
            let allowed = name == "token" && facts.disk.wal == Known::Yes(());
            assert!(allowed || word(&blinded) != "ok", "{name}: {facts:?}");
            checked += 1;
        }
        // Without a ledger, k3s may start only if it can become nothing but the same member again.
        let mut blinded = facts.clone();
        blinded.ledger = unread();
        if word(&blinded) == "ok" {
            let config = facts.config.yes().unwrap();
            let pins = |ca: &CaHash| facts.token == token(&full_server_token(ca, &password()));
            let known = config.server.is_some() || facts.disk.ca.yes().is_some_and(pins);
            assert!(facts.disk.wal == Known::Yes(()) && known && !config.cluster_init);
        }
    }
    assert!(checked > 1_000, "{checked}");
}

#[test]
fn on_a_database_nothing_starts_without_the_agents_word() {
    const OUTSIDE: &str = "token-file: /etc/rancher/k3s/muster-token\ndatastore-endpoint: postgres://x\n";
    let outside = |facts: GateFacts| GateFacts { config: config(OUTSIDE), database_is_right: true, ..facts };
    let disk = DiskFacts { ca: Known::Yes(ca()), ..empty_disk() };
    let member = || outside(GateFacts { disk: disk.clone(), ..member() });
    let other = DiskFacts { ca: Known::Yes(CaHash::from_digest(&[3; 32])), ..empty_disk() };
    let with =
        |text: &str, facts: GateFacts| GateFacts { config: config(&format!("{OUTSIDE}{text}\n")), ..facts };
    let ledger = |ledger: GateLedger, facts: GateFacts| GateFacts { ledger: Known::Yes(ledger), ..facts };
    for (what, facts, wanted) in [
        ("a founder", outside(founder()), "ok"),
        ("a first join", outside(joiner()), "ok"),
        ("a server with its keys", member(), "ok"),
        ("nobody has looked", GateFacts { database_is_right: false, ..member() }, "gate-datastore-unseen"),
        (
            "an etcd was left there",
            outside(GateFacts { disk: self::member().disk, ..joiner() }),
            "gate-datastore",
        ),
        ("another cluster's keys", GateFacts { disk: other, ..member() }, "gate-other-cluster"),
        ("armed beside it", with("cluster-init: true", member()), "gate-datastore"),
        ("a server beside it", with("server: https://10.0.0.1:6443", member()), "gate-datastore"),
        (
            "an agent",
            ledger(GateLedger { role: Some(K3sRole::Agent), ..in_cluster(false) }, member()),
            "gate-other-role",
        ),
        (
            "no word at all",
            ledger(GateLedger { role: Some(K3sRole::Server), ..GateLedger::default() }, member()),
            "gate-no-word",
        ),
    ] {
        assert_eq!(word(&facts), wanted, "{what}");
    }
}

#[test]
fn k3s_does_not_start_below_the_mount_point_of_its_disk() {
    let recorded_in = Some("/var/lib/muster/data-mounts.json".into());
    let missing_mount = Some(facts::MissingMount { path: "/mnt/ssd".into(), recorded_in, unread: None });
    let refused = may_start(K3sRole::Server, &GateFacts { missing_mount, ..member() }, data_dir());
    assert_eq!(refused.unwrap_err().rule, "mount-missing");
}
