//! Checks whether the database holds a cluster's keys, and whether they belong to this machine's token. k3s saves
//! the keys, encrypted with the token, in a row named `/bootstrap/<hash of the token>`.

use muster_core::database::Keys;
use muster_core::identity::token::is_bootstrap;

/// The prefix of the names of all rows with keys.
const PREFIX: &str = "/bootstrap/";

/// The newest version of one bootstrap row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BootstrapRow {
    pub name: String,
    pub deleted: bool,
    /// Whether the row holds keys. An empty row is the lock of a k3s that is creating the cluster.
    pub filled: bool,
}

/// The part of a token that k3s encrypts with, after the CA hash and the user. `None` if k3s refuses the
/// token.
fn normalised(token: &str) -> Option<&str> {
    let secret = match token.strip_prefix("K10") {
        None => token,
        Some(rest) => rest.split_once("::").map_or(rest, |(_, secret)| secret).split_once(':')?.1,
    };
    (!secret.is_empty() && !is_bootstrap(secret)).then_some(secret)
}

/// The name of the row with the keys that this text encrypts.
fn row_of(text: &str) -> String {
    let sum = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    format!("{PREFIX}{}", hex::encode(&sum.as_ref()[..6]))
}

/// Classifies the keys in these rows for a k3s with this token. `None` if k3s refuses the token.
pub(super) fn of(token: &str, rows: &[BootstrapRow]) -> Option<Keys> {
    let own = row_of(normalised(token)?);
    // k3s also accepts, and re-encrypts, keys that its early releases saved with an empty token or with the whole
    // text of the token.
    let early = [row_of(""), row_of(token)];
    let there: Vec<_> = rows.iter().filter(|row| !row.deleted && row.name.starts_with(PREFIX)).collect();
    Some(match there.iter().find(|row| row.name == own) {
        Some(row) if row.filled => Keys::Saved,
        Some(_) => Keys::Begun,
        None if there.is_empty() => Keys::None,
        None if there.iter().any(|row| row.filled && early.contains(&row.name)) => Keys::Saved,
        None => Keys::Foreign,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(text: &str, deleted: bool, filled: bool) -> BootstrapRow {
        BootstrapRow { name: row_of(text), deleted, filled }
    }

    #[test]
    fn the_row_is_named_after_the_secret_alone() {
        assert_eq!(row_of(""), "/bootstrap/e3b0c44298fc");
        for token in ["secret", "K10abc::server:secret", "K10::server:secret", "K10:::secret"] {
            assert_eq!(normalised(token), Some("secret"), "{token}");
        }
        assert_eq!(normalised("a:b::c"), Some("a:b::c"));
        assert_eq!(normalised("K10abc::server:a:b"), Some("a:b"));
        for token in
            ["", "K10abc::server:", "K10abc", "abcdef.0123456789abcdef", "K10x::abcdef.0123456789abcdef"]
        {
            assert_eq!(normalised(token), None, "{token}");
        }
    }

    #[test]
    fn the_keys_are_told_apart() {
        let of = |rows: &[BootstrapRow]| of("K10abc::server:secret", rows).unwrap();
        assert_eq!(of(&[]), Keys::None);
        assert_eq!(of(&[row("secret", true, true)]), Keys::None);
        assert_eq!(of(&[row("secret", false, false)]), Keys::Begun);
        assert_eq!(of(&[row("secret", false, true)]), Keys::Saved);
        assert_eq!(of(&[row("other", false, true)]), Keys::Foreign);
        assert_eq!(of(&[row("other", false, false)]), Keys::Foreign);
        assert_eq!(of(&[row("other", true, true), row("secret", false, true)]), Keys::Saved);
        assert_eq!(of(&[row("", false, true)]), Keys::Saved);
        assert_eq!(of(&[row("K10abc::server:secret", false, true)]), Keys::Saved);
    }
}
