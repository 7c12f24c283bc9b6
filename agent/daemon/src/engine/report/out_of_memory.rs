//! Detects that the machine, or the cgroup of all its pods, has run out of memory, and whether k3s died of that.

use std::path::Path;
use std::time::Duration;

use muster_core::status::StatusOutOfMemory;
use muster_core::types::Instant;
use muster_sys::edge::systemd::{InitKind, UnitState};
use muster_sys::edge::{clock, exec, fs};

use crate::engine::tasks::{Output, Sensor};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const LOG_TIMEOUT: Duration = Duration::from_secs(20);
const REPORT_PERIOD: Duration = Duration::from_secs(86_400);
/// A crash of k3s within this time of a memory shortage is attributed to the shortage.
const CAUSE_WINDOW: Duration = Duration::from_secs(120);
/// The memory pressure (PSI, `full avg10`) from which the machine counts as stalled, in percent.
const STALL_PERCENT: f64 = 25.0;

/// The signs of a memory shortage that Linux has shown. Times count from the boot.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Shortage {
    /// The time of the last OOM kill, and the name of the killed process.
    last_kill: Option<(Instant, String)>,
    /// The last weaker sign: the machine stalled, or an OOM kill was counted that the kernel's log does not show.
    last_hint_at: Option<Instant>,
}

pub(crate) struct ShortageCheck {
    init: InitKind,
    /// The kernel's count of OOM kills at the last check.
    kill_count: Option<u64>,
}

impl ShortageCheck {
    pub(crate) fn new(init: InitKind) -> Self {
        Self { init, kill_count: None }
    }

    /// Uses the journal under systemd, because the unit's sandbox forbids `dmesg`. Most containers have no log.
    async fn read_kernel_log(&self) -> String {
        let boot = clock::boot_id().yes().map_or_else(|| "0".to_owned(), |id| id.replace('-', ""));
        let (program, args): (_, &[_]) = match self.init {
            InitKind::Systemd => ("journalctl", &["-kq", "-b", &boot, "-n", "3000", "-o", "short-monotonic"]),
            InitKind::OpenRc => ("dmesg", &[]),
        };
        exec::run(program, args, LOG_TIMEOUT).await.map(|output| output.stdout).unwrap_or_default()
    }
}

impl Sensor for ShortageCheck {
    type Reading = Shortage;

    async fn read(&mut self, output: &Output<Shortage>) -> Duration {
        let read = |path| {
            fs::known_text(Path::new(path)).assume_absent("it only affects a warning").unwrap_or_default()
        };
        let mut shortage = output.peek(Clone::clone);
        if is_stalled(&read("/proc/pressure/memory")) {
            shortage.last_hint_at = Some(clock::now());
        }

        let kill_count =
            read("/proc/vmstat").lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok());
        let before = std::mem::replace(&mut self.kill_count, kill_count);
        if kill_count.unwrap_or(0) > before.unwrap_or(0) {
            // The journal gets the kernel's report a moment later.
            tokio::time::sleep(Duration::from_secs(1)).await;
            let log = self.read_kernel_log().await;
            // Ignore kills from before PID 1 started, because a container's kernel is older than the container.
            let uptime = clock::process_seconds(1).map(|seconds| Duration::from_secs(seconds.unsigned_abs()));
            let booted = clock::now() - uptime.unwrap_or(Duration::MAX);
            let logged_kill = log.lines().rev().find_map(parse_kill).filter(|(at, _)| *at >= booted);
            shortage.last_kill = logged_kill.or(shortage.last_kill);
            // The first check counts all kills since the boot, so it cannot tell whether an unlogged kill is recent.
            if before.is_some() && !log.contains("oom-kill:") {
                shortage.last_hint_at = Some(clock::now());
            }
        }

        output.amend(|reading| *reading = shortage);
        CHECK_INTERVAL
    }
}

fn is_stalled(pressure: &str) -> bool {
    let share = |line: &str| line.strip_prefix("full avg10=")?.split(' ').next()?.parse::<f64>().ok();
    pressure.lines().find_map(share).is_some_and(|share| share >= STALL_PERCENT)
}

/// Reads the kernel's summary of a kill. A container or a service that exceeds its own limit does not count.
fn parse_kill(line: &str) -> Option<(Instant, String)> {
    let (head, fields) = line.split_once("oom-kill:")?;
    let field = |name: &str| fields.split(',').find_map(|field| field.strip_prefix(name));
    let holds_all_pods =
        |cgroup: &str| matches!(cgroup.rsplit('/').next(), Some("kubepods" | "kubepods.slice"));
    // The field is missing if the whole machine ran out of memory.
    if field("oom_memcg=").is_some_and(|cgroup| !holds_all_pods(cgroup)) {
        return None;
    }

    // The line begins with the time since the boot, as in `[ 1234.567890]`.
    let (_, timestamp) = head.split_once('[')?;
    let (seconds, _) = timestamp.split_once('.')?;
    let killed_at = Instant::from_secs(seconds.trim().parse().ok()?);
    let victim = field("task=")?.replace(char::is_control, "");
    Some((killed_at, victim))
}

/// Tracks crashes of k3s, and which of them coincide with a memory shortage.
#[derive(Debug, Default)]
pub(crate) struct K3sDeaths {
    restarts: Option<u32>,
    last_crash_at: Option<Instant>,
    last_oom_crash_at: Option<Instant>,
}

impl K3sDeaths {
    pub(crate) fn record(&mut self, now: Instant, unit: Option<&UnitState>, shortage: &Shortage) {
        if let Some(unit) = unit {
            let restarts_before = self.restarts.replace(unit.restarts);
            if restarts_before.is_some_and(|before| unit.restarts > before) {
                self.last_crash_at = Some(now);
            }
            if unit.result == "oom-kill" && unit.main_pid == 0 {
                self.last_oom_crash_at = Some(now);
            }
        }

        let Some(crashed_at) = self.last_crash_at else { return };
        let signs = [shortage.last_kill.as_ref().map(|(at, _)| *at), shortage.last_hint_at];
        if signs.iter().flatten().any(|at| at.abs_diff(crashed_at) <= CAUSE_WINDOW) {
            self.last_oom_crash_at = self.last_oom_crash_at.max(Some(crashed_at));
        }
    }

    pub(crate) fn status(&self, now: Instant, shortage: &Shortage) -> Option<StatusOutOfMemory> {
        let is_recent = |at: &Instant| now - *at < REPORT_PERIOD;
        let (killed_at, victim) = shortage.last_kill.clone().filter(|(at, _)| is_recent(at)).unzip();
        let crashed_at = self.last_oom_crash_at.filter(is_recent);
        let latest_at = killed_at.max(crashed_at)?;

        let seconds = (now - latest_at).as_secs();
        Some(StatusOutOfMemory { seconds, victim, has_k3s_died: crashed_at.is_some() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Instant {
        Instant::from_secs(seconds)
    }

    #[test]
    fn only_a_shortage_of_the_machine_or_of_all_pods_counts() {
        let last_kill = |scope: &str| {
            parse_kill(&format!(
                "[ 1234.567890] node1 kernel: oom-kill:constraint=X,nodemask=(null),cpuset=a,mems_allowed=0,{scope},\
                 task_memcg=/kubepods.slice/a.slice/b.scope,task=java,pid=7,uid=0"
            ))
        };

        for scope in ["global_oom", "oom_memcg=/kubepods.slice", "oom_memcg=/kubepods"] {
            assert_eq!(last_kill(scope), Some((at(1_234), "java".to_owned())), "{scope}");
        }
        assert_eq!(last_kill("oom_memcg=/kubepods.slice/a.slice"), None);
        assert_eq!(parse_kill("[ 1.0] eth0: link is up"), None);

        let pressure = |full: &str| format!("some avg10=90.00 avg60=1.00\nfull avg10={full} avg60=1.00\n");
        assert!(is_stalled(&pressure("61.20")) && !is_stalled(&pressure("0.31")) && !is_stalled(""));
    }

    #[test]
    fn a_death_of_k3s_is_told_for_a_day_if_memory_was_short_at_that_time() {
        for (last_hint_at, is_told) in [(None, false), (Some(100), false), (Some(990), true)] {
            let (mut deaths, shortage) =
                (K3sDeaths::default(), Shortage { last_kill: None, last_hint_at: last_hint_at.map(at) });
            for (second, restarts) in [(900, 2), (1_000, 3), (2_000, 3)] {
                deaths.record(at(second), Some(&UnitState { restarts, ..UnitState::default() }), &shortage);
            }

            let told = StatusOutOfMemory { seconds: 1_000, victim: None, has_k3s_died: true };
            assert_eq!(deaths.status(at(2_000), &shortage), is_told.then_some(told));
            assert_eq!(deaths.status(at(1_000) + REPORT_PERIOD, &shortage), None);
        }
    }

    #[test]
    fn systemd_blames_memory_only_for_a_k3s_that_it_has_killed_and_that_is_down() {
        for (result, main_pid, has_died) in
            [("oom-kill", 0, true), ("oom-kill", 7, false), ("signal", 0, false)]
        {
            let (mut deaths, shortage) = (K3sDeaths::default(), Shortage::default());
            deaths.record(
                at(100),
                Some(&UnitState { result: result.into(), main_pid, ..UnitState::default() }),
                &shortage,
            );
            assert_eq!(deaths.status(at(100), &shortage).is_some(), has_died, "{result}, {main_pid}");
        }
    }

    #[test]
    fn the_victim_of_the_kernel_is_named_although_k3s_lives() {
        let shortage = Shortage { last_kill: Some((at(100), "java".into())), last_hint_at: None };
        let told = StatusOutOfMemory { seconds: 30, victim: Some("java".into()), has_k3s_died: false };
        assert_eq!(K3sDeaths::default().status(at(130), &shortage), Some(told));
    }

    #[test]
    fn the_kernels_log_comes_from_the_journal_under_systemd_and_else_from_dmesg() {
        crate::engine::testing::with_engine(async |real, _| {
            for (init, program) in [(InitKind::Systemd, "journalctl"), (InitKind::OpenRc, "dmesg")] {
                crate::engine::testing::put_file(real.k3s.paths.root.join("commands").join(program), program);
                assert_eq!(ShortageCheck::new(init).read_kernel_log().await, program);
            }
        });
    }
}
