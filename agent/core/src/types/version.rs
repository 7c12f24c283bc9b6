//! The abilities of Muster's released versions.

/// The version that can neither change the token nor upgrade itself.
pub const FIRST_VERSION: &str = "0.1.0";

/// Whether this version knows `muster pause` and `muster reboot`.
pub fn takes_orders(version: Option<&str>) -> bool {
    version.is_some_and(|version| !version.starts_with("0.1.") && !version.starts_with("0.2."))
}

pub fn gives_receipts(version: Option<&str>) -> bool {
    takes_orders(version) && version.is_some_and(|version| !version.starts_with("0.3."))
}

/// Whether a server of this version publishes its status in Kubernetes. That came with the receipts.
pub fn publishes_status(version: Option<&str>) -> bool {
    gives_receipts(version)
}
