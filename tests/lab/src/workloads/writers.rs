//! The invariant that no volume has two writers. It asks the kernel, so it also sees containers that containerd
//! has forgotten.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::host::Host;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Volume {
    device: u64,
    inode: u64,
}

#[derive(Clone, PartialEq)]
struct Writer {
    pid: i32,
    volume: Volume,
    /// Its mount namespace.
    container: PathBuf,
}

/// Describes two containers of a host that have files of one volume open for writing.
pub fn find_double_writer(host: &Host) -> Option<String> {
    let mut first_writers: BTreeMap<Volume, Writer> = BTreeMap::new();

    for writer in host.cgroup().processes().into_iter().filter_map(read_writer) {
        let first = first_writers.entry(writer.volume).or_insert_with(|| writer.clone());
        // The first may have ended since it was read.
        if first.container != writer.container && read_writer(first.pid).as_ref() == Some(&*first) {
            let name = crate::process::stat(writer.pid).map(|stat| stat.comm).unwrap_or_default();
            return Some(format!("two containers on {} write to one volume ({name})", host.name));
        }
    }
    None
}

fn read_writer(pid: i32) -> Option<Writer> {
    let process = Path::new("/proc").join(pid.to_string());
    let volume = fs::metadata(process.join("root/data")).ok()?;

    let is_written = |file: &fs::DirEntry| {
        let is_on_volume = fs::read_link(file.path()).is_ok_and(|target| target.starts_with("/data"));
        is_on_volume && file.metadata().is_ok_and(|link| link.mode() & libc::S_IWUSR != 0)
    };
    fs::read_dir(process.join("fd")).ok()?.flatten().find(is_written)?;

    Some(Writer {
        pid,
        volume: Volume { device: volume.dev(), inode: volume.ino() },
        container: fs::read_link(process.join("ns/mnt")).ok()?,
    })
}
