//! Finds peers in a file of addresses, which is read again every few seconds.

use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use muster_core::discovery::pace::Pace;
use muster_sys::edge::fs::text;
use tokio::task::spawn_blocking;

use super::{Failure, Found, LookupContext, Origin, Source, SourceKind, lines};

pub(super) struct File {
    pub(super) path: PathBuf,
    pub(super) port: u16,
}

#[async_trait]
impl Source for File {
    fn kind(&self) -> SourceKind {
        let pace = Pace {
            timeout: Duration::from_secs(2),
            first_pause: Duration::from_millis(500),
            longest_pause: Duration::from_secs(2),
            settled_pause: Duration::from_secs(10),
        };
        SourceKind { name: "file", origin: Origin::Maintained, pace }
    }

    async fn lookup(&mut self, _context: &LookupContext) -> Result<Found, Failure> {
        let path = self.path.clone();
        let shown = self.path.display().to_string();
        let read = spawn_blocking(move || text::read_beginning(&path, lines::MAX_LIST_BYTES)).await;
        let (text, is_truncated) = match read {
            Ok(Ok(Some(read))) => read,
            // Fail, because an empty answer would mean that there are no peers.
            Ok(Ok(None)) => return Err(Failure::new(format!("{shown} is not there"))),
            Ok(Err(error)) => return Err(Failure::new(format!("{shown}: {error}"))),
            Err(error) => return Err(Failure::new(format!("{shown}: {error}"))),
        };
        let mut found =
            lines::parse(&text, self.port).map_err(|failure| Failure::new(format!("{shown}: {failure}")))?;
        // A note from the parser is more important than this one.
        if is_truncated && found.note.is_none() {
            found.note = Some(format!("only the first {} bytes of the file are read", lines::MAX_LIST_BYTES));
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::fs;
    use tokio::sync::{mpsc, watch};

    use super::*;

    #[tokio::test]
    async fn a_list_is_read_anew_at_each_look_and_one_that_cannot_be_read_is_no_answer() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("peers");
        let mut source = File { path: path.clone(), port: 7846 };
        let context = LookupContext {
            own_address: "10.0.0.1:7846".parse().unwrap(),
            has_enough_peers: watch::channel(false).1,
            address_sender: mpsc::unbounded_channel().0,
        };
        let shown = path.display();
        let cause = source.lookup(&context).await.unwrap_err().cause;
        assert_eq!(cause, format!("{shown} is not there"));
        let write = |text: &str| fs::write_atomic(&path, text.as_bytes(), 0o644).unwrap();
        write("10.0.0.2\n");
        let found = source.lookup(&context).await.unwrap();
        assert_eq!(found.addresses, ["10.0.0.2:7846".parse().unwrap()]);
        // Replaced by rename, as a program would do.
        write("10.0.0.3:9\n# nobody else\nnoise\n");
        let found = source.lookup(&context).await.unwrap();
        assert_eq!(found.addresses, ["10.0.0.3:9".parse().unwrap()]);
        assert!(found.note.unwrap().contains("noise"));
        // An empty list means that there are no peers. A list without any address is an error.
        write("");
        assert_eq!(source.lookup(&context).await.unwrap(), Found::default());
        write("noise\n");
        let cause = source.lookup(&context).await.unwrap_err().cause;
        assert!(cause.starts_with(&format!("{shown}: ")) && cause.contains("noise"), "{cause}");
        // Saved on Windows.
        fs::write_atomic(&path, b"\xff\xfe1\x000\0.\x000\0.\x000\0.\x004\0\r\0\n\0", 0o644).unwrap();
        assert_eq!(source.lookup(&context).await.unwrap().addresses, ["10.0.0.4:7846".parse().unwrap()]);
        // If a list is too long, its beginning counts.
        write(&"10.0.0.5\n".repeat(lines::MAX_LIST_BYTES / 9 + 1));
        let found = source.lookup(&context).await.unwrap();
        assert_eq!(found.addresses[0], "10.0.0.5:7846".parse().unwrap());
        assert!(found.note.unwrap().contains("left out"));
        let mut directory_as_file = File { path: directory.path().to_owned(), port: 7846 };
        assert!(directory_as_file.lookup(&context).await.is_err());
    }
}
