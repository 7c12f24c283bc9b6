//! `muster drill`: causes a short outage on purpose, and measures what a client of the API sees meanwhile.
//!
//! The command only submits a hold ([`DrillRequest`]), which asks Muster's service to keep k3s or the floating address
//! off for a limited time. So the outage ends even if the command dies. A Lease allows one drill at a time.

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
use muster_core::decide::heal::{DrillRequest, DrillTarget};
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
use muster_daemon::drill::{
    ClientReport, DrillClient, DrillOutcome, DrillParticipants, DrillRecord, stops_to_lose_quorum,
};
use muster_daemon::engine::requests;

const K3S_STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long another server may need to take over the floating address.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the machines in a drill of several servers wait for each other.
const GATHER_TIMEOUT: Duration = Duration::from_secs(600);
/// The delay between the last machine's confirmation and the start, so that every machine has read it.
const START_DELAY: Duration = Duration::from_secs(4);
/// How many seconds after the end of a drill systemd starts k3s if Muster's service has not.
const FALLBACK_START_DELAY_SECS: u64 = 10;
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(5);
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

    fn is_confirmed(&self) -> bool {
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
        && let Some(cause) = backup::refusal_if_external(&settings)
    {
        bail!(cause);
    }
    let runtime = runtime()?;
    let health = runtime.block_on(check_cluster(ctx))?;
    let record = DrillRecord {
        drill: command.name().to_owned(),
        node: health.status.node.name.clone(),
        began_unix: clock::wall_seconds(),
        outcome: DrillOutcome::Refused,
        events: Vec::new(),
        client: None,
        well_after_seconds: None,
    };
    let mut drill = Drill { ctx, settings, record, was_interrupted: false };
    for line in drill.describe_outage(&command, &health.status) {
        drill.say(line);
    }
    let health_or_drill_blocker =
        find_health_blocker(&health).or_else(|| drill.find_blocker(&command, &health.status));
    if let Some(cause) = health_or_drill_blocker {
        return drill.refuse(Blocker::new(Cause::Machine, cause));
    }
    if let DrillCommand::Server { .. } | DrillCommand::Quorum { .. } = command
        && let Err(why) = admit_by_status(Operation::Drill, &health.status)
    {
        let blocker = Blocker::from_reason(Cause::Hazard, &why);
        return drill.refuse(blocker.with_advice("run the drill when that is over"));
    }
    if !command.is_confirmed() {
        return drill.refuse(Blocker::new(Cause::Cancelled, "Nothing was done. To do it, add --yes."));
    }
    runtime.block_on(drill.run(&command, &health.status))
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
    was_interrupted: bool,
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

    /// Polls `read_state` until a step of the drill has ended or timed out, and returns its last state.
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
        self.record.save(&self.settings.state_dir)?;
        if self.ctx.json {
            let failure =
                Blocker::new(Cause::Failed, "the drill has failed").with_advice("see muster drill last");
            self.print_receipt(if passed { State::Done } else { State::Refused(failure) })?;
        } else {
            print!("\n{}", self.record.render_result(clock::wall_seconds()));
            println!("To read this again: muster drill last");
        }
        Ok(if passed { DONE } else { FAILED })
    }

    /// Takes the drill Lease (one drill at a time), causes the outage while a client uses the API, and reports.
    async fn run(&mut self, command: &DrillCommand, status: &Status) -> anyhow::Result<u8> {
        let paths = Paths::of(&self.settings);
        let random_id = hex::encode(clock::random::<4>()?);
        let holder = format!("{} {} {random_id}", command.name(), status.node.name);
        let mut client = DrillClient::new(&paths, self.endpoints(status), holder);
        let mut signals = Signals::new()?;
        let lease_result = match command {
            DrillCommand::Quorum { .. } => self.await_participants(&mut client, status, &mut signals).await,
            _ => client.begin().await,
        };
        if let Err(cause) = lease_result {
            return self.refuse(Blocker::new(Cause::Failed, format!("Nothing was done: {cause:#}.")));
        }
        // With the Lease no other drill can start, but one may just have ended, so check the health again.
        let health = check_cluster(self.ctx).await?;
        if let Some(cause) = find_health_blocker(&health) {
            client.end().await;
            return self.refuse(Blocker::new(Cause::Machine, cause));
        }
        self.record.outcome = DrillOutcome::Running;
        self.record.save(&self.settings.state_dir)?;
        let mut report = ClientReport::default();
        let mut outcome = tokio::select! {
            never = client.use_api(&mut report) => match never {},
            outcome = self.cause_outage(command, status, &mut signals) => outcome,
        };
        if let DrillCommand::Quorum { seconds, .. } = command
            && matches!(outcome, Ok(true))
        {
            outcome = Ok(self.verify_quorum_was_lost(&report, *seconds));
        }
        self.record.client = Some(report);
        client.end().await;
        // End the outage, whatever went wrong before.
        let hold_removed = fs::remove(&requests::path::<DrillRequest>(&self.settings.run_dir));
        self.report(outcome.and_then(|passed| {
            hold_removed?;
            Ok(passed)
        }))
    }

    /// The API endpoints that clients use: the API's own addresses, or else the other servers.
    fn endpoints(&self, status: &Status) -> Vec<String> {
        if !self.settings.api_addresses.is_empty() {
            return self.settings.api_addresses.clone();
        }
        let servers = status.peers.iter().filter(|peer| peer.live && peer.role == Role::Server);
        let endpoints: Vec<String> = servers.map(|peer| server_url(peer.address)).collect();
        let own_url = status.node.address.map(server_url);
        if endpoints.is_empty() { own_url.into_iter().collect() } else { endpoints }
    }

    /// Asks Muster's service to keep `target` switched off for `duration`.
    fn submit_hold(&self, target: DrillTarget, duration: Duration) -> anyhow::Result<DrillRequest> {
        let hold = DrillRequest::begin(target, clock::now(), duration);
        requests::submit_for_this_boot(&self.settings.run_dir, &hold)?;
        Ok(hold)
    }

    /// Causes the outage, and waits until the same servers are healthy again. Returns whether the drill passed.
    async fn cause_outage(
        &mut self,
        command: &DrillCommand,
        before: &Status,
        signals: &mut Signals,
    ) -> anyhow::Result<bool> {
        ensure!(!signals.arrive_within(BASELINE_PERIOD).await, "it was ended before anything stopped");
        let passed = match command {
            DrillCommand::Server { seconds, .. } => {
                self.stop_k3s(DrillTarget::K3s, *seconds, signals).await?;
                true
            }
            DrillCommand::Quorum { seconds, .. } => {
                tokio::time::sleep(START_DELAY).await;
                self.stop_k3s(DrillTarget::Quorum, *seconds, signals).await?;
                true
            }
            DrillCommand::Balancer { .. } => self.release_address(before, signals).await?,
            DrillCommand::Last => true,
        };
        let after = self.await_health(signals).await?;
        let voter_names = |status: &Status| status.k3s.voters.keys().cloned().collect::<BTreeSet<_>>();
        let cluster =
            |status: &Status| status.certificate.as_ref().map(|certificate| certificate.cluster_id.clone());
        ensure!(
            voter_names(before) == voter_names(&after) && cluster(before) == cluster(&after),
            "the servers are not the same as before: {}",
            voter_names(&after).into_iter().collect::<Vec<_>>().join(", ")
        );
        tokio::time::sleep(BASELINE_PERIOD).await;
        Ok(passed)
    }

    /// Stops k3s for the given time, with a systemd timer as a fallback that starts k3s again.
    async fn stop_k3s(
        &mut self,
        target: DrillTarget,
        seconds: u64,
        signals: &mut Signals,
    ) -> anyhow::Result<()> {
        let timer = FallbackTimer::set(seconds).await;
        let outcome = self.hold_k3s(target, seconds, signals).await;
        timer.end().await;
        outcome
    }

    /// Submits the hold, waits until k3s has stopped, and then until the time is up or the operator interrupts.
    async fn hold_k3s(
        &mut self,
        target: DrillTarget,
        seconds: u64,
        signals: &mut Signals,
    ) -> anyhow::Result<()> {
        let hold = self.submit_hold(target, Duration::from_secs(seconds))?;
        let path = requests::path::<DrillRequest>(&self.settings.run_dir);
        let has_hold = || !fs::known_there(&path).is_absent();
        let read_state = async || Ok(read_stop(&self.ctx.status()?, is_k3s_stopped().await, has_hold()));
        if let Some(blocker) = self.follow_step(K3S_STOP_TIMEOUT, read_state).await?.blocker() {
            fs::remove(&path)?;
            bail!("{}", blocker.detail);
        }

        let left = hold.time_left(clock::now());
        self.say(format!("k3s is stopped for {} s. To end it sooner: Ctrl-C", left.as_secs()));
        if signals.arrive_within(left).await {
            fs::remove(&path)?;
            self.was_interrupted = true;
            self.say("The drill was ended early.");
        }
        Ok(())
    }

    /// Whether the quorum was lost: writes stalled for at least half of the outage. An interrupted drill passes.
    fn verify_quorum_was_lost(&mut self, report: &ClientReport, seconds: u64) -> bool {
        let stalled_seconds = report.writes.longest_wait_ms / 1_000;
        if self.was_interrupted || stalled_seconds * 2 >= seconds {
            self.say(format!(
                "The API took no writes for {stalled_seconds} s. No machine was replaced, and no second \
                              cluster was created."
            ));
            return true;
        }
        self.say("The quorum was not lost: another server did not stop in time.");
        false
    }

    /// Releases the floating address, so that another server takes it.
    async fn release_address(&mut self, before: &Status, signals: &mut Signals) -> anyhow::Result<bool> {
        self.submit_hold(DrillTarget::Address, FAILOVER_TIMEOUT)?;
        let mut successor = None;
        let read_state = async || {
            let holder = self.ctx.status()?.floating_address.and_then(|floating| floating.holder);
            successor = holder.filter(|holder| *holder != before.node.name);
            Ok(if successor.is_some() { State::Done } else { State::Running })
        };
        // Whether the wait ends by a failover, a timeout or a signal, only `successor` decides the outcome.
        signals.run_until_signal(self.follow_step(FAILOVER_TIMEOUT, read_state)).await.transpose()?;

        if let Some(name) = &successor {
            self.say(format!("{name} has the address now, and keeps it."));
            tokio::time::sleep(BASELINE_PERIOD).await;
        } else {
            self.say("No other server took the address.");
        }
        fs::remove(&requests::path::<DrillRequest>(&self.settings.run_dir))?;
        Ok(successor.is_some())
    }

    async fn await_health(&mut self, signals: &mut Signals) -> anyhow::Result<Status> {
        let began = clock::now();
        self.say("Waiting until the cluster is healthy again.");

        let read_state = async || {
            let health = check_cluster(self.ctx).await?;
            Ok(match find_health_blocker(&health) {
                None if health.status.phase == Phase::Serving => State::Done,
                cause => State::Waiting(Blocker::new(Cause::Machine, cause.unwrap_or_default())),
            })
        };
        let state = signals.run_until_signal(self.follow_step(RECOVERY_TIMEOUT, read_state)).await;
        let state =
            state.context("nobody waited until the cluster was healthy. See muster health --all")??;

        let waited = (clock::now() - began).as_secs();
        if let Some(blocker) = state.blocker() {
            bail!("the cluster is not healthy {waited} s later. {blocker}");
        }
        self.record.well_after_seconds = Some(waited);
        self.ctx.status()
    }

    /// Waits until enough servers run the quorum drill. Each one adds its name to the holder field of the drill Lease,
    /// and the one that completes the number also sets `has_begun` there.
    async fn await_participants(
        &mut self,
        client: &mut DrillClient,
        status: &Status,
        signals: &mut Signals,
    ) -> anyhow::Result<()> {
        let name = &status.node.name;
        let needed = stops_to_lose_quorum(status.k3s.voters.len());
        let began = clock::now();
        let mut printed_missing = 0;
        client.join(name, needed).await?;
        loop {
            let lease = client.read_lease().await?;
            let holder = lease.as_ref().and_then(|lease| lease.holder.as_deref());
            let mut participants = match holder.and_then(DrillParticipants::read) {
                Some(participants) if participants.nodes.contains(name) => participants,
                _ => bail!("another drill has taken the place of this one"),
            };
            if participants.has_begun {
                client.holder = participants.text();
                return Ok(());
            }
            let missing = needed.saturating_sub(participants.nodes.len());
            if printed_missing != missing {
                printed_missing = missing;
                let servers = counted(missing, "more server");
                self.say(format!(
                    "Run the same command on {servers} within {} minutes. Nothing stops before that.",
                    GATHER_TIMEOUT.as_secs() / 60
                ));
            }
            let has_timed_out = clock::now() - began >= GATHER_TIMEOUT;
            if has_timed_out || signals.arrive_within(POLL_INTERVAL).await {
                // Withdraw from the drill. The last server to withdraw frees the Lease.
                participants.nodes.remove(name);
                let holder = if participants.nodes.is_empty() { String::new() } else { participants.text() };
                let _ = client.write(lease.as_ref(), &holder).await;
                bail!("too few servers took part");
            }
            // Renewing the Lease shows the next server that this one is still waiting.
            let _ = client.write(lease.as_ref(), &participants.text()).await;
        }
    }
}

/// False if the state of k3s is unknown.
async fn is_k3s_stopped() -> bool {
    let Known::Yes(init) = systemd::detect() else { return false };
    init.state(K3sRole::Server.service()).await.yes().is_some_and(systemd::UnitState::is_down)
}

/// A systemd timer that starts k3s shortly after the end of a drill, in case Muster's service has stopped.
struct FallbackTimer(String);

impl FallbackTimer {
    /// Sets the timer for a drill of `seconds`. Without systemd, only Muster's service starts k3s.
    async fn set(seconds: u64) -> Self {
        let unit = format!("muster-drill-end-{}", clock::since_boot().as_millis());
        let after = format!("--on-active={}", seconds + FALLBACK_START_DELAY_SECS);
        let service = K3sRole::Server.service();
        let arguments = ["--quiet", "--unit", &unit, &after, "systemctl", "--no-block", "start", service];
        if let Err(error) = exec::run("systemd-run", &arguments, SYSTEMD_TIMEOUT).await {
            tracing::debug!(%error, "Muster's service starts k3s after the drill");
        }
        Self(format!("{unit}.timer"))
    }

    /// Cancels the timer, unless k3s is still stopped and may need it.
    async fn end(self) {
        if !is_k3s_stopped().await {
            let _ = exec::run("systemctl", &["stop", &self.0], SYSTEMD_TIMEOUT).await;
        }
    }
}

/// The signals with which an operator ends the drill early.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
    /// Catches SIGHUP, so that closing the terminal does not end the drill before its report is saved.
    _hangup: Signal,
}

impl Signals {
    fn new() -> anyhow::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            _hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Sleeps for `wait`. Returns true if a signal ended the drill in the meantime.
    async fn arrive_within(&mut self, wait: Duration) -> bool {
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
