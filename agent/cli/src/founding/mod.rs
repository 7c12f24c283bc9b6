//! `muster founding show`, `annul` and `open`. Founding is the vote by which machines agree to create one cluster.
//! Here, "certificate" means the birth certificate, and a "ballot" identifies an attempt.

pub(super) mod open;

use std::collections::BTreeSet;

use anyhow::bail;
use muster_client::cli::context::Invocation;
use muster_client::cli::order::ticket::Ticket;
use muster_client::cli::order::{Follow, Wait, follow_with_ticket, reserve_stdout};
use muster_client::cli::{DONE, FAILED, print_json, read_ledger_in, status};
use muster_core::decide::AnnulRequest;
use muster_core::decide::founding::annul::Objectors;
use muster_core::founding::Ballot;
use muster_core::ledger::Record;
use muster_core::order::check::own;
use muster_core::order::recover::read_annulment;

use muster_daemon::engine::permission::request_founding;
use muster_daemon::engine::requests;

/// Prints what this machine's ledger says about the founding.
pub(super) fn show(ctx: &Invocation) -> anyhow::Result<u8> {
    let record = ctx.read_ledger()?;
    if ctx.json {
        print_json(&record)?;
        return Ok(DONE);
    }
    println!("era {}", record.era);
    match &record.certificate {
        Some(certificate) => {
            println!("certificate: cluster {}, CA {}", certificate.cluster_id, certificate.ca_hash);
            println!(
                "  founder {} at {} ({})",
                certificate.founder_name,
                certificate.founder_address,
                certificate.founder.short()
            );
            let servers: Vec<&str> = certificate.first_servers.iter().map(|id| id.short()).collect();
            println!("  first servers {}", servers.join(", "));
        }
        None => println!("certificate: none known"),
    }
    let describe_attempt = |ballot: &Ballot| format!("{} of {}", ballot.counter, ballot.node.short());
    let promised = record.register.promised.as_ref().map(describe_attempt);
    println!("agreed to attempt: {}", promised.as_deref().unwrap_or("none"));
    match &record.register.accepted {
        Some(vote) => {
            let attempt = describe_attempt(&vote.ballot);
            println!("approved: {}, in attempt {attempt}", vote.certificate.founder_name)
        }
        None => println!("approved: nothing"),
    }
    // The possible servers that this machine saw in gossip before there was a certificate.
    let heard: Vec<&str> = record.heard.iter().map(|id| id.short()).collect();
    match ctx.load() {
        Ok(loaded) => {
            let max_voters = muster_core::founding::quorum::voter_limit_for(loaded.settings.founders);
            println!("founders heard: {} ({}), safe for at most {max_voters}", heard.len(), heard.join(", "));
        }
        Err(_) => println!("founders heard: {} ({})", heard.len(), heard.join(", ")),
    }
    if let Some(annulment) = &record.annulment {
        println!("era {} was annulled by {}: {}", annulment.era, annulment.by.short(), annulment.reason);
    }
    Ok(DONE)
}

/// Ends the current era, so that the machines create a new cluster. It is refused while any machine may still have
/// the old cluster, other than those that the operator names in `destroyed`.
pub(super) fn annul(
    ctx: &Invocation,
    reason: &str,
    destroyed: Vec<String>,
    yes: bool,
    wait: Wait,
) -> anyhow::Result<u8> {
    reserve_stdout(ctx);
    let state_dir = ctx.state_dir();
    let record = read_ledger_in(&state_dir)?;
    if reason.trim().is_empty() {
        bail!("an annulment needs a reason: it is kept in the ledger of every node");
    }
    print_era(&record);

    let destroyed: BTreeSet<String> = destroyed.into_iter().collect();
    if let Some(objectors) = find_objectors(ctx, &record, &destroyed)? {
        print_refusal(&objectors, &destroyed);
        return Ok(FAILED);
    }
    if !yes {
        println!(
            "This would end era {} on all machines: nobody joins its cluster any more, and they create a new one.",
            record.era
        );
        println!("Do it only if the founder is destroyed. Nothing was changed. To do it, add --yes.");
        return Ok(FAILED);
    }
    // A token may create a cluster only for a limited time, so permit the next era's cluster explicitly.
    let run_dir = ctx.run_dir();
    request_founding(&run_dir, record.era.saturating_add(1), reason.trim(), /* restore */ None)?;
    let request = AnnulRequest { era: record.era, reason: reason.trim().to_owned(), destroyed };
    requests::submit(&state_dir, &request)?;

    follow_annulment(ctx, record.era, wait)
}

pub(super) fn follow_annulment(ctx: &Invocation, era: u64, wait: Wait) -> anyhow::Result<u8> {
    let follow = Follow { wait, ..Follow::default() };
    let answer =
        follow_with_ticket(ctx, follow, &Ticket::Annul { era }, &mut |status| read_annulment(status, era))?;
    Ok(answer.conclude(
        &format!("Era {era} has ended. To see what follows: muster why"),
        &format!("Muster ends era {era} within seconds. To see it: muster why"),
    ))
}

fn print_era(record: &Record) {
    match &record.certificate {
        Some(certificate) => println!(
            "Era {}: cluster {}, created by {} at {}.",
            record.era,
            certificate.cluster_id.short(),
            certificate.founder_name,
            certificate.founder_address
        ),
        None => println!("Era {}: no certificate is known here.", record.era),
    }
}

/// The machines that object to the annulment; `None` if none is known to. Muster's service checks the request too.
fn find_objectors(
    ctx: &Invocation,
    record: &Record,
    destroyed: &BTreeSet<String>,
) -> anyhow::Result<Option<Objectors>> {
    let status = ctx.status();
    let current_status = status.as_ref().ok().and_then(status::current);
    match own::list_annulment_objectors(record, current_status, destroyed) {
        Ok(objectors) => Ok(objectors.filter(|objectors| !objectors.is_nobody())),
        // The check needs a current status. If none could be read, also say why.
        Err(refusal) => match status {
            Err(cause) => Err(cause.context(refusal)),
            Ok(_) => bail!(refusal),
        },
    }
}

fn print_refusal(objectors: &Objectors, destroyed: &BTreeSet<String>) {
    println!("Refused: {objectors}.");
    println!(
        "Nothing was changed. This would create a second cluster next to this one, or an empty one in its place."
    );
    for line in next_steps(objectors, destroyed) {
        println!("{line}");
    }
}

/// Advice for the operator after a refused annulment. `objectors` are the machines that may have the old cluster.
fn next_steps(objectors: &Objectors, destroyed: &BTreeSet<String>) -> Vec<String> {
    let Some(command) = objectors.format_annul_command(destroyed) else {
        // No command can override this refusal, because a live machine has the cluster's data.
        let names = objectors.live.iter().map(String::as_str).collect::<Vec<_>>().join(" and on ");
        let place = if objectors.own { "here".to_owned() } else { format!("on {names}") };
        return vec![format!(
            "Keep that data. If the cluster is not ready, run muster why {place}: it names the next step."
        )];
    };
    let mut steps = Vec::new();
    if !objectors.silent.is_empty() {
        steps.push("Start the unreachable machines: the cluster then continues.".to_owned());
    }
    if !objectors.agents.is_empty() {
        let agents = objectors.agents.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        steps.push(format!(
            "Only if no server of the cluster is left, take its agents out first, which stops their pods. On {agents}: muster leave --yes, and \
             when muster why says left-cluster: muster leave --cancel"
        ));
    }
    steps.push(format!("Only if the disks of all its servers are destroyed, run: {command}"));
    steps
}
