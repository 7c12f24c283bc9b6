//! Checks k3s's files for damage in the background, repairs them, and keeps a history of the repairs.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use muster_core::control_loop::Outcome;
use muster_core::decide::RepairCause;
use muster_core::k3s::K3sRole;
use muster_core::k3s::damage::{DamageSeen, DamagedFile};
use muster_core::ledger::Record;
use muster_core::types::{Instant, Known, Unread, chain};
use muster_k3s::Paths;
use muster_k3s::data::damage::{self, Scope};
use muster_k3s::service::end_pods::EndPods;
use muster_sys::edge::clock;
use muster_sys::edge::fs::state::StateFile;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;

use super::K3s;
use super::write_test::WriteTest;
use crate::engine::tasks::{Job, Output, Sensor};

/// The delay before a second check. k3s writes most files in place, so damage counts only if both checks find it.
const CONFIRM_DELAY: Duration = Duration::from_secs(1);
/// While k3s is not ready or has damage, the interval doubles up to this limit. Only a slow check makes it longer.
const BACKOFF_LIMIT: Duration = Duration::from_secs(120);
/// The interval while k3s is ready and no damage is found.
const READY_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// How long k3s may take to start before its large files are checked, too. A crash ends that wait.
const START_ALLOWANCE: Duration = Duration::from_secs(60);
const HOUR: i64 = 3_600;
const WEEK: i64 = 7 * 24 * HOUR;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repair {
    unix: i64,
    boot: String,
    /// False for a mere restart or a replacement, which is no evidence of a bad disk.
    of_damage: bool,
}

pub const REPAIRS: StateFile<Vec<Repair>> =
    StateFile::json("repairs.json", "Muster then forgets how often this machine was damaged");

fn read_boot_id() -> String {
    clock::boot_id().assume_absent("all repairs then count as those of one boot").unwrap_or_default()
}

/// The repairs of the last week. A jump of the clock by a week drops them. An unreadable file counts as one repair of
/// damage, because only a repair creates the file.
fn read_history(state_dir: &Path, now_unix: i64) -> Vec<Repair> {
    let all = match REPAIRS.read(state_dir) {
        Known::Yes(repairs) => repairs,
        Known::Absent => Vec::new(),
        Known::Unknown(_) => vec![Repair { unix: now_unix, boot: String::new(), of_damage: true }],
    };
    all.into_iter().filter(|repair| (now_unix - repair.unix).abs() < WEEK).collect()
}

/// Counts incidents. Repairs within one hour and one boot are presumed to have one cause, and count once.
fn count_incidents<'a>(repairs: impl IntoIterator<Item = &'a Repair>) -> usize {
    let mut repairs = Vec::from_iter(repairs);
    repairs.dedup_by(|later, first| later.boot == first.boot && (later.unix - first.unix).abs() < HOUR);
    repairs.len()
}

fn times_damaged(repairs: &[Repair]) -> usize {
    count_incidents(repairs.iter().filter(|repair| repair.of_damage))
}

pub(super) struct FileCheck {
    paths: Paths,
    /// Which files to read, depending on the state of k3s.
    scope: Scope,
    last: DamageSeen,
    interval: Duration,
}

impl Sensor for FileCheck {
    type Reading = DamageSeen;

    async fn read(&mut self, output: &Output<Self::Reading>) -> Duration {
        let began = clock::now();
        let found = find(&self.paths, self.scope).await;
        let took = clock::now() - began;

        let published = output.peek(DamageSeen::clone);
        let is_confirmed = self.record_reading(&found, &published, took);
        if is_confirmed {
            output.publish(found);
        }
        self.interval
    }
}

impl FileCheck {
    /// Remembers a reading, and sets the interval before the next one. Returns whether the reading is confirmed.
    fn record_reading(&mut self, found: &DamageSeen, published: &DamageSeen, took: Duration) -> bool {
        // The files of a starting k3s keep changing, so a new result must be seen twice. A return to the published
        // result needs no second reading.
        let is_confirmed = *found == self.last || found == published;

        self.last.clone_from(found);
        self.interval = match is_confirmed {
            false => CONFIRM_DELAY,
            true if self.scope.is_ready && found.files.is_empty() => READY_INTERVAL,
            // Back off, and use at most a tenth of the time, because a starting k3s needs the disk.
            true => BACKOFF_LIMIT.min(self.interval * 2).max(took * 10),
        };
        is_confirmed
    }
}

async fn find(paths: &Paths, scope: Scope) -> DamageSeen {
    let paths = paths.clone();
    spawn_blocking(move || damage::find(&paths, scope)).await.unwrap_or_else(|_| DamageSeen {
        unread: Some(Unread::new("k3s's files", "the check has failed")),
        is_log_unverified: true,
        ..DamageSeen::default()
    })
}

/// A repair of the container runtime's files, which stops the pods first. It runs in the background, because their
/// grace periods may outlast systemd's watchdog for Muster's loop.
pub(super) struct RuntimeRepair {
    job: Job<anyhow::Result<()>>,
    failure: Option<String>,
    run_dir: PathBuf,
    wake: Arc<Notify>,
}

impl RuntimeRepair {
    pub(super) fn new(run_dir: &Path, wake: &Arc<Notify>) -> Self {
        Self { job: Job::default(), failure: None, run_dir: run_dir.to_owned(), wake: Arc::clone(wake) }
    }

    pub(super) fn is_running(&self) -> bool {
        self.job.is_pending()
    }

    pub(super) fn collect_result(&mut self) {
        let Some(result) = self.job.poll() else { return };

        self.failure = result.err().map(|error| format!("{error:#}"));
        if let Some(cause) = &self.failure {
            tracing::error!("the damaged files stay in place: {cause}");
        }
    }
}

impl K3s {
    /// Whether the disk of k3s's data answers, and has room.
    pub(crate) fn check_disk(&self, now: Instant) -> Result<(), String> {
        self.write_test.get(now).check(now)
    }

    /// Runs the check while this machine's k3s should work. A healthy start reads only small files.
    pub fn check_files(&mut self, now: Instant, record: &Record) {
        // Until a late disk is mounted, the test would judge the file system below it.
        self.write_test.run_if(self.missing_mount.is_none(), || WriteTest::new(&self.paths.data_dir));

        let Some(facts) = self.facts() else { return };
        let Some(role) = self.find_role_to_check(record) else {
            self.stop_file_check();
            return;
        };
        let is_ready = facts.node_ready() == Known::Yes(true);
        let has_restarted =
            facts.unit(role).yes().is_some_and(|unit| unit.restarts > 0 || unit.sub == "auto-restart");
        let cannot_run = facts.binary.yes().is_some_and(|binary| binary.version.is_unknown());
        if is_ready {
            self.fetch.has_replaced_broken.store(false, Ordering::Relaxed);
        }

        // The scope only widens until k3s's readiness changes, and then starts over.
        let (since, last_scope) = match self.file_check_scope {
            Some((since, scope)) if scope.is_ready == is_ready => (since, scope),
            _ => (now, Scope::default()),
        };
        let has_crashed = last_scope.has_crashed || (has_restarted && !is_ready);
        let is_start_overdue = now - since >= self.start_allowance();
        let reads_large_files = last_scope.reads_large_files || has_crashed || is_start_overdue;
        let scope =
            Scope { is_member_server: record.is_member_server(), reads_large_files, is_ready, has_crashed };

        // Refetch a binary that cannot run, because its checksum is otherwise compared only when Muster starts.
        let is_first_crash = has_crashed && !last_scope.has_crashed;
        if cannot_run && is_first_crash {
            self.fetch.note_binary_missing();
        }

        let has_scope_changed = self.file_check_scope != Some((since, scope));
        if has_scope_changed {
            self.file_check_scope = Some((since, scope));
            self.file_check.stop();
        }
        self.run_file_check(scope);

        // Copy the node's password while it is known to work, so that a damaged one can be restored.
        let has_become_ready = is_ready && has_scope_changed;
        if has_become_ready && let Err(error) = damage::copy_password(&self.paths, role) {
            tracing::warn!(error = %chain(&error), "the node's password could not be copied");
        }
    }

    /// Starts the background check, unless it already runs.
    fn run_file_check(&mut self, scope: Scope) {
        let paths = &self.paths;
        self.file_check.run(|| FileCheck {
            paths: paths.clone(),
            scope,
            last: DamageSeen::default(),
            interval: CONFIRM_DELAY,
        });
    }

    fn stop_file_check(&mut self) {
        self.fetch.has_replaced_broken.store(false, Ordering::Relaxed);
        if self.file_check_scope.take().is_some() {
            self.file_check.stop();
        }
    }

    /// How long k3s may take to start, including the time to load etcd's data.
    fn start_allowance(&self) -> Duration {
        START_ALLOWANCE + muster_core::k3s::damage::time_to_load(damage::etcd_bytes(&self.paths))
    }

    /// This machine's role. `None` while its k3s is not Muster's to repair, or is not expected to run.
    fn find_role_to_check(&self, record: &Record) -> Option<K3sRole> {
        let is_left_alone = record.pending_adoption_step().is_some()
            || self.last_run.is_stopped_by_hand()
            || self.missing_mount.is_some()
            || self.runtime_repair.is_running();
        if is_left_alone { None } else { record.role().and_then(K3sRole::of) }
    }

    pub(super) fn damage(&self, now: Instant) -> DamageSeen {
        let now_unix = clock::wall_seconds();
        let repairs = read_history(&self.paths.state_dir, now_unix);
        let is_recent =
            |repair: &&Repair| (now_unix - repair.unix).abs() < HOUR && repair.boot == read_boot_id();
        let mut found = self.file_check.get(now);
        // The fetch may replace a broken binary before the check finds it. That still counts as damage.
        if self.fetch.has_replaced_broken.load(Ordering::Relaxed) {
            let fault = "could not run, and was fetched again";
            found.files.push(DamagedFile { path: self.paths.binary.clone(), fault, is_etcd: false });
        }
        let is_starting =
            self.file_check_scope.is_some_and(|(_, scope)| scope.is_member_server && !scope.is_ready);
        DamageSeen {
            recent_repairs: repairs.iter().filter(is_recent).count(),
            times_damaged: times_damaged(&repairs),
            times_repaired: count_incidents(&repairs),
            is_stopping_pods: self.runtime_repair.is_running(),
            repair_failure: self.runtime_repair.failure.clone(),
            etcd_bytes: damage::etcd_bytes(&self.paths),
            copied_bytes: if is_starting { damage::measure_copies(&self.paths) } else { 0 },
            is_healing_off: self.is_healing_off,
            is_read_only: self.write_test.get(now).is_refused,
            ..found
        }
    }

    /// Records the repair and stops k3s. For damaged files, it moves aside those that are still damaged then.
    pub async fn repair(&mut self, role: K3sRole, cause: RepairCause) -> anyhow::Result<Outcome> {
        let unix = clock::wall_seconds();
        let mut repairs = read_history(&self.paths.state_dir, unix);
        let of_damage = cause != RepairCause::NotWorking;
        repairs.push(Repair { unix, boot: read_boot_id(), of_damage });
        // Record the repair first, so that one that fails is not repeated without end.
        REPAIRS.replace(&self.paths.state_dir, &repairs)?;
        self.fetch.has_replaced_broken.store(false, Ordering::Relaxed);
        let scope = self.file_check_scope.take().map(|(_, scope)| scope).unwrap_or_default();
        self.file_check.stop();
        let votes = self.facts().is_some_and(|facts| facts.voter() == Known::Yes(true));
        // Abort a k3s that is no healthy voter, because a clean stop takes 10 s without a quorum.
        let stopped = if votes { self.stop(role).await } else { self.abort(role).await };
        if stopped != Outcome::Done || cause != RepairCause::DamagedFiles {
            return Ok(stopped);
        }
        let found = find(&self.paths, scope).await;
        if found.must_keep_files() {
            return Ok(Outcome::Refused("etcd's data is damaged or unreadable, too".to_owned()));
        }
        if damage::needs_pods_stopped(&self.paths, &found.files) {
            self.begin_runtime_repair(role, found.files);
            return Ok(Outcome::Done);
        }
        damage::move_aside(&self.paths, &found.files)?;
        Ok(Outcome::Done)
    }

    fn begin_runtime_repair(&mut self, role: K3sRole, files: Vec<DamagedFile>) {
        let paths = self.paths.clone();
        let init = Arc::clone(&self.init);
        let end_pods = EndPods {
            k3s_data_dir: paths.data_dir.clone(),
            grace_dir: self.runtime_repair.run_dir.clone(),
            clean_up: damage::resets_containerd(&paths, &files),
        };

        self.runtime_repair.job.begin(&self.runtime_repair.wake, async move {
            end_pods.run_and_confirm(&*init).await?;

            let unit = init.state(role.service()).await.into_result()?;
            anyhow::ensure!(unit.is_none_or(|unit| unit.is_down()), "k3s was started during the repair");

            spawn_blocking(move || damage::move_aside(&paths, &files)).await?
        });
    }
}

#[cfg(test)]
mod tests {
    use muster_core::gossip::Role;
    use muster_core::ledger::Data;
    use muster_core::types::{Adoption, AdoptionStep};
    use muster_sys::edge::systemd::UnitState;
    use tokio::time::sleep;

    use super::*;
    use crate::engine::k3s::testing::{build_unit, set_ready};
    use crate::engine::testing::{Idle, Machine, put_file, with_engine};

    #[test]
    fn repairs_count_as_one_damage_within_an_hour_of_one_boot() {
        let repair = |unix, boot: &str, of_damage| Repair { unix, boot: boot.to_owned(), of_damage };
        let mut repairs = vec![repair(0, "a", true), repair(60, "a", true), repair(90, "b", false)];
        assert_eq!((times_damaged(&repairs), count_incidents(&repairs)), (1, 2));
        repairs.extend([repair(120, "b", true), repair(120 + HOUR, "b", true)]);
        assert_eq!(times_damaged(&repairs), 3);
        let state = tempfile::tempdir().unwrap();
        REPAIRS.write(state.path(), &repairs).unwrap();
        assert_eq!(read_history(state.path(), WEEK + 100), repairs[3..]);
        muster_sys::edge::fs::write_atomic(&REPAIRS.path(state.path()), b"", 0o600).unwrap();
        assert_eq!(
            times_damaged(&read_history(state.path(), WEEK)),
            1,
            "an unreadable record is not an empty one"
        );
    }

    #[test]
    fn files_that_keep_changing_are_not_read_back_to_back() {
        let whole = DamageSeen::default();
        let changing = DamageSeen { is_log_unverified: true, ..DamageSeen::default() };
        let took = Duration::from_secs(20);
        let paths = Paths::under(std::path::Path::new("/unread"));
        let mut check =
            FileCheck { paths, scope: Scope::default(), last: whole.clone(), interval: CONFIRM_DELAY };

        assert!(!check.record_reading(&changing, &whole, took));
        assert!(check.record_reading(&whole, &whole, took));
        assert_eq!(check.interval, took * 10);

        assert!(!check.record_reading(&changing, &whole, took));
        assert!(check.record_reading(&changing, &whole, took));
    }

    #[test]
    fn only_the_repairs_of_this_hour_and_this_boot_are_recent() {
        Machine::new(Idle(|_, _| None)).call_engine(async |real, seen| {
            let now = clock::wall_seconds();
            let repair = |age, boot, of_damage| Repair { unix: now - age, boot, of_damage };
            let history = vec![
                repair(WEEK, read_boot_id(), true),
                repair(3 * HOUR, read_boot_id(), false),
                repair(HOUR, read_boot_id(), true),
                repair(120, "an earlier boot".to_owned(), true),
                repair(60, read_boot_id(), false),
            ];
            REPAIRS.write(&real.k3s.paths.state_dir, &history).unwrap();

            let found = real.k3s.damage(seen.now);
            assert_eq!((found.recent_repairs, found.times_damaged, found.times_repaired), (1, 2, 4));
            assert!(found.files.is_empty() && !found.is_stopping_pods);
        });
    }

    #[test]
    fn a_repair_that_cannot_stop_k3s_moves_nothing_and_still_counts() {
        const KEY: &str = "var/lib/rancher/k3s/agent/client-kubelet.key";
        for (cause, times_damaged) in [(RepairCause::DamagedFiles, 1), (RepairCause::NotWorking, 0)] {
            // This machine has no systemctl.
            let machine = Machine::new(Idle(|_, _| None));
            machine.with_story(|_, outside| outside.write(KEY, ""));
            machine.call_engine(async |real, seen| {
                assert_ne!(real.k3s.repair(K3sRole::Server, cause).await.unwrap(), Outcome::Done);
                let found = real.k3s.damage(seen.now);
                assert_eq!((found.recent_repairs, found.times_damaged), (1, times_damaged));
            });
            assert!(machine.with_story(|_, outside| outside.has(KEY)));
        }
    }

    const SECOND: Duration = Duration::from_secs(1);
    const KUBELET_KEY: &str = "agent/client-kubelet.key";

    #[test]
    fn the_interval_doubles_until_k3s_is_ready_and_whole() {
        let file = DamagedFile { path: "/key".into(), fault: "is empty", is_etcd: false };
        let (whole, damaged) =
            (DamageSeen::default(), DamageSeen { files: vec![file], ..DamageSeen::default() });
        for (is_ready, found, seconds, next) in [
            (true, &whole, 3, READY_INTERVAL),
            (true, &damaged, 3, 6 * SECOND),
            (false, &whole, 3, 6 * SECOND),
            (false, &whole, 100, BACKOFF_LIMIT),
        ] {
            let (paths, scope) = (Paths::under(Path::new("/unread")), Scope { is_ready, ..Scope::default() });
            let mut check = FileCheck { paths, scope, last: found.clone(), interval: seconds * SECOND };
            assert!(check.record_reading(found, found, Duration::ZERO));
            assert_eq!(check.interval, next);
        }
    }

    #[test]
    fn large_files_are_read_after_a_crash_or_a_minute_and_until_readiness_changes() {
        with_engine(async |real, seen| {
            for (second, is_ready, restarts, sub, large_and_crashed) in [
                (0, false, 0, "start", (false, false)),
                (59, false, 0, "start", (false, false)),
                (60, false, 0, "start", (true, false)),
                (61, true, 1, "running", (false, false)),
                (62, false, 1, "start", (true, true)),
                (63, false, 0, "start", (true, true)),
                (64, true, 0, "running", (false, false)),
                (65, false, 0, "auto-restart", (true, true)),
            ] {
                real.k3s.assume_probe(|facts| {
                    set_ready(facts, is_ready);
                    facts.server_unit =
                        build_unit("active").map(|unit| UnitState { restarts, sub: sub.into(), ..unit });
                });
                real.k3s.check_files(seen.now + second * SECOND, &seen.record);
                let (_, scope) = real.k3s.file_check_scope.unwrap();
                assert_eq!((scope.reads_large_files, scope.has_crashed), large_and_crashed, "at {second} s");
                assert_eq!((real.k3s.is_in_service(), real.k3s.file_check.is_running()), (is_ready, true));
            }
        });
    }

    #[test]
    fn files_are_not_checked_without_a_role_during_an_adoption_or_during_a_repair() {
        with_engine(async |real, seen| {
            let k3s = &mut real.k3s;
            k3s.assume_probe(|_| {});
            let is_checked = |k3s: &mut K3s, record: &Record| {
                k3s.check_files(seen.now, record);
                k3s.file_check.is_running()
            };
            let adoption = Adoption { step: AdoptionStep::Watching, sqlite: false, order: 0, failed: None };
            let adopting = Record { adoption: Some(adoption), ..Record::clone(&seen.record) };
            for record in [Record::new("lab"), adopting] {
                assert!(is_checked(k3s, &seen.record) && !is_checked(k3s, &record));
            }

            k3s.runtime_repair.job.begin(&Arc::default(), async { anyhow::bail!("a pod stays") });
            assert!(!is_checked(k3s, &seen.record) && k3s.damage(seen.now).is_stopping_pods);
            assert!(matches!(k3s.start(K3sRole::Server).await, Outcome::Refused(_)));

            sleep(SECOND).await;
            let damage = k3s.seen(seen.now, &seen.record).damage;
            assert_eq!(
                (damage.is_stopping_pods, damage.repair_failure.as_deref()),
                (false, Some("a pod stays"))
            );
            assert!(is_checked(k3s, &seen.record));
        });
    }

    #[test]
    fn damage_is_reported_once_two_checks_have_found_it() {
        with_engine(async |real, seen| {
            let k3s = &mut real.k3s;
            let key = k3s.paths.data_dir.join(KUBELET_KEY);
            put_file(&key, "");
            put_file(k3s.paths.data_dir.join("server/db/etcd/member/snap/db"), [0; 4_096]);
            k3s.is_healing_off = true;
            k3s.assume_probe(|facts| set_ready(facts, false));
            let agent = Data::member(Role::Agent, seen.record.certificate.as_ref().unwrap());
            let record = Record { data: agent, ..Record::clone(&seen.record) };
            k3s.check_files(seen.now, &record);

            for is_reported in [false, true] {
                sleep(CONFIRM_DELAY * 3 / 4).await;
                let found = k3s.damage(clock::now());
                assert_eq!(found.files.iter().any(|file| file.path == key), is_reported);
                assert!(
                    found.is_healing_off && found.etcd_bytes == 4_096 && !found.is_read_only,
                    "{found:?}"
                );
            }
        });
    }

    #[test]
    fn only_a_repair_of_damaged_files_moves_them_aside() {
        for (cause, stays) in [(RepairCause::DamagedFiles, false), (RepairCause::NotWorking, true)] {
            with_engine(async |real, _| {
                real.set_unit("inactive");
                let key = real.k3s.paths.data_dir.join(KUBELET_KEY);
                put_file(&key, "");
                assert_eq!(real.k3s.repair(K3sRole::Agent, cause).await.unwrap(), Outcome::Done);
                assert_eq!(key.exists(), stays);
            });
        }
    }
}
