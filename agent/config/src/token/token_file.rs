//! Reads and saves token files, and detects text that people leave around a token: quotes, a variable's name, the text
//! of an example.

use std::fs::OpenOptions;
use std::io::{self, Read, Write};
use std::path::Path;

use muster_core::identity::token;
use muster_core::types::Secret;
use muster_sys::edge::fs::{self, text};
use muster_sys::edge::os::{self, MetadataExt, OpenOptionsExt};
use zeroize::Zeroizing;

use crate::sources::trust::{InsecurePermissions, Trusted};

pub enum TokenText {
    Absent,
    Unreadable(io::Error),
    /// Others can read or replace the file, so it was not read. The number is its mode.
    InsecureMode(u32),
    Text(Zeroizing<String>),
}

pub enum TokenUnread {
    Absent,
    InsecurePermissions(InsecurePermissions),
    Failed(io::Error),
}

/// Reads a local secret. A wrong owner or group is ignored here, because loading the configuration reports it.
pub fn read_token(path: &Path) -> TokenText {
    match read(path, Trusted::of_this_machine()) {
        Ok((text, _)) => TokenText::Text(text),
        Err(TokenUnread::Absent) => TokenText::Absent,
        Err(TokenUnread::Failed(error)) => TokenText::Unreadable(error),
        Err(TokenUnread::InsecurePermissions(_)) => {
            let metadata = fs::known_metadata(path).assume_absent("the mode is only shown");
            TokenText::InsecureMode(metadata.map_or(0, |metadata| metadata.mode() & 0o7777))
        }
    }
}

/// Reads a secret from a regular file that is neither world-readable nor world-writable, checked on the open
/// descriptor. An untrusted owner or group does not stop the read, and is returned with the text.
pub fn read(
    path: &Path,
    trusted: Trusted,
) -> Result<(Zeroizing<String>, Option<InsecurePermissions>), TokenUnread> {
    // Without O_NONBLOCK a pipe in the place of the file would block Muster forever.
    let opened = OpenOptions::new().read(true).custom_flags(os::O_NONBLOCK).open(path);
    let file = opened.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => TokenUnread::Absent,
        _ => TokenUnread::Failed(error),
    })?;
    let metadata = file.metadata().map_err(TokenUnread::Failed)?;
    if !metadata.is_file() {
        return Err(TokenUnread::Failed(io::Error::other("it is not a regular file")));
    }
    let insecure = trusted.check_secret(&metadata);
    let is_world_accessible = metadata.mode() & 0o006 != 0;
    if is_world_accessible && let Some(insecure) = insecure {
        return Err(TokenUnread::InsecurePermissions(insecure));
    }
    // Two bytes for each character, because the file may be UTF-16. The 16 spare characters allow for a newline, and
    // make a longer token fail as too long instead of being cut to a valid length.
    let limit = 2 * (token::LONGEST + 16);
    let mut bytes = Zeroizing::new(Vec::with_capacity(limit));
    file.take(limit as u64).read_to_end(&mut bytes).map_err(TokenUnread::Failed)?;
    match text::decode(&bytes) {
        Ok(text) => Ok((Zeroizing::new(text), insecure)),
        Err(error) => Err(TokenUnread::Failed(error.into())),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SurroundingText {
    /// The text of an example.
    Example,
    /// An unreplaced template variable.
    Variable,
    Quotes,
    /// The name of a variable or a setting, and `=` or `:`.
    Name,
    /// The output of `muster token new` with `--output json` or `MUSTER_OUTPUT=json`.
    Json,
    /// A value that SOPS or a vault encrypted, or a reference to one.
    Encrypted,
}

impl SurroundingText {
    /// Names the mistake and its fix, for a machine that has not run with this token yet. The caller prefixes the
    /// subject.
    pub fn advice_for_new_machine(self) -> &'static str {
        match self {
            SurroundingText::Example => {
                "is the text of the example. Replace it by the output of: muster token new"
            }
            SurroundingText::Variable => {
                "is a variable that was not replaced: cloud-init and Muster replace none. Write the output of muster token new there. Only if the \
                 machines of a running cluster have this text, too, set founding = \"never\" instead"
            }
            SurroundingText::Encrypted => {
                "is still encrypted, or refers to a vault: Muster decrypts nothing, and anyone who can read that text has the token. Write the \
                 decrypted token there. Only if the machines of a running cluster have this text, too, set founding = \"never\" instead"
            }
            SurroundingText::Quotes => {
                "has quotes around it. Remove them. Only if the machines of a running cluster have them, too, set founding = \"never\" instead"
            }
            SurroundingText::Name => {
                "begins with a name and =. Remove both. Only if the machines of a running cluster have them, too, set founding = \"never\" \
                 instead"
            }
            SurroundingText::Json => {
                "is JSON, as `muster token new` prints it where MUSTER_OUTPUT=json is set. Write the text behind \"token\" alone. Only if the \
                 machines of a running cluster have the JSON, too, set founding = \"never\" instead"
            }
        }
    }

    /// The warning for a machine that already runs with this text as a part of its token. It mostly advises to
    /// leave the text, because the machine would otherwise no longer match its peers.
    pub fn warning_for_running_machine(self) -> &'static str {
        match self {
            SurroundingText::Example => "is the text of the example",
            SurroundingText::Encrypted => {
                "was never decrypted, so anyone who can read that text has the token. Replace it: muster token rotate --leaked"
            }
            SurroundingText::Variable => {
                "is a variable that was not replaced, and counts as text. Leave it: the other machines need \
                 the same token"
            }
            SurroundingText::Quotes => {
                "has quotes around it, which count as a part of it. Leave them: the other machines need the same token"
            }
            SurroundingText::Name => {
                "begins with a name and =, which count as a part of it. Leave them: the other machines need the same token"
            }
            SurroundingText::Json => {
                "is JSON, which counts as the token. Leave it: the other machines need the same token"
            }
        }
    }
}

pub fn detect_surrounding_text(text: &str) -> Option<SurroundingText> {
    let text = text.trim();
    let is_enclosed = |open: &[char], close: &[char]| {
        text.chars().count() > 1 && text.starts_with(open) && text.ends_with(close)
    };
    if is_enclosed(&['<'], &['>']) && text.contains(char::is_whitespace) {
        return Some(SurroundingText::Example);
    }
    if is_enclosed(&['{'], &['}']) && text.contains("\"token\"") {
        return Some(SurroundingText::Json);
    }
    let encrypted_prefixes = ["ENC[", "$ANSIBLE_VAULT;", "vault:v1:", "op://", "ref+vault://"];
    if encrypted_prefixes.iter().any(|prefix| text.starts_with(prefix)) {
        return Some(SurroundingText::Encrypted);
    }
    if muster_sys::template::is_unreplaced(text) {
        return Some(SurroundingText::Variable);
    }
    let has_straight_quotes = ['"', '\'', '`'].iter().any(|quote| is_enclosed(&[*quote], &[*quote]));
    let has_curly_quotes =
        is_enclosed(&['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}'], &['\u{201c}', '\u{201d}', '\u{2019}']);
    if has_straight_quotes || has_curly_quotes {
        return Some(SurroundingText::Quotes);
    }
    let (name, _) = text.split_once(['=', ':'])?;
    let name = name.trim().to_ascii_lowercase();
    let name = name.strip_prefix("export ").unwrap_or(&name).trim().replace('-', "_");
    let is_token_variable =
        ["token", "muster_token", "k3s_token", "cluster_token", "token_file"].contains(&name.as_str());
    is_token_variable.then_some(SurroundingText::Name)
}

/// Saves a new token atomically with mode 0600, never over another one.
pub fn save_new(path: &Path, token: &Secret) -> io::Result<()> {
    let directory = path.parent().unwrap_or_else(|| Path::new("/"));
    fs::create_directory(directory, 0o700)
        .map_err(|error| io::Error::new(error.io().kind(), error.io().to_string()))?;
    let mut file = tempfile::Builder::new().prefix(".muster-").tempfile_in(directory)?;
    os::set_mode(file.as_file(), 0o600)?;
    file.write_all(token.expose().as_bytes())?;
    file.write_all(b"\n")?;
    file.as_file().sync_all()?;
    match file.persist_noclobber(path) {
        Ok(_) => os::sync_directory(directory),
        // Another local process was faster, so use its token.
        Err(error) if error.error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error.error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_people_leave_around_a_token_is_seen() {
        for (text, wanted) in [
            ("0123456789abcdef0123456789abcdef", None),
            ("a=b:c/d+e==", None),
            ("\"unfinished", None),
            ("\"", None),
            ("<no-blank-in-here>", Some(SurroundingText::Variable)),
            ("${var.k3s_cluster_token}", Some(SurroundingText::Variable)),
            ("{{ cluster_token }}", Some(SurroundingText::Variable)),
            ("$K3S_CLUSTER_TOKEN", Some(SurroundingText::Variable)),
            ("$6$salt$0123456789abcdef", None),
            ("mytokenis:a-good-one", None),
            ("\"0123456789abcdef\"\n", Some(SurroundingText::Quotes)),
            ("'0123456789abcdef'", Some(SurroundingText::Quotes)),
            ("`0123456789abcdef`", Some(SurroundingText::Quotes)),
            ("\u{201c}0123456789abcdef\u{201d}", Some(SurroundingText::Quotes)),
            ("TOKEN=0123456789abcdef", Some(SurroundingText::Name)),
            ("MUSTER_TOKEN=\"0123456789abcdef\"", Some(SurroundingText::Name)),
            ("export MUSTER_TOKEN=0123456789abcdef", Some(SurroundingText::Name)),
            ("token = \"0123456789abcdef\"", Some(SurroundingText::Name)),
            ("token: 0123456789abcdef", Some(SurroundingText::Name)),
            ("{\"token\":\"muster-2026-0123456789abcdef\"}\n", Some(SurroundingText::Json)),
            ("{0123456789abcdef}", None),
            ("ENC[AES256_GCM,data:abc123def456,iv:xyz=,tag:t==,type:str]", Some(SurroundingText::Encrypted)),
            ("<replace this line: the output of muster token new>", Some(SurroundingText::Example)),
        ] {
            assert_eq!(detect_surrounding_text(text), wanted, "{text}");
        }
    }
}
