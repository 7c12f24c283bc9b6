use super::*;
use crate::testing::{healer, settings, view};

/// The advice of a server, if it and so many others have this claim.
fn advise(claim: &RevisionClaim, others: usize) -> Option<String> {
    let (mut seen, _) = healer(&settings(&[]));
    seen.restart.release.running = Some("v1.36.3+k3s1".to_owned());
    seen.condition.revision.claim = Some(claim.clone());
    for (place, peer) in view(&mut seen).peers.values_mut().enumerate() {
        let its = if place < others { claim.clone() } else { RevisionClaim::default() };
        peer.claim_mut().restart.revision = Some(Box::new(its));
    }
    report(seen.view()).map(|why| why.next.into_owned())
}

#[test]
fn a_newer_release_is_reported_once_every_image_has_it_and_an_older_one_never() {
    let image = |release: &str| RevisionClaim { image_release: Some(release.into()), ..Default::default() };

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
