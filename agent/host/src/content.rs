//! A snapshot of a file or symlink (bytes, mode and owner, or link target), kept so that a host change can be
//! undone.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};

/// The bytes of a file. `Debug` shows only the length, because an fstab may hold the password of a network share.
///
/// Serialised as `{"text": …}` when it is UTF-8 and `{"base64": …}` otherwise; that form reveals the
/// content, so it belongs only in the journal of host changes.
#[derive(Clone, PartialEq, Eq)]
pub struct Content(Vec<u8>);

impl Content {
    pub fn new(bytes: impl Into<Vec<u8>>) -> Self {
        Self(bytes.into())
    }

    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn text(&self) -> Option<&str> {
        std::str::from_utf8(&self.0).ok()
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Encoded {
    Text(String),
    Base64(String),
}

impl Serialize for Content {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.text() {
            Some(text) => Encoded::Text(text.to_owned()),
            None => Encoded::Base64(BASE64.encode(&self.0)),
        }
        .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Content {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Encoded::deserialize(deserializer)? {
            Encoded::Text(text) => Ok(Self(text.into_bytes())),
            Encoded::Base64(text) => BASE64.decode(text).map(Self).map_err(serde::de::Error::custom),
        }
    }
}

/// A file or a symbolic link, with everything needed to put it back. Times and extended attributes are not
/// kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FileState {
    File {
        content: Content,
        mode: u32,
        uid: u32,
        gid: u32,
    },
    Link {
        /// The link's target, as written in it.
        target: String,
    },
}

impl FileState {
    /// A link to `/dev/null`, which switches a unit or a file off for systemd and the zram generator.
    pub fn null_link() -> Self {
        FileState::Link { target: "/dev/null".into() }
    }

    /// The text of a regular file that is UTF-8.
    pub fn text(&self) -> Option<&str> {
        match self {
            FileState::File { content, .. } => content.text(),
            FileState::Link { .. } => None,
        }
    }

    /// Whether it switches a unit off: a link to `/dev/null`, or an empty file.
    pub fn masks(&self) -> bool {
        match self {
            FileState::File { content, .. } => content.bytes().is_empty(),
            FileState::Link { target } => target == "/dev/null",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_survive_the_journal_whatever_they_are_and_debug_does_not_show_them() {
        for bytes in [b"plain\n".to_vec(), vec![0xff, 0, 0x80]] {
            let state = FileState::File { content: Content::new(bytes), mode: 0o640, uid: 0, gid: 4 };
            let text = serde_json::to_string(&state).unwrap();
            assert_eq!(serde_json::from_str::<FileState>(&text).unwrap(), state);
        }
        let secret =
            FileState::File { content: Content::new("password=hunter2"), mode: 0o600, uid: 0, gid: 0 };
        assert!(!format!("{secret:?}").contains("hunter2"));
    }
}
