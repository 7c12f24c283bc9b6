//! A person orders a new release, whose images come in an archive.

use muster_core::config::{BinarySource, Settings};
use muster_core::decide::testing::upgrade::{NEW, OLD};
use muster_core::decide::{Act, Observed, Readings};
use muster_core::founding::testing::certificate;
use muster_core::gossip::Claim;
use muster_core::ledger::Record;
use muster_core::types::Upgrade;
use muster_k3s::release::Arch;
use muster_k3s::upgrade::kept;
use muster_policies::k3s_upgrade::K3sUpgrade;
use ring::digest::{SHA256, digest};

use muster_daemon::engine::requests;
use muster_daemon::engine::testing::Need::{Answers, Configuration, Members, Own, Turn};
use muster_daemon::engine::testing::{
    Expected, Outside, OwnFact, Story, claims_of, peers_act, survives_every_fault,
};

const IMAGES: &str = "var/lib/rancher/k3s/agent/images";

#[derive(Default)]
struct World {
    others_have_it: bool,
    runs_new: bool,
}

fn name_archive() -> String {
    format!("k3s-airgap-images-{}.tar.zst", Arch::here().unwrap())
}

impl Story for World {
    type Driver = super::UpgradeDriver;
    const STEPS: &[Expected] = &[
        Expected::new("FetchImages", &[]).also_in_pause(),
        Expected::new("Restart", &[Own("release"), Members, Turn, Answers, Configuration]),
    ];
    const FACTS: &[OwnFact] = &[
        OwnFact { name: "release", make_unknown: |readings| readings.restart.release.running = None },
        OwnFact {
            name: "version of etcd",
            make_unknown: |readings| readings.features.get_mut::<K3sUpgrade>().etcd_minor_version = None,
        },
    ];
    /// Without that record, other machines only cannot fetch the archive from this one.
    const BEST_EFFORT: &[&str] = &["write var/lib/muster/k3s-verified"];

    fn list() -> Vec<Self> {
        vec![Self::default()]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        let arch = Arch::here().unwrap();
        let mut sums = String::new();
        for (name, content) in [(arch.asset(), "the binary"), (&name_archive(), "new images")] {
            outside.write(format!("mirror/{NEW}/{name}"), content);
            sums += &format!("{}  {name}\n", hex::encode(digest(&SHA256, content.as_bytes())));
        }
        outside.write(format!("mirror/{NEW}/sha256sum-{arch}.txt"), sums);
        outside.write(kept::path(&outside.paths.binary, NEW), "the binary");
        outside.write(format!("{IMAGES}/{}", name_archive()), "old images");
        requests::submit(&outside.paths.state_dir, &Upgrade::new(1, NEW, certificate(2).cluster_id.clone()))
            .unwrap();
    }

    fn configure(&mut self, outside: &Outside, settings: &mut Settings) {
        settings.k3s.sources = vec![BinarySource::Path(outside.paths.root.join("mirror").join(NEW))];
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        let is_ordered = readings.record.wanted_upgrade().is_some();
        let release = &mut readings.restart.release;
        release.running = Some(if self.runs_new { NEW } else { OLD }.into());
        release.staged = (is_ordered && !self.runs_new).then(|| NEW.into());
        for other in claims_of(readings) {
            other.k3s_version = Some(OLD.into());
            other.restart.next = self.others_have_it.then(|| NEW.into());
        }
    }

    fn follow_core(&mut self, _: &mut Outside, act: &Act, _: &Observed) {
        self.runs_new |= matches!(act, Act::Restart { next: true, .. });
    }

    fn pass_time(&mut self, _: &mut Outside, claim: &Claim, seen: &Observed) {
        self.others_have_it |= peers_act(seen) && claim.restart.wanted.is_some();
    }

    fn is_at_goal(&self, _: &Outside) -> bool {
        self.runs_new
    }

    /// The release starts only with its images, and once every server has it. The operator's archive stays.
    fn is_safe(&self, outside: &Outside) -> bool {
        let staged = outside.read(format!("{IMAGES}/muster-{NEW}-{}", name_archive()));
        let may_run = staged.as_deref() == Some("new images") && self.others_have_it;
        (may_run || !self.runs_new) && outside.has(format!("{IMAGES}/{}", name_archive()))
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}
