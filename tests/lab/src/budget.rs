//! How many hosts the scenarios of one run may have at once.
//!
//! The budget is fixed, because the load of a moment says little: a cluster that waits looks idle, and wakes
//! later.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use muster_core::types::lock;

/// With this many hosts of the stand-in, a core is 60 to 75 % busy.
const HOSTS_PER_CORE: usize = 8;
const HOST_MEMORY_KIB: usize = 256 * 1024;

/// The budget that fits this machine.
pub fn hosts_of_this_machine() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let memory = line.and_then(|line| line.trim().trim_end_matches("kB").trim().parse().ok());
    (cores * HOSTS_PER_CORE).min(memory.unwrap_or(usize::MAX) / HOST_MEMORY_KIB)
}

#[derive(Debug, Default)]
struct Usage {
    scenarios: usize,
    hosts: usize,
    /// Whether the newest scenario still lacks its hosts. No other one begins until it has them.
    is_admitting: bool,
}

/// Lets scenarios begin in the order in which they ask.
#[derive(Debug)]
pub struct Budget {
    most_scenarios: usize,
    most_hosts: usize,
    usage: Mutex<Usage>,
    changed: Condvar,
}

impl Budget {
    pub fn new(most_scenarios: usize, most_hosts: usize) -> Arc<Self> {
        let most_scenarios = most_scenarios.max(1);
        Arc::new(Self { most_scenarios, most_hosts, usage: Mutex::default(), changed: Condvar::new() })
    }

    /// For scenarios that each have the whole machine.
    pub fn serial() -> Arc<Self> {
        Self::new(1, usize::MAX)
    }

    /// Waits until the next scenario may begin.
    pub fn enter(self: &Arc<Self>) -> Allowance {
        let mut usage = self.wait_until(|usage| self.has_turn(usage));
        usage.scenarios += 1;
        usage.is_admitting = true;
        Allowance { budget: Arc::clone(self), hosts: None, waited: Duration::ZERO }
    }

    fn has_turn(&self, usage: &Usage) -> bool {
        !usage.is_admitting && usage.scenarios < self.most_scenarios
    }

    /// A scenario that is larger than the whole budget runs alone.
    fn has_room(&self, usage: &Usage, hosts: usize) -> bool {
        usage.hosts == 0 || usage.hosts + hosts <= self.most_hosts
    }

    fn wait_until(&self, is_true: impl Fn(&Usage) -> bool) -> MutexGuard<'_, Usage> {
        let usage = self.changed.wait_while(lock(&self.usage), |usage| !is_true(usage));
        usage.unwrap_or_else(PoisonError::into_inner)
    }
}

/// One scenario's part of the budget. Dropping it frees that part.
#[derive(Debug)]
pub struct Allowance {
    budget: Arc<Budget>,
    hosts: Option<usize>,
    waited: Duration,
}

impl Allowance {
    /// Counts this many hosts for the scenario. Only the first call waits for room: a running scenario has time
    /// limits, so its further hosts delay the next scenario instead.
    pub fn set_hosts(&mut self, hosts: usize) {
        let began = Instant::now();
        let is_first = self.hosts.is_none();
        let mut usage = self.budget.wait_until(|usage| !is_first || self.budget.has_room(usage, hosts));
        usage.hosts = usage.hosts + hosts - self.hosts.unwrap_or(0);
        if is_first {
            usage.is_admitting = false;
        }
        self.hosts = Some(hosts);
        self.waited += began.elapsed();
        self.budget.changed.notify_all();
    }

    /// How long the scenario has waited for room.
    pub fn waited(&self) -> Duration {
        self.waited
    }
}

impl Drop for Allowance {
    fn drop(&mut self) {
        let mut usage = lock(&self.budget.usage);
        usage.scenarios -= 1;
        match self.hosts {
            Some(hosts) => usage.hosts -= hosts,
            None => usage.is_admitting = false,
        }
        self.budget.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admit(budget: &Arc<Budget>, hosts: usize) -> Allowance {
        let mut allowance = budget.enter();
        allowance.set_hosts(hosts);
        allowance
    }

    fn has_room(budget: &Budget, hosts: usize) -> bool {
        budget.has_room(&lock(&budget.usage), hosts)
    }

    fn has_turn(budget: &Budget) -> bool {
        budget.has_turn(&lock(&budget.usage))
    }

    #[test]
    fn scenarios_never_have_more_hosts_than_the_budget() {
        let budget = Budget::new(16, 10);

        std::thread::scope(|scope| {
            for hosts in (1..=7).cycle().take(200) {
                let (mut allowance, budget) = (budget.enter(), &budget);
                scope.spawn(move || {
                    allowance.set_hosts(hosts);
                    std::thread::yield_now();
                    assert!(lock(&budget.usage).hosts <= 10);
                });
            }
        });

        assert_eq!(lock(&budget.usage).hosts, 0);
    }

    #[test]
    fn hosts_that_are_added_later_delay_the_next_scenario() {
        let budget = Budget::new(16, 10);
        let (mut growing, _other) = (admit(&budget, 3), admit(&budget, 4));
        assert!(has_room(&budget, 3) && !has_room(&budget, 4));

        growing.set_hosts(8);
        assert!(!has_room(&budget, 1));

        drop(growing);
        assert!(has_room(&budget, 6));
    }

    #[test]
    fn a_scenario_that_exceeds_the_budget_runs_alone() {
        let budget = Budget::new(16, 10);
        let small = admit(&budget, 1);
        assert!(!has_room(&budget, 40));

        drop(small);
        let _large = admit(&budget, 40);
        assert!(!has_room(&budget, 1));
    }

    #[test]
    fn no_scenario_overtakes_one_that_waits_for_its_hosts() {
        let budget = Budget::new(2, 10);
        let without_hosts = budget.enter();
        assert!(!has_turn(&budget));

        drop(without_hosts);
        let _first = admit(&budget, 1);
        assert!(has_turn(&budget));

        let _second = admit(&budget, 1);
        assert!(!has_turn(&budget), "two scenarios are the most");
    }
}
