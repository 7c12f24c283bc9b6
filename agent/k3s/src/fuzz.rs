//! The fuzz targets for the output and the files of k3s and etcd: see `muster_sys::fuzz`.

use std::collections::BTreeMap;

use muster_config::{can_be_flag, is_flag};
use muster_core::k3s::K3sRole;
use muster_core::k3s::token::{TokenFile, TokenForm, check_password, full_server_token};
use muster_core::types::{Known, NodeReady, Secret, Sha256, Unread};
use muster_kube::NodeInfo;
use muster_kube::objects::Object as _;
use muster_sys::edge::http::HttpResponse;
use muster_sys::edge::systemd::parse_show;
use muster_sys::fuzz::checks::{check_line, check_quotes_nothing};
use serde_json::{Value, json};

use super::ca::{CaBundle, CaError};
use super::config::config_file::read_mapping;
use super::config::render::config_text;
use super::config::spec::K3sSpec;
use super::facts::{
    find_conflicting_unit_settings, list_cluster_deciding_keys, own_member, parse_health, parse_members,
    parse_version,
};
use super::release::{Arch, check_elf, find_listed_checksum};
use super::service::logtext;

const CANARY: &str = "canary-0123456789abcdef";
/// Beginnings of a config.yaml that holds a secret, whole and broken.
const FIRST: [&str; 8] = [
    "",
    "token: CANARY\n",
    "token: \"CANARY\n",
    "CANARY\n",
    "- CANARY\n",
    "agent-token: [CANARY\n",
    "{\"token\": \"CANARY\", ",
    "token: !!int CANARY\n",
];

/// Longest cause of an unknown fact, including the subject before it.
const LONGEST: usize = 500;

/// Checks the agent's message for a response that it could not parse.
fn unread(cause: String) {
    let unread = Unread::new("https://127.0.0.1:6443/db/info", cause);
    check_line(&unread.to_string(), LONGEST);
}

fn rest(data: &[u8]) -> Option<(u8, &[u8])> {
    data.split_first().map(|(first, rest)| (*first, rest))
}

/// Fuzzes the files around k3s: config.yaml, drop-ins, environment, token, checksums. The first byte selects
/// one.
pub fn files(data: &[u8]) {
    let Some((which, body)) = rest(data) else { return };
    let Ok(text) = std::str::from_utf8(body) else { return };
    match which % 16 {
        first @ 0..8 => config(FIRST[usize::from(first)], text),
        8 | 9 => {
            for key in list_cluster_deciding_keys(text) {
                check_line(&key, usize::MAX);
            }
        }
        10 | 11 => {
            for name in find_conflicting_unit_settings(text) {
                let is_name = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
                let commands = ["ExecStart", "ExecCondition", "EnvironmentFile"];
                assert!(
                    commands.contains(&&*name) || name.starts_with("K3S_") && name.chars().all(is_name),
                    "{name}"
                );
            }
        }
        12 | 13 => token(text),
        _ => {
            let names = ["k3s", "k3s-arm64"];
            if let Some(sum) = find_listed_checksum(text, &names) {
                assert_eq!(Sha256::parse(sum.as_str()).as_ref(), Some(&sum));
                assert!(text.to_ascii_lowercase().contains(sum.as_str()));
                assert_eq!(find_listed_checksum(&format!("{sum}  k3s\n"), &names), Some(sum));
            }
        }
    }
}

fn config(first: &str, text: &str) {
    if text.contains(CANARY) {
        return;
    }
    let text = first.replace("CANARY", CANARY) + text;
    match crate::parse_config(&text) {
        Ok(file) => {
            assert!(file.has_text(&text));
            let map = read_mapping(&text).expect("it was read a moment ago");
            assert_eq!(file.keys, map.keys().cloned().collect::<Vec<_>>());
            if first == FIRST[1] && map.get("token").is_some_and(|token| token == CANARY) {
                assert!(file.inline_token && !format!("{file:?}").contains(CANARY), "{file:?}");
            }
            check_written(map);
        }
        Err(error) => {
            let said = error.to_string();
            assert!(!said.contains(CANARY), "{said}");
            unread(said);
        }
    }
}

/// Checks that anything Muster may write into k3s's file is read back with the same meaning.
fn check_written(map: BTreeMap<String, Value>) {
    let mut keys = map;
    keys.retain(|key, value| is_flag(key) && can_be_flag(value));
    let spec = K3sSpec { role: K3sRole::Server, keys, secrets: Vec::new() };
    let text = config_text(&spec);
    assert!(text.bytes().all(|byte| byte == b'\n' || (b' '..=b'~').contains(&byte)), "{text:?}");
    let read = read_mapping(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
    let meant: BTreeMap<String, Value> =
        spec.keys.iter().map(|(key, value)| (key.clone(), as_written(value))).collect();
    assert_eq!(read, meant, "{text}");
}

/// Fractions are written as texts.
fn as_written(value: &Value) -> Value {
    match value {
        Value::Number(number) if number.is_f64() => number.to_string().into(),
        Value::Array(items) => items.iter().map(as_written).collect(),
        other => other.clone(),
    }
}

fn token(text: &str) {
    let file = TokenFile::parse(text);
    assert_eq!(file.password_hash12.len(), 12);
    assert!(!matches!(file.form, TokenForm::Full { .. }) || text.trim().starts_with("K10"));
    let password = Secret::new(text.to_owned());
    match check_password(&password) {
        // A valid password is read back unchanged from each form.
        Ok(()) => {
            assert_eq!(file.form, TokenForm::Short);
            let ca = muster_core::types::CaHash::from_digest(&[0xab; 32]);
            let full = TokenFile::parse(full_server_token(&ca, &password).expose());
            assert_eq!(full.form, TokenForm::Full { ca, user: "server".into() });
            assert_eq!(full.password_hash12, file.password_hash12);
        }
        Err(error) => check_quotes_nothing(&error.to_string(), text),
    }
    if let Ok(taken) =
        muster_core::identity::token::parse_k3s(text, muster_core::identity::token::K3sUser::Server)
    {
        assert_eq!(check_password(&taken), Ok(()), "a token that is taken must mean itself to k3s");
    }
    let worker =
        muster_core::identity::token::parse_worker(text).map(|token| Secret::new(token.expose().to_owned()));
    for read in [muster_core::identity::token::parse(text), worker] {
        match read {
            Ok(token) => assert!(text.starts_with(token.expose())),
            Err(error) => check_quotes_nothing(&error.to_string(), text),
        }
    }
}

/// Fuzzes the responses of the supervisor, etcd, the API, systemd and the journal. The first byte selects
/// one.
pub fn answers(data: &[u8]) {
    let Some((which, body)) = rest(data) else { return };
    match which % 8 {
        0 => members(body),
        1 => {
            let _ = parse_health(body);
            let answer = HttpResponse { status: 503, body: body.to_vec(), ..HttpResponse::default() };
            unread(format!("{}: {}", answer.status, answer.excerpt()));
        }
        2 => match NodeInfo::parse(body) {
            Ok(node) => {
                if let Known::Yes(NodeReady::Unheard(reason)) = &node.ready {
                    check_line(reason, LONGEST);
                }
                assert!(node.roles.is_sorted());
            }
            Err(error) => unread(error.to_string()),
        },
        3 => match NodeInfo::parse_page(body) {
            Ok(page) => assert!(page.next.is_none_or(|token| !token.is_empty())),
            Err(error) => unread(error.to_string()),
        },
        4 => {
            let answer = HttpResponse { status: 409, body: body.to_vec(), ..HttpResponse::default() };
            let _ = muster_kube::says_not_found(body);
            check_line(&muster_kube::refused("the deletion of node node1", &answer).to_string(), LONGEST);
        }
        5 => journal(&String::from_utf8_lossy(body)),
        6 => {
            let text = String::from_utf8_lossy(body);
            assert_eq!(parse_show(&text, 2).len(), 2);
            if let Some(version) = parse_version(&text) {
                assert!(version.starts_with('v') && !version.contains(char::is_whitespace));
            }
        }
        _ => {
            if let Err(error) = check_elf(body, Arch::Amd64) {
                check_line(&error.to_string(), LONGEST);
            }
        }
    }
}

fn members(body: &[u8]) {
    let members = match parse_members(body) {
        Ok(members) => members,
        Err(error) => return unread(error.to_string()),
    };
    for member in &members {
        assert!(member.name.starts_with(member.node_name()));
    }
    if let Some(own) = own_member(&members, None, "node1") {
        assert_eq!(own.node_name(), "node1");
    }
    let list: Vec<_> = members
        .iter()
        .map(|m| json!({"ID": m.id, "name": m.name, "peerURLs": m.peer_urls, "isLearner": m.is_learner}))
        .collect();
    let again = parse_members(json!({ "members": list }).to_string().as_bytes());
    assert_eq!(again.expect("what was written can be read"), members);
}

/// Fuzzes the journal, with a token inserted after the input's first line.
fn journal(text: &str) {
    if text.contains(CANARY) {
        return;
    }
    let (before, after) = text.split_once('\n').unwrap_or((text, ""));
    let hash = "0".repeat(64);
    let tail = format!("{before} K10{hash}::server:{CANARY} {after}");
    let findings = logtext::read(&tail);
    let mut times = 0;
    for finding in &findings {
        check_line(&finding.line, 300);
        assert!(!finding.line.contains(CANARY), "{}", finding.line);
        check_line(&finding.why().detail, 1_000);
        times += finding.times;
    }
    assert!(times <= tail.lines().count());
}

/// Fuzzes a CA bundle, which anybody may serve.
pub fn ca(data: &[u8]) {
    match CaBundle::from_pem(data.to_vec()) {
        Ok(bundle) => {
            assert_eq!(bundle.pem(), data);
            assert_eq!(
                CaBundle::from_pem(data.to_vec()).map(|again| again.hash().clone()),
                Ok(bundle.hash().clone())
            );
        }
        Err(error) => {
            let said = error.to_string();
            assert!(!matches!(error, CaError::Empty { length } if length != data.len()));
            check_line(&said, LONGEST);
            unread(said);
        }
    }
}
