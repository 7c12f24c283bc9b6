//! Paths with the characters that systemd gives a meaning.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::conf;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "odd-paths",
    "k3s starts, and a backup is tested in its sandbox, with quotes, variables and specifiers in the directories' names",
    odd_paths,
)];

const DATA_DIR: &str = "/srv/it's/$$%n";
const STATE_DIR: &str = r#"/srv/muster's "a\b" $$ :%n"#;

fn odd_paths(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().default_waits().without_muster().off()?;
    let host = &lab.hosts[0];
    // JSON's strings are TOML's, too.
    let [data_dir, state_dir] = [DATA_DIR, STATE_DIR].map(serde_json::Value::from);
    host.write(conf::DROP_IN, format!("state-dir = {state_dir}\nk3s.data-dir = {data_dir}\n"))?;
    lab.start(&lab.hosts)?;
    lab.booted(&lab.hosts, Duration::from_secs(30))?;

    host.shell("systemctl start --no-block muster")?;
    ctx.until("k3s serves", 60, || Ok(host.shell("muster health --ready").ok()))?;
    ensure!(host.path(&format!("{DATA_DIR}/server/db")).exists(), "k3s has its data elsewhere");

    let drill =
        host.inside(&["sh", "-c", "muster backup now && muster backup drill latest"], ctx.limit(120))?;
    ensure!(drill.success() && drill.stdout.contains("API counted"), "{}{}", drill.stdout, drill.stderr);
    Ok(())
}
