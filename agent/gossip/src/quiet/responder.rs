//! Answers the polls of "quiet" machines, which do not gossip. A reply has the members' claims (the signed state
//! that each machine publishes) that the polling machine lacks. It may also invite the machine to gossip as a
//! spare: an agent that can be promoted to a server.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use muster_core::gossip::{Claim, RestartClaim, Role, SPARES, WantedRole};
use muster_core::types::NodeId;
use tokio::time::Instant;

use super::clients::Recognition;
use super::messages::{Heard, Listed, PollReply, PollRequest, name_of, read};
use crate::chitchat::transport::{KeyScope, PollMessage};
use crate::knowledge::{CLAIM, PARAMETERS};
use crate::state::GossipState;

/// Maximum number of members listed, servers first.
const MAX_LISTED_MEMBERS: usize = 12;
/// Maximum size of the values in one reply.
const MAX_ANSWER_BYTES: usize = 40_000;

/// Whether a server's claim has changed in a way that agents act on: a revision, an upgrade, a pause or a token.
pub(crate) fn has_news_for_agents(last: &Claim, next: &Claim) -> bool {
    // Ignore the results of pod probes, because they change too often in a large cluster.
    let planned = |claim: &Claim| RestartClaim { pod_test: None, pod_network: None, ..claim.restart.clone() };
    next.role == Role::Server
        && (planned(last) != planned(next)
            || last.k3s_version != next.k3s_version
            || last.token != next.token)
}

impl GossipState {
    /// Prompts some of the machines that have not polled since the last news.
    pub(crate) async fn prompt_clients(&self) {
        let prompts = self.clients().take_prompts();
        let signer = self.directory.as_ref().and_then(|directory| directory.signer.as_ref());
        let Some(signer) = signer.filter(|_| !prompts.is_empty()) else { return };
        let prompt = PollReply { prompts: true, ..PollReply::default() };
        let Some(bytes) = prompt.signed(&self.cluster, signer) else { return };

        for (at, lane) in prompts {
            // A failed send is harmless, because the prompt is repeated in the next interval.
            let _ = self.link.write(at, &bytes, lane).await;
        }
    }

    /// Handles a received message: answers it if it is a poll, and returns it if it is a reply.
    pub(crate) async fn serve(&self, poll_message: &PollMessage, gossips: bool) -> Option<PollReply> {
        let (from, bytes, lane) = poll_message;
        match read(&self.cluster, &self.directory.as_ref()?.id, bytes)? {
            Heard::Answered(answer) => Some(answer),
            Heard::Asked(owner, question) => {
                if let Some(reply) = self.reply((&owner, *from, *lane), &question, gossips) {
                    // A lost reply is requested again.
                    let _ = self.link.write(*from, &reply, *lane).await;
                }
                None
            }
        }
    }

    /// The reply with which a quiet machine answers a gossip greeting: its own claim and the members that it
    /// knows.
    pub(crate) fn pointer(&self, to: SocketAddr) -> Option<Vec<u8>> {
        self.reply((&self.node, to, KeyScope::Group), &PollRequest::default(), false)
    }

    /// Records the poll, and builds the signed reply. `gossips` says whether this machine is a gossip member.
    fn reply(
        &self,
        client: (&NodeId, SocketAddr, KeyScope),
        question: &PollRequest,
        gossips: bool,
    ) -> Option<Vec<u8>> {
        let owner = client.0;
        let signer = self.directory.as_ref()?.signer.as_ref()?;
        let now = Instant::now();
        let mut answer = PollReply { n: question.n, quiet: !gossips, ..PollReply::default() };
        let mut values: Vec<(&str, String)> = Vec::new();
        let mut list = Vec::new();
        let known = self.knowledge().members();
        let mut clients = self.clients();
        match clients.hear(&self.cluster, now, client, question) {
            Recognition::Known => {}
            Recognition::Unknown => answer.tell = true,
            Recognition::Other(value) => values.push((CLAIM, value.to_string())),
        }
        let client = clients.claim(owner);
        // If a twin (a member with the same identity) has a claim that is at least as new, send that claim.
        let number = |claim: &Claim| (claim.generation, claim.counter);
        let twin =
            known.iter().find(|one| one.claim.owner == *owner && name_of(&one.value) != question.digest);
        if let (Some(twin), Some(claim)) = (twin, &client)
            && number(&twin.claim) >= number(claim)
        {
            values.push((CLAIM, twin.value.to_string()));
        }
        let like = clients.like(owner);
        drop(clients);
        if let Some(published) = self.published() {
            let [(_, claim), (_, parameters)] = published.values;
            list.push(Listed { digest: name_of(&claim), at: self.address, quiet: !gossips });
            if !question.have.contains(&name_of(&claim)) {
                values.insert(0, (CLAIM, claim));
                values.push((PARAMETERS, parameters));
            }
            let may_be_server = |claim: &Claim| {
                claim.eligible && matches!(claim.wants, WantedRole::Auto | WantedRole::Server)
            };
            let is_spare = |claim: &Claim| claim.role != Role::Server;
            let own = published.claim;
            let spares = known.iter().filter(|one| !one.quiet && is_spare(&one.claim)).count()
                + usize::from(is_spare(&own));
            // Invite a machine from a zone without a spare even if there are enough spares, unless each is alone
            // in its zone.
            let zones: BTreeSet<&str> = known
                .iter()
                .filter(|one| !one.quiet && is_spare(&one.claim))
                .map(|one| one.claim.zone.as_str())
                .collect();
            let bare = |claim: &Claim| !claim.zone.is_empty() && !zones.contains(claim.zone.as_str());
            let bare = zones.len() < SPARES && client.as_deref().is_some_and(bare);
            let spares = if bare { spares.min(SPARES - 1) } else { spares };
            answer.come = gossips
                && own.certificate.is_some()
                && client.is_some_and(|claim| may_be_server(&claim))
                && self.invited().wants(now, owner, spares);
        }
        let mut members: Vec<_> =
            known.into_iter().filter(|one| !one.quiet && one.claim.owner != *owner).collect();
        members.sort_by_key(|one| (one.claim.role != Role::Server, one.claim.certificate.is_none()));
        members.truncate(MAX_LISTED_MEMBERS);
        let members = members.into_iter().map(|one| (one.value, one.at, false));
        for (value, at, quiet) in members.chain(like.into_iter().map(|(value, at)| (value, at, true))) {
            let digest = name_of(&value);
            list.push(Listed { digest, at, quiet });
            if question.have.contains(&digest) {
                continue;
            }
            if values.iter().map(|(_, value)| value.len()).sum::<usize>() + value.len() > MAX_ANSWER_BYTES {
                answer.more = true;
                break;
            }
            values.push((CLAIM, value.to_string()));
        }
        let listed: BTreeSet<u64> = list.iter().map(|one| one.digest).collect();
        answer.same = values.is_empty() && listed == question.have.iter().copied().collect();
        if !answer.same {
            answer.list = list;
        }
        answer.values = values.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
        answer.signed(&self.cluster, signer)
    }
}
