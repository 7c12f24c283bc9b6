//! A gossip member's list of its clients: the machines that poll it instead of gossiping. For each client it keeps
//! the claim, and whether the client is live or silent (its poll is overdue). It uses no socket or clock.
//!
//! Polls are encrypted with the group's key (from the cluster token), or with the less trusted workers' key.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_core::founding::{Certificate, PermissionClaim};
use muster_core::gossip::{Claim, Peer, PeerView, Role, WantedRole, signed};
use muster_core::types::NodeId;
use tokio::time::Instant;

use super::messages::{PollRequest, digest_of_value};
use crate::chitchat::transport::{KeyScope, PollMessage};
use crate::knowledge::{CLAIM, SignedMember};

const MAX_CLIENTS: usize = 10_000;
const MAX_SILENT_CLIENTS: usize = 500;
/// How long a poll may be overdue before the machine counts as silent.
const GRACE: Duration = Duration::from_secs(15);
/// When a member has news, it prompts its clients to poll at once. Each client gets at most this many prompts.
const MAX_PROMPTS: u8 = 3;
/// How many machines are prompted at a time, so that their polls fit into the queue.
const PROMPT_BATCH: usize = 128;
const MAX_LISTED_CLONES: usize = 4;
/// A client's reply counts as a poll that promises the next one within this many seconds.
const NEXT_POLL_AFTER_REPLY: u32 = 120;

/// The machine that sent a poll, and the key that it used.
#[derive(Clone, Copy)]
pub(crate) struct PollSender<'a> {
    pub(crate) id: &'a NodeId,
    pub(crate) address: SocketAddr,
    pub(crate) key_scope: KeyScope,
}

struct Client {
    /// If the machine has only the workers' key, the fields reserved for members are removed.
    claim: Arc<Claim>,
    signed_claim: Arc<str>,
    digest: u64,
    at: SocketAddr,
    /// When the machine counts as silent, unless it polls again.
    silent_after: Instant,
    live: bool,
    /// The machine has the cluster token, so its claim is trusted like a gossiped one.
    trusted: bool,
    prompts_left: u8,
}

/// Whether this member knows the claim of a polling machine.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Recognition {
    /// The machine need not send its claim.
    Known,
    /// The machine must send its claim.
    Unknown,
    /// This different claim of the same identity is known, with the same or a later version. So the machine was
    /// copied, or its disk was rolled back.
    Conflicting(Arc<str>),
}

#[derive(Default)]
pub(crate) struct Clients {
    list: BTreeMap<NodeId, Client>,
    /// The cluster's birth certificate. Thousands of claims contain it, so they share this copy.
    certificate: Option<Arc<Certificate>>,
    /// Whether the list has changed since `expire_overdue` last reported that.
    changed: bool,
}

impl Clients {
    /// Records that the sender of a poll is live, and stores its claim if the poll includes one.
    pub(crate) fn record_poll(
        &mut self,
        cluster: &str,
        now: Instant,
        sender: PollSender<'_>,
        poll: &PollRequest,
    ) -> Recognition {
        if let Some(client) = self.list.get_mut(sender.id) {
            client.prompts_left = 0;
        }
        // A poll under the workers' key may be a replay, so it must not update a live, trusted client. But the machine
        // may have switched to a worker token. Only its claim can show that, so ask for it if the digest is new.
        if sender.key_scope == KeyScope::Workers
            && let Some(known) = self.list.get(sender.id).filter(|known| known.trusted && known.live)
            && !has_changed_its_token(cluster, sender.id, poll, known)
        {
            let lacks_claim = poll.claim.is_none() && poll.digest != known.digest;
            return if lacks_claim { Recognition::Unknown } else { Recognition::Known };
        }

        let next_poll_in = Duration::from_secs(poll.again.into());
        let silent_after = now + next_poll_in + GRACE;
        if let Some(signed_claim) = &poll.claim
            && let Some(claim) = parse_claim(cluster, sender.id, signed_claim)
        {
            return self.store_claim(sender, claim, signed_claim, silent_after);
        }

        match self.list.get_mut(sender.id) {
            Some(client) if client.digest == poll.digest => {
                if !client.live || client.at != sender.address {
                    self.changed = true;
                }
                client.silent_after = silent_after;
                client.live = true;
                client.at = sender.address;
                Recognition::Known
            }
            _ => Recognition::Unknown,
        }
    }

    /// Lists the sender as live with this claim, unless the list is full or has a conflicting claim.
    fn store_claim(
        &mut self,
        sender: PollSender<'_>,
        mut claim: Claim,
        signed_claim: &str,
        silent_after: Instant,
    ) -> Recognition {
        if !self.list.contains_key(sender.id) && !self.try_make_room() {
            // The claim cannot be stored, so do not ask for it again.
            return Recognition::Known;
        }
        let known = self.list.get(sender.id);
        if let Some(known) = known
            && &*known.signed_claim != signed_claim
            && claim_version(&known.claim) >= claim_version(&claim)
        {
            return Recognition::Conflicting(Arc::clone(&known.signed_claim));
        }
        if known.is_none_or(|known| !known.live || &*known.signed_claim != signed_claim) {
            self.changed = true;
        }

        let trusted = sender.key_scope == KeyScope::Group;
        if !trusted {
            restrict_to_worker(&mut claim);
        }
        let may_set_shared_copy = trusted || self.certificate.is_none();
        if claim.certificate == self.certificate {
            // Point to the shared copy, which frees the claim's own.
            claim.certificate.clone_from(&self.certificate);
        } else if claim.certificate.is_some() && may_set_shared_copy {
            self.certificate.clone_from(&claim.certificate);
        }

        let client = Client {
            claim: Arc::new(claim),
            signed_claim: signed_claim.into(),
            digest: digest_of_value(signed_claim),
            at: sender.address,
            silent_after,
            live: true,
            trusted,
            prompts_left: 0,
        };
        self.list.insert(sender.id.clone(), client);
        Recognition::Known
    }

    /// Records the claim in a reply to this member's own poll, and returns whether the list changed. A member polls
    /// under the group's key, so a reply under the workers' key is a replay and is ignored.
    pub(crate) fn record_reply(
        &mut self,
        cluster: &str,
        now: Instant,
        &(from, _, key_scope): &PollMessage,
        value: &str,
    ) -> bool {
        let Ok((owner, _)) = signed::verify_signed(cluster, CLAIM, value) else {
            return false;
        };
        if key_scope == KeyScope::Workers {
            return false;
        }
        let sender = PollSender { id: &owner, address: from, key_scope };
        let poll = PollRequest {
            claim: Some(value.to_owned()),
            again: NEXT_POLL_AFTER_REPLY,
            ..PollRequest::default()
        };

        // Clear the flag for a moment, to see whether this reply sets it.
        let had_changed = std::mem::take(&mut self.changed);
        self.record_poll(cluster, now, sender, &poll);
        let has_changed_now = self.changed;
        self.changed = had_changed || has_changed_now;
        has_changed_now
    }

    /// Records that every live machine should poll now.
    pub(crate) fn schedule_prompts(&mut self) {
        for client in self.list.values_mut().filter(|client| client.live) {
            client.prompts_left = MAX_PROMPTS;
        }
    }

    /// Takes the next batch of machines to prompt: those that have not polled since the news.
    pub(crate) fn take_prompts(&mut self) -> Vec<(SocketAddr, KeyScope)> {
        let mut prompts = Vec::new();
        for client in self.list.values_mut().filter(|client| client.prompts_left > 0).take(PROMPT_BATCH) {
            client.prompts_left -= 1;
            prompts.push((client.at, if client.trusted { KeyScope::Group } else { KeyScope::Workers }));
        }
        prompts
    }

    /// Whether another machine fits into the list. If the list is full, this evicts a silent machine.
    fn try_make_room(&mut self) -> bool {
        if self.list.len() < MAX_CLIENTS {
            return true;
        }
        let silent = self.list.iter().find(|(_, client)| !client.live).map(|(id, _)| id.clone());
        let Some(silent) = silent else { return false };
        self.list.remove(&silent);
        true
    }

    /// Marks overdue machines as silent, and returns whether anything changed since the last call.
    pub(crate) fn expire_overdue(&mut self, now: Instant) -> bool {
        for client in self.list.values_mut().filter(|client| client.live && client.silent_after < now) {
            client.live = false;
            self.changed = true;
        }
        let mut silent: Vec<(Instant, NodeId)> = self
            .list
            .iter()
            .filter(|(_, client)| !client.live)
            .map(|(id, client)| (client.silent_after, id.clone()))
            .collect();
        if silent.len() > MAX_SILENT_CLIENTS {
            silent.sort();
            for (_, id) in &silent[..silent.len() - MAX_SILENT_CLIENTS] {
                self.list.remove(id);
            }
        }
        std::mem::take(&mut self.changed)
    }

    /// Live clients that may be copies of `owner`, because they share its name, its address or an identity hash.
    pub(crate) fn find_possible_clones(&self, owner: &NodeId) -> Vec<SignedMember> {
        let Some(original) = self.list.get(owner).map(|client| &client.claim) else { return Vec::new() };
        let alike = |claim: &Claim| {
            let unused_name = "";
            claim.name == original.name
                || claim.address == original.address
                || !claim.identity_hashes.find_shared([(unused_name, &original.identity_hashes)]).is_empty()
        };
        let others =
            self.list.iter().filter(|(id, client)| *id != owner && client.live && alike(&client.claim));
        let clones = others.take(MAX_LISTED_CLONES).map(|(_, client)| SignedMember {
            claim: Arc::clone(&client.claim),
            value: Arc::clone(&client.signed_claim),
            address: client.at,
            polls: true,
        });
        clones.collect()
    }

    /// The addresses of the live machines whose token allows gossip.
    pub(crate) fn possible_members(&self) -> Vec<SocketAddr> {
        self.list.values().filter(|client| client.live && client.trusted).map(|client| client.at).collect()
    }

    pub(crate) fn claim(&self, owner: &NodeId) -> Option<Arc<Claim>> {
        self.list.get(owner).map(|client| Arc::clone(&client.claim))
    }

    /// Adds the clients to the view. A machine that is already there from gossip is replaced only if it has gone
    /// silent in gossip, still polls, and polled with a claim that is at least as new.
    pub(crate) fn add_to_view(&self, view: &mut PeerView, own_id: &NodeId, member_claims: &[Arc<Claim>]) {
        for (id, client) in &self.list {
            let gossip_wins = |peer: &Peer| {
                peer.live || !client.live || claim_version(&peer.claim) > claim_version(&client.claim)
            };
            if id == own_id || view.peers.get(id).is_some_and(gossip_wins) {
                continue;
            }
            let peer = Peer {
                claim: if client.trusted {
                    Arc::clone(&client.claim)
                } else {
                    strip_unconfirmed(&client.claim, member_claims)
                },
                parameters: None,
                live: client.live,
                gossip_address: client.at,
                is_polling: true,
            };
            view.peers.insert(id.clone(), peer);
        }
    }
}

fn claim_version(claim: &Claim) -> (u64, u64) {
    (claim.generation, claim.counter)
}

/// Whether a machine that had the group's key now polls under the workers' key, because it was given a worker
/// token and has restarted.
///
/// The machine signed the poll, and its claim is later than the known one, so the poll is no replay: a holder of
/// the workers' key cannot read polls under the group's key, and any older poll has an earlier claim.
fn has_changed_its_token(cluster: &str, owner: &NodeId, poll: &PollRequest, known: &Client) -> bool {
    let claim = poll.claim.as_deref().and_then(|value| parse_claim(cluster, owner, value));
    claim.is_some_and(|claim| claim_version(&claim) > claim_version(&known.claim))
}

/// Parses a signed claim, if `owner` signed it, it is about `owner`, and its format (`v`) is known.
fn parse_claim(cluster: &str, owner: &NodeId, value: &str) -> Option<Claim> {
    let (signer, text) = signed::verify_signed(cluster, CLAIM, value).ok()?;
    let claim = serde_json::from_str::<Claim>(text).ok()?;
    (signer == *owner && claim.owner == *owner && claim.v == 1).then_some(claim)
}

/// Removes the fields reserved for members, because the workers' key must not allow a decision or a vote.
fn restrict_to_worker(claim: &mut Claim) {
    claim.register = None;
    claim.proposal = None;
    claim.annulment = None;
    claim.log = None;
    claim.restores = None;
    claim.voter = None;
    claim.api = None;
    claim.backup = None;
    claim.permission = PermissionClaim::default();
    // A worker must not count as a future server, or as a machine that keeps a copy of a backup.
    claim.eligible = false;
    claim.wants = WantedRole::Agent;
    // Otherwise a worker could get a new cluster token by denying that it is a worker.
    claim.token.worker = true;
    if claim.role == Role::Server {
        claim.role = Role::Undecided;
    }
}

/// A worker's claim, without any certificate or recovery that no member's claim confirms.
fn strip_unconfirmed(claim: &Arc<Claim>, members: &[Arc<Claim>]) -> Arc<Claim> {
    let mut claim = Arc::clone(claim);
    if claim.certificate.is_some() && members.iter().all(|member| member.certificate != claim.certificate) {
        Arc::make_mut(&mut claim).certificate = None;
    }
    if claim.recovery.is_some() && members.iter().all(|member| member.recovery != claim.recovery) {
        Arc::make_mut(&mut claim).recovery = None;
    }
    claim
}

#[cfg(test)]
mod tests {
    use muster_core::gossip::testing::{claim, signer};

    use super::*;

    fn at(host: u8) -> SocketAddr {
        ([10, 0, 0, host], 7846).into()
    }

    fn sender(id: &NodeId, address: SocketAddr, key_scope: KeyScope) -> PollSender<'_> {
        PollSender { id, address, key_scope }
    }

    fn asks(seed: u8, claim: &Claim) -> PollRequest {
        let value = signer(seed).sign("lab", "c", &serde_json::to_string(claim).unwrap());
        PollRequest { n: 1, digest: digest_of_value(&value), claim: Some(value), have: vec![], again: 60 }
    }

    #[tokio::test(start_paused = true)]
    async fn a_machine_is_live_for_as_long_as_it_said_and_silent_after_that() {
        let (mut clients, id) = (Clients::default(), signer(1).node_id().clone());
        let poll = asks(1, &claim(&id, 1, 1));
        let short = PollRequest { claim: None, ..poll.clone() };
        let who = sender(&id, at(1), KeyScope::Workers);
        assert_eq!(clients.record_poll("lab", Instant::now(), who, &short), Recognition::Unknown);
        assert_eq!(clients.record_poll("lab", Instant::now(), who, &poll), Recognition::Known);
        assert!(clients.expire_overdue(Instant::now()));
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(clients.record_poll("lab", Instant::now(), who, &short), Recognition::Known);
        assert!(!clients.expire_overdue(Instant::now()), "nothing new");
        let shown = |clients: &Clients| {
            let mut view = PeerView::default();
            clients.add_to_view(&mut view, signer(9).node_id(), &[]);
            (view.peers[&id].live, view.peers[&id].is_polling)
        };
        assert_eq!(shown(&clients), (true, true));
        tokio::time::advance(Duration::from_secs(80)).await;
        assert!(clients.expire_overdue(Instant::now()));
        assert_eq!(shown(&clients), (false, true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_copied_disk_hears_of_the_claim_that_it_did_not_make() {
        let (mut clients, id) = (Clients::default(), signer(1).node_id().clone());
        let later = asks(1, &claim(&id, 2, 5));
        assert_eq!(
            clients.record_poll("lab", Instant::now(), sender(&id, at(1), KeyScope::Workers), &later),
            Recognition::Known
        );
        let earlier = asks(1, &claim(&id, 2, 4));
        let known = later.claim.as_deref().unwrap().into();
        assert_eq!(
            clients.record_poll("lab", Instant::now(), sender(&id, at(2), KeyScope::Workers), &earlier),
            Recognition::Conflicting(known)
        );
        // No machine can send a claim for another one.
        let other = signer(2).node_id().clone();
        assert_eq!(
            clients.record_poll("lab", Instant::now(), sender(&other, at(2), KeyScope::Workers), &later),
            Recognition::Unknown
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_key_of_a_poll_shows_a_worker_whatever_it_claims() {
        for (key_scope, is_worker) in [(KeyScope::Workers, true), (KeyScope::Group, false)] {
            let mut clients = Clients::default();
            let id = signer(1).node_id().clone();
            clients.record_poll(
                "lab",
                Instant::now(),
                sender(&id, at(1), key_scope),
                &asks(1, &claim(&id, 1, 1)),
            );
            assert_eq!(clients.claim(&id).unwrap().token.worker, is_worker);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_worker_cannot_speak_for_a_machine_with_the_cluster_token() {
        let (mut clients, id) = (Clients::default(), signer(1).node_id().clone());
        let certified =
            Claim { certificate: Some(muster_core::founding::testing::certificate(1)), ..claim(&id, 1, 1) };
        let poll = asks(1, &certified);
        clients.record_poll("lab", Instant::now(), sender(&id, at(1), KeyScope::Group), &poll);
        // Its poll is recorded, and replayed under the workers' key from another address.
        clients.record_poll("lab", Instant::now(), sender(&id, at(2), KeyScope::Workers), &poll);
        let mut view = PeerView::default();
        clients.add_to_view(&mut view, signer(9).node_id(), &[]);
        let peer = &view.peers[&id];
        assert_eq!((peer.gossip_address, &*peer.claim), (at(1), &certified), "its cluster is still heard of");
    }

    #[tokio::test(start_paused = true)]
    async fn a_machine_with_a_worker_token_in_place_of_the_cluster_token_is_heard_at_once() {
        let (mut clients, id, now) = (Clients::default(), signer(1).node_id().clone(), Instant::now());
        let (group, workers) = (sender(&id, at(1), KeyScope::Group), sender(&id, at(2), KeyScope::Workers));
        let [earlier, known, later] = [1, 2, 3].map(|generation| asks(1, &claim(&id, generation, 1)));
        let shown = |clients: &Clients| {
            let client = &clients.list[&id];
            (client.claim.generation, client.at, client.trusted)
        };
        assert_eq!(clients.record_poll("lab", now, group, &known), Recognition::Known);
        // It was a worker before, and an attacker recorded its poll from that time. All workers know its
        // latest claim from replies.
        clients.record_poll("lab", now, workers, &earlier);
        clients.record_poll("lab", now, workers, &PollRequest { claim: None, ..earlier });
        let answer = (at(2), Vec::new(), KeyScope::Workers);
        assert!(!clients.record_reply("lab", now, &answer, later.claim.as_deref().unwrap()));
        assert_eq!(shown(&clients), (2, at(1), true));
        // It sends its claim on request.
        let short = PollRequest { claim: None, ..later.clone() };
        assert_eq!(clients.record_poll("lab", now, workers, &short), Recognition::Unknown);
        assert_eq!(clients.record_poll("lab", now, workers, &later), Recognition::Known);
        assert_eq!(shown(&clients), (3, at(2), false));
        assert_eq!(clients.record_poll("lab", now, workers, &short), Recognition::Known);
    }

    #[test]
    fn a_worker_brings_no_cluster_no_vote_and_no_decision() {
        let id = signer(1).node_id().clone();
        let certificate = muster_core::founding::testing::certificate(1);
        let bold = Claim {
            certificate: Some(certificate),
            role: Role::Server,
            voter: Some(true),
            api: Some(true),
            register: Some(muster_core::founding::Register::default()),
            permission: PermissionClaim { opened: true, ..PermissionClaim::default() },
            ..claim(&id, 1, 1)
        };
        let mut humble = bold.clone();
        restrict_to_worker(&mut humble);
        let heard = strip_unconfirmed(&Arc::new(humble), &[]);
        let works = |mut claim: Claim| {
            claim.token.worker = true;
            Claim { eligible: false, wants: WantedRole::Agent, ..claim }
        };
        assert_eq!(*heard, works(Claim { role: Role::Undecided, ..claim(&id, 1, 1) }));
        // A certificate that a member also claims is kept.
        let member =
            Arc::new(Claim { certificate: bold.certificate.clone(), ..claim(signer(2).node_id(), 1, 1) });
        let worker = Claim { role: Role::Agent, certificate: bold.certificate, ..claim(&id, 1, 1) };
        let worker = Arc::new(works(worker));
        let mut humble = Claim::clone(&worker);
        restrict_to_worker(&mut humble);
        assert_eq!(strip_unconfirmed(&Arc::new(humble), &[member]), worker);
    }
}
