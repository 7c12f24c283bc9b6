//! The version number of a stored format.

use serde::{Deserialize, Serialize};

/// A field that is written as `CURRENT`, and that refuses to read a higher number. Use it with `#[serde(default)]`,
/// because version 1 of each format had no number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct FormatVersion<const CURRENT: u32>;

impl<const CURRENT: u32> TryFrom<u32> for FormatVersion<CURRENT> {
    type Error = String;

    fn try_from(version: u32) -> Result<Self, String> {
        if version > CURRENT {
            return Err(format!("version {version} of this format needs a newer Muster"));
        }
        Ok(Self)
    }
}

impl<const CURRENT: u32> From<FormatVersion<CURRENT>> for u32 {
    fn from(_: FormatVersion<CURRENT>) -> Self {
        CURRENT
    }
}
