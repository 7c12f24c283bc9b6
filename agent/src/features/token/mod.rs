//! This machine's part in `muster token rotate`: it fetches the new cluster token from a server, saves it with the
//! stage of the rotation, and offers it to other machines. A worker gets only the derived worker token.

mod handover;
mod worker;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, ensure};
use muster_config::token::next_token_file;
use muster_core::config::{NextToken, NextWorkerToken, Settings, Stage};
use muster_core::decide::admission::Admitted;
use muster_core::engine::Outcome;
use muster_core::feature::View;
use muster_core::gossip::{Signer, TokenClaim};
use muster_core::identity::{GroupToken, successor};
use muster_core::types::{Instant, NodeId, Secret};
use muster_features::token::{Token, TokenChange, TokenSeen, TokenStep, trusted};
use muster_sys::edge::fs::state::AnyStateFile;
use muster_sys::edge::http::Http;
use muster_sys::edge::{clock, fs};
use tokio::sync::Notify;

use self::handover::{Handover, TokenClient};
use self::worker::Worker;
use crate::engine::context::{Context, Controls};
use crate::engine::driver::{Driver, Launch, Supplies, Tick};
use crate::engine::listen::{Route, route};

/// How long the new token stays on offer, for machines that were off during the rotation.
const HANDOVER_PERIOD: Duration = Duration::from_secs(30 * 24 * 3_600);
const NOT_RECEIVED: &str = "the new token has not been received yet";

/// This machine's part in a change of the token.
pub(super) struct TokenDriver {
    state_dir: PathBuf,
    cluster: String,

    /// The cluster token with which this Muster process started; `None` on a machine with a worker token.
    began: Option<Secret>,
    worker: Option<Worker>,
    /// The new token with the state of its rotation, as saved in the token file.
    next: Option<NextToken>,
    /// The token file's modification time when it was last read.
    read: Option<SystemTime>,
    /// Counts the requests, to ask the servers round-robin.
    turn: usize,
    http: Arc<Http>,
    signer: Arc<Signer>,
    handover: Arc<Handover>,
    /// A token that a server has sent, and that is not saved yet.
    received: Option<NextToken>,
    /// When Muster restarts to derive all its keys from the new token.
    restarts: Option<Instant>,
}

impl Driver for TokenDriver {
    type Feature = Token;
    const STATE_FILES: &[&dyn AnyStateFile] = &[&next_token_file::FILE, &next_token_file::WORKER_FILE];

    async fn start(context: &Context<'_>, launch: &Launch<'_>) -> Self {
        let (settings, signer) = (context.settings, Arc::clone(&launch.signer));
        Self {
            state_dir: settings.state_dir.clone(),
            cluster: settings.cluster.clone(),

            began: find_starting_token(settings),
            worker: match &settings.token {
                GroupToken::Worker(token) => Some(Worker { began: token.clone(), received: None }),
                GroupToken::Cluster(_) => None,
            },
            next: None,
            read: None,
            turn: 0,
            http: Arc::clone(context.http),
            handover: Arc::new(Handover::new(&settings.cluster, &signer)),
            signer,
            received: None,
            restarts: None,
        }
    }

    async fn read(&mut self, tick: Tick<'_>, _: &Context<'_>) -> Token {
        let tokens = if tick.record.certificate.is_some() { self.observe() } else { None };
        Token { tokens, claim: self.claim() }
    }

    fn update_sensors(&mut self, seen: View<'_, Token>, _: &Context<'_>) {
        if let Some(next) = self.next.as_ref().filter(|_| seen.own.tokens.is_some()) {
            let age = clock::wall_seconds().saturating_sub(next.made_unix);
            // Exclude removed machines here too, because the step that updates the saved lists may fail.
            let (members, workers) =
                (&next.members - &seen.peers.removed, &next.workers - &seen.peers.removed);
            let offered = NextToken { members, workers, ..next.clone() };
            self.handover.offer((age < HANDOVER_PERIOD.as_secs() as i64).then_some(offered));
        }
    }

    async fn perform(
        &mut self,
        step: Admitted<TokenStep>,
        seen: View<'_, Token>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let next = match step.into_inner() {
            TokenStep::Ask(servers) => return self.ask(&servers, &seen.peers.removed, controls),
            TokenStep::RestartAfter(wait) => {
                self.restarts = Some(clock::now() + wait);
                None
            }
            TokenStep::Accept => {
                if let Some(worker) = &mut self.worker {
                    worker.save(&self.state_dir)?;
                    self.restarts = Some(clock::now());
                    return Ok(Outcome::Done);
                }
                self.received.clone()
            }
            TokenStep::List(members) => self.next.clone().map(|next| NextToken { members, ..next }),
            TokenStep::ListWorkers(workers) => self.next.clone().map(|next| NextToken { workers, ..next }),
            TokenStep::Reach(stage) => self.next.clone().map(|next| NextToken { stage, ..next }),
        };
        // Save only if the file is unchanged, because `muster token rotate` may have written it since the
        // decision.
        match next.filter(|_| self.modified_at() == self.read) {
            Some(next) => self.save(next, controls.wake),
            None => Ok(Outcome::Begun),
        }
    }

    fn supply(&self, seen: View<'_, Token>, supplies: &mut Supplies) {
        supplies.token = self.next.as_ref().map(|next| next.tokens().0).or_else(|| self.began.clone());
        supplies.gossip_tokens =
            self.next.as_ref().filter(|_| seen.own.tokens.is_some()).map(NextToken::tokens);
    }

    fn route(&self, _: &Context<'_>) -> Option<Route> {
        let handover = Arc::clone(&self.handover);
        Some(route(move |request| handover.answer(request)))
    }

    fn is_outdated(&self) -> bool {
        self.restarts.is_some_and(|at| clock::now() >= at)
    }
}

/// The token with which this process counts as started. In the middle of a rotation that is the old one, because
/// the process still accepts the old worker token, and so must restart at the end like the others.
fn find_starting_token(settings: &Settings) -> Option<Secret> {
    let token = settings.token.cluster()?;
    let next = next_token_file::FILE.read(&settings.state_dir).assume_absent("the settings do not load then");
    let in_the_middle = next.filter(|next| next.stage == Stage::Used && next.token == *token);
    in_the_middle.and_then(|next| next.tokens().1).or_else(|| Some(token.clone()))
}

impl TokenDriver {
    fn observe(&mut self) -> Option<TokenSeen> {
        if let Some(worker) = &self.worker {
            return Some(worker.observe(self.restarts.is_some()));
        }
        let began = self.began.clone()?;
        let written = self.modified_at();
        if written != self.read {
            self.read = written;
            // Drop a received token, so that it cannot replace one that a command has just written.
            self.received = None;
            // A damaged file is reported, and the last token stays in use.
            if let Ok(next) = next_token_file::FILE.read(&self.state_dir).into_result() {
                self.next = next.filter(|next| next.follows(&began));
            }
        }
        let public = |next: &NextToken| TokenChange::of(next, self.id(&next.token));
        let succeeds = |given| self.next.as_ref().is_some_and(|own| successor::is_older(&own.token, given));
        Some(TokenSeen {
            began: self.id(&began),
            next: self.next.as_ref().map(public),
            received: self.received.as_ref().map(|given| (public(given), succeeds(&given.token))),
            restarts: self.restarts.is_some(),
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
        self.turn = self.turn.wrapping_add(1);
        let at = servers[self.turn % servers.len()];
        let client = TokenClient {
            http: Arc::clone(&self.http),
            cluster: self.cluster.clone(),
            signer: Arc::clone(&self.signer),
            trusted: &trusted(&controls.record()) - removed,
        };

        if let Some(worker) = &self.worker {
            let began = worker.began.clone();
            let request = async move {
                let given = client.ask(at, NextWorkerToken::parse).await.context(NOT_RECEIVED)?;
                ensure!(given.replaces(&began), "{at} offers a token that does not follow this machine's");
                Ok(Worker { began, received: Some(given) })
            };
            return Ok(controls.start_job(request, |driver: &mut Self, worker| driver.worker = Some(worker)));
        }

        let began = self.began.clone().context("this machine has no token")?;
        let request = async move {
            let given = client.ask(at, NextToken::parse).await.context(NOT_RECEIVED)?;
            ensure!(given.follows(&began), "{at} offers a token that does not follow this machine's");
            Ok(given)
        };
        Ok(controls.start_job(request, |driver: &mut Self, given| driver.received = Some(given)))
    }

    /// Writes the token file, and only then updates the state in memory, because a step must survive a crash.
    fn save(&mut self, next: NextToken, wake: &Notify) -> anyhow::Result<Outcome> {
        next_token_file::FILE.write(&self.state_dir, &next)?;
        if self.next.as_ref().map(|one| one.stage) != Some(next.stage) {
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
        let Some(began) = &self.began else {
            let id = |worker: &Worker| GroupToken::Worker(worker.began.clone()).id(&self.cluster);
            return TokenClaim { uses: self.worker.as_ref().map(id), worker: true, ..TokenClaim::default() };
        };
        let unchanged = || TokenClaim { uses: Some(self.id(began)), ..TokenClaim::default() };
        self.next.as_ref().map_or_else(unchanged, |next| next.claim(|token| self.id(token)))
    }
}

#[cfg(test)]
mod stories;
