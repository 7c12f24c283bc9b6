//! The steps that rotate k3s's passwords. k3s keeps the cluster's keys in etcd, encrypted with the server password,
//! and during a rotation there is one such entry for each password.

use muster_core::decide::admission::Operation;
use muster_core::feature::{Declaration, Guard, Retry, Step};
use muster_core::types::Rule;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PasswordStep {
    /// Store k3s's keys in etcd under the new server password, too.
    AddPassword,
    /// Delete k3s's keys under the old server passwords.
    RemoveOldPasswords,
}

impl Step for PasswordStep {
    fn declare(&self) -> Declaration {
        let admission = match self {
            Self::AddPassword => Some(Operation::AddPasswords),
            Self::RemoveOldPasswords => None,
        };
        Declaration {
            admission,
            guard: Guard::Managed,
            log: None,
            failure: Rule::TokenChanging,
            retry: Retry::NextTick,
            writes: &[],
        }
    }
}
