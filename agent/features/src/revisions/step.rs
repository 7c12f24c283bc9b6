//! The steps on the cluster's settings.

use std::time::Duration;

use muster_core::config::revisions::Stamp;
use muster_core::feature::{Declaration, Guard, Retry, Step};
use muster_core::types::Rule;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RevisionStep {
    /// Take the newest copy, and bring this machine's files up to it. A new change asks the table itself, when the keeper
    /// takes its request.
    Follow,
    /// Ask another machine for this newer copy. The pause after a request does not delay the next stage.
    Fetch(Stamp),
    /// After `muster reset`, the files of the old cluster must not reach a new one.
    RemoveFiles,
}

impl Step for RevisionStep {
    fn declare(&self) -> Declaration {
        let is_fetch = matches!(self, Self::Fetch(_));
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
