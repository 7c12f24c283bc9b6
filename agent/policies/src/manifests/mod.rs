//! Reports the manifests that k3s keeps rejecting. k3s tries each again every 15 s, and many succeed only then,
//! because they need a CRD, a namespace or a webhook that another manifest installs.

use std::time::Duration;

use muster_core::feature::{Feature, NoStep, View};
use muster_core::status::Status;
use muster_core::status::health::Subject;
use muster_core::types::{Rule, Why};

/// How long a manifest may wait for what it needs. A Helm chart may have to download its images first.
pub const PATIENCE: Duration = Duration::from_secs(600);
/// An invalid object gets one more round, because another manifest may have had to free its port or address first.
const SECOND_ROUND: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Manifests {
    pub rejections: Vec<Rejection>,
    /// Whether the latest check has worked, or why not. `None` before the first one.
    pub check: Option<Result<(), String>>,
}

/// A manifest that k3s has rejected in every round since its content last changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// Such as `manifests/app.yaml`.
    pub name: String,
    /// k3s's latest reason.
    pub reason: String,
    /// The time between the first and the latest of these rounds.
    pub lasted: Duration,
    /// How long k3s has had this content, as far as that is known. Unlike `lasted`, it survives a restart of Muster.
    pub pending_for: Duration,
}

impl Rejection {
    /// Whether no further round is expected to succeed.
    pub fn is_lasting(&self) -> bool {
        self.lasted.max(self.pending_for) >= PATIENCE
            || (self.is_repeated() && is_fault_of_file(&self.reason))
    }

    /// A single rejection is usual while k3s starts, because it installs its own CRDs at the same time.
    fn is_repeated(&self) -> bool {
        self.lasted >= SECOND_ROUND
    }

    fn describe_wait(&self) -> Why {
        let detail = format!("k3s cannot apply {} yet: {}", self.name, self.reason);
        let next = "k3s tries again for up to 10 minutes, because another manifest may install what it needs";
        Why::new(Rule::ManifestWaits, detail, next)
    }

    pub fn describe(&self) -> Why {
        let detail = format!("k3s rejects {}: {}", self.name, self.reason);
        let next = "k3s tries again every 15 s. Install what the manifest needs, or correct it with muster config \
                    apply or muster config put. To remove it: muster config unset NAME";
        Why::new(Rule::ManifestRejected, detail, next)
    }
}

/// Whether the reason shows that only another file can help. That is not so for a custom resource, whose schema a
/// chart may be about to upgrade.
fn is_fault_of_file(reason: &str) -> bool {
    const FAULTS: [&str; 4] =
        [" is invalid: ", " cannot be handled as ", "error converting YAML", "' is missing in "];

    // k3s names each object's type as in `apps/v1, Kind=Deployment`.
    let mut groups = reason.match_indices(", Kind=").filter_map(|(at, _)| {
        let (group, _version) = reason[..at].rsplit(' ').next()?.split_once('/')?;
        Some(group)
    });
    let is_custom =
        |group: &str| group.contains('.') && (!group.ends_with(".k8s.io") || group.starts_with("gateway."));
    FAULTS.iter().any(|fault| reason.contains(fault)) && !groups.any(is_custom)
}

impl Feature for Manifests {
    const NAME: &str = "manifests";
    type Step = NoStep;
    type Claim = ();

    fn show(seen: View<'_, Self>, status: &mut Status) {
        const MOST_REPORTED: usize = 7;
        let (lasting, others): (Vec<&Rejection>, Vec<_>) =
            seen.own.rejections.iter().partition(|rejection| rejection.is_lasting());
        let waits =
            others.into_iter().filter(|rejection| rejection.is_repeated()).map(Rejection::describe_wait);
        status.notes.extend(lasting.into_iter().map(Rejection::describe).chain(waits).take(MOST_REPORTED));
        status.checks.extend(seen.own.check.clone().map(|check| (Subject::Manifests, check)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lasts(reason: &str, seconds: u64) -> bool {
        let lasted = Duration::from_secs(seconds);
        Rejection { name: "manifests/a.yaml".into(), reason: reason.into(), lasted, pending_for: lasted }
            .is_lasting()
    }

    #[test]
    fn an_invalid_object_counts_from_its_second_rejection() {
        for kind in ["/v1, Kind=LimitRange", "networking.k8s.io/v1, Kind=Ingress"] {
            let reason =
                format!("failed to create default/a {kind} for  kube-system/a: \"a\" is invalid: spec");
            assert!(!lasts(&reason, 0) && lasts(&reason, 15), "{kind}");
        }
    }

    #[test]
    fn a_manifest_that_may_need_another_one_gets_ten_minutes() {
        for reason in [
            "the server could not find the requested resource",
            "failed to create shop/a /v1, Kind=Secret for  kube-system/a: namespaces \"shop\" not found",
            "failed to create a cert-manager.io/v1, Kind=ClusterIssuer for  kube-system/a: failed calling webhook",
            "failed to update a cert-manager.io/v1, Kind=ClusterIssuer for  kube-system/a: \"a\" is invalid: spec",
        ] {
            assert!(!lasts(reason, 599) && lasts(reason, 600), "{reason}");
        }
    }
}
