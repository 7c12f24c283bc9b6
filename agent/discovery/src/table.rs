//! Queries every source of peers once, and prints the answers as a table, for `muster discover`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};

use muster_sys::edge::task::spawn;
use serde::Serialize;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::merge::{self, Candidate, SourceAnswer};
use super::{Facts, LookupContext, Origin, Source, run};

/// The answer of one source.
#[derive(Debug, Clone, Serialize)]
pub struct SourceReport {
    pub source: String,
    /// None means no answer, not "no peers".
    pub addresses: Option<Vec<SocketAddr>>,
    /// The age of the answer, in milliseconds.
    pub age_ms: Option<u64>,
    /// How long it took, in milliseconds.
    pub took_ms: u64,
    /// Milliseconds until the first address, for sources that report addresses as they find them.
    pub first_ms: Option<u64>,
    /// Why the answer is missing or incomplete.
    pub error: Option<String>,
}

#[derive(Debug, Clone, Serialize)]
pub struct DiscoveryReport {
    /// Every source, in the order of the configuration.
    pub sources: Vec<SourceReport>,
    /// The addresses that gossip would contact, the best first.
    pub candidates: Vec<Candidate>,
    /// The zone of this machine.
    pub zone: Option<String>,
    /// The maximum size of this machine's autoscaling group.
    pub group_max: Option<u32>,
    /// Addresses of machines that no longer exist, and the source that reported it.
    pub terminated: BTreeMap<IpAddr, String>,
    /// The cloud's notice that it will terminate this machine.
    pub ending: Option<String>,
}

/// Queries all sources once, in parallel.
pub async fn lookup_once(sources: Vec<Box<dyn Source>>, own_address: SocketAddr) -> DiscoveryReport {
    // `has_enough_peers` stays false, so that no source ends its search early.
    let (_sender, has_enough_peers) = watch::channel(false);
    let tasks: Vec<_> = sources
        .into_iter()
        .map(|source| spawn(lookup(source, own_address, has_enough_peers.clone())))
        .collect();
    let mut lookups = Vec::new();
    for task in tasks {
        // A source that panics is a bug. The answers of the others are still useful.
        let Ok(mut lookup) = task.await else { continue };
        lookup.report.age_ms = lookup.report.addresses.as_ref().map(|_| millis(lookup.ended_at.elapsed()));
        lookups.push(lookup);
    }
    let answers = lookups.iter().map(|lookup| SourceAnswer {
        source: &lookup.report.source,
        origin: lookup.origin,
        age: lookup.ended_at.elapsed(),
        addresses: lookup.report.addresses.as_deref().unwrap_or_default(),
    });
    let candidates = merge::merge(&answers.collect::<Vec<_>>(), own_address);
    let Facts { zone, group_max, terminated, termination_notice: ending, .. } =
        merge::merge_facts(lookups.iter().map(|lookup| &lookup.facts), own_address.ip());
    let sources = lookups.into_iter().map(|lookup| lookup.report).collect();
    DiscoveryReport { sources, candidates, zone, group_max, terminated, ending }
}

struct Lookup {
    report: SourceReport,
    origin: Origin,
    ended_at: Instant,
    facts: Facts,
}

async fn lookup(
    mut source: Box<dyn Source>,
    own_address: SocketAddr,
    has_enough_peers: watch::Receiver<bool>,
) -> Lookup {
    let (address_sender, mut received) = mpsc::unbounded_channel();
    let kind = source.kind();
    let began = Instant::now();
    // Collect addresses as they are found, so that they count even if the lookup times out.
    let collector = spawn(async move {
        let (mut streamed, mut first_ms) = (Vec::new(), None);
        while let Some(address) = received.recv().await {
            first_ms.get_or_insert_with(|| millis(began.elapsed()));
            streamed.push(address);
        }
        (streamed, first_ms)
    });
    let answer = run::lookup_with_timeout(
        source.as_mut(),
        &LookupContext { own_address, has_enough_peers, address_sender },
    )
    .await;
    let ended_at = Instant::now();
    // The collector ends now, because its channel's sender was dropped with the `LookupContext`.
    let (streamed, first_ms) = collector.await.unwrap_or_default();
    let (addresses, error, facts) = match answer {
        Ok(found) => (Some(found.addresses), found.note, found.facts),
        Err(failure) => {
            let addresses = if streamed.is_empty() { None } else { Some(streamed) };
            (addresses, Some(failure.cause), *failure.facts.unwrap_or_default())
        }
    };
    let took_ms = millis(ended_at.duration_since(began));
    let report =
        SourceReport { source: kind.name.to_owned(), addresses, age_ms: None, took_ms, first_ms, error };
    Lookup { report, origin: kind.origin, ended_at, facts }
}

fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

const MAX_SHOWN_ADDRESSES: usize = 8;

fn format_addresses(addresses: &[SocketAddr]) -> String {
    if addresses.is_empty() {
        return "no addresses".to_owned();
    }
    let shown: Vec<String> = addresses.iter().take(MAX_SHOWN_ADDRESSES).map(ToString::to_string).collect();
    match addresses.len() - shown.len() {
        0 => shown.join(" "),
        more => format!("{} and {more} more", shown.join(" ")),
    }
}

pub fn report_table(report: &DiscoveryReport) -> String {
    let mut rows = vec![["SOURCE", "ANSWER", "AGE", "ERROR"].map(str::to_owned)];
    for lookup in &report.sources {
        let answer = lookup.addresses.as_deref().map_or("unknown".to_owned(), format_addresses);
        #[expect(clippy::cast_precision_loss, reason = "seconds for people")]
        let age = lookup.age_ms.map_or("-".to_owned(), |age| format!("{:.1} s", age as f64 / 1_000.0));
        rows.push([lookup.source.clone(), answer, age, lookup.error.clone().unwrap_or_default()]);
    }

    let mut text = muster_core::types::columns(&rows);
    if let Some(zone) = &report.zone {
        let _ = writeln!(text, "zone: {zone}");
    }
    if let Some(max) = report.group_max {
        let _ = writeln!(text, "largest size of the group: {max}");
    }
    for (ip, evidence) in &report.terminated {
        let _ = writeln!(text, "no longer exists: {ip} ({evidence})");
    }
    if let Some(ending) = &report.ending {
        let _ = writeln!(text, "this machine is about to end: {ending}");
    }
    let shown: Vec<String> = report
        .candidates
        .iter()
        .map(|candidate| format!("{} ({})", candidate.address, candidate.sources.join(", ")))
        .collect();
    let candidates = if shown.is_empty() { "none".to_owned() } else { shown.join("; ") };
    let _ = writeln!(text, "candidates: {candidates}");
    text
}
