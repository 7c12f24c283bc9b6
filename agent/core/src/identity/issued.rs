//! The record of the kubeconfigs that Muster has issued. It holds no key, and no certificate.

use std::collections::BTreeMap;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::types::brief;

const DAY: i64 = 86_400;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedKubeconfig {
    pub user: String,
    pub group: Option<String>,
    pub issued_unix: i64,
    pub expires_unix: i64,
    /// The server on which it was issued. `None` if it was issued elsewhere, with the token.
    pub issued_on: Option<String>,
}

impl IssuedKubeconfig {
    /// Kubeconfigs with the same subject that expire on the same day share a key, because they can only be revoked
    /// together. So a job that asks for one every minute does not fill the record.
    pub fn key(&self) -> String {
        let identity = serde_json::json!([self.user, self.group, self.expires_unix.div_euclid(DAY)]);
        hex::encode(&digest(&SHA256, identity.to_string().as_bytes()).as_ref()[..12])
    }

    pub fn describe_subject(&self) -> String {
        match &self.group {
            Some(group) => brief(&format!("{} in the group {group}", self.user)),
            None => brief(&self.user),
        }
    }
}

/// The latest kubeconfig for each key. Records are merged and never replaced, so every copy arrives at the same
/// content, and a restore of etcd loses nothing that a server still knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IssuedKubeconfigs(BTreeMap<String, IssuedKubeconfig>);

impl IssuedKubeconfigs {
    pub fn iter(&self) -> impl Iterator<Item = &IssuedKubeconfig> {
        self.0.values()
    }

    pub fn lacks(&self, issued: &IssuedKubeconfig) -> bool {
        self.0.get(&issued.key()).is_none_or(|known| known.issued_unix < issued.issued_unix)
    }

    pub fn valid_at(&self, unix: i64) -> impl Iterator<Item = &IssuedKubeconfig> {
        self.iter().filter(move |issued| issued.expires_unix > unix)
    }

    /// Those that can be forgotten. The extra day keeps servers with different clocks from undoing each other's writes.
    pub fn long_expired_at(&self, unix: i64) -> impl Iterator<Item = &IssuedKubeconfig> {
        self.iter().filter(move |issued| issued.expires_unix < unix - DAY)
    }
}

impl FromIterator<IssuedKubeconfig> for IssuedKubeconfigs {
    fn from_iter<I: IntoIterator<Item = IssuedKubeconfig>>(all: I) -> Self {
        let mut record = Self::default();
        for issued in all {
            if record.lacks(&issued) {
                record.0.insert(issued.key(), issued);
            }
        }
        record
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issue(user: &str, group: Option<&str>, issued_unix: i64, days: i64) -> IssuedKubeconfig {
        let expires_unix = issued_unix + days * DAY;
        IssuedKubeconfig {
            user: user.into(),
            group: group.map(Into::into),
            issued_unix,
            expires_unix,
            issued_on: None,
        }
    }

    #[test]
    fn a_later_kubeconfig_hides_neither_another_subject_nor_a_longer_validity() {
        let all = [
            issue("jane", Some("ops"), 0, 3650),
            issue("jane", Some("ops"), 60, 1),
            issue("jane", None, 60, 1),
            issue("ops", Some("jane"), 60, 1),
        ];
        assert_eq!(IssuedKubeconfigs::from_iter(all).iter().count(), 4);
    }

    #[test]
    fn one_subject_and_day_keep_the_latest_in_any_order() {
        let all = Vec::from_iter((0..1_000).map(|minute| issue("ci", None, minute * 60, 30)));
        let record = IssuedKubeconfigs::from_iter(all.iter().cloned());
        assert_eq!(Vec::from_iter(record.iter()), [&all[999]]);
        assert_eq!(record, all.into_iter().rev().collect());
    }
}
