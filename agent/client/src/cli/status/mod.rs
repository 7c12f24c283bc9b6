//! `muster status` and `muster why`: show the last status of Muster's service, here "the agent". The submodules have
//! `muster why --explain`, `muster health`, `muster log` and `muster metrics`.

pub mod by_token;
pub mod cluster;
pub mod explain;
pub mod file;
pub mod freshness;
pub mod health;
pub mod log;
pub mod metrics;

use std::time::Duration;

use console::Term;
use muster_core::status::headline::headline;
use muster_core::status::health::Health;
use muster_core::status::{Status, StatusPeer};
use muster_core::types::{Phase, Why, format_duration};
use muster_report::{history, status_table, summary, why_text};
use muster_sys::wrap::wrap;

use self::by_token::{QueriedMachine, ServerArg};
pub use self::freshness::{STALE_AFTER_SECS, age, current, is_status_stale};
use super::remote::describe_staleness;
use super::terminal::screen::{self, Detail, Screen, without_counters};
use super::{DONE, FAILED, Invocation, PARKED, WAITING, print_json, runtime};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, clap::Args)]
pub struct StatusArgs {
    /// Refresh the status whenever it changes, until Ctrl-C.
    #[arg(short, long)]
    watch: bool,
    #[command(flatten)]
    detail: Detail,
    #[command(flatten)]
    server: ServerArg,
}

#[derive(serde::Serialize)]
struct StatusJson<'a> {
    #[serde(flatten)]
    status: &'a Status,
    /// The current machines of the cluster, this one included.
    machines: Vec<StatusPeer>,
    /// Whether the status is too old to trust. Only for a status from another machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    stale: Option<bool>,
}

/// The warning above a status that is too old.
fn stale_warning(ctx: &Invocation, status: &Status) -> Option<String> {
    is_status_stale(status).then(|| match ctx.remote {
        None => describe_stopped_agent(status, age(status)),
        Some(_) => format!("{}\nIts last status was:", describe_staleness(status)),
    })
}

/// With `--kubeconfig`, the footer that says which machine wrote the status, and when.
fn describe_reporter(ctx: &Invocation, status: &Status) -> String {
    if ctx.remote.is_none() {
        return String::new();
    }
    let ago = format_duration(age(status).max(0).unsigned_abs());
    format!("\nAs seen by {}, {ago} ago.\n", status.node.name)
}

/// The status of the machine of `--server`, of the cluster of a kubeconfig, or else of this machine.
fn read_selected_status(ctx: &Invocation, machine: Option<&QueriedMachine>) -> anyhow::Result<Status> {
    match (machine, &ctx.remote) {
        (None, _) => ctx.status(),
        (Some(machine), None) => machine.read_status(),
        (Some(_), Some(_)) => anyhow::bail!("give either --server or --kubeconfig"),
    }
}

fn needs_operator(status: &Status) -> bool {
    is_status_stale(status) || status.health() == Health::NeedsOperator
}

pub fn status(ctx: &Invocation, args: StatusArgs) -> anyhow::Result<u8> {
    let machine = args.server.open(&ctx.flags)?;
    let describe = |status: &Status| -> anyhow::Result<String> {
        if !ctx.json {
            return Ok(render_status(ctx, status, args.detail.is_verbose()) + &describe_reporter(ctx, status));
        }

        let is_from_other_machine = ctx.remote.is_some() || machine.is_some();
        let stale = if is_from_other_machine { Some(is_status_stale(status)) } else { None };
        Ok(serde_json::to_string(&StatusJson { status, machines: status.machines(), stale })? + "\n")
    };
    if args.watch {
        return watch(ctx.json, || describe(&read_selected_status(ctx, machine.as_ref())?));
    }

    let status = read_selected_status(ctx, machine.as_ref())?;
    print!("{}", describe(&status)?);
    // If nobody has to act, leave out the hint on how to run the commands that the status mentions.
    if !needs_operator(&status) {
        super::output::forget_recommendations();
    }
    if let Some(machine) = &machine {
        machine.explain_commands(ctx);
    }
    Ok(DONE)
}

fn render_status(ctx: &Invocation, status: &Status, verbose: bool) -> String {
    let width = screen::width();
    let warning = stale_warning(ctx, status);
    let text = if verbose {
        let first_line = warning.unwrap_or_else(|| headline(status));
        format!("{first_line}\n\n{}{}", status_table(status), history::section(status, width))
    } else if let Some(warning) = warning {
        format!("{}\n{}", wrap(&warning, "", "", width), summary(status, width))
    } else {
        summary(status, width)
    };
    screen::fit_to_terminal(&explain::with_local_doc_paths(&text))
}

/// Redraws a terminal. On other outputs it prints each status that has changed.
fn watch(json: bool, render: impl Fn() -> anyhow::Result<String>) -> anyhow::Result<u8> {
    let mut screen = if json { None } else { Screen::of(Term::buffered_stdout()) };
    let runtime = runtime()?;
    let mut last_text = String::new();
    while super::output::flush_and_find_error().is_none() {
        // Keep watching after an error, because Muster may be restarting. JSON output never shows the error.
        let text = match render() {
            Ok(text) => text,
            Err(_) if json => last_text.clone(),
            Err(error) => format!("{error:#}\n"),
        };
        match &mut screen {
            Some(screen) => screen.draw(&text),
            None if json && text != last_text => print!("{text}"),
            None if without_counters(&text) != without_counters(&last_text) => println!("{text}"),
            None => {}
        }
        last_text = text;
        runtime.block_on(async { tokio::time::sleep(WATCH_INTERVAL).await });
    }
    Ok(DONE)
}

pub fn why(ctx: &Invocation, server: &ServerArg) -> anyhow::Result<u8> {
    let machine = server.open(&ctx.flags)?;
    let status = read_selected_status(ctx, machine.as_ref())?;
    if ctx.json {
        let Status { phase, why, host, notes, .. } = &status;
        print_json(&serde_json::json!({ "phase": phase, "why": why, "host": host, "notes": notes }))?;
    } else {
        if let Some(warning) = stale_warning(ctx, &status) {
            paragraph!("{warning}\n");
        }
        println!("{}: {}", status.node.name, status.phase);
        print!("{}", screen::fit_to_terminal(&explain::with_local_doc_paths(&why_text(&status))));
    }
    if let Some(machine) = &machine {
        machine.explain_commands(ctx);
    }

    // A stale status is a failure, because the agent has stopped or hangs.
    let is_stale = age(&status).abs() > STALE_AFTER_SECS;
    Ok(if is_stale { FAILED } else { exit_code_of_phase(status.phase) })
}

pub fn exit_code_of_phase(phase: Phase) -> u8 {
    match phase {
        Phase::Serving => DONE,
        Phase::Parked => PARKED,
        _ => WAITING,
    }
}

/// The running agent's warnings about this host, and the number of etcd voters that it knows.
pub fn host_warnings(ctx: &Invocation) -> (Vec<Why>, Option<usize>) {
    let Some(status) = ctx.status().ok().filter(|status| !is_status_stale(status)) else {
        return (Vec::new(), None);
    };
    (status.host, Some(status.k3s.voters.len()).filter(|voters| *voters > 0))
}

/// The current or wanted k3s release, from the agent's last status.
pub fn k3s_release(ctx: &Invocation) -> Option<String> {
    ctx.status().ok().map(|status| status.k3s.version).filter(|version| !version.is_empty())
}

/// Warns if the agent has written no status for a long time. Returns whether it warned.
pub fn warn_if_old(status: &Status) -> bool {
    let age = age(status);
    if age > STALE_AFTER_SECS {
        paragraph!("{}\n", describe_stopped_agent(status, age));
    }
    age > STALE_AFTER_SECS
}

fn describe_stopped_agent(status: &Status, age_seconds: i64) -> String {
    format!(
        "Muster on {} is stopped or hung: it last wrote its status {} ago. Check: systemctl status muster\n\
         Its last status was:",
        status.node.name,
        format_duration(age_seconds.unsigned_abs())
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node as `muster status` lists it: name, role and reported phase.
    fn peer(name: &str, role: &str, phase: &str, silent: Option<u64>) -> serde_json::Value {
        let number = name.trim_start_matches("node");
        serde_json::json!({
            "id": format!("{number}{number}{number}"), "name": name, "address": format!("10.0.0.{number}"),
            "role": role, "phase": phase, "voter": (role == "server").then_some(phase == "serving"),
            "ready": phase == "serving", "live": silent.is_none(), "silent_seconds": silent, "why": "",
            "k3s_version": "v1.36.3+k3s1", "version": "0.2.0",
            "agent": (role == "agent").then_some(if name == "node4" { "spare" } else { "worker" }),
        })
    }

    fn status(role: &str, phase: &str, peers: Vec<serde_json::Value>) -> Status {
        let mut value =
            serde_json::to_value(muster_core::status::parked_status("muster", "node3", Vec::new(), 0))
                .unwrap();
        let serves = phase == "serving";
        value["node"]["address"] = "10.0.0.3".into();
        value["node"]["role"] = role.into();
        value["version"] = "0.2.0".into();
        value["commit"] = serde_json::Value::Null;
        value["k3s"]["version"] = "v1.36.3+k3s1".into();
        value["phase"] = phase.into();
        value["since_seconds"] = 754.2.into();
        value["wanted"] = serde_json::json!({ "servers": 3, "heals": true, "grace_seconds": 300, "spares": 1, "backup_seconds": 3_600 });
        value["k3s"]["ready"] = serves.into();
        if role == "server" {
            value["k3s"]["voter"] = serves.into();
            value["k3s"]["local_claims"] = serde_json::json!({ "node2": ["shop/data-db-0"] });
            value["k3s"]["voters"] =
                serde_json::json!({ "node1": "10.0.0.1", "node2": "10.0.0.2", "node3": "10.0.0.3" });
        }
        value["peers"] = peers.into();
        serde_json::from_value(value).unwrap()
    }

    fn whole() -> Vec<serde_json::Value> {
        let server = |name| peer(name, "server", "serving", None);
        let agent = |name| peer(name, "agent", "serving", None);
        vec![server("node1"), server("node2"), agent("node4"), agent("node5")]
    }

    fn cases() -> Vec<(&'static str, String)> {
        let show = |status: &Status| {
            format!("{}--- verbose\n{}\n\n{}", summary(status, 79), headline(status), status_table(status))
        };
        let why = |rule: &'static str, detail: &'static str, next: &'static str| {
            vec![Why::with_rule_name(rule, detail, next)]
        };
        let mut silent = whole();
        silent[0] = peer("node1", "server", "serving", Some(55));
        let mut no_spare = status("server", "serving", silent.clone());
        no_spare.wanted.spares = 0;
        let mut late = silent.clone();
        late[0]["silent_seconds"] = 302.into();
        let mut agent = status("agent", "serving", whole());
        agent.node.name = "node6".to_owned();
        agent.peers.push(serde_json::from_value(peer("node3", "server", "serving", None)).unwrap());
        let mut no_quorum = status("server", "degraded", {
            let mut peers = whole();
            peers[0] = peer("node1", "server", "serving", Some(55));
            peers[1] = peer("node2", "server", "serving", Some(70));
            peers
        });
        no_quorum.why = why(
            "quorum-lost",
            "1 of 3 servers alive, 2 needed; missing: node1 at 10.0.0.1, unreachable for 55 s; node2 at 10.0.0.2, \
             unreachable for 70 s",
            "start 1 of them",
        );
        let mut forming = status("undecided", "seeking", vec![peer("node1", "undecided", "seeking", None)]);
        forming.why = why("waiting-for-founders", "2 of 3 machines that found together are up", "start them");
        (forming.k3s.ready, forming.peers[0].ready) = (None, None);
        let mut alone = status("server", "serving", Vec::new());
        alone.wanted.servers = 1;
        alone.k3s.voters.retain(|name, _| name == "node3");
        let mut slow = status("agent", "serving", vec![peer("node1", "server", "degraded", None)]);
        (slow.wanted.servers, slow.peers[0].ready) = (1, Some(true));
        let mut worker = whole();
        worker[3] = peer("node5", "agent", "serving", Some(240));
        let mut parked = muster_core::status::parked_status(
            "muster",
            "node3",
            why(
                "configuration-refused",
                "/etc/muster/muster.toml:2: servers must be a number, such as 3",
                "correct it",
            ),
            0,
        );
        (parked.version, parked.commit) = ("0.2.0".to_owned(), Some("372f1c9".to_owned()));
        let healthy = status("server", "serving", whole());
        vec![
            ("healthy", show(&healthy)),
            ("seen by an agent", show(&agent)),
            ("one server is silent", show(&status("server", "serving", silent))),
            ("the same, and nobody can take over", show(&no_spare)),
            ("the same, after the grace", show(&status("server", "serving", late))),
            ("an agent is silent", show(&status("server", "serving", worker))),
            ("no quorum", show(&no_quorum)),
            ("still forming", show(&forming)),
            ("parked", show(&parked)),
            ("one machine", show(&alone)),
            ("the only server does not vote for a moment, seen by an agent", show(&slow)),
            ("the agent hangs", format!("{}\n", silent_line(&healthy))),
            ("the agent is not running", format!("muster: {}\n", crate::cli::advice::NOT_RUNNING)),
        ]
    }

    fn silent_line(status: &Status) -> String {
        super::describe_stopped_agent(status, 95)
    }

    #[test]
    fn the_first_line_answers_whether_the_cluster_is_well() {
        let text: String = cases().iter().map(|(name, shown)| format!("=== {name}\n{shown}\n")).collect();
        insta::assert_snapshot!("status", text);
    }

    #[test]
    fn the_first_status_says_that_the_cluster_is_starting() {
        let why = vec![Why::with_rule_name("founded", "this machine has created the cluster", "")];
        let certificate = Some(muster_core::founding::testing::certificate(1));
        let status =
            Status { phase: Phase::Founding, why, certificate, ..muster_core::status::testing::cluster() };

        assert!(headline(&status).starts_with("The cluster is starting"), "{}", headline(&status));
    }
}
