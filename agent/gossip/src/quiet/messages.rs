//! The polls of machines that do not gossip, and the replies of gossip members. Both carry claims, or only
//! their digests if the other side already has the claims.
//!
//! ```text
//! poll:  "muster?1" | JSON, signed by the polling machine with the label `q`
//! reply: "muster!1" | JSON, signed by the directory key with the label `a`
//! ```
//!
//! Both are encrypted with the gossip key, or with the workers' key if one side has only a worker token. Any worker
//! could forge a reply with that key. So a reply is accepted only if it repeats the poll's random number, and is
//! signed with the "directory key", which is derived from the cluster token and which no worker has.

use std::net::SocketAddr;

use muster_core::gossip::signed::{self, Signer};
use muster_core::types::NodeId;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

const POLL_PREFIX: &[u8] = b"muster?1";
const REPLY_PREFIX: &[u8] = b"muster!1";
const POLL_LABEL: &str = "q";
const REPLY_LABEL: &str = "a";

/// The 32-bit digest that identifies a signed value. It can be short, as a signer gains nothing from a collision.
pub(crate) fn digest_of_value(value: &str) -> u64 {
    let sum = digest(&SHA256, value.as_bytes());
    let first = sum.as_ref().first_chunk::<4>().copied().unwrap_or_default();
    u64::from(u32::from_be_bytes(first))
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PollRequest {
    /// A random number that the reply repeats.
    pub(crate) n: u64,
    /// The digest of the sender's claim.
    #[serde(rename = "said")]
    pub(crate) digest: u64,
    /// The sender's claim, if the polled member may not have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) claim: Option<String>,
    /// The sorted digests of the members' claims that the sender has.
    #[serde(default)]
    pub(crate) have: Vec<u64>,
    /// Maximum seconds until the sender polls this member again.
    pub(crate) again: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListedMachine {
    /// The digest of the listed machine's claim.
    #[serde(rename = "s")]
    pub(crate) digest: u64,
    /// The address at which it is polled.
    #[serde(rename = "a")]
    pub(crate) at: SocketAddr,
    /// Whether the listed machine does not gossip, such as a suspected clone of the polling machine.
    #[serde(rename = "q", default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) quiet: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PollReply {
    /// The poll's random number.
    pub(crate) n: u64,
    /// The polling machine is up to date, so no list follows.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) same: bool,
    /// The live members, and suspected clones of the polling machine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) list: Vec<ListedMachine>,
    /// The signed claims and parameters that the polling machine lacks, as (gossip key, value).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) values: Vec<(String, String)>,
    /// The responder does not gossip either. Its own claim is the first value, and the rest is second-hand.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) quiet: bool,
    /// There are more values, so the machine should poll again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) more: bool,
    /// The member does not know the polling machine's claim, and asks for it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) tell: bool,
    /// The members invite the polling machine to gossip.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) come: bool,
    /// This answers no poll, and only prompts the machine to send one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) prompts: bool,
}

/// Whether a message is a poll or a reply, and not gossip.
pub(crate) fn is_poll_message(bytes: &[u8]) -> bool {
    bytes.starts_with(POLL_PREFIX) || bytes.starts_with(REPLY_PREFIX)
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PollOrReply {
    /// A poll and its sender.
    Poll(NodeId, PollRequest),
    Reply(PollReply),
}

impl PollRequest {
    pub(crate) fn signed(&self, cluster: &str, signer: &Signer) -> Option<Vec<u8>> {
        let text = serde_json::to_string(self).ok()?;
        Some([POLL_PREFIX, signer.sign(cluster, POLL_LABEL, &text).as_bytes()].concat())
    }
}

impl PollReply {
    pub(crate) fn signed(&self, cluster: &str, directory: &Signer) -> Option<Vec<u8>> {
        let text = serde_json::to_string(self).ok()?;
        Some([REPLY_PREFIX, directory.sign(cluster, REPLY_LABEL, &text).as_bytes()].concat())
    }
}

/// Parses a message and verifies its signature; `None` if it is invalid. A reply must be signed by `directory`.
pub(crate) fn parse_message(cluster: &str, directory: &NodeId, bytes: &[u8]) -> Option<PollOrReply> {
    let (kind, value) = bytes.split_at_checked(POLL_PREFIX.len())?;
    let value = std::str::from_utf8(value).ok()?;
    if kind == POLL_PREFIX {
        let (owner, text) = signed::verify_signed(cluster, POLL_LABEL, value).ok()?;
        return Some(PollOrReply::Poll(owner, serde_json::from_str(text).ok()?));
    }
    if kind != REPLY_PREFIX {
        return None;
    }
    let (signer, text) = signed::verify_signed(cluster, REPLY_LABEL, value).ok()?;
    if signer != *directory {
        return None;
    }
    serde_json::from_str(text).ok().map(PollOrReply::Reply)
}

#[cfg(test)]
mod tests {
    use muster_core::gossip::testing::signer;

    use super::*;

    #[test]
    fn an_answer_counts_only_with_the_signature_of_the_directory_key() {
        let (worker, directory) = (signer(1), signer(9));
        let answer = PollReply { n: 7, come: true, ..PollReply::default() };
        let good = answer.signed("lab", &directory).unwrap();
        assert_eq!(
            parse_message("lab", directory.node_id(), &good),
            Some(PollOrReply::Reply(answer.clone()))
        );
        assert_eq!(parse_message("other", directory.node_id(), &good), None, "of another cluster");
        let forged = answer.signed("lab", &worker).unwrap();
        assert_eq!(parse_message("lab", directory.node_id(), &forged), None, "another worker made it");
        let question = PollRequest { n: 7, ..PollRequest::default() }.signed("lab", &worker).unwrap();
        assert!(
            matches!(parse_message("lab", directory.node_id(), &question), Some(PollOrReply::Poll(who, _)) if who == *worker.node_id())
        );
        // A signed poll is not accepted as a reply, whatever its prefix.
        let turned = [REPLY_PREFIX, &question[8..]].concat();
        assert_eq!(parse_message("lab", worker.node_id(), &turned), None);
        for cut in [0, 7, 8, good.len() - 1] {
            assert_eq!(parse_message("lab", directory.node_id(), &good[..cut]), None);
        }
    }
}
