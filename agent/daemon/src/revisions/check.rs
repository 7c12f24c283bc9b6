//! Checks whether this machine can run with a proposed revision. Every machine does so before the rollout.

use std::net::IpAddr;

use anyhow::{bail, ensure};
use muster_config::files::file_kinds::{FileKind, path_of};
use muster_config::flag_files::NamedFile;
use muster_config::{Env, Flags, Loaded, texts};
use muster_core::config::Settings;
use muster_core::config::revisions::Revision;
use muster_core::k3s::K3sRole;
use muster_core::ledger::Record;
use muster_core::types::Why;
use muster_k3s::Paths;
use muster_k3s::config::config_file::musters_keys;
use muster_k3s::config::held::HeldChange;
use muster_k3s::config::permanent::Permanent;
use muster_k3s::config::{cluster_files, held};
use muster_k3s::settings::{explicit_settings, load};

use super::named_files::list_missing_files;

pub struct Checker<'a> {
    pub paths: &'a Paths,
    pub env: Env,
    pub flags: &'a Flags,
    /// The node's address.
    pub address: Option<IpAddr>,
}

impl Checker<'_> {
    /// Loads the settings that this machine would have if `revision` were in force.
    pub fn load_with(&self, revision: &Revision) -> anyhow::Result<Loaded> {
        Ok(load(&self.paths.root, &self.env.clone().with_revision(revision.clone()), self.flags)?)
    }

    /// Like `load_with`, but fails if this machine could not run with the revision's floating address or files.
    pub fn check_usable(&self, revision: &Revision) -> anyhow::Result<Loaded> {
        let loaded = self.load_with(revision)?;
        check_floating_address(&loaded.settings, self.paths, self.address)?;

        // A pruned file is one that the revision removes. It has no content, so only its path is checked.
        let no_content = "";
        for name in revision.pruned_files() {
            cluster_files::check(self.paths, &name, no_content)?;
        }

        let explicit = explicit_settings(&self.paths.root, &self.env, self.flags);
        for (name, text) in &revision.files {
            cluster_files::check(self.paths, name, text)?;

            let path = path_of(self.paths, name)?;
            let mut per_machine = explicit.iter().filter(|setting| !setting.is_cluster_wide());
            if let Some(setting) = per_machine.find(|setting| setting.file() == Some(&path)) {
                bail!("{} is this machine's {}, which no revision may replace", path.display(), setting.key);
            }
        }
        Ok(loaded)
    }

    /// Like `check_usable`, but also rejects each probable mistake that the revision adds.
    pub fn check_proposal(&self, revision: &Revision, record: &Record) -> anyhow::Result<Loaded> {
        let after = self.check_usable(revision)?;
        if !record.is_member() {
            return Ok(after);
        }
        // If the present settings do not load, there is nothing to compare with, and the revision may be the fix.
        let Ok(before) = load(&self.paths.root, &self.env, self.flags) else { return Ok(after) };

        // Reject a doubtful value, unless it was doubtful before and this revision leaves it alone.
        let changed = before.revision.differences(revision);
        for doubt in &after.doubtful_values {
            let was_doubted = before.doubtful_values.iter().any(|earlier| earlier.key == doubt.key);
            ensure!(was_doubted && !changed.contains(&*doubt.key), "{}", doubt.text);
        }

        // Reject a new attempt to change a value that is fixed for the cluster's life, such as the pod network.
        if let Some(warning) = &after.permanent_warning
            && before.permanent_warning != after.permanent_warning
        {
            bail!(describe(warning));
        }

        // Reject a new change to a flag of k3s that needs more than a restart.
        let held_before = self.list_held_changes(&before, record);
        let is_new = |held: &&HeldChange| {
            !held_before.iter().any(|earlier| earlier.name == held.name && earlier.wanted == held.wanted)
        };
        if let Some(held) = self.list_held_changes(&after, record).iter().find(is_new) {
            bail!(describe(&held.why));
        }

        // Reject a setting that newly names a missing file.
        let missing_before = list_missing_files(self.paths, &before);
        let missing_after = list_missing_files(self.paths, &after);
        if let Some(file) = missing_after.iter().find(|file| !missing_before.contains(file)) {
            let advice = advise_on_missing_file(self.paths, file);
            let path = file.path.display();
            bail!("{} names {path}, which this machine would not have. {advice}", file.setting);
        }
        Ok(after)
    }

    /// The changes of k3s's flags that Muster would hold back, because they need more than a restart.
    fn list_held_changes(&self, loaded: &Loaded, record: &Record) -> Vec<HeldChange> {
        let Some(certificate) = &record.certificate else { return Vec::new() };
        let Some(role) = record.role().and_then(K3sRole::of) else { return Vec::new() };

        let running = Permanent::read(&self.paths.state_dir, &certificate.ca_hash);
        let mut wanted = loaded.settings.k3s.clone();
        held::hold_changes(running.flags(), &mut wanted, role, self.paths)
    }
}

fn advise_on_missing_file(paths: &Paths, file: &NamedFile) -> String {
    let path = file.path.display();
    match file.name_in_revision(paths).as_deref().and_then(FileKind::of) {
        Some(FileKind::AuditPolicy) => "First run: muster config put FILE --as audit-policy".to_owned(),
        Some(FileKind::File) => format!("First run: muster config put FILE --as file --name {path}"),
        Some(_) => format!("First run: muster config put FILE --as server-file --name {path}"),
        None => {
            let kind = if file.is_for_agents { "file" } else { "server-file" };
            format!(
                "Muster carries no file to that place. Change the setting to /etc/muster/NAME, and first \
                 run: muster config put FILE --as {kind} --name /etc/muster/NAME"
            )
        }
    }
}

fn describe(why: &Why) -> String {
    format!("{}; {}", why.detail, why.next)
}

/// Refuses a floating address that is this node's `own` address, or the `node-ip` in k3s's configuration here.
pub fn check_floating_address(settings: &Settings, paths: &Paths, own: Option<IpAddr>) -> anyhow::Result<()> {
    let Some(floating) = settings.floating_address else { return Ok(()) };
    let k3s_node_ips =
        musters_keys(paths).and_then(|keys| keys.get("node-ip").map(texts)).unwrap_or_default();

    ensure!(
        own != Some(floating) && !k3s_node_ips.contains(&floating.to_string()),
        "api.floating-address = \"{floating}\" is this machine's own address. A floating address must be free"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use muster_config::sources::revision::list_cluster_keys;
    use muster_core::config::revisions::{Imported, Revision, Revisions};

    use super::super::testing::{Server, revision};

    /// The lab's `config-harmful` plays the same file on a cluster.
    const HARMFUL: &str = include_str!("../../../testdata/harmful-values.txt");

    #[test]
    fn every_key_of_a_revision_has_a_harmful_value() {
        let is_set = |key: &str| [" =", "."].iter().any(|end| HARMFUL.contains(&format!("\n{key}{end}")));
        let without: Vec<&str> = list_cluster_keys().filter(|key| !is_set(key)).collect();

        assert!(without.is_empty(), "add these to testdata/harmful-values.txt: {without:?}");
    }

    #[test]
    fn each_harmful_value_is_refused_or_one_undo_restores_every_setting() {
        let server = Server::with_settings("servers = 3");
        let before = server.propose(&revision("", &[])).unwrap();
        let ca = &server.record.certificate.as_ref().unwrap().ca_hash;
        let mut wrong = Vec::new();

        for block in HARMFUL.split("\n\n").skip(1) {
            if block.starts_with("# refused") {
                let accepted =
                    block.lines().skip(1).filter(|line| server.propose(&revision(line, &[])).is_ok());
                wrong.extend(accepted.map(|line| format!("accepted: {line}")));
                continue;
            }

            let harmful = revision(block, &[]);
            wrong.extend(server.propose(&harmful).err().map(|cause| format!("refused: {cause:#}")));

            let done = Revisions::propose(None, ca, "a", harmful, 0).unwrap().begin(vec![], 0).end(Ok(()));
            let undone = done.undo("a", 0, vec![], 0).unwrap();
            assert_eq!(server.checker().check_usable(undone.in_force()).unwrap().shown, before.shown);
        }
        assert!(wrong.is_empty(), "{wrong:#?}");
    }

    #[test]
    fn a_mistake_from_before_blocks_no_other_change_and_takes_no_port_from_k3s() {
        let server =
            Server::with_settings("metrics-listen = '127.0.0.1:6443'\nk3s.server-config.max-pods = 9");

        let loaded = server.propose(&revision("k3s.server-config.debug = true", &[])).unwrap();
        assert_eq!(loaded.settings.metrics_listen, None);
        assert!(server.propose(&revision("metrics-listen = '127.0.0.1:2379'", &[])).is_err());
    }

    #[test]
    fn a_path_of_a_workstation_gets_advice_that_needs_no_login() {
        let server = Server::with_settings("backup.bucket = 'backups'");

        let mistaken = revision("backup.credentials-file = '/home/me/store'", &[]);
        let refusal = server.propose(&mistaken).unwrap_err().to_string();
        assert!(refusal.ends_with("config put FILE --as server-file --name /etc/muster/NAME"), "{refusal}");

        let files = [("server-files/etc/muster/NAME", "")];
        server.propose(&revision("backup.credentials-file = '/etc/muster/NAME'", &files)).unwrap();
    }

    #[test]
    fn a_file_that_a_setting_names_must_be_here_or_in_the_revision() {
        let server = Server::with_settings("servers = 3");
        let store = "backup = { bucket = 'backups', credentials-file = '/etc/muster/store-key' }";
        let registries = ("registries.yaml", "configs: {a: {tls: {ca_file: /etc/ssl/a.pem}}}");

        let refusal = server.propose(&revision(store, &[])).unwrap_err().to_string();
        assert!(refusal.contains("muster config put FILE --as server-file --name"));
        assert!(refusal.contains("store-key"));
        assert!(server.propose(&revision(store, &[("server-files/etc/muster/store-key", "")])).is_ok());

        assert!(server.propose(&revision("", &[registries])).unwrap_err().to_string().contains("a.pem"));
        server.write("etc/ssl/a.pem", "");
        assert!(server.propose(&revision("", &[registries])).is_ok());
    }

    #[test]
    fn a_worker_checks_imported_values_before_it_saves_them() {
        let worker = Server::with_settings("role = 'agent'\nhost.reboots = 'in-turn'");
        let mut checker = worker.checker();
        assert!(checker.check_usable(&Revision::default()).is_ok());

        let values = revision("healing.mode = 'off'", &[]).values;
        checker.env = checker.env.with_import(Imported { values, at_unix: 0 });
        assert!(checker.check_usable(&Revision::default()).is_err());
    }

    #[test]
    fn a_machine_objects_to_pruning_a_link() {
        let server = Server::with_settings("");
        let mut pruning = Revision::default();
        pruning.make_complete(["registries.yaml".to_owned()].into());
        server.write("etc/rancher/k3s/own.yaml", "mirrors: {}");
        assert!(server.propose(&pruning).is_ok());

        std::os::unix::fs::symlink("own.yaml", server.paths.config_dir().join("registries.yaml")).unwrap();
        assert!(server.propose(&pruning).unwrap_err().to_string().contains("is a link"));
    }
}
