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
    pub has_keys: bool,
}

/// The secret with which k3s encrypts the keys. A token is that secret alone, or `K10<CA hash>::<user>:<secret>`.
/// `None` if k3s refuses the token, as it does with an empty secret or with one of kubeadm's bootstrap tokens.
fn extract_secret(token: &str) -> Option<&str> {
    let secret = match token.strip_prefix("K10") {
        None => token,
        Some(rest) => rest.split_once("::").map_or(rest, |(_, secret)| secret).split_once(':')?.1,
    };
    (!secret.is_empty() && !is_bootstrap(secret)).then_some(secret)
}

/// The name of the row whose keys are encrypted with `text`.
fn row_name_for(text: &str) -> String {
    let sum = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    format!("{PREFIX}{}", hex::encode(&sum.as_ref()[..6]))
}

/// Classifies the keys in these rows for a k3s with this token. `None` if k3s refuses the token.
pub(super) fn classify(token: &str, rows: &[BootstrapRow]) -> Option<Keys> {
    let own_name = row_name_for(extract_secret(token)?);
    // k3s also accepts, and re-encrypts, keys that its early releases saved with an empty token or with the whole
    // text of the token.
    let legacy_names = [row_name_for(""), row_name_for(token)];
    let live_rows: Vec<_> = rows.iter().filter(|row| !row.deleted && row.name.starts_with(PREFIX)).collect();
    Some(match live_rows.iter().find(|row| row.name == own_name) {
        Some(row) if row.has_keys => Keys::Saved,
        Some(_) => Keys::Begun,
        None if live_rows.is_empty() => Keys::None,
        None if live_rows.iter().any(|row| row.has_keys && legacy_names.contains(&row.name)) => Keys::Saved,
        None => Keys::Foreign,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(text: &str, deleted: bool, has_keys: bool) -> BootstrapRow {
        BootstrapRow { name: row_name_for(text), deleted, has_keys }
    }

    #[test]
    fn the_row_is_named_after_the_secret_alone() {
        assert_eq!(row_name_for(""), "/bootstrap/e3b0c44298fc");
        for token in ["secret", "K10abc::server:secret", "K10::server:secret", "K10:::secret"] {
            assert_eq!(extract_secret(token), Some("secret"), "{token}");
        }
        assert_eq!(extract_secret("a:b::c"), Some("a:b::c"));
        assert_eq!(extract_secret("K10abc::server:a:b"), Some("a:b"));
        for token in
            ["", "K10abc::server:", "K10abc", "abcdef.0123456789abcdef", "K10x::abcdef.0123456789abcdef"]
        {
            assert_eq!(extract_secret(token), None, "{token}");
        }
    }

    #[test]
    fn the_keys_are_told_apart() {
        let classify = |rows: &[BootstrapRow]| classify("K10abc::server:secret", rows).unwrap();
        assert_eq!(classify(&[]), Keys::None);
        assert_eq!(classify(&[row("secret", true, true)]), Keys::None);
        assert_eq!(classify(&[row("secret", false, false)]), Keys::Begun);
        assert_eq!(classify(&[row("secret", false, true)]), Keys::Saved);
        assert_eq!(classify(&[row("other", false, true)]), Keys::Foreign);
        assert_eq!(classify(&[row("other", false, false)]), Keys::Foreign);
        assert_eq!(classify(&[row("other", true, true), row("secret", false, true)]), Keys::Saved);
        assert_eq!(classify(&[row("", false, true)]), Keys::Saved);
        assert_eq!(classify(&[row("K10abc::server:secret", false, true)]), Keys::Saved);
    }
}
