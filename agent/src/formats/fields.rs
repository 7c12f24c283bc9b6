//! Compatibility tests against samples of the JSON that released versions wrote. No field may be removed, renamed,
//! made mandatory or given another meaning. No closed list (an enum that rejects unknown values) may grow.

use std::collections::{BTreeMap, BTreeSet};

use muster_core::decide::AnnulRequest;
use muster_core::decide::heal::LeaveRequest;
use muster_core::decide::recover::{FoldRequest, RecoverRequest};
use muster_core::founding::Parameters;
use muster_core::gossip::Claim;
use muster_core::status::Status;
use muster_report::decisions::chain::Entry;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{FIRST, SECOND, sample};

/// A round trip: deserialises a value as its format's type, and serialises it again.
type Through = fn(&Value) -> Result<Value, serde_json::Error>;

fn through<T: Serialize + DeserializeOwned>(value: &Value) -> Result<Value, serde_json::Error> {
    serde_json::to_value(serde_json::from_value::<T>(value.clone())?)
}

/// The formats whose enums may grow, because a reader keeps and skips an unknown line of the journal or the log.
const OPEN: [&str; 2] = ["decision", "host-journal"];

const FORMATS: [(&str, Through); 10] = [
    ("annul", through::<AnnulRequest>),
    ("claim", through::<Claim>),
    ("decision", through::<Entry>),
    ("fold", through::<FoldRequest>),
    ("host-journal", through::<muster_host::JournalRecord>),
    ("leave", through::<LeaveRequest>),
    ("ledger", through::<muster_core::ledger::Record>),
    ("parameters", through::<Parameters>),
    ("recover", through::<RecoverRequest>),
    ("status", through::<Status>),
];

/// Adds to `found` each field of `sample` that is missing or changed in `written`, the result of a round trip.
pub(super) fn missing(path: &str, sample: &Value, written: &Value, found: &mut Vec<String>) {
    match (sample, written) {
        // A null is equivalent to a field that is left out.
        (Value::Null, _) => {}
        (Value::Object(sample), Value::Object(written)) => {
            for (name, value) in sample {
                let path = format!("{path}.{name}");
                match written.get(name) {
                    Some(now) => missing(&path, value, now, found),
                    None if value.is_null() => {}
                    None => found.push(format!("{path} is gone")),
                }
            }
        }
        (Value::Array(sample), Value::Array(written)) if sample.len() == written.len() => {
            for (value, now) in sample.iter().zip(written) {
                missing(&format!("{path}[]"), value, now, found);
            }
        }
        _ if sample == written => {}
        _ => found.push(format!("{path} was {sample} and is {written}")),
    }
}

fn formats() -> Vec<(&'static str, Through, Vec<Value>)> {
    let mut samples: BTreeMap<String, Vec<Value>> =
        serde_json::from_str(&sample(FIRST, "fields.json")).unwrap();
    let later: BTreeMap<String, Vec<Value>> = serde_json::from_str(&sample(SECOND, "fields.json")).unwrap();
    for (name, more) in later {
        samples.get_mut(&name).unwrap_or_else(|| panic!("{name} is no format")).extend(more);
    }
    let known: Vec<_> =
        FORMATS.iter().map(|(name, through)| (*name, *through, samples.remove(*name).unwrap())).collect();
    assert!(samples.is_empty(), "samples without a format: {:?}", samples.keys());
    known
}

#[test]
fn everything_released_is_read_and_written_again_with_every_field() {
    let mut found = Vec::new();
    for (name, through, samples) in formats() {
        for sample in samples {
            match through(&sample) {
                Ok(written) => missing(name, &sample, &written, &mut found),
                Err(error) => found.push(format!("{name}: a released one cannot be read: {error}: {sample}")),
            }
        }
    }
    assert!(found.is_empty(), "a released format was broken:\n{}", found.join("\n"));
}

/// Collects the position of every string in `value` in two forms: a dotted path, which is the same for all entries
/// of a list, and a JSON pointer.
fn words(path: &str, pointer: &str, value: &Value, found: &mut Vec<(String, String)>) {
    match value {
        Value::String(_) => found.push((path.to_owned(), pointer.to_owned())),
        Value::Array(items) => {
            for (at, item) in items.iter().enumerate() {
                words(&format!("{path}[]"), &format!("{pointer}/{at}"), item, found);
            }
        }
        Value::Object(fields) => {
            for (name, value) in fields {
                let escaped = name.replace('~', "~0").replace('/', "~1");
                words(&format!("{path}.{name}"), &format!("{pointer}/{escaped}"), value, found);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// The variants of each closed enum, by path. They are found by putting an unknown word in place of each string,
/// and reading the expected variants from serde's error.
fn closed() -> BTreeMap<String, BTreeSet<String>> {
    let mut closed: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (name, through, samples) in formats().into_iter().filter(|(name, ..)| !OPEN.contains(name)) {
        for sample in samples {
            let mut places = Vec::new();
            words(name, "", &sample, &mut places);
            for (place, pointer) in places {
                let mut changed = sample.clone();
                *changed.pointer_mut(&pointer).unwrap() = "word-of-tomorrow".into();
                let Err(error) = through(&changed) else { continue };
                let message = error.to_string();
                let Some((_, list)) = message.split_once("unknown variant `word-of-tomorrow`, expected ")
                else {
                    continue;
                };
                closed
                    .entry(place)
                    .or_default()
                    .extend(list.split('`').skip(1).step_by(2).map(str::to_owned));
            }
        }
    }
    closed
}

/// Tests the checks themselves, because a check that cannot fail proves nothing.
#[test]
fn a_format_that_was_broken_is_noticed() {
    #[derive(Serialize, serde::Deserialize)]
    struct Later {
        #[serde(rename = "alias")]
        name: Option<String>,
        votes: Option<String>,
    }
    let sample = serde_json::json!({ "name": "node1", "votes": "yes", "gone": 1, "never": null });
    let mut found = Vec::new();
    missing("x", &sample, &through::<Later>(&sample).unwrap(), &mut found);
    assert_eq!(found, ["x.gone is gone", "x.name is gone"]);
    found.clear();
    missing("x", &sample, &serde_json::json!({ "name": "node1", "votes": true, "gone": 1 }), &mut found);
    assert_eq!(found, ["x.votes was \"yes\" and is true"]);
    assert!(closed()["ledger.data.is"].contains("member"), "closed lists are seen");
}

/// An older program refuses the whole file, or the whole claim, because of one unknown word.
#[test]
fn no_closed_list_has_a_word_more_than_when_it_was_released() {
    let released: BTreeMap<String, BTreeSet<String>> =
        serde_json::from_str(&sample(FIRST, "closed.json")).unwrap();
    for (place, words) in closed() {
        let Some(known) = released.get(&place) else {
            panic!("{place} takes only {words:?}: give the list a word for \"unknown\" (#[serde(other)])");
        };
        assert_eq!(
            &words, known,
            "{place} is a closed list, and older programs refuse what is new in it: say it in a new field, or under a new key"
        );
    }
}
