//! Describes a planned restart of k3s that is due: its reason, and what it must wait for.

use std::borrow::Cow;

use crate::decide::admission::Operation;
use crate::types::Rule;

/// A restart that is due. `A` is the type of `act`: a feature's step, or an action of the core.
pub struct Due<A> {
    pub operation: Operation,
    /// The rule under which the restart is reported.
    pub rule: Rule,
    /// The problem.
    pub detail: String,
    /// How the restart fixes it.
    pub fix: &'static str,
    /// The condition, if any, that the restart waits for before it requests its turn.
    pub hold: Option<Cow<'static, str>>,
    /// The other servers that must be up.
    pub required_servers: RequiredServers,
    /// The action to take in the turn instead of restarting k3s.
    pub act: Option<A>,
}

/// The other servers that must be up before this one restarts in its turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequiredServers {
    /// None: a few seconds of outage do less harm than not restarting.
    Nobody,
    /// A majority without this server.
    Majority,
    /// Every other server.
    All,
}

impl<A> Due<A> {
    pub(crate) fn map_act<B>(self, map: impl FnOnce(A) -> B) -> Due<B> {
        let Self { operation, rule, detail, fix, hold, required_servers, act } = self;
        Due { operation, rule, detail, fix, hold, required_servers, act: act.map(map) }
    }
}
