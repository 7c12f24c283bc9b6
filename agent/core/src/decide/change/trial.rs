//! Decides whether a machine is healthy, based on what its k3s actually does and not on "Ready".
//!
//! Every start of k3s begins a trial. The machine passes when its API serves reads, its pod test (the start of a
//! test pod here) has ended, and the system's workloads that ran before run again.
//!
//! Until then it is unhealthy: other machines do not begin their turns, and a new release does not yet
//! become the rollback target. After the trial, only failed reads make it unhealthy. The end of the file turns this
//! verdict into the machine's claim and into warnings.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::helm_jobs::{self, HelmJobs, Releases};
use crate::decide::heal::Order;
use crate::decide::observed::Observed;
use crate::decide::release::explain_halt_on_agent;
use crate::feature::PodResult;
use crate::gossip::{AgentsWait, Claim, Role, Unhealthy};
use crate::k3s::step::Release;
use crate::ledger::Data;
use crate::types::{Instant, Known, Rule, Unread, Why, brief};

pub use crate::decide::change::facts::MachineHealth;

/// How long checks must succeed to end a trial. k3s applies a release's manifests only after it is ready.
const SETTLING_TIME: Duration = Duration::from_secs(15);
/// Replaces `SETTLING_TIME` if release and settings are unchanged, and either no workload ran before or only Muster
/// has restarted. It is not zero, because a k3s in a crash loop is ready for moments.
const SHORTEST_SETTLING: Duration = Duration::from_secs(4);
/// How long reads may fail after the trial before that counts. They fail briefly whenever etcd's leader
/// changes.
const READ_GRACE: Duration = Duration::from_secs(10);
/// How long a fault must last before it is reported.
const REPORT_AFTER: Duration = Duration::from_secs(60);
/// How long a workload that stopped outside a trial still counts as one that ran before.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// How long a workload may take to run, with the download of its image.
const BROKEN_AFTER: Duration = Duration::from_secs(600);
const CHECK_INTERVAL_WHILE_PENDING: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The entry that records a passed pod test in the list of workloads that ran before.
const TEST_POD: &str = "a test pod";

/// One check through the local k3s.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    pub began: Instant,
    /// Whether each workload of the system runs, or why the API did not serve the reads.
    pub workloads: Result<BTreeMap<String, bool>, Unread>,
}

/// Identifies one start of k3s.
#[derive(Debug, Default, PartialEq)]
struct K3sStart {
    release: Option<String>,
    restarted_by_muster_at: Option<Instant>,
}

/// Why the checks fail, and since when they have failed without a break.
#[derive(Debug)]
struct Fault {
    cause: String,
    since: Instant,
}

/// The state kept between checks.
#[derive(Debug, Default)]
pub struct Trial {
    /// The start of k3s that is on trial, or has passed it.
    start: K3sStart,
    ready_at: Option<Instant>,
    /// Whether k3s has another release or other settings than at the last start that passed.
    is_changed: bool,
    /// Whether k3s was already ready when Muster started.
    predates_muster: bool,
    has_observed: bool,
    /// Whether this trial follows a planned restart, and not a crash or a manual start.
    in_turn: bool,
    passed: bool,
    checked_at: Option<Instant>,
    good_since: Option<Instant>,
    fault: Option<Fault>,
    /// Since when each workload that does not run has been down, whether or not it ever ran.
    down_since: BTreeMap<String, Instant>,
    /// The same for only those workloads that ran before.
    stopped_since: BTreeMap<String, Instant>,
    pods: PodResult,
    helm_jobs: HelmJobs,
}

impl Trial {
    /// Begins a trial if k3s was started again or is not ready.
    pub fn observe(&mut self, seen: &Observed, kubelet_release: Option<&str>) {
        let running_release = seen.restart.release.running.as_deref();
        let last_good_release = seen.record.ran.as_deref();
        let is_new_release =
            running_release.is_some() && last_good_release.is_some() && running_release != last_good_release;
        // A Node stays Ready for a while after its kubelet has stopped, so Ready counts only with the new release.
        let is_node_stale = is_new_release
            && kubelet_release.and_then(Release::parse) != running_release.and_then(Release::parse);
        let is_ready = matches!(seen.record.data, Data::Member { role, .. } if seen.is_ready(role));

        // `track_start` may reset the trial, so what is needed from before it is read first.
        let was_changed = self.is_changed;
        let is_first_observation = !self.has_observed;
        let start = K3sStart {
            release: running_release.map(str::to_owned),
            restarted_by_muster_at: seen.restart.restarted_at,
        };
        self.track_start(seen.now, start, is_ready && !is_node_stale);
        self.has_observed = true;
        if is_first_observation && self.ready_at.is_some() {
            self.predates_muster = true;
        }

        // The restart empties `changed_settings`, so a change is remembered until its trial has passed.
        let is_change_unproven = was_changed && !self.passed;
        self.is_changed = is_new_release || !seen.restart.changed_settings.is_empty() || is_change_unproven;
        let is_planned_start = is_new_release || seen.heal.own.order == Some(Order::Reboot);
        if is_planned_start && !self.passed {
            self.in_turn = true;
        }

        self.pods.clone_from(&seen.condition.pods);
        self.helm_jobs.releases = Releases {
            running: running_release.map(str::to_owned),
            last_healthy: seen.record.ran.clone(),
            servers_agree: seen.other_servers().all(|claim| claim.k3s_version.as_deref() == running_release),
        };
    }

    /// Resets the trial if k3s is not ready or was started again, and records when it became ready.
    fn track_start(&mut self, now: Instant, start: K3sStart, is_ready: bool) {
        if !is_ready || start != self.start {
            let was_restarted_by_muster = start.restarted_by_muster_at != self.start.restarted_by_muster_at;
            let in_turn = self.in_turn || was_restarted_by_muster;
            let helm_jobs = std::mem::take(&mut self.helm_jobs);
            *self = Self { start, in_turn, helm_jobs, ..Self::default() };
        }
        if is_ready && self.ready_at.is_none() {
            self.ready_at = Some(now);
        }
    }

    pub fn wants_check(&self, now: Instant) -> bool {
        let is_pending = !self.passed || self.fault.is_some() || self.helm_jobs.find_obstacle(now).is_some();
        let interval = if is_pending { CHECK_INTERVAL_WHILE_PENDING } else { CHECK_INTERVAL };
        self.ready_at.is_some() && self.checked_at.is_none_or(|at| now - at >= interval)
    }

    /// Records a check. `saved` lists the workloads that ran before; if it is unreadable, all are assumed to have.
    /// Returns the new list if it must be saved.
    pub fn record_check(&mut self, check: Check, saved: Known<BTreeSet<String>>) -> Option<BTreeSet<String>> {
        let saved = match saved {
            Known::Yes(saved) => Some(saved),
            Known::Absent => Some(BTreeSet::new()),
            Known::Unknown(_) => None,
        };
        let all_workloads = || check.workloads.iter().flat_map(BTreeMap::keys).cloned().collect();
        let mut ran_before = saved.clone().unwrap_or_else(all_workloads);
        let were_workloads_read = check.workloads.is_ok();
        self.record(check, &mut ran_before);

        let must_save = self.passed && were_workloads_read && saved.as_ref() != Some(&ran_before);
        must_save.then_some(ran_before)
    }

    /// Applies a check. `ran_before` lists workloads, and is updated once the trial has passed.
    fn record(&mut self, check: Check, ran_before: &mut BTreeSet<String>) {
        let now = check.began;
        // A check from before k3s was ready says nothing about this start.
        if self.ready_at.is_none_or(|ready_at| now < ready_at) {
            return;
        }
        self.checked_at = Some(now);

        let (jobs, workloads): (BTreeMap<_, _>, BTreeMap<_, _>) = match check.workloads {
            Ok(found) => found.into_iter().partition(|(name, _)| name.starts_with(helm_jobs::PREFIX)),
            Err(unread) => {
                self.note_fault(unread.cause.into_owned(), now);
                return;
            }
        };
        self.track_down_workloads(now, &workloads, ran_before);
        if let Some(cause) = self.find_regression(ran_before) {
            self.note_fault(cause, now);
            return;
        }

        self.fault = None;
        let good_since = *self.good_since.get_or_insert(now);
        if now - good_since >= self.settling_time(ran_before) && self.pods != PodResult::Pending {
            self.passed = true;
        }
        if self.passed {
            self.in_turn = false;
            self.stopped_since.retain(|_, since| now - *since < FORGET_AFTER);
            let job_entries = self.helm_jobs.record(now, jobs, ran_before);
            *ran_before = self.list_what_has_run(workloads, ran_before);
            ran_before.extend(job_entries);
        }
    }

    /// A workload that no longer exists was removed on purpose, so it does not count as down.
    fn track_down_workloads(
        &mut self,
        now: Instant,
        workloads: &BTreeMap<String, bool>,
        ran_before: &BTreeSet<String>,
    ) {
        let is_down = |name: &String| workloads.get(name) == Some(&false);
        self.down_since.retain(|name, _| is_down(name));
        self.stopped_since.retain(|name, _| is_down(name) && ran_before.contains(name));

        for name in workloads.keys().filter(|name| is_down(name)) {
            self.down_since.entry(name.clone()).or_insert(now);
            if ran_before.contains(name) {
                self.stopped_since.entry(name.clone()).or_insert(now);
            }
        }
    }

    /// During the trial, describes something that worked before k3s was restarted, and does not now.
    fn find_regression(&self, ran_before: &BTreeSet<String>) -> Option<String> {
        if self.passed {
            return None;
        }
        if let Some(name) = self.stopped_since.keys().next() {
            return Some(format!("{name} ran before k3s was restarted, and does not run now"));
        }
        // A failed pod test counts only after a change or a planned restart. Otherwise it would block the restarts
        // of other machines, which its fix may need.
        if let PodResult::Failed(cause) = &self.pods
            && ran_before.contains(TEST_POD)
            && (self.is_changed || self.in_turn)
        {
            return Some(format!("its pod test has failed since k3s was restarted: {cause}"));
        }
        None
    }

    fn settling_time(&self, ran_before: &BTreeSet<String>) -> Duration {
        let awaits_no_workload = self.predates_muster || ran_before.iter().all(|name| name == TEST_POD);
        if awaits_no_workload && !self.is_changed { SHORTEST_SETTLING } else { SETTLING_TIME }
    }

    /// What the next trial must see run again: the workloads that run or have only just stopped, and the test pod.
    fn list_what_has_run(
        &self,
        workloads: BTreeMap<String, bool>,
        ran_before: &BTreeSet<String>,
    ) -> BTreeSet<String> {
        let mut has_run = BTreeSet::new();
        for (name, is_running) in workloads {
            if is_running || self.stopped_since.contains_key(&name) {
                has_run.insert(name);
            }
        }
        let has_test_pod_run = match self.pods {
            PodResult::Passed => true,
            PodResult::Failed(_) => false,
            PodResult::Skipped | PodResult::Pending => ran_before.contains(TEST_POD),
        };
        if has_test_pod_run {
            has_run.insert(TEST_POD.to_owned());
        }
        has_run
    }

    fn note_fault(&mut self, cause: String, now: Instant) {
        let since = self.fault.as_ref().map_or(now, |fault| fault.since);
        self.fault = Some(Fault { cause, since });
        self.good_since = None;
    }

    pub fn health(&self, now: Instant) -> MachineHealth {
        let has_failed_for = |time| self.fault.as_ref().is_some_and(|fault| now - fault.since >= time);
        let is_unhealthy = !self.passed || has_failed_for(READ_GRACE);
        let cause = match &self.fault {
            Some(fault) => fault.cause.as_str(),
            None if self.ready_at.is_some() => "k3s has just started",
            None => "k3s is not ready",
        };
        let unhealthy = is_unhealthy
            .then(|| Unhealthy { cause: cause.to_owned(), is_persistent: has_failed_for(REPORT_AFTER) });

        let stopped = if self.passed { self.stopped_since.keys().next().cloned() } else { None };
        let broken = self.down_since.iter().filter(|(_, since)| now - **since >= BROKEN_AFTER);
        MachineHealth {
            unhealthy,
            is_trial_after_turn: self.in_turn,
            stopped_workload: stopped,
            pods: self.pods.clone(),
            helm_job: self.helm_jobs.find_obstacle(now),
            broken_workloads: broken.map(|(name, _)| name.clone()).collect(),
        }
    }
}

/// The fault that this machine gossips, which makes other machines wait. A failure of changed k3s settings is always
/// gossiped. A ready server also gossips its trial, but an agent does so only in its turn.
pub fn unhealthy_claim(seen: &Observed, role: Role) -> Option<Unhealthy> {
    let health = &seen.restart.health;
    let shows_health = if role == Role::Server { seen.is_ready(role) } else { health.is_trial_after_turn };
    let settings_failure = super::settings::failure_claim(seen);
    if !shows_health {
        return settings_failure;
    }

    let settings_trial = || if role == Role::Server { super::settings::trial_claim(seen) } else { None };
    settings_failure.or_else(|| health.find_obstacle().cloned()).or_else(settings_trial)
}

/// The agent for which the other agents wait: one that has failed, or the first to try a new release. Servers
/// gossip its name, because most agents receive gossip only from servers.
pub fn agents_wait_claim(seen: &Observed) -> Option<AgentsWait> {
    if !seen.record.is_member_server() {
        return None;
    }
    let certificate = seen.record.certificate.as_ref()?;
    let latest_request = seen.record.wanted_upgrade_number();
    let running_release = seen.restart.release.running.as_ref();
    let has_halted = |claim: &Claim| {
        let halted = claim.restart.halted.as_ref();
        halted
            .is_some_and(|halted| halted.number >= latest_request && Some(&halted.release) == running_release)
    };
    let agents = || seen.live_in(certificate).filter(|claim| claim.role == Role::Agent);

    if let Some(agent) = agents().find(|claim| has_halted(claim)) {
        return Some(AgentsWait { name: agent.name.clone(), halted: true, first: false });
    }
    if let Some(agent) = agents().find(|claim| claim.restart.unhealthy.is_some()) {
        return Some(AgentsWait { name: agent.name.clone(), halted: false, first: false });
    }

    let is_release_untried =
        running_release.is_some() && agents().all(|claim| claim.k3s_version.as_ref() != running_release);
    if !is_release_untried {
        return None;
    }
    let agent = agents().find(|claim| claim.ready == Some(true))?;
    Some(AgentsWait { name: agent.name.clone(), halted: false, first: true })
}

/// The unhealthy machines by name, this one first.
pub(in crate::decide) fn list_unhealthy(seen: &Observed) -> impl Iterator<Item = (&str, &Unhealthy)> {
    let health = &seen.restart.health;
    let own = health.find_obstacle().map(|unhealthy| (&*seen.node.name, unhealthy));
    let others = seen.live_members();
    own.into_iter().chain(others.filter_map(|claim| Some((&*claim.name, claim.restart.unhealthy.as_ref()?))))
}

/// The faults that have lasted, and an upgrade that an agent has stopped.
pub(super) fn report_lasting_faults(seen: &Observed) -> Vec<Why> {
    const MOST_REPORTED: usize = 7;
    let lasting = list_unhealthy(seen).filter(|(_, unhealthy)| unhealthy.is_persistent).take(MOST_REPORTED);
    let mut reports = Vec::new();
    for (name, unhealthy) in lasting {
        let detail = format!("{name} is unhealthy: {}", brief(&unhealthy.cause));
        let next = "planned restarts of other machines wait. Do not restart them yourself. See docs/maintenance.md#after-a-restart";
        reports.push(Why::new(Rule::MachineUnwell, detail, next).about(name));
    }
    if let Some(agent) = agents_wait_claim(seen)
        && agent.halted
        && let Some(release) = &seen.restart.release.running
    {
        let no_cause = "";
        reports.push(explain_halt_on_agent(&agent.name, release, no_cause));
    }
    reports
}

#[cfg(test)]
mod tests {
    use super::*;

    const DNS: &str = "deployment/coredns";

    /// A machine whose k3s has been ready since second 0.
    struct Machine(Trial, BTreeSet<String>);

    impl Machine {
        fn started(ran_before: &[&str]) -> Self {
            let mut trial = Trial::default();
            trial.track_start(Instant::ZERO, K3sStart::default(), true);
            Self(trial, ran_before.iter().map(|name| (*name).to_owned()).collect())
        }

        fn finds(&mut self, second: u64, found: Result<&[(&str, bool)], &str>) -> MachineHealth {
            let owned =
                |all: &[(&str, bool)]| all.iter().map(|(name, runs)| ((*name).to_owned(), *runs)).collect();
            let began = Instant::from_secs(second);
            let unread =
                |cause: &str| Unread { what: "the workloads".into(), cause: cause.to_owned().into() };
            self.0.record(Check { began, workloads: found.map(owned).map_err(unread) }, &mut self.1);
            self.0.health(began)
        }

        fn is_healthy(&mut self, second: u64, found: &[(&str, bool)]) -> bool {
            self.finds(second, Ok(found)).unhealthy.is_none()
        }

        fn passes(&mut self, found: &[(&str, bool)]) {
            self.is_healthy(1, found);
            assert!(self.is_healthy(5, found));
        }
    }

    #[test]
    fn with_a_damaged_list_every_workload_must_run_and_the_list_is_saved_again() {
        let Machine(mut trial, _) = Machine::started(&[]);
        let mut finds = |second, runs| {
            let check =
                Check { began: Instant::from_secs(second), workloads: Ok([(DNS.to_owned(), runs)].into()) };
            let unsaved = trial.record_check(check, Known::unknown("the list", "it is damaged"));
            (trial.passed, unsaved)
        };
        assert_eq!(finds(1, false), (false, None));
        assert_eq!(finds(100, true), (false, None));
        assert_eq!(finds(120, true), (true, Some([DNS.to_owned()].into())));
    }

    #[test]
    fn a_workload_that_never_ran_is_reported_and_holds_nothing_back() {
        let mut machine = Machine::started(&[]);
        machine.is_healthy(1, &[(DNS, false)]);
        assert_eq!(machine.finds(5, Ok(&[(DNS, false)])), MachineHealth::default());
        assert_eq!(
            machine.finds(601, Ok(&[(DNS, false)])),
            MachineHealth { broken_workloads: vec![DNS.into()], ..MachineHealth::default() }
        );
        assert_eq!(machine.finds(631, Ok(&[(DNS, true)])), MachineHealth::default());
    }

    #[test]
    fn a_trial_ends_when_what_ran_before_has_run_again_for_a_while() {
        let mut machine = Machine::started(&[DNS]);
        assert!(!machine.is_healthy(1, &[(DNS, true)]), "the new manifests may not be applied yet");
        assert!(!machine.is_healthy(10, &[(DNS, false)]));
        let unhealthy = machine.finds(5_000, Ok(&[(DNS, false)])).unhealthy.unwrap();
        assert!(unhealthy.is_persistent && unhealthy.cause.starts_with(DNS), "{unhealthy:?}");
        assert!(!machine.is_healthy(5_001, &[(DNS, true)]));
        assert!(machine.is_healthy(5_016, &[(DNS, true)]));
    }

    #[test]
    fn what_was_broken_before_or_is_removed_does_not_hold_a_trial() {
        let mut machine = Machine::started(&["deployment/traefik"]);
        machine.is_healthy(1, &[(DNS, false)]);
        assert!(machine.is_healthy(16, &[(DNS, false)]));
        assert!(machine.1.is_empty());
    }

    #[test]
    fn a_workload_that_stops_after_the_trial_is_named_and_later_forgotten() {
        let mut machine = Machine::started(&[]);
        machine.passes(&[(DNS, true)]);
        let stopped = MachineHealth { stopped_workload: Some(DNS.into()), ..MachineHealth::default() };
        assert_eq!(machine.finds(31, Ok(&[(DNS, false)])), stopped);
        assert!(machine.1.contains(DNS));
        assert_eq!(
            machine.finds(631, Ok(&[(DNS, false)])),
            MachineHealth { broken_workloads: vec![DNS.into()], ..MachineHealth::default() }
        );
        assert!(machine.1.is_empty());
    }

    #[test]
    fn reads_that_keep_failing_make_a_machine_unwell_at_any_time() {
        let mut machine = Machine::started(&[]);
        machine.passes(&[]);
        assert_eq!(machine.finds(100, Err("no key")).unhealthy, None);
        assert_eq!(
            machine.finds(110, Err("no key")).unhealthy,
            Some(Unhealthy { cause: "no key".into(), is_persistent: false })
        );
        assert!(machine.finds(160, Err("no key")).unhealthy.unwrap().is_persistent);
        assert!(machine.is_healthy(162, &[]));
    }

    #[test]
    fn a_check_from_before_a_restart_proves_nothing() {
        let mut machine = Machine::started(&[]);
        machine.passes(&[]);
        let at = Instant::from_secs(50);
        machine.0.track_start(at, K3sStart { release: None, restarted_by_muster_at: Some(at) }, true);
        let health = machine.finds(49, Ok(&[]));
        assert!(health.unhealthy.is_some() && health.is_trial_after_turn);
        machine.is_healthy(51, &[]);
        assert_eq!(machine.finds(55, Ok(&[])), MachineHealth::default());
    }

    #[test]
    fn a_k3s_that_is_ready_only_for_moments_is_never_well() {
        let mut machine = Machine::started(&[]);
        for start in [10, 20, 30] {
            machine.0.track_start(Instant::from_secs(start), K3sStart::default(), true);
            assert!(!machine.is_healthy(start, &[]) && !machine.is_healthy(start + 2, &[]));
            machine.0.track_start(Instant::from_secs(start + 3), K3sStart::default(), false);
        }
    }

    #[test]
    fn a_start_with_changed_files_has_the_whole_trial() {
        let (mut seen, _) = crate::decide::heal::tests::healer(&crate::decide::tests::settings(&[]));
        let mut machine = Machine::started(&[]);
        machine.passes(&[]);
        seen.restart.changed_settings = vec!["10-kubelet.yaml".into()];
        seen.now = Instant::from_secs(100);
        machine.0.observe(&seen, None);
        (seen.restart.changed_settings, seen.restart.restarted_at) = (Vec::new(), Some(seen.now));
        machine.0.observe(&seen, None);
        assert_eq!([100, 114, 115].map(|second| machine.is_healthy(second, &[])), [false, false, true]);
    }

    #[test]
    fn a_restart_of_muster_alone_has_the_shortest_trial() {
        for (was_ready, passes) in [(true, true), (false, false)] {
            let (mut seen, _) = crate::decide::heal::tests::healer(&crate::decide::tests::settings(&[]));
            let mut machine = Machine(Trial::default(), [DNS.to_owned()].into());
            seen.now = Instant::ZERO;
            for is_ready in [was_ready, true] {
                seen.k3s.ready = Known::Yes(is_ready);
                machine.0.observe(&seen, None);
            }

            machine.is_healthy(1, &[(DNS, true)]);
            assert_eq!(machine.is_healthy(5, &[(DNS, true)]), passes);
        }
    }

    #[test]
    fn a_trial_waits_for_the_pod_test_and_fails_only_if_a_change_has_broken_pods() {
        for (before, is_changed, passes) in
            [(&[TEST_POD][..], true, false), (&[], true, true), (&[TEST_POD], false, true)]
        {
            let mut machine = Machine::started(before);
            machine.0.is_changed = is_changed;
            machine.0.pods = PodResult::Pending;
            assert!(!machine.is_healthy(1, &[]) && !machine.is_healthy(40, &[]));

            machine.0.pods = PodResult::Failed("no address".into());
            assert_eq!(machine.is_healthy(50, &[]), passes, "{before:?} {is_changed}");

            machine.0.pods = PodResult::Passed;
            machine.is_healthy(60, &[]);
            assert!(machine.is_healthy(75, &[]) && machine.1.contains(TEST_POD));
        }
    }
}
