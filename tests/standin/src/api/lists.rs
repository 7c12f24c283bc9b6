//! Lists and watches: selectors, pages, events, bookmarks and expired versions.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Failure;
use super::cache::{Change, WatchCache};
use super::resources::{Resource, Target};
use super::rest::parameter;
use crate::store::Store;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const DEFAULT_WATCH_SECONDS: u64 = 1_800;
/// A watch gets a bookmark each minute, and this long before its end.
const LAST_BOOKMARK_LEAD: Duration = Duration::from_secs(2);
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);

/// The objects that a list or a watch is about.
struct Selection {
    resource: Resource,
    namespace: String,
    labels: String,
    fields: String,
}

impl Selection {
    fn of(target: &Target, query: &str) -> Self {
        Self {
            resource: target.resource,
            namespace: target.namespace.clone(),
            labels: parameter(query, "labelSelector").unwrap_or_default(),
            fields: parameter(query, "fieldSelector").unwrap_or_default(),
        }
    }

    fn includes(&self, object: &Value) -> bool {
        (self.namespace.is_empty() || object["metadata"]["namespace"] == self.namespace)
            && selects(&self.labels, object)
            && selects_field(&self.fields, object)
    }
}

/// `a=b,c!=d,e,!f` against labels.
fn selects(selector: &str, object: &Value) -> bool {
    let labels = &object["metadata"]["labels"];
    selector.split(',').filter(|s| !s.is_empty()).all(|term| {
        if let Some((key, value)) = term.split_once("!=") {
            return labels[key] != value;
        }
        if let Some((key, value)) = term.split_once('=') {
            return labels[key] == value.trim_start_matches('=');
        }
        match term.strip_prefix('!') {
            Some(key) => labels[key].is_null(),
            None => !labels[term].is_null(),
        }
    })
}

fn selects_field(selector: &str, object: &Value) -> bool {
    selector.split(',').filter(|s| !s.is_empty()).all(|term| {
        let Some((path, value)) = term.split_once('=') else { return true };
        object.pointer(&format!("/{}", path.replace('.', "/"))) == Some(&json!(value.trim_start_matches('=')))
    })
}

fn is_set(query: &str, flag: &str) -> bool {
    parameter(query, flag).is_some_and(|value| value == "true" || value == "1")
}

pub fn is_watch(query: &str) -> bool {
    is_set(query, "watch")
}

/// One page of a list. All of its pages show the objects as they were at the first.
pub async fn list(store: &Store, cache: &WatchCache, target: &Target, query: &str) -> Result<Value, Failure> {
    let selection = Selection::of(target, query);
    let resource = &selection.resource;
    let (list, first) = match parameter(query, "continue").filter(|token| !token.is_empty()) {
        Some(token) => {
            let continued = token.split_once('-').and_then(|(number, first)| {
                Some((cache.take_list(number.parse().ok()?)?, first.parse::<usize>().ok()?))
            });
            continued.ok_or_else(|| Failure::new(410, "The provided continue parameter is too old"))?
        }
        None => {
            cache.refresh(store, resource).await?;
            (cache.select(resource, |object| selection.includes(object)), 0)
        }
    };

    // With the version 0, the apiserver ignores the limit.
    let is_paged = parameter(query, "resourceVersion").as_deref() != Some("0");
    let limit = parameter(query, "limit").and_then(|limit| limit.parse::<usize>().ok());
    let limit = limit.filter(|limit| is_paged && *limit > 0).unwrap_or(usize::MAX);
    let items = Vec::from_iter(list.objects.iter().skip(first).take(limit).map(|object| &**object));
    let next = first + items.len();

    let mut metadata = json!({ "resourceVersion": list.revision.to_string() });
    if next < list.objects.len() {
        metadata["continue"] = json!(format!("{}-{next}", cache.keep_list(list.clone())));
        if selection.labels.is_empty() && selection.fields.is_empty() {
            metadata["remainingItemCount"] = json!(list.objects.len() - next);
        }
    }
    let kind = format!("{}List", resource.kind);
    Ok(json!({ "kind": kind, "apiVersion": resource.api_version(), "metadata": metadata, "items": items }))
}

pub struct Watch {
    selection: Selection,
    /// `None` begins with the present objects.
    since: Option<i64>,
    length: Duration,
    wants_bookmarks: bool,
}

impl Watch {
    pub fn new(target: &Target, query: &str) -> Self {
        let seconds = parameter(query, "timeoutSeconds").and_then(|seconds| seconds.parse().ok());
        let since = parameter(query, "resourceVersion").and_then(|version| version.parse().ok());
        Self {
            selection: Selection::of(target, query),
            since: since.filter(|version| *version > 0),
            length: Duration::from_secs(seconds.unwrap_or(DEFAULT_WATCH_SECONDS)),
            wants_bookmarks: is_set(query, "allowWatchBookmarks"),
        }
    }

    /// Sends the events until the watch's time is over, or its client has gone. As in the apiserver, it stays open and
    /// silent while the store has no quorum.
    pub async fn run(&self, store: &Store, cache: &WatchCache, events: &mpsc::UnboundedSender<Value>) {
        let resource = &self.selection.resource;
        let send = |kind: &str, object: &Value| drop(events.send(json!({ "type": kind, "object": object })));
        let end = Instant::now() + self.length;
        let last_bookmark_at = end - LAST_BOOKMARK_LEAD;
        let mut bookmark_at = Some(last_bookmark_at.min(Instant::now() + BOOKMARK_INTERVAL));
        let mut since = self.since;

        while Instant::now() < end && !events.is_closed() {
            let is_fresh = matches!(timeout_at(end, cache.refresh(store, resource)).await, Ok(Ok(())));
            match since {
                None if is_fresh => {
                    let present = cache.select(resource, |object| self.selection.includes(object));
                    present.objects.iter().for_each(|object| send("ADDED", object));
                    since = Some(present.revision);
                }
                None => {}
                Some(revision) => match cache.list_changes(resource, revision) {
                    Ok((changes, reached)) => {
                        let seen = changes.iter().filter_map(|change| self.describe(change));
                        seen.for_each(|(kind, object)| send(kind, &object));
                        since = Some(reached);
                    }
                    Err(expired) => return send("ERROR", &expired.body()),
                },
            }

            let now = Instant::now();
            if let Some(revision) =
                since.filter(|_| self.wants_bookmarks && bookmark_at.is_some_and(|at| now >= at))
            {
                let metadata = json!({ "resourceVersion": revision.to_string() });
                let mark = json!({ "kind": resource.kind, "apiVersion": resource.api_version(), "metadata": metadata });
                send("BOOKMARK", &mark);
                bookmark_at = (now < last_bookmark_at).then(|| last_bookmark_at.min(now + BOOKMARK_INTERVAL));
            }
            sleep_until(end.min(now + POLL_INTERVAL)).await;
        }
    }

    /// An object that enters or leaves the selection counts as added or deleted.
    fn describe(&self, change: &Change) -> Option<(&'static str, Value)> {
        let old = change.old.as_deref().filter(|object| self.selection.includes(object));
        let new = change.new.as_deref().filter(|object| self.selection.includes(object));
        match (old, new) {
            (None, Some(new)) => Some(("ADDED", new.clone())),
            (Some(_), Some(new)) => Some(("MODIFIED", new.clone())),
            (Some(old), None) => {
                let mut last = old.clone();
                last["metadata"]["resourceVersion"] = json!(change.revision.to_string());
                Some(("DELETED", last))
            }
            (None, None) => None,
        }
    }
}
