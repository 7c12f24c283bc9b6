//! `muster kubeconfig --server URL --token-file FILE`: waits until a server answers this token.

use std::mem::discriminant;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use muster_core::types::format_duration;
use tokio::time::{Instant, sleep};

use crate::access::fetch::FetchError;

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often an unchanged reason is printed again.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);
/// How many token or TLS failures end the wait. One is not final, because servers behind a load balancer get a new
/// token or certificate seconds apart.
const MAX_REFUSALS: u32 = 4;

/// The API's URL without a final slash. A bare address gets k3s's port.
pub(super) fn parse_server(text: &str) -> anyhow::Result<String> {
    let advice = "--server needs the API's address, such as https://10.0.0.100:6443";
    let has_scheme = text.contains("://");
    let has_port = text.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let full_url = match (has_scheme, has_port) {
        (true, _) => text.to_owned(),
        (false, true) => format!("https://{text}"),
        (false, false) => format!("https://{text}:6443"),
    };

    let url = reqwest::Url::parse(&full_url).ok().context(advice)?;
    let origin = url.origin().ascii_serialization();
    ensure!(url.scheme() == "https" && url.as_str() == format!("{origin}/"), advice);
    Ok(origin)
}

/// Retries `fetch`, and prints what it waits for. Returns `None` on timeout. `expired_on` is the last day on which the
/// token could create a cluster, if that day has passed.
pub(super) async fn wait_for_authority<T>(
    server: &str,
    timeout: Duration,
    expired_on: Option<time::Date>,
    mut fetch: impl AsyncFnMut() -> Result<T, FetchError>,
) -> anyhow::Result<Option<T>> {
    let started_at = Instant::now();
    let mut refusals = 0;
    let mut printed_error_kind = None;
    let mut remind_at = started_at;

    loop {
        let error = match fetch().await {
            Ok(authority) => return Ok(Some(authority)),
            Err(error) => error,
        };
        let advice = advise(&error, expired_on);
        let waited = format_duration(started_at.elapsed().as_secs());
        let has_timed_out = started_at.elapsed() >= timeout;

        if matches!(error, FetchError::OtherToken | FetchError::Unverified(_)) {
            refusals += 1;
            if refusals >= MAX_REFUSALS || has_timed_out {
                bail!("{server}: {error}. {advice}");
            }
        } else if has_timed_out {
            eprintln!("muster: gave up on {server} after {waited}: {error}. {advice}");
            return Ok(None);
        } else if printed_error_kind != Some(discriminant(&error)) {
            eprintln!("Waiting for {server}: {error}.\n  {advice}");
            printed_error_kind = Some(discriminant(&error));
            remind_at = Instant::now() + REMINDER_INTERVAL;
        } else if Instant::now() >= remind_at {
            eprintln!("Still waiting after {waited}: {error}.");
            remind_at += REMINDER_INTERVAL;
        }
        sleep(RETRY_DELAY).await;
    }
}

fn advise(error: &FetchError, expired_on: Option<time::Date>) -> String {
    if let (FetchError::Unreachable(_), Some(day)) = (error, expired_on) {
        return format!(
            "Check the address and the firewall. If the cluster is new, it will not form: this token could \
             create one only until {day}. Start new machines with a new token."
        );
    }

    let advice = match error {
        FetchError::Unreachable(_) => {
            "A new cluster answers a few minutes after its servers have booted. If it takes longer, read a \
             machine's console, or ask it: muster why --server MACHINE --token-file FILE"
        }
        FetchError::NotReady(_) => "k3s does that while it starts. If it lasts, check the address.",
        FetchError::NotOffered => {
            "A server offers one once it has joined the cluster, and while Muster runs there."
        }
        FetchError::NotBound => {
            "A server creates the binding muster-admins within seconds. If it lasts, ask that server: muster why \
             --server MACHINE --token-file FILE"
        }
        FetchError::NotRecorded(_) => {
            "If it lasts, run muster kubeconfig on a server, or with --ssh. There it also works while the API is down."
        }
        FetchError::OtherToken => {
            "It belongs to another cluster, or the token was rotated. Use the cluster's current token."
        }
        FetchError::Unverified(_) => {
            "A balancer must forward TCP unchanged, and its address must be in k3s.tls-san or api.addresses."
        }
    };
    advice.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Authority;

    /// Waits for a minute, for a server that fails so often and then answers.
    async fn wait_after(failures: usize, error: FetchError) -> anyhow::Result<bool> {
        let mut errors = std::iter::repeat_n(error, failures);
        let fetch = async || match errors.next() {
            Some(error) => Err(error),
            None => Ok(Authority {
                cluster: String::new(),
                server_ca: String::new(),
                client_ca: String::new(),
                client_ca_key: String::new(),
                store_failure: None,
                admins: None,
            }),
        };
        Ok(wait_for_authority("server", Duration::from_secs(60), None, fetch).await?.is_some())
    }

    #[tokio::test(start_paused = true)]
    async fn it_waits_for_a_new_cluster_but_not_for_a_wrong_token() {
        assert!(wait_after(20, FetchError::NotOffered).await.unwrap());
        assert!(!wait_after(40, FetchError::NotOffered).await.unwrap());
        assert!(wait_after(1, FetchError::OtherToken).await.unwrap());
        assert!(wait_after(20, FetchError::OtherToken).await.is_err());
    }

    #[test]
    fn an_address_is_read_as_meant() {
        for text in ["10.0.0.1", "10.0.0.1:6443", "https://10.0.0.1:6443/"] {
            assert_eq!(parse_server(text).unwrap(), "https://10.0.0.1:6443");
        }
        assert_eq!(parse_server("[fd00::1]").unwrap(), "https://[fd00::1]:6443");
        assert_eq!(parse_server("api.example:443").unwrap(), "https://api.example");
        for text in ["", "http://10.0.0.1:6443", "https://a:b@10.0.0.1", "https://10.0.0.1/api"] {
            assert!(parse_server(text).is_err(), "{text}");
        }
    }
}
