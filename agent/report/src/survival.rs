//! The status lines on what the cluster would survive: how many servers may fail, whether there is a spare, and
//! whether its data has a copy elsewhere.

use muster_core::decide::heal::quorum::majority;
use muster_core::gossip::Role;
use muster_core::status::Status;
use muster_core::types::{Phase, brief, counted};

const MAX_NAMED_VOLUMES: usize = 3;

/// The lines, or none unless this machine is a working server, because only those know the facts.
pub(super) fn survival_lines(status: &Status) -> Vec<String> {
    let is_working_server = status.node.role == Role::Server && status.phase == Phase::Serving;
    // During an adoption, or just after a start, this machine may not know all servers, and would count too few.
    let may_miss_servers = status.only_watches() || status.awaits_servers();
    if !is_working_server || may_miss_servers {
        return Vec::new();
    }

    let mut parts =
        vec![count_or_none(count_tolerated_failures(status), "server failure"), describe_spares(status)];
    // Muster's backups do not cover an external database, which has its own line in the status.
    if status.vitals.datastore.is_none() {
        parts.extend(describe_backups(status).map(str::to_owned));
    }
    let mut lines = vec![format!("survives {}", parts.join("; "))];
    lines.extend(describe_volumes(status));
    lines
}

fn count_or_none(count: usize, noun: &str) -> String {
    if count == 0 { format!("no {noun}") } else { counted(count, noun) }
}

/// How many more servers may fail at once before the API stops.
fn count_tolerated_failures(status: &Status) -> usize {
    let machines = status.machines();
    let servers =
        machines.iter().filter(|peer| peer.role == Role::Server && peer.live && peer.voter == Some(true));
    // With an external database there is no quorum, so one server is enough.
    if status.vitals.datastore.is_some() {
        return servers.count().saturating_sub(1);
    }

    let voters = &status.k3s.voters;
    let live_voters = servers.filter(|server| voters.contains_key(&server.name)).count();
    live_voters.saturating_sub(majority(voters.len()))
}

fn describe_spares(status: &Status) -> String {
    let spares = count_or_none(status.wanted.spares, "spare");
    if status.wanted.spares > 0 && !status.wanted.heals {
        format!("{spares}, but healing is off")
    } else {
        spares
    }
}

/// Only a backup in the bucket counts as off-site, because Muster cannot know where a saved file is kept.
fn describe_backups(status: &Status) -> [&'static str; 2] {
    let backup = status.backup.as_ref();
    let is_off_site = backup.is_some_and(|backup| backup.stored);
    let is_tested = backup.is_some_and(|backup| backup.drilled_unix.is_some());
    [
        if is_off_site { "off-site backup" } else { "no known off-site backup" },
        if is_tested { "restore tested" } else { "restore untested" },
    ]
}

fn describe_volumes(status: &Status) -> Option<String> {
    let Some(by_node) = &status.k3s.local_claims else {
        return Some("volumes on one node only: not listed yet".to_owned());
    };

    let mut volumes = Vec::new();
    for (node, claims) in by_node {
        volumes.extend(claims.iter().map(|claim| format!("{} on {}", brief(claim), brief(node))));
    }
    if volumes.len() > MAX_NAMED_VOLUMES {
        let more = volumes.split_off(MAX_NAMED_VOLUMES).len();
        volumes.push(format!("and {more} more in --output json"));
    }
    (!volumes.is_empty()).then(|| format!("volumes on one node only: {}", volumes.join(", ")))
}

#[cfg(test)]
mod tests {
    use muster_core::status::testing::{cluster, peer};
    use muster_core::status::{StatusBackup, StatusDatastore};

    use super::*;

    fn with_servers(servers: u8, silent: usize) -> Status {
        let mut status = cluster();
        status.k3s.voters = (1..=servers).map(|n| (format!("node{n}"), [10, 0, 0, n].into())).collect();
        status.peers = (2..=servers).map(|n| peer(&format!("node{n}"), "server")).collect();
        status.peers.iter_mut().take(silent).for_each(|peer| peer.live = false);
        status
    }

    #[test]
    fn a_silent_voter_has_used_up_one_failure() {
        for (servers, silent, failures) in
            [(1, 0, 0), (2, 0, 0), (3, 0, 1), (3, 1, 0), (4, 0, 1), (5, 0, 2), (5, 1, 1)]
        {
            assert_eq!(
                count_tolerated_failures(&with_servers(servers, silent)),
                failures,
                "{silent} of {servers}"
            );
        }
    }

    #[test]
    fn servers_on_an_external_database_need_no_quorum() {
        let mut status = with_servers(3, 0);
        status.vitals.datastore = Some(StatusDatastore::default());
        assert_eq!(survival_lines(&status)[0], "survives 2 server failures; 1 spare");
    }

    #[test]
    fn a_healthy_cluster_says_what_it_lacks() {
        let mut status = cluster();
        status.wanted.spares = 0;
        let claims = ["a", "b", "c", "d", "e"].map(|name| format!("shop/{name}")).to_vec();
        status.k3s.local_claims = Some([("node4".to_owned(), claims)].into());

        assert_eq!(
            survival_lines(&status),
            [
                "survives 1 server failure; no spare; no known off-site backup; restore untested",
                "volumes on one node only: shop/a on node4, shop/b on node4, shop/c on node4, and 2 more in --output json",
            ]
        );
    }

    #[test]
    fn a_well_protected_cluster_needs_one_line_and_unknown_volumes_are_not_absent() {
        let mut status = cluster();
        let backup = serde_json::json!({ "id": "b", "taken_unix": 0, "stored": true, "drilled_unix": 0 });
        status.backup = Some(serde_json::from_value::<StatusBackup>(backup).unwrap());
        assert_eq!(survival_lines(&status)[1], "volumes on one node only: not listed yet");

        status.k3s.local_claims = Some(Default::default());
        assert_eq!(
            survival_lines(&status),
            ["survives 1 server failure; 1 spare; off-site backup; restore tested"]
        );

        status.wanted.heals = false;
        assert!(survival_lines(&status)[0].contains("1 spare, but healing is off"));
    }
}
