//! A bucket in S3, in Google's storage or in Azure's. The crate `object_store` speaks the protocols, and signs
//! and retries the requests. Large objects travel in parts, so that memory does not grow with their size.

mod client;
mod error;
mod transport;

use std::fs::File;
use std::io::{Read, Write};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
pub use client::{Access, AccessProvider};
use client::{Client, split_odd_folder};
pub use error::{StoreError, failed};
use object_store::list::PaginatedListOptions;
use object_store::multipart::PartId;
use object_store::{GetOptions, MultipartId, ObjectStoreExt, PutMode, UpdateVersion};

use super::http::web::Web;

/// S3 and Google accept up to 10,000 parts of at least 5 MiB.
const PART_BYTES: usize = 16 << 20;
/// The most pages of one list, with 1,000 names each. A store whose list never ends is broken.
const MAX_PAGES: usize = 10_000;

/// An object's ETag and version when it was read, for a conditional write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version(UpdateVersion);

impl Version {
    fn without_quotes(&self) -> Self {
        let e_tag = self.0.e_tag.as_deref().map(|tag| tag.trim_matches('"').to_owned());
        Self(UpdateVersion { e_tag, version: self.0.version.clone() })
    }
}

/// The condition for writing an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteIf<'a> {
    Always,
    /// Only if the object does not exist.
    Absent,
    /// Only if the object still has this version.
    Same(&'a Version),
}

/// The result of writing an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PutResult {
    Done,
    /// The condition is false, and nothing was written.
    ConditionFailed,
    /// The store does not support this condition, and wrote nothing.
    ConditionUnsupported,
}

/// An object in a list.
pub struct Object {
    pub key: String,
    pub bytes: u64,
}

/// A small object, with the times when it was last written and when it was read, by the store's clock.
pub struct WholeObject {
    pub body: Bytes,
    pub version: Version,
    pub written_at: Option<SystemTime>,
    pub read_at: Option<SystemTime>,
}

pub struct Bucket {
    /// On Azure, the container.
    pub name: String,
    /// The service's URL, or `None` for the cloud's usual one.
    pub endpoint: Option<String>,
    /// The region, if one is configured.
    pub region: Option<String>,
    pub access: Box<dyn AccessProvider>,
    pub web: Arc<Web>,
}

impl Bucket {
    /// A part of an object, if the object exists. The part is shorter where the object ends.
    pub async fn get(&self, key: &str, from: u64, length: usize) -> Result<Option<Bytes>, StoreError> {
        let client = Client::for_object(self, key, None).await?;

        match client.store.get_range(&client.path, from..from + length as u64).await {
            Ok(part) => Ok(Some(part)),
            Err(error) => match client.transport.last_answer() {
                // HTTP lets a server answer a range with the whole object.
                Some(answer) if answer.status == 200 && from == 0 => Ok(Some(answer.body)),
                Some(answer) if answer.is_missing_object() => Ok(None),
                _ => Err(client.explain(&error)),
            },
        }
    }

    /// Reads a small object whole. Unlike a range request, this also works for an empty object.
    pub async fn get_whole(&self, key: &str) -> Result<Option<WholeObject>, StoreError> {
        let client = Client::for_object(self, key, None).await?;
        let found = client.store.get_opts(&client.path, GetOptions::default()).await;

        match (found, client.transport.last_answer()) {
            (Ok(found), Some(answer)) => Ok(Some(WholeObject {
                version: Version(UpdateVersion { e_tag: found.meta.e_tag, version: found.meta.version }),
                written_at: answer.time("last-modified"),
                read_at: answer.time("date"),
                body: answer.body,
            })),
            (Ok(_), None) => Err(failed("the bucket gave no answer")),
            (Err(_), Some(answer)) if answer.is_missing_object() => Ok(None),
            (Err(error), _) => Err(client.explain(&error)),
        }
    }

    /// Fetches an object of this length into a file. The caller checks whether it is complete.
    pub async fn fetch(&self, key: &str, bytes: u64, to: &mut File) -> Result<(), StoreError> {
        let mut at = 0;
        while at < bytes {
            let part = self.get(key, at, PART_BYTES).await?.ok_or_else(|| failed("it is gone"))?;
            if part.is_empty() {
                return Err(failed(format!("it ends after {at} of {bytes} bytes")));
            }
            to.write_all(&part).map_err(failed)?;
            at += part.len() as u64;
        }
        to.sync_all().map_err(failed)
    }

    pub async fn put(&self, key: &str, body: &[u8], condition: WriteIf<'_>) -> Result<PutResult, StoreError> {
        let body = Bytes::copy_from_slice(body);
        let result = self.put_bytes(key, body.clone(), condition).await?;
        let WriteIf::Same(version) = condition else { return Ok(result) };
        if result != PutResult::ConditionFailed || !self.has_version(key, version).await? {
            return Ok(result);
        }

        // The version is current, yet the write was refused. Ceph does that unless the ETag has no quotes:
        // tracker.ceph.com/issues/64439. If the store refuses that form too, it does not support the condition.
        let result = self.put_bytes(key, body, WriteIf::Same(&version.without_quotes())).await?;
        if result == PutResult::ConditionFailed && self.has_version(key, version).await? {
            return Ok(PutResult::ConditionUnsupported);
        }
        Ok(result)
    }

    async fn has_version(&self, key: &str, version: &Version) -> Result<bool, StoreError> {
        Ok(self.get_whole(key).await?.is_some_and(|found| found.version == *version))
    }

    async fn put_bytes(
        &self,
        key: &str,
        body: Bytes,
        condition: WriteIf<'_>,
    ) -> Result<PutResult, StoreError> {
        let mode = match condition {
            WriteIf::Always => PutMode::Overwrite,
            WriteIf::Absent => PutMode::Create,
            WriteIf::Same(version) => PutMode::Update(version.0.clone()),
        };
        let client = Client::for_object(self, key, Some(&body)).await?;
        let Err(error) = client.store.put_opts(&client.path, body.into(), mode.into()).await else {
            return Ok(PutResult::Done);
        };

        let is_conditional = condition != WriteIf::Always;
        match client.transport.last_answer() {
            // The library fails if the response has no ETag, although the write succeeded.
            Some(answer) if (200..=204).contains(&answer.status) => Ok(PutResult::Done),
            // 409: another machine writes the same object at this moment, or on Azure has written it.
            Some(answer) if is_conditional && matches!(answer.status, 304 | 409 | 412) => {
                Ok(PutResult::ConditionFailed)
            }
            Some(answer) if is_conditional && answer.is_not_implemented() => {
                Ok(PutResult::ConditionUnsupported)
            }
            _ => Err(client.explain(&error)),
        }
    }

    /// Writes a file, in parts if it is large.
    pub async fn upload(&self, key: &str, mut file: File) -> Result<(), StoreError> {
        if file.metadata().map_err(failed)?.len() > PART_BYTES as u64 {
            return self.upload_in_parts(key, file).await;
        }
        self.put_bytes(key, read_part(&mut file)?, WriteIf::Always).await.map(drop)
    }

    pub async fn upload_in_parts(&self, key: &str, content: impl Read) -> Result<(), StoreError> {
        let client = Client::for_object(self, key, None).await?;
        let begun = client.store.create_multipart(&client.path).await;
        let upload = begun.map_err(|error| client.explain(&error))?;

        let result = self.finish_upload(key, &upload, content).await;
        if result.is_err()
            && let Ok(client) = Client::for_object(self, key, None).await
        {
            // Abort, because unfinished parts cost money. If that fails, a lifecycle rule of the bucket can delete
            // them.
            let _ = client.store.abort_multipart(&client.path, &upload).await;
        }
        result
    }

    async fn finish_upload(
        &self,
        key: &str,
        upload: &MultipartId,
        mut content: impl Read,
    ) -> Result<(), StoreError> {
        let mut parts: Vec<PartId> = Vec::new();
        loop {
            let body = read_part(&mut content)?;
            if body.is_empty() {
                break;
            }
            let client = Client::for_object(self, key, Some(&body)).await?;
            let sent = client.store.put_part(&client.path, upload, parts.len(), body.into()).await;
            parts.push(sent.map_err(|error| client.explain(&error))?);
        }

        let client = Client::for_object(self, key, None).await?;
        let finished = client.store.complete_multipart(&client.path, upload, parts).await;
        finished.map(drop).map_err(|error| client.explain(&error))
    }

    /// Lists the objects with this key prefix, in the order of their keys.
    pub async fn list(&self, prefix: &str) -> Result<Vec<Object>, StoreError> {
        // The library cannot parse names with an empty segment (`a//b`). The client strips that leading part, the "odd
        // folder", and it is put back below.
        let (odd_folder, _) = split_odd_folder(prefix);
        let client = Client::for_list(self, odd_folder).await?;
        let mut found = Vec::new();
        let mut options = PaginatedListOptions::default();

        for _ in 0..MAX_PAGES {
            let page = client.store.list_paginated(Some(prefix), options.clone()).await;
            let page = page.map_err(|error| client.explain(&error))?;
            for object in page.result.objects {
                found.push(Object { key: format!("{odd_folder}{}", object.location), bytes: object.size });
            }

            options.page_token = page.page_token.filter(|token| !token.is_empty());
            if options.page_token.is_none() {
                return Ok(found);
            }
        }
        Err(failed("the bucket's list does not end"))
    }

    /// An object that does not exist counts as deleted.
    pub async fn delete(&self, key: &str) -> Result<(), StoreError> {
        let client = Client::for_object(self, key, None).await?;
        match client.store.delete(&client.path).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(client.explain(&error)),
        }
    }
}

fn read_part(content: &mut impl Read) -> Result<Bytes, StoreError> {
    let mut part = Vec::with_capacity(PART_BYTES);
    content.take(PART_BYTES as u64).read_to_end(&mut part).map_err(failed)?;
    Ok(part.into())
}
