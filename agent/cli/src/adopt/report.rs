//! `muster adopt`: reports on a k3s cluster that another tool has installed. Changes nothing.

use anyhow::ensure;
use muster_client::cli::context::Invocation;
use muster_client::cli::terminal::screen;
use muster_client::cli::{DONE, PARKED, WAITING, runtime};
use muster_core::k3s::K3sRole;
use muster_core::types::{columns, counted};
use muster_k3s::Paths;
use muster_k3s::config::config_file::is_musters;
use muster_k3s::config::extra_files::text_for_k3s;
use muster_sys::edge::clock;
use muster_sys::edge::http::Http;
use muster_sys::wrap::wrap;

use crate::local_k3s::LocalK3s;
use muster_daemon::adopt::look::{look, with_foreign_data_dir};
use muster_daemon::adopt::risks::Assessment;
use muster_daemon::adopt::{FoundCluster, Storage, only_on_servers, refusals, service, sqlite};

pub(super) fn report(ctx: &Invocation) -> anyhow::Result<u8> {
    let paths = with_foreign_data_dir(ctx.local_k3s().0, K3sRole::Server);
    let is_run_by_muster = text_for_k3s(&paths.config()).into_result()?.is_some_and(|text| is_musters(&text));
    ensure!(!is_run_by_muster, "Muster runs this k3s already. To check it: muster health --all");
    let found = runtime()?.block_on(async { look(&Http::new(), &paths).await })?;
    let refusals = service::node_name(&paths.data_dir).and_then(|name| refusals(&found, &paths, &name));
    let refusals = refusals.unwrap_or_else(|cause| vec![format!("{cause:#}")]);
    let assessment = Assessment::of(&found, clock::wall_seconds());
    let json_report = serde_json::json!({
        "datastore": found.storage.name(), "data_dir": found.data_dir, "nodes": found.machines,
        "risks": assessment.risks, "unchecked": assessment.unchecked, "refusals": refusals,
        "only_on_servers": only_on_servers(&found, &paths),
    });
    ctx.print(&json_report, || {
        describe_cluster(&found, &assessment, screen::width())
            + &describe_next_step(ctx, &paths, &found, &refusals)
    })?;
    // The exit code `PARKED` means that an operator must act, and `WAITING` here that a check could not run.
    if !assessment.risks.is_empty() {
        return Ok(PARKED);
    }
    Ok(if assessment.unchecked.is_empty() { DONE } else { WAITING })
}

fn describe_cluster(found: &FoundCluster, assessment: &Assessment, width: usize) -> String {
    let server_count = found.machines.iter().filter(|machine| machine.server).count();
    let servers = counted(server_count, "server");
    let agents = counted(found.machines.len() - server_count, "agent");
    let mut rows = vec![["NODE", "ADDRESS", "ROLE", "READY", "K3S"].map(str::to_owned)];
    rows.extend(found.machines.iter().map(|machine| {
        let address = machine.address.map_or_else(|| "-".to_owned(), |address| address.to_string());
        let role = if machine.server { "server" } else { "agent" };
        let ready = if machine.ready { "yes" } else { "no" };
        [&*machine.name, &address, role, ready, &machine.k3s_version].map(str::to_owned)
    }));
    let mut text =
        format!("{servers}, {agents}, datastore: {}\n\n{}\n", found.storage.name(), columns(&rows));
    for why in &assessment.risks {
        text += &wrap(&format!("{}: {}.", why.rule, why.detail), "", "  ", width);
        text += &wrap(&format!("{}.", why.next), "  What to do: ", "  ", width);
        text.push('\n');
    }
    for cause in &assessment.unchecked {
        text += &wrap(cause, "Not checked: ", "  ", width);
    }
    text + &format!("Found {}. Nothing was changed.\n", counted(assessment.risks.len(), "risk"))
}

/// Whether Muster can adopt the cluster, and how.
fn describe_next_step(ctx: &Invocation, paths: &Paths, found: &FoundCluster, refusals: &[String]) -> String {
    if !refusals.is_empty() {
        let list = refusals.iter().map(|reason| wrap(&format!("{reason}."), "- ", "  ", screen::width()));
        return format!("\nMuster cannot adopt this cluster as it is:\n{}", list.collect::<String>());
    }

    let files_to_copy = only_on_servers(found, paths);
    let mut notes = String::new();
    if !files_to_copy.is_empty() {
        let text = format!(
            "After the take-over, any agent may become a server. Copy these files to every machine first: {}. For machines \
             that join later, run after the take-over: muster config put FILE",
            files_to_copy.join(", ")
        );
        notes += &wrap(&text, "", "  ", screen::width());
    }
    if crate::watched::is_watched(ctx) {
        return notes + "Muster watches this cluster. See: muster status\n";
    }
    let is_sqlite = matches!(found.storage, Storage::Sqlite);
    if is_sqlite && let Ok(downtime) = sqlite::describe_downtime(paths) {
        notes += &wrap(&format!("{downtime}."), "", "  ", screen::width());
    }
    let command = if is_sqlite { "muster adopt --yes --accept-outage" } else { "muster adopt --yes" };
    format!("{notes}To let Muster look after this cluster: {command}\n")
}
