//! The floating address on an interface.

pub mod floating;
pub mod neighbour;
