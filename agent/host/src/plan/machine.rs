//! Judges host requirements about the machine itself: its identifiers, network interface, limits, shutdown and
//! packages. A function returns `None` if its requirement does not apply. `facts.live` is `None` for an OS image.
//! `try_fact!` gives a fact as an `Option`, and returns the result "unknown" early if the fact could not be read.

use std::time::Duration;

use muster_core::identity::hashes::is_placeholder_id;
use muster_core::profile::{LOGIND_FILE, Package};
use muster_core::types::{Known, try_yes};
use muster_k3s::config::memory_reserve::MissingReserve;

use super::managed_file::managed_file;
use super::{HostRequirements, RowResult};
use crate::{HostAct, HostFacts, Link, LiveFacts, render};

/// The limit of open files in k3s's unit.
const OPEN_FILES: u64 = 1_048_576;
/// The smallest MTU that IPv6 allows.
const MIN_MTU: u32 = 1_280;

pub(super) fn judge_machine_id(facts: &HostFacts) -> Option<RowResult> {
    let id = try_fact!(facts.files.machine_id).map_or("", String::as_str);
    let is_id_empty = matches!(id, "" | "uninitialized");
    if facts.live.is_none() {
        return Some(if is_id_empty {
            RowResult::ok("none in this image: each machine made from it gets its own")
        } else {
            RowResult::missing(
                "this image carries a machine-id, which every machine made from it would share",
                "empty it at the end of the build: : >/etc/machine-id",
            )
        });
    }
    // OpenRC needs no machine-id.
    if is_id_empty && facts.files.systemd.is_absent() {
        return None;
    }
    Some(if is_id_empty {
        RowResult::missing("/etc/machine-id is missing or empty", "make one: systemd-machine-id-setup")
    } else if id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        RowResult::ok("this machine has one")
    } else {
        RowResult::missing(
            "/etc/machine-id is not 32 hexadecimal digits",
            "remove the file and make a new one: systemd-machine-id-setup",
        )
    })
}

/// Plans the drop-in that lets logind delay a shutdown until the pods have ended. If the operator has set that
/// limit in another file, Muster writes no drop-in, and removes an earlier one.
pub(super) fn plan_logind(facts: &HostFacts, period: Duration) -> Option<RowResult> {
    let files = &facts.files;
    // The row does not apply unless logind is installed.
    try_fact!(files.logind)?;
    let operators_file = try_fact!(files.operators_logind_file);
    if files.logind_file.is_absent()
        && let Some(path) = operators_file
    {
        return Some(RowResult::ok(format!("{path} says how long a shutdown may wait")));
    }
    let wanted_text = if operators_file.is_some() { None } else { Some(render::logind_file(period)) };
    let unreadable_input = None;
    Some(managed_file(LOGIND_FILE, &files.logind_file, wanted_text, facts.owner, unreadable_input))
}

pub(super) fn judge_automatic_reboot(facts: &HostFacts, wanted: &HostRequirements) -> Option<RowResult> {
    if !wanted.manages_reboots {
        return None;
    }
    let path = try_fact!(facts.files.automatic_reboot)?;
    Some(RowResult::missing(
        "unattended-upgrades reboots this machine without waiting for its turn",
        format!("set Automatic-Reboot to \"false\" in {path}"),
    ))
}

/// Warns if sudo's `secure_path` hides Muster. Says nothing if sudo's files cannot be read, as without root.
pub(super) fn judge_sudo_path(facts: &HostFacts) -> Option<RowResult> {
    let path = facts.files.sudo_path_file.yes()?;
    Some(RowResult::missing(
        "sudo finds neither muster nor k3s, because its secure_path lacks /usr/local/bin",
        format!(
            "type sudo /usr/local/bin/muster, or append :/usr/local/bin to secure_path with visudo -f {path}"
        ),
    ))
}

pub(super) fn report_missing_reserve(cause: MissingReserve) -> RowResult {
    let next = match cause {
        MissingReserve::Off => {
            "this gives pods less memory, and restarts k3s on one machine at a time: muster config set \
             host.memory-reserve on"
        }
        MissingReserve::NoFreeField => {
            "your kube-reserved and system-reserved leave no place for Muster's reserve. Add memory=SIZE to one \
             of them: docs/host.md#memory"
        }
    };
    RowResult::missing("the kubelet keeps no memory for k3s, so a pod that leaks memory can stop it", next)
}

pub(super) fn judge_product_uuid(live: &LiveFacts) -> Option<RowResult> {
    // Many small boards and containers have no firmware tables.
    let uuid = try_fact!(live.product_uuid)?.to_ascii_lowercase();
    Some(if is_placeholder_id(&uuid) {
        RowResult::missing(
            format!("the maker's uuid {uuid} is a filler that other machines have too"),
            "nothing to do while the machine-ids differ; else set it with the maker's tool",
        )
    } else {
        RowResult::ok("this machine has one")
    })
}

/// The interface of the node's address: the configured one, or that of the default route.
pub(super) fn interface_name<'a>(live: &'a LiveFacts, wanted: &'a HostRequirements) -> Option<&'a str> {
    let routes = [&live.route4, &live.route6];
    wanted.interface.as_ref().or_else(|| routes.into_iter().find_map(Known::yes)).map(String::as_str)
}

/// The node's interface, as `interface_name` chooses it, with its properties.
pub(super) fn node_interface<'a>(
    live: &'a LiveFacts,
    wanted: &'a HostRequirements,
) -> Known<(&'a str, &'a Link)> {
    let Some(name) = interface_name(live, wanted) else { return Known::Absent };
    try_yes!(live.links.as_ref()).get(name).map_or(Known::Absent, |link| Known::Yes((name, link)))
}

pub(super) fn judge_mtu(live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    let (name, link) = *try_fact!(node_interface(live, wanted))?;
    if link.mtu >= MIN_MTU {
        return Some(RowResult::ok(format!("{} on {name}", link.mtu)));
    }
    Some(RowResult::missing(
        format!("packets on {name} have at most {} bytes", link.mtu),
        format!("raise the mtu of {name} to {MIN_MTU} or more on every machine of the network"),
    ))
}

pub(super) fn judge_hardware_address(live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    let (name, link) = *try_fact!(node_interface(live, wanted))?;
    // A tunnel has no MAC address, so there is nothing to judge.
    let first_byte = link.mac.split(':').next().and_then(|part| u8::from_str_radix(part, 16).ok())?;
    let is_zero = link.mac.bytes().all(|byte| matches!(byte, b'0' | b':'));
    let is_multicast = first_byte & 1 == 1;
    if is_zero || is_multicast {
        let detail = format!(
            "{name} has the hardware address {}, which is invalid because it is all zeros or multicast",
            link.mac
        );
        return Some(RowResult::missing(detail, "give the interface a unique unicast MAC address"));
    }
    Some(RowResult::ok(format!("{} on {name}", link.mac)))
}

pub(super) fn judge_open_files(live: &LiveFacts) -> Option<RowResult> {
    let limits = try_fact!(live.init_limits)?;
    Some(match limits.open_files {
        _ if limits.may_raise => RowResult::ok("services get what they ask for"),
        None => RowResult::ok("unlimited"),
        Some(hard) if hard >= OPEN_FILES => RowResult::ok(format!("{hard}")),
        Some(hard) => RowResult::missing(
            format!("services here get at most {hard} open files, and k3s asks for {OPEN_FILES}"),
            "start this container with CAP_SYS_RESOURCE, or with a larger limit",
        ),
    })
}

/// Plans to install an optional package, unless what it provides is already there.
pub(super) fn plan_package(package: Package, facts: &HostFacts) -> RowResult {
    if let Some(installed) = facts.files.packages.get(&package)
        && try_fact!(*installed).is_some()
    {
        return RowResult::ok("installed");
    }
    if facts.live.is_none() {
        let next = "install it where the image is built: its package manager may not run here";
        return RowResult::missing(format!("{} is not in this image", package.word()), next);
    }
    let Some(&manager) = try_fact!(facts.files.package_manager) else {
        let detail = format!("{} is not installed, and no package manager is known here", package.word());
        return RowResult::missing(detail, "install it by hand; apt-get, dnf, zypper and apk are known");
    };
    let detail = format!("{} is not installed", package.name(manager));
    RowResult::with_steps(detail, vec![HostAct::Install { package, manager }])
}
