//! The new token on this machine: its file, and asking a server for it. `decide/token.rs` decides each step.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use muster_config::token::next_token_file;
use muster_core::config::Settings;
use muster_core::config::next_token::NextToken;
use muster_core::decide::TokenStep;
use muster_core::decide::heal::{TokenChange, TokenSeen};
use muster_core::engine::Outcome;
use muster_core::gossip::{Signer, TokenClaim};
use muster_core::identity::{GroupToken, successor};
use muster_core::types::{NodeId, Secret};
use muster_sys::edge::http::Http;
use muster_sys::edge::{clock, fs};
use tokio::sync::Notify;

use super::handover::{Handover, TokenClient};
use crate::engine::tasks::Job;

/// How long machines that were off get the new token.
pub(crate) const HANDOVER_PERIOD: Duration = Duration::from_secs(30 * 24 * 3_600);
/// The interval between two requests for the token.
const ASK_INTERVAL: Duration = Duration::from_secs(2);

/// This machine's part in a change of the token.
pub(crate) struct Rotation {
    state_dir: PathBuf,
    cluster: String,

    /// The token under which this agent has started; none with a worker token.
    began: Option<Secret>,
    next: Option<NextToken>,
    /// The file's modification time when it was last read.
    read: Option<SystemTime>,
    job: Job<anyhow::Result<NextToken>>,
    asked: Duration,
    turn: usize,
    http: Arc<Http>,
    signer: Arc<Signer>,
    pub(crate) handover: Arc<Handover>,
    received: Option<NextToken>,
    /// When this agent restarts to derive everything from the new token.
    restarts: Option<Duration>,
}

impl Rotation {
    pub(crate) fn new(settings: &Settings, http: &Arc<Http>, signer: Signer) -> Self {
        let signer = Arc::new(signer);
        Self {
            state_dir: settings.state_dir.clone(),
            cluster: settings.cluster.clone(),

            began: settings.token.cluster().cloned(),
            next: None,
            read: None,
            job: Job::default(),
            asked: Duration::ZERO,
            turn: 0,
            http: Arc::clone(http),
            handover: Arc::new(Handover::new(&settings.cluster, &signer)),
            signer,
            received: None,
            restarts: None,
        }
    }

    pub(crate) fn observe(&mut self, now: Duration) -> Option<TokenSeen> {
        let began = self.began.clone()?;
        let written = self.modified_at();
        if written != self.read {
            self.read = written;
            // A damaged file is reported, and the last token stays in use.
            if let Ok(next) = next_token_file::FILE.read(&self.state_dir).into_result() {
                self.next = next.filter(|next| next.follows(&began));
            }
        }
        self.received = None;
        match self.job.poll() {
            Some(Ok(given)) if given.follows(&began) => self.received = Some(given),
            Some(Ok(_)) => tracing::warn!("a server offers a token that does not follow this machine's"),
            Some(Err(cause)) => tracing::debug!(%cause, "the new token has not been received yet"),
            None => {}
        }
        let public = |next: &NextToken| TokenChange {
            id: self.id(&next.token),
            stage: next.stage,
            members: next.members.clone(),
            leaked: next.leaked,
        };
        let succeeds = |given| self.next.as_ref().is_some_and(|own| successor::is_older(&own.token, given));
        Some(TokenSeen {
            began: self.id(&began),
            next: self.next.as_ref().map(public),
            received: self.received.as_ref().map(|given| (public(given), succeeds(&given.token))),
            may_ask: !self.job.runs() && now.saturating_sub(self.asked) >= ASK_INTERVAL,
            restarts: self.restarts.is_some(),
        })
    }

    fn modified_at(&self) -> Option<SystemTime> {
        let file = fs::known_metadata(&next_token_file::FILE.path(&self.state_dir));
        file.assume_absent("it only says when to read the file again")?.modified().ok()
    }

    /// Offers the saved token to other machines. Returns the tokens to send and to listen with.
    pub(crate) fn offer(&self) -> Option<(Secret, Option<Secret>)> {
        let next = self.next.as_ref()?;
        let returns = clock::wall_seconds().saturating_sub(next.made_unix) < HANDOVER_PERIOD.as_secs() as i64;
        self.handover.offer(returns.then(|| next.clone()));
        Some(next.tokens())
    }

    /// Never fails, because the steps for k3s that follow it must not wait for a token.
    pub(crate) fn perform(
        &mut self,
        step: TokenStep,
        trusted: BTreeSet<NodeId>,
        wake: &Arc<Notify>,
    ) -> Outcome {
        let next = match step {
            TokenStep::Ask(servers) => {
                self.ask(&servers, trusted, wake);
                None
            }
            TokenStep::RestartAfter(wait) => {
                self.restarts = Some(clock::since_boot() + wait);
                None
            }
            TokenStep::AddPassword | TokenStep::RemoveOldPasswords => None,
            TokenStep::Accept => self.received.take(),
            TokenStep::List(members) => self.next.clone().map(|next| NextToken { members, ..next }),
            TokenStep::Reach(stage) => self.next.clone().map(|next| NextToken { stage, ..next }),
        };
        // `muster token rotate` may have written the file since the decision.
        if let Some(next) = next.filter(|_| self.modified_at() == self.read) {
            self.save(next, wake);
        }
        Outcome::Begun
    }

    fn ask(&mut self, servers: &[SocketAddr], trusted: BTreeSet<NodeId>, wake: &Arc<Notify>) {
        self.asked = clock::since_boot();
        self.turn = self.turn.wrapping_add(1);
        let at = servers[self.turn % servers.len()];
        let (http, signer) = (Arc::clone(&self.http), Arc::clone(&self.signer));
        let client = TokenClient { http, cluster: self.cluster.clone(), signer, trusted };
        self.job.begin(wake, async move { client.ask(at).await });
    }

    /// A step counts once it is on the disk.
    fn save(&mut self, next: NextToken, wake: &Notify) {
        if next_token_file::FILE.try_write(&self.state_dir, &next) {
            if self.next.as_ref().map(|one| one.stage) != Some(next.stage) {
                tracing::info!(stage = ?next.stage, "the cluster's token is being changed");
            }
            self.next = Some(next);
            wake.notify_one();
        }
    }

    /// The token that this machine sends with; none with a worker token.
    pub(crate) fn token_in_use(&self) -> Option<Secret> {
        self.next.as_ref().map(|next| next.tokens().0).or_else(|| self.began.clone())
    }

    fn id(&self, token: &Secret) -> String {
        GroupToken::Cluster(token.clone()).id(&self.cluster)
    }

    /// The part of the claim about the token.
    pub(crate) fn claim(&self) -> TokenClaim {
        let Some(began) = &self.began else { return TokenClaim { worker: true, ..TokenClaim::default() } };
        let unchanged = || TokenClaim { uses: Some(self.id(began)), ..TokenClaim::default() };
        self.next.as_ref().map_or_else(unchanged, |next| next.claim(|token| self.id(token)))
    }

    /// Whether this agent must restart.
    pub(crate) fn is_over(&self) -> bool {
        self.restarts.is_some_and(|at| clock::since_boot() >= at)
    }
}
