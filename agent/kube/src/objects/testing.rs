//! Objects for tests.

use serde::de::DeserializeOwned;
use serde_json::Value;

/// Adds the metadata that every stored object has.
pub fn stored<T: DeserializeOwned>(mut object: Value) -> T {
    for (field, value) in [("name", "test"), ("namespace", "n"), ("uid", "u0"), ("resourceVersion", "1")] {
        if object["metadata"][field].is_null() {
            object["metadata"][field] = value.into();
        }
    }
    serde_json::from_value(object).unwrap()
}
