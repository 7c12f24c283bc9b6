//! The events in a cluster's life, and their order. Only the seed decides them.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

/// The number of servers, and the fewest machines.
pub const SERVERS: u8 = 3;
/// The number of machines at the start.
pub const FIRST_MACHINES: u8 = 4;
const MOST_MACHINES: u8 = 5;
/// Muster's `healing.grace-s`. Outages are either well below or well above it.
pub const GRACE_SECONDS: u64 = 90;

/// How long after a step a second one may begin.
const OVERLAP_SECONDS: [u64; 4] = [1, 5, 15, 30];

/// A kind of event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Kind {
    /// Add a machine.
    Add,
    /// Remove a machine with `muster leave`.
    Remove,
    /// Change a setting of the kubelet on all machines.
    Setting,
    /// Upgrade k3s.
    Upgrade,
    /// Change the cluster token.
    Token,
    /// Change the key for Secrets.
    SecretsKey,
    /// Ask for a reboot of all machines.
    Reboots,
    /// Ask for the reboot of a machine whose pod a disruption budget holds.
    HeldReboot,
    /// Go back to a backup.
    Restore,
    /// Stop k3s on a machine for maintenance.
    Maintenance,
    /// Cut the power of a machine.
    PowerCut,
    /// Cut the power of all machines.
    Blackout,
    /// Cut a machine off the network.
    Partition,
    /// Give a machine a new image.
    Reimage,
    /// Fill the data disk of a machine.
    FullDisk,
    /// Reboot a machine, and mount its data disk late.
    LateDisk,
    /// Cut the power of a machine, and damage its files.
    Damage,
    /// Keep a server from serving: cut its etcd off, freeze its k3s, or keep killing it.
    HalfAlive,
}

impl Kind {
    /// Whether an operator plans it, so that disruption budgets must hold.
    pub fn keeps_budgets(self) -> bool {
        use Kind::*;
        matches!(
            self,
            Add | Remove | Setting | Upgrade | Token | SecretsKey | Reboots | HeldReboot | Maintenance
        )
    }

    /// Whether the checks can judge `second` while this kind runs.
    fn may_overlap(self, second: Self) -> bool {
        use Kind::*;
        let is_excluded = |one, other| match one {
            // The image would have the retired token.
            Token => matches!(other, Add | Reimage),
            // The backup would bring back the claims of volumes that are gone.
            Restore => matches!(other, Remove | Reimage),
            // The cluster would lose two servers for good, or go back on one without data.
            Damage => matches!(other, Remove | Reimage | Restore),
            // Both would handle the same machine.
            Blackout => !other.keeps_budgets() && other != Restore || other == Maintenance,
            // The other step could choose the server whose Muster is stopped for its commands.
            HalfAlive => !matches!(other, Add | PowerCut | Partition),
            _ => false,
        };
        // A held reboot demands that all pods answer when it begins.
        self != second && second != HeldReboot && !is_excluded(self, second) && !is_excluded(second, self)
    }

    fn durations(self) -> &'static [u64] {
        match self {
            Self::PowerCut | Self::Partition => &[5, 30, GRACE_SECONDS + 60],
            Self::Maintenance | Self::FullDisk => &[20, 60],
            Self::Blackout | Self::LateDisk => &[10, 30],
            // A server that runs gets at least four minutes.
            Self::HalfAlive => &[30, 360],
            _ => &[0],
        }
    }
}

/// One event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    pub kind: Kind,
    /// How long it lasts; 0 if it ends by itself.
    pub seconds: u64,
    /// Whether it happens to a server. Muster chooses the roles, so a step cannot name a machine.
    prefers_server: bool,
    position: usize,
}

impl Step {
    /// Chooses the machine that the step affects. There is at least one.
    pub fn choose<'a, T>(&self, servers: &'a [T], agents: &'a [T]) -> &'a T {
        let group =
            if self.prefers_server && !servers.is_empty() || agents.is_empty() { servers } else { agents };
        &group[self.position % group.len()]
    }

    /// Chooses one of several ways to carry the step out.
    pub fn variant<T: Copy>(&self, ways: &[T]) -> T {
        ways[self.position / usize::from(SERVERS) % ways.len()]
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind.to_possible_value().ok_or(fmt::Error)?.get_name())?;
        if self.seconds > 0 { write!(f, " for {} s", self.seconds) } else { Ok(()) }
    }
}

/// The steps of one life. It ends only if none of its kinds is possible any more.
#[derive(Debug, Clone)]
pub struct Schedule {
    dice: StdRng,
    kinds: Vec<Kind>,
    machines: u8,
    can_upgrade: bool,
    overlaps: bool,
    /// The kinds since the last time that all possible ones had occurred.
    played: Vec<Kind>,
}

impl Schedule {
    /// The schedule of a seed. If `only` is not empty, other kinds are left out.
    pub fn new(seed: u64, only: &[Kind], can_upgrade: bool) -> Self {
        let kinds = if only.is_empty() { Kind::value_variants() } else { only }.to_vec();
        Self {
            dice: StdRng::seed_from_u64(seed),
            kinds,
            machines: FIRST_MACHINES,
            can_upgrade,
            overlaps: true,
            played: Vec::new(),
        }
    }

    /// The same schedule, in which no step begins before the cluster has recovered from the last.
    #[must_use]
    pub fn one_at_a_time(self) -> Self {
        Self { overlaps: false, ..self }
    }

    /// The same schedule for a cluster that begins with this many machines.
    #[must_use]
    pub fn with_machines(self, machines: u8) -> Self {
        Self { machines, ..self }
    }

    /// The step that begins while one of this kind runs, and its delay.
    pub fn next_during(&mut self, first: Kind) -> Option<(Duration, Step)> {
        let overlaps = self.overlaps;
        let step = self.draw(|kind| overlaps && first.may_overlap(kind))?;
        Some((Duration::from_secs(*OVERLAP_SECONDS.choose(&mut self.dice)?), step))
    }

    fn is_possible(&self, kind: Kind) -> bool {
        match kind {
            Kind::Add => self.machines < MOST_MACHINES,
            Kind::Remove => self.machines > SERVERS,
            Kind::Upgrade => self.can_upgrade,
            _ => true,
        }
    }

    fn draw(&mut self, fits: impl Fn(Kind) -> bool) -> Option<Step> {
        // Steps take minutes, so no kind repeats before the others have had their turn.
        let possible: Vec<Kind> =
            self.kinds.iter().copied().filter(|kind| self.is_possible(*kind) && fits(*kind)).collect();
        if possible.iter().all(|kind| self.played.contains(kind)) {
            self.played.retain(|kind| !fits(*kind));
        }
        let due: Vec<Kind> = possible.into_iter().filter(|kind| !self.played.contains(kind)).collect();
        let kind = *due.choose(&mut self.dice)?;
        self.played.push(kind);
        match kind {
            Kind::Add => self.machines += 1,
            Kind::Remove => self.machines -= 1,
            Kind::Upgrade => self.can_upgrade = false,
            _ => {}
        }
        Some(Step {
            kind,
            seconds: *kind.durations().choose(&mut self.dice)?,
            prefers_server: self.dice.random_ratio(3, 4) || kind == Kind::HalfAlive,
            position: self.dice.random::<u8>().into(),
        })
    }
}

impl Iterator for Schedule {
    type Item = Step;

    fn next(&mut self) -> Option<Step> {
        self.draw(|_| true)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn steps(seed: u64, only: &[Kind], can_upgrade: bool) -> Vec<Step> {
        Schedule::new(seed, only, can_upgrade).take(200).collect()
    }

    #[test]
    fn the_seed_decides_the_steps() {
        assert_eq!(steps(1, &[], true), steps(1, &[], true));
        assert_ne!(steps(1, &[], true), steps(2, &[], true));
    }

    #[test]
    fn every_kind_occurs_before_one_repeats() {
        let all = Kind::value_variants().len();
        for seed in 0..50 {
            let first: BTreeSet<Kind> = steps(seed, &[], true)[..all].iter().map(|step| step.kind).collect();
            assert_eq!(first.len(), all, "seed {seed}");
        }
    }

    #[test]
    fn every_step_is_overlapped_and_every_pair_that_can_be_judged_occurs() {
        let mut played = BTreeSet::new();
        for seed in 0..300 {
            let mut schedule = Schedule::new(seed, &[], true);
            for _ in 0..20 {
                let first = schedule.next().unwrap().kind;
                played.insert((first, schedule.next_during(first).unwrap().1.kind));
            }
        }
        let kinds = Kind::value_variants();
        let pairs = kinds.iter().flat_map(|first| kinds.iter().map(|second| (*first, *second)));
        assert_eq!(played, pairs.filter(|(first, second)| first.may_overlap(*second)).collect());
        assert_eq!(Schedule::new(1, &[], true).one_at_a_time().next_during(Kind::Add), None);
    }

    #[test]
    fn the_number_of_machines_stays_within_its_bounds() {
        assert_eq!(steps(1, &[Kind::Remove], true).len(), usize::from(FIRST_MACHINES - SERVERS));
        assert_eq!(steps(1, &[Kind::Add], true).len(), usize::from(MOST_MACHINES - FIRST_MACHINES));
    }

    #[test]
    fn k3s_is_upgraded_once_and_only_with_a_next_release() {
        let upgrades = |can| steps(3, &[], can).iter().filter(|step| step.kind == Kind::Upgrade).count();
        assert_eq!((upgrades(true), upgrades(false)), (1, 0));
    }

    #[test]
    fn outages_are_shorter_and_longer_than_the_grace() {
        let cuts = steps(4, &[Kind::PowerCut], false);
        assert!(cuts.iter().any(|step| step.seconds < GRACE_SECONDS));
        assert!(cuts.iter().any(|step| step.seconds > GRACE_SECONDS));
    }

    #[test]
    fn steps_reach_every_machine_and_need_no_agent() {
        let cuts = steps(5, &[Kind::PowerCut], false);
        let hit = |agents: &[u8]| -> Vec<u8> {
            cuts.iter()
                .map(|step| *step.choose(&[1, 2, 3], agents))
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect()
        };
        assert_eq!(hit(&[4, 5]), [1, 2, 3, 4, 5]);
        assert_eq!(hit(&[]), [1, 2, 3]);
    }
}
