//! `muster log`: reads the decision log, with or without a running agent. The log is a hash chain of numbered JSON
//! lines in two files: the current one, and the older one from before the last rotation.

mod published;

use std::collections::VecDeque;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use muster_core::status::{Status, StatusEvent};
use muster_core::types::{brief, columns};
use muster_report::decisions::chain::{ChainFault, ChainFile, CheckedLog, Entry, read, walk};
use muster_report::decisions::{Kind, files};
use muster_report::history::event_lines;
use muster_sys::edge::fs::lines;
use muster_sys::edge::os::MetadataExt;
use muster_sys::edge::{clock, fs};

use crate::cli::terminal::Terminal;
use crate::cli::terminal::screen::{self, Detail};
use crate::cli::{DONE, FAILED, Invocation, print_json, runtime};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const NO_LIMIT: Option<usize> = None;

#[derive(Debug, Clone, Default, clap::Args)]
pub struct LogArgs {
    /// Show only decisions of these kinds, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',')]
    kind: Vec<Kind>,
    /// Show only decisions of the last 90s, 30m, 2h or 7d, or since 22:00, today or yesterday (UTC).
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_since(text, clock::wall_milliseconds()))]
    since: Option<i64>,
    /// Show only the last COUNT decisions.
    #[arg(short = 'n', long, value_name = "COUNT")]
    lines: Option<usize>,
    /// Keep printing new decisions, until Ctrl-C.
    #[arg(short, long)]
    follow: bool,
    /// Check whether entries were changed or are missing.
    #[arg(long, conflicts_with_all = ["kind", "since", "lines", "follow"])]
    verify: bool,
    #[command(flatten)]
    detail: Detail,
}

pub fn log(ctx: &Invocation, args: &LogArgs) -> anyhow::Result<u8> {
    if let Some(remote) = &ctx.remote {
        return published::show_log(ctx, args, remote);
    }
    let directory = ctx.state_dir();
    // Read the status first, so that the log contains everything it mentions.
    let status = ctx.status().ok();
    let [older, newer] = read_files(&directory)?;
    if older.is_none() && newer.is_none() {
        let elsewhere = if crate::cli::advice::is_workstation() {
            ". For a cluster's log, add --kubeconfig FILE or --ssh USER@MACHINE"
        } else {
            ""
        };
        bail!("there is no decision log in {}: Muster has not run here{elsewhere}", directory.display());
    }
    let older = older.as_deref().map(|bytes| ChainFile { name: files::OLDER, bytes });
    let newer = ChainFile { name: files::NEWER, bytes: newer.as_deref().unwrap_or_default() };
    if args.verify {
        return verify(older, newer, status.as_ref(), ctx.json);
    }
    let is_wanted = |entry: &Entry| args.selects(entry, ctx.json);
    let (shown, checked_log) = select(older, newer, args.lines, is_wanted);
    let machine = status.as_ref().map_or("this machine", |status| status.node.name.as_str());
    print_entries(args, ctx.json, machine, shown);
    if let Some(fault) = checked_log.faults.first() {
        eprintln!("muster: the log is damaged: {fault}; muster log --verify lists all faults");
    }
    if args.follow {
        return runtime()?.block_on(follow(&directory, checked_log.head.n, is_wanted, args.form(ctx.json)));
    }
    Ok(DONE)
}

impl LogArgs {
    /// Whether only the cluster's events are shown, and not this machine's own decisions.
    fn shows_only_events(&self, json: bool) -> bool {
        self.kind.is_empty() && !json && !self.detail.is_verbose()
    }

    fn selects(&self, entry: &Entry, json: bool) -> bool {
        let kinds = if self.shows_only_events(json) { &[Kind::Cluster] } else { &*self.kind };
        self.since.is_none_or(|since| entry.unix_ms >= since)
            && (kinds.is_empty() || kinds.contains(&entry.decision.kind))
    }

    fn form(&self, json: bool) -> Form {
        if json {
            return Form::Json;
        }
        let is_for_script = self.detail.is_verbose() && !Terminal::current().stdout;
        if is_for_script { Form::Table } else { Form::Sentences }
    }
}

fn print_entries(args: &LogArgs, json: bool, machine: &str, shown: Vec<ShownDecision>) {
    let form = args.form(json);
    if form == Form::Table {
        let header = ["TIME (UTC)", "N", "KIND", "SUBJECT", "RULE", "DETAIL"].map(str::to_owned);
        let rows: Vec<_> =
            std::iter::once(header).chain(shown.into_iter().map(|decision| decision.row)).collect();
        print!("{}", columns(&rows));
    } else {
        if args.shows_only_events(json) {
            paragraph!("What {machine} saw of the cluster (UTC). For its own decisions: muster log -v");
        }
        shown.iter().for_each(|decision| decision.print(form));
        if form == Form::Sentences && shown.is_empty() && !args.follow {
            println!("Nothing was logged in that time.");
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Json,
    /// Scripts read this form, so its columns must not change.
    Table,
    Sentences,
}

struct ShownDecision {
    line: String,
    unix: i64,
    row: [String; 6],
}

impl ShownDecision {
    fn print(&self, form: Form) {
        let [_, _, kind, subject, rule, detail] = &self.row;
        match form {
            Form::Json => println!("{}", self.line),
            Form::Table => println!("{}", self.row.join("  ")),
            Form::Sentences => {
                let is_event = kind == Kind::Cluster.word();
                let text = if is_event { detail.clone() } else { format!("{subject}, {rule}: {detail}") };
                print!("{}", event_lines(&StatusEvent { unix: self.unix, text }, "", screen::width()));
            }
        }
    }
}

/// The wanted decisions, or only the last `limit` of them, and the result of checking the hash chain.
fn select(
    older: Option<ChainFile<'_>>,
    newer: ChainFile<'_>,
    limit: Option<usize>,
    is_wanted: impl Fn(&Entry) -> bool,
) -> (Vec<ShownDecision>, CheckedLog) {
    let mut wanted = VecDeque::new();
    let checked_log = walk(older, newer, |line, entry| {
        if is_wanted(&entry) {
            wanted.push_back((line.to_vec(), entry));
        }
        if limit.is_some_and(|limit| wanted.len() > limit) {
            wanted.pop_front();
        }
    });

    let shown = wanted.into_iter().map(|(line, entry)| ShownDecision {
        line: String::from_utf8_lossy(&line).into_owned(),
        unix: entry.unix_ms.div_euclid(1_000),
        row: build_row(&entry, &line),
    });
    (shown.collect(), checked_log)
}

/// Prints new decisions. Sequence numbers keep the position when files rotate.
async fn follow(
    directory: &Path,
    mut last_number: u64,
    is_wanted: impl Fn(&Entry) -> bool,
    form: Form,
) -> anyhow::Result<u8> {
    let mut last_file_stamp = None;
    loop {
        let file_stamp = fs::known_metadata(&directory.join(files::NEWER))
            .into_result()?
            .map(|file| (file.ino(), file.len()));
        if file_stamp != last_file_stamp {
            last_file_stamp = file_stamp;
            let [older, newer] = read_files(directory)?;
            let older = older.as_deref().map(|bytes| ChainFile { name: files::OLDER, bytes });
            let newer = ChainFile { name: files::NEWER, bytes: newer.as_deref().unwrap_or_default() };
            let is_new = |entry: &Entry| entry.n > last_number && is_wanted(entry);
            let (shown, checked_log) = select(older, newer, NO_LIMIT, is_new);
            shown.iter().for_each(|decision| decision.print(form));
            last_number = checked_log.head.n;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn read_files(directory: &Path) -> anyhow::Result<[Option<Vec<u8>>; 2]> {
    let newer = directory.join(files::NEWER);
    match lines::read_pair(&directory.join(files::OLDER), &newer) {
        Err(error) if error.io().kind() == std::io::ErrorKind::PermissionDenied => {
            bail!("{} is readable only by root: run muster log as root", newer.display());
        }
        other => Ok(other?),
    }
}

#[derive(Debug, PartialEq, Eq, serde::Serialize)]
struct VerifyResult {
    whole: bool,
    lines: u64,
    first: Option<u64>,
    last: u64,
    head: String,
    /// The length of an unterminated last line.
    unfinished_bytes: usize,
    faults: Vec<ChainFault>,
}

fn verify(
    older: Option<ChainFile<'_>>,
    newer: ChainFile<'_>,
    status: Option<&Status>,
    json: bool,
) -> anyhow::Result<u8> {
    let verdict = judge_log(older, newer, status);
    if json {
        print_json(&verdict)?;
    } else {
        for fault in &verdict.faults {
            println!("{fault}");
        }
        let first = verdict.first.unwrap_or(0);
        let VerifyResult { lines, last, head, .. } = &verdict;
        if verdict.whole {
            println!("whole: {lines} lines, numbers {first} to {last}, the last hash is {head}");
        } else {
            let faults = verdict.faults.len();
            println!("not whole (faults: {faults}): {lines} good lines, numbers {first} to {last}");
        }
        if verdict.unfinished_bytes > 0 {
            let bytes = verdict.unfinished_bytes;
            println!(
                "{bytes} bytes at the end are an incomplete line: a crash cut it off, or Muster is writing it"
            );
        }
    }
    Ok(if verdict.whole { DONE } else { FAILED })
}

/// Verifies the chain. A chain cannot show that its own end was cut off or rewritten, so this also compares it with
/// the last number and hash (`head`) that a running Muster reports.
fn judge_log(older: Option<ChainFile<'_>>, newer: ChainFile<'_>, status: Option<&Status>) -> VerifyResult {
    let reported = status.map(|status| &status.decisions).filter(|reported| reported.last > 0);
    let mut hash_in_log = None;
    let CheckedLog { lines, first, head, torn_bytes, mut faults } = walk(older, newer, |line, entry| {
        if reported.is_some_and(|reported| reported.last == entry.n) {
            hash_in_log = read(line).ok().map(|(_, head)| head.hash);
        }
    });

    // A fault is printed as "line N of FILE", followed by its text.
    let last_line_number = newer.bytes.iter().filter(|&&byte| byte == b'\n').count();
    let fault = |what| ChainFault { file: newer.name.to_owned(), line: last_line_number, what };
    match (reported, hash_in_log) {
        (Some(reported), None) if reported.last > head.n => faults.push(fault(format!(
            "(number {}) is the last, and Muster wrote number {}: lines at the end are missing",
            head.n, reported.last
        ))),
        (Some(reported), Some(hash_in_log)) if reported.head != hash_in_log => {
            let number = reported.last;
            faults.push(fault(format!("and before: number {number} is not the one that Muster wrote")));
        }
        _ => {}
    }
    VerifyResult {
        whole: faults.is_empty(),
        lines,
        first,
        last: head.n,
        head: head.hash,
        unfinished_bytes: torn_bytes,
        faults,
    }
}

/// The name of a kind, or the line's own text if this version does not know it.
fn name_kind(entry: &Entry, line: &[u8]) -> String {
    let written = || serde_json::from_slice::<serde_json::Value>(line).ok()?["kind"].as_str().map(brief);
    match entry.decision.kind {
        Kind::Other => written().unwrap_or_else(|| Kind::Other.word().to_owned()),
        known => known.word().to_owned(),
    }
}

fn build_row(entry: &Entry, line: &[u8]) -> [String; 6] {
    let decision = &entry.decision;
    let mut detail = decision.detail.clone();
    if decision.kind == Kind::Phase || decision.kind == Kind::Remedy {
        // The first item of evidence is what readers scan for: the phase, or the subject of the remedy.
        if let Some(first) = decision.evidence.first() {
            detail = format!("{detail} ({first})");
        }
    }
    [
        utc(entry.unix_ms),
        entry.n.to_string(),
        name_kind(entry, line),
        decision.subject.clone(),
        decision.rule.clone(),
        detail,
    ]
}

/// Formats a time as `2026-07-29 12:34:56`.
fn utc(unix_ms: i64) -> String {
    clock::utc(unix_ms.div_euclid(1_000)).replace('T', " ")
}

/// Parses `--since` into milliseconds since 1970. A time of day means its most recent occurrence.
fn parse_since(text: &str, now_ms: i64) -> anyhow::Result<i64> {
    const DAY: i64 = 86_400_000;
    let midnight = now_ms - now_ms.rem_euclid(DAY);
    let time_of_day = || {
        let (hour, minute) = text.split_once(':')?;
        let parse_below =
            |text: &str, limit| text.parse::<u8>().ok().filter(|number| *number < limit).map(i64::from);
        let today = midnight + (parse_below(hour, 24)? * 60 + parse_below(minute, 60)?) * 60_000;
        Some(if today > now_ms { today - DAY } else { today })
    };
    let duration_ago = || parse_duration_ms(text).ok().map(|duration| now_ms.saturating_sub(duration));

    match text {
        "today" => Ok(midnight),
        "yesterday" => Ok(midnight - DAY),
        _ => time_of_day().or_else(duration_ago).context(
            "give a number and its unit (90s, 30m, 2h, 7d), a time of day in UTC (22:00), today or yesterday",
        ),
    }
}

pub fn parse_duration_ms(text: &str) -> anyhow::Result<i64> {
    let duration = humantime::parse_duration(text).context("give a number and its unit: 90s, 30m, 2h, 7d")?;
    i64::try_from(duration.as_millis()).context("that is too long")
}

#[cfg(test)]
mod tests {
    use muster_core::status::parked_status;
    use muster_report::decisions::{Decision, DecisionLog};
    use muster_sys::edge::fs;

    use super::*;

    #[test]
    fn times_are_read_and_written() {
        for (text, wanted) in [
            ("90s", Some(90_000)),
            ("2h", Some(7_200_000)),
            ("7d", Some(604_800_000)),
            ("2", None),
            ("h", None),
            ("-1h", None),
        ] {
            assert_eq!(parse_duration_ms(text).ok(), wanted, "{text}");
        }
        for (unix, wanted) in [
            (0, "1970-01-01 00:00:00"),
            (-1, "1969-12-31 23:59:59"),
            (951_782_400_000, "2000-02-29 00:00:00"),
            (1_772_323_199_999, "2026-02-28 23:59:59"),
            (1_772_323_200_000, "2026-03-01 00:00:00"),
            (4_107_542_399_000, "2100-02-28 23:59:59"),
            (4_107_542_400_000, "2100-03-01 00:00:00"),
        ] {
            assert_eq!(utc(unix), wanted);
        }
    }

    #[test]
    fn since_takes_a_time_of_day_and_yesterday() {
        let since = |text| parse_since(text, 1_772_352_000_000).ok().map(utc);
        for (text, wanted) in [
            ("22:00", "2026-02-28 22:00:00"),
            ("7:30", "2026-03-01 07:30:00"),
            ("today", "2026-03-01 00:00:00"),
            ("yesterday", "2026-02-28 00:00:00"),
            ("2h", "2026-03-01 06:00:00"),
        ] {
            assert_eq!(since(text).unwrap(), wanted);
        }
        assert_eq!(["24:00", "22:60", "22", ":", "tomorrow"].map(since), [None, None, None, None, None]);
    }

    #[test]
    fn a_limit_keeps_the_last_of_the_wanted_decisions() {
        let state = tempfile::tempdir().unwrap();
        let mut log = DecisionLog::open(state.path()).unwrap();
        for rule in ["one", "two", "three", "four"] {
            let kind = if rule == "three" { Kind::Vote } else { Kind::Verdict };
            log.append(&Decision::new(kind, "x", rule, ""), false).unwrap();
        }
        let bytes = fs::read(&state.path().join(files::NEWER)).unwrap().unwrap();
        let rules = |limit| {
            let part = ChainFile { name: files::NEWER, bytes: &bytes };
            let (shown, walked) = select(None, part, limit, |entry| entry.decision.kind == Kind::Verdict);
            assert_eq!(walked.head.n, 4);
            shown.into_iter().map(|one| one.row[4].clone()).collect::<Vec<_>>()
        };
        assert_eq!(rules(NO_LIMIT), ["one", "two", "four"]);
        assert_eq!(rules(Some(2)), ["two", "four"]);
        assert!(rules(Some(0)).is_empty());
    }

    #[test]
    fn a_missing_end_is_found_with_the_word_of_a_running_agent_alone() {
        let state = tempfile::tempdir().unwrap();
        let mut log = DecisionLog::open(state.path()).unwrap();
        for rule in ["one", "two", "three"] {
            log.append(&Decision::new(Kind::Verdict, "x", rule, ""), false).unwrap();
        }
        let mut status = parked_status("lab", "node1", Vec::new(), 0);
        (status.decisions.last, status.decisions.head) = (log.head().n, log.head().hash.clone());
        let whole = fs::read(&state.path().join(files::NEWER)).unwrap().unwrap();
        let part = |bytes| ChainFile { name: files::NEWER, bytes };
        assert!(judge_log(None, part(&whole), Some(&status)).whole);
        let cut = whole[..whole.len() - 1].iter().rposition(|&byte| byte == b'\n').unwrap() + 1;
        assert!(judge_log(None, part(&whole[..cut]), None).whole);
        let verdict = judge_log(None, part(&whole[..cut]), Some(&status));
        assert_eq!(
            verdict.faults[0].to_string(),
            "line 2 of decisions.jsonl (number 2) is the last, and Muster wrote number 3: lines at the end are missing"
        );
        status.decisions.head = "0".repeat(64);
        assert!(!judge_log(None, part(&whole), Some(&status)).whole);
    }
}
