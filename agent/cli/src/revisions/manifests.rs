//! Waits until k3s has applied the manifests of a change.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context;
use muster_client::cli::context::Invocation;
use muster_client::cli::order::{Answer, Follow, follow_order};
use muster_client::cli::runtime;
use muster_config::files::file_kinds::FileKind;
use muster_core::order::{Blocker, Cause, Receipt, State, Step};
use muster_drivers::manifests::Survey;
use muster_policies::manifests::{PATIENCE, Rejection};
use muster_sys::edge::http::Http;
use muster_sys::edge::{clock, systemd};

use crate::local_k3s::LocalK3s;
use crate::recover::destroyed::ready_api;

const READ_INTERVAL: Duration = Duration::from_secs(2);
/// How long k3s may neither apply a manifest nor give a reason.
const SILENCE_LIMIT: Duration = PATIENCE.saturating_add(Duration::from_secs(60));

/// Continues `done`, the receipt of a finished rollout, until k3s has applied the manifests among `files` or keeps
/// rejecting one. The revision stays in either case, because taking a manifest back would not remove its objects.
pub(super) fn await_manifests(
    ctx: &Invocation,
    files: &BTreeSet<String>,
    done: Answer,
) -> anyhow::Result<Answer> {
    let is_manifest =
        |name: &&String| FileKind::of(name) == Some(FileKind::Manifest) && !name.ends_with(".skip");
    let names = Vec::from_iter(files.iter().filter(is_manifest).map(String::as_str));
    if names.is_empty() || !done.is_done() {
        return Ok(done);
    }

    let init = systemd::detect().into_result()?.context("neither systemd nor OpenRC runs here")?;
    let (paths, _) = ctx.local_k3s();
    let http = Http::new();
    let runtime = runtime()?;
    let mut survey = Survey::default();
    let began = clock::now();
    let mut read_at = began;
    let mut receipt = Receipt::new(done.receipt.id.clone(), State::Running);

    let mut answer = follow_order(ctx, Follow { prints_receipt: false, ..Follow::default() }, &mut |_| {
        if clock::now() >= read_at {
            let pending = runtime.block_on(async {
                let api = ready_api(ctx, &http).await.context("the API of this server takes no requests")?;
                survey.update(&api, &*init, &paths).await
            });
            read_at = clock::now() + READ_INTERVAL;

            (receipt.state, receipt.steps) =
                judge(&names, pending, &survey.list_rejections(), clock::now() - began);
        }
        receipt.clone()
    })?;
    answer.receipt.steps = [done.receipt.steps, answer.receipt.steps].concat();
    Ok(answer)
}

/// `pending` names all manifests that k3s has not applied, also those that are not part of this change.
fn judge(
    names: &[&str],
    pending: anyhow::Result<Vec<String>>,
    rejections: &[Rejection],
    waited: Duration,
) -> (State, Vec<Step>) {
    let is_pending = |name: &str| pending.as_ref().map_or(true, |all| all.iter().any(|other| other == name));
    let describe = |name: &&str| {
        let note = if is_pending(name) { "waits for k3s" } else { "done" };
        Step::new(!is_pending(name), name, note)
    };
    let steps = names.iter().map(describe).collect();
    let Some(first) = names.iter().find(|name| is_pending(name)) else { return (State::Done, steps) };

    let own = rejections.iter().filter(|rejection| names.contains(&&*rejection.name));
    let blocker = match (own.max_by_key(|rejection| rejection.is_lasting()), &pending) {
        (Some(rejection), _) if rejection.is_lasting() => {
            Blocker::from_reason(Cause::Failed, &rejection.describe()).needing_person()
        }
        (Some(rejection), _) => Blocker::new(Cause::Machine, &*rejection.describe().detail).with_advice(
            "k3s tries again for up to 10 minutes, because another manifest may install what it needs",
        ),
        (None, Err(cause)) => {
            Blocker::new(Cause::Machine, format!("cannot tell whether k3s has applied {first}: {cause:#}"))
                .with_advice("the revision is in force. See muster why")
        }
        (None, Ok(_)) if waited < SILENCE_LIMIT => return (State::Running, steps),
        (None, Ok(_)) => {
            Blocker::new(Cause::Failed, format!("k3s has not applied {first}, and logs no reason"))
                .with_advice("the revision is in force. See kubectl -n kube-system describe addons")
        }
    };
    let needs_person = blocker.needs_person || waited >= SILENCE_LIMIT;
    (State::Waiting(Blocker { needs_person, ..blocker }), steps)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "manifests/own.yaml";

    /// Whether the command fails. `None` if it is done.
    fn fails(
        pending: anyhow::Result<Vec<String>>,
        rejections: &[Rejection],
        waited: Duration,
    ) -> Option<bool> {
        let (state, _) = judge(&[OWN], pending, rejections, waited);
        (state != State::Done).then(|| state.blocker().is_some_and(|blocker| blocker.needs_person))
    }

    #[test]
    fn only_a_lasting_rejection_of_its_own_manifest_fails_a_change() {
        let after = |name: &str, lasted| {
            let rejection = Rejection {
                name: name.into(),
                reason: "no such namespace".into(),
                lasted,
                pending_for: lasted,
            };
            fails(Ok(vec![name.into()]), &[rejection], lasted)
        };
        assert_eq!(after(OWN, PATIENCE / 2), Some(false));
        assert_eq!(after(OWN, PATIENCE), Some(true));
        assert_eq!(after("manifests/other.yaml", PATIENCE), None);
    }

    #[test]
    fn a_change_neither_succeeds_nor_waits_for_ever_without_an_answer() {
        for (waited, expected) in [(Duration::ZERO, false), (SILENCE_LIMIT, true)] {
            assert_eq!(fails(Err(anyhow::anyhow!("no API")), &[], waited), Some(expected));
            assert_eq!(fails(Ok(vec![OWN.into()]), &[], waited), Some(expected));
        }
    }
}
