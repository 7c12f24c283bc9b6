//! The keys of `[k3s.datastore]`.

use std::path::PathBuf;
use std::time::Duration;

use super::{Checker, Key, names};
use crate::config::settings::DatastoreSettings;
use crate::database::{DatabaseKind, DatabaseTrust};

/// The keys that have no meaning without a kind.
const OTHERS: [Key; 6] = [
    Key::DatastoreHost,
    Key::DatastorePort,
    Key::DatastorePasswordFile,
    Key::DatastoreCaFile,
    Key::DatastoreCertFile,
    Key::DatastoreKeyFile,
];

impl Checker<'_> {
    /// The inner `None` means embedded etcd; the outer one means that a value was refused.
    pub(super) fn datastore(&mut self) -> Option<Option<DatastoreSettings>> {
        let kind = self.text(Key::DatastoreKind, |text| match text {
            "postgres" | "postgresql" => Ok(DatabaseKind::Postgres),
            "mysql" | "mariadb" => Ok(DatabaseKind::Mysql),
            "etcd" => Err("k3s's own etcd is used without this section; another one is not supported".into()),
            _ => Err("valid values are postgres and mysql".into()),
        });
        if self.merged.get(Key::DatastoreKind).is_none() {
            let Some(key) = OTHERS.into_iter().find(|key| self.merged.get(*key).is_some()) else {
                return Some(None);
            };
            self.refuse(key, "***", "k3s.datastore.kind is missing: postgres or mysql".into());
            return None;
        }
        let host = self.text(Key::DatastoreHost, host);
        let port = self.whole(Key::DatastorePort, |port| match u16::try_from(port) {
            Ok(0) | Err(_) => Err("valid values are ports from 1 to 65535".into()),
            Ok(port) => Ok(port),
        });
        let database = self.text(Key::DatastoreDatabase, |text| word(text, 64));
        let user = self.text(Key::DatastoreUser, |text| word(text, 64));
        let password = self.text(Key::DatastorePasswordFile, names::absolute);
        for (key, what) in [
            (Key::DatastoreHost, "the name or address of the database server is missing"),
            (Key::DatastorePasswordFile, "the file with the user's password is missing"),
        ] {
            if self.merged.get(key).is_none() {
                self.refuse(key, "", what.into());
            }
        }
        let tls = self.choice(Key::DatastoreTls, |word| word == "on");
        let authority = self.text(Key::DatastoreCaFile, names::absolute);
        let client = self.pair();
        let backup_within = self.whole(Key::DatastoreBackupWithinH, |hours| match hours {
            0..=8_760 => Ok(Duration::from_secs(3_600 * hours)),
            _ => Err("use 0 to 8760 hours".into()),
        });
        let kind = kind?;
        let trust = if tls? { DatabaseTrust::Authorities(authority) } else { DatabaseTrust::Plain };
        let port = if self.merged.get(Key::DatastorePort).is_some() { port? } else { kind.port() };
        Some(Some(DatastoreSettings {
            kind,
            host: host?,
            port,
            database: database?,
            user: user?,
            password: password?,
            trust,
            client: client?,
            backup_within: backup_within?,
        }))
    }

    /// A certificate and its key: both or none.
    fn pair(&mut self) -> Option<Option<(PathBuf, PathBuf)>> {
        let certificate = self.text(Key::DatastoreCertFile, names::absolute);
        let key = self.text(Key::DatastoreKeyFile, names::absolute);
        match (certificate, key) {
            (Some(certificate), Some(key)) => Some(Some((certificate, key))),
            (None, None) => Some(None),
            (Some(_), None) => {
                self.refuse(Key::DatastoreKeyFile, "", "the key of the certificate is missing".into());
                None
            }
            (None, Some(_)) => {
                self.refuse(Key::DatastoreCertFile, "", "the certificate of the key is missing".into());
                None
            }
        }
    }
}

/// Accepts only a host. Copied values often have more around it.
fn host(text: &str) -> Result<String, String> {
    if text.contains("://") || text.contains('@') || text.contains('/') {
        return Err("write only a name or an address; port, user and database have keys of their own".into());
    }
    let bare = text.trim_start_matches('[').trim_end_matches(']');
    if bare.parse::<std::net::IpAddr>().is_ok() {
        return Ok(bare.to_owned());
    }
    if let Some((name, port)) = text.rsplit_once(':') {
        return Err(format!("the port has a key of its own. Write host = \"{name}\" and port = {port}"));
    }
    names::dns_name(text).map(|()| text.to_owned())
}

/// Parses the name of a database or of a user.
fn word(text: &str, most: usize) -> Result<String, String> {
    if text.is_empty() || text.len() > most || text.chars().any(|c| c.is_control() || c.is_whitespace()) {
        return Err(format!("use 1 to {most} characters without spaces"));
    }
    Ok(text.to_owned())
}
