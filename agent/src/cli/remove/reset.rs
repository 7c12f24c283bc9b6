//! `muster reset`: this machine forgets which node it was, and joins as a new one. Its data is moved aside,
//! never deleted.
//!
//! ```text
//! disk, ledger, status --> query the other servers --> judge --> stop Muster and k3s
//!     --> query and judge again --> move --> start Muster
//! ```

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::bail;

use crate::cli::{DONE, FAILED, Invocation, require_root, required, unconfirmed};
use crate::config::{FoundingMode, Settings};
use crate::decide::heal::quorum::majority;
use crate::edge::fs;
use crate::edge::fs::mounts::Mounts;
use crate::edge::http::Http;
use crate::edge::net::netif;
use crate::edge::systemd::{self, Init};
use crate::engine::requests;
use crate::gossip::{Role, WantedRole};
use crate::k3s::config::own;
use crate::k3s::config::spec::{Passwords, server_url};
use crate::k3s::data::data_mounts;
use crate::k3s::data::discard::{self, Rename};
use crate::k3s::facts::ListedMember;
use crate::k3s::supervisor::SupervisorApi;
use crate::k3s::{K3sRole, Paths, TokenFile, TokenForm, probe};
use crate::ledger::{self, Record};
use crate::report::counted;
use crate::types::{CaHash, Datastore, Known, Secret, url_host};

/// How long a service may take to stop; k3s's own unit allows 90 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(95);
/// The file that holds the node's identity. The token, the backups, the log and the host journal stay.
const IDENTITY: &str = "ledger.json";

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ResetArgs {
    /// Do it although this machine may have the only copy of its cluster's data. Only if nobody needs that cluster any more.
    #[arg(long)]
    give_up_cluster: bool,
    /// Do it. Without --yes the command only says what it would do.
    #[arg(long)]
    yes: bool,
}

/// This machine's data of a cluster, and the current responses of that cluster's other servers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ResetFacts {
    /// The cluster's CA. `None` if this machine has no trace of a cluster.
    ca: Option<CaHash>,
    /// Whether a database of the cluster is on this disk, or may be.
    data: bool,
    /// Other servers that present this CA.
    others: BTreeSet<IpAddr>,
    /// The voters of etcd, as those servers list them. `None` if no server listed them, or the lists differ.
    voters: Option<BTreeSet<String>>,
    /// How many of them answered, without this machine.
    alive: usize,
}

/// The reason why this machine must keep its data.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{reason}.\nStart the missing servers, or another machine, and try again. Only if nobody needs that cluster any more: \
     muster {command} --give-up-cluster"
)]
pub(crate) struct Refusal {
    reason: String,
    command: &'static str,
}

/// Checks whether this machine may be reset.
fn judge(seen: &ResetFacts, gives_up: bool) -> Result<(), Refusal> {
    // A machine without cluster data has nothing to lose.
    if gives_up || seen.ca.is_none() && !seen.data {
        return Ok(());
    }
    let reason = match &seen.voters {
        _ if seen.others.is_empty() => {
            "no other server of this machine's cluster answers. This machine may have the only copy of its data, and a new node that \
             hears of no cluster may create a second one"
                .to_owned()
        }
        _ if !seen.data => return Ok(()),
        None => "the other servers do not report whether they have all of the cluster's data".to_owned(),
        Some(voters) if seen.alive < majority(voters.len()) => format!(
            "the cluster has {} that vote. Without this machine {} would be left, which is too few",
            counted(voters.len(), "server"),
            seen.alive
        ),
        Some(_) => return Ok(()),
    };
    Err(Refusal { reason, command: "reset" })
}

/// Whether this machine would create a cluster of its own as soon as it is a new node.
fn founds_alone(settings: &Settings) -> bool {
    settings.founders == 1
        && settings.founding == FoundingMode::Auto
        && settings.role != WantedRole::Agent
        && settings.listed_founders.iter().all(|address| !netif::lacks(*address))
}

/// Reads the facts on disk, and the addresses of the servers to query.
fn read_facts(paths: &Paths, record: Option<&Record>) -> (ResetFacts, BTreeSet<IpAddr>, Option<Secret>) {
    let (disk, config) = (probe::disk(paths), probe::config(paths));
    if config.yes().is_some_and(|config| config.datastore == Datastore::Database) {
        // The cluster is in that database, and a new node finds it there.
        return (ResetFacts::default(), BTreeSet::new(), None);
    }
    let token = config.yes().and_then(|config| fs::known_text(config.token_file.as_ref()?).yes().cloned());
    let pinned = token.as_deref().and_then(|token| match TokenFile::parse(token).form {
        TokenForm::Full { ca, .. } => Some(ca),
        _ => None,
    });
    let certificate = record.and_then(|record| record.certificate.as_ref());
    let ca = disk.ca.yes().cloned().or(pinned).or_else(|| Some(certificate?.ca_hash.clone()));
    let data = !disk.wal.is_absent() || !disk.sqlite.is_absent();
    let mut ask: BTreeSet<IpAddr> =
        record.into_iter().flat_map(|record| record.voters.values().copied()).collect();
    ask.extend(config.yes().and_then(|config| url_host(config.server.as_deref()?).parse::<IpAddr>().ok()));
    (ResetFacts { ca, data, ..ResetFacts::default() }, ask, token.map(|token| TokenFile::password(&token)))
}

/// Queries the other servers, and the servers that they list.
async fn ask(seen: &mut ResetFacts, mut ask: BTreeSet<IpAddr>, password: Option<&Secret>) {
    let Some(ca) = &seen.ca else { return };
    let http = Http::new();
    let api = SupervisorApi::new(&http);
    let (mut asked, mut lists) = (BTreeSet::new(), BTreeSet::new());
    while let Some(address) = ask.pop_first() {
        if !asked.insert(address) || !netif::lacks(address) {
            continue;
        }
        let base = server_url(address);
        let Known::Yes(bundle) = api.cacerts(&base).await else { continue };
        if bundle.hash() != ca {
            continue;
        }
        seen.others.insert(address);
        let Some(password) = password else { continue };
        let Known::Yes(members) = api.members(&base, &bundle, Some(password)).await else { continue };
        let at = |member: &ListedMember| {
            member.peer_urls.iter().find_map(|url| url_host(url).parse::<IpAddr>().ok())
        };
        let voters = || members.iter().filter(|member| !member.is_learner);
        seen.alive += voters().filter(|member| at(member) == Some(address)).count();
        lists.insert(voters().map(|member| member.name.clone()).collect::<BTreeSet<_>>());
        ask.extend(members.iter().filter_map(at));
    }
    seen.voters = lists.pop_first().filter(|_| lists.is_empty());
}

/// The same guard for `muster uninstall`. A machine that `leaves_first` removes its member cleanly, so only
/// the other servers count.
pub(crate) async fn may_uninstall(
    paths: &Paths,
    heard: &BTreeSet<IpAddr>,
    leaves_first: bool,
) -> Result<(), Refusal> {
    let (mut seen, mut whom, password) =
        read_facts(paths, ledger::peek(&paths.state_dir).ok().flatten().as_ref());
    whom.extend(heard);
    ask(&mut seen, whom, password.as_ref()).await;
    seen.data &= !leaves_first;
    judge(&seen, false).map_err(|refusal| Refusal { command: "uninstall", ..refusal })
}

/// The files to move, the database first.
fn moves(paths: &Paths, mounts: &Mounts) -> anyhow::Result<Vec<Rename>> {
    let mut moves = discard::plan(paths, mounts)?;
    let names = fs::known_names(&paths.state_dir).into_result()?.unwrap_or_default();
    let number = (1..).find(|number| !names.contains(&format!("before-reset-{number}"))).unwrap_or(1);
    let aside = paths.state_dir.join(format!("before-reset-{number}"));
    for name in [IDENTITY, data_mounts::FILE]
        .into_iter()
        .chain(requests::FILES.iter().copied())
        .filter(|name| names.iter().any(|one| one == name))
    {
        moves.push(Rename { from: paths.state_dir.join(name), to: aside.join(name) });
    }
    Ok(moves)
}

pub(crate) async fn reset(ctx: &Invocation, args: ResetArgs) -> anyhow::Result<u8> {
    require_root("muster reset changes this machine")?;
    // A new node begins with these settings: they must be right.
    let settings = &ctx.settings().map_err(|errors| anyhow::anyhow!("{errors}\nNothing was changed"))?;
    let state_dir = settings.state_dir.clone();
    let paths = Paths::of(settings);
    // An unreadable ledger is a good reason for a reset.
    let record = ledger::peek(&state_dir).ok().flatten();
    let peers = ctx.status().map(|status| status.peers).unwrap_or_default();
    let heard = || peers.iter().filter(|peer| peer.role == Role::Server).map(|peer| peer.address);
    let mounts = required(Mounts::now(), "the kernel lists no file systems")?;
    let look_again = async || {
        let (mut seen, mut whom, password) = read_facts(&paths, record.as_ref());
        whom.extend(heard());
        // k3s's token file is gone once its configuration was moved aside.
        let password = password.or_else(|| Some(Passwords::of(settings).server));
        ask(&mut seen, whom, password.as_ref()).await;
        seen
    };
    let seen = look_again().await;
    if let Err(reason) = judge(&seen, args.give_up_cluster) {
        println!("Nothing was changed: {reason}");
        return Ok(FAILED);
    }
    if let Some(other) = seen.others.first().filter(|_| founds_alone(settings)) {
        // A self-made token is valid only while the machine is alone.
        let own = state_dir.join("token");
        let token = match fs::known_there(&own) {
            Known::Yes(()) => format!(" --token-file {}", own.display()),
            _ => String::new(),
        };
        paragraph!(
            "Nothing was changed: with founders = 1 this machine would create a cluster of its own.\n\
                 Name a server of the cluster first: muster up --founders {other}{token}"
        );
        return Ok(FAILED);
    }
    let planned = moves(&paths, &mounts)?;
    if planned.is_empty() {
        println!("This machine is a new node already: it holds no data of a cluster.");
        return Ok(DONE);
    }
    println!("This machine forgets which node it was, and joins its cluster as a new one:");
    println!("  1  Muster and k3s stop here. Pods end when k3s starts again");
    println!("  2  what ties the machine to its cluster is moved aside, not deleted");
    println!("  3  Muster starts again");
    if !args.yes {
        return Ok(unconfirmed());
    }
    let init = required(systemd::detect(), "neither systemd nor OpenRC runs here")?;
    init.stop("muster", STOP_TIMEOUT).await?;
    let done =
        gives_up(&*init, &paths, &mounts, async || judge(&look_again().await, args.give_up_cluster)).await;
    // Restart Muster with the current state, whatever happened.
    init.enable("muster").await?;
    init.start("muster").await?;
    match done {
        Ok(Ok(moved)) => show(&moved),
        Ok(Err(reason)) => {
            println!("Muster and k3s run again, and nothing was moved: {reason}");
            return Ok(FAILED);
        }
        Err(error) => bail!("{error:#}. What was moved stays moved. To continue: muster reset --yes"),
    }
    println!("This machine is a new node, and joins by itself. To follow it: muster why");
    Ok(DONE)
}

/// Stops k3s, checks once more, and moves everything aside. Returns the reason if that check refuses.
async fn gives_up(
    init: &dyn Init,
    paths: &Paths,
    mounts: &Mounts,
    allowed: impl AsyncFn() -> Result<(), Refusal>,
) -> anyhow::Result<Result<Vec<Rename>, Refusal>> {
    let ran = stop_installed(init, &[K3sRole::Server.service(), K3sRole::Agent.service()]).await?;
    // The other servers must be able to do without this machine now, not only a moment ago.
    if let Err(reason) = allowed().await {
        for service in ran {
            init.start(service).await?;
        }
        return Ok(Err(reason));
    }
    for service in ran {
        init.disable(service).await?;
    }
    own::disarm(paths)?;
    let moves = moves(paths, mounts)?;
    discard::perform(&moves)?;
    Ok(Ok(moves))
}

/// Stops those of these services that are installed, and returns them.
pub(crate) async fn stop_installed<'a>(
    init: &dyn Init,
    services: &[&'a str],
) -> anyhow::Result<Vec<&'a str>> {
    let mut stopped = Vec::new();
    for &service in services {
        if !init.state(service).await.is_absent() {
            init.stop(service, STOP_TIMEOUT).await?;
            stopped.push(service);
        }
    }
    Ok(stopped)
}

fn show(moves: &[Rename]) {
    println!("Moved aside:");
    if std::io::stdout().is_terminal() {
        for (from, to) in moves.iter().map(without_common_ending).collect::<BTreeSet<_>>() {
            paragraph!("  from {} to {}", from.display(), to.display());
        }
    } else {
        moves.iter().for_each(|step| println!("  {} -> {}", step.from.display(), step.to.display()));
    }
    paragraph!("To undo it: systemctl stop muster k3s k3s-agent, move each back, systemctl start muster");
}

/// The directories between which a file moves, if it keeps its path below them.
fn without_common_ending(step: &Rename) -> (&Path, &Path) {
    let mut pairs = step.from.ancestors().zip(step.to.ancestors());
    pairs.find(|(from, to)| from.file_name() != to.file_name()).unwrap_or((&step.from, &step.to))
}

#[cfg(test)]
mod tests;
