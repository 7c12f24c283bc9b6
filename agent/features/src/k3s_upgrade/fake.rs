//! A person orders a new release, whose images come in an archive.

use muster_core::decide::testing::upgrade::{NEW, OLD};
use muster_core::decide::{Act, Observed, Readings};
use muster_core::founding::testing::certificate;

use super::*;
use crate::tests::fake::Need::{Answers, Configuration, Members, Own, Turn};
use crate::tests::fake::{Expected, Fake, OwnFact, claims_of, peers_act};

#[derive(Default)]
pub struct State {
    has_images: bool,
    others_have_it: bool,
    runs_new: bool,
}

impl Fake for State {
    type Feature = K3sUpgrade;
    const STEPS: &[Expected] = &[
        Expected::new("FetchImages", &[]).also_in_pause(),
        Expected::new("Restart", &[Own("release"), Members, Turn, Answers, Configuration]),
    ];
    const FACTS: &[OwnFact] = &[
        OwnFact { name: "release", make_unknown: |readings| readings.heal.restart.release.runs = None },
        OwnFact {
            name: "version of etcd",
            make_unknown: |readings| readings.features.get_mut::<K3sUpgrade>().etcd = None,
        },
    ];

    fn list_stories() -> Vec<Self> {
        vec![Self::default()]
    }

    fn read(&mut self, readings: &mut Readings) -> K3sUpgrade {
        let is_ordered = readings.record.wanted().is_some();
        let release = &mut readings.heal.restart.release;
        release.runs = Some(if self.runs_new { NEW } else { OLD }.into());
        release.next = (is_ordered && !self.runs_new).then(|| NEW.into());
        for other in claims_of(readings) {
            other.k3s_version = Some(OLD.into());
            other.restart.next = self.others_have_it.then(|| NEW.into());
        }

        K3sUpgrade {
            etcd: Some(6),
            images: Some(if self.has_images { NEW } else { OLD }.into()),
            lacks_images: (is_ordered && !self.has_images).then(|| NEW.into()),
            request: Some(Upgrade::new(1, NEW, certificate(2).cluster_id.clone())),
            ..K3sUpgrade::default()
        }
    }

    fn perform(&mut self, step: FetchImages, _: &Observed) {
        self.has_images = step.release == NEW;
    }

    fn follow_kernel(&mut self, act: &Act, _: &Observed) {
        self.runs_new |= matches!(act, Act::Restart { next: true, .. });
    }

    fn pass_time(&mut self, claim: &Claim, seen: &Observed) {
        self.others_have_it |= peers_act(seen) && claim.restart.wanted.is_some();
    }

    fn is_at_goal(&self) -> bool {
        self.runs_new
    }

    /// The release starts only with its images, and once every server has it.
    fn is_safe(&self) -> bool {
        !self.runs_new || self.has_images && self.others_have_it
    }
}
