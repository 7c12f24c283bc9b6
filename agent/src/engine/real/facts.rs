//! Answers the guards' questions with fresh facts, just before a step.

use std::collections::BTreeSet;

use super::Real;
use crate::core::{Known, MemberSeen};
use crate::decide::Observed;
use crate::decide::guard::{GuardFacts, Question, Quorum};
use crate::decide::heal::{NodeSeen, Reach};
use crate::edge::clock;

impl Real {
    pub(super) async fn answers(&mut self, questions: &[Question], seen: &Observed) -> GuardFacts {
        let mut facts = GuardFacts::new(seen);
        for question in questions {
            match question {
                Question::Quorum => facts.quorum = self.quorum_now().await,
                Question::Reach(address) => {
                    facts.reach = Known::Yes(self.surveyor().reach(*address).await);
                }
                Question::Node(name) => facts.node = self.node_now(name).await,
                Question::ServerDown => facts.server_down = self.k3s.server_is_down().await,
            }
        }
        // After the questions, which may have taken seconds: the Lease may have run out meanwhile.
        facts.heals = seen.heal.is_mine(clock::since_boot());
        facts
    }

    /// Reads the members again. Only a healthy local etcd proves a quorum at this moment. Members that count
    /// as live must answer now, too, because a newly started agent knows them only at second hand.
    async fn quorum_now(&self) -> Known<Quorum> {
        let facts = self.k3s.probe_now().await;
        let live = match &facts.live {
            Known::Yes(live) => live,
            Known::Absent => return Known::Absent,
            Known::Unknown(unread) => return Known::Unknown(unread.clone()),
        };
        if live.etcd_healthy != Known::Yes(true) {
            return Known::unknown("the members of etcd", "this server's own etcd has no quorum now");
        }
        let members: Vec<MemberSeen> = match &live.members {
            Known::Yes(members) => members.iter().map(super::k3s::member).collect(),
            Known::Absent => return Known::Absent,
            Known::Unknown(unread) => return Known::Unknown(unread.clone()),
        };
        let own = (facts.voter() == Known::Yes(true)).then(|| self.node.name.clone());
        let view = self.view.borrow().clone();
        let said: BTreeSet<&str> =
            view.live().filter(|claim| claim.votes()).map(|claim| claim.name.as_str()).collect();
        let ask = members
            .iter()
            .filter(|member| said.contains(member.node.as_str()))
            .filter_map(|member| member.address)
            .collect();
        let reach = self.surveyor().reach_all(&ask).await;
        let answers =
            |member: &&MemberSeen| member.address.is_some_and(|at| reach.get(&at) == Some(&Reach::Answers));
        let alive = members.iter().filter(answers).map(|member| member.node.clone()).chain(own).collect();
        Known::Yes(Quorum { members, alive })
    }

    async fn node_now(&self, name: &str) -> Known<NodeSeen> {
        match self.surveyor().kube() {
            Known::Yes(api) => api.node(name).await.map(|node| NodeSeen {
                // Its own etcd member makes it a server, too, where k3s has not labelled it yet.
                server: node.etcd_name.is_some() || node.is_server(),
                ..super::survey::node_seen(&node)
            }),
            // Without a certificate nothing was asked: that is not "no Node".
            Known::Absent => Known::unknown("the Node", "this server has no admin certificate yet"),
            Known::Unknown(unread) => Known::Unknown(unread),
        }
    }
}
