//! The steps on the cluster's settings.

use std::time::Duration;

use muster_core::feature::{Declaration, Guard, Retry, Step};
use muster_core::types::Rule;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RevisionStep {
    /// Take the newest copy, and bring this machine's files up to it. A new change asks the table itself, when the keeper
    /// takes its request.
    Follow,
    /// Ask another machine for its newer copy.
    Fetch,
    /// After `muster reset`, the files of the old cluster must not reach a new one.
    RemoveFiles,
}

impl Step for RevisionStep {
    fn declare(&self) -> Declaration {
        let is_fetch = *self == Self::Fetch;
        Declaration {
            admission: None,
            guard: Guard::Managed,
            log: None,
            failure: if is_fetch { Rule::SettingsChanging } else { Rule::SettingsRefused },
            retry: if is_fetch { Retry::AtMostEvery(Duration::from_secs(1)) } else { Retry::NextTick },
            writes: &[],
        }
    }
}
