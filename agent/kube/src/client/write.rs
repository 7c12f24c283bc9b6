//! The requests that change the cluster. After an error other than [`KubeError::Status`], it is unknown whether one
//! has taken effect.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, ObjectMeta, PartialObjectMeta, Patch, PatchParams, PostParams, Preconditions};
use muster_core::types::url_encoded;
use muster_sys::edge::http::{HttpError, HttpResponse};
use serde_json::{Value, json};

use super::KubeApi;
use super::connection::{Endpoint, Request};
use crate::objects::{MetaExt as _, Object as _};
use crate::{Collection, KubeError, NodeInfo, refused, says_not_found};

/// The API charges an eviction to its budget before it deletes the pod. If the client hangs up in between, the budget
/// refuses every eviction for two minutes. This is as long as a webhook may take.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether an eviction may keep those of the other pods waiting.
#[derive(Clone, Copy)]
pub(crate) enum Pace {
    Patient,
    /// The machine goes down in any case, or the caller is a step of the loop.
    Hurried,
}

/// The condition of a deletion. The API answers 409 if it is not met.
#[derive(Clone, Copy)]
pub enum DeleteIf<'a> {
    Exists,
    HasUid(&'a str),
    HasVersion(&'a str),
    /// It has the uid and the version of this metadata.
    IsUnchanged(&'a ObjectMeta),
}

impl DeleteIf<'_> {
    fn to_params(self) -> DeleteParams {
        let (uid, version) = match self {
            Self::Exists => return DeleteParams::default(),
            Self::HasUid(uid) => (Some(uid), None),
            Self::HasVersion(version) => (None, Some(version)),
            Self::IsUnchanged(metadata) => (Some(metadata.uid()), Some(metadata.version())),
        };
        let preconditions =
            Preconditions { uid: uid.map(str::to_owned), resource_version: version.map(str::to_owned) };
        DeleteParams::default().preconditions(preconditions)
    }
}

#[derive(PartialEq)]
pub(crate) enum EvictionMode {
    DryRun,
    Real,
}

fn accepted(answer: HttpResponse, what: &str) -> Result<HttpResponse, KubeError> {
    if matches!(answer.status, 200..=202) { Ok(answer) } else { Err(refused(what, &answer)) }
}

fn build_creation<K>(within: &Collection<K>, object: &Value) -> (Request, String) {
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    let request = within.requests.create(&PostParams::default(), object.to_string().into_bytes());
    (request, format!("the creation of {}", within.describe(name)))
}

impl KubeApi<'_> {
    fn endpoint(&self) -> &Endpoint<'_> {
        &self.0.0
    }

    async fn change(&self, request: Request, object: String) -> Result<HttpResponse, KubeError> {
        accepted(self.endpoint().send(request).await?, &format!("the change of {object}"))
    }

    pub async fn create<K>(&self, within: &Collection<K>, object: &Value) -> Result<(), KubeError> {
        let (request, what) = build_creation(within, object);
        accepted(self.endpoint().send(request).await?, &what).map(drop)
    }

    /// As [`Self::create`], for a request that has to outlast the timeouts of admission webhooks.
    pub async fn create_slowly<K>(
        &self,
        within: &Collection<K>,
        object: &Value,
        timeout: Duration,
    ) -> Result<(), KubeError> {
        let (request, what) = build_creation(within, object);
        accepted(self.endpoint().send_within(timeout, request).await?, &what).map(drop)
    }

    pub async fn replace<K>(
        &self,
        within: &Collection<K>,
        name: &str,
        object: &Value,
    ) -> Result<(), KubeError> {
        let body = object.to_string().into_bytes();
        let request = within.requests.replace(&url_encoded(name), &PostParams::default(), body);
        self.change(request, within.describe(name)).await.map(drop)
    }

    /// Applies a merge patch: it changes only these fields, and a `null` removes one.
    pub async fn merge<K>(
        &self,
        within: &Collection<K>,
        name: &str,
        fields: &Value,
    ) -> Result<(), KubeError> {
        self.patch(within, name, Patch::Merge(fields)).await
    }

    /// As [`Self::merge`], but the API refuses a field that it does not know, instead of dropping it.
    pub async fn merge_strictly<K>(
        &self,
        within: &Collection<K>,
        name: &str,
        fields: &Value,
    ) -> Result<(), KubeError> {
        let strict = PatchParams::default().validation_strict();
        let request = within.requests.patch(&url_encoded(name), &strict, &Patch::Merge(fields));
        self.change(request, within.describe(name)).await.map(drop)
    }

    pub async fn patch<K>(
        &self,
        within: &Collection<K>,
        name: &str,
        patch: Patch<&Value>,
    ) -> Result<(), KubeError> {
        let request = within.requests.patch(&url_encoded(name), &PatchParams::default(), &patch);
        self.change(request, within.describe(name)).await.map(drop)
    }

    pub async fn patch_status<K>(
        &self,
        within: &Collection<K>,
        name: &str,
        patch: Patch<&Value>,
    ) -> Result<(), KubeError> {
        let request =
            within.requests.patch_subresource("status", &url_encoded(name), &PatchParams::default(), &patch);
        self.change(request, format!("the status of {}", within.describe(name))).await.map(drop)
    }

    /// Applies a merge patch to a Node. With a `uid`, it fails if another Node has taken the name. Later readings of
    /// the watched Nodes show the change.
    pub async fn merge_node(
        &self,
        name: &str,
        mut fields: Value,
        uid: Option<&str>,
    ) -> Result<(), KubeError> {
        if let Some(uid) = uid {
            // The API refuses a patch that would change the uid.
            fields["metadata"]["uid"] = json!(uid);
        }
        let nodes = NodeInfo::collection();
        let request =
            nodes.requests.patch(&url_encoded(name), &PatchParams::default(), &Patch::Merge(&fields));
        let answer = self.change(request, nodes.describe(name)).await?;

        if let Ok(written) = <PartialObjectMeta>::parse(&answer.body) {
            self.endpoint().connect()?.nodes.expect_version(written.metadata.version());
        }
        Ok(())
    }

    /// Returns whether the object existed.
    pub async fn delete<K>(
        &self,
        from: &Collection<K>,
        name: &str,
        condition: DeleteIf<'_>,
    ) -> Result<bool, KubeError> {
        let answer =
            self.endpoint().send(from.requests.delete(&url_encoded(name), &condition.to_params())).await?;
        if answer.status == 404 && says_not_found(&answer.body) {
            return Ok(false);
        }
        accepted(answer, &format!("the deletion of {}", from.describe(name))).map(|_| true)
    }

    /// Evicts a pod, unless a disruption budget forbids it.
    pub async fn evict(&self, namespace: &str, name: &str) -> Result<(), KubeError> {
        let answer = self
            .request_eviction(namespace, name, DeleteIf::Exists, EvictionMode::Real, Pace::Hurried)
            .await?;
        accepted(answer, &format!("the eviction of pod {namespace}/{name}")).map(drop)
    }

    /// `kube`'s own request for an eviction misspells `deleteOptions`, so the API would ignore the condition.
    pub(crate) async fn request_eviction(
        &self,
        namespace: &str,
        name: &str,
        condition: DeleteIf<'_>,
        mode: EvictionMode,
        pace: Pace,
    ) -> Result<HttpResponse, HttpError> {
        let eviction = json!({
            "apiVersion": "policy/v1", "kind": "Eviction",
            "metadata": { "name": name, "namespace": namespace },
            "deleteOptions": condition.to_params(),
        });
        let params = PostParams { dry_run: mode == EvictionMode::DryRun, ..PostParams::default() };
        let requests = Collection::<Pod>::within(namespace).requests;
        let body = eviction.to_string().into_bytes();
        let request = requests.create_subresource("eviction", &url_encoded(name), &params, body);
        match (mode, pace) {
            (EvictionMode::Real, Pace::Patient) => {
                self.endpoint().send_within(EVICTION_TIMEOUT, request).await
            }
            _ => self.endpoint().send(request).await,
        }
    }
}
