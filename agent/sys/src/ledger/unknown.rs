//! Preserves the fields that a newer Muster wrote into the ledger and this version does not know.
//!
//! An unknown field at the top two levels of the ledger is always kept. In a deeper object it is kept only while
//! that object's known fields are unchanged, because it may describe their old values.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Map, Value};

/// The ledger has depth 0, and its direct children have depth 1.
const ALWAYS_KEPT_DEPTH: u8 = 1;

/// The fields of one object that this program does not know, and those of the objects in it.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Unknown {
    fields: Map<String, Value>,
    /// The object's known fields when it was read; `None` if the unknown ones are always kept.
    known_when_read: Option<Value>,
    children: BTreeMap<String, Unknown>,
}

/// The fields may hold anything, so only their number is shown.
impl fmt::Debug for Unknown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Unknown({})", self.count())
    }
}

impl Unknown {
    /// The fields that `read` has and `known` lacks. `known` is `read` after this version has parsed and serialised it.
    pub(super) fn between(read: &Value, known: &Value) -> Self {
        Self::collect_at_depth(read, known, 0)
    }

    fn collect_at_depth(read: &Value, known: &Value, depth: u8) -> Self {
        let mut unknown = Self::default();
        let (Value::Object(read), Value::Object(fields)) = (read, known) else { return unknown };
        for (name, value) in read {
            match fields.get(name) {
                Some(known) => {
                    let children = Self::collect_at_depth(value, known, depth + 1);
                    if !children.is_empty() {
                        unknown.children.insert(name.clone(), children);
                    }
                }
                // The same as a field that is left out.
                None if value.is_null() => {}
                None => {
                    unknown.fields.insert(name.clone(), value.clone());
                }
            }
        }
        if depth > ALWAYS_KEPT_DEPTH && !unknown.fields.is_empty() {
            unknown.known_when_read = Some(known.clone());
        }
        unknown
    }

    pub(super) fn is_empty(&self) -> bool {
        self.fields.is_empty() && self.children.is_empty()
    }

    fn count(&self) -> usize {
        self.fields.len() + self.children.values().map(Unknown::count).sum::<usize>()
    }

    /// Puts the fields back into a value that is about to be written.
    pub(super) fn restore(&self, into: &mut Value) {
        let are_still_valid =
            self.known_when_read.as_ref().is_none_or(|known_when_read| known_when_read == into);
        let Value::Object(into) = into else { return };
        for (name, children) in &self.children {
            if let Some(value) = into.get_mut(name) {
                children.restore(value);
            }
        }
        if are_still_valid {
            for (name, value) in &self.fields {
                into.entry(name.clone()).or_insert_with(|| value.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_unknown_field_stays_with_what_it_spoke_of() {
        let known = json!({"version": 1, "record": {"era": 1, "data": {"is": "member"}, "peers": {"a": {"name": "x"}, "b": {"name": "y"}}}});
        let read = json!({"version": 1, "sealed": true, "none": null, "record": {"era": 1, "door": {"shut": 7},
            "data": {"is": "member", "since": 3}, "peers": {"a": {"name": "x", "zone": "z1"}, "b": {"name": "y"}}}});
        let unknown = Unknown::between(&read, &known);
        assert_eq!(format!("{unknown:?}"), "Unknown(4)");
        let mut same = known.clone();
        unknown.restore(&mut same);
        let mut expected = read.clone();
        expected.as_object_mut().unwrap().remove("none");
        assert_eq!(same, expected);

        let mut changed = json!({"version": 1, "record": {"era": 2, "data": {"is": "none"}, "peers": {"a": {"name": "x"}}}});
        unknown.restore(&mut changed);
        assert_eq!(
            changed,
            json!({"version": 1, "sealed": true, "record": {"era": 2, "door": {"shut": 7}, "data": {"is": "none"},
                "peers": {"a": {"name": "x", "zone": "z1"}}}})
        );
        assert!(Unknown::between(&known, &known).is_empty());
    }
}
