//! `muster config get`, `diff` and `history`: show the cluster's settings.

use muster_client::cli::DONE;
use muster_client::cli::context::Invocation;
use muster_client::cli::terminal::screen;
use muster_config::compare::describe_differences;
use muster_config::find_setting;
use muster_config::sources::revision::{check_name, masked};
use muster_core::config::revisions::{Change, Revision, Revisions};
use muster_core::types::{brief, format_duration};
use muster_policies::revisions::receipt::{Machine, describe_progress};
use muster_sys::edge::clock;
use serde::Serialize;
use serde_json::{Value, json};

use super::state::{read_overview, read_stored};
use super::undo::describe_target;

pub(super) fn print_value(ctx: &Invocation, key: &str) -> anyhow::Result<u8> {
    check_name(key)?;
    let loaded = ctx.load()?;
    let row = loaded.shown.iter().find(|row| row.key == key);
    let (value, origin) = match (row, find_setting(&loaded.values, key)) {
        (Some(row), _) => (row.value.clone(), row.origin.clone()),
        (None, Some(flag)) => (masked(key, &flag.value), flag.origin.to_string()),
        (None, None) => (Value::Null, "default".to_owned()),
    };

    ctx.print(&json!({ "key": key, "value": value, "origin": origin }), || match &value {
        Value::Null => String::new(),
        Value::String(text) => format!("{text}\n"),
        other => format!("{other}\n"),
    })?;
    for line in loaded.overridden.iter().filter(|line| line.key == key) {
        screen::error(&line.text);
    }
    Ok(DONE)
}

#[derive(Serialize)]
struct Drift {
    name: String,
    difference: String,
}

/// How a machine differs: it lags behind the revision, overrides values, has other values, or lacks files.
fn list_differences(machine: &Machine, stored: Option<&Revisions>) -> Vec<String> {
    let mut found = Vec::from_iter(stored.and_then(|stored| describe_progress(machine, &stored.stamp)));

    if let Some(claim) = machine.revision.as_ref().filter(|claim| !claim.overrides.is_empty()) {
        found.push(format!("overrides {}", claim.overrides));
    }
    if !machine.differs.is_empty() {
        found.push(format!("differs from this server in {}", brief(&machine.differs.join(", "))));
    }
    found.extend(machine.lacks.iter().map(|path| format!("lacks {path}")));
    found
}

/// `muster config diff` without a file: prints the revision in force, and the machines that differ from it.
pub(super) fn print_differences(ctx: &Invocation) -> anyhow::Result<u8> {
    let stored = read_stored(ctx)?;
    let overview = read_overview(ctx)?;
    let in_force = stored.as_ref().map(Revisions::in_force).cloned().unwrap_or_default();
    let settings = describe_differences(&Revision::default(), &in_force);

    let mut found = Vec::new();
    for machine in &overview.machines {
        let differences = list_differences(machine, stored.as_ref()).into_iter();
        found.extend(differences.map(|difference| Drift { name: machine.name.clone(), difference }));
    }

    let not_live =
        ctx.status()?.machines().into_iter().filter(|machine| !machine.live).map(|machine| machine.name);
    // `awaited` are the machines for which a change waits, because they do not answer.
    let silent = std::collections::BTreeSet::from_iter(not_live.chain(overview.awaited));
    found.extend(silent.into_iter().map(|name| Drift { name, difference: "does not answer".to_owned() }));

    ctx.print(&json!({ "revision": in_force.number, "settings": settings, "machines": found }), || {
        let mut text = if settings.is_empty() {
            "The cluster has no settings of its own.\n".to_owned()
        } else {
            format!("Revision {}:\n  {}\n", in_force.number, settings.join("\n  "))
        };
        text.extend(found.iter().map(|drift| format!("{} {}\n", drift.name, drift.difference)));
        text + if found.is_empty() { "No machine differs.\n" } else { "" }
    })?;
    Ok(DONE)
}

fn describe_change(change: &Change) -> String {
    let age = format_duration(clock::wall_seconds().saturating_sub(change.at_unix).try_into().unwrap_or(0));
    let mut text = format!("Revision {}, on {}, {age} ago\n", change.number, change.by);

    text.extend(change.restores.map(|number| format!("  undo: back to {}\n", describe_target(number))));
    text.extend(change.lines.iter().map(|line| format!("  {line}\n")));
    text.extend(change.undone.iter().map(|why| format!("  taken back. {}: {}\n", why.machine, why.cause)));
    text
}

pub(super) fn print_history(ctx: &Invocation) -> anyhow::Result<u8> {
    let history = read_stored(ctx)?.map(|stored| stored.history).unwrap_or_default();

    ctx.print(&history, || {
        if history.is_empty() {
            return "The cluster's settings have never been changed.\n".to_owned();
        }
        history.iter().map(describe_change).collect()
    })?;
    Ok(DONE)
}
