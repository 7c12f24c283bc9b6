//! Builds the roster: the list of servers and their cloud instances in the heartbeat that the cluster writes to
//! its backup bucket. With it, a new machine can ask the cloud whether all servers are gone before it restores a
//! backup.

use std::collections::BTreeMap;

use muster_core::backup::{DataVersion, Rewind, Roster};
use muster_core::config::Settings;
use muster_core::feature::View;
use muster_core::gossip::Role;
use muster_core::types::Instance;
use muster_core::types::recovery::recovery_number;

/// Builds the roster; `None` while this machine knows no cluster.
pub fn build_roster(seen: View<'_>, settings: &Settings) -> Option<Roster> {
    let certificate = seen.record.certificate.as_ref()?;
    let recovery = recovery_number(seen.record.recovery.as_ref());

    // After a restore, `rewind` names the restored backup, and the first data version of the restored cluster.
    let restored_backup = seen.record.recovery.as_ref().and_then(|recovery| recovery.restores.clone());
    let since = DataVersion { era: certificate.era, recovery, revision: 0 };
    Some(Roster {
        is_paused: seen.core.is_paused(),
        recovery,
        rewind: restored_backup.map(|backup| Rewind { backup, since }),
        servers: map_instances_to_names(seen, settings),
        ..Roster::of(certificate)
    })
}

struct Server<'a> {
    name: &'a str,
    instance: Option<&'a Instance>,
}

/// Empty outside a cloud. An unknown instance is listed as unidentified, so that no cloud can ever prove it gone.
fn map_instances_to_names(seen: View<'_>, settings: &Settings) -> BTreeMap<Instance, String> {
    let servers = list_servers(seen);
    let is_in_cloud = seen.has_cloud(settings) || servers.iter().any(|server| server.instance.is_some());
    if !is_in_cloud {
        return BTreeMap::new();
    }

    let mut names = BTreeMap::new();
    for Server { name, instance } in servers {
        let instance = instance.cloned().unwrap_or_else(|| Instance::unidentified(name));
        names.insert(instance, name.to_owned());
    }
    names
}

/// This machine, the live servers, and etcd's members. A server may appear more than once.
fn list_servers(seen: View<'_>) -> Vec<Server<'_>> {
    let mut servers = vec![Server { name: &seen.node.name, instance: seen.instances.own.as_ref() }];

    // A machine gossips its role before k3s starts, so it is listed before it can become an etcd voter.
    let live = seen.live_members().filter(|claim| claim.role == Role::Server);
    servers.extend(live.map(|claim| Server { name: &claim.name, instance: claim.instance.as_ref() }));

    let members: Vec<&str> = match seen.k3s.members.yes() {
        Some(members) => members.iter().map(|member| &*member.node).collect(),
        // Neither etcd nor the ledger names the members. Add an unidentified server, so that nobody can conclude
        // from this roster that all servers are gone.
        None if seen.record.voters.is_empty() => vec!["an unlisted member"],
        None => seen.record.voters.keys().map(String::as_str).collect(),
    };
    // An etcd member without a name has not started yet, and is left out.
    for name in members.into_iter().filter(|name| !name.is_empty() && *name != seen.node.name) {
        let instances = instances_named(seen, name);
        if instances.is_empty() {
            servers.push(Server { name, instance: None });
        }
        servers.extend(instances.into_iter().map(|instance| Server { name, instance: Some(instance) }));
    }
    servers
}

/// The instances that the member `name` may run on, by its Node and by gossip. Names are reused, so there may be
/// several.
fn instances_named<'a>(seen: View<'a>, name: &str) -> Vec<&'a Instance> {
    let instance_of_node = seen.find_node(name).and_then(|node| node.instance.as_ref());
    // An unreachable machine's claim counts only if no live server has taken its name.
    let claims = seen
        .claims()
        .filter(|(claim, is_live)| claim.name == name && (*is_live || !seen.has_live_voter_named(name)));
    claims.filter_map(|(claim, _)| claim.instance.as_ref()).chain(instance_of_node).collect()
}

#[cfg(test)]
mod tests {
    use muster_core::types::Known;

    use super::*;
    use crate::testing::{etcd_voter, heal_of, healer, settings};

    #[test]
    fn a_silent_member_without_an_instance_is_listed_as_unidentified() {
        let ours = settings(&[]);
        let (mut seen, _) = healer(&ours);
        seen.k3s.members = Known::Yes([1, 4].map(etcd_voter).into());
        let own = Instance::new("aws", "i-1");
        heal_of(&mut seen).instances.own = Some(own.clone());

        let roster = build_roster(seen.view(), &ours).unwrap();
        assert_eq!(roster.servers[&own], "node1");
        assert_eq!(roster.servers[&Instance::unidentified("node4")], "node4");

        heal_of(&mut seen).instances.own = None;
        assert_eq!(build_roster(seen.view(), &ours).unwrap().servers, BTreeMap::new(), "there is no cloud");
    }
}
