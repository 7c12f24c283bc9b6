//! Finds the disruption budgets that let each pod of a Node go, but not all of them. A dry run cannot show that,
//! because it uses none of the budget.

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::Pod;
use crate::objects::selects;
use crate::prelude::*;

pub(super) struct Budget {
    namespace: String,
    selector: LabelSelector,
    allowed_disruptions: usize,
}

impl Budget {
    /// `None` for a budget without a selector, which covers no pod.
    pub(super) fn of(budget: PodDisruptionBudget) -> Option<Self> {
        let allowed = budget.status.and_then(|status| status.disruptions_allowed).unwrap_or(0);
        Some(Self {
            namespace: budget.metadata.namespace().to_owned(),
            selector: budget.spec?.selector?,
            allowed_disruptions: allowed.try_into().unwrap_or(0),
        })
    }

    fn covers(&self, pod: &Pod) -> bool {
        !pod.terminating && pod.namespace == self.namespace && selects(&self.selector, &pod.labels)
    }
}

/// A pod that shares its budget with more of these pods than may go at once. For a pod that has its budget to itself,
/// the dry run has decided.
pub(super) fn find_crowded<'a>(pods: Vec<&'a mut Pod>, budgets: &[Budget]) -> Option<&'a mut Pod> {
    let budget = budgets.iter().find(|budget| {
        pods.iter().filter(|pod| budget.covers(pod)).count() > budget.allowed_disruptions.max(1)
    })?;
    pods.into_iter().find(|pod| budget.covers(pod))
}

impl KubeReader<'_> {
    pub(super) async fn list_budgets(&self) -> Result<Vec<Budget>, KubeError> {
        let listed = self.list_reduced(&Collection::all(), &ListParams::default(), Budget::of).await;
        Ok(unless_missing(listed)?.unwrap_or_default())
    }
}
