//! A real Prometheus next to the hosts. Debian's package is only unpacked, because installing it would start
//! a service on this machine.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;
use tempfile::TempDir;

use crate::net::{GATEWAY, Net};
use crate::paths::CACHE;
use crate::process::Started;
use crate::run::Run;

const FETCH: &str = "set -e\n\
    [ ! -x \"$1/usr/bin/promtool\" ] || exit 0\n\
    rm -rf \"$1\" \"$1.new\" && mkdir -p \"$1.new\" && cd \"$1.new\"\n\
    apt-get -qq download prometheus || { apt-get -qq update && apt-get -qq download prometheus; }\n\
    dpkg-deb -x prometheus_*.deb . && rm prometheus_*.deb && mv \"$1.new\" \"$1\"\n";
/// Its port, at the gateway's address.
const PORT: u16 = 9090;

/// A program of the package.
pub fn program(name: &str) -> Result<PathBuf> {
    let room = Path::new(CACHE).join("prometheus");
    let fetch = Run::new("sh").args(["-c", FETCH, "sh"]).arg(&room).within(Duration::from_secs(300));
    fetch.ok().context("unpack Debian's package prometheus")?;
    Ok(room.join("usr/bin").join(name))
}

/// A Prometheus that scrapes the hosts every second.
pub struct Prometheus {
    net: Net,
    _room: TempDir,
    _started: Started,
}

impl Prometheus {
    /// Starts it with these rules.
    ///
    /// # Errors
    /// It is not available, or does not start.
    pub fn start(net: &Net, targets: &[String], rules: &str) -> Result<Self> {
        let room = tempfile::tempdir()?;
        let settings = serde_json::json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
            "rule_files": ["rules.yml"],
            "scrape_configs": [{ "job_name": "muster", "static_configs": [{ "targets": targets }] }],
        });
        std::fs::write(room.path().join("prometheus.yml"), settings.to_string())?;
        std::fs::write(room.path().join("rules.yml"), rules)?;
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &net.switch()]).arg(program("prometheus")?);
        // Debian's own defaults are directories of its service.
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]).current_dir(room.path());
        command.arg(format!("--web.listen-address={GATEWAY}:{PORT}"));
        let started = Started(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
        Ok(Self { net: net.clone(), _room: room, _started: started })
    }

    /// The values of an expression, each with its labels.
    ///
    /// # Errors
    /// It does not answer.
    pub fn ask(&self, expression: &str) -> Result<Vec<Value>> {
        let url = format!("http://{GATEWAY}:{PORT}/api/v1/query");
        let query = format!("query={expression}");
        let ask = self.net.on_switch("curl").args(["-sS", "-m", "5", "--data-urlencode", &query, &url]);
        let said = ask.ok()?;
        let answer: Value = serde_json::from_str(&said)?;
        answer["data"]["result"].as_array().cloned().with_context(|| said)
    }
}
