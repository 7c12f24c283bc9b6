//! Gives the program its commit, as `MUSTER_COMMIT`. A build from an archive can set that variable itself.

#![expect(clippy::disallowed_methods, reason = "it runs on the machine that builds")]

use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--no-optional-locks").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn commit() -> Option<String> {
    // An archive may have been unpacked inside another repository.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    // git appends to this log whenever HEAD moves.
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    let crates = std::fs::read_dir(".").ok()?.flatten().map(|entry| entry.path().join("src"));
    let crates: Vec<String> =
        crates.filter(|path| path.is_dir()).map(|path| path.display().to_string()).collect();
    let program: Vec<&str> = crates.iter().map(String::as_str).chain(["src", "../Cargo.lock"]).collect();
    for path in program.iter().chain([&log.as_str()]) {
        println!("cargo::rerun-if-changed={path}");
    }
    let changes = git(&[&["status", "--porcelain", "--"], &program[..]].concat())?;
    let hash = git(&["rev-parse", "HEAD"])?;
    Some(format!("{}{}", hash.get(..7)?, if changes.is_empty() { "" } else { "-modified" }))
}

fn main() {
    println!("cargo::rerun-if-env-changed=MUSTER_COMMIT");
    if std::env::var_os("MUSTER_COMMIT").is_none()
        && let Some(commit) = commit()
    {
        println!("cargo::rustc-env=MUSTER_COMMIT={commit}");
    }
}
