//! Assesses the risks of a cluster that another tool installed. The advice is for plain k3s, without Muster.

use std::net::SocketAddr;

use muster_core::types::{Known, Why, brief, counted, format_duration, listed};
use muster_k3s::facts::ListedMember;
use muster_kube::snapshots::Snapshot;
use muster_sys::edge::clock::utc;
use serde::Serialize;

use super::{Etcd, FoundCluster, Machine, Storage};

const DAY: i64 = 86_400;
/// Within this time of a certificate's expiry, every k3s release renews it at startup.
const RENEWED_WITHIN: i64 = 90 * DAY;
/// k3s takes a snapshot every 12 hours.
const MAX_SNAPSHOT_AGE: i64 = 2 * DAY;

#[derive(Debug, Default, Serialize)]
pub struct Assessment {
    /// The worst first.
    pub risks: Vec<Why>,
    /// Why a check could not be made.
    pub unchecked: Vec<String>,
}

impl Assessment {
    pub fn of(found: &FoundCluster, now_unix: i64) -> Self {
        let mut assessment = Self::default();
        match &found.storage {
            Storage::Etcd(etcd) => assessment.check_etcd(found, etcd, now_unix),
            Storage::Sqlite => assessment.add_sqlite_risks(found),
            Storage::External => {
                assessment.unchecked.push("the external datastore and its backups".to_owned())
            }
        }
        let down: Vec<&str> =
            found.machines.iter().filter(|node| !node.ready).map(|node| &*node.name).collect();
        if let Some(first) = down.first() {
            assessment.add(
                "node-not-ready",
                format!("not Ready: {}", listed(&down)),
                format!("run kubectl describe node {first}, which shows the cause"),
            );
        }
        assessment.check_certificates(found, now_unix);
        assessment
    }

    fn add(&mut self, name: &'static str, detail: impl Into<String>, next: impl Into<String>) {
        self.risks.push(Why::with_rule_name(name, detail.into(), next.into()));
    }

    /// The fact's value. An unknown fact is added to `unchecked`.
    fn get_or_note_unchecked<'a, T>(&mut self, fact: &'a Known<T>) -> Option<&'a T> {
        if let Known::Unknown(unread) = fact {
            self.unchecked.push(format!("{} ({})", unread.what, unread.cause));
        }
        fact.yes()
    }

    fn add_sqlite_risks(&mut self, found: &FoundCluster) {
        let server = found.data_dir.join("server").display().to_string();
        self.add(
            "no-snapshot",
            "k3s takes no snapshots of sqlite. If this disk fails, only a backup of your own has the cluster",
            format!("regularly copy {server}/db and {server}/token to another machine, while k3s is stopped"),
        );
        self.add(
            "one-server",
            "the cluster has one server. While it is down, nothing can be changed",
            "if that matters, move to etcd and add two servers (https://docs.k3s.io/datastore/ha-embedded)",
        );
    }

    fn check_etcd(&mut self, found: &FoundCluster, etcd: &Etcd, now_unix: i64) {
        if let Some(alarms) = self.get_or_note_unchecked(&etcd.alarms).filter(|alarms| !alarms.is_empty()) {
            self.add(
                "etcd-alarm",
                format!("etcd raised the alarm {}: the cluster takes no changes", alarms.join(", ")),
                "follow etcd's guide (https://etcd.io/docs/latest/op-guide/maintenance/)",
            );
        }
        if etcd.has_sqlite_file {
            let file = found.data_dir.join("server/db/state.db");
            self.add(
                "sqlite-left",
                format!("{} lies next to etcd's data. The move to etcd may have broken off, and k3s does not repeat it", file.display()),
                "keep a copy of that file, and check that your objects are there. If they are, rename it",
            );
        }
        self.check_join_flags(found);
        if let Some(snapshots) = self.get_or_note_unchecked(&etcd.snapshots) {
            self.check_snapshots(found, snapshots, now_unix);
        }
        if let Some(members) = self.get_or_note_unchecked(&etcd.members) {
            self.check_members(&found.machines, members);
        }
    }

    /// Reports each server that would create a new cluster after losing its data, for lack of `server` or a token.
    fn check_join_flags(&mut self, found: &FoundCluster) {
        let servers: Vec<&Machine> = found.machines.iter().filter(|node| node.server).collect();
        for server in &servers {
            let others = servers.iter().filter(|other| other.name != server.name);
            // The advice names another server to join, preferably a Ready one. A single server has none to join.
            let Some(other) = others.min_by_key(|other| !other.ready) else { return };
            let Some(flags) = &server.flags else {
                self.unchecked.push(format!("the flags of {} (its Node does not have them)", server.name));
                continue;
            };
            let mut missing_keys = Vec::new();
            if !flags.has("server") {
                missing_keys.push(format!("\"server: https://{}\"", api_endpoint(other)));
            }
            if !flags.has("token") && !flags.has("token-file") {
                let token_file = found.data_dir.join("server/token");
                missing_keys.push(format!("\"token:\" with the text of {}", token_file.display()));
            }
            if !missing_keys.is_empty() {
                let (name, missing_keys) = (&server.name, missing_keys.join(" and "));
                self.add(
                    "second-cluster",
                    format!("{name} would create a new, empty cluster if it lost its data"),
                    format!(
                        "on {name}, add {missing_keys} to /etc/rancher/k3s/config.yaml, and run systemctl restart k3s. \
                         Make the same change in the script that installs {name}"
                    ),
                );
            }
        }
    }

    fn check_snapshots(&mut self, found: &FoundCluster, snapshots: &[Snapshot], now_unix: i64) {
        // Times in this format sort as text.
        let limit = utc(now_unix - MAX_SNAPSHOT_AGE);
        let recent: Vec<&Snapshot> = snapshots.iter().filter(|snapshot| snapshot.taken_at >= limit).collect();
        let token = found.data_dir.join("server/token");
        if recent.is_empty() {
            let detail = match snapshots.iter().map(|snapshot| &snapshot.taken_at).max() {
                Some(newest) => format!("the newest snapshot of etcd is from {}", brief(newest)),
                None => "k3s lists no snapshot of etcd".to_owned(),
            };
            self.add(
                "no-snapshot",
                detail,
                format!("run k3s etcd-snapshot save --data-dir {}. k3s takes one every 12 hours, unless that is switched off", found.data_dir.display()),
            );
        } else if !recent.iter().any(|snapshot| snapshot.in_s3) {
            self.add(
                "snapshots-local",
                "k3s keeps its recent snapshots only on the servers' own disks",
                format!(
                    "set etcd-s3, or copy them elsewhere. A restore also needs {}, so keep a copy of it",
                    token.display()
                ),
            );
        }
    }

    fn check_members(&mut self, machines: &[Machine], members: &[ListedMember]) {
        let voters: Vec<&ListedMember> = members.iter().filter(|member| !member.is_learner).collect();
        // A Node may lack the annotation with its member's name.
        let has_node = |member: &ListedMember| {
            machines.iter().any(|node| match &node.member {
                Some(name) => *name == member.name,
                None => node.name == member.node_name(),
            })
        };
        for member in voters.iter().filter(|member| !has_node(member)) {
            self.add(
                "member-without-node",
                format!("the etcd member {} counts for the quorum, and has no Node", brief(&member.name)),
                format!(
                    "only if that machine is gone for good, run etcdctl member remove {:x} on a server",
                    member.id
                ),
            );
        }
        match voters.len() {
            1 => self.add(
                "one-server",
                "etcd has one voter. While it is down, nothing can be changed",
                "if that matters, add two servers",
            ),
            count if count % 2 == 0 => self.add(
                "even-voters",
                format!("etcd has {count} voters, and stops when it loses {}", counted(count / 2, "server")),
                "add a server: the cluster then survives one more loss",
            ),
            _ => {}
        }
    }

    fn check_certificates(&mut self, found: &FoundCluster, now_unix: i64) {
        let all = self.get_or_note_unchecked(&found.certificates).into_iter().flatten();
        let expiring = all.filter(|certificate| certificate.ends - now_unix < RENEWED_WITHIN);
        let (authorities, leaves): (Vec<_>, Vec<_>) = expiring.partition(|certificate| certificate.is_ca());
        let for_ca = "replace the CA (https://docs.k3s.io/cli/certificate). A restart does not renew it";
        let for_leaf =
            "restart k3s on one machine after the other, servers first. That renews their certificates";
        for (group, advice) in [(authorities, for_ca), (leaves, for_leaf)] {
            let Some(first) = group.into_iter().min_by_key(|certificate| certificate.ends) else { continue };
            let time = format_duration((first.ends - now_unix).unsigned_abs());
            let is_valid = first.ends > now_unix;
            let when = if is_valid { format!("expires in {time}") } else { format!("expired {time} ago") };
            self.add("certificate-expires", format!("{} {when}", first.path), advice);
        }
    }
}

/// A server's `HOST:PORT` for k3s's flag `server`.
fn api_endpoint(server: &Machine) -> String {
    let port_flag = server.flags.as_ref().and_then(|flags| flags.values("https-listen-port").last());
    let port = port_flag.and_then(|text| text.parse().ok()).unwrap_or(6443);
    server.address.map_or(format!("{}:{port}", server.name), |ip| SocketAddr::new(ip, port).to_string())
}

#[cfg(test)]
mod tests {
    use muster_host::CertificateValidity;
    use muster_k3s::facts::parse_members;

    use super::*;
    use crate::adopt::flags::tests::plain;

    const NOW: i64 = 1_800_000_000;

    fn snapshot(age: i64, in_s3: bool) -> Snapshot {
        Snapshot { taken_at: utc(NOW - age) + "Z", in_s3 }
    }

    fn certificate(name: &str, left: i64) -> Known<Vec<CertificateValidity>> {
        Known::Yes(vec![CertificateValidity { path: name.to_owned(), begins: 0, ends: NOW + left }])
    }

    fn members(count: usize) -> Known<Vec<ListedMember>> {
        let list: Vec<_> =
            (1..=count).map(|n| serde_json::json!({ "ID": n, "name": format!("n{n}-0123abcd") })).collect();
        Known::Yes(parse_members(serde_json::json!({ "members": list }).to_string().as_bytes()).unwrap())
    }

    /// A sound cluster of so many servers, after a change.
    fn assessed(servers: u8, change: impl FnOnce(&mut FoundCluster, &mut Etcd)) -> Assessment {
        let machine = |n: u8| Machine {
            name: format!("n{n}"),
            address: Some([10, 0, 0, n].into()),
            server: true,
            ready: true,
            k3s_version: String::new(),
            member: Some(format!("n{n}-0123abcd")),
            flags: Some(plain("server -s https://a -t ********")),
        };
        let mut etcd = Etcd {
            members: members(servers.into()),
            alarms: Known::Yes(Vec::new()),
            snapshots: Known::Yes(vec![snapshot(DAY, true)]),
            has_sqlite_file: false,
        };
        let mut found = FoundCluster {
            data_dir: "/k3s".into(),
            storage: Storage::Sqlite,
            machines: (1..=servers).map(machine).collect(),
            certificates: certificate("client.crt", 200 * DAY),
        };
        change(&mut found, &mut etcd);
        Assessment::of(&FoundCluster { storage: Storage::Etcd(etcd), ..found }, NOW)
    }

    fn names(assessment: &Assessment) -> String {
        assessment.risks.iter().map(|why| &*why.rule).collect::<Vec<_>>().join(" ")
    }

    fn start_first_with(found: &mut FoundCluster, words: &str) {
        found.machines[0].flags = Some(plain(words));
    }

    #[test]
    fn each_weakness_is_named_and_is_in_the_manual() {
        type Change = fn(&mut FoundCluster, &mut Etcd);
        let cases: [(u8, Change, &str); 15] = [
            (3, |_, _| (), ""),
            (1, |found, _| start_first_with(found, "server -t ********"), "one-server"),
            (2, |_, _| (), "even-voters"),
            (3, |found, _| found.machines[0].member = None, ""),
            (3, |found, _| start_first_with(found, "server -t ********"), "second-cluster"),
            (3, |found, _| start_first_with(found, "server -s https://a"), "second-cluster"),
            (3, |_, etcd| etcd.members = members(4), "member-without-node even-voters"),
            (3, |found, _| found.machines[2].ready = false, "node-not-ready"),
            (3, |_, etcd| etcd.alarms = Known::Yes(vec!["NOSPACE".into()]), "etcd-alarm"),
            (3, |_, etcd| etcd.has_sqlite_file = true, "sqlite-left"),
            (3, |_, etcd| etcd.snapshots = Known::Yes(Vec::new()), "no-snapshot"),
            (3, |_, etcd| etcd.snapshots = Known::Yes(vec![snapshot(3 * DAY, true)]), "no-snapshot"),
            (
                3,
                |_, etcd| etcd.snapshots = Known::Yes(vec![snapshot(3 * DAY, true), snapshot(0, false)]),
                "snapshots-local",
            ),
            (3, |found, _| found.certificates = certificate("client.crt", 89 * DAY), "certificate-expires"),
            (3, |found, _| found.certificates = certificate("client.crt", -DAY), "certificate-expires"),
        ];
        let manual = include_str!("../../../../docs/adopt.md");
        for (servers, change, wanted) in cases {
            let assessment = assessed(servers, change);
            assert_eq!((&*names(&assessment), assessment.unchecked.len()), (wanted, 0));
            assert!(wanted.split_whitespace().all(|name| manual.contains(&format!("`{name}`"))), "{wanted}");
        }
    }

    #[test]
    fn a_first_server_is_sent_to_another_one_that_is_ready() {
        let assessment = assessed(3, |found, _| {
            start_first_with(found, "server -t ********");
            found.machines[1].ready = false;
        });
        let next = &assessment.risks[0].next;
        assert!(next.contains("server: https://10.0.0.3:6443") && !next.contains("token"), "{next}");
    }

    #[test]
    fn a_restart_is_not_advised_for_a_ca() {
        let assessment = assessed(3, |found, _| found.certificates = certificate("server-ca.crt", DAY));
        assert!(assessment.risks[0].next.starts_with("replace the CA"));
    }

    #[test]
    fn what_cannot_be_read_is_neither_a_risk_nor_passed() {
        let assessment = assessed(3, |found, etcd| {
            found.machines[0].flags = None;
            found.certificates = Known::unknown("certificates", "no");
            etcd.members = Known::unknown("members", "no");
            etcd.alarms = Known::unknown("alarms", "no");
            etcd.snapshots = Known::unknown("snapshots", "no");
        });
        assert_eq!((&*names(&assessment), assessment.unchecked.len()), ("", 5));
    }
}
