//! Turns the arguments of `muster config set`, `unset` and `put` into the next revision. A revision "carries"
//! a file if it delivers that file to the machines.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use muster_config::description::{insert_value, read_file};
use muster_config::files::content::{Flaw, check_content, detect_kind, list_objects};
use muster_config::files::file_kinds::{CREDENTIAL_PROVIDERS, FileKind, path_of};
use muster_config::sources::revision::{check_key, parse_typed_value};
use muster_config::{Loaded, SetBy, argument_name, find_setting, items};
use muster_core::config::k3s_flags::plain_key;
use muster_core::config::revisions::Revision;
use muster_k3s::config::cluster_files::read_with;
use muster_sys::edge::fs;
use serde_json::Value;

use muster_daemon::revisions::check::Checker;
use muster_daemon::revisions::local_files::read_cluster;
use muster_daemon::revisions::named_files::{is_carried, list_named_files};

#[derive(Debug, Default, clap::Args)]
pub(crate) struct PutArgs {
    /// A text file of at most 1 MiB. Muster infers its kind from its path or its content.
    pub(crate) file: PathBuf,
    /// The kind of file, if Muster cannot infer it.
    #[arg(long = "as", value_name = "KIND")]
    kind: Option<FileKind>,
    /// Its name in the cluster, if that differs from the file's name.
    #[arg(long)]
    name: Option<String>,
}

impl PutArgs {
    /// The file's full path where the user has it. With `--ssh`, `file` is only a copy.
    fn origin(&self) -> std::io::Result<PathBuf> {
        let path = std::path::absolute(&self.file)?.display().to_string();
        Ok(muster_client::cli::output::replace_shown_paths(path).into())
    }
}

/// The next revision while it is being edited.
pub(super) struct Draft<'a> {
    pub(super) checker: &'a Checker<'a>,
    /// This machine's settings before the change.
    pub(super) before: &'a Loaded,
    pub(super) revision: Revision,
    /// The names of the files that the operator has given, whether or not they change.
    pub(super) given_files: BTreeSet<String>,
}

impl Draft<'_> {
    /// Sets a key to `text`, or to a list of `text` and `more`. With `KEY+`, the list keeps its other items.
    pub(super) fn set_key(&mut self, given: &str, text: &str, more: &[String]) -> anyhow::Result<()> {
        let key = given.trim_end_matches('+');
        let mut value = parse_typed_value(key, text)?;
        for text in more {
            value = items(&value).chain(items(&parse_typed_value(key, text)?)).cloned().collect();
        }

        let appends = key != given;
        if appends {
            // A new item replaces an old one of the same name, as `max-pods=200` replaces `max-pods=110`.
            let name_of = |item: &Value| item.as_str().map(argument_name);
            let is_replaced = |old: &Value| items(&value).any(|new| name_of(new) == name_of(old));
            let is_kept = |old: &&Value| !old.is_null() && !is_replaced(old);
            let in_force = self.before.sources.resolve_for_cluster(&self.before.revision);
            let old = find_setting(&in_force, key).map_or(&Value::Null, |setting| &setting.value);
            value = items(old).filter(is_kept).chain(items(&value)).cloned().collect();
        }
        insert_value(&mut self.revision, key.to_owned(), value)
    }

    /// Removes a key or a file from the revision. If only the machines' own files have it, it is pruned there.
    pub(super) fn remove_entry(&mut self, given: &str) -> anyhow::Result<()> {
        let values = &mut self.revision.values;
        let spellings = [given.to_owned(), plain_key(given).to_owned(), format!("{given}+")];
        if spellings.iter().any(|name| values.remove(name).is_some()) {
            return Ok(());
        }
        let Some(origin) = self.find_origin(given) else { return self.remove_file(given) };

        check_key(given)?;
        self.revision.prune_key(given);
        ensure!(
            self.find_origin(given).as_ref() != Some(&origin),
            "{given} comes from {origin}, and the machines keep that value. To override it: muster config set {given} VALUE"
        );
        Ok(())
    }

    /// What sets a key under the draft. `None` if it is unset, or has Muster's default.
    fn find_origin(&self, key: &str) -> Option<SetBy> {
        let in_force = self.before.sources.resolve_for_cluster(&self.revision);
        Some(find_setting(&in_force, key)?.origin.clone()).filter(|origin| *origin != SetBy::Default)
    }

    /// A file is given by its full name in a revision, or by its file name alone.
    fn remove_file(&mut self, given: &str) -> anyhow::Result<()> {
        let cluster = read_cluster(self.checker.paths, self.before, &Default::default());
        let in_force = cluster.effective_state(&self.revision).files;

        let has_given_name = |name: &&str| Path::new(name).file_name() == Path::new(given).file_name();
        let candidates: Vec<&str> = in_force.keys().map(String::as_str).filter(has_given_name).collect();
        let name = match candidates[..] {
            _ if in_force.contains_key(given) => given,
            [] => bail!("the cluster's settings have no {given}. To list them: muster config export"),
            [name] => name,
            _ => bail!("several files have that name. Choose one: {}", candidates.join(", ")),
        };

        // Without the revision's file a machine falls back to its own copy, except under a complete revision.
        let falls_back = self.revision.files.remove(name).is_some() && !self.revision.is_complete();
        if !falls_back && FileKind::of(name).is_some_and(|kind| !kind.needs_setting()) {
            let mut pruned = self.revision.pruned_files();
            pruned.insert(name.to_owned());
            self.revision.set_pruned_files(pruned);
        }
        Ok(())
    }

    pub(super) fn put_file(&mut self, put: &PutArgs) -> anyhow::Result<()> {
        let text = read_file(&put.file)?;
        self.insert_file(put, text).with_context(|| put.file.display().to_string())
    }

    fn insert_file(&mut self, put: &PutArgs, text: String) -> anyhow::Result<()> {
        let paths = self.checker.paths;
        let name = self.choose_name(put, &text)?;
        let path = path_of(paths, &name)?;
        match check_content(&name, &text, self.revision.files.keys()) {
            Err(Flaw::Ignored(part)) => paragraph!("Warning: {part}."),
            checked => checked?,
        }

        if put.name.is_none()
            && let Some(warning) = self.warn_of_replaced_manifest(&name, &text)
        {
            paragraph!("{warning}");
        }

        let has_same_path = |other_name: &str| path_of(paths, other_name).is_ok_and(|other| other == path);
        self.revision.files.retain(|other_name, _| !has_same_path(other_name));
        self.given_files.insert(name.clone());
        self.revision.files.insert(name, text);
        Ok(())
    }

    /// Warns if a manifest replaces another and keeps none of its objects, because the names may clash by accident.
    fn warn_of_replaced_manifest(&self, name: &str, text: &str) -> Option<String> {
        if FileKind::of(name) != Some(FileKind::Manifest) {
            return None;
        }

        let old = list_objects(&read_with(self.checker.paths, &self.revision, name)?).ok()?;
        let new = list_objects(text).ok()?;
        if old.is_empty() || !old.is_disjoint(&new) {
            return None;
        }
        Some(format!(
            "Warning: this replaces {name}, and keeps none of its objects. To keep both, add --name OTHER.yaml."
        ))
    }

    /// The file's name in the revision, which encodes its kind and so decides where the machines put it.
    fn choose_name(&self, put: &PutArgs, text: &str) -> anyhow::Result<String> {
        let paths = self.checker.paths;
        let file = put.origin()?;
        let file_name = put
            .name
            .clone()
            .unwrap_or_else(|| put.file.file_name().unwrap_or_default().to_string_lossy().into());

        let kind = match put.kind.or_else(|| self.find_kind_by_place(&file)) {
            Some(kind) => kind,
            None => detect_kind(&file_name, text)?.context(
                "what kind of file is this? Add --as with one of: manifest, registries, drop-in, server-file (a setting \
                 of the servers names it), file (agents need it, too). For all kinds, see docs/configuration.md#files",
            )?,
        };
        if put.name.is_some() {
            return Ok(kind.name_for(&file_name));
        }
        if let Some(name_of_place) = kind.name_of(paths, &file) {
            return Ok(name_of_place);
        }

        // `ServerFile` and `File` may be anywhere, so their name is made from the whole path.
        Ok(match kind {
            FileKind::ServerFile | FileKind::File => kind.name_for(&file.to_string_lossy()),
            _ => kind.name_for(&file_name),
        })
    }

    /// Infers a file's kind from its path, if k3s or a setting expects a file there.
    fn find_kind_by_place(&self, file: &Path) -> Option<FileKind> {
        let paths = self.checker.paths;
        let carried =
            self.revision.files.keys().find(|name| path_of(paths, name).is_ok_and(|path| path == file));
        if let Some(name) = carried {
            return FileKind::of(name);
        }

        // `ServerFile` and `File` may be anywhere. Every other kind has a fixed place.
        let mut fixed_kinds =
            FileKind::all().filter(|kind| !matches!(kind, FileKind::ServerFile | FileKind::File));
        if let Some(kind) = fixed_kinds.find(|kind| kind.name_of(paths, file).is_some()) {
            return Some(kind);
        }
        if file.ends_with(CREDENTIAL_PROVIDERS) {
            return Some(FileKind::File);
        }
        let named_files = list_named_files(paths, self.before);
        let named_file = named_files.iter().find(|named| named.path == file)?;
        Some(if named_file.is_for_agents { FileKind::File } else { FileKind::ServerFile })
    }

    /// Adds this server's copies of the files that the changed settings newly refer to, except per-machine files
    /// such as keys. A machine that lacks its own copy of such a file rejects the change.
    pub(super) fn attach_named_files(&mut self) -> anyhow::Result<()> {
        let paths = self.checker.paths;
        let named_before = list_named_files(paths, self.before);

        for file in list_named_files(paths, &self.checker.load_with(&self.revision)?) {
            let is_new = !named_before.contains(&file) && !is_carried(paths, &self.revision, &file.path);
            let is_plain_file =
                fs::known_entry(&file.path).into_result()?.is_some_and(|entry| entry.is_file());

            if is_new
                && is_plain_file
                && !file.is_per_machine()
                && let Some(name) = file.name_in_revision(paths)
            {
                let text = read_file(&file.path)?;
                match check_content(&name, &text, self.revision.files.keys()) {
                    Err(Flaw::Unusable(cause)) => bail!("{}: {cause}", file.path.display()),
                    Err(flaw) => paragraph!("Warning: {}: {flaw}.", file.path.display()),
                    Ok(()) => {}
                }
                self.revision.files.insert(name, text);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use muster_daemon::revisions::testing::Server;

    fn edit(server: &Server, edit: impl FnOnce(&mut Draft<'_>)) -> Revision {
        let checker = server.checker();
        let before = checker.load_with(&Revision::default()).unwrap();
        let mut draft = Draft {
            checker: &checker,
            before: &before,
            revision: Revision::default(),
            given_files: BTreeSet::new(),
        };
        edit(&mut draft);
        draft.revision
    }

    #[test]
    fn a_plus_keeps_the_other_arguments_and_several_values_are_a_list() {
        let server = Server::with_settings(
            "k3s.server-config.etcd-arg = ['auth-token-ttl=9', 'quota-backend-bytes=1']",
        );
        let revision = edit(&server, |draft| {
            draft.set_key("k3s.server-config.etcd-arg+", "quota-backend-bytes=2", &[]).unwrap();
            draft.set_key("k3s.agent-config.kubelet-arg+", "a=1", &["b=x=1,y=2".into()]).unwrap();
            assert!(draft.set_key("k3s.agent-config.kubelet-arg", "provider-id=a", &[]).is_err());
        });

        assert_eq!(
            revision.values["k3s.server-config.etcd-arg"],
            json!(["auth-token-ttl=9", "quota-backend-bytes=2"])
        );
        assert_eq!(revision.values["k3s.agent-config.kubelet-arg"], json!(["a=1", "b=x=1,y=2"]));
    }

    #[test]
    fn a_key_or_file_of_the_machines_own_is_removed_by_its_name() {
        let server = Server::with_settings("backup.bucket = 'backups'\nseeds = ['10.0.0.1']");
        server.write("etc/rancher/k3s/registries.yaml", "mirrors: {}\n");

        let revision = edit(&server, |draft| {
            draft.set_key("backup.bucket", "other", &[]).unwrap();
            draft.remove_entry("backup.bucket").unwrap();
            assert_eq!(draft.revision, Revision::default(), "the machine's own value is back");

            draft.remove_entry("backup.bucket").unwrap();
            draft.remove_entry("registries.yaml").unwrap();
            for name in ["backup.bucket", "registries.yaml", "healing.grace-s", "seeds"] {
                assert!(draft.remove_entry(name).is_err(), "{name}");
            }
        });
        assert!(server.checker().load_with(&revision).unwrap().settings.backups.store.is_none());
        assert_eq!(Vec::from_iter(revision.pruned_files()), ["registries.yaml"]);
    }

    #[test]
    fn a_manifest_goes_by_the_name_that_it_was_given() {
        let server = Server::with_settings("");
        let put = |file: &str, name: Option<&str>| {
            server.write(file, &format!("apiVersion: v1\nkind: Secret\nmetadata: {{name: {}}}", &file[..4]));
            PutArgs { file: server.paths.root.join(file), name: name.map(str::to_owned), kind: None }
        };

        let revision = edit(&server, |draft| {
            draft.put_file(&put("shop/app.yaml", None)).unwrap();
            let refusal = draft.put_file(&put("blog/my app.yaml", None)).unwrap_err();
            assert!(format!("{refusal:#}").contains("letters, digits"));
            draft.put_file(&put("blog/app.yaml", Some("blog.yaml"))).unwrap();
            draft.remove_entry("shop/app.yaml").unwrap();
        });
        assert_eq!(Vec::from_iter(revision.files.keys()), ["manifests/blog.yaml"]);
    }

    #[test]
    fn a_file_from_a_workstation_is_placed_by_its_own_path() {
        let server = Server::with_settings("");
        server.write("copy", "text");
        let file = server.paths.root.join("copy");
        let origin = server.paths.root.join("etc/kubernetes/policy");
        muster_client::cli::output::show_path_as(&file, origin.display().to_string());

        let put = PutArgs { file, kind: Some(FileKind::ServerFile), name: None };
        edit(&server, |draft| {
            assert_eq!(draft.choose_name(&put, "text").unwrap(), "server-files/etc/kubernetes/policy");
        });
    }

    #[test]
    fn a_manifest_replaces_the_one_of_its_name_with_a_warning_if_no_object_stays() {
        let server = Server::with_settings("");
        let secret = |name: &str| format!("apiVersion: v1\nkind: Secret\nmetadata: {{name: {name}}}");
        let put = |file: &str, object: &str| {
            server.write(file, &secret(object));
            PutArgs { file: server.paths.root.join(file), ..PutArgs::default() }
        };

        let revision = edit(&server, |draft| {
            assert_eq!(draft.warn_of_replaced_manifest("manifests/job.yaml", &secret("first")), None);
            draft.put_file(&put("monday/job.yaml", "first")).unwrap();
            assert_eq!(draft.warn_of_replaced_manifest("manifests/job.yaml", &secret("first")), None);
            assert!(draft.warn_of_replaced_manifest("manifests/job.yaml", &secret("second")).is_some());

            draft.put_file(&put("monday/job.yaml", "second")).unwrap();
            draft.put_file(&put("tuesday/job.yaml", "third")).unwrap();
        });
        assert_eq!(revision.files["manifests/job.yaml"], secret("third"));
    }

    #[test]
    fn a_setting_brings_its_file_unless_machines_have_their_own() {
        let server = Server::with_settings("backup.bucket = 'backups'");
        for file in ["etc/muster/store-key", "etc/rancher/k3s/resolv.conf", "etc/rancher/k3s/node.crt"] {
            server.write(file, "text");
        }

        let revision = edit(&server, |draft| {
            draft.set_key("backup.credentials-file", "/etc/muster/store-key", &[]).unwrap();
            draft.set_key("k3s.agent-config.resolv-conf", "/etc/rancher/k3s/resolv.conf", &[]).unwrap();
            draft
                .set_key("k3s.agent-config.kubelet-arg", "tls-cert-file=/etc/rancher/k3s/node.crt", &[])
                .unwrap();
            draft.attach_named_files().unwrap();
        });
        assert_eq!(
            Vec::from_iter(revision.files.keys()),
            ["files/etc/rancher/k3s/resolv.conf", "server-files/etc/muster/store-key"]
        );
    }

    #[test]
    fn a_file_that_a_setting_brings_is_checked_like_one_that_is_put() {
        let server = Server::with_settings("");
        server.write("var/lib/rancher/k3s/server/audit.yaml", "kind: Policy\n rules: []\n");

        edit(&server, |draft| {
            let argument = "audit-policy-file=/var/lib/rancher/k3s/server/audit.yaml";
            draft.set_key("k3s.server-config.kube-apiserver-arg", argument, &[]).unwrap();
            let refusal = draft.attach_named_files().unwrap_err().to_string();
            assert!(refusal.contains("audit.yaml: line 2"), "{refusal}");
        });
    }
}
