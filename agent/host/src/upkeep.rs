//! Checks repeatedly that the host still has the settings that a running k3s needs, and repairs them. A hardening
//! script, a restart of the network or a person may change them at any time, and k3s sets them only at its start.
//! A "row" is one such requirement, by its name in `ROWS`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_core::profile::{FORWARDING, IPV6_FORWARDING, Level, ROWS, Row, RowKind, SysctlValue, row};
use muster_core::types::{Instant, Known, Why};
use muster_sys::edge::net::metadata_block::MetadataBlock;
use muster_sys::edge::net::netif::routes::RouteTable;

use crate::facts::swap::parse_swaps;
use crate::facts::sysctl::collapse_whitespace;
use crate::probe::{
    default_route_interface, metadata_users, read_metadata_block, routes, switches, sysctl_value,
};
use crate::{HostError, HostRequirements, Machine, StepOutcome, StepReport, Tree, apply, plan, probe_with};

/// The pause between checks. Each reads some twenty small files of the kernel.
pub const UPKEEP_INTERVAL: Duration = Duration::from_secs(20);
/// How long a repair is reported.
const REPORT_DURATION: Duration = Duration::from_secs(3_600);
/// The pause before a failed repair is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(600);

/// The result of one check.
#[derive(Debug, Default)]
pub struct UpkeepCheck {
    /// Rows that were not in the state that k3s needs, and whose repair was tried.
    drifted: BTreeSet<&'static str>,
    /// Rows that are still wrong, but were left alone because their last repair failed a short time ago.
    in_backoff: BTreeSet<&'static str>,
    reports: Vec<StepReport>,
}

impl UpkeepCheck {
    pub fn without_repairs(in_backoff: BTreeSet<&'static str>) -> Self {
        Self { in_backoff, ..Self::default() }
    }
}

/// The recent repairs.
#[derive(Debug, Default)]
pub struct Upkeep {
    repairs: BTreeMap<&'static str, RepairRecord>,
}

#[derive(Debug)]
struct RepairRecord {
    times: u32,
    tried_at: Instant,
    /// The first step of the latest repair, in words.
    first_step: String,
    failure: Option<String>,
}

impl Upkeep {
    /// The rows whose repair failed within `RETRY_DELAY`, and is not tried again yet.
    pub fn rows_in_backoff(&self, now: Instant) -> BTreeSet<&'static str> {
        let is_in_backoff =
            |record: &RepairRecord| record.failure.is_some() && now - record.tried_at < RETRY_DELAY;
        self.repairs.iter().filter(|(_, record)| is_in_backoff(record)).map(|(row, _)| *row).collect()
    }

    /// Records the result of a check. True if there is anything new to report.
    pub fn record(&mut self, now: Instant, found: &UpkeepCheck) -> bool {
        let count_before = self.repairs.len();
        self.repairs.retain(|_, record| now - record.tried_at < REPORT_DURATION);
        // Forget a failed repair once its row is no longer wrong.
        self.repairs.retain(|row, record| {
            record.failure.is_none() || found.in_backoff.contains(row) || found.drifted.contains(row)
        });
        for &row in &found.drifted {
            let reports: Vec<&StepReport> = found.reports.iter().filter(|report| report.row == row).collect();
            let earlier_times = self.repairs.get(row).map_or(0, |record| record.times);
            let record = RepairRecord {
                times: earlier_times.saturating_add(1),
                tried_at: now,
                first_step: reports.first().map(|report| report.what.clone()).unwrap_or_default(),
                failure: find_failure(&reports),
            };
            self.repairs.insert(row, record);
        }
        !found.drifted.is_empty() || self.repairs.len() != count_before
    }

    /// Findings for a person: something on this machine works against k3s.
    pub fn faults(&self) -> Vec<Why> {
        self.repairs.iter().filter_map(|(name, record)| fault(row(name)?, record)).collect()
    }
}

/// Why the repair of a row failed, from the reports of its steps. `None` if it succeeded.
fn find_failure(reports: &[&StepReport]) -> Option<String> {
    // The plan had no step for this row.
    if reports.is_empty() {
        return Some("it cannot be set from here: muster doctor".to_owned());
    }
    reports.iter().find_map(|report| match &report.outcome {
        StepOutcome::Failed(cause) | StepOutcome::ChangedByOthers(cause) => Some(cause.clone()),
        StepOutcome::Done | StepOutcome::AlreadySo | StepOutcome::Kept(_) => None,
    })
}

fn fault(row: &Row, record: &RepairRecord) -> Option<Why> {
    let name = row.name;
    let subject = subject(row);
    let detail = match &record.failure {
        // Do not report a failure for a mere recommendation, such as swap that belongs to a container's host.
        Some(_) if row.level == Level::Recommended => return None,
        Some(cause) => format!("{subject} is not as k3s needs it, and Muster could not set it: {cause}"),
        None => {
            let RepairRecord { times, first_step, .. } = record;
            let times = if *times == 1 { String::new() } else { format!(", {times} times now") };
            format!(
                "something changed {subject} while k3s runs here; Muster set it back{times}: {first_step}"
            )
        }
    };
    let next = format!(
        "find what changes it: a hardening run, a file in /etc/sysctl.d, a restart of the network. To leave it to others: \
         host.skip = [\"{name}\"]"
    );
    Some(Why::with_rule_name(format!("host.{name}"), detail, next))
}

/// The subject of a row, for use in a sentence.
fn subject(row: &Row) -> &'static str {
    match row.kind {
        RowKind::Sysctl(key, _) => key,
        RowKind::Metadata | RowKind::MetadataUsers => "the block of the metadata service",
        _ => row.name,
    }
}

/// Checks once, and repairs the settings that a running k3s needs. If all is well, this reads a few files,
/// writes nothing and starts no process.
pub async fn repair<M: Machine>(
    machine: &mut M,
    wanted: &HostRequirements,
    rows_in_backoff: &BTreeSet<&'static str>,
) -> Result<UpkeepCheck, HostError> {
    let (in_backoff, mut drifted): (BTreeSet<_>, BTreeSet<_>) =
        list_drifted_rows(machine.tree(), wanted).into_iter().partition(|row| rows_in_backoff.contains(row));
    if drifted.is_empty() {
        return Ok(UpkeepCheck::without_repairs(in_backoff));
    }
    let facts = probe_with(machine.tree(), machine.scope(), wanted.data_dir.as_deref());
    let mut repair_plan = plan(&facts, wanted);
    repair_plan.steps.retain(|step| drifted.contains(step.row));
    // Drop the rows that somebody has fixed in the meantime.
    drifted.retain(|name| {
        repair_plan.rows.iter().any(|row| row.row == *name && row.verdict != super::HostVerdict::Ok)
    });
    let reports = apply(machine, &repair_plan).await?;
    for report in &reports {
        tracing::warn!(row = %report.row, outcome = ?report.outcome, "changed while k3s runs: {}", report.what);
    }
    Ok(UpkeepCheck { drifted, in_backoff, reports })
}

/// Rows that are watched: sysctls without which pods lose their network, swap, and the metadata block.
fn is_watched(row: &Row) -> bool {
    matches!(
        (row.kind, row.level),
        (RowKind::Sysctl(..), Level::Needed)
            | (RowKind::Swap | RowKind::Metadata | RowKind::MetadataUsers, _)
    )
}

/// The watched rows that are not met. An unreadable value does not count as changed.
pub fn list_drifted_rows(tree: &Tree, wanted: &HostRequirements) -> BTreeSet<&'static str> {
    let is_required = |row: &&Row| is_watched(row) && wanted.requires(row) && !wanted.skips(row);
    let has_drifted = |row: &&Row| match row.kind {
        RowKind::Sysctl(key, SysctlValue::Exactly(wanted_value)) => {
            sysctl_value(tree, key).yes().is_some_and(|value| collapse_whitespace(value) != wanted_value)
                || is_interface_forwarding_off(key, tree, wanted)
        }
        RowKind::Swap => tree
            .read_text("/proc/swaps")
            .yes()
            .is_some_and(|text| parse_swaps(text).is_ok_and(|all| !all.is_empty())),
        RowKind::Metadata => {
            read_metadata_block(tree).yes().is_some_and(|block| *block != MetadataBlock::Complete)
        }
        RowKind::MetadataUsers => {
            metadata_users::read_block(tree).yes().is_some_and(|block| *block != MetadataBlock::Complete)
        }
        _ => false,
    };
    ROWS.iter().filter(is_required).filter(has_drifted).map(|row| row.name).collect()
}

/// Whether forwarding is off for an interface by which packets of pods come in.
fn is_interface_forwarding_off(key: &str, tree: &Tree, wanted: &HostRequirements) -> bool {
    if !matches!(key, FORWARDING | IPV6_FORWARDING) {
        return false;
    }
    let Known::Yes(forwarding_sysctls) = switches(tree) else { return false };
    let [v4, v6] =
        [RouteTable::V4, RouteTable::V6].map(|table| default_route_interface(&routes(tree, table)));
    let node_interface = wanted.interface.as_ref().or(v4.yes()).or(v6.yes()).map(String::as_str);
    !super::plan::list_disabled_among(key, &forwarding_sysctls, node_interface).is_empty()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use muster_sys::edge::fs;

    use super::*;
    use crate::testing::{PlayedMachine, copy_of, put};
    use crate::{prepare, revert};

    const VM: &str = "debian-12.cloud-vm.by-hand";

    fn run<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
    }

    fn serving() -> HostRequirements {
        HostRequirements { k3s_version: "v1.33.1+k3s1".into(), k3s_runs: true, ..HostRequirements::default() }
    }

    fn value(root: &Path, path: &str) -> String {
        fs::read_text(&root.join(path)).unwrap().unwrap().trim().to_owned()
    }

    #[test]
    fn what_is_switched_off_under_a_running_k3s_is_set_again_and_told_for_a_while() {
        let tree = copy_of(VM);
        put(tree.path(), "/proc/sys/net/ipv4/conf/default/forwarding", "1\n");
        put(tree.path(), "/proc/sys/net/ipv4/conf/eth0/forwarding", "1\n");
        let mut machine = PlayedMachine::new(tree.path());
        run(prepare(&mut machine, &serving())).unwrap();
        let mut upkeep = Upkeep::default();
        let mut now = Instant::from_secs(100);
        let look = |machine: &mut PlayedMachine, upkeep: &mut Upkeep, now| {
            let found = run(repair(machine, &serving(), &upkeep.rows_in_backoff(now))).unwrap();
            upkeep.record(now, &found)
        };
        let changes = machine.changes;
        assert!(!look(&mut machine, &mut upkeep, now) && upkeep.faults().is_empty());
        assert_eq!(machine.changes, changes, "all is well: nothing is written");
        let journal = fs::read(&machine.journal_path()).unwrap();
        for times in 1..=3 {
            for (path, off) in
                [("proc/sys/net/ipv4/ip_forward", "0"), ("proc/sys/net/bridge/bridge-nf-call-iptables", "0")]
            {
                put(tree.path(), path, off);
            }
            now += Duration::from_secs(60);
            assert!(look(&mut machine, &mut upkeep, now));
            assert_eq!(value(tree.path(), "proc/sys/net/ipv4/ip_forward"), "1");
            let why = upkeep.faults();
            assert_eq!(why.len(), 2, "{why:?}");
            assert_eq!(why[0].rule, "host.sysctl.net.bridge.bridge-nf-call-iptables");
            assert_eq!(why[1].detail.contains("3 times"), times == 3, "{why:?}");
        }
        assert_eq!(
            fs::read(&machine.journal_path()).unwrap(),
            journal,
            "the journal grows with every quarrel"
        );
        // The switch of one interface alone, with the one for all still on.
        put(tree.path(), "/proc/sys/net/ipv4/conf/eth0/forwarding", "0\n");
        now += UPKEEP_INTERVAL;
        assert!(look(&mut machine, &mut upkeep, now));
        assert_eq!(value(tree.path(), "proc/sys/net/ipv4/conf/eth0/forwarding"), "1");
        // The setting is no longer being changed.
        now += REPORT_DURATION;
        assert!(look(&mut machine, &mut upkeep, now) && upkeep.faults().is_empty());
        let reports = run(revert(&mut machine)).unwrap();
        assert!(reports.iter().all(StepReport::succeeded), "{reports:#?}");
    }

    #[test]
    fn what_cannot_be_set_is_told_and_not_tried_at_every_look() {
        let tree = copy_of(VM);
        let mut machine = PlayedMachine::new(tree.path());
        run(prepare(&mut machine, &serving())).unwrap();
        put(tree.path(), "/proc/sys/net/ipv4/ip_forward", "0\n");
        put(tree.path(), "/proc/self/mountinfo", "30 22 0:5 / /proc/sys ro - proc proc rw\n");
        let mut upkeep = Upkeep::default();
        let now = Instant::from_secs(100);
        let found = run(repair(&mut machine, &serving(), &upkeep.rows_in_backoff(now))).unwrap();
        assert!(upkeep.record(now, &found));
        let why = upkeep.faults();
        assert!(why[0].detail.starts_with("net.ipv4.ip_forward is not as k3s needs it"), "{why:?}");
        let soon = now + UPKEEP_INTERVAL;
        assert_eq!(upkeep.rows_in_backoff(soon), ["sysctl.net.ipv4.ip_forward"].into());
        let found = run(repair(&mut machine, &serving(), &upkeep.rows_in_backoff(soon))).unwrap();
        assert!(!upkeep.record(soon, &found) && upkeep.faults() == why);
        assert!(upkeep.rows_in_backoff(now + RETRY_DELAY).is_empty());
        put(tree.path(), "/proc/sys/net/ipv4/ip_forward", "1\n");
        let found = run(repair(&mut machine, &serving(), &upkeep.rows_in_backoff(soon))).unwrap();
        assert!(upkeep.record(soon, &found) && upkeep.faults().is_empty(), "a person has set it");
    }

    #[test]
    fn a_proc_of_its_own_opens_no_setting_that_the_container_may_not_change() {
        let tree = copy_of(VM);
        let mut machine = PlayedMachine::new(tree.path());
        run(prepare(&mut machine, &serving())).unwrap();
        put(tree.path(), "/proc/sys/kernel/panic", "0\n");
        put(tree.path(), "/proc/sys/net/ipv4/ip_forward", "0\n");
        let container = "30 22 0:5 / /proc rw - proc proc rw\n31 30 0:5 /sys /proc/sys ro - proc proc rw\n\
                         32 31 0:5 /sys/net /proc/sys/net rw - proc proc rw\n";
        put(tree.path(), "/proc/1/mountinfo", container);
        put(tree.path(), "/proc/self/mountinfo", "40 22 0:6 / /proc rw - proc proc rw\n");
        run(repair(&mut machine, &serving(), &BTreeSet::new())).unwrap();
        assert_eq!(value(tree.path(), "proc/sys/kernel/panic"), "0", "it is the machine outside's");
        assert_eq!(value(tree.path(), "proc/sys/net/ipv4/ip_forward"), "1");
    }

    #[test]
    fn rows_that_are_left_to_others_are_not_watched() {
        let tree = copy_of(VM);
        put(tree.path(), "/proc/sys/net/ipv4/ip_forward", "0\n");
        put(tree.path(), "/proc/swaps", "Filename Type Size Used Priority\n/swapfile file 1 0 -2\n");
        let names = ["sysctl.net.ipv4.ip_forward", "swap"];
        let all = list_drifted_rows(&Tree::new(tree.path()), &serving());
        assert!(names.iter().all(|name| all.contains(name)), "{all:?}");
        let skip = names.map(ToOwned::to_owned).into();
        let left = list_drifted_rows(&Tree::new(tree.path()), &HostRequirements { skip, ..serving() });
        assert!(names.iter().all(|name| !left.contains(name)), "{left:?}");
    }
}
