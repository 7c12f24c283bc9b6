//! Parses the value of `backup.bucket`.

use anyhow::{bail, ensure};
use muster_core::config::StoreService;

const FORMS: &str = "use the name of a bucket, such as \"my-backups\", or \"my-backups/folder\"";
const AZURE_FORM: &str = "name the storage account and the container, such as \"az://myaccount/backups\"";

/// The service, the bucket, and the folder in it.
pub(super) fn parse(text: &str) -> anyhow::Result<(StoreService, String, String)> {
    let (service, path) = match text.split_once("://") {
        None => (StoreService::S3, text),
        Some(("s3", path)) => (StoreService::S3, path),
        Some(("gs", path)) => (StoreService::Google, path),
        Some(("az", path)) => {
            let Some((account, path)) = path.trim_matches('/').split_once('/') else { bail!(AZURE_FORM) };
            let has_valid_characters = account.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
            ensure!(has_valid_characters && (3..=24).contains(&account.len()), AZURE_FORM);
            (StoreService::Azure { account: account.to_owned() }, path)
        }
        Some(_) => bail!(
            "{FORMS}. The service's URL belongs in backup.endpoint. For Google, write \"gs://my-backups\", and for \
             Azure \"az://myaccount/backups\""
        ),
    };

    let path = path.trim_matches('/');
    let (bucket, folder) = path.split_once('/').unwrap_or((path, ""));
    let has_valid_characters =
        bucket.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "-._".contains(c));
    ensure!(has_valid_characters && (3..=63).contains(&bucket.len()), FORMS);

    let has_valid_characters = folder.chars().all(|c| c.is_ascii_alphanumeric() || "-._/".contains(c));
    ensure!(
        has_valid_characters && folder.len() <= 200 && folder.split('/').all(|part| part != ".."),
        "a folder is named with letters, digits and - . _ /"
    );

    // Drop `.` segments, as a URL would. Drop empty segments (`a//b`) too, except in S3, where they are part of the
    // names of backups that are stored already.
    let is_kept = |part: &&str| *part != "." && (!part.is_empty() || service == StoreService::S3);
    let folder = folder.split('/').filter(is_kept).collect::<Vec<_>>().join("/");
    Ok((service, bucket.to_owned(), folder))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_read_as_each_cloud_writes_it() {
        let azure = || StoreService::Azure { account: "myaccount".to_owned() };
        for (text, service, folder) in [
            ("backups", StoreService::S3, ""),
            ("/backups/a/b/", StoreService::S3, "a/b"),
            ("backups//a", StoreService::S3, "/a"),
            ("s3://backups/./a", StoreService::S3, "a"),
            ("gs://backups//a/", StoreService::Google, "a"),
            ("az://myaccount/backups", azure(), ""),
            ("az://myaccount/backups/a", azure(), "a"),
        ] {
            assert_eq!(parse(text).unwrap(), (service, "backups".to_owned(), folder.to_owned()), "{text}");
        }
    }

    #[test]
    fn a_wrong_form_is_refused_with_the_right_one() {
        for (text, advice) in [
            ("az://backups", "az://myaccount/backups"),
            ("az://backups@myaccount.blob.core.windows.net/a", "az://myaccount/backups"),
            ("https://s3.example.org/backups", "backup.endpoint"),
            ("gs://", "my-backups/folder"),
            ("backups/../a", "a folder is named"),
        ] {
            assert!(parse(text).unwrap_err().to_string().contains(advice), "{text}");
        }
    }
}
