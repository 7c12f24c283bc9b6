//! A worker's part in a change of the token: it saves the new worker token, and Muster restarts with it.

use std::path::Path;

use muster_config::token::next_token_file::WORKER_FILE;
use muster_core::config::{NextWorkerToken, Stage};
use muster_core::identity::token::WorkerToken;
use muster_policies::token::{Succession, TokenChange, TokenSeen};

pub(super) struct Worker {
    /// The worker token with which this Muster process started.
    pub(super) starting_token: WorkerToken,
    pub(super) received: Option<NextWorkerToken>,
}

impl Worker {
    pub(super) fn observe(&self, is_restart_scheduled: bool) -> TokenSeen {
        // A worker keeps a received token only if it replaces the current token. Servers offer a worker token only
        // after they have finished the rotation, so the stage is always `Done`.
        let change = self.received.as_ref().map(|next| TokenChange::new(next.token.digest(), Stage::Done));
        let received = change.map(|change| (change, Succession::Newer));
        TokenSeen { id_at_start: self.starting_token.digest(), next: None, received, is_restart_scheduled }
    }

    pub(super) fn save(&mut self, state_dir: &Path) -> anyhow::Result<()> {
        let Some(mut next) = self.received.clone() else { return Ok(()) };
        // Carry over the list of replaced tokens, because the operator's token file may still hold any of them.
        if let Some(earlier) = WORKER_FILE.read(state_dir).into_result()? {
            next.inherit(earlier);
        }

        WORKER_FILE.write(state_dir, &next)?;
        self.received = None;
        tracing::info!("this machine has the new worker token");
        Ok(())
    }
}
