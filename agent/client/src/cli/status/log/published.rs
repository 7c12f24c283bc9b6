//! `muster log --kubeconfig`: shows the tail of the decision log that one server publishes in the Kubernetes API.

use std::time::Duration;

use anyhow::ensure;
use muster_kube::reports::{PublishedReport, ReportKind};
use muster_report::decisions::chain::{ChainFile, Entry, read};
use muster_report::decisions::files;

use super::{LogArgs, NO_LIMIT, ShownDecision, print_entries, select, utc};
use crate::cli::remote::{Remote, describe_staleness};
use crate::cli::terminal::screen::without_counters;
use crate::cli::{DONE, Invocation, output, status};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) fn show_log(ctx: &Invocation, args: &LogArgs, remote: &Remote) -> anyhow::Result<u8> {
    ensure!(!args.verify, "--verify needs the whole log. Run it on the machine, without --kubeconfig");

    let log = remote.read_report(ReportKind::Log)?;
    let shown = select_decisions(&log, args.lines, |entry| args.selects(entry, ctx.json));
    print_entries(args, ctx.json, &log.server, shown);

    // `n` is an entry's sequence number. Above 1, the server has older entries than it publishes.
    if let Some(first) = parse_entries(&log).next()
        && first.n > 1
        && args.since.is_none_or(|since| since < first.unix_ms)
    {
        eprintln!("Entries before {} are only on {}.", utc(first.unix_ms), log.server);
    }

    if args.follow {
        follow_log(ctx, args, remote, log);
    } else if let Err(warning) = check_freshness(remote) {
        eprintln!("{warning:#}");
    }
    Ok(DONE)
}

/// Prints new entries as they appear, also through an outage of the API and when another server starts to publish.
fn follow_log(ctx: &Invocation, args: &LogArgs, remote: &Remote, mut previous_log: PublishedReport) {
    let mut last_warning = String::new();

    while output::flush_and_find_error().is_none() {
        remote.sleep(POLL_INTERVAL);
        let log = match check_freshness(remote).and_then(|()| remote.read_report(ReportKind::Log)) {
            Ok(log) => log,
            Err(error) => {
                // An error is printed once, even if a number in its text changes.
                let warning = without_counters(&error.to_string());
                if warning != last_warning {
                    eprintln!("{error:#}");
                }
                last_warning = warning;
                continue;
            }
        };
        last_warning.clear();

        let is_same_server = log.server == previous_log.server;
        if !is_same_server {
            eprintln!("The following entries are from {}.", log.server);
        }

        // Sequence numbers are per server, so entries of different servers are compared only by time.
        let last = parse_entries(&previous_log).next_back();
        let is_new = |entry: &Entry| {
            last.as_ref()
                .is_none_or(|last| entry.unix_ms > last.unix_ms || (is_same_server && entry.n > last.n))
        };
        let shown = select_decisions(&log, NO_LIMIT, |entry| is_new(entry) && args.selects(entry, ctx.json));
        shown.iter().for_each(|decision| decision.print(args.form(ctx.json)));
        previous_log = log;
    }
}

/// Fails if the published status is stale. The log's own age proves nothing, because a quiet cluster adds no entries.
fn check_freshness(remote: &Remote) -> anyhow::Result<()> {
    let status = remote.read_status()?;
    ensure!(!status::is_status_stale(&status), describe_staleness(&status));
    Ok(())
}

fn select_decisions(
    log: &PublishedReport,
    limit: Option<usize>,
    is_wanted: impl Fn(&Entry) -> bool,
) -> Vec<ShownDecision> {
    let file = ChainFile { name: files::NEWER, bytes: &log.content };
    let older_file = None;
    let (decisions, _hash_check) = select(older_file, file, limit, is_wanted);
    decisions
}

fn parse_entries(log: &PublishedReport) -> impl DoubleEndedIterator<Item = Entry> {
    log.content.split(|byte| *byte == b'\n').filter_map(|line| Some(read(line).ok()?.0))
}
