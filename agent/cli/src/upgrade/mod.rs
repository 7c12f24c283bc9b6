//! `muster upgrade`: upgrades k3s or Muster in the whole cluster.

mod cancel;
mod gateway_api;
mod hosts;
pub(crate) mod kubelets;
pub(super) mod self_upgrade;
pub(super) mod trial;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use muster_client::cli::context::Invocation;
use muster_client::cli::order::ticket::Ticket;
use muster_client::cli::order::{Follow, Wait, follow_with_ticket, reserve_stdout};
use muster_client::cli::{DONE, FAILED, print_json, terminal};
use muster_config::k3s_version;
use muster_core::config::K3sSettings;
use muster_core::decide::admission::Operation;
use muster_core::decide::admission::requirements::K3sUpgrade;
use muster_core::gossip::Role;
use muster_core::k3s::step::Release;
use muster_core::order::Stage;
use muster_core::order::rollout::{awaited_machines, describe_k3s_step, list_at_stage, read_k3s_upgrade};
use muster_core::status::{Status, StatusPeer};
use muster_core::types::{MusterProgress, MusterStage, Rule, Sha256, Upgrade, Why, brief, columns};
use muster_k3s::release::{Arch, list_self_verified_mirrors};
use serde::Serialize;

use super::backup::rehearsal::{Purpose, rehearse_release};
use super::rollout::{ServingServer, require_admission};
use muster_daemon::engine::requests;

#[derive(Debug, Clone, clap::Subcommand)]
pub(super) enum UpgradeCommand {
    /// Upgrade k3s on every machine: the servers one at a time, then the agents. Run it on a server, as root.
    ///
    /// Every server downloads the release first. If a server does not become ready with it, that server rolls
    /// back and the upgrade stops.
    #[command(
        after_help = "Examples:\n  muster upgrade k3s v1.37.2 --dry-run\n  muster upgrade k3s v1.37.2\n\nExit codes: 0 finished, or started if the command does not wait; 1 refused or halted."
    )]
    K3s(K3sArgs),
    /// Upgrade Muster on every machine: the servers one at a time, then the agents. Run it on a server, as root.
    ///
    /// The machines download the binary from the servers. Each keeps its old binary until the new one is
    /// healthy, and the first failure stops the upgrade. k3s keeps running. A binary that belongs to a
    /// package or a read-only image is skipped.
    #[command(
        after_help = "Example:\n  muster upgrade muster ./muster-new\n\nExit codes: 0 finished, or started if the command does not wait; 1 refused or halted."
    )]
    Muster {
        /// The new binary. Pass two files if the cluster has both x86-64 and arm64 machines.
        #[arg(value_name = "FILE", required = true)]
        files: Vec<std::path::PathBuf>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Cancel the upgrade in progress. Run it on a server, as root.
    ///
    /// A k3s upgrade can be cancelled until the first server runs the new release. Machines that already have
    /// a new Muster keep it.
    #[command(long_flag = "cancel", after_help = "Example:\n  muster upgrade --cancel")]
    Cancel,
}

#[derive(Debug, Clone, clap::Args)]
pub(super) struct K3sArgs {
    /// The release, such as v1.37.2 or v1.37.2+k3s1.
    #[arg(value_name = "RELEASE", value_parser = k3s_version)]
    release: String,
    /// With one or two servers: accept that the API is down for a few seconds.
    #[arg(long)]
    yes: bool,
    /// The SHA-256 of the release's binary, instead of a checksum file. For another CPU architecture,
    /// write arm64=SUM.
    #[arg(long, value_name = "SUM", value_parser = parse_arch_and_sum)]
    sha256: Vec<(String, String)>,
    /// Do not try the release in a sandbox first.
    #[arg(long)]
    no_rehearsal: bool,
    /// Check the upgrade and try the release in a sandbox, but do not start the upgrade.
    #[arg(long, conflicts_with = "no_rehearsal")]
    dry_run: bool,
    #[command(flatten)]
    wait: Wait,
}

/// Reads `SUM` or `ARCH=SUM`.
fn parse_arch_and_sum(text: &str) -> anyhow::Result<(String, String)> {
    let here = Arch::here().map(|arch| arch.to_string()).unwrap_or_default();
    let (arch, sum) = text.split_once('=').unwrap_or((&here, text));
    if ![Arch::Amd64, Arch::Arm64, Arch::Arm].iter().any(|known| known.to_string() == arch) {
        bail!("the architecture before = must be amd64, arm64 or arm");
    }
    let sum = Sha256::parse(sum).context("a SHA-256 has 64 hexadecimal digits")?;
    Ok((arch.to_owned(), sum.to_string()))
}

pub(super) fn upgrade(ctx: &Invocation, command: Option<UpgradeCommand>) -> anyhow::Result<u8> {
    match command {
        Some(UpgradeCommand::K3s(args)) => k3s(ctx, &args),
        Some(UpgradeCommand::Muster { files, wait }) => self_upgrade::begin(ctx, &files, wait),
        Some(UpgradeCommand::Cancel) => cancel::cancel(ctx),
        None => show(ctx),
    }
}

/// The rules that concern upgrades and restarts. `muster upgrade` shows only these.
const UPGRADE_RULES: &[Rule] = &[
    Rule::MusterUpgrade,
    Rule::MusterUpgradeHalted,
    Rule::MusterUpgradeSkipped,
    Rule::RebootDue,
    Rule::RebootHeld,
    Rule::RebootOverdue,
    Rule::Rebooting,
    Rule::K3sUpgrade,
    Rule::K3sUpgradeHalted,
    Rule::K3sImagesMissing,
    Rule::MachineUnwell,
    Rule::K3sUpgradeRefused,
    Rule::K3sUpgradeWaits,
    Rule::K3sVersionOverruled,
    Rule::K3sSettingsChanged,
    Rule::K3sUnavailable,
    Rule::FetchingK3s,
];

/// One machine in the JSON output. `runs` and `next` are its running and its downloaded k3s. `version` is its
/// Muster, and `muster` the progress of Muster's upgrade.
#[derive(Debug, Serialize)]
struct UpgradeRow<'a> {
    name: &'a str,
    role: Role,
    runs: Option<&'a str>,
    next: Option<&'a str>,
    muster: Option<&'a MusterProgress>,
    version: Option<&'a str>,
}

fn machines(status: &Status) -> Vec<UpgradeRow<'_>> {
    let own = UpgradeRow {
        name: &status.node.name,
        role: status.node.role,
        runs: Some(&*status.k3s.version),
        next: status.k3s.next.as_deref(),
        muster: status.wanted.muster.as_ref(),
        version: Some(&status.version),
    };
    let others = status.peers.iter().filter(|peer| peer.live).map(|peer| UpgradeRow {
        name: &peer.name,
        role: peer.role,
        runs: peer.k3s_version.as_deref(),
        next: peer.k3s_next.as_deref(),
        muster: peer.muster.as_deref(),
        version: peer.version.as_deref(),
    });
    let mut all: Vec<UpgradeRow> = std::iter::once(own).chain(others).collect();
    all.retain(|machine| matches!(machine.role, Role::Server | Role::Agent));
    all.sort_by_key(|machine| (machine.role != Role::Server, machine.name));
    all
}

const SEE_PROGRESS: &str = "To see the progress: muster upgrade";
/// How long all machines must stay ready before an upgrade counts as done. A single report is not enough, because it
/// may date from just before a machine's restart.
const SETTLE_PERIOD: Duration = Duration::from_secs(8);

/// The newest request to upgrade k3s: the one in the status, or a pending one on disk, which only root can read.
fn read_k3s_request(ctx: &Invocation, status: &Status) -> Option<Upgrade> {
    let is_for_this_cluster = |request: &Upgrade| {
        status.certificate.as_ref().is_some_and(|certificate| certificate.cluster_id == request.cluster)
    };
    let pending = requests::read::<Upgrade>(&ctx.state_dir())
        .assume_absent("Muster's service ignores an unreadable request, too")
        .filter(is_for_this_cluster);
    pending.max(status.wanted.k3s.clone())
}

/// The k3s release that the cluster is moving to: one that a server has downloaded, or else the newest of those
/// requested or running. The servers are consulted because an agent does not know the request.
fn target(machines: &[StatusPeer], request: Option<&Upgrade>) -> Option<String> {
    let servers = || machines.iter().filter(|machine| machine.role == Role::Server);
    let staged = servers().find_map(|machine| machine.k3s_next.clone());
    let newest = servers()
        .filter_map(|machine| machine.k3s_version.clone())
        .max_by_key(|release| Release::parse(release));
    // Taking the maximum ignores an old request if the servers already run a newer release.
    let requested = request.map(|request| request.release.clone());
    staged.or(requested.into_iter().chain(newest).max_by_key(|release| Release::parse(release)))
}

/// One row for each machine, followed by a summary of the upgrades.
fn table(status: &Status, request: Option<&Upgrade>) -> String {
    let machines = awaited_machines(status);
    let target = target(&machines, request);

    let mut rows = vec![["MACHINE", "ROLE", "K3S", "DOWNLOADED", "MUSTER", "UPGRADE"].map(str::to_owned)];
    rows.extend(machines.iter().map(|machine| table_row(machine, target.as_deref())));
    let mut text = columns(&rows);

    let muster_summary = describe_muster_upgrade(&machines);
    if let Some(release) = &target {
        let is_done = |machine: &&StatusPeer| describe_k3s_step(machine, release).stage == Stage::Done;
        let done = machines.iter().filter(is_done).count();
        let all = machines.len();
        if done < all {
            text.push_str(&format!("\nReady with k3s {release}: {done} of {all} machines.\n"));
        } else if muster_summary.is_none() {
            // "Done" would mislead while Muster's own upgrade is under way.
            text.push_str(&format!("\nDone: every machine runs k3s {release}.\n"));
        }
    }
    text + &muster_summary.unwrap_or_default()
}

fn table_row(machine: &StatusPeer, k3s_target: Option<&str>) -> [String; 6] {
    let k3s_step = k3s_target.map(|release| describe_k3s_step(machine, release));
    let mut notes = Vec::new();
    if let Some(step) = k3s_step.filter(|step| step.stage != Stage::Done) {
        notes.push(step.note);
    }
    if let Some(progress) = &machine.muster {
        notes.push(progress.to_string());
    }
    let notes = notes.join("; ");

    let cell = |text: Option<&str>| brief(text.unwrap_or("-"));
    [
        machine.name.clone(),
        machine.role_word().to_owned(),
        cell(machine.k3s_version.as_deref()),
        cell(machine.k3s_next.as_deref()),
        cell(machine.version.as_deref()),
        brief(if notes.is_empty() { "-" } else { notes.as_str() }),
    ]
}

/// `None` unless an upgrade of Muster is under way.
fn describe_muster_upgrade(machines: &[StatusPeer]) -> Option<String> {
    let newest = machines.iter().filter_map(|machine| Some(&machine.muster.as_ref()?.release)).max()?;
    let count = |stage| list_at_stage(machines, newest, stage).len();
    let done = count(MusterStage::Done);
    let all = machines.len();
    let is_under_way = !newest.is_cancellation() && done + count(MusterStage::Skipped) < all;
    is_under_way.then(|| format!("\nReady with Muster {}: {done} of {all} machines.\n", newest.version))
}

fn show(ctx: &Invocation) -> anyhow::Result<u8> {
    let status = &ctx.status()?;
    let reasons: Vec<&Why> =
        status.why.iter().chain(&status.host).filter(|why| why.has_any_rule(UPGRADE_RULES)).collect();
    let wanted = read_k3s_request(ctx, status);
    if ctx.json {
        print_json(&serde_json::json!({ "wanted": wanted, "machines": machines(status), "why": reasons }))?;
        return Ok(DONE);
    }
    print!("{}", terminal::screen::fit_to_terminal(&table(status, wanted.as_ref())));
    for why in reasons {
        paragraph!("{}: {}\n  next: {}", why.rule, why.detail, why.next);
    }
    Ok(DONE)
}

/// `muster upgrade k3s`: checks the release, rehearses it in a sandbox, takes a backup, and submits the request.
fn k3s(ctx: &Invocation, args: &K3sArgs) -> anyhow::Result<u8> {
    let release = args.release.as_str();
    let sums = BTreeMap::from_iter(args.sha256.iter().cloned());
    reserve_stdout(ctx);
    let here = ServingServer::here(ctx, "muster upgrade k3s")?;
    let ServingServer { settings, record, status, .. } = &here;
    require_admission(status, Operation::UpgradeK3s)?;

    // The settings for the new release, without the configured checksum, which pins the configured release.
    let unpinned = K3sSettings { version: release.to_owned(), sha256: None, ..settings.k3s.clone() };
    let preconditions = gather_preconditions(status, &settings.k3s, release, &unpinned, &sums);
    let already_runs_on_a_server = preconditions.running_releases.contains(&release);
    preconditions.check().map_err(|cause| anyhow::anyhow!("{cause}. Nothing was changed"))?;
    gateway_api::check(ctx, &settings.k3s, &preconditions)?;
    hosts::check(status, release)?;

    let sum_flags: Vec<String> = sums.iter().map(|(arch, sum)| format!(" --sha256 {arch}={sum}")).collect();
    let command_to_repeat = format!("muster upgrade k3s {release}{}", sum_flags.concat());
    if !args.dry_run && !here.may_restart(args.yes, &command_to_repeat) {
        return Ok(FAILED);
    }

    // A dry run still tests a halted upgrade, because the release may have failed on another machine's flags.
    let runs_everywhere = machines(status).iter().all(|machine| machine.runs == Some(release));
    let is_proven = if args.dry_run { runs_everywhere } else { already_runs_on_a_server };
    if !args.no_rehearsal && !is_proven {
        let given_sum = Arch::here().and_then(|arch| sums.get(&arch.to_string()));
        let is_configured_release = settings.k3s.version == release;
        let configured_sum = if is_configured_release { settings.k3s.sha256.as_ref() } else { None };
        let sha256 = configured_sum.or(given_sum).cloned();
        let purpose = if args.dry_run { Purpose::DryRun } else { Purpose::BeforeChange };
        rehearse_release(ctx, settings, &K3sSettings { sha256, ..unpinned }, purpose)?;
    }
    if args.dry_run {
        let consent = if here.restart_stops_api() { " --yes" } else { "" };
        println!("Muster would accept this upgrade. Nothing was changed.");
        println!("To begin: {command_to_repeat}{consent}");
        return Ok(DONE);
    }
    here.back_up()?;

    let number = record.wanted_upgrade().map_or(0, |wanted| wanted.number) + 1;
    let outage = here.restart_stops_api();
    let upgrade = Upgrade { outage, sums, ..Upgrade::new(number, release, here.cluster.clone()) };
    order_k3s_upgrade(ctx, &settings.state_dir, release, &upgrade, args.wait)
}

/// `configured` has the present settings, and `unpinned` those for the new release.
fn gather_preconditions<'a>(
    status: &'a Status,
    configured: &'a K3sSettings,
    release: &'a str,
    unpinned: &K3sSettings,
    sums: &BTreeMap<String, String>,
) -> K3sUpgrade<'a> {
    let servers = machines(status).into_iter().filter(|machine| machine.role == Role::Server);
    let has_only_configured_sum = configured.sha256.is_some() && sums.is_empty();
    K3sUpgrade {
        release,
        configured_release: configured.is_version_explicit.then_some(configured.version.as_str()),
        running_releases: servers.filter_map(|machine| machine.runs).collect(),
        pinned_release: has_only_configured_sum.then_some(configured.version.as_str()),
        mirror: list_self_verified_mirrors(unpinned).first().map(ToString::to_string),
    }
}

/// Submits the request, follows it for as long as `wait` says, and returns the exit code.
fn order_k3s_upgrade(
    ctx: &Invocation,
    state_dir: &Path,
    release: &str,
    upgrade: &Upgrade,
    wait: Wait,
) -> anyhow::Result<u8> {
    requests::submit(state_dir, upgrade)?;
    paragraph!("Every server gets {release} now. Then they restart one at a time, and the agents follow.");
    println!("To withdraw the request: muster upgrade --cancel");
    follow_k3s_upgrade(ctx, upgrade, wait)
}

pub(super) fn follow_k3s_upgrade(ctx: &Invocation, upgrade: &Upgrade, wait: Wait) -> anyhow::Result<u8> {
    let release = &upgrade.release;
    let follow = Follow { wait, settle_time: SETTLE_PERIOD, ..Follow::default() };
    let ticket = Ticket::UpgradeK3s(upgrade.clone());
    let answer = follow_with_ticket(ctx, follow, &ticket, &mut |status| read_k3s_upgrade(status, upgrade))?;
    Ok(answer.conclude(&format!("Done: every machine that answers runs k3s {release}."), SEE_PROGRESS))
}

#[cfg(test)]
mod tests {
    use muster_core::status::testing::cluster;
    use muster_core::types::{ClusterId, Phase};

    use super::*;

    const NEW: &str = "v1.37.3+k3s1";

    fn is_done(status: &Status) -> bool {
        let order = Upgrade::new(1, NEW, ClusterId::from_digest(&[1; 32]));
        read_k3s_upgrade(status, &order).state == muster_core::order::State::Done
    }

    #[test]
    fn an_agent_sees_the_upgrade_on_the_servers() {
        let mut status = cluster();
        status.peers[0].k3s_version = Some(NEW.to_owned());
        assert!(table(&status, None).ends_with("Ready with k3s v1.37.3+k3s1: 1 of 4 machines.\n"));
    }

    #[test]
    fn a_request_is_shown_before_any_machine_has_acted_on_it() {
        let request = Upgrade::new(1, NEW, ClusterId::from_digest(&[1; 32]));
        assert!(
            table(&cluster(), Some(&request)).ends_with("Ready with k3s v1.37.3+k3s1: 0 of 4 machines.\n")
        );
    }

    #[test]
    fn a_machine_that_still_starts_is_not_upgraded() {
        let mut status = cluster();
        status.k3s.version = NEW.to_owned();
        status.peers.iter_mut().for_each(|peer| peer.k3s_version = Some(NEW.to_owned()));
        assert!(table(&status, None).contains("Done: "));
        assert!(is_done(&status));
        status.peers[1].phase = Phase::Degraded;
        assert!(table(&status, None).contains("k3s is starting") && !is_done(&status));
    }

    #[test]
    fn an_upgrade_is_not_done_while_a_machine_may_still_go_back() {
        let mut status = cluster();
        (status.k3s.version, status.k3s.unhealthy) = (NEW.to_owned(), true);
        status.peers.iter_mut().for_each(|peer| peer.k3s_version = Some(NEW.to_owned()));
        assert!(table(&status, None).contains("checks that k3s works"));
        assert!(!is_done(&status));
    }

    #[test]
    fn a_sum_is_for_this_processor_unless_it_names_another() {
        let digits = "ab".repeat(32);
        assert_eq!(parse_arch_and_sum(&digits).unwrap(), (Arch::here().unwrap().to_string(), digits.clone()));
        assert_eq!(parse_arch_and_sum(&format!("arm={digits}")).unwrap(), ("arm".to_owned(), digits.clone()));
        assert!(parse_arch_and_sum("abc").is_err() && parse_arch_and_sum(&format!("x86={digits}")).is_err());
    }

    #[test]
    fn nothing_is_done_while_a_machine_lacks_the_new_muster() {
        let (id, sums) = (ClusterId::from_digest(&[1; 32]), BTreeMap::new());
        let release =
            muster_core::types::MusterRelease { number: 1, version: "9.0.0".to_owned(), cluster: id, sums };
        let done = release.into_progress(MusterStage::Done, "");

        let mut status = cluster();
        status.wanted.muster = Some(done.clone());
        let shown = table(&status, None);
        assert!(
            shown.ends_with("Ready with Muster 9.0.0: 1 of 4 machines.\n") && !shown.contains("Done"),
            "{shown}"
        );

        status.peers.iter_mut().for_each(|peer| peer.muster = Some(Box::new(done.clone())));
        assert!(table(&status, None).contains("Done: "));
    }
}
