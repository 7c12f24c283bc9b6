//! Checks the other machines before a command orders reboots or cancels an upgrade. An error is the message that
//! refuses the command.

use std::collections::BTreeMap;

use crate::decide::change::turn_waits::advise_manual_reboot;
use crate::gossip::Role;
use crate::k3s::step::Release;
use crate::status::{Status, StatusPeer};
use crate::types::{MusterProgress, MusterStage, Upgrade};

/// Checks `muster reboot` for these Nodes, each with its boot id. A Node that cannot be rebooted
/// fails the command, unless `--all` was given: then it is skipped, and returned with the reason.
pub fn check_reboots(
    status: &Status,
    nodes: &[(&str, Option<&str>)],
    has_all_flag: bool,
) -> Result<BTreeMap<String, String>, String> {
    if !status.wanted.heals {
        return Err("With healing.mode = \"off\", no server gives the machines their turns".into());
    }
    let machines = status.machines();
    let mut skipped = BTreeMap::new();
    for &(name, boot_id) in nodes {
        if let Some(cause) = find_reboot_obstacle(&machines, name, boot_id) {
            skipped.insert(name.to_owned(), format!("Muster cannot reboot {name}: {cause}."));
        }
    }
    let skips_named_node = !has_all_flag && !skipped.is_empty();
    if skipped.len() == nodes.len() || skips_named_node {
        return Err(Vec::from_iter(skipped.into_values()).join(" "));
    }
    Ok(skipped)
}

/// Why an order to reboot the machine of this Node would never be carried out.
fn find_reboot_obstacle(machines: &[StatusPeer], node: &str, boot_id: Option<&str>) -> Option<&'static str> {
    let servers = machines.iter().filter(|machine| machine.role == Role::Server).count();
    match machines.iter().filter(|machine| machine.live && machine.name == node).collect::<Vec<_>>()[..] {
        [] => Some("Muster does not answer there"),
        [_, _, ..] => Some("several machines have this name"),
        [machine] if !matches!(machine.role, Role::Server | Role::Agent) => Some("it is not a member"),
        [_] if boot_id.is_none() => Some("its kubelet has not reported yet"),
        [machine] => advise_manual_reboot(machine.role, servers),
    }
}

/// Builds the request that cancels the `wanted` upgrade of k3s, by asking for the newest release that a server runs.
/// `None` if there is nothing to cancel. `configured` is the setting `k3s.version`.
pub fn plan_k3s_cancellation(
    machines: &[StatusPeer],
    wanted: Option<&Upgrade>,
    configured: Option<&str>,
) -> Result<Option<Upgrade>, String> {
    let servers = machines.iter().filter(|machine| machine.role == Role::Server);
    let releases = servers.filter_map(|machine| Some((machine.k3s_version.as_deref()?, &machine.name)));
    let Some((newest, server)) = releases.max_by_key(|(release, _)| Release::parse(release)) else {
        return Ok(None);
    };
    if let Some(configured) = configured.filter(|text| Release::parse(text) > Release::parse(newest)) {
        return Err(format!(
            "k3s.version asks for {configured}. Set it to {newest} on all servers, and restart Muster there"
        ));
    }
    let Some(wanted) = wanted else { return Ok(None) };
    // A `k3s.version` that is newer than the wanted release overrides the upgrade, which then needs no cancelling.
    let is_overridden = configured.is_some_and(|text| Release::parse(text) > Release::parse(&wanted.release));
    let is_done = machines.iter().all(|machine| machine.k3s_version.as_deref() == Some(&*wanted.release));
    if is_overridden || is_done {
        return Ok(None);
    }
    if newest == wanted.release {
        return Err(format!(
            "{server} already runs k3s {newest}, and the other machines must follow. To hold them for some time: muster pause"
        ));
    }
    // Requests are numbered, and the higher number replaces the lower.
    let replacement = Upgrade::new(wanted.number.saturating_add(1), newest, wanted.cluster.clone());
    Ok(Some(Upgrade { outage: wanted.outage, ..replacement }))
}

/// Builds the request that cancels an upgrade of Muster; `None` if none is under way. `own` is this server's progress.
pub fn plan_muster_cancellation(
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
    if is_over(own) && machines.iter().all(|machine| machine.muster.as_deref().is_some_and(is_over)) {
        return Ok(None);
    }
    let no_failure = "";
    Ok(Some(own.release.cancellation().into_progress(MusterStage::Done, no_failure)))
}
