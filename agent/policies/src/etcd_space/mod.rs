//! Keeps etcd below its quota. Compaction drops old revisions on all members. Defragmentation then shrinks the
//! file of one member, which answers nobody meanwhile. Neither changes a current value.
//!
//! Defragmentation normally waits for this server's turn, which a Lease gives to one server at a time. Under the
//! alarm `NOSPACE` no Lease can be written, so the servers agree on an order through their claims. Kubernetes
//! cannot end that alarm by itself, because its own compaction begins with a write.

mod step;

use std::time::Duration;

use muster_core::config::Settings;
use muster_core::decide::admission::Operation;
use muster_core::decide::change::turn_waits::restarted_within;
use muster_core::decide::heal::quorum::{restart_stops_api, voters};
use muster_core::feature::{Condition, Due, Feature, RequiredServers, Situation, View, Work};
use muster_core::gossip::{Claim, Defragmentation, Role};
use muster_core::types::{Datastore, Instant, Rule, mebibytes};

pub use step::SpaceStep;

// Percentages of the quota.
const NEARLY_FULL_PERCENT: u64 = 80;
/// An alarm is not cleared above this size, because the next writes would raise it again.
const FULL_PERCENT: u64 = 95;
/// The growth after which a step is repeated.
const GROWTH_PERCENT: u64 = 5;
/// The free space that justifies a defragmentation.
const WORTH_FREEING_PERCENT: u64 = 10;

/// How long a server gossips that it will defragment, before it begins. All servers see the alarm at once, so they
/// need this time to learn which of them goes first: the one with the lowest node ID.
const ANNOUNCE_TIME: Duration = Duration::from_secs(3);
/// The least time between routine defragmentations. A day is enough, because etcd reuses free pages.
const TURN_INTERVAL: Duration = Duration::from_secs(86_400);
/// How soon defragmentation is repeated under the alarm, to free objects that were deleted meanwhile.
const ALARM_INTERVAL: Duration = Duration::from_secs(120);
/// How often a nearly full database is searched for the kinds of object that take the most space.
const MEASURE_INTERVAL: Duration = Duration::from_secs(3_600);

/// etcd's use of space, and Muster's recent steps on this server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EtcdSpace {
    pub usage: Option<Usage>,
    pub alarms: Vec<Alarm>,
    pub running: Option<SpaceStep>,
    /// Whether a failed step is in its backoff. Other servers may go first meanwhile.
    pub is_backing_off: bool,
    least_use_since_compaction: Option<u64>,
    defragmented: Option<Defragmented>,
    measured_at: Option<Instant>,
    /// Since when this server has waited to defragment under the alarm.
    waiting_since: Option<Instant>,
}

impl Feature for EtcdSpace {
    const NAME: &str = "etcd_space";
    type Step = SpaceStep;
    type Claim = Defragmentation;

    fn plan(seen: View<'_, Self>, _: &Settings, situation: Situation<'_>) -> Work<SpaceStep> {
        if situation.remains_server { Work::of(next_step(seen)) } else { Work::default() }
    }

    fn claim(seen: View<'_, Self>, _: Role) -> Option<Defragmentation> {
        claim_defragmentation(seen)
    }

    fn report_condition(&self, condition: &mut Condition) {
        condition.is_etcd_full = self.has_alarm();
    }

    fn find_due(seen: View<'_, Self>, _: Role) -> Option<Due<SpaceStep>> {
        find_due_defragmentation(seen)
    }
}

/// The size of the local member's database, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    pub file: u64,
    /// The size without free pages. Under the alarm it may be too high, because only writes update it.
    pub in_use: u64,
    pub quota: u64,
    pub revision: u64,
}

impl Usage {
    fn percent_of_quota(self, share: u64) -> u64 {
        self.quota / 100 * share
    }

    pub fn is_nearly_full(self) -> bool {
        self.file > self.percent_of_quota(NEARLY_FULL_PERCENT)
    }

    pub fn is_data_near_quota(self) -> bool {
        self.in_use > self.percent_of_quota(NEARLY_FULL_PERCENT)
    }

    fn free(self) -> u64 {
        self.file.saturating_sub(self.in_use)
    }

    fn is_fragmented(self) -> bool {
        self.is_nearly_full() && self.free() >= self.percent_of_quota(WORTH_FREEING_PERCENT)
    }
}

/// One member's alarm `NOSPACE`. It stops the writes of all members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Alarm {
    pub member: u64,
    /// `None` if the member was removed.
    pub node: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Defragmented {
    at: Instant,
    usage_after: Usage,
}

impl EtcdSpace {
    pub fn has_alarm(&self) -> bool {
        !self.alarms.is_empty()
    }

    pub fn record_reading(&mut self, now: Instant, usage: Option<Usage>, alarms: Vec<Alarm>) {
        self.usage = usage;
        self.alarms = alarms;

        if let Some(usage) = usage
            && let Some(least) = self.least_use_since_compaction
        {
            self.least_use_since_compaction = Some(least.min(usage.in_use));
        }

        if self.is_idle() && usage.is_some_and(|usage| self.needs_urgent_defragmentation(now, usage)) {
            self.waiting_since.get_or_insert(now);
        } else {
            self.waiting_since = None;
        }
    }

    fn is_idle(&self) -> bool {
        self.running.is_none() && !self.is_backing_off
    }

    /// Whether the alarm is raised, and a defragmentation here may help.
    fn needs_urgent_defragmentation(&self, now: Instant, usage: Usage) -> bool {
        if !self.has_alarm() || !usage.is_nearly_full() {
            return false;
        }
        let Some(last) = self.defragmented else { return true };

        let has_grown = usage.file >= last.usage_after.file + usage.percent_of_quota(GROWTH_PERCENT);
        let has_new_writes = usage.revision != last.usage_after.revision && now >= last.at + ALARM_INTERVAL;
        has_grown || has_new_writes || usage.is_fragmented()
    }

    /// Ends the running step. `usage` was read after the step.
    pub fn record_success(&mut self, now: Instant, usage: Usage) {
        match self.running.take() {
            Some(SpaceStep::Compact) => {
                self.least_use_since_compaction = Some(usage.in_use);
                self.measured_at = None;
            }
            Some(SpaceStep::Defragment) => {
                self.least_use_since_compaction = Some(usage.in_use);
                self.defragmented = Some(Defragmented { at: now, usage_after: usage });
                self.measured_at = None;
            }
            Some(SpaceStep::Measure) => self.measured_at = Some(now),
            Some(SpaceStep::Disarm { .. }) | None => {}
        }
    }
}

/// Whether Muster frees space on this machine, or only reports.
pub fn is_enabled(seen: View<'_, EtcdSpace>) -> bool {
    seen.record.is_member_server()
        && seen.record.pending_adoption_step().is_none()
        && !seen.k3s.damage.is_healing_off
}

/// The usage, unless no step may begin now.
fn usage_to_act_on(seen: View<'_, EtcdSpace>) -> Option<Usage> {
    let space = seen.own;
    if !is_enabled(seen) || !space.is_idle() {
        return None;
    }
    space.usage
}

/// The next step that needs no turn. k3s need not be Ready, because under the alarm it is in a crash loop.
fn next_step(seen: View<'_, EtcdSpace>) -> Option<SpaceStep> {
    let space = seen.own;
    let usage = usage_to_act_on(seen)?;

    if let Some(since) = space.waiting_since {
        return is_first_to_defragment(seen, since).then_some(SpaceStep::Defragment);
    }
    if let Some(alarm) = find_alarm_to_clear(seen, usage) {
        return Some(SpaceStep::Disarm { member: alarm.member });
    }
    if !usage.is_data_near_quota() {
        return None;
    }

    // Compact again only after growth, because each compaction forces lagging clients to list again.
    let growth = usage.percent_of_quota(GROWTH_PERCENT);
    if space.least_use_since_compaction.is_none_or(|least| usage.in_use >= least + growth) {
        return Some(SpaceStep::Compact);
    }
    let is_measurement_due = space.measured_at.is_none_or(|at| seen.age(at) >= MEASURE_INTERVAL);
    is_measurement_due.then_some(SpaceStep::Measure)
}

/// Whether this server, which waits to defragment under the alarm, may begin. A single server begins at once.
fn is_first_to_defragment(seen: View<'_, EtcdSpace>, waiting_since: Instant) -> bool {
    if seen.other_servers().next().is_none() {
        return true;
    }
    let goes_first = |other: &Claim| match other.restart.defragmentation {
        Some(Defragmentation::Waits) => other.owner < seen.node.id,
        Some(Defragmentation::Runs | Defragmentation::Unknown) => true,
        None => false,
    };
    seen.age(waiting_since) >= ANNOUNCE_TIME && !seen.other_servers().any(goes_first)
}

/// An alarm that this server may clear: its own, or that of a member that is unreachable or removed. Clearing is
/// safe, because a member that is still full raises its alarm again.
fn find_alarm_to_clear(seen: View<'_, EtcdSpace>, usage: Usage) -> Option<&Alarm> {
    let do_others_defragment = seen.other_servers().any(|other| other.restart.defragmentation.is_some());
    if do_others_defragment || usage.file > usage.percent_of_quota(FULL_PERCENT) {
        return None;
    }

    let is_of_another_voter = |alarm: &Alarm| {
        seen.other_servers().any(|other| other.votes() && alarm.node.as_ref() == Some(&other.name))
    };
    seen.own.alarms.iter().find(|alarm| !is_of_another_voter(alarm))
}

fn claim_defragmentation(seen: View<'_, EtcdSpace>) -> Option<Defragmentation> {
    let space = seen.own;
    if space.running == Some(SpaceStep::Defragment) {
        return Some(Defragmentation::Runs);
    }
    (is_enabled(seen) && space.waiting_since.is_some()).then_some(Defragmentation::Waits)
}

/// Asks for a turn if the file is fragmented. The turn normally restarts k3s: the clients move to other servers, and
/// k3s defragments etcd as it starts. With fewer than three voters the API would be down during that start, so the
/// running member is defragmented instead.
fn find_due_defragmentation(seen: View<'_, EtcdSpace>) -> Option<Due<SpaceStep>> {
    let space = seen.own;
    let usage = usage_to_act_on(seen)?;
    let had_its_turn = restarted_within(seen.shared(), TURN_INTERVAL)
        || space.defragmented.is_some_and(|last| seen.age(last.at) < TURN_INTERVAL);
    if !usage.is_fragmented() || space.has_alarm() || had_its_turn {
        return None;
    }

    let defragments_in_place = restart_stops_api(voters(seen.core.members()).count());
    let busy_server = seen.other_servers().find(|other| other.restart.defragmentation.is_some());
    Some(Due {
        operation: Operation::Restart,
        rule: Rule::EtcdDefragmentation,
        detail: format!(
            "{} of the {} in etcd's file are free",
            mebibytes(usage.free()),
            mebibytes(usage.file)
        ),
        fix: "Muster defragments it; pods keep running",
        hold: busy_server.map(|other| format!("waits until {} is defragmented", other.name).into()),
        required_servers: RequiredServers::All,
        act: defragments_in_place.then_some(SpaceStep::Defragment),
    })
}

/// Whether this machine reads the size of etcd's database. A full etcd answers even while k3s cannot start.
pub fn is_watched(seen: View<'_, EtcdSpace>) -> bool {
    seen.record.is_member_server() && seen.core.datastore() == Datastore::Etcd && seen.core.runs(Role::Server)
}

#[cfg(test)]
mod tests;
