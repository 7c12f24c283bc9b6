//! Merges the answers of all sources of peers into one ranked list of addresses for gossip to contact.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use super::{Facts, Origin};

pub const MAX_CANDIDATES: usize = 256;

/// The last answer of one source.
#[derive(Debug, Clone)]
pub struct SourceAnswer<'a> {
    pub source: &'a str,
    /// How far the source can be trusted.
    pub origin: Origin,
    pub age: Duration,
    pub addresses: &'a [SocketAddr],
}

/// An address that may be a peer's.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct Candidate {
    pub address: SocketAddr,
    /// Every source that named it, the best first.
    pub sources: Vec<String>,
    /// Age of the youngest answer that named it.
    #[serde(skip)]
    pub age: Duration,
}

/// How good an answer is. Lower is better: the newer one wins, and within a minute the more trusted one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    age_minutes: u64,
    origin: Origin,
}

impl SourceAnswer<'_> {
    fn rank(&self) -> Rank {
        Rank { age_minutes: self.age.as_secs() / 60, origin: self.origin }
    }

    /// Its addresses that can be a peer's, with IPv4-mapped addresses turned into plain IPv4.
    fn peer_addresses(&self, own_address: SocketAddr) -> BTreeSet<SocketAddr> {
        let canonical = |address: &SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        self.addresses.iter().map(canonical).filter(|address| is_peer(*address, own_address)).collect()
    }
}

/// Lists each possible peer of this node's address family once, by the rank of the best answer that names it.
pub fn merge(answers: &[SourceAnswer<'_>], own_address: SocketAddr) -> Vec<Candidate> {
    let mut answers_by_address: BTreeMap<SocketAddr, Vec<&SourceAnswer<'_>>> = BTreeMap::new();
    let mut source_lists = Vec::new();
    for answer in answers {
        let addresses = answer.peer_addresses(own_address);
        for address in &addresses {
            answers_by_address.entry(*address).or_default().push(answer);
        }
        if !addresses.is_empty() {
            source_lists.push(addresses);
        }
    }

    // The sort is stable, so addresses of the same rank stay in ascending order.
    let mut ranked: Vec<_> = answers_by_address.into_iter().collect();
    ranked.sort_by_key(|(_, answers)| answers.iter().map(|answer| answer.rank()).min());
    let mut candidates: Vec<Candidate> =
        ranked.into_iter().map(|(address, answers)| to_candidate(address, answers)).collect();

    if candidates.len() > MAX_CANDIDATES {
        truncate_fairly(&mut candidates, &source_lists);
    }
    candidates
}

/// `answers` are those that name the address.
fn to_candidate(address: SocketAddr, mut answers: Vec<&SourceAnswer<'_>>) -> Candidate {
    answers.sort_by_key(|answer| (answer.rank(), answer.source));
    let mut sources: Vec<String> = answers.iter().map(|answer| answer.source.to_owned()).collect();
    sources.dedup();

    let age = answers.iter().map(|answer| answer.age).min().unwrap_or_default();
    Candidate { address, sources, age }
}

/// Keeps [`MAX_CANDIDATES`], in their order. Each source first gets an equal share, so that one source's long list
/// cannot crowd out the others. The remaining places go to the best of the rest.
fn truncate_fairly(candidates: &mut Vec<Candidate>, source_lists: &[BTreeSet<SocketAddr>]) {
    let ranked: Vec<SocketAddr> = candidates.iter().map(|candidate| candidate.address).collect();
    let share = MAX_CANDIDATES / source_lists.len().max(1);

    let mut kept: BTreeSet<SocketAddr> = BTreeSet::new();
    for list in source_lists {
        kept.extend(ranked.iter().copied().filter(|address| list.contains(address)).take(share));
    }
    for address in ranked {
        if kept.len() < MAX_CANDIDATES {
            kept.insert(address);
        }
    }
    candidates.retain(|candidate| kept.contains(&candidate.address));
}

/// Whether an address can be a peer's: a unicast address of this node's family, but not this node's own.
pub fn is_peer(address: SocketAddr, own_address: SocketAddr) -> bool {
    let ip = address.ip();
    address != own_address
        && address.port() != 0
        && ip.is_ipv4() == own_address.is_ipv4()
        && !ip.is_unspecified()
        && !ip.is_multicast()
        && ip != IpAddr::V4(Ipv4Addr::BROADCAST)
        && ip.is_loopback() == own_address.ip().is_loopback()
}

/// The facts of all sources together. An address counts as a dead machine's only if no source lists it as in
/// use, and it is not this node's own.
pub fn merge_facts<'a>(all: impl IntoIterator<Item = &'a Facts>, own_address: IpAddr) -> Facts {
    let mut merged = Facts::default();
    for facts in all {
        merged.zone = merged.zone.or_else(|| facts.zone.clone());
        merged.termination_notice = merged.termination_notice.or_else(|| facts.termination_notice.clone());
        // If a machine is in two groups, the larger size counts.
        merged.group_max = merged.group_max.max(facts.group_max);
        merged.addresses_in_use.extend(&facts.addresses_in_use);
        merged.terminated.extend(facts.terminated.clone());
    }
    merged.terminated.retain(|ip, _| *ip != own_address && !merged.addresses_in_use.contains(ip));
    merged
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    fn answer<'a>(
        source: &'a str,
        origin: Origin,
        age: u64,
        addresses: &'a [SocketAddr],
    ) -> SourceAnswer<'a> {
        SourceAnswer { source, origin, age: Duration::from_secs(age), addresses }
    }

    #[test]
    fn candidates_are_of_the_own_family_and_never_oneself() {
        let all = [
            "10.0.0.1:7846",
            "10.0.0.2:7846",
            "[fd00::1]:7846",
            "224.0.0.1:7846",
            "[::ffff:10.0.0.4]:7846",
            "0.0.0.0:7846",
            "255.255.255.255:7846",
            "127.0.0.1:7846",
            "10.0.0.3:0",
            "10.0.0.1:7847",
        ]
        .map(at);
        let merged = merge(&[answer("static", Origin::Configured, 0, &all)], at("10.0.0.1:7846"));
        let found: Vec<String> = merged.iter().map(|candidate| candidate.address.to_string()).collect();
        assert_eq!(found, ["10.0.0.1:7847", "10.0.0.2:7846", "10.0.0.4:7846"]);
        let six = merge(&[answer("static", Origin::Configured, 0, &all)], at("[fd00::2]:7846"));
        assert_eq!(six.len(), 1);
    }

    #[test]
    fn the_young_and_the_well_founded_come_first_and_every_origin_is_named() {
        let (a, b, c) = ([at("10.0.0.2:1")], [at("10.0.0.3:1"), at("10.0.0.2:1")], [at("10.0.0.4:1")]);
        let merged = merge(
            &[
                answer("remembered", Origin::Remembered, 0, &b),
                answer("aws", Origin::Cloud, 5, &a),
                answer("dns", Origin::Maintained, 3_600, &c),
            ],
            at("10.0.0.1:1"),
        );
        let order: Vec<_> = merged.iter().map(|c| (c.address.to_string(), c.sources.join(" "))).collect();
        let wanted = [("10.0.0.2:1", "aws remembered"), ("10.0.0.3:1", "remembered"), ("10.0.0.4:1", "dns")];
        assert_eq!(order, wanted.map(|(address, sources)| (address.to_owned(), sources.to_owned())));
    }

    #[test]
    fn ten_thousand_addresses_become_a_bounded_list_in_which_the_better_ones_stand_first() {
        let many: Vec<SocketAddr> =
            (0..10_000_u16).map(|n| SocketAddr::from(([10, 1, (n >> 8) as u8, n as u8], 7846))).collect();
        let sealed = [at("10.200.0.1:7846")];
        let merged = merge(
            &[
                answer("dns", Origin::Maintained, 0, &many),
                answer("sweep", Origin::Authenticated, 0, &sealed),
            ],
            at("10.0.0.1:7846"),
        );
        assert_eq!((merged.len(), merged[0].address), (MAX_CANDIDATES, sealed[0]));
    }

    #[test]
    fn a_long_list_leaves_every_other_source_its_share() {
        let many: Vec<SocketAddr> =
            (0..1_000_u16).map(|n| SocketAddr::from(([10, 1, (n >> 8) as u8, n as u8], 7846))).collect();
        let remembered: Vec<SocketAddr> =
            (1..100_u8).map(|n| SocketAddr::from(([10, 2, 0, n], 7846))).collect();
        let fixed = [at("10.3.0.1:7846"), at("10.3.0.2:7846")];
        let all = [
            answer("exec", Origin::Maintained, 0, &many),
            answer("remembered", Origin::Remembered, 900, &remembered),
            answer("static", Origin::Configured, 900, &fixed),
        ];
        let merged = merge(&all, at("10.0.0.1:7846"));
        let of = |name: &str| merged.iter().filter(|candidate| candidate.sources == [name]).count();
        // Each source has a third. The best ones get the places that the seeds do not need.
        assert_eq!((merged.len(), of("exec"), of("remembered"), of("static")), (256, 169, 85, 2));
        assert_eq!(merged[0].address, many[0], "the youngest stand first all the same");
    }

    #[test]
    fn an_address_that_is_in_use_is_no_dead_machines() {
        let ip = |n: u8| IpAddr::from([10, 0, 0, n]);
        let dead = |n| (ip(n), format!("i-{n} is terminated"));
        let one = Facts { terminated: [dead(1), dead(2), dead(3)].into(), ..Facts::default() };
        let two = Facts { addresses_in_use: vec![ip(2)], group_max: Some(5), ..Facts::default() };
        let merged = merge_facts([&one, &two], ip(1));
        assert_eq!(merged.terminated.keys().copied().collect::<Vec<_>>(), [ip(3)]);
        assert_eq!(merged.group_max, Some(5));
    }

    fn addresses() -> impl Strategy<Value = Vec<SocketAddr>> {
        let four = (any::<[u8; 4]>(), 0_u16..3).prop_map(SocketAddr::from);
        let near = (0_u8..8, 1_u16..3).prop_map(|(host, port)| SocketAddr::from(([10, 0, 0, host], port)));
        let six = (any::<[u8; 16]>(), 0_u16..3).prop_map(SocketAddr::from);
        prop::collection::vec(prop_oneof![four, near, six], 0..150)
    }

    fn origin() -> impl Strategy<Value = Origin> {
        prop::sample::select(vec![
            Origin::Authenticated,
            Origin::Cloud,
            Origin::Maintained,
            Origin::Configured,
            Origin::Remembered,
        ])
    }

    proptest! {
        #[test]
        fn a_merge_invents_nothing_repeats_nothing_and_does_not_depend_on_order(
            lists in prop::collection::vec((origin(), 0_u64..300, addresses()), 0..8),
        ) {
            let own_address = at("10.0.0.1:1");
            let names: Vec<String> = (0..lists.len()).map(|n| n.to_string()).collect();
            let mut all: Vec<SourceAnswer> = lists
                .iter()
                .zip(&names)
                .map(|((origin, age, addresses), name)| answer(name, *origin, *age, addresses))
                .collect();
            let merged = merge(&all, own_address);
            prop_assert!(merged.len() <= MAX_CANDIDATES);
            for (n, candidate) in merged.iter().enumerate() {
                prop_assert!(is_peer(candidate.address, own_address));
                prop_assert!(candidate.address.ip().is_ipv4());
                prop_assert!(!merged[..n].iter().any(|earlier| earlier.address == candidate.address));
                for source in &candidate.sources {
                    let list = &lists[source.parse::<usize>().unwrap()].2;
                    let named = list.iter().any(|address| {
                        address.ip().to_canonical() == candidate.address.ip()
                            && address.port() == candidate.address.port()
                    });
                    prop_assert!(named);
                }
            }
            // Every source has its share.
            for one in &all {
                let plain = |a: &SocketAddr| SocketAddr::new(a.ip().to_canonical(), a.port());
                let fitting: BTreeSet<_> = one.addresses.iter().map(plain).filter(|a| is_peer(*a, own_address)).collect();
                let named = merged.iter().filter(|c| c.sources.iter().any(|name| name == one.source)).count();
                prop_assert!(named >= fitting.len().min(MAX_CANDIDATES / all.len().max(1)));
            }
            // No suitable address is lost.
            let fitting = all.iter().flat_map(|one| one.addresses).filter(|address| {
                is_peer(SocketAddr::new(address.ip().to_canonical(), address.port()), own_address)
            });
            for address in fitting {
                let ip = address.ip().to_canonical();
                let found = merged.iter().any(|c| c.address.ip() == ip && c.address.port() == address.port());
                prop_assert!(found || merged.len() == MAX_CANDIDATES);
            }
            all.reverse();
            prop_assert_eq!(merge(&all, own_address), merged);
        }
    }
}
