//! Checks who can change the files that the agent acts on as root: a configuration names programs to run, and
//! a token admits servers.
//!
//! A file must belong to a trusted user, and only a trusted group may write to it. Trusted are root, the owner and
//! group of the root directory (such as an image's builder), and those of `--config-dir`. In a user namespace,
//! the unmapped id of files from outside is trusted, too, because nobody inside can change them.

use std::fmt;
use std::fs::Metadata;
use std::path::Path;

use muster_sys::edge::fs;
use muster_sys::edge::os::{self, MetadataExt};

/// The kernel's mapping of a container's user ids.
const UID_MAP: &str = "/proc/self/uid_map";
/// The id that the kernel shows in a container for users and groups from outside.
const UNMAPPED_ID: u32 = 65_534;

// Bits of a file's mode.
const STICKY: u32 = 0o1000;
const GROUP_WRITES: u32 = 0o020;
const OTHERS_READ: u32 = 0o004;
const OTHERS_WRITE: u32 = 0o002;

/// Users and groups who may change configuration and tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trusted {
    /// The owner and the group of the root directory.
    owner: u32,
    group: u32,
    /// Owner and group of the directory given with `--config-dir`.
    config_dir: (u32, u32),
    /// Whether this is a user namespace, where files from outside belong to `UNMAPPED_ID`.
    is_user_namespace: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InsecurePermissions {
    /// It belongs to this user.
    Owner(u32),
    /// This group can change it.
    Group(u32),
    /// Everybody can change it.
    Writable,
    /// Everybody can read it, although it is a secret.
    Readable,
}

impl Trusted {
    /// Who is trusted on the running system, without a `--config-dir`.
    pub fn of_this_machine() -> Self {
        Self::of(Path::new("/"), None)
    }

    pub fn of(root: &Path, config_dir: Option<&Path>) -> Self {
        let owner_of = |path: &Path| {
            let metadata = fs::known_metadata(path).assume_absent("only root is then trusted");
            metadata.map_or((0, 0), |metadata| (metadata.uid(), metadata.gid()))
        };
        let (owner, group) = owner_of(root);
        let map = fs::read_text(Path::new(UID_MAP)).ok().flatten().unwrap_or_default();
        let config_dir = config_dir.map_or((0, 0), owner_of);
        Self { owner, group, config_dir, is_user_namespace: !is_identity_map(&map) }
    }

    /// How somebody untrusted can change this file or directory. `None` if nobody can.
    pub fn check(self, metadata: &Metadata) -> Option<InsecurePermissions> {
        // In a directory with the sticky bit, users cannot remove or replace other users' files.
        let is_sticky = metadata.is_dir() && metadata.mode() & STICKY != 0;
        let mode = if is_sticky { metadata.mode() & !(GROUP_WRITES | OTHERS_WRITE) } else { metadata.mode() };
        self.judge((metadata.uid(), metadata.gid()), mode)
    }

    /// Like [`Self::check`], and the file must not be world-readable.
    pub fn check_secret(self, metadata: &Metadata) -> Option<InsecurePermissions> {
        self.check(metadata).or(check_not_world_readable(metadata.mode()))
    }

    fn judge(self, (owner, group): (u32, u32), mode: u32) -> Option<InsecurePermissions> {
        let is_always_trusted = |id: u32| id == 0 || (self.is_user_namespace && id == UNMAPPED_ID);
        let (config_dir_owner, config_dir_group) = self.config_dir;
        let is_owner_trusted = is_always_trusted(owner) || [self.owner, config_dir_owner].contains(&owner);
        let is_group_trusted = is_always_trusted(group) || [self.group, config_dir_group].contains(&group);
        if !is_owner_trusted {
            return Some(InsecurePermissions::Owner(owner));
        }
        if mode & OTHERS_WRITE != 0 {
            return Some(InsecurePermissions::Writable);
        }
        (mode & GROUP_WRITES != 0 && !is_group_trusted).then_some(InsecurePermissions::Group(group))
    }
}

fn check_not_world_readable(mode: u32) -> Option<InsecurePermissions> {
    (mode & OTHERS_READ != 0).then_some(InsecurePermissions::Readable)
}

/// Whether the `uid_map` maps every user id to itself, as it does outside a user namespace.
fn is_identity_map(map: &str) -> bool {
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
        let host = Trusted { owner: 0, group: 0, config_dir: (0, 0), is_user_namespace: false };
        let image = Trusted { owner: 1000, group: 100, ..host };
        let checkout = Trusted { config_dir: (1000, 100), ..host };
        let container = Trusted { is_user_namespace: true, ..host };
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
            (host, (UNMAPPED_ID, 0), 0o644, false, Some(InsecurePermissions::Owner(UNMAPPED_ID))),
            (container, (UNMAPPED_ID, UNMAPPED_ID), 0o664, false, None),
            (container, (1000, 0), 0o644, false, Some(InsecurePermissions::Owner(1000))),
            (image, (1000, 100), 0o664, false, None),
            (image, (0, 0), 0o644, false, None),
            (checkout, (1000, 100), 0o664, false, None),
            (checkout, (1001, 100), 0o644, false, Some(InsecurePermissions::Owner(1001))),
            (image, (1001, 100), 0o644, false, Some(InsecurePermissions::Owner(1001))),
        ] {
            let readable = if secret { check_not_world_readable(mode) } else { None };
            assert_eq!(who.judge(owner, mode).or(readable), wanted, "{who:?} {owner:?} {mode:o} {secret}");
        }
        assert!(is_identity_map("         0          0 4294967295\n") && is_identity_map(""));
        assert!(!is_identity_map("0 100000 65536\n"));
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
