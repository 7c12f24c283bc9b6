//! The CAs of a new cluster, each below a root of its own, made before k3s's first start.
//!
//! Left to itself k3s makes CAs without a root. Tokens and the birth certificate then pin the CA itself, and the first new one changes
//! their hash. Below a root, whose hash they pin instead (see `ca.rs`), a CA can be replaced and the hash stays.
//!
//! The files have the form in which k3s's `rotate-default-ca-certs.sh` reads and leaves them: a CA and its root in `X-ca.crt`, both keys in
//! `X-ca.key`. So k3s gives the roots to every server, as it does with its CAs. Each CA has another root: anyone who trusts a root trusts
//! everything below it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair,
    KeyUsagePurpose,
};
use time::Duration;

use super::{Paths, probe};
use crate::core::{Secret, chain};
use crate::edge::fs;

/// Files below `server/tls` without their extensions, with the names in their certificates. Those in a
/// directory come first: what is written after them syncs that directory, too.
const AUTHORITIES: [(&str, &str); 5] = [
    ("etcd/peer", "k3s-etcd-peer"),
    ("etcd/server", "k3s-etcd-server"),
    ("server", "k3s-server"),
    ("client", "k3s-client"),
    ("request-header", "k3s-request-header"),
];
/// How long they are valid: as k3s's own CAs, and as the roots that its script makes.
const CA: (&str, i64) = ("ca", 3_650);
const ROOT: (&str, i64) = ("root", 7_300);
/// Clocks of other machines may be behind.
const BACKDATE: Duration = Duration::HOUR;

/// Makes them on a machine that will create a cluster, where there is no data of k3s and no `server/tls`: an
/// operator's own CAs stay. They come into place in one rename, so that k3s never starts with a part of them.
/// Returns whether they were made. `now` is in seconds since 1970.
///
/// # Errors
/// When they cannot be made or written. k3s then makes its own.
pub fn make(paths: &Paths, now: i64) -> Result<bool, String> {
    let server = paths.data_dir.join("server");
    let tls = server.join("tls");
    if !fs::known_there(&tls).is_absent() {
        return Ok(false);
    }
    let disk = probe::disk(paths);
    if !(disk.wal.is_absent() && disk.sqlite.is_absent()) {
        return Ok(false);
    }
    // A crash may have left some of them here: each is written again.
    let new = server.join("tls.new");
    fs::create_directory(&paths.data_dir, 0o755)
        .and_then(|()| fs::create_directory(&new.join("etcd"), 0o700))
        .map_err(|error| chain(&error))?;
    for (file, name) in AUTHORITIES {
        let authority = Authority::new(name, now).map_err(|error| format!("no CA {name}: {error}"))?;
        let write = |end: &str, text: &str, mode| {
            fs::write_atomic(&new.join(format!("{file}-ca.{end}")), text.as_bytes(), mode)
        };
        write("key", authority.keys.expose(), 0o600)
            .and_then(|()| write("crt", &authority.certificates, 0o644))
            .map_err(|error| chain(&error))?;
    }
    fs::rename(&new, &tls).map_err(|error| chain(&error))?;
    Ok(true)
}

/// A CA and then its root, as PEM.
struct Authority {
    certificates: String,
    keys: Secret,
}

impl Authority {
    fn new(name: &str, now: i64) -> Result<Self, rcgen::Error> {
        let root = CertifiedIssuer::self_signed(params(name, ROOT, now), KeyPair::generate()?)?;
        let key = KeyPair::generate()?;
        let own = params(name, CA, now).signed_by(&key, &root)?;
        Ok(Self {
            certificates: format!("{}{}", own.pem(), root.pem()),
            keys: Secret::new(format!("{}{}", sec1(&key), sec1(root.key()))),
        })
    }
}

fn params(name: &str, (what, days): (&str, i64), now: i64) -> CertificateParams {
    let mut params = CertificateParams::default();
    let at = rcgen::date_time_ymd(1970, 1, 1) + Duration::seconds(now);
    (params.not_before, params.not_after) = (at - BACKDATE, at + Duration::days(days));
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("{name}-{what}@{now}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyEncipherment,
        KeyUsagePurpose::KeyCertSign,
    ];
    params.use_authority_key_identifier_extension = true;
    params
}

/// A P-256 key as k3s writes it: its script finds no other kind. ring gives PKCS #8, with the number at a
/// fixed offset.
fn sec1(key: &KeyPair) -> String {
    const BEGIN: [u8; 7] = [0x30, 0x77, 0x02, 0x01, 0x01, 0x04, 0x20];
    const CURVE: [u8; 12] = [0xa0, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
    const POINT: [u8; 5] = [0xa1, 0x44, 0x03, 0x42, 0x00];
    let number = &key.serialized_der()[36..68];
    let text = STANDARD.encode([&BEGIN[..], number, &CURVE, &POINT, key.public_key_raw()].concat());
    let (first, rest) = text.split_at(64);
    let (second, third) = rest.split_at(64);
    format!("-----BEGIN EC PRIVATE KEY-----\n{first}\n{second}\n{third}\n-----END EC PRIVATE KEY-----\n")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;

    use rcgen::Issuer;
    use x509_parser::parse_x509_certificate;
    use x509_parser::pem::Pem;

    use super::*;
    use crate::k3s::CaBundle;

    const NOW: i64 = 1_800_000_000;

    fn host() -> (tempfile::TempDir, Paths) {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        (root, paths)
    }

    fn ders(path: &Path) -> Vec<Vec<u8>> {
        let text = crate::edge::fs::read(path).unwrap().unwrap();
        Pem::iter_from_buffer(&text).map(|block| block.unwrap().contents).collect()
    }

    #[test]
    fn each_ca_stands_below_a_root_of_its_own_with_both_keys() {
        let (_root, paths) = host();
        assert_eq!(make(&paths, NOW), Ok(true));
        let tls = paths.data_dir.join("server/tls");
        let mut roots = BTreeSet::new();
        for (file, name) in AUTHORITIES {
            let (certificates, keys) =
                (tls.join(format!("{file}-ca.crt")), tls.join(format!("{file}-ca.key")));
            assert_eq!(std::fs::metadata(&keys).unwrap().permissions().mode() & 0o777, 0o600);
            let (certificates, keys) = (ders(&certificates), ders(&keys));
            let [own, above] = [0, 1].map(|at| parse_x509_certificate(&certificates[at]).unwrap().1);
            own.verify_signature(Some(above.public_key())).unwrap();
            above.verify_signature(None).unwrap();
            assert_eq!(own.subject().to_string(), format!("CN={name}-ca@{NOW}"));
            assert!(own.is_ca() && above.is_ca());
            for (certificate, key) in [(&own, &keys[0]), (&above, &keys[1])] {
                assert!(key.ends_with(&certificate.public_key().subject_public_key.data));
            }
            roots.insert(certificates[1].clone());
        }
        assert_eq!(roots.len(), AUTHORITIES.len());
        assert!(!paths.data_dir.join("server/tls.new").exists());
    }

    fn bundle(certificates: &[&str]) -> CaBundle {
        CaBundle::from_pem(certificates.concat().into_bytes()).unwrap()
    }

    /// The reason for all this. And where somebody replaces the root, too, the new one names the old one.
    #[test]
    fn a_new_ca_below_the_same_root_keeps_the_hash_that_tokens_pin() {
        let key = || KeyPair::generate().unwrap();
        let (name, later) = ("k3s-server", NOW + 86_400);
        let root = CertifiedIssuer::self_signed(params(name, ROOT, NOW), key()).unwrap();
        let below =
            |now| bundle(&[&params(name, CA, now).signed_by(&key(), &root).unwrap().pem(), &root.pem()]);
        let first = below(NOW);
        assert_eq!(first.hash(), below(later).hash());

        // What k3s's script makes of it: a CA, its new root, the same signed by the old one, and that.
        let (next, above) = (key(), params(name, ROOT, later));
        let issuer = Issuer::new(above.clone(), &next);
        let own = params(name, CA, later).signed_by(&key(), &issuer).unwrap().pem();
        let [alone, crossed] =
            [above.self_signed(&next), above.signed_by(&next, &root)].map(|one| one.unwrap().pem());
        let second = bundle(&[&own, &alone, &crossed, &root.pem()]);
        assert!(second.hash() != first.hash() && second.signers().contains(first.hash()));
    }

    #[test]
    fn what_lies_there_stays_as_it_is() {
        let (_root, paths) = host();
        let own = paths.data_dir.join("server/tls/server-ca.crt");
        fs::create_directory(own.parent().unwrap(), 0o700).unwrap();
        fs::write_atomic(&own, b"the company's", 0o644).unwrap();
        assert_eq!(make(&paths, NOW), Ok(false));
        assert_eq!(std::fs::read_dir(own.parent().unwrap()).unwrap().count(), 1);

        for data in ["server/db/etcd/member/wal", "server/db/state.db"] {
            let (_root, paths) = host();
            fs::create_directory(&paths.data_dir.join(data), 0o700).unwrap();
            assert_eq!(make(&paths, NOW), Ok(false), "{data}");
        }
    }

    #[test]
    fn what_a_crash_left_is_completed() {
        let (_root, paths) = host();
        let half = paths.data_dir.join("server/tls.new/server-ca.key");
        fs::create_directory(half.parent().unwrap(), 0o700).unwrap();
        fs::write_atomic(&half, b"of another certificate", 0o600).unwrap();
        assert_eq!(make(&paths, NOW), Ok(true));
        assert_eq!(ders(&paths.data_dir.join("server/tls/server-ca.key")).len(), 2);
        assert_eq!(make(&paths, NOW), Ok(false), "once");
    }
}
