//! Compiles the git commit into the binary, as `MUSTER_COMMIT`. A build from an archive can set that variable itself.

#![expect(clippy::disallowed_methods, reason = "it runs on the machine that builds")]

use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--no-optional-locks").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn describe_commit() -> Option<String> {
    // Give up unless git tracks this file: an archive may have been unpacked inside an unrelated repository.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    // git appends to this log whenever HEAD moves, so watching it reruns this script after a commit.
    let head_log = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    let source_dirs = std::fs::read_dir(".").ok()?.flatten().map(|entry| entry.path().join("src"));
    let source_dirs: Vec<String> =
        source_dirs.filter(|path| path.is_dir()).map(|path| path.display().to_string()).collect();
    let sources: Vec<&str> = source_dirs.iter().map(String::as_str).chain(["src", "../Cargo.lock"]).collect();
    for path in sources.iter().chain([&head_log.as_str()]) {
        println!("cargo::rerun-if-changed={path}");
    }
    let changes = git(&[&["status", "--porcelain", "--"], &sources[..]].concat())?;
    let hash = git(&["rev-parse", "HEAD"])?;
    Some(format!("{}{}", hash.get(..7)?, if changes.is_empty() { "" } else { "-modified" }))
}

fn main() {
    println!("cargo::rerun-if-env-changed=MUSTER_COMMIT");
    if std::env::var_os("MUSTER_COMMIT").is_none()
        && let Some(commit) = describe_commit()
    {
        println!("cargo::rustc-env=MUSTER_COMMIT={commit}");
    }
}
