//! Answers the guards' questions before a step from the true state, as far as the machine can reach it.

use std::collections::BTreeSet;

use muster_core::decide::Observed;
use muster_core::decide::guard::{GuardFacts, Question, Quorum};
use muster_core::decide::heal::NodeSeen;
use muster_core::gossip::Role;
use muster_core::types::{Datastore, Known, MemberSeen};

use crate::control::Control;
use crate::one::One;

impl One<'_> {
    /// The answers to a guard's questions.
    pub fn answers(&self, questions: &[Question], seen: &Observed) -> GuardFacts {
        let mut facts = GuardFacts::new(seen);
        for question in questions {
            match question {
                Question::Quorum => facts.quorum = self.quorum_now(),
                Question::Reach(address) => {
                    facts.reach = Known::Yes(self.world.reach(self.number, *address));
                }
                Question::Node(name) => facts.node = self.node_now(name),
                Question::ServerDown => {
                    let machine = &self.world.machines[usize::from(self.number) - 1];
                    facts.server_down = Known::Yes(machine.k3s.is_none());
                }
            }
        }
        if let Some(fact) = self.world.hidden_fact(self.number) {
            fact.hide_from_guard(&mut facts);
        }
        facts.is_healer = seen.heal.still_holds_healer_lease(&seen.heal.lease, self.world.clock(self.number));
        facts
    }

    /// As in the real agent, a voter counts as alive only if it answers now.
    fn quorum_now(&self) -> Known<Quorum> {
        let Some(cluster) = self.world.api(self.number) else {
            return Known::unknown("the members of etcd", "no answer");
        };
        let machine = &self.world.machines[usize::from(self.number) - 1];
        if matches!(self.world.control, Control::NoQuorumCheck | Control::LearnerPending) {
            // The broken agent counts two extra voters that are always alive.
            let voter = |name: &str| MemberSeen {
                node: name.to_owned(),
                learner: false,
                address: None,
                datastore: Datastore::Etcd,
            };
            let members = vec![voter(&machine.name), voter("nobody"), voter("no one")];
            let alive = members.iter().map(|member| member.node.clone()).collect();
            return Known::Yes(Quorum { members, alive });
        }
        let members = self.world.members(cluster);
        let said: BTreeSet<&str> = machine
            .ears
            .view
            .peers
            .values()
            .filter(|peer| peer.live && peer.claim.role == Role::Server && peer.claim.voter == Some(true))
            .map(|peer| peer.claim.name.as_str())
            .collect();
        let answers = |member: &&MemberSeen| {
            let at = member.address.filter(|_| said.contains(member.node.as_str()));
            at.is_some_and(|at| self.world.reach(self.number, at).proves_vote(true))
        };
        let own = std::iter::once(machine.name.clone());
        let alive = members.iter().filter(answers).map(|member| member.node.clone()).chain(own).collect();
        Known::Yes(Quorum { members, alive })
    }

    fn node_now(&self, name: &str) -> Known<NodeSeen> {
        let Some(cluster) = self.world.api(self.number) else {
            return Known::unknown("the Node", "no answer");
        };
        let kube = &self.world.etcds[cluster].kube;
        let named =
            kube.servers(&BTreeSet::from([name.to_owned()])).into_iter().find(|node| node.name == name);
        let Some(mut node) = named else { return Known::Absent };
        // A Node with an etcd member is a server, with or without the label.
        node.server |= kube.nodes.get(name).is_some_and(|node| node.member.is_some());
        Known::Yes(node)
    }
}
