//! Checks a machine's disk, clock and network measurements against their limits.

use crate::config::Limits;
use crate::types::Why;

/// IPv6 needs 1,280 bytes, and VXLAN takes 50.
const MIN_PATH_MTU: u32 = 1_330;

/// The measured value in words, or the warning for a missed limit.
pub type WithinLimit = Result<String, Why>;

fn limit_missed(rule: &'static str, detail: String, fix: &str) -> WithinLimit {
    let next = format!("{fix}; until then machines within the limits become servers first");
    Err(Why::with_rule_name(rule, detail, next))
}

pub fn latency(p99_micros: u64, writes: u32, limits: &Limits) -> WithinLimit {
    let (millis, tenths, limit) = (p99_micros / 1_000, p99_micros % 1_000 / 100, limits.max_fsync_ms);
    let measured = format!("P99 of fdatasync {millis}.{tenths} ms over {writes} writes");
    if p99_micros <= limit.saturating_mul(1_000) {
        return Ok(measured);
    }
    let detail = format!("{measured}, limit {limit} ms");
    limit_missed("host.disk.latency", detail, "move k3s's data to a faster disk")
}

pub fn free_space(free_mib: u64, largest_directories: &[String], limits: &Limits) -> WithinLimit {
    let wanted = limits.min_disk_free_mib;
    if free_mib >= wanted {
        return Ok(format!("{free_mib} MiB free"));
    }
    let directories = largest_directories.join(", ");
    let hint =
        if largest_directories.is_empty() { String::new() } else { format!("; most is in {directories}") };
    let detail = format!("{free_mib} MiB free where k3s's data lie, wanted {wanted}{hint}");
    limit_missed("host.disk.free", detail, "free some space, or use a larger disk")
}

pub fn synchronisation(is_synchronised: bool) -> WithinLimit {
    if is_synchronised {
        return Ok("the clock is synchronised".to_owned());
    }
    let next = "install or start chrony, systemd-timesyncd or another NTP client";
    Err(Why::with_rule_name("host.time.sync", "the clock is not synchronised with a time source", next))
}

pub fn offset(is_synchronised: bool, micros: u64, limits: &Limits) -> WithinLimit {
    if !is_synchronised {
        return Ok("not synchronised, so no offset is known".to_owned());
    }
    let (millis, limit) = (micros / 1_000, limits.max_clock_offset_ms);
    let measured = format!("{millis} ms from its time source");
    if millis <= limit {
        return Ok(measured);
    }
    let detail = format!("{measured}, limit {limit}");
    limit_missed("host.time.offset", detail, "wait until it has settled, or set the clock")
}

/// `max_size` is the largest packet that reaches the peer.
pub fn path_mtu(peer: &str, max_size: u32, own_mtu: u32, drops_silently: bool) -> WithinLimit {
    let lower_mtu = format!("set the mtu of the interface to {max_size} on every machine, before k3s starts");
    let (detail, next) = if drops_silently {
        (
            format!(
                "of packets to {peer}, those of {max_size} bytes arrive and those of {own_mtu} are silently \
                 dropped: large ones of etcd and pods never get there"
            ),
            format!("{lower_mtu}, or let ICMP's \"fragmentation needed\" through"),
        )
    } else if max_size < own_mtu {
        (
            format!(
                "the way to {peer} carries packets of {max_size} bytes, and the interface sends {own_mtu}"
            ),
            lower_mtu,
        )
    } else if max_size < MIN_PATH_MTU {
        (
            format!("the way to {peer} carries {max_size} bytes, which leaves pods less than IPv6 needs"),
            format!("raise the mtu of the network to {MIN_PATH_MTU} or more"),
        )
    } else {
        return Ok(format!("{max_size} bytes to {peer}"));
    };
    Err(Why::with_rule_name("host.peer.mtu", detail, next))
}
