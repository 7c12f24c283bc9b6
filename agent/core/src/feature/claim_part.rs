//! The parts of a claim that features write. A feature has one part at most, and can change no other field.

use std::net::IpAddr;

use crate::config::revisions::RevisionClaim;
use crate::gossip::{
    BackupClaim, Claim, Defragmentation, FailoverClaim, KeysClaim, PodNetworkClaim, PodTestClaim,
    TrafficClaim, WaitForClaim,
};
use crate::types::{MusterProgress, NodeId};

/// [`Claim`] explains the values. The trait is not exported, so no feature can give itself a part.
pub trait ClaimPart {
    /// The name of the only feature that may write this part.
    const OWNER: Option<&'static str>;

    fn write_to(self, claim: &mut Claim);
}

/// For a feature that has no part.
impl ClaimPart for () {
    const OWNER: Option<&str> = None;

    fn write_to(self, _: &mut Claim) {}
}

impl ClaimPart for TrafficClaim {
    const OWNER: Option<&str> = Some("address");

    fn write_to(self, claim: &mut Claim) {
        claim.traffic = self;
    }
}

impl ClaimPart for BackupClaim {
    const OWNER: Option<&str> = Some("backups");

    fn write_to(self, claim: &mut Claim) {
        claim.backup = Some(self);
    }
}

impl ClaimPart for Defragmentation {
    const OWNER: Option<&str> = Some("etcd_space");

    fn write_to(self, claim: &mut Claim) {
        claim.restart.defragmentation = Some(self);
    }
}

impl ClaimPart for FailoverClaim {
    const OWNER: Option<&str> = Some("failover");

    fn write_to(self, claim: &mut Claim) {
        claim.failover = Some(Box::new(self));
    }
}

pub struct K3sUpgradePart {
    pub images: Option<String>,
    pub etcd: Option<u32>,
    pub old_cgroups: bool,
}

impl ClaimPart for K3sUpgradePart {
    const OWNER: Option<&str> = Some("k3s_upgrade");

    fn write_to(self, claim: &mut Claim) {
        claim.restart.old_cgroups = self.old_cgroups;
        claim.restart.images = self.images;
        claim.restart.etcd = self.etcd;
    }
}

impl ClaimPart for MusterProgress {
    const OWNER: Option<&str> = Some("muster_upgrade");

    fn write_to(self, claim: &mut Claim) {
        claim.restart.muster = Some(Box::new(self));
    }
}

pub struct PasswordsPart(pub String);

impl ClaimPart for PasswordsPart {
    const OWNER: Option<&str> = Some("passwords");

    fn write_to(self, claim: &mut Claim) {
        claim.token.password = Some(self.0);
    }
}

pub struct PodTestsPart {
    pub test: Option<PodTestClaim>,
    pub network: Option<PodNetworkClaim>,
    pub unannounced: Vec<IpAddr>,
}

impl ClaimPart for PodTestsPart {
    const OWNER: Option<&str> = Some("pod_tests");

    fn write_to(self, claim: &mut Claim) {
        claim.restart.pod_test = self.test.map(Box::new);
        claim.restart.pod_network = self.network.map(Box::new);
        claim.restart.unannounced = self.unannounced;
    }
}

pub struct RebootsPart {
    pub asks: bool,
    pub is_forced: bool,
}

impl ClaimPart for RebootsPart {
    const OWNER: Option<&str> = Some("reboots");

    fn write_to(self, claim: &mut Claim) {
        claim.restart.reboot = self.asks;
        claim.restart.forced = self.is_forced;
    }
}

pub struct RemovalsPart(pub Vec<NodeId>);

impl ClaimPart for RemovalsPart {
    const OWNER: Option<&str> = Some("removals");

    fn write_to(self, claim: &mut Claim) {
        claim.removed = self.0;
    }
}

impl ClaimPart for RevisionClaim {
    const OWNER: Option<&str> = Some("revisions");

    fn write_to(self, claim: &mut Claim) {
        claim.restart.revision = Some(Box::new(self));
    }
}

impl ClaimPart for KeysClaim {
    const OWNER: Option<&str> = Some("secrets_key");

    fn write_to(self, claim: &mut Claim) {
        claim.restart.keys = Some(self);
    }
}

pub struct TokenPart {
    pub uses: Option<String>,
    pub knows: Option<String>,
    pub is_worker: bool,
}

impl ClaimPart for TokenPart {
    const OWNER: Option<&str> = Some("token");

    fn write_to(self, claim: &mut Claim) {
        claim.token.uses = self.uses;
        claim.token.knows = self.knows;
        claim.token.worker = self.is_worker;
    }
}

impl ClaimPart for WaitForClaim {
    const OWNER: Option<&str> = Some("wait_for");

    fn write_to(self, claim: &mut Claim) {
        claim.restart.wait_for = Some(Box::new(self));
    }
}
