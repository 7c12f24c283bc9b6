//! The results of the slower host checks: disk and clock measurements, peers' ports, and k3s's certificates.

use anyhow::Context;
use muster_core::config::Limits;
use muster_core::decide::shortcoming::{free_space, latency, offset};
use muster_core::k3s::authority;
use muster_core::types::{Known, Why};
use muster_sys::edge::clock::ClockSync;
use muster_sys::edge::net::path::PathMtu;
use serde::Serialize;
use x509_parser::pem::Pem;

use super::super::MachineMeasurements;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SlowCheckResults {
    /// Disk latency, memory, processors.
    pub measured: Known<MachineMeasurements>,
    /// The error with which the file system of k3s's data has refused a write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_failure: Option<String>,
    /// Free space in k3s's data directory, in MiB.
    pub disk_free_mib: Known<u64>,
    /// The largest directories in k3s's data directory, with their sizes. Empty unless space is short.
    pub largest: Vec<String>,
    /// How well the wall clock is synchronised.
    pub clock: Known<ClockSync>,
    /// How the ports of the peers on the command line answered.
    pub peers: Vec<PeerAnswer>,
    /// The path MTU to each peer, whether given on the command line or remembered.
    pub paths: Vec<PeerPathMtu>,
    /// Certificates of k3s; absent before it has any.
    pub certificates: Known<Vec<CertificateValidity>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PeerPathMtu {
    /// The peer as it was given.
    pub peer: String,
    /// The largest packet that reaches the peer.
    #[serde(flatten)]
    pub mtu: PathMtu,
}

/// How a TCP port of a peer answered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase", tag = "answer", content = "cause")]
pub enum PortAnswer {
    Open,
    /// The connection was refused, so the machine is reachable.
    Refused,
    /// No answer in time: the machine is off, or a firewall drops packets.
    Silent,
    /// No route, or no such name.
    Unreachable(String),
}

/// One port of one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PeerAnswer {
    /// The peer as it was given.
    pub peer: String,
    pub port: u16,
    #[serde(flatten)]
    pub answer: PortAnswer,
}

impl PeerAnswer {
    /// Whether packets reach the machine and return.
    pub fn is_reached(&self) -> bool {
        matches!(self.answer, PortAnswer::Open | PortAnswer::Refused)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CertificateValidity {
    pub path: String,
    /// The start of the validity, in seconds since 1970.
    pub begins: i64,
    /// The end of the validity, in seconds since 1970.
    pub ends: i64,
}

impl CertificateValidity {
    pub fn is_ca(&self) -> bool {
        authority::is_ca(&self.path)
    }

    pub fn is_ca_ending(&self, now_unix: i64) -> bool {
        self.is_ca() && self.ends - now_unix < authority::CA_WARNING_SECONDS
    }
}

/// The validity of the first certificate of a PEM file, in seconds since 1970.
pub fn parse_validity(pem: &[u8]) -> anyhow::Result<(i64, i64)> {
    let block = Pem::iter_from_buffer(pem).next().context("it holds no certificate")??;
    let certificate = block.parse_x509()?;
    let validity = certificate.validity();
    Ok((validity.not_before.timestamp(), validity.not_after.timestamp()))
}

/// The limits for disk latency, free space and clock offset that the machine violates. Unknown values violate
/// none.
pub fn list_violated_limits(results: &SlowCheckResults, limits: &Limits) -> Vec<Why> {
    let limit_checks = [
        results.measured.yes().map(|disk| latency(disk.fdatasync_p99_micros, disk.writes, limits)),
        results.disk_free_mib.yes().map(|free| free_space(*free, &results.largest, limits)),
        results.clock.yes().map(|clock| offset(clock.synchronised, clock.offset_micros, limits)),
    ];
    limit_checks.into_iter().flatten().filter_map(Result::err).collect()
}

/// The machine's fitness as a server, from 0 to 3 (best), which it gossips. A machine that violates a limit gets
/// 0, so that others are preferred. `None` before the first measurement.
pub fn fitness(results: &SlowCheckResults, limits: &Limits) -> Option<u8> {
    let class = super::super::class(results.measured.yes()?);
    Some(if list_violated_limits(results, limits).is_empty() { class } else { 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: MachineMeasurements = MachineMeasurements::GOOD;

    fn results() -> SlowCheckResults {
        SlowCheckResults {
            measured: Known::Yes(GOOD),
            write_failure: None,
            disk_free_mib: Known::Yes(20_000),
            largest: vec![],
            clock: Known::Yes(ClockSync { synchronised: true, offset_micros: 300 }),
            peers: vec![],
            paths: vec![],
            certificates: Known::Absent,
        }
    }

    #[test]
    fn a_limit_that_is_crossed_makes_the_lowest_class_and_says_so() {
        let limits = Limits::default();
        assert_eq!(
            (fitness(&results(), &limits), list_violated_limits(&results(), &limits)),
            (Some(3), vec![])
        );
        let slow = MachineMeasurements { fdatasync_p99_micros: 40_000, ..GOOD };
        let unsynchronised = ClockSync { synchronised: false, offset_micros: 9_000_000 };
        let off = ClockSync { synchronised: true, offset_micros: 9_000_000 };
        for (seen, rule) in [
            (SlowCheckResults { measured: Known::Yes(slow), ..results() }, Some("host.disk.latency")),
            (SlowCheckResults { disk_free_mib: Known::Yes(100), ..results() }, Some("host.disk.free")),
            (SlowCheckResults { clock: Known::Yes(off), ..results() }, Some("host.time.offset")),
            (SlowCheckResults { clock: Known::Yes(unsynchronised), ..results() }, None),
            (SlowCheckResults { disk_free_mib: Known::unknown("it", "blinded"), ..results() }, None),
        ] {
            let messages = list_violated_limits(&seen, &limits);
            assert_eq!(messages.first().map(|why| &*why.rule), rule);
            assert_eq!(fitness(&seen, &limits), Some(if rule.is_some() { 0 } else { 3 }), "{seen:?}");
        }
        // The operator sets the limit. With another limit, the same disk has a middle class.
        let slow = SlowCheckResults { measured: Known::Yes(slow), ..results() };
        assert_eq!(fitness(&slow, &Limits { max_fsync_ms: 50, ..limits }), Some(1));
        let text = &list_violated_limits(&slow, &limits)[0].detail;
        assert_eq!(text, "P99 of fdatasync 40.0 ms over 30 writes, limit 30 ms");
        assert_eq!(
            fitness(&SlowCheckResults { measured: Known::unknown("it", "blinded"), ..results() }, &limits),
            None
        );
    }

    #[test]
    fn the_validity_of_a_certificate_is_read() {
        let mut made = rcgen::CertificateParams::new(vec!["node1".to_owned()]).unwrap();
        made.not_before = rcgen::date_time_ymd(2024, 1, 2);
        made.not_after = rcgen::date_time_ymd(2025, 1, 2);
        let key = rcgen::KeyPair::generate().unwrap();
        let pem = made.self_signed(&key).unwrap().pem();
        assert_eq!(parse_validity(pem.as_bytes()).unwrap(), (1_704_153_600, 1_735_776_000));
        assert!(parse_validity(b"nonsense").is_err());
        assert!(parse_validity(b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n").is_err());
    }
}
