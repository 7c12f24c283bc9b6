//! Decodes the snapshot stream of etcd's gateway.

use std::io::Write;

/// Writes the decoded snapshot to `to`. The input is JSON lines with base64 blobs, in chunks that may end
/// anywhere.
pub struct SnapshotDecoder<W> {
    to: W,
    line: Vec<u8>,
}

/// The longest line accepted. It is generous, because etcd sends 32 KiB at a time.
const MAX_LINE_BYTES: usize = 8 << 20;

impl<W: Write> SnapshotDecoder<W> {
    pub fn new(to: W) -> Self {
        Self { to, line: Vec::new() }
    }

    pub fn push(&mut self, mut bytes: &[u8]) -> std::io::Result<()> {
        while let Some(end) = memchr::memchr(b'\n', bytes) {
            self.line.extend_from_slice(&bytes[..end]);
            self.decode_line()?;
            bytes = &bytes[end + 1..];
        }
        self.line.extend_from_slice(bytes);
        if self.line.len() > MAX_LINE_BYTES {
            return Err(std::io::Error::other("etcd's answer has no lines"));
        }
        Ok(())
    }

    fn decode_line(&mut self) -> std::io::Result<()> {
        use base64::Engine;
        let line = std::mem::take(&mut self.line);
        if line.trim_ascii().is_empty() {
            return Ok(());
        }
        let part: Part = serde_json::from_slice(&line)?;
        if let Some(error) = part.error {
            return Err(std::io::Error::other(format!("etcd ended the snapshot: {error}")));
        }
        let bytes = base64::engine::general_purpose::STANDARD.decode(part.result.blob);
        self.to.write_all(&bytes.map_err(std::io::Error::other)?)
    }

    /// Decodes the last line, which may lack a newline, and flushes the output.
    pub fn finish(mut self) -> std::io::Result<()> {
        self.decode_line()?;
        self.to.flush()
    }
}

#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct Part {
    result: Blob,
    error: Option<serde_json::Value>,
}

#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct Blob {
    blob: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_snapshot_are_put_together_however_they_come() {
        let text = "{\"result\":{\"header\":{},\"remaining_bytes\":\"3\",\"blob\":\"YWJj\"}}\n{\"result\":{\"blob\":\"ZGVm\"}}\n\n{\"result\":{}}";
        for size in [1, 7, 1_000] {
            let mut whole = Vec::new();
            let mut parts = SnapshotDecoder::new(&mut whole);
            for bytes in text.as_bytes().chunks(size) {
                parts.push(bytes).unwrap();
            }
            parts.finish().unwrap();
            assert_eq!(whole, b"abcdef");
        }
        let mut parts = SnapshotDecoder::new(Vec::new());
        let error = parts.push(b"{\"error\":{\"message\":\"no space\"}}\n").unwrap_err();
        assert!(error.to_string().contains("no space"));
        assert!(SnapshotDecoder::new(Vec::new()).push(b"<html>\n").is_err());
    }
}
