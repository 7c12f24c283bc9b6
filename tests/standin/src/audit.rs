//! The audit log: one event of `audit.k8s.io/v1` for each write and watch, in the file that `K3S_STANDIN_AUDIT_LOG` names.

use std::io::Write as _;

use serde_json::{Value, json};

use crate::api::rest::Request;
use crate::api::{lists, resources};

pub fn record(request: &Request<'_>, user_agent: &str) {
    let Some(path) = std::env::var_os("K3S_STANDIN_AUDIT_LOG") else { return };
    let Some(event) = describe(request, user_agent) else { return };

    // A rehearsal's sandbox cannot write there.
    if let Ok(mut log) = std::fs::OpenOptions::new().create(true).append(true).open(path) {
        drop(log.write_all(format!("{event}\n").as_bytes()));
    }
}

fn describe(request: &Request<'_>, user_agent: &str) -> Option<Value> {
    let verb = match request.method {
        "POST" => "create",
        "PUT" => "update",
        "PATCH" => "patch",
        "DELETE" => "delete",
        "GET" if lists::is_watch(request.query) => "watch",
        _ => return None,
    };
    if user_agent.starts_with(crate::access::USER_AGENT) {
        return None;
    }

    let body: Value = serde_json::from_slice(request.body).unwrap_or_default();
    let object = match resources::target(request.path) {
        Some(target) => json!({
            "resource": target.resource.plural,
            "subresource": target.subresource,
            "namespace": target.namespace,
            "name": if target.name.is_empty() { body["metadata"]["name"].as_str().unwrap_or_default() } else { &target.name },
        }),
        None => json!({ "resource": request.path }),
    };
    let has_body = verb == "patch" && !matches!(object["resource"].as_str(), Some("secrets" | "configmaps"));

    Some(
        json!({ "verb": verb, "userAgent": user_agent, "objectRef": object, "requestObject": has_body.then_some(body) }),
    )
}
