//! Checks which versions of Muster the machines gossip, so that a new feature waits until all are upgraded.

use std::time::Duration;

use super::View;
use crate::gossip::Role;
use crate::status::Status;
use crate::types::Rule;
use crate::types::version::Version;

/// After this time, a feature no longer waits for an unreachable machine.
const SILENCE_LIMIT: Duration = Duration::from_secs(3_600);
/// Machines that do not gossip poll one server a minute, so a restarted server needs this long to know them all.
const POLL_ROUND: Duration = Duration::from_secs(180);

/// The machines that must support a feature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GateScope {
    /// For security features, which an untrusted worker could otherwise block by claiming an old version.
    Servers,
    /// Also agents and balancers. Only a server knows them all.
    Machines,
}

impl<F> View<'_, F> {
    /// Whether these machines are known to run at least this version. The answer can turn to "no" again, so ask
    /// before something begins, and undo nothing because of it.
    pub fn all_run(&self, version: Version, among: GateScope) -> bool {
        self.explain_missing_version(version, among).is_none()
    }

    /// Why [`Self::all_run`] says no.
    pub fn explain_missing_version(&self, version: Version, among: GateScope) -> Option<String> {
        for (claim, is_live) in self.claims() {
            if among == GateScope::Servers && claim.role != Role::Server {
                continue;
            }
            let is_long_dead = !is_live && self.core.silent_for(claim) >= SILENCE_LIMIT;
            let has_left = claim.why == Rule::LeftCluster;
            if is_long_dead || has_left {
                continue;
            }
            if !version.is_reached_by(claim.muster_version.as_deref()) {
                return Some(format!("{} still runs a Muster older than {version}", claim.name));
            }
        }

        // The ledger may list etcd voters that have not gossiped since this Muster started.
        let running_for = self.core.running_for();
        for name in self.record.voters.keys() {
            let is_known = *name == self.node.name || self.heard().any(|claim| claim.name == *name);
            if !is_known && running_for < SILENCE_LIMIT {
                return Some(format!("{name} has not reported its version of Muster"));
            }
        }

        let was_restarted = self.node.generation > 1;
        if among == GateScope::Machines && was_restarted && running_for < POLL_ROUND {
            return Some("Muster has just restarted, and may not know every machine's version yet".into());
        }
        None
    }

    /// Whether the other live servers are all known to be older than this version. See `are_all_older`.
    pub fn servers_predate(&self, version: Version) -> bool {
        are_all_older(version, self.other_servers().map(|claim| claim.muster_version.as_deref()))
    }
}

impl Status {
    /// As [`View::servers_predate`], for a command. It includes the machine that wrote the status.
    pub fn servers_predate(&self, version: Version) -> bool {
        let mut servers = self.machines();
        servers.retain(|machine| machine.live && machine.role == Role::Server);
        are_all_older(version, servers.iter().map(|server| server.version.as_deref()))
    }
}

/// Whether there is at least one server, and all report an older version. Callers use this to skip a safety check
/// that no server supports yet. Skipping needs certainty, so an unknown version does not count as older.
fn are_all_older<'a>(version: Version, reported: impl Iterator<Item = Option<&'a str>>) -> bool {
    let mut has_server = false;
    for text in reported {
        let is_older = text.and_then(Version::parse).is_some_and(|known| known < version);
        if !is_older {
            return false;
        }
        has_server = true;
    }
    has_server
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::Observed;
    use crate::decide::testing::{address, certified, claim, heal_of, hears, record, settings, view};
    use crate::founding::testing::id;
    use crate::gossip::Claim;

    fn with_peer(role: Role, version: Option<&str>) -> Observed {
        let ours = settings(&[]);
        let (mut seen, _) = certified(&ours);
        seen.node.generation = 1;
        hears(&mut seen, Claim { role, muster_version: version.map(Into::into), ..claim(3, &ours) }, &ours);
        seen
    }

    /// The answers for the servers, and for all machines.
    fn ask(seen: &Observed) -> [bool; 2] {
        [GateScope::Servers, GateScope::Machines].map(|among| seen.view().all_run(Version::V0_8, among))
    }

    #[test]
    fn one_older_machine_keeps_the_gate_shut() {
        for (role, version, expected) in [
            (Role::Server, Some("0.8.0"), [true, true]),
            (Role::Server, Some("0.10.0-rc.1"), [true, true]),
            (Role::Server, Some("0.7.12"), [false, false]),
            (Role::Server, Some("nonsense"), [false, false]),
            (Role::Server, None, [false, false]),
            (Role::Agent, Some("0.7.0"), [true, false]),
        ] {
            assert_eq!(ask(&with_peer(role, version)), expected, "{role:?} {version:?}");
        }
    }

    #[test]
    fn servers_predate_a_version_only_if_each_is_known_to() {
        let (old, new) = (Some("0.7.0"), Some("0.8.0"));
        for (reported, expected) in [
            (&[old, old][..], true),
            (&[old, new][..], false),
            (&[old, None][..], false),
            (&[old, Some("nonsense")][..], false),
            (&[][..], false),
        ] {
            assert_eq!(are_all_older(Version::V0_8, reported.iter().copied()), expected, "{reported:?}");
        }
    }

    #[test]
    fn a_command_asks_about_every_live_server() {
        let text = include_str!("../../../testdata/released/4b81c0c/status.json");
        let mut status: Status = serde_json::from_str(text).unwrap();
        let find = |status: &Status, role| status.peers.iter().position(|peer| peer.role == role).unwrap();
        let (agent, server) = (find(&status, Role::Agent), find(&status, Role::Server));

        status.peers[agent].version = Some("0.8.0".into());
        assert!(status.servers_predate(Version::V0_8));
        status.peers[server].version = Some("0.8.0".into());
        assert!(!status.servers_predate(Version::V0_8));
        status.peers[server].live = false;
        assert!(status.servers_predate(Version::V0_8));
    }

    #[test]
    fn a_dead_machine_keeps_it_shut_for_an_hour() {
        let mut seen = with_peer(Role::Server, Some("0.7.0"));
        let now = seen.now;
        view(&mut seen).peers.get_mut(&id(3)).unwrap().live = false;
        heal_of(&mut seen).since.silent.insert(id(3), now);
        assert_eq!(ask(&seen), [false, false]);

        seen.now += SILENCE_LIMIT;
        assert_eq!(ask(&seen), [true, true]);
    }

    #[test]
    fn a_machine_that_has_left_does_not_count() {
        let mut seen = with_peer(Role::Undecided, Some("0.7.0"));
        assert_eq!(ask(&seen), [true, false]);

        view(&mut seen).peers.get_mut(&id(3)).unwrap().claim_mut().why = Rule::LeftCluster.into();
        assert_eq!(ask(&seen), [true, true]);
    }

    #[test]
    fn an_unknown_version_is_not_a_new_one() {
        let mut seen = with_peer(Role::Server, Some("0.8.0"));
        seen.watch.muster_started_at = seen.now;
        seen.node.generation = 2;
        assert_eq!(ask(&seen), [true, false], "workers may not have polled yet");

        seen.now += POLL_ROUND;
        assert_eq!(ask(&seen), [true, true]);

        record(&mut seen).voters.insert("node4".into(), address(4));
        assert_eq!(ask(&seen), [false, false], "a server has not been heard");

        seen.now += SILENCE_LIMIT;
        assert_eq!(ask(&seen), [true, true]);
    }
}
