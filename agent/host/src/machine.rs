//! The `Machine` trait, through which every change of the host goes, and its real implementation. The "journal" is
//! the write-ahead log of those changes.
//!
//! Reads go through the [`Tree`], also for `/proc`. Changes use the trait, so that a test can simulate a crash after
//! any of them.

use std::ffi::CString;
use std::fs::File;
use std::future::Future;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_core::profile::Manager;
use muster_core::types::Known;
use muster_sys::edge::net::metadata_block;
use muster_sys::edge::systemd::transient;
use muster_sys::edge::{exec, fs};
use tokio::task::spawn_blocking;

use crate::facts::sysctl::key_path;
use crate::probe::metadata_users::list_trusted_uids;
use crate::{FileState, HostError, JOURNAL_NAME, Reload, Scope, Tree};

/// A host that can be changed. The same tests run on a real one (an image) and on one with scripted faults.
pub trait Machine: Send {
    /// The host's files, including `/proc` on a running host.
    fn tree(&self) -> &Tree;
    /// Whether this is a running machine or a mounted image.
    fn scope(&self) -> Scope;
    /// The text of the write-ahead log of changes to the host; `Absent` if there is no such file.
    fn journal(&self) -> Known<String>;
    /// Adds lines to the journal, synced or not.
    ///
    /// # Errors
    /// When they are not written, or, if `synced`, possibly not on the disk.
    fn journal_append(&mut self, lines: &str, synced: bool) -> Result<(), HostError>;
    /// Replaces the journal, or removes it.
    fn journal_replace(&mut self, text: Option<&str>) -> Result<(), HostError>;
    /// Keeps other processes from changing the host until [`Machine::unlock`]. Fails if the lock is taken.
    fn lock(&mut self) -> Result<(), HostError>;
    fn unlock(&mut self);
    /// Writes or removes a file or link.
    fn put(&mut self, path: &str, state: Option<&FileState>) -> Result<(), HostError>;
    /// Removes the temporary file that an interrupted [`Machine::put`] to this path left behind.
    fn remove_temporary_file(&mut self, path: &str) -> Result<(), HostError>;
    /// Makes one directory, mode 0755.
    fn make_directory(&mut self, path: &str) -> Result<(), HostError>;
    fn remove_directory(&mut self, path: &str) -> Result<(), HostError>;
    fn set_sysctl(&mut self, key: &str, value: &str) -> Result<(), HostError>;
    /// Adds the routing rules that block the metadata service, or deletes them.
    fn block_metadata(&mut self, is_on: bool) -> Result<(), HostError>;
    /// Adds the routing rules that block it for the machine's own users, except for the trusted ones.
    fn close_metadata_to_users(&mut self) -> Result<(), HostError>;
    fn open_metadata_to_users(&mut self) -> Result<(), HostError>;
    /// Turns swap off. This takes as long as moving its pages back to memory.
    fn swap_off(&mut self, path: &str) -> impl Future<Output = Result<(), HostError>> + Send;
    /// Turns swap on; a negative priority leaves it to the kernel.
    fn swap_on(&mut self, path: &str, priority: i32) -> impl Future<Output = Result<(), HostError>> + Send;
    /// Loads a module with its dependencies. Callers must check the effect, because modprobe may fail for a
    /// built-in module.
    fn load_module(&mut self, name: &str) -> impl Future<Output = Result<(), HostError>> + Send;
    /// Unloads an unused module.
    fn unload_module(&mut self, name: &str) -> impl Future<Output = Result<(), HostError>> + Send;
    /// Installs the named package with this package manager.
    fn install(&mut self, manager: Manager, name: &str)
    -> impl Future<Output = Result<(), HostError>> + Send;
    /// Removes a package, but not its dependencies.
    fn uninstall(
        &mut self,
        manager: Manager,
        name: &str,
    ) -> impl Future<Output = Result<(), HostError>> + Send;
    /// Adds a rule to ufw, or removes it.
    fn ufw(&mut self, allow: bool, rule: &str) -> impl Future<Output = Result<(), HostError>> + Send;
    /// Makes a program reload its files, if it runs.
    fn reload(&mut self, what: Reload) -> impl Future<Output = Result<(), HostError>> + Send;
}

/// This machine, or an image mounted on it.
#[derive(Debug)]
pub struct LocalMachine {
    tree: Tree,
    scope: Scope,
    state_dir: PathBuf,
    lock: Option<fs::FileLock>,
}

impl LocalMachine {
    pub fn live(state_dir: &Path) -> Self {
        Self {
            tree: Tree::new(&fs::on_host("/")),
            scope: Scope::Live,
            state_dir: state_dir.to_owned(),
            lock: None,
        }
    }

    /// An image mounted at `root`; the journal goes into the image, below the same state directory.
    pub fn image(root: &Path, state_dir: &Path) -> Self {
        let state_dir = root.join(state_dir.strip_prefix("/").unwrap_or(state_dir));
        Self { tree: Tree::new(root), scope: Scope::Image, state_dir, lock: None }
    }

    /// The running machine for `/`, an image for any other root.
    pub fn at(root: &Path, state_dir: &Path) -> Self {
        if root == Path::new("/") { Self::live(state_dir) } else { Self::image(root, state_dir) }
    }

    /// Runs a tool of the distribution. With systemd it runs in a transient unit outside Muster's sandbox, because
    /// package managers write to `/usr`.
    async fn run_outside_sandbox(
        &self,
        command: &[String],
        timeout: Duration,
    ) -> Result<(), exec::ExecError> {
        let command_line: Vec<&str> = command.iter().map(String::as_str).collect();
        if self.tree.exists("/run/systemd/system").yes().is_some() {
            return transient::run(&[], &command_line, timeout).await.map(drop);
        }
        let Some((program, arguments)) = command_line.split_first() else { return Ok(()) };
        exec::run(program, arguments, timeout).await.map(drop)
    }

    fn journal_path(&self) -> PathBuf {
        self.state_dir.join(JOURNAL_NAME)
    }

    fn journal_error(&self, error: fs::FsError) -> HostError {
        let source = std::io::Error::new(error.io().kind(), error.io().to_string());
        HostError::JournalWrite { path: self.journal_path(), source }
    }
}

/// From `linux/swap.h`; the libc crate has only the calls.
const SWAP_FLAG_PREFER: i32 = 0x8000;
const SWAP_FLAG_PRIO_MASK: i32 = 0x7fff;

/// Loading a module reads a few files; minutes mean that something hangs.
const MODPROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// Covers downloads and the scripts of packages. If it takes longer, something is prompting or hangs.
const PACKAGE_TIMEOUT: Duration = Duration::from_secs(600);
/// Long enough for `daemon-reload`, which runs all of systemd's generators.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(90);

impl Machine for LocalMachine {
    fn tree(&self) -> &Tree {
        &self.tree
    }

    fn scope(&self) -> Scope {
        self.scope
    }

    fn journal(&self) -> Known<String> {
        fs::known_text(&self.journal_path())
    }

    fn journal_append(&mut self, lines: &str, synced: bool) -> Result<(), HostError> {
        let append = if synced { fs::append_synced } else { fs::append_volatile };
        append(&self.journal_path(), lines.as_bytes(), 0o600).map_err(|error| self.journal_error(error))
    }

    fn journal_replace(&mut self, text: Option<&str>) -> Result<(), HostError> {
        match text {
            Some(text) => fs::write_atomic(&self.journal_path(), text.as_bytes(), 0o600),
            None => fs::remove_synced(&self.journal_path()),
        }
        .map_err(|error| self.journal_error(error))
    }

    fn lock(&mut self) -> Result<(), HostError> {
        fs::create_directory(&self.state_dir, 0o700).map_err(|error| self.journal_error(error))?;
        let path = self.state_dir.join("host.lock");
        let lock = fs::try_lock_file(&path).map_err(|error| self.journal_error(error))?;
        self.lock = Some(lock.ok_or(HostError::Busy { path })?);
        Ok(())
    }

    fn unlock(&mut self) {
        self.lock = None;
    }

    fn put(&mut self, path: &str, state: Option<&FileState>) -> Result<(), HostError> {
        self.tree.put(path, state)
    }

    fn remove_temporary_file(&mut self, path: &str) -> Result<(), HostError> {
        self.tree.remove_leftovers(path)
    }

    fn make_directory(&mut self, path: &str) -> Result<(), HostError> {
        Ok(fs::create_directory(&self.tree.locate(path)?, 0o755)?)
    }

    fn remove_directory(&mut self, path: &str) -> Result<(), HostError> {
        Ok(fs::remove_directory(&self.tree.locate(path)?)?)
    }

    fn set_sysctl(&mut self, key: &str, value: &str) -> Result<(), HostError> {
        let fail = |source| HostError::Sysctl { key: key.to_owned(), value: value.to_owned(), source };
        let path = self.tree.locate(&format!("/proc/sys/{}", key_path(key)))?;
        let mut file = File::options().write(true).open(path).map_err(fail)?;
        file.write_all(value.as_bytes()).map_err(fail)
    }

    fn block_metadata(&mut self, is_on: bool) -> Result<(), HostError> {
        let result = if is_on { metadata_block::set() } else { metadata_block::remove() };
        result.map_err(HostError::RoutingRules)
    }

    fn close_metadata_to_users(&mut self) -> Result<(), HostError> {
        let trusted = list_trusted_uids(&self.tree).map_err(std::io::Error::other);
        trusted.and_then(|uids| metadata_block::users::set(&uids)).map_err(HostError::RoutingRules)
    }

    fn open_metadata_to_users(&mut self) -> Result<(), HostError> {
        metadata_block::users::remove().map_err(HostError::RoutingRules)
    }

    async fn swap_off(&mut self, path: &str) -> Result<(), HostError> {
        swap_call("off", path.to_owned(), |area| {
            // SAFETY: the pointer is to a string that ends in NUL and outlives the call; the kernel only
            // reads it.
            #[expect(unsafe_code, reason = "no safe wrapper of this call exists")]
            unsafe {
                libc::swapoff(area.as_ptr())
            }
        })
        .await
    }

    async fn swap_on(&mut self, path: &str, priority: i32) -> Result<(), HostError> {
        let flags = if priority >= 0 { SWAP_FLAG_PREFER | (priority & SWAP_FLAG_PRIO_MASK) } else { 0 };
        swap_call("on", path.to_owned(), move |area| {
            // SAFETY: the pointer is to a string that ends in NUL and outlives the call; the kernel only
            // reads it.
            #[expect(unsafe_code, reason = "no safe wrapper of this call exists")]
            unsafe {
                libc::swapon(area.as_ptr(), flags)
            }
        })
        .await
    }

    async fn load_module(&mut self, name: &str) -> Result<(), HostError> {
        let result = exec::run("modprobe", &["--", name], MODPROBE_TIMEOUT).await;
        result.map(drop).map_err(|source| HostError::Module { action: "load", name: name.to_owned(), source })
    }

    async fn unload_module(&mut self, name: &str) -> Result<(), HostError> {
        let result = exec::run("modprobe", &["-r", "--", name], MODPROBE_TIMEOUT).await;
        result.map(drop).map_err(|source| HostError::Module {
            action: "take out",
            name: name.to_owned(),
            source,
        })
    }

    async fn install(&mut self, manager: Manager, name: &str) -> Result<(), HostError> {
        // The last command installs, and the earlier ones update the package lists.
        let mut commands = manager.install_commands(name);
        let Some(last) = commands.pop() else { return Ok(()) };
        for command in commands {
            // A failed update of the package lists matters only if the package is not in the old ones.
            let _ = self.run_outside_sandbox(&command, PACKAGE_TIMEOUT).await;
        }
        let result = self.run_outside_sandbox(&last, PACKAGE_TIMEOUT).await;
        result.map_err(|source| HostError::Tool { what: format!("install {name}"), source })
    }

    async fn uninstall(&mut self, manager: Manager, name: &str) -> Result<(), HostError> {
        let result = self.run_outside_sandbox(&manager.remove_command(name), PACKAGE_TIMEOUT).await;
        result.map_err(|source| HostError::Tool { what: format!("remove {name}"), source })
    }

    async fn ufw(&mut self, allow: bool, rule: &str) -> Result<(), HostError> {
        let command = if allow {
            format!("ufw allow {rule} comment muster")
        } else {
            format!("ufw delete allow {rule}")
        };
        let command: Vec<String> = command.split(' ').map(ToOwned::to_owned).collect();
        let result = self.run_outside_sandbox(&command, SYSTEMCTL_TIMEOUT).await;
        result.map_err(|source| HostError::Tool { what: format!("let ufw take the rule {rule}"), source })
    }

    async fn reload(&mut self, what: Reload) -> Result<(), HostError> {
        // systemd's own sd_booted(3) checks for this directory. Nothing runs in an image.
        if self.scope == Scope::Image || self.tree.exists("/run/systemd/system").is_absent() {
            return Ok(());
        }
        let arguments: &[&str] = match what {
            Reload::Units => &["daemon-reload"],
            Reload::NetworkManager => &["try-reload-or-restart", "NetworkManager.service"],
            Reload::Firewalld => &["try-reload-or-restart", "firewalld.service"],
            // Send SIGHUP, because logind's unit has no reload, and a restart may end sessions.
            Reload::Logind => &["kill", "--signal=HUP", "systemd-logind.service"],
        };
        match exec::run("systemctl", arguments, SYSTEMCTL_TIMEOUT).await {
            Ok(_) => Ok(()),
            // If logind does not run, it reads its files when it starts.
            Err(_) if what == Reload::Logind => Ok(()),
            Err(source) => Err(HostError::Reload { what, source }),
        }
    }
}

/// Runs `swapon` or `swapoff` on a blocking thread, because turning swap off moves every page back to memory.
async fn swap_call(
    action: &'static str,
    path: String,
    call: impl FnOnce(&CString) -> i32 + Send + 'static,
) -> Result<(), HostError> {
    let area = path.clone();
    let result = spawn_blocking(move || {
        let area = CString::new(area).map_err(|_| std::io::ErrorKind::InvalidInput)?;
        if call(&area) == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }
    })
    .await
    .unwrap_or_else(|error| Err(std::io::Error::other(error)));
    result.map_err(|source| HostError::Swap { action, path, source })
}
