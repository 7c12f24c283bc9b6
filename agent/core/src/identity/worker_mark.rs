//! The annotation by which the servers know a worker from its Node, also while the worker is off.

use std::collections::BTreeMap;
use std::fmt;

use crate::types::NodeId;
use crate::types::labels::WORKER;

/// Written as `IDENTITY/TOKEN_ID`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkerMark {
    pub identity: NodeId,
    /// The public ID of the cluster token with which a server ran when it heard the worker. It tells the marks from
    /// before a leak, which may be an attacker's, from later ones.
    pub token_id: String,
}

impl WorkerMark {
    /// The mark among a Node's annotations. One that cannot be parsed counts as none, so the servers replace it.
    pub fn find(annotations: &BTreeMap<String, String>) -> Option<Self> {
        let (identity, token_id) = annotations.get(WORKER)?.split_once('/')?;
        Some(Self { identity: identity.parse().ok()?, token_id: token_id.to_owned() })
    }
}

impl fmt::Display for WorkerMark {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.identity.as_str(), self.token_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::founding::testing::id;

    #[test]
    fn a_mark_is_read_as_it_was_written_and_other_text_is_none() {
        let read = |text: &str| WorkerMark::find(&[(WORKER.to_owned(), text.to_owned())].into());
        let mark = WorkerMark { identity: id(4), token_id: "0a1b2c3d".to_owned() };

        assert_eq!(read(&mark.to_string()), Some(mark));
        for text in ["", id(4).as_str(), "node4/0a1b2c3d"] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
