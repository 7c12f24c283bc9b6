//! `muster gate`: the check that k3s's unit runs before every start, so that k3s never creates a second cluster.
//! It is quick and uses only local facts: k3s's files, and the ledger.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use muster_client::cli::context::Invocation;
use muster_client::cli::{DONE, FAILED};
use muster_config::Env;
use muster_core::decide::gate::{may_start, may_start_watched};
use muster_core::k3s::K3sRole;
use muster_core::k3s::gate::GateLedger;
use muster_core::profile::METADATA_ROW;
use muster_core::types::{Known, Rule, chain};
use muster_k3s::config::started::Started;
use muster_k3s::config::{containerd, kubelet};
use muster_k3s::service::logtext::GATE_OPENED;
use muster_k3s::service::proxy;
use muster_k3s::settings::load_without_token;
use muster_k3s::{Paths, probe};
use muster_sys::edge::net::metadata_block;
use muster_sys::ledger;

use crate::args::GateRole;

/// Succeeds if k3s may start, and prepares the host for that start. `watched` means that another installer manages
/// this k3s, so Muster changes none of its configuration.
pub(crate) fn gate(
    ctx: &Invocation,
    role: GateRole,
    data_dir: Option<PathBuf>,
    watched: bool,
) -> anyhow::Result<u8> {
    // The unit passes both directories, so that a member can start even if the configuration is half-written.
    let (state_dir, data_dir) = match (&ctx.flags.state_dir, data_dir) {
        (Some(state_dir), Some(data_dir)) => (PathBuf::from(state_dir), data_dir),
        _ => {
            let settings = ctx.settings()?;
            (settings.state_dir, settings.k3s.data_dir)
        }
    };
    let paths = Paths::new(&data_dir, &state_dir);
    let facts = probe::gate_facts(&paths, read_gate_ledger(&state_dir));
    let role = match role {
        GateRole::Server => K3sRole::Server,
        GateRole::Agent => K3sRole::Agent,
    };
    let verdict =
        if watched { may_start_watched(role, &facts) } else { may_start(role, &facts, &paths.data_dir) };
    if let Err(why) = verdict {
        eprintln!("muster gate: {}: {}; {}", why.rule, why.detail, why.next);
        return Ok(FAILED);
    }
    // At a terminal an operator is only asking, and k3s does not start, so nothing is prepared.
    if std::io::stdin().is_terminal() {
        return Ok(DONE);
    }
    Ok(prepare_start(ctx, &paths, role, watched))
}

fn read_gate_ledger(state_dir: &Path) -> Known<GateLedger> {
    match ledger::peek(state_dir) {
        Ok(Some(record)) => Known::Yes(GateLedger::of(&record)),
        Ok(None) => Known::Absent,
        Err(error) => Known::unknown("the ledger", error.to_string()),
    }
}

/// Prepares the host for a start of k3s that the gate allows. Returns the gate's exit code.
fn prepare_start(ctx: &Invocation, paths: &Paths, role: K3sRole, watched: bool) -> u8 {
    if !watched && let Err(error) = block_metadata(ctx) {
        eprintln!(
            "muster gate: {}: cannot block the metadata service for pods: {error}; if it does not \
             lead to the token, set host.skip = [\"{METADATA_ROW}\"]",
            Rule::HostMetadata
        );
        return FAILED;
    }
    Started::record_start(paths);
    if !watched {
        if let Err(error) = containerd::write_drop_in(paths) {
            eprintln!("muster: images may not survive a power cut: {}", chain(&error));
        }
        remove_stale_copies(paths);
    }
    eprintln!("{GATE_OPENED}");
    if let Some(line) = proxy::build_warning(paths)
        && role == K3sRole::Server
    {
        eprintln!("{line}");
    }
    DONE
}

/// Blocks pods from the cloud's metadata service, unless `host.skip` says otherwise. The gate does this because
/// k3s may start pods before Muster runs. If the settings cannot be read, the block is applied.
fn block_metadata(ctx: &Invocation) -> std::io::Result<()> {
    match load_without_token(Path::new("/"), &Env::of_process(), &ctx.flags) {
        Ok(settings) if settings.host.skip.contains(METADATA_ROW) => Ok(()),
        _ => metadata_block::set(),
    }
}

/// Moves aside k3s's copies of kubelet settings that are no longer configured. A failure is only reported.
fn remove_stale_copies(paths: &Paths) {
    match kubelet::remove_stale_copies(paths) {
        Ok(unused) => {
            for path in unused {
                eprintln!("muster: settings that no kubelet-arg names were moved to {}", path.display());
            }
        }
        Err(error) => eprintln!("muster: the kubelet may still read settings that were removed: {error:#}"),
    }
}
