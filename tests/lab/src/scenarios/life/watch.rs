//! Watches a life: it applies the checks, compares them with Muster's health, and obeys Muster's advice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use muster_core::types::lock;
use serde::Deserialize;

use super::client::{Client, in_parallel};
use super::fault::Fault;
use super::schedule::SERVERS;
use super::stack::Stack;
use super::uptime::Uptime;
use super::verdict::{self, Failure, ServerView};
use super::volumes::Volumes;
use super::{Life, advice};
use crate::host::Host;
use crate::scenarios::address::floating::ADDRESS;
use crate::wait;

const LOOK_INTERVAL: Duration = Duration::from_secs(4);
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the cluster may take to pass all checks after a step.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);
/// How long Muster must ask for a person before one comes.
const OPERATOR_DELAY: Duration = Duration::from_secs(45);
/// In how many observations in a row too few web pods must answer. One request may time out on a busy
/// machine.
const BUDGET_LOOKS: usize = 3;
/// metrics-server does not sync the certificate that it makes. If a power cut leaves that empty, only a new pod
/// helps, with or without Muster.
const REPLACE_METRICS_SERVER: &str = "k3s kubectl -n kube-system logs -l k8s-app=metrics-server \
    | grep -q 'missing content for serving cert' \
    && k3s kubectl -n kube-system delete pod -l k8s-app=metrics-server --wait=false";

/// The state that the background threads share with the steps.
#[derive(Default)]
pub(super) struct Shared {
    pub machines: Mutex<Vec<Host>>,
    /// The machine that left last. Its pods answer until they have moved.
    pub leaving: Mutex<Option<Host>>,
    /// The machines that last answered as servers.
    pub servers: Mutex<Vec<Host>>,
    /// How many web pods must answer; 0 during a failure, which no budget covers.
    pub min_available: AtomicUsize,
    pub broken_budget: Mutex<Option<String>>,
    /// The local volumes; none in a lab without add-ons.
    pub volumes: Option<Volumes>,
    pub uptime: Mutex<Uptime>,
    pub is_over: AtomicBool,
}

/// The answer of `muster health --all` on one machine.
#[derive(Debug, Deserialize)]
struct Health {
    code: u8,
    findings: Vec<Finding>,
}

#[derive(Debug, Deserialize)]
struct Finding {
    rule: String,
    detail: String,
    next: String,
    fixed_by: String,
}

/// The result of one observation.
#[derive(Debug, Default)]
pub(super) struct Look {
    failures: Vec<Failure>,
    health: BTreeMap<String, Health>,
    lacks_metrics: bool,
}

/// Writes through every server and the floating address in turn.
pub(super) fn keep_writing(client: &Client, shared: &Shared) {
    for number in (0_u64..).take_while(|_| !shared.is_over.load(Ordering::Relaxed)) {
        let mut addresses: Vec<String> = lock(&shared.servers).iter().map(Host::address).collect();
        addresses.push(ADDRESS.to_owned());
        client.write(&addresses[number as usize % addresses.len()], number);
        std::thread::sleep(WRITE_INTERVAL);
    }
}

/// Appends lines to the local volumes.
pub(super) fn keep_appending(client: &Client, shared: &Shared) {
    let Some(volumes) = &shared.volumes else { return };
    for number in (0_u64..).take_while(|_| !shared.is_over.load(Ordering::Relaxed)) {
        let servers = lock(&shared.servers).clone();
        let machines = lock(&shared.machines).clone();
        volumes.append(client, &servers, &machines, number);
        std::thread::sleep(WRITE_INTERVAL);
    }
}

/// Sends requests to the pods on healthy machines. It needs no API.
pub(super) fn keep_visiting(client: &Client, shared: &Shared) {
    let began = Instant::now();
    while !shared.is_over.load(Ordering::Relaxed) {
        let machines = lock(&shared.machines).clone();
        let visits = lock(&shared.uptime).plan_visits();
        in_parallel(&machines, |from| {
            for visit in visits.iter().filter(|visit| visit.from == from.name) {
                let sent = began.elapsed();
                let has_answered = client.visit(from, visit);
                lock(&shared.uptime).record_visit(visit, has_answered, sent);
            }
            Some(())
        });
        std::thread::sleep(WRITE_INTERVAL);
    }
}

/// Counts the web pods that answer while their budget applies.
pub(super) fn keep_counting_pods(client: &Client, shared: &Shared) {
    let mut looks_below = 0;
    while !shared.is_over.load(Ordering::Relaxed) {
        std::thread::sleep(WRITE_INTERVAL);
        let (servers, mut machines) = (lock(&shared.servers).clone(), lock(&shared.machines).clone());
        machines.extend(lock(&shared.leaving).clone());
        let least = || shared.min_available.load(Ordering::Relaxed);
        match (least() > 0).then(|| client.answering_web_pods(&servers, &machines)).flatten() {
            Some(answering) if answering < least() => {
                looks_below += 1;
                if looks_below >= BUDGET_LOOKS {
                    let text =
                        format!("the disruption budget wants {} web pods, and {answering} answered", least());
                    lock(&shared.broken_budget).get_or_insert(text);
                }
            }
            _ => looks_below = 0,
        }
    }
}

fn health(host: &Host) -> Option<(String, Health)> {
    let done =
        host.inside(&["muster", "health", "--all", "--output", "json"], Duration::from_secs(20)).ok()?;
    Some((host.name.clone(), serde_json::from_str(&done.stdout).ok()?))
}

impl Life<'_> {
    /// Applies all checks once. Fails if one of them can never pass again, or if Muster hides a failure.
    fn look(&mut self) -> Result<()> {
        self.ctx.unbroken()?;
        if let Some(text) = lock(&self.shared.broken_budget).take() {
            bail!(text);
        }
        let mut machines = self.machines();
        // A machine whose leave is put off is still a member.
        let stays = |host: &Host| {
            host.status().is_some_and(|status| status.says("leave-refused") || status.says("leaving-waits"))
        };
        machines.extend(lock(&self.shared.leaving).clone().filter(stays));
        let acknowledged = self.backed_up.clone().unwrap_or_else(|| lock(&self.client.acknowledged).clone());
        let mut seen = self.client.observe(&machines, acknowledged, self.shared.volumes.as_ref());
        if !self.ctx.binaries.add_ons.contains(&"metrics-server") {
            seen.add_ons.without_metrics.clear();
        }
        if let Some(visitor) = &self.visitor {
            // Only ServiceLB opens the ingress on every machine, which the visitor's balancer needs.
            if self.image.stack.is_none_or(Stack::has_service_lb) {
                visitor.set_machines(&machines);
            }
            seen.add_ons.is_site_down = !visitor.is_served();
        }
        let is_server = |host: &&Host| seen.servers.iter().any(|server| server.name == host.name);
        if !seen.servers.is_empty() {
            *lock(&self.shared.servers) = machines.iter().filter(is_server).cloned().collect();
        }
        seen.not_ready.retain(|name| !self.is_replaced(name, &seen.servers));
        let failures = verdict::failures(&seen, &self.cluster);
        let lacks_metrics = !seen.add_ons.without_metrics.is_empty();
        let health = in_parallel(&machines, health).into_iter().collect();
        self.last = Look { failures, health, lacks_metrics };
        if let Some(failure) = self.last.failures.iter().find(|failure| failure.is_final()) {
            bail!("{}", failure.text);
        }
        // A step that handles one machine, such as its removal, may have a true alarm.
        if self.affected.is_none() {
            let findings = self.last.health.values().flat_map(|health| &health.findings);
            let alarms = findings.filter(|finding| finding.fixed_by == "you");
            let rules: BTreeSet<String> = alarms.map(|finding| finding.rule.clone()).collect();
            for rule in rules {
                self.note_disturbance(&format!("Muster asks for an operator: {rule}"));
            }
        }
        let applications = self.client.list_applications(&self.servers());
        if let Some(interruption) = lock(&self.shared.uptime).find_interruption(applications.as_ref()) {
            bail!(interruption);
        }
        let content = self.last.health.iter().filter(|(_, health)| health.code == 0);
        let content: Vec<String> = content.map(|(name, _)| name.clone()).collect();
        match self.honesty.observe(self.began.elapsed(), &self.last.failures, &content) {
            Some(false_claim) => bail!(false_claim),
            None => Ok(()),
        }
    }

    /// Whether this machine still half lives, and a full set of servers votes without it. Its Node stays, and
    /// the cluster counts as healthy.
    fn is_replaced(&self, name: &str, servers: &[ServerView]) -> bool {
        let is_ill = self
            .faults
            .iter()
            .any(|(_, fault)| matches!(fault, Fault::HalfAlive(host, _) if host.name == name));
        let without_it = servers.iter().filter(|server| server.name != name && !server.voters.contains(name));
        is_ill && without_it.count() == usize::from(SERVERS)
    }

    /// The failures of the last observation, and Muster's reports.
    pub(super) fn summary(&self) -> String {
        let mut lines: Vec<String> =
            self.last.failures.iter().map(|failure| format!("check: {}", failure.text)).collect();
        for host in self.machines() {
            let Some(health) = self.last.health.get(&host.name) else {
                lines.push(format!("{}: muster health does not answer", host.name));
                continue;
            };
            let problems = health.findings.iter().filter(|finding| finding.fixed_by != "nobody");
            lines.extend(problems.map(|Finding { rule, detail, next, fixed_by }| {
                format!("{}: {rule}: {detail}; {fixed_by}: {next}", host.name)
            }));
        }
        lines.iter().map(|line| format!("\n    {line}")).collect()
    }

    /// Keeps checking until `is_done`, and begins the second step when it is due. Advice is followed, but not
    /// during a fault, which ends by itself.
    pub(super) fn until(
        &mut self,
        what: &str,
        within: Duration,
        mut is_done: impl FnMut(&Self) -> bool,
    ) -> Result<()> {
        let mut asked_since = BTreeMap::new();
        wait::until(what, within, LOOK_INTERVAL, || {
            if self.second.is_some_and(|(due, _)| Instant::now() >= due) {
                self.begin_second()?;
            }
            self.tend_faults()?;
            self.look()?;
            if is_done(self) {
                return Ok(Some(()));
            }
            if !self.faults.is_empty() {
                return Ok(None);
            }
            if self.last.lacks_metrics && self.servers()[0].shell(REPLACE_METRICS_SERVER).is_ok() {
                self.say("  metrics-server has lost its certificate, so its pod is deleted");
            }
            self.obey(&mut asked_since).map(|()| None)
        })
    }

    /// Waits until all checks pass and no machine reports a problem.
    pub(super) fn recover(&mut self) -> Result<()> {
        self.until("all checks pass, and Muster reports no problem", RECOVERY_TIMEOUT, |life| {
            let is_content =
                |host: &Host| life.last.health.get(&host.name).is_some_and(|health| health.code == 0);
            life.faults.is_empty() && life.last.failures.is_empty() && life.machines().iter().all(is_content)
        })
    }

    /// Runs one command that Muster has asked for long enough. `asked_since` has the time for each machine
    /// and command.
    fn obey(&self, asked_since: &mut BTreeMap<(String, String), Instant>) -> Result<()> {
        let (before, machines) = (std::mem::take(asked_since), self.machines());
        for (name, health) in &self.last.health {
            for finding in health.findings.iter().filter(|finding| finding.fixed_by == "you") {
                let Some(advice) = advice::read(&finding.next) else { continue };
                let text = format!("{} {}", finding.next, finding.detail);
                let mut words = text.split(|c: char| !c.is_ascii_alphanumeric());
                let named = words.find(|word| machines.iter().any(|host| host.name == *word));
                let machine = named.filter(|_| advice.is_for_another_machine).unwrap_or(name);
                let key = (machine.to_owned(), advice.command);
                asked_since.insert(key.clone(), before.get(&key).copied().unwrap_or_else(Instant::now));
            }
        }
        let due = asked_since.iter().find(|(_, since)| since.elapsed() > OPERATOR_DELAY);
        let Some((machine, command)) = due.map(|(key, _)| key.clone()) else { return Ok(()) };
        asked_since.clear();
        let host = machines.iter().find(|host| host.name == machine).context("the advised machine")?;
        let words: Vec<&str> = command.split(' ').collect();
        let done = host.inside(&words, Duration::from_secs(120))?;
        self.say(&format!("  as advised, on {machine}: {command} ({}){}", done.status, self.summary()));
        Ok(())
    }
}
