//! The status names the holder of the floating address.

use muster_core::decide::testing::{address, peer};
use muster_core::feature::Features;

use super::floating::tests::build_floating;
use super::*;
use muster_daemon::engine::testing::with_engine;

#[test]
fn a_holder_is_named_by_its_claim_and_one_without_a_claim_is_a_stranger_after_five_seconds() {
    let [claimed, hashed, unknown] = [2, 3, 9].map(|last| [2, 0, 0, 0, 0, last]);
    with_engine(async |real, seen| {
        let settings = Settings { floating_address: Some(address(100)), ..real.context().settings.clone() };
        let key = IdentityHashKey::derive(&settings.cluster, settings.token.cluster().unwrap());
        let mut seen = seen.clone();
        seen.features = Features::default().with::<Address>().into();
        peer(&mut seen, 2).traffic.mac = Some(claimed);
        peer(&mut seen, 3).identity_hashes =
            IdentityHashes::of(&key, &Fingerprint::default(), Some(&format_mac(hashed)));
        let (seen, later) = (seen.view_of().unwrap(), seen.now + STRANGER_DELAY);

        for (holder, name) in [
            (Holder::This, Some("node1")),
            (Holder::Peer(claimed), Some("node2")),
            (Holder::Peer(unknown), Some("02:00:00:00:00:09")),
            (Holder::Unadvertised(Some(hashed)), Some("node3")),
            (Holder::Unadvertised(Some(unknown)), None),
        ] {
            let driver = AddressDriver {
                floating: build_floating(real, holder),
                web_ports: Probe::new(&Arc::default()),
                network: NetworkCheck::default(),
                duties_to_install: BTreeSet::new(),
                duties_with_files: BTreeSet::new(),
                last_health_check_at: later,
            };
            let shown = driver.address_status(later, seen, &settings).unwrap();
            assert_eq!((shown.holder.as_deref(), shown.since_seconds), (name, name.map(|_| 5)));
            assert_eq!(driver.find_stranger(seen.now, seen, &settings), None);
            assert_eq!(driver.find_stranger(later, seen, &settings).is_some(), name.is_none());
        }
    });
}
