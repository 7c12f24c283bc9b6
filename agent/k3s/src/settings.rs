//! Loads Muster's settings on a machine that may have k3s, so that k3s's own files are one of the inputs.

use std::io;
use std::path::Path;

use muster_config::{
    ConfigErrors, Env, ExplicitSetting, Flags, K3sFiles, Loaded, OperatorsFile, PermanentFlags,
    explicit_settings_with, load_making_token_with, load_with, load_without_token_with,
};
use muster_core::config::Settings;
use muster_core::k3s::ConfigFile;
use muster_core::types::{CaHash, Known};

use crate::config::own;
use crate::config::permanent::{self, Permanent};
use crate::{Paths, probe};

/// k3s's files as they are on this machine.
pub struct K3sOnDisk;

impl K3sFiles for K3sOnDisk {
    fn config(&self, root: &Path) -> Known<ConfigFile> {
        probe::config(&Paths::under(root))
    }

    fn operators_files(&self, root: &Path) -> Vec<OperatorsFile> {
        own::operators_files(&Paths::under(root))
    }

    fn permanent_flags(&self, root: &Path, state_dir: &Path, ca: &CaHash) -> Option<PermanentFlags> {
        let mut values = Permanent::read(state_dir, ca);
        if permanent::FILE.read(state_dir).is_unknown() {
            // The state file is unreadable, so take the permanent values from k3s's own files.
            let no_pod_cidrs_to_check = &[];
            values.record_keys(&Paths::under(root), no_pod_cidrs_to_check);
        }
        values.into_keys()
    }
}

/// See [`load_with`].
pub fn load(root: &Path, env: &Env, flags: &Flags) -> Result<Loaded, ConfigErrors> {
    load_with(&K3sOnDisk, root, env, flags)
}

/// See [`load_making_token_with`].
pub fn load_making_token(
    root: &Path,
    env: &Env,
    flags: &Flags,
    random_bytes: impl FnOnce() -> io::Result<[u8; 32]>,
) -> Result<Loaded, ConfigErrors> {
    load_making_token_with(&K3sOnDisk, root, env, flags, random_bytes)
}

/// See [`load_without_token_with`].
pub fn load_without_token(root: &Path, env: &Env, flags: &Flags) -> Result<Settings, ConfigErrors> {
    load_without_token_with(&K3sOnDisk, root, env, flags)
}

/// See [`explicit_settings_with`].
pub fn explicit_settings(root: &Path, env: &Env, flags: &Flags) -> Vec<ExplicitSetting> {
    explicit_settings_with(&K3sOnDisk, root, env, flags)
}

#[cfg(test)]
mod tests;
