//! `muster drill`: causes a short outage on purpose, and measures what a client of the API sees meanwhile.
//!
//! The command only submits a `Hold`: a request that Muster's service keep k3s or the floating address off for a
//! limited time. So the outage ends even if the command dies.

mod before;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use muster_client::cli::context::Invocation;
use muster_client::cli::order::{Display, Follow, Watcher};
use muster_client::cli::status::cluster::check_cluster;
use muster_client::cli::{DONE, FAILED, print_json, runtime};
use muster_core::config::Settings;
use muster_core::decide::admission::Operation;
use muster_core::decide::heal::{DrillTarget, Hold};
use muster_core::gossip::Role;
use muster_core::k3s::K3sRole;
use muster_core::order::check::admit_by_status;
use muster_core::order::drill::read_stop;
use muster_core::order::{Blocker, Cause, OrderId, OrderKind, Receipt, State};
use muster_core::status::Status;
use muster_core::types::{Known, Phase, counted, server_url};
use muster_k3s::Paths;
use muster_sys::edge::{clock, exec, fs, systemd};
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::before::find_health_blocker;
use super::backup;
use crate::drill::{ClientReport, DrillClient, DrillOutcome, DrillParticipants, DrillRecord, shortfall};
use crate::engine::requests;

/// How long the agent may take to stop k3s.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long another server may need to take over the floating address.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the cluster may take to become healthy again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the machines in a drill of several servers wait for each other.
const GATHER_TIMEOUT: Duration = Duration::from_secs(600);
/// The delay between the last machine's confirmation and the start, so that every machine has read it.
const READ_BY_ALL: Duration = Duration::from_secs(4);
/// How many seconds after the end of a drill systemd starts k3s if the agent has not.
const FALLBACK_START_DELAY: u64 = 10;
/// How long systemd may take to answer.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the command looks for the other machines of its drill.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the client measures before and after an outage.
const BASELINE_PERIOD: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, clap::Subcommand)]
pub(super) enum DrillCommand {
    /// Simulate a server failure by stopping k3s here for a while. Run it on a server.
    #[command(after_help = "Examples:\n  muster drill server\n  muster drill server --seconds 30 --yes\n\n\
                            Exit codes: 0 the cluster survived, 1 it did not, or the drill was refused.")]
    Server {
        /// The outage in seconds: at most half of healing.grace-s, and at most 150.
        #[arg(long, default_value_t = 60)]
        seconds: u64,
        /// Carry it out. Without --yes, the command only shows what it would do.
        #[arg(long)]
        yes: bool,
    },
    /// Fail the floating address over to another server. Run it on the server that holds the address.
    #[command(after_help = "Example:\n  muster drill balancer --yes\n\n\
                            Exit codes: 0 another server took it, 1 none did, or the drill was refused.")]
    Balancer {
        /// Carry it out. Without --yes, the command only shows what it would do.
        #[arg(long)]
        yes: bool,
    },
    /// Simulate a lost quorum by stopping k3s on a majority of the servers. The API is down until they are
    /// back. The command says on how many servers to run it.
    #[command(after_help = "Example:\n  muster drill quorum --seconds 30 --yes\n\n\
                            Exit codes: 0 the cluster survived, 1 it did not, or the drill was refused.")]
    Quorum {
        /// The outage in seconds: at most half of healing.grace-s, and at most 150.
        #[arg(long, default_value_t = 60)]
        seconds: u64,
        /// Carry it out. Without --yes, the command only shows what it would do.
        #[arg(long)]
        yes: bool,
    },
    /// Show the report of the last drill on this machine.
    #[command(after_help = "Example:\n  muster drill last")]
    Last,
}

impl DrillCommand {
    fn name(&self) -> &'static str {
        match self {
            Self::Server { .. } => "server",
            Self::Balancer { .. } => "balancer",
            Self::Quorum { .. } => "quorum",
            Self::Last => "last",
        }
    }

    /// Whether the operator gave `--yes`, or the command needs no confirmation.
    fn is_meant(&self) -> bool {
        match self {
            Self::Server { yes, .. } | Self::Balancer { yes } | Self::Quorum { yes, .. } => *yes,
            Self::Last => true,
        }
    }
}

pub(super) fn drill(ctx: &Invocation, command: DrillCommand) -> anyhow::Result<u8> {
    if matches!(command, DrillCommand::Last) {
        return last(ctx);
    }
    let settings = ctx.settings_here()?;
    // A cluster in an external database has no etcd quorum to lose.
    if let DrillCommand::Quorum { .. } = &command
        && let Some(cause) = backup::outside(&settings)
    {
        bail!(cause);
    }
    let runtime = runtime()?;
    let looked = runtime.block_on(check_cluster(ctx))?;
    let record = DrillRecord {
        drill: command.name().to_owned(),
        node: looked.status.node.name.clone(),
        began_unix: clock::wall_seconds(),
        outcome: DrillOutcome::Refused,
        events: Vec::new(),
        client: None,
        well_after_seconds: None,
    };
    let mut drill = Drill { ctx, settings, record, cut_short: false };
    for line in drill.notice(&command, &looked.status) {
        drill.say(line);
    }
    let refused = find_health_blocker(&looked).or_else(|| drill.unfit(&command, &looked.status));
    if let Some(cause) = refused {
        return drill.refuse(Blocker::new(Cause::Machine, cause));
    }
    if let DrillCommand::Server { .. } | DrillCommand::Quorum { .. } = command
        && let Err(why) = admit_by_status(Operation::Drill, &looked.status)
    {
        let blocker = Blocker::from_reason(Cause::Hazard, &why);
        return drill.refuse(blocker.with_advice("run the drill when that is over"));
    }
    if !command.is_meant() {
        return drill.refuse(Blocker::new(Cause::Cancelled, "Nothing was done. To do it, add --yes."));
    }
    runtime.block_on(drill.run(&command, &looked.status))
}

fn last(ctx: &Invocation) -> anyhow::Result<u8> {
    let record = DrillRecord::last(&ctx.state_dir())?;
    match &record {
        _ if ctx.json => print_json(&record)?,
        Some(record) => print!("{}", record.text(clock::wall_seconds())),
        None => println!("There was no drill on this machine. To see what there is: muster drill --help"),
    }
    Ok(if record.is_some() { DONE } else { FAILED })
}

struct Drill<'a> {
    ctx: &'a Invocation,
    settings: Settings,
    record: DrillRecord,
    /// Whether an operator ended the drill early.
    cut_short: bool,
}

impl Drill<'_> {
    fn say(&mut self, line: impl Into<String>) {
        let line = line.into();
        if !self.ctx.json {
            println!("{line}");
        }
        self.record.events.push(line);
    }

    fn id(&self) -> OrderId {
        OrderId::new(OrderKind::Drill, self.record.began_unix)
    }

    /// Prints the report and the receipt as one object.
    fn print_receipt(&self, state: State) -> anyhow::Result<()> {
        #[derive(serde::Serialize)]
        struct Output<'a> {
            #[serde(flatten)]
            record: &'a DrillRecord,
            #[serde(flatten)]
            receipt: Receipt,
        }
        print_json(&Output { record: &self.record, receipt: Receipt::new(self.id(), state) })
    }

    /// Follows one step of the drill, and returns its last state.
    async fn follow_step(
        &self,
        timeout: Duration,
        read_state: impl AsyncFnMut() -> anyhow::Result<State>,
    ) -> anyhow::Result<State> {
        let follow = Follow { timeout: Some(timeout), ..Follow::default() };
        let answer = Watcher::new(follow, self.id(), Display::Hidden).watch_async(read_state).await?;
        Ok(answer.receipt.state)
    }

    /// Ends the drill before anything was done.
    fn refuse(&mut self, blocker: Blocker) -> anyhow::Result<u8> {
        self.say(blocker.to_string());
        if self.ctx.json {
            self.print_receipt(State::Refused(blocker))?;
        }
        Ok(FAILED)
    }

    /// Saves and prints the drill's report. `outcome` says whether the drill passed; an error counts as a failure.
    fn report(&mut self, outcome: anyhow::Result<bool>) -> anyhow::Result<u8> {
        let passed = outcome.unwrap_or_else(|error| {
            self.say(format!("{error:#}."));
            false
        });
        self.record.outcome = if passed { DrillOutcome::Passed } else { DrillOutcome::Failed };
        self.record.keep(&self.settings.state_dir)?;
        if self.ctx.json {
            let failure =
                Blocker::new(Cause::Failed, "the drill has failed").with_advice("see muster drill last");
            self.print_receipt(if passed { State::Done } else { State::Refused(failure) })?;
        } else {
            print!("\n{}", self.record.result(clock::wall_seconds()));
            println!("To read this again: muster drill last");
        }
        Ok(if passed { DONE } else { FAILED })
    }

    fn begins(&mut self) -> anyhow::Result<()> {
        self.record.outcome = DrillOutcome::Running;
        Ok(self.record.keep(&self.settings.state_dir)?)
    }

    /// Takes the drill Lease (one drill at a time), causes the outage while a client uses the API, and reports.
    async fn run(&mut self, command: &DrillCommand, status: &Status) -> anyhow::Result<u8> {
        let paths = Paths::of(&self.settings);
        let stamp = hex::encode(clock::random::<4>()?);
        let holder = format!("{} {} {stamp}", command.name(), status.node.name);
        let mut client = DrillClient::new(&paths, self.endpoints(status), holder);
        let mut stop = Stop::new()?;
        let taken = match command {
            DrillCommand::Quorum { .. } => self.gather(&mut client, status, &mut stop).await,
            _ => client.begin().await,
        };
        if let Err(cause) = taken {
            return self.refuse(Blocker::new(Cause::Failed, format!("Nothing was done: {cause:#}.")));
        }
        // With the Lease no other drill can start, but one may just have ended, so check the health again.
        let looked = check_cluster(self.ctx).await?;
        if let Some(cause) = find_health_blocker(&looked) {
            client.end().await;
            return self.refuse(Blocker::new(Cause::Machine, cause));
        }
        self.begins()?;
        let mut seen = ClientReport::default();
        let outcome = tokio::select! {
            never = client.use_api(&mut seen) => match never {},
            outcome = self.fail(command, status, &mut stop) => outcome,
        };
        let outcome = match (command, outcome) {
            (DrillCommand::Quorum { seconds, .. }, Ok(true)) => Ok(self.had_no_quorum(&seen, *seconds)),
            (_, outcome) => outcome,
        };
        self.record.client = Some(seen);
        client.end().await;
        // Undo the failure, whatever went wrong before.
        let hold_removed = fs::remove(&requests::path::<Hold>(&self.settings.run_dir));
        self.report(outcome.and_then(|passed| Ok(hold_removed.map(|()| passed)?)))
    }

    /// The API endpoints that clients use: the API's own addresses, or else the other servers.
    fn endpoints(&self, status: &Status) -> Vec<String> {
        if !self.settings.api_addresses.is_empty() {
            return self.settings.api_addresses.clone();
        }
        let servers = status.peers.iter().filter(|peer| peer.live && peer.role == Role::Server);
        let endpoints: Vec<String> = servers.map(|peer| server_url(peer.address)).collect();
        let own = status.node.address.map(server_url);
        if endpoints.is_empty() { own.into_iter().collect() } else { endpoints }
    }

    /// Asks Muster's service to keep `off` switched off for the duration `lasts`.
    fn hold(&self, off: DrillTarget, lasts: Duration) -> anyhow::Result<Hold> {
        let hold = Hold::begin(off, clock::now(), lasts);
        requests::submit_for_this_boot(&self.settings.run_dir, &hold)?;
        Ok(hold)
    }

    /// Causes the outage, and waits until the same servers are healthy again. Returns whether the drill passed.
    async fn fail(
        &mut self,
        command: &DrillCommand,
        before: &Status,
        stop: &mut Stop,
    ) -> anyhow::Result<bool> {
        ensure!(!stop.within(BASELINE_PERIOD).await, "it was ended before anything stopped");
        let passed = match command {
            DrillCommand::Server { seconds, .. } => self.pause(DrillTarget::K3s, *seconds, stop).await?,
            DrillCommand::Quorum { seconds, .. } => {
                tokio::time::sleep(READ_BY_ALL).await;
                self.pause(DrillTarget::Quorum, *seconds, stop).await?
            }
            DrillCommand::Balancer { .. } => self.let_go(before, stop).await?,
            DrillCommand::Last => true,
        };
        let after = self.await_health(stop).await?;
        let names = |status: &Status| status.k3s.voters.keys().cloned().collect::<BTreeSet<_>>();
        let cluster = |status: &Status| status.certificate.as_ref().map(|one| one.cluster_id.clone());
        ensure!(
            names(before) == names(&after) && cluster(before) == cluster(&after),
            "the servers are not the same as before: {}",
            names(&after).into_iter().collect::<Vec<_>>().join(", ")
        );
        tokio::time::sleep(BASELINE_PERIOD).await;
        Ok(passed)
    }

    /// Stops k3s for the given time, with a systemd timer as a fallback that starts k3s again.
    async fn pause(&mut self, off: DrillTarget, seconds: u64, stop: &mut Stop) -> anyhow::Result<bool> {
        let alarm = Alarm::set(seconds).await;
        let outcome = self.paused(off, seconds, stop).await;
        alarm.end().await;
        outcome
    }

    /// Submits the hold, waits until k3s has stopped, and then until the time is up or the operator interrupts.
    async fn paused(&mut self, off: DrillTarget, seconds: u64, stop: &mut Stop) -> anyhow::Result<bool> {
        let hold = self.hold(off, Duration::from_secs(seconds))?;
        let path = requests::path::<Hold>(&self.settings.run_dir);
        let read_state =
            async || Ok(read_stop(&self.ctx.status()?, is_off().await, !fs::known_there(&path).is_absent()));
        if let Some(blocker) = self.follow_step(STOP_TIMEOUT, read_state).await?.blocker() {
            fs::remove(&path)?;
            bail!("{}", blocker.detail);
        }

        let left = hold.left(clock::now());
        self.say(format!("k3s is stopped for {} s. To end it sooner: Ctrl-C", left.as_secs()));
        if stop.within(left).await {
            fs::remove(&path)?;
            self.cut_short = true;
            self.say("The drill was ended early.");
        }
        Ok(true)
    }

    /// Whether the quorum was lost: writes stalled for at least half of the outage. An interrupted drill passes.
    fn had_no_quorum(&mut self, seen: &ClientReport, seconds: u64) -> bool {
        let lost = seen.writes.longest_wait_ms / 1_000;
        if self.cut_short || lost * 2 >= seconds {
            self.say(format!(
                "The API took no writes for {lost} s. No machine was replaced, and no second \
                              cluster was created."
            ));
            return true;
        }
        self.say("The quorum was not lost: another server did not stop in time.");
        false
    }

    /// Releases the floating address, so that another server takes it.
    async fn let_go(&mut self, before: &Status, stop: &mut Stop) -> anyhow::Result<bool> {
        self.hold(DrillTarget::Address, FAILOVER_TIMEOUT)?;
        let mut successor = None;
        let read_state = async || {
            let holder = self.ctx.status()?.floating_address.and_then(|floating| floating.holder);
            successor = holder.filter(|holder| *holder != before.node.name);
            Ok(if successor.is_some() { State::Done } else { State::Running })
        };
        stop.run_until_signal(self.follow_step(FAILOVER_TIMEOUT, read_state)).await.transpose()?;

        if let Some(name) = &successor {
            self.say(format!("{name} has the address now, and keeps it."));
            tokio::time::sleep(BASELINE_PERIOD).await;
        } else {
            self.say("No other server took the address.");
        }
        fs::remove(&requests::path::<Hold>(&self.settings.run_dir))?;
        Ok(successor.is_some())
    }

    /// Waits until the cluster is healthy again.
    async fn await_health(&mut self, stop: &mut Stop) -> anyhow::Result<Status> {
        let began = clock::now();
        self.say("Waiting until the cluster is healthy again.");

        let read_state = async || {
            let looked = check_cluster(self.ctx).await?;
            Ok(match find_health_blocker(&looked) {
                None if looked.status.phase == Phase::Serving => State::Done,
                cause => State::Waiting(Blocker::new(Cause::Machine, cause.unwrap_or_default())),
            })
        };
        let state = stop.run_until_signal(self.follow_step(RECOVERY_TIMEOUT, read_state)).await;
        let state =
            state.context("nobody waited until the cluster was healthy. See muster health --all")??;

        let waited = (clock::now() - began).as_secs();
        if let Some(blocker) = state.blocker() {
            bail!("the cluster is not healthy {waited} s later. {blocker}");
        }
        self.record.well_after_seconds = Some(waited);
        self.ctx.status()
    }

    /// Waits for the other machines of a drill that breaks the quorum. Nothing is stopped before all have
    /// confirmed.
    async fn gather(
        &mut self,
        client: &mut DrillClient,
        status: &Status,
        stop: &mut Stop,
    ) -> anyhow::Result<()> {
        let (name, needed) = (&status.node.name, shortfall(status.k3s.voters.len()));
        let began = clock::now();
        let mut printed = 0;
        client.join(name, needed).await?;
        loop {
            let seen = client.read_lease().await?;
            let found = seen.as_ref().and_then(|seen| DrillParticipants::read(seen.holder.as_deref()?));
            let found = found.filter(|found| found.nodes.contains(name));
            let mut joined = found.context("another drill has taken the place of this one")?;
            // Enough servers have joined the Lease, so the drill begins.
            if joined.begins {
                client.holder = joined.text();
                return Ok(());
            }
            let missing = needed.saturating_sub(joined.nodes.len());
            if printed != missing {
                printed = missing;
                let servers = counted(missing, "more server");
                self.say(format!(
                    "Run the same command on {servers} within {} minutes. Nothing stops before that.",
                    GATHER_TIMEOUT.as_secs() / 60
                ));
            }
            let late = clock::now() - began >= GATHER_TIMEOUT;
            if late || stop.within(POLL_INTERVAL).await {
                joined.nodes.remove(name);
                let left = if joined.nodes.is_empty() { String::new() } else { joined.text() };
                let _ = client.write(seen.as_ref(), &left).await;
                bail!("too few servers took part");
            }
            // Renewing the Lease shows the next server that this one is still waiting.
            let _ = client.write(seen.as_ref(), &joined.text()).await;
        }
    }
}

/// Whether k3s is known to be stopped here.
async fn is_off() -> bool {
    let Known::Yes(init) = systemd::detect() else { return false };
    init.state(K3sRole::Server.service()).await.yes().is_some_and(systemd::UnitState::is_down)
}

/// A systemd timer that starts k3s shortly after the end of a drill, in case the agent was stopped in the
/// meantime.
struct Alarm(String);

impl Alarm {
    /// Sets the timer for a drill of `seconds`. Without systemd, only Muster's service starts k3s.
    async fn set(seconds: u64) -> Self {
        let unit = format!("muster-drill-end-{}", clock::since_boot().as_millis());
        let after = format!("--on-active={}", seconds + FALLBACK_START_DELAY);
        let service = K3sRole::Server.service();
        let set = ["--quiet", "--unit", &unit, &after, "systemctl", "--no-block", "start", service];
        if let Err(error) = exec::run("systemd-run", &set, SYSTEMD_TIMEOUT).await {
            tracing::debug!(%error, "Muster's service starts k3s after the drill");
        }
        Self(format!("{unit}.timer"))
    }

    /// Cancels the timer once k3s runs again.
    async fn end(self) {
        if !is_off().await {
            let _ = exec::run("systemctl", &["stop", &self.0], SYSTEMD_TIMEOUT).await;
        }
    }
}

/// Signals that end the drill early.
struct Stop {
    interrupt: Signal,
    terminate: Signal,
    /// Catches SIGHUP, so that closing the terminal does not end the drill before its report is saved.
    _hangup: Signal,
}

impl Stop {
    fn new() -> anyhow::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            _hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Sleeps for `wait`. Returns true if a signal ended the drill in the meantime.
    async fn within(&mut self, wait: Duration) -> bool {
        self.run_until_signal(tokio::time::sleep(wait)).await.is_none()
    }

    /// `None` if a signal ended the drill before the work was done.
    async fn run_until_signal<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            _ = self.interrupt.recv() => None,
            _ = self.terminate.recv() => None,
            result = work => Some(result),
        }
    }
}
