//! The status on one small screen: the headline, the machines, the API, the last backup, and one entry for
//! each problem.

use std::fmt::Write;

use muster_core::gossip::Role;
use muster_core::status::findings::{Finding, FixedBy};
use muster_core::status::headline::{describe_awaited_founders, headline};
use muster_core::status::{AgentKind, Status, StatusPeer};
use muster_core::types::{Phase, Rule, Why, brief, columns, format_duration, listed, server_url};
use muster_sys::wrap::wrap;

use super::survival::survival_lines;
use super::table::{
    MAX_LISTED_MACHINES, backup_line, datastore_line, describe_holder, is_about_same_server,
    is_healthy_agent, queue_line,
};

/// The most problems that are shown in full.
const MAX_PROBLEMS: usize = 5;

/// The status in lines of at most `width` characters, as far as the names allow.
pub fn summary(status: &Status, width: usize) -> String {
    let mut text = wrap(&headline(status), "", "", width);
    let machines = status.machines();
    let _ = write!(text, "\n{}", table(status, &machines));
    let facts = facts(status, &machines);
    if !facts.is_empty() {
        text.push('\n');
    }
    for fact in facts {
        text.push_str(&wrap(&fact, "", "  ", width));
    }
    // A finding that needs no fix is only named at the end, as a remark. A pause is still shown in full.
    let is_remark =
        |problem: &Finding| problem.fixed_by == FixedBy::Nobody && problem.why.rule != Rule::Paused;
    let (remarks, problems): (Vec<_>, Vec<_>) = problems(status).into_iter().partition(is_remark);
    for problem in problems.iter().take(MAX_PROBLEMS) {
        let _ = write!(text, "\n{}", format_problem(status, problem, width));
    }
    let rest: Vec<&str> =
        problems.iter().skip(MAX_PROBLEMS).chain(&remarks).map(|finding| &*finding.why.rule).collect();
    if !rest.is_empty() {
        let line = format!("Also noted: {}. To read more: muster health --all", listed(&rest));
        let _ = write!(text, "\n{}", wrap(&line, "", "  ", width));
    }
    text + &super::history::section(status, width)
}

fn table(status: &Status, machines: &[StatusPeer]) -> String {
    let is_own = |machine: &StatusPeer| machine.id == status.node.id;
    let is_too_long = machines.len() > MAX_LISTED_MACHINES;
    let (omitted, shown): (Vec<_>, Vec<_>) =
        machines.iter().partition(|machine| is_too_long && is_healthy_agent(machine) && !is_own(machine));
    let or_dash = |text: Option<&String>| text.map_or_else(|| "-".to_owned(), |text| brief(text));
    let has_pools = machines.iter().any(|machine| !machine.pool.is_empty());
    let rows = shown.into_iter().map(|machine| {
        [
            format!("{}{}", machine.name, if is_own(machine) { " (this)" } else { "" }),
            if machine.address.is_unspecified() { "-".to_owned() } else { machine.address.to_string() },
            describe_role(machine).to_owned(),
            if machine.pool.is_empty() { "-".to_owned() } else { brief(&machine.pool) },
            machine.state().to_owned(),
            if machine.runs_k3s() { or_dash(machine.k3s_version.as_ref()) } else { "-".to_owned() },
            or_dash(machine.version.as_ref()),
        ]
    });
    let head = ["MACHINE", "ADDRESS", "ROLE", "POOL", "STATE", "K3S", "MUSTER"].map(str::to_owned);
    let rows: Vec<[String; 7]> = std::iter::once(head).chain(rows).collect();
    let mut text = if has_pools {
        columns(&rows)
    } else {
        let without_pool = |[name, address, role, _, state, k3s, muster]: [String; 7]| {
            [name, address, role, state, k3s, muster]
        };
        columns(&Vec::from_iter(rows.into_iter().map(without_pool)))
    };
    if !omitted.is_empty() {
        let _ = writeln!(text, "and {} healthy agents: --output json lists them", omitted.len());
    }
    text
}

fn describe_role(machine: &StatusPeer) -> &'static str {
    match machine.agent {
        Some(AgentKind::Spare) if machine.live => "spare",
        Some(AgentKind::Worker) => "worker",
        Some(AgentKind::Spare) | None => machine.role_word(),
    }
}

/// Where the API is, how well the data is protected, and what is planned.
fn facts(status: &Status, machines: &[StatusPeer]) -> Vec<String> {
    if !matches!(status.phase, Phase::Serving | Phase::Degraded) {
        return Vec::new();
    }
    let mut lines = Vec::new();
    lines.extend(api_line(status, machines));
    lines.extend(datastore_line(status));
    lines.push(backup_line(status).unwrap_or_else(|| match status.wanted.backup_seconds {
        0 => "last backup: not known; this machine makes none".to_owned(),
        3_600 => "last backup: none yet; Muster makes one every hour".to_owned(),
        every => format!("last backup: none yet; Muster makes one every {}", format_duration(every)),
    }));
    lines.extend(survival_lines(status));
    lines.extend(queue_line(status));
    lines
}

/// The configured URL of the API, or else that of a working server, preferably this machine.
fn api_line(status: &Status, machines: &[StatusPeer]) -> Option<String> {
    let servers = machines.iter().filter(|machine| machine.role == Role::Server && machine.serves());
    let server = servers.min_by_key(|machine| machine.id != status.node.id);
    let url = status.wanted.api.first().cloned().or(server.map(|server| server_url(server.address)))?;
    Some(match &status.floating_address {
        Some(floating) => format!("API: {url}, {}", describe_holder(floating)),
        None => format!("API: {url}"),
    })
}

/// The problems to show: the cluster's findings, plus this machine's own reasons where no finding says the same.
fn problems(status: &Status) -> Vec<Finding> {
    let mut found = status.findings();
    // The queue has a line of its own.
    if !status.queue.is_empty() {
        found.retain(|finding| finding.why.rule != Rule::OperationPending);
    }
    // The headline already names the missing founders.
    if describe_awaited_founders(status).is_some() {
        found.retain(|finding| Some(&finding.why) != status.why.first());
    }
    // A lost quorum already names the silent servers and explains why no Node is Ready, so drop those findings.
    if found.iter().any(|finding| finding.why.rule == Rule::QuorumLost) {
        found.retain(|finding| !finding.why.has_any_rule(&[Rule::ServerSilent, Rule::NodeNotReady]));
    }
    // `status.why` has this machine's reasons. Unless it is serving, `findings` has already included the first.
    let covered_reasons = if status.phase == Phase::Serving { 0 } else { 1 };
    for why in status.why.iter().skip(covered_reasons) {
        let says_the_same =
            |finding: &Finding| is_about_same_server(why, &finding.why) || is_same_problem(why, &finding.why);
        if let Some(duplicate) = found.iter_mut().find(|finding| says_the_same(finding)) {
            // If Muster should have fixed the problem by now, this machine's advice says why it has not.
            let is_overdue = duplicate.since_seconds > Some(status.wanted.grace_seconds);
            if duplicate.fixed_by == FixedBy::Muster && is_overdue {
                duplicate.why.next.clone_from(&why.next);
            }
        } else if why.rule != Rule::Serving {
            found.push(Finding { why: why.clone(), since_seconds: None, fixed_by: FixedBy::Muster });
        }
    }
    found
}

/// Whether two reports have the same rule, and are not about different machines.
fn is_same_problem(one: &Why, other: &Why) -> bool {
    let machines = one.machine.as_ref().zip(other.machine.as_ref());

    one.rule == other.rule && machines.is_none_or(|(one, other)| one == other)
}

fn format_problem(status: &Status, problem: &Finding, width: usize) -> String {
    let Finding { why, since_seconds, fixed_by } = problem;
    // For this machine's first reason, `since_seconds` is the time spent in the current phase. Name the phase, so that
    // this time is not confused with a duration in the reason's own text.
    let phase = if status.why.first() == Some(why) { format!("{} ", status.phase) } else { String::new() };
    let since = match *since_seconds {
        None | Some(0) => String::new(),
        Some(seconds) => format!(" ({phase}for {})", format_duration(seconds)),
    };
    let sign = if *fixed_by == FixedBy::You { "! " } else { "- " };
    let mut text = wrap(&format!("{}: {}{since}", why.rule, why.detail), sign, "  ", width);
    if !why.next.is_empty() {
        text.push_str(&wrap(&why.next, "  next: ", "        ", width));
    }
    text
}

#[cfg(test)]
mod tests {
    use muster_core::status::pause::StatusPause;
    use muster_core::status::testing::cluster;

    use super::*;
    use crate::status_table;

    #[test]
    fn both_tables_show_the_pools_if_there_are_any() {
        let mut status = muster_core::status::testing::cluster();
        assert!(!summary(&status, 100).contains("POOL") && !status_table(&status).contains("POOL"));

        status.peers[2].pool = "gpu".to_owned();
        for text in [summary(&status, 100), status_table(&status)] {
            let row = text.lines().find(|line| line.starts_with("node4")).unwrap();
            assert!(text.contains("POOL") && row.contains(" gpu"), "{text}");
        }
    }

    /// The healer counts from its verdict, which comes later than the silence.
    fn server_down() -> Status {
        let mut status = cluster();
        (status.peers[1].live, status.peers[1].silent_seconds) = (false, Some(54));
        let healer = "node3 has not answered for 5 s (gossip: silent)";
        status.why.push(Why::new(Rule::ServerSilent, healer, "replaced after 300 s without a sign of life"));
        status
    }

    #[test]
    fn the_queue_is_shown_while_it_has_entries() {
        use muster_core::types::{PlannedOperation, QueueEntry, QueueState};

        let mut status = cluster();
        assert!(!summary(&status, 100).contains("queue"));
        status.queue = vec![
            QueueEntry {
                state: QueueState::Running,
                operation: PlannedOperation::UpgradeK3s,
                machines_left: 2,
            },
            QueueEntry {
                state: QueueState::Waiting,
                operation: PlannedOperation::RotateKey,
                machines_left: 0,
            },
        ];
        let line =
            "queue: k3s upgrade (running, 2 machines left); rotation of the key for Secrets (waiting)\n";
        assert!(summary(&status, 100).contains(line));
        assert!(status_table(&status).contains(line));
    }

    #[test]
    fn a_reason_of_the_healer_belongs_to_its_machine_whatever_its_words() {
        let lists_both = |machine| {
            let mut status = server_down();
            status.why[1] = Why::new(Rule::ServerSilent, "no sign of life", "").about(machine);
            [status_table(&status), summary(&status, 80)].map(|text| text.contains("no sign of life"))
        };
        assert_eq!(["node3", "node2"].map(lists_both), [[false; 2], [true; 2]]);
    }

    #[test]
    fn a_silent_server_has_one_entry_and_one_clock() {
        for spares in [0, 1] {
            let mut status = server_down();
            status.wanted.spares = spares;
            for text in [summary(&status, 80), status_table(&status)] {
                assert_eq!(text.matches("server-silent").count(), 1, "{text}");
                assert!(
                    text.contains("54 s") && !text.contains(" 5 s") && !text.contains("nothing to do"),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn the_headline_says_all_ready_only_if_every_row_does() {
        let phases = [Phase::Serving, Phase::Degraded, Phase::Joining];
        let facts = [Some(true), Some(false), None];
        for number in 0..3_usize.pow(4) * 2 {
            let (mut status, digit) = (cluster(), |at: u32| number / 3_usize.pow(at) % 3);
            let peer = &mut status.peers[digit(0)];
            (peer.phase, peer.ready, peer.voter) = (phases[digit(1)], facts[digit(2)], facts[digit(3)]);
            peer.live = digit(4) == 0;
            let all_ready = status.machines().iter().all(|machine| machine.state() == "Ready");
            assert_eq!(headline(&status).contains("all nodes Ready"), all_ready, "{}", summary(&status, 80));
        }
        let mut status = cluster();
        status.vitals.not_ready = vec![status.node.name.clone(), "forgotten".to_owned()];
        assert!(headline(&status).ends_with("; forgotten is not Ready"), "{}", headline(&status));
    }

    #[test]
    fn an_overdue_replacement_shows_the_reason_of_the_healer() {
        let mut status = server_down();
        status.peers[1].silent_seconds = Some(400);
        status.why[1].next = "it has volumes, so it is not replaced".into();
        assert!(summary(&status, 80).contains("next: it has volumes"));
    }

    #[test]
    fn founders_that_are_not_started_yet_are_no_problem_for_some_minutes() {
        let mut status = cluster();
        (status.phase, status.since_seconds, status.peers) = (Phase::Seeking, 20.0, Vec::new());
        status.why = vec![Why::new(Rule::NoPeerAnswers, "no other machine answers", "open the port")];
        status.wanted.founders = (1..=3).map(|n| [10, 0, 0, n].into()).collect();
        let text = summary(&status, 200);
        assert!(text.contains("waiting for 10.0.0.2 and 10.0.0.3. Run the same command there"), "{text}");
        assert!(!text.contains("no-peer-answers"), "{text}");
        status.since_seconds = 300.0;
        assert!(summary(&status, 200).contains("next: open the port"));
    }

    fn paused() -> Status {
        let pause = StatusPause {
            in_force: true,
            by: "node2".to_owned(),
            reason: "new disks".to_owned(),
            left_seconds: 14_395,
            ..StatusPause::default()
        };
        Status { host: pause.reasons().collect(), pause: Some(pause), ..cluster() }
    }

    fn needs_person(status: &Status) -> bool {
        status.findings().iter().any(|one| one.fixed_by == FixedBy::You)
    }

    #[test]
    fn the_status_shows_a_pause_and_it_is_no_fault() {
        let status = paused();
        assert!(
            headline(&status).ends_with("all nodes Ready; paused for another 4 h"),
            "{}",
            headline(&status)
        );
        assert!(summary(&status, 80).contains("paused: muster pause ran on node2: new disks"));
        assert!(!needs_person(&status));
    }

    #[test]
    fn no_replacement_is_promised_during_a_pause() {
        for silent in [60, 600] {
            let mut status = paused();
            (status.peers[1].live, status.peers[1].silent_seconds) = (false, Some(silent));
            let text = summary(&status, 200);
            assert!(!text.contains("replaced in") && !text.contains("replaced once"), "{text}");
            assert!(text.contains("not replaced during the pause"), "{text}");
        }
    }
}
