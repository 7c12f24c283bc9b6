//! Shared helpers for the gossip tests.

use ring::signature::Ed25519KeyPair;

use super::claim::Claim;
use super::signed::Signer;
use crate::founding::Parameters;
use crate::types::NodeId;

pub fn signer(seed: u8) -> Signer {
    Signer::new(Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).expect("32 bytes"))
}

pub fn parameters() -> Parameters {
    let text = |text: &str| text.to_owned();
    Parameters([(text("servers"), text("3")), (text("k3s.cluster-cidr"), text("10.42.0.0/16"))].into())
}

pub fn claim(owner: &NodeId, generation: u64, counter: u64) -> Claim {
    Claim {
        generation,
        counter,
        ..Claim::new(
            owner.clone(),
            format!("node-{}", owner.short()),
            [10, 0, 0, 1].into(),
            parameters().hash(),
        )
    }
}

/// Another node at an address.
pub fn peer(seed: u8, address: std::net::IpAddr, live: bool) -> super::Peer {
    let claim = Claim { address, ..claim(signer(seed).node_id(), 1, 1) };
    super::Peer {
        claim: claim.into(),
        parameters: None,
        live,
        gossip_address: std::net::SocketAddr::new(address, 7846),
        is_polling: false,
    }
}
