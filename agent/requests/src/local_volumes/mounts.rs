//! Finds out from pods and their `FailedMount` events whether the directory of a local volume is missing.

use k8s_openapi::api::core::v1::Event;
use muster_core::types::chain;
use muster_kube::objects::pod::Pod;
use muster_kube::prelude::*;
use muster_policies::local_volumes::LocalClaim;

/// How the kubelet's message ends for a `local` volume, and for a `hostPath` of the type `Directory`.
const MISSING_DIRECTORY: [&str; 2] = [" does not exist", " is not a directory"];

/// An event, which the kubelet repeats for as long as the pod waits.
pub(super) struct FailedMount {
    message: String,
    pod_uid: String,
}

impl FailedMount {
    fn of(event: Event) -> Option<Self> {
        Some(Self { message: event.message?, pod_uid: event.involved_object.uid? })
    }

    fn misses_directory_of(&self, volume: &str) -> bool {
        self.message.contains(&format!(" for volume \"{volume}\" "))
            && MISSING_DIRECTORY.iter().any(|end| self.message.ends_with(end))
    }
}

/// Whether a pod has mounted its volumes. A sandbox proves it, because the kubelet creates that only afterwards.
pub(super) fn has_mounted(pod: &Pod) -> bool {
    let sandbox_condition = pod.find_condition("PodReadyToStartContainers");
    let has_sandbox = sandbox_condition.is_some_and(|condition| condition.status == "True");
    has_sandbox || pod.has_running_container()
}

/// Whether a pod waits for the volume's missing directory. An event alone is no proof, because it
/// outlives its cause by an hour.
pub(super) fn waits_for_directory(pod: &Pod, volume: &str, failures: &[FailedMount]) -> bool {
    let mut pod_failures = failures.iter().filter(|failure| failure.pod_uid == pod.metadata.uid());
    !has_mounted(pod) && pod_failures.any(|failure| failure.misses_directory_of(volume))
}

pub(super) async fn list_failed_mounts(api: &KubeReader<'_>) -> Result<Vec<FailedMount>, KubeError> {
    let failed_mounts = ListParams::default().fields("reason=FailedMount");
    api.list_reduced(&Collection::all(), &failed_mounts, FailedMount::of).await
}

/// The scheduled pods that use a PersistentVolumeClaim.
pub(super) async fn list_claim_users(
    api: &KubeReader<'_>,
    namespace: &str,
    claim: &str,
) -> Result<Vec<Pod>, KubeError> {
    let is_user = |pod: &Pod| pod.node_name().is_some() && pod.list_claims().any(|name| name == claim);
    api.list_reduced(&Collection::within(namespace), &ListParams::default(), |pod| Some(pod).filter(is_user))
        .await
}

/// Updates each claim with what its pods show about its directory. To save requests, pods are listed only if
/// a mount has failed, or if the volume is older than its Node, which suggests that the machine was replaced.
pub(super) async fn check_directories(
    api: &KubeReader<'_>,
    claims: &mut [LocalClaim],
) -> Result<(), KubeError> {
    if claims.is_empty() {
        return Ok(());
    }
    // If the events cannot be read, go on, because a terminating machine still needs the list of claims.
    let failures = list_failed_mounts(api).await.unwrap_or_else(|error| {
        tracing::warn!(error = %chain(&error), "volumes without their directory cannot be reported");
        Vec::new()
    });

    for claim in claims {
        let has_failed = failures.iter().any(|failure| failure.misses_directory_of(&claim.volume));
        if let Some((namespace, name)) = claim.name.split_once('/')
            && (has_failed || claim.predates_node)
        {
            let users = list_claim_users(api, namespace, name).await?;
            judge_directory(claim, &users, &failures);
        }
    }
    Ok(())
}

fn judge_directory(claim: &mut LocalClaim, users: &[Pod], failures: &[FailedMount]) {
    claim.lacks_directory = users.iter().any(|pod| waits_for_directory(pod, &claim.volume, failures));

    // If a pod has mounted a directory that the kubelet would not create, the data is there. So the machine was not
    // replaced, and has only registered a new Node.
    if !claim.creates_directory && users.iter().any(has_mounted) {
        claim.predates_node = false;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use muster_kube::objects::testing::stored;

    const LOCAL: &str =
        r#"MountVolume.NewMounter initialization failed for volume "pv" : path "/srv/pv" does not exist"#;
    const HOST_PATH: &str = r#"MountVolume.SetUp failed for volume "pv" : hostPath type check failed: /srv/pv is not a directory"#;

    fn judge(mut claim: LocalClaim, pod_uid: &str, is_running: bool, message: &str) -> LocalClaim {
        let state = if is_running { json!({ "running": {} }) } else { json!({ "waiting": {} }) };
        let pod = json!({ "metadata": { "uid": pod_uid }, "status": { "containerStatuses": [{ "state": state }] } });
        let event = stored(json!({ "message": message, "involvedObject": { "uid": "p1" } }));
        let failure = FailedMount::of(event).unwrap();

        claim.volume = "pv".into();
        judge_directory(&mut claim, &[stored(pod)], &[failure]);
        claim
    }

    #[test]
    fn a_directory_is_missing_while_a_pod_waits_for_it() {
        let is_missing =
            |uid, is_running, message| judge(LocalClaim::default(), uid, is_running, message).lacks_directory;

        assert!(is_missing("p1", false, LOCAL) && is_missing("p1", false, HOST_PATH));
        assert!(!is_missing("p1", true, LOCAL), "it has been restored");
        assert!(!is_missing("p2", false, LOCAL), "the event is about an earlier pod");
        assert!(!is_missing("p1", false, &LOCAL.replace("\"pv\"", "\"pv-2\"")));
    }

    #[test]
    fn a_running_pod_proves_the_directory_unless_the_kubelet_has_created_it() {
        let stays_in_doubt = |creates_directory, is_running| {
            let claim = LocalClaim { predates_node: true, creates_directory, ..LocalClaim::default() };
            judge(claim, "p1", is_running, "").predates_node
        };

        assert!(!stays_in_doubt(false, true));
        assert!(stays_in_doubt(true, true) && stays_in_doubt(false, false));
    }
}
