//! Sets up an `object_store` client for a single operation on a bucket. That is cheap, because all clients share
//! their connections, and it gives each operation fresh credentials and its own record of the store's response.
//!
//! The library rejects keys with empty segments, such as `a//b`. The part of a key up to its last empty segment, the
//! "odd folder", is therefore hidden from it.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base64::Engine;
use muster_core::types::Secret;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder};
use object_store::list::PaginatedListStore;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{BackoffConfig, ClientOptions, ObjectStore, RetryConfig, StaticCredentialProvider};
use reqwest::Url;
use reqwest::header::{HeaderMap, HeaderValue};

use super::Bucket;
use super::error::{self, StoreError, failed};
use super::transport::Transport;
use crate::edge::http::aws::{AccessKey, aws_domain};

/// The credentials for a service.
pub enum Access {
    S3(AccessKey),
    Google { token: Secret },
    Azure { account: String, token: Secret },
}

impl Access {
    fn secrets(&self) -> Vec<&Secret> {
        match self {
            Self::S3(key) => key.session.iter().chain([&key.secret]).collect(),
            Self::Google { token } | Self::Azure { token, .. } => vec![token],
        }
    }
}

/// Gives the credentials, which may change, for each operation.
#[async_trait]
pub trait AccessProvider: Send + Sync {
    /// Reads or fetches the credentials for the object store.
    async fn access(&self) -> Result<Access, StoreError>;
}

pub(super) trait Service: ObjectStore + MultipartStore + PaginatedListStore {}

impl<T: ObjectStore + MultipartStore + PaginatedListStore> Service for T {}

pub(super) struct Client {
    pub(super) store: Box<dyn Service>,
    pub(super) path: Path,
    pub(super) transport: Transport,
    access: Access,
}

impl Client {
    /// A client for one object. `body` is the content to write, if any. The odd folder goes into the endpoint's URL.
    pub(super) async fn for_object(
        bucket: &Bucket,
        key: &str,
        body: Option<&[u8]>,
    ) -> Result<Self, StoreError> {
        let (odd_folder, rest) = split_odd_folder(key);
        let path = Path::parse(rest).map_err(failed)?;
        let access = bucket.access.access().await?;
        let transport = Transport::new(&bucket.web, /* prefix to strip */ "");

        let store = connect(bucket, &access, &transport, odd_folder, body)?;
        Ok(Self { store, path, transport, access })
    }

    /// A client for listing objects. It strips `odd_folder` from the names, before the library parses them.
    pub(super) async fn for_list(bucket: &Bucket, odd_folder: &str) -> Result<Self, StoreError> {
        let access = bucket.access.access().await?;
        let transport = Transport::new(&bucket.web, odd_folder);

        let store = connect(bucket, &access, &transport, /* odd_folder */ "", /* body */ None)?;
        Ok(Self { store, path: Path::default(), transport, access })
    }

    /// Turns the library's error into one with the store's own message, if the store has answered.
    pub(super) fn explain(&self, error: &object_store::Error) -> StoreError {
        let secrets = self.access.secrets();
        match self.transport.last_result() {
            Some(Ok(answer)) if answer.is_refusal() => error::describe_refusal(&answer, &secrets),
            Some(Err(cause)) => failed(cause),
            Some(Ok(_)) | None => failed(error::without_secrets(&error.to_string(), &secrets)),
        }
    }
}

/// Splits off a key's odd folder: up to its last `//`, or a leading `/`. `backup.bucket = "name//folder"` gives one.
pub(super) fn split_odd_folder(key: &str) -> (&str, &str) {
    match key.rfind("//") {
        Some(at) => key.split_at(at + 2),
        None if key.starts_with('/') => key.split_at(1),
        None => ("", key),
    }
}

fn connect(
    bucket: &Bucket,
    access: &Access,
    transport: &Transport,
    odd_folder: &str,
    body: Option<&[u8]>,
) -> Result<Box<dyn Service>, StoreError> {
    // The library panics on a header or URL that is not valid.
    if access.secrets().iter().any(|secret| HeaderValue::from_str(secret.expose()).is_err()) {
        return Err(failed("the credentials contain a control character"));
    }
    let endpoint = bucket.endpoint.as_deref().map(normalize_url).transpose()?;

    let service: Box<dyn Service> = match access {
        Access::S3(key) => {
            let region = bucket.region.as_deref().or(key.region.as_deref()).unwrap_or("us-east-1");
            // The domain that came with the credentials applies only in the machine's own region.
            let domain = if key.region.as_deref() == Some(region) { key.domain.as_deref() } else { None };
            let base = s3_url(&bucket.name, endpoint.as_deref(), region, domain);
            let url = format!("{base}/{odd_folder}");

            let builder = AmazonS3Builder::new()
                .with_bucket_name(&bucket.name)
                .with_region(region)
                // With this style, the library takes the URL as it is.
                .with_virtual_hosted_style_request(true)
                .with_endpoint(url.strip_suffix('/').unwrap_or(&url))
                .with_credentials(Arc::new(StaticCredentialProvider::new(key.credential().map_err(failed)?)))
                .with_client_options(ClientOptions::new().with_default_headers(checksum_header(body)?))
                // Not every store can delete several objects in one request.
                .with_disable_bulk_delete(true)
                .with_retry(retries())
                .with_http_connector(transport.clone());
            Box::new(builder.build().map_err(failed)?)
        }
        Access::Google { token } => {
            let credential = GcpCredential { bearer: token.expose().to_owned() };
            let builder = GoogleCloudStorageBuilder::new()
                .with_bucket_name(&bucket.name)
                .with_base_url(endpoint.as_deref().unwrap_or("https://storage.googleapis.com"))
                .with_credentials(Arc::new(StaticCredentialProvider::new(credential)))
                .with_retry(retries())
                .with_http_connector(transport.clone());
            Box::new(builder.build().map_err(failed)?)
        }
        Access::Azure { account, token } => {
            let builder = MicrosoftAzureBuilder::new()
                .with_account(account)
                .with_container_name(&bucket.name)
                .with_endpoint(endpoint.unwrap_or_else(|| format!("https://{account}.blob.core.windows.net")))
                .with_bearer_token_authorization(token.expose())
                .with_retry(retries())
                .with_http_connector(transport.clone());
            Box::new(builder.build().map_err(failed)?)
        }
    };
    Ok(service)
}

/// The URL with its special characters encoded, and without a trailing slash.
fn normalize_url(text: &str) -> Result<String, StoreError> {
    let url = Url::parse(text).ok().filter(|url| url.as_str().parse::<http::Uri>().is_ok());
    let url = url.ok_or_else(|| failed("backup.endpoint is not a valid URL"))?;
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

/// The bucket's URL, without a trailing slash.
fn s3_url(bucket: &str, endpoint: Option<&str>, region: &str, domain: Option<&str>) -> String {
    let domain = domain.unwrap_or_else(|| aws_domain(region));
    match endpoint {
        Some(url) if url.contains(&format!("://{bucket}.")) => url.to_owned(),
        Some(url) => format!("{url}/{bucket}"),
        // A name with dots must go in the path, because the wildcard certificate covers only one label.
        None if bucket.contains('.') => format!("https://s3.{region}.{domain}/{bucket}"),
        None => format!("https://{bucket}.s3.{region}.{domain}"),
    }
}

/// Buckets with locked objects require a checksum, and MD5 is the one that every store knows. The library signs
/// the header, as Amazon S3 demands.
fn checksum_header(body: Option<&[u8]>) -> Result<HeaderMap, StoreError> {
    let mut headers = HeaderMap::new();
    if let Some(body) = body {
        let sum = base64::engine::general_purpose::STANDARD.encode(md5::compute(body).0);
        headers.insert("content-md5", HeaderValue::from_str(&sum).map_err(failed)?);
    }
    Ok(headers)
}

/// Retries are few and quick, because every caller tries again later and must report the failure meanwhile.
fn retries() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig {
            init_backoff: Duration::from_secs(1),
            max_backoff: Duration::from_secs(4),
            base: 3.0,
        },
        max_retries: 2,
        retry_timeout: Duration::from_secs(300),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_addressed_as_its_service_wants_it() {
        let own = Some("https://backups.nbg1.example.com");
        for (bucket, endpoint, region, wanted) in [
            ("backups", None, "eu-west-1", "https://backups.s3.eu-west-1.amazonaws.com"),
            ("my.backups", None, "eu-west-1", "https://s3.eu-west-1.amazonaws.com/my.backups"),
            ("backups", None, "cn-north-1", "https://backups.s3.cn-north-1.amazonaws.com.cn"),
            ("backups", Some("http://10.0.0.9:9000"), "us-east-1", "http://10.0.0.9:9000/backups"),
            ("backups", own, "nbg1", "https://backups.nbg1.example.com"),
        ] {
            assert_eq!(s3_url(bucket, endpoint, region, None), wanted);
        }
    }

    #[test]
    fn only_a_key_with_an_empty_part_is_split() {
        assert_eq!(split_odd_folder("folder/lab/alive"), ("", "folder/lab/alive"));
        assert_eq!(split_odd_folder("/folder/lab/"), ("/", "folder/lab/"));
        assert_eq!(split_odd_folder("a//b//lab/alive"), ("a//b//", "lab/alive"));
    }
}
