//! Names and encrypts (seals) the files from which a holder of the cluster token gets a kubeconfig.
//!
//! The keys do not depend on the cluster's name, because a workstation has only the token. They change with
//! every rotation of the token.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use zeroize::Zeroizing;

use super::keys::{NO_CONTEXT, derive};
use super::successor;
use crate::types::Secret;

pub const ADMIN_GROUP_PREFIX: &str = "muster:admins:";

/// The group in administrators' kubeconfigs, for the token with this public id.
pub fn admin_group(token_id: &str) -> String {
    format!("{ADMIN_GROUP_PREFIX}{token_id}")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessFile {
    /// The CA of the servers. A client cannot verify a server before it has this CA, so it relies on the seal.
    ServerCa,
    /// The CA for clients, with its key. The file's name is secret, so a client sends it only to a verified server.
    ClientCa,
}

impl AccessFile {
    /// The input for deriving the file's name and key, so it must never change.
    fn label(self) -> &'static str {
        match self {
            Self::ServerCa => "server ca",
            Self::ClientCa => "client ca",
        }
    }
}

#[derive(Clone, PartialEq, Eq)]
pub struct AccessKey(Zeroizing<[u8; 32]>);

impl AccessKey {
    pub fn derive(cluster_token: &Secret) -> Self {
        let source = successor::key_source(cluster_token);
        Self(derive(source.expose().as_bytes(), "access key", NO_CONTEXT))
    }

    pub fn file_name(&self, file: AccessFile) -> Secret {
        let name = derive::<32>(&self.0[..], "access file name", file.label());
        Secret::new(hex::encode(&name[..]))
    }

    /// Returns the nonce, followed by the encrypted content and its tag.
    pub fn seal(&self, file: AccessFile, content: &[u8], random_nonce: [u8; NONCE_LEN]) -> Vec<u8> {
        let mut sealed = content.to_vec();
        self.cipher(file)
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(random_nonce), Aad::empty(), &mut sealed)
            .expect("AES-GCM seals up to 64 GiB");

        [&random_nonce[..], &sealed].concat()
    }

    /// `None` if the file was changed, or sealed with another token.
    pub fn open(&self, file: AccessFile, sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let (nonce, encrypted) = sealed.split_first_chunk()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);

        let mut content = Zeroizing::new(encrypted.to_vec());
        let length = self.cipher(file).open_in_place(nonce, Aad::empty(), &mut content).ok()?.len();
        content.truncate(length);
        Some(content)
    }

    fn cipher(&self, file: AccessFile) -> LessSafeKey {
        let key = derive::<32>(&self.0[..], "access file key", file.label());
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key[..]).expect("the key has 32 bytes"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(token: &str) -> AccessKey {
        AccessKey::derive(&Secret::new(token.to_owned()))
    }

    #[test]
    fn only_the_same_token_opens_the_same_file_unchanged() {
        let own = key("correct-horse-battery-staple");
        let sealed = own.seal(AccessFile::ClientCa, b"content", [7; NONCE_LEN]);

        assert_eq!(*own.open(AccessFile::ClientCa, &sealed).unwrap(), b"content");
        assert!(own.open(AccessFile::ServerCa, &sealed).is_none());
        assert!(key("another-horse-battery-staple").open(AccessFile::ClientCa, &sealed).is_none());
        for length in 0..sealed.len() {
            assert!(own.open(AccessFile::ClientCa, &sealed[..length]).is_none());
        }
    }

    /// Workstations and servers of different versions must agree on it.
    #[test]
    fn the_name_of_a_file_never_changes() {
        let name = key("correct-horse-battery-staple").file_name(AccessFile::ServerCa);
        assert_eq!(name.expose(), "e8b25d1a7bf6529f19a07fc413497c826cc9f411614f2e6756cfd32bcff46ac4");
    }
}
