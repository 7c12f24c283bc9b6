//! Checks the other machines before a command gives its order. An error is the message that refuses the command.

use std::collections::BTreeMap;

use crate::decide::change::turn_waits::too_few_servers;
use crate::gossip::Role;
use crate::k3s::step::Release;
use crate::status::{Status, StatusPeer};
use crate::types::{MusterProgress, MusterStage, Upgrade};

/// Checks `muster reboot` for these Nodes, each with its boot id. With `all`, returns the skipped Nodes and why.
pub fn reboots(
    status: &Status,
    nodes: &[(&str, Option<&str>)],
    all: bool,
) -> Result<BTreeMap<String, String>, String> {
    if !status.wanted.heals {
        return Err("With healing.mode = \"off\", no server gives the machines their turns".into());
    }
    let machines = status.machines();
    let left_out = BTreeMap::from_iter(nodes.iter().filter_map(|&(name, boot_id)| {
        let cause = never_reboots(&machines, name, boot_id)?;
        Some((name.to_owned(), format!("Muster cannot reboot {name}: {cause}.")))
    }));
    if left_out.len() == nodes.len() || !all && !left_out.is_empty() {
        return Err(Vec::from_iter(left_out.into_values()).join(" "));
    }
    Ok(left_out)
}

/// Why an order to reboot the machine of this Node would never be carried out.
fn never_reboots(machines: &[StatusPeer], node: &str, boot_id: Option<&str>) -> Option<&'static str> {
    let servers = machines.iter().filter(|one| one.role == Role::Server).count();
    match machines.iter().filter(|one| one.live && one.name == node).collect::<Vec<_>>()[..] {
        [] => Some("Muster does not answer there"),
        [_, _, ..] => Some("several machines have this name"),
        [one] if !matches!(one.role, Role::Server | Role::Agent) => Some("it is not a member"),
        [_] if boot_id.is_none() => Some("its kubelet has not reported yet"),
        [one] => too_few_servers(one.role, servers),
    }
}

/// The request that withdraws an upgrade of k3s: one for the release that the servers run. `named` is `k3s.version`.
pub fn cancel_k3s(
    machines: &[StatusPeer],
    wanted: Option<&Upgrade>,
    named: Option<&str>,
) -> Result<Option<Upgrade>, String> {
    let servers = machines.iter().filter(|one| one.role == Role::Server);
    let runs = servers.filter_map(|one| Some((one.k3s_version.as_deref()?, &one.name)));
    let Some((newest, server)) = runs.max_by_key(|(release, _)| Release::parse(release)) else {
        return Ok(None);
    };
    if let Some(named) = named.filter(|named| Release::parse(named) > Release::parse(newest)) {
        return Err(format!(
            "k3s.version asks for {named}. Set it to {newest} on all servers, and restart Muster there"
        ));
    }
    let Some(wanted) = wanted else { return Ok(None) };
    // A request for an older release is a patch rollback, unless `k3s.version` is newer and so overrides it.
    let is_overtaken = named.is_some_and(|named| Release::parse(named) > Release::parse(&wanted.release));
    if is_overtaken || machines.iter().all(|one| one.k3s_version.as_deref() == Some(&*wanted.release)) {
        return Ok(None);
    }
    if newest == wanted.release {
        return Err(format!(
            "{server} already runs k3s {newest}, and the other machines must follow. To hold them for some time: muster pause"
        ));
    }
    let instead = Upgrade::new(wanted.number.saturating_add(1), newest, wanted.cluster.clone());
    Ok(Some(Upgrade { outage: wanted.outage, ..instead }))
}

/// The request that withdraws an upgrade of Muster.
pub fn cancel_muster(
    machines: &[StatusPeer],
    own: Option<&MusterProgress>,
) -> Result<Option<MusterProgress>, String> {
    let Some(own) = own.filter(|own| !own.release.is_cancellation()) else { return Ok(None) };
    if own.stage == MusterStage::Trial {
        return Err("this server is trying a new Muster. Run the command on another server".into());
    }
    let is_over = |progress: &MusterProgress| {
        progress.release.number >= own.release.number
            && matches!(progress.stage, MusterStage::Done | MusterStage::Skipped)
    };
    let all_over = is_over(own) && machines.iter().all(|one| one.muster.as_deref().is_some_and(is_over));
    Ok((!all_over).then(|| own.release.cancellation().at(MusterStage::Done, "")))
}
