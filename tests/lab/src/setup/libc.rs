//! The C library of the hosts. Programs that were linked on a machine with a newer glibc do not start with
//! Debian 12's. Debian 12's programs do run with a newer one, so the hosts then get this machine's.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::run::Run;

/// The version of glibc in the hosts' root file system.
const IN_HOSTS: (u32, u32) = (2, 36);

/// The files of this machine that the hosts need: none, unless its glibc is newer than theirs.
///
/// # Errors
/// It is newer, and does not come from Debian's or Ubuntu's packages.
pub fn files() -> Result<Vec<PathBuf>> {
    // Other C libraries do not know this name.
    let version = Run::new("getconf").arg("GNU_LIBC_VERSION").output()?.stdout;
    if !is_newer(&version) {
        return Ok(Vec::new());
    }
    let listed = Run::new("dpkg").arg("--print-architecture").ok().and_then(|architecture| {
        // The programs of libc-bin use private functions of their own release.
        let packages = ["libc6", "libc-bin"].map(|name| format!("{name}:{}", architecture.trim()));
        Run::new("dpkg-query").arg("--listfiles").args(packages).ok()
    });
    let listed = listed.with_context(|| {
        format!(
            "programs that are built with this machine's {} do not start in the lab's hosts, which run Debian 12. \
             Run the lab on Debian or Ubuntu, for example in a virtual machine",
            version.trim()
        )
    })?;
    let files = listed.lines().filter(|line| fs::symlink_metadata(line).is_ok_and(|file| file.is_file()));
    // In a layer, a directory /lib would hide the hosts' link to /usr/lib.
    Ok(files.filter_map(|line| fs::canonicalize(line).ok()).filter(|file| is_code(file)).collect())
}

/// Copies these files into the layer at `root`.
///
/// # Errors
/// As [`files`], or a copy fails.
pub fn add_to_layer(root: &Path) -> Result<()> {
    for file in files()? {
        let to = root.join(file.strip_prefix("/")?);
        fs::create_dir_all(to.parent().unwrap_or(root))?;
        fs::copy(&file, &to).with_context(|| format!("copy {}", file.display()))?;
    }
    Ok(())
}

/// Judges a text such as `glibc 2.39`.
fn is_newer(version: &str) -> bool {
    let mut numbers = version.trim().trim_start_matches("glibc ").split('.').map(|part| part.parse().ok());
    numbers.next().flatten().zip(numbers.next().flatten()).is_some_and(|found| found > IN_HOSTS)
}

/// Libraries and programs. The hundreds of converters between character sets stay the hosts' own.
fn is_code(file: &Path) -> bool {
    ["/usr/lib", "/usr/bin", "/usr/sbin"].iter().any(|directory| file.starts_with(directory))
        && !file.iter().any(|part| part == "gconv")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_glibc_replaces_that_of_the_hosts() {
        for later in ["glibc 2.39\n", "glibc 2.41\n", "glibc 2.100", "glibc 2.42.9000", "glibc 3.0"] {
            assert!(is_newer(later), "{later}");
        }
        for other in ["glibc 2.36\n", "glibc 2.4\n", ""] {
            assert!(!is_newer(other), "{other}");
        }
    }
}
