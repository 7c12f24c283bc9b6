//! A server in its turn to restart, and what may stand in its way.

use std::time::Duration;

use super::scenes::{decide, heal_of, healer, hears, pause, server, view};
use crate::config::testing::settings;
use crate::decide::heal::{LeaseHolder, NodeSeen};
use crate::decide::{Act, Observed};
use crate::founding::testing::id;
use crate::gossip::Claim;
use crate::types::Known;

pub type Obstacle = (&'static str, fn(&mut Observed));

/// Node 1 holds both Leases, next to two healthy servers.
pub fn in_its_turn() -> Observed {
    let ours = settings(&[]);
    let (mut seen, born) = healer(&ours);
    for number in [2, 3] {
        hears(&mut seen, server(number, &born, &ours), &ours);
    }
    let until = Some(seen.now + Duration::from_secs(5));
    heal_of(&mut seen).turn = Known::Yes(LeaseHolder { id: id(1).as_str().into(), until });
    seen
}

pub fn acts(seen: &Observed) -> Vec<Act> {
    decide(seen, &settings(&[])).acts
}

pub fn peer(seen: &mut Observed, number: u8) -> &mut Claim {
    view(seen).peers.get_mut(&id(number)).unwrap().claim_mut()
}

pub fn node3(seen: &mut Observed) -> &mut NodeSeen {
    let Known::Yes(nodes) = &mut heal_of(seen).nodes else { panic!("the Nodes are listed") };
    &mut nodes[2]
}

#[track_caller]
pub fn happens_unless(seen: &Observed, is_it: impl Fn(&Act) -> bool, obstacles: &[Obstacle]) {
    assert!(acts(seen).iter().any(&is_it), "{:?}", decide(seen, &settings(&[])));
    for (what, change) in obstacles {
        let mut seen = seen.clone();
        change(&mut seen);
        assert!(!acts(&seen).iter().any(&is_it), "although {what}");
    }
}

pub const PAUSED: Obstacle = ("the cluster is paused", |seen| seen.pause = pause());

pub const SILENT: Obstacle =
    ("a server is silent", |seen| view(seen).peers.get_mut(&id(3)).unwrap().live = false);

pub const NO_TURN: Obstacle = ("it is not its turn", |seen| heal_of(seen).turn = Known::Absent);
