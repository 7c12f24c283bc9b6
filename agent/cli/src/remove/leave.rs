//! `muster leave`: asks Muster's service to drain this machine and take it out of the cluster. It can also
//! take that request back, and leave when the machine is powered off.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use muster_client::cli::context::{Invocation, exit_unconfirmed};
use muster_client::cli::order::ticket::Ticket;
use muster_client::cli::order::{
    Answer, Follow, Wait, follow_with_ticket, reserve_stdout, submit_and_follow,
};
use muster_client::cli::{DONE, FAILED, read_ledger_in, runtime};
use muster_core::decide::heal::LeaveRequest;
use muster_core::gossip::Role;
use muster_core::ledger::Data;
use muster_core::order::leave::LeaveOrder;
use muster_core::types::{Known, Rule, brief};
use muster_sys::edge::{clock, exec, fs};

use crate::local_k3s::LocalK3s;
use crate::uninstall::installed::VOLUMES;
use muster_daemon::engine::requests;

const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a machine that shuts down may take to leave. It is less than the unit's own timeout.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(220);

/// Leaves the cluster if systemd is about to power off or halt. It keeps trying until `LEAVE_TIMEOUT`, because an
/// obstacle often clears once another server has left or joined.
pub(crate) fn leave_on_poweroff(ctx: &Invocation) -> anyhow::Result<u8> {
    reserve_stdout(ctx);
    let jobs = runtime()?
        .block_on(exec::run("systemctl", &["list-jobs", "--no-legend", "--plain"], SYSTEMD_TIMEOUT))
        .context("ask systemd what it is about to do")?;
    if !is_powering_off(&jobs.stdout) {
        println!("this machine is not being powered off: it stays a member");
        return Ok(DONE);
    }
    // Fail now if Muster does not run: no service starts during a shutdown, so the request would get no answer.
    ctx.status()?;

    let request = LeaveRequest::unattended("powered off");
    let mut order = LeaveOrder::new(&request);
    let follow = Follow { timeout: Some(LEAVE_TIMEOUT), is_unattended: true, ..Follow::default() };
    // The request does not survive a reboot, so a machine that is powered on again rejoins.
    let submit = || requests::submit_for_this_boot(&ctx.run_dir(), &request);
    let answer = submit_and_follow(ctx, follow, submit, |status| order.read_here(status))?;

    if answer.is_done() {
        println!("this machine has left the cluster");
        return Ok(DONE);
    }
    match answer.receipt.state.blocker() {
        Some(blocker) => println!("this machine goes down as a member: {}", blocker.detail),
        None => println!(
            "this machine goes down as a member: it was not out of the cluster after {} s",
            LEAVE_TIMEOUT.as_secs()
        ),
    }
    Ok(FAILED)
}

/// Whether the output of `systemctl list-jobs` (ID, unit, type) shows a poweroff or a halt, rather than a reboot.
fn is_powering_off(jobs: &str) -> bool {
    let starts = |unit: &str| {
        jobs.lines().any(|line| {
            let mut words = line.split_whitespace().skip(1);
            words.next() == Some(unit) && words.next() == Some("start")
        })
    };
    starts("poweroff.target") || starts("halt.target")
}

pub(crate) fn cancel(ctx: &Invocation) -> anyhow::Result<u8> {
    if let Ok(status) = ctx.status()
        && status.notes.iter().any(|why| why.rule == Rule::MachineRemoved)
    {
        bail!(
            "this machine was removed from the cluster. Nothing was changed. First, on a server: muster remove {} \
             --cancel. If that is done, try again in a few seconds",
            status.node.name
        );
    }
    if requests::withdraw::<LeaveRequest>(&ctx.state_dir())? {
        println!(
            "Taken back. This machine remains a member, or joins again by itself. To follow it: muster why"
        );
    } else {
        println!("this machine was not told to leave, so there is nothing to take back");
    }
    Ok(DONE)
}

pub(crate) fn leave(
    ctx: &Invocation,
    reason: &str,
    ignores_budgets: bool,
    yes: bool,
    wait: Wait,
) -> anyhow::Result<u8> {
    reserve_stdout(ctx);
    let state_dir = ctx.state_dir();
    let record = read_ledger_in(&state_dir)?;
    match &record.data {
        Data::Member { role: Role::Server, .. } => {
            // A machine can leave even with broken settings.
            let has_external_database =
                ctx.load().is_ok_and(|loaded| loaded.settings.k3s.datastore.is_some());
            let servers = record.voters.len();
            if has_external_database {
                println!("This machine is a server.");
                println!("It is drained, its Node is removed, then k3s is stopped here.");
                println!("It stays if there is no other server. To see that: muster why.");
            } else if servers <= 1 {
                println!("This machine is the only server. It stays until another server has joined.");
            } else {
                println!("This machine is one of {servers} servers; {} would be left.", servers - 1);
                println!("It is drained, its etcd member is removed, then k3s is stopped here.");
                println!("It stays if the cluster would lose its quorum. To see that: muster why.");
            }
        }
        Data::Member { .. } => {
            println!("This machine is an agent. It is drained, then k3s is stopped here.")
        }
        _ => println!("This machine is in no cluster now; it will not join one."),
    }
    let (paths, _) = ctx.local_k3s();
    print_local_volumes(&paths.data_dir, "stay on this machine. Their pods cannot run elsewhere");
    if !yes {
        return Ok(exit_unconfirmed());
    }

    let request = LeaveRequest::by_person(reason.trim(), ignores_budgets, clock::wall_seconds());
    requests::submit(&state_dir, &request)?;
    let answer = follow_leave(ctx, request, wait)?;
    if answer.is_done() && matches!(record.data, Data::Member { role: Role::Agent, .. }) {
        println!("To delete its Node, on a server: muster remove {}", ctx.status()?.node.name);
    }
    Ok(answer.code)
}

/// Follows this machine's order to leave, and prints how it has ended.
pub(crate) fn follow_leave(ctx: &Invocation, request: LeaveRequest, wait: Wait) -> anyhow::Result<Answer> {
    let mut order = LeaveOrder::new(&request);
    let follow = Follow { wait, ..Follow::default() };
    let answer =
        follow_with_ticket(ctx, follow, &Ticket::Leave(request), &mut |status| order.read_here(status))?;
    answer.conclude(
        "This machine has left. To join again: muster leave --cancel",
        "Muster carries it out. To follow it: muster why. To take it back: muster leave --cancel",
    );
    Ok(answer)
}

/// Orders this machine to leave, and to stay out across reboots.
pub(crate) fn order_to_leave(
    ctx: &Invocation,
    request: &LeaveRequest,
    follow: Follow,
) -> anyhow::Result<Answer> {
    let mut order = LeaveOrder::new(request);
    let submit = || requests::submit(&ctx.state_dir(), request);
    submit_and_follow(ctx, follow, submit, |status| order.read_here(status))
}

/// Lists the local volumes here. `fate` completes the sentence "These local volumes ...".
pub(crate) fn print_local_volumes(data_dir: &Path, fate: &str) {
    let directory = data_dir.join(VOLUMES);
    match fs::known_names(&directory) {
        Known::Yes(names) if !names.is_empty() => {
            paragraph!("These local volumes in {} {fate}:", directory.display());
            names.iter().for_each(|name| println!("  {}", claim_of(name)));
        }
        Known::Yes(_) | Known::Absent => {}
        Known::Unknown(unread) => paragraph!("Muster {unread}. Any local volumes there {fate}."),
    }
}

/// Turns the name that k3s gives a volume's directory, `VOLUME_NAMESPACE_CLAIM`, into `NAMESPACE/CLAIM`.
fn claim_of(directory: &str) -> String {
    brief(&directory.split_once('_').map_or(directory, |(_, claim)| claim).replacen('_', "/", 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_volume_is_named_by_its_claim() {
        assert_eq!(claim_of("pvc-1f2e_shop_data-db-0"), "shop/data-db-0");
        assert_eq!(claim_of("other"), "other");
    }

    #[test]
    fn only_a_machine_that_does_not_start_again_leaves() {
        let jobs = |target: &str| {
            format!(
                "  1 {target} start waiting\n 12 muster-leave.service stop running\n 13 k3s.service stop waiting\n"
            )
        };
        assert!(is_powering_off(&jobs("poweroff.target")) && is_powering_off(&jobs("halt.target")));
        for target in ["reboot.target", "kexec.target", "soft-reboot.target", "rescue.target"] {
            assert!(!is_powering_off(&jobs(target)), "{target}");
        }
        assert!(!is_powering_off("7 poweroff.target stop waiting"));
        assert!(!is_powering_off("No jobs running.\n"));
    }
}
