//! Judges a group's cluster by the checks of a life, by its voters, and by what ended machines leave behind.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use muster_core::status::Status;
use muster_core::status::findings::{FindingContext, FixedBy, findings};
use muster_core::types::lock;

use super::{Group, count_writes};
use crate::host::Host;
use crate::scenarios::healing::heal::role;
use crate::scenarios::life::client::in_parallel;
use crate::scenarios::life::verdict;
use crate::{probe, wait};

/// How often all checks are applied. The voters are checked on every tick.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// How long one wait may take.
const TIMEOUT: Duration = Duration::from_secs(600);
/// With `--keep-going`: how long the checks may fail after a step.
const SHORT_HEALTH_TIMEOUT: Duration = Duration::from_secs(100);
/// How often a long wait prints its reasons.
const REPORT_INTERVAL: Duration = Duration::from_secs(90);
const SCALE_DOWN_DISABLED: &str = "cluster-autoscaler.kubernetes.io/scale-down-disabled";

/// A server, and the voters that it lists.
struct MemberList {
    server: Host,
    voters: Vec<String>,
}

impl Group<'_> {
    /// Lets the cloud work and checks the invariants until `is_done`.
    pub(super) fn until(&mut self, what: &str, is_done: impl FnMut(&mut Self) -> Result<bool>) -> Result<()> {
        self.until_within(what, TIMEOUT, is_done)
    }

    /// Without `--keep-going`, the limit is at least [`TIMEOUT`].
    pub(super) fn until_within(
        &mut self,
        what: &str,
        limit: Duration,
        mut is_done: impl FnMut(&mut Self) -> Result<bool>,
    ) -> Result<()> {
        let began = Instant::now();
        let mut reported = began;
        let result = wait::until(what, limit.max(TIMEOUT), self.options.poll_interval(), || {
            self.tolerate(self.ctx.unbroken())?;
            let ticked = self.tick();
            self.tolerate(ticked)?;
            ensure!(!self.options.keeps_going || began.elapsed() < limit, "not within {limit:?}: {what}");

            if reported.elapsed() > REPORT_INTERVAL {
                reported = Instant::now();
                self.look()?;
                self.say(&format!("  waiting until {what}"));
                self.problems.iter().take(12).for_each(|problem| self.say(&format!("    {problem}")));
            }
            Ok(is_done(self)?.then_some(()))
        });

        if result.is_err() {
            // The report of the first error needs a fresh look.
            drop(self.look());
        }
        result
    }

    /// Waits until the cluster takes a write, all checks pass, and no machine reports a problem.
    pub(super) fn await_health(&mut self) -> Result<()> {
        let writes_before = count_writes(self.client);
        let mut next_look = Instant::now();
        self.honesty = verdict::Honesty::default();

        self.until_within("all checks pass", SHORT_HEALTH_TIMEOUT, |group| {
            if Instant::now() < next_look || count_writes(group.client) == writes_before {
                return Ok(false);
            }
            if let Some(false_claim) = group.look()? {
                bail!(false_claim);
            }
            next_look = Instant::now() + LOOK_INTERVAL;
            Ok(group.problems.is_empty())
        })?;
        self.say("  all checks pass");
        Ok(())
    }

    fn tick(&mut self) -> Result<()> {
        self.advance_outages();
        if let Some(text) = lock(&self.shared.broken_budget).take() {
            bail!(text);
        }

        let released = self.fleet.advance()?;
        let hosts = self.fleet.hosts();
        if let Some(visitor) = &self.visitor {
            visitor.set_machines(&hosts);
        }
        let lists = in_parallel(&hosts, list_voters);
        *lock(&self.shared.machines) = hosts;
        *lock(&self.shared.servers) = lists.iter().map(|list| list.server.clone()).collect();

        let Some(shortest) = lists.iter().min_by_key(|list| list.voters.len()) else { return Ok(()) };
        if lists.iter().all(|list| list.voters != self.voters) {
            self.voters.clone_from(&shortest.voters);
            self.say(&format!("  voters: {}", self.voters.join(", ")));
        }
        let MemberList { server, voters } = shortest;
        ensure!(voters.len() >= self.min_voters, "{} lists only the voters {voters:?}", server.name);

        let has_hooks = self.fleet.cloud.account().has_hooks;
        for name in released.iter().map(|machine| &machine.host.name) {
            let is_needed = voters.len() > 1 && lists.iter().all(|list| list.voters.contains(name));
            ensure!(!(has_hooks && is_needed), "{name} completed its termination hook, and still votes");
        }
        Ok(())
    }

    /// Applies all checks once, and fails if one can never pass again. Returns a machine's claim of health
    /// that has been false for too long.
    fn look(&mut self) -> Result<Option<String>> {
        let hosts = self.fleet.hosts();
        let acknowledged = lock(&self.client.acknowledged).clone();
        let mut seen = self.client.observe(&hosts, acknowledged, None);
        if !self.ctx.binaries.real {
            // The stand-in runs no pods.
            seen.unreached.clear();
        }
        if !self.runs_web_pods() {
            seen.missing_web_pods = 0;
        }

        let failures = verdict::failures(&seen, &self.cluster);
        self.problems = failures.iter().map(|failure| failure.text.clone()).collect();
        self.problems.extend(self.check_nodes());
        if !self.is_site_up() {
            self.problems.push("requests to the site fail".to_owned());
        }

        let mut content = Vec::new();
        for host in &hosts {
            let reported = read_problems(host);
            if reported.is_empty() {
                content.push(host.name.clone());
            }
            self.problems.extend(reported.iter().map(|problem| format!("{}: {problem}", host.name)));
        }

        if let Some(failure) = failures.iter().find(|failure| failure.is_final()) {
            bail!("{}", failure.text);
        }
        Ok(self.honesty.observe(self.began.elapsed(), &failures, &content))
    }

    /// Compares the Nodes with the instances, as the cluster autoscaler does.
    fn check_nodes(&self) -> Vec<String> {
        let servers = lock(&self.shared.servers).clone();
        let mut nodes = self.client.nodes(&servers);
        let mut problems = Vec::new();

        for machine in &self.fleet.machines {
            let name = &machine.host.name;
            if !self.fleet.passes_probe(machine) {
                problems.push(format!("{name} fails the probe"));
            }
            let Some(node) = nodes.remove(name) else {
                problems.push(format!("{name} has no Node"));
                continue;
            };

            let instance = self.fleet.instance(machine);
            let provider_id = &node["spec"]["providerID"];
            if *provider_id != format!("aws:///{}/{}", instance.zone, instance.id) {
                problems.push(format!("{name} is {}, and has the provider ID {provider_id}", instance.id));
            }

            let annotation = &node["metadata"]["annotations"][SCALE_DOWN_DISABLED];
            if (annotation == "true") != self.voters.contains(name) {
                problems.push(format!(
                    "the {} {name} has scale-down-disabled: {annotation}",
                    role(&machine.host)
                ));
            }
        }

        if !nodes.is_empty() {
            problems
                .push(format!("Nodes of ended machines: {}", Vec::from_iter(nodes.into_keys()).join(", ")));
        }
        problems
    }
}

/// `None` unless the host votes. A learner may still be reading old member lists.
fn list_voters(host: &Host) -> Option<MemberList> {
    let mut voters = probe::members(host).ok()?.voting_nodes();
    voters.sort();
    voters.contains(&host.name).then(|| MemberList { server: host.clone(), voters })
}

/// The problems that `muster health --all` finds in a machine's status.
fn read_problems(host: &Host) -> Vec<String> {
    let Some(status) = host.status_text().and_then(|text| serde_json::from_str::<Status>(&text).ok()) else {
        return vec!["it has no status".to_owned()];
    };

    let context =
        FindingContext { now_unix: muster_sys::edge::clock::wall_seconds(), ..FindingContext::default() };
    let problems = findings(&status, &context).into_iter().filter(|found| found.fixed_by != FixedBy::Nobody);
    problems.map(|found| format!("{}: {}", found.why.rule, found.why.detail)).collect()
}
