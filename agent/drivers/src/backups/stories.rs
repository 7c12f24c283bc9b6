//! A server makes a backup, copies one, or ends as the last one.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use muster_backup::{BackupDir, drill, pack, snapshot};
use muster_core::backup::{DAY, made_at};
use muster_core::config::testing::{VARIABLES, restoring_store};
use muster_core::config::{HealingMode, Settings, StoreSettings};
use muster_core::decide::group::may_go;
use muster_core::decide::heal::LeaveRequest;
use muster_core::decide::testing::{etcd_voter, node, quiet};
use muster_core::decide::{Act, K3sSeen, Observed, Readings};
use muster_core::founding::testing::certificate;
use muster_core::gossip::{BackupClaim, Claim};
use muster_core::ledger::Record;
use muster_core::types::Known;
use muster_k3s::config::spec::Passwords;
use muster_policies::backups::Backups;
use muster_sys::edge::clock;
use muster_sys::edge::http::HttpResponse;
use serde_json::json;

use muster_daemon::engine::testing::Need::{Answers, Members, Own};
use muster_daemon::engine::testing::{
    Expected, Outside, OwnFact, Request, Story, claims_of, reply, survives_every_fault,
};

const BACKUP: &str = "20261219T210000Z-1a2b3c";
const DATABASE: &str = "var/lib/rancher/k3s/server/db/etcd/member/snap/db";

#[derive(Default, PartialEq)]
enum Case {
    #[default]
    Makes,
    Copies,
    Ends,
}

#[derive(Default)]
struct World {
    case: Case,
    /// The key of k3s's entry in etcd.
    bootstrap_key: String,
    is_stopped: bool,
    /// etcd's revision. It grows while k3s runs.
    written: u64,
    stored: Option<u64>,
    has_agreed_to_go: bool,
}

impl World {
    fn take_snapshot(&self, outside: &Outside) -> Vec<u8> {
        let file = outside.paths.root.join("snapshot");
        snapshot::testing::snapshot(
            &file,
            &vec![(&*self.bootstrap_key, Some("keys")); self.written as usize - 1],
        );
        std::fs::read(file).unwrap()
    }

    /// Its credentials may only write.
    fn answer_as_store(&mut self, request: &Request) -> HttpResponse {
        if request.method() != "PUT" {
            return reply(403, "<Error><Code>AccessDenied</Code></Error>");
        }
        if request.uri().path().ends_with(".muster-backup") {
            self.stored = Some(pack::parse_header(request.body()).unwrap().revision);
        }
        reply(200, "")
    }
}

fn answer_as_peer(outside: &Outside, request: &Request) -> HttpResponse {
    if !request.headers().contains_key("authorization") {
        return reply(401, "0".repeat(32));
    }
    let mut about = pack::testing::about(BACKUP, made_at(BACKUP).unwrap());
    about.cluster_id = certificate(2).cluster_id.clone();
    about.by = "node2".to_owned();
    let file = outside.paths.root.join("backup");
    pack::testing::backup(&file, &about, VARIABLES[0].1, 8);
    HttpResponse { body: std::fs::read(file).unwrap(), ..reply(200, "") }
}

impl Story for World {
    type Driver = super::BackupDriver;
    const STEPS: &[Expected] = &[
        Expected::new("Make", &[Own("backups")]).also_in_pause(),
        Expected::new("Copy", &[Own("backups")]).also_in_pause(),
        Expected::new("Prune", &[Own("backups")]).also_in_pause(),
        Expected::new("Test", &[Own("backups")]).also_in_pause(),
        Expected::new("Upload", &[Own("backups")]).also_in_pause(),
        Expected::new("StoreSnapshot", &[Own("backups")]).also_in_pause(),
        Expected::new("StopK3s", &[Own("backups"), Members, Answers]).also_in_pause(),
        Expected::new("StoreDatabase", &[Own("backups"), Answers]).also_in_pause(),
    ];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "backups",
        make_unknown: |readings| readings.features.get_mut::<Backups>().local = None,
    }];

    fn list() -> Vec<Self> {
        [Case::Makes, Case::Copies, Case::Ends]
            .map(|case| Self { case, written: 2, ..Self::default() })
            .into()
    }

    /// The heartbeat and the check of the store are no steps. A drill needs a k3s, so here it has no result.
    /// A backup that cannot list the local claims says so itself, and is no failure.
    fn is_effect(call: &str) -> bool {
        let is_reading = call.starts_with("GET /bucket") || call.starts_with("GET /api/");
        let no_steps = ["/alive", "/checks/"];
        let of_sandbox = ["drill", "sandbox", "run/systemd", "daemon-reload"];
        let of_verifying = ["/*/files", "/*/manifest.json", "/*/etcd-snapshot.db", "backup-verified"];
        !is_reading
            && !no_steps.iter().chain(&of_sandbox).chain(&of_verifying).any(|part| call.contains(part))
    }

    fn prepare(&mut self, outside: &mut Outside, record: &mut Record) {
        outside.write("etc/muster/store", "aws_access_key_id = AKID\naws_secret_access_key = secret\n");
        let days_since_drill = if self.case == Case::Makes { 8 } else { 1 };
        let at_unix = clock::wall_seconds() - days_since_drill * DAY;
        let last = json!({ "id": BACKUP, "at_unix": at_unix, "objects": 1, "seconds": 1 });
        drill::LAST_DRILL.write(&outside.paths.state_dir, &serde_json::from_value(last).unwrap()).unwrap();
        if self.case == Case::Ends {
            record.voters.retain(|name, _| name == "node1");
        }
    }

    fn configure(&mut self, outside: &Outside, settings: &mut Settings) {
        self.bootstrap_key = format!("/bootstrap/{}", Passwords::of(settings).id());
        if self.case != Case::Copies {
            settings.backups.store = Some(StoreSettings {
                bucket: "bucket".to_owned(),
                endpoint: Some("https://store.invalid".to_owned()),
                credentials: Some(outside.paths.root.join("etc/muster/store")),
                restores_automatically: false,
                ..restoring_store()
            });
        }
        if self.case == Case::Ends {
            // No successor is awaited.
            settings.healing.mode = HealingMode::Off;
        }
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        match self.case {
            Case::Makes => {}
            Case::Copies => {
                claims_of(readings).next().unwrap().backup =
                    Some(BackupClaim { newest: BACKUP.into(), ..BackupClaim::default() });
            }
            Case::Ends => {
                readings.peers = Arc::default();
                readings.k3s.members = Known::Yes(vec![etcd_voter(1)]);
                readings.heal.survey.nodes = Known::Yes(vec![node(1)]);
                readings.heal.requests.leave = Some(LeaveRequest::unattended("powered off"));
            }
        }
        if self.is_stopped {
            readings.k3s = K3sSeen { server_data: Known::Yes(()), ..quiet() };
        }
    }

    fn answer(&mut self, outside: &mut Outside, request: &Request) -> Option<HttpResponse> {
        match request.uri().path() {
            "/v3/maintenance/snapshot" if !self.is_stopped => {
                let blob = STANDARD.encode(self.take_snapshot(outside));
                Some(reply(200, json!({ "result": { "blob": blob } })))
            }
            path if path.starts_with("/bucket") => Some(self.answer_as_store(request)),
            path if path.starts_with("/backups/") => Some(answer_as_peer(outside, request)),
            _ => None,
        }
    }

    fn run_command(&mut self, outside: &mut Outside, line: &str) -> Option<String> {
        if line != "systemctl stop --job-mode=ignore-dependencies k3s.service" {
            return None;
        }
        self.is_stopped = true;
        // The database is a snapshot without its checksum.
        let snapshot = self.take_snapshot(outside);
        outside.write(DATABASE, &snapshot[..snapshot.len() - 32]);
        Some(String::new())
    }

    fn follow_core(&mut self, _: &mut Outside, act: &Act, _: &Observed) {
        self.is_stopped &= !matches!(act, Act::Start { .. });
    }

    fn pass_time(&mut self, _: &mut Outside, _: &Claim, seen: &Observed) {
        self.written += u64::from(!self.is_stopped);
        self.has_agreed_to_go |= may_go(seen);
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        match self.case {
            Case::Makes => self.stored.is_some(),
            Case::Copies => outside.has(BackupDir::new(&outside.paths.state_dir).path(BACKUP).unwrap()),
            Case::Ends => self.has_agreed_to_go,
        }
    }

    /// Once the last server may go, the store has every write.
    fn is_safe(&self, _: &Outside) -> bool {
        !self.has_agreed_to_go || self.stored == Some(self.written)
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}
