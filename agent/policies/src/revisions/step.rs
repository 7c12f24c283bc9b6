//! The steps with which a machine keeps its copy of the cluster's settings, and the files from it, up to date.

use std::time::Duration;

use muster_core::config::revisions::Stamp;
use muster_core::feature::{Declaration, Guard, Retry, Step};
use muster_core::types::Rule;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RevisionStep {
    /// Save the newest copy, and update this machine's files from it. The step declares no admission, because
    /// `RevisionKeeper::take_request` checks that for each new change.
    Follow,
    /// Ask another machine for this newer copy. The rate limit is per stamp, so it does not delay the next copy.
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
