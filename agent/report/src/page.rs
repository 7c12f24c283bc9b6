//! The status page: one HTML document with the state of the cluster, as this machine knows it. It has no
//! script, no external resource and no secret. `name`, `sentence` and `title` shorten texts from other machines.

mod datastore;
mod machines;
#[cfg(test)]
mod tests;
mod text;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use maud::{DOCTYPE, Markup, PreEscaped, html};
use muster_core::gossip::Role;
use muster_core::status::Status;
use muster_core::status::findings::{Finding, FixedBy};
use muster_core::status::headline::headline;
use muster_core::status::health::Health;
use muster_core::types::{Phase, format_duration, yes_or_no};
use muster_sys::edge::clock::utc_minute;
use ring::digest::{SHA256, digest};

use self::text::{name, sentence, title};
use super::decisions::Kind;
use super::decisions::chain::Entry;

const STYLE: &str = include_str!("page/style.css");
const RELOAD_SECONDS: u64 = 10;
/// Muster writes its status every few seconds, so it counts as hanging if the status is older than this.
const HUNG_AFTER_SECONDS: i64 = 30;
const CHANGES_WINDOW_SECONDS: i64 = 3_600;
const MAX_FINDINGS_PER_RULE: usize = 3;
const MAX_CHANGES: usize = 12;

/// The content security policy. The page may load only its own style sheet and its embedded icon.
pub fn policy() -> String {
    let style = STANDARD.encode(digest(&SHA256, STYLE.as_bytes()));
    format!(
        "default-src 'none'; style-src 'sha256-{style}'; img-src data:; base-uri 'none'; form-action 'none'"
    )
}

/// The class in the style sheet, the sign, the label, and the URL-encoded colour of the icon.
fn appearance(health: Health) -> (&'static str, &'static str, &'static str, &'static str) {
    match health {
        Health::Healthy => ("well", "✓", "Healthy", "%23226e49"),
        Health::InProgress => ("coming", "…", "Muster is working on it", "%238a5a00"),
        Health::NeedsOperator => ("unwell", "!", "Needs you", "%23b3322a"),
    }
}

/// Renders the page. `now` is Unix time in seconds, and the decisions are sorted with the newest last.
pub fn page(status: &Status, findings: &[Finding], decisions: &[Entry], now: i64) -> String {
    let age = now.saturating_sub(status.written_unix);
    let health = if age > HUNG_AFTER_SECONDS { Health::NeedsOperator } else { Health::of(findings) };
    let (class, sign, label, colour) = appearance(health);
    let line = if age > HUNG_AFTER_SECONDS {
        let ago = format_duration(age.unsigned_abs());
        format!("Muster on {} is hung. This is its last status, from {ago} ago", status.node.name)
    } else {
        headline(status)
    };
    let icon = format!(
        "data:image/svg+xml,%3Csvg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 16 16'%3E%3Crect \
         width='16' height='16' rx='4' fill='{colour}'/%3E%3C/svg%3E"
    );
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta http-equiv="Content-Security-Policy" content=(policy());
                meta http-equiv="refresh" content=(RELOAD_SECONDS);
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (sign) " " (label) ": " (name(&status.cluster)) }
                link rel="icon" href=(icon);
                style { (PreEscaped(STYLE)) }
            }
            body class=(class) {
                header {
                    p class="where" {
                        span { "Cluster " b { (name(&status.cluster)) } } " "
                        span { "as seen from " b { (name(&status.node.name)) } } " "
                        span { (utc_time_of_day(now)) " UTC" }
                    }
                    p.level { i aria-hidden="true" { (sign) } (label) }
                    h1 { (title(&join_numbers_to_units(&line))) }
                }
                main {
                    @if !findings.is_empty() { (what_to_do(findings)) }
                    (machines::section(status))
                    div.facts {
                        (voters(status))
                        @if let Some(datastore) = &status.vitals.datastore {
                            (datastore::section(datastore, |at| ago(now, at)))
                        } @else {
                            (leader(status))
                        }
                        (address(status))
                        (this_machine(status))
                        (changes(status, decisions, now))
                        (backup(status, now))
                        (last_events(status))
                    }
                }
                footer {
                    p {
                        "The same in a terminal: " code { "muster health --all" } ", " code { "muster status" } ", "
                        code { "muster why" } ", " code { "muster log" }
                    }
                    p { "Muster " (name(&status.version)) ". This page reloads every " (RELOAD_SECONDS) "\u{a0}s." }
                }
            }
        }
    };
    page.into_string() + "\n"
}

fn what_to_do(findings: &[Finding]) -> Markup {
    let by_rule = findings.chunk_by(|a, b| (a.fixed_by, &a.why.rule) == (b.fixed_by, &b.why.rule));
    let class_sign_and_label = |fixed_by| match fixed_by {
        FixedBy::You => ("unwell", "!", "For you"),
        FixedBy::Muster => ("coming", "…", "Muster is fixing it"),
        FixedBy::Nobody => ("unknown", "–", "Good to know"),
    };
    html! {
        section.findings {
            h2 { "What is wrong, and what to do" }
            ul {
                @for all in by_rule {
                    @for (number, finding) in all.iter().take(MAX_FINDINGS_PER_RULE).enumerate() {
                        @let (class, sign, who) = class_sign_and_label(finding.fixed_by);
                        li class=(class) {
                            p.who { i aria-hidden="true" { (sign) } (who) }
                            div {
                                p {
                                    b { (sentence(&finding.why.detail)) }
                                    @if let Some(seconds) = finding.since_seconds { " " span { "for " (time(seconds)) } }
                                }
                                p { (sentence(&finding.why.next)) }
                                @if number + 1 == MAX_FINDINGS_PER_RULE && all.len() > MAX_FINDINGS_PER_RULE {
                                    p.more {
                                        "and " (all.len() - MAX_FINDINGS_PER_RULE) " more like this: "
                                        code { "muster health --all" }
                                    }
                                }
                            }
                            code { (name(&finding.why.rule)) }
                        }
                    }
                }
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum VoterState {
    Votes,
    DoesNotVote,
    Unknown,
    Silent,
}

/// etcd's voting members: those that this machine has on record, and then other machines that say they vote.
fn list_voters(status: &Status) -> Vec<(&String, VoterState)> {
    let own_name = &status.node.name;
    let state_of = |votes: Option<bool>| match votes {
        Some(true) => VoterState::Votes,
        Some(false) => VoterState::DoesNotVote,
        None => VoterState::Unknown,
    };

    let mut voters = Vec::new();
    for voter in status.k3s.voters.keys() {
        let state = if voter == own_name {
            state_of(status.k3s.voter)
        } else {
            let live_peer = status.peers.iter().find(|peer| peer.live && peer.name == *voter);
            live_peer.map_or(VoterState::Silent, |peer| state_of(peer.voter))
        };
        voters.push((voter, state));
    }
    for peer in &status.peers {
        if peer.live && peer.voter == Some(true) && !status.k3s.voters.contains_key(&peer.name) {
            voters.push((&peer.name, VoterState::Votes));
        }
    }
    if status.k3s.voter == Some(true) && !status.k3s.voters.contains_key(own_name) {
        voters.push((own_name, VoterState::Votes));
    }
    voters.sort_unstable_by_key(|(name, _)| *name);
    voters
}

fn voters(status: &Status) -> Markup {
    const MAX_VOTERS: usize = 12;
    let all = list_voters(status);
    let voting = all.iter().filter(|(_, state)| *state == VoterState::Votes).count();
    let unknown = all.iter().filter(|(_, state)| *state == VoterState::Unknown).count();
    let class_sign_and_label = |state: VoterState| match state {
        VoterState::Votes => ("well", "✓", ""),
        VoterState::DoesNotVote => ("unwell", "!", "not healthy"),
        VoterState::Unknown => ("unknown", "?", "not known"),
        VoterState::Silent => ("silent", "×", "unreachable"),
    };
    html! {
        section {
            h2 { "Control plane" }
            p.lead {
                @if all.is_empty() { "Not known" } @else { (voting) " of " (all.len().max(status.wanted.servers)) }
                @if unknown > 0 { ", " (unknown) " not known" }
            }
            (short_list("names", &all, MAX_VOTERS, "muster status", |(voter, state)| html! {
                @let (class, sign, label) = class_sign_and_label(*state);
                i class=(class) aria-hidden="true" { (sign) } (name(voter)) " " span { (label) }
            }))
        }
    }
}

/// A section with one fact (`lead`) and a line about it (`more`).
fn fact(heading: &str, lead: &str, more: &str) -> Markup {
    html! { section { h2 { (heading) } p.lead { (name(lead)) } p { (more) } } }
}

fn leader(status: &Status) -> Markup {
    let leader = status.vitals.etcd.as_ref().and_then(|etcd| etcd.leader.as_deref());
    let (lead, more) = match (leader, status.node.role) {
        (Some(leader), _) => (leader, "leads etcd"),
        (None, Role::Server) => ("Not known", "etcd's leader is unknown here"),
        (None, _) => ("Not known here", "only servers know etcd's leader"),
    };
    fact("etcd leader", lead, more)
}

fn address(status: &Status) -> Markup {
    let (lead, more) = match (&status.floating_address, status.node.role) {
        (Some(floating), _) => match &floating.holder {
            Some(holder) => {
                let since = floating.since_seconds.map(|seconds| format!(", for {}", time(seconds)));
                (holder.as_str(), format!("holds {}{}", floating.address, since.unwrap_or_default()))
            }
            None => ("Not known", format!("no server is known to hold {}", floating.address)),
        },
        (None, Role::Server) => ("No floating address", "each server answers at its own address".to_owned()),
        _ => ("Not known here", "only servers know its holder".to_owned()),
    };
    fact("API address", lead, &more)
}

fn this_machine(status: &Status) -> Markup {
    let (node, k3s) = (&status.node, &status.k3s);
    let role = match node.role {
        Role::Server => "server",
        Role::Agent => "agent",
        Role::Undecided | Role::Unknown => "no role yet",
    };
    let address = node.address.map_or_else(|| "address not known".to_owned(), |address| address.to_string());
    let is_serving = status.phase == Phase::Serving;
    let heading = if is_serving { "Is doing" } else { "Waits for" };
    // Each reason with its advice. The findings already have the advice for the first one.
    let mut reasons = Vec::new();
    if !is_serving && let Some(first) = status.why.first() {
        reasons.push((first, ""));
    }
    reasons.extend(status.why.iter().skip(1).map(|why| (why, &*why.next)));
    let word = |fact| yes_or_no(fact, "not known");
    let version = if k3s.version.is_empty() { "version not known" } else { &*k3s.version };
    html! {
        section {
            h2 { "This machine" }
            p.lead { (capitalise(status.phase.word())) " for " (time(status.since_seconds.max(0.0) as u64)) }
            p { (name(&node.name)) ", " (role) ", " (address) }
            @if !reasons.is_empty() { h3 { (heading) } }
            (short_list("why", &reasons, MAX_FINDINGS_PER_RULE, "muster why", |(why, next)| html! {
                (sentence(&why.detail)) " " span { (sentence(next)) }
            }))
            dl {
                dt { "k3s" } dd { (name(version)) ", " (name(&k3s.unit)) }
                dt { "Node is Ready" } dd { (word(k3s.ready)) }
                @if node.role == Role::Server { dt { "API is ready" } dd { (word(k3s.api)) } }
            }
        }
    }
}

fn changes(status: &Status, decisions: &[Entry], now: i64) -> Markup {
    let is_recent =
        |entry: &&Entry| now.saturating_sub(entry.unix_ms.div_euclid(1_000)) < CHANGES_WINDOW_SECONDS;
    let recent = decisions.iter().rev().filter(is_recent);
    let newest: Vec<&Entry> = recent.filter(|entry| entry.decision.kind != Kind::Cluster).collect();
    html! {
        section.changes {
            h2 { "Changed in the last hour" }
            @if newest.is_empty() {
                // An empty `head` means that the decision log could not be opened.
                p.lead { @if status.decisions.head.is_empty() { "Not known" } @else { "Nothing" } }
            } @else {
                ul.log {
                    @for entry in newest.iter().take(MAX_CHANGES) {
                        @let decision = &entry.decision;
                        li {
                            time { (utc_time_of_day(entry.unix_ms.div_euclid(1_000))) }
                            div {
                                @let repeats_subject = decision.detail.starts_with(&decision.subject);
                                b { @if !repeats_subject { (name(&decision.subject)) } }
                                " " (sentence(&decision.detail)) " " code { (name(&decision.rule)) }
                            }
                        }
                    }
                }
            }
            @if newest.len() > MAX_CHANGES { p.more { "All of them: " code { "muster log -v --since 1h" } } }
        }
    }
}

fn last_events(status: &Status) -> Markup {
    let events = status.last_events();
    html! {
        @if !events.is_empty() {
            section.changes {
                h2 { "Last events" }
                ul class="log days" {
                    @for event in &events {
                        li { time { (utc_minute(event.unix)) } div { (sentence(&event.text)) } }
                    }
                }
            }
        }
    }
}

fn ago(now: i64, unix: i64) -> String {
    time(now.saturating_sub(unix).max(0).unsigned_abs())
}

fn backup(status: &Status, now: i64) -> Markup {
    const MAX_HOLDERS: usize = 6;
    // With an external database, Muster backs up only files.
    let has_only_files = status.vitals.datastore.is_some();
    html! {
        section {
            h2 { "Newest backup" @if has_only_files { " of the configuration" } }
            @if let Some(backup) = &status.backup {
                p.lead { (ago(now, backup.taken_unix)) " ago" }
                dl {
                    dt { "On" }
                    dd {
                        @for (i, node) in backup.on.iter().take(MAX_HOLDERS).enumerate() { @if i > 0 { ", " } (name(node)) }
                        @if backup.on.is_empty() { "not known" } @else if backup.on.len() > MAX_HOLDERS { " and others" }
                    }
                    dt { "In a bucket" } dd { @if backup.stored { "yes" } @else { "no" } }
                    @if !has_only_files {
                        dt { "Restore tested" }
                        dd { @if let Some(at) = backup.drilled_unix { (ago(now, at)) " ago" } @else { "never" } }
                    }
                }
            } @else if status.wanted.backup_seconds == 0 {
                p.lead { "Not known" }
                p { "This machine makes no backups." }
            } @else {
                p.lead { "None is known" }
            }
        }
    }
}

/// A list of at most `limit` items. If there are more, it names the `command` that shows them all.
fn short_list<T>(
    class: &str,
    items: &[T],
    limit: usize,
    command: &str,
    render: impl Fn(&T) -> Markup,
) -> Markup {
    html! {
        @if !items.is_empty() {
            ul class=(class) {
                @for item in items.iter().take(limit) { li { (render(item)) } }
                @if items.len() > limit { li.more { "and " (items.len() - limit) " more: " code { (command) } } }
            }
        }
    }
}

fn capitalise(word: &str) -> String {
    let mut letters = word.chars();
    letters.next().map_or_else(String::new, |first| first.to_uppercase().chain(letters).collect())
}

/// A duration as text that stays on one line.
fn time(seconds: u64) -> String {
    format_duration(seconds).replace(' ', "\u{a0}")
}

/// Uses non-breaking spaces after numbers. Not for texts with commands, because a shell rejects such spaces.
fn join_numbers_to_units(text: &str) -> String {
    let mut joined = String::new();
    for c in text.chars() {
        let follows_digit = joined.ends_with(|last: char| last.is_ascii_digit());
        joined.push(if c == ' ' && follows_digit { '\u{a0}' } else { c });
    }
    joined
}

fn utc_time_of_day(unix: i64) -> String {
    let seconds = unix.rem_euclid(86_400);
    format!("{:02}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60)
}
