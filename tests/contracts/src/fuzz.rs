//! The fuzz targets, called by the fuzzer in `tests/fuzz` and by the bounded run in `cargo test`. Each feeds
//! bytes to the shipped code and panics when a property does not hold. They are built only for tests and with
//! `--cfg fuzzing`, never for a release.

use muster_sys::ledger;

#[cfg(test)]
mod seeds;
#[cfg(test)]
mod tests;

/// One fuzz target.
pub struct Target {
    /// Its name, and that of its corpus below `tests/fuzz/corpus`.
    pub name: &'static str,
    /// Longest input in bytes.
    pub longest: usize,
    /// Most memory that one input may take, in bytes; the fuzzer measures it.
    pub memory: usize,
    /// The number of mutated inputs in the bounded run.
    pub runs: u32,
    /// Runs one input.
    pub run: fn(&[u8]),
}

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

const fn target(name: &'static str, longest: usize, memory: usize, runs: u32, run: fn(&[u8])) -> Target {
    Target { name, longest, memory, runs, run }
}

pub const TARGETS: &[Target] = &[
    target("datagram", 4 * KIB, 32 * MIB, 1_500, muster_gossip::fuzz::datagram),
    target("fragments", 4 * KIB, 8 * MIB, 3_000, muster_gossip::fuzz::fragments),
    target("message", 64 * KIB, 128 * MIB, 3_000, muster_gossip::fuzz::message),
    target("member", 8 * KIB, 64 * MIB, 60, muster_gossip::fuzz::member),
    target("claims", 8 * KIB, 8 * MIB, 400, muster_gossip::fuzz::claims),
    target("ledger", 16 * KIB, 8 * MIB, 2_000, ledger::fuzz),
    target("configuration", 8 * KIB, 16 * MIB, 1_500, muster_config::fuzz::configuration),
    target("k3s-files", 8 * KIB, 32 * MIB, 1_500, muster_k3s::fuzz::files),
    target("k3s-answers", 16 * KIB, 16 * MIB, 2_000, muster_k3s::fuzz::answers),
    target("ca", 16 * KIB, 16 * MIB, 500, muster_k3s::fuzz::ca),
    target("backup", 16 * KIB, 32 * MIB, 300, muster_backup::pack::fuzz),
    target("snapshot", 32 * KIB, 32 * MIB, 300, muster_backup::snapshot::fuzz),
    target("host-journal", 8 * KIB, 16 * MIB, 2_000, muster_host::fuzz),
];
