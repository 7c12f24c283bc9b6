//! Records in a file that the floating address (virtual IP) is on this machine's interface, so that it can be kept
//! or removed after Muster has exited.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_core::types::chain;
use muster_sys::edge::address::floating::Interface;
use muster_sys::edge::fs;
use muster_sys::edge::net::netif;

/// Linux removes an address when its lifetime ends. This lifetime lets the address outlast Muster. It is finite,
/// because flannel would prefer a permanent address to the node's own one from DHCP.
pub(super) const LONG_LIFETIME: Duration = Duration::from_secs(365 * 24 * 3_600);

fn path(run_dir: &Path) -> PathBuf {
    run_dir.join("floating-address")
}

fn read(run_dir: &Path) -> Option<IpAddr> {
    fs::known_text(&path(run_dir)).assume_absent("at worst, an old address is not removed")?.parse().ok()
}

pub fn is_assigned(address: IpAddr) -> bool {
    netif::addresses().is_ok_and(|all| all.iter().any(|entry| entry.ip == address))
}

/// Whether an earlier run has left this address on the interface.
pub(super) fn exists(run_dir: &Path, address: IpAddr) -> bool {
    read(run_dir) == Some(address) && is_assigned(address)
}

/// Whether another program has put the address on this machine. Muster must not hold it at the moment.
pub(super) fn is_foreign(run_dir: &Path, address: IpAddr) -> bool {
    let Ok(all) = netif::addresses() else { return false };
    if all.iter().any(|entry| entry.ip == address) {
        return read(run_dir) != Some(address);
    }
    // Muster's own has expired, so the record must not claim the next one that appears.
    if read(run_dir) == Some(address) {
        forget(run_dir);
    }
    false
}

pub(super) fn record(run_dir: &Path, address: IpAddr) {
    if read(run_dir) != Some(address)
        && let Err(error) = fs::write_volatile(&path(run_dir), address.to_string().as_bytes(), 0o644)
    {
        tracing::debug!("{}", chain(&error));
    }
}

pub(super) fn forget(run_dir: &Path) {
    // A failure is ignored, because a record of an address that is on no interface does no harm.
    let _ = fs::remove(&path(run_dir));
}

/// Removes the address that an earlier run has left, unless it is still `wanted`.
pub fn remove_unwanted(run_dir: &Path, wanted: Option<IpAddr>) -> anyhow::Result<()> {
    let Some(address) = read(run_dir).filter(|address| Some(*address) != wanted) else { return Ok(()) };

    for interface in find_interfaces(address)? {
        interface.remove_address(address)?;
    }
    forget(run_dir);
    Ok(())
}

/// Extends the lifetime of the address after Muster has exited, if Linux has not removed it yet.
pub fn extend_lifetime(run_dir: &Path) -> anyhow::Result<()> {
    let Some(address) = read(run_dir) else { return Ok(()) };

    for interface in find_interfaces(address)? {
        interface.add_address(address, LONG_LIFETIME.as_secs() as u32)?;
    }
    Ok(())
}

fn find_interfaces(address: IpAddr) -> anyhow::Result<Vec<Interface>> {
    let holding = netif::addresses()?.into_iter().filter(|entry| entry.ip == address);
    holding.map(|entry| Ok(Interface::named(entry.interface)?)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_foreign_unless_muster_has_added_it() {
        let run_dir = tempfile::tempdir().unwrap();
        let (run_dir, assigned, absent) = (run_dir.path(), [127, 0, 0, 1].into(), [192, 0, 2, 77].into());
        assert!(is_foreign(run_dir, assigned));
        record(run_dir, assigned);
        assert!(!is_foreign(run_dir, assigned));

        record(run_dir, absent);
        assert!(!is_foreign(run_dir, absent));
        assert_eq!(read(run_dir), None);
    }

    #[test]
    fn an_address_is_left_over_only_if_it_is_recorded_and_on_an_interface() {
        let run_dir = tempfile::tempdir().unwrap();
        let (run_dir, assigned, absent) = (run_dir.path(), [127, 0, 0, 1].into(), [192, 0, 2, 77].into());
        assert!(!exists(run_dir, assigned));
        record(run_dir, assigned);
        assert!(exists(run_dir, assigned));
        record(run_dir, absent);
        assert!(!exists(run_dir, assigned) && !exists(run_dir, absent));

        for (wanted, recorded) in [(Some(absent), Some(absent)), (None, None)] {
            remove_unwanted(run_dir, wanted).unwrap();
            assert_eq!(read(run_dir), recorded);
        }
    }
}
