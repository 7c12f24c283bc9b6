//! Saves, removes and restores k3s's files and flags from before `muster adopt`, so that the adoption can be undone.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use muster_core::k3s::K3sRole;
use muster_core::k3s::facts::ForeignKind;
use muster_core::types::Known;
use muster_k3s::Paths;
use muster_k3s::config::extra_files::{extra_config_files, text_for_k3s};
use muster_k3s::config::{kubelet, own, shutdown};
use muster_k3s::facts::find_conflicting_unit_settings;
use muster_k3s::service::foreign_service;
use muster_sys::edge::fs;
use muster_sys::edge::fs::state::StateFile;
use serde::{Deserialize, Serialize};

use super::flags::K3sFlags;
use super::service::{gate_drop_in_path, unit_file};

/// The saved flags and files. No `Debug`, because the files contain tokens.
#[derive(Serialize, Deserialize)]
pub struct Originals {
    pub flags: K3sFlags,
    /// Every file that the adoption may change. k3s's unit file is the last.
    files: Vec<(PathBuf, Original)>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Original {
    Absent,
    Link(PathBuf),
    File { hex: String, mode: u32, owner: (u32, u32) },
}

impl Original {
    fn of(path: &Path) -> anyhow::Result<Self> {
        if let Some(target) = fs::known_link(path).into_result()? {
            return Ok(Self::Link(target));
        }
        let Some(metadata) = fs::known_metadata(path).into_result()? else { return Ok(Self::Absent) };
        let hex = hex::encode(fs::read(path)?.unwrap_or_default());
        Ok(Self::File { hex, mode: metadata.mode() & 0o7777, owner: (metadata.uid(), metadata.gid()) })
    }

    fn restore(&self, path: &Path) -> anyhow::Result<()> {
        if !matches!(self, Self::Absent) {
            fs::create_directory(fs::directory_of(path), 0o755)?;
        }
        Ok(match self {
            Self::Absent => fs::remove_synced(path),
            Self::Link(target) => fs::link_atomic(target, path),
            Self::File { hex, mode, owner } => {
                fs::write_atomic_owned(path, &hex::decode(hex)?, *mode, *owner)
            }
        }?)
    }
}

pub const FILE: StateFile<Originals> =
    StateFile::json("k3s-originals.json", "the adoption can then not be undone");

/// What `muster adopt --undo` needs to remove only what the adoption has added.
#[derive(Serialize, Deserialize)]
pub struct BeforeAdoption {
    /// Muster's files and directories that were there before the adoption.
    pub existing: BTreeSet<PathBuf>,
    /// Whether an undo has passed its checks, so that a repeated command continues without them.
    pub undoing: bool,
}

pub const BEFORE: StateFile<BeforeAdoption> =
    StateFile::json("before-adoption.json", "the adoption can then not be undone");

/// The operator's drop-ins or environment files.
fn extra_files(paths: &Paths, wanted: ForeignKind) -> anyhow::Result<impl Iterator<Item = PathBuf> + use<>> {
    let files = extra_config_files(paths).into_result()?.unwrap_or_default();
    Ok(files.into_iter().filter(move |(kind, _)| *kind == wanted).map(|(_, path)| path))
}

impl Originals {
    pub fn read(paths: &Paths) -> Known<Self> {
        FILE.read(&paths.state_dir)
    }

    /// Saves the files, unless an interrupted attempt has done so.
    pub fn save(paths: &Paths, role: K3sRole, flags: Option<K3sFlags>) -> anyhow::Result<Self> {
        if let Some(saved) = Self::read(paths).into_result()? {
            return Ok(saved);
        }
        let mut paths_to_save = vec![
            paths.config(),
            own::user_file_path(paths),
            paths.token_file(K3sRole::Server),
            paths.token_file(K3sRole::Agent),
            shutdown::path(paths),
            kubelet::directory(paths).join(kubelet::MEMORY_FILE),
            kubelet::directory(paths).join(kubelet::CONFIG_COPY),
            muster_k3s::provider_id::path(paths),
            foreign_service::copy_path(paths),
            gate_drop_in_path(paths, role),
        ];
        paths_to_save.extend(extra_files(paths, ForeignKind::ConfigDropIn)?);
        let environment_files = extra_files(paths, ForeignKind::Environment)?;
        paths_to_save.extend(environment_files.filter(|path| !fs::known_there(path).is_absent()));
        paths_to_save.push(unit_file(paths, role));

        let flags = flags.context("k3s's flags cannot be read from its Node")?;
        let files = paths_to_save.into_iter().map(|path| Original::of(&path).map(|file| (path, file)));
        let saved = Self { flags, files: files.collect::<anyhow::Result<_>>()? };
        FILE.write(&paths.state_dir, &saved)?;
        Ok(saved)
    }

    /// Whether the files were saved from a k3s of this role.
    pub fn were_saved_for_role(&self, paths: &Paths, role: K3sRole) -> bool {
        self.files.last().is_some_and(|(unit, _)| *unit == unit_file(paths, role))
    }

    /// Removes the files and `K3S_` variables that the saved flags replace. Other variables, such as proxies, stay.
    pub fn remove_replaced_config(&self, paths: &Paths) -> anyhow::Result<()> {
        for path in extra_files(paths, ForeignKind::ConfigDropIn)?.chain([paths.config()]) {
            fs::remove_synced(&path)?;
        }
        for path in extra_files(paths, ForeignKind::Environment)? {
            let text = text_for_k3s(&path).into_result()?.unwrap_or_default();
            if !find_conflicting_unit_settings(&text).is_empty() {
                let other_lines: String = text
                    .split_inclusive('\n')
                    .filter(|line| find_conflicting_unit_settings(line).is_empty())
                    .collect();
                fs::write_atomic(&path, other_lines.as_bytes(), 0o600)?;
            }
        }
        Ok(())
    }

    /// Restores every file, and deletes the saved copies. The unit is removed first and restored last, so that a
    /// reboot in between does not start k3s with half of the files.
    pub fn restore_all(self, paths: &Paths) -> anyhow::Result<()> {
        if let Some((unit, _)) = self.files.last() {
            fs::remove_synced(unit)?;
        }
        self.files.iter().try_for_each(|(path, file)| file.restore(path))?;
        Ok(fs::remove_synced(&FILE.path(&paths.state_dir))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_come_back_with_their_bytes_modes_and_links() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        let write = |path: &Path, bytes: &[u8], mode| {
            fs::create_directory(fs::directory_of(path), 0o755).unwrap();
            fs::write_atomic(path, bytes, mode).unwrap();
        };
        let (unit, drop_in) =
            (unit_file(&paths, K3sRole::Server), paths.config_dir().join("config.yaml.d/a.yml"));
        let variables = unit.with_extension("service.env");
        let files: [(&Path, &[u8], u32); 3] = [
            (&unit, b"theirs", 0o640),
            (&drop_in, b"\xff\xfed\0:\0 \x001\0", 0o400),
            (&variables, b"K3S_TOKEN='hunter2'\r\nHTTPS_PROXY='p'\r\n", 0o600),
        ];
        files.iter().for_each(|(path, bytes, mode)| write(path, bytes, *mode));
        fs::create_directory(&paths.state_dir, 0o700).unwrap();
        fs::link_atomic(Path::new("/srv/k3s.yaml"), &paths.config()).unwrap();

        let save = || Originals::save(&paths, K3sRole::Server, Some(K3sFlags::default())).unwrap();
        save().remove_replaced_config(&paths).unwrap();
        assert_eq!(fs::read_text(&variables).unwrap().unwrap(), "HTTPS_PROXY='p'\n");
        assert!(fs::known_there(&drop_in).is_absent());
        for path in [&unit, &paths.config(), &paths.token_file(K3sRole::Server)] {
            write(path, b"ours", 0o600);
        }

        // A second attempt must not take Muster's files for the originals.
        save().restore_all(&paths).unwrap();
        for (path, bytes, mode) in files {
            assert_eq!(
                (&*fs::read(path).unwrap().unwrap(), path.metadata().unwrap().mode() & 0o777),
                (bytes, mode)
            );
        }
        assert_eq!(std::fs::read_link(paths.config()).unwrap(), Path::new("/srv/k3s.yaml"));
        assert!(fs::known_there(&paths.token_file(K3sRole::Server)).is_absent());
        assert!(Originals::read(&paths).is_absent());
    }
}
