//! User-data that is generated again after a token rotation restores a lost cluster, and creates no other.

use anyhow::{Context as _, Result, ensure};

use super::latest_backup::{SILENCE, await_label, form, label, prepare};
use super::snapshots::{kept, tells};
use crate::bucket::Bucket;
use crate::conf::{CONFIG_FILE, TOKEN_FILE};
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::commands::invite::run;
use crate::scenarios::context::Context;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "user-data-rotated",
    "after a token rotation, the original command makes user-data that restores the cluster, and creates no empty one",
    regenerate,
)
.long()];

/// A file of `write_files`, which Muster writes as a literal block.
fn extract_file(user_data: &str, path: &str) -> Result<String> {
    let (_, entry) = user_data.split_once(&format!("- path: {path}\n")).context("no such file")?;
    let (_, block) = entry.split_once("content: |\n").context("no content")?;
    let lines = block.lines().take_while(|line| line.is_empty() || line.starts_with("      "));
    Ok(lines.flat_map(|line| [line.trim_start(), "\n"]).collect())
}

/// Reinstalls the host, with the token and the settings of the user-data on top of those that the lab needs.
fn reinstall(ctx: &Context, host: &Host, bucket: &Bucket, user_data: &str) -> Result<()> {
    host.wipe()?;
    bucket.ages(SILENCE);
    tells(ctx, host, bucket, "ask")?;
    host.write("/etc/muster/conf.d/90-user-data.toml", extract_file(user_data, CONFIG_FILE)?)?;
    host.write_mode(TOKEN_FILE, extract_file(user_data, TOKEN_FILE)?, 0o600)?;
    host.start().map(drop)
}

fn regenerate(ctx: &mut Context) -> Result<()> {
    let (lab, bucket, host) = prepare(ctx)?;
    form(ctx, &lab)?;
    let generate = format!(
        "cd /root; muster user-data --token-file token --cluster $(muster config get cluster) --servers 1 --founders {} \
         --settings /etc/muster/conf.d/70-store.toml 2>&1 >user-data.yaml",
        host.address()
    );
    run(&host, &format!("umask 077; muster token show > /root/token && {generate}"))?;

    run(&host, "muster token rotate --keep-passwords > /root/token")?;
    let said = run(&host, &generate)?;
    ensure!(said.contains("cannot create a second cluster") && said.contains("and restore it"), "{said}");
    let user_data = run(&host, "cat /root/user-data.yaml")?;
    label(&host, "rotated")?;
    kept(ctx, &lab, &bucket, &host)?;

    reinstall(ctx, &host, &bucket, &user_data)?;
    await_label(ctx, &host, "rotated")?;

    host.power_cut()?;
    bucket.keys().iter().for_each(|key| bucket.delete(key));
    reinstall(ctx, &host, &bucket, &user_data)?;
    ctx.says(&host, "founding-closed", 60)?;
    host.shell("test ! -e /var/lib/rancher/k3s/server/db").map(drop)
}
