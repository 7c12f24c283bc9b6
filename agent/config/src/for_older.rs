//! A copy of the cluster's settings as a drop-in, for a Muster from before revisions. After a downgrade it would
//! otherwise use this machine's own settings, and might demote servers. This version never reads the file.

use std::path::Path;

use anyhow::anyhow;
use muster_sys::edge::fs;
use serde_json::json;

use crate::keys::Key;
use crate::load::unchecked;
use crate::merge::{Merged, SetBy};
use crate::show;
use crate::sources::flags::Flags;
use crate::sources::k3s_files::K3sFiles;
use crate::sources::{Env, FOR_OLDER};

pub const DIRECTORY: &str = "/etc/muster/conf.d";
/// Every version refuses an unknown key, and then changes nothing.
const STOP_KEY: &str = "an-older-muster-would-lose";
const HEADER: &str = "# The cluster's settings, for a Muster older than 0.3.0. Muster rewrites this file.
# Delete it if you go back to 0.3.0. See docs/upgrades.md#go-back-to-an-older-muster.
";

/// Writes the drop-in, or removes it if the cluster has no settings.
pub fn write_copy(k3s: &dyn K3sFiles, root: &Path, env: &Env, flags: &Flags) -> anyhow::Result<()> {
    let merged = unchecked(k3s, root, env, flags);
    let path = root.join(DIRECTORY.trim_start_matches('/')).join(FOR_OLDER);

    let mut document = json!({});
    let mut outranked = Vec::new();
    let mut mode = 0o644;
    for &key in Key::ALL {
        let Some(set) = merged.get(key).filter(|set| is_of_cluster(&set.origin)) else { continue };
        *key.name().split('.').fold(&mut document, |table, name| &mut table[name]) = set.value.json();

        if show::json(key, &set.value) != set.value.json() {
            mode = 0o600;
        }
        if is_outranked(&merged, key) {
            outranked.push(key.name());
        }
    }
    if !outranked.is_empty() {
        document[STOP_KEY] = outranked.into();
    }

    let written = fs::read(&path)?;
    if document == json!({}) {
        return Ok(written.map_or(Ok(()), |_| fs::remove_synced(&path))?);
    }

    // The error could quote a secret.
    let text = toml::to_string(&document).map_err(|_| anyhow!("the settings cannot be written as TOML"))?;
    let text = format!("{HEADER}{text}");
    if written.as_deref() != Some(text.as_bytes()) {
        fs::create_directory(fs::directory_of(&path), 0o755)?;
        fs::write_atomic(&path, text.as_bytes(), mode)?;
    }
    Ok(())
}

fn is_of_cluster(origin: &SetBy) -> bool {
    matches!(origin, SetBy::Revision(_) | SetBy::Override)
}

/// Whether a source that is read after the drop-in has another value.
fn is_outranked(merged: &Merged, key: Key) -> bool {
    let Some(own) = merged.list_layers(key).into_iter().rfind(|set| !is_of_cluster(&set.origin)) else {
        return false;
    };

    let is_later = match &own.origin {
        SetBy::File { path, .. } => {
            path.starts_with("/run")
                || path.strip_prefix(DIRECTORY).is_ok_and(|name| name > Path::new(FOR_OLDER))
        }
        SetBy::Kernel(_) | SetBy::Environment(_) | SetBy::Flag(_) => true,
        SetBy::Revision(_) | SetBy::Override | SetBy::Default => false,
    };
    is_later && merged.get(key).is_some_and(|set| set.value != own.value)
}

#[cfg(test)]
mod tests {
    use muster_core::config::revisions::Revision;

    use super::*;
    use crate::NoK3sFiles;
    use crate::sources::revision::values_of;

    #[test]
    fn an_older_program_gets_the_settings_in_force_or_a_file_that_it_refuses() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("etc/muster/conf.d");
        fs::create_directory(&directory, 0o755).unwrap();
        fs::write_atomic(&directory.join("50-up.toml"), b"servers = 1\nk3s.server-config.v = 1", 0o644)
            .unwrap();

        let values = values_of(Path::new(""), "servers = 3\nk3s.server-config.debug = true").unwrap();
        let revision = Revision { values, ..Revision::default() };
        let read_copy = |env: Env| {
            write_copy(&NoK3sFiles, root.path(), &env, &Flags::default()).unwrap();
            fs::read_text(&directory.join(FOR_OLDER))
                .unwrap()
                .map(|text| values_of(Path::new(FOR_OLDER), &text))
        };

        let copy = read_copy(Env::default().with_revision(revision.clone())).unwrap().unwrap();
        assert_eq!(
            json!(copy),
            json!({ "servers": 3, "k3s.server-config.debug": true, "k3s.server-config.v": 1 })
        );
        assert_eq!(
            unchecked(&NoK3sFiles, root.path(), &Env::default(), &Flags::default()).whole(Key::Servers),
            Some(1)
        );

        assert!(read_copy(Env::of(&[("MUSTER_SERVERS", "1")]).with_revision(revision)).unwrap().is_err());
        assert!(read_copy(Env::default()).is_none());
    }
}
