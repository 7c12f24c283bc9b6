//! The status page: one HTML document with the state of the cluster, as this machine knows it. It has no
//! script, no external resource and no secret. Texts from other machines are escaped and shortened.

mod datastore;
mod machines;
#[cfg(test)]
mod tests;
mod text;

use std::fmt::Write;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};

use super::decisions::chain::Entry;
use super::findings::{Finding, FixedBy};
use super::{Status, headline, span};
use crate::gossip::Role;
use crate::types::Phase;
use text::{name, sentence, title};

const STYLE: &str = include_str!("page/style.css");
/// The page loads itself again after so many seconds.
const RELOAD_SECONDS: u64 = 10;
/// An agent writes its status every few seconds. If it is older than this, in seconds, the agent hangs.
const OLD: i64 = 30;
/// How far back the changes go.
const HOUR: i64 = 3_600;
/// Most findings under one rule, and most changes.
const MAX_FINDINGS_PER_RULE: usize = 3;
const MAX_CHANGES: usize = 12;

/// What the page is allowed to load: its own style sheet, and its icon, which is part of it.
pub fn policy() -> String {
    let style = STANDARD.encode(digest(&SHA256, STYLE.as_bytes()));
    format!(
        "default-src 'none'; style-src 'sha256-{style}'; img-src data:; base-uri 'none'; form-action 'none'"
    )
}

/// The state of the cluster, in three levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HealthLevel {
    Well,
    Fixed,
    You,
}

impl HealthLevel {
    fn of(status: &Status, findings: &[Finding], age: i64) -> Self {
        let is = |fixed_by| findings.iter().any(|finding| finding.fixed_by == fixed_by);
        match () {
            () if age > OLD || status.phase == Phase::Parked || is(FixedBy::You) => Self::You,
            () if status.phase != Phase::Serving || is(FixedBy::Muster) => Self::Fixed,
            () => Self::Well,
        }
    }

    /// Its class in the style sheet, its sign, and what it means.
    fn shown(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Well => ("well", "✓", "Healthy"),
            Self::Fixed => ("coming", "…", "Muster is at work"),
            Self::You => ("unwell", "!", "Needs you"),
        }
    }
}

/// The page at a wall clock, in seconds since 1970. The decisions are in their order, the newest last.
pub fn page(status: &Status, findings: &[Finding], decisions: &[Entry], now: i64) -> String {
    let age = now.saturating_sub(status.written_unix);
    let level = HealthLevel::of(status, findings, age);
    let mut html = String::with_capacity(32 * 1024);
    head(&mut html, status, level, age, now);
    html.push_str("<main>");
    if !findings.is_empty() {
        what_to_do(&mut html, findings);
    }
    machines::section(&mut html, status);
    html.push_str("<div class=\"facts\">");
    voters(&mut html, status);
    match &status.vitals.datastore {
        Some(datastore) => datastore::section(&mut html, datastore, |at| ago(now, at)),
        None => leader(&mut html, status),
    }
    address(&mut html, status);
    this_machine(&mut html, status);
    changes(&mut html, status, decisions, now);
    backup(&mut html, status, now);
    html.push_str("</div>");
    let _ = writeln!(
        html,
        "</main><footer><p>The same in a terminal: <code>muster health --all</code>, <code>muster status</code>, <code>muster why</code>, \
         <code>muster log</code></p><p>Muster {}. This page loads itself again every {RELOAD_SECONDS}&nbsp;s.</p></footer></body></html>",
        name(&status.version)
    );
    html
}

fn head(html: &mut String, status: &Status, level: HealthLevel, age: i64, now: i64) {
    let (class, sign, word) = level.shown();
    let line = if age > OLD {
        let ago = span(age.unsigned_abs());
        format!(
            "Muster on {} hangs: it last knew something {ago} ago. This is what it knew then",
            status.node.name
        )
    } else {
        headline(status)
    };
    let colour = match level {
        HealthLevel::Well => "%23226e49",
        HealthLevel::Fixed => "%238a5a00",
        HealthLevel::You => "%23b3322a",
    };
    let _ = write!(
        html,
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta http-equiv=\"Content-Security-Policy\" content=\"{}\">\
         <meta http-equiv=\"refresh\" content=\"{RELOAD_SECONDS}\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\"><meta name=\"color-scheme\" content=\"light dark\">\
         <title>{sign} {word}: {}</title>\
         <link rel=\"icon\" href=\"data:image/svg+xml,%3Csvg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 16 16'%3E%3Crect \
         width='16' height='16' rx='4' fill='{colour}'/%3E%3C/svg%3E\">\
         <style>{STYLE}</style></head><body class=\"{class}\">\
         <header><p class=\"where\"><span>Cluster <b>{}</b></span> <span>as <b>{}</b> knows it</span> <span>{} UTC</span></p>\
         <p class=\"level\"><i aria-hidden=\"true\">{sign}</i>{word}</p><h1>{}</h1></header>",
        policy(),
        name(&status.cluster),
        name(&status.cluster),
        name(&status.node.name),
        clock(now),
        title(&unbroken(&line)),
    );
}

fn what_to_do(html: &mut String, findings: &[Finding]) {
    html.push_str("<section class=\"findings\"><h2>What is wrong, and what to do</h2><ul>");
    let mut at = 0;
    while let Some(first) = findings.get(at) {
        let same = |other: &&Finding| (other.fixed_by, &other.why.rule) == (first.fixed_by, &first.why.rule);
        let all = findings[at..].iter().take_while(same).count();
        for (number, finding) in findings[at..at + all].iter().take(MAX_FINDINGS_PER_RULE).enumerate() {
            let (class, sign, who) = match finding.fixed_by {
                FixedBy::You => ("unwell", "!", "For you"),
                FixedBy::Muster => ("coming", "…", "Muster does it"),
                FixedBy::Nobody => ("unknown", "–", "Nothing to do"),
            };
            let since = finding
                .since_seconds
                .map_or_else(String::new, |seconds| format!(" <span>for {}</span>", time(seconds)));
            let _ = write!(
                html,
                "<li class=\"{class}\"><p class=\"who\"><i aria-hidden=\"true\">{sign}</i>{who}</p><div><p><b>{}</b>{since}</p><p>{}</p>",
                sentence(&finding.why.detail),
                sentence(&finding.why.next)
            );
            if number + 1 == MAX_FINDINGS_PER_RULE && all > MAX_FINDINGS_PER_RULE {
                let _ = write!(
                    html,
                    "<p class=\"more\">and {} more like this: <code>muster health --all</code></p>",
                    all - MAX_FINDINGS_PER_RULE
                );
            }
            let _ = write!(html, "</div><code>{}</code></li>", name(&finding.why.rule));
        }
        at += all;
    }
    html.push_str("</ul></section>");
}

/// The voters: on a server from its ledger, on an agent from the servers' claims.
fn voters(html: &mut String, status: &Status) {
    let own = &status.node.name;
    let mut all = Vec::new();
    let said = |votes: Option<bool>| match votes {
        Some(true) => None,
        Some(false) => Some(("unwell", "!", "does not vote")),
        None => Some(("unknown", "?", "not known")),
    };
    for voter in status.k3s.voters.keys() {
        let mut live = status.peers.iter().filter(|peer| peer.live && peer.name == *voter);
        let state = match (voter == own, live.next()) {
            (true, _) => said(status.k3s.voter),
            (false, Some(peer)) => said(peer.voter),
            (false, None) => Some(("silent", "×", "silent")),
        };
        all.push((voter.as_str(), state));
    }
    let votes =
        status.peers.iter().filter(|peer| peer.live && peer.voter == Some(true)).map(|peer| &peer.name);
    for voter in votes.chain(Some(own).filter(|_| status.k3s.voter == Some(true))) {
        if !status.k3s.voters.contains_key(voter) {
            all.push((voter.as_str(), None));
        }
    }
    let _ = write!(html, "<section><h2>Who {}</h2>", headline::serves_how(status, 1));
    if all.is_empty() {
        html.push_str("<p class=\"lead\">Not known</p></section>");
        return;
    }
    let vote = all.iter().filter(|(_, state)| state.is_none()).count();
    let unknown = all.iter().filter(|(_, state)| state.is_some_and(|(mark, ..)| mark == "unknown")).count();
    let unknown = if unknown > 0 { format!(", {unknown} not known") } else { String::new() };
    let _ = write!(html, "<p class=\"lead\">{vote} of {}{unknown}</p>", all.len().max(status.wanted.servers));
    listed(html, "names", &all, 12, "muster status", |html, (voter, state)| {
        let (class, sign, word) = state.unwrap_or(("well", "✓", ""));
        let _ = write!(
            html,
            "<i class=\"{class}\" aria-hidden=\"true\">{sign}</i>{} <span>{word}</span>",
            name(voter)
        );
    });
    html.push_str("</section>");
}

fn leader(html: &mut String, status: &Status) {
    let leader = status.vitals.etcd.as_ref().and_then(|etcd| etcd.leader.as_deref());
    let (lead, more) = match (leader, status.node.role) {
        (Some(leader), _) => (leader, "leads etcd"),
        (None, Role::Server) => ("Not known", "no leader of etcd is known here"),
        (None, _) => ("Not known here", "servers know who leads etcd"),
    };
    let _ = write!(
        html,
        "<section><h2>Who leads</h2><p class=\"lead\">{}</p><p>{more}</p></section>",
        name(lead)
    );
}

fn address(html: &mut String, status: &Status) {
    let (lead, more) = match (&status.floating_address, status.node.role) {
        (Some(floating), _) => match &floating.holder {
            Some(holder) => {
                let since = floating
                    .since_seconds
                    .map_or_else(String::new, |seconds| format!(", for {}", time(seconds)));
                (name(holder).to_string(), format!("holds {}{since}", floating.address))
            }
            None => ("Not known".to_owned(), format!("no server is known to hold {}", floating.address)),
        },
        (None, Role::Server) => {
            ("No floating address".to_owned(), "each server answers at its own".to_owned())
        }
        _ => ("Not known here".to_owned(), "servers know who holds it".to_owned()),
    };
    let _ = write!(
        html,
        "<section><h2>The API’s address</h2><p class=\"lead\">{lead}</p><p>{more}</p></section>"
    );
}

fn this_machine(html: &mut String, status: &Status) {
    let (node, k3s) = (&status.node, &status.k3s);
    let role = match node.role {
        Role::Server => "server",
        Role::Agent => "agent",
        Role::Undecided | Role::Unknown => "no role yet",
    };
    let address = node.address.map_or_else(|| "address not known".to_owned(), |address| address.to_string());
    let _ = write!(
        html,
        "<section><h2>This machine</h2><p class=\"lead\">{} for {}</p><p>{}, {role}, {address}</p>",
        capital(status.phase.word()),
        time(status.since_seconds.max(0.0) as u64),
        name(&node.name),
    );
    // If the machine does not serve, its first reason is among the findings.
    let (heading, first) =
        if status.phase == Phase::Serving { ("Is doing", None) } else { ("Waits for", status.why.first()) };
    let reasons: Vec<_> = first
        .map(|why| (why, ""))
        .into_iter()
        .chain(status.why.iter().skip(1).map(|why| (why, &*why.next)))
        .collect();
    if !reasons.is_empty() {
        let _ = write!(html, "<h3>{heading}</h3>");
    }
    listed(html, "why", &reasons, MAX_FINDINGS_PER_RULE, "muster why", |html, (why, next)| {
        let _ = write!(html, "{} <span>{}</span>", sentence(&why.detail), sentence(next));
    });
    let word = |fact: Option<bool>| match fact {
        Some(true) => "yes",
        Some(false) => "no",
        None => "not known",
    };
    let version = if k3s.version.is_empty() { "version not known" } else { &*k3s.version };
    let _ = write!(html, "<dl><dt>k3s</dt><dd>{}, {}</dd>", name(version), name(&k3s.unit));
    let _ = write!(html, "<dt>Node is Ready</dt><dd>{}</dd>", word(k3s.ready));
    if node.role == Role::Server {
        let _ = write!(html, "<dt>API is ready</dt><dd>{}</dd>", word(k3s.api));
    }
    html.push_str("</dl></section>");
}

fn changes(html: &mut String, status: &Status, decisions: &[Entry], now: i64) {
    html.push_str("<section class=\"changes\"><h2>Changed in the last hour</h2>");
    let lately =
        |entry: &&Entry| (0..HOUR).contains(&now.saturating_sub(entry.unix_ms.div_euclid(1_000)).max(0));
    let newest: Vec<&Entry> = decisions.iter().rev().filter(lately).collect();
    if newest.is_empty() {
        // Without an open log there is no hash.
        let known = !status.decisions.head.is_empty();
        let _ = write!(html, "<p class=\"lead\">{}</p>", if known { "Nothing" } else { "Not known" });
    }
    listed(html, "log", &newest[..newest.len().min(MAX_CHANGES)], MAX_CHANGES, "", |html, entry| {
        let decision = &entry.decision;
        // Many sentences begin with the name of the subject.
        let subject = if decision.detail.starts_with(&decision.subject) { "" } else { &*decision.subject };
        let _ = write!(
            html,
            "<time>{}</time><div><b>{}</b> {} <code>{}</code></div>",
            clock(entry.unix_ms.div_euclid(1_000)),
            name(subject),
            sentence(&decision.detail),
            name(&decision.rule)
        );
    });
    if newest.len() > MAX_CHANGES {
        html.push_str("<p class=\"more\">All of them: <code>muster log --since 1h</code></p>");
    }
    html.push_str("</section>");
}

fn ago(now: i64, unix: i64) -> String {
    time(now.saturating_sub(unix).max(0).unsigned_abs())
}

fn backup(html: &mut String, status: &Status, now: i64) {
    // If a database has the cluster, the backup has only files.
    let files = status.vitals.datastore.is_some();
    let what = if files { "Newest backup of the configuration" } else { "Newest backup" };
    let _ = write!(html, "<section><h2>{what}</h2>");
    match &status.backup {
        Some(backup) => {
            let tried =
                backup.drilled_unix.map_or_else(|| "never".to_owned(), |at| format!("{} ago", ago(now, at)));
            let drill =
                if files { String::new() } else { format!("<dt>Tried in a drill</dt><dd>{tried}</dd>") };
            let on: Vec<String> = backup.on.iter().take(6).map(|on| name(on).to_string()).collect();
            let more = if backup.on.len() > on.len() { " and others" } else { "" };
            let _ = write!(
                html,
                "<p class=\"lead\">{} ago</p><dl><dt>On</dt><dd>{}{more}</dd><dt>In a store</dt><dd>{}</dd>{drill}</dl>",
                ago(now, backup.taken_unix),
                if on.is_empty() { "not known".to_owned() } else { on.join(", ") },
                if backup.stored { "yes" } else { "no" },
            );
        }
        None if status.wanted.backup_seconds == 0 => {
            html.push_str("<p class=\"lead\">Not known</p><p>This machine makes no backups.</p>");
        }
        None => html.push_str("<p class=\"lead\">None is known</p>"),
    }
    html.push_str("</section>");
}

/// A list with at most so many items, and where the others are.
fn listed<T>(
    html: &mut String,
    class: &str,
    items: &[T],
    most: usize,
    rest: &str,
    item: impl Fn(&mut String, &T),
) {
    if items.is_empty() {
        return;
    }
    let _ = write!(html, "<ul class=\"{class}\">");
    for one in items.iter().take(most) {
        html.push_str("<li>");
        item(html, one);
        html.push_str("</li>");
    }
    if let Some(more) = items.len().checked_sub(most).filter(|more| *more > 0) {
        let _ = write!(html, "<li class=\"more\">and {more} more: <code>{rest}</code></li>");
    }
    html.push_str("</ul>");
}

fn capital(word: &str) -> String {
    let mut letters = word.chars();
    letters.next().map_or_else(String::new, |first| first.to_uppercase().chain(letters).collect())
}

/// A time for people that stays on one line.
fn time(seconds: u64) -> String {
    span(seconds).replace(' ', "\u{a0}")
}

/// Uses non-breaking spaces after numbers. Not for texts with commands, because a shell does not accept such
/// spaces.
fn unbroken(text: &str) -> String {
    let mut last = ' ';
    let keep = |c| {
        let after_number = c == ' ' && last.is_ascii_digit();
        last = c;
        if after_number { '\u{a0}' } else { c }
    };
    text.chars().map(keep).collect()
}

/// The time of day in UTC.
fn clock(unix: i64) -> String {
    let seconds = unix.rem_euclid(86_400);
    format!("{:02}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60)
}
