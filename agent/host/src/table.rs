//! Renders the plan for preparing a host, its results, and the docs' table of host requirements. A "row" is one
//! requirement, such as a kernel module.

use std::fmt::Write;

use muster_core::profile::{Applies, Blocks, Level, ROWS, RequiredBy};
use muster_core::types::columns;

use crate::{HostAct, HostFinding, HostPlan, HostVerdict, Scope, StepOutcome, StepReport};

fn level(level: Level) -> &'static str {
    match level {
        Level::Needed => "needed",
        Level::Recommended => "wished",
    }
}

fn blocked_activity(blocks: Blocks) -> &'static str {
    match blocks {
        Blocks::Nothing => "",
        Blocks::Server => "being a server",
        Blocks::Everything => "running k3s",
    }
}

/// A finding without its advice.
pub(super) fn finding_line(finding: &HostFinding) -> String {
    let line = format!("{}: {}", finding.row, finding.why.detail);
    if finding.blocks == Blocks::Nothing {
        return line;
    }
    format!("{line} [stops this host from {}]", blocked_activity(finding.blocks))
}

/// Renders the plan: a table of rows, the steps, the tasks left to a person, and the roles that the machine
/// can take.
pub fn render_table(plan: &HostPlan) -> String {
    let mut rows = vec![["ROW", "LEVEL", "STATE", "SEEN"].map(str::to_owned)];
    for row in &plan.rows {
        let state = match (row.verdict, row.planned) {
            (HostVerdict::Ok, _) => "ok",
            (HostVerdict::Missing, true) => "to do",
            (HostVerdict::Missing, false) => "missing",
            (HostVerdict::Unknown, _) => "unknown",
            (HostVerdict::Skipped, _) => "skipped",
        };
        rows.push([row.row.clone(), level(row.level).into(), state.into(), row.detail.clone()]);
    }
    let mut text = columns(&rows);
    if !plan.steps.is_empty() {
        let _ = writeln!(text, "\nTo do:");
        let mut previous_row = "";
        for (number, step) in plan.steps.iter().enumerate() {
            // Print the reason once for each row.
            if step.row != previous_row {
                previous_row = step.row;
                let _ = writeln!(text, "  {}: {}", step.row, step.why.next);
            }
            let _ = writeln!(text, "{:>5}. {}", number + 1, step.act);
            if let HostAct::PutFile { lines, .. } = &step.act {
                for line in lines {
                    let _ = writeln!(text, "         {line}");
                }
            }
        }
    }
    if !plan.findings.is_empty() {
        let _ = writeln!(text, "\nLeft to you:");
        for finding in &plan.findings {
            let _ = writeln!(text, "  {}: {}", finding_line(finding), finding.why.next);
        }
    }
    let _ = match plan.steps.len() {
        0 => write!(text, "\nNothing to do."),
        1 => write!(text, "\n1 step to do."),
        steps => write!(text, "\n{steps} steps to do."),
    };
    let _ = writeln!(text, " {}", conclusion(plan));
    text
}

fn conclusion(plan: &HostPlan) -> &'static str {
    let is_balancer = plan.balances;
    if is_balancer {
        return match plan.blocks() {
            Blocks::Everything => "This machine cannot be a balancer yet, for the reasons above.",
            Blocks::Server | Blocks::Nothing => "This machine can be a balancer. It needs no k3s.",
        };
    }
    // A requirement that could not be checked blocks too, but does not prove that the machine is unfit.
    let is_proven_to_block = |blocks| {
        plan.findings
            .iter()
            .any(|finding| finding.blocks == blocks && finding.verdict == HostVerdict::Missing)
    };
    match (plan.scope, plan.blocks()) {
        (Scope::Image, Blocks::Nothing) => "Machines made from this image can run k3s.",
        (Scope::Live, Blocks::Nothing) => "This machine can run k3s as a server or as an agent.",
        (_, Blocks::Server) if is_proven_to_block(Blocks::Server) => {
            "This machine can run k3s as an agent, but not as a server, for the reasons above."
        }
        (_, Blocks::Everything) if is_proven_to_block(Blocks::Everything) => {
            "This machine cannot run k3s yet, for the reasons above."
        }
        _ => "Muster cannot tell whether this machine can run k3s, for the reasons above.",
    }
}

pub fn render_reports(reports: &[StepReport]) -> String {
    let mut text = String::new();
    for report in reports {
        let _ = match &report.outcome {
            StepOutcome::Done => writeln!(text, "done       {}", report.what),
            StepOutcome::AlreadySo => writeln!(text, "already so {}", report.what),
            StepOutcome::Kept(cause) => writeln!(text, "kept       {}: {cause}", report.what),
            StepOutcome::ChangedByOthers(cause) => writeln!(text, "left alone {}: {cause}", report.what),
            StepOutcome::Failed(cause) => {
                writeln!(text, "failed     {} ({}): {cause}", report.what, level(report.level))
            }
        };
    }
    text
}

/// The table of `docs/host-rows.md`, made from [`ROWS`].
pub fn document_table() -> String {
    let mut text = String::from(
        "| check | level | required by | applies to | why | what Muster reads | how Muster fixes it | how that is undone | a failure prevents |\n|---|---|---|---|---|---|---|---|---|\n",
    );
    for row in ROWS {
        let need = match row.need {
            RequiredBy::K3s => "k3s",
            RequiredBy::K3sDoesIt => "k3s, which does it itself",
            RequiredBy::Kubelet => "kubelet, which does it itself",
            RequiredBy::Muster => "Muster",
            RequiredBy::Advice => "advice",
        };
        let applies = match row.applies {
            Applies::Every => "every node",
            Applies::Server => "servers",
        };
        let _ = writeln!(
            text,
            "| `{}` | {} | {need} | {applies} | {} | {} | {} | {} | {} |",
            row.name,
            level(row.level),
            row.reason,
            row.describe_probe(),
            row.describe_change(),
            row.describe_undo(),
            blocked_activity(row.blocks),
        );
    }
    text
}
