//! Predicts what a change of the cluster's settings does, by rendering k3s's configuration before and after it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use muster_config::compare::{Difference, list_differences};
use muster_config::files::content::list_objects;
use muster_config::files::file_kinds::{FileKind, REGISTRIES};
use muster_config::{Loaded, items};
use muster_core::config::DatastoreSettings;
use muster_core::config::pools::{find_restarted_pool, ignore_startup_taint};
use muster_core::config::revisions::Revision;
use muster_core::k3s::K3sRole;
use muster_core::types::{CaHash, url_host};
use muster_k3s::Paths;
use muster_k3s::config::spec::{K3sSpec, NodeNames, Passwords};
use muster_k3s::config::started::is_read_at_start;
use serde::Serialize;
use serde_json::{Value, json};

use super::local_files::read_cluster;
use super::named_files::read_drop_ins;

/// What a change of the cluster's settings would do.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct Effects {
    /// The values and files in force that change, wherever they come from.
    pub changes: Vec<Difference>,
    /// The machines that differ from this server now, and that the change brings in line with it.
    pub aligned: Vec<String>,
    pub restarts_servers: bool,
    pub restarts_agents: bool,
    /// The pools whose flags change.
    pub restarts_pools: BTreeSet<String>,
    /// Whether Muster itself restarts, which closes the API connections that it proxies at the floating address.
    pub closes_api_connections: bool,
    /// The new number of servers, if it changes.
    pub servers: Option<usize>,
    /// The objects and add-ons that k3s deletes.
    pub deleted: BTreeSet<String>,
    /// The objects that stay in the cluster without their manifest.
    pub orphaned: BTreeSet<String>,
}

/// Everything that k3s reads only when it starts. k3s must restart if this differs before and after a change.
#[derive(PartialEq)]
struct StartupInputs {
    flags: BTreeMap<String, Vec<Value>>,
    /// The settings behind the datastore's endpoint. They stand in for it, as its password file may not exist yet.
    database: Option<DatastoreSettings>,
    files: BTreeMap<String, String>,
}

impl Effects {
    pub fn of(paths: &Paths, ca: &CaHash, before: &Loaded, after: &Loaded) -> anyhow::Result<Self> {
        // A state is this server's own settings and files, with a revision applied on top.
        let base = read_cluster(paths, before, &after.revision.files.keys().cloned().collect());
        let old_state = base.effective_state(&before.revision);
        let new_state = base.effective_state(&after.revision);

        let needs_restart = |role| {
            let old_inputs = render(paths, ca, before, &old_state, role)?;
            let new_inputs = render(paths, ca, after, &new_state, role)?;
            anyhow::Ok(old_inputs != new_inputs)
        };
        let mut effects = Self {
            changes: list_differences(&old_state, &new_state),
            restarts_servers: needs_restart(K3sRole::Server)?,
            restarts_agents: needs_restart(K3sRole::Agent)?,
            closes_api_connections: before.settings.floating_address.is_some()
                && !before.can_switch_to(after),
            servers: Some(after.settings.servers).filter(|servers| *servers != before.settings.servers),
            ..Self::default()
        };

        for change in effects.changes.iter().filter(|change| !change.is_file) {
            effects.restarts_pools.extend(find_restarted_pool(&change.name).map(str::to_owned));
        }

        let disabled =
            after.settings.k3s.disable.iter().filter(|name| !before.settings.k3s.disable.contains(name));
        effects.deleted.extend(disabled.map(|name| format!("the add-on {name}")));
        effects.add_lost_objects(&old_state, &new_state);
        Ok(effects)
    }

    /// Adds the objects that disappear from manifests and static pods to `deleted` or `orphaned`.
    fn add_lost_objects(&mut self, old_state: &Revision, new_state: &Revision) {
        // Older releases accepted invalid manifests. Those count as empty, because k3s made no objects from them.
        let objects_in = |text: &String| list_objects(text).unwrap_or_default();
        for name in old_state.differences(new_state) {
            let kind = FileKind::of(name);
            if !matches!(kind, Some(FileKind::Manifest | FileKind::ServerPod | FileKind::StaticPod)) {
                continue;
            }

            let old = old_state.files.get(name).map(objects_in).unwrap_or_default();
            match new_state.files.get(name).map(objects_in) {
                Some(new) => self.deleted.extend(&old - &new),
                // k3s keeps the objects of a removed manifest, whereas a static pod ends with its file.
                None if kind == Some(FileKind::Manifest) => self.orphaned.extend(old),
                None => self.deleted.extend(old),
            }
        }
    }
}

/// Renders what k3s reads at its start in this role. `state` has all files in force, also the machine's own.
fn render(
    paths: &Paths,
    ca: &CaHash,
    loaded: &Loaded,
    state: &Revision,
    role: K3sRole,
) -> anyhow::Result<StartupInputs> {
    let Loaded { settings, revision, .. } = loaded;
    // No revision changes a machine's name or address, so any will do.
    let address = IpAddr::from(Ipv4Addr::UNSPECIFIED);
    let api_names = settings.api_addresses.iter().map(|url| url_host(url).to_owned()).collect();
    let node =
        NodeNames { name: "preview".to_owned(), address, second_address: None, interface: None, api_names };

    let k3s = settings.k3s.clone();
    let passwords = Passwords::of(settings);
    let mut spec = match role {
        K3sRole::Server => K3sSpec::joining_server(&node, &k3s, paths, &passwords, ca, None)?,
        K3sRole::Agent => K3sSpec::agent(&node, &k3s, paths, &passwords.agent, ca, address)?,
    };
    ignore_startup_taint(&mut spec.keys);

    // The settings as one text, which `select_startup_files` searches for the paths of files.
    let mut settings_text =
        json!([spec.keys, read_drop_ins(paths, revision), state.files.get(REGISTRIES)]).to_string();
    let mut database = None;
    if role == K3sRole::Server {
        // `backup_within` only controls a warning of Muster's, so a change of it must not count.
        database = k3s.datastore.map(|all| DatastoreSettings { backup_within: Default::default(), ..all });
        let rows = loaded.shown.iter().filter(|row| row.key.starts_with("k3s.datastore."));
        settings_text.extend(rows.map(|row| row.value.to_string()));
    }

    let files = select_startup_files(paths, revision, state, &settings_text);
    let flags = spec.keys.iter().map(|(flag, value)| (flag.clone(), items(value).cloned().collect()));
    Ok(StartupInputs { flags: flags.collect(), database, files })
}

/// The files whose change restarts k3s. These are the files that Muster records at each start of k3s: registries
/// and drop-ins always, and any other file only if the revision delivers or removes it.
fn select_startup_files(
    paths: &Paths,
    revision: &Revision,
    state: &Revision,
    settings_text: &str,
) -> BTreeMap<String, String> {
    let is_always_recorded =
        |name: &str| matches!(FileKind::of(name), Some(FileKind::Registries | FileKind::DropIn));
    let mut files = state.files.clone();
    files.retain(|name, _| is_always_recorded(name) || revision.files.contains_key(name));
    for name in revision.pruned_files().into_iter().filter(|name| !is_always_recorded(name)) {
        files.insert(name, String::new());
    }
    files.retain(|name, _| is_read_at_start(paths, name, settings_text));
    files
}

#[cfg(test)]
mod tests {
    use super::super::testing::{Server, revision};
    use super::*;

    fn effects(server: &Server, before: &Revision, after: &Revision) -> Effects {
        let ca = &server.record.certificate.as_ref().unwrap().ca_hash;
        let load = |revision| server.checker().load_with(revision).unwrap();
        Effects::of(&server.paths, ca, &load(before), &load(after)).unwrap()
    }

    #[test]
    fn only_a_flag_restarts_k3s_for_a_pool() {
        let server = Server::with_settings("");
        let marks = "pools.servers.taints = ['a:NoSchedule']\npools.agents.taints = ['b:NoSchedule']\n\
                     pools.db.labels = ['c=d']\npools.gpu.kubelet-arg = ['v=2']";

        let found = effects(&server, &Revision::default(), &revision(marks, &[]));

        assert!(!found.restarts_servers && !found.restarts_agents);
        assert_eq!(Vec::from_iter(found.restarts_pools), ["gpu"]);
    }

    #[test]
    fn k3s_restarts_where_its_rendered_configuration_changes() {
        let server = Server::with_settings(
            "k3s.server-config.v = 1\n[k3s.datastore]\nkind = 'postgres'\nhost = 'db'\npassword-file = '/etc/muster/db'",
        );
        for (after, servers, agents) in [
            (revision("k3s.datastore.user = 'other'", &[]), true, false),
            (revision("k3s.datastore.backup-within-h = 1", &[]), false, false),
            (revision("k3s.server-config.v = 1", &[]), false, false),
            (revision("k3s.agent-config.v = 1", &[]), false, true),
            (revision("api.addresses = ['https://api.example:6443']", &[]), true, false),
            (revision("", &[("containerd/config.toml.tmpl", "")]), true, true),
            (revision("", &[("audit.yaml", ""), ("server-pods/a.yaml", "")]), false, false),
        ] {
            let found = effects(&server, &Revision::default(), &after);
            let restarts = [found.restarts_servers, found.restarts_agents];
            assert_eq!(restarts, [servers, agents], "{:?}", after.values);
        }
    }

    #[test]
    fn only_what_changes_in_force_is_shown_and_restarts_k3s() {
        let server = Server::with_settings("healing = { grace-s = 900, drain-s = 9 }");
        server.write("etc/rancher/k3s/registries.yaml", "mirrors: {}\n");
        server.write(
            "var/lib/rancher/k3s/server/manifests/web.yaml",
            "apiVersion: v1\nkind: Secret\nmetadata: {name: web}",
        );

        let mut after = revision("healing.drain-s = 9", &[("registries.yaml", "mirrors: {}\n")]);
        after.make_complete(["manifests/web.yaml".to_owned()].into());
        let found = effects(&server, &Revision::default(), &after);

        let lines = Vec::from_iter(found.changes.iter().map(ToString::to_string));
        assert_eq!(lines, ["healing.grace-s: 900 -> 300", "manifests/web.yaml: removed"]);
        assert_eq!(Vec::from_iter(found.orphaned), ["Secret web"]);
        assert!(!found.restarts_servers && !found.restarts_agents);
    }

    #[test]
    fn only_a_restart_of_muster_closes_the_connections_at_a_floating_address() {
        let closes = |settings: &str, after: &Revision| {
            effects(&Server::with_settings(settings), &Revision::default(), after).closes_api_connections
        };
        let floating = "api.floating-address = '10.77.0.100'";
        let value = revision("backup.every-min = 600", &[]);

        assert!(closes(floating, &value));
        assert!(closes(floating, &revision("k3s.flannel-backend = 'vxlan'", &[])));
        let live =
            revision("healing.grace-s = 600\npools.gpu = { labels = ['a=b'], kubelet-arg = ['v=2'] }", &[]);
        assert!(!closes(floating, &live));
        assert!(closes(&format!("pool = 'gpu'\n{floating}"), &live));
        assert!(!closes(floating, &revision("", &[("manifests/a.yaml", "")])));
        assert!(!closes("", &value));
    }

    #[test]
    fn objects_that_disappear_and_fewer_servers_are_named() {
        let secret = |name| format!("---\napiVersion: v1\nkind: Secret\nmetadata: {{name: {name}}}\n");
        let before = revision(
            "",
            &[("manifests/a.yaml", &(secret("a") + &secret("b"))), ("manifests/c.yaml", &secret("c"))],
        );
        let after = revision("servers = 1\nk3s.disable = ['traefik']", &[("manifests/a.yaml", &secret("a"))]);

        let found = effects(&Server::with_settings("servers = 3"), &before, &after);
        assert_eq!(Vec::from_iter(found.deleted), ["Secret b", "the add-on traefik"]);
        assert_eq!(Vec::from_iter(found.orphaned), ["Secret c"]);
        assert_eq!(found.servers, Some(1));
    }
}
