//! One claim is on a server. Two were on a machine that is gone, and one of those is expendable.

use muster_core::decide::{Observed, Readings};

use super::*;
use crate::tests::fake::Need::{Answers, Lease, Own};
use crate::tests::fake::{Expected, Fake, OwnFact};

pub struct State {
    list: ClaimList,
}

impl Fake for State {
    type Feature = LocalVolumes;
    const STEPS: &[Expected] = &[
        Expected::new("Name", &[Own("list")]).also_in_pause(),
        Expected::new("Tie", &[Own("list")]).also_in_pause(),
        Expected::new("Free", &[Own("list"), Lease, Answers]),
    ];
    const FACTS: &[OwnFact] = &[
        OwnFact {
            name: "list",
            make_unknown: |readings| readings.features.get_mut::<LocalVolumes>().list = None,
        },
        OwnFact {
            name: "own Node",
            make_unknown: |readings| {
                readings.features.get_mut::<LocalVolumes>().named_here = Known::default()
            },
        },
    ];

    fn list_stories() -> Vec<Self> {
        let on = |node: &str, name: &str| LocalClaim {
            name: name.into(),
            volume: name.into(),
            node: node.into(),
            ..LocalClaim::default()
        };
        let claims = vec![
            LocalClaim {
                has_node: true,
                instance_of_node: Some("aws i-2".into()),
                ..on("node2", "shop/data")
            },
            on("node9", "shop/orders"),
            LocalClaim { is_expendable: true, ..on("node9", "shop/cache") },
        ];
        vec![Self { list: ClaimList { claims, ..ClaimList::default() } }]
    }

    fn read(&mut self, readings: &mut Readings) -> LocalVolumes {
        readings.heal.instances.own = Some("aws i-1".into());
        LocalVolumes {
            list: Some(self.list.clone().into()),
            named_here: Known::Yes(Vec::new()),
            is_unconfirmed: true,
        }
    }

    fn perform(&mut self, step: VolumeStep, _: &Observed) {
        match step {
            VolumeStep::Name { node, claims: Some(claims) } => _ = self.list.named.insert(node, claims),
            VolumeStep::Name { node, claims: None } => _ = self.list.named.remove(&node),
            VolumeStep::Free { claim, .. } => self.list.claims.retain(|other| other.name != claim),
            VolumeStep::Tie { volume, instance } => {
                self.list.claims.iter_mut().find(|claim| claim.volume == volume).unwrap().holder =
                    Some(instance);
            }
        }
    }

    fn is_at_goal(&self) -> bool {
        let is_named = self.list.named.get("node2").is_some_and(|claims| *claims == ["shop/data"]);
        is_named && self.list.claims.len() == 2 && self.list.claims[0].holder.is_some()
    }

    /// Only an expendable claim is ever freed.
    fn is_safe(&self) -> bool {
        self.list.claims.iter().filter(|claim| !claim.is_expendable).count() == 2
    }
}
