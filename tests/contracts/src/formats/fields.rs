//! Compatibility tests against samples of the JSON that released versions wrote. No field may be removed, renamed,
//! made mandatory or given another meaning. No closed list (an enum that rejects unknown values) may grow.
//! `FIRST` and `SECOND` are the first two releases that have samples.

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

/// Deserialises a value as its format's type, and serialises it again.
type RoundTrip = fn(&Value) -> Result<Value, serde_json::Error>;

fn round_trip<T: Serialize + DeserializeOwned>(value: &Value) -> Result<Value, serde_json::Error> {
    serde_json::to_value(serde_json::from_value::<T>(value.clone())?)
}

/// The formats whose enums may grow. Each record is a line, and an older Muster keeps and skips an unknown line.
const OPEN_FORMATS: [&str; 2] = ["decision", "host-journal"];

/// Fields of wire formats that the previous release does not read, and that are therefore no longer sent.
const RETIRED_FIELDS: [&str; 1] = ["claim.answers"];

const FORMATS: [(&str, RoundTrip); 10] = [
    ("annul", round_trip::<AnnulRequest>),
    ("claim", round_trip::<Claim>),
    ("decision", round_trip::<Entry>),
    ("fold", round_trip::<FoldRequest>),
    ("host-journal", round_trip::<muster_host::JournalRecord>),
    ("leave", round_trip::<LeaveRequest>),
    ("ledger", round_trip::<muster_core::ledger::Record>),
    ("parameters", round_trip::<Parameters>),
    ("recover", round_trip::<RecoverRequest>),
    ("status", round_trip::<Status>),
];

/// Adds to `found` each field of `sample` that is missing or changed in `written`, the result of a round trip.
pub(super) fn collect_lost_fields(path: &str, sample: &Value, written: &Value, found: &mut Vec<String>) {
    match (sample, written) {
        // A null is equivalent to a field that is left out.
        (Value::Null, _) => {}
        (Value::Object(sample), Value::Object(written)) => {
            for (name, value) in sample {
                let path = format!("{path}.{name}");
                match written.get(name) {
                    Some(rewritten) => collect_lost_fields(&path, value, rewritten, found),
                    None if value.is_null() || RETIRED_FIELDS.contains(&path.as_str()) => {}
                    None => found.push(format!("{path} is gone")),
                }
            }
        }
        (Value::Array(sample), Value::Array(written)) if sample.len() == written.len() => {
            for (value, rewritten) in sample.iter().zip(written) {
                collect_lost_fields(&format!("{path}[]"), value, rewritten, found);
            }
        }
        _ if sample == written => {}
        _ => found.push(format!("{path} was {sample} and is {written}")),
    }
}

/// Each format's name, its round trip, and its samples from both releases.
fn load_formats() -> Vec<(&'static str, RoundTrip, Vec<Value>)> {
    let mut samples: BTreeMap<String, Vec<Value>> =
        serde_json::from_str(&sample(FIRST, "fields.json")).unwrap();
    let later: BTreeMap<String, Vec<Value>> = serde_json::from_str(&sample(SECOND, "fields.json")).unwrap();
    for (name, later_samples) in later {
        samples.get_mut(&name).unwrap_or_else(|| panic!("{name} is no format")).extend(later_samples);
    }
    let known: Vec<_> = FORMATS
        .iter()
        .map(|(name, round_trip)| (*name, *round_trip, samples.remove(*name).unwrap()))
        .collect();
    assert!(samples.is_empty(), "samples without a format: {:?}", samples.keys());
    known
}

#[test]
fn everything_released_is_read_and_written_again_with_every_field() {
    let mut found = Vec::new();
    for (name, round_trip, samples) in load_formats() {
        for sample in samples {
            match round_trip(&sample) {
                Ok(written) => collect_lost_fields(name, &sample, &written, &mut found),
                Err(error) => found.push(format!("{name}: a released one cannot be read: {error}: {sample}")),
            }
        }
    }
    assert!(found.is_empty(), "a released format was broken:\n{}", found.join("\n"));
}

/// Collects the position of every string in `value` in two forms: a dotted path, which is the same for all entries
/// of a list, and a JSON pointer.
fn find_strings(path: &str, pointer: &str, value: &Value, found: &mut Vec<(String, String)>) {
    match value {
        Value::String(_) => found.push((path.to_owned(), pointer.to_owned())),
        Value::Array(items) => {
            for (at, item) in items.iter().enumerate() {
                find_strings(&format!("{path}[]"), &format!("{pointer}/{at}"), item, found);
            }
        }
        Value::Object(fields) => {
            for (name, value) in fields {
                let escaped = name.replace('~', "~0").replace('/', "~1");
                find_strings(&format!("{path}.{name}"), &format!("{pointer}/{escaped}"), value, found);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// The variants of the closed list at `pointer`, if there is one. It puts an unknown word there, and reads the
/// expected variants from serde's error.
fn find_variants(sample: &Value, pointer: &str, round_trip: RoundTrip) -> Option<Vec<String>> {
    let mut changed = sample.clone();
    *changed.pointer_mut(pointer).unwrap() = "word-of-tomorrow".into();
    let message = round_trip(&changed).err()?.to_string();
    let (_, list) = message.split_once("unknown variant `word-of-tomorrow`, expected ")?;
    // serde puts each variant in backticks.
    Some(list.split('`').skip(1).step_by(2).map(str::to_owned).collect())
}

/// The variants of each closed list, by its dotted path.
fn closed_lists() -> BTreeMap<String, BTreeSet<String>> {
    let mut lists: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (name, round_trip, samples) in load_formats() {
        if OPEN_FORMATS.contains(&name) {
            continue;
        }
        for sample in samples {
            let mut positions = Vec::new();
            find_strings(name, "", &sample, &mut positions);
            for (path, pointer) in positions {
                if let Some(variants) = find_variants(&sample, &pointer, round_trip) {
                    lists.entry(path).or_default().extend(variants);
                }
            }
        }
    }
    lists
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
    collect_lost_fields("x", &sample, &round_trip::<Later>(&sample).unwrap(), &mut found);
    assert_eq!(found, ["x.gone is gone", "x.name is gone"]);
    found.clear();
    let retyped = serde_json::json!({ "name": "node1", "votes": true, "gone": 1 });
    collect_lost_fields("x", &sample, &retyped, &mut found);
    assert_eq!(found, ["x.votes was \"yes\" and is true"]);
    assert!(closed_lists()["ledger.data.is"].contains("member"), "closed lists are seen");
}

/// An older program refuses the whole file, or the whole claim, because of one unknown word.
#[test]
fn no_closed_list_has_a_word_more_than_when_it_was_released() {
    let released: BTreeMap<String, BTreeSet<String>> =
        serde_json::from_str(&sample(FIRST, "closed.json")).unwrap();
    for (path, words) in closed_lists() {
        let Some(known) = released.get(&path) else {
            panic!("{path} takes only {words:?}: give the list a word for \"unknown\" (#[serde(other)])");
        };
        assert_eq!(
            &words, known,
            "{path} is a closed list, and older programs refuse what is new in it: say it in a new field, or under a new key"
        );
    }
}
