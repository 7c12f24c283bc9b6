//! The CA hash of a cluster, as k3s computes it over the bundle that `/cacerts` serves.
//!
//! With one certificate, it is the SHA-256 of the exact bytes, white space included. With more, it is the SHA-256
//! of the DER of the root that the first certificate chains to, so that a renewed intermediate keeps the hash.
//! Without such a chain, the bytes are hashed. This follows `hashCA` in k3s's `pkg/clientaccess/token.go`, except
//! that validity periods are not checked here.

use muster_core::types::CaHash;
use pem::{EncodeConfig, LineEnding};
use ring::digest::{SHA256, digest};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::pem::Pem;
use x509_parser::prelude::FromDer;

const MAX_CHAIN_LENGTH: usize = 8;
/// The most signatures to check for one bundle. Bundles are untrusted, and certificates that all name each
/// other as issuer have too many chains to try. Go has the same limit (`maxChainSignatureChecks` in
/// crypto/x509), with the same result: no chain.
const MAX_SIGNATURE_CHECKS: u32 = 100;

/// Bytes that are not a CA bundle.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CaError {
    /// No certificate in it: an error page, or a file cut short.
    #[error("no certificate in the {length} bytes of a CA bundle")]
    Empty { length: usize },
    /// `index` counts from 1.
    #[error("certificate {index} of a CA bundle cannot be read: {cause}")]
    Broken { index: usize, cause: String },
}

#[derive(Clone, PartialEq, Eq)]
pub struct CaBundle {
    pem: Vec<u8>,
    hash: CaHash,
    /// The DER of the root, if the hash covers only the root and not the whole bundle.
    root: Option<Vec<u8>>,
}

impl std::fmt::Debug for CaBundle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("CaBundle").field(&self.hash).finish()
    }
}

impl CaBundle {
    pub fn from_pem(pem: Vec<u8>) -> Result<Self, CaError> {
        let root = find_hashed_root(&pem)?;
        let hash = CaHash::from_digest(digest(&SHA256, root.as_ref().unwrap_or(&pem)).as_ref());
        Ok(Self { pem, hash, root })
    }

    /// The bundle as it came. To verify another machine, use [`CaBundle::pinned_pem`].
    pub fn pem(&self) -> &[u8] {
        &self.pem
    }

    /// The certificates that the hash vouches for, as PEM: the root and the CAs below it, or all of a bundle that is
    /// hashed byte for byte. Others are dropped, because anyone can add a CA next to a root without changing the hash.
    pub fn pinned_pem(&self) -> Vec<u8> {
        let Some(root) = &self.root else { return self.pem.clone() };
        let blocks = blocks(&self.pem);
        let below = follow_signatures(&blocks, |der, _| der == root, Direction::ToChildren);
        let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
        let text = |block: &Block<'_>| pem::encode_config(&pem::Pem::new("CERTIFICATE", &*block.der), config);
        below.into_iter().map(text).collect::<String>().into_bytes()
    }

    /// Recognises a rotated CA: `k3s certificate rotate-ca` requires that the old CA has signed the new root's key.
    /// Returns the hashes of the root, and of the CAs that have signed its key, directly or through others. Each CA
    /// yields both hashes that a k3s token may have had for it: of its PEM text, and of its DER.
    ///
    /// The search starts at the root, because anyone can chain the bundle's first certificate to a root of their own.
    pub fn signer_hashes(&self) -> Vec<CaHash> {
        let Some(Ok((_, root))) = self.root.as_deref().map(X509Certificate::from_der) else {
            return Vec::new();
        };
        let blocks = blocks(&self.pem);
        let has_root_key =
            |_: &[u8], other: &X509Certificate<'_>| other.public_key().raw == root.public_key().raw;
        let hashes = |Block { text, der }: &Block<'_>| {
            [*text, der.as_slice()].map(|bytes| CaHash::from_digest(digest(&SHA256, bytes).as_ref()))
        };
        follow_signatures(&blocks, has_root_key, Direction::ToIssuers).into_iter().flat_map(hashes).collect()
    }

    /// The hash in `K10<hash>::` for this cluster.
    pub fn hash(&self) -> &CaHash {
        &self.hash
    }
}

/// A certificate of a bundle. `text` is the PEM that it would have as a file of its own.
struct Block<'a> {
    text: &'a [u8],
    der: Vec<u8>,
}

/// Splits the text by hand, because a parser does not return a block's exact bytes.
fn blocks(pem: &[u8]) -> Vec<Block<'_>> {
    const BEGIN: &[u8] = b"-----BEGIN CERTIFICATE-----";
    let begins: Vec<usize> = (0..pem.len()).filter(|at| pem[*at..].starts_with(BEGIN)).collect();
    let ends = begins.iter().skip(1).copied().chain([pem.len()]);
    let texts = begins.iter().zip(ends).map(|(begin, end)| &pem[*begin..end]);
    let decode = |text: &[u8]| Some(Pem::iter_from_buffer(text).next()?.ok()?.contents);
    texts.filter_map(|text| decode(text).map(|der| Block { text, der })).collect()
}

enum Direction {
    ToChildren,
    ToIssuers,
}

/// Follows signatures from the CAs that `is_start` selects by their DER or content. Returns every CA that it reaches.
fn follow_signatures<'a, 'b>(
    blocks: &'b [Block<'a>],
    is_start: impl Fn(&[u8], &X509Certificate<'_>) -> bool,
    direction: Direction,
) -> Vec<&'b Block<'a>> {
    let parsed =
        blocks.iter().filter_map(|block| Some((block, X509Certificate::from_der(&block.der).ok()?.1)));
    let (ca_blocks, cas): (Vec<&'b Block<'a>>, Vec<X509Certificate<'_>>) =
        parsed.filter(|(_, certificate)| certificate.is_ca()).unzip();
    // Indices into `cas`, which also serve as the queue of a breadth-first search.
    let mut reached: Vec<usize> =
        (0..cas.len()).filter(|at| is_start(&ca_blocks[*at].der, &cas[*at])).collect();
    let mut queue_position = 0;
    let mut checks_left = MAX_SIGNATURE_CHECKS;
    while checks_left > 0
        && let Some(from) = reached.get(queue_position).copied()
    {
        for other in 0..cas.len() {
            let (issuer, child) = match direction {
                Direction::ToChildren => (&cas[from], &cas[other]),
                Direction::ToIssuers => (&cas[other], &cas[from]),
            };
            if checks_left == 0 || !may_have_signed(issuer, child) || reached.contains(&other) {
                continue;
            }
            checks_left -= 1;
            if child.verify_signature(Some(issuer.public_key())).is_ok() {
                reached.push(other);
            }
        }
        queue_position += 1;
    }
    reached.into_iter().map(|at| ca_blocks[at]).collect()
}

/// The DER of the root by which k3s hashes this bundle; `None` where it hashes the bytes.
fn find_hashed_root(pem: &[u8]) -> Result<Option<Vec<u8>>, CaError> {
    let mut ders = Vec::new();
    for block in Pem::iter_from_buffer(pem) {
        let block =
            block.map_err(|error| CaError::Broken { index: ders.len() + 1, cause: error.to_string() })?;
        if block.label == "CERTIFICATE" {
            ders.push(block.contents);
        }
    }
    let mut certificates = Vec::with_capacity(ders.len());
    for (index, der) in ders.iter().enumerate() {
        let (_, certificate) = X509Certificate::from_der(der)
            .map_err(|error| CaError::Broken { index: index + 1, cause: error.to_string() })?;
        certificates.push((der.as_slice(), certificate));
    }
    let (first, others) = certificates.split_first().ok_or(CaError::Empty { length: pem.len() })?;
    let mut checks_left = MAX_SIGNATURE_CHECKS;
    Ok(root_of(first, others, MAX_CHAIN_LENGTH, &mut checks_left).map(<[u8]>::to_vec))
}

/// A certificate's DER, and its parsed form.
type CaCertificate<'a> = (&'a [u8], X509Certificate<'a>);

/// The DER of the root among `others` that `child` chains to.
fn root_of<'a>(
    (child_der, child): &CaCertificate<'a>,
    others: &[CaCertificate<'a>],
    depth_left: usize,
    checks_left: &mut u32,
) -> Option<&'a [u8]> {
    if depth_left == 0 {
        return None;
    }
    // If a root is in the bundle twice, its first copy chains to the second.
    if let Some((der, _)) = others.iter().find(|(der, other)| der == child_der && is_root(other)) {
        return Some(*der);
    }
    let mut signers = Vec::new();
    for candidate in others.iter().filter(|(der, other)| der != child_der && may_have_signed(other, child)) {
        let (issuer_der, issuer) = candidate;
        *checks_left = checks_left.checked_sub(1)?;
        if child.verify_signature(Some(issuer.public_key())).is_ok() {
            if is_root(issuer) {
                return Some(*issuer_der);
            }
            signers.push(candidate);
        }
    }
    signers.into_iter().find_map(|next| root_of(next, others, depth_left - 1, checks_left))
}

/// k3s's test for a root in a bundle: no authority key id, or one that names its own key.
fn is_root(certificate: &X509Certificate<'_>) -> bool {
    let (mut authority, mut subject) = (None, None);
    for extension in certificate.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(id) => {
                authority = id.key_identifier.as_ref().map(|key| key.0);
            }
            ParsedExtension::SubjectKeyIdentifier(id) => subject = Some(id.0),
            _ => {}
        }
    }
    authority.is_none_or(|id| id.is_empty() || Some(id) == subject)
}

fn may_have_signed(issuer: &X509Certificate<'_>, child: &X509Certificate<'_>) -> bool {
    issuer.is_ca() && issuer.subject().as_raw() == child.issuer().as_raw()
}

#[cfg(test)]
pub(super) mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, KeyUsagePurpose};

    use super::*;

    fn params(name: &str) -> CertificateParams {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.use_authority_key_identifier_extension = true;
        params
    }

    fn root(name: &str) -> CertifiedIssuer<'static, KeyPair> {
        CertifiedIssuer::self_signed(params(name), KeyPair::generate().unwrap()).unwrap()
    }

    fn under(name: &str, issuer: &CertifiedIssuer<'static, KeyPair>) -> CertifiedIssuer<'static, KeyPair> {
        CertifiedIssuer::signed_by(params(name), KeyPair::generate().unwrap(), issuer).unwrap()
    }

    fn sha(bytes: &[u8]) -> String {
        hex::encode(digest(&SHA256, bytes))
    }

    fn hash_of(pem: &str) -> String {
        CaBundle::from_pem(pem.as_bytes().to_vec()).unwrap().hash().to_string()
    }

    #[test]
    fn one_certificate_is_hashed_byte_for_byte() {
        let pem = root("k3s-server-ca@1750000000").pem();
        assert_eq!(hash_of(&pem), sha(pem.as_bytes()));
        let with_space = format!("{pem}\n");
        assert_eq!(hash_of(&with_space), sha(with_space.as_bytes()));
        assert_ne!(hash_of(&pem), hash_of(&with_space));
    }

    #[test]
    fn a_bundle_is_hashed_by_the_root_of_its_first_certificate() {
        let (anchor, stranger) = (root("root"), root("stranger"));
        let middle = under("middle", &anchor);
        let first = under("server ca", &middle);
        let renewed = under("server ca", &middle);
        let wanted = sha(anchor.der());
        let bundle = |first: &str| format!("{first}{}{}{}", stranger.pem(), middle.pem(), anchor.pem());
        assert_eq!(hash_of(&bundle(&first.pem())), wanted);
        assert_eq!(hash_of(&bundle(&renewed.pem())), wanted, "a renewed intermediate keeps the hash");
    }

    #[test]
    fn a_bundle_without_a_chain_is_hashed_byte_for_byte() {
        let bundle = format!("{}{}", root("new").pem(), root("old").pem());
        assert_eq!(hash_of(&bundle), sha(bundle.as_bytes()));
        // Same name, different key: the name alone does not make a chain.
        let (one, two) = (root("root"), root("root"));
        let bundle = format!("{}{}", under("ca", &one).pem(), two.pem());
        assert_eq!(hash_of(&bundle), sha(bundle.as_bytes()));
    }

    #[test]
    fn certificates_that_all_signed_each_other_do_not_take_for_ever() {
        // All 40 share a name and a key, and each has another one's key id as its authority. None is a root,
        // and there are 39^8 chains.
        let key = KeyPair::generate().unwrap();
        let mut bundle = String::new();
        for serial in 1..=40_u64 {
            let mut params = params("ring");
            params.serial_number = Some(serial.into());
            params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(vec![9; 20]);
            let issuer = rcgen::Issuer::new(params.clone(), &key);
            params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(serial.to_be_bytes().to_vec());
            bundle.push_str(&params.signed_by(&key, &issuer).unwrap().pem());
        }
        assert_eq!(hash_of(&bundle), sha(bundle.as_bytes()));
    }

    /// A CA, and its successor as k3s's `rotate-default-ca-certs.sh` makes it: a new root, the same root
    /// signed by `issuer`, and the unchanged old CA.
    fn rotation(issuer: Option<&CertifiedIssuer<'static, KeyPair>>) -> (CaBundle, CaBundle) {
        let old = root("k3s-server-ca@1750000000");
        let key = KeyPair::generate().unwrap();
        let own = params("k3s-server-root@1790000000");
        let new = rcgen::Issuer::new(own.clone(), &key);
        let first =
            params("k3s-server-ca@1790000000").signed_by(&KeyPair::generate().unwrap(), &new).unwrap().pem();
        let (alone, crossed) = (
            own.self_signed(&key).unwrap().pem(),
            own.signed_by(&key, issuer.unwrap_or(&old)).unwrap().pem(),
        );
        let bundle = |pem: String| CaBundle::from_pem(pem.into_bytes()).unwrap();
        (bundle(old.pem()), bundle(format!("{first}{alone}{crossed}{}", old.pem())))
    }

    pub(crate) fn rotated() -> (CaBundle, CaBundle) {
        rotation(None)
    }

    #[test]
    fn a_ca_that_the_old_one_has_signed_names_it() {
        let (old, new) = rotated();
        assert!(new.hash() != old.hash() && new.signer_hashes().contains(old.hash()));
        let (old, forged) = rotation(Some(&root("k3s-server-ca@1750000000")));
        assert!(!forged.signer_hashes().contains(old.hash()), "its name and its presence prove nothing");
    }

    fn bundle(certificates: &[&str]) -> CaBundle {
        CaBundle::from_pem(certificates.concat().into_bytes()).unwrap()
    }

    fn pinned(bundle: &CaBundle) -> Vec<Vec<u8>> {
        blocks(&bundle.pinned_pem()).into_iter().map(|block| block.der).collect()
    }

    #[test]
    fn a_root_pins_only_the_cas_below_it() {
        let anchor = root("root");
        let (ca, stranger) = (under("ca", &anchor), root("root"));
        // Every agent holds such a certificate, with its key.
        let kubelet = CertificateParams::default().signed_by(&KeyPair::generate().unwrap(), &ca).unwrap();
        let shown = bundle(&[&ca.pem(), &anchor.pem(), &stranger.pem(), &kubelet.pem()]);
        assert_eq!(shown.hash(), bundle(&[&ca.pem(), &anchor.pem()]).hash());
        assert_eq!(pinned(&shown), [anchor.der().to_vec(), ca.der().to_vec()]);
    }

    #[test]
    fn a_bundle_that_is_hashed_byte_for_byte_is_pinned_whole() {
        let shown = bundle(&[&root("new").pem(), &root("old").pem()]);
        assert_eq!(shown.pinned_pem(), shown.pem());
    }

    #[test]
    fn a_second_chain_for_a_public_certificate_makes_no_successor() {
        let (anchor, stranger) = (root("root"), root("stranger"));
        let ca = under("ca", &anchor);
        let serving = CertificateParams::default().signed_by(&KeyPair::generate().unwrap(), &ca).unwrap();
        // Signing it takes only the public half of the CA's key.
        let crossed = params("ca").signed_by(ca.key(), &stranger).unwrap();
        let shown = bundle(&[&serving.pem(), &crossed.pem(), &stranger.pem(), &ca.pem(), &anchor.pem()]);
        assert_eq!(shown.hash().to_string(), sha(stranger.der()));
        assert!(!shown.signer_hashes().contains(bundle(&[&ca.pem(), &anchor.pem()]).hash()));
    }

    #[test]
    fn a_ca_directly_below_the_old_one_names_it() {
        let old = root("old");
        let new = bundle(&[&under("new", &old).pem(), &old.pem()]);
        assert!(new.signer_hashes().contains(bundle(&[&old.pem()]).hash()));
    }

    #[test]
    fn an_error_page_is_no_bundle() {
        assert_eq!(CaBundle::from_pem(b"404 page not found\n".to_vec()), Err(CaError::Empty { length: 19 }));
        let cut = &root("ca").pem().as_bytes()[..100].to_vec();
        assert!(CaBundle::from_pem(cut.clone()).is_err());
    }
}
