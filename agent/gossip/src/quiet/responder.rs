//! Answers the polls of "quiet" machines, which do not gossip. The machines that do gossip are the "members". A
//! reply has the members' claims that the polling machine (the client) lacks, and may invite it to gossip as a spare.
//! A member with news prompts its clients to poll. Replies are signed with the cluster-wide `directory` key.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use muster_core::gossip::{Claim, MAX_GOSSIPING_SPARES, RestartClaim, Role, WantedRole};
use muster_core::types::NodeId;
use tokio::time::Instant;

use super::clients::Recognition;
use super::messages::{ListedMachine, PollOrReply, PollReply, PollRequest, digest_of_value, parse_message};
use crate::chitchat::transport::{KeyScope, PollMessage};
use crate::knowledge::{CLAIM, PARAMETERS};
use crate::state::GossipState;

const MAX_LISTED_MEMBERS: usize = 12;
const MAX_ANSWER_BYTES: usize = 40_000;

/// Whether a server's claim has changed in a way that agents act on: a revision, an upgrade, a pause or a token.
pub(crate) fn has_news_for_agents(last: &Claim, next: &Claim) -> bool {
    // Ignore the results of pod probes, because they change too often in a large cluster.
    let without_probes =
        |claim: &Claim| RestartClaim { pod_test: None, pod_network: None, ..claim.restart.clone() };
    next.role == Role::Server
        && (without_probes(last) != without_probes(next)
            || last.k3s_version != next.k3s_version
            || last.token != next.token)
}

impl GossipState {
    /// Prompts some of the machines that have not polled since the last news.
    pub(crate) async fn prompt_clients(&self) {
        let prompts = self.clients().take_prompts();
        if prompts.is_empty() {
            return;
        }
        let Some(signer) = self.directory_keys.as_ref().and_then(|directory| directory.signer.as_ref())
        else {
            return;
        };
        let prompt = PollReply { prompts: true, ..PollReply::default() };
        let Some(bytes) = prompt.signed(&self.cluster, signer) else { return };

        for (at, key_scope) in prompts {
            // A failed send is harmless, because the prompt is repeated in the next interval.
            let _ = self.transport.send_message(at, &bytes, key_scope).await;
        }
    }

    /// Handles a received message: answers it if it is a poll, and returns it if it is a reply.
    pub(crate) async fn handle_poll_message(
        &self,
        poll_message: &PollMessage,
        gossips: bool,
    ) -> Option<PollReply> {
        let (from, bytes, key_scope) = poll_message;
        match parse_message(&self.cluster, &self.directory_keys.as_ref()?.id, bytes)? {
            PollOrReply::Reply(reply) => Some(reply),
            PollOrReply::Poll(owner, poll) => {
                if let Some(bytes) = self.build_reply((&owner, *from, *key_scope), &poll, gossips) {
                    // A lost reply is requested again.
                    let _ = self.transport.send_message(*from, &bytes, *key_scope).await;
                }
                None
            }
        }
    }

    /// A quiet machine's reply to a peer that tries to gossip with it: its own claim and the members that it knows.
    pub(crate) fn build_redirect(&self, to: SocketAddr) -> Option<Vec<u8>> {
        let gossips = false;
        self.build_reply((&self.node, to, KeyScope::Group), &PollRequest::default(), gossips)
    }

    /// Records the poll, and builds the signed reply. `gossips` says whether this machine is a gossip member.
    fn build_reply(
        &self,
        client: (&NodeId, SocketAddr, KeyScope),
        poll: &PollRequest,
        gossips: bool,
    ) -> Option<Vec<u8>> {
        let (owner, ..) = client;
        let signer = self.directory_keys.as_ref()?.signer.as_ref()?;
        let now = Instant::now();
        let mut reply = PollReply { n: poll.n, quiet: !gossips, ..PollReply::default() };
        let mut values: Vec<(&str, String)> = Vec::new();
        let mut list = Vec::new();
        let known_members = self.knowledge().members();
        let mut clients = self.clients();
        match clients.record_poll(&self.cluster, now, client, poll) {
            Recognition::Known => {}
            // `tell` asks the client for its claim.
            Recognition::Unknown => reply.tell = true,
            Recognition::Conflicting(value) => values.push((CLAIM, value.to_string())),
        }
        let client_claim = clients.claim(owner);
        // A twin is a member with the client's identity. If its claim is at least as new, send it, so that the client
        // learns that it was cloned or rolled back.
        let version = |claim: &Claim| (claim.generation, claim.counter);
        let twin = known_members
            .iter()
            .find(|member| member.claim.owner == *owner && digest_of_value(&member.value) != poll.digest);
        if let (Some(twin), Some(claim)) = (twin, &client_claim)
            && version(&twin.claim) >= version(claim)
        {
            values.push((CLAIM, twin.value.to_string()));
        }
        let possible_clones = clients.find_possible_clones(owner);
        drop(clients);
        // Add this machine's own claim. `poll.have` has the digests of the claims that the client already has.
        if let Some(published) = self.published() {
            let [(_, claim), (_, parameters)] = published.values;
            list.push(ListedMachine { digest: digest_of_value(&claim), at: self.address, quiet: !gossips });
            if !poll.have.contains(&digest_of_value(&claim)) {
                values.insert(0, (CLAIM, claim));
                values.push((PARAMETERS, parameters));
            }
            let may_be_server = |claim: &Claim| {
                claim.eligible && matches!(claim.wants, WantedRole::Auto | WantedRole::Server)
            };
            let is_spare = |claim: &Claim| claim.role != Role::Server;
            let own_claim = published.claim;
            let other_spares = known_members.iter().filter(|member| !member.polls && is_spare(&member.claim));
            let spare_zones: BTreeSet<&str> =
                other_spares.clone().map(|spare| spare.claim.zone.as_str()).collect();
            let mut spare_count = other_spares.count() + usize::from(is_spare(&own_claim));
            // A client is invited only while fewer than `MAX_GOSSIPING_SPARES` spares gossip. If its zone has no spare
            // yet, count at most one less than that, so that it fits, unless the spares already cover that many zones.
            let adds_zone =
                |claim: &Claim| !claim.zone.is_empty() && !spare_zones.contains(claim.zone.as_str());
            if spare_zones.len() < MAX_GOSSIPING_SPARES && client_claim.as_deref().is_some_and(adds_zone) {
                spare_count = spare_count.min(MAX_GOSSIPING_SPARES - 1);
            }
            // `come` is the invitation to gossip.
            reply.come = gossips
                && own_claim.certificate.is_some()
                && client_claim.is_some_and(|claim| may_be_server(&claim))
                && self.invited().try_invite(now, owner, spare_count);
        }
        let mut members: Vec<_> = known_members
            .into_iter()
            .filter(|member| !member.polls && member.claim.owner != *owner)
            .collect();
        members.sort_by_key(|member| (member.claim.role != Role::Server, member.claim.certificate.is_none()));
        members.truncate(MAX_LISTED_MEMBERS);
        // List the members, and then the clients that may be copies of this client. Clients are always quiet.
        let members = members.into_iter().map(|member| (member.value, member.address, member.polls));
        let possible_clones = possible_clones.into_iter().map(|(value, at)| (value, at, true));
        for (value, at, quiet) in members.chain(possible_clones) {
            let digest = digest_of_value(&value);
            list.push(ListedMachine { digest, at, quiet });
            if poll.have.contains(&digest) {
                continue;
            }
            if values.iter().map(|(_, value)| value.len()).sum::<usize>() + value.len() > MAX_ANSWER_BYTES {
                reply.more = true;
                break;
            }
            values.push((CLAIM, value.to_string()));
        }
        let listed: BTreeSet<u64> = list.iter().map(|member| member.digest).collect();
        // `same` tells the client that it is up to date, so the list can be left out.
        reply.same = values.is_empty() && listed == poll.have.iter().copied().collect();
        if !reply.same {
            reply.list = list;
        }
        reply.values = values.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
        reply.signed(&self.cluster, signer)
    }
}
