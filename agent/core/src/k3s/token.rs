//! The forms of a k3s token: short, full with the CA's hash, and kubeadm's bootstrap form.

use ring::digest::{SHA256, digest};

use crate::identity::token::is_bootstrap;
use crate::types::{CaHash, Secret};

/// Why k3s would misread a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PasswordError {
    /// k3s treats an empty token as no token, and a server without one may run alone.
    #[error("a k3s token must not be empty")]
    Empty,
    /// A text that begins with `K10` is always read as the full form.
    #[error("a k3s password must not begin with K10: k3s reads that as a full token")]
    LooksFull,
    /// A server token of bootstrap shape breaks the joins of other servers.
    #[error("a k3s password must not have the shape of a bootstrap token")]
    LooksBootstrap,
    /// k3s trims what it reads from the file, and a line break would cut it.
    #[error("a k3s password must not begin or end with white space, nor hold control characters")]
    Unprintable,
}

/// Checks that k3s reads a password literally.
pub fn check_password(password: &Secret) -> Result<(), PasswordError> {
    let text = password.expose();
    if text.is_empty() {
        return Err(PasswordError::Empty);
    }
    if text.starts_with("K10") {
        return Err(PasswordError::LooksFull);
    }
    if is_bootstrap(text) {
        return Err(PasswordError::LooksBootstrap);
    }
    if text.trim() != text || text.chars().any(char::is_control) {
        return Err(PasswordError::Unprintable);
    }
    Ok(())
}

/// `K10<hash>::server:<password>`: the token with which a server joins.
pub fn full_server_token(ca: &CaHash, password: &Secret) -> Secret {
    Secret::new(format!("K10{ca}::server:{}", password.expose()))
}

/// `K10<hash>::node:<password>`: the token with which an agent joins.
pub fn full_agent_token(ca: &CaHash, password: &Secret) -> Secret {
    Secret::new(format!("K10{ca}::node:{}", password.expose()))
}

/// The form of a token, without its secret part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenForm {
    /// Only white space, which k3s treats as no token.
    Empty,
    /// A bare password, which joins any cluster that answers.
    Short,
    /// Pins this CA.
    Full {
        ca: CaHash,
        /// `server` or `node`.
        user: String,
    },
    /// kubeadm's form: joins agents only.
    Bootstrap,
    /// Begins like a full token, but is malformed.
    Broken,
}

/// The non-secret facts of a token file: its form, and k3s's name for its password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenFile {
    pub form: TokenForm,
    /// First 12 hexadecimal characters of the SHA-256 of the password: the name under which k3s keeps its
    /// bootstrap data.
    pub password_hash12: String,
}

impl TokenFile {
    /// Reads the content of a token file as k3s does: white space around it is dropped.
    pub fn parse(content: &str) -> Self {
        let text = content.trim();
        let (form, password) = split_form_and_password(text);
        let mut password_hash12 = hex::encode(digest(&SHA256, password.as_bytes()));
        password_hash12.truncate(12);
        Self { form, password_hash12 }
    }

    /// The password in a token file.
    pub fn password(content: &str) -> Secret {
        Secret::new(split_form_and_password(content.trim()).1.to_owned())
    }

    /// Maps the pinned CA hash, which only the full form has.
    pub fn map_ca(mut self, map: impl FnOnce(CaHash) -> CaHash) -> Self {
        if let TokenForm::Full { ca, user } = self.form {
            self.form = TokenForm::Full { ca: map(ca), user };
        }
        self
    }
}

fn split_form_and_password(text: &str) -> (TokenForm, &str) {
    if text.is_empty() {
        return (TokenForm::Empty, text);
    }
    if let Some(rest) = text.strip_prefix("K10") {
        let Some((hash, credentials)) = rest.split_once("::") else { return (TokenForm::Broken, text) };
        let Ok(ca) = hash.parse::<CaHash>() else { return (TokenForm::Broken, text) };
        if is_bootstrap(credentials) {
            return (TokenForm::Bootstrap, credentials);
        }
        return match credentials.split_once(':') {
            Some((user, password)) if !password.is_empty() => {
                (TokenForm::Full { ca, user: user.to_owned() }, password)
            }
            _ => (TokenForm::Broken, text),
        };
    }
    if is_bootstrap(text) { (TokenForm::Bootstrap, text) } else { (TokenForm::Short, text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ca() -> CaHash {
        CaHash::from_digest(&[0xab; 32])
    }

    #[test]
    fn every_form_is_told_apart() {
        let password = Secret::new("0123456789abcdef".into());
        let full = full_server_token(&ca(), &password);
        let hash = "ab".repeat(32);
        let cases = [
            ("", TokenForm::Empty),
            (" \n", TokenForm::Empty),
            ("0123456789abcdef\n", TokenForm::Short),
            (full.expose(), TokenForm::Full { ca: ca(), user: "server".into() }),
            (&format!("K10{hash}::node:x"), TokenForm::Full { ca: ca(), user: "node".into() }),
            (&format!("K10{hash}::node:"), TokenForm::Broken),
            (&format!("K10{hash}"), TokenForm::Broken),
            ("K10abc::server:x", TokenForm::Broken),
            ("abcdef.0123456789abcdef", TokenForm::Bootstrap),
            (&format!("K10{hash}::abcdef.0123456789abcdef"), TokenForm::Bootstrap),
        ];
        for (text, form) in cases {
            assert_eq!(TokenFile::parse(text).form, form, "{text}");
        }
    }

    #[test]
    fn short_and_full_form_of_one_password_have_one_hash() {
        let password = Secret::new("correct-horse-battery".into());
        let short = TokenFile::parse(password.expose());
        let full = TokenFile::parse(full_server_token(&ca(), &password).expose());
        assert_eq!(short.password_hash12, full.password_hash12);
        assert_eq!(short.password_hash12.len(), 12);
    }

    #[test]
    fn passwords_that_k3s_would_misread_are_refused() {
        let check = |text: &str| check_password(&Secret::new(text.into()));
        assert_eq!(check(""), Err(PasswordError::Empty));
        assert_eq!(check("K10something"), Err(PasswordError::LooksFull));
        assert_eq!(check("abcdef.0123456789abcdef"), Err(PasswordError::LooksBootstrap));
        assert_eq!(check("two lines\nof it"), Err(PasswordError::Unprintable));
        assert_eq!(check("0123456789abcdef"), Ok(()));
    }
}
