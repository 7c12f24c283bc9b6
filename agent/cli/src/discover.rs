//! `muster discover`: queries every source of peers once, even if Muster's service is stopped. Changes nothing.

use std::net::{IpAddr, SocketAddr};

use anyhow::Context;
use muster_client::cli::context::Invocation;
use muster_client::cli::{DONE, WAITING, runtime};
use muster_discovery::SourceInputs;
use muster_gossip::Prober;
use muster_sys::ledger;

use muster_daemon::engine::start::{gossip_keys, node_address};

pub(super) fn discover(ctx: &Invocation) -> anyhow::Result<u8> {
    let settings = ctx.settings()?;
    let node = node_address(&settings).context("the address of this node")?;
    let gossip_address = SocketAddr::new(node.ip, settings.gossip_port);
    let report = runtime()?.block_on(async {
        let keys = gossip_keys(&settings);
        let wildcard: IpAddr = if gossip_address.is_ipv4() { [0, 0, 0, 0].into() } else { [0_u16; 8].into() };
        let prober = Prober::on_own_socket(&keys, &settings.cluster, SocketAddr::new(wildcard, 0)).await?;
        let state_dir = settings.state_dir.clone();
        let read_remembered_peers = move || {
            let record = ledger::peek(&state_dir).map_err(muster_discovery::Failure::new)?;
            Ok(record.iter().flat_map(|record| record.peers.values()).map(|peer| peer.address).collect())
        };
        let inputs = SourceInputs {
            port: settings.gossip_port,
            keys,
            prober,
            read_ledger_peers: Box::new(read_remembered_peers),
            announce: false,
        };
        let sources = muster_discovery::sources(&settings, inputs);
        anyhow::Ok(muster_discovery::lookup_once(sources, gossip_address).await)
    })?;
    let table = || muster_discovery::report_table(&report);
    ctx.print(&report, || {
        format!("{} looks for peers of cluster {}\n{}", node.ip, settings.cluster, table())
    })?;
    Ok(if report.candidates.is_empty() { WAITING } else { DONE })
}
