//! Answers the polls of "quiet" machines, which do not gossip. The machines that do gossip are the "members". A
//! reply has the members' claims that the polling machine (the client) lacks, and may invite it to gossip as a spare.
//! A member with news prompts its clients to poll. Replies are signed with the cluster-wide `directory` key.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use muster_core::gossip::{Claim, MAX_GOSSIPING_SPARES, RestartClaim, Role, WantedRole};
use muster_core::types::NodeId;
use tokio::time::Instant;

use super::clients::{PollSender, Recognition};
use super::messages::{ListedMachine, PollOrReply, PollReply, PollRequest, digest_of_value, parse_message};
use crate::chitchat::transport::{KeyScope, PollMessage};
use crate::knowledge::{CLAIM, PARAMETERS, SignedMember};
use crate::state::GossipState;

const MAX_LISTED_MEMBERS: usize = 12;
const MAX_REPLY_BYTES: usize = 40_000;

/// Whether a server's claim has changed in a way that agents act on: a revision, an upgrade, a pause or a token.
pub(crate) fn has_news_for_agents(last: &Claim, next: &Claim) -> bool {
    // Ignore the results of pod probes, because they change too often in a large cluster.
    let without_probes = |claim: &Claim| RestartClaim {
        pod_test: None,
        pod_network: None,
        unannounced: Vec::new(),
        ..claim.restart.clone()
    };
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
        let directory = self.directory_keys.as_ref()?;
        match parse_message(&self.cluster, &directory.id, bytes)? {
            PollOrReply::Reply(reply) => Some(reply),
            PollOrReply::Poll(owner, poll) => {
                let client = PollSender { id: &owner, address: *from, key_scope: *key_scope };
                if let Some(bytes) = self.build_reply(client, &poll, gossips) {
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
        // The peer has sent no poll, and its ID is unknown. So this machine answers an empty poll in its own name.
        let client = PollSender { id: &self.node, address: to, key_scope: KeyScope::Group };
        self.build_reply(client, &PollRequest::default(), gossips)
    }

    /// Records the poll, and builds the signed reply. `gossips` says whether this machine is a gossip member.
    fn build_reply(&self, client: PollSender<'_>, poll: &PollRequest, gossips: bool) -> Option<Vec<u8>> {
        let signer = self.directory_keys.as_ref()?.signer.as_ref()?;
        let now = Instant::now();
        let members = self.knowledge().members();

        let mut clients = self.clients();
        let recognition = clients.record_poll(&self.cluster, now, client, poll);
        let client_claim = clients.claim(client.id);
        let possible_clones = clients.find_possible_clones(client.id);
        drop(clients);

        let mut reply = PollReply { n: poll.n, quiet: !gossips, ..PollReply::default() };
        match recognition {
            Recognition::Known => {}
            // `tell` asks the client for its claim.
            Recognition::Unknown => reply.tell = true,
            Recognition::Conflicting(value) => reply.values.push((CLAIM.to_owned(), value.to_string())),
        }
        // From the claim of a twin, the client learns that it was cloned or rolled back.
        if let Some(client_claim) = &client_claim
            && let Some(twin) = find_newer_twin(&members, client_claim, poll.digest)
        {
            reply.values.push((CLAIM.to_owned(), twin.value.to_string()));
        }

        if let Some(published) = self.published() {
            let [(_, signed_claim), (_, parameters)] = published.values;
            self.add_own_machine(&mut reply, signed_claim, parameters, poll);
            // `come` is the invitation to gossip.
            if gossips && let Some(client_claim) = &client_claim {
                reply.come = self.try_invite(now, client_claim, &published.claim, &members);
            }
        }

        let mut machines = select_members_to_list(members, client.id);
        machines.extend(possible_clones);
        add_machines(&mut reply, &machines, poll);

        if is_client_up_to_date(&reply, poll) {
            // `same` tells the client so, and takes the place of the list.
            reply.same = true;
            reply.list.clear();
        }
        reply.signed(&self.cluster, signer)
    }

    /// Lists this machine in the reply, and adds its claim and its parameters if the client lacks the claim.
    fn add_own_machine(
        &self,
        reply: &mut PollReply,
        signed_claim: String,
        parameters: String,
        poll: &PollRequest,
    ) {
        let digest = digest_of_value(&signed_claim);
        reply.list.push(ListedMachine { digest, at: self.address, quiet: reply.quiet });
        let client_has_claim = poll.have.contains(&digest);
        if !client_has_claim {
            // The responder's own claim must be the first value.
            reply.values.insert(0, (CLAIM.to_owned(), signed_claim));
            reply.values.push((PARAMETERS.to_owned(), parameters));
        }
    }

    /// Invites a client that may become a server to gossip, if too few spares do. Returns whether it is invited.
    fn try_invite(&self, now: Instant, client: &Claim, own_claim: &Claim, members: &[SignedMember]) -> bool {
        let may_be_server = client.eligible && matches!(client.wants, WantedRole::Auto | WantedRole::Server);
        if own_claim.certificate.is_none() || !may_be_server {
            return false;
        }

        let other_spares =
            Vec::from_iter(members.iter().filter(|member| !member.polls && !member.is_server()));
        let mut spare_count = other_spares.len() + usize::from(own_claim.role != Role::Server);

        // A client from a zone without a spare is wanted even if enough spares gossip, so one place counts as free.
        let spare_zones: BTreeSet<&str> =
            other_spares.iter().map(|spare| spare.claim.zone.as_str()).collect();
        let adds_zone = !client.zone.is_empty() && !spare_zones.contains(client.zone.as_str());
        if adds_zone && spare_zones.len() < MAX_GOSSIPING_SPARES {
            spare_count = spare_count.min(MAX_GOSSIPING_SPARES - 1);
        }
        self.invited().try_invite(now, &client.owner, spare_count)
    }
}

/// A member with the client's identity, and with another claim that is at least as new. From that claim the client
/// learns that it was cloned or rolled back.
fn find_newer_twin<'a>(
    members: &'a [SignedMember],
    client: &Claim,
    client_digest: u64,
) -> Option<&'a SignedMember> {
    let twin = members.iter().find(|member| member.claim.owner == client.owner)?;
    let version = |claim: &Claim| (claim.generation, claim.counter);
    let has_other_claim = digest_of_value(&twin.value) != client_digest;
    (has_other_claim && version(&twin.claim) >= version(client)).then_some(twin)
}

/// The gossiping members that a client is told about: servers first, and then those that belong to a cluster.
fn select_members_to_list(mut members: Vec<SignedMember>, client: &NodeId) -> Vec<SignedMember> {
    members.retain(|member| !member.polls && member.claim.owner != *client);
    members.sort_by_key(|member| (!member.is_server(), member.claim.certificate.is_none()));
    members.truncate(MAX_LISTED_MEMBERS);
    members
}

/// Lists the machines in the reply, with the claims that the client lacks, until the reply is full.
fn add_machines(reply: &mut PollReply, machines: &[SignedMember], poll: &PollRequest) {
    for machine in machines {
        let digest = digest_of_value(&machine.value);
        reply.list.push(ListedMachine { digest, at: machine.address, quiet: machine.polls });
        if poll.have.contains(&digest) {
            continue;
        }

        let used_bytes: usize = reply.values.iter().map(|(_, value)| value.len()).sum();
        if used_bytes + machine.value.len() > MAX_REPLY_BYTES {
            reply.more = true;
            break;
        }
        reply.values.push((CLAIM.to_owned(), machine.value.to_string()));
    }
}

/// Whether the reply has no values for the client, and lists exactly the claims that the client already has.
fn is_client_up_to_date(reply: &PollReply, poll: &PollRequest) -> bool {
    let listed: BTreeSet<u64> = reply.list.iter().map(|machine| machine.digest).collect();
    let known_to_client: BTreeSet<u64> = poll.have.iter().copied().collect();
    reply.values.is_empty() && listed == known_to_client
}
