//! The requests that the agent makes for its own machine. They are no part of a lookup, because they change
//! the group, and because a slow list must not delay a heartbeat.

use muster_core::decide::group::{Answers, GroupFailure, GroupSeen};
use tokio::time::Instant;

use super::{Cloud, Failure};

/// The longest provider ID that is accepted from a metadata service.
const MAX_PROVIDER_ID: usize = 512;

impl Cloud {
    /// This machine's ID, as the cluster autoscaler and the cloud's controllers expect it on a Node.
    pub async fn read_provider_id(&mut self) -> Result<String, Failure> {
        let id = self.provider.read_provider_id(&self.api.clone()?).await?;

        let is_plain = id.chars().all(|c| c.is_alphanumeric() || ":/-_.()".contains(c));
        if !is_plain || id.ends_with('/') || id.len() > MAX_PROVIDER_ID {
            return Err(Failure::new("metadata: the answer is not the ID of a machine"));
        }
        Ok(id)
    }

    /// Gives the group the answers that it waits for.
    pub async fn answer_group(&mut self, answers: Answers, now: Instant) -> Result<GroupSeen, Failure> {
        self.provider.answer_group(&self.api.clone()?, answers, now).await
    }
}

impl From<Failure> for GroupFailure {
    fn from(failure: Failure) -> Self {
        Self::Request(failure.cause)
    }
}
