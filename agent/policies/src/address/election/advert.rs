//! The advert: the only message in the VRRP-like election of the machine that holds the floating address (a
//! virtual IP). Other versions of Muster read it, so a new field needs a default.

use std::cmp::Reverse;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::Rank;

pub type MacAddress = [u8; 6];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub node: IpAddr,
    #[serde(rename = "card")]
    pub mac: MacAddress,
    /// Whether Keepalived, instead of Muster, adds and removes the floating address on this machine.
    pub is_delegated: bool,
}

/// Whether the advert's sender can connect to the floating address while `holder` has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    pub holder: IpAddr,
    pub is_reached: bool,
}

/// A machine's whole state in the election, so that the next advert makes up for a lost one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advert {
    pub from: Identity,
    /// The sender's priority. `None` if it does not want the address.
    pub rank: Option<Rank>,
    /// Whether the sender has the floating address on its interface.
    pub holds: bool,
    /// The machine to which the sender has just released the address.
    pub successor: Option<IpAddr>,
    /// Whether the sender believes that some machine has the address, so that it is not free.
    pub sees_holder: bool,
    /// The machines whose adverts it receives.
    pub hears: Vec<IpAddr>,
    /// Whether it was out of contact with all others a moment ago.
    pub was_alone: bool,
    pub verdict: Option<Verdict>,
}

impl Advert {
    pub fn encode(&self, address: IpAddr) -> Vec<u8> {
        serde_json::to_vec(&(address, self)).unwrap_or_default()
    }

    /// Parses an advert. `None` if it is about another floating address, as happens while the setting changes.
    pub fn decode(bytes: &[u8], address: IpAddr) -> Option<Self> {
        let (advertised_address, advert): (IpAddr, Self) = serde_json::from_slice(bytes).ok()?;
        (advertised_address == address).then_some(advert)
    }

    /// The sort key among candidates for a free address: the highest rank wins, then the lowest node address.
    pub(super) fn order_as_candidate(&self) -> (Option<Rank>, Reverse<IpAddr>) {
        (self.rank, Reverse(self.from.node))
    }

    /// Whether this holder must release the address because `other` holds it, too. At equal rank, a holder that
    /// was cut off gives way, because it has probably lost its clients.
    pub(super) fn gives_way_to(&self, other: &Self) -> bool {
        // Keepalived breaks a tie itself. If this election chose the other machine, both would give way.
        if self.from.is_delegated && other.from.is_delegated {
            return self.rank < other.rank;
        }
        self.order_as_holder() < other.order_as_holder()
    }

    fn order_as_holder(&self) -> HolderOrder {
        HolderOrder {
            rank: self.rank,
            was_in_contact: !self.was_alone,
            lowest_mac: Reverse(self.from.mac),
            lowest_node: Reverse(self.from.node),
        }
    }
}

/// Of two holders, the greater one keeps the address. The first field that differs decides.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct HolderOrder {
    rank: Option<Rank>,
    was_in_contact: bool,
    lowest_mac: Reverse<MacAddress>,
    lowest_node: Reverse<IpAddr>,
}
