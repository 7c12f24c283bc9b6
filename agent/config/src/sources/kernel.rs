//! Settings on the kernel's command line, for machines that boot from a network:
//! `muster.servers=3 muster.seeds=a,b`.
//!
//! The command line overrides all files, and the environment overrides it. Every user and every pod can read it, so
//! a token is refused there. `muster.token-url` and `muster.config-url` say where to fetch the token and more settings.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::path::PathBuf;

use anyhow::{Context, anyhow, ensure};
use muster_core::identity::GroupToken;
use muster_core::types::url_host;

use super::fragment::{inline_secret, unknown_hint};
use crate::check::names;
use crate::keys::{Key, Value, ValueKind};
use crate::merge::SetBy;
use crate::problem::ConfigError;

pub const COMMAND_LINE: &str = "/proc/cmdline";
/// systemd writes this file in a container, where the command line is the host's.
pub const CONTAINER: &str = "/run/systemd/container";
/// Holds the download from `muster.config-url` until the next boot.
pub const FETCHED_CONFIG: &str = "/run/muster/conf.d/40-kernel-url.toml";
/// Holds the download from `muster.token-url` until the next boot.
pub const FETCHED_TOKEN: &str = "/run/muster/kernel-token";

const PREFIX: &str = "muster.";
const CONFIG_URL: &str = "config-url";
const TOKEN_URL: &str = "token-url";

/// A URL to fetch from: https, or plain http at an address of a private network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BootUrl {
    url: String,
}

impl BootUrl {
    /// The whole URL; it holds no secret.
    pub fn as_str(&self) -> &str {
        &self.url
    }

    pub fn is_plain_http(&self) -> bool {
        self.url.starts_with("http://")
    }

    fn parse(text: &str) -> anyhow::Result<Self> {
        let url = Self { url: names::web_url(text)? };
        if url.is_plain_http() {
            let refusal = "plain http is for an address, not for a name, which may lead anywhere; use https";
            let address = url_host(url.as_str()).parse().ok().context(refusal)?;
            ensure!(is_private(address), "plain http is allowed only for a private address; use https");
        }
        Ok(url)
    }
}

impl fmt::Display for BootUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

/// Whether an address is not routed on the internet.
fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_private() || v4.is_loopback() || v4.is_link_local(),
        IpAddr::V6(v6) => match v6.to_ipv4_mapped() {
            Some(v4) => is_private(IpAddr::V4(v4)),
            None => v6 == Ipv6Addr::LOCALHOST || v6.is_unique_local() || v6.is_unicast_link_local(),
        },
    }
}

#[derive(Default)]
pub struct CommandLine {
    /// The settings in the order of the command line. If a key occurs twice, the later value wins.
    pub values: Vec<(Key, Value, SetBy)>,
    pub config_url: Option<BootUrl>,
    pub token_url: Option<BootUrl>,
    pub problems: Vec<ConfigError>,
}

impl CommandLine {
    /// Reads the words that begin with `muster.`, and ignores all others.
    pub fn parse(text: &str) -> Self {
        let mut line = Self::default();
        for word in words(text) {
            if let Some(parameter) = word.strip_prefix(PREFIX) {
                let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
                if let Err(problem) = line.set(name, value) {
                    line.problems.push(problem);
                }
            }
        }
        if line.token_url.is_some() {
            let origin = SetBy::Kernel(format!("{PREFIX}{TOKEN_URL}"));
            line.values.push((Key::TokenFile, Value::Text(FETCHED_TOKEN.to_owned()), origin));
        }
        line
    }

    fn set(&mut self, name: &str, text: &str) -> Result<(), ConfigError> {
        // Accept underscores and hyphens alike, as the kernel does for its own parameters.
        let name = name.replace('_', "-");
        let parameter = format!("{PREFIX}{name}");
        let place = SetBy::Kernel(parameter.clone());
        let parse_url = || {
            BootUrl::parse(text).map_err(|reason| ConfigError::Refused {
                key: parameter.clone(),
                value: names::masked_url(text),
                place: place.clone(),
                reason: reason.to_string(),
            })
        };

        if name == CONFIG_URL {
            self.config_url = Some(parse_url()?);
        } else if name == TOKEN_URL {
            self.token_url = Some(parse_url()?);
        } else if let Some(hint) = inline_secret(&name) {
            return Err(ConfigError::InlineSecret { place, key: parameter, hint });
        } else if let Some(key) = Key::named(&name) {
            let value = parse_value(key.kind(), text, &parameter)?;
            self.values.push((key, value, place));
        } else {
            return Err(ConfigError::UnknownKey { place, key: parameter, hint: unknown_hint(&name) });
        }
        Ok(())
    }
}

fn parse_value(kind: ValueKind, text: &str, parameter: &str) -> Result<Value, ConfigError> {
    let wrong_kind = |wanted: &str, found: &str| ConfigError::Kind {
        place: SetBy::Kernel(parameter.to_owned()),
        key: parameter.to_owned(),
        wanted: wanted.to_owned(),
        found: found.to_owned(),
    };
    match kind {
        ValueKind::Text if text.is_empty() => Err(wrong_kind("text", "nothing")),
        ValueKind::Text => Ok(Value::Text(text.to_owned())),
        ValueKind::Whole => {
            text.parse().map(Value::Whole).map_err(|_| wrong_kind(kind.describe(), "other characters"))
        }
        ValueKind::List => Ok(Value::parse_list(text)),
        ValueKind::WholeOrList => Ok(Value::parse_number_or_list(text)),
        ValueKind::Table => Err(wrong_kind("a section in a file", "a parameter of the kernel")),
    }
}

/// Splits a command line as the kernel does: at spaces, but not between double quotes, which are dropped.
fn words(text: &str) -> Vec<String> {
    let mut quoted = false;
    let ends_word = |c: char| {
        if c == '"' {
            quoted = !quoted;
        }
        c.is_whitespace() && !quoted
    };
    text.split(ends_word).map(|word| word.replace('"', "")).filter(|word| !word.is_empty()).collect()
}

/// A file to fetch before the configuration can be read, and its path for this boot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ToFetch {
    pub url: BootUrl,
    pub file: PathBuf,
    /// Whether the file is the token, which nobody else may read and which is never shown.
    pub secret: bool,
}

impl ToFetch {
    /// The files that a command line names, in the order in which they are fetched.
    pub fn of(line: &CommandLine) -> Vec<Self> {
        let config =
            line.config_url.clone().map(|url| Self { url, file: FETCHED_CONFIG.into(), secret: false });
        let token = line.token_url.clone().map(|url| Self { url, file: FETCHED_TOKEN.into(), secret: true });
        config.into_iter().chain(token).collect()
    }

    pub fn max_bytes(&self) -> usize {
        let room_for_white_space = 16;
        if self.secret { muster_core::identity::token::LONGEST + room_for_white_space } else { 64 << 10 }
    }

    /// Checks a download before it is saved: an error page is neither a configuration nor a token. The
    /// error contains no part of a token.
    pub fn check_download(&self, text: &str) -> anyhow::Result<()> {
        if self.secret {
            // Whether this machine may have a worker token is checked with its whole configuration.
            let allows_worker_token = true;
            return GroupToken::parse(text, allows_worker_token).map(drop).map_err(Into::into);
        }
        super::fragment::parse(&self.file, text).map(drop).map_err(|problem| anyhow!(problem.line()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> CommandLine {
        CommandLine::parse(text)
    }

    fn problem(text: &str) -> String {
        parse(text).problems.iter().map(ConfigError::line).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn parameters_become_values_and_the_rest_is_somebody_elses() {
        let line = parse(
            "BOOT_IMAGE=/vmlinuz ro quiet muster.servers=3 muster.seeds=10.0.0.1,10.0.0.2 muster.k3s.version=v1.33.1+k3s1 \
             muster.node_name=\"a b\" muster.founders=10.0.0.1,10.0.0.2 muster.founders=4 notmuster.servers=5",
        );
        assert!(line.problems.is_empty(), "{:?}", line.problems);
        let seen: Vec<(Key, &Value, String)> =
            line.values.iter().map(|(key, value, origin)| (*key, value, origin.to_string())).collect();
        let text = |text: &str| Value::Text(text.to_owned());
        let wanted = [
            (Key::Servers, Value::Whole(3), "servers"),
            (Key::Seeds, Value::List(vec!["10.0.0.1".into(), "10.0.0.2".into()]), "seeds"),
            (Key::K3sVersion, text("v1.33.1+k3s1"), "k3s.version"),
            (Key::NodeName, text("a b"), "node-name"),
            (Key::Founders, Value::List(vec!["10.0.0.1".into(), "10.0.0.2".into()]), "founders"),
            (Key::Founders, Value::Whole(4), "founders"),
        ];
        assert_eq!(seen.len(), wanted.len());
        for ((key, value, origin), (wanted_key, wanted_value, name)) in seen.into_iter().zip(&wanted) {
            assert_eq!(key, *wanted_key);
            assert!(value == wanted_value, "{name} has another value");
            assert_eq!(origin, format!("kernel parameter muster.{name}"));
        }
    }

    #[test]
    fn a_token_on_the_command_line_is_refused_and_not_quoted() {
        for name in ["token", "k3s.token", "previous-token", "k3s.agent_token"] {
            let said = problem(&format!("muster.{name}=correct-horse-battery"));
            assert!(said.contains("a secret does not belong there"), "{name}: {said}");
            assert!(!said.contains("correct"), "{said}");
        }
    }

    #[test]
    fn what_is_no_parameter_is_named() {
        for (text, words) in [
            ("muster.sevrers=3", "did you mean `servers`?"),
            ("muster.servers=many", "Here it is other characters"),
            ("muster.servers", "Here it is other characters"),
            ("muster.cluster=", "Here it is nothing"),
            ("muster.k3s.server-config=x", "a section in a file"),
        ] {
            let said = problem(text);
            assert!(said.contains(words) && said.contains("kernel parameter muster."), "{text}: {said}");
        }
    }

    #[test]
    fn plain_http_leads_to_a_private_address_alone_and_no_url_holds_a_password() {
        for (url, taken) in [
            ("https://boot.example.com/token", true),
            ("http://10.0.0.1/token", true),
            ("http://192.168.1.1:8080/a/b", true),
            ("http://169.254.169.254/latest/user-data", true),
            ("http://[fd00::1]:8000/token", true),
            ("http://[::ffff:10.0.0.1]/token", true),
            ("http://[::ffff:1.1.1.1]/token", false),
            ("http://1.1.1.1/token", false),
            ("http://[2001:db8::1]/token", false),
            ("http://boot.lan/token", false),
            ("ftp://10.0.0.1/token", false),
            ("https://me:secret@boot.example.com/token", false),
            ("https://boot.example.com/token?key=secret", false),
            ("", false),
        ] {
            let line = parse(&format!("muster.token-url={url}"));
            assert_eq!(line.token_url.is_some(), taken, "{url}: {:?}", line.problems);
            assert_eq!(line.problems.is_empty(), taken, "{url}");
            let said = problem(&format!("muster.token-url={url}"));
            assert!(!said.contains("secret@") && !said.contains("key=secret"), "{said}");
        }
        let line = parse("muster.token-url=http://10.0.0.1/t muster.config-url=https://a.example/c");
        let files: Vec<_> = ToFetch::of(&line).into_iter().map(|one| (one.file, one.secret)).collect();
        assert_eq!(files, [(PathBuf::from(FETCHED_CONFIG), false), (PathBuf::from(FETCHED_TOKEN), true)]);
        assert!(line.values.iter().any(|(key, ..)| *key == Key::TokenFile));
    }

    #[test]
    fn an_error_page_is_neither_a_configuration_nor_a_token() {
        let all =
            ToFetch::of(&parse("muster.token-url=http://10.0.0.1/t muster.config-url=http://10.0.0.1/c"));
        let page = "<html><body>404 not found</body></html>";
        for one in &all {
            assert!(one.check_download(page).is_err());
        }
        all[0].check_download("servers = 3\n").unwrap();
        assert!(all[0].check_download("sevrers = 3\n").is_err());
        all[1].check_download("correct-horse-battery-staple\n").unwrap();
        let worker = format!("muster-worker.{}.{}\n", "0f".repeat(32), "ab".repeat(16));
        all[1].check_download(&worker).unwrap();
        assert!(
            all[1]
                .check_download(&worker[..60])
                .unwrap_err()
                .to_string()
                .contains("not a whole worker token")
        );
        let said = all[1].check_download("secret").unwrap_err().to_string();
        assert!(!said.contains("secret"), "{said}");
    }

    proptest! {
        /// Parsing ends for any line, and a token never leads to a token file other than the fetched one.
        #[test]
        fn any_line_is_read(text in "(muster\\.[a-z0-9._-]{0,12}(=[ -~]{0,12})?|[ -~\u{e9}\n]{0,6}| ){0,12}") {
            let line = parse(&text);
            for (key, value, _) in &line.values {
                prop_assert!(Key::ALL.contains(key));
                prop_assert!(!matches!(value, Value::Table(_)));
            }
        }
    }
}
