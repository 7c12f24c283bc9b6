//! The probes with which discovery scans a network for peers: an encrypted datagram to an unknown address, and an
//! encrypted answer that is no larger. Neither changes any session, replay window or pending message.
//!
//! ```text
//! (lengths in bytes)
//! probe:  kind | cookie of the probed address | address it is sent from, 16 | padding, 18
//! answer: kind | the same cookie              | session of the probe, 16    | gossip address, 16 + port, 2
//! ```
//!
//! A session is the random ID of one run of a sender. Without the key, a probe looks like noise and nothing gets an
//! answer. A probe names its source address, so a replay is answered only there, and only once. The sender keeps no
//! state: the cookie is a keyed hash of the probed address, valid for a few seconds.

use std::collections::{HashSet, VecDeque};
use std::net::Ipv6Addr;

use muster_core::types::Instant;

use super::{
    COOKIE_LENGTH, Datagram, IpAddr, KIND_ANSWER, KIND_PROBE, Opened, SealError, Sealer, SessionId,
    SocketAddr, Unsealed, WITH_COOKIE, ticks,
};

/// Bytes after the cookie, in a probe as in its answer.
const BODY_BYTES: usize = 16 + 16 + 2;
/// Number of probes to remember, so that none is answered twice.
const MAX_REMEMBERED_PROBES: usize = 4_096;
/// Answers in a burst, and per second.
const ANSWER_RATE: f64 = 256.0;

#[derive(Default)]
pub(super) struct Probes {
    /// The answered probes, by their sender's session and counter.
    answered: HashSet<(SessionId, u64)>,
    answered_in_order: VecDeque<(SessionId, u64)>,
    /// The rate limit, as a leaky bucket that each answer fills by one.
    bucket_level: f64,
    drained_at: Instant,
    /// The address at which this node gossips.
    own_address: Option<SocketAddr>,
    /// The probed multicast address. Its answers come from other addresses.
    group: Option<SocketAddr>,
}

impl Probes {
    /// Whether a probe is new and within the rate limit. If so, it is recorded as answered.
    fn try_admit(&mut self, now: Instant, probe: (SessionId, u64)) -> bool {
        let waited = (now - self.drained_at).as_secs_f64();
        self.drained_at = now;
        self.bucket_level = (self.bucket_level - waited * ANSWER_RATE).max(0.0);
        if self.bucket_level > ANSWER_RATE - 1.0 || !self.answered.insert(probe) {
            return false;
        }
        self.bucket_level += 1.0;
        self.answered_in_order.push_back(probe);
        if self.answered_in_order.len() > MAX_REMEMBERED_PROBES
            && let Some(oldest) = self.answered_in_order.pop_front()
        {
            self.answered.remove(&oldest);
        }
        true
    }
}

fn cookie_if_well_formed<'a>(received: &Unsealed<'a>) -> Option<&'a [u8]> {
    if received.body.len() == BODY_BYTES { received.cookie } else { None }
}

fn bytes_of(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

impl Sealer {
    /// Sets the address that answers to probes advertise.
    pub fn set_address(&mut self, own_address: SocketAddr) {
        self.probes.own_address = Some(own_address);
    }

    /// A probe for an address, which may be a multicast one. `source` is the address it will leave from.
    pub fn probe(&mut self, now: Instant, source: IpAddr, to: SocketAddr) -> Result<Datagram, SealError> {
        if to.ip().is_multicast() {
            self.probes.group = Some(to);
        }
        let mut plain = vec![KIND_PROBE | WITH_COOKIE];
        plain.extend_from_slice(&self.cookie(ticks(now), &self.session, to));
        plain.extend_from_slice(&bytes_of(source));
        plain.resize(1 + COOKIE_LENGTH + BODY_BYTES, 0);
        Ok(Datagram { to, bytes: self.seal_one(&mut plain)? })
    }

    /// Answers a probe once, if it came from the source address in its first 16 bytes.
    pub(super) fn answer_probe(
        &mut self,
        now: Instant,
        from: SocketAddr,
        received: &Unsealed<'_>,
        out: &mut Vec<Datagram>,
    ) -> Opened {
        let Some(cookie) = cookie_if_well_formed(received) else { return Opened::Unreadable };
        let (_, probers_session) = received.sender;
        if received.body[..16] != bytes_of(from.ip()) {
            return Opened::Dropped;
        }
        let Some(own_address) = self.probes.own_address else { return Opened::Probed };
        if !self.probes.try_admit(now, (probers_session, received.counter)) {
            return Opened::Dropped;
        }
        let mut plain = vec![KIND_ANSWER | WITH_COOKIE];
        plain.extend_from_slice(cookie);
        plain.extend_from_slice(&probers_session);
        plain.extend_from_slice(&bytes_of(own_address.ip()));
        plain.extend_from_slice(&own_address.port().to_be_bytes());
        self.reply(from, plain, Opened::Probed, out)
    }

    /// Returns the peer's gossip address, if the answer's cookie is from a recent probe of this session.
    pub(super) fn read_answer(&self, now: Instant, from: SocketAddr, received: &Unsealed<'_>) -> Opened {
        let Some(cookie) = cookie_if_well_formed(received) else { return Opened::Unreadable };
        let (session, address) = received.body.split_at(16);
        let was_probed = |at: SocketAddr| self.is_valid_cookie(now, &self.session, at, cookie);
        let is_cookie_valid = was_probed(from) || self.probes.group.is_some_and(was_probed);
        if session != self.session || !is_cookie_valid {
            return Opened::Dropped;
        }
        let Some((ip, port)) = address.split_first_chunk::<16>() else { return Opened::Unreadable };
        let Ok(port) = <[u8; 2]>::try_from(port) else { return Opened::Unreadable };
        let advertised =
            SocketAddr::new(IpAddr::V6(Ipv6Addr::from(*ip)).to_canonical(), u16::from_be_bytes(port));
        // An IPv6 answer may come from a link-local address, as after a multicast probe, so prefer the advertised
        // address. But not if that is IPv4, which may not be reachable from here.
        let uses_advertised = from.ip().is_ipv6() && advertised.ip().is_ipv6();
        Opened::PeerFound(if uses_advertised { advertised } else { from })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::keys::GossipKeys;

    const NOW: Instant = Instant::from_secs(100);

    fn at(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 7846))
    }

    fn node(key: u8, host: u8) -> Sealer {
        let mut sealer = Sealer::new(&GossipKeys::single([key; 32]), "lab", [host; 16], [host; 32]);
        sealer.set_address(at(host));
        sealer
    }

    fn open(node: &mut Sealer, now: Instant, from: SocketAddr, bytes: &[u8]) -> (Opened, Vec<Datagram>) {
        let mut out = Vec::new();
        let opened = node.open(now, from, bytes, &mut out);
        (opened, out)
    }

    #[test]
    fn a_probe_is_answered_with_no_more_bytes_and_leaves_nothing_behind() {
        let (mut a, mut b) = (node(1, 1), node(1, 2));
        let probe = a.probe(NOW, at(1).ip(), at(2)).unwrap();
        let (opened, out) = open(&mut b, NOW, at(1), &probe.bytes);
        assert_eq!((opened, out.len(), out[0].to), (Opened::Probed, 1, at(1)));
        assert!(out[0].bytes.len() <= probe.bytes.len(), "{} for {}", out[0].bytes.len(), probe.bytes.len());
        assert_eq!(open(&mut a, NOW, at(2), &out[0].bytes), (Opened::PeerFound(at(2)), vec![]));
        assert_eq!((a.sessions(), b.sessions()), (0, 0));
    }

    #[test]
    fn a_stranger_gets_no_answer_and_a_recorded_probe_is_of_no_use() {
        let (mut a, mut b, mut stranger) = (node(1, 1), node(1, 2), node(2, 3));
        let foreign = stranger.probe(NOW, at(3).ip(), at(2)).unwrap();
        assert_eq!(open(&mut b, NOW, at(3), &foreign.bytes), (Opened::Unreadable, vec![]));
        let probe = a.probe(NOW, at(1).ip(), at(2)).unwrap();
        assert_eq!(open(&mut b, NOW, at(9), &probe.bytes), (Opened::Dropped, vec![]), "from elsewhere");
        assert_eq!(open(&mut b, NOW, at(1), &probe.bytes).0, Opened::Probed);
        assert_eq!(open(&mut b, NOW, at(1), &probe.bytes), (Opened::Dropped, vec![]), "twice");
        assert_eq!(open(&mut a, NOW, at(1), &probe.bytes), (Opened::FromSelf, vec![]));
    }

    #[test]
    fn only_an_answer_from_where_was_knocked_lately_counts() {
        let (mut a, mut b) = (node(1, 1), node(1, 2));
        let probe = a.probe(NOW, at(1).ip(), at(2)).unwrap();
        let answer = open(&mut b, NOW, at(1), &probe.bytes).1.remove(0).bytes;
        assert_eq!(open(&mut a, NOW, at(7), &answer).0, Opened::Dropped, "from elsewhere");
        let late = NOW + Duration::from_secs(30);
        assert_eq!(open(&mut a, late, at(2), &answer).0, Opened::Dropped, "too late");
        let mut other = node(1, 4);
        assert_eq!(open(&mut other, NOW, at(2), &answer).0, Opened::Dropped, "of another's probe");
        assert_eq!(open(&mut a, NOW, at(2), &answer).0, Opened::PeerFound(at(2)));
    }

    #[test]
    fn answers_have_a_budget_and_memory_a_bound() {
        let (mut a, mut b) = (node(1, 1), node(1, 2));
        let mut answered = |now| {
            let probe = a.probe(now, at(1).ip(), at(2)).unwrap();
            open(&mut b, now, at(1), &probe.bytes).0 == Opened::Probed
        };
        assert_eq!((0..1_000).filter(|_| answered(NOW)).count(), 256);
        assert!(answered(NOW + Duration::from_secs(1)));
        for second in 2..40 {
            (0..256).for_each(|_| assert!(answered(NOW + Duration::from_secs(second))));
        }
        assert_eq!(
            (b.probes.answered.len(), b.probes.answered_in_order.len()),
            (MAX_REMEMBERED_PROBES, MAX_REMEMBERED_PROBES)
        );
    }

    #[test]
    fn by_multicast_the_address_to_greet_is_told() {
        let six = |text: &str| -> SocketAddr { text.parse().unwrap() };
        let (mut a, mut b) = (node(1, 1), node(1, 2));
        b.set_address(six("[fd00::2]:7846"));
        let group = six("[ff12::6d75:7374]:7846");
        let probe = a.probe(NOW, six("[fe80::1]:0").ip(), group).unwrap();
        let (_, out) = open(&mut b, NOW, six("[fe80::1%3]:7846"), &probe.bytes);
        let (opened, _) = open(&mut a, NOW, six("[fe80::2%3]:7846"), &out[0].bytes);
        assert_eq!(opened, Opened::PeerFound(six("[fd00::2]:7846")));
    }
}
