//! `cargo lab up`: from nothing to a cluster, with progress.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use serde_json::{Map, Value, json};

use super::Output;
use super::source::{K3s, Source};
use crate::host::Host;
use crate::lab::{Lab, Spec};
use crate::progress::Progress;
use crate::setup::binaries::Release;
use crate::view::{self, Row};
use crate::wait;
use crate::{add_ons, picture, pods};

/// Seconds that a formation may take with the stand-in; a real k3s gets four times as many.
const LIMIT: u64 = 120;
const STAND_IN_NOTICE: &str = "This lab uses a stand-in for k3s, which runs no pods.";

#[derive(Debug, Args)]
pub(super) struct Up {
    /// How many hosts.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..=100))]
    hosts: u8,
    /// How many servers the configuration asks for.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    servers: u8,
    #[command(flatten)]
    source: Source,
    /// Seconds that the formation may take.
    #[arg(long)]
    limit: Option<u64>,
    /// Write the formation, as it was shown, to an SVG file.
    #[arg(long, value_name = "FILE")]
    picture: Option<PathBuf>,
    #[arg(long, value_enum, default_value = "table")]
    output: Output,
}

impl Up {
    pub(super) fn run(&self, name: &str) -> Result<ExitCode> {
        if self.servers > self.hosts {
            bail!("{0} servers need {0} hosts at least, and --hosts is {1}", self.servers, self.hosts);
        }
        let json = self.output == Output::Json;
        let tell = |text: &str| {
            if json {
                eprintln!("==> {text}");
            } else {
                println!("==> {text}");
            }
        };
        let k3s = self.source.real_k3s(&tell)?;
        match &k3s {
            K3s::Program(program) if Release::of(program.clone())?.real => {}
            K3s::Program(_) | K3s::StandIn => tell(STAND_IN_NOTICE),
            K3s::Unavailable(why) => tell(&format!("{STAND_IN_NOTICE} k3s could not be downloaded: {why}")),
        }
        let (binaries, rootfs) = self.source.prepare_with(k3s.program(), &tell)?;
        let mut spec = Spec::new(name, self.hosts, self.servers, &binaries).with_add_ons(&binaries);
        if !binaries.real {
            // The stand-in has no ingress, so a web server on a host may keep its port.
            spec.conf.disable = crate::add_ons::INGRESS.map(str::to_owned).into();
        }
        let (running, missing): (Vec<&str>, Vec<&str>) =
            add_ons::WITH_IMAGES.into_iter().partition(|add_on| binaries.add_ons.contains(add_on));
        let has_add_ons = !running.is_empty();
        if binaries.real && !has_add_ons {
            tell(add_ons::OFF_NOTICE);
        } else if binaries.real && !missing.is_empty() {
            tell(&format!("Off, because the archives lack the image: {}.", missing.join(", ")));
        }
        let lab = Lab::create(&spec, &binaries, &rootfs)?;
        let kind = if binaries.real { "k3s" } else { "the stand-in for k3s" };
        tell(&format!(
            "{} hosts, each with the same image, configuration and token; {kind} {}",
            self.hosts, binaries.version
        ));
        let mut progress = Progress::new(json);
        lab.start(&lab.hosts).inspect_err(|_| drop(lab.destroy()))?;
        progress.say(&format!("{} hosts powered on", self.hosts));
        let limit = self.limit.unwrap_or(if binaries.real { 4 * LIMIT } else { LIMIT });
        let limit = Duration::from_secs(limit);
        let formed = formed(&lab, &mut progress, limit).and_then(|rows| {
            let servers = rows.iter().filter(|row| row.role == "server").count();
            progress
                .say(&format!("one cluster: {servers} voters, {} agents, all Ready", rows.len() - servers));
            let seconds = progress.seconds();
            let web = if lab.real { serve_web(&lab, &rows, &mut progress, limit)? } else { BTreeSet::new() };
            if has_add_ons {
                add_ons::work(first_server(&lab, &rows)?, &running, limit)?;
                progress.say(&format!("add-ons that work: {}", running.join(", ")));
            }
            Ok((rows, seconds, web))
        });
        let (rows, seconds, web) = match formed {
            Ok(formed) => formed,
            Err(_) if wait::stopping() => {
                lab.destroy()?;
                bail!("stopped by hand; the lab is removed");
            }
            Err(error) => {
                eprint!("{}", view::to_table(&view::rows(&lab)));
                eprintln!(
                    "The lab keeps running: `cargo lab why HOST`, `cargo lab logs HOST`, `cargo lab down`."
                );
                return Err(error);
            }
        };
        if let Some(file) = &self.picture {
            let picture = picture::svg("cargo lab up", &progress.events, &view::to_table(&rows));
            fs::write(file, picture).with_context(|| format!("write {}", file.display()))?;
        }
        if json {
            let mut report = self.report(&lab, &rows, seconds);
            report["stand_in"] = json!(!lab.real);
            report["add_ons"] = json!(has_add_ons);
            report["web_hosts"] = json!(web);
            println!("{report}");
        } else {
            self.show(&lab, &rows);
        }
        if !lab.real {
            tell(&format!(
                "{STAND_IN_NOTICE} For a real cluster: cargo lab down, then cargo lab up --k3s PATH"
            ));
        }
        Ok(ExitCode::SUCCESS)
    }

    fn report(&self, lab: &Lab, rows: &[Row], seconds: f64) -> Value {
        let mut report = view::to_json(rows);
        let phases = |host: &Host| -> Map<String, Value> {
            let status = host.status().unwrap_or_default();
            status.phases().into_iter().map(|(phase, seconds)| (phase, json!(seconds))).collect()
        };
        let phases: Map<String, Value> =
            lab.hosts.iter().map(|host| (host.name.clone(), Value::Object(phases(host)))).collect();
        report["seconds"] = json!(seconds);
        report["phases"] = Value::Object(phases);
        report
    }

    fn show(&self, lab: &Lab, rows: &[Row]) {
        print!("\n{}", view::to_table(rows));
        if let (Some(certificate), _) = view::certificate(rows) {
            print!("\nBirth certificate\n{}", view::certificate_text(certificate));
        }
        print!("\nSeconds in each phase\n{}", phases_table(lab));
        print!("\nNext\n{}", next_commands(&lab.name, lab.real, rows));
    }
}

fn first_server<'a>(lab: &'a Lab, rows: &[Row]) -> Result<&'a Host> {
    lab.host(&rows.iter().find(|row| row.role == "server").context("no server")?.name)
}

/// Starts the web service, and waits until its pods on all hosts have answered through one host.
fn serve_web(lab: &Lab, rows: &[Row], progress: &mut Progress, within: Duration) -> Result<BTreeSet<String>> {
    let server = first_server(lab, rows)?;
    pods::start_web(lab, server)?;
    progress.say("starting a web service with a pod on every host");
    let hosts = pods::web_answers(lab, server, lab.hosts.len(), within);
    let hosts = hosts.context("the web service does not run; `cargo lab kubectl get events` says why")?;
    progress.say(&format!("a web service answers from pods on {}", Vec::from_iter(hosts.clone()).join(", ")));
    Ok(hosts)
}

/// Commands to paste: use the cluster, kill a server, and watch it heal.
fn next_commands(name: &str, real: bool, rows: &[Row]) -> String {
    let lab = if name == "lab" { "cargo lab".to_owned() } else { format!("cargo lab --name {name}") };
    let mut lines = Vec::new();
    let mut add =
        |command: &str, purpose: &str| lines.push([format!("  {lab} {command}"), format!("# {purpose}")]);
    let servers: Vec<&Row> = rows.iter().filter(|row| row.role == "server").collect();
    if let Some(first) = servers.first().filter(|_| real) {
        let curl = format!("shell {} curl -s {}:{}", first.name, first.address, pods::WEB_NODE_PORT);
        add(&curl, "ask the web service; its pods take turns");
        add("kubectl get pods -o wide", "see where they run");
    }
    add("status", "show every host");
    if let [_, _, .., victim] = servers.as_slice() {
        add(&format!("kill {}", victim.name), "cut the power of a server");
        if rows.len() > servers.len() {
            add("watch", "an agent takes its place after Muster's grace");
        } else {
            add("add", "add a host that can take its place");
            add("watch", "it does so after Muster's grace");
        }
    }
    add("--help", "more: why, logs, shell, partition, wipe");
    add("down", "remove the hosts");
    view::table(&lines)
}

/// Follows a lab until both the nodes and k3s report that its hosts are one cluster.
pub(super) fn formed(lab: &Lab, progress: &mut Progress, within: Duration) -> Result<Vec<Row>> {
    let servers = usize::from(lab.servers).min(lab.hosts.len());
    let mut last = String::new();
    let result = wait::until("one cluster", within, Duration::from_millis(200), || {
        let rows = progress.look(lab);
        last = match view::missing(&rows, servers).or_else(|| view::contradicted(lab, &rows, servers)) {
            None => return Ok(Some(rows)),
            Some(reason) => reason,
        };
        Ok(None)
    });
    result.with_context(|| format!("the hosts are not one cluster: {last}"))
}

/// A table of how long each host stayed in each phase.
fn phases_table(lab: &Lab) -> String {
    let of: Vec<(String, Vec<(String, f64)>)> = lab
        .hosts
        .iter()
        .map(|host| (host.name.clone(), host.status().unwrap_or_default().phases()))
        .collect();
    let mut names: Vec<String> = Vec::new();
    for (phase, _) in of.iter().flat_map(|(_, phases)| phases) {
        if phase != "serving" && !names.contains(phase) {
            names.push(phase.clone());
        }
    }
    let mut lines =
        vec![[vec!["NODE".to_owned()], names.iter().map(|n| n.to_uppercase()).collect()].concat()];
    for (node, phases) in of {
        let cell = |name: &String| {
            let found = phases.iter().find(|(phase, _)| phase == name);
            found.map_or("-".to_owned(), |(_, seconds)| format!("{seconds:.1}"))
        };
        lines.push([vec![node], names.iter().map(cell).collect()].concat());
    }
    view::columns(&lines)
}
