//! The credentials for the backups' bucket: a file with an access key, or the machine's identity in its cloud.

use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use muster_config::{TokenText, read_token};
use muster_core::config::StoreService;
use muster_core::config::discovery::CloudSettings;
use muster_core::types::Secret;
use muster_discovery::cloud::fetch_store_access;
use muster_sys::edge::http::aws::AccessKey;
use muster_sys::edge::http::web::Web;
use muster_sys::edge::store::{Access, AccessProvider, StoreError, failed};
use muster_sys::template::is_variable;
use tokio::task::spawn_blocking;

pub(super) struct CredentialSource {
    pub(super) service: StoreService,
    pub(super) file: Option<PathBuf>,
    pub(super) clouds: Vec<CloudSettings>,
    pub(super) web: Arc<Web>,
}

#[async_trait]
impl AccessProvider for CredentialSource {
    async fn access(&self) -> Result<Access, StoreError> {
        if let Some(path) = &self.file {
            return read_key_file(path.clone()).await.map(Access::S3);
        }

        let failure_context = match self.service {
            StoreService::S3 => "no backup.credentials-file, and this machine has no role on AWS",
            StoreService::Google => "this machine gets no token for a service account of Google",
            StoreService::Azure { .. } => "this machine gets no token for a managed identity of Azure",
        };
        let access = fetch_store_access(&self.service, &self.clouds, &self.web).await;
        access.map_err(|cause| failed(format!("{failure_context}: {cause}")))
    }
}

async fn read_key_file(path: PathBuf) -> Result<AccessKey, StoreError> {
    let shown = path.display().to_string();
    let read = spawn_blocking(move || read_token(&path)).await.map_err(failed)?;
    match read {
        TokenText::Text(text) => {
            let keys = parse_access_key(&text).ok_or_else(|| {
                failed(format!("{shown} has no aws_access_key_id and aws_secret_access_key"))
            })?;
            if is_variable(&keys.id) || is_variable(keys.secret.expose()) {
                return Err(failed(format!(
                    "{shown} holds a variable that was not replaced. Write the key there"
                )));
            }
            Ok(keys)
        }
        TokenText::Absent => Err(failed(format!("{shown} is not there"))),
        TokenText::InsecureMode(_) => {
            Err(failed(format!("{shown}: every user can read or replace it: chmod 600")))
        }
        TokenText::Unreadable(error) => Err(failed(format!("{shown}: {error}"))),
    }
}

/// Parses the first access key in a file, in the format of AWS's tools or with the names of the environment variables.
fn parse_access_key(text: &str) -> Option<AccessKey> {
    let (mut id, mut secret, mut session) = (None, None, None);
    for line in text.lines().map(str::trim) {
        let starts_profile = line.starts_with('[');
        if starts_profile && id.is_some() && secret.is_some() {
            break;
        }
        let line = line.strip_prefix("export ").unwrap_or(line);
        let Some((name, value)) = line.split_once(['=', ':']) else { continue };
        let value = without_comment(value.trim()).to_owned();
        let name = name.trim().trim_matches(['"', '\'']).to_ascii_lowercase().replace('-', "_");
        match name.as_str() {
            "aws_access_key_id" | "access_key_id" | "access_key" => id = Some(value),
            "aws_secret_access_key" | "secret_access_key" | "secret_key" => secret = Some(Secret::new(value)),
            "aws_session_token" | "session_token" => session = Some(Secret::new(value)),
            _ => {}
        }
    }
    Some(AccessKey {
        id: id.filter(|id| !id.is_empty())?,
        secret: secret.filter(|secret| !secret.expose().is_empty())?,
        session,
        region: None,
        domain: None,
    })
}

/// The value without its quotes, and without a comment after it.
fn without_comment(value: &str) -> &str {
    if let Some(quoted) = value.strip_prefix(['"', '\'']) {
        return quoted.split(&value[..1]).next().unwrap_or_default();
    }
    let comment = [" #", "\t#", " ;", "\t;"].iter().filter_map(|mark| value.find(mark)).min();
    value[..comment.unwrap_or(value.len())].trim_end()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_read_as_people_save_them() {
        for text in [
            "[default]\naws_access_key_id = AKID\naws_secret_access_key = s/e+c\n[other]\naws_access_key_id = X\naws_secret_access_key = Y\n",
            "AWS_ACCESS_KEY_ID=AKID\r\nAWS_SECRET_ACCESS_KEY=s/e+c\r\n",
            "export AWS_ACCESS_KEY_ID='AKID'\nexport AWS_SECRET_ACCESS_KEY=\"s/e+c\"\n",
            "access-key: AKID\nsecret-key: s/e+c",
            "aws_access_key_id = AKID  # backups\naws_secret_access_key = 's/e+c' ; until May\n",
        ] {
            let keys = parse_access_key(text).unwrap();
            assert_eq!((keys.id.as_str(), keys.secret.expose()), ("AKID", "s/e+c"), "{text}");
        }
        for text in
            ["", "AKID:s/e+c", "aws_access_key_id = AKID", "aws_access_key_id=\naws_secret_access_key=x"]
        {
            assert!(parse_access_key(text).is_none(), "{text}");
        }
    }
}
