//! Parses and validates the cluster token, the worker token, and the tokens of an existing k3s cluster.
//!
//! The cluster token is Muster's own secret: keys are derived from it and it never reaches k3s itself. Forms
//! that have a meaning to k3s (a full `K10...` token, a bootstrap token) are refused here, because a user who
//! writes one expects that meaning. Errors reveal nothing about the token but its length.

use std::fmt;

use zeroize::Zeroize;

use crate::types::{NodeId, Secret};

/// Minimum length of a cluster token, in characters. Encrypted gossip can be collected and tested against guesses,
/// so the token must be too long to guess.
pub const SHORTEST: usize = 16;

/// Maximum length of a token, in bytes. A longer file is not a token.
pub const LONGEST: usize = 1_024;

pub const WORKER_PREFIX: &str = "muster-worker.";

/// An invalid token. Nothing was changed; the user must provide another one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("the token is empty; copy the cluster's token, or for a new cluster run `muster token new`")]
    Empty,
    #[error(
        "the token has {found} characters, at least {SHORTEST} are needed, so that nobody can guess it; \
         copy the cluster's token, or for a new cluster run `muster token new`"
    )]
    Short { found: usize },
    #[error("the token is longer than {LONGEST} bytes: is this the right file?")]
    Long,
    /// The token contains a blank, a control character or a non-ASCII character. Two machines, or k3s, might
    /// read it differently.
    #[error(
        "the token has {what} at character {at}; only printable ASCII without blanks is allowed, and one line"
    )]
    Character {
        /// Kind of character: `a blank`, `a control character`, `a character outside ASCII`.
        what: &'static str,
        /// Position, counted from 1.
        at: usize,
    },
    #[error(
        "this is a full k3s token (K10<CA hash>::user:password): the CA hash of a cluster that does not \
         exist yet cannot be known; to keep the token of an existing cluster name its file as \
         `k3s.token-file`, and give a cluster token as well"
    )]
    FullForm,
    #[error(
        "the token starts with K10 and is not a full k3s token (K10<64 hexadecimal digits>::user:password): k3s takes every \
         token that starts with K10 for a full one"
    )]
    BrokenFullForm,
    #[error(
        "the token has the shape of a bootstrap token (six characters, a dot, sixteen characters of a-z and 0-9): k3s takes it \
         for one, and such a token cannot join servers"
    )]
    Bootstrap,
    #[error(
        "this is a worker token. It is for `token-file` of machines with role = \"agent\" or \"balancer\": set such a role here, or give this machine \
         the cluster token"
    )]
    Worker,
    /// Another kind of text given as a worker token, or a worker token that was truncated or changed.
    #[error(
        "this is not a whole worker token ({WORKER_PREFIX}, 64 hexadecimal digits, a dot and 32 more, in lower case); on a machine \
         with the cluster token, `muster token worker` prints it"
    )]
    NotWorker,
    #[error("this is a token of k3s agents (user `node`); servers need the one of user `server`")]
    AgentForm,
}

/// Parses the cluster token. Only the line ending is dropped; everything else must be valid as written.
pub fn parse(text: &str) -> Result<Secret, TokenError> {
    let token = check_single_line(text)?;
    if split_full_form(token).is_some() {
        return Err(TokenError::FullForm);
    }
    if token.starts_with("K10") {
        return Err(TokenError::BrokenFullForm);
    }
    if is_bootstrap(token) {
        return Err(TokenError::Bootstrap);
    }
    if mentions_worker_token(token) {
        return Err(TokenError::Worker);
    }
    if token.len() < SHORTEST {
        return Err(TokenError::Short { found: token.len() });
    }
    Ok(Secret::new(token.to_owned()))
}

/// A worker's credentials, `muster-worker.<64 hexadecimal digits>.<32 hexadecimal digits>`: a secret, and the ID
/// of the "directory" key, with which members sign their messages to workers.
#[derive(Clone, PartialEq, Eq)]
pub struct WorkerToken {
    text: Secret,
    directory: NodeId,
}

impl WorkerToken {
    /// `secret` is [`WORKER_PREFIX`] followed by 64 hexadecimal digits.
    pub(super) fn new(secret: &Secret, directory: NodeId) -> Self {
        let secret = secret.expose();
        // Allocate the full size: a growing string leaves copies in memory.
        let mut text = String::with_capacity(secret.len() + 1 + NodeId::LENGTH);
        text.push_str(secret);
        text.push('.');
        text.push_str(directory.as_str());
        Self { text: Secret::new(text), directory }
    }

    /// The whole text, as the user copies it.
    pub fn expose(&self) -> &str {
        self.text.expose()
    }

    /// The secret part, from which keys are derived.
    pub fn secret(&self) -> &str {
        let text = self.text.expose();
        text.rsplit_once('.').map_or(text, |(secret, _)| secret)
    }

    /// Names the token without revealing it.
    pub fn digest(&self) -> String {
        let sum = ring::digest::digest(&ring::digest::SHA256, self.secret().as_bytes());
        hex::encode(&sum.as_ref()[..16])
    }

    /// The ID of the key with which members sign their messages to workers.
    pub fn directory(&self) -> &NodeId {
        &self.directory
    }
}

impl fmt::Debug for WorkerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WorkerToken(***)")
    }
}

pub fn parse_worker(text: &str) -> Result<WorkerToken, TokenError> {
    let token = check_single_line(text)?;
    let parts = token.strip_prefix(WORKER_PREFIX).and_then(|rest| rest.split_once('.'));
    let (digits, directory) = parts.ok_or(TokenError::NotWorker)?;
    if digits.len() != 64 || !digits.bytes().all(is_lower_hex) {
        return Err(TokenError::NotWorker);
    }
    let directory = directory.parse().map_err(|_| TokenError::NotWorker)?;
    Ok(WorkerToken { text: Secret::new(token.to_owned()), directory })
}

/// Whether a text is a worker token, possibly truncated, in capitals, or with something before it.
pub fn mentions_worker_token(text: &str) -> bool {
    let prefix = WORKER_PREFIX.as_bytes();
    text.as_bytes().windows(prefix.len()).any(|part| part.eq_ignore_ascii_case(prefix))
}

/// The k3s user whose token is read from an existing cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum K3sUser {
    /// The servers': user `server`.
    Server,
    /// The agents': user `node`, or `server` where the cluster has only one token.
    Agent,
}

/// Reads the token of an existing k3s cluster, a bare password or the full `K10...` form, and returns the password.
/// That is enough, because the full form only adds the CA hash and user (`clientaccess.ParseAndValidateToken`).
/// No minimum length applies, because the existing cluster already uses this password.
pub fn parse_k3s(text: &str, user: K3sUser) -> Result<Secret, TokenError> {
    let token = check_single_line(text)?;
    if mentions_worker_token(token) {
        return Err(TokenError::Worker);
    }
    let password = if token.starts_with("K10") {
        let (token_user, password) = split_full_form(token).ok_or(TokenError::BrokenFullForm)?;
        if user == K3sUser::Server && token_user == "node" {
            return Err(TokenError::AgentForm);
        }
        password
    } else {
        token
    };
    // k3s would misread a password that itself looks like a bootstrap token or a full token.
    if is_bootstrap(password) {
        return Err(TokenError::Bootstrap);
    }
    if password.starts_with("K10") {
        return Err(TokenError::BrokenFullForm);
    }
    Ok(Secret::new(password.to_owned()))
}

/// A new cluster token without a date: 32 random bytes as 64 hexadecimal characters. The bytes are wiped.
/// It is for a single machine, where the token cannot outlive the cluster and so need not expire. A token for
/// several machines comes from [`super::TokenDate::token`].
pub fn generate(mut bytes: [u8; 32]) -> Secret {
    let token = Secret::new(hex::encode(bytes));
    bytes.zeroize();
    token
}

/// Drops the line ending, and checks that the rest is printable ASCII without blanks and not too long.
fn check_single_line(text: &str) -> Result<&str, TokenError> {
    let token = text.trim_end_matches(['\n', '\r']);
    if token.is_empty() {
        return Err(TokenError::Empty);
    }
    if token.len() > LONGEST {
        return Err(TokenError::Long);
    }
    for (index, character) in token.chars().enumerate() {
        let what = match character {
            '!'..='~' => continue,
            ' ' => "a blank",
            c if c.is_control() => "a control character",
            _ => "a character outside ASCII",
        };
        return Err(TokenError::Character { what, at: index + 1 });
    }
    Ok(token)
}

/// User and password of `K10<64 hex>::user:password`.
fn split_full_form(token: &str) -> Option<(&str, &str)> {
    let (hash, rest) = token.strip_prefix("K10")?.split_once("::")?;
    let (user, password) = rest.split_once(':')?;
    let has_ca_hash = hash.len() == 64 && hash.bytes().all(|b| b.is_ascii_hexdigit());
    (has_ca_hash && !user.is_empty() && !password.is_empty()).then_some((user, password))
}

/// Whether a token has the form `abcdef.0123456789abcdef` of kubeadm's bootstrap tokens.
pub fn is_bootstrap(token: &str) -> bool {
    let part = |text: &str, length| {
        text.len() == length && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
    };
    token.split_once('.').is_some_and(|(id, secret)| part(id, 6) && part(secret, 16))
}

pub(super) fn is_lower_hex(byte: u8) -> bool {
    byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HASH: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

    fn worker() -> String {
        format!("{WORKER_PREFIX}{HASH}.{}", &HASH[..32])
    }

    #[test]
    fn each_text_that_is_no_cluster_token_is_refused_with_its_reason() {
        let blank = |what, at| TokenError::Character { what, at };
        let cases = [
            (String::new(), TokenError::Empty),
            ("\n".into(), TokenError::Empty),
            ("\r\n".into(), TokenError::Empty),
            ("fifteen-letters".into(), TokenError::Short { found: 15 }),
            ("x".repeat(1_025), TokenError::Long),
            (format!("K10{HASH}::server:secret"), TokenError::FullForm),
            (format!("K10{HASH}::node:secret\n"), TokenError::FullForm),
            (format!("K10{HASH}"), TokenError::BrokenFullForm),
            (format!("K10{HASH}::server:"), TokenError::BrokenFullForm),
            (format!("K10{HASH}::abcdef.0123456789abcdef"), TokenError::BrokenFullForm),
            (format!("K10{}::server:secret", &HASH[1..]), TokenError::BrokenFullForm),
            ("K10 is how my long token starts".into(), blank("a blank", 4)),
            ("K10-is-how-my-long-token-starts".into(), TokenError::BrokenFullForm),
            ("abcdef.0123456789abcdef".into(), TokenError::Bootstrap),
            ("a token of many words".into(), blank("a blank", 2)),
            (" leading-blank-is-refused".into(), blank("a blank", 1)),
            ("trailing-blank-is-refused ".into(), blank("a blank", 26)),
            ("two-lines-of-token\nof-which-one-is-lost".into(), blank("a control character", 19)),
            ("a-tab-in-the-middle\tof-a-token".into(), blank("a control character", 20)),
            ("a-nul-in-the-middle\0of-a-token".into(), blank("a control character", 20)),
            ("ein-schönes-langes-wort".into(), blank("a character outside ASCII", 8)),
            ("\u{feff}byte-order-mark-first".into(), blank("a character outside ASCII", 1)),
            (worker(), TokenError::Worker),
            (worker().to_uppercase(), TokenError::Worker),
            (worker()[..40].to_owned(), TokenError::Worker),
        ];
        for (text, wanted) in cases {
            assert_eq!(parse(&text), Err(wanted), "{text:?}");
        }
    }

    #[test]
    fn a_token_is_taken_as_it_stands_without_its_line_end() {
        for text in ["sixteen-letters!", "sixteen-letters!\n", "sixteen-letters!\r\n", "sixteen-letters!\n\n"]
        {
            assert_eq!(parse(text).unwrap().expose(), "sixteen-letters!");
        }
        // A token that only resembles a bootstrap token is accepted.
        assert!(parse("abcdeF.0123456789abcdef").is_ok());
        assert!(parse("abcdef.0123456789abcdef0").is_ok());
    }

    #[test]
    fn a_new_token_is_one_and_shows_all_its_bytes() {
        let token = generate([0xab; 32]);
        assert_eq!(token.expose(), "ab".repeat(32));
        assert_eq!(parse(token.expose()), Ok(token));
    }

    #[test]
    fn of_an_existing_k3s_token_the_password_is_kept() {
        let full = |user: &str| format!("K10{HASH}::{user}:pass:word\n");
        for (text, user, wanted) in [
            ("12345\n".to_owned(), K3sUser::Server, Ok("12345")),
            (full("server"), K3sUser::Server, Ok("pass:word")),
            (full("server"), K3sUser::Agent, Ok("pass:word")),
            (full("node"), K3sUser::Agent, Ok("pass:word")),
            (full("node"), K3sUser::Server, Err(TokenError::AgentForm)),
            ("K10abc".into(), K3sUser::Server, Err(TokenError::BrokenFullForm)),
            (format!("K10{HASH}::server:K10x"), K3sUser::Server, Err(TokenError::BrokenFullForm)),
            ("abcdef.0123456789abcdef".into(), K3sUser::Agent, Err(TokenError::Bootstrap)),
            (
                format!("K10{HASH}::server:abcdef.0123456789abcdef"),
                K3sUser::Server,
                Err(TokenError::Bootstrap),
            ),
            (String::new(), K3sUser::Server, Err(TokenError::Empty)),
            (worker(), K3sUser::Agent, Err(TokenError::Worker)),
        ] {
            let found = parse_k3s(&text, user);
            assert_eq!(found.as_ref().map(Secret::expose).map_err(Clone::clone), wanted, "{text:?}");
        }
    }

    #[test]
    fn only_a_worker_token_is_a_worker_token() {
        for end in ["", "\n", "\r\n", "\n\n"] {
            let read = parse_worker(&format!("{}{end}", worker())).unwrap();
            assert_eq!(read.expose(), worker());
            assert_eq!(read.secret(), format!("{WORKER_PREFIX}{HASH}"));
            assert_eq!(read.directory().as_str(), &HASH[..32]);
            assert_eq!(format!("{read:?}"), "WorkerToken(***)");
        }
        let cut =
            (0..worker().len()).filter(|length| *length > 0).map(|length| worker()[..length].to_owned());
        let wrong = ["sixteen-letters!".to_owned(), worker().to_uppercase(), format!("{}0", worker())];
        for text in cut.chain(wrong) {
            assert_eq!(parse_worker(&text), Err(TokenError::NotWorker), "{text}");
        }
        let at = |at| Err(TokenError::Character { what: "a character outside ASCII", at });
        assert_eq!(parse_worker(&format!("\u{feff}{}", worker())), at(1));
    }

    proptest! {
        #[test]
        fn no_error_shows_the_token(canary in "[a-z0-9]{8}[ -~]{0,40}", front in "(|K10|K10[0-9a-f]{64}::server:| )") {
            let text = format!("{front}{canary}");
            let shown = |error: TokenError| format!("{error} {error:?}");
            for said in [
                parse(&text).map(|token| format!("{token:?}")).map_err(shown),
                parse_k3s(&text, K3sUser::Server).map(|token| format!("{token:?}")).map_err(shown),
                parse_worker(&text).map(|_| String::new()).map_err(shown),
            ] {
                match said {
                    Ok(shown) => prop_assert_eq!(shown, "***"),
                    Err(said) => prop_assert!(!said.contains(&canary)),
                }
            }
        }
    }
}
