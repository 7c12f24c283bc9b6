//! A person adds a file for the whole cluster. A machine has missed that, restores a backup with it, or was reset
//! and still has it.

use std::sync::Arc;

use muster_config::sources::revision::FILE;
use muster_core::config::Settings;
use muster_core::config::revisions::{Revision, RevisionClaim, Revisions, Stage};
use muster_core::decide::{Observed, Readings};
use muster_core::founding::testing::certificate;
use muster_core::gossip::Claim;
use muster_core::ledger::Record;
use muster_k3s::config::cluster_files;
use muster_policies::revisions::ClusterSettings;
use muster_sys::edge::http::HttpResponse;
use serde_json::json;

use muster_daemon::engine::testing::Need::Own;
use muster_daemon::engine::testing::{
    Expected, Outside, OwnFact, Request, Story, claims_of, peers_act, relay, survives_every_fault,
};
use muster_daemon::revisions::REQUEST;
use muster_daemon::revisions::exchange::Exchange;

const MANIFEST: &str = "var/lib/rancher/k3s/server/manifests/app.yaml";

fn propose() -> Revisions {
    let text = "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: app\n";
    let after =
        Revision { files: [("manifests/app.yaml".into(), text.into())].into(), ..Revision::default() };
    Revisions::propose(None, &certificate(2).ca_hash, "node1", after, 0).unwrap()
}

fn read_stage(outside: &Outside) -> Option<Stage> {
    FILE.read(&outside.paths.state_dir).yes().map(|copy| copy.stamp.stage)
}

#[derive(Default, PartialEq)]
enum Case {
    #[default]
    Proposes,
    CatchesUp,
    Restores,
    WasReset,
}

#[derive(Default)]
struct World {
    case: Case,
    of_others: RevisionClaim,
    /// The endpoint of the other servers.
    exchange: Option<Exchange>,
    has_begun: bool,
    has_begun_in_pause: bool,
}

impl Story for World {
    type Driver = super::RevisionDriver;
    const STEPS: &[Expected] = &[
        Expected::new("Follow", &[Own("copy")]).also_in_pause(),
        Expected::new("Fetch", &[Own("copy")]).also_in_pause(),
        Expected::new("RemoveFiles", &[Own("copy")]).also_in_pause(),
    ];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "copy",
        make_unknown: |readings| readings.features.get_mut::<ClusterSettings>().revision.claim = None,
    }];
    /// Only commands read the overview, and they say when it is missing.
    const BEST_EFFORT: &[&str] = &["write run/muster/revisions.json"];

    fn list() -> Vec<Self> {
        [Case::Proposes, Case::CatchesUp, Case::Restores, Case::WasReset]
            .map(|case| Self { case, ..Self::default() })
            .into()
    }

    fn is_effect(_: &str) -> bool {
        true
    }

    fn prepare(&mut self, outside: &mut Outside, record: &mut Record) {
        match self.case {
            Case::Proposes => {}
            Case::CatchesUp => {
                let done = propose().begin(Vec::new(), 0).end(Ok(()));
                outside.write(format!("node2/{}", FILE.name), json!(done).to_string());
                self.of_others.stamp = Some(done.stamp);
            }
            Case::Restores => {
                let done = propose().begin(Vec::new(), 0).end(Ok(()));
                REQUEST.write(&outside.paths.state_dir, &done).unwrap();
            }
            Case::WasReset => {
                *record = Record::new("muster");
                cluster_files::put(&outside.paths, &propose().after).unwrap();
            }
        }
    }

    fn configure(&mut self, outside: &Outside, settings: &mut Settings) {
        self.exchange = Some(Exchange::new(&Settings {
            state_dir: outside.paths.root.join("node2"),
            ..settings.clone()
        }));
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        if self.case == Case::WasReset {
            readings.peers = Arc::default();
            readings.k3s = muster_core::decide::testing::quiet();
        }
        for other in claims_of(readings) {
            other.restart.revision = Some(Box::new(self.of_others.clone()));
        }
    }

    fn answer(&mut self, _: &mut Outside, request: &Request) -> Option<HttpResponse> {
        self.exchange.as_ref()?.answer(request).map(relay)
    }

    fn pass_time(&mut self, outside: &mut Outside, claim: &Claim, seen: &Observed) {
        if let (Case::Restores, Some(own)) = (&self.case, &claim.restart.revision) {
            assert!(own.stamp.is_some(), "other machines would join without the backup's settings");
        }
        if self.case != Case::Proposes {
            return;
        }
        let stage = read_stage(outside);
        let has_begun = stage >= Some(Stage::Rolling);
        self.has_begun_in_pause |= has_begun && !self.has_begun && seen.is_paused();
        self.has_begun = has_begun;
        if peers_act(seen)
            && let Some(own) = &claim.restart.revision
        {
            self.of_others.stamp.clone_from(&own.stamp);
        }

        // The command repeats each request until it is saved.
        let request = match stage {
            None => propose(),
            Some(Stage::Proposed) if self.of_others.stamp.is_some() => propose().begin(Vec::new(), 0),
            Some(_) => return,
        };
        REQUEST.write(&outside.paths.state_dir, &request).unwrap();
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        if self.case == Case::WasReset {
            !outside.has(MANIFEST)
        } else {
            read_stage(outside) == Some(Stage::Done) && outside.has(MANIFEST)
        }
    }

    /// A change has no effect before it is admitted, and is done only when all machines have it.
    fn is_safe(&self, outside: &Outside) -> bool {
        let has_file = outside.has(MANIFEST);
        match read_stage(outside) {
            None | Some(Stage::Proposed) => self.case == Case::WasReset || !has_file,
            Some(Stage::Rolling) => !self.has_begun_in_pause,
            Some(Stage::Done) => {
                let has_ended_elsewhere = matches!(self.case, Case::CatchesUp | Case::Restores);
                has_ended_elsewhere || has_file && self.of_others.stamp > Some(propose().stamp)
            }
            Some(Stage::Undone) => false,
        }
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}
