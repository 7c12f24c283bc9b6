//! The simulated permission to create a cluster: the current date, and where an operator opened the founding.

use std::time::Duration;

use muster_core::founding::{FoundingDays, OpenRequest, PermissionSeen};
use muster_core::identity::{TokenDate, birth};
use muster_core::types::Known;

use crate::control::Control;
use crate::machine::Crash;
use crate::world::World;

/// The creation date of every simulated token.
const BORN: &str = "2026-12-17";
/// The date on which faults begin in a serving cluster, long after its founding.
const LATER: &str = "2027-03-01";

/// The days on which every simulated token may create a cluster.
pub fn window() -> Option<FoundingDays> {
    let day = birth::parse_day(BORN)?;
    FoundingDays::of(Some(TokenDate { day, founding_days: birth::DEFAULT_FOUNDING_DAYS }), None)
}

impl World {
    /// The permission as a machine sees it.
    pub fn permission_seen(&self, number: u8) -> PermissionSeen {
        let machine = &self.machines[usize::from(number) - 1];
        let heals = self.heals.as_ref();
        let late = heals.is_some_and(|heals| heals.begun) && self.control != Control::NoDoor;
        // In a cloud, the store alone must keep a second cluster away.
        let late = late && self.cloud.is_none();
        let today = match birth::parse_day(if late { LATER } else { BORN }) {
            Some(today) if !machine.wrong_date => Known::Yes(today),
            _ => Known::unknown("the date", "this machine's clock is years off"),
        };
        let here = heals.is_some_and(|heals| heals.opened_on == Some(number));
        let opened = here.then(|| OpenRequest {
            era: machine.record.era,
            until_ms: u64::try_from(
                (self.clock(number) + Duration::from_secs(60)).since_origin().as_millis(),
            )
            .unwrap_or(u64::MAX),
            reason: "that cluster is gone for good".to_owned(),
            restores: None,
            replaces: None,
            is_copy: false,
            is_alone: false,
        });
        PermissionSeen { today, open_request: opened, ..PermissionSeen::default() }
    }

    /// Reimages all machines at once, so that none remembers the cluster.
    pub fn image_all_anew(&mut self) {
        let all = 1..=u8::try_from(self.machines.len()).unwrap_or(u8::MAX);
        for number in all.clone() {
            self.stop(number, Crash::Power);
        }
        for number in all {
            self.wipe(number);
            self.start(number);
        }
    }

    /// Whether every running machine waits because the founding is closed.
    pub fn is_shut_out(&self) -> bool {
        let mut up = self.machines.iter().filter(|machine| machine.up).peekable();
        up.peek().is_some() && up.all(|machine| machine.rule() == "founding-closed")
    }

    /// Follows the advice of `founding-closed` on one machine, when the old cluster is no longer on any disk.
    pub fn open_founding(&mut self, number: u8) {
        self.truth.forget_clusters();
        if let Some(heals) = &mut self.heals {
            heals.opened_on = Some(number);
        }
        self.coverage.fault("founding-opened");
        self.say(number, || "an operator allows another founding".to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dice::Dice;
    use crate::history::{Kind, Script, run, settings};
    use crate::scene::Heals;

    /// Runs the world for `seconds`, or until the condition holds.
    fn goes_on(world: &mut World, seconds: u64, is_so: impl Fn(&World) -> bool) -> bool {
        let end = world.now + Duration::from_secs(seconds);
        while world.now < end && world.violation.is_none() {
            if is_so(world) {
                return true;
            }
            let next = world.next_event(world.now + Duration::from_millis(500)).max(world.now);
            world.step(next);
        }
        false
    }

    /// Two of three machines are replaced while the third is off. Every machine is also reimaged, twice.
    #[test]
    fn new_machines_found_nothing_beside_a_cluster_that_is_away() {
        for seed in [103_856, 600_010_189, 600_013_477] {
            let shipped = run(Script { kind: Kind::Healing, ..Script::of(seed) });
            assert_eq!((shipped.violation.as_deref(), shipped.stuck), (None, false), "seed {seed}");
        }
        let open = run(Script { kind: Kind::Healing, control: Control::NoDoor, ..Script::of(1) });
        assert!(open.violation.is_some(), "without the door nothing is found");
    }

    #[test]
    fn a_group_that_lost_its_cluster_founds_on_an_operators_word_and_not_before() {
        let mut dice = Dice::new(7);
        let group = (0..3).map(|at| settings(at, 3, &mut dice)).collect();
        let mut world = World::new(7, group, Control::None, true);
        world.heals = Some(Heals::default());
        for number in 1..=3 {
            world.start(number);
        }
        assert!(goes_on(&mut world, 600, World::is_whole), "{:?}", world.violation);
        if let Some(heals) = &mut world.heals {
            heals.begun = true;
        }
        world.image_all_anew();
        assert!(goes_on(&mut world, 60, World::is_shut_out));
        assert!(!goes_on(&mut world, 3_600, |world| !world.is_shut_out()), "nobody moves by itself");
        world.open_founding(2);
        assert!(goes_on(&mut world, 600, World::is_whole), "{:?} {:?}", world.violation, world.story);
        assert_eq!(world.violation, None);
    }
}
