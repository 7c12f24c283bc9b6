//! Copies the backup that `muster backup save` made to its destination, on a machine or on a workstation.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use muster_core::backup::made_at;
use muster_sys::edge::fs;

const MAX_HEADER_BYTES: u64 = 1 << 17;

/// Two fields of a backup's JSON header, which is its second line. `ca` identifies the cluster.
#[derive(serde::Deserialize)]
struct Header {
    id: String,
    ca: String,
}

fn read_header(path: &Path) -> Option<Header> {
    fs::known_file(path)
        .assume_absent("a file that cannot be inspected counts as no backup, so it is not replaced")?;
    let mut lines = BufReader::new(File::open(path).ok()?.take(MAX_HEADER_BYTES)).lines();
    lines.next()?.ok()?.strip_prefix("muster-backup ")?;
    serde_json::from_str(&lines.next()?.ok()?).ok()
}

/// Copies a backup to a file, or into a directory, completely or not at all. Returns the new file.
pub fn copy_to_destination(backup: &Path, to: &Path) -> anyhow::Result<PathBuf> {
    let new = read_header(backup).filter(|new| made_at(&new.id).is_some()).context("this is not a backup")?;
    let file = match fs::known_directory(to).into_result()? {
        Some(()) => to.join(format!("{}.muster-backup", new.id)),
        None => to.to_owned(),
    };

    // Replace only a backup of the same cluster. After a total loss, a cron job may get its backup from a new,
    // empty cluster, and that must not overwrite the last backup of the real one.
    if fs::known_there(&file).into_result()?.is_some() {
        ensure!(
            read_header(&file).is_some_and(|old| old.ca == new.ca),
            "{} exists, and is not a backup of this cluster. It stays as it is. Give another name with --to",
            file.display()
        );
    }
    fs::copy_atomic(backup, &std::path::absolute(&file)?, 0o600)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_replaces_only_a_backup_of_its_own_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = directory.path().join(name);
            fs::write_atomic(&path, text.as_bytes(), 0o600).unwrap();
            path
        };
        let text = |id: &str, ca: &str| format!("muster-backup 1\n{{\"id\":\"{id}\",\"ca\":\"{ca}\"}}\n");
        let content = text("20261219T210000Z-1a2b3c", "ours");
        let new = write("new", &content);

        for (old, is_replaced) in
            [(text("a", "ours"), true), (text("a", "theirs"), false), ("notes".into(), false)]
        {
            let to = write("to", &old);
            assert_eq!(copy_to_destination(&new, &to).is_ok(), is_replaced);
            assert_eq!(&fs::read_text(&to).unwrap().unwrap(), if is_replaced { &content } else { &old });
        }
        assert!(
            copy_to_destination(&new, directory.path())
                .unwrap()
                .ends_with("20261219T210000Z-1a2b3c.muster-backup")
        );
        assert!(copy_to_destination(&write("odd", &text("../a", "ours")), directory.path()).is_err());
    }
}
