//! The requests that the agent makes for its own machine. They are no part of a lookup, because they change
//! the group, and because a slow list must not delay a heartbeat.

use muster_core::decide::group::{Answers, Consent, GroupFailure, GroupSeen};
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

    /// Reads what the group waits for. While this machine needs time, it also renews a hook's heartbeat.
    pub async fn watch_group(&mut self, answers: Answers, now: Instant) -> Result<GroupSeen, Failure> {
        self.provider.watch_group(&self.api.clone()?, answers, now).await
    }

    /// False if the consent is for another cloud. It is no error if the group has stopped waiting.
    pub async fn give_consent(&mut self, consent: &Consent) -> Result<bool, GroupFailure> {
        self.provider.give_consent(&self.api.clone()?, consent).await
    }
}

impl From<Failure> for GroupFailure {
    fn from(failure: Failure) -> Self {
        Self::Request(failure.cause)
    }
}
