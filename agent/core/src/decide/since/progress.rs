//! Updates the fields of `Watch` that show whether this machine is stuck on its way to Ready: the count of failed
//! joins, and since when it has been stalled, hung or not serving. `track_since` starts or clears such a timer.

use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use super::track_since;
use crate::decide::facts::{Binary, K3sSeen, UnitSeen, Watch};
use crate::gossip::PeerView;
use crate::k3s::damage::DamageSeen;
use crate::ledger::{Data, Record};
use crate::types::{Instant, Known};

/// A machine must stay Ready for this long before its count of failed joins is reset.
const SETTLE_PERIOD: Duration = Duration::from_secs(60);

/// The facts of the previous tick.
#[derive(Debug, Clone, Default)]
pub(super) struct Progress {
    discard_count: Option<u64>,
    ready_since: Option<Instant>,
    stage: Option<Stage>,
    copying: DatabaseCopying,
}

/// A stage on the way to Ready. Any change of it counts as progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stage {
    data: Discriminant<Data>,
    has_serving_peer: bool,
}

/// Detects that a starting k3s is still copying etcd's database, so that a slow start is not taken for a hang.
#[derive(Debug, Clone, Default)]
struct DatabaseCopying {
    /// The size of the copies at the previous tick, in steps of `STEP_BYTES`.
    last_steps: u64,
    /// All growth so far, including that of copies which a restart has deleted.
    total_steps: u64,
}

impl DatabaseCopying {
    /// Progress is counted in steps of this size. A smaller database loads within the usual time on any disk.
    const STEP_BYTES: u64 = 64 << 20;
    /// A start needs up to three copies. A k3s that writes many more is in a restart loop, which is no progress.
    const MAX_COPIES: u64 = 4;

    /// Records the size of the copies, and returns whether they have made progress since the previous tick.
    fn record_size(&mut self, files: &DamageSeen) -> bool {
        let steps = files.copied_bytes / Self::STEP_BYTES;
        let new_steps = steps.saturating_sub(self.last_steps);
        self.last_steps = steps;
        self.total_steps += new_steps;

        let steps_per_copy = files.etcd_bytes / Self::STEP_BYTES;
        new_steps > 0 && self.total_steps <= Self::MAX_COPIES * steps_per_copy
    }
}

impl Progress {
    pub(super) fn update(
        &mut self,
        watch: &mut Watch,
        now: Instant,
        view: &PeerView,
        record: &Record,
        k3s: &K3sSeen,
    ) {
        let is_ready = k3s.ready == Known::Yes(true) && k3s.voter != Known::Yes(false);
        let has_serving_peer = view.live().any(|claim| claim.serves());
        let is_excused = has_reason_to_wait(k3s);
        self.count_failed_joins(watch, now, record, is_ready);

        let stage = Stage { data: discriminant(&record.data), has_serving_peer };
        let previous_stage = self.stage.replace(stage);
        let is_stalled = record.certificate.is_some() && !is_ready && previous_stage == Some(stage);
        track_since(&mut watch.stalled_since, now, is_stalled && !is_excused);

        // `served_ca` is unknown if k3s does not even answer a request for `/cacerts`.
        let shows_no_life = k3s.served_ca.is_unknown() && !is_ready && !k3s.votes();
        let is_hung = shows_no_life && (is_started(&k3s.server_unit) || is_started(&k3s.agent_unit));
        track_since(&mut watch.hung_since, now, is_hung);

        let fails_to_serve = record.is_member_server() && is_started(&k3s.server_unit) && !k3s.serves();
        track_since(&mut watch.not_serving_since, now, fails_to_serve && has_serving_peer && !is_excused);

        if is_hung || fails_to_serve {
            self.restart_timers_if_copying(watch, now, &k3s.damage);
        } else {
            self.copying = DatabaseCopying::default();
        }
    }

    fn count_failed_joins(&mut self, watch: &mut Watch, now: Instant, record: &Record, is_ready: bool) {
        // The ledger counts how often k3s's data was discarded (moved aside). An increase counts as a failed join.
        let previous_discard_count = self.discard_count.replace(record.discarded);
        if previous_discard_count.is_some_and(|previous| previous < record.discarded) {
            watch.failed_joins += 1;
            watch.discarded_at = now;
        }

        track_since(&mut self.ready_since, now, is_ready);
        let has_stayed_ready = self.ready_since.is_some_and(|since| now >= since + SETTLE_PERIOD);
        if record.certificate.is_none() || has_stayed_ready {
            watch.failed_joins = 0;
        }
    }

    /// A k3s that is still copying etcd's database is slow, and not hung.
    fn restart_timers_if_copying(&mut self, watch: &mut Watch, now: Instant, files: &DamageSeen) {
        let has_progressed = self.copying.record_size(files);
        if !has_progressed {
            return;
        }

        watch.etcd_load_progressed_at = Some(now);
        if let Some(since) = &mut watch.hung_since {
            *since = now;
        }
        if let Some(since) = &mut watch.not_serving_since {
            *since = now;
        }
    }
}

fn has_reason_to_wait(k3s: &K3sSeen) -> bool {
    matches!(k3s.binary, Binary::Fetching { .. }) || k3s.stopped_by_hand || k3s.missing_mount.is_some()
}

fn is_started(unit: &Known<UnitSeen>) -> bool {
    unit.yes().is_some_and(|unit| *unit != UnitSeen::Inactive)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::tests::quiet;
    use crate::founding::testing::certificate;

    /// Feeds one tick a second. Each has the number of discards so far, and whether the Node is Ready.
    fn watched(ticks: &[(u64, bool)]) -> Watch {
        let (mut progress, mut watch) = (Progress::default(), Watch::default());
        for (second, &(discarded, ready)) in (0..).zip(ticks) {
            let record = Record { certificate: Some(certificate(2)), discarded, ..Record::new("lab") };
            let k3s = K3sSeen { ready: Known::Yes(ready), ..quiet() };
            progress.update(&mut watch, Instant::from_secs(second), &PeerView::default(), &record, &k3s);
        }
        watch
    }

    /// For how many minutes a silent k3s counts as hung, if its copy has these sizes, one each minute.
    fn count_hung_minutes(etcd_mib: u64, copied_mib: impl Iterator<Item = u64>) -> u64 {
        let mut progress = Progress::default();
        let mut watch = Watch::default();
        let mut now = Instant::ZERO;
        let mut k3s = quiet();
        k3s.server_unit = Known::Yes(UnitSeen::Starting);
        k3s.served_ca = Known::unknown("the CA", "no answer");
        k3s.damage.etcd_bytes = etcd_mib << 20;

        for mib in copied_mib {
            now += Duration::from_secs(60);
            k3s.damage.copied_bytes = mib << 20;
            progress.update(&mut watch, now, &PeerView::default(), &Record::new("lab"), &k3s);
        }
        (now - watch.hung_since.unwrap()).as_secs() / 60
    }

    #[test]
    fn a_growing_copy_of_etcd_is_progress_unless_it_keeps_beginning_again() {
        let copy = || (1..=128).map(|minute| minute * 64);

        assert_eq!(count_hung_minutes(8_192, copy().chain(copy())), 0);
        assert_eq!(count_hung_minutes(8_192, copy().chain([8_192; 50])), 50);
        assert!(count_hung_minutes(8_192, copy().cycle().take(6 * 128)) > 128);
        assert_eq!(count_hung_minutes(20, [0, 10, 20].into_iter()), 2);
    }

    #[test]
    fn only_discards_since_the_agent_started_count() {
        let watch = watched(&[(7, false), (8, false), (9, false), (9, false)]);
        assert_eq!((watch.failed_joins, watch.discarded_at), (2, Instant::from_secs(2)));
    }

    #[test]
    fn a_moment_of_being_ready_ends_the_wait_but_not_the_series() {
        let watch = watched(&[(0, false), (1, false), (1, true), (1, false), (1, false)]);
        assert_eq!((watch.failed_joins, watch.stalled_since), (1, Some(Instant::from_secs(3))));
    }

    #[test]
    fn a_minute_of_being_ready_ends_the_series() {
        let ticks = [[(0, false), (1, false)].as_slice(), &[(1, true); 61]].concat();
        assert_eq!(watched(&ticks).failed_joins, 0);
    }
}
