//! Limits how many machines a gossip member invites at once to stop polling it and to gossip as spares.

use std::time::Duration;

use muster_core::gossip::MAX_GOSSIPING_SPARES;
use muster_core::types::NodeId;
use tokio::time::Instant;

/// How long an invitation stays valid for a machine that is about to gossip.
const INVITATION_LIFETIME: Duration = Duration::from_secs(20);

/// The machines that were invited recently, and when.
#[derive(Default)]
pub(crate) struct Invitations(Vec<(NodeId, Instant)>);

impl Invitations {
    /// Records an invitation, unless the gossiping spares and the open invitations already reach the limit `MAX_GOSSIPING_SPARES`.
    /// Returns whether the machine is invited.
    pub(super) fn try_invite(&mut self, now: Instant, who: &NodeId, spares: usize) -> bool {
        self.0.retain(|(_, at)| now.duration_since(*at) < INVITATION_LIFETIME);
        if self.0.iter().any(|(id, _)| id == who) {
            return true;
        }
        if spares + self.0.len() >= MAX_GOSSIPING_SPARES {
            return false;
        }
        self.0.push((who.clone(), now));
        true
    }
}

#[cfg(test)]
mod tests {
    use muster_core::gossip::testing::signer;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn no_more_are_invited_than_places_are_free() {
        let mut invited = Invitations::default();
        let ids: Vec<NodeId> = (1..=12).map(|n| signer(n).node_id().clone()).collect();
        let wanted = |invited: &mut Invitations, spares| {
            ids.iter().filter(|id| invited.try_invite(Instant::now(), id, spares)).count()
        };
        assert_eq!(wanted(&mut invited, 2), MAX_GOSSIPING_SPARES - 2);
        assert_eq!(wanted(&mut invited, 2), MAX_GOSSIPING_SPARES - 2, "the same ones, asked again");
        tokio::time::advance(INVITATION_LIFETIME).await;
        assert_eq!(wanted(&mut invited, MAX_GOSSIPING_SPARES), 0);
    }
}
