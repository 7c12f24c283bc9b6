//! Validates the keys of `[k3s.datastore]`, an external database that replaces k3s's embedded etcd.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::bail;
use muster_core::config::DatastoreSettings;
use muster_core::database::{DatabaseKind, DatabaseTrust};

use super::{Checker, Key, names};

/// The value that an error shows for a missing key.
const UNSET: &str = "";
/// The keys that are an error unless `k3s.datastore.kind` is set.
const KEYS_THAT_NEED_KIND: [Key; 6] = [
    Key::DatastoreHost,
    Key::DatastorePort,
    Key::DatastorePasswordFile,
    Key::DatastoreCaFile,
    Key::DatastoreCertFile,
    Key::DatastoreKeyFile,
];

impl Checker<'_> {
    /// The external database. `None` means embedded etcd, or that a value was refused and recorded as a problem.
    pub(super) fn datastore(&mut self) -> Option<DatastoreSettings> {
        let kind = self.text(Key::DatastoreKind, |text| match text {
            "postgres" | "postgresql" => Ok(DatabaseKind::Postgres),
            "mysql" | "mariadb" => Ok(DatabaseKind::Mysql),
            "etcd" => bail!("k3s's own etcd is used without this section; another one is not supported"),
            _ => bail!("valid values are postgres and mysql"),
        });
        if self.merged.get(Key::DatastoreKind).is_none() {
            self.refuse_keys_without_kind();
            return None;
        }

        let host = self.text(Key::DatastoreHost, host);
        let port = self.integer(Key::DatastorePort, names::port);
        let database = self.text(Key::DatastoreDatabase, identifier);
        let user = self.text(Key::DatastoreUser, identifier);
        let password = self.text(Key::DatastorePasswordFile, names::absolute_path);
        self.require_host_and_password();
        let uses_tls = self.keyword(Key::DatastoreTls) == "on";
        let ca_file = self.text(Key::DatastoreCaFile, names::absolute_path);
        let client = self.client_certificate();
        let backup_within = self.integer(Key::DatastoreBackupWithinH, |hours| match hours {
            0..=8_760 => Ok(Duration::from_secs(3_600 * hours)),
            _ => bail!("use 0 to 8760 hours"),
        });

        // Return for a refused value only from here on, so that every key above has reported its errors.
        let kind = kind?;
        let trust = if uses_tls { DatabaseTrust::Authorities(ca_file) } else { DatabaseTrust::Plain };
        Some(DatastoreSettings {
            kind,
            host: host?,
            port: port.unwrap_or(kind.port()),
            database: database?,
            user: user?,
            password: password?,
            trust,
            client,
            backup_within: backup_within?,
        })
    }

    /// Refuses the first key that is set although `k3s.datastore.kind` is not.
    fn refuse_keys_without_kind(&mut self) {
        if let Some(key) = KEYS_THAT_NEED_KIND.into_iter().find(|key| self.merged.get(*key).is_some()) {
            let masked_value = "***";
            self.refuse(key, masked_value, "k3s.datastore.kind is missing: postgres or mysql");
        }
    }

    fn require_host_and_password(&mut self) {
        for (key, reason) in [
            (Key::DatastoreHost, "the name or address of the database server is missing"),
            (Key::DatastorePasswordFile, "the file with the user's password is missing"),
        ] {
            if self.merged.get(key).is_none() {
                self.refuse(key, UNSET, reason);
            }
        }
    }

    /// The client certificate and its key. Setting only one of them is an error.
    fn client_certificate(&mut self) -> Option<(PathBuf, PathBuf)> {
        let certificate = self.text(Key::DatastoreCertFile, names::absolute_path);
        let key = self.text(Key::DatastoreKeyFile, names::absolute_path);
        match (&certificate, &key) {
            (Some(_), None) => {
                self.refuse(Key::DatastoreKeyFile, UNSET, "the key of the certificate is missing")
            }
            (None, Some(_)) => {
                self.refuse(Key::DatastoreCertFile, UNSET, "the certificate of the key is missing")
            }
            _ => {}
        }
        certificate.zip(key)
    }
}

/// Parses a bare host name or address. A pasted URL, user or port is refused with advice.
fn host(text: &str) -> anyhow::Result<String> {
    if text.contains("://") || text.contains('@') || text.contains('/') {
        bail!("write only a name or an address; port, user and database have keys of their own");
    }
    let bare = text.trim_start_matches('[').trim_end_matches(']');
    if bare.parse::<std::net::IpAddr>().is_ok() {
        return Ok(bare.to_owned());
    }
    if let Some((name, port)) = text.rsplit_once(':') {
        bail!("the port has a key of its own. Write host = \"{name}\" and port = {port}");
    }
    names::dns_name(text)
}

fn identifier(text: &str) -> anyhow::Result<String> {
    if text.is_empty() || text.len() > 64 || text.chars().any(|c| c.is_control() || c.is_whitespace()) {
        bail!("use 1 to 64 characters without spaces");
    }
    Ok(text.to_owned())
}
