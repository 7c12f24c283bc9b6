//! Why a store refused a request, with its own message.

use muster_core::types::{Secret, brief};

use super::transport::Answer;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The credentials do not permit it.
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    Failed(String),
}

pub fn failed(cause: impl std::fmt::Display) -> StoreError {
    StoreError::Failed(brief(&cause.to_string()))
}

pub(super) fn describe_refusal(answer: &Answer, secrets: &[&Secret]) -> StoreError {
    let code = answer.code();
    let mut text = format!("the bucket answers {}", answer.status);
    if !code.is_empty() {
        text.push_str(&format!(" {code}"));
    }

    // Google names the missing permission in `Details`. Azure's further lines differ with every request.
    let message = answer.error_field("Details").or_else(|| answer.error_field("Message"));
    if let Some(line) = message.as_deref().and_then(|message| message.lines().next()) {
        text.push_str(&format!(": \"{}\"", line.trim_end_matches('.')));
    }
    if let Some(meaning) = interpret(answer, &code) {
        text = format!("{meaning}; {text}");
    }

    let text = brief(&without_secrets(&text, secrets));
    match &*code {
        "AccessDenied" | "AuthorizationPermissionMismatch" => StoreError::Denied(text),
        _ => StoreError::Failed(text),
    }
}

/// The cause in Muster's terms, where the store's message would not lead to the fix.
fn interpret(answer: &Answer, code: &str) -> Option<String> {
    match code {
        "PermanentRedirect" | "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException" => {
            let in_header = answer.header("x-amz-bucket-region").map(str::to_owned);
            let region = in_header.or_else(|| answer.error_field("Region"))?;
            Some(format!("the bucket is in region {region}: set backup.region"))
        }
        "RequestTimeTooSkewed" => {
            Some("the clock of this machine is wrong by more than 15 minutes: set it".to_owned())
        }
        "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "ExpiredToken" | "InvalidToken" => {
            Some("the credentials are not accepted".to_owned())
        }
        _ => answer.is_missing_bucket().then(|| "there is no such bucket".to_owned()),
    }
}

/// Masks the secrets in a store's message, which may quote the request.
pub(super) fn without_secrets(text: &str, secrets: &[&Secret]) -> String {
    /// Anything shorter would also match the message's own words.
    const MIN_SECRET_BYTES: usize = 8;

    let secrets =
        secrets.iter().map(|secret| secret.expose()).filter(|secret| secret.len() >= MIN_SECRET_BYTES);
    secrets.fold(text.to_owned(), |text, secret| text.replace(secret, "***"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(status: u16, fields: &str) -> StoreError {
        // Azure's documents begin with a byte order mark.
        let body = format!("\u{feff}<?xml version=\"1.0\"?><Error>{fields}</Error>");
        let answer = Answer { status, headers: Default::default(), body: body.into() };
        describe_refusal(&answer, &[&Secret::new("canary-session".to_owned())])
    }

    #[test]
    fn a_refusal_quotes_the_message_of_each_service() {
        let s3 = "<Code>AccessDenied</Code><Message>A header was not signed</Message>";
        let google =
            "<Code>AccessDenied</Code><Message>Denied.</Message><Details>No storage.objects.list.</Details>";
        let azure =
            "<Code>AuthorizationPermissionMismatch</Code><Message>No role.\nRequestId:1\nTime:2</Message>";

        for (fields, wanted) in [
            (s3, "the bucket answers 403 AccessDenied: \"A header was not signed\""),
            (google, "the bucket answers 403 AccessDenied: \"No storage.objects.list\""),
            (azure, "the bucket answers 403 AuthorizationPermissionMismatch: \"No role\""),
        ] {
            assert_eq!(refusal(403, fields), StoreError::Denied(wanted.to_owned()));
        }
    }

    #[test]
    fn a_wrong_region_names_the_setting() {
        let error = refusal(400, "<Code>AuthorizationHeaderMalformed</Code><Region>eu-west-1</Region>");
        assert!(error.to_string().starts_with("the bucket is in region eu-west-1: set backup.region; "));
    }

    #[test]
    fn a_secret_that_the_store_repeats_is_hidden() {
        let error = refusal(400, "<Code>InvalidToken</Code><Message>Bad token canary-session</Message>");
        assert!(error.to_string().ends_with("\"Bad token ***\""), "{error}");
    }
}
