//! Reads this machine's provider ID, and answers its autoscaling group, which may wait for the machine to join or
//! leave the cluster. These requests are separate from the lookup of peers, because they change the group, and
//! because a slow list of peers must not delay the heartbeat of a lifecycle hook.

use muster_core::decide::group::{Answers, Consent, GroupFailure, GroupSeen};
use tokio::time::Instant;

use super::{Cloud, Failure};

const MAX_PROVIDER_ID_LENGTH: usize = 512;

impl Cloud {
    /// This machine's ID, as the cluster autoscaler and the cloud's controllers expect it on a Node.
    pub async fn read_provider_id(&mut self) -> Result<String, Failure> {
        let id = self.provider.read_provider_id(&self.api.clone()?).await?;

        let is_plain = id.chars().all(|c| c.is_alphanumeric() || ":/-_.()".contains(c));
        if !is_plain || id.ends_with('/') || id.len() > MAX_PROVIDER_ID_LENGTH {
            return Err(Failure::new("metadata: the answer is not the ID of a machine"));
        }
        Ok(id)
    }

    /// Reads what the group waits for. While `answers` say that this machine needs time, it also sends heartbeats.
    pub async fn watch_group(&mut self, answers: Answers, now: Instant) -> Result<GroupSeen, Failure> {
        self.provider.watch_group(&self.api.clone()?, answers, now).await
    }

    /// Tells the group to go on with the launch or termination, even if it has stopped waiting. Returns false, and
    /// sends nothing, if the consent is for another cloud.
    pub async fn give_consent(&mut self, consent: &Consent) -> Result<bool, GroupFailure> {
        self.provider.give_consent(&self.api.clone()?, consent).await
    }
}

impl From<Failure> for GroupFailure {
    fn from(failure: Failure) -> Self {
        Self::Request(failure.cause)
    }
}
