//! Faults of the cloud's API and of the store. Each one hits some machines, for some time.

use std::ops::Range;
use std::time::Duration;

use muster_core::types::Instant;

use crate::dice::Dice;
use crate::world::World;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outage {
    /// The API is throttled, denied or unreachable. Muster learns nothing from any of these.
    CloudFails,
    /// The metadata service does not answer.
    MetadataFails,
    /// The API does not find young instances, and once misses each older one.
    CloudInconsistent,
    /// The store is throttled or unreachable.
    StoreFails,
    StoreDenied,
    /// Readings of the store arrive late, and replies to writes are lost.
    StoreLate,
}

/// A machine that ends without having known its instance needs a person, so that outage is not among them.
const OUTAGES: [Outage; 5] = [
    Outage::CloudFails,
    Outage::CloudInconsistent,
    Outage::StoreFails,
    Outage::StoreDenied,
    Outage::StoreLate,
];

/// Each outage with its time, and a bit for every machine that it hits.
#[derive(Default)]
pub struct Outages(Vec<(Outage, Range<Instant>, u32)>);

impl World {
    pub fn suffers(&self, number: u8, outage: Outage) -> bool {
        let mut all = self.cloud.iter().flat_map(|cloud| &cloud.outages.0);
        all.any(|(kind, time, hit)| *kind == outage && time.contains(&self.now) && hit >> number & 1 == 1)
    }

    /// Begins an outage for these machines, or for all if none is named.
    pub fn begin_outage(&mut self, outage: Outage, numbers: &[u8], length: Duration) {
        let hit = numbers.iter().map(|number| 1 << number).reduce(|all, one| all | one).unwrap_or(u32::MAX);
        self.plan_outage(outage, self.now..self.now + length, hit);
    }

    /// Spreads a few outages over the next minutes.
    pub fn scatter_outages(&mut self, dice: &mut Dice) {
        for _ in 0..dice.below(5) {
            let outage = OUTAGES[dice.below(OUTAGES.len() as u64) as usize];
            let start = self.now + Duration::from_secs(dice.below(300));
            let hit = if dice.chance(300) { u32::MAX } else { dice.next() as u32 };
            self.plan_outage(outage, start..start + Duration::from_secs(1 + dice.below(180)), hit);
        }
    }

    fn plan_outage(&mut self, outage: Outage, time: Range<Instant>, hit: u32) {
        self.say(0, || format!("{outage:?} during {time:?}, for the machines {:b}", hit >> 1 & 0xffff));
        self.cloud.get_or_insert_default().outages.0.push((outage, time, hit));
    }
}
