//! Finds and decodes the files in which operators configure k3s and its service.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use muster_config::files::yaml;
use muster_core::k3s::K3sRole;
use muster_core::k3s::facts::ForeignKind;
use muster_core::types::{Known, try_known, try_yes};
use muster_sys::edge::fs;
use serde_json::Value;

use crate::Paths;

/// The files other than `config.yaml` that k3s or its service reads, in k3s's order.
pub fn extra_config_files(paths: &Paths) -> Known<Vec<(ForeignKind, PathBuf)>> {
    let etc = paths.root.join("etc");
    let mut files: Vec<(ForeignKind, PathBuf)> = Vec::new();
    let mut directories = vec![(ForeignKind::ConfigDropIn, paths.config_dir().join("config.yaml.d"))];
    for role in [K3sRole::Server, K3sRole::Agent] {
        let service = role.service();
        for place in ["default", "sysconfig"] {
            files.push((ForeignKind::Environment, etc.join(place).join(service)));
        }
        let units = etc.join("systemd/system");
        files.push((ForeignKind::Environment, units.join(format!("{service}.service.env"))));
        directories.push((ForeignKind::UnitDropIn, units.join(format!("{service}.service.d"))));
    }
    for (kind, directory) in directories {
        let names = try_known!(fs::known_names(&directory)).unwrap_or_default();
        // k3s ignores the case of file extensions; systemd does not.
        let has_extension = |name: &String| match kind {
            ForeignKind::ConfigDropIn => {
                let name = name.to_ascii_lowercase();
                name.ends_with(".yaml") || name.ends_with(".yml")
            }
            ForeignKind::Environment | ForeignKind::UnitDropIn => name.ends_with(".conf"),
        };
        for path in names.into_iter().filter(has_extension).map(|name| directory.join(name)) {
            if !try_known!(fs::known_entry(&path)).is_some_and(|entry| entry.is_dir()) {
                files.push((kind, path));
            }
        }
    }
    Known::Yes(files)
}

/// The text of a file as k3s reads it.
pub fn text_for_k3s(path: &Path) -> Known<String> {
    if try_yes!(fs::known_metadata(path)).len() > yaml::MAX_BYTES as u64 {
        return Known::unknown(path.display().to_string(), yaml::TOO_LARGE);
    }
    fs::known_bytes(path).map(|bytes| as_k3s_reads(&bytes))
}

/// Decodes bytes as k3s's YAML library does: UTF-8, or UTF-16 with a BOM, with any line endings. Invalid bytes are
/// replaced rather than rejected, so that every key is still found.
fn as_k3s_reads(bytes: &[u8]) -> String {
    // `decode` switches to UTF-16 if it finds that BOM.
    let (text, _, _) = encoding_rs::UTF_8.decode(bytes);
    text.replace("\r\n", "\n").replace('\r', "\n")
}

/// The `K3S_*` variables of an environment file, under their names in `config.yaml`. `K3S_URL` keeps its name.
pub fn parse_k3s_variables(text: &str) -> BTreeMap<String, Value> {
    let parse_line = |line: &str| {
        let (name, value) = line.trim().trim_start_matches("export ").split_once('=')?;
        let key = match name.trim() {
            "K3S_URL" => "K3S_URL".to_owned(),
            name => name.strip_prefix("K3S_")?.to_ascii_lowercase().replace('_', "-"),
        };
        let value = value.trim();
        // Anything after the closing quote is a comment.
        let quoted = value.strip_prefix(['"', '\'']).and_then(|rest| rest.split(&value[..1]).next());
        Some((key, Value::from(quoted.unwrap_or(value))))
    };
    text.lines().filter_map(parse_line).collect()
}
