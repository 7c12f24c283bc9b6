//! A fact with three states: present, absent, or unknown.

use std::borrow::Cow;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The result of reading a fact. `Unknown` is never treated as `Absent`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Known<T> {
    Yes(T),
    /// The value was checked for and is absent.
    Absent,
    /// The value could not be determined. Nothing irreversible may follow from this.
    Unknown(Unread),
}

/// A failed read, with its subject and cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("cannot read {what}: {cause}")]
pub struct Unread {
    /// The subject, such as `the ledger /var/lib/muster/ledger.json`.
    pub what: Cow<'static, str>,
    /// The cause, as the system reported it.
    pub cause: Cow<'static, str>,
}

impl Unread {
    /// A cause that is not one of our constants often comes from another program, so it goes through [`brief`].
    pub fn new(what: impl Into<Cow<'static, str>>, cause: impl Into<Cow<'static, str>>) -> Self {
        let cause = match cause.into() {
            Cow::Owned(text) => Cow::Owned(brief(&text)),
            constant @ Cow::Borrowed(_) => constant,
        };
        Self { what: what.into(), cause }
    }
}

/// Why a required fact has no value.
#[derive(Debug, thiserror::Error)]
pub enum Missing {
    #[error("{0}")]
    Absent(String),
    #[error(transparent)]
    Unknown(#[from] Unread),
}

/// Sanitises external text for one line: no line breaks or other control characters, and at most 400
/// characters.
pub fn brief(text: &str) -> String {
    const MAX_CHARS: usize = 400;
    let text = text.trim();
    // Most texts are short and plain, and need no check per character.
    if text.len() <= MAX_CHARS && !text.chars().any(char::is_control) {
        return text.to_owned();
    }
    shorten(text, MAX_CHARS).replace(char::is_control, " ")
}

/// Shortens a text to `max_chars` characters. It cuts out the middle, because a Go error message ends with its cause.
pub fn shorten(text: &str, max_chars: usize) -> String {
    let length = text.chars().count();
    if length <= max_chars {
        return text.to_owned();
    }
    let head = text.chars().take(max_chars.saturating_sub(1) / 2);
    let tail = text.chars().skip(length - max_chars / 2);
    head.chain(['…']).chain(tail).collect()
}

/// Like `?`, in a function that returns [`Known`]: gives an `Option`, and returns early if the fact is unknown.
#[macro_export]
macro_rules! try_known {
    ($known:expr) => {
        match $known.into_result() {
            Ok(value) => value,
            Err(unread) => return $crate::types::Known::Unknown(unread),
        }
    };
}

/// Like `?`, in a function that returns [`Known`]: gives the value, and returns early if it is absent or unknown.
#[macro_export]
macro_rules! try_yes {
    ($known:expr) => {
        match $crate::try_known!($known) {
            Some(value) => value,
            None => return $crate::types::Known::Absent,
        }
    };
}

impl<T> Known<T> {
    /// Builds `Unknown` from a subject and a cause, which [`Unread::new`] sanitises.
    pub fn unknown(what: impl Into<Cow<'static, str>>, cause: impl Into<Cow<'static, str>>) -> Self {
        Known::Unknown(Unread::new(what, cause))
    }

    /// The result of reading `what`: an error makes it unknown.
    pub fn of_result(what: impl Into<Cow<'static, str>>, result: Result<T, impl fmt::Display>) -> Self {
        result.map_or_else(|error| Self::unknown(what, error.to_string()), Known::Yes)
    }

    /// The value or `None`, and an error if it is unknown.
    pub fn into_result(self) -> Result<Option<T>, Unread> {
        match self {
            Known::Yes(value) => Ok(Some(value)),
            Known::Absent => Ok(None),
            Known::Unknown(unread) => Err(unread),
        }
    }

    /// Returns the value, or an error: the message `absent` if there is no value, or else the failed read.
    pub fn required(self, absent: &str) -> Result<T, Missing> {
        self.into_result()?.ok_or_else(|| Missing::Absent(absent.to_owned()))
    }

    /// Returns the value, and treats a failed read as absent. `_because` documents why that is harmless.
    pub fn assume_absent(self, _because: &'static str) -> Option<T> {
        self.into_result().unwrap_or_default()
    }

    /// Falls back to `other` if the value is absent. An unknown value stays unknown.
    pub fn or_else(self, other: impl FnOnce() -> Self) -> Self {
        if self.is_absent() { other() } else { self }
    }

    /// The value, if it is known to be there.
    pub fn yes(&self) -> Option<&T> {
        match self {
            Known::Yes(value) => Some(value),
            Known::Absent | Known::Unknown(_) => None,
        }
    }

    /// True only if the value was checked for and is absent.
    pub fn is_absent(&self) -> bool {
        matches!(self, Known::Absent)
    }

    pub fn is_unknown(&self) -> bool {
        matches!(self, Known::Unknown(_))
    }

    /// Maps the value, and keeps `Absent` and `Unknown`.
    pub fn map<U>(self, f: impl FnOnce(T) -> U) -> Known<U> {
        Known::Yes(f(try_yes!(self)))
    }

    /// Chains a second look-up that depends on the value.
    pub fn and_then<U>(self, f: impl FnOnce(T) -> Known<U>) -> Known<U> {
        f(try_yes!(self))
    }

    pub fn as_ref(&self) -> Known<&T> {
        match self {
            Known::Yes(value) => Known::Yes(value),
            Known::Absent => Known::Absent,
            Known::Unknown(unread) => Known::Unknown(unread.clone()),
        }
    }
}

/// A fact that was not read is unknown, never absent.
impl<T> Default for Known<T> {
    fn default() -> Self {
        Self::unknown("this fact", "not looked at yet")
    }
}
