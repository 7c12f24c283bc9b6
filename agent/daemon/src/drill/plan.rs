//! Coordinates a quorum drill, a deliberate outage in which several servers stop k3s at once. The servers that
//! take part list themselves in the holder field of the drill's Lease.

use std::collections::BTreeSet;

use muster_core::decide::heal::quorum::majority;

pub fn stops_to_lose_quorum(voters: usize) -> usize {
    (voters + 1).saturating_sub(majority(voters))
}

/// The machines of a drill that breaks the quorum, as listed in the drill Lease.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DrillParticipants {
    pub nodes: BTreeSet<String>,
    pub has_begun: bool,
}

const WAITING_PREFIX: &str = "quorum waits:";
const BEGUN_PREFIX: &str = "quorum begins:";

impl DrillParticipants {
    /// Parses the holder of the Lease. `None` if another drill holds it.
    pub fn read(holder: &str) -> Option<Self> {
        let (names, begins) = match (holder.strip_prefix(WAITING_PREFIX), holder.strip_prefix(BEGUN_PREFIX)) {
            (Some(names), _) => (names, false),
            (_, Some(names)) => (names, true),
            _ => return None,
        };
        Some(Self { nodes: names.split_whitespace().map(str::to_owned).collect(), has_begun: begins })
    }

    /// Formats the participants as the Lease's holder.
    pub fn text(&self) -> String {
        let nodes: Vec<&str> = self.nodes.iter().map(String::as_str).collect();
        format!("{} {}", if self.has_begun { BEGUN_PREFIX } else { WAITING_PREFIX }, nodes.join(" "))
    }

    /// Adds a machine. The drill begins when the last needed machine is added.
    pub fn with(mut self, node: &str, needed: usize) -> Self {
        self.nodes.insert(node.to_owned());
        self.has_begun = self.nodes.len() >= needed;
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_is_lost_with_so_many_servers() {
        for (voters, stop) in [(1, 1), (2, 1), (3, 2), (4, 2), (5, 3), (7, 4)] {
            assert_eq!(stops_to_lose_quorum(voters), stop, "{voters}");
            assert!(voters - stop < majority(voters) && voters - stop + 1 >= majority(voters));
        }
    }

    #[test]
    fn the_last_machine_that_is_needed_begins() {
        let none = DrillParticipants::default();
        let one = none.with("node2", 2);
        assert_eq!(one.text(), "quorum waits: node2");
        assert_eq!(DrillParticipants::read(&one.text()), Some(one.clone()));
        assert!(!one.clone().with("node2", 2).has_begun, "the same machine twice is one");
        let two = one.with("node1", 2);
        assert_eq!(two.text(), "quorum begins: node1 node2");
        assert_eq!(DrillParticipants::read(&two.text()), Some(two));
        assert_eq!(DrillParticipants::read("server node1"), None);
    }
}
