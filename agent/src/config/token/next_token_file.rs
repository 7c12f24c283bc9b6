//! The file in which a machine keeps the token that replaced the configured one.

use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

use crate::config::NextToken;
use crate::edge::fs::{self, FsError};

pub fn path(state_dir: &Path) -> PathBuf {
    state_dir.join("next-token.json")
}

/// The stored token, if it is readable. Otherwise the other machines send it again.
pub fn read(state_dir: &Path) -> Option<NextToken> {
    NextToken::parse(Zeroizing::new(fs::read_text(&path(state_dir)).ok()??).as_bytes())
}

pub fn save(state_dir: &Path, next: &NextToken) -> Result<(), FsError> {
    fs::write_atomic(&path(state_dir), &next.text(), 0o600)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::config::Stage;
    use crate::founding::testing::id;
    use crate::identity::successor;
    use crate::types::Secret;

    #[test]
    fn a_saved_token_is_read_back_and_only_its_owner_can_read_it() {
        let state = tempfile::tempdir().unwrap();
        let token =
            successor::next(&Secret::new("correct-horse-battery-staple".to_owned()), [7; 32]).unwrap();
        let next =
            NextToken { token, stage: Stage::Known, members: [id(1)].into(), made_unix: 5, leaked: true };
        assert_eq!(read(state.path()), None);
        save(state.path(), &next).unwrap();
        assert_eq!(read(state.path()), Some(next));
        assert_eq!(std::fs::metadata(path(state.path())).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
