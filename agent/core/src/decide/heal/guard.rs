//! The guard of a remedy (a change that healing makes): a pure, final check with evidence that is fetched again
//! just before the remedy is carried out. The healer is the one server that holds the Lease for such changes.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::IpAddr;

use super::quorum::{self, MemberChange};
use super::{Loss, NodeSeen, Reach, Remedy};
use crate::types::{Known, MemberSeen, Unread};

/// A fact to fetch again before an irreversible step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Question {
    /// The members of etcd, and which of them answer.
    Quorum,
    /// Whether a server answers at this address.
    Reach(IpAddr),
    Node(String),
    /// Whether k3s's server is down on this machine.
    ServerDown,
}

/// etcd's current members. They are unknown if the local etcd has no quorum.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Quorum {
    pub members: Vec<MemberSeen>,
    /// Names of the members that have just shown that they are working voters, including this server if it is one.
    pub alive: BTreeSet<String>,
}

impl Quorum {
    pub fn allows(&self, change: &MemberChange<'_>) -> Result<(), Refusal> {
        quorum::allows(&self.members, &self.alive, change).map_err(|refusal| Refusal::no(refusal.to_string()))
    }
}

/// Why a step is not done.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("{0}")]
    No(Cow<'static, str>),
    /// A fact that the guard needs is unknown.
    #[error("cannot tell {}: {}", .0.what, .0.cause)]
    Unknown(Unread),
}

impl Refusal {
    pub fn no(why: impl Into<Cow<'static, str>>) -> Self {
        Refusal::No(why.into())
    }
}

pub fn require_known<'a, T>(fact: &'a Known<T>, what: &'static str) -> Result<&'a T, Refusal> {
    match fact {
        Known::Yes(value) => Ok(value),
        Known::Absent => Err(Refusal::no(format!("there is no answer about {what}"))),
        Known::Unknown(unread) => Err(Refusal::Unknown(unread.clone())),
    }
}

pub fn list_remedy_questions(remedy: &Remedy) -> Vec<Question> {
    match remedy {
        Remedy::Remove { address: Some(address), .. } | Remedy::RemoveMember { address, .. } => {
            vec![Question::Reach(*address), Question::Quorum]
        }
        Remedy::Free { name, address: Some(address), .. } => {
            vec![Question::Reach(*address), Question::Node(name.clone())]
        }
        Remedy::Free { name, address: None, .. } => vec![Question::Node(name.clone())],
        Remedy::Remove { address: None, .. }
        | Remedy::Demote { .. }
        | Remedy::Leave { .. }
        | Remedy::Resign { .. }
        | Remedy::Forget { .. } => vec![Question::Quorum],
        Remedy::Promote { .. }
        | Remedy::DrainSelf { .. }
        | Remedy::Reboot { .. }
        | Remedy::Withdraw { .. }
        | Remedy::MarkSilent { .. }
        | Remedy::Readmit { .. }
        | Remedy::Settle { .. } => Vec::new(),
    }
}

/// Checks whether this machine may carry out a remedy. `quorum`, `reach` and `node` answer the remedy's questions.
///
/// `Remove` deletes a lost server's Node, and `RemoveMember` only its etcd member. `Forget` deletes a Node that has no
/// member. `Free` releases the pods and volumes of a machine that is gone for good.
pub fn check_remedy(
    remedy: &Remedy,
    own_name: &str,
    is_healer: bool,
    quorum: &Known<Quorum>,
    reach: &Known<Reach>,
    node: &Known<NodeSeen>,
) -> Result<(), Refusal> {
    let (affected_machine, _) = remedy.subject();
    // A machine may carry out its own departure. Everything else needs the healer's Lease.
    let is_own_departure =
        matches!(remedy, Remedy::Leave { .. } | Remedy::Resign { .. } | Remedy::DrainSelf { .. })
            && affected_machine == own_name;
    if !is_own_departure && !is_healer {
        return Err(Refusal::no("another server holds the Lease, or nobody does"));
    }
    let known_quorum = || require_known(quorum, "the members of etcd");
    match remedy {
        Remedy::Remove { name, address, .. } => {
            // Without an address, there is nothing to probe.
            if address.is_some() {
                require_k3s_down(name, reach)?;
            }
            known_quorum()?.allows(&MemberChange::RemoveDead(name))
        }
        // A failing server may still answer. Only a ready API keeps it in the cluster.
        Remedy::RemoveMember { name, loss: Loss::Failing, .. } => {
            if *require_known(reach, "whether it is ready")? == Reach::Serves {
                return Err(Refusal::no(format!("{name} is ready again, so nothing is removed")));
            }
            known_quorum()?.allows(&MemberChange::RemoveDead(name))
        }
        Remedy::RemoveMember { name, .. } => {
            require_k3s_down(name, reach)?;
            known_quorum()?.allows(&MemberChange::RemoveDead(name))
        }
        Remedy::Demote { name, .. } | Remedy::Leave { name, .. } | Remedy::Resign { name } => {
            known_quorum()?.allows(&MemberChange::RemoveLiving(name))
        }
        Remedy::Forget { name, .. } => {
            if quorum::has_member(&known_quorum()?.members, name) {
                return Err(Refusal::no(format!("{name} is a member")));
            }
            Ok(())
        }
        Remedy::Free { name, uid, address, .. } => {
            let node = require_known(node, "its Node")?;
            if node.uid != *uid || !node.is_kubelet_silent() {
                return Err(Refusal::no(format!("the kubelet of node {name} still reports")));
            }
            require_machine_silent(name, *address, reach)
        }
        Remedy::Promote { .. }
        | Remedy::DrainSelf { .. }
        | Remedy::Reboot { .. }
        | Remedy::Withdraw { .. }
        | Remedy::MarkSilent { .. }
        | Remedy::Readmit { .. }
        | Remedy::Settle { .. } => Ok(()),
    }
}

fn require_k3s_down(name: &str, reach: &Known<Reach>) -> Result<(), Refusal> {
    match require_known(reach, "whether it answers")? {
        Reach::Serves | Reach::Answers => {
            Err(Refusal::no(format!("{name} answers again: nothing is removed")))
        }
        Reach::Refuses | Reach::Silent => Ok(()),
    }
}

/// Stricter than `require_k3s_down`: nothing at all may answer at the machine's address.
fn require_machine_silent(name: &str, address: Option<IpAddr>, reach: &Known<Reach>) -> Result<(), Refusal> {
    // There is no address to probe if the cloud has confirmed the termination, or another machine has it now.
    let probe = if address.is_some() { Some(require_known(reach, "whether it answers")?) } else { None };
    // A machine that refuses connections is up, and its pods may run.
    match probe {
        None | Some(Reach::Silent) => Ok(()),
        Some(Reach::Serves | Reach::Answers | Reach::Refuses) => Err(Refusal::no(format!(
            "{name} was reported as destroyed, but a machine answers at its address. If that is another one: kubectl delete node {name}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::founding::testing::id;
    use crate::types::{Datastore, NodeReady};

    fn quorum(voters: &[&str], alive: &[&str]) -> Known<Quorum> {
        let member = |name: &&str| MemberSeen {
            node: (*name).to_owned(),
            learner: false,
            address: None,
            datastore: Datastore::Etcd,
        };
        Known::Yes(Quorum {
            members: voters.iter().map(member).collect(),
            alive: alive.iter().map(|name| (*name).to_owned()).collect(),
        })
    }

    fn removes(name: &str) -> Remedy {
        let address = Some([10, 0, 0, 3].into());
        Remedy::Remove { name: name.into(), uid: "1".into(), address, evidence: Vec::new() }
    }

    fn promotes() -> Remedy {
        Remedy::Promote { name: "d".into(), machine: id(4) }
    }

    #[test]
    fn a_remedy_is_refused_unless_everything_that_it_rests_on_is_still_so() {
        let unread = || Known::unknown("the members of etcd", "no answer");
        let demotes = |name: &str| Remedy::Demote { name: name.into(), uid: String::new() };
        let leaves = |name: &str| Remedy::Leave { name: name.into(), stuck: false };
        let lost = |loss| Remedy::RemoveMember {
            name: "c".into(),
            address: [10, 0, 0, 3].into(),
            uid: None,
            loss,
            evidence: Vec::new(),
        };
        let member = lost(Loss::Silent);
        let failing = || lost(Loss::Failing);
        let silent = || Known::Yes(Reach::Silent);
        let all = quorum(&["a", "b", "c"], &["a", "b", "c"]);
        let two = quorum(&["a", "b", "c"], &["a", "b"]);
        type Row = (&'static str, Remedy, bool, Known<Quorum>, Known<Reach>, bool);
        let rows: Vec<Row> = vec![
            ("a dead server of three", removes("c"), true, two.clone(), silent(), true),
            ("nothing listens there", removes("c"), true, two.clone(), Known::Yes(Reach::Refuses), true),
            ("without the Lease", removes("c"), false, two.clone(), silent(), false),
            ("it answers again", removes("c"), true, two.clone(), Known::Yes(Reach::Answers), false),
            ("whether it answers was not asked", removes("c"), true, two.clone(), Known::Absent, false),
            ("no majority lives", removes("c"), true, quorum(&["a", "b", "c"], &["a"]), silent(), false),
            ("the members are unknown", removes("c"), true, unread(), silent(), false),
            ("there are no members", removes("c"), true, Known::Absent, silent(), false),
            ("a member without a Node", member.clone(), true, two.clone(), silent(), true),
            ("its quorum is lost", member.clone(), true, quorum(&["a", "b", "c"], &["a"]), silent(), false),
            ("its cluster is unread", member.clone(), true, unread(), silent(), false),
            ("it only answers", failing(), true, two.clone(), Known::Yes(Reach::Answers), true),
            ("it serves again", failing(), true, two.clone(), Known::Yes(Reach::Serves), false),
            ("two fail", failing(), true, quorum(&["a", "b", "c"], &["a"]), silent(), false),
            ("one that answers", member, true, two, Known::Yes(Reach::Answers), false),
            ("a surplus server", demotes("c"), true, all.clone(), Known::Absent, true),
            ("the last one", demotes("c"), true, quorum(&["c"], &["c"]), Known::Absent, false),
            ("this machine leaves, without the Lease", leaves("a"), false, all.clone(), Known::Absent, true),
            ("it demotes itself, without the Lease", demotes("a"), false, all.clone(), Known::Absent, false),
            ("another one, without the Lease", leaves("b"), false, all, Known::Absent, false),
            ("drains itself", Remedy::DrainSelf { name: "a".into() }, false, unread(), Known::Absent, true),
            ("promotes", promotes(), true, unread(), Known::Absent, true),
            ("promotes, no Lease", promotes(), false, unread(), silent(), false),
        ];
        for (what, remedy, heals, quorum, reach, allowed) in rows {
            let said = check_remedy(&remedy, "a", heals, &quorum, &reach, &Known::Absent);
            assert_eq!(said.is_ok(), allowed, "{what}: {said:?}");
        }
    }

    #[test]
    fn volumes_are_freed_only_where_nothing_is_left_of_the_machine() {
        let frees = |address: Option<u8>| Remedy::Free {
            name: "node4".into(),
            uid: "u".into(),
            address: address.map(|n| [10, 0, 0, n].into()),
            by: crate::decide::heal::GoneProof::for_test(),
        };
        let node =
            |ready| Known::Yes(NodeSeen { ready: Known::Yes(ready), ..crate::decide::heal::tests::node(4) });
        let silent = || node(NodeReady::Unheard("NodeStatusUnknown".into()));
        let said = |address, heals, reach: Known<Reach>, node| {
            check_remedy(&frees(address), "a", heals, &Known::Absent, &reach, &node).is_ok()
        };
        assert!(said(Some(4), true, Known::Yes(Reach::Silent), silent()));
        assert!(said(None, true, Known::Absent, silent()), "another machine has its address");
        assert!(!said(Some(4), false, Known::Yes(Reach::Silent), silent()), "without the Lease");
        assert!(
            !said(Some(4), true, Known::Yes(Reach::Refuses), silent()),
            "a machine is there, and its pods may run"
        );
        assert!(!said(Some(4), true, Known::unknown("it", "not asked"), silent()));
        assert!(
            !said(Some(4), true, Known::Yes(Reach::Silent), node(NodeReady::NotReady)),
            "its kubelet speaks"
        );
        assert!(!said(Some(4), true, Known::Yes(Reach::Silent), Known::Absent));
        let asked = list_remedy_questions(&frees(Some(4)));
        assert_eq!(asked, [Question::Reach([10, 0, 0, 4].into()), Question::Node("node4".into())]);
    }

    #[test]
    fn a_server_that_serves_counts_only_on_others_that_do() {
        assert!(Reach::Serves.proves_vote(true) && !Reach::Answers.proves_vote(true));
        assert!(Reach::Answers.proves_vote(false) && !Reach::Refuses.proves_vote(false));
    }

    #[test]
    fn what_a_remedy_needs_it_asks_for() {
        let asked = list_remedy_questions(&removes("c"));
        assert_eq!(asked, [Question::Reach([10, 0, 0, 3].into()), Question::Quorum]);
        assert_eq!(list_remedy_questions(&promotes()), []);
    }
}
