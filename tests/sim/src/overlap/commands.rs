//! `muster reset`, `uninstall` and `remove`: the facts that each reads, its admission, and its effect.

use muster_core::decide::admission::wipe::{Wipe, WipeFacts};
use muster_core::order::check::removal::NodeToRemove;
use muster_core::types::Known;

use super::unknown::Fact;
use crate::control::Control;
use crate::machine::Data;
use crate::maintenance::key_state;
use crate::world::World;

impl World {
    pub(super) fn admits_wipe(&self, number: u8, wipe: Wipe) -> bool {
        let (machine, hidden) = (&self.machines[usize::from(number) - 1], self.hidden_fact(number));
        let has_data = matches!(machine.disk.data, Data::Server { .. });
        let keys =
            if has_data { Known::Yes(key_state(machine.maintenance.keys_on_disk)) } else { Known::Absent };
        let mut facts = WipeFacts {
            is_watched: machine.record.pending_adoption_step().map_or(Known::Absent, |_| Known::Yes(())),
            data_in_ledger: Some(machine.record.data.clone()),
            knows_cluster: machine.record.certificate.is_some(),
            has_data,
            keys: Fact::Keys.read(hidden, keys),
            ..WipeFacts::default()
        };
        let mut their_keys = Vec::new();
        for other in self.machines.iter().filter(|other| other.number != number) {
            if self.cluster_at(number, other.address()).is_none() || hidden == Some(Fact::Ca) {
                continue;
            }
            facts.servers.insert(other.address());
            let Some(cluster) = self.api(other.number) else { continue };
            let node = self.etcds[cluster].kube.nodes.get(&other.name);
            their_keys.extend(node.and_then(|node| node.keys).map(key_state));
            if node.is_some_and(|node| node.deleting.is_some()) && hidden != Some(Fact::Nodes) {
                facts.leaving_servers.insert(other.address());
            }
            if hidden != Some(Fact::Members) {
                let voters = self.members(cluster).into_iter().filter(|member| !member.learner);
                facts.voter_lists.insert(voters.map(|member| member.node).collect());
                facts.voting_servers.insert(other.address());
            }
        }
        facts.other_servers_keys = Fact::Nodes.read(hidden, Known::Yes(their_keys));
        facts.admit(wipe, false).is_ok() || self.control == Control::NoAdmission
    }

    /// `muster remove` on a server, for a machine whose Muster does not answer. Returns whether it went through.
    pub(super) fn remove_silent(&mut self, server: u8, number: u8) -> bool {
        let Some(cluster) = self.api(server) else { return false };
        let name = self.machine(number).name.clone();
        let Some(node) = self.etcds[cluster].kube.nodes.get(&name) else { return true };
        let silent = NodeToRemove {
            name: &name,
            ready: &Fact::Nodes.read(self.hidden_fact(server), Known::Yes(node.ready())),
            is_voter: self.voters().contains(&number),
            holds_volumes: false,
        };
        let record = &self.machines[usize::from(server) - 1].record;
        let is_admitted = silent.admit_deletion(record).is_ok() || self.control == Control::NoAdmission;
        if is_admitted {
            self.say(server, || format!("muster remove {name}"));
            self.delete_node(cluster, &name);
        }
        is_admitted
    }
}
