//! Saves the facts that outlast a tick and are not in the ledger.

use super::Real;
use crate::core::chain;
use crate::decide::heal::{KeysRequest, keys_are_rotated};
use crate::decide::{Observed, bar, token};
use crate::engine::requests;
use crate::k3s::permit;

impl Real {
    pub(super) fn save_facts(&mut self, seen: &Observed) {
        self.k3s.save_permanent();
        if self.database.is_used()
            && let Err(error) = permit::give(&self.k3s.paths, bar(seen).is_none())
        {
            tracing::warn!(error = %chain(&error), "the gate of k3s could not be told whether the database is the right one");
        }
        if let Some(judged) = &seen.heal.judged {
            self.decisions.note_verdicts(judged);
        }
        if keys_are_rotated(seen)
            && let Err(error) = requests::withdraw::<KeysRequest>(&self.settings.state_dir)
        {
            tracing::warn!(error = %chain(&error), "a finished request could not be deleted");
        }
        // Gossip must use a token before the claim says so.
        if let Some((token, other)) = seen.heal.token.as_ref().and_then(|_| self.rotation.offer()) {
            self.old_tokens.turn(token, other.as_ref());
        }
        let retires = token::is_used_by_most(seen, &self.settings);
        if let Some(keys) = self.old_tokens.update(&seen.record, &seen.peers, retires) {
            self.gossip.rotate(&keys);
        }
    }
}
