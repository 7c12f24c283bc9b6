//! Manages the floating address on an interface, with ARP and neighbour discovery.

pub mod floating;
pub mod lan;
pub mod neighbour;
