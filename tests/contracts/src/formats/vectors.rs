//! Fixed vectors for values that machines of two versions must compute identically. They were computed
//! independently of this program: HKDF by RFC 5869, HMAC and SHA-256 with Python's own library, AES-GCM and
//! Ed25519 with pyca/cryptography.

use std::net::SocketAddr;

use muster_core::founding::Parameters;
use muster_core::gossip::signed;
use muster_core::identity::hashes::IdentityHashKey;
use muster_core::identity::keys::ClusterKeys;
use muster_core::identity::{Fingerprint, IdentityHashes};
use muster_core::types::{Instant, Secret};
use muster_gossip::GossipKeys;
use muster_gossip::seal::{Opened, Sealer};

fn token() -> Secret {
    Secret::new("correct-horse-battery-staple".into())
}

/// Covers the path from the token to a gossip datagram: key ID, session key, nonce, header and kind.
#[test]
fn a_datagram_is_sealed_as_it_was() {
    let keys = ClusterKeys::derive("lab", &token());
    assert_eq!(
        hex::encode(keys.gossip.expose()),
        "e7bd05a92182ad6c32ba901d8a97ee5e6d48b71e4c734755684009af74bde11e"
    );
    let session = std::array::from_fn(|at| u8::try_from(at).unwrap());
    let mut sealer = Sealer::new(&GossipKeys::single(*keys.gossip.expose()), "lab", session, [0; 32]);
    let to = SocketAddr::from(([10, 0, 0, 2], 7846));
    let mut out = Vec::new();
    sealer.seal(Instant::ZERO, to, b"a message of gossip", &mut out).unwrap();
    let vector = hex::decode(concat!(
        "0118dfacfc000102030405060708090a0b0c0d0e0f0000000000000001",
        "91296a4860502dd223e56064321aec6aaaf799194c918f29bd03a2253f26d06ae967cc68"
    ))
    .unwrap();
    // The fixed vector has another nonce counter, and so another ciphertext. Compare only the length and the first
    // 21 bytes (version, key ID, session).
    assert_eq!((&out[0].bytes[..21], out[0].bytes.len()), (&vector[..21], vector.len()));
    // A receiver challenges a new session only after it has decrypted the datagram, so `Challenged` is success.
    for datagram in [&vector, &out[0].bytes] {
        let mut receiver = Sealer::new(&GossipKeys::single(*keys.gossip.expose()), "lab", [9; 16], [9; 32]);
        assert_eq!(receiver.open(Instant::ZERO, to, datagram, &mut Vec::new()), Opened::Challenged);
    }
}

#[test]
fn a_value_is_signed_as_it_was() {
    let value = concat!(
        "iojj3XQJ8ZX9UtstPLpdcspnCb8dlBIb83SIAbQPb1w.",
        "_cPon-OU2lahlZCb3ucJVdmE2yLsOFSLmxnqoKZQ_kJpSVhrtMd5EhB9eJm3zQ5xZVvFtjILq5biYqSgSh2vDQ.",
        r#"{"v":1}"#
    );
    assert_eq!(muster_core::gossip::testing::signer(1).sign("lab", "c", r#"{"v":1}"#), value);
    let (owner, text) = signed::verify_signed("lab", "c", value).unwrap();
    assert_eq!((owner.as_str(), text), ("34750f98bd59fcfc946da45aaabe933b", r#"{"v":1}"#));
}

#[test]
fn a_machine_has_the_identity_hashes_that_it_had() {
    let machine = Fingerprint {
        machine_id: Some("f38c83d5f655464a9fe9e97ca566975e".into()),
        product_uuid: Some("4C4C4544-0031-4A10-8052-B7C04F4A4D32".into()),
    };
    let hashes =
        IdentityHashes::of(&IdentityHashKey::derive("lab", &token()), &machine, Some("52:54:00:12:34:56"));
    let expected = IdentityHashes {
        id: Some(14_112_911_735_881_201_753),
        uuid: Some(7_391_448_575_045_938_684),
        mac: Some(15_300_604_987_440_202_267),
    };
    assert_eq!(hashes, expected);
}

#[test]
fn parameters_have_the_hash_that_they_had() {
    let values = [
        ("cluster", "lab"),
        ("servers", "3"),
        ("founders", "3"),
        ("k3s.cluster-cidr", "10.42.0.0/16"),
        ("k3s.service-cidr", "10.43.0.0/16"),
        ("k3s.cluster-dns", ""),
        ("k3s.cluster-domain", "cluster.local"),
        ("k3s.flannel-backend", "vxlan"),
        ("k3s.disable", ""),
    ];
    let parameters = Parameters(values.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    assert_eq!(
        parameters.hash().as_str(),
        "662616dff30f5c030b88b8fda0604d68814c504d0c6e3e204949920552b56ae6"
    );
}
