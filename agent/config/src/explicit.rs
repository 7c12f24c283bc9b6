//! The settings that an operator has set explicitly, with their secrets unmasked. `muster invite` copies them to a
//! new machine, and `muster support` uses them to find the secrets that it must remove.

use std::path::Path;

use serde_json::Value as Json;

use super::keys::{Key, Scope};
use super::load::load_unchecked;
use super::merge::SetBy;
use super::show::list_masked_settings;
use super::sources::Env;
use super::sources::flags::Flags;
use super::sources::k3s_files::K3sFiles;

/// One setting. It has no `Debug`, because its value may be a secret.
pub struct ExplicitSetting {
    pub key: &'static str,
    pub value: Json,
    /// The value as `muster config show` prints it.
    pub masked: Json,
}

/// Every setting that is not a default, including those from k3s's own files. The values are not checked, and
/// a file that cannot be read is left out.
pub fn explicit_settings_with(
    k3s: &dyn K3sFiles,
    root: &Path,
    env: &Env,
    flags: &Flags,
) -> Vec<ExplicitSetting> {
    let merged = load_unchecked(k3s, root, env, flags).merged;
    let masked_rows = list_masked_settings(&merged);
    let explicit = |key: &Key| {
        let value = merged.get(*key).filter(|set| set.origin != SetBy::Default)?.value.json();
        let masked = masked_rows.iter().find(|row| row.key == key.name())?.value.clone();
        Some(ExplicitSetting { key: key.name(), value, masked })
    };
    Key::ALL.iter().filter_map(explicit).collect()
}

impl ExplicitSetting {
    pub fn is_cluster_wide(&self) -> bool {
        Key::named(self.key).is_some_and(|key| key.scope() == Scope::Cluster)
    }

    pub fn is_per_machine(&self) -> bool {
        Key::named(self.key).is_some_and(|key| key.scope() == Scope::Machine)
    }

    /// The file that this setting names.
    pub fn file(&self) -> Option<&Path> {
        let names_file =
            self.key.ends_with("-file") || ["discovery.file", "k3s.checksums"].contains(&self.key);
        let path = Path::new(self.value.as_str()?);
        (names_file && path.has_root()).then_some(path)
    }

    /// The file that this setting names, if that holds a secret.
    pub fn secret_file(&self) -> Option<&Path> {
        let is_public = self.key.ends_with("ca-file") || self.key.ends_with("cert-file");
        if self.key.ends_with("-file") && !is_public { self.file() } else { None }
    }
}
