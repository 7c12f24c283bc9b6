//! The types in `registries.yaml`. k3s does not load a file in which a value has another type.

use muster_core::types::brief;
use serde_json::Value;

use self::Type::{Boolean, Fields, List, Map, Text};

enum Type {
    /// Go's YAML reader also takes a number or a boolean as text.
    Text,
    Boolean,
    /// A list of texts.
    List,
    /// A mapping with any keys.
    Map(&'static Type),
    /// A mapping whose other keys are ignored.
    Fields(&'static [(&'static str, Type)]),
}

const AUTH: Type =
    Fields(&[("username", Text), ("password", Text), ("auth", Text), ("identity_token", Text)]);
const TLS: Type =
    Fields(&[("ca_file", Text), ("cert_file", Text), ("key_file", Text), ("insecure_skip_verify", Boolean)]);
const DOCUMENT: Type = Fields(&[
    ("mirrors", Map(&Fields(&[("endpoint", List), ("rewrite", Map(&Text))]))),
    ("configs", Map(&Fields(&[("auth", AUTH), ("tls", TLS)]))),
    ("auths", Map(&AUTH)),
]);

/// Describes the first value of a wrong type, without quoting it.
pub(super) fn find_wrong_type(document: &Value) -> Option<String> {
    find_mismatch(document, &DOCUMENT, "")
}

/// `place` is the path of keys that leads to `value`, such as `mirrors: docker.io: `.
fn find_mismatch(value: &Value, wanted: &Type, place: &str) -> Option<String> {
    let place_of_child = |key: &str| format!("{place}{}: ", brief(key));
    match (wanted, value) {
        (_, Value::Null) | (Text | Boolean, Value::Bool(_)) | (Text, Value::String(_) | Value::Number(_)) => {
            None
        }
        (List, Value::Array(items)) => {
            items.iter().find_map(|item| find_mismatch(item, &Text, &place_of_child("an item")))
        }
        (Map(inner), Value::Object(map)) => {
            map.iter().find_map(|(key, value)| find_mismatch(value, inner, &place_of_child(key)))
        }
        (Fields(fields), Value::Object(_)) => {
            fields.iter().find_map(|(key, inner)| find_mismatch(&value[key], inner, &place_of_child(key)))
        }
        (Text, _) => Some(format!("{place}k3s needs text here. Put it in quotes")),
        (Boolean, _) => Some(format!("{place}k3s needs true or false here, without quotes")),
        (List, _) => Some(format!("{place}k3s needs a list here. Put it in [brackets]")),
        (Map(_) | Fields(_), _) => Some(format!("{place}k3s needs entries of the form key: value here")),
    }
}
