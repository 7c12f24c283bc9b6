//! The facts that can be unknown for a while, in an agent's readings and in the answers to its guards.

use muster_core::decide::Readings;
use muster_core::decide::guard::GuardFacts;
use muster_core::types::Known;
use muster_policies::passwords::Passwords;
use muster_policies::secrets_key::SecretsKey;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fact {
    Members,
    Vote,
    Api,
    Ready,
    Units,
    Data,
    Ca,
    Tombstone,
    OwnNode,
    Nodes,
    HealersLease,
    RestartLease,
    Probes,
    Release,
    Keys,
    StoredPasswords,
}

fn unread<T>() -> Known<T> {
    Known::unknown("this fact", "the simulator withholds it")
}

impl Fact {
    pub const ALL: &[Self] = &[
        Self::Members,
        Self::Vote,
        Self::Api,
        Self::Ready,
        Self::Units,
        Self::Data,
        Self::Ca,
        Self::Tombstone,
        Self::OwnNode,
        Self::Nodes,
        Self::HealersLease,
        Self::RestartLease,
        Self::Probes,
        Self::Release,
        Self::Keys,
        Self::StoredPasswords,
    ];

    pub fn hide(self, seen: &mut Readings) {
        let (k3s, heal) = (&mut seen.k3s, &mut seen.heal);
        match self {
            Self::Members => (k3s.members, seen.members) = (unread(), unread()),
            Self::Vote => k3s.voter = unread(),
            Self::Api => k3s.api = unread(),
            Self::Ready => k3s.ready = unread(),
            Self::Units => (k3s.server_unit, k3s.agent_unit) = (unread(), unread()),
            Self::Data => (k3s.server_data, k3s.agent_data, heal.wal) = (unread(), unread(), unread()),
            Self::Ca => (k3s.disk_ca, k3s.served_ca) = (unread(), unread()),
            Self::Tombstone => heal.tombstone = unread(),
            Self::OwnNode => heal.node = unread(),
            Self::Nodes => heal.survey.nodes = unread(),
            Self::HealersLease => heal.survey.lease = unread(),
            Self::RestartLease => heal.survey.turn = unread(),
            Self::Probes => heal.survey.reach.clear(),
            Self::Release => seen.restart.release.running = None,
            Self::Keys => {
                let keys = &mut seen.features.get_mut::<SecretsKey>().keys;
                (keys.on_disk, keys.count) = (None, unread());
            }
            Self::StoredPasswords => {
                seen.features.get_mut::<Passwords>().ids.iter_mut().for_each(|own| own.in_etcd = None)
            }
        }
    }

    pub fn hide_from_guard(self, facts: &mut GuardFacts) {
        match self {
            Self::Members => facts.quorum = unread(),
            Self::Units => facts.server_down = unread(),
            Self::Nodes => facts.node = unread(),
            Self::Probes => facts.reach = unread(),
            _ => {}
        }
    }

    /// A fact that a command reads by itself, unless it is the hidden one.
    pub fn read<T>(self, hidden: Option<Self>, value: Known<T>) -> Known<T> {
        if hidden == Some(self) { unread() } else { value }
    }
}
