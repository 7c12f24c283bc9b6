//! A client for buckets with S3's protocol. It signs and retries requests, and transfers large objects in
//! parts of 16 MiB to save memory.

use std::fs::File;
use std::io::{Read, Write};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base64::Engine;
use reqwest::{Method, Url};
use roxmltree::Document;

use super::HttpResponse;
use super::sigv4::{self, RequestSigner, SignedRequest};
use super::web::{Web, WebRequest};
use crate::edge::clock;
use crate::types::{Secret, brief, url_encoded};

/// Size of a part. S3 accepts up to 10,000 parts of at least 5 MiB.
const PART_BYTES: usize = 16 << 20;
/// Longest time for a part.
const PART_TIMEOUT: Duration = Duration::from_secs(120);
/// Pauses before a request that may succeed later is repeated.
const AGAIN: [Duration; 3] = [Duration::ZERO, Duration::from_secs(1), Duration::from_secs(4)];
/// The most pages of one list, with 1,000 names each. A store whose list never ends is broken.
const MOST_PAGES: usize = 10_000;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The credentials do not permit it.
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    Failed(String),
}

/// An error with a text for people.
pub fn failed(cause: impl std::fmt::Display) -> StoreError {
    StoreError::Failed(brief(&cause.to_string()))
}

/// An access key and its region.
pub struct AccessKey {
    pub id: String,
    pub secret: Secret,
    pub session: Option<Secret>,
    /// Region of the machine that has the role.
    pub region: Option<String>,
    /// The domain of AWS's services in that region.
    pub domain: Option<String>,
}

/// Gives the access key, which may change, for each request.
#[async_trait]
pub trait KeyProvider: Send + Sync {
    async fn keys(&self) -> Result<AccessKey, StoreError>;
}

/// The condition for writing an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteIf<'a> {
    Always,
    /// Only if the object does not exist.
    Absent,
    /// Only if the object still has this tag.
    Same(&'a str),
}

/// The result of writing an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PutResult {
    Done,
    /// The condition is false, and nothing was written.
    Unmet,
    /// The store does not support conditions, and wrote nothing.
    Unconditional,
}

/// An object in a list.
pub struct Object {
    pub key: String,
    pub bytes: u64,
}

pub struct Bucket {
    pub name: String,
    /// The store's URL, or `None` for AWS.
    pub endpoint: Option<String>,
    /// The region, if one is configured.
    pub region: Option<String>,
    pub access: Box<dyn KeyProvider>,
    pub web: Arc<Web>,
}

impl Bucket {
    /// The bucket's URL, without a trailing slash.
    fn base(&self, region: &str, domain: Option<&str>) -> String {
        let bucket = &self.name;
        match &self.endpoint {
            Some(url)
                if url.split("://").nth(1).is_some_and(|host| host.starts_with(&format!("{bucket}."))) =>
            {
                url.clone()
            }
            Some(url) => format!("{url}/{bucket}"),
            None => {
                let end = domain.unwrap_or_else(|| aws_domain(region));
                // A wildcard certificate covers only one label.
                if bucket.contains('.') {
                    format!("https://s3.{region}.{end}/{bucket}")
                } else {
                    format!("https://{bucket}.s3.{region}.{end}")
                }
            }
        }
    }

    /// One request for an object, or for the bucket itself where `key` is none.
    async fn send(
        &self,
        method: Method,
        key: Option<&str>,
        query: &[(&str, &str)],
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<HttpResponse, StoreError> {
        let keys = self.access.keys().await?;
        // The role's domain is that of the machine's own region.
        let domain = keys.domain.as_deref().filter(|_| self.region.is_none() || self.region == keys.region);
        let region = self.region.clone().or(keys.region.clone()).unwrap_or_else(|| "us-east-1".to_owned());
        let mut url = self.base(&region, domain);
        url.push('/');
        if let Some(key) = key {
            let parts: Vec<String> = key.split('/').map(url_encoded).collect();
            url.push_str(&parts.join("/"));
        }
        let parsed = Url::parse(&url).map_err(failed)?;
        let host = parsed.host_str().unwrap_or_default();
        let host = parsed.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"));
        let path = parsed.path().to_owned();
        let asked: Vec<String> = query
            .iter()
            .map(|(name, value)| format!("{}={}", url_encoded(name), url_encoded(value)))
            .collect();
        if !asked.is_empty() {
            url = format!("{url}?{}", asked.join("&"));
        }
        let sum = hex::encode(ring::digest::digest(&ring::digest::SHA256, body));
        // Buckets with locked objects require this header, and every store knows it. Muster does not rely on
        // it.
        let old_sum = base64::engine::general_purpose::STANDARD.encode(md5::compute(body).0);
        let mut last = failed("it was not asked");
        for pause in AGAIN {
            tokio::time::sleep(pause).await;
            let unix = clock::wall_seconds();
            let date = clock::utc_short(unix);
            let mut signed =
                vec![("host", host.as_str()), ("x-amz-content-sha256", &sum), ("x-amz-date", &date)];
            signed.extend(keys.session.as_ref().map(|session| ("x-amz-security-token", session.expose())));
            let signer = RequestSigner {
                key_id: &keys.id,
                secret: &keys.secret,
                region: &region,
                service: "s3",
                unix,
            };
            let request =
                SignedRequest { method: method.as_str(), path: &path, query, headers: &signed, body };
            let authorization = Secret::new(sigv4::authorization(&signer, &request));
            let mut secrets = vec![("authorization", &authorization)];
            secrets.extend(keys.session.as_ref().map(|session| ("x-amz-security-token", session)));
            let mut shown = vec![("x-amz-content-sha256", sum.as_str()), ("x-amz-date", &date)];
            shown.extend((method == Method::PUT).then_some(("content-md5", old_sum.as_str())));
            let call = WebRequest {
                method: method.clone(),
                url: &url,
                headers: &[&shown[..], headers].concat(),
                secrets: &secrets,
                body: (!body.is_empty()).then(|| body.to_vec()),
                deadline: PART_TIMEOUT,
                most_bytes: PART_BYTES + (1 << 20),
            };
            match self.web.call(&call).await {
                Ok(reply) if may_improve(&method, &reply) => last = refused(&reply),
                Ok(reply) => return Ok(reply),
                Err(error) => last = failed(error),
            }
        }
        Err(last)
    }

    /// A part of an object, if it exists.
    pub async fn get(&self, key: &str, from: u64, length: usize) -> Result<Option<HttpResponse>, StoreError> {
        let range = format!("bytes={from}-{}", from + length as u64 - 1);
        found(self.send(Method::GET, Some(key), &[], &[("range", &range)], &[]).await?)
    }

    /// Reads a small object whole. An empty object has no part to request.
    pub async fn get_whole(&self, key: &str) -> Result<Option<HttpResponse>, StoreError> {
        found(self.send(Method::GET, Some(key), &[], &[], &[]).await?)
    }

    /// Fetches an object of this length into a file. The caller checks whether it is complete.
    pub async fn fetch(&self, key: &str, bytes: u64, to: &mut File) -> Result<(), StoreError> {
        let mut at = 0;
        while at < bytes {
            let part = self.get(key, at, PART_BYTES).await?.ok_or_else(|| failed("it is gone"))?;
            if part.body.is_empty() || part.status == 200 && at > 0 {
                return Err(failed(format!("it ends after {at} of {bytes} bytes")));
            }
            to.write_all(&part.body).map_err(failed)?;
            at += part.body.len() as u64;
        }
        to.sync_all().map_err(failed)
    }

    pub async fn put(&self, key: &str, body: &[u8], when: WriteIf<'_>) -> Result<PutResult, StoreError> {
        let condition = match when {
            WriteIf::Always => None,
            WriteIf::Absent => Some(("if-none-match", "*")),
            WriteIf::Same(tag) => Some(("if-match", tag)),
        };
        let reply = self.send(Method::PUT, Some(key), &[], condition.as_slice(), body).await?;
        match reply.status {
            200..=204 => Ok(PutResult::Done),
            // 409: another machine writes the same object at this moment.
            409 | 412 if condition.is_some() => Ok(PutResult::Unmet),
            _ if condition.is_some() && (reply.status == 501 || code(&reply) == "NotImplemented") => {
                Ok(PutResult::Unconditional)
            }
            _ => Err(refused(&reply)),
        }
    }

    /// Writes a file, in parts if it is large.
    pub async fn upload(&self, key: &str, mut file: File) -> Result<(), StoreError> {
        let length = file.metadata().map_err(failed)?.len();
        if length <= PART_BYTES as u64 {
            let mut body = Vec::new();
            file.read_to_end(&mut body).map_err(failed)?;
            return self.put(key, &body, WriteIf::Always).await.map(drop);
        }
        let begun = self.send(Method::POST, Some(key), &[("uploads", "")], &[], &[]).await?;
        let upload = answer(&begun)?.and_then(|text| tag(&text, "UploadId"));
        let upload = upload.ok_or_else(|| failed("the store gives no name to an upload in parts"))?;
        let done = self.parts(key, &upload, &mut file).await;
        if done.is_err() {
            // Unfinished parts cost money. A life-cycle rule of the bucket can delete them, too.
            let _ = self.send(Method::DELETE, Some(key), &[("uploadId", &upload)], &[], &[]).await;
        }
        done
    }

    async fn parts(&self, key: &str, upload: &str, file: &mut File) -> Result<(), StoreError> {
        let mut list = String::new();
        for number in 1.. {
            let mut body = Vec::new();
            file.take(PART_BYTES as u64).read_to_end(&mut body).map_err(failed)?;
            if body.is_empty() {
                break;
            }
            let number = number.to_string();
            let query = [("partNumber", number.as_str()), ("uploadId", upload)];
            let reply = self.send(Method::PUT, Some(key), &query, &[], &body).await?;
            answer(&reply)?;
            let tag = reply.header("etag").ok_or_else(|| failed("the store gives no tag to a part"))?;
            list.push_str(&format!("<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>"));
        }
        let list = format!("<CompleteMultipartUpload>{list}</CompleteMultipartUpload>");
        let reply = self.send(Method::POST, Some(key), &[("uploadId", upload)], &[], list.as_bytes()).await?;
        // An error may come with status 200 here.
        if code(&reply).is_empty() { answer(&reply).map(drop) } else { Err(refused(&reply)) }
    }

    /// Lists the objects with this key prefix, in the order of their keys.
    pub async fn list(&self, prefix: &str) -> Result<Vec<Object>, StoreError> {
        let (mut found, mut token): (Vec<Object>, Option<String>) = (Vec::new(), None);
        for _ in 0..MOST_PAGES {
            let mut query = vec![("list-type", "2"), ("prefix", prefix)];
            query.extend(token.as_deref().map(|token| ("continuation-token", token)));
            let reply = self.send(Method::GET, None, &query, &[], &[]).await?;
            let text = answer(&reply)?.unwrap_or_default();
            let document = Document::parse(&text).map_err(|_| failed("the store's list is no XML"))?;
            for object in document.descendants().filter(|node| node.tag_name().name() == "Contents") {
                let field =
                    |name: &str| object.children().find(|child| child.tag_name().name() == name)?.text();
                let bytes = field("Size").and_then(|size| size.parse().ok()).unwrap_or_default();
                found.extend(field("Key").map(|key| Object { key: key.to_owned(), bytes }));
            }
            token = tag(&text, "NextContinuationToken").filter(|token| !token.is_empty());
            if token.is_none() {
                return Ok(found);
            }
        }
        Err(failed("the store's list does not end"))
    }

    pub async fn delete(&self, key: &str) -> Result<(), StoreError> {
        answer(&self.send(Method::DELETE, Some(key), &[], &[], &[]).await?).map(drop)
    }
}

/// The domain of AWS's services in this region.
pub fn aws_domain(region: &str) -> &'static str {
    match region.split('-').next() {
        Some("cn") => "amazonaws.com.cn",
        Some("eusc") => "amazonaws.eu",
        _ => "amazonaws.com",
    }
}

/// Whether the same request may succeed a moment later: the store is busy, or the connection stalled or changed a byte.
fn may_improve(method: &Method, reply: &HttpResponse) -> bool {
    match reply.status {
        429 | 500 | 502..=504 => true,
        400 => matches!(&*code(reply), "RequestTimeout" | "BadDigest"),
        // The end of a multipart upload may fail with status 200.
        200 => *method == Method::POST && matches!(&*code(reply), "InternalError" | "SlowDown"),
        _ => false,
    }
}

fn found(reply: HttpResponse) -> Result<Option<HttpResponse>, StoreError> {
    match reply.status {
        200 | 206 => Ok(Some(reply)),
        404 => Ok(None),
        _ => Err(refused(&reply)),
    }
}

/// The body of a success as text.
fn answer(reply: &HttpResponse) -> Result<Option<String>, StoreError> {
    match reply.status {
        200..=299 => Ok(String::from_utf8(reply.body.clone()).ok()),
        _ => Err(refused(reply)),
    }
}

fn tag(text: &str, name: &str) -> Option<String> {
    let document = Document::parse(text).ok()?;
    let found = document.descendants().find(|node| node.tag_name().name() == name)?;
    found.text().map(|text| text.trim().to_owned())
}

/// The store's name for an error; empty where it gives none.
fn code(reply: &HttpResponse) -> String {
    tag(&String::from_utf8_lossy(&reply.body), "Code").unwrap_or_default()
}

/// Turns an error response into a text that helps.
fn refused(reply: &HttpResponse) -> StoreError {
    let code = code(reply);
    let in_body = || tag(&String::from_utf8_lossy(&reply.body), "Region");
    let region = reply.header("x-amz-bucket-region").map(str::to_owned).or_else(in_body);
    let explanation = match (code.as_str(), region) {
        (
            "PermanentRedirect" | "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException",
            Some(region),
        ) => {
            format!("the bucket is in region {region}: set backup.region")
        }
        ("RequestTimeTooSkewed", _) => {
            "the clock of this machine is wrong by more than 15 minutes: set it".to_owned()
        }
        ("InvalidAccessKeyId" | "SignatureDoesNotMatch" | "ExpiredToken" | "InvalidToken", _) => {
            format!("the credentials are not taken ({code})")
        }
        ("NoSuchBucket", _) => "there is no such bucket".to_owned(),
        ("", _) => format!("the store answers {}", reply.status),
        (code, _) => format!("the store answers {} ({})", reply.status, brief(code)),
    };
    if code == "AccessDenied" { StoreError::Denied(explanation) } else { StoreError::Failed(explanation) }
}
