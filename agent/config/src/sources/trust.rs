//! Checks who can change the files that the agent acts on as root: a configuration names programs to run, and
//! a token admits servers.
//!
//! A file is trusted if it belongs to root or to the owner of its root directory, such as an image's builder.
//! Only root's group may write to it. `--config-dir` also trusts that directory's owner. In a user namespace,
//! files from outside have an unmapped owner, and nobody inside can change them.

use std::fmt;
use std::fs::Metadata;
use std::path::Path;

use muster_sys::edge::fs;
use muster_sys::edge::os::{self, MetadataExt};

/// The kernel's mapping of a container's user ids.
const MAP: &str = "/proc/self/uid_map";
/// The id that the kernel shows in a container for users and groups from outside.
const FROM_OUTSIDE: u32 = 65_534;

/// Users and groups who may change configuration and tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trusted {
    owner: u32,
    group: u32,
    /// Owner and group of the directory given with `--config-dir`.
    named: (u32, u32),
    /// Whether this is a user namespace, where files from outside belong to `FROM_OUTSIDE`.
    outside: bool,
}

/// A problem with a file's owner or mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InsecurePermissions {
    /// It belongs to this user.
    Owner(u32),
    /// This group can change it.
    Group(u32),
    /// Everybody can change it.
    Writable,
    /// Everybody can read it, and it is a secret.
    Readable,
}

impl Trusted {
    /// The trusted owners of the tree under this root, and of the directory that was named.
    pub fn of(root: &Path, named: Option<&Path>) -> Self {
        let of = |path: &Path| {
            fs::known_metadata(path)
                .assume_absent("only root is then trusted")
                .map_or((0, 0), |at| (at.uid(), at.gid()))
        };
        let (owner, group) = of(root);
        let map = fs::read_text(Path::new(MAP)).ok().flatten().unwrap_or_default();
        Self { owner, group, named: named.map_or((0, 0), of), outside: !is_whole(&map) }
    }

    /// The problem with this file or directory, if any.
    pub fn fault(self, at: &Metadata, secret: bool) -> Option<InsecurePermissions> {
        // In a directory with the sticky bit, users cannot remove or replace other users' files.
        let sticky = at.is_dir() && at.mode() & 0o1000 != 0;
        self.judge((at.uid(), at.gid()), if sticky { at.mode() & !0o022 } else { at.mode() }, secret)
    }

    fn judge(self, (owner, group): (u32, u32), mode: u32, secret: bool) -> Option<InsecurePermissions> {
        let known = |id: u32, own: u32, named: u32| {
            id == 0 || id == own || id == named || self.outside && id == FROM_OUTSIDE
        };
        if !known(owner, self.owner, self.named.0) {
            return Some(InsecurePermissions::Owner(owner));
        }
        if mode & 0o002 != 0 {
            return Some(InsecurePermissions::Writable);
        }
        if mode & 0o020 != 0 && !known(group, self.group, self.named.1) {
            return Some(InsecurePermissions::Group(group));
        }
        (secret && mode & 0o004 != 0).then_some(InsecurePermissions::Readable)
    }
}

/// Whether the `uid_map` maps every user id to itself, as it does outside a user namespace.
fn is_whole(map: &str) -> bool {
    map.trim().is_empty() || map.split_whitespace().eq(["0", "0", "4294967295"])
}

impl InsecurePermissions {
    /// The command that fixes the problem.
    pub fn remedy(self, path: &Path, mode: u32) -> String {
        let path = path.display();
        match self {
            InsecurePermissions::Owner(_) => format!("chown root:root {path} && chmod {mode:o} {path}"),
            InsecurePermissions::Group(_) | InsecurePermissions::Writable | InsecurePermissions::Readable => {
                format!("chmod {mode:o} {path}")
            }
        }
    }
}

impl fmt::Display for InsecurePermissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            InsecurePermissions::Owner(id) => {
                let user = os::user_name(*id).unwrap_or_else(|| id.to_string());
                write!(f, "belongs to user {user}, who can change it")
            }
            InsecurePermissions::Group(id) => {
                let group = os::group_name(*id).unwrap_or_else(|| id.to_string());
                write!(f, "can be changed by group {group}")
            }
            InsecurePermissions::Writable => f.write_str("can be changed by every user"),
            InsecurePermissions::Readable => f.write_str("can be read by every user"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_and_whoever_builds_the_image_are_trusted() {
        let host = Trusted { owner: 0, group: 0, named: (0, 0), outside: false };
        let image = Trusted { owner: 1000, group: 100, ..host };
        let checkout = Trusted { named: (1000, 100), ..host };
        let container = Trusted { outside: true, ..host };
        for (who, owner, mode, secret, wanted) in [
            (host, (0, 0), 0o644, false, None),
            (host, (0, 0), 0o664, false, None),
            (host, (0, 4), 0o640, true, None),
            (host, (0, 0), 0o660, true, None),
            (host, (0, 4), 0o660, true, Some(InsecurePermissions::Group(4))),
            (host, (0, 4), 0o664, false, Some(InsecurePermissions::Group(4))),
            (host, (0, 0), 0o666, false, Some(InsecurePermissions::Writable)),
            (host, (0, 0), 0o644, true, Some(InsecurePermissions::Readable)),
            (host, (1000, 1000), 0o400, true, Some(InsecurePermissions::Owner(1000))),
            (host, (FROM_OUTSIDE, 0), 0o644, false, Some(InsecurePermissions::Owner(FROM_OUTSIDE))),
            (container, (FROM_OUTSIDE, FROM_OUTSIDE), 0o664, false, None),
            (container, (1000, 0), 0o644, false, Some(InsecurePermissions::Owner(1000))),
            (image, (1000, 100), 0o664, false, None),
            (image, (0, 0), 0o644, false, None),
            (checkout, (1000, 100), 0o664, false, None),
            (checkout, (1001, 100), 0o644, false, Some(InsecurePermissions::Owner(1001))),
            (image, (1001, 100), 0o644, false, Some(InsecurePermissions::Owner(1001))),
        ] {
            assert_eq!(who.judge(owner, mode, secret), wanted, "{who:?} {owner:?} {mode:o} {secret}");
        }
        assert!(is_whole("         0          0 4294967295\n") && is_whole(""));
        assert!(!is_whole("0 100000 65536\n"));
    }

    #[test]
    fn the_way_out_is_a_command() {
        let path = Path::new("/etc/muster/token");
        assert_eq!(
            InsecurePermissions::Owner(5).remedy(path, 0o600),
            "chown root:root /etc/muster/token && chmod 600 /etc/muster/token"
        );
        assert_eq!(InsecurePermissions::Writable.remedy(path, 0o644), "chmod 644 /etc/muster/token");
        assert_eq!(
            InsecurePermissions::Owner(4_000_000_001).to_string(),
            "belongs to user 4000000001, who can change it"
        );
    }
}
