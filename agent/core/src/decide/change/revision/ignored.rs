//! Reports a change that has reached the images or files of all servers, and has no effect.

use super::{of, own};
use crate::config::revisions::RevisionClaim;
use crate::decide::observed::Observed;
use crate::k3s::step::Release;
use crate::types::{Rule, Why};

pub(super) fn report(seen: &Observed) -> Option<Why> {
    let own = own(seen).filter(|_| seen.record.is_member_server())?;
    let others: Vec<&RevisionClaim> = seen.other_servers().map(of).collect::<Option<_>>()?;
    if others.len() + 1 < seen.record.voters.len() {
        return None;
    }

    report_key(own, &others).or_else(|| report_release(seen, own, &others))
}

fn report_key(own: &RevisionClaim, others: &[&RevisionClaim]) -> Option<Why> {
    let key = own.ignored_keys.iter().find(|key| others.iter().all(|its| its.ignored_keys.contains(key)))?;

    let detail =
        format!("the files of all servers set {key}, and an earlier muster config set overrides that");
    let next = format!(
        "put the cluster's value into the file for new machines. Or, to use the file's, run on a server: muster config unset {key}"
    );
    Some(Why::new(Rule::ChangeIgnored, detail, next))
}

fn report_release(seen: &Observed, own: &RevisionClaim, others: &[&RevisionClaim]) -> Option<Why> {
    let images = others.iter().copied().chain([own]).map(|its| its.image_release.as_deref());
    let images: Vec<&str> = images.collect::<Option<_>>()?;
    let oldest = images.into_iter().min_by_key(|release| Release::parse(release))?;

    // An upgrade that was requested has reasons of its own.
    let runs = seen.heal.restart.release.runs.as_deref()?;
    let requested = seen.record.wanted().and_then(|wanted| Release::parse(&wanted.release));
    if Release::parse(oldest) <= Release::parse(runs).max(requested) {
        return None;
    }

    let detail = format!("the images of all servers have k3s {oldest}, and the cluster runs {runs}");
    let next = format!("run on a server: muster upgrade k3s {oldest}");
    Some(Why::new(Rule::ChangeIgnored, detail, next))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::heal::tests::healer;
    use crate::decide::tests::{heal_of, settings, view};

    /// The advice of a server, if it and so many others have this claim.
    fn advise(claim: &RevisionClaim, others: usize) -> Option<String> {
        let (mut seen, _) = healer(&settings(&[]));
        heal_of(&mut seen).restart.release.runs = Some("v1.36.3+k3s1".to_owned());
        heal_of(&mut seen).restart.revision.claim = Some(claim.clone());
        for (place, peer) in view(&mut seen).peers.values_mut().enumerate() {
            let its = if place < others { claim.clone() } else { RevisionClaim::default() };
            peer.claim_mut().restart.revision = Some(Box::new(its));
        }
        report(&seen).map(|why| why.next.into_owned())
    }

    #[test]
    fn a_newer_release_is_reported_once_every_image_has_it_and_an_older_one_never() {
        let image =
            |release: &str| RevisionClaim { image_release: Some(release.into()), ..Default::default() };

        assert_eq!(advise(&image("v1.37.1+k3s1"), 1), None);
        assert!(advise(&image("v1.37.1+k3s1"), 2).unwrap().ends_with("muster upgrade k3s v1.37.1+k3s1"));
        assert_eq!(advise(&image("v1.36.3+k3s1"), 2), None);
        assert_eq!(advise(&image("v1.35.6+k3s1"), 2), None);
    }

    #[test]
    fn an_overridden_value_is_reported_once_every_server_has_it() {
        let claim = RevisionClaim { ignored_keys: vec!["healing.drain-s".into()], ..Default::default() };

        assert_eq!(advise(&claim, 1), None);
        assert!(advise(&claim, 2).unwrap().ends_with("muster config unset healing.drain-s"));
    }
}
