//! Servers that power off together, with `muster-leave.service` and nobody at the keyboard.

use std::time::Instant;

use anyhow::{Result, ensure};

use super::heal::role;
use super::heal_shape::kubectl;
use crate::host::Host;
use crate::progress::Event;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::{lab, picture, probe, view};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "hand-over-all",
        "all three servers power off together; three spares vote before they leave",
        |ctx| hand_over(ctx, 3),
    ),
    Scenario::new(
        "hand-over-two",
        "two of three servers power off together; three servers vote throughout",
        |ctx| hand_over(ctx, 2),
    )
    .long(),
    Scenario::new(
        "hand-over-nobody",
        "the whole cluster is switched off and on again, and keeps its Nodes",
        switch_off_and_on,
    )
    .long(),
];

/// What each machine does during the hand-over, for the picture in the JSON report.
struct Timeline {
    began: Instant,
    events: Vec<Event>,
}

impl Timeline {
    fn record_changes(&mut self, hosts: &[Host]) {
        for host in hosts {
            let status = host.status().unwrap_or_default();
            let reports = |rule: &str| status.why.iter().any(|why| why.rule == rule);
            let (phase, text) = match status.node.role.as_str() {
                _ if host.running().is_none() => ("off", ""),
                _ if reports("leaving") => ("leaving", "gives up its vote"),
                _ if reports("leaving-waits") => ("ending", "waits for a successor"),
                "server" if status.k3s.voter == Some(true) => ("serving", "votes"),
                "server" if status.phase == "joining" => ("joining", "becomes a server"),
                "agent" => ("serving", "is a spare"),
                _ => continue,
            };

            if !self.events.iter().any(|event| event.node == host.name && event.text == text) {
                let at = self.began.elapsed().as_secs_f64();
                self.events.push(Event {
                    at,
                    node: host.name.clone(),
                    phase: phase.into(),
                    text: text.into(),
                });
            }
        }
    }
}

fn power_off(hosts: &[Host]) -> Result<()> {
    lab::all(hosts, |host| host.shell("systemctl enable --now muster-leave.service").map(drop))?;
    lab::all(hosts, |host| host.shell("systemctl poweroff").map(drop))
}

fn are_off(hosts: &[Host]) -> bool {
    hosts.iter().all(|host| host.running().is_none())
}

fn hand_over(ctx: &mut Context, count: u8) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(count).up()?;
    let servers = lab.hosts.iter().filter(|host| role(host) == "server");
    let ending: Vec<Host> = servers.take(count.into()).cloned().collect();
    let mut staying = lab.hosts.clone();
    staying.retain(|host| ending.iter().all(|other| other.index != host.index));
    let nodes_before = read_node_uids(&lab.hosts, &staying)?;

    let began = Instant::now();
    let mut timeline = Timeline { began, events: Vec::new() };
    power_off(&ending)?;
    ctx.until("the old servers are off", 240, || {
        let lists = lab.hosts.iter().filter_map(|host| probe::members(host).ok());
        for members in lists.filter(|members| !members.voters.is_empty()) {
            ensure!(members.voters.len() >= 3, "a server left before its successor voted: {members:?}");
        }
        timeline.record_changes(&lab.hosts);
        Ok(are_off(&ending).then_some(()))
    })?;
    ctx.fact_seconds("handed_over_seconds", began);

    let rows = ctx.formed(&lab, &staying, 3, 90)?;
    let command = format!("systemctl poweroff    # on {count} of 3 servers at once");
    ctx.fact("picture", picture::svg(&command, &timeline.events, &view::to_table(&rows)));
    ensure!(read_node_uids(&staying, &staying)? == nodes_before, "the new servers have other data");
    Ok(())
}

fn switch_off_and_on(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).up()?;
    let nodes_before = read_node_uids(&lab.hosts, &lab.hosts)?;

    power_off(&lab.hosts)?;
    ctx.until("all machines are off", 300, || Ok(are_off(&lab.hosts).then_some(())))?;
    lab.start(&lab.hosts)?;

    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    ensure!(read_node_uids(&lab.hosts, &lab.hosts)? == nodes_before, "a Node was deleted");
    Ok(())
}

fn read_node_uids(asked: &[Host], machines: &[Host]) -> Result<Vec<String>> {
    let read_uid = |machine: &Host| {
        let text = kubectl(asked, &format!("kubectl get node {} -o json", machine.name))?;
        let node: serde_json::Value = serde_json::from_str(&text)?;
        Ok(serde_json::from_value(node["metadata"]["uid"].clone())?)
    };

    machines.iter().map(read_uid).collect()
}
