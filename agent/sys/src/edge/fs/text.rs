//! Text files in every form in which people and programs save them: with a byte order mark, in UTF-16, with
//! the line ends of another system.
//!
//! All files that people write are decoded here. Errors name the line and the column, never the content,
//! because the file may contain a secret.

use std::fs::{Metadata, OpenOptions};
use std::io::{Error, ErrorKind, Read, Result};
use std::path::Path;

use zeroize::Zeroizing;

use crate::edge::os::{self, OpenOptionsExt};

/// The longest file that a person writes, in bytes. A longer one is a mistake.
pub const MAX_TEXT_BYTES: usize = 1 << 20;

/// Bytes that are not text. Errors never quote them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotText {
    /// A byte that is not valid UTF-8: usually a letter in Latin-1 or a Windows code page.
    #[error("line {line}, column {column} has a character that is not UTF-8. Save the file as UTF-8")]
    Encoding {
        line: usize,
        /// Character in that line, counted from 1.
        column: usize,
    },
    /// Zero bytes: a program, an archive, UTF-16 without a byte order mark, or a block that the disk lost.
    #[error("it is not a text file")]
    Binary,
}

impl From<NotText> for Error {
    fn from(error: NotText) -> Self {
        Self::new(ErrorKind::InvalidData, error)
    }
}

/// Decodes UTF-8, or UTF-16 with its byte order mark. The mark is dropped, and every line ends in `\n`.
pub fn decode(bytes: &[u8]) -> std::result::Result<String, NotText> {
    // This decoder switches to UTF-16 if it finds that byte order mark.
    let (decoded, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    let text = normalize_line_ends(&Zeroizing::new(decoded.into_owned()));
    if text.contains('\0') {
        return Err(NotText::Binary);
    }
    if !has_errors {
        return Ok(text);
    }

    let valid = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
    let line = valid.matches('\n').count() + 1;
    let column = valid.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
    Err(NotText::Encoding { line, column })
}

/// Converts CR and CRLF to LF. The string is allocated at its full size, so that growing it leaves no copy of a
/// secret in memory.
fn normalize_line_ends(original: &str) -> String {
    let mut text = String::with_capacity(original.len());
    let mut after_return = false;
    for c in original.chars() {
        match c {
            '\r' => text.push('\n'),
            '\n' if after_return => {}
            c => text.push(c),
        }
        after_return = c == '\r';
    }
    text
}

/// Reads a text file up to this length; `None` if there is none. A link to `/dev/null` is an empty file.
pub fn read(path: &Path, max_bytes: usize) -> Result<Option<String>> {
    read_if(path, max_bytes, |_| true)
}

/// As [`read`], if `accepts` accepts the metadata of the open file; otherwise `None`.
pub fn read_if(
    path: &Path,
    max_bytes: usize,
    accepts: impl FnOnce(&Metadata) -> bool,
) -> Result<Option<String>> {
    let Some((bytes, has_more)) = read_bytes(path, max_bytes, accepts)? else {
        return Ok(None);
    };
    if has_more {
        let message = format!("it is longer than {max_bytes} bytes. Is this the right file?");
        return Err(Error::new(ErrorKind::FileTooLarge, message));
    }
    Ok(Some(decode(&bytes)?))
}

/// As [`read`], but returns the first complete lines of a longer file, and whether there is more.
pub fn read_beginning(path: &Path, max_bytes: usize) -> Result<Option<(String, bool)>> {
    let Some((mut bytes, has_more)) = read_bytes(path, max_bytes, |_| true)? else {
        return Ok(None);
    };
    if has_more {
        let mut end = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        // In little-endian UTF-16, a line end is `\n` followed by a zero byte.
        let is_big_endian = bytes.starts_with(&[0xfe, 0xff]);
        if bytes.get(end) == Some(&0) && !is_big_endian {
            end += 1;
        }
        bytes.truncate(end);
    }
    Ok(Some((decode(&bytes)?, has_more)))
}

/// The file's first bytes, and whether it has more. `None` if the file is missing or not acceptable.
fn read_bytes(
    path: &Path,
    max_bytes: usize,
    accepts: impl FnOnce(&Metadata) -> bool,
) -> Result<Option<(Vec<u8>, bool)>> {
    // Without O_NONBLOCK a pipe in the place of the file would block the reader.
    let opened = OpenOptions::new().read(true).custom_flags(os::O_NONBLOCK).open(path);
    let Some(file) = super::if_found(opened)? else { return Ok(None) };
    let metadata = file.metadata()?;
    if metadata.is_dir() {
        return Err(Error::from_raw_os_error(libc::EISDIR));
    }
    if !metadata.is_file() && !os::is_null(&metadata) {
        return Err(Error::other("it is not a regular file"));
    }
    if !accepts(&metadata) {
        return Ok(None);
    }
    let mut bytes = Vec::new();
    file.take(max_bytes as u64 + 1).read_to_end(&mut bytes)?;
    let has_more = bytes.len() > max_bytes;
    bytes.truncate(max_bytes);
    Ok(Some((bytes, has_more)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn utf16_of(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn one_text_however_it_was_saved() {
        let plain = "servers = 3\nzone = \"Köln\"\n";
        let windows = plain.replace('\n', "\r\n");
        for (how, bytes) in [
            ("plain", plain.as_bytes().to_vec()),
            ("with a mark", [b"\xef\xbb\xbf".as_slice(), plain.as_bytes()].concat()),
            ("windows line ends", windows.clone().into_bytes()),
            ("old line ends", plain.replace('\n', "\r").into_bytes()),
            ("UTF-16", utf16_of(&format!("\u{feff}{windows}"), u16::to_le_bytes)),
            ("UTF-16, the other way round", utf16_of(&format!("\u{feff}{plain}"), u16::to_be_bytes)),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(plain), "{how}");
        }
    }

    #[test]
    fn what_is_no_text_is_named_by_its_place() {
        for (bytes, wanted) in [
            (b"a = 1\r\nzone = \"K\xf6ln\"".as_slice(), NotText::Encoding { line: 2, column: 10 }),
            (b"\xe4", NotText::Encoding { line: 1, column: 1 }),
            (b"\xff\xfea\0b", NotText::Encoding { line: 1, column: 2 }),
            (b"\xff\xfe\0\xd8a\0", NotText::Encoding { line: 1, column: 1 }),
            (b"a\0b\0", NotText::Binary),
            (b"\x7fELF\x02\x01\x01\0\0\0\0\0", NotText::Binary),
            (b"abcdefgh\0\0\0\0", NotText::Binary),
            (b"\xff\xfea\0\0\0", NotText::Binary),
        ] {
            assert_eq!(decode(bytes), Err(wanted), "{bytes:?}");
        }
    }

    #[test]
    fn a_file_has_a_bound_and_must_be_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let put = |content: &[u8]| crate::edge::fs::write_volatile(&path, content, 0o644).unwrap();
        assert_eq!(read(&path, 9).unwrap(), None);
        put(b"one\ntwo\nthree\n");
        assert_eq!(read(&path, 14).unwrap().as_deref(), Some("one\ntwo\nthree\n"));
        assert_eq!(
            read(&path, 13).unwrap_err().to_string(),
            "it is longer than 13 bytes. Is this the right file?"
        );
        assert_eq!(read_beginning(&path, 14).unwrap(), Some(("one\ntwo\nthree\n".into(), false)));
        assert_eq!(read_beginning(&path, 13).unwrap(), Some(("one\ntwo\n".into(), true)));
        put(&utf16_of("\u{feff}one\ntwo\nthree\n", u16::to_le_bytes));
        assert_eq!(read_beginning(&path, 19).unwrap(), Some(("one\ntwo\n".into(), true)));
        assert_eq!(read(directory.path(), 9).unwrap_err().kind(), ErrorKind::IsADirectory);
        assert_eq!(read(Path::new("/dev/null"), 9).unwrap().as_deref(), Some(""));
        assert!(read(Path::new("/dev/zero"), 9).is_err());
    }

    proptest! {
        #[test]
        fn any_bytes_are_text_or_named(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            if let Ok(text) = decode(&bytes) {
                prop_assert!(!text.contains(['\r', '\0']));
            }
        }
    }
}
