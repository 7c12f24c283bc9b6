//! An image with this machine's PostgreSQL and HAProxy, and the libraries that they need.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::database::postgres;
use crate::run::Run;
use crate::setup::{images, packages};

pub(super) const IMAGE: &str = "lab.invalid/services:1";
pub(super) const HAPROXY: &str = "/usr/sbin/haproxy";

/// Writes the image's archive into a directory.
///
/// # Errors
/// PostgreSQL cannot be installed, or a file cannot be copied.
pub fn write_archive(rootfs: &Path, directory: &Path) -> Result<PathBuf> {
    packages::also(&packages::DATABASES[..1], &|text| eprintln!("==> {text}"))?;

    let archive = directory.join("services.tar");
    fs::write(&archive, images::archive(&rootfs.join("bin/busybox"), &[IMAGE], add_services)?)?;
    Ok(archive)
}

fn add_services(tree: &Path) -> Result<()> {
    let server = postgres("postgres")?;
    let release = server.ancestors().nth(2).context("PostgreSQL's directory")?;
    let shared = Path::new("/usr/share/postgresql").join(release.file_name().unwrap_or_default());

    let mut files = vec![server.clone(), PathBuf::from(HAPROXY)];
    for program in ["initdb", "pg_basebackup", "psql"] {
        files.push(postgres(program)?);
    }
    let linked = Run::new("ldd").args(&files).ok()?;
    let libraries = linked.split_whitespace().filter(|word| word.starts_with('/') && !word.ends_with(':'));
    files.extend(libraries.map(PathBuf::from));
    files.extend(["amcheck", "plpgsql", "dict_snowball"].map(|name| release.join(format!("lib/{name}.so"))));
    files.extend([shared, PathBuf::from("/usr/share/zoneinfo/UTC")]);
    files.sort();
    files.dedup();
    Run::new("cp").args(["-rL", "--parents"]).args(&files).arg(tree).ok()?;

    fs::create_dir_all(tree.join("etc"))?;
    Ok(fs::write(tree.join("etc/passwd"), "postgres:x:999:999::/data:/bin/sh\n")?)
}
