//! AWS's access keys, and the signature of a request by the signer of `object_store`.

use anyhow::ensure;
use muster_core::types::Secret;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use reqwest::header::{CONTENT_TYPE, HeaderValue};

const FORM: &str = "application/x-www-form-urlencoded; charset=utf-8";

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

impl AccessKey {
    pub(in crate::edge) fn credential(&self) -> anyhow::Result<AwsCredential> {
        let token = self.session.as_ref().map(|session| session.expose().to_owned());
        // The signer panics on a value that no header can hold.
        let is_valid = token.iter().chain([&self.id]).all(|text| HeaderValue::from_str(text).is_ok());
        ensure!(is_valid, "the credentials contain a control character");

        Ok(AwsCredential { key_id: self.id.clone(), secret_key: self.secret.expose().to_owned(), token })
    }

    /// All headers of a signed POST of this form.
    pub fn sign_form(
        &self,
        service: &str,
        region: &str,
        url: &str,
        form: &str,
    ) -> anyhow::Result<Vec<(String, Secret)>> {
        let url = reqwest::Url::parse(url)?;
        let request = http::Request::post(url.as_str()).header(CONTENT_TYPE, FORM);
        let mut request = request.body(form.to_owned().into())?;
        AwsAuthorizer::new(&self.credential()?, service, region).try_authorize(&mut request, None)?;

        let headers = request.headers().iter();
        headers.map(|(name, value)| Ok((name.to_string(), Secret::new(value.to_str()?.to_owned())))).collect()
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
