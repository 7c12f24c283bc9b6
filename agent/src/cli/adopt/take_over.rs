//! `muster adopt --take-over`: orders every machine to replace k3s's unit and settings in its turn.

use anyhow::{Context, anyhow, ensure};

use super::AdoptArgs;
use crate::adopt::flags::K3sFlags;
use crate::cli::recover::destroyed::ready_api;
use crate::cli::rollout::ServingServer;
use crate::cli::terminal::follow::{Ending, Progress, Stage, Step, follow};
use crate::cli::terminal::screen;
use crate::cli::upgrade::awaited_machines;
use crate::cli::{DONE, FAILED, Invocation, runtime};
use crate::decide::admission::adoption::TakeOverFacts;
use crate::decide::adoption::AdoptRequest;
use crate::edge::http::Http;
use crate::engine::requests;
use crate::k3s::kube::NodeInfo;
use crate::report::{Status, StatusPeer, listed};
use crate::types::{Rule, brief};

pub(super) fn take_over(ctx: &Invocation, args: &AdoptArgs) -> anyhow::Result<u8> {
    ensure!(
        ctx.record().is_ok_and(|record| record.adoption.is_some()),
        "Muster has not adopted this machine. Run this on a server that it has, or begin with: muster adopt --yes"
    );
    let here = ServingServer::here(ctx, "muster adopt --take-over")?;
    let (http, runtime) = (Http::new(), runtime()?);
    let api = runtime.block_on(ready_api(ctx, &http)).context("the API of this server takes no requests")?;
    let (nodes, machines) = (runtime.block_on(api.nodes(""))?, here.status.machines());
    let names = |is: &dyn Fn(&NodeInfo) -> bool| {
        listed(&nodes.iter().filter(|node| is(node)).map(|node| &*node.name).collect::<Vec<_>>())
    };
    let lacks_muster = |node: &NodeInfo| !machines.iter().any(|one| one.live && one.name == node.name);

    let claims = || machines.iter().filter(|one| one.live).filter_map(|one| one.adoption.as_deref());
    let facts = TakeOverFacts {
        obstacle: claims().filter(|claim| !claim.failed).find_map(|claim| claim.obstacle.as_deref()),
        without_muster: nodes
            .iter()
            .filter(|node| node.is_server() && lacks_muster(node))
            .map(|node| &*node.name)
            .collect(),
        has_upgrade_plans: runtime.block_on(api.has_upgrade_plans())?,
    };
    facts.admit().map_err(|refusal| anyhow!("nothing was changed: {refusal}"))?;
    ensure!(
        args.accept_outage || !here.restart_stops_api(),
        "with fewer than three running servers, the API is down for some seconds while k3s restarts. Nothing was changed. To \
         begin: muster adopt --take-over --accept-outage"
    );

    paragraph!(
        "k3s runs with the same flags under Muster. It restarts once on each machine, in turns; pods keep running."
    );
    paragraph!(
        "From then on Muster prepares each host, keeps the number of servers at {}, and replaces a dead one with an agent. The servers now: {}.",
        here.settings.servers,
        names(&NodeInfo::is_server)
    );
    paragraph!("Do not run the old installer, playbook or Terraform module on these machines again.");
    let is_private = |mode: &String| mode.trim_start_matches('0') == "600";
    let is_open = |flags: K3sFlags| !flags.values("write-kubeconfig-mode").iter().all(is_private);
    for (text, names) in [
        (
            "/etc/rancher/k3s/k3s.yaml becomes private to root. For other users, run muster kubeconfig --user NAME, or \
             set write-kubeconfig-group. This concerns",
            names(&|node| K3sFlags::of(node).is_some_and(is_open)),
        ),
        ("These agents follow when you invite them", names(&lacks_muster)),
    ] {
        if !names.is_empty() {
            paragraph!("{text}: {names}.");
        }
    }
    if !screen::is_confirmed(args.yes) {
        return Ok(FAILED);
    }
    here.back_up()?;
    let order = claims().map(|claim| claim.order).max().unwrap_or(0).saturating_add(1);
    requests::submit(&here.settings.state_dir, &AdoptRequest::TakeOver { order })?;
    follow(ctx, |status| progress(status, order))
}

fn progress(status: &Status, order: u64) -> Progress {
    let machines = awaited_machines(status);
    let step = |one: &StatusPeer| match one.adoption.as_deref() {
        _ if !one.live => Step::new(false, &one.name, "does not answer"),
        Some(claim) if claim.switching => Step::new(false, &one.name, "k3s restarts"),
        Some(claim) if claim.watched => Step::new(false, &one.name, "waits for its turn"),
        _ => Step::new(true, &one.name, "done"),
    };
    let steps: Vec<Step> = machines.iter().map(step).collect();
    let stopped = machines.iter().find_map(|one| {
        let claim = one.adoption.as_deref().filter(|claim| claim.order >= order && !claim.switching)?;
        let cause = brief(claim.obstacle.as_ref()?);
        Some(Ending::new(
            FAILED,
            format!("{0} keeps its old files: {cause}. For the next step, on {0}: muster why", one.name),
        ))
    });
    let is_done = steps.iter().all(|step| step.stage == Stage::Done);
    let done = is_done.then(|| Ending::new(DONE, "Done: Muster runs k3s on every machine that answers."));
    let waits = status.why.iter().filter(|why| why.rule == Rule::Adopting && why.next.starts_with("waits"));
    let notes = waits.map(|why| format!("{}: {}", status.node.name, why.next)).collect();
    Progress { steps, notes, ending: done.or(stopped) }
}
