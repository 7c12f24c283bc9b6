//! The parts of a claim that features write. A feature has one part at most, and can change no other field.

use crate::config::revisions::RevisionClaim;
use crate::gossip::{
    BackupClaim, Claim, Defragmentation, FailoverClaim, KeysClaim, PodNetworkClaim, PodTestClaim,
    TrafficClaim,
};
use crate::types::{MusterProgress, NodeId};

/// Each is named after its feature. [`Claim`] explains the values.
#[derive(Debug)]
pub enum ClaimPart {
    Address(TrafficClaim),
    Backups(BackupClaim),
    EtcdSpace(Defragmentation),
    Failover(FailoverClaim),
    K3sUpgrade { images: Option<String>, etcd: Option<u32>, old_cgroups: bool },
    MusterUpgrade(MusterProgress),
    Passwords(String),
    PodTests { test: Option<PodTestClaim>, network: Option<PodNetworkClaim> },
    Reboots { asks: bool, is_forced: bool },
    Removals(Vec<NodeId>),
    Revisions(Box<RevisionClaim>),
    SecretsKey(KeysClaim),
    Token { uses: Option<String>, knows: Option<String>, is_worker: bool },
}

impl ClaimPart {
    pub(super) fn write_to(self, claim: &mut Claim) {
        match self {
            Self::Address(traffic) => claim.traffic = traffic,
            Self::Backups(backup) => claim.backup = Some(backup),
            Self::EtcdSpace(stage) => claim.restart.defragmentation = Some(stage),
            Self::Failover(probes) => claim.failover = Some(Box::new(probes)),
            Self::K3sUpgrade { images, etcd, old_cgroups } => {
                claim.restart.old_cgroups = old_cgroups;
                claim.restart.images = images;
                claim.restart.etcd = etcd;
            }
            Self::MusterUpgrade(progress) => claim.restart.muster = Some(Box::new(progress)),
            Self::Passwords(id) => claim.token.password = Some(id),
            Self::PodTests { test, network } => {
                claim.restart.pod_test = test.map(Box::new);
                claim.restart.pod_network = network.map(Box::new);
            }
            Self::Reboots { asks, is_forced } => {
                claim.restart.reboot = asks;
                claim.restart.forced = is_forced;
            }
            Self::Removals(removed) => claim.removed = removed,
            Self::Revisions(revision) => claim.restart.revision = Some(revision),
            Self::SecretsKey(keys) => claim.restart.keys = Some(keys),
            Self::Token { uses, knows, is_worker } => {
                claim.token.uses = uses;
                claim.token.knows = knows;
                claim.token.worker = is_worker;
            }
        }
    }
}
