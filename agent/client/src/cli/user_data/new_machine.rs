//! What user-data and invitations have in common.

pub const CONFIG_FILE: &str = "/etc/muster/muster.toml";
pub const TOKEN_FILE: &str = "/etc/muster/token";

/// Quotes a word for the shell.
pub fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "'\\''"))
}
