//! Output for a person at a terminal.

pub(super) mod follow;
pub(super) mod screen;
