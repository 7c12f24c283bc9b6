//! `muster recover` and `muster fold`. Both show the evidence and the possible loss, and then write a request that
//! Muster's service carries out.
//!
//! A recovery rebuilds etcd from one server, the survivor, after the quorum is lost. A fold ends a split into two
//! clusters: this machine gives up its side and joins the other.

mod alone;
mod args;
mod copy;
pub(super) mod destroyed;
mod other_cluster;
mod restore;
mod setup;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use muster_client::cli::context::{Invocation, exit_unconfirmed};
use muster_client::cli::order::ticket::Ticket;
use muster_client::cli::order::{Follow, Wait, follow_with_ticket, reserve_stdout};
use muster_client::cli::{DONE, FAILED, read_ledger_in, runtime, status};
use muster_config::Flags;
use muster_core::decide::admission::Operation;
use muster_core::decide::heal::quorum::majority;
use muster_core::decide::recover::{FoldRequest, RecoverRequest, RecoveryPreview};
use muster_core::gossip::Role;
use muster_core::k3s::K3sRole;
use muster_core::ledger::{Data, Record};
use muster_core::order::check::own::{RecoverySource, disputes_recovery_as_voter};
use muster_core::order::recover::{read_fold, read_recovery};
use muster_core::status::{Status, StatusPeer};
use muster_core::types::recovery::recovery_number;
use muster_core::types::{Known, yes_or_no};
use muster_k3s::Paths;
use muster_k3s::data::reset::wal;
use muster_kube::KubeApi;
use muster_kube::counts::Kind;
use muster_sys::edge::http::Http;
use muster_sys::edge::{clock, fs};

pub(super) use self::args::RecoverArgs;
use super::backup;
use super::backup::local::{is_file_path, read_backup_header};
use super::rollout::require_admission;
use crate::local_k3s::LocalK3s;
use muster_daemon::engine::requests;

/// How long `muster fold` waits to see the target machine in gossip.
const PEER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const ONLY_SHOWN: &str = "the file's details are only printed, and no decision depends on them";

pub(super) fn recover(ctx: &Invocation, args: RecoverArgs) -> anyhow::Result<u8> {
    if args.yes {
        reserve_stdout(ctx);
    }
    // If the cluster has a quorum, `--destroyed` only needs to free the pods of the destroyed machines. Without a
    // quorum, `free_pods` returns `None`, and a full recovery follows.
    let only_names_destroyed = !args.destroyed.is_empty() && args.survivor.is_none() && !args.may_return;
    if only_names_destroyed && let Some(code) = destroyed::free_pods(ctx, &args)? {
        return Ok(code);
    }
    // Refuse if the cluster is in an external database. Invalid settings are ignored, so they block no recovery.
    if let Some(cause) = ctx.load().ok().and_then(|loaded| backup::refusal_if_external(&loaded.settings)) {
        bail!(cause);
    }
    if let Some(file) = args.from.as_deref().filter(|from| is_file_path(from)) {
        let header = read_backup_header(Path::new(file)).map_err(alone::add_nothing_changed)?;
        if !alone::is_server_of(ctx, &header)? {
            return alone::restore(ctx, &args, Path::new(file));
        }
        // `--token-file` is ignored, because a server already has the token of its own cluster.
        let flags = Flags { token_file: None, ..ctx.flags.clone() };
        return recover_here(&ctx.local(flags, ctx.json), &args);
    }
    recover_here(ctx, &args)
}

/// Recovers on a machine on which Muster runs: from a backup, or from this server's own etcd data.
fn recover_here(ctx: &Invocation, args: &RecoverArgs) -> anyhow::Result<u8> {
    let state_dir = ctx.state_dir();
    let record = read_ledger_in(&state_dir)?;
    let status = ctx.status()?;
    status::warn_if_old(&status);
    match RecoverySource::of(&record, &status, args.from.as_deref()).map_err(anyhow::Error::msg)? {
        RecoverySource::UnderWay(number) => {
            println!("Recovery {number} is under way on this machine: muster why");
            return Ok(DONE);
        }
        RecoverySource::AllLost(backup) => return restore::after_total_loss(ctx, backup, args, &record),
        RecoverySource::Backup(backup) => {
            require_admission(&status, Operation::Recover)?;
            return restore::roll_back_cluster(ctx, backup, args, &record, &status);
        }
        RecoverySource::OwnData => {}
    }
    if let Some(certificate) = &record.certificate {
        paragraph!(
            "Cluster {}, created by {}; recoveries so far: {}.",
            certificate.cluster_id.short(),
            certificate.founder_name,
            recovery_number(record.recovery.as_ref())
        );
    }
    let (paths, _) = ctx.local_k3s();
    print_voters(&status);
    print_local_data(&paths);
    rebuild_etcd(ctx, args, &record, status)
}

/// Prints the service's preview of the recovery. If confirmed, asks the service to make this server the survivor.
///
/// The checks here only refuse early: the service checks admission and the lost quorum itself before it resets etcd.
/// So the request is also submitted if the status has no preview, as when the service could not start up.
fn rebuild_etcd(ctx: &Invocation, args: &RecoverArgs, record: &Record, status: Status) -> anyhow::Result<u8> {
    let own_name = &status.node.name;
    let voters = &status.k3s.voters;
    let destroyed: BTreeSet<String> = args.destroyed.iter().cloned().collect();
    if let Some(non_voter) = destroyed.iter().find(|name| !voters.contains_key(*name)) {
        bail!("--destroyed {non_voter}: the voters are {}", join_names(voters));
    }

    let preview = status.against.as_ref().and_then(|judgement| judgement.recovery.as_ref());
    if disputes_recovery_as_voter(&status) {
        // This server still has a quorum, so the request only voids another server's recovery. That stops no k3s and
        // moves no data, and the service accepts it without admission.
        paragraph!(
            "\nAnother cluster claims to be this one: see muster why. The cluster that runs here stays as \
             it is, and earlier recoveries are void. No data is moved, here or elsewhere."
        );
    } else if let Some(preview) = preview {
        require_admission(&status, Operation::Recover)?;
        if let Some(obstacle) = preview.against(&destroyed, args.may_return) {
            println!("\nNothing was changed: {obstacle}.");
            return Ok(FAILED);
        }
        print_plan(preview, voters.len(), &destroyed);
    }

    if let Some(survivor) = &args.survivor
        && survivor != own_name
    {
        bail!("--survivor {survivor}: this machine is {own_name}; run it there");
    }
    let is_confirmed = args.survivor.is_some() && args.yes;
    if !is_confirmed {
        println!("\nNothing was done. To do it: {}", confirming_command(own_name, args));
        return Ok(FAILED);
    }

    let request = RecoverRequest {
        after: recovery_number(record.recovery.as_ref()),
        survivor: own_name.clone(),
        reason: args.reason.trim().to_owned(),
        destroyed,
        may_return: args.may_return,
        restores: None,
        asked_unix: clock::wall_seconds(),
    };
    requests::submit(&ctx.state_dir(), &request)?;
    println!("\nMuster is starting the recovery, and cancels it if a server becomes healthy again.");
    follow_recovery(ctx, args.wait, request.after)
}

/// Follows the new recovery, if the operator waits for it. `after` is the number of the previous recovery.
pub(super) fn follow_recovery(ctx: &Invocation, wait: Wait, after: u64) -> anyhow::Result<u8> {
    let state_dir = ctx.state_dir();
    let follow = Follow { wait, ..Follow::default() };
    let answer = follow_with_ticket(ctx, follow, &Ticket::Recover { after }, &mut |status| {
        // The service writes the ledger, then deletes the request. Reading in the opposite order cannot miss both.
        let is_requested = !requests::read::<RecoverRequest>(&state_dir).is_absent();
        read_recovery(status, read_ledger_in(&state_dir).ok().as_ref(), after, is_requested)
    })?;
    Ok(answer
        .conclude("Done: the cluster is available. To check it: muster status", "To follow it: muster why"))
}

fn confirming_command(survivor: &str, args: &RecoverArgs) -> String {
    let names = args.destroyed.join(",");
    let destroyed = if args.destroyed.is_empty() { String::new() } else { format!(" --destroyed {names}") };
    let may_return = if args.may_return { " --although-they-may-return" } else { "" };
    format!("muster recover --survivor {survivor}{destroyed}{may_return} --yes")
}

fn print_plan(preview: &RecoveryPreview, voters: usize, destroyed: &BTreeSet<String>) {
    let RecoveryPreview { silent, living, newest: has_newest_log, .. } = preview;
    for (name, (was, now)) in &preview.moved {
        paragraph!("{name} has a new address: it was {was} and is {now}. etcd looks for it at the old one.");
    }
    // Every acknowledged write is on a majority, so the newest log among a majority has all of those writes.
    let live_voters = voters.saturating_sub(silent.len());
    if *has_newest_log && live_voters >= majority(voters) {
        paragraph!(
            "\nWhat is lost: nothing that the cluster acknowledged. Of the {live_voters} voters that are alive, none has newer data than this one."
        );
    } else {
        let names: Vec<&str> = silent.iter().chain(living).map(String::as_str).collect();
        let who = if names.is_empty() { "the other servers".to_owned() } else { names.join(", ") };
        paragraph!("\nWhat is lost: everything that {who} wrote and this server's log does not hold.");
    }
    paragraph!("The others' data is moved aside on their own disks, not deleted, and never used again.");
    println!("What happens, in this order:");
    println!("  1  live servers are informed and move their data aside; k3s stops here");
    println!(
        "  2  the snapshots are copied aside; k3s server --cluster-reset makes etcd a cluster of this server alone"
    );
    println!("  3  k3s starts; once it is ready, the others join one at a time");
    println!("Agents and their pods keep running.");
    if silent.iter().any(|name| !destroyed.contains(name)) {
        paragraph!(
            "If most of the old servers start again without reaching this machine, they run the old cluster, and you have two. Keep them off, or start them one at a time where they reach this machine."
        );
    }
}

fn join_names(voters: &BTreeMap<String, IpAddr>) -> String {
    voters.keys().map(String::as_str).collect::<Vec<_>>().join(", ")
}

/// Prints the state of each voter, which the operator needs to choose the survivor.
fn print_voters(status: &Status) {
    let count = status.k3s.voters.len();
    paragraph!("Voters last listed here: {count}; {} of them are needed for any write.", majority(count));
    for (name, address) in &status.k3s.voters {
        // Several gossip identities may share a name. Prefer a live one, then one that was heard at all.
        let namesakes = status.peers.iter().filter(|peer| peer.name == *name);
        let peer = namesakes.max_by_key(|peer| (peer.live, peer.silent_seconds.is_some()));
        let description = match peer {
            _ if *name == status.node.name => {
                format!("this machine; healthy etcd member: {}", yes_or_no(status.k3s.voter, "unknown"))
            }
            Some(peer) if peer.live && peer.role == Role::Server => {
                let votes = yes_or_no(peer.voter, "unknown");
                format!("reachable; healthy etcd member: {votes}; it says {:?}", peer.why)
            }
            Some(peer) if peer.live => "live, but no longer a server".to_owned(),
            Some(peer) => match peer.silent_seconds {
                Some(seconds) => format!("unreachable for {seconds} s"),
                None => "unreachable".to_owned(),
            },
            None => "not seen since Muster started here".to_owned(),
        };
        println!("  {name:<20} {address:<16} {description}");
    }
}

/// Prints how recent this server's etcd data and its newest snapshot are, for comparison with other servers.
fn print_local_data(paths: &Paths) {
    let db = paths.data_dir.join("server/db");
    let newest_log_file = newest_file(&db.join("etcd/member/wal"));
    let size =
        fs::known_metadata(&db.join("etcd/member/snap/db")).map(|data| data.len()).assume_absent(ONLY_SHOWN);
    match (newest_log_file, size) {
        (Some((_, age)), Some(size)) => {
            let end = match wal::read_log_end(&db.join("etcd/member/wal")) {
                Known::Yes(end) => format!("ends with {end}"),
                Known::Absent => "is missing".to_owned(),
                Known::Unknown(unread) => format!("cannot be read ({unread})"),
            };
            paragraph!(
                "Data here: etcd's log {end}; it was last written {age} s ago, and the database has {} MiB. \
                 If another server does not report how far its log reaches, compare these figures there: the \
                 higher term is newer, then the higher entry.",
                size.div_ceil(1 << 20)
            );
        }
        _ => println!("Data here: etcd's files cannot be read completely under {}.", db.display()),
    }
    match newest_file(&db.join("snapshots")) {
        Some((name, age)) => {
            paragraph!("Newest snapshot here: {name}, {age} s old; copied aside before the reset.")
        }
        None => paragraph!(
            "k3s has no snapshots under {}. For Muster's backups: muster backup list",
            db.join("snapshots").display()
        ),
    }
}

/// The newest file of a directory with its age in seconds.
fn newest_file(directory: &Path) -> Option<(String, i64)> {
    let names = fs::known_names(directory);
    let with_mtime = |name: &String| {
        let metadata = fs::known_metadata(&directory.join(name)).assume_absent(ONLY_SHOWN)?;
        Some((metadata.mtime(), name.clone()))
    };
    let (mtime, name) = names.assume_absent(ONLY_SHOWN)?.iter().filter_map(with_mtime).max()?;
    Some((name, clock::wall_seconds().saturating_sub(mtime).max(0)))
}

/// `muster fold`: moves this machine's data aside, and joins the cluster of the server `into` as a new node.
pub(super) fn fold(ctx: &Invocation, into: &str, yes: bool, wait: Wait) -> anyhow::Result<u8> {
    reserve_stdout(ctx);
    let state_dir = ctx.state_dir();
    let record = read_ledger_in(&state_dir)?;
    let status = ctx.status()?;
    status::warn_if_old(&status);
    let Some(certificate) = &record.certificate else {
        bail!("no certificate is known here: this machine is in no cluster; see muster why")
    };
    let Some(peer) = await_live_peer(ctx, status, into)? else {
        let seconds = PEER_TIMEOUT.as_secs();
        bail!("{into} has not answered for {seconds} s. To see which machines answer: muster status")
    };
    println!(
        "This machine belongs to cluster {}, CA {}.",
        certificate.cluster_id.short(),
        certificate.ca_hash.short()
    );
    if record.is_member_server() {
        print_own_side(ctx, &record)?;
    }
    print_fold_plan(&peer);
    if !yes {
        return Ok(exit_unconfirmed());
    }
    let request = FoldRequest { into: peer.address.to_string(), asked_unix: clock::wall_seconds() };
    requests::submit(&state_dir, &request)?;
    follow_fold(ctx, &peer.name, (record.data != Data::None).then_some(record.discarded), wait)
}

/// `discarded` is the ledger's earlier count of how often data was moved aside, or `None` if there is no data to move.
pub(super) fn follow_fold(
    ctx: &Invocation,
    into: &str,
    discarded: Option<u64>,
    wait: Wait,
) -> anyhow::Result<u8> {
    let has_moved =
        || discarded.is_none_or(|before| ctx.read_ledger().is_ok_and(|now| now.discarded > before));
    let ticket = Ticket::Fold { into: into.to_owned(), discarded };
    let answer = follow_with_ticket(ctx, Follow { wait, ..Follow::default() }, &ticket, &mut |status| {
        read_fold(status, into, has_moved())
    })?;
    Ok(answer.conclude(
        &format!("Done: this machine is in the cluster of {into}."),
        "Muster carries it out. To follow it: muster why",
    ))
}

/// Prints the members and the objects of the side that this server gives up.
fn print_own_side(ctx: &Invocation, record: &Record) -> anyhow::Result<()> {
    println!("Members of its side, as last listed here: {}.", join_names(&record.voters));
    let (paths, loopback) = ctx.local_k3s();
    let objects = runtime()?.block_on(count_objects(&paths, loopback));
    println!("What its side has, and the other may not have: {objects}.");
    Ok(())
}

fn print_fold_plan(peer: &StatusPeer) {
    paragraph!(
        "{} at {} stays; its role: {:?}, healthy etcd member: {}.",
        peer.name,
        peer.address,
        peer.role,
        yes_or_no(peer.voter, "unknown")
    );
    paragraph!(
        "k3s is stopped here, its data moved aside, not deleted, and this machine joins through {} as a new node.",
        peer.name
    );
    paragraph!(
        "This happens only if that server proves that it has the same CA. Run this on every machine of this \
         side."
    );
}

/// Waits until the machine `into` is live in gossip, and returns `None` on a timeout. The wait is needed because,
/// after a partition heals, the advice to fold can appear before that machine is heard directly.
fn await_live_peer(ctx: &Invocation, mut status: Status, into: &str) -> anyhow::Result<Option<StatusPeer>> {
    let runtime = runtime()?;
    let began = clock::now();
    loop {
        let waited = clock::now() - began;
        let is_target = |peer: &StatusPeer| peer.name == into || peer.address.to_string() == into;
        if let Some(peer) = status.peers.into_iter().find(|peer| peer.live && is_target(peer)) {
            return Ok(Some(peer));
        }
        if waited >= PEER_TIMEOUT {
            return Ok(None);
        }
        if waited < POLL_INTERVAL {
            let seconds = PEER_TIMEOUT.as_secs();
            paragraph!("{into} is not live in gossip yet. Waiting for it, {seconds} s at most.");
        }
        // The sleep is created inside the async block, because creating it outside a runtime panics.
        runtime.block_on(async { tokio::time::sleep(POLL_INTERVAL).await });
        status = ctx.status()?;
    }
}

/// Counts the namespaces, Nodes and pods on this side of the split, as far as the local API responds.
async fn count_objects(paths: &Paths, loopback: IpAddr) -> String {
    let http = Http::new();
    let at = SocketAddr::new(loopback, 6443);
    let api = match KubeApi::local(&http, K3sRole::Server, paths, at) {
        Known::Yes(api) => api,
        Known::Absent => return "it cannot be asked, there is no admin certificate".to_owned(),
        Known::Unknown(unread) => return unread.to_string(),
    };
    let mut counts = Vec::new();
    for (what, kind) in [("namespaces", Kind::Namespaces), ("nodes", Kind::Nodes), ("pods", Kind::Pods)] {
        counts.push(match api.count(kind, None).await {
            Known::Yes(count) => format!("{count} {what}"),
            Known::Absent => format!("{what}: the API does not answer"),
            Known::Unknown(unread) => format!("{what}: {}", unread.cause),
        });
    }
    counts.join(", ")
}

#[cfg(test)]
mod tests {
    use muster_core::status::parked_status;
    use muster_report::file::{status_path, write_status};

    use super::*;

    #[test]
    fn a_machine_that_is_not_heard_yet_is_waited_for() {
        let run_dir = tempfile::tempdir().unwrap();
        let flags = Flags { run_dir: Some(run_dir.path().display().to_string()), ..Flags::default() };
        let alone = parked_status("lab", "node1", Vec::new(), 0);
        let mut later = alone.clone();
        let node2 = serde_json::json!({
            "id": "2", "name": "node2", "address": "10.0.0.2", "role": "server", "phase": "serving", "voter": true, "ready": true,
            "live": true, "why": "",
        });
        later.peers.push(serde_json::from_value(node2).unwrap());
        write_status(&status_path(run_dir.path()), &later);
        let found = await_live_peer(
            &Invocation { flags, json: false, remote: None, k3s_files: &muster_k3s::settings::K3sOnDisk },
            alone,
            "node2",
        )
        .unwrap();
        assert_eq!(found.map(|peer| peer.name).as_deref(), Some("node2"));
    }
}
