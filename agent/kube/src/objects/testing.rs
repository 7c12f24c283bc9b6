//! Objects for tests.

use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::Object;
use crate::NodeInfo;

/// Adds the metadata that every stored object has.
pub fn stored<K: Object>(mut object: Value) -> K {
    for (field, value) in [("name", "test"), ("namespace", "n"), ("uid", "u0"), ("resourceVersion", "1")] {
        if object["metadata"][field].is_null() {
            object["metadata"][field] = value.into();
        }
    }
    K::parse(object.to_string().as_bytes()).unwrap()
}

impl<'de> Deserialize<'de> for NodeInfo {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::parse(Value::deserialize(from)?.to_string().as_bytes()).map_err(serde::de::Error::custom)
    }
}
