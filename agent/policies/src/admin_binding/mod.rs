//! Gives administrator rights to the kubeconfigs that were made with the current cluster token, and to no others.
//!
//! A kubeconfig's client certificate names a group that is derived from the token, and one ClusterRoleBinding
//! makes that group administrators. The servers keep reconciling the binding with their token, so it is correct
//! again after a token rotation, a restore or an accidental deletion.

use muster_core::config::Settings;
use muster_core::decide::is_token_used_by_most_servers;
use muster_core::feature::{Declaration, Feature, Guard, LogEntry, Retry, Situation, Step, View, Work};
use muster_core::footprint::Verb::{Create, Delete};
use muster_core::footprint::{Purpose, Write, whole};
use muster_core::identity::access::admin_group;
use muster_core::types::Rule;

const WRITES: &[Write] = &[Write {
    requests: &[whole(&[Create, Delete], "clusterrolebindings", "muster-admins")],
    purpose: Purpose {
        why: "It gives all rights to the administrators' kubeconfigs of the current token",
        stopped_by: "",
        how_to_undo: "Delete it after Muster has gone. Those kubeconfigs then lose their rights",
    },
}];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AdminBinding {
    /// The public ID of the cluster token that this machine currently uses.
    pub token_id: Option<String>,
    pub bound: BoundSubject,
}

/// Whom the ClusterRoleBinding grants its rights to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum BoundSubject {
    #[default]
    Unknown,
    /// There is no binding.
    Nobody,
    Group(String),
    /// Somebody has changed the binding.
    Other,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BindingStep {
    Create { group: String },
    Replace { group: String },
}

impl Step for BindingStep {
    fn declare(&self) -> Declaration {
        let detail = "take the rights from the administrators' kubeconfigs of earlier tokens";
        let replaces = matches!(self, Self::Replace { .. });
        Declaration {
            admission: None,
            guard: Guard::Server,
            log: replaces.then(|| LogEntry::new("token", "revoke-kubeconfigs", detail)),
            failure: Rule::AccessNotUpdated,
            retry: Retry::BackOff,
            writes: WRITES,
        }
    }

    /// Both steps write the same binding.
    fn is_same_work(&self, _: &Self) -> bool {
        true
    }
}

impl Feature for AdminBinding {
    const NAME: &str = "admin_binding";
    const WRITES: &[Write] = WRITES;
    type Step = BindingStep;
    type Claim = ();

    fn plan(seen: View<'_, Self>, settings: &Settings, _: Situation<'_>) -> Work<BindingStep> {
        Work::of(find_step(seen, settings))
    }
}

pub fn is_managed_here(seen: View<'_, AdminBinding>) -> bool {
    seen.record.is_member_server() && seen.core.serves() && seen.record.pending_adoption_step().is_none()
}

fn find_step(seen: View<'_, AdminBinding>, settings: &Settings) -> Option<BindingStep> {
    if !is_managed_here(seen) || seen.peers.is_token_retired {
        return None;
    }
    let group = admin_group(seen.own.token_id.as_ref()?);

    // Replace the binding only if a majority of the servers, and all live ones, use this token. Otherwise a server
    // that was off during a rotation would bring the old group back.
    let is_token_agreed = is_token_used_by_most_servers(seen.shared(), settings)
        && seen.other_servers().all(|claim| claim.token.uses == seen.own.token_id);
    match &seen.own.bound {
        BoundSubject::Unknown => None,
        BoundSubject::Nobody => Some(BindingStep::Create { group }),
        BoundSubject::Group(bound) if *bound == group => None,
        BoundSubject::Group(_) | BoundSubject::Other => {
            is_token_agreed.then_some(BindingStep::Replace { group })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{decide, facts_of, find_step, healer, settings, view};

    /// The step of a server with the token `own`. A server beyond the list is silent.
    fn step(bound: BoundSubject, others: &[&str]) -> Option<BindingStep> {
        let ours = settings(&[]);
        let (mut seen, _) = healer(&ours);
        *facts_of::<AdminBinding>(&mut seen) = AdminBinding { token_id: Some("own".into()), bound };
        for (at, peer) in view(&mut seen).peers.values_mut().enumerate() {
            peer.live = at < others.len();
            peer.claim_mut().token.uses = others.get(at).map(|id| (*id).to_owned());
        }
        find_step(&decide(&seen, &ours))
    }

    #[test]
    fn only_a_server_whose_token_the_others_use_replaces_the_binding() {
        let other = || BoundSubject::Group(admin_group("other"));
        let replace = Some(BindingStep::Replace { group: admin_group("own") });
        assert_eq!(step(other(), &["own", "own"]), replace);
        assert_eq!(step(other(), &["own"]), replace);
        assert_eq!(step(BoundSubject::Other, &["own", "own"]), replace);
        assert_eq!(step(other(), &["own", "other"]), None, "the rotation is not over");
        assert_eq!(step(other(), &[]), None, "it may have missed a rotation");
    }

    #[test]
    fn a_binding_is_created_only_if_it_is_known_to_be_missing() {
        assert_eq!(step(BoundSubject::Nobody, &[]), Some(BindingStep::Create { group: admin_group("own") }));
        assert_eq!(step(BoundSubject::Unknown, &["own", "own"]), None);
        assert_eq!(step(BoundSubject::Group(admin_group("own")), &["own", "own"]), None);
    }
}
