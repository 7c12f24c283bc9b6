//! Writes persistent status messages to the machine's consoles, which an operator can read without a login.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use muster_core::status::Status;
use muster_core::status::console::ConsoleHistory;
use muster_core::types::Instant;
use muster_sys::edge::fs;

/// Limits the buffer, so that a blocked console does not fill the memory.
const MAX_UNWRITTEN_BYTES: usize = 16 << 10;

pub(crate) fn is_systemd_service() -> bool {
    has_variable("RUNTIME_DIRECTORY", "/run/muster")
}

#[expect(clippy::disallowed_methods, reason = "the service manager sets these, and they are no settings")]
fn has_variable(name: &str, value: &str) -> bool {
    std::env::var(name).is_ok_and(|found| found == value)
}

/// The kernel's consoles, given sysfs's `active` list. `/dev/console` is only the last of them,
/// and a cloud may show another.
fn list_devices(active: &str) -> Vec<PathBuf> {
    let others = active.split_whitespace().rev().skip(1);
    std::iter::once("console").chain(others).map(|name| Path::new("/dev").join(name)).collect()
}

struct Device {
    path: PathBuf,
    unwritten: Vec<u8>,
}

impl Device {
    fn show(&mut self, text: &str) {
        self.unwritten.extend(text.bytes());
        self.unwritten.truncate(MAX_UNWRITTEN_BYTES);

        match self.write_some() {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                tracing::debug!(%error, "{} cannot be written", self.path.display());
                self.unwritten.clear();
            }
            _ => {}
        }
    }

    /// Never waits: a serial console may be slow, or stopped.
    fn write_some(&mut self) -> io::Result<()> {
        if self.unwritten.is_empty() {
            return Ok(());
        }

        let flags = libc::O_NONBLOCK | libc::O_NOCTTY;
        let written =
            OpenOptions::new().append(true).custom_flags(flags).open(&self.path)?.write(&self.unwritten)?;
        self.unwritten.drain(..written);
        Ok(())
    }
}

pub struct Console {
    devices: Vec<Device>,
    /// The history of what was shown is saved here, so that a restart of the service does not repeat it.
    history_path: PathBuf,
    history: ConsoleHistory,
    saved_history: Vec<u8>,
}

impl Console {
    /// `None` unless this process is the service: `muster run` in a terminal or a test must not write there.
    pub fn of_service(run_dir: &Path) -> Option<Self> {
        let is_service = is_systemd_service() || has_variable("RC_SVCNAME", "muster");
        is_service.then(|| {
            let active = fs::known_text(Path::new("/sys/class/tty/console/active"));
            let active = active.assume_absent("only /dev/console is written").unwrap_or_default();
            Self::open(list_devices(&active), run_dir)
        })
    }

    fn open(devices: Vec<PathBuf>, run_dir: &Path) -> Self {
        let devices = devices.into_iter().map(|path| Device { path, unwritten: Vec::new() }).collect();
        let history_path = run_dir.join("console.json");
        let saved_history =
            fs::known_bytes(&history_path).assume_absent("at worst, a line is repeated").unwrap_or_default();
        let history = serde_json::from_slice(&saved_history).unwrap_or_default();
        Self { devices, history_path, history, saved_history }
    }

    pub fn show(&mut self, now: Instant, status: &Status) {
        // Lines end in CRLF, because a login prompt may have switched off the translation of line ends.
        let text: String =
            self.history.update(now, status).iter().flat_map(|line| ["muster: ", line, "\r\n"]).collect();
        self.devices.iter_mut().for_each(|device| device.show(&text));
        self.save_history();
    }

    fn save_history(&mut self) {
        let history = serde_json::to_vec(&self.history).unwrap_or_default();
        if history != self.saved_history {
            // Without the file, a restart only repeats a line.
            let _ = fs::write_volatile(&self.history_path, &history, 0o600);
            self.saved_history = history;
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_core::status::testing::cluster;

    use super::*;

    #[test]
    fn a_restart_of_the_service_repeats_no_line() {
        let run_dir = tempfile::tempdir().unwrap();
        let device = run_dir.path().join("device");
        std::fs::write(&device, "").unwrap();

        for second in [1, 60] {
            let devices = vec![run_dir.path().join("missing"), device.clone()];
            Console::open(devices, run_dir.path()).show(Instant::from_secs(second), &cluster());
        }
        let shown = std::fs::read_to_string(&device).unwrap();
        assert_eq!(shown, "muster: node1 at 10.0.0.1 serves as server of cluster muster\r\n");
    }

    #[test]
    fn every_console_of_the_kernel_is_written_once() {
        assert_eq!(list_devices("tty1 ttyS0\n"), [Path::new("/dev/console"), Path::new("/dev/tty1")]);
        for active in ["ttyS0\n", ""] {
            assert_eq!(list_devices(active), [Path::new("/dev/console")]);
        }
    }

    #[test]
    fn text_that_a_console_refuses_is_dropped_and_not_shown_later() {
        let run_dir = tempfile::tempdir().unwrap();
        let mut device = Device { path: run_dir.path().join("device"), unwritten: Vec::new() };
        device.show("lost");
        std::fs::write(&device.path, "").unwrap();
        device.show("shown");
        assert_eq!(std::fs::read_to_string(&device.path).unwrap(), "shown");
    }

    #[test]
    fn a_variable_counts_only_with_its_exact_value() {
        let path = std::env::var("PATH").unwrap();
        assert!(has_variable("PATH", &path) && !has_variable("PATH", "/run/muster"));
    }
}
