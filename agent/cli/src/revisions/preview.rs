//! Prints what a change of the cluster's settings would do. The `Overview` says how each machine's settings and
//! files differ from this server's.

use std::collections::BTreeSet;

use muster_config::Loaded;
use muster_config::files::file_kinds::{FileKind, path_of};
use muster_config::items;
use muster_core::config::revisions::Revision;
use muster_core::decide::heal::quorum::restart_stops_api;
use muster_core::gossip::Role;
use muster_core::status::Status;
use muster_core::types::{Phase, counted, listed};
use muster_k3s::Paths;
use muster_policies::revisions::receipt::Overview;

use muster_daemon::revisions::named_files::list_named_files;
use muster_daemon::revisions::preview::Effects;

pub(super) fn is_healthy(status: &Status) -> bool {
    status.phase == Phase::Serving && status.vitals.etcd.as_ref().is_none_or(|etcd| etcd.alarms.is_empty())
}

/// The number of live servers, including the one whose status this is.
pub(super) fn count_live_servers(status: &Status) -> usize {
    1 + status.peers.iter().filter(|peer| peer.live && peer.role == Role::Server).count()
}

/// Prints what would restart, which machines would change their role, and which objects would be deleted.
pub(super) fn print_effects(effects: &Effects, status: &Status) {
    print_restarts(effects);
    warn_of_removed_certificate_names(effects);
    print_interruptions(effects, status);
    print_role_changes(effects, status);

    if let Some(pause) = status.paused() {
        paragraph!(
            "The cluster was paused on {}. This change is an exception: settings and files change now. \
             Planned restarts, promotions and demotions wait for: muster resume",
            pause.by
        );
    }

    print_list("k3s deletes:", &effects.deleted);
    print_list("These objects stay until you delete them with kubectl:", &effects.orphaned);
}

fn print_restarts(effects: &Effects) {
    match (effects.restarts_servers, effects.restarts_agents) {
        (true, true) => println!("k3s restarts on the servers, one at a time, then on the agents."),
        (true, false) => println!("k3s restarts on the servers, one at a time."),
        (false, true) => println!("k3s restarts on the agents."),
        // k3s does restart: in the pools, or where a role changes. Both get a line of their own.
        (false, false) if effects.servers.is_some() || !effects.restarts_pools.is_empty() => {}
        (false, false) => println!("k3s does not restart."),
    }
    for pool in &effects.restarts_pools {
        println!("k3s restarts on the machines of the pool {pool}.");
    }
}

fn warn_of_removed_certificate_names(effects: &Effects) {
    for change in effects.changes.iter().filter(|change| change.name == "k3s.tls-san") {
        let is_removed = |name| change.after.iter().flat_map(items).all(|new_name| new_name != name);
        if change.before.iter().flat_map(items).any(is_removed) {
            paragraph!(
                "k3s keeps a removed name in the API's certificate. To get rid of it, see \
                 docs/ageing.md#replace-the-apis-certificate"
            );
        }
    }
}

fn print_interruptions(effects: &Effects, status: &Status) {
    if effects.restarts_servers && !is_healthy(status) {
        println!("Servers that are not healthy do not wait for their turn.");
    } else if effects.restarts_servers && restart_stops_api(count_live_servers(status)) {
        println!("With fewer than three running servers, the API is down for some seconds.");
    }
    if effects.closes_api_connections {
        println!("Muster restarts, which closes connections to the API at the floating address.");
    }
}

fn print_role_changes(effects: &Effects, status: &Status) {
    let live_servers = count_live_servers(status);
    match effects.servers {
        Some(new_count) if new_count < live_servers => paragraph!(
            "Muster demotes {}.{}",
            counted(live_servers - new_count, "server"),
            if new_count == 1 { " The cluster then stops when its only server fails." } else { "" }
        ),
        Some(new_count) if new_count > live_servers => {
            let agents = counted(new_count - live_servers, "agent");
            paragraph!("Muster promotes up to {agents}. k3s restarts there.");
        }
        _ => {}
    }
}

fn print_list(title: &str, items: &BTreeSet<String>) {
    if !items.is_empty() {
        println!("{title}");
        items.iter().for_each(|item| println!("  {item}"));
    }
}

/// Prints where each new or changed file ends up, for the kinds of file where that is not obvious.
pub(super) fn print_file_notes(before: &Revision, loaded: &Loaded) {
    let after = &loaded.revision;
    let paths = Paths::of(&loaded.settings);
    let files_in_settings = list_named_files(&paths, loaded);

    for name in before.differences(after).into_iter().filter(|name| after.files.contains_key(*name)) {
        let Ok(path) = path_of(&paths, name) else { continue };
        let is_in_settings = files_in_settings.iter().any(|file| file.path == path);
        let path = path.display();

        match FileKind::of(name) {
            Some(FileKind::AuditPolicy) if !is_in_settings => {
                paragraph!("k3s uses the policy only with this kube-apiserver-arg: audit-policy-file={path}");
            }
            Some(FileKind::ServerPod) => {
                paragraph!("Every server runs this pod. For agents, too: --as static-pod")
            }
            Some(FileKind::ServerFile) => {
                paragraph!("It replaces {path} on all servers and spares.")
            }
            Some(FileKind::File) => paragraph!("It replaces {path} on every machine, workers included."),
            _ => {}
        }
    }
}

/// The machines that the change brings in line with this server: they now differ from it in a value or a file that
/// the next revision sets for all.
pub(super) fn list_machines_to_align(
    paths: &Paths,
    before: &Revision,
    after: &Revision,
    overview: &Overview,
) -> Vec<String> {
    let mut pruned = &after.pruned_keys() - &before.pruned_keys();
    pruned.extend(&after.pruned_files() - &before.pruned_files());
    let mut changed = before.differences(after);
    changed.extend(pruned.iter().map(String::as_str));

    let changes_key = |key: &String| changed.iter().any(|name| name.starts_with(key.as_str()));
    let changes_file = |path: &String| {
        changed.iter().any(|name| path_of(paths, name).is_ok_and(|place| *place.as_os_str() == **path))
    };

    let mut names = Vec::new();
    for machine in &overview.machines {
        if machine.differs.iter().any(changes_key) || machine.lacks.iter().any(changes_file) {
            names.push(machine.name.clone());
        }
    }
    names
}

/// Lists the machines on which a changed value has no effect, because their `override.toml` sets it.
pub(super) fn print_overrides(effects: &Effects, overview: &Overview) {
    let mut names = Vec::new();
    for machine in &overview.machines {
        let overrides = machine.revision.as_ref().map_or("", |claim| &claim.overrides);
        if overrides.split(", ").any(|key| effects.changes.iter().any(|change| change.name == key)) {
            names.push(&*machine.name);
        }
    }
    if !names.is_empty() {
        paragraph!("These keep the value in their /etc/muster/override.toml: {}.", listed(&names));
    }
}
