//! Queries every source once, for `muster discover`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};

use serde::Serialize;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::merge::{self, Candidate, SourceAnswer};
use super::{Facts, LookupContext, Source, run};
use crate::edge::task::spawn;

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
    /// The addresses that would be greeted, the best first.
    pub candidates: Vec<Candidate>,
    /// The zone of this machine.
    pub zone: Option<String>,
    /// The most machines that its group may have.
    pub group_max: Option<u32>,
    /// Addresses of machines that no longer exist, and the source that reported it.
    pub terminated: BTreeMap<IpAddr, String>,
    /// The notice that this machine will be taken away.
    pub ending: Option<String>,
}

/// Queries all sources once, in parallel.
pub async fn lookup_once(sources: Vec<Box<dyn Source>>, own: SocketAddr) -> DiscoveryReport {
    // Nothing stops a search here.
    let (_keep, enough) = watch::channel(false);
    let mut lookups = Vec::new();
    for mut source in sources {
        let (tell, mut told) = mpsc::unbounded_channel();
        let context = LookupContext { own, enough: enough.clone(), tell };
        lookups.push(spawn(async move {
            let (name, origin, began) = (source.name(), source.origin(), Instant::now());
            // Addresses found before a deadline count.
            let early = spawn(async move {
                let (mut early, mut first) = (Vec::new(), None);
                while let Some(address) = told.recv().await {
                    first.get_or_insert_with(Instant::now);
                    early.push(address);
                }
                (early, first)
            });
            let answer = run::ask(source.as_mut(), &context).await;
            let ended = Instant::now();
            drop(context);
            let (early, first) = early.await.unwrap_or_default();
            (name, origin, began, ended, answer, early, first)
        }));
    }
    let mut answers = Vec::new();
    let mut facts: Vec<Facts> = Vec::new();
    let mut rows = Vec::new();
    for lookup in lookups {
        // A source that panics is a bug. The answers of the others are still useful.
        let Ok((name, origin, began, ended, answer, early, first)) = lookup.await else { continue };
        let took_ms = millis(ended.duration_since(began));
        let (addresses, error) = match answer {
            Ok(found) => {
                facts.push(found.facts);
                (Some(found.addresses), found.note)
            }
            Err(failure) => {
                facts.extend(failure.facts.map(|facts| *facts));
                ((!early.is_empty()).then_some(early), Some(failure.cause))
            }
        };
        answers.push((name.clone(), origin, ended, addresses.clone().unwrap_or_default()));
        let age_ms = addresses.as_ref().map(|_| millis(ended.elapsed()));
        let first_ms = first.map(|first| millis(first.duration_since(began)));
        rows.push(SourceReport { source: name, addresses, age_ms, took_ms, first_ms, error });
    }
    let answers: Vec<SourceAnswer> = answers
        .iter()
        .map(|(source, origin, at, addresses)| SourceAnswer {
            source,
            origin: *origin,
            age: at.elapsed(),
            addresses,
        })
        .collect();
    let facts = merge::facts(&facts, own.ip());
    DiscoveryReport {
        candidates: merge::merge(&answers, own),
        sources: rows,
        zone: facts.zone,
        group_max: facts.group_max,
        terminated: facts.terminated,
        ending: facts.ending,
    }
}

fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Addresses of one source that a table shows.
const MAX_SHOWN_ADDRESSES: usize = 8;

pub fn report_table(report: &DiscoveryReport) -> String {
    let mut rows = vec![["SOURCE", "ANSWER", "AGE", "ERROR"].map(str::to_owned)];
    for lookup in &report.sources {
        let answer = match &lookup.addresses {
            None => "unknown".to_owned(),
            Some(addresses) if addresses.is_empty() => "no addresses".to_owned(),
            Some(addresses) => {
                let shown: Vec<String> =
                    addresses.iter().take(MAX_SHOWN_ADDRESSES).map(ToString::to_string).collect();
                let more = addresses.len().saturating_sub(MAX_SHOWN_ADDRESSES);
                let more = if more > 0 { format!(" and {more} more") } else { String::new() };
                format!("{}{more}", shown.join(" "))
            }
        };
        #[expect(clippy::cast_precision_loss, reason = "seconds for people")]
        let age = lookup.age_ms.map_or("-".to_owned(), |age| format!("{:.1} s", age as f64 / 1_000.0));
        rows.push([lookup.source.clone(), answer, age, lookup.error.clone().unwrap_or_default()]);
    }
    let mut text = crate::types::columns(&rows);
    if let Some(zone) = &report.zone {
        let _ = writeln!(text, "zone: {zone}");
    }
    if let Some(max) = report.group_max {
        let _ = writeln!(text, "largest size of the group: {max}");
    }
    for (ip, words) in &report.terminated {
        let _ = writeln!(text, "no longer exists: {ip} ({words})");
    }
    if let Some(ending) = &report.ending {
        let _ = writeln!(text, "this machine is about to end: {ending}");
    }
    let shown: Vec<String> = report
        .candidates
        .iter()
        .map(|candidate| format!("{} ({})", candidate.address, candidate.sources.join(", ")))
        .collect();
    let _ = match shown.is_empty() {
        true => writeln!(text, "candidates: none"),
        false => writeln!(text, "candidates: {}", shown.join("; ")),
    };
    text
}
