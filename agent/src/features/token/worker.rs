//! A worker's part in a change of the token: it saves the new worker token, and Muster restarts with it.

use std::path::Path;

use muster_config::token::next_token_file::WORKER_FILE;
use muster_core::config::{NextWorkerToken, Stage};
use muster_core::identity::token::WorkerToken;
use muster_features::token::{TokenChange, TokenSeen};

pub(super) struct Worker {
    /// The token under which this agent has started.
    pub(super) began: WorkerToken,
    pub(super) received: Option<NextWorkerToken>,
}

impl Worker {
    pub(super) fn observe(&self, restarts: bool) -> TokenSeen {
        // Only a token that replaces the present one is received, and only when the servers use it.
        let received =
            self.received.as_ref().map(|next| (TokenChange::new(next.token.digest(), Stage::Done), true));
        TokenSeen { began: self.began.digest(), next: None, received, restarts }
    }

    pub(super) fn save(&mut self, state_dir: &Path) -> anyhow::Result<()> {
        let Some(mut next) = self.received.clone() else { return Ok(()) };
        if let Some(earlier) = WORKER_FILE.read(state_dir).into_result()? {
            next.inherit(earlier);
        }

        WORKER_FILE.write(state_dir, &next)?;
        self.received = None;
        tracing::info!("this machine has the new worker token");
        Ok(())
    }
}
