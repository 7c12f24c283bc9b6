//! Serves the status page, but only to clients on loopback that also ask for a local host name.

use std::net::IpAddr;

use hyper::header::{ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{Method, Request, Response, StatusCode};
use muster_report::page::policy;
use muster_sys::edge::http::serve::{Body, CallerAddress, response};

pub const PATH: &str = "/";

/// Answers a request for the page. There is no page before Muster's first tick.
pub(crate) fn answer<T>(
    request: &Request<T>,
    port: u16,
    page: impl FnOnce() -> Option<String>,
) -> Response<Body> {
    if !client_address(request).is_some_and(is_local_address) {
        let tunnel = format!("ssh -L {port}:127.0.0.1:{port} MACHINE");
        let advice = format!("{tunnel}, then open http://127.0.0.1:{port}/ in your browser");
        let line = format!("This page is for this machine alone. To read it from yours: {advice}\n");
        return plain_response(StatusCode::FORBIDDEN, line);
    }
    // Prevent DNS rebinding: a site could point its name here and read the page through a visitor's browser.
    if !request.headers().get_all(HOST).iter().all(is_local_host_name) {
        let line = format!("Read this page at http://127.0.0.1:{port}/ or http://localhost:{port}/ alone.\n");
        return plain_response(StatusCode::FORBIDDEN, line);
    }
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        let mut answer = plain_response(StatusCode::METHOD_NOT_ALLOWED, String::new());
        answer.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        return answer;
    }
    let Some(page) = page() else {
        let line = "Muster has just started, and knows nothing yet. Load this page again.\n";
        return plain_response(StatusCode::SERVICE_UNAVAILABLE, line.to_owned());
    };
    let mut answer = Response::new(page.into());
    let headers = answer.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if let Ok(policy) = HeaderValue::from_str(&format!("{}; frame-ancestors 'none'", policy())) {
        headers.insert(CONTENT_SECURITY_POLICY, policy);
    }
    answer
}

fn plain_response(status: StatusCode, line: String) -> Response<Body> {
    let mut answer = response(status, line);
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    answer
}

fn client_address<T>(request: &Request<T>) -> Option<IpAddr> {
    request.extensions().get::<CallerAddress>().map(|caller| caller.0.ip())
}

/// Whether this is a loopback address, including an IPv4-mapped one.
fn is_local_address(address: IpAddr) -> bool {
    address.to_canonical().is_loopback()
}

fn is_local_host_name(host: &HeaderValue) -> bool {
    let authority = Authority::try_from(host.as_bytes());
    authority.is_ok_and(|authority| {
        let host = authority.host();
        let address = host.trim_start_matches('[').trim_end_matches(']').parse();
        host.eq_ignore_ascii_case("localhost") || address.is_ok_and(is_local_address)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(method: &str, from: &str, hosts: &[&str]) -> (u16, Response<Body>) {
        let mut request = Request::builder().method(method).uri("/");
        for host in hosts {
            request = request.header(HOST, *host);
        }
        let request = request.extension(CallerAddress(from.parse().unwrap())).body(()).unwrap();
        let answer = answer(&request, 7847, || Some("<!doctype html>".to_owned()));
        (answer.status().as_u16(), answer)
    }

    #[test]
    fn only_this_machine_reads_it_and_only_under_its_own_names() {
        for (from, hosts, status) in [
            ("127.0.0.1:5", &["127.0.0.1:7847"][..], 200),
            ("127.0.0.1:5", &["localhost"], 200),
            ("127.0.0.1:5", &["LOCALHOST:9000"], 200),
            ("[::1]:5", &["[::1]:7847"], 200),
            ("[::ffff:127.0.0.1]:5", &["127.0.0.1"], 200),
            // HTTP/1.0, which no browser speaks.
            ("127.0.0.1:5", &[], 200),
            ("10.0.0.7:5", &["127.0.0.1:7847"], 403),
            ("[::ffff:10.0.0.7]:5", &["localhost"], 403),
            ("127.0.0.1:5", &["example.org:7847"], 403),
            ("127.0.0.1:5", &["127.0.0.1.example.org"], 403),
            ("127.0.0.1:5", &["localhost", "example.org"], 403),
            ("127.0.0.1:5", &["10.0.0.7:7847"], 403),
            ("127.0.0.1:5", &[""], 403),
        ] {
            assert_eq!(asked("GET", from, hosts).0, status, "{from} {hosts:?}");
        }
        assert_eq!(asked("POST", "127.0.0.1:5", &["localhost"]).0, 405);
    }

    #[test]
    fn a_browser_is_told_to_load_nothing_else() {
        let (_, answer) = asked("GET", "127.0.0.1:5", &["localhost"]);
        let policy = answer.headers()[CONTENT_SECURITY_POLICY].to_str().unwrap();
        assert!(policy.starts_with("default-src 'none'; style-src 'sha256-"), "{policy}");
        assert!(!policy.contains("unsafe") && !policy.contains("script"), "{policy}");
    }
}
