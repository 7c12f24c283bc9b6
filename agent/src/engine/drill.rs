//! A drill that a command asked for. The agent carries it out, so that it ends even if the command is killed.

use muster_core::decide::heal::{Hold, Off};
use muster_core::k3s::K3sRole;
use muster_core::types::{Instant, chain};
use muster_sys::edge::{clock, fs};

use super::Real;
use crate::engine::requests;

impl Real {
    /// The current drill, if any.
    pub(super) fn drill(&self, now: Instant) -> Option<Hold> {
        let text = fs::known_text(&requests::path::<Hold>(&self.settings.run_dir));
        Hold::read(&text, now, self.settings.healing.grace)
    }

    /// Deletes the file of a finished or unreadable drill.
    pub(super) fn delete_finished_drill(&self) {
        let file = fs::known_there(&requests::path::<Hold>(&self.settings.run_dir));
        if !file.is_absent() && self.drill(clock::now()).is_none() {
            tracing::info!("the drill is over");
            requests::finish::<Hold>(&self.settings.run_dir);
        }
    }

    /// Ends a drill before the agent exits, because nothing else would start k3s again.
    pub(super) async fn end_drill(&self) {
        let Some(hold) = self.drill(clock::now()) else { return };
        requests::finish::<Hold>(&self.settings.run_dir);
        if hold.off != Off::Address
            && let Err(error) = self.k3s.init.start(K3sRole::Server.service()).await
        {
            tracing::warn!(error = %chain(&error), "k3s was not started after a drill");
        }
    }
}
