//! Waits for files that another process writes.

use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::path::Path;

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

struct Events(Inotify);

impl AsRawFd for Events {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

/// Reports the files that are renamed into some directories, which is how every atomic write ends.
pub struct FileWatch(AsyncFd<Events>);

impl FileWatch {
    pub fn new(directories: &[&Path]) -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
        for directory in directories {
            inotify.add_watch(*directory, AddWatchFlags::IN_MOVED_TO)?;
        }

        #[expect(unsafe_code, reason = "tokio has no safe way to register a descriptor")]
        // SAFETY: `Events` owns the descriptor, and never closes or replaces it.
        let events = unsafe { AsyncFd::register(Events(inotify)) }.map_err(|error| error.into_parts().1)?;
        Ok(Self(events))
    }

    /// Returns when a file with one of these names has been written since the last call.
    pub async fn wait_for(&self, names: &[&str]) -> io::Result<()> {
        loop {
            let events = self.0.async_io(Interest::READABLE, |events| Ok(events.0.read_events()?)).await?;
            let mut written = events.iter().filter_map(|event| event.name.as_ref()?.to_str());
            if written.any(|name| names.contains(&name)) {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::edge::fs::write_volatile;

    #[tokio::test]
    async fn only_a_write_of_a_named_file_ends_the_wait() {
        let directory = tempfile::tempdir().unwrap();
        let watch = FileWatch::new(&[directory.path()]).unwrap();

        write_volatile(&directory.path().join("status.json"), b"{}", 0o600).unwrap();
        let wait = tokio::time::timeout(Duration::from_millis(50), watch.wait_for(&["pause.json"]));
        assert!(wait.await.is_err());

        write_volatile(&directory.path().join("pause.json"), b"{}", 0o600).unwrap();
        let wait = tokio::time::timeout(Duration::from_secs(60), watch.wait_for(&["pause.json"]));
        wait.await.unwrap().unwrap();
    }
}
