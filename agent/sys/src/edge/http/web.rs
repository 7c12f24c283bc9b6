//! A client for external services: cloud APIs, behind TLS and perhaps a proxy, and metadata services at
//! link-local addresses, which are always contacted directly. It also downloads files.

use std::net::IpAddr;
use std::time::Duration;

use muster_core::types::Secret;
use reqwest::header::{CONTENT_LENGTH, HeaderMap, HeaderName, HeaderValue, RANGE};
use reqwest::{Client, Method, Proxy, redirect};

use super::{HttpError, HttpResponse, exchange, plain_builder};

pub struct WebRequest<'a> {
    pub method: Method,
    /// The whole URL, without secrets, because errors show it.
    pub url: &'a str,
    /// Header lines that may be shown.
    pub headers: &'a [(&'a str, &'a str)],
    /// Header lines that must not be shown.
    pub secrets: &'a [(&'a str, &'a Secret)],
    pub body: Option<Vec<u8>>,
    /// The timeout of the whole exchange.
    pub timeout: Duration,
    /// The longest body that is accepted, in bytes.
    pub max_body_bytes: usize,
}

/// Two clients: a direct one, and one that uses the environment's proxies.
pub struct Web {
    direct: Client,
    /// An error if the machine has no certificate authorities. It is reported only when this client is needed.
    proxied: reqwest::Result<Client>,
}

impl Web {
    /// Clients that use the proxies of the environment (`HTTPS_PROXY`, `NO_PROXY` and so on), except for
    /// link-local addresses. On a machine without certificate authorities, they reach only link-local addresses.
    pub fn new() -> anyhow::Result<Self> {
        Self::build(None, None)
    }

    /// Like [`Web::new`], for a service whose certificate may be signed by these CAs (PEM), in addition to
    /// those of the machine.
    pub fn trusting(authorities: Option<&[u8]>) -> anyhow::Result<Self> {
        Self::build(None, authorities)
    }

    /// Only tests give a `proxy`. It replaces those of the environment, and `authorities` then has no effect.
    fn build(proxy: Option<&str>, authorities: Option<&[u8]>) -> anyhow::Result<Self> {
        #[cfg(feature = "testing")]
        if crate::edge::seam::current().is_some() {
            let direct = super::testing::idle_client();
            return Ok(Self { proxied: Ok(direct.clone()), direct });
        }
        let builder = || plain_builder().redirect(redirect::Policy::none()).pool_max_idle_per_host(1);
        let extra_authorities = authorities.map(super::authorities).transpose()?.unwrap_or_default();
        // Metadata services use plain HTTP. So the direct client loads no CAs, and works on a machine without any.
        let no_authority = Vec::<reqwest::Certificate>::new();
        let direct = builder().no_proxy().tls_certs_only(no_authority).build();
        let proxied = match proxy {
            None => builder().tls_certs_merge(extra_authorities),
            Some(url) => builder().proxy(Proxy::all(url)?),
        };
        Ok(Self { direct: direct?, proxied: proxied.build() })
    }

    /// Sends a request. It fails only if no complete answer arrives, whatever the answer's status.
    pub async fn call(&self, call: &WebRequest<'_>) -> Result<HttpResponse, HttpError> {
        let invalid = |cause: &str| HttpError::Prepare { url: call.url.to_owned(), cause: cause.to_owned() };
        let mut headers = HeaderMap::new();
        let shown = call.headers.iter().map(|(name, value)| (name, *value, false));
        let secret = call.secrets.iter().map(|(name, value)| (name, value.expose(), true));
        for (name, value, is_secret) in shown.chain(secret) {
            let name = HeaderName::from_bytes(name.as_bytes()).map_err(|_| invalid("a header's name"))?;
            let mut value = HeaderValue::from_str(value).map_err(|_| invalid("a header's value"))?;
            value.set_sensitive(is_secret);
            headers.append(name, value);
        }
        let client = self.client_for(call.url)?;
        // hyper sends no length if there is no body, and S3 answers 411 to such a PUT or POST.
        if matches!(call.method, Method::PUT | Method::POST) && call.body.as_ref().is_none_or(Vec::is_empty) {
            headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
        }
        let mut request = client.request(call.method.clone(), call.url).headers(headers);
        if let Some(body) = &call.body {
            request = request.body(body.clone());
        }
        exchange(request, call.url, call.timeout, call.max_body_bytes, None).await
    }

    /// Like [`Web::call`], for a request that a library has prepared. Its URL must hold no secret.
    pub async fn send(
        &self,
        request: http::Request<bytes::Bytes>,
        timeout: Duration,
        most_bytes: usize,
    ) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let url = head.uri.to_string();

        let request = self.client_for(&url)?.request(head.method, &url).headers(head.headers).body(body);
        exchange(request, &url, timeout, most_bytes, None).await
    }

    fn client_for(&self, url: &str) -> Result<&Client, HttpError> {
        if must_bypass_proxy(url) {
            return Ok(&self.direct);
        }
        self.proxied
            .as_ref()
            .map_err(|error| HttpError::Prepare { url: url.to_owned(), cause: error.to_string() })
    }
}

/// Begins a GET that follows no redirect and uses no proxy.
pub async fn get_direct(url: &str, timeout: Duration) -> reqwest::Result<reqwest::Response> {
    #[cfg(feature = "testing")]
    if let Some(seam) = crate::edge::seam::current() {
        return Ok(crate::edge::seam::download(&*seam, url));
    }
    let client = plain_builder().no_proxy().redirect(redirect::Policy::none()).timeout(timeout).build()?;
    client.get(url).send().await
}

/// Begins a download at byte `from`. It follows redirects, though none from HTTPS to HTTP, and uses the proxies of
/// the environment: mirrors may be behind one. It fails when it stalls; its total time is unlimited.
pub async fn download(url: &str, from: u64, stall_timeout: Duration) -> reqwest::Result<reqwest::Response> {
    #[cfg(feature = "testing")]
    if let Some(seam) = crate::edge::seam::current() {
        return Ok(crate::edge::seam::download(&*seam, url));
    }
    let client = plain_builder()
        .read_timeout(stall_timeout)
        .https_only(url.starts_with("https://"))
        .redirect(redirect::Policy::limited(5))
        .build()?;
    let mut request = client.get(url);
    if from > 0 {
        request = request.header(RANGE, format!("bytes={from}-"));
    }
    request.send().await
}

/// Whether a URL's host is a loopback or link-local address, as those of metadata services are. These must bypass
/// a proxy, which would ask its own metadata service.
fn must_bypass_proxy(url: &str) -> bool {
    let Ok(url) = reqwest::Url::parse(url) else { return false };
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    match host.parse::<IpAddr>() {
        Ok(IpAddr::V4(ip)) => ip.is_link_local() || ip.is_loopback(),
        // fd00:ec2::254 and fd20:ce::254 are AWS's and Google's.
        Ok(IpAddr::V6(ip)) => {
            ip.is_unicast_link_local()
                || ip.is_loopback()
                || matches!(ip.segments()[..2], [0xfd00, 0xec2] | [0xfd20, 0xce])
        }
        Err(_) => host == "metadata.google.internal",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edge::http::testing::{Reply, Server, reply};

    fn call<'a>(url: &'a str, secrets: &'a [(&'a str, &'a Secret)]) -> WebRequest<'a> {
        WebRequest {
            method: Method::GET,
            url,
            headers: &[("x-plain", "1")],
            secrets,
            body: None,
            timeout: Duration::from_secs(5),
            max_body_bytes: 100,
        }
    }

    #[tokio::test]
    async fn a_request_names_muster_as_its_user_agent() {
        let server = Server::start(None, |_| reply(200, "")).await;
        let url = format!("http://{}/", server.at);

        Web::build(None, None).unwrap().call(&call(&url, &[])).await.unwrap();

        assert!(server.seen.lock().unwrap()[0].header("user-agent").unwrap().starts_with("muster/"));
    }

    #[tokio::test]
    async fn a_proxy_is_asked_for_what_is_far_and_never_for_what_is_on_the_link() {
        let proxy = Server::start(None, |_| reply(200, "by proxy")).await;
        let near = Server::start(None, |_| reply(200, "direct")).await;
        let web = Web::build(Some(&format!("http://{}", proxy.at)), None).unwrap();
        let far = web.call(&call("http://api.example.test/v1", &[])).await.unwrap();
        assert_eq!(far.body, b"by proxy");
        let link = web.call(&call(&format!("http://{}/latest", near.at), &[])).await.unwrap();
        assert_eq!(link.body, b"direct");
        assert_eq!(proxy.paths(), ["http://api.example.test/v1"]);
        for (url, on_link) in [
            ("http://169.254.169.254/latest", true),
            ("http://[fd00:ec2::254]/latest", true),
            ("http://metadata.google.internal/x", true),
            ("https://10.0.0.1/", false),
            ("https://ec2.eu-west-1.amazonaws.com", false),
        ] {
            assert_eq!(must_bypass_proxy(url), on_link, "{url}");
        }
    }

    /// The variable with the URLs for `as_its_environment_says`. Its name also marks that test's results.
    const URLS_VARIABLE: &str = "MUSTER_TEST_URLS";

    /// Run by `the_proxies_of_the_environment_count_but_not_for_the_link` in a process with an environment of
    /// its own: this process's cannot be changed while others read it.
    #[tokio::test]
    #[ignore = "run by another test, in an environment of its own"]
    async fn as_its_environment_says() {
        let urls = std::env::var_os(URLS_VARIABLE).expect("the other test names the URLs");
        let web = Web::new().unwrap();
        for url in urls.to_str().unwrap().split_whitespace() {
            match web.call(&call(url, &[])).await {
                Ok(reply) => println!("{URLS_VARIABLE} {}", String::from_utf8_lossy(&reply.body)),
                Err(_) => println!("{URLS_VARIABLE} none"),
            }
        }
    }

    #[tokio::test]
    async fn the_proxies_of_the_environment_count_but_not_for_the_link() {
        use crate::edge::exec::{Bounds, run_bounded};
        // The tunnel for TLS is refused: the request for it is proof enough.
        let proxy = Server::start(None, |seen| match seen.method.as_str() {
            "CONNECT" => reply(502, ""),
            _ => reply(200, "by proxy"),
        })
        .await;
        let near = Server::start(None, |_| reply(200, "direct")).await;
        let (by, port) = (format!("http://{}", proxy.at), near.at.port());
        let urls = format!(
            "https://api.example.test/v1 http://api.example.test/v1 http://127.0.0.1:{port}/link http://localhost:{port}/name"
        );
        let program = std::env::current_exe().unwrap();
        let name = "edge::http::web::tests::as_its_environment_says";
        let args = ["--exact", name, "--ignored", "--nocapture"].map(str::to_owned);
        for (spared, last) in [("", "by proxy"), ("other.test,localhost", "direct")] {
            proxy.seen.lock().unwrap().clear();
            let environment = [
                (URLS_VARIABLE, urls.clone()),
                ("HTTPS_PROXY", by.clone()),
                ("HTTP_PROXY", by.clone()),
                ("NO_PROXY", spared.to_owned()),
            ];
            let bounds = Bounds { timeout: Duration::from_secs(60), most_bytes: 1 << 20 };
            let said = run_bounded(program.to_str().unwrap(), &args, &environment, bounds).await.unwrap();
            let answers: Vec<&str> = said
                .lines()
                .filter_map(|line| line.split_once(URLS_VARIABLE))
                .map(|(_, answer)| answer.trim())
                .collect();
            assert_eq!(answers, ["none", "by proxy", "direct", last], "{said}");
            let mut asked = vec!["api.example.test:443".to_owned(), "http://api.example.test/v1".to_owned()];
            if spared.is_empty() {
                asked.push(format!("http://localhost:{port}/name"));
            }
            assert_eq!(proxy.paths(), asked);
        }
    }

    #[tokio::test]
    async fn a_server_says_for_how_long_in_seconds_or_by_a_date() {
        let date = "Date: Sat, 19 Sep 2026 18:29:00 GMT\r\n";
        for (headers, wanted) in [
            ("Retry-After: 17\r\n".to_owned(), Some(17)),
            (format!("{date}Retry-After: Sat, 19 Sep 2026 18:31:00 GMT\r\n"), Some(120)),
            (format!("{date}Retry-After: soon\r\n"), None),
            (String::new(), None),
        ] {
            let answer = headers.clone();
            let server =
                Server::start(None, move |_| Reply { headers: answer.clone(), ..reply(429, "") }).await;
            let said = Web::new().unwrap().call(&call(&format!("http://{}/", server.at), &[])).await.unwrap();
            assert_eq!(said.retry_after().map(|wait| wait.as_secs()), wanted, "{headers}");
        }
    }

    #[tokio::test]
    async fn a_secret_is_sent_and_stands_in_no_error() {
        let server = Server::start(None, |_| reply(200, vec![b'x'; 101])).await;
        let secret = Secret::new("canary-0123456789".to_owned());
        let secrets = [("authorization", &secret)];
        let url = format!("http://{}/", server.at);
        let error = web_error(&call(&url, &secrets)).await;
        assert!(matches!(error, HttpError::TooLong { .. }), "{error}");
        assert_eq!(server.seen.lock().unwrap()[0].header("authorization"), Some("canary-0123456789"));
        let bad = Secret::new("canary\n".to_owned());
        let error = web_error(&call(&url, &[("authorization", &bad)])).await;
        assert!(!format!("{error} {error:?}").contains("canary"), "{error:?}");
    }

    async fn web_error(call: &WebRequest<'_>) -> HttpError {
        Web::new().unwrap().call(call).await.err().expect("an error")
    }
}
