//! File transfer for `--ssh`: carries a command's input files to the machine, and its result to the workstation. A
//! file that has not arrived completely is never used.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, Read, Write};
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, bail, ensure};
use muster_config::description::Description;
use muster_sys::edge::{fs, os};

use super::protocol::{Reply, Upload, receive, send};
use crate::cli::saved_backup;

/// The size limit of an input file, well above any binary or settings file.
const MAX_INPUT_BYTES: u64 = 1 << 30;

/// Sends a file named on the command line. A description (a cluster's settings) is sent with the files that it lists.
pub(super) fn send_input(stream: &mut impl Write, input: &Path, is_description: bool) -> anyhow::Result<()> {
    let mut nearby = BTreeMap::new();
    if is_description {
        let description = Description::read(input)?;
        nearby.extend(description.files.into_iter().map(|file| (file.source, file.text)));
    }

    let mut content = Vec::new();
    let read = File::open(input).and_then(|file| file.take(MAX_INPUT_BYTES + 1).read_to_end(&mut content));
    let bytes = read.with_context(|| format!("cannot read {}", input.display()))? as u64;
    ensure!(bytes <= MAX_INPUT_BYTES, "{} is larger than 1 GiB", input.display());

    let path = std::path::absolute(input)?.display().to_string();
    let name = input.file_name().unwrap_or_default().to_string_lossy().into_owned();
    send(stream, &Upload { path, name, bytes, nearby })?;
    stream.write_all(&content)?;
    Ok(stream.flush()?)
}

/// Saves an uploaded file as an executable, because it may be a binary. Returns its path here and on the
/// workstation.
pub fn receive_input(stream: &mut impl BufRead, directory: &Path) -> anyhow::Result<(PathBuf, String)> {
    let upload: Upload = receive(stream)?;
    let path = join_name(directory, &upload.name)?;

    fs::create_directory(directory, 0o700)?;
    os::set_mode(&receive_file(stream, &path, upload.bytes)?, 0o700)?;

    for (source, text) in &upload.nearby {
        let target =
            source.split('/').try_fold(directory.to_owned(), |target, name| join_name(&target, name))?;
        fs::create_directory(fs::directory_of(&target), 0o700)?;
        fs::create_new(&target)?.write_all(text.as_bytes())?;
    }
    Ok((path, upload.path))
}

/// Sends a file, or a directory with everything in it.
pub fn send_result(stream: &mut impl Write, result: &Path) -> anyhow::Result<()> {
    // Each entry is a local path, and the same path relative to `result` as a list of names.
    let mut pending = vec![(result.to_owned(), Vec::new())];

    while let Some((local_path, path)) = pending.pop() {
        let metadata = fs::known_entry(&local_path).required("the result is missing")?;
        if metadata.is_dir() {
            for name in fs::known_names(&local_path).required("the result is missing")? {
                pending.push((local_path.join(&name), [path.clone(), vec![name]].concat()));
            }
            send(stream, &Reply::Entry { path, bytes: None })?;
        } else {
            send(stream, &Reply::Entry { path, bytes: Some(metadata.len()) })?;
            io::copy(&mut File::open(&local_path)?, stream)?;
        }
    }
    Ok(())
}

/// Saves the result if the command has made one, and returns the command's output.
pub(super) fn receive_result(stream: &mut impl BufRead, to: &Path) -> anyhow::Result<String> {
    ensure!(fs::known_there(to).is_absent(), "{} exists already. Give another name with --to", to.display());
    let to = std::path::absolute(to)?;
    let staging = tempfile::Builder::new().prefix(".muster-").tempdir_in(fs::directory_of(&to));
    let staging = staging.with_context(|| format!("cannot create {}", to.display()))?;
    let result = staging.path().join("result");

    loop {
        match receive(stream)? {
            Reply::Entry { path, bytes } => {
                let target = path.iter().try_fold(result.clone(), |target, name| join_name(&target, name))?;
                match bytes {
                    Some(bytes) => receive_file(stream, &target, bytes)?.sync_all()?,
                    None => fs::create_directory(&target, 0o700)?,
                }
            }
            Reply::End { output } => {
                if !fs::known_there(&result).is_absent() {
                    fs::rename(&result, &to)?;
                }
                return Ok(output);
            }
            _ => bail!("the machine has sent something else than the result"),
        }
    }
}

/// Like `receive_result`, for `muster backup save`, which may replace an earlier backup or add one to a directory.
pub(super) fn receive_backup(stream: &mut impl BufRead, to: &Path) -> anyhow::Result<String> {
    let absolute = std::path::absolute(to)?;
    let is_directory = fs::known_directory(to).into_result()?.is_some();
    let staging_parent = if is_directory { &absolute } else { fs::directory_of(&absolute) };
    let staging = tempfile::Builder::new().prefix(".muster-").tempdir_in(staging_parent);
    let staging = staging.with_context(|| format!("cannot create {}", to.display()))?;

    let backup = staging.path().join("backup");
    let output = receive_result(stream, &backup)?;
    if !fs::known_there(&backup).is_absent() {
        saved_backup::copy_to_destination(&backup, to)?;
    }
    Ok(output)
}

fn receive_file(stream: &mut impl BufRead, path: &Path, bytes: u64) -> anyhow::Result<File> {
    let mut file = fs::create_new(path)?;
    let copied = io::copy(&mut stream.take(bytes), &mut file).context("cannot save a file")?;
    ensure!(copied == bytes, "the connection has ended in the middle of a file");
    Ok(file)
}

/// Joins a name from the other side to a directory, and refuses one that would lead out of it.
fn join_name(directory: &Path, name: &str) -> anyhow::Result<PathBuf> {
    // Windows forbids colons, but a result may contain a container registry's directory, named `host:port`.
    let name = if cfg!(windows) { name.replace(':', "_") } else { name.to_owned() };
    let parts: Vec<Component<'_>> = Path::new(&name).components().collect();
    ensure!(matches!(parts[..], [Component::Normal(_)]), "{name:?} is not the name of a file");
    Ok(directory.join(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent_backup() -> Vec<u8> {
        let machine = tempfile::tempdir().unwrap();
        std::fs::create_dir(machine.path().join("etc")).unwrap();
        std::fs::write(machine.path().join("snapshot"), b"\0\n\xff").unwrap();
        std::fs::write(machine.path().join("etc/config.yaml"), "debug: true").unwrap();

        let mut stream = Vec::new();
        send_result(&mut stream, machine.path()).unwrap();
        send(&mut stream, &Reply::End { output: "done".to_owned() }).unwrap();
        stream
    }

    #[test]
    fn a_result_arrives_whole_or_not_at_all_and_replaces_nothing() {
        let stream = sent_backup();
        let workstation = tempfile::tempdir().unwrap();
        let to = workstation.path().join("backup");

        for length in 0..stream.len() {
            assert!(receive_result(&mut &stream[..length], &to).is_err());
            assert_eq!(std::fs::read_dir(workstation.path()).unwrap().count(), 0);
        }

        assert_eq!(receive_result(&mut &stream[..], &to).unwrap(), "done");
        assert_eq!(std::fs::read(to.join("snapshot")).unwrap(), b"\0\n\xff");
        assert_eq!(std::fs::read(to.join("etc/config.yaml")).unwrap(), b"debug: true");
        assert!(receive_result(&mut &stream[..], &to).unwrap_err().to_string().contains("exists already"));
    }

    #[test]
    fn an_input_keeps_its_name_and_must_be_complete() {
        let directory = tempfile::tempdir().unwrap();
        let typed = directory.path().join("my job.yaml");
        std::fs::write(&typed, "kind: Job").unwrap();
        let mut stream = Vec::new();
        send_input(&mut stream, &typed, false).unwrap();

        let (path, origin) = receive_input(&mut &stream[..], &directory.path().join("1")).unwrap();
        assert_eq!((&path, Path::new(&origin)), (&directory.path().join("1/my job.yaml"), &*typed));
        assert_eq!(std::fs::read(path).unwrap(), b"kind: Job");
        assert!(receive_input(&mut &stream[..stream.len() - 1], &directory.path().join("2")).is_err());
    }

    #[test]
    fn a_description_arrives_with_the_files_that_it_names_and_no_others() {
        let directory = tempfile::tempdir().unwrap();
        let here = |name: &str| directory.path().join(name);
        std::fs::create_dir(here("manifests")).unwrap();
        for name in ["manifests/web.yaml", "store-key", "token"] {
            std::fs::write(here(name), name).unwrap();
        }
        let toml = "files = ['manifests']\ntoken-file = '/etc/muster/token'\nbackup.credentials-file = '/etc/muster/store-key'";
        std::fs::write(here("cluster.toml"), toml).unwrap();
        let mut stream = Vec::new();
        send_input(&mut stream, &here("cluster.toml"), true).unwrap();

        let (path, _) = receive_input(&mut &stream[..], &here("machine")).unwrap();
        let arrived = Description::read(&path).unwrap().files.into_iter().map(|file| file.text);
        assert_eq!(Vec::from_iter(arrived), ["manifests/web.yaml", "store-key"]);
        assert!(!here("machine/token").exists());
    }

    #[test]
    fn a_name_stays_in_its_directory() {
        for name in ["", ".", "..", "../a", "/a", "a/b"] {
            assert!(join_name(Path::new("result"), name).is_err(), "{name}");
        }
    }
}
