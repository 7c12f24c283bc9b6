//! Kubernetes objects by their paths. It has no controller: a story says what Kubernetes does about a change.

#[allow(dead_code, reason = "the stand-in uses all of it")]
#[path = "../../../../../tests/standin/src/api/patch.rs"]
mod patch;

use std::collections::BTreeMap;

use muster_kube::protection::policy::Stage;
use muster_sys::edge::clock;
use muster_sys::edge::http::HttpResponse;
use serde_json::{Value, json};

pub const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
pub const BINDINGS: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
const NODES: &str = "/api/v1/nodes/";

pub type Request = hyper::Request<Vec<u8>>;

pub fn reply(status: u16, body: impl ToString) -> HttpResponse {
    HttpResponse { status, body: body.to_string().into_bytes(), ..HttpResponse::default() }
}

/// The answer of another machine, from Muster's own endpoint.
pub fn relay(response: hyper::Response<reqwest::Body>) -> HttpResponse {
    let body = response.body().as_bytes().unwrap().to_vec();
    HttpResponse { status: response.status().as_u16(), body, ..HttpResponse::default() }
}

fn refuse(status: u16, reason: &str) -> HttpResponse {
    reply(status, json!({ "kind": "Status", "reason": reason, "message": reason }))
}

#[derive(Default)]
pub struct Api {
    objects: BTreeMap<String, Value>,
    version: u64,
    /// The lines of a watch of the Nodes, by their version.
    node_events: BTreeMap<u64, String>,
}

impl Api {
    /// Stores an object, with the metadata that the API adds.
    pub fn put(&mut self, path: &str, mut object: Value) {
        self.version += 1;
        let place = Place::parse(path);
        let metadata = &mut object["metadata"];
        metadata["name"] = json!(place.name);
        metadata["namespace"] = json!(place.namespace);
        metadata["resourceVersion"] = json!(self.version.to_string());
        if metadata["uid"].is_null() {
            metadata["uid"] = json!(format!("uid-{}", self.version));
        }
        self.record_event(path, if self.has(path) { "MODIFIED" } else { "ADDED" }, &object);
        self.objects.insert(path.to_owned(), object);
    }

    fn record_event(&mut self, path: &str, kind: &str, object: &Value) {
        if path.starts_with(NODES) {
            self.node_events.insert(self.version, format!("{}\n", json!({ "type": kind, "object": object })));
        }
    }

    /// `null` if there is no such object.
    pub fn get(&self, path: &str) -> &Value {
        self.objects.get(path).unwrap_or(&Value::Null)
    }

    pub fn has(&self, path: &str) -> bool {
        self.objects.contains_key(path)
    }

    pub fn merge(&mut self, path: &str, change: &Value) {
        let mut object = self.objects[path].clone();
        patch::merge(&mut object, change);
        self.put(path, object);
    }

    pub fn remove(&mut self, path: &str) {
        let Some(mut object) = self.objects.remove(path) else { return };
        self.version += 1;
        object["metadata"]["resourceVersion"] = json!(self.version.to_string());
        self.record_event(path, "DELETED", &object);
    }

    pub fn list(&self, path: &str) -> Vec<&Value> {
        let wanted = Place::parse(path);
        let is_listed = |place: Place<'_>| {
            place.kind == wanted.kind && (wanted.namespace.is_none() || place.namespace == wanted.namespace)
        };
        self.objects
            .iter()
            .filter(|(path, _)| is_listed(Place::parse(path)))
            .map(|(_, object)| object)
            .collect()
    }

    pub fn answer(&mut self, request: &Request) -> HttpResponse {
        let path = request.uri().path().trim_end_matches("/status");
        let body: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        let method = request.method().as_str();

        // Muster's admission policy is in force, unless a story answers the probe itself.
        if method == "PATCH" && request.uri().query() == Some("dryRun=All") {
            return reply(403, json!({ "message": Stage::InForce.message() }));
        }
        if let Some(query) = request.uri().query().filter(|query| query.starts_with("watch=true")) {
            let since: u64 = query.rsplit_once("resourceVersion=").unwrap().1.parse().unwrap();
            return reply(
                200,
                String::from_iter(self.node_events.range(since + 1..).map(|(_, line)| line.as_str())),
            );
        }
        if Place::parse(path).name.is_none() {
            return if method == "POST" { self.create(path, body) } else { self.select(request) };
        }
        let Some(mut object) = self.objects.get(path).cloned() else { return refuse(404, "NotFound") };
        let conditions = &body[if method == "DELETE" { "preconditions" } else { "metadata" }];
        for field in ["uid", "resourceVersion"] {
            if !conditions[field].is_null() && conditions[field] != object["metadata"][field] {
                return refuse(409, "Conflict");
            }
        }

        match method {
            "GET" => return reply(200, object),
            "DELETE" if object["metadata"]["finalizers"].is_null() => {
                self.remove(path);
                return reply(200, object);
            }
            "DELETE" => {
                object["metadata"]["deletionTimestamp"] = json!(clock::utc(clock::wall_seconds()) + "Z")
            }
            "PUT" => object = body,
            _ if request.headers()["content-type"] == "application/merge-patch+json" => {
                patch::merge(&mut object, &body)
            }
            _ => patch::strategic(&mut object, &body),
        }
        self.put(path, object);
        reply(200, self.get(path))
    }

    fn create(&mut self, collection: &str, object: Value) -> HttpResponse {
        let path = format!("{collection}/{}", object["metadata"]["name"].as_str().unwrap());
        if self.has(&path) {
            return refuse(409, "AlreadyExists");
        }
        self.put(&path, object);
        reply(201, self.get(&path))
    }

    fn select(&self, request: &Request) -> HttpResponse {
        let mut items = self.list(request.uri().path());
        let url = reqwest::Url::parse(&request.uri().to_string()).unwrap();
        for (parameter, terms) in url.query_pairs() {
            for term in terms.split(',').filter(|term| !term.is_empty()) {
                items.retain(|object| match &*parameter {
                    "labelSelector" => meets(term, |key| &object["metadata"]["labels"][key]),
                    "fieldSelector" => {
                        meets(term, |key| key.split('.').fold(*object, |part, name| &part[name]))
                    }
                    _ => true,
                });
            }
        }
        reply(200, json!({ "metadata": { "resourceVersion": self.version.to_string() }, "items": items }))
    }
}

fn meets<'a>(term: &str, look_up: impl Fn(&str) -> &'a Value) -> bool {
    if let Some((key, value)) = term.split_once("!=") {
        return look_up(key) != value;
    }
    match term.split_once('=') {
        Some((key, value)) => look_up(key) == value,
        None => !look_up(term).is_null(),
    }
}

struct Place<'a> {
    namespace: Option<&'a str>,
    kind: &'a str,
    name: Option<&'a str>,
}

impl<'a> Place<'a> {
    fn parse(path: &'a str) -> Self {
        let parts = Vec::from_iter(path.split('/').skip(if path.starts_with("/apis/") { 4 } else { 3 }));
        match parts[..] {
            ["namespaces", namespace, kind, ..] => {
                Self { namespace: Some(namespace), kind, name: parts.get(3).copied() }
            }
            _ => Self { namespace: None, kind: parts.first().unwrap_or(&""), name: parts.get(1).copied() },
        }
    }
}
