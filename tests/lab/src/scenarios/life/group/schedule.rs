//! The acts of a group, and their order. Only the seed decides them.

use std::fmt;

use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// Grow to five machines.
    ScaleOut,
    /// Shrink from five machines to three by ending two servers together.
    ScaleIn,
    /// Launch three machines, then end all old ones together.
    LaunchFirst,
    /// End one machine after the other, each as its replacement is launched.
    TerminateFirst,
    /// Begin a refresh with machines that must not arrive, and roll it back.
    BrokenImage,
    /// Give a server a spot notice, and cut its power two minutes later.
    Spot,
    /// Destroy the machines of one zone.
    LostZone,
    /// Destroy two of the three servers.
    LostQuorum,
    /// Replace a server by a machine with its name, its address or both.
    Reuse,
    /// Launch a machine into the warm pool, and later put it in service.
    WarmPool,
    /// Launch and end the agents of a second group.
    Workers,
    /// End all machines, then launch three.
    Zero,
    /// Change settings of k3s, and replace one machine after the other.
    NewSettings,
    /// The same with a newer k3s. A real one needs --next-k3s.
    NewK3s,
    /// The same with another Muster. Needs --next-muster.
    NewMuster,
    /// The same with the token of `muster token rotate`.
    NewToken,
    /// Begin a refresh with a mistyped flag of k3s, and give it up.
    BadFlag,
    /// Begin a refresh with other settings and a newer k3s, and go back halfway.
    GoBack,
    /// Replace every machine while the cluster is paused.
    Paused,
    /// Terminate a machine whose pod has a local volume and a disruption budget.
    LocalVolume,
    /// Let every machine ask for a reboot.
    Reboots,
    /// Cut the power of a machine with Traefik, or of a server, until the site is back.
    PowerCut,
    /// Stop k3s on two of the three servers for half a minute, then cut the power of the floating address's holder.
    NoQuorum,
    /// Stop Muster on every machine for half a minute.
    NoMuster,
    /// Restore the newest backup into the running cluster.
    Restore,
    /// Replace a server by one of 2 GB, and let a pod leak memory there. Needs a real k3s.
    Leak,
    /// Stop all instances, launch three more, and start the first ones again.
    Stopped,
    /// End all machines, damage the newest backups, and launch three.
    DamagedBackup,
    /// Launch a second stack with the same name, token and store.
    SecondStack,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Hooks {
    Always,
    Never,
    Sometimes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    pub kind: Kind,
    pub has_hooks: bool,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind.to_possible_value().ok_or(fmt::Error)?;
        write!(f, "{}, {} hooks", kind.get_name(), if self.has_hooks { "with" } else { "without" })
    }
}

/// Endless rounds of steps. A round has the kinds in `only`, or else all kinds in a random order.
pub fn draw_rounds(seed: u64, only: &[Kind], hooks: Hooks) -> impl Iterator<Item = Vec<Step>> {
    let mut dice = StdRng::seed_from_u64(seed);
    std::iter::repeat_with(move || {
        let mut kinds = only.to_vec();
        if kinds.is_empty() {
            kinds.extend(Kind::value_variants());
            kinds.shuffle(&mut dice);
        }

        let draw_step = |kind| {
            let has_hooks = if hooks == Hooks::Sometimes { dice.random() } else { hooks == Hooks::Always };
            Step { kind, has_hooks }
        };
        kinds.into_iter().map(draw_step).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_one_schedule_that_has_every_step_with_and_without_hooks() {
        let draw = |seed| Vec::from_iter(draw_rounds(seed, &[], Hooks::Sometimes).take(20).flatten());
        assert_eq!(draw(1), draw(1));
        assert_ne!(draw(1), draw(2));

        for &kind in Kind::value_variants() {
            assert!([true, false].iter().all(|&has_hooks| draw(1).contains(&Step { kind, has_hooks })));
        }
    }
}
