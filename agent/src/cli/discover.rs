//! `muster discover`: queries every source once, with or without a running agent. Changes nothing.

use std::net::{IpAddr, SocketAddr};

use anyhow::Context;

use super::{DONE, Invocation, WAITING, runtime};
use crate::discovery::{self, SourceInputs};
use crate::engine::start::{gossip_keys, node_address};
use crate::gossip::Prober;
use crate::ledger;

pub(super) fn discover(ctx: &Invocation) -> anyhow::Result<u8> {
    let settings = ctx.settings()?;
    let chosen = node_address(&settings).context("the address of this node")?;
    let own = SocketAddr::new(chosen.ip, settings.gossip_port);
    let report = runtime()?.block_on(async {
        let keys = gossip_keys(&settings);
        let any: IpAddr = if own.is_ipv4() { [0, 0, 0, 0].into() } else { [0_u16; 8].into() };
        let prober = Prober::alone(&keys, &settings.cluster, SocketAddr::new(any, 0)).await?;
        let state_dir = settings.state_dir.clone();
        let memory = move || {
            let record = ledger::peek(&state_dir).map_err(discovery::Failure::new)?;
            Ok(record.iter().flat_map(|record| record.peers.values()).map(|peer| peer.address).collect())
        };
        let means = SourceInputs {
            port: settings.gossip_port,
            keys,
            prober,
            memory: Box::new(memory),
            announce: false,
        };
        anyhow::Ok(discovery::lookup_once(discovery::sources(&settings, means), own).await)
    })?;
    let table = || discovery::report_table(&report);
    ctx.print(&report, || {
        format!("{} looks for peers of cluster {}\n{}", chosen.ip, settings.cluster, table())
    })?;
    Ok(if report.candidates.is_empty() { WAITING } else { DONE })
}
