//! `muster adopt`: reports on a k3s cluster that another tool has installed. Changes nothing.

use std::path::Path;

use anyhow::ensure;

use super::terminal::screen;
use super::{DONE, Invocation, PARKED, WAITING, require_root, runtime};
use crate::adopt::Found;
use crate::adopt::look::{look, running_data_dir};
use crate::adopt::risks::Assessment;
use crate::edge::clock;
use crate::edge::http::Http;
use crate::k3s::Paths;
use crate::k3s::config::config_file::musters_keys;
use crate::report::{counted, wrap, yes_or_no};
use crate::types::columns;

pub(super) fn adopt(ctx: &Invocation) -> anyhow::Result<u8> {
    require_root("this command reads k3s's certificates")?;
    let (usual, _) = ctx.local_k3s();
    ensure!(musters_keys(&usual).is_none(), "Muster runs this k3s already. To check it: muster health --all");
    let data_dir = running_data_dir(Path::new("/proc")).unwrap_or_else(|| usual.data_dir.clone());
    let paths = Paths { data_dir, ..usual };
    let found = runtime()?.block_on(async { look(&Http::new(), &paths).await })?;
    let assessment = Assessment::of(&found, clock::wall_seconds());
    let value = serde_json::json!({
        "datastore": found.storage.name(), "data_dir": found.data_dir, "nodes": found.machines,
        "risks": assessment.risks, "unchecked": assessment.unchecked,
    });
    ctx.print(&value, || text(&found, &assessment, screen::width()))?;
    Ok(match (assessment.risks.is_empty(), assessment.unchecked.is_empty()) {
        (false, _) => PARKED,
        (true, false) => WAITING,
        (true, true) => DONE,
    })
}

fn text(found: &Found, assessment: &Assessment, width: usize) -> String {
    let servers = found.machines.iter().filter(|one| one.server).count();
    let (servers, agents) = (counted(servers, "server"), counted(found.machines.len() - servers, "agent"));
    let mut rows = vec![["NODE", "ADDRESS", "ROLE", "READY", "K3S"].map(str::to_owned)];
    rows.extend(found.machines.iter().map(|one| {
        let address = one.address.map_or_else(|| "-".to_owned(), |address| address.to_string());
        let role = if one.server { "server" } else { "agent" };
        [&*one.name, &address, role, yes_or_no(Some(one.ready), ""), &one.k3s_version].map(str::to_owned)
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
