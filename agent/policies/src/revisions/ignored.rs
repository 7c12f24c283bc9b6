//! Warns when all servers have a new setting in their files, or a newer k3s in their machine images, but the
//! change has no effect. The cluster's revision overrides the files, and k3s
//! is upgraded only on request. Each server gossips the facts in its `RevisionClaim`.

use muster_core::config::revisions::RevisionClaim;
use muster_core::decide::shared_settings::{own_revision, revision_of};
use muster_core::feature::View;
use muster_core::k3s::step::Release;
use muster_core::types::{Rule, Why};

/// The warning, if any. It needs the reports of as many servers as etcd has voters.
pub(super) fn report(seen: View<'_>) -> Option<Why> {
    if !seen.record.is_member_server() {
        return None;
    }
    let own = own_revision(seen)?;
    let others: Vec<&RevisionClaim> = seen.other_servers().map(revision_of).collect::<Option<_>>()?;
    if others.len() + 1 < seen.record.voters.len() {
        return None;
    }

    report_key(own, &others).or_else(|| report_release(seen, own, &others))
}

fn report_key(own: &RevisionClaim, others: &[&RevisionClaim]) -> Option<Why> {
    let key =
        own.ignored_keys.iter().find(|key| others.iter().all(|server| server.ignored_keys.contains(key)))?;

    let detail = format!("the files of all servers set {key}, and the cluster's revision overrides that");
    let next = format!(
        "put the cluster's value into the file for new machines, or apply that file with muster config apply. If an earlier muster config set is the cause, you can instead run on a server: muster config unset {key}"
    );
    Some(Why::new(Rule::ChangeIgnored, detail, next))
}

fn report_release(seen: View<'_>, own: &RevisionClaim, others: &[&RevisionClaim]) -> Option<Why> {
    let images = others.iter().copied().chain([own]).map(|server| server.image_release.as_deref());
    let images: Vec<&str> = images.collect::<Option<_>>()?;
    let oldest = images.into_iter().min_by_key(|release| Release::parse(release))?;

    // Do not warn if an upgrade to that release was requested, because the upgrade reports its own progress.
    let runs = seen.restart.release.running.as_deref()?;
    let requested = seen.record.wanted_upgrade().and_then(|wanted| Release::parse(&wanted.release));
    if Release::parse(oldest) <= Release::parse(runs).max(requested) {
        return None;
    }

    let detail = format!("the images of all servers have k3s {oldest}, and the cluster runs {runs}");
    let next = format!("run on a server: muster upgrade k3s {oldest}");
    Some(Why::new(Rule::ChangeIgnored, detail, next))
}

#[cfg(test)]
mod tests;
