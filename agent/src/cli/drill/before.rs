//! The notice that a drill prints before it begins, and the checks that can refuse it.

use super::{Drill, DrillCommand, MIN_OUTAGE_SECONDS};
use crate::cli::status::cluster::ClusterHealth;
use crate::decide::heal::Off;
use crate::decide::heal::quorum::majority;
use crate::drill::shortfall;
use crate::gossip::Role;
use crate::report::findings::FixedBy;
use crate::report::{Status, counted};
use crate::types::{Phase, Rule};

/// Why the cluster is not healthy enough for a drill. Findings that need no action do not count.
pub(super) fn hindered(looked: &ClusterHealth, command: &DrillCommand) -> Option<String> {
    if looked.old {
        return Some("The agent of this machine does not run, or hangs: systemctl status muster".to_owned());
    }
    let mut rules = Vec::new();
    for finding in looked.found.iter().filter(|finding| finding.fixed_by != FixedBy::Nobody) {
        let why = &finding.why;
        // Some findings ask for exactly this drill.
        let answered = matches!(command, DrillCommand::Restore { .. })
            && why.is_any(&[Rule::BackupUntried, Rule::DrillFailed]);
        if !answered {
            rules.push(format!("{}: {}", why.rule, why.detail));
        }
    }
    // A server that has just died is not reported yet. A restore drill can run anyway.
    if let Some(name) = looked.unsure.first()
        && rules.is_empty()
        && !matches!(command, DrillCommand::Restore { .. })
    {
        return Some(format!(
            "{name} does not say that its API takes requests. Nothing else is wrong; try again."
        ));
    }
    let more = rules.len().saturating_sub(1);
    let first = rules.first()?;
    let more = if more == 0 { String::new() } else { format!(", and {more} more") };
    Some(format!("The cluster is not healthy: {first}{more}. See muster health --all"))
}

impl Drill<'_> {
    /// Describes the drill and its effect on the cluster's users.
    pub(super) fn notice(&self, command: &DrillCommand, status: &Status) -> Vec<String> {
        let (name, pods) = (&status.node.name, "Pods keep running.");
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
                    format!("{pods} After a minute Services leave out those on {name} until it is back."),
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
                    shortfall(status.k3s.voters.len()),
                    status.k3s.voters.len()
                ),
                format!("Nobody can read or change anything through the API meanwhile. {pods}"),
            ],
            DrillCommand::Restore { id, .. } => vec![format!(
                "Muster restores backup {id} in a sandbox on {name}, which takes a minute. Users notice \
                 nothing."
            )],
            DrillCommand::Last => Vec::new(),
        }
    }

    /// Why this drill cannot run here.
    pub(super) fn unfit(&self, command: &DrillCommand, status: &Status) -> Option<String> {
        let node = &status.node;
        let voters = status.k3s.voters.len();
        if matches!(command, DrillCommand::Restore { .. } | DrillCommand::Last) {
            return None;
        }
        if node.role != Role::Server || status.phase != Phase::Serving {
            return Some(format!("{} is not a running server: run this on one of the servers.", node.name));
        }
        if let DrillCommand::Balancer { .. } = command {
            let Some(floating) = &status.floating_address else {
                return Some(match self.settings.api_addresses.first() {
                    Some(address) => format!(
                        "{address} is not Muster's: it belongs to another balancer, which Muster cannot \
                         move. To see whether it leaves out a server that is down: muster drill server"
                    ),
                    None => "There is no floating address: api.floating-address is not set. Each client uses the address of a server."
                        .to_owned(),
                });
            };
            return match &floating.holder {
                _ if voters < 2 => Some("There is no other server that could take the address.".to_owned()),
                Some(holder) if *holder == node.name => None,
                Some(holder) => Some(format!("{holder} holds {}: run this there.", floating.address)),
                None => Some(format!("Nobody is known to hold {} now.", floating.address)),
            };
        }
        if status.wanted.servers < voters {
            return Some(format!("There are {voters} servers, and Muster is about to remove one."));
        }
        let costs_quorum = matches!(command, DrillCommand::Quorum { .. });
        if !costs_quorum && voters.saturating_sub(1) < majority(voters) {
            return Some(format!(
                "The cluster has {}: without this one it would lose its quorum. At least 3 are needed.",
                counted(voters, "server")
            ));
        }
        let (DrillCommand::Server { seconds, .. } | DrillCommand::Quorum { seconds, .. }) = command else {
            return None;
        };
        let longest = Off::K3s.longest(self.settings.healing.grace).as_secs();
        if (MIN_OUTAGE_SECONDS..=longest).contains(seconds) {
            return None;
        }
        let grace = self.settings.healing.grace.as_secs();
        Some(if longest < MIN_OUTAGE_SECONDS {
            format!("healing.grace-s is {grace}: a drill needs at least {}.", 2 * MIN_OUTAGE_SECONDS)
        } else {
            format!(
                "--seconds must be from {MIN_OUTAGE_SECONDS} to {longest}: a silent server is replaced after {grace} s."
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::findings::Finding;
    use crate::types::Why;

    #[test]
    fn a_drill_needs_a_cluster_in_which_nothing_is_to_be_fixed() {
        let server = DrillCommand::Server { seconds: 60, yes: true };
        let restore = DrillCommand::Restore { id: "latest".to_owned(), yes: true };
        let refused = |rules: &[(&'static str, FixedBy)], unsure: &[&str], old, command: &DrillCommand| {
            let one = |(rule, fixed_by): &(&'static str, FixedBy)| Finding {
                why: Why::named(*rule, "", ""),
                since_seconds: None,
                fixed_by: *fixed_by,
            };
            let looked = ClusterHealth {
                status: crate::report::status::stuck("lab", "node1", Vec::new(), 0),
                old,
                found: rules.iter().map(one).collect(),
                unsure: unsure.iter().map(|name| (*name).to_owned()).collect(),
            };
            hindered(&looked, command).is_some()
        };
        assert!(!refused(&[], &[], false, &server));
        assert!(!refused(&[("host.memory", FixedBy::Nobody)], &[], false, &server));
        assert!(refused(&[("server-silent", FixedBy::Muster)], &[], false, &server));
        assert!(refused(&[("backup-untried", FixedBy::You)], &[], false, &server));
        assert!(refused(&[], &["node2"], false, &server), "it may have died a moment ago");
        assert!(refused(&[], &[], true, &server), "the agent does not run");
        assert!(!refused(&[("backup-untried", FixedBy::You)], &["node2"], false, &restore));
        assert!(refused(&[("server-silent", FixedBy::Muster)], &[], false, &restore));
    }
}
