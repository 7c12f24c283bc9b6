//! The cluster token from a rotation, as received from the cluster. It overrides an older token in the
//! configuration, so the configuration need never change. Workers get a weaker token that is derived from it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::gossip::TokenClaim;
use crate::identity::{successor, token};
use crate::types::{FormatVersion, NodeId, Secret};

/// This machine's progress in the rotation. No variant may be added, because older versions could not parse it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// It accepts the new token and sends with the old one.
    Known,
    /// It sends with the new token and accepts the old one.
    Used,
    /// It no longer accepts the old token.
    Done,
}

/// A token that replaced another one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NextToken {
    pub token: Secret,
    pub stage: Stage,
    /// The machines that get the new token: the members when it was made, and those that joined before the rotation
    /// was done. Empty until Muster has listed them.
    pub members: BTreeSet<NodeId>,
    /// The workers that get the new worker token although no Node showed them during the rotation, for example
    /// because they were still joining. The others are known from their Nodes.
    pub workers: BTreeSet<NodeId>,
    /// The IDs of the tokens before this token's predecessor, newest first, as far back as the last leak.
    pub earlier_ids: Vec<String>,
    /// The machines that missed a token because they were off during an earlier `leaked` rotation. They stay out of
    /// `members` while they are off.
    pub left_out: BTreeSet<NodeId>,
    pub made_unix: i64,
    /// Whether the old token has leaked. Then the change waits only for servers, and machines that are off do
    /// not get the new token.
    pub leaked: bool,
}

/// The serialised form, stored on disk and sent sealed between two machines.
#[derive(Serialize, Deserialize)]
struct NextTokenText<T> {
    /// Version 2 added `workers` and `left_out`.
    #[serde(default)]
    version: FormatVersion<2>,
    token: T,
    stage: Stage,
    #[serde(default)]
    members: BTreeSet<NodeId>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    workers: BTreeSet<NodeId>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    earlier_ids: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    left_out: BTreeSet<NodeId>,
    made_unix: i64,
    #[serde(default)]
    leaked: bool,
}

/// With the predecessor, this lets a worker miss twelve rotations.
const MAX_EARLIER_IDS: usize = 11;

impl NextToken {
    /// The first stage of a rotation.
    pub fn new(token: Secret, made_unix: i64, leaked: bool) -> Self {
        let [members, workers, left_out]: [BTreeSet<NodeId>; 3] = Default::default();
        Self {
            token,
            stage: Stage::Known,
            members,
            workers,
            earlier_ids: Vec::new(),
            left_out,
            made_unix,
            leaked,
        }
    }

    /// Carries `left_out` and `earlier_ids` over from the previous rotation. `remembered` is every machine that this
    /// server knows, and `id` gives a token's public id.
    pub fn inherit(&mut self, earlier: &Self, remembered: &BTreeSet<NodeId>, id: impl Fn(&Secret) -> String) {
        // After a leak, each known machine that missed the token is left out. Otherwise the old list carries over.
        let missed_token = remembered.difference(&earlier.members);
        self.left_out =
            missed_token.filter(|id| earlier.leaked || earlier.left_out.contains(*id)).cloned().collect();

        // If this server has missed a rotation, such as one that was made by hand, that one may have followed a leak.
        let earlier_ids = earlier.list_trusted_ids(&id);
        if self.list_trusted_ids(&id).get(1) == earlier_ids.first() {
            self.earlier_ids = earlier_ids.into_iter().skip(1).take(MAX_EARLIER_IDS).collect();
        }
    }

    /// The IDs of this token and of those before it, newest first, without any that may have leaked. A worker that
    /// has run under one of them gets the new worker token.
    pub fn list_trusted_ids(&self, id: impl Fn(&Secret) -> String) -> Vec<String> {
        if self.leaked {
            return vec![id(&self.token)];
        }
        let history = successor::token_history(&self.token);
        history.iter().take(2).map(id).chain(self.earlier_ids.iter().cloned()).collect()
    }

    /// Whether workers get the worker token now. Until `Done`, a concurrent rotation may still replace this token.
    pub fn is_for_workers(&self) -> bool {
        self.stage == Stage::Done && !self.leaked
    }

    pub fn parse(text: &[u8]) -> Option<Self> {
        let NextTokenText::<String> {
            token,
            stage,
            members,
            workers,
            earlier_ids,
            left_out,
            made_unix,
            leaked,
            ..
        } = serde_json::from_slice(text).ok()?;
        let token = token::parse(Secret::new(token).expose()).ok().filter(successor::has_predecessor)?;
        Some(Self { token, stage, members, workers, earlier_ids, left_out, made_unix, leaked })
    }

    /// Serialises the token. The result is as secret as the token.
    pub fn text(&self) -> Zeroizing<Vec<u8>> {
        let text = NextTokenText {
            version: FormatVersion,
            token: self.token.expose(),
            stage: self.stage,
            members: self.members.clone(),
            workers: self.workers.clone(),
            earlier_ids: self.earlier_ids.clone(),
            left_out: self.left_out.clone(),
            made_unix: self.made_unix,
            leaked: self.leaked,
        };
        // Reserve 4 KiB for the token and 64 bytes for each machine: a growing buffer leaves copies in memory.
        let machines = self.members.len() + self.workers.len() + self.left_out.len();
        let mut bytes = Zeroizing::new(Vec::with_capacity(4_096 + 64 * machines));
        let written = serde_json::to_writer(&mut *bytes, &text);
        debug_assert!(written.is_ok(), "it is text");
        bytes
    }

    /// Whether this token overrides the configured token, which it does if the configured token is older or the same.
    pub fn supersedes(&self, configured: &Secret) -> bool {
        successor::is_older(configured, &self.token)
            || successor::key_source(configured) == successor::key_source(&self.token)
    }

    /// What this machine gossips about the rotation. `id` gives a token's public id.
    pub fn claim(&self, id: impl Fn(&Secret) -> String) -> TokenClaim {
        let knows = if self.stage == Stage::Done { None } else { Some(id(&self.token)) };
        let (sending_token, _) = self.tokens();
        TokenClaim { uses: Some(id(&sending_token)), knows, ..TokenClaim::default() }
    }

    /// The token to send with, and another one to accept.
    pub fn tokens(&self) -> (Secret, Option<Secret>) {
        // A token contains its predecessors, newest first.
        let old_token = successor::token_history(&self.token).into_iter().nth(1);
        match (self.stage, old_token) {
            (Stage::Known, Some(old_token)) => (old_token, Some(self.token.clone())),
            (Stage::Used, old_token) => (self.token.clone(), old_token),
            (Stage::Known | Stage::Done, _) => (self.token.clone(), None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::founding::testing::id;

    fn made(made_unix: i64, leaked: bool) -> NextToken {
        let old = Secret::new("correct-horse-battery-staple".to_owned());
        NextToken::new(successor::next(&old, [7; 32]).unwrap(), made_unix, leaked)
    }

    fn token_id(token: &Secret) -> String {
        crate::identity::GroupToken::Cluster(token.clone()).id("lab")
    }

    #[test]
    fn a_machine_that_was_off_during_a_leak_is_left_out_of_later_changes() {
        let remembered = BTreeSet::from([id(1), id(2)]);
        let mut earlier = NextToken { members: [id(1)].into(), ..made(0, true) };
        for _ in 0..3 {
            let mut next = made(0, false);
            next.inherit(&earlier, &remembered, token_id);
            assert_eq!(next.left_out, [id(2)].into());
            earlier = NextToken { members: [id(1)].into(), ..next };
        }

        // It was given the token by hand, and was live at the last change.
        let mut next = made(0, false);
        next.inherit(&NextToken { members: remembered.clone(), ..earlier }, &remembered, token_id);
        assert!(next.left_out.is_empty());
    }

    #[test]
    fn earlier_tokens_are_trusted_back_to_the_last_leak_or_the_last_rotation_that_was_missed() {
        let rotate = |earlier: &NextToken, seed, leaked| {
            let mut next = NextToken::new(successor::next(&earlier.token, [seed; 32]).unwrap(), 0, leaked);
            next.inherit(earlier, &BTreeSet::new(), token_id);
            NextToken::parse(&next.text()).unwrap()
        };
        let ids = |all: &[&NextToken]| Vec::from_iter(all.iter().map(|next| token_id(&next.token)));

        let leaked = rotate(&made(0, false), 1, true);
        let second = rotate(&leaked, 2, false);
        let third = rotate(&second, 3, false);
        assert_eq!(leaked.list_trusted_ids(token_id), ids(&[&leaked]));
        assert_eq!(third.list_trusted_ids(token_id), ids(&[&third, &second, &leaked]));

        let mut fourth = NextToken::new(successor::next(&third.token, [4; 32]).unwrap(), 0, false);
        fourth.inherit(&second, &BTreeSet::new(), token_id);
        assert_eq!(fourth.list_trusted_ids(token_id), ids(&[&fourth, &third]));
    }

    #[test]
    fn each_stage_has_its_tokens_and_none_is_shown() {
        let old = Secret::new("correct-horse-battery-staple".to_owned());
        let token = successor::next(&old, [7; 32]).unwrap();
        let one = NextToken { members: [id(1)].into(), ..NextToken::new(token.clone(), 5, true) };
        assert!(!format!("{one:?}").contains("0707"), "{one:?}");

        let with = |stage| NextToken { stage, ..one.clone() }.tokens();
        assert_eq!(with(Stage::Known), (old.clone(), Some(token.clone())));
        assert_eq!(with(Stage::Used), (token.clone(), Some(old.clone())));
        assert_eq!(with(Stage::Done), (token.clone(), None));
        let later = successor::next(&token, [8; 32]).unwrap();
        assert!(
            one.supersedes(&old) && one.supersedes(&token) && !one.supersedes(&later),
            "the newest counts"
        );
        assert!(!one.supersedes(&Secret::new("another-cluster-altogether".to_owned())));
        // A token without a predecessor is not a next token.
        assert_eq!(
            NextToken::parse(br#"{"token":"correct-horse-battery-staple","stage":"done","made_unix":1}"#),
            None
        );
    }
}
