//! A change of the cluster's token: one machine's file, the handover, and which machines can read each other.
//!
//! A worker holds a cluster token here. It stands for the worker token, which every rotation therefore changes.

use std::sync::Arc;

use muster_core::config::{NextToken, Stage};
use muster_core::gossip::TokenClaim;
use muster_core::identity::{GroupToken, successor};
use muster_core::types::{Instant, Secret};
use muster_policies::token;
use muster_policies::token::{Succession, TokenChange, TokenSeen, TokenStep};

use crate::machine::Crash;
use crate::world::World;

/// One machine's tokens. The one under which its agent started is in its settings.
#[derive(Debug, Default)]
pub struct Tokens {
    next: Option<NextToken>,
    received: Option<NextToken>,
    turn: usize,
    restarts: Option<Instant>,
    // The rest follows from the tokens, and is kept because ids are slow to derive.
    began: String,
    change: Option<TokenChange>,
    pub claim: TokenClaim,
    also_accepts: Option<String>,
}

fn id(token: &Secret) -> String {
    GroupToken::Cluster(token.clone()).id(crate::history::CLUSTER)
}

fn public(next: &NextToken) -> TokenChange {
    TokenChange::of(next, id)
}

impl Tokens {
    fn accepts(&self, sender: &Self) -> bool {
        sender.claim.uses == self.claim.uses || sender.claim.uses == self.also_accepts
    }
}

impl World {
    /// Whether the machines of this history may have different tokens.
    pub fn plays_tokens(&self) -> bool {
        self.overlap.is_some() || self.has_workers
    }

    fn tokens(&self, number: u8) -> &Tokens {
        &self.machines[usize::from(number) - 1].maintenance.tokens
    }

    fn first_token(&self, number: u8) -> Secret {
        self.settings[usize::from(number) - 1].token.cluster().cloned().expect("nobody has a worker token")
    }

    /// The token that a machine sends with.
    pub fn token_of(&self, number: u8) -> Secret {
        self.tokens(number).next.as_ref().map_or_else(|| self.first_token(number), |next| next.tokens().0)
    }

    /// Loads the token at the start of an agent.
    pub fn load_token(&mut self, number: u8) {
        let token = self.token_of(number);
        let own = &mut self.machine(number).maintenance;
        own.passwords.knows_new = successor::password_sources(&token).len() > 1;
        (own.tokens.received, own.tokens.restarts) = (None, None);
        own.tokens.began = id(&token);
        if own.tokens.next.is_none() {
            own.tokens.change = None;
            own.tokens.claim =
                TokenClaim { uses: Some(id(&token)), worker: own.is_worker, ..TokenClaim::default() };
            own.tokens.also_accepts = None;
        }
        Arc::make_mut(&mut self.settings[usize::from(number) - 1]).token = GroupToken::Cluster(token);
    }

    /// Writes a token into the configuration, and restarts Muster.
    pub fn give_token(&mut self, number: u8, token: Secret) {
        self.say(number, || "a person gives it the new token".to_owned());
        Arc::make_mut(&mut self.settings[usize::from(number) - 1]).token = GroupToken::Cluster(token);
        self.machine(number).maintenance.tokens.next = None;
        self.stop(number, Crash::Agent);
    }

    /// `muster token rotate`. Returns the new token, unless an earlier change is unfinished here.
    pub fn rotate_token(&mut self, number: u8, with_passwords: bool) -> Option<Secret> {
        if self.tokens(number).next.as_ref().is_some_and(|next| next.stage != Stage::Done) {
            return None;
        }
        let (old, random) = (self.token_of(number), self.dice.bytes());
        // The simulated etcd has two sets of passwords.
        let token = match with_passwords && successor::password_sources(&old).len() == 1 {
            true => successor::next_with_passwords(&old, random)?,
            false => successor::next(&old, random)?,
        };
        let mut next = NextToken::new(token.clone(), 0, false);
        if let Some(earlier) = &self.tokens(number).next {
            next.inherit(earlier, &Default::default(), id);
        }
        self.save_token(number, next);
        Some(token)
    }

    /// Whether a machine has this token or a later one, at any stage.
    pub fn knows_token(&self, number: u8, token: &Secret) -> bool {
        let own = self
            .tokens(number)
            .next
            .as_ref()
            .map_or_else(|| self.first_token(number), |next| next.token.clone());
        own == *token || successor::is_older(token, &own)
    }

    /// Whether a machine's agent has started with this token or a later one, and has retired the others.
    pub fn has_token(&self, number: u8, token: &Secret) -> bool {
        let own = self.first_token(number);
        self.tokens(number).claim.knows.is_none() && (own == *token || successor::is_older(token, &own))
    }

    fn save_token(&mut self, number: u8, next: NextToken) {
        self.say(number, || format!("token {}: {:?}", id(&next.token), next.stage));
        let now = self.now;
        let machine = self.machine(number);
        let own = &mut machine.maintenance.tokens;
        (own.claim, own.also_accepts) = (next.claim(id), next.tokens().1.as_ref().map(id));
        (own.change, own.next) = (Some(public(&next)), Some(next));
        own.received = None;
        Arc::make_mut(&mut machine.ears.view).is_token_retired = false;
        machine.next = machine.next.min(now);
    }

    pub fn observe_token(&self, number: u8) -> TokenSeen {
        let own = self.tokens(number);
        let succession = |given| Succession::of(given, own.next.as_ref());
        TokenSeen {
            id_at_start: own.began.clone(),
            next: own.change.clone(),
            received: own.received.as_ref().map(|given| (public(given), succession(given))),
            is_restart_scheduled: own.restarts.is_some(),
        }
    }

    pub fn change_token(&mut self, number: u8, step: TokenStep) {
        let (now, is_worker) = (self.now, self.is_worker(number));
        let own = &mut self.machine(number).maintenance.tokens;
        let next = match step {
            TokenStep::Ask(servers) => {
                own.turn += 1;
                let at = servers[own.turn % servers.len()].ip();
                self.machine(number).maintenance.tokens.received = self.hand_over(number, at);
                None
            }
            TokenStep::RestartAfter(wait) => {
                own.restarts = Some(now + wait);
                None
            }
            TokenStep::MarkNodes(markings) => return self.mark_workers(number, markings),
            TokenStep::Accept if is_worker => {
                let Some(received) = own.received.take() else { return };
                own.restarts = Some(now);
                Arc::make_mut(&mut self.settings[usize::from(number) - 1]).token =
                    GroupToken::Cluster(received.token);
                None
            }
            TokenStep::Accept => own.received.take(),
            TokenStep::List(members) => own.next.clone().map(|next| NextToken { members, ..next }),
            TokenStep::ListWorkers(workers) => own.next.clone().map(|next| NextToken { workers, ..next }),
            TokenStep::Reach(stage) => own.next.clone().map(|next| NextToken { stage, ..next }),
        };
        if let Some(next) = next {
            self.save_token(number, next);
        }
    }

    /// The token that the machine at an address gives to this one.
    fn hand_over(&self, number: u8, at: std::net::IpAddr) -> Option<NextToken> {
        let server = self.machines.iter().find(|machine| machine.agent && machine.address() == at)?;
        let asker = &self.machines[usize::from(number) - 1];
        let [theirs, own] =
            [server, asker].map(|machine| &self.identities[usize::from(machine.disk.identity)]);
        let next = server.maintenance.tokens.next.as_ref()?;
        let is_recipient = match self.is_worker(number) {
            true => next.is_for_workers() && server.ears.polls.recipients.contains(own),
            false => next.members.contains(own),
        };
        let is_given = is_recipient && token::list_trusted_senders(&asker.record).contains(theirs);
        (is_given && next.supersedes(&self.first_token(number))).then(|| next.clone())
    }

    /// Ends an agent whose restart for a new token is due.
    pub fn restart_for_token(&mut self, number: u8) {
        let now = self.now;
        if self.machine(number).maintenance.tokens.restarts.take_if(|at| *at <= now).is_some() {
            self.stop(number, Crash::Agent);
        }
    }

    /// Whether a server reads a worker's poll. It derives the workers' key only when Muster starts, and tells a worker
    /// with an older key that its token is retired.
    pub fn opens_poll(&mut self, worker: u8, server: u8) -> bool {
        if self.tokens(worker).began == self.tokens(server).began {
            return true;
        }
        if successor::is_older(&self.first_token(worker), &self.first_token(server)) {
            Arc::make_mut(&mut self.machine(worker).ears.view).is_token_retired = true;
        }
        false
    }

    /// Whether a machine gets another one's claims. They come in an exchange, so each must read the other. A
    /// machine that has retired the sender's token tells it so.
    pub fn opens(&mut self, from: u8, to: u8) -> bool {
        if self.tokens(to).accepts(self.tokens(from)) {
            return self.tokens(from).accepts(self.tokens(to));
        }
        if successor::is_older(&self.token_of(from), &self.token_of(to)) {
            Arc::make_mut(&mut self.machine(from).ears.view).is_token_retired = true;
        }
        false
    }
}
