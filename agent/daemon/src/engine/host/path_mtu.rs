//! Measures the path MTU to the other machines, and warns of "narrow" paths, whose MTU is below the interface's.
//! flannel sizes its packets by the interface alone, so full-size packets must get through.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use muster_core::gossip::PeerView;
use muster_core::types::Why;
use muster_host::PeerPathMtu;
use tokio::sync::watch;

use crate::engine::tasks::{Output, Sensor};

/// The delay before the first measurement, and between tries without peers.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// The usual interval. It is long, because a path changes only with cables and tunnels.
const INTERVAL: Duration = Duration::from_secs(3_600);

/// How soon a narrow path is measured again, so that its warning ends with its cause.
const NARROW_INTERVAL: Duration = Duration::from_secs(300);

/// How many peers one round measures, with a few datagrams each. The following rounds measure the others.
const PEERS_PER_ROUND: usize = 8;

#[derive(Debug, Clone, Default)]
pub(crate) struct NarrowPaths {
    narrow: BTreeMap<IpAddr, PeerPathMtu>,
}

impl NarrowPaths {
    pub(crate) fn warnings(&self) -> impl Iterator<Item = Why> {
        self.narrow.values().filter_map(muster_host::warn_of_small_mtu)
    }

    /// Records new measurements and forgets peers that are gone. Returns true if the warnings changed.
    pub(crate) fn update(&mut self, live: &BTreeSet<IpAddr>, seen: &[PeerPathMtu]) -> bool {
        let before = self.narrow.clone();
        self.narrow.retain(|peer, _| live.contains(peer));
        for path in seen {
            let Ok(peer) = path.peer.parse() else { continue };
            match muster_host::warn_of_small_mtu(path) {
                Some(why) => {
                    if before.get(&peer) != Some(path) {
                        tracing::warn!(rule = %why.rule, "{}: {}", why.detail, why.next);
                    }
                    self.narrow.insert(peer, path.clone());
                }
                // The path is wide enough, or its MTU is unknown, which is no fault.
                None => drop(self.narrow.remove(&peer)),
            }
        }
        before != self.narrow
    }
}

fn peers_of_round(live: &BTreeSet<IpAddr>, round: usize) -> Vec<String> {
    let begin =
        if live.len() > PEERS_PER_ROUND { round.wrapping_mul(PEERS_PER_ROUND) % live.len() } else { 0 };
    live.iter().cycle().skip(begin).take(live.len().min(PEERS_PER_ROUND)).map(IpAddr::to_string).collect()
}

type Measurement = Pin<Box<dyn Future<Output = Vec<PeerPathMtu>> + Send>>;

pub(super) struct PathSensor {
    view: watch::Receiver<Arc<PeerView>>,
    round: usize,
    measure: fn(Vec<String>) -> Measurement,
}

impl PathSensor {
    pub(super) fn new(view: watch::Receiver<Arc<PeerView>>) -> Self {
        Self { view, round: 0, measure: |peers| Box::pin(async move { muster_host::paths(&peers).await }) }
    }

    fn live(&self) -> BTreeSet<IpAddr> {
        self.view.borrow().live().map(|claim| claim.address).collect()
    }
}

impl Sensor for PathSensor {
    type Reading = NarrowPaths;
    const DELAY: Duration = RETRY_DELAY;

    async fn read(&mut self, output: &Output<NarrowPaths>) -> Duration {
        let live = self.live();
        let narrow: BTreeSet<IpAddr> =
            output.peek(|paths| paths.narrow.keys().copied().filter(|peer| live.contains(peer)).collect());
        // While there are narrow paths, only they are measured.
        let candidates = if narrow.is_empty() { live } else { narrow };
        if candidates.is_empty() {
            self.round = 0;
            output.update(|paths| paths.update(/* live */ &BTreeSet::new(), /* seen */ &[]));
            return RETRY_DELAY;
        }

        let peers = peers_of_round(&candidates, self.round);
        self.round += 1;
        let measured = (self.measure)(peers).await;
        // Peers may have fallen silent during the measurement.
        let still_live = self.live();
        output.update(|paths| paths.update(&still_live, &measured));
        if output.peek(|paths| paths.narrow.is_empty()) { INTERVAL } else { NARROW_INTERVAL }
    }
}

#[cfg(test)]
mod tests {
    use muster_core::gossip::testing::peer;
    use muster_core::types::{Instant, Known};
    use muster_sys::edge::net::path::PathMtu;

    use super::*;
    use crate::engine::tasks::Probe;

    fn seen(peer: &str, bytes: Option<u32>) -> PeerPathMtu {
        let bytes = bytes.map_or_else(|| Known::unknown("the packets that get there", "silence"), Known::Yes);
        PeerPathMtu { peer: peer.into(), mtu: PathMtu { bytes, own: Some(1_500), silent: false } }
    }

    fn addresses(last: impl IntoIterator<Item = u8>) -> BTreeSet<IpAddr> {
        last.into_iter().map(|last| IpAddr::from([10, 0, 0, last])).collect()
    }

    #[test]
    fn every_peer_of_a_large_group_has_its_turn_and_a_small_one_is_measured_whole() {
        assert_eq!(peers_of_round(&addresses([]), 3), Vec::<String>::new());
        for round in 0..3 {
            assert_eq!(peers_of_round(&addresses([2, 3]), round), ["10.0.0.2", "10.0.0.3"]);
        }
        let many = addresses(1..=20);
        let asked: Vec<Vec<String>> = (0..3).map(|round| peers_of_round(&many, round)).collect();
        assert!(asked.iter().all(|asked| asked.len() == PEERS_PER_ROUND));
        assert_eq!(asked.into_iter().flatten().collect::<BTreeSet<_>>().len(), 20);
    }

    #[test]
    fn a_narrow_path_is_shown_until_it_is_wide_or_cannot_be_told_or_the_peer_is_gone() {
        let mut paths = NarrowPaths::default();
        let live = addresses([2, 3]);
        assert!(!paths.update(&live, &[seen("10.0.0.2", Some(1_500))]));
        assert!(paths.update(&live, &[seen("10.0.0.2", Some(1_420)), seen("10.0.0.3", Some(1_400))]));
        let reasons: Vec<Why> = paths.warnings().collect();
        assert_eq!((reasons.len(), &*reasons[0].rule), (2, "host.peer.mtu"));
        assert_eq!(
            reasons[0].detail,
            "the way to 10.0.0.2 carries packets of 1420 bytes, and the interface sends 1500"
        );
        assert!(
            !paths.update(&live, &[seen("10.0.0.2", Some(1_420))]),
            "nothing new, and who had no turn stays"
        );
        assert!(paths.update(&live, &[seen("10.0.0.2", None)]));
        assert!(paths.update(&addresses([2]), &[]));
        assert_eq!(paths.warnings().count(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn paths_are_measured_once_a_peer_is_live_and_a_narrow_one_again_soon() {
        let begun = tokio::time::Instant::now();
        let (show, view) = watch::channel(Arc::new(PeerView::default()));
        let wake = Arc::new(tokio::sync::Notify::new());
        let mut probe = Probe::new(&wake);
        probe.run_if(true, || PathSensor {
            view,
            round: 0,
            measure: |peers| {
                Box::pin(async move { peers.iter().map(|peer| seen(peer, Some(1_420))).collect() })
            },
        });
        tokio::time::sleep(Duration::from_secs(150)).await;
        let mut there = PeerView::default();
        for (seed, live) in [(2, true), (3, false)] {
            let peer = peer(seed, IpAddr::from([10, 0, 0, seed]), live);
            there.peers.insert(peer.claim.owner.clone(), peer);
        }
        show.send(Arc::new(there)).unwrap();
        for second in [180, 480] {
            wake.notified().await;
            let measured: BTreeSet<_> = probe.get(Instant::ZERO).narrow.into_keys().collect();
            assert_eq!((begun.elapsed().as_secs(), measured), (second, addresses([2])));
            // The same result would not wake the loop again.
            probe.output.amend(|paths| paths.narrow.clear());
        }
    }
}
