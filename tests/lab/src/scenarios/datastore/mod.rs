//! External databases, and the space in etcd.

pub(super) mod database;
mod etcd_space;
pub(crate) mod large_database;

use super::Scenario;

pub(super) const FILES: &[&[Scenario]] = &[database::SCENARIOS, etcd_space::SCENARIOS];
