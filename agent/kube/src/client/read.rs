//! The requests that change nothing.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::APIGroup;
use kube::api::{GetParams, ListParams, Patch, PatchParams};
use muster_core::types::{Known, url_encoded};
use muster_sys::edge::http::{HttpError, HttpResponse};
use serde::de::IgnoredAny;
use serde_json::Value;

use super::KubeReader;
use crate::error::describe_refusal;
use crate::objects::{Object, Page};
use crate::{Collection, KubeError, NodeInfo, refused, says_not_found, unless_missing};

/// 150,000 pods, the size to which Kubernetes itself is tested.
const MAX_PAGES: usize = 3_000;

/// Objects of one list, and the `resourceVersion` at which the API made that list.
pub(super) struct Listed<T> {
    pub(super) found: T,
    pub(super) version: Option<String>,
}

fn parse<T>(
    answer: &HttpResponse,
    what: String,
    parse_body: fn(&[u8]) -> serde_json::Result<T>,
) -> Result<T, KubeError> {
    if answer.status != 200 {
        return Err(refused(&what, answer));
    }
    parse_body(&answer.body).map_err(|source| KubeError::Body { what, source })
}

impl KubeReader<'_> {
    pub(crate) async fn fetch<K>(&self, from: &Collection<K>, name: &str) -> Result<HttpResponse, HttpError> {
        self.0.send(from.requests.get(&url_encoded(name), &GetParams::default())).await
    }

    /// Reads an object that must exist.
    pub async fn get<K: Object>(&self, from: &Collection<K>, name: &str) -> Result<K, KubeError> {
        parse(&self.fetch(from, name).await?, from.describe(name), K::parse)
    }

    /// `None` if the API knows no such object, or no such kind.
    pub async fn get_opt<K: Object>(&self, from: &Collection<K>, name: &str) -> Result<Option<K>, KubeError> {
        unless_missing(self.get(from, name).await)
    }

    /// Reads an object; absent only when the API itself says that there is none.
    pub async fn find<K: Object>(&self, from: &Collection<K>, name: &str) -> Known<K> {
        let what = from.describe(name);
        match self.fetch(from, name).await {
            Ok(answer) if answer.status == 200 => Known::of_result(what, K::parse(&answer.body)),
            Ok(answer) if answer.status == 404 && says_not_found(&answer.body) => Known::Absent,
            Ok(answer) => Known::unknown(
                what,
                format!("the API answered {}: {}", answer.status, describe_refusal(&answer)),
            ),
            Err(error) => Known::unknown(what, error.to_string()),
        }
    }

    /// One request for a list, with the `limit` of `params`.
    pub async fn list_page<K: Object>(
        &self,
        from: &Collection<K>,
        params: &ListParams,
    ) -> Result<Page<K>, KubeError> {
        parse(&self.0.send(from.requests.list(params)).await?, from.describe_list(), K::parse_page)
    }

    /// A list that is known to be short, or whose objects are small.
    pub async fn list<K: Object>(
        &self,
        from: &Collection<K>,
        params: &ListParams,
    ) -> Result<Vec<K>, KubeError> {
        self.list_reduced(from, params, Some).await
    }

    /// Reads a list page by page, and keeps only what `reduce` returns. With a `resourceVersion`, the API sends one
    /// page of any size, so that is only for the pods of one Node.
    ///
    /// # Errors
    /// When a page is missing. No partial list is returned.
    pub async fn list_reduced<K: Object, T>(
        &self,
        from: &Collection<K>,
        params: &ListParams,
        reduce: impl FnMut(K) -> Option<T>,
    ) -> Result<Vec<T>, KubeError> {
        Ok(self.read_pages(from, params, reduce).await?.found)
    }

    pub(super) async fn read_pages<K: Object, T>(
        &self,
        from: &Collection<K>,
        params: &ListParams,
        mut reduce: impl FnMut(K) -> Option<T>,
    ) -> Result<Listed<Vec<T>>, KubeError> {
        let mut params = params.clone();
        params.limit = params.resource_version.is_none().then_some(K::PAGE_SIZE);
        let mut listed = Listed { found: Vec::new(), version: None };
        for _ in 0..MAX_PAGES {
            let page = self.list_page(from, &params).await?;
            listed.found.extend(page.items.into_iter().filter_map(&mut reduce));
            listed.version = listed.version.or(page.version);
            params.continue_token = page.next;
            if params.continue_token.is_none() {
                return Ok(listed);
            }
        }
        let message = format!("more than {MAX_PAGES} pages");
        Err(KubeError::Status { what: from.describe_list(), status: 200, message })
    }

    /// How many objects there are now. The API counts them, so one request is enough.
    pub(crate) async fn count_objects(&self, from: &Collection<IgnoredAny>) -> Result<usize, KubeError> {
        Ok(self.count_with_version(from).await?.found)
    }

    pub(super) async fn count_with_version(
        &self,
        from: &Collection<IgnoredAny>,
    ) -> Result<Listed<usize>, KubeError> {
        let page = self.list_page(from, &ListParams::default().limit(1)).await?;
        if page.next.is_some() && page.remaining.is_none() {
            let all = self.read_pages(from, &ListParams::default(), Some).await?;
            return Ok(Listed { found: all.found.len(), version: all.version });
        }
        Ok(Listed { found: page.items.len() + page.remaining.unwrap_or(0), version: page.version })
    }

    /// `/readyz`: false if the API answered with a status other than 200, absent if nothing listens.
    pub async fn ready(&self) -> Known<bool> {
        let request = http::Request::get("/readyz").body(Vec::new());
        match self.0.send(request.map_err(kube::core::request::Error::BuildRequest)).await {
            Ok(answer) if answer.status == 401 || answer.status == 403 => {
                Known::unknown("/readyz", format!("{} to this node's certificate", answer.status))
            }
            Ok(answer) => Known::Yes(answer.status == 200),
            Err(HttpError::Refused { .. }) => Known::Absent,
            Err(error) => Known::unknown("/readyz", error.to_string()),
        }
    }

    /// The versions of an API group, the preferred one first. Empty if there is no such group.
    pub async fn list_versions(&self, group: &str) -> Result<Vec<String>, KubeError> {
        if group.is_empty() {
            return Ok(vec!["v1".to_owned()]);
        }
        let request = http::Request::get(format!("/apis/{}", url_encoded(group))).body(Vec::new());
        let answer = self.0.send(request.map_err(kube::core::request::Error::BuildRequest)).await?;
        let found =
            parse(&answer, format!("the group {group}"), |body| serde_json::from_slice::<APIGroup>(body));
        let versions = unless_missing(found)?.map(|found| found.versions).unwrap_or_default();
        Ok(versions.into_iter().map(|listed| listed.version).collect())
    }

    /// Asks a kubelet for its health through the API, on the path that logs and exec take.
    pub async fn reach_kubelet(&self, node: &str) -> Result<(), KubeError> {
        let request = NodeInfo::collection().requests.get_subresource("proxy/healthz", &url_encoded(node));
        parse(&self.0.send(request).await?, format!("the kubelet of {node}"), |_| Ok(()))
    }

    /// The API checks this merge patch of a Node, and stores nothing.
    pub(crate) async fn try_node_patch(&self, node: &str, patch: &Value) -> Result<HttpResponse, HttpError> {
        let dry_run = PatchParams::default().dry_run();
        let request =
            NodeInfo::collection().requests.patch(&url_encoded(node), &dry_run, &Patch::Merge(patch));
        self.0.send(request).await
    }
}
