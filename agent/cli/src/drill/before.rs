//! The notice that a drill (a deliberate, short outage that tests failover) prints before it begins, and the
//! checks that can refuse the drill.

use muster_client::cli::status::cluster::ClusterHealth;
use muster_core::decide::admission::requirements::{DrillHealth, DrillOutage};
use muster_core::decide::heal::DrillTarget;
use muster_core::order::check::own::{find_address_drill_obstacle, find_drill_obstacle};
use muster_core::status::Status;
use muster_core::status::findings::FixedBy;

use super::{Drill, DrillCommand};
use muster_daemon::drill::stops_to_lose_quorum;

/// Why the cluster is not healthy enough for a drill.
pub(super) fn find_health_blocker(cluster: &ClusterHealth) -> Option<String> {
    // A finding that nobody has to fix is only a note.
    let problems = cluster.found.iter().filter(|finding| finding.fixed_by != FixedBy::Nobody);
    let health = DrillHealth {
        is_status_stale: cluster.is_stale,
        problems: problems.map(|finding| &finding.why).collect(),
        not_serving: cluster.unconfirmed_servers.first().map(String::as_str),
    };
    health.check().err()
}

impl Drill<'_> {
    /// Describes the drill and its effect on the cluster's users.
    pub(super) fn describe_outage(&self, command: &DrillCommand, status: &Status) -> Vec<String> {
        let name = &status.node.name;
        match command {
            DrillCommand::Server { seconds, .. } => {
                let clients = match self.settings.api_addresses.first() {
                    Some(address) => format!(
                        "Clients of {address} may see requests fail for some seconds, until another server answers there."
                    ),
                    None => format!(
                        "Clients that use the address of {name} get no answer meanwhile; those of other servers may wait for some seconds."
                    ),
                };
                vec![
                    format!(
                        "k3s on {name} stops for {seconds} s, as if it had died, and starts again by itself."
                    ),
                    clients,
                    format!(
                        "Pods keep running. After a minute Services leave out those on {name} until it is back."
                    ),
                ]
            }
            DrillCommand::Balancer { .. } => match self.settings.floating_address {
                Some(address) => vec![
                    format!("{name} releases {address}, and another server takes it."),
                    "Clients of that address may see requests fail for some seconds.".to_owned(),
                ],
                None => Vec::new(),
            },
            DrillCommand::Quorum { seconds, .. } => vec![
                format!(
                    "k3s stops for {seconds} s on {} of {} servers: the cluster loses its quorum.",
                    stops_to_lose_quorum(status.k3s.voters.len()),
                    status.k3s.voters.len()
                ),
                "Nobody can read or change anything through the API meanwhile. Pods keep running.".to_owned(),
            ],
            // This only shows the result of the last drill.
            DrillCommand::Last => Vec::new(),
        }
    }

    /// Why this drill cannot run on this machine or with these arguments, or `None` if it can.
    pub(super) fn find_blocker(&self, command: &DrillCommand, status: &Status) -> Option<String> {
        let voters = status.k3s.voters.len();
        if let Some(refusal) = find_drill_obstacle(status) {
            return Some(refusal);
        }
        if let DrillCommand::Balancer { .. } = command {
            return find_address_drill_obstacle(status, self.settings.api_addresses.first());
        }
        let (target, seconds) = match *command {
            DrillCommand::Server { seconds, .. } => (DrillTarget::K3s, seconds),
            DrillCommand::Quorum { seconds, .. } => (DrillTarget::Quorum, seconds),
            _ => return None,
        };
        let wanted_servers = status.wanted.servers;
        let grace = self.settings.healing.grace;
        DrillOutage { target, seconds, voters, wanted_servers, grace }.check().err()
    }
}
