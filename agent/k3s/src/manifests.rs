//! What k3s's deploy controller (`pkg/deploy/controller.go`) makes of the files in `server/manifests`.
//!
//! Every 15 s it tries each file that it has not applied yet, in one "round". After a success, it stores the file's
//! SHA-256 in an Addon object. The failures of a round are logged in one line. They become Events, too, but
//! Kubernetes's client drops most Events of an object after the first 25, so those may hold an outdated reason.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use muster_config::files::file_kinds::FileKind;
use muster_config::files::secrets::may_hold_secret;
use muster_config::files::yaml::read_documents;
use muster_sys::edge::fs;
use ring::digest::{SHA256, digest};
use serde_json::Value;

use crate::Paths;
use crate::service::logtext;

const FAILED_ROUND: &str = "Failed to process config: ";
const FAILED_FILE: &str = "failed to process ";
/// A shorter word of a manifest is too common to be masked in a reason.
const MIN_SECRET_LENGTH: usize = 6;

/// A file that k3s applies.
pub struct ManifestFile {
    /// Its name as in a revision, such as `manifests/app.yaml`.
    pub name: String,
    /// The name of its Addon.
    pub add_on: String,
    pub checksum: String,
    /// When it was last written or moved here, in seconds since 1970.
    pub changed_unix: i64,
    path: PathBuf,
}

/// The manifests of this server, including k3s's own and those in subdirectories.
pub fn list(paths: &Paths) -> anyhow::Result<Vec<ManifestFile>> {
    let mut found = Vec::new();
    let mut directories = vec![(FileKind::Manifest.base_path(paths), FileKind::Manifest.prefix().to_owned())];
    while let Some((directory, prefix)) = directories.pop() {
        let names = fs::known_names(&directory).into_result()?.unwrap_or_default();
        for name in &names {
            let path = directory.join(name);
            if fs::known_entry(&path).into_result()?.is_some_and(|entry| entry.is_dir()) {
                directories.push((path, format!("{prefix}{name}/")));
            } else if is_applied_by_k3s(name, &names)
                && let Some(content) = fs::read(&path)?
                && let Some(metadata) = fs::known_metadata(&path).into_result()?
            {
                found.push(ManifestFile {
                    name: format!("{prefix}{name}"),
                    add_on: name.split('.').next().unwrap_or_default().to_owned(),
                    checksum: hex::encode(digest(&SHA256, &content)),
                    changed_unix: metadata.ctime(),
                    path,
                });
            }
        }
    }
    Ok(found)
}

fn is_applied_by_k3s(name: &str, neighbours: &[String]) -> bool {
    let has_known_ending = [".yaml", ".yml", ".json"].iter().any(|ending| name.ends_with(ending));
    has_known_ending && !name.starts_with('.') && !neighbours.contains(&format!("{name}.skip"))
}

/// The line of the newest round that had a failure. It has k3s's timestamp, so no two rounds have the same line.
pub fn find_failed_round(log: &str) -> Option<&str> {
    log.lines().rev().find(|line| line.contains(FAILED_ROUND))
}

impl ManifestFile {
    /// Why k3s has rejected this file in a round, without the secrets that the API may have quoted.
    pub fn find_reason(&self, round: &str) -> Option<String> {
        let reason = read_reason(round, &self.name)?;
        Some(logtext::clean(&mask_secrets(drop_quoted_objects(&reason), &self.path)))
    }
}

fn read_reason(round: &str, name: &str) -> Option<String> {
    let end_of_path = format!("/server/{name}: ");
    let message = round.strip_suffix('"').unwrap_or(round);
    let (_, reason) = message.split(FAILED_FILE).find_map(|failure| failure.split_once(&end_of_path))?;

    let unescaped = reason.replace("\\n", " ").replace('\\', "");
    Some(unescaped.trim_end_matches([' ', ',', ';']).to_owned())
}

/// The API quotes a whole object or patch if it cannot decode it, as JSON or as a map of Go.
fn drop_quoted_objects(reason: &str) -> String {
    let Some(start) = [reason.find('{'), reason.find("map[")].into_iter().flatten().min() else {
        return reason.to_owned();
    };
    let rest = &reason[start..];
    let after = rest.rfind(['}', ']']).map_or("", |end| &rest[end + 1..]);
    format!("{}...{after}", &reason[..start])
}

fn mask_secrets(mut reason: String, manifest: &Path) -> String {
    let text =
        fs::known_text(manifest).assume_absent("it was read just now, so it is not text").unwrap_or_default();
    if may_hold_secret(&text) {
        for document in read_documents(&text).unwrap_or_default() {
            mask_values(&mut reason, &document);
        }
    }
    reason
}

/// Masks the words of all values, except those that say which object is meant.
fn mask_values(reason: &mut String, value: &Value) {
    match value {
        Value::Object(fields) => {
            let is_identity = |key: &str| matches!(key, "apiVersion" | "kind" | "name" | "namespace");
            for (_, value) in fields.iter().filter(|(key, _)| !is_identity(key)) {
                mask_values(reason, value);
            }
        }
        Value::Array(items) => items.iter().for_each(|item| mask_values(reason, item)),
        scalar => {
            let text = scalar.as_str().map_or_else(|| scalar.to_string(), str::to_owned);
            let words = text.split(|letter: char| letter.is_whitespace() || matches!(letter, '"' | '\\'));
            for word in words.filter(|word| word.len() >= MIN_SECRET_LENGTH) {
                *reason = reason.replace(word, "***");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_files(files: &[(&str, &str)]) -> (tempfile::TempDir, Vec<ManifestFile>) {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        for (name, text) in files {
            let path = FileKind::Manifest.base_path(&paths).join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let listed = list(&paths).unwrap();
        (root, listed)
    }

    fn build_round(failures: &[(&str, &str)]) -> String {
        let describe = |(name, reason): &(&str, &str)| {
            format!("failed to process /var/lib/rancher/k3s/server/manifests/{name}: {reason}")
        };
        let message = format!("{FAILED_ROUND}{}", Vec::from_iter(failures.iter().map(describe)).join("\n"));
        format!("time=\"2027-01-10T03:00:00Z\" level=error msg={message:?}")
    }

    #[test]
    fn only_the_files_that_k3s_applies_are_listed() {
        let names = ["a.yaml", "a.yaml.skip", ".b.yaml", "notes.txt", "shop/web.v2.json"];
        let (_root, listed) = with_files(&names.map(|name| (name, "")));

        let [file] = &listed[..] else { panic!("{} files are listed", listed.len()) };
        assert_eq!((&*file.name, &*file.add_on), ("manifests/shop/web.v2.json", "web"));
        assert!(file.checksum.starts_with("e3b0c442"));
    }

    #[test]
    fn each_file_gets_its_own_reason_from_the_newest_round() {
        let old = build_round(&[("c.yaml", "old")]);
        let new = build_round(&[("a.yaml", "namespaces \"shop\" not found"), ("b.yaml", "it is invalid")]);
        let log = format!("{old}\n{new}\nanother line\n");
        let read = |name| read_reason(find_failed_round(&log).unwrap(), name);

        assert_eq!(read("manifests/a.yaml").as_deref(), Some("namespaces \"shop\" not found"));
        assert_eq!(read("manifests/b.yaml").as_deref(), Some("it is invalid"));
        assert_eq!(read("manifests/c.yaml"), None);
    }

    #[test]
    fn a_reason_quotes_no_secret() {
        let secret =
            "apiVersion: v1\nkind: Secret\nmetadata: {name: database}\nstringData: {password: hunter2}";
        let (_root, listed) = with_files(&[("db.yaml", secret)]);
        let show = |reason| listed[0].find_reason(&build_round(&[("db.yaml", reason)])).unwrap();

        assert_eq!(
            show("Secret database: Invalid value: hunter2: no"),
            "Secret database: Invalid value: ***: no"
        );
        assert_eq!(show("patch: {\"data\":{\"password\":\"aHVudGVyMg==\"}}: no"), "patch: ...: no");
    }
}
