//! The files in which a machine keeps the token that replaced the configured one.

use muster_core::config::{NextToken, NextWorkerToken};
use muster_sys::edge::fs::state::StateFile;

pub const FILE: StateFile<NextToken> = StateFile {
    name: "next-token.json",
    advice: "this machine then uses its token file, so first write the cluster's current token there",
    parse: NextToken::parse,
    encode: |next| Some(next.text()),
};

pub const WORKER_FILE: StateFile<NextWorkerToken> = StateFile {
    name: "next-worker-token.json",
    advice: "this machine then uses its token file, so first write the current worker token there",
    parse: NextWorkerToken::parse,
    encode: |next| Some(next.text()),
};

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use muster_core::founding::testing::id;
    use muster_core::identity::successor;
    use muster_core::types::{Known, Secret};

    use super::*;

    #[test]
    fn a_saved_token_is_read_back_and_only_its_owner_can_read_it() {
        let state = tempfile::tempdir().unwrap();
        let token =
            successor::next(&Secret::new("correct-horse-battery-staple".to_owned()), [7; 32]).unwrap();
        let next =
            NextToken { members: [id(1)].into(), workers: [id(2)].into(), ..NextToken::new(token, 5, true) };
        assert_eq!(FILE.read(state.path()), Known::Absent);
        FILE.write(state.path(), &next).unwrap();
        assert_eq!(FILE.read(state.path()), Known::Yes(next));
        assert_eq!(std::fs::metadata(FILE.path(state.path())).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
