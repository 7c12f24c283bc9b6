//! The status, as `muster status` prints it and the status file has it. No secrets.
//!
//! During an upgrade, a command and an agent may have different versions. So new fields have a default, and a
//! wrong value in a field that is only for people does not hide the rest.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use super::discarded::Discarded;
use super::history::StatusEvent;
use super::pause::StatusPause;
use super::vitals::StatusVitals;
use crate::decide::founding::annul::{self, Objectors};
use crate::decide::heal::Reach;
use crate::decide::heal::admission::refused_requests;
use crate::decide::heal::admission::requirements::FIRST_VERSION;
use crate::decide::recover::{Outlook, outlook};
use crate::decide::{Observed, Plan, SourceSeen, UnitSeen};
use crate::founding::Certificate;
use crate::gossip::{Claim, GossipCounters, RefusalClaim, Role, WantedRole, role_or_unknown};
use crate::ledger::{Data, Record};
use crate::report::decisions::Kind;
use crate::types::{AdoptionClaim, Known, LogEnd, MusterProgress, Phase, Upgrade, Why, brief};
use muster_core::config::{FoundingMode, HealingMode, Settings};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Status {
    pub version: String,
    /// The commit that the service was built from, where that is known.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    pub cluster: String,
    /// Wall clock of the last change, seconds since 1970: for people.
    pub written_unix: i64,
    pub node: StatusNode,
    pub phase: Phase,
    /// How long the node had been in its phase when the file was written, in seconds.
    pub since_seconds: f64,
    /// The reasons, the blocking one first.
    pub why: Vec<Why>,
    /// Problems of this machine that block nothing, such as a missed limit, or an address that another
    /// machine has, too.
    #[serde(default, deserialize_with = "or_default")]
    pub host: Vec<Why>,
    /// Failures that stop nothing, such as a decision log that cannot be written.
    #[serde(default, deserialize_with = "or_default")]
    pub notes: Vec<Why>,
    #[serde(default, deserialize_with = "or_default")]
    pub decisions: StatusDecisions,
    pub certificate: Option<Arc<Certificate>>,
    pub peers: Vec<StatusPeer>,
    /// The wanted size of the cluster, and the number of spares.
    #[serde(default, deserialize_with = "or_default")]
    pub wanted: StatusWanted,
    pub k3s: StatusK3s,
    /// The floating address, as a server sees it.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub floating_address: Option<StatusFloating>,
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "StatusVitals::is_empty")]
    pub vitals: StatusVitals,
    /// The newest backup of the cluster; none while there is none, or backups are off.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub backup: Option<StatusBackup>,
    /// Objections to the commands that give up a cluster or a part of its data. Older agents do not have this
    /// field.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub against: Option<StatusObjections>,
    /// The last events of the cluster, the newest last.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<StatusEvent>,
    /// The newest `muster pause` or `muster resume`.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub pause: Option<StatusPause>,
    /// Work that this machine refuses or cannot do.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub refusal: Option<Box<RefusalClaim>>,
    /// Data that was moved aside and is still on this machine.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Discarded::is_empty")]
    pub discarded: Discarded,
    /// The sources of peers, with their last answers.
    #[serde(default, deserialize_with = "or_default")]
    pub discovery: Vec<SourceSeen>,
    /// The phases passed since Muster started.
    #[serde(default, deserialize_with = "or_default")]
    pub timeline: Vec<PhaseTime>,
    #[serde(default, deserialize_with = "or_default")]
    pub gossip: GossipCounters,
}

/// A value of another type, from another version, counts as missing.
fn or_default<'de, D: Deserializer<'de>, T: Default + DeserializeOwned>(from: D) -> Result<T, D::Error> {
    Ok(serde_json::from_value(Value::deserialize(from)?).unwrap_or_default())
}

impl Status {
    /// The few fields that every version reads, for a file system without room for the rest.
    pub fn short(&self) -> Value {
        json!({
            "version": self.version,
            "cluster": self.cluster,
            "written_unix": self.written_unix,
            "node": { "name": self.node.name },
            "phase": self.phase,
            "why": self.why.first(),
            "short": true,
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusBackup {
    pub id: String,
    /// When it was made, seconds since 1970.
    pub taken_unix: i64,
    #[serde(default)]
    pub on: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stored: bool,
    /// When a machine last restored a backup in its sandbox, seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drilled_unix: Option<i64>,
}

/// How the agent would answer a changing command now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusObjections {
    /// The machines that object to an annulment.
    pub annulment: Objectors,
    /// The effect of a recovery by this machine. `None` if it is not a server of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Outlook>,
    /// The requests that this server refuses now, by operation. `None` from an older agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusals: Option<BTreeMap<String, Why>>,
}

/// The holder of the floating address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusFloating {
    pub address: IpAddr,
    /// The server that has it, if that is known.
    pub holder: Option<String>,
    /// How long the server has held it, as seen from this machine.
    pub since_seconds: Option<u64>,
}

/// The fields that are read from a status of any version, for commands that must not fail because of other
/// fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatusSummary {
    pub version: String,
    /// Wall clock when it was written, seconds since 1970.
    pub written_unix: Option<i64>,
    pub name: String,
    pub phase: Phase,
    /// The phase as the agent wrote it, which this version may not know.
    pub phase_name: String,
    /// The first reason: its rule and its text.
    pub why: Option<(String, String)>,
    /// Whether there was no room for more.
    pub short: bool,
}

impl StatusSummary {
    /// Parses a status. `None` if the text is not a status of any version.
    pub fn read(text: &str) -> Option<Self> {
        let value: Value = serde_json::from_str(text).ok()?;
        value.as_object()?;
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let why = if value["why"].is_array() { &value["why"][0] } else { &value["why"] };
        let phase = serde_json::from_value(value["phase"].clone()).unwrap_or(Phase::Unknown);
        Some(Self {
            version: text(&value["version"]).unwrap_or_else(|| "unknown".to_owned()),
            written_unix: value["written_unix"].as_i64(),
            name: text(&value["node"]["name"]).unwrap_or_else(|| "this node".to_owned()),
            phase,
            phase_name: text(&value["phase"]).unwrap_or_else(|| Phase::Unknown.word().to_owned()),
            why: text(&why["rule"]).map(|rule| (rule, text(&why["detail"]).unwrap_or_default())),
            short: value["short"] == Value::Bool(true),
        })
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct StatusNode {
    /// Its identity; empty while the ledger cannot be read.
    pub id: String,
    pub name: String,
    pub address: Option<IpAddr>,
    #[serde(deserialize_with = "role_or_unknown")]
    pub role: Role,
    /// Whether it runs no k3s, and carries connections to the API servers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub balances: bool,
    pub era: u64,
    pub generation: u64,
    /// Set if another tool installed its k3s.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub adoption: Option<Box<AdoptionClaim>>,
    /// Its zone; empty where none is known.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
}

/// After this time the agent has received gossip from every live machine.
const HEARD: f64 = 30.0;

impl Status {
    /// Whether Muster only watches k3s here. Other members may not run Muster at all then.
    pub fn only_watches(&self) -> bool {
        self.node.adoption.as_ref().is_some_and(|adoption| adoption.watched)
    }

    /// Whether the agent has just started. Machines may then seem to be missing because their gossip has not
    /// arrived yet.
    pub fn has_just_begun(&self) -> bool {
        self.timeline.last().is_some_and(|last| last.at_seconds + last.seconds < HEARD)
    }
}

/// Another node, by its own claim.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StatusPeer {
    pub id: String,
    pub name: String,
    pub address: IpAddr,
    #[serde(deserialize_with = "role_or_unknown")]
    pub role: Role,
    /// Whether it runs no k3s, and carries connections to the API servers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub balances: bool,
    pub phase: Phase,
    /// Whether its etcd member votes; none when unknown.
    pub voter: Option<bool>,
    /// Whether it is Ready; none when unknown.
    pub ready: Option<bool>,
    /// How far etcd's log on its disk reaches, where it is a server that does not vote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<LogEnd>,
    /// Whether the failure detector considers it live.
    pub live: bool,
    /// Whether it polls members from time to time instead of gossiping.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub quiet: bool,
    /// For how many seconds it has been silent; none when it is live, or was never live since this agent
    /// started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_seconds: Option<u64>,
    /// The rule that blocks it; empty when none does.
    pub why: String,
    /// Its zone; empty where none is known.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// Its release of k3s; none when unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub k3s_version: Option<String>,
    /// Another release that is staged there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub k3s_next: Option<String>,
    /// Whether the checks after a start of k3s have not passed yet, or fail.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unwell: bool,
    /// Whether it has asked for its turn to reboot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reboots: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub muster: Option<Box<MusterProgress>>,
    /// Its version of Muster; none when an older Muster wrote this status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Whether its Muster is too old for `muster remove` on another machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignores_remove: bool,
    /// Set if another tool installed its k3s.
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub adoption: Option<Box<AdoptionClaim>>,
    /// Work that it refuses or cannot do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusal: Option<Box<RefusalClaim>>,
}

/// The wanted size of the cluster by the settings of this machine, and the number of spares.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusWanted {
    /// How many servers the cluster should have.
    pub servers: usize,
    /// Whether dead servers are replaced.
    pub heals: bool,
    /// After how many seconds of silence a server is replaced.
    pub grace_seconds: u64,
    /// Live agents that could become servers.
    pub spares: usize,
    /// How often a backup is made, in seconds; 0 where this machine makes none.
    #[serde(default)]
    pub backup_seconds: u64,
    /// The release of k3s that an operator wants for the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub k3s: Option<Upgrade>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub muster: Option<MusterProgress>,
    /// The URLs of the API that the settings name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub api: Vec<String>,
    /// The machines that are listed to create the cluster; empty on a machine that only joins.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub founders: Vec<IpAddr>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusK3s {
    /// State of its unit: inactive, starting, active, failed, unknown.
    pub unit: String,
    pub version: String,
    /// Another release that is staged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// Whether the checks after a start of k3s have not passed yet, or fail.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unwell: bool,
    /// Whether the local etcd member votes; none when unknown or not a server.
    pub voter: Option<bool>,
    /// Whether the local node is Ready; none when unknown.
    pub ready: Option<bool>,
    /// Whether the API is ready; none when unknown or not a server.
    pub api: Option<bool>,
    /// The voters in the ledger, names with addresses. A lost quorum is determined by them. Empty on an
    /// agent.
    pub voters: BTreeMap<String, IpAddr>,
    /// The servers whose Muster is silent, and whose k3s answers this machine.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub without_muster: Vec<String>,
    /// Former servers whose Nodes keep volumes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hold_volumes: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusDecisions {
    /// Number of its last line.
    pub last: u64,
    /// Hash of its last line; empty while the log cannot be opened.
    pub head: String,
    /// Decisions since Muster started, by kind.
    pub by_kind: BTreeMap<Kind, u64>,
    /// Decisions since Muster started that could not be written.
    pub lost: u64,
}

/// A phase that was entered.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PhaseTime {
    pub phase: Phase,
    /// When, in seconds since Muster started.
    pub at_seconds: f64,
    /// How long it lasted, in seconds; up to now for the last one.
    pub seconds: f64,
}

#[derive(Debug, Clone, Default)]
pub struct Timeline {
    started: Duration,
    entered: Vec<(Phase, Duration)>,
}

/// Phases kept: a node that flaps for weeks must not grow its status.
const MAX_PHASES: usize = 64;

impl Timeline {
    /// Begins at the start of the agent.
    pub fn new(started: Duration) -> Self {
        Self { started, entered: Vec::new() }
    }

    /// Records the phase of a tick. Returns true if it changed.
    pub fn note(&mut self, now: Duration, phase: Phase) -> bool {
        if self.entered.last().is_some_and(|(last, _)| *last == phase) {
            return false;
        }
        if self.entered.len() == MAX_PHASES {
            self.entered.remove(1);
        }
        self.entered.push((phase, now));
        true
    }

    /// Time in the present phase.
    pub fn since(&self, now: Duration) -> Duration {
        self.entered.last().map_or(Duration::ZERO, |(_, at)| now.saturating_sub(*at))
    }

    pub fn passed(&self, now: Duration) -> Vec<PhaseTime> {
        let ends = self.entered.iter().skip(1).map(|(_, at)| *at).chain([now]);
        let entries = self.entered.iter().zip(ends);
        entries
            .map(|((phase, at), end)| PhaseTime {
                phase: *phase,
                at_seconds: seconds(at.saturating_sub(self.started)),
                seconds: seconds(end.saturating_sub(*at)),
            })
            .collect()
    }
}

/// Seconds, rounded to milliseconds.
fn seconds(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1_000.0).round() / 1_000.0
}

/// The part of a status that follows from a tick and the settings. The engine adds the rest.
pub fn status(
    seen: &Observed,
    plan: &Plan,
    record: &Record,
    timeline: &Timeline,
    settings: &Settings,
    k3s_version: String,
) -> Status {
    let fact = |known: &Known<bool>| known.yes().copied();
    let unit = if plan.role == Role::Agent { &seen.k3s.agent_unit } else { &seen.k3s.server_unit };
    let server = plan.role == Role::Server;
    let pause = StatusPause::of(seen);
    let paused = pause.iter().flat_map(StatusPause::reasons);
    Status {
        node: StatusNode {
            id: seen.node.id.to_string(),
            name: seen.node.name.clone(),
            address: Some(seen.node.address),
            role: plan.role,
            balances: settings.balances && record.data == Data::None,
            era: record.era,
            adoption: crate::decide::adoption::claim(seen, record),
            generation: seen.node.generation,
            zone: seen.zone(settings).to_owned(),
        },
        phase: plan.phase,
        since_seconds: seconds(timeline.since(seen.now)),
        host: paused.chain(crate::decide::warnings::of_machine(seen)).collect(),
        pause,
        history: Vec::new(),
        certificate: record.certificate.clone(),
        peers: seen
            .peers
            .peers
            .values()
            .map(|peer| StatusPeer {
                id: peer.claim.owner.to_string(),
                name: peer.claim.name.clone(),
                address: peer.claim.address,
                role: peer.claim.role,
                phase: peer.claim.phase,
                voter: peer.claim.voter,
                ready: peer.claim.ready,
                log: peer.claim.log,
                live: peer.live,
                quiet: peer.quiet,
                silent_seconds: (!peer.live)
                    .then(|| seen.heal.since.silent.get(&peer.claim.owner))
                    .flatten()
                    .map(|since| seen.now.saturating_sub(*since).as_secs()),
                balances: peer.claim.balances,
                why: peer.claim.why.to_string(),
                zone: peer.claim.zone.clone(),
                k3s_version: peer.claim.k3s_version.clone(),
                k3s_next: peer.claim.restart.next.clone(),
                unwell: peer.claim.restart.unwell.is_some(),
                reboots: peer.claim.restart.reboot,
                muster: peer.claim.restart.muster.clone(),
                version: Some(version_of(&peer.claim)),
                ignores_remove: peer.claim.muster_version.is_none(),
                adoption: peer.claim.adoption.clone(),
                refusal: peer.claim.refusal.clone(),
            })
            .collect(),
        wanted: StatusWanted {
            spares: seen.peers.live().filter(|claim| is_spare(claim)).count(),
            k3s: record.wanted().cloned(),
            muster: seen.heal.restart.muster.clone(),
            api: settings.api_addresses.clone(),
            founders: match settings.founding {
                FoundingMode::Auto => settings.listed_founders.iter().copied().collect(),
                FoundingMode::Never => Vec::new(),
            },
            servers: settings.servers,
            heals: settings.healing.mode == HealingMode::Auto && record.adopting().is_none(),
            grace_seconds: settings.healing.grace.as_secs(),
            backup_seconds: if settings.backups.on { settings.backups.every.as_secs() } else { 0 },
        },
        k3s: StatusK3s {
            unit: unit_state(unit).to_owned(),
            version: k3s_version,
            next: seen.heal.restart.release.next.clone(),
            unwell: seen.heal.restart.wellness.unwell.is_some(),
            voter: fact(&seen.k3s.voter).filter(|_| server),
            ready: fact(&seen.k3s.ready),
            api: fact(&seen.k3s.api).filter(|_| server),
            without_muster: without_muster(seen),
            hold_volumes: crate::decide::heal::hold_volumes(seen),
            voters: if server { record.voters.clone() } else { BTreeMap::new() },
        },
        against: Some(StatusObjections {
            annulment: annul::stands(seen),
            recovery: outlook(seen),
            refusals: Some(refused_requests(seen)),
        }),
        discovery: seen.discovery.sources.clone(),
        timeline: timeline.passed(seen.now),
        gossip: seen.peers.counters,
        ..stuck(&settings.cluster, &seen.node.name, plan.why.clone(), 0)
    }
}

fn without_muster(seen: &Observed) -> Vec<String> {
    let answers = |claim: &Claim| {
        seen.heal.reach.get(&claim.address) == Some(&Reach::Answers)
            && seen.peers.live().all(|other| other.address != claim.address)
    };
    let silent = seen.peers.peers.values().filter(|peer| !peer.live && answers(&peer.claim));
    silent.map(|peer| peer.claim.name.clone()).collect()
}

/// A machine's version of Muster. Of the two versions that do not report it, only 0.2.0 reports its kind of
/// token.
fn version_of(claim: &Claim) -> String {
    match &claim.muster_version {
        Some(version) => brief(version),
        None if claim.token.uses.is_some() || claim.token.worker => "0.2.0".to_owned(),
        None => FIRST_VERSION.to_owned(),
    }
}

/// Whether an agent could become a server.
fn is_spare(claim: &Claim) -> bool {
    claim.role == Role::Agent
        && claim.eligible
        && claim.phase == Phase::Serving
        && matches!(claim.wants, WantedRole::Auto | WantedRole::Server)
}

fn unit_state(unit: &Known<UnitSeen>) -> &'static str {
    match unit {
        Known::Yes(UnitSeen::Inactive) | Known::Absent => "inactive",
        Known::Yes(UnitSeen::Starting) => "starting",
        Known::Yes(UnitSeen::Active) => "active",
        Known::Yes(UnitSeen::Failed) => "failed",
        Known::Unknown(_) => "unknown",
    }
}

/// A status for a node that cannot run the loop, because it has no configuration, ledger or address.
pub fn stuck(cluster: &str, name: &str, why: Vec<Why>, wall_seconds: i64) -> Status {
    Status {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        commit: crate::COMMIT.map(str::to_owned),
        cluster: cluster.to_owned(),
        written_unix: wall_seconds,
        node: StatusNode { name: name.to_owned(), ..StatusNode::default() },
        phase: Phase::Parked,
        since_seconds: 0.0,
        why,
        host: Vec::new(),
        notes: Vec::new(),
        decisions: StatusDecisions::default(),
        certificate: None,
        peers: Vec::new(),
        wanted: StatusWanted::default(),
        k3s: StatusK3s { unit: "unknown".to_owned(), ..StatusK3s::default() },
        vitals: StatusVitals::default(),
        backup: None,
        against: None,
        pause: None,
        history: Vec::new(),
        refusal: None,
        floating_address: None,
        discarded: Discarded::default(),
        discovery: Vec::new(),
        timeline: Vec::new(),
        gossip: GossipCounters::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_json() -> Value {
        let mut status = stuck("lab", "node1", vec![Why::named("a-rule", "a detail", "do this")], 17);
        status.phase = Phase::Serving;
        serde_json::to_value(&status).unwrap()
    }

    #[test]
    fn a_summary_is_read_whatever_else_another_version_writes() {
        let mut value = sample_json();
        let expected = StatusSummary {
            version: env!("CARGO_PKG_VERSION").into(),
            written_unix: Some(17),
            name: "node1".into(),
            phase: Phase::Serving,
            phase_name: "serving".into(),
            why: Some(("a-rule".into(), "a detail".into())),
            short: false,
        };
        assert_eq!(StatusSummary::read(&value.to_string()), Some(expected.clone()));
        for field in ["gossip", "k3s", "peers", "timeline", "decisions", "certificate"] {
            value[field] = "another form".into();
        }
        assert_eq!(StatusSummary::read(&value.to_string()), Some(expected.clone()));
        value["phase"] = "upgrading".into();
        let summary = StatusSummary::read(&value.to_string()).unwrap();
        assert_eq!((summary.phase, &*summary.phase_name), (Phase::Unknown, "upgrading"));
        assert!(StatusSummary::read("{\"version\"").is_none() && StatusSummary::read("[]").is_none());

        let status: Status = serde_json::from_value(sample_json()).unwrap();
        let short = StatusSummary::read(&status.short().to_string()).unwrap();
        assert_eq!(short, StatusSummary { short: true, ..expected });
    }

    #[test]
    fn the_version_of_a_machine_that_does_not_report_it_follows_from_its_claim() {
        use crate::gossip::testing::{claim, signer};
        let mut claim = claim(signer(1).node_id(), 1, 1);
        assert_eq!(version_of(&claim), "0.1.0");
        claim.token.uses = Some("a1".to_owned());
        assert_eq!(version_of(&claim), "0.2.0");
        claim.muster_version = Some("0.7.1".to_owned());
        assert_eq!(version_of(&claim), "0.7.1");
    }

    #[test]
    fn what_is_only_for_people_hides_nothing_when_another_version_wrote_it() {
        for field in ["host", "notes", "decisions", "discovery", "timeline", "gossip", "discarded"] {
            let mut value = sample_json();
            value[field] = "another form".into();
            let status: Status = serde_json::from_value(value.clone()).unwrap();
            assert_eq!(status.phase, Phase::Serving, "{field}");
            value.as_object_mut().unwrap().remove(field);
            assert!(serde_json::from_value::<Status>(value).is_ok(), "{field}");
        }
        // A list of peers that cannot be read must not count as empty.
        let mut value = sample_json();
        value["peers"] = "another form".into();
        assert!(serde_json::from_value::<Status>(value).is_err());
    }
}
