//! The context of a scenario: its lab, its random numbers, its facts, and helpers for waiting.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::{Map, Value, json};

use crate::budget::Allowance;
use crate::check::Checker;
use crate::conf::Conf;
use crate::host::Host;
use crate::lab::{Lab, Spec};
use crate::rules::Complaint;
use crate::setup::binaries::Binaries;
use crate::status::{Certificate, Status, Why};
use crate::view::{self, Row};
use crate::workloads::Workloads;
use crate::{audit, belongings, wait};

/// The polling interval for waits that take seconds.
const EVERY: Duration = Duration::from_millis(250);
/// The polling interval when the exact moment matters.
pub const CLOSELY: Duration = Duration::from_millis(20);

/// The context of one run of one scenario.
#[derive(Debug)]
pub struct Context {
    /// The programs that the hosts run.
    pub binaries: Binaries,
    /// The hosts' lowest layer.
    pub rootfs: PathBuf,
    /// The name of the lab.
    pub name: String,
    pub dice: StdRng,
    /// The facts that the scenario has recorded.
    pub facts: Map<String, Value>,
    /// The lab, once it is made.
    pub lab: Option<Lab>,
    /// Whether an earlier scenario made that lab.
    pub inherited: bool,
    /// The watcher of invariants, once there is a lab.
    pub checker: Option<Checker>,
    pub workloads: Option<Workloads>,
    /// Whether the hosts' syncs reach this machine's disk. Set it before there is a lab, to measure a disk.
    pub syncs: bool,
    /// Whether some hosts run a released program, whose requests may have no name.
    pub runs_released: bool,
    /// Its part of the budget of hosts, if it runs next to other scenarios.
    pub allowance: Option<Allowance>,
}

impl Context {
    pub fn new(binaries: &Binaries, rootfs: &std::path::Path, name: String, seed: u64) -> Self {
        Self {
            binaries: binaries.clone(),
            rootfs: rootfs.to_owned(),
            name,
            dice: StdRng::seed_from_u64(seed),
            facts: Map::new(),
            lab: None,
            inherited: false,
            checker: None,
            workloads: None,
            syncs: false,
            runs_released: false,
            allowance: None,
        }
    }

    /// Counts the scenario's hosts against the budget. The first call waits until there is room.
    pub(super) fn set_hosts(&mut self, hosts: usize) {
        if let Some(allowance) = &mut self.allowance {
            allowance.set_hosts(hosts);
        }
    }

    /// The configuration of a single host. It has what k3s needs on this machine.
    pub fn conf(&self) -> Conf {
        Spec::new(&self.name, 1, 1, &self.binaries).conf
    }

    /// Adds a host to the lab; it is not powered on yet.
    ///
    /// # Errors
    /// It cannot be made.
    pub fn add_host(&mut self, lab: &mut Lab, index: u8, name: &str) -> Result<Host> {
        let host = lab.add_host(index, name)?;
        if let Some(checker) = &self.checker {
            checker.add(&host);
        }
        self.set_hosts(lab.hosts.len());
        self.lab = Some(lab.clone());
        Ok(host)
    }

    /// On a real k3s, checks the workloads. It starts them on this server first, unless one of the machines has
    /// their volume.
    ///
    /// # Errors
    /// As [`Workloads::verify`].
    pub fn verify_workloads(&mut self, server: &Host, machines: &[Host]) -> Result<()> {
        if !self.binaries.real {
            return Ok(());
        }
        let workloads = match self.workloads.take() {
            Some(workloads) if machines.iter().any(|host| workloads.has_volume_on(host)) => workloads,
            _ => Workloads::start(server)?,
        };

        let rows = workloads.verify(machines, self.limit(40));
        self.unbroken()?;
        self.fact("committed_rows", rows?);
        self.workloads = Some(workloads);
        Ok(())
    }

    /// Removes a host from the lab.
    ///
    /// # Errors
    /// Something of it cannot be removed.
    pub fn remove_host(&mut self, lab: &mut Lab, host: &Host) -> Result<()> {
        if let Some(checker) = &self.checker {
            checker.remove(host);
        }
        lab.remove_host(host)?;
        self.set_hosts(lab.hosts.len());
        self.lab = Some(lab.clone());
        Ok(())
    }

    /// Notes something for the report.
    pub fn fact(&mut self, name: &str, value: impl Into<Value>) {
        self.facts.insert(name.to_owned(), value.into());
    }

    /// Says that a check is left out, in the line that `tests/run` counts as skipped.
    pub fn skip(&self, what: &str, why: &str) {
        // One write, because other scenarios print at the same time.
        let line = format!("skipped: {what}, {why}\n");
        eprint!("{line}");
    }

    /// Notes how long ago something began, in seconds to the tenth.
    pub fn fact_seconds(&mut self, name: &str, since: Instant) {
        self.fact(name, json!((since.elapsed().as_secs_f64() * 10.0).round() / 10.0));
    }

    /// A time limit: as given with the stand-in, five times as long with a real k3s.
    pub fn limit(&self, seconds: u64) -> Duration {
        Duration::from_secs(if self.binaries.real { seconds * 5 } else { seconds })
    }

    /// Waits for a condition, and gives up at once when an invariant is broken.
    ///
    /// # Errors
    /// The time runs out (see [`Context::limit`]), or an invariant is broken.
    pub fn until<T>(
        &self,
        what: &str,
        seconds: u64,
        mut look: impl FnMut() -> Result<Option<T>>,
    ) -> Result<T> {
        self.until_every(EVERY, what, seconds, || {
            let began = Instant::now();
            let found = look()?;
            if found.is_none() {
                // A check that starts programs must not take the CPU from the hosts that it waits for.
                std::thread::sleep((began.elapsed() * 10).min(EVERY * 3));
            }
            Ok(found)
        })
    }

    /// Like [`Context::until`], with the given polling interval.
    ///
    /// # Errors
    /// As [`Context::until`].
    pub fn until_every<T>(
        &self,
        every: Duration,
        what: &str,
        seconds: u64,
        mut look: impl FnMut() -> Result<Option<T>>,
    ) -> Result<T> {
        let found = wait::until(what, self.limit(seconds), every, || {
            self.unbroken()?;
            look()
        });
        found.with_context(|| self.picture())
    }

    /// Repeats a check for so many seconds, to show that something does not happen.
    ///
    /// # Errors
    /// The check fails, or an invariant is broken.
    pub fn throughout(&self, seconds: u64, mut check: impl FnMut() -> Result<()>) -> Result<()> {
        let began = Instant::now();
        self.until("the time is over", seconds + 1, || {
            check()?;
            Ok((began.elapsed().as_secs() >= seconds).then_some(()))
        })
    }

    /// Waits until a node's status names a file, under any rule.
    ///
    /// # Errors
    /// The time runs out.
    pub fn reports_file(&self, host: &Host, name: &str) -> Result<()> {
        self.until(&format!("{} reports {name}", host.name), 30, || {
            Ok(host.status_text().filter(|text| text.contains(name)).map(drop))
        })
    }

    /// Fails when an invariant was broken so far.
    ///
    /// # Errors
    /// With every violation.
    pub fn unbroken(&self) -> Result<()> {
        let violations = self.checker.as_ref().map(Checker::violations).unwrap_or_default();
        ensure!(violations.is_empty(), "{}", violations.join("; "));
        Ok(())
    }

    /// The state of every host on one line, for a failure report.
    fn picture(&self) -> String {
        let rows = self.lab.as_ref().map(view::rows).unwrap_or_default();
        let one = |row: &Row| format!("{} {} {}", row.name, row.phase, row.headline()).trim().to_owned();
        rows.iter().map(one).collect::<Vec<_>>().join("; ")
    }

    /// Waits until both the nodes and k3s report that these hosts are one cluster with `servers` voters.
    ///
    /// # Errors
    /// The time runs out; the error names what is missing.
    pub fn formed(&self, lab: &Lab, hosts: &[Host], servers: usize, seconds: u64) -> Result<Vec<Row>> {
        let part = lab.part(hosts);
        let mut last = String::new();
        let found = self.until("one cluster", seconds, || {
            let rows = view::rows(&part);
            match view::missing(&rows, servers).or_else(|| view::contradicted(&part, &rows, servers)) {
                None => Ok(Some(rows)),
                Some(reason) => {
                    last = reason;
                    Ok(None)
                }
            }
        });
        let rows = found.with_context(|| format!("not one cluster: {last}"))?;

        let whole = self.lab.as_ref().unwrap_or(lab);
        belongings::verify_and_renew(whole, hosts)?;
        // The belongings were written through the API, so a log that works cannot be empty.
        if audit::is_kept(whole) {
            self.until("the audit log has a write", 10, || Ok(audit::read(whole).pop()))?;
        }
        Ok(rows)
    }

    /// Checks that a person's belongings are still there, and that Muster has written only what it declares.
    ///
    /// # Errors
    /// With everything that is wrong.
    pub(super) fn verify_footprint(&mut self) -> Result<()> {
        let Some(lab) = self.lab.clone() else { return Ok(()) };

        let (writes, mut faults) = audit::judge(&audit::read(&lab), !self.runs_released);
        self.fact("api_writes", writes);
        faults.extend(
            audit::list_unlogged_servers(&lab).map(|host| format!("{} keeps no audit log", host.name)),
        );
        match belongings::verify_at_end(&lab) {
            Ok(found) => self.fact("belongings", found),
            Err(error) => drop(faults.insert(format!("{error:#}"))),
        }

        ensure!(faults.is_empty(), "{}", Vec::from_iter(faults).join("; "));
        Ok(())
    }

    /// Waits until a node reports a reason with this rule name.
    ///
    /// # Errors
    /// The time runs out.
    pub fn says(&self, host: &Host, rule: &str, seconds: u64) -> Result<Why> {
        self.until(&format!("{} says `{rule}`", host.name), seconds, || {
            let status = host.status().unwrap_or_default();
            Ok(status.why.into_iter().find(|why| why.rule == rule))
        })
    }

    /// Waits until a node reports bad input as expected, and records its line.
    ///
    /// # Errors
    /// The time runs out, or the node is in none of the expected phases.
    pub fn complains(&mut self, host: &Host, complaint: &Complaint, seconds: u64) -> Result<()> {
        let what = format!("{} says one of {:?} with {:?}", host.name, complaint.rules, complaint.words);
        let (why, phase) = self.until(&what, seconds, || {
            let status = host.status().unwrap_or_default();
            let fits =
                |why: &&Why| complaint.rules.contains(&why.rule.as_str()) && holds(why, complaint.words);
            Ok(status.why.iter().find(fits).cloned().map(|why| (why, status.phase)))
        })?;
        ensure!(
            complaint.phases.contains(&phase.as_str()),
            "{} says `{}` in the phase `{phase}`, {:?} expected",
            host.name,
            why.rule,
            complaint.phases
        );
        self.fact("phase", phase);
        self.fact("line", format!("{}: {}", why.rule, why.detail));
        Ok(())
    }

    /// The one certificate that all of these hosts hold.
    ///
    /// # Errors
    /// A host holds none, or another one.
    pub fn certificate(&self, hosts: &[Host]) -> Result<Certificate> {
        let mut found: Option<Certificate> = None;
        for host in hosts {
            let Some(held) = host.certificate() else { bail!("{} holds no certificate", host.name) };
            match &found {
                Some(known) if known.identity() != held.identity() => {
                    bail!("{} holds another certificate than {}", host.name, hosts[0].name);
                }
                _ => found = Some(held),
            }
        }
        found.context("no hosts")
    }
}

/// Whether a reason contains all of these words, ignoring case.
fn holds(why: &Why, words: &[&str]) -> bool {
    let text = format!("{} {}", why.detail, why.next).to_lowercase();
    words.iter().all(|word| text.contains(&word.to_lowercase()))
}

/// The host that the certificate names as the founder.
///
/// # Errors
/// No host has that identity.
pub fn founder(lab: &Lab, certificate: &Certificate) -> Result<Host> {
    let is = |status: &Status| status.node.id == certificate.founder;
    let found = lab.hosts.iter().find(|host| host.status().as_ref().is_some_and(is));
    found.cloned().with_context(|| format!("no host has the founder's identity {}", certificate.founder))
}

/// All hosts but one.
pub fn without(lab: &Lab, one: &Host) -> Vec<Host> {
    lab.hosts.iter().filter(|host| host.index != one.index).cloned().collect()
}
