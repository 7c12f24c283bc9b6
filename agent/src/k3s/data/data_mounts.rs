//! The file systems that hold k3s's data. Muster records them while k3s runs, so that it can distinguish a
//! late disk from a lost one however the disk is mounted: by fstab, a unit, ZFS or a script.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use super::discard;
use crate::edge::fs;
use crate::edge::fs::mounts::{Mounts, unescaped};
use crate::k3s::Paths;
use crate::k3s::facts::MissingMount;
use crate::types::chain;

/// The record's name in the state directory.
pub const FILE: &str = "data-mounts.json";
/// The deepest directories below the data directory that hold a machine's identity.
const PARTS: [&str; 3] = ["server/db/etcd", "server/tls", "agent"];

/// The first file system that the data needs and that is not mounted.
pub fn missing(paths: &Paths) -> Option<MissingMount> {
    let (recorded, file) = (recorded(paths), paths.state_dir.join(FILE));
    let dangling = PARTS.iter().find_map(|part| discard::leads_nowhere(&paths.data_dir.join(part)));
    if let Some(path) = dangling {
        return Some(MissingMount { path, recorded_in: (!recorded.is_empty()).then_some(file) });
    }
    let (places, mounted) = (places(paths), mounted(paths)?);
    let is_missing = |point: &PathBuf| holds(point, &places) && !mounted.contains(point);
    if let Some(path) = recorded.into_iter().find(is_missing) {
        return Some(MissingMount { path, recorded_in: Some(file) });
    }
    configured(paths).into_iter().find(is_missing).map(|path| MissingMount { path, recorded_in: None })
}

/// Records the file systems that hold the data now. Call it only while k3s runs on that data.
pub fn record(paths: &Paths) {
    let (places, Some(mut holding)) = (places(paths), mounted(paths)) else { return };
    holding.retain(|point| holds(point, &places));
    if holding == recorded(paths) || missing(paths).is_some_and(|mount| mount.recorded_in.is_some()) {
        return;
    }
    if let Err(error) = fs::write_json(&paths.state_dir.join(FILE), &holding) {
        tracing::debug!(error = %chain(&error), "the mounts of k3s's data could not be recorded");
    }
}

fn holds(point: &Path, places: &[PathBuf]) -> bool {
    point != Path::new("/") && places.iter().any(|place| place.starts_with(point))
}

fn places(paths: &Paths) -> Vec<PathBuf> {
    PARTS.iter().map(|part| without_links(&paths.data_dir.join(part))).collect()
}

/// Resolves the links in the part of a path that exists.
fn without_links(path: &Path) -> PathBuf {
    let resolved = |above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
    path.ancestors().find_map(resolved).unwrap_or_else(|| path.to_owned())
}

fn recorded(paths: &Paths) -> BTreeSet<PathBuf> {
    fs::read_json(&paths.state_dir.join(FILE)).unwrap_or_default()
}

/// The mount points that k3s sees. Muster's own sandbox has more.
fn mounted(paths: &Paths) -> Option<BTreeSet<PathBuf>> {
    let text = fs::read(&paths.root.join("proc/1/mountinfo")).ok()??;
    Some(Mounts::parse(&text).points().map(Path::to_owned).collect())
}

/// The mount points of fstab, unless they are `noauto`, and of the operator's mount units.
fn configured(paths: &Paths) -> Vec<PathBuf> {
    let text = |path: PathBuf| fs::known_text(&path).yes().cloned().unwrap_or_default();
    let in_fstab = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let automatic = fields.get(3).is_none_or(|options| options.split(',').all(|one| one != "noauto"));
        let point = fields.get(1).filter(|_| automatic && !fields[0].starts_with('#'))?;
        Some(PathBuf::from(OsString::from_vec(unescaped(point.as_bytes()))))
    };
    let mut points: Vec<PathBuf> = text(paths.root.join("etc/fstab")).lines().filter_map(in_fstab).collect();
    let units = paths.root.join("etc/systemd/system");
    for name in fs::known_names(&units).yes().into_iter().flatten().filter(|name| name.ends_with(".mount")) {
        let unit = text(units.join(name));
        let settings = unit.lines().filter_map(|line| line.split_once('='));
        points
            .extend(settings.filter(|(key, _)| key.trim() == "Where").map(|(_, point)| point.trim().into()));
    }
    points.iter().filter(|point| point.is_absolute()).map(|point| without_links(point)).collect()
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
            missing(&self.paths).map(|mount| (mount.path, mount.recorded_in.is_some()))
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
}
