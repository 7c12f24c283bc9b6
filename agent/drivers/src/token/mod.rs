//! This machine's part in `muster token rotate`: it fetches the new cluster token from a server, saves it with the
//! stage of the rotation, and offers it to other machines. A worker gets only the derived worker token.
//! At the stage `Known` a machine still sends with the old token, at `Used` it sends with the new token, and at `Done`
//! it stops accepting the old token. Muster then restarts.

mod handover;
mod nodes;
mod worker;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, ensure};
use muster_config::token::next_token_file;
use muster_core::config::{NextToken, NextWorkerToken, Settings, Stage};
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_core::gossip::{Signer, TokenClaim};
use muster_core::identity::GroupToken;
use muster_core::types::{Instant, NodeId, Secret};
use muster_daemon::engine::tasks::Probe;
use muster_policies::token::workers::{AgentNodes, list_recipients};
use muster_policies::token::{Succession, Token, TokenChange, TokenSeen, TokenStep, list_trusted_senders};
use muster_sys::edge::fs::state::AnyStateFile;
use muster_sys::edge::http::Http;
use muster_sys::edge::{clock, fs};
use tokio::sync::Notify;

use self::handover::{Handover, TokenClient};
use self::nodes::NodeSensor;
use self::worker::Worker;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Supplies, Tick};
use muster_daemon::engine::listen::{Route, route};

/// How long the new token stays on offer, for machines that were off during the rotation.
const HANDOVER_PERIOD: Duration = Duration::from_secs(30 * 24 * 3_600);
const NOT_RECEIVED: &str = "the new token has not been received yet";
const NO_SUCCESSOR: &str = "offers a token that does not follow this machine's";
/// The outcome of a step that saved nothing because it is out of date. That is no failure: the next tick decides again.
const DECIDE_AGAIN: Outcome = Outcome::Begun;

pub(super) struct TokenDriver {
    state_dir: PathBuf,
    cluster: String,

    /// The cluster token with which this Muster process started; `None` on a machine with a worker token.
    starting_token: Option<Secret>,
    worker: Option<Worker>,
    /// The new token with the state of its rotation, as saved in the token file.
    next: Option<NextToken>,
    mtime_at_last_read: Option<SystemTime>,
    /// Selects the server to ask, round-robin.
    requests_sent: usize,
    http: Arc<Http>,
    signer: Arc<Signer>,
    handover: Arc<Handover>,
    nodes: Probe<NodeSensor>,
    /// A token that a server has sent, and that is not saved yet.
    received: Option<NextToken>,
    /// When Muster restarts to derive all its keys from the new token.
    restart_at: Option<Instant>,
}

impl Driver for TokenDriver {
    type Feature = Token;
    const STATE_FILES: &[&dyn AnyStateFile] = &[&next_token_file::FILE, &next_token_file::WORKER_FILE];

    async fn start(context: &Context<'_>, launch: &Launch<'_>) -> Self {
        let (settings, signer) = (context.settings, Arc::clone(&launch.signer));
        Self {
            state_dir: settings.state_dir.clone(),
            cluster: settings.cluster.clone(),

            starting_token: find_starting_token(settings),
            worker: match &settings.token {
                GroupToken::Worker(token) => Some(Worker { starting_token: token.clone(), received: None }),
                GroupToken::Cluster(_) => None,
            },
            next: None,
            mtime_at_last_read: None,
            requests_sent: 0,
            http: Arc::clone(context.http),
            handover: Arc::new(Handover::new(&settings.cluster, &signer)),
            nodes: Probe::new(context.wake),
            signer,
            received: None,
            restart_at: None,
        }
    }

    async fn read(&mut self, tick: Tick<'_>, _: &Context<'_>) -> Token {
        if tick.record.certificate.is_none() {
            return Token { tokens: None, claim: self.claim(), nodes: None };
        }
        self.reload_token_file();
        Token { tokens: self.observe(), claim: self.claim(), nodes: self.nodes.get(tick.now) }
    }

    fn update_sensors(&mut self, seen: View<'_, Token>, context: &Context<'_>) {
        let is_recent = |next: &&NextToken| {
            clock::wall_seconds().saturating_sub(next.made_unix) < HANDOVER_PERIOD.as_secs() as i64
        };
        let offered = self.next.as_ref().filter(is_recent);
        let needs_nodes = offered.is_some() || seen.live().any(|claim| claim.token.worker);
        let manages_k3s = seen.record.is_member_server() && seen.record.pending_adoption_step().is_none();
        self.nodes.run_if(manages_k3s && needs_nodes, || NodeSensor(context.reader()));

        if !is_in_cluster(seen.own) {
            return;
        }
        let Some(next) = offered else { return self.handover.withdraw_offer() };
        // Removed machines must not get the token. A step takes them off the saved lists, but it may fail.
        let members = &next.members - &seen.peers.removed;
        let workers = &next.workers - &seen.peers.removed;
        self.handover.offer(NextToken { members, workers, ..next.clone() }, list_recipients(seen));
    }

    async fn perform(
        &mut self,
        step: Admitted<TokenStep>,
        seen: View<'_, Token>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        match step.get().clone() {
            TokenStep::Ask(servers) => self.ask(&servers, &seen.peers.removed, controls),
            TokenStep::Accept => self.save_received_token(controls.wake),
            // These three save who gets the new token, who gets the new worker token, and the stage reached.
            TokenStep::List(members) => self.save_change(|next| next.members = members, controls.wake),
            TokenStep::ListWorkers(workers) => self.save_change(|next| next.workers = workers, controls.wake),
            TokenStep::Reach(stage) => self.save_change(|next| next.stage = stage, controls.wake),
            TokenStep::MarkNodes(markings) => {
                let work = nodes::mark(controls.reader().into_writer(&step)?, markings);
                Ok(controls.start_job(work, Self::amend_nodes))
            }
            TokenStep::RestartAfter(wait) => Ok(self.schedule_restart(wait)),
        }
    }

    fn supply(&self, seen: View<'_, Token>, supplies: &mut Supplies) {
        let sending_token = self.next.as_ref().map(NextToken::tokens).map(|(sending, _accepted)| sending);
        supplies.token = sending_token.or_else(|| self.starting_token.clone());
        supplies.gossip_tokens =
            if is_in_cluster(seen.own) { self.next.as_ref().map(NextToken::tokens) } else { None };
    }

    fn route(&self, _: &Context<'_>) -> Option<Route> {
        let handover = Arc::clone(&self.handover);
        Some(route(move |request| handover.answer(request)))
    }

    fn is_outdated(&self) -> bool {
        self.restart_at.is_some_and(|at| clock::now() >= at)
    }
}

/// Whether this machine belongs to a cluster. Only then does `read` reload the token file and report the tokens.
/// Otherwise `TokenDriver::next` may be out of date, so it is not passed on to the handover or to gossip.
fn is_in_cluster(reading: &Token) -> bool {
    reading.tokens.is_some()
}

/// The token with which this process counts as started. At the end of a rotation, Muster restarts unless that is
/// the new token.
///
/// It is the token in the settings, except at the stage `Used`, where it is the old token. The settings then have
/// the new token already, but the process still accepts the old worker token, and needs the restart to drop it.
fn find_starting_token(settings: &Settings) -> Option<Secret> {
    let token = settings.token.cluster()?;
    let next = next_token_file::FILE
        .read(&settings.state_dir)
        .assume_absent("an unreadable file already stops the settings from loading");
    if let Some(next) = next
        && next.stage == Stage::Used
        && next.token == *token
        && let (_sending, Some(old_token)) = next.tokens()
    {
        return Some(old_token);
    }
    Some(token.clone())
}

impl TokenDriver {
    /// Updates `next` if the token file has changed. A worker does not use that file.
    fn reload_token_file(&mut self) {
        let Some(starting_token) = &self.starting_token else { return };
        let modified_at = self.modified_at();
        if modified_at == self.mtime_at_last_read {
            return;
        }
        self.mtime_at_last_read = modified_at;
        // Drop a received token, so that it cannot replace one that a command has just written.
        self.received = None;
        // If the file is damaged, the last token stays in use. Loading the settings reports the damage.
        if let Ok(next) = next_token_file::FILE.read(&self.state_dir).into_result() {
            self.next = next.filter(|next| next.supersedes(starting_token));
        }
    }

    fn observe(&self) -> Option<TokenSeen> {
        if let Some(worker) = &self.worker {
            return Some(worker.observe(self.restart_at.is_some()));
        }
        let starting_token = self.starting_token.as_ref()?;
        let without_secret = |next: &NextToken| TokenChange::of(next, |token| self.id(token));
        let succession = |received| Succession::of(received, self.next.as_ref());
        Some(TokenSeen {
            id_at_start: self.id(starting_token),
            next: self.next.as_ref().map(without_secret),
            received: self.received.as_ref().map(|new| (without_secret(new), succession(new))),
            is_restart_scheduled: self.restart_at.is_some(),
        })
    }

    fn modified_at(&self) -> Option<SystemTime> {
        let file = fs::known_metadata(&next_token_file::FILE.path(&self.state_dir));
        file.assume_absent("it only says when to read the file again")?.modified().ok()
    }

    fn ask(
        &mut self,
        servers: &[SocketAddr],
        removed: &BTreeSet<NodeId>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        self.requests_sent = self.requests_sent.wrapping_add(1);
        let server = servers[self.requests_sent % servers.len()];
        let client = TokenClient {
            http: Arc::clone(&self.http),
            cluster: self.cluster.clone(),
            signer: Arc::clone(&self.signer),
            trusted: &list_trusted_senders(&controls.record()) - removed,
        };

        if let Some(worker) = &self.worker {
            let starting_token = worker.starting_token.clone();
            let request = async move {
                let token = client.ask(server, NextWorkerToken::parse).await.context(NOT_RECEIVED)?;
                ensure!(token.replaces(&starting_token), "{server} {NO_SUCCESSOR}");
                Ok(Worker { starting_token, received: Some(token) })
            };
            return Ok(controls.start_job(request, |driver: &mut Self, worker| driver.worker = Some(worker)));
        }

        let starting_token = self.starting_token.clone().context("this machine has no token")?;
        let request = async move {
            let token = client.ask(server, NextToken::parse).await.context(NOT_RECEIVED)?;
            ensure!(token.supersedes(&starting_token), "{server} {NO_SUCCESSOR}");
            Ok(token)
        };
        Ok(controls.start_job(request, |driver: &mut Self, token| driver.received = Some(token)))
    }

    fn amend_nodes(&mut self, found: AgentNodes) {
        self.nodes.output.amend(|listed| {
            if let Some(listed) = listed
                && !found.is_empty()
            {
                Arc::make_mut(listed).extend(found);
            }
        });
    }

    fn schedule_restart(&mut self, wait: Duration) -> Outcome {
        self.restart_at = Some(clock::now() + wait);
        Outcome::Begun
    }

    /// Saves the token that a server has sent. A worker then restarts at once, because it goes through no stages.
    fn save_received_token(&mut self, wake: &Notify) -> anyhow::Result<Outcome> {
        if let Some(worker) = &mut self.worker {
            worker.save(&self.state_dir)?;
            self.restart_at = Some(clock::now());
            return Ok(Outcome::Done);
        }
        let Some(received) = self.received.clone() else { return Ok(DECIDE_AGAIN) };
        self.save_unless_file_changed(received, wake)
    }

    /// Applies `change` to the state of the rotation, and saves the result.
    fn save_change(&mut self, change: impl FnOnce(&mut NextToken), wake: &Notify) -> anyhow::Result<Outcome> {
        let Some(mut next) = self.next.clone() else { return Ok(DECIDE_AGAIN) };
        change(&mut next);
        self.save_unless_file_changed(next, wake)
    }

    /// Writes the token file, and only then updates the state in memory, because a step must survive a crash.
    fn save_unless_file_changed(&mut self, next: NextToken, wake: &Notify) -> anyhow::Result<Outcome> {
        // `muster token rotate` may have written the file since this step was decided.
        if self.modified_at() != self.mtime_at_last_read {
            return Ok(DECIDE_AGAIN);
        }
        next_token_file::FILE.write(&self.state_dir, &next)?;
        if self.next.as_ref().map(|saved| saved.stage) != Some(next.stage) {
            tracing::info!(stage = ?next.stage, "the cluster's token is being changed");
        }
        self.next = Some(next);
        self.received = None;
        wake.notify_one();
        Ok(Outcome::Done)
    }

    fn id(&self, token: &Secret) -> String {
        GroupToken::Cluster(token.clone()).id(&self.cluster)
    }

    /// What this machine gossips about its tokens. It contains their IDs, never the tokens.
    fn claim(&self) -> TokenClaim {
        let Some(starting_token) = &self.starting_token else {
            let id = |worker: &Worker| GroupToken::Worker(worker.starting_token.clone()).id(&self.cluster);
            return TokenClaim { uses: self.worker.as_ref().map(id), worker: true, ..TokenClaim::default() };
        };
        match &self.next {
            Some(next) => next.claim(|token| self.id(token)),
            None => TokenClaim { uses: Some(self.id(starting_token)), ..TokenClaim::default() },
        }
    }
}

#[cfg(test)]
mod stories;

#[cfg(test)]
mod tests;
