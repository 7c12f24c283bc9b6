//! Limits how many machines a gossip member invites at once to stop polling it and to gossip as spares.

use std::time::Duration;

use muster_core::gossip::SPARES;
use muster_core::types::NodeId;
use tokio::time::Instant;

/// How long an invitation stays valid for a machine that is about to gossip.
const INVITATION_LIFETIME: Duration = Duration::from_secs(20);

/// The machines that were invited recently, and when.
#[derive(Default)]
pub(crate) struct Invited(Vec<(NodeId, Instant)>);

impl Invited {
    /// Records an invitation, unless the gossiping spares and the open invitations already reach the limit `SPARES`.
    /// Returns whether the machine is invited.
    pub(super) fn wants(&mut self, now: Instant, who: &NodeId, spares: usize) -> bool {
        self.0.retain(|(_, at)| now.duration_since(*at) < INVITATION_LIFETIME);
        if self.0.iter().any(|(id, _)| id == who) {
            return true;
        }
        if spares + self.0.len() >= SPARES {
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
        let mut invited = Invited::default();
        let ids: Vec<NodeId> = (1..=12).map(|n| signer(n).node_id().clone()).collect();
        let wanted = |invited: &mut Invited, spares| {
            ids.iter().filter(|id| invited.wants(Instant::now(), id, spares)).count()
        };
        assert_eq!(wanted(&mut invited, 2), SPARES - 2);
        assert_eq!(wanted(&mut invited, 2), SPARES - 2, "the same ones, asked again");
        tokio::time::advance(INVITATION_LIFETIME).await;
        assert_eq!(wanted(&mut invited, SPARES), 0);
    }
}
