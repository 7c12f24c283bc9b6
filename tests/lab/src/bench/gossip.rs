//! Compares Muster's gossip with Serf's: the same namespaces and the same loss, one after the other.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::crowd::{CLUSTER, Crowd, Kind, Said};
use super::workers::Workers;
use crate::net::Net;
use crate::setup::Tell;
use crate::setup::binaries::Binaries;
use crate::{paths, sweep};

/// How long a crowd may take to converge. In a crowd of more than 32, Serf repairs lost messages only once in
/// 60 to 90 s.
const JOIN: Duration = Duration::from_secs(300);
/// How long all nodes may take to notice a death.
const DEATH: Duration = Duration::from_secs(180);
/// Quiet time before a measurement. Muster's groups become idle after ten seconds without an update.
const SETTLE: Duration = Duration::from_secs(20);
/// The quiet time per member when there are workers: an idle worker polls the next member every minute, or up
/// to a fifth later, and identifies itself.
const SETTLE_ALL: Duration = Duration::from_secs(66);
/// How long an idle crowd is watched.
const WATCH: Duration = Duration::from_secs(30);
const WATCH_ALL: Duration = Duration::from_secs(120);
/// Deaths in a crowd, as long as three nodes are left to notice.
const DEATHS: u8 = 3;

/// The parameters of the comparison.
pub struct Bench<'a> {
    /// `muster`, and what its nodes install as k3s.
    pub binaries: &'a Binaries,
    /// Sizes of the crowds.
    pub nodes: &'a [u8],
    /// Percentages of frames lost.
    pub loss: &'a [u8],
    /// Workers next to each Muster crowd, which poll and do not gossip. If there are any, Serf is not
    /// measured, because it has no equivalent.
    pub workers: u16,
    pub tell: Tell<'a>,
}

/// The state of a crowd so far, from its nodes' reports.
#[derive(Default)]
struct Knowledge {
    lives: BTreeMap<(u8, u8), bool>,
    /// When a node was first reported dead by another one.
    noticed: BTreeMap<(u8, u8), Instant>,
    dead: BTreeSet<u8>,
    false_deaths: u64,
    /// Whether deaths are counted. They are not while the crowd converges.
    counts: bool,
}

impl Knowledge {
    fn hear(&mut self, said: Said) {
        let before = self.lives.insert((said.by, said.of), said.lives);
        if said.lives || before != Some(true) {
            return;
        }
        if self.dead.contains(&said.of) {
            self.noticed.entry((said.by, said.of)).or_insert(said.at);
        } else if self.counts {
            self.false_deaths += 1;
        }
    }

    /// The number of pairs among these nodes in which one does not see the other.
    fn missing(&self, nodes: &[u8]) -> usize {
        let pairs = nodes.iter().flat_map(|by| nodes.iter().map(move |of| (*by, *of)));
        pairs.filter(|(by, of)| by != of).filter(|pair| self.lives.get(pair) != Some(&true)).count()
    }
}

impl Bench<'_> {
    /// Measures every cell of the table. A crowd that does not converge also fills a cell.
    ///
    /// # Errors
    /// The kernel's neighbour table is too small and cannot be enlarged, or a network cannot be removed.
    pub fn run(&self) -> Result<Value> {
        let mut cells = Vec::new();
        let _neighbours = Neighbours::raise()?;
        for &nodes in self.nodes {
            for &loss in self.loss {
                let kinds: &[Kind] =
                    if self.workers == 0 { &[Kind::Muster, Kind::Serf] } else { &[Kind::Muster] };
                for &kind in kinds {
                    let cell = self.cell(kind, nodes, loss)?;
                    (self.tell)(&cell.to_string());
                    cells.push(cell);
                }
            }
        }
        Ok(json!({ "cells": cells }))
    }

    fn cell(&self, kind: Kind, nodes: u8, loss: u8) -> Result<Value> {
        let lab = format!("g{}", std::process::id());
        let net = Net::new(&paths::prefix(&lab));
        let result = network(&net, nodes).and_then(|()| self.measure(kind, &net, nodes, loss));
        // This lab has only namespaces, and nothing on disk.
        sweep::remove(&lab)?;
        // One bad cell must not cost the whole table.
        Ok(result.unwrap_or_else(|error| {
            json!({ "software": kind.name(), "nodes": nodes, "loss_percent": loss, "failed": format!("{error:#}") })
        }))
    }

    fn measure(&self, kind: Kind, net: &Net, nodes: u8, loss: u8) -> Result<Value> {
        net.load_rules(&rules(nodes, loss))?;
        let began = Instant::now();
        let mut crowd = Crowd::start(kind, self.binaries, net, nodes)?;
        let mut known = Knowledge::default();
        let living = crowd.living();
        if !hear(&crowd, &mut known, JOIN, |known| known.missing(&living) == 0) {
            let missing = known.missing(&living);
            return Ok(json!({
                "software": kind.name(), "nodes": nodes, "loss_percent": loss, "converged_seconds": null,
                "missing_pairs": missing, "of_pairs": usize::from(nodes) * usize::from(nodes - 1),
            }));
        }
        let converged = began.elapsed();
        let workers = match self.workers {
            0 => None,
            count => {
                Some(Workers::start(net, CLUSTER, &crowd.secret, count, nodes, /* certificate */ None)?)
            }
        };
        let all = u64::from(self.workers);
        let know = |_: &Knowledge| workers.as_ref().is_none_or(|workers| workers.know() == all);
        ensure!(hear(&crowd, &mut known, JOIN, know), "not every worker has found a member");
        listen(&crowd, &mut known, if self.workers == 0 { SETTLE } else { SETTLE_ALL * nodes.into() });
        known.counts = true;
        let asked = || workers.as_ref().map(Workers::bytes).unwrap_or_default();
        let (ticks, bytes, before, watched) = (crowd.ticks(), sent(net)?, asked(), Instant::now());
        listen(&crowd, &mut known, if self.workers == 0 { WATCH } else { WATCH_ALL });
        let (ticks, bytes, seconds) =
            (crowd.ticks() - ticks, sent(net)? - bytes, watched.elapsed().as_secs_f64());
        let (asked, heard) = (asked().0 - before.0, asked().1 - before.1);
        // Bytes that members sent to members also count as received.
        let both = 2 * bytes + asked - heard.min(2 * bytes);
        let memory = crowd.memory();
        ensure!(memory.len() == usize::from(nodes), "a node ended while it was watched");
        let (mut times, mut unnoticed) = (Vec::new(), 0);
        for _ in 0..DEATHS.min(nodes - 2) {
            let (dead, died) = crowd.kill_last()?;
            known.dead.insert(dead);
            let living = crowd.living();
            let all = |known: &Knowledge| living.iter().all(|by| known.noticed.contains_key(&(*by, dead)));
            hear(&crowd, &mut known, DEATH, all);
            for by in &living {
                match known.noticed.get(&(*by, dead)) {
                    Some(at) => times.push(at.duration_since(died).as_secs_f64()),
                    None => unnoticed += 1,
                }
            }
            listen(&crowd, &mut known, Duration::from_secs(5));
        }
        times.sort_by(f64::total_cmp);
        let per_node = |total: f64| (total / seconds / f64::from(nodes) * 100.0).round() / 100.0;
        #[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
        let cell = json!({
            "software": kind.name(), "nodes": nodes, "loss_percent": loss,
            "converged_seconds": rounded(converged.as_secs_f64()),
            "bytes_per_node_second": per_node(bytes as f64),
            "workers": self.workers,
            // Sent and received.
            "bytes_per_member_second": per_node(both as f64),
            "bytes_per_worker_second":
                workers.as_ref().map(|_| rounded((asked + heard) as f64 / seconds / f64::from(self.workers))),
            // A hundred clock ticks are a second: ticks per second are percent of a core.
            "cpu_percent_per_node": per_node(ticks as f64),
            "rss_bytes": memory.iter().max(),
            "detection_p50_seconds": rounded(rank(&times, 0.5)), "detection_p99_seconds": rounded(rank(&times, 0.99)),
            "detect_p99_seconds": rounded(rank(&times, 0.99)),
            "detections": times.len(), "unnoticed": unnoticed, "false_deaths": known.false_deaths,
        });
        Ok(cell)
    }
}

/// The smallest value that at least this share of all values does not exceed; the values are sorted.
fn rank(sorted: &[f64], share: f64) -> f64 {
    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "small"
    )]
    let at = (sorted.len() as f64 * share).ceil() as usize;
    sorted.get(at.saturating_sub(1)).copied().unwrap_or(f64::NAN)
}

fn rounded(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}

/// Processes reports until the condition holds. Returns whether it held in time.
fn hear(crowd: &Crowd, known: &mut Knowledge, within: Duration, wanted: impl Fn(&Knowledge) -> bool) -> bool {
    let end = Instant::now() + within;
    loop {
        crowd.said.try_iter().for_each(|said| known.hear(said));
        if wanted(known) {
            return true;
        }
        if Instant::now() >= end {
            return false;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Processes reports for `time`.
fn listen(crowd: &Crowd, known: &mut Knowledge, time: Duration) {
    hear(crowd, known, time, |_| false);
}

/// Enlarges the kernel's neighbour table, which all namespaces share: forty nodes that know each other need
/// 1,560 entries, and the kernel keeps 1,024. Dropping this restores the old sizes.
pub(super) struct Neighbours(Vec<(String, String)>);

impl Neighbours {
    pub(super) fn raise() -> Result<Self> {
        let mut old = Self(Vec::new());
        for (name, least) in [("gc_thresh3", 65_536_u64), ("gc_thresh2", 32_768)] {
            let path = format!("/proc/sys/net/ipv4/neigh/default/{name}");
            let text = fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
            if text.trim().parse::<u64>().with_context(|| format!("understand {path}"))? >= least {
                continue;
            }
            fs::write(&path, least.to_string()).with_context(|| format!("write {path}"))?;
            old.0.push((path, text));
        }
        Ok(old)
    }
}

impl Drop for Neighbours {
    fn drop(&mut self) {
        // Reverse order: the kernel requires the second value to be below the third.
        for (path, text) in self.0.iter().rev() {
            drop(fs::write(path, text));
        }
    }
}

fn network(net: &Net, nodes: u8) -> Result<()> {
    net.create()?;
    (1..=nodes).try_for_each(|index| net.add_host(index))
}

/// Rules that count all traffic from a node, and then drop `loss` percent of the frames.
fn rules(nodes: u8, loss: u8) -> String {
    let mut text = String::from("table bridge toll {\n counter tally {\n }\n chain passing {\n");
    text.push_str("  type filter hook prerouting priority filter;\n");
    for index in 1..=nodes {
        let port = Net::port(index);
        writeln!(text, "  iifname \"{port}\" meta protocol ip counter name \"tally\"").unwrap_or_default();
    }
    text.push_str(" }\n chain between {\n  type filter hook forward priority filter;\n");
    if loss > 0 {
        writeln!(text, "  meta protocol ip numgen random mod 100 < {loss} drop").unwrap_or_default();
    }
    text.push_str(" }\n}\n");
    text
}

fn sent(net: &Net) -> Result<u64> {
    super::measure::counter(net, "tally")
}

/// The table for people, and for the documentation.
pub fn table(result: &Value) -> String {
    let mut text = String::from(
        "| nodes | loss | | joined | bytes per node per second | CPU per node | RSS | death noticed P50 | P99 | false deaths |\n\
         |---|---|---|---|---|---|---|---|---|---|\n",
    );
    for cell in result["cells"].as_array().into_iter().flatten() {
        if cell["converged_seconds"].is_null() {
            let (missing, pairs) = (&cell["missing_pairs"], &cell["of_pairs"]);
            let what = match cell["failed"].as_str() {
                Some(failed) => failed.to_owned(),
                None => format!("not within {} s: {missing} of {pairs} pairs missing", JOIN.as_secs()),
            };
            let software = cell["software"].as_str().unwrap_or_default();
            let (nodes, loss) = (&cell["nodes"], &cell["loss_percent"]);
            writeln!(text, "| {nodes} | {loss}% | {software} | {what} | | | | | | |").unwrap_or_default();
            continue;
        }
        let mib = cell["rss_bytes"].as_u64().unwrap_or_default() / 100_000;
        writeln!(
            text,
            "| {} | {}% | {} | {} s | {} | {}% | {}.{} MB | {} s | {} s | {} |",
            cell["nodes"],
            cell["loss_percent"],
            cell["software"].as_str().unwrap_or_default(),
            cell["converged_seconds"],
            cell["bytes_per_node_second"],
            cell["cpu_percent_per_node"],
            mib / 10,
            mib % 10,
            cell["detection_p50_seconds"],
            cell["detection_p99_seconds"],
            cell["false_deaths"],
        )
        .unwrap_or_default();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deaths_are_told_from_false_deaths() {
        let (mut known, at) = (Knowledge { counts: true, ..Knowledge::default() }, Instant::now());
        let said = |by, of, lives| Said { by, of, lives, at };
        for (by, of) in [(1, 2), (2, 1), (1, 3), (2, 3), (3, 1), (3, 2)] {
            known.hear(said(by, of, true));
        }
        assert_eq!(known.missing(&[1, 2, 3]), 0);
        assert_eq!(known.missing(&[1, 2, 3, 4]), 6, "nobody and number 4 see each other");
        known.hear(said(1, 2, false));
        known.hear(said(1, 2, true));
        assert_eq!((known.false_deaths, known.missing(&[1, 2, 3])), (1, 0));
        known.dead.insert(3);
        known.hear(said(1, 3, false));
        assert_eq!((known.false_deaths, known.noticed.len()), (1, 1));
    }

    #[test]
    fn ranks_are_values_that_were_seen() {
        let times: Vec<f64> = (1..=100).map(f64::from).collect();
        assert_eq!((rank(&times, 0.5), rank(&times, 0.99), rank(&times[..1], 0.99)), (50.0, 99.0, 1.0));
    }
}
