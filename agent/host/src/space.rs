//! Measures the free space on the disk that holds k3s's data. If it is low, finds the directories that fill it.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use muster_core::config::Limits;
use muster_sys::edge::fs;

use super::SlowCheckResults;
use super::examine::disk_free;

/// The directories that usually grow on a machine with k3s: images and containers, volumes, the database,
/// logs.
const IN_DATA_DIR: [&str; 6] =
    ["agent/containerd", "agent/images", "data", "server/db", "storage", "server/manifests"];
const ELSEWHERE: [&str; 6] =
    ["/var/lib/kubelet", "/var/lib/docker", "/var/log", "/var/cache", "/home", "/root"];
/// The most directories that a warning names.
const DIRECTORY_LIMIT: usize = 3;
/// The most files to count in one directory, because a warning must not take minutes.
const FILE_LIMIT: u32 = 300_000;

pub fn measure_space(examined: &mut SlowCheckResults, data_dir: &Path, limits: &Limits) {
    examined.disk_free_mib = disk_free(data_dir);
    let is_low = examined.disk_free_mib.yes().is_some_and(|free| *free < limits.min_disk_free_mib);
    examined.largest = if is_low { largest(data_dir, &ELSEWHERE.map(PathBuf::from)) } else { Vec::new() };
}

/// The largest directories on the disk of the data directory, with their sizes.
fn largest(data_dir: &Path, elsewhere: &[PathBuf]) -> Vec<String> {
    let device = |path: &Path| {
        fs::known_metadata(path)
            .assume_absent("the warning then omits this directory")
            .map(|metadata| metadata.dev())
    };
    let Some(disk) = device(data_dir) else { return Vec::new() };
    // Also count k3s data that Muster moved aside, such as `k3s-discarded-1` next to the data directory.
    let parent_dir = data_dir.parent().unwrap_or(Path::new("/"));
    let aside_prefix = format!("{}-", data_dir.file_name().unwrap_or_default().to_string_lossy());
    let names =
        fs::known_names(parent_dir).assume_absent("the warning then omits that data").unwrap_or_default();
    let aside = names.iter().filter(|name| name.starts_with(&aside_prefix)).map(|name| parent_dir.join(name));
    let places =
        IN_DATA_DIR.map(|part| data_dir.join(part)).into_iter().chain(aside).chain(elsewhere.iter().cloned());
    let mut sizes: Vec<(u64, PathBuf)> = places
        .filter(|place| device(place) == Some(disk))
        .map(|place| (size(&place, disk) >> 20, place))
        .filter(|(mib, _)| *mib > 0)
        .collect();
    sizes.sort_by(|one, other| other.cmp(one));
    sizes.iter().take(DIRECTORY_LIMIT).map(|(mib, place)| format!("{} {mib} MiB", place.display())).collect()
}

/// The size of a directory on this disk, without links and other disks. It stops counting after `FILE_LIMIT` files.
fn size(path: &Path, disk: u64) -> u64 {
    let mut file_budget = 0..FILE_LIMIT;
    fs::disk_usage(path, |metadata| metadata.dev() == disk && file_budget.next().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_directories_are_named_wherever_they_lie_on_the_disk() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("k3s");
        for (name, mib) in
            [("k3s/agent/containerd", 3), ("k3s/server/db", 1), ("k3s-discarded-1", 4), ("log", 2)]
        {
            let directory = root.path().join(name);
            fs::create_directory(&directory, 0o700).unwrap();
            fs::write_atomic(&directory.join("file"), &vec![7; mib << 20], 0o600).unwrap();
        }
        let named = largest(&data, &[root.path().join("log"), root.path().join("none")]);
        let at = |name: &str| root.path().join(name).display().to_string();
        let starts: Vec<String> = ["k3s-discarded-1", "k3s/agent/containerd", "log"].map(at).into();
        assert_eq!(named.len(), 3);
        assert!(named.iter().zip(&starts).all(|(named, start)| named.starts_with(start)), "{named:?}");
    }
}
