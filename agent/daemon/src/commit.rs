//! The git commit that this binary was built from. `main` passes it in, so that a new commit recompiles no library.

use std::sync::OnceLock;

static COMMIT: OnceLock<&str> = OnceLock::new();

pub fn set(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

pub fn get() -> Option<&'static str> {
    COMMIT.get().copied()
}
