//! The invariants of every scenario, checked from outside while it runs.

mod health;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use muster_core::types::lock;

use self::health::Faults;
use crate::host::Host;
use crate::probe;
use crate::status::{Certificate, Status};
use crate::workloads::writers::find_double_writer;

/// How often every host's status is read.
const EVERY: Duration = Duration::from_millis(200);
/// How often a node that holds a certificate is asked for the CA that it serves.
const EVERY_CA: Duration = Duration::from_secs(4);
/// For how many responses in a row a node that discards its provisional cluster may still serve that
/// cluster's CA.
const SERVING_WRONG: u32 = 2;
/// For how many samples in a row a node with a certificate may still be configured to create a cluster: 10
/// seconds. Until the file is gone, only the gate prevents a second cluster.
const DISARMING: u32 = 50;

/// How often a server is asked for the members of etcd.
const EVERY_MEMBERS: Duration = Duration::from_secs(3);
/// For how many samples a server counts as alive after it last reported that it votes: 15 seconds.
const VOTED: u64 = 75;
/// For how many samples all APIs may be down while a majority votes: a minute, longer than k3s needs to
/// start.
const API_DOWN: u64 = 300;

/// How often the writers of volumes are counted.
const EVERY_WRITERS: Duration = Duration::from_secs(1);

/// The state of one host at one moment.
#[derive(Debug, Clone, Default)]
pub struct Sample {
    /// Name of the host, for the report.
    pub host: String,
    /// The status that its node reports.
    pub status: Option<Status>,
    /// Whether its k3s is configured to create a cluster.
    pub armed: bool,
    /// The hash of the CA that it serves, if it was asked.
    pub served_ca: Option<String>,
    /// The nodes that vote, as its etcd lists them, if it was asked.
    pub voters: Option<BTreeSet<String>>,
}

/// The state that the invariants need, and the violations found.
#[derive(Debug, Default)]
pub struct Invariants {
    certificates: BTreeMap<u64, (Certificate, String)>,
    holders: BTreeMap<String, u64>,
    disarming: BTreeMap<String, u32>,
    wrong: BTreeMap<String, u32>,
    /// The voters in the last member list.
    voters: BTreeSet<String>,
    /// The era of the last member list.
    era: u64,
    /// The sample that had the last member list.
    listed: u64,
    /// The sample in which each node last reported that it votes.
    voted: BTreeMap<String, u64>,
    /// When a node's status was written, by its own clock, and the sample in which that was new. A node that
    /// is paused or hangs leaves its last status in the file.
    fresh: BTreeMap<String, (i64, u64)>,
    /// The last sample in which an API was ready, or no majority voted.
    served: u64,
    /// Every violation, once.
    pub violations: BTreeSet<String>,
    /// How many times all hosts were sampled.
    pub looks: u64,
}

impl Invariants {
    /// Checks one sample of all hosts.
    pub fn observe(&mut self, samples: &[Sample]) {
        self.looks += 1;
        for sample in samples {
            if let Some(status) = &sample.status {
                self.one(sample, status);
            }
        }
        self.disarmed_in_time(samples);
        self.identities(samples);
        for status in samples.iter().filter_map(|sample| sample.status.as_ref()) {
            let at = self.fresh.entry(status.node.name.clone()).or_insert((status.written_unix, self.looks));
            if at.0 != status.written_unix {
                *at = (status.written_unix, self.looks);
            }
        }
        self.quorum(samples);
        self.api(samples);
    }

    /// Checks that every removal from etcd leaves a live majority.
    fn quorum(&mut self, samples: &[Sample]) {
        for status in samples.iter().filter_map(|sample| sample.status.as_ref()) {
            if status.k3s.voter == Some(true) {
                let at = self.fresh.get(&status.node.name).map_or(self.looks, |(_, at)| *at);
                self.voted.insert(status.node.name.clone(), at);
            }
        }
        // A recovery starts a new list with only the survivor.
        let recovers = |status: &Status| status.why.iter().any(|why| why.rule == "recovering");
        if samples.iter().filter_map(|sample| sample.status.as_ref()).any(recovers) {
            self.voters.clear();
        }
        for sample in samples {
            let Sample { host: by, voters: Some(voters), status, .. } = sample else { continue };
            // So does a restore.
            if let Some(status) = status.as_ref().filter(|status| status.node.era > self.era) {
                self.era = status.node.era;
                self.voters.clear();
            }

            let out: Vec<&str> = self.voters.difference(voters).map(String::as_str).collect();
            let living = voters.iter().filter(|name| self.lived_at_last_list(name)).count();
            if !out.is_empty() && 2 * living <= voters.len() {
                self.violations.insert(format!(
                    "{} left etcd, and {living} of the {} that {by} lists live",
                    out.join(", "),
                    voters.len()
                ));
            }
            self.voters.clone_from(voters);
            self.listed = self.looks;
        }
    }

    /// A removal follows the last list that had the member, and the next list can be much later: etcd's
    /// leader may hang on its connection to the removed member for so long that it loses the election.
    fn lived_at_last_list(&self, name: &str) -> bool {
        self.voted.get(name).is_some_and(|at| self.listed <= at + VOTED)
    }

    /// While a majority votes, some API serves.
    fn api(&mut self, samples: &[Sample]) {
        let is_fresh = |name: &str| self.fresh.get(name).is_some_and(|(_, at)| self.looks - at <= VOTED);
        let k3s = || {
            let said = samples.iter().filter_map(|sample| sample.status.as_ref());
            said.filter(|status| is_fresh(&status.node.name)).map(|status| (status, &status.k3s))
        };
        let vote =
            k3s().filter(|(status, k3s)| k3s.voter == Some(true) && self.voters.contains(&status.node.name));
        let majority = 2 * vote.count() > self.voters.len();
        if !majority || k3s().any(|(_, k3s)| k3s.api == Some(true)) {
            self.served = self.looks;
        } else if self.looks - self.served > API_DOWN {
            self.violations.insert("a majority votes, and no API was ready for a minute".to_owned());
        }
    }

    fn one(&mut self, sample: &Sample, status: &Status) {
        let host = &sample.host;
        let Some(certificate) = &status.certificate else {
            if status.phase == "serving" {
                self.violations.insert(format!("{host} serves without a birth certificate"));
            }
            if !status.node.id.is_empty() && self.holders.get(&status.node.id) == Some(&status.node.era) {
                self.violations.insert(format!("{host} held a birth certificate and holds none now"));
            }
            return;
        };
        if !status.node.id.is_empty() {
            self.holders.insert(status.node.id.clone(), certificate.era);
        }
        match self.certificates.get(&certificate.era) {
            Some((known, first)) if known.identity() != certificate.identity() => {
                self.violations.insert(format!(
                    "two certificates in era {}: {first} holds {} founded by {}, {host} holds {} founded by {}",
                    certificate.era,
                    known.cluster_id,
                    known.founder_name,
                    certificate.cluster_id,
                    certificate.founder_name
                ));
            }
            Some(_) => {}
            None => {
                self.certificates.insert(certificate.era, (certificate.clone(), host.clone()));
            }
        }
        if let Some(served) = &sample.served_ca {
            self.served(host, status, certificate, served);
        }
    }

    /// Checks that a node with the certificate serves that CA or none. A provisional cluster may need a
    /// moment to stop.
    fn served(&mut self, host: &str, status: &Status, certificate: &Certificate, served: &str) {
        if *served == certificate.ca_hash {
            self.wrong.remove(host);
            return;
        }
        let wrong = self.wrong.entry(host.to_owned()).or_default();
        *wrong += 1;
        if (status.node.role == "server" && status.phase == "serving") || *wrong > SERVING_WRONG {
            self.violations.insert(format!(
                "{host} ({}) serves the CA {served}, its certificate says {}",
                status.phase, certificate.ca_hash
            ));
        }
    }

    /// Before the certificate, two nominees may be armed. A node with a certificate must disarm soon, even
    /// the founder.
    fn disarmed_in_time(&mut self, samples: &[Sample]) {
        for sample in samples {
            let holds = sample.status.as_ref().is_some_and(|status| status.certificate.is_some());
            if !(sample.armed && holds) {
                self.disarming.remove(&sample.host);
                continue;
            }
            let looks = self.disarming.entry(sample.host.clone()).or_default();
            *looks += 1;
            if *looks > DISARMING {
                let text = "holds a birth certificate and stays configured to found a cluster";
                self.violations.insert(format!("{} {text}", sample.host));
            }
        }
    }

    fn identities(&mut self, samples: &[Sample]) {
        let mut owners: BTreeMap<&str, &str> = BTreeMap::new();
        for sample in samples {
            let Some(status) = &sample.status else { continue };
            let id = status.node.id.as_str();
            if id.is_empty() {
                continue;
            }
            if let Some(other) = owners.insert(id, &sample.host) {
                let text = format!("{other} and {} have the same identity {id}", sample.host);
                self.violations.insert(text);
            }
        }
    }
}

/// Watches the hosts of a scenario from a thread of its own.
#[derive(Debug)]
pub struct Checker {
    hosts: Arc<Mutex<Vec<Host>>>,
    /// By cluster name: the invariants apply separately to each cluster.
    found: Arc<Mutex<BTreeMap<String, Invariants>>>,
    faults: Arc<Mutex<Faults>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Checker {
    pub fn start(hosts: &[Host]) -> Self {
        let checker = Self {
            hosts: Arc::new(Mutex::new(hosts.to_vec())),
            found: Arc::default(),
            faults: Arc::default(),
            stop: Arc::default(),
            threads: Vec::new(),
        };
        let (hosts, found, stop) = (checker.hosts.clone(), checker.found.clone(), checker.stop.clone());
        let invariants = std::thread::spawn(move || watch(&hosts, &found, &stop));
        // It has its own thread, because an API that hangs would delay the samples.
        let (hosts, faults, stop) = (checker.hosts.clone(), checker.faults.clone(), checker.stop.clone());
        let nodes = std::thread::spawn(move || watch_faults(&hosts, &faults, &stop));
        Self { threads: vec![invariants, nodes], ..checker }
    }

    /// Records a violation if a server says "Nothing is wrong" next to a fault that has lasted too long.
    pub fn check_health(&self) {
        let (faults, hosts) = (lock(&self.faults).clone(), lock(&self.hosts).clone());
        if let Some(violation) = faults.find_false_health(&hosts) {
            lock(&self.found).entry(String::new()).or_default().violations.insert(violation);
        }
    }

    /// Watches one more host.
    pub fn add(&self, host: &Host) {
        lock(&self.hosts).push(host.clone());
    }

    pub fn remove(&self, host: &Host) {
        lock(&self.hosts).retain(|other| other.index != host.index);
    }

    pub fn violations(&self) -> Vec<String> {
        lock(&self.found).values().flat_map(|found| found.violations.iter().cloned()).collect()
    }

    /// Stops watching. Returns how often all hosts were sampled, and the violations.
    pub fn finish(mut self) -> (u64, Vec<String>) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in std::mem::take(&mut self.threads) {
            // A panic of the watcher must not count as success.
            if thread.join().is_err() {
                let failed = "the watcher itself failed".to_owned();
                lock(&self.found).entry(String::new()).or_default().violations.insert(failed);
            }
        }
        let looks = lock(&self.found).values().map(|found| found.looks).max().unwrap_or(0);
        (looks, self.violations())
    }
}

fn watch(hosts: &Mutex<Vec<Host>>, found: &Mutex<BTreeMap<String, Invariants>>, stop: &AtomicBool) {
    let mut clusters: BTreeMap<String, String> = BTreeMap::new();
    let mut asked: BTreeMap<u8, Instant> = BTreeMap::new();
    let (mut members_at, mut turn) = (Instant::now(), 0_usize);
    let mut writers_at = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        let hosts = lock(hosts).clone();
        let mut samples: Vec<Sample> = hosts.iter().map(|host| sample(host, &mut asked)).collect();
        if writers_at.elapsed() > EVERY_WRITERS {
            writers_at = Instant::now();
            for violation in hosts.iter().filter(|host| host.real).filter_map(find_double_writer) {
                lock(found).entry(String::new()).or_default().violations.insert(violation);
            }
        }
        if members_at.elapsed() > EVERY_MEMBERS {
            members_at = Instant::now();
            turn += 1;
            ask_for_voters(&hosts, &mut samples, turn);
        }
        for sample in &samples {
            if let Some(status) = &sample.status {
                clusters.insert(sample.host.clone(), status.cluster.clone());
            }
        }
        let mut groups: BTreeMap<String, Vec<Sample>> = BTreeMap::new();
        for sample in samples {
            // This host may not have reported its cluster yet.
            let cluster = clusters.get(&sample.host).or_else(|| clusters.values().next());
            groups.entry(cluster.cloned().unwrap_or_default()).or_default().push(sample);
        }
        let mut found = lock(found);
        for (cluster, samples) in groups {
            found.entry(cluster).or_default().observe(&samples);
        }
        drop(found);
        std::thread::sleep(EVERY);
    }
}

fn watch_faults(hosts: &Mutex<Vec<Host>>, faults: &Mutex<Faults>, stop: &AtomicBool) {
    let mut looked_at = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        if looked_at.elapsed() >= health::INTERVAL {
            let hosts = lock(hosts).clone();
            lock(faults).update(&hosts);
            looked_at = Instant::now();
        }
        std::thread::sleep(EVERY);
    }
}

/// Queries one of the servers whose API is ready, taking them in turn.
fn ask_for_voters(hosts: &[Host], samples: &mut [Sample], turn: usize) {
    let ready = |sample: &Sample| sample.status.as_ref().is_some_and(|status| status.k3s.api == Some(true));
    let serving: Vec<usize> = (0..samples.len()).filter(|at| ready(&samples[*at])).collect();
    let Some(at) = serving.get(turn % serving.len().max(1)).copied() else { return };
    // No real member list is empty: the response was not understood.
    let members = probe::members(&hosts[at]).ok().filter(|members| !members.voters.is_empty());
    samples[at].voters = members.map(|members| members.voting_nodes().into_iter().collect());
}

fn sample(host: &Host, asked: &mut BTreeMap<u8, Instant>) -> Sample {
    let status = host.status();
    let holds = status.as_ref().is_some_and(|status| status.certificate.is_some());
    let due = asked.get(&host.index).is_none_or(|at| at.elapsed() > EVERY_CA);
    let served_ca = if holds && due {
        asked.insert(host.index, Instant::now());
        probe::ca_hash(host)
    } else {
        None
    };
    Sample { host: host.name.clone(), armed: host.armed(), status, served_ca, voters: None }
}

#[cfg(test)]
mod tests;
