//! Tracks the file systems that hold k3s's data. Muster records them while k3s runs, so that it can tell a disk
//! that is not mounted yet from lost data, however the disk is mounted: by fstab, a unit, ZFS or a script.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use muster_core::k3s::facts::MissingMount;
use muster_core::types::Unread;
use muster_sys::edge::fs;
use muster_sys::edge::fs::mounts::{Mounts, unescaped};
use muster_sys::edge::fs::state::StateFile;

use super::discard;
use crate::Paths;

/// The record's name in the state directory.
pub const FILE: &str = "data-mounts.json";
pub const RECORD: StateFile<BTreeSet<PathBuf>> =
    StateFile::json(FILE, "first mount every disk that holds k3s's data");
/// The deepest directories below the data directory that hold a machine's identity.
const IDENTITY_DIRECTORIES: [&str; 3] = ["server/db/etcd", "server/tls", "agent"];

/// The first file system that the data needs and that is not known to be mounted. Checks for a dangling symlink,
/// then the recorded mount points, then the configured ones. A failed read counts as a missing mount.
pub fn find_missing_mount(paths: &Paths) -> Option<MissingMount> {
    search_missing_mount(paths).unwrap_or_else(|unread| {
        Some(MissingMount { unread: Some(unread), ..unrecorded(paths.data_dir.clone()) })
    })
}

fn unrecorded(path: PathBuf) -> MissingMount {
    MissingMount { path, recorded_in: None, unread: None }
}

fn from_record(paths: &Paths, path: PathBuf) -> MissingMount {
    MissingMount { path, recorded_in: Some(RECORD.path(&paths.state_dir)), unread: None }
}

fn search_missing_mount(paths: &Paths) -> Result<Option<MissingMount>, Unread> {
    // A dangling link is reported even if the record cannot be read.
    let find_dangling_link = |part: &str| discard::find_dangling_link(&paths.data_dir.join(part));
    if let Some(link) = IDENTITY_DIRECTORIES.into_iter().find_map(find_dangling_link) {
        let has_recorded_mounts = list_recorded(paths).is_ok_and(|points| !points.is_empty());
        return Ok(Some(if has_recorded_mounts { from_record(paths, link) } else { unrecorded(link) }));
    }

    if let Some(point) = find_unmounted(paths, list_recorded(paths)?)? {
        return Ok(Some(from_record(paths, point)));
    }
    Ok(find_unmounted(paths, list_configured(paths)?)?.map(unrecorded))
}

/// The first of these mount points that holds k3s's data and is not mounted.
fn find_unmounted(paths: &Paths, mut points: BTreeSet<PathBuf>) -> Result<Option<PathBuf>, Unread> {
    let directories = resolve_identity_directories(paths);
    points.retain(|point| holds_any(point, &directories));
    if points.is_empty() {
        return Ok(None);
    }
    let mounted = list_mounted(paths)?;
    Ok(points.into_iter().find(|point| !mounted.contains(point)))
}

/// Records the file systems that hold the data now. Call it only while k3s runs on that data.
pub fn record(paths: &Paths) {
    let Ok(mut data_mounts) = list_mounted(paths) else { return };
    let Ok(recorded) = list_recorded(paths) else { return };
    let directories = resolve_identity_directories(paths);
    data_mounts.retain(|point| holds_any(point, &directories));
    if data_mounts == recorded {
        return;
    }
    // A recorded file system that is missing now must stay in the record.
    if find_missing_mount(paths).is_some_and(|mount| mount.recorded_in.is_some()) {
        return;
    }
    RECORD.try_write(&paths.state_dir, &data_mounts);
}

fn list_recorded(paths: &Paths) -> Result<BTreeSet<PathBuf>, Unread> {
    Ok(RECORD.read(&paths.state_dir).into_result()?.unwrap_or_default())
}

/// Whether the mount `point`, other than `/`, contains one of the `directories`.
fn holds_any(point: &Path, directories: &[PathBuf]) -> bool {
    point != Path::new("/") && directories.iter().any(|directory| directory.starts_with(point))
}

fn resolve_identity_directories(paths: &Paths) -> Vec<PathBuf> {
    IDENTITY_DIRECTORIES.iter().map(|part| without_links(&paths.data_dir.join(part))).collect()
}

/// Resolves the links in the part of a path that exists.
fn without_links(path: &Path) -> PathBuf {
    let resolve_through = |ancestor: &Path| {
        let resolved = ancestor.canonicalize().ok()?;
        let remainder = path.strip_prefix(ancestor).ok()?;
        Some(resolved.join(remainder))
    };
    path.ancestors().find_map(resolve_through).unwrap_or_else(|| path.to_owned())
}

/// The mount points that k3s sees. They are read from PID 1, because Muster's own sandbox has more.
fn list_mounted(paths: &Paths) -> Result<BTreeSet<PathBuf>, Unread> {
    let path = paths.root.join("proc/1/mountinfo");
    let absent = || Unread { what: path.display().to_string().into(), cause: "it is not there".into() };
    let text = fs::known_bytes(&path).into_result()?.ok_or_else(absent)?;
    Ok(Mounts::parse(&text).points().map(Path::to_owned).collect())
}

/// The mount points of fstab, unless they are `noauto`, and of the operator's mount units.
fn list_configured(paths: &Paths) -> Result<BTreeSet<PathBuf>, Unread> {
    let fstab = read_or_empty(&paths.root.join("etc/fstab"))?;
    let mut points: Vec<PathBuf> = fstab.lines().filter_map(parse_fstab_mount_point).collect();

    let units = paths.root.join("etc/systemd/system");
    let names = fs::known_names(&units).into_result()?.unwrap_or_default();
    for name in names.iter().filter(|name| name.ends_with(".mount")) {
        let unit = read_or_empty(&units.join(name))?;
        points.extend(unit.lines().filter_map(parse_unit_mount_point));
    }
    Ok(points.iter().filter(|point| point.is_absolute()).map(|point| without_links(point)).collect())
}

fn read_or_empty(path: &Path) -> Result<String, Unread> {
    let bytes = fs::known_bytes(path).into_result()?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn parse_fstab_mount_point(line: &str) -> Option<PathBuf> {
    let mut fields = line.split_whitespace();
    let device = fields.next()?;
    let point = fields.next()?;
    let _file_system = fields.next();
    let options = fields.next().unwrap_or_default();
    if device.starts_with('#') || options.split(',').any(|option| option == "noauto") {
        return None;
    }
    Some(PathBuf::from(OsString::from_vec(unescaped(point.as_bytes()))))
}

fn parse_unit_mount_point(line: &str) -> Option<PathBuf> {
    let (key, value) = line.split_once('=')?;
    (key.trim() == "Where").then(|| PathBuf::from(value.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Host {
        paths: Paths,
        /// `var/lib/rancher` below the root.
        disk: PathBuf,
        _root: tempfile::TempDir,
    }

    impl Host {
        fn new() -> Self {
            let root = tempfile::tempdir().unwrap();
            let paths = Paths::under(&root.path().canonicalize().unwrap());
            let host = Self { disk: paths.root.join("var/lib/rancher"), paths, _root: root };
            fs::create_directory(&host.paths.state_dir, 0o700).unwrap();
            host.mount(&[]);
            host
        }

        fn write(&self, path: &str, text: &str) {
            let path = self.paths.root.join(path);
            fs::create_directory(path.parent().unwrap(), 0o755).unwrap();
            fs::write_atomic(&path, text.as_bytes(), 0o644).unwrap();
        }

        fn mount(&self, points: &[&Path]) {
            let line = |point: &Path| format!("1 1 8:1 / {} rw - ext4 /dev/sda rw\n", point.display());
            let all = [Path::new("/")].into_iter().chain(points.iter().copied());
            self.write("proc/1/mountinfo", &all.map(line).collect::<String>());
        }

        fn missing(&self) -> Option<(PathBuf, bool)> {
            find_missing_mount(&self.paths).map(|mount| (mount.path, mount.recorded_in.is_some()))
        }
    }

    #[test]
    fn a_disk_that_held_the_data_is_missed_until_it_is_mounted() {
        let host = Host::new();
        host.mount(&[&host.disk, &host.paths.root.join("srv")]);
        record(&host.paths);
        host.mount(&[]);
        record(&host.paths);
        assert_eq!(host.missing(), Some((host.disk.clone(), true)));
        host.mount(&[&host.disk]);
        assert_eq!(host.missing(), None, "other disks do not matter");
    }

    #[test]
    fn a_disk_for_etcd_alone_is_missed_too() {
        let host = Host::new();
        let database = host.paths.data_dir.join("server/db");
        host.mount(&[&database]);
        record(&host.paths);
        host.mount(&[]);
        assert_eq!(host.missing(), Some((database, true)));
    }

    #[test]
    fn a_link_is_followed_to_its_disk() {
        let host = Host::new();
        let big = host.paths.root.join("mnt/big");
        std::os::unix::fs::symlink(big.join("rancher"), &host.disk).unwrap();
        assert_eq!(host.missing(), Some((host.disk.clone(), false)), "it leads nowhere");
        host.write("mnt/big/rancher/k3s/agent/file", "");
        host.mount(&[&big]);
        record(&host.paths);
        host.mount(&[]);
        assert_eq!(host.missing(), Some((big, true)), "an old copy lies below the mount point");
    }

    #[test]
    fn a_configured_disk_is_expected_unless_it_is_mounted_only_by_hand() {
        for (file, text, expected) in [
            ("etc/fstab", "UUID=1\tDISK/  ext4 defaults,nofail 0 2\r\n", true),
            ("etc/fstab", "UUID=1 DISK ext4 noauto 0 0\n", false),
            ("etc/fstab", "#UUID=1 DISK ext4 defaults 0 2\n\n/swap none swap sw 0 0\n", false),
            ("etc/fstab", "UUID=1 DISK-old ext4 defaults 0 2\n", false),
            ("etc/systemd/system/var-lib-rancher.mount", "[Mount]\nWhere = DISK\n", true),
        ] {
            let host = Host::new();
            host.write(file, &text.replace("DISK", host.disk.to_str().unwrap()));
            assert_eq!(host.missing(), expected.then(|| (host.disk.clone(), false)), "{text}");
        }
    }

    #[test]
    fn a_member_without_data_waits_while_its_mounts_are_unknown() {
        for file in ["var/lib/muster/data-mounts.json", "proc/1/mountinfo", "etc/fstab"] {
            let host = Host::new();
            host.mount(&[&host.disk]);
            record(&host.paths);
            fs::remove(&host.paths.root.join(file)).unwrap();
            host.write(&format!("{file}/in-the-way"), "");
            let mount = find_missing_mount(&host.paths).expect(file);
            assert!(mount.hides_data(true, false) && !mount.hides_data(true, true), "{file}");
            assert!(mount.why().detail.contains(file), "{:?}", mount.why());
        }
    }
}
