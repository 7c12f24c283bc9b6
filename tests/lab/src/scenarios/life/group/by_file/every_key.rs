//! Changes every key by a refresh. Each change takes effect, or stops at its first machine.

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

use super::refresh::{Refresh, list_reasons};
use super::{NO_CHANGE_LEFT, with_settings};
use crate::conf::CONFIG_FILE;
use crate::host::Host;
use crate::net;
use crate::scenarios::Context;
use crate::scenarios::life::group::fleet::Launch;
use crate::setup::layer;

const VALUES: &str = include_str!("../../../../../../../agent/testdata/refreshed-values.txt");
const LAUNCH_FILE: &str = "/etc/muster/conf.d/75-launch.toml";
/// How many machines that must stay out run at the same time.
const BATCH: usize = 4;
/// The last octet of the first address that a file names.
const FIRST_INDEX: u8 = 150;

/// The blocks whose heading begins with a word: the rest of the heading, and the settings.
fn list_blocks(word: &str) -> Vec<(&'static str, &'static str)> {
    let blocks = VALUES.split("\n\n").filter_map(|block| block.strip_prefix("# ")?.split_once('\n'));

    blocks.filter_map(|(heading, settings)| Some((heading.strip_prefix(word)?.trim(), settings))).collect()
}

fn write_named_files(host: &Host) -> Result<()> {
    host.write_mode("/etc/muster/other-token", "another-token-of-the-lab-0123456789", 0o600)?;
    host.write_mode("/etc/muster/other-password", "another-password-of-the-lab", 0o600)?;
    host.write_mode("/etc/muster/other-monitor", "http://127.0.0.1:9/ping", 0o600)?;
    host.write("/etc/muster/other-peers", "")?;
    keep_kubelet_arguments(host)
}

/// A table of flags replaces the earlier one, and with it the arguments that the lab's hosts need.
fn keep_kubelet_arguments(host: &Host) -> Result<()> {
    let read = |path: &str| String::from_utf8_lossy(&host.read(path).unwrap_or_default()).into_owned();
    let usual = read(CONFIG_FILE);
    let Some(arguments) = usual.lines().find(|line| line.starts_with("kubelet-arg")) else { return Ok(()) };

    let mut settings = read(LAUNCH_FILE);
    for table in ["k3s.server-config", "k3s.agent-config"] {
        let own = format!("{table}.kubelet-arg = [");
        if settings.contains(&own) {
            settings = settings.replace(&own, &format!("{table}.{}, ", arguments.trim_end_matches(']')));
        } else if settings.contains(table) {
            settings += &format!("\n{table}.{arguments}\n");
        }
    }
    host.write(LAUNCH_FILE, settings)
}

fn with_files(settings: &str) -> Launch {
    Launch { prepare: Some(write_named_files), ..with_settings(settings) }
}

pub(super) fn walk(ctx: &mut Context) -> Result<()> {
    let mut refresh = Refresh::create(ctx)?;

    // A launch hook would run out, and end a machine while it is watched.
    refresh.fleet.cloud.account().has_hooks = false;
    for batch in list_blocks("stops").chunks(BATCH) {
        stop_at_first_machine(&mut refresh, batch)?;
    }
    for (_, settings) in list_blocks("arrives") {
        arrive_once(&mut refresh, settings)?;
    }

    refresh.fleet.cloud.account().has_hooks = true;
    refresh.replace(1, Launch::default).context("going back to the old file")?;
    for (_, settings) in list_blocks("takes effect") {
        replace_all(&mut refresh, settings)?;
    }
    Ok(())
}

fn stop_at_first_machine(refresh: &mut Refresh<'_>, blocks: &[(&str, &str)]) -> Result<()> {
    let machines = blocks.iter().map(|(_, settings)| refresh.launch(with_files(settings)));
    let machines = machines.collect::<Result<Vec<_>>>()?;

    for (machine, (words, settings)) in machines.iter().zip(blocks) {
        let why = refresh.await_refusal(machine, words).with_context(|| (*settings).to_owned())?;
        ensure!(!why.next.contains("continues by itself"), "{settings}: {why:?}");
        refresh
            .ctx
            .fact(settings.lines().next().unwrap_or_default(), format!("{}; {}", why.detail, why.next));
    }

    // The words may come before the machine serves, and only then could it arrive.
    refresh.until("the machines that have joined serve", |_| {
        let is_unusable = |host: &Host| list_reasons(host).iter().any(|why| why.rule == "settings-unusable");
        let joins = |host: &Host| {
            host.status().is_some_and(|status| status.phase == "joining" && status.node.role == "agent")
        };
        Ok(machines.iter().all(|machine| !(is_unusable(&machine.host) && joins(&machine.host))).then_some(()))
    })?;
    for (machine, (words, settings)) in machines.iter().zip(blocks) {
        refresh.await_refusal(machine, words).with_context(|| (*settings).to_owned())?;
        refresh.fleet.destroy(machine)?;
    }
    refresh.await_voters(3)
}

fn arrive_once(refresh: &mut Refresh<'_>, settings: &str) -> Result<()> {
    let settings = settings.replace("{server}", &refresh.fleet.machines[0].host.address());
    let machine = refresh.launch(with_files(&settings))?;

    refresh.until("the machine passes the probe", |fleet| Ok(fleet.passes_probe(&machine).then_some(())))?;
    check_in_force(&machine.host, &settings)?;
    refresh.fleet.destroy(&machine)
}

fn replace_all(refresh: &mut Refresh<'_>, settings: &str) -> Result<()> {
    let disabled = refresh.fleet.template.disabled.join("\", \"");
    let settings = settings.replace("{sums}", layer::k3s_names().1).replace("{disabled}", &disabled);

    let mut index = FIRST_INDEX;
    refresh.replace(3, || {
        index += 1;
        let own = settings.replace("{name}", &index.to_string()).replace("{address}", &net::address(index));
        Launch { index: Some(index), ..with_files(&own) }
    })?;
    refresh.await_voters(3)?;

    for host in refresh.fleet.hosts() {
        check_in_force(&host, &settings)?;
    }
    refresh.until("k3s has the new flags, and no change is held or ignored", |fleet| {
        let has_flags = |host: &Host| {
            let flags = ["event-ttl=2h", "secrets-encryption", "30000-31000", "other.invalid", "runtimes"];
            host.k3s_config().is_some_and(|config| flags.iter().all(|flag| config.contains(flag)))
        };
        let is_settled =
            |host: &Host| list_reasons(host).iter().all(|why| !NO_CHANGE_LEFT.contains(&&*why.rule));
        Ok(fleet.hosts().iter().all(|host| has_flags(host) && is_settled(host)).then_some(()))
    })
}

/// Checks that each of these keys has its value from the new file.
fn check_in_force(host: &Host, settings: &str) -> Result<()> {
    let rows: Vec<Value> = serde_json::from_str(&host.shell("muster config show --output json")?)?;

    for (key, _) in settings.lines().filter_map(|line| line.split_once(" = ")) {
        let is_its_row = |row: &&Value| {
            row["key"].as_str().is_some_and(|name| key == name || key.starts_with(&format!("{name}.")))
        };
        match rows.iter().find(is_its_row) {
            Some(row) if row["origin"].as_str().is_some_and(|origin| origin.contains(LAUNCH_FILE)) => {}
            other => bail!("{key} on {} is not that of the new file: {other:?}", host.name),
        }
    }
    Ok(())
}
