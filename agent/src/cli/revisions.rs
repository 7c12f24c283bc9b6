//! The commands of `muster config` that change or compare the settings of the whole cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use serde_json::Value;

use super::order::{Follow, submit_and_follow};
use super::rollout::ServingServer;
use super::terminal::screen;
use super::{DONE, FAILED, Invocation, backup, require_root, required, runtime};
use crate::backup::rehearsal::Rehearsal;
use crate::config::revisions::{Failure, Progress, Revision, Revisions, Stage, Stamp};
use crate::config::sources::revision::{FILE, check_key, masked, typed, values_of};
use crate::config::{Env, Flags, Loaded, Settings};
use crate::edge::clock;
use crate::edge::fs::text;
use crate::k3s::config::cluster_files::{self, AUDIT, DROP_INS, MANIFESTS, REGISTRIES};
use crate::k3s::config::unreadable;
use crate::order::{self, Blocker, Cause, OrderId, OrderKind, Receipt, State, Step};
use crate::report::{listed, span};
use crate::revisions::exchange::MAX_BYTES;
use crate::revisions::{Machine, OVERVIEW, Overview, REQUEST, check};
use crate::types::brief;

/// Machines that do not gossip hear of a change within a minute.
const CHECK_TIMEOUT: Duration = Duration::from_secs(150);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct ChangeArgs {
    /// Do it without asking.
    #[arg(long)]
    yes: bool,
    /// Return when the change has passed its checks and begins. It continues without this command.
    #[arg(long)]
    no_wait: bool,
    /// Do not try the change in a sandbox first.
    #[arg(long)]
    no_rehearsal: bool,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum RevisionCommand {
    /// Set a key for the whole cluster. Run this on a server.
    #[command(after_help = "Example:\n  muster config set k3s.agent-config.kubelet-arg max-pods=200")]
    Set {
        /// A key as muster config show prints it, or one flag of k3s.server-config or k3s.agent-config.
        key: String,
        /// Text, a number, true, false, or a list such as '["a", "b"]'. For a secret, use apply.
        #[arg(allow_hyphen_values = true)]
        value: String,
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Remove a key or a file from the cluster's settings. Each machine uses its own again.
    #[command(after_help = "Example:\n  muster config unset registries.yaml")]
    Unset {
        /// A key or a file, as muster config diff lists it.
        key: String,
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Set all keys of a TOML file as one change.
    #[command(after_help = "Example:\n  muster config apply changes.toml")]
    Apply {
        /// A file in the form of muster.toml.
        file: PathBuf,
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Give k3s a file: registries.yaml, an audit policy, a manifest, or a file for config.yaml.d.
    #[command(after_help = "Example:\n  muster config put registries.yaml")]
    Put {
        /// A YAML file. Its content decides where it goes.
        file: PathBuf,
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Take the last change back.
    #[command(after_help = "Example:\n  muster config undo")]
    Undo(ChangeArgs),
    /// Show which machines differ from the cluster's settings, and in what.
    #[command(after_help = "Example:\n  muster config diff")]
    Diff,
    /// List the changes of the cluster's settings. Secrets are masked.
    #[command(after_help = "Example:\n  muster config history")]
    History,
}

pub(super) fn run(ctx: &Invocation, command: RevisionCommand) -> anyhow::Result<u8> {
    match command {
        RevisionCommand::Set { key, value, args } => change(ctx, args, |next| {
            next.values.insert(key.clone(), typed(&key, &value)?);
            Ok(())
        }),
        RevisionCommand::Unset { key, args } => change(ctx, args, |next| {
            let was_set = next.values.remove(&key).is_some() || next.files.remove(&key).is_some();
            ensure!(was_set, "the cluster's settings have no {key}. To list them: muster config diff");
            Ok(())
        }),
        RevisionCommand::Apply { file, args } => change(ctx, args, |next| {
            next.values.extend(values_of(&file, &read(&file)?).map_err(|problem| anyhow!(problem.line()))?);
            Ok(())
        }),
        RevisionCommand::Put { file, args } => change(ctx, args, |next| {
            let text = read(&file)?;
            let name = name_of(&file, &text);
            if !name.starts_with(MANIFESTS) {
                unreadable::check(&file).into_result()?;
            }
            next.files.insert(name, text);
            Ok(())
        }),
        RevisionCommand::Undo(args) => undo(ctx, args),
        RevisionCommand::Diff => diff(ctx),
        RevisionCommand::History => history(ctx),
    }
}

/// Makes `muster up --servers` on a server of a running cluster a change of the whole cluster.
pub(super) fn set_servers(ctx: &Invocation) -> anyhow::Result<()> {
    let Some(servers) = ctx.flags.servers else { return Ok(()) };
    let ctx = &Invocation { flags: Flags { servers: None, ..ctx.flags.clone() }, json: ctx.json };
    let Ok(now) = ctx.load() else { return Ok(()) };
    let is_set = now.revision.values.contains_key("servers");
    let differs = |one: &Machine| one.differs.iter().any(|key| key == "servers");
    let is_new = u64::try_from(now.settings.servers) != Ok(servers);
    if !overview(ctx).map_or(is_set && is_new, |all| is_new || all.machines.iter().any(differs)) {
        return Ok(());
    }
    let changed = change(ctx, ChangeArgs { yes: true, no_wait: true, no_rehearsal: false }, |next| {
        next.values.insert("servers".to_owned(), servers.into());
        Ok(())
    });
    match changed {
        // The flag alone would have no effect.
        Err(cause) if is_set => return Err(cause),
        Err(cause) => paragraph!("The cluster was not changed: {cause:#}. Only this machine gets the flag."),
        Ok(_) => {}
    }
    Ok(())
}

fn read(file: &Path) -> anyhow::Result<String> {
    let text = text::read(file, cluster_files::MAX_BYTES);
    let text = text.with_context(|| format!("cannot read {}", file.display()))?;
    text.with_context(|| format!("there is no file {}", file.display()))
}

/// A file's name in a revision follows from its content.
fn name_of(file: &Path, text: &str) -> String {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    match text.lines().find_map(|line| line.strip_prefix("apiVersion:")) {
        Some(version) if version.contains("audit.k8s.io/") => AUDIT.to_owned(),
        Some(_) => format!("{MANIFESTS}{name}"),
        None if text.lines().any(|line| line.starts_with("mirrors:") || line.starts_with("configs:")) => {
            REGISTRIES.to_owned()
        }
        None if name == REGISTRIES => name.into_owned(),
        None => format!("{DROP_INS}{name}"),
    }
}

fn stored(ctx: &Invocation) -> anyhow::Result<Option<Revisions>> {
    require_root("the cluster's settings may hold secrets")?;
    Ok(FILE.read(&ctx.state_dir()).into_result()?)
}

fn overview(ctx: &Invocation) -> anyhow::Result<Overview> {
    required(
        OVERVIEW.read(&ctx.run_dir()),
        "this machine is not a server, or its service runs an older Muster",
    )
}

/// One line for each difference. A file's content is never shown, because any part of it may be a secret.
fn lines(before: &Revision, after: &Revision, here: Option<&Loaded>) -> Vec<String> {
    let value = |revision: &Revision, name: &str| {
        let file = revision.files.get(name).map(|text| format!("{} bytes", text.len()));
        file.or_else(|| Some(masked(name, revision.values.get(name)?)))
    };
    let local = |name: &str| {
        let row =
            here?.shown.iter().find(|row| name == row.key || name.starts_with(&format!("{}.", row.key)))?;
        let value = name.get(row.key.len() + 1..).map_or(&row.value, |flag| &row.value[flag]);
        (!value.is_null()).then(|| value.to_string())
    };
    let line = |name: &str| match (value(before, name).or_else(|| local(name)), value(after, name)) {
        (Some(old), Some(new)) => format!("{name}: {old} -> {new}"),
        (None, Some(new)) => format!("{name}: {new}"),
        (_, None) => format!("{name}: removed"),
    };
    before.differences(after).into_iter().map(line).collect()
}

/// Whether k3s restarts for a change: on servers, and on agents.
fn restarts(before: &Revision, after: &Revision) -> (bool, bool) {
    let names = before.differences(after);
    let of_servers = ["k3s.server-config.", "k3s.disable", "k3s.tls-san", "k3s.flannel", "api.", AUDIT];
    let of_all = |name: &&str| *name == REGISTRIES || name.starts_with(DROP_INS);
    (
        names.iter().any(|name| of_all(name) || of_servers.iter().any(|part| name.starts_with(part))),
        names.iter().any(|name| of_all(name) || name.starts_with("k3s.agent-config.")),
    )
}

fn change(
    ctx: &Invocation,
    args: ChangeArgs,
    edit: impl FnOnce(&mut Revision) -> anyhow::Result<()>,
) -> anyhow::Result<u8> {
    let here = ServingServer::here(ctx, "muster config")?;
    let unchanged = |cause: anyhow::Error| anyhow!("{cause:#}. Nothing was changed");
    let (known, overview) = (stored(ctx)?, overview(ctx)?);
    let before = known.as_ref().map(Revisions::in_force).cloned().unwrap_or_default();
    let mut after = before.clone();
    edit(&mut after)
        .and_then(|()| after.values.keys().try_for_each(|key| check_key(key)))
        .map_err(unchanged)?;
    let lines = lines(&before, &after, Some(&ctx.load()?));
    if lines.is_empty() {
        println!("The cluster has these settings already.");
        return Ok(DONE);
    }
    let (servers, agents) = restarts(&before, &after);
    let (proposal, settings) = propose(ctx, &here, known.as_ref(), &overview, after).map_err(unchanged)?;
    let older = overview.machines.iter().filter(|one| one.revision.is_none());
    let older = Vec::from_iter(older.map(|one| (&*one.name, one.role)));
    crate::order::check::machines::refuse_revision(&older, agents).map_err(anyhow::Error::msg)?;
    let names = listed(&Vec::from_iter(older.iter().map(|(name, _)| *name)));

    println!("Revision {}:", proposal.stamp.number);
    lines.iter().for_each(|line| println!("  {line}"));
    match (servers, agents) {
        (true, true) => println!("k3s restarts on the servers, one at a time, then on the agents."),
        (true, false) => println!("k3s restarts on the servers, one at a time."),
        (false, true) => println!("k3s restarts on the agents."),
        (false, false) => println!("k3s does not restart."),
    }
    if servers && here.restart_stops_api() {
        println!("With fewer than three running servers, the API is down for some seconds.");
    }
    let flags = Value::from_iter(settings.k3s.server_config.values().cloned()).to_string();
    if proposal.after.files.get(AUDIT) != before.files.get(AUDIT) && !flags.contains(AUDIT) {
        let path = settings.k3s.data_dir.join("server").join(AUDIT);
        paragraph!(
            "k3s uses the policy only with this kube-apiserver-arg: audit-policy-file={}",
            path.display()
        );
    }
    if !older.is_empty() {
        paragraph!("An older Muster on {names} gets this change only after its upgrade.");
    }
    if !screen::is_confirmed(args.yes) {
        return Ok(FAILED);
    }
    collect_checks(ctx, &proposal).map_err(unchanged)?;
    if servers && !args.no_rehearsal {
        let rehearsal = Rehearsal::of_change(&here.settings, &before, &settings, &proposal.after);
        backup::rehearse(ctx, &settings, &rehearsal).map_err(unchanged)?;
    }
    let rolling = proposal.begin(lines, clock::wall_seconds());
    ensure_still(ctx, &rolling.stamp.at(Stage::Proposed)).map_err(unchanged)?;
    finish(ctx, &here.settings, &rolling, args)
}

fn propose(
    ctx: &Invocation,
    here: &ServingServer<'_>,
    known: Option<&Revisions>,
    overview: &Overview,
    after: Revision,
) -> anyhow::Result<(Revisions, Settings)> {
    if let Some(why) = &overview.refusal {
        bail!("{}. Next: {}", why.detail, why.next);
    }
    let has_one = overview.machines.first().and_then(|own| own.revision.as_ref()?.stamp.as_ref()).is_some();
    ensure!(known.is_some() || !has_one, "{} is missing. Muster writes it again within 30 s", FILE.name);
    ensure!(serde_json::to_vec(&after)?.len() <= MAX_BYTES, "the cluster's files may have 4 MiB in all");
    let ca = &here.record.certificate.as_ref().context("this machine knows no cluster")?.ca_hash;
    let stamps = overview.machines.iter().filter_map(|one| one.revision.as_ref()?.stamp.as_ref());
    let highest = stamps.filter(|stamp| stamp.stage != Stage::Proposed).map(|stamp| stamp.number).max();
    let proposal = Revisions::propose(known, ca, &here.status.node.name, after, highest.unwrap_or(0))
        .context(
            "another change is being rolled out. See muster config diff, or stop it: muster config undo",
        )?;
    let settings = check(&Env::of_command(), &ctx.flags, Some(&here.record), &proposal.after)?.settings;
    Ok((proposal, settings))
}

/// Fails if another change has replaced this one.
fn ensure_still(ctx: &Invocation, ours: &Stamp) -> anyhow::Result<()> {
    match stored(ctx)?.map(|stored| stored.stamp).filter(|stamp| stamp > ours) {
        Some(other) => bail!("another change was made on {} at the same time, and that one counts", other.by),
        None => Ok(()),
    }
}

fn submit(ctx: &Invocation, copy: &Revisions) -> anyhow::Result<()> {
    Ok(REQUEST.replace(&ctx.state_dir(), copy)?)
}

/// Waits until every live machine has accepted a proposal.
fn collect_checks(ctx: &Invocation, proposal: &Revisions) -> anyhow::Result<()> {
    println!("Every live machine checks the change.");
    submit(ctx, proposal)?;
    let (runtime, deadline, ours) = (runtime()?, clock::since_boot() + CHECK_TIMEOUT, Some(&proposal.stamp));
    loop {
        ensure_still(ctx, &proposal.stamp)?;
        let mut missing = Vec::new();
        for Machine { name, revision, .. } in overview(ctx)?.machines {
            let Some(claim) = revision else { continue };
            ensure!(claim.refuses.as_ref() != ours, "{name} objects: {}", claim.cause);
            if claim.stamp.as_ref() != ours || claim.progress == Progress::Receiving {
                missing.push(name);
            }
        }
        if missing.is_empty() {
            // Two commands on one server may have the same stamp.
            ensure!(stored(ctx)?.as_ref() == Some(proposal), "another change was made here at the same time");
            return Ok(());
        }
        let missing: Vec<&str> = missing.iter().map(String::as_str).collect();
        ensure!(clock::since_boot() < deadline, "no answer from {}. See muster why there", listed(&missing));
        runtime.block_on(async { tokio::time::sleep(POLL_INTERVAL).await });
    }
}

/// What keeps a machine from having the settings of this copy.
fn state(machine: &Machine, copy: &Stamp) -> Option<String> {
    let Some(claim) = &machine.revision else { return Some("runs an older Muster".to_owned()) };
    let has_it = claim.stamp.as_ref().is_some_and(|its| its >= copy || its.at(Stage::Done) == *copy);
    Some(match claim.progress {
        _ if claim.refuses > claim.stamp => format!("refuses it: {}", claim.cause),
        _ if !has_it => "has not received it".to_owned(),
        Progress::Applied => return None,
        Progress::Receiving | Progress::Unknown => "takes it up".to_owned(),
        Progress::Waiting => "waits to restart k3s. For what: muster why".to_owned(),
        Progress::Trying => "tries it".to_owned(),
        Progress::Failed => format!("is not well: {}", claim.cause),
    })
}

/// Submits a copy that changes the settings in force, and follows the machines to the end.
fn finish(ctx: &Invocation, settings: &Settings, copy: &Revisions, args: ChangeArgs) -> anyhow::Result<u8> {
    let number = copy.stamp.number;
    let id = OrderId::new(OrderKind::Revision, number);
    let mut conclusion = String::new();
    let answer = submit_and_follow(
        ctx,
        Follow { prints_receipt: false, ..Follow::default() },
        || submit(ctx, copy),
        |_| {
            let (Ok(Some(now)), Ok(overview)) = (stored(ctx), overview(ctx)) else {
                return Receipt::new(id.clone(), State::Running);
            };
            let step = |one: &Machine| {
                let state = state(one, &now.stamp.clone().max(copy.stamp.clone()));
                Step::new(state.is_none(), &one.name, state.unwrap_or_default())
            };
            let steps: Vec<Step> =
                overview.machines.iter().filter(|one| one.revision.is_some()).map(step).collect();
            let is_settled = steps.iter().all(|step| step.stage == order::Stage::Done);
            let failure = now.failure().map(|Failure { machine, cause }| format!("{machine}: {cause}"));
            let is_ours = now.stamp.at(copy.stamp.stage) == copy.stamp && now.after == copy.after;
            let refusal = overview.machines.first().and_then(|own| own.revision.as_ref());
            let refusal = refusal.filter(|own| own.refuses.as_ref() == Some(&copy.stamp));
            let ending = match now.stamp.stage {
                _ if now.stamp < copy.stamp => refusal.map(|own| (FAILED, own.cause.clone())),
                _ if !is_ours => {
                    Some((FAILED, "another change has followed. See muster config history".into()))
                }
                _ if args.no_wait => {
                    Some((DONE, "It has begun. To see how far it is: muster config diff".into()))
                }
                Stage::Done => Some((DONE, format!("Every live machine has revision {number}."))),
                Stage::Undone if is_settled => {
                    let code = if copy.stamp.stage == Stage::Undone { DONE } else { FAILED };
                    Some((
                        code,
                        format!("Revision {number} was taken back. {}", failure.clone().unwrap_or_default()),
                    ))
                }
                _ => None,
            };
            let goes_back = failure.filter(|_| now.stamp.stage == Stage::Undone && ending.is_none());
            let state = match (ending, goes_back) {
                (Some((DONE, text)), _) => {
                    conclusion = text;
                    State::Done
                }
                (Some((_, text)), _) => State::Refused(Blocker::new(Cause::Failed, text)),
                (None, Some(cause)) => {
                    State::Waiting(Blocker::new(Cause::Failed, format!("The change goes back. {cause}")))
                }
                (None, None) => State::Running,
            };
            Receipt { id: id.clone(), state, steps }
        },
    )?;
    let code = answer.conclude(&conclusion, "");
    if code == DONE && !args.no_wait && backup::taken(ctx, settings).is_err() {
        println!("The next backup will have these settings.");
    }
    Ok(code)
}

fn undo(ctx: &Invocation, args: ChangeArgs) -> anyhow::Result<u8> {
    let known =
        stored(ctx)?.filter(|known| known.previous().is_some()).context("there is no change to undo")?;
    let previous = known.previous().cloned().unwrap_or_default();
    if known.stamp.stage != Stage::Rolling {
        return change(ctx, args, |next| {
            *next = previous;
            Ok(())
        });
    }
    // This needs no healthy cluster: the change may be what harms it.
    ensure!(ctx.record()?.is_member_server(), "this machine is not a server. Nothing was changed");
    println!("Revision {} is being rolled out. This takes it back:", known.stamp.number);
    lines(known.in_force(), &previous, None).iter().for_each(|line| println!("  {line}"));
    println!("k3s restarts where it has restarted for the change.");
    if !screen::is_confirmed(args.yes) {
        return Ok(FAILED);
    }
    let failure = Failure { machine: ctx.status()?.node.name, cause: "muster config undo".to_owned() };
    finish(ctx, &ctx.settings()?, &known.end(Err(failure)), args)
}

fn diff(ctx: &Invocation) -> anyhow::Result<u8> {
    let (known, overview) = (stored(ctx)?, overview(ctx)?);
    let in_force = known.as_ref().map(Revisions::in_force).cloned().unwrap_or_default();
    let mut found = Vec::new();
    for machine in &overview.machines {
        let overrides =
            machine.revision.as_ref().map(|claim| &claim.overrides).filter(|keys| !keys.is_empty());
        let differs = (!machine.differs.is_empty()).then(|| brief(&machine.differs.join(", ")));
        let all = [
            known.as_ref().and_then(|known| state(machine, &known.stamp)),
            overrides.map(|keys| format!("overrides {keys}")),
            differs.map(|keys| format!("differs from this server in {keys}")),
        ];
        found.extend(all.into_iter().flatten().map(|text| (machine.name.clone(), text)));
    }
    let silent = ctx.status()?.peers.into_iter().filter(|peer| !peer.live);
    found.extend(silent.map(|peer| (peer.name, "does not answer".to_owned())));
    let settings = lines(&Revision::default(), &in_force, None);
    let machines: Vec<Value> =
        found.iter().map(|(name, text)| serde_json::json!({ "name": name, "difference": text })).collect();
    let json = serde_json::json!({ "revision": in_force.number, "settings": settings, "machines": machines });
    ctx.print(&json, || {
        let mut text = match settings.is_empty() {
            true => "The cluster has no settings of its own.\n".to_owned(),
            false => format!("Revision {}:\n  {}\n", in_force.number, settings.join("\n  ")),
        };
        text.extend(found.iter().map(|(name, difference)| format!("{name} {difference}\n")));
        text + if found.is_empty() { "No machine differs.\n" } else { "" }
    })?;
    Ok(DONE)
}

fn history(ctx: &Invocation) -> anyhow::Result<u8> {
    let history = stored(ctx)?.map(|known| known.history).unwrap_or_default();
    ctx.print(&history, || {
        let mut text = String::new();
        for change in &history {
            let ago = span(clock::wall_seconds().saturating_sub(change.at_unix).try_into().unwrap_or(0));
            text += &format!("Revision {}, on {}, {ago} ago\n", change.number, change.by);
            text.extend(change.lines.iter().map(|line| format!("  {line}\n")));
            text.extend(
                change.undone.iter().map(|why| format!("  taken back. {}: {}\n", why.machine, why.cause)),
            );
        }
        if text.is_empty() { "The cluster's settings have never been changed.\n".to_owned() } else { text }
    })?;
    Ok(DONE)
}
