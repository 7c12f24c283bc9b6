//! Gets a new k3s or a new Muster ready on this machine.

pub(crate) mod fetch;
pub(super) mod images;
pub(crate) mod self_upgrade;
