//! Checks the store (the bucket for backups): tries each operation that Muster needs, on a small test object.

use muster_core::backup::{Ability, Outcome, StoreCheck};
use muster_sys::edge::clock;
use muster_sys::edge::store::{PutResult, StoreError, WholeObject, WriteIf, failed};

use super::Store;

impl Store {
    pub async fn check(&self) -> StoreCheck {
        let mut check = StoreCheck::default();
        let written = self.write_sample().await;
        check.record(Ability::Write, judge(&written));
        let Ok(key) = written else { return check };

        let read = self.read_sample(&key).await;
        check.record(Ability::Read, judge(&read));
        check.record(Ability::List, judge(&self.list_sample(&key).await));
        check.record(Ability::WriteConditionally, judge(&self.try_conditions(&key, read.ok()).await));
        check.record(Ability::WriteInParts, judge(&self.bucket.upload_in_parts(&key, key.as_bytes()).await));
        check.record(Ability::Delete, judge(&self.bucket.delete(&key).await));
        check
    }

    /// Returns the new object's key, which is also its content.
    async fn write_sample(&self) -> Result<String, StoreError> {
        let name = hex::encode(clock::random::<8>().map_err(failed)?);
        let key = format!("{}/checks/{name}", self.root);

        self.bucket.put(&key, key.as_bytes(), WriteIf::Always).await?;
        Ok(key)
    }

    async fn read_sample(&self, key: &str) -> Result<WholeObject, StoreError> {
        let missing = || failed("the bucket does not have the object that it has just accepted");
        let whole = self.bucket.get_whole(key).await?.ok_or_else(missing)?;
        // Test a range request too, because backups are fetched in parts.
        let part = self.bucket.get(key, /* offset: */ 1, /* length: */ 4).await?.ok_or_else(missing)?;

        if whole.body != key.as_bytes() || part != key.as_bytes()[1..5] {
            return Err(failed("the bucket returns other bytes than it was given"));
        }
        // Muster needs the bucket's clock for the heartbeat's age: when the object was written, and when it was read.
        if whole.written_at.is_none() || whole.read_at.is_none() {
            return Err(failed("the bucket does not say what time it is"));
        }
        Ok(whole)
    }

    async fn list_sample(&self, key: &str) -> Result<(), StoreError> {
        let listed = self.bucket.list(&format!("{}/checks/", self.root)).await?;
        if listed.iter().all(|object| object.key != key) {
            return Err(failed("the bucket's list lacks the object that it has just accepted"));
        }
        Ok(())
    }

    /// Tests conditional writes: a false condition must stop a write, and a true one must not.
    async fn try_conditions(&self, key: &str, read: Option<WholeObject>) -> Result<(), StoreError> {
        let mut cases = vec![(WriteIf::Absent, PutResult::ConditionFailed)];
        if let Some(WholeObject { version, .. }) = &read {
            cases.push((WriteIf::Same(version), PutResult::Done));
            // The previous write has changed the object, so the same version is stale now.
            cases.push((WriteIf::Same(version), PutResult::ConditionFailed));
        }

        for (condition, expected) in cases {
            let fault = match self.bucket.put(key, b"changed", condition).await? {
                result if result == expected => continue,
                PutResult::Done => "the bucket ignores the condition, and overwrites the object",
                PutResult::ConditionFailed => "the bucket refuses a write whose condition is true",
                PutResult::ConditionUnsupported => "the bucket does not support conditions",
            };
            return Err(failed(fault));
        }
        Ok(())
    }
}

fn judge<T>(result: &Result<T, StoreError>) -> Outcome {
    match result {
        Ok(_) => Outcome::Works,
        Err(StoreError::Denied(cause)) => Outcome::Denied(cause.clone()),
        Err(StoreError::Failed(cause)) => Outcome::Fails(cause.clone()),
    }
}
