//! The machine's identifiers, its interface, and the limits of its first process.

use super::managed_file::managed_file;
use super::{HostWanted, RowResult};
use crate::host::{HostAct, HostFacts, Link, LiveFacts, render};
use crate::identity::hashes::tells_nothing;
use crate::profile::{LOGIND_FILE, Package};
use crate::types::{Known, Unread};

/// The limit of open files in k3s's unit.
const OPEN_FILES: u64 = 1_048_576;
/// The smallest MTU that IPv6 allows.
const MIN_MTU: u32 = 1_280;

pub(super) fn machine_id(facts: &HostFacts) -> Option<RowResult> {
    let id = match &facts.files.machine_id {
        Known::Unknown(unread) => return Some(RowResult::unknown(unread)),
        known => known.yes().map(String::as_str).unwrap_or_default(),
    };
    let empty = matches!(id, "" | "uninitialized");
    Some(match (&facts.live, empty) {
        (None, true) => RowResult::ok("none in this image: each machine made from it gets its own"),
        (None, false) => RowResult::missing(
            "this image carries a machine-id, which every machine made from it would share",
            "empty it at the end of the build: : >/etc/machine-id",
        ),
        // OpenRC has none and needs none.
        (Some(_), true) if facts.files.systemd.is_absent() => return None,
        (Some(_), true) => {
            RowResult::missing("/etc/machine-id is missing or empty", "make one: systemd-machine-id-setup")
        }
        (Some(_), false) if id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
            RowResult::ok("this machine has one")
        }
        (Some(_), false) => RowResult::missing(
            "/etc/machine-id is not 32 hexadecimal digits",
            "remove the file and make a new one: systemd-machine-id-setup",
        ),
    })
}

/// logind delays a shutdown until the pods have ended. No row without logind. A limit that a person set
/// counts.
pub(super) fn logind(facts: &HostFacts) -> Option<RowResult> {
    let files = &facts.files;
    Some(match (&files.logind, &files.logind_own, &files.logind_file) {
        (Known::Absent, ..) => return None,
        (Known::Unknown(unread), ..) | (_, Known::Unknown(unread), _) | (.., Known::Unknown(unread)) => {
            RowResult::unknown(unread)
        }
        (_, Known::Yes(path), Known::Absent) => {
            RowResult::ok(format!("{path} says how long a shutdown may wait"))
        }
        (_, own, ours) => {
            let text = own.is_absent().then(render::logind_file);
            managed_file(LOGIND_FILE, ours.yes(), text, facts.owner, None)
        }
    })
}

pub(super) fn product_uuid(live: &LiveFacts) -> Option<RowResult> {
    let uuid = match &live.product_uuid {
        // No firmware tables: many small boards and containers.
        Known::Absent => return None,
        Known::Unknown(unread) => return Some(RowResult::unknown(unread)),
        Known::Yes(uuid) => uuid.to_ascii_lowercase(),
    };
    Some(if tells_nothing(&uuid) {
        RowResult::missing(
            format!("the maker's uuid {uuid} is a filler that other machines have too"),
            "nothing to do while the machine-ids differ; else set it with the maker's tool",
        )
    } else {
        RowResult::ok("this machine has one")
    })
}

/// The interface of the node's address: the configured one, or that of the default route.
pub(super) fn interface_name<'a>(live: &'a LiveFacts, wanted: &'a HostWanted) -> Option<&'a str> {
    let routes = [&live.route4, &live.route6];
    wanted.interface.as_ref().or_else(|| routes.into_iter().find_map(Known::yes)).map(String::as_str)
}

/// That interface, with its properties.
pub(super) fn interface<'a>(
    live: &'a LiveFacts,
    wanted: &'a HostWanted,
) -> Option<(&'a str, Result<&'a Link, Unread>)> {
    let name = interface_name(live, wanted)?;
    match &live.links {
        Known::Absent => None,
        Known::Yes(links) => Some((name, Ok(links.get(name)?))),
        Known::Unknown(unread) => Some((name, Err(unread.clone()))),
    }
}

pub(super) fn mtu(live: &LiveFacts, wanted: &HostWanted) -> Option<RowResult> {
    let (name, link) = interface(live, wanted)?;
    Some(match link {
        Err(unread) => RowResult::unknown(&unread),
        Ok(link) if link.mtu >= MIN_MTU => RowResult::ok(format!("{} on {name}", link.mtu)),
        Ok(link) => RowResult::missing(
            format!("packets on {name} have at most {} bytes", link.mtu),
            format!("raise the mtu of {name} to {MIN_MTU} or more on every machine of the network"),
        ),
    })
}

pub(super) fn hardware_address(live: &LiveFacts, wanted: &HostWanted) -> Option<RowResult> {
    let (name, link) = interface(live, wanted)?;
    let link = match link {
        Err(unread) => return Some(RowResult::unknown(&unread)),
        Ok(link) => link,
    };
    let first = link.mac.split(':').next().and_then(|part| u8::from_str_radix(part, 16).ok());
    let zero = link.mac.bytes().all(|byte| matches!(byte, b'0' | b':'));
    Some(match first {
        // A tunnel has no address of that kind.
        None => return None,
        Some(first) if zero || first & 1 == 1 => RowResult::missing(
            format!("{name} has the hardware address {}, which no card may have", link.mac),
            "give it one of its own",
        ),
        Some(_) => RowResult::ok(format!("{} on {name}", link.mac)),
    })
}

pub(super) fn open_files(live: &LiveFacts) -> Option<RowResult> {
    let limits = match &live.init_limits {
        Known::Absent => return None,
        Known::Unknown(unread) => return Some(RowResult::unknown(unread)),
        Known::Yes(limits) => limits,
    };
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

/// A package on request. Its effect counts.
pub(super) fn package(package: Package, facts: &HostFacts) -> RowResult {
    let there = facts.files.packages.get(&package).cloned().unwrap_or(Known::Absent);
    match (there, &facts.files.manager, &facts.live) {
        (Known::Yes(()), _, _) => RowResult::ok("installed"),
        (Known::Unknown(unread), _, _) => RowResult::unknown(&unread),
        (Known::Absent, _, None) => RowResult::missing(
            format!("{} is not in this image", package.word()),
            "install it where the image is built: its package manager may not run here",
        ),
        (Known::Absent, Known::Yes(manager), Some(_)) => RowResult::with_steps(
            format!("{} is not installed", package.name(*manager)),
            vec![HostAct::Install { package, manager: *manager }],
        ),
        (Known::Absent, Known::Absent, Some(_)) => RowResult::missing(
            format!("{} is not installed, and no package manager is known here", package.word()),
            "install it by hand; apt-get, dnf, zypper and apk are known",
        ),
        (Known::Absent, Known::Unknown(unread), Some(_)) => RowResult::unknown(unread),
    }
}
