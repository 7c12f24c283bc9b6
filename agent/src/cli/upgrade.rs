//! `muster upgrade`: the release of k3s for the whole cluster.

use std::collections::BTreeMap;

use anyhow::bail;
use serde::Serialize;

use super::rollout::ServingServer;
use super::{DONE, print_json, self_upgrade, status};
use crate::config::{Flags, K3sSettings, k3s_version};
use crate::core::{MusterProgress, Rule, Upgrade, Why, columns};
use crate::engine::requests;
use crate::gossip::Role;
use crate::k3s::release::{Arch, Sha256, self_verified};
use crate::k3s::step::{Release, upgrades};
use crate::report::Status;

#[derive(Debug, Clone, clap::Subcommand)]
pub(super) enum UpgradeCommand {
    /// Upgrade k3s on every machine: the servers one at a time, then the agents. Run it on a server, as root.
    ///
    /// Every server downloads the release first. A server that does not become ready with it goes back to the previous release, and no
    /// other one begins.
    #[command(
        after_help = "Example:\n  muster upgrade k3s v1.37.1\n\nExit codes: 0 it begins, 1 it was refused."
    )]
    K3s {
        /// The release, such as v1.37.1 or v1.37.1+k3s1.
        #[arg(value_name = "RELEASE", value_parser = release)]
        release: String,
        /// With one or two servers: do it, although the API is down for a few seconds.
        #[arg(long)]
        yes: bool,
        /// The SHA-256 of the release's binary, in place of any checksum file. For another processor than this one: arm64=SUM.
        #[arg(long, value_name = "SUM", value_parser = sum)]
        sha256: Vec<(String, String)>,
    },
    /// Upgrade Muster on every machine: the servers one at a time, then the agents. Run it on a server, as root.
    ///
    /// The machines fetch the program from the servers. Each one keeps its old program until the new one has served, and the first failure
    /// stops the others. k3s keeps running. A program that belongs to a package or a read-only image is left alone.
    #[command(
        after_help = "Example:\n  muster upgrade muster ./muster-0.3.0-linux-amd64\n\nExit codes: 0 it begins, 1 it was refused."
    )]
    Muster {
        /// The new program. Name two files if the cluster has both x86-64 and arm64 machines.
        #[arg(value_name = "FILE", required = true)]
        files: Vec<std::path::PathBuf>,
    },
}

/// Reads a release; the first build of a version is meant where none is named.
fn release(text: &str) -> Result<String, String> {
    k3s_version(&if text.contains('+') { text.to_owned() } else { format!("{text}+k3s1") })
}

/// Reads `SUM` or `ARCH=SUM`.
fn sum(text: &str) -> Result<(String, String), String> {
    let here = Arch::here().map(|arch| arch.to_string()).unwrap_or_default();
    let (arch, sum) = text.split_once('=').unwrap_or((&here, text));
    if ![Arch::Amd64, Arch::Arm64, Arch::Arm].iter().any(|known| known.to_string() == arch) {
        return Err("the processor before = must be amd64, arm64 or arm".to_owned());
    }
    let sum = Sha256::parse(sum).ok_or("a SHA-256 has 64 hexadecimal digits")?;
    Ok((arch.to_owned(), sum.to_string()))
}

pub(super) fn upgrade(flags: &Flags, command: Option<UpgradeCommand>, json: bool) -> anyhow::Result<u8> {
    match command {
        Some(UpgradeCommand::K3s { release, yes, sha256 }) => {
            k3s(flags, &release, yes, sha256.into_iter().collect())
        }
        Some(UpgradeCommand::Muster { files }) => self_upgrade::begin(flags, &files),
        None => show(&status::read(flags)?, json),
    }
}

/// What is said of upgrades and restarts.
const ABOUT: &[Rule] = &[
    Rule::MusterUpgrade,
    Rule::MusterUpgradeHalted,
    Rule::MusterUpgradeSkipped,
    Rule::RebootDue,
    Rule::Rebooting,
    Rule::K3sUpgrade,
    Rule::K3sUpgradeHalted,
    Rule::K3sUpgradeRefused,
    Rule::K3sUpgradeWaits,
    Rule::K3sVersionOverruled,
    Rule::K3sSettingsChanged,
    Rule::K3sUnavailable,
    Rule::FetchingK3s,
];

/// A machine with k3s.
#[derive(Debug, Serialize)]
struct UpgradeRow<'a> {
    name: &'a str,
    role: Role,
    runs: Option<&'a str>,
    next: Option<&'a str>,
    muster: Option<&'a MusterProgress>,
}

fn machines(status: &Status) -> Vec<UpgradeRow<'_>> {
    let own = UpgradeRow {
        name: &status.node.name,
        role: status.node.role,
        runs: Some(&*status.k3s.version),
        next: status.k3s.next.as_deref(),
        muster: status.wanted.muster.as_ref(),
    };
    let others = status.peers.iter().filter(|peer| peer.live).map(|peer| UpgradeRow {
        name: &peer.name,
        role: peer.role,
        runs: peer.k3s_version.as_deref(),
        next: peer.k3s_next.as_deref(),
        muster: peer.muster.as_deref(),
    });
    let mut all: Vec<UpgradeRow> = std::iter::once(own).chain(others).collect();
    all.retain(|one| matches!(one.role, Role::Server | Role::Agent));
    all.sort_by_key(|one| (one.role != Role::Server, one.name));
    all
}

fn show(status: &Status, json: bool) -> anyhow::Result<u8> {
    let machines = machines(status);
    let about: Vec<&Why> = status.why.iter().chain(&status.host).filter(|why| why.is_any(ABOUT)).collect();
    let wanted = status.wanted.k3s.as_ref();
    if json {
        print_json(&serde_json::json!({ "wanted": wanted, "machines": machines, "why": about }))?;
        return Ok(DONE);
    }
    let word = |role: Role| if role == Role::Server { "server" } else { "agent" };
    let text = |text: Option<&str>| text.unwrap_or("-").to_owned();
    let head = ["MACHINE", "ROLE", "K3S", "READY FOR", "NEW MUSTER"].map(str::to_owned);
    let rows = machines.iter().map(|one| {
        [
            one.name.to_owned(),
            word(one.role).to_owned(),
            text(one.runs),
            text(one.next),
            text(one.muster.map(ToString::to_string).as_deref()),
        ]
    });
    print!("{}", columns(&std::iter::once(head).chain(rows).collect::<Vec<_>>()));
    println!();
    match wanted {
        Some(wanted) => println!("muster upgrade k3s asked for {}.", wanted.release),
        None if status.wanted.muster.is_some() => {}
        None => println!("Nobody has run muster upgrade k3s here: k3s.version counts, where it is set."),
    }
    for why in about {
        println!("{}: {}\n  next: {}", why.rule, why.detail, why.next);
    }
    Ok(DONE)
}

fn k3s(flags: &Flags, release: &str, yes: bool, sums: BTreeMap<String, String>) -> anyhow::Result<u8> {
    let here = ServingServer::here(flags, "muster upgrade k3s")?;
    let ServingServer { settings, record, status, .. } = &here;
    let named = &settings.k3s.version;
    if settings.k3s.version_named && Release::parse(named) > Release::parse(release) {
        bail!(
            "k3s.version names {named} on this machine, and the newest counts. Change it on all servers first. Nothing was changed"
        );
    }
    let machines = machines(status);
    let servers: Vec<&UpgradeRow> = machines.iter().filter(|one| one.role == Role::Server).collect();
    for server in &servers {
        if let Some(reason) = server.runs.and_then(|runs| upgrades(runs, release).err()) {
            bail!("{reason}. Nothing was changed");
        }
    }
    let unpinned = K3sSettings { version: release.to_owned(), sha256: None, ..settings.k3s.clone() };
    if let Some(mirror) = self_verified(&unpinned).first()
        && settings.k3s.sha256.is_some()
        && named != release
        && sums.is_empty()
    {
        bail!(
            "k3s.sha256 is the checksum of {named}, so {mirror} would verify {release} by itself. Add --sha256 SUM. Nothing was changed"
        );
    }
    let given: Vec<String> = sums.iter().map(|(arch, sum)| format!(" --sha256 {arch}={sum}")).collect();
    if !here.may_restart(yes, &format!("muster upgrade k3s {release}{}", given.concat())) {
        return Ok(DONE);
    }
    here.back_up()?;
    let number = record.wanted().map_or(0, |wanted| wanted.number) + 1;
    let (cluster, outage) = (here.cluster.clone(), here.restart_stops_api());
    requests::leave(
        &settings.state_dir,
        &Upgrade { number, release: release.to_owned(), cluster, outage, sums },
    )?;
    println!("Every server gets {release} now. Then they restart one at a time, and the agents follow.");
    println!("To see the progress: muster upgrade");
    Ok(DONE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_may_be_named_without_its_build() {
        assert_eq!(release("v1.37.1").as_deref(), Ok("v1.37.1+k3s1"));
        assert_eq!(release("v1.37.1+k3s2").as_deref(), Ok("v1.37.1+k3s2"));
        assert!(release("stable").is_err());
    }

    #[test]
    fn a_sum_is_for_this_processor_unless_it_names_another() {
        let digits = "ab".repeat(32);
        assert_eq!(sum(&digits), Ok((Arch::here().unwrap().to_string(), digits.clone())));
        assert_eq!(sum(&format!("arm={digits}")), Ok(("arm".to_owned(), digits.clone())));
        assert!(sum("abc").is_err() && sum(&format!("x86={digits}")).is_err());
    }
}
