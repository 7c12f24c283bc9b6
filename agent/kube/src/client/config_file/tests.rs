//! Each test reads real files, and talks to a TLS server on loopback.

use std::net::SocketAddr;
use std::sync::Mutex;

use muster_core::types::Known;
use muster_sys::edge::http::Http;
use muster_sys::edge::http::testing::{Authority, Seen, Server, reply};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::{KubeApi, KubeError};

/// A name that only the test's proxy can resolve.
const FAR_SERVER: &str = "https://api.invalid:6443";

struct Site {
    directory: TempDir,
    ca: Authority,
    api: Server,
}

impl Site {
    async fn start() -> Self {
        let ca = Authority::new("cluster");
        let tls = ca.server(&["127.0.0.1", "api.invalid"], Some(&ca));
        let api =
            Server::start(Some(tls), |seen| reply(if seen.method == "GET" { 200 } else { 429 }, "")).await;
        let site = Self { directory: tempfile::tempdir().unwrap(), ca, api };
        site.write("ca.crt", site.ca.pem());
        site
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.directory.path().join(name);
        std::fs::write(&path, content).unwrap();
        path
    }

    fn build_file(&self, user: Value) -> Value {
        let cluster =
            json!({ "server": format!("https://{}/", self.api.at), "certificate-authority": "ca.crt" });
        json!({
            "current-context": "a",
            "contexts": [{ "name": "a", "context": { "cluster": "a", "user": "a" } }],
            "clusters": [{ "name": "a", "cluster": cluster }],
            "users": [{ "name": "a", "user": user }],
        })
    }

    fn read(&self, file: &Value, env: &Env) -> anyhow::Result<Kubeconfig> {
        Kubeconfig::read(&[self.write("config", file.to_string())], None, env)
    }

    /// The request as the API saw it.
    async fn ask(&self, config: &Kubeconfig) -> Seen {
        assert_eq!(KubeApi::of_kubeconfig(&Http::new(), config).ready().await, Known::Yes(true));
        self.api.seen.lock().unwrap().pop().unwrap()
    }

    async fn ask_as(&self, user: Value) -> Seen {
        self.ask(&self.read(&self.build_file(user), &Env::default()).unwrap()).await
    }
}

/// An HTTP proxy that connects every tunnel to `api`, and records the heads of its requests.
async fn start_proxy(api: SocketAddr) -> (SocketAddr, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    let heads = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&heads);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(client.read_u8().await.unwrap());
            }
            recorded.lock().unwrap().push(String::from_utf8(head).unwrap());
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            let mut server = TcpStream::connect(api).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    (at, heads)
}

#[tokio::test]
async fn a_client_certificate_logs_in_however_the_file_was_saved() {
    let site = Site::start().await;
    let (certificate, key) = site.ca.client("admin");
    site.write("admin.key", key);
    let user = json!({ "client-certificate-data": STANDARD.encode(certificate), "client-key": "admin.key" });
    let text = format!("{:#}\n", site.build_file(user));
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();

    for content in [text.as_bytes(), windows.as_bytes(), &utf16] {
        let config = Kubeconfig::read(&[site.write("config", content)], None, &Env::default()).unwrap();
        let seen = site.ask(&config).await;
        assert!(seen.certified && seen.header("user-agent").unwrap().starts_with("muster/"));
    }
}

#[tokio::test]
async fn a_bearer_token_logs_in_from_the_kubeconfig_or_from_a_file() {
    let site = Site::start().await;
    site.write("plain", "abc");
    site.write("line", "abc\n");

    for user in [
        json!({ "token": "abc" }),
        json!({ "token": "abc\n" }),
        json!({ "tokenFile": "plain" }),
        json!({ "tokenFile": "line" }),
    ] {
        assert_eq!(site.ask_as(user.clone()).await.header("authorization"), Some("Bearer abc"), "{user}");
    }
}

#[cfg(unix)]
fn build_plugin(script: &str) -> Value {
    let variables = [json!({ "name": "PASSWORD", "value": "canary" })];
    json!({ "exec": {
        "apiVersion": "client.authentication.k8s.io/v1", "interactiveMode": "Never",
        "command": "sh", "args": ["-c", script], "env": variables,
    } })
}

#[cfg(unix)]
#[tokio::test]
async fn an_exec_plugin_gives_a_certificate_or_a_token_and_runs_once_for_a_token() {
    let site = Site::start().await;
    let runs = site.write("runs", "");
    let printing = |status: Value| {
        let credential =
            site.write("credential", json!({ "kind": "ExecCredential", "status": status }).to_string());
        build_plugin(&format!("echo run >>{}; cat {}", runs.display(), credential.display()))
    };

    let user = printing(json!({ "token": "abc", "expirationTimestamp": "2999-01-01T00:00:00Z" }));
    let config = site.read(&site.build_file(user), &Env::default()).unwrap();
    for _ in 0..2 {
        assert_eq!(site.ask(&config).await.header("authorization"), Some("Bearer abc"));
    }
    assert_eq!(std::fs::read_to_string(&runs).unwrap(), "run\n");

    let (certificate, key) = site.ca.client("admin");
    let user = printing(json!({ "clientCertificateData": certificate, "clientKeyData": key }));
    assert!(site.ask_as(user).await.certified);
}

#[cfg(unix)]
#[tokio::test]
async fn a_failed_exec_plugin_shows_its_complaint_and_neither_its_output_nor_its_variables() {
    let site = Site::start().await;
    for (script, cause) in [
        ("echo $PASSWORD; echo log in first >&2; exit 3", "failed (exit status: 3) log in first"),
        ("echo \"status: [$PASSWORD\"", "no valid ExecCredential"),
    ] {
        let error = site.read(&site.build_file(build_plugin(script)), &Env::default()).err().unwrap();
        let error = format!("{error:?}");
        assert!(error.contains(cause) && !error.contains("canary"), "{error}");
    }
}

#[tokio::test]
async fn a_request_goes_through_the_proxy_of_the_kubeconfig_or_of_the_environment() {
    let site = Site::start().await;
    let (proxy, heads) = start_proxy(site.api.at).await;
    let url = format!("http://jane:canary@{proxy}");
    let mut far = site.build_file(json!({ "token": "abc" }));
    far["clusters"][0]["cluster"]["server"] = json!(FAR_SERVER);
    let mut with_proxy = far.clone();
    with_proxy["clusters"][0]["cluster"]["proxy-url"] = json!(url);

    for (file, env) in [
        (&with_proxy, Env::of(&[("NO_PROXY", "*")])),
        (&far, Env::of(&[("HTTPS_PROXY", url.as_str()), ("NO_PROXY", ",127.0.0.1,localhost")])),
    ] {
        let config = site.read(file, &env).unwrap();
        site.ask(&config).await;
        let head = heads.lock().unwrap().pop().unwrap();
        assert!(head.starts_with("CONNECT api.invalid:6443 "), "{head}");
        assert!(head.contains(&STANDARD.encode("jane:canary")));
        assert_eq!(config.error_prefix, "through the proxy 127.0.0.1: ");
    }
}

#[test]
fn the_proxy_of_the_environment_is_not_used_for_loopback_or_for_a_server_in_no_proxy() {
    let env = Env::of(&[("https_proxy", "proxy.invalid:3128"), ("no_proxy", ".internal,10.0.0.0/8")]);
    for (server, proxy) in [
        (FAR_SERVER, Some("http://proxy.invalid:3128/")),
        ("https://api.internal:6443", None),
        ("https://10.1.2.3:6443", None),
        ("https://127.0.0.1:6443", None),
        ("https://[::1]:6443", None),
    ] {
        let chosen = choose_proxy(&Cluster::default(), &server.parse().unwrap(), &env).unwrap();
        assert_eq!(chosen.map(|url| url.to_string()).as_deref(), proxy, "{server}");
    }
}

#[tokio::test]
async fn several_files_are_merged_and_the_first_that_sets_a_value_wins() {
    let site = Site::start().await;
    let mut first =
        json!({ "current-context": "", "users": [{ "name": "a", "user": { "token": "first" } }] });
    first["contexts"] = json!([{ "name": "b", "context": { "cluster": "a", "user": "b" } }]);
    let files = [
        site.directory.path().join("missing"),
        site.write("first", first.to_string()),
        site.write("second", site.build_file(json!({ "token": "second" })).to_string()),
    ];

    let config = Kubeconfig::read(&files, None, &Env::default()).unwrap();
    assert_eq!(site.ask(&config).await.header("authorization"), Some("Bearer first"));

    let error = Kubeconfig::read(&files, Some("b"), &Env::default()).err().unwrap().to_string();
    assert_eq!(error, "with the context \"b\" (--context chooses another): it has no user \"b\"");
}

#[tokio::test]
async fn the_server_must_have_the_name_in_the_kubeconfig_from_its_authority() {
    let site = Site::start().await;
    site.write("other.crt", Authority::new("other").pem());
    for (authority, name, is_trusted) in
        [("ca.crt", "api.invalid", true), ("ca.crt", "other", false), ("other.crt", "api.invalid", false)]
    {
        let mut file = site.build_file(json!({ "token": "abc" }));
        file["clusters"][0]["cluster"]["certificate-authority"] = json!(authority);
        file["clusters"][0]["cluster"]["tls-server-name"] = json!(name);
        let config = site.read(&file, &Env::default()).unwrap();

        match KubeApi::of_kubeconfig(&Http::new(), &config).ready().await.into_result() {
            Ok(ready) => assert!(is_trusted && ready == Some(true)),
            Err(unread) => assert!(!is_trusted && unread.cause.starts_with("TLS with"), "{unread}"),
        }
    }
}

#[tokio::test]
async fn a_throttled_write_is_reported_and_not_repeated() {
    let site = Site::start().await;
    let config = site.read(&site.build_file(json!({ "token": "abc" })), &Env::default()).unwrap();

    let written = KubeApi::of_kubeconfig(&Http::new(), &config).merge_node("a", json!({}), None).await;
    assert!(matches!(written, Err(KubeError::Status { status: 429, .. })));
    assert_eq!(site.api.paths().len(), 1);
}

#[tokio::test]
async fn an_error_names_its_cause_and_no_secret() {
    let site = Site::start().await;
    let file = site.build_file(json!({ "token": "canary" })).to_string();
    let bad_key = STANDARD.encode("-----BEGIN canary\n");
    let with_bad_key = json!({ "client-certificate-data": bad_key, "client-key-data": bad_key });

    for (text, cause) in [
        (String::new(), "selects no context"),
        ("canary".to_owned(), "no kubeconfig in line 1"),
        (file.replace("canary\"}", "canary"), "not valid YAML"),
        (file.replace("\"current-context\":\"a\"", "\"current-context\":\"c\""), "no context \"c\""),
        (file.replace("canary", "can\\nary canary"), "its token has characters"),
        (file.replace("https://", "http://"), "https://"),
        (file.replace("ca.crt", "none.crt"), "certificate-authority does not exist"),
        (site.build_file(with_bad_key).to_string(), "not PEM"),
    ] {
        let error = Kubeconfig::read(&[site.write("config", text)], None, &Env::default()).err().unwrap();
        let error = format!("{error:?}");
        assert!(error.contains(cause) && !error.contains("canary"), "{error}");
    }
}

#[test]
fn a_login_for_a_socks_proxy_is_refused_without_being_quoted() {
    let refusal = parse_proxy("socks5://me:secret@proxy:1080", "its proxy-url").unwrap_err().to_string();
    assert_eq!(refusal, "its proxy-url has a login, which socks5 cannot use here");
    assert!(parse_proxy("socks5://proxy:1080", "").is_ok());
    assert!(parse_proxy("http://me:secret@proxy:3128", "").is_ok());
}
