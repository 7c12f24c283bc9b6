//! Keeps the record of issued kubeconfigs the same in the API and on every server's disk, and logs each new one.
//!
//! A certificate stays valid after a restore of etcd, or after somebody has edited the ConfigMap. So the servers write
//! back whatever the ConfigMap has lost, until it expires.

use std::sync::Arc;

use muster_core::config::Settings;
use muster_core::feature::{Declaration, Feature, Guard, LogEntry, Retry, Situation, Step, View, Work};
use muster_core::footprint::Verb::{Create, Patch};
use muster_core::footprint::{Purpose, Write, whole};
use muster_core::identity::issued::{IssuedKubeconfig, IssuedKubeconfigs};
use muster_core::status::Status;
use muster_core::types::{Rule, Why};

/// The most subjects in one line of the log. A new server learns the whole record at once.
const MAX_LOGGED_SUBJECTS: usize = 4;

const WRITES: &[Write] = &[Write {
    requests: &[whole(&[Create, Patch], "configmaps", "kube-system/muster-kubeconfigs")],
    purpose: Purpose {
        why: "It lists the kubeconfigs that Muster has issued",
        stopped_by: "",
        how_to_undo: "Delete it after Muster has gone",
    },
}];

/// The steps that are due. The sensor computes them with [`find_steps`], so that no tick compares the whole record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Kubeconfigs {
    pub due: Arc<Vec<RecordStep>>,
    /// Why this server's own files cannot be read.
    pub unreadable: Option<String>,
}

/// The places that have the record, at one moment.
#[derive(Debug, Default)]
pub struct Copies {
    pub on_disk: IssuedKubeconfigs,
    /// Left by the command on this server.
    pub pending: Vec<IssuedKubeconfig>,
    /// `None` if the API cannot be read.
    pub in_api: Option<IssuedKubeconfigs>,
    pub now_unix: i64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecordStep {
    /// Adds `new` to the copy on disk, drops what has expired there, and then deletes the files of `pending`.
    Save {
        new: Vec<IssuedKubeconfig>,
        pending: Vec<IssuedKubeconfig>,
    },
    Publish(Vec<IssuedKubeconfig>),
    Forget(Vec<IssuedKubeconfig>),
}

pub fn find_steps(copies: &Copies) -> Vec<RecordStep> {
    let Copies { on_disk, pending, in_api, now_unix } = copies;
    let elsewhere =
        IssuedKubeconfigs::from_iter(in_api.iter().flat_map(|record| record.iter()).chain(pending).cloned());
    let list_missing = |from: &IssuedKubeconfigs, to: &IssuedKubeconfigs| {
        Vec::from_iter(from.valid_at(*now_unix).filter(|issued| to.lacks(issued)).cloned())
    };

    let mut steps = Vec::new();
    let new = list_missing(&elsewhere, on_disk);
    if !new.is_empty() || !pending.is_empty() {
        steps.push(RecordStep::Save { new, pending: pending.clone() });
    }

    let Some(in_api) = in_api else { return steps };
    let expired = Vec::from_iter(in_api.long_expired_at(*now_unix).cloned());
    if !expired.is_empty() {
        steps.push(RecordStep::Forget(expired));
    }
    let unpublished = list_missing(on_disk, in_api);
    if !unpublished.is_empty() {
        steps.push(RecordStep::Publish(unpublished));
    }
    steps
}

fn describe(new: &[IssuedKubeconfig]) -> String {
    let subjects =
        Vec::from_iter(new.iter().take(MAX_LOGGED_SUBJECTS).map(IssuedKubeconfig::describe_subject));
    let more = match new.len() - subjects.len() {
        0 => String::new(),
        count => format!(", and {count} more"),
    };
    format!("record a kubeconfig for {}{more}. See: muster kubeconfig --list", subjects.join(", for "))
}

impl Step for RecordStep {
    fn declare(&self) -> Declaration {
        let (log, writes) = match self {
            Self::Save { new, .. } if new.is_empty() => (None, &[][..]),
            Self::Save { new, .. } => {
                (Some(LogEntry::new("kubeconfig", "record-kubeconfig", describe(new))), &[][..])
            }
            Self::Publish(_) | Self::Forget(_) => (None, WRITES),
        };
        Declaration {
            admission: None,
            guard: Guard::Server,
            log,
            failure: Rule::KubeconfigsUnrecorded,
            retry: Retry::BackOff,
            writes,
        }
    }

    fn is_same_work(&self, other: &Self) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(other)
    }
}

impl Feature for Kubeconfigs {
    const NAME: &str = "kubeconfigs";
    const WRITES: &[Write] = WRITES;
    type Step = RecordStep;
    type Claim = ();

    fn plan(seen: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<RecordStep> {
        if !is_managed_here(seen) {
            return Work::default();
        }
        Work::of(seen.own.due.iter().cloned())
    }

    fn show(seen: View<'_, Self>, status: &mut Status) {
        let next = "until then, the kubeconfigs that this server issues may be missing from muster kubeconfig --list";
        let warn = |cause: &String| Why::new(Rule::KubeconfigsUnrecorded, cause.clone(), next);
        status.host.extend(seen.own.unreadable.as_ref().map(warn));
    }
}

pub fn is_managed_here(seen: View<'_, Kubeconfigs>) -> bool {
    seen.record.is_member_server() && seen.core.serves() && seen.record.pending_adoption_step().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400;

    fn issue(user: &str, expires_unix: i64) -> IssuedKubeconfig {
        IssuedKubeconfig { user: user.into(), group: None, issued_unix: 0, expires_unix, issued_on: None }
    }

    #[test]
    fn what_a_restore_has_taken_from_the_api_is_written_back_but_not_while_the_api_is_unknown() {
        let jane = issue("jane", DAY);
        let mut copies = Copies { on_disk: [jane.clone()].into_iter().collect(), ..Copies::default() };
        assert_eq!(find_steps(&copies), []);

        copies.in_api = Some(IssuedKubeconfigs::default());
        assert_eq!(find_steps(&copies), [RecordStep::Publish(vec![jane])]);
    }

    #[test]
    fn no_clock_that_is_a_few_hours_off_forgets_what_another_would_write_back() {
        let record = IssuedKubeconfigs::from_iter([issue("jane", DAY)]);
        let steps_at = |now_unix, in_api: &IssuedKubeconfigs| {
            find_steps(&Copies {
                on_disk: record.clone(),
                in_api: Some(in_api.clone()),
                now_unix,
                pending: Vec::new(),
            })
        };
        assert_eq!(steps_at(DAY + 1, &IssuedKubeconfigs::default()), []);
        assert_eq!(steps_at(2 * DAY, &record), []);
        assert_eq!(steps_at(2 * DAY + 1, &record), [RecordStep::Forget(vec![issue("jane", DAY)])]);
    }

    #[test]
    fn a_kubeconfig_is_logged_once_even_if_its_file_outlives_a_crash() {
        let jane = issue("jane", DAY);
        let mut copies = Copies { pending: vec![jane.clone()], ..Copies::default() };
        assert!(find_steps(&copies)[0].declare().log.is_some_and(|entry| entry.detail.contains("jane")));

        copies.on_disk = [jane].into_iter().collect();
        assert_eq!(find_steps(&copies)[0].declare().log, None);
    }
}
