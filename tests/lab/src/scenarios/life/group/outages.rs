//! Outages of the cloud and the store during a step. Only the seed decides them.

use std::ops::Range;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::Group;
use crate::outage::{Outage, Outages};

const OUTAGE_SECONDS: Range<u64> = 20..60;
const CALM_SECONDS: Range<u64> = 10..25;
/// The most machines of a step.
const PATTERN_LENGTH: usize = 6;

pub(super) struct OutagePlan {
    dice: StdRng,
    next_change: Instant,
    is_calm: bool,
}

impl OutagePlan {
    pub fn new(seed: u64) -> Self {
        Self { dice: StdRng::seed_from_u64(seed), next_change: Instant::now(), is_calm: true }
    }

    /// Either all machines have one outage, or each has its own luck.
    fn draw_pattern(&mut self) -> Vec<Option<Outage>> {
        if self.is_calm {
            return Vec::new();
        }
        let length = if self.dice.random() { 1 } else { PATTERN_LENGTH };

        let mut draw = || {
            let outage = Outage::ALL[self.dice.random_range(0..Outage::ALL.len())];
            self.dice.random_bool(0.7).then_some(outage)
        };
        (0..length).map(|_| draw()).collect()
    }
}

impl Group<'_> {
    pub(super) fn advance_outages(&mut self) {
        let Some(plan) = self.outages.as_mut().filter(|plan| Instant::now() >= plan.next_change) else {
            return;
        };
        plan.is_calm = !plan.is_calm;
        let seconds = plan.dice.random_range(if plan.is_calm { CALM_SECONDS } else { OUTAGE_SECONDS });
        plan.next_change = Instant::now() + Duration::from_secs(seconds);

        self.fleet.cloud.outages.set(plan.draw_pattern());
        self.fleet.bucket.outages.set(plan.draw_pattern());
        let cloud = self.describe_outages(&self.fleet.cloud.outages);
        let store = self.describe_outages(&self.fleet.bucket.outages);
        self.say(&format!("  for {seconds} s, the cloud: {cloud}; the store: {store}"));
    }

    pub(super) fn end_outages(&mut self) {
        self.outages = None;
        self.fleet.cloud.outages.set(Vec::new());
        self.fleet.bucket.outages.set(Vec::new());
    }

    fn describe_outages(&self, outages: &Outages) -> String {
        let hosts = self.fleet.hosts();
        let struck =
            hosts.iter().filter_map(|host| Some(format!("{} {:?}", host.name, outages.of_host(host.index)?)));
        let text = Vec::from_iter(struck).join(", ").to_lowercase();
        if text.is_empty() { "works".to_owned() } else { text }
    }
}
