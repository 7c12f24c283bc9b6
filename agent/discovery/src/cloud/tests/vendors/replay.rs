//! Answers requests from a recording of a cloud's SDK, and finds where they differ from the recorded ones.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use muster_core::k3s::facts::digest_of;
use muster_sys::edge::http::testing::{Reply as Answer, Seen, Server, reply};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Names a directory with newer recordings than those in the repository.
const FRESH: &str = "MUSTER_CLOUD_RECORDINGS";
/// Stands for the server's URL in a recording.
const SERVER: &str = "http://server";
/// The HTTP library sets these.
const TRANSPORT_HEADERS: [&str; 5] =
    ["accept-encoding", "connection", "content-length", "host", "user-agent"];

#[derive(Deserialize)]
struct Recording {
    exchanges: Vec<Exchange>,
}

#[derive(Deserialize)]
struct Exchange {
    request: Request,
    reply: RecordedReply,
}

#[derive(Deserialize)]
struct Request {
    method: String,
    target: String,
    headers: BTreeMap<String, String>,
    body: String,
}

#[derive(Deserialize)]
struct RecordedReply {
    status: u16,
    headers: BTreeMap<String, String>,
    body: Value,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Difference {
    /// Such as `path` or `header accept`. `call ...` is a recorded request that Muster does not make.
    pub(super) part: String,
    muster: Option<String>,
    vendor: Option<String>,
    call: String,
}

/// An entry of `differences.json`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Explanation {
    recordings: Vec<String>,
    /// A final `*` stands for any text.
    parts: Vec<String>,
    /// What Muster sends. The vendor's value may change with each release of its SDK.
    muster: Option<String>,
    why: String,
}

impl Explanation {
    fn covers(&self, difference: &Difference) -> bool {
        let fits = |part: &String| match part.strip_suffix('*') {
            Some(start) => difference.part.starts_with(start),
            None => difference.part == *part,
        };
        self.muster == difference.muster && self.parts.iter().any(fits)
    }
}

impl Request {
    fn of(seen: &Seen) -> Self {
        let headers = seen.headers.iter().filter_map(|line| line.split_once(": "));
        Self {
            method: seen.method.clone(),
            target: seen.path.clone(),
            headers: headers.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            body: seen.body.clone(),
        }
    }

    fn path(&self) -> &str {
        self.target.split('?').next().unwrap()
    }

    fn describe(&self) -> String {
        format!("{} {} {}", self.method, self.target, self.body).trim_end().to_owned()
    }

    /// What a server reads, without the order of parameters, their escaping, and the time.
    fn split_into_parts(&self) -> BTreeMap<String, String> {
        let mut parts = BTreeMap::new();
        let mut add = |part: &str, value: &str| {
            assert!(parts.insert(part.to_owned(), value.to_owned()).is_none(), "{part} is sent twice");
        };
        add("method", &self.method);
        add("path", self.path());

        let query = self.target.split_once('?').unwrap_or_default().1;
        let json = serde_json::from_str::<Value>(&self.body);
        for (place, text) in [("query", query), ("form", if json.is_ok() { "" } else { &self.body })] {
            let url = reqwest::Url::parse(&format!("{SERVER}?{text}")).unwrap();
            url.query_pairs().for_each(|(name, value)| add(&format!("{place} {name}"), &value));
        }
        if let Ok(mut json) = json {
            json.sort_all_objects();
            add("body", &json.to_string());
        }

        for (name, value) in
            self.headers.iter().filter(|(name, _)| !TRANSPORT_HEADERS.contains(&name.as_str()))
        {
            match (name.as_str(), value.strip_prefix("AWS4-HMAC-SHA256 ")) {
                ("accept", _) if value == "*/*" => {}
                ("x-amz-date", _) => add("header x-amz-date", &value.replace(char::is_numeric, "0")),
                ("x-amz-content-sha256", _) if *value == digest_of(&self.body) => {
                    add("header x-amz-content-sha256", "the body's")
                }
                ("x-ms-date", _) if httpdate::parse_http_date(value).is_ok() => add("header x-ms-date", "*"),
                ("authorization", Some(signature)) => {
                    let fields: Vec<&str> = signature.split(',').map(str::trim).collect();
                    let scope: Vec<&str> = fields[0].split('/').collect();
                    add("credential", &[&scope[..1], &scope[2..]].concat().join("/"));
                    add("signed headers", fields[1].strip_prefix("SignedHeaders=").unwrap());
                }
                _ => add(&format!("header {name}"), value),
            }
        }
        parts
    }

    fn compare_with(&self, vendors: &Self) -> Vec<Difference> {
        let (ours, theirs) = (self.split_into_parts(), vendors.split_into_parts());
        let parts: BTreeSet<&String> = ours.keys().chain(theirs.keys()).collect();
        let compare = |part: &String| Difference {
            part: part.clone(),
            muster: ours.get(part).cloned(),
            vendor: theirs.get(part).cloned(),
            call: self.describe(),
        };
        parts.into_iter().map(compare).filter(|one| one.muster != one.vendor).collect()
    }
}

impl Recording {
    /// The position of the recorded request that is most like this one.
    fn find_closest(&self, ours: &Request) -> usize {
        let name = ours.path().rsplit('/').next().unwrap();
        let distance = |at: &usize| {
            let theirs = &self.exchanges[*at].request;
            let differences = ours.compare_with(theirs);
            let has_same_name = theirs.path().trim_end_matches('/').ends_with(name);
            let outside_headers = differences.iter().filter(|one| !one.part.contains("header")).count();
            (ours.path() != theirs.path(), !has_same_name, outside_headers, differences.len())
        };
        (0..self.exchanges.len()).min_by_key(distance).unwrap()
    }

    fn answer(&self, seen: &Seen) -> Answer {
        let recorded = &self.exchanges[self.find_closest(&Request::of(seen))].reply;
        let body = recorded.body.as_str().map_or_else(|| recorded.body.to_string(), str::to_owned);
        let body = body.replace(SERVER, &format!("http://{}", seen.header("host").unwrap()));
        let lines = recorded.headers.iter().map(|(name, value)| [name, ": ", value, "\r\n"].concat());
        Answer { headers: lines.collect(), ..reply(recorded.status, body) }
    }
}

pub(super) fn repository() -> &'static Path {
    let has_tests = |directory: &&Path| directory.join("tests/clouds").is_dir();
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().find(has_tests).unwrap()
}

fn read<T: DeserializeOwned>(path: &Path) -> T {
    serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap()
}

pub(super) struct Replay {
    name: &'static str,
    recording: Arc<Recording>,
    pub(super) server: Server,
}

impl Replay {
    pub(super) async fn start(name: &'static str) -> Self {
        let kept = || repository().join("tests/clouds/recordings");
        let directory = std::env::var_os(FRESH).map_or_else(kept, PathBuf::from);
        let recording: Arc<Recording> = Arc::new(read(&directory.join(format!("{name}.json"))));

        let answers = Arc::clone(&recording);
        let server = Server::start(None, move |seen| answers.answer(seen)).await;
        Self { name, recording, server }
    }

    fn list_differences(&self) -> BTreeSet<Difference> {
        let exchanges = &self.recording.exchanges;
        let mut not_made: BTreeSet<usize> = (0..exchanges.len()).collect();
        let mut differences = BTreeSet::new();
        for ours in self.server.seen.lock().unwrap().iter().map(Request::of) {
            let closest = self.recording.find_closest(&ours);
            not_made.remove(&closest);
            differences.extend(ours.compare_with(&exchanges[closest].request));
        }

        for call in not_made.into_iter().map(|at| exchanges[at].request.describe()) {
            differences.insert(Difference { part: format!("call {call}"), muster: None, vendor: None, call });
        }
        differences
    }

    fn read_explanations(&self) -> Vec<Explanation> {
        let mut all: Vec<Explanation> = read(&repository().join("tests/clouds/differences.json"));
        all.retain(|one| one.recordings.iter().any(|name| name == self.name));
        all
    }

    pub(super) fn list_unexplained(&self) -> Vec<Difference> {
        let explanations = self.read_explanations();
        let is_new = |difference: &Difference| !explanations.iter().any(|one| one.covers(difference));
        self.list_differences().into_iter().filter(is_new).collect()
    }

    pub(super) fn assert_explained(&self) {
        let (name, new) = (self.name, self.list_unexplained());
        assert!(
            new.is_empty(),
            "{name}: remove these, or explain them in tests/clouds/differences.json: {new:#?}"
        );

        // A newer SDK may have dropped a difference.
        if std::env::var_os(FRESH).is_none() {
            let differences = self.list_differences();
            for explanation in self.read_explanations() {
                let is_needed = differences.iter().any(|difference| explanation.covers(difference));
                assert!(is_needed, "{name} no longer needs this explanation: {}", explanation.why);
            }
        }
    }
}
