//! Errors from reading or changing the host. The "journal" is Muster's write-ahead log of its changes to the host.

use std::path::PathBuf;

use muster_sys::edge::{exec, fs};

use crate::{JournalError, Reload};

/// A failed change or read of the host. Unless a variant documents otherwise, nothing changed.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    #[error(transparent)]
    File(#[from] fs::FsError),
    /// A path with an unreadable parent directory.
    #[error("cannot resolve {}", path.display())]
    ResolvePath {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// A link in a mounted machine image leads outside the image, to a file of the build machine.
    #[error("{} leads outside the image through a link", path.display())]
    Outside { path: PathBuf },
    /// A directory or device where a file should be.
    #[error("{} is neither a file nor a link", path.display())]
    NotAFile { path: PathBuf },
    #[error("cannot turn {action} swap on {path}")]
    Swap {
        /// `off` or `on`.
        action: &'static str,
        path: String,
        #[source]
        source: std::io::Error,
    },
    /// A sysctl could not be set. The source distinguishes a bad value from a read-only `/proc/sys`.
    #[error("cannot set {key} to {value}")]
    Sysctl {
        key: String,
        value: String,
        #[source]
        source: std::io::Error,
    },
    /// The rules that block the cloud's metadata service. Some of them may have been changed.
    #[error("cannot change the routing rules")]
    RoutingRules(#[source] std::io::Error),
    #[error("cannot {action} the module {name}")]
    Module {
        /// `load` or `take out`.
        action: &'static str,
        name: String,
        #[source]
        source: exec::ExecError,
    },
    /// A tool of the distribution failed: a package manager, or ufw. It may have done part of its work.
    #[error("cannot {what}")]
    Tool {
        what: String,
        #[source]
        source: exec::ExecError,
    },
    /// A program that keeps files in memory did not read them again. The files are changed, and the next run
    /// asks it again.
    #[error("cannot make {what} read its files again")]
    Reload {
        what: Reload,
        #[source]
        source: exec::ExecError,
    },
    /// The journal cannot be trusted: nothing is changed.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The journal cannot be written, so the change that it should have recorded was not made.
    #[error("cannot write the host journal {}", path.display())]
    JournalWrite {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{0}")]
    JournalRead(muster_core::types::Unread),
    /// Another process is changing the host just now.
    #[error("another muster is changing this host (it holds {})", path.display())]
    Busy { path: PathBuf },
}
