//! Builds k3s's datastore settings, and refuses values that they cannot express.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use muster_core::database::{DatabaseKind, DatabaseTrust};
use muster_core::types::{Secret, url_encoded};
use muster_sys::edge::fs;

use super::DatabaseAddress;

/// The paths where distributions keep the system's trusted CAs, in Go's search order.
const SYSTEM_CA_BUNDLES: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

impl DatabaseAddress {
    /// The value of k3s's `datastore-endpoint`. It is valid only if `find_problem` returns `None`.
    pub fn endpoint(&self) -> Secret {
        let DatabaseAddress { database, user, password, .. } = self;
        let (password, authority) = (password.expose(), self.authority());
        Secret::new(match self.kind {
            DatabaseKind::Postgres => format!(
                "postgres://{}:{}@{authority}/{}?sslmode={}",
                url_encoded(user),
                url_encoded(password),
                url_encoded(database),
                if self.trust == DatabaseTrust::Plain { "disable" } else { "verify-full" },
            ),
            // k3s's MySQL driver decodes no escapes. The user ends at the first colon, the password at the last @.
            DatabaseKind::Mysql => format!("mysql://{user}:{password}@tcp({authority})/{database}"),
        })
    }

    /// The value of k3s's `datastore-cafile`. Without one, k3s does not encrypt its connections to MySQL at
    /// all. `None` if the connection must not be encrypted.
    pub fn ca_file(&self) -> Option<PathBuf> {
        match &self.trust {
            DatabaseTrust::Plain => None,
            DatabaseTrust::Authorities(Some(file)) => Some(file.clone()),
            // If no system bundle exists, name the first anyway. k3s then fails instead of connecting unencrypted.
            DatabaseTrust::Authorities(None) => {
                let exists = |file: &&str| {
                    fs::known_file(Path::new(file)).assume_absent("k3s cannot read it either").is_some()
                };
                Some(SYSTEM_CA_BUNDLES.into_iter().find(exists).unwrap_or(SYSTEM_CA_BUNDLES[0]).into())
            }
        }
    }

    /// Why k3s could not connect with these values, and how to fix them.
    pub fn find_problem(&self) -> Option<String> {
        let DatabaseAddress { kind, host, database, user, password, .. } = self;
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        let is_host_name = !host.is_empty() && host.chars().all(is_name_char);
        if !is_host_name && host.parse::<IpAddr>().is_err() {
            return Some(format!(
                "{host:?} is neither a host's name nor its address. Give it alone, such as db.example.org, \
                 and the port by itself."
            ));
        }
        for (what, text) in [("user", user.as_str()), ("password", password.expose()), ("name", database)] {
            if text.chars().any(char::is_control) {
                return Some(format!("The {what} has a line break or another control character. Remove it."));
            }
        }
        if user.is_empty() {
            return Some("The database's user is missing. Give its name.".to_owned());
        }
        if database.is_empty() {
            return Some("The database's name is missing. Give one, such as k3s.".to_owned());
        }
        if *kind == DatabaseKind::Postgres && *database != database.to_lowercase() {
            return Some(format!(
                "k3s uses PostgreSQL databases with lower-case names only: it would take {:?} for {database:?}. \
                 Use a database with a lower-case name.",
                database.to_lowercase()
            ));
        }
        if *kind == DatabaseKind::Mysql && user.contains(':') {
            return Some(format!(
                "k3s cannot sign in to MySQL as {user:?}: it takes what follows the colon for the password. \
                 Use a user without a colon."
            ));
        }
        let is_forbidden = |c: &char| matches!(c, '/' | '?' | '%' | '#' | '"' | '`' | '\\');
        if let Some(forbidden) = database.chars().find(is_forbidden) {
            return Some(format!(
                "k3s cannot use the database {database:?}: its name has a {forbidden}. \
                 Use a name of letters, digits, - and _."
            ));
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(kind: DatabaseKind) -> DatabaseAddress {
        DatabaseAddress {
            kind,
            host: "db.example.org".to_owned(),
            port: 5432,
            database: "k3s".to_owned(),
            user: "k3s".to_owned(),
            password: Secret::new("a@b/c:d#e%f?g".to_owned()),
            trust: DatabaseTrust::Authorities(None),
            client_certificate: None,
        }
    }

    #[test]
    fn each_kind_gets_the_password_in_its_own_form() {
        assert_eq!(
            place(DatabaseKind::Postgres).endpoint().expose(),
            "postgres://k3s:a%40b%2Fc%3Ad%23e%25f%3Fg@db.example.org:5432/k3s?sslmode=verify-full"
        );
        assert_eq!(
            place(DatabaseKind::Mysql).endpoint().expose(),
            "mysql://k3s:a@b/c:d#e%f?g@tcp(db.example.org:5432)/k3s"
        );
    }

    #[test]
    fn an_ipv6_address_stands_in_brackets() {
        for (kind, part) in [
            (DatabaseKind::Postgres, "@[fd00::1]:5432/k3s?sslmode=disable"),
            (DatabaseKind::Mysql, "@tcp([fd00::1]:5432)/k3s"),
        ] {
            let place =
                DatabaseAddress { host: "fd00::1".to_owned(), trust: DatabaseTrust::Plain, ..place(kind) };
            assert!(place.endpoint().expose().ends_with(part));
            assert_eq!(place.find_problem(), None);
            assert_eq!(place.ca_file(), None);
        }
    }

    #[test]
    fn an_encrypted_place_always_names_authorities() {
        assert!(place(DatabaseKind::Mysql).ca_file().is_some());
        let own = PathBuf::from("/etc/muster/db-ca.pem");
        let place = DatabaseAddress {
            trust: DatabaseTrust::Authorities(Some(own.clone())),
            ..place(DatabaseKind::Mysql)
        };
        assert_eq!(place.ca_file(), Some(own));
    }

    #[test]
    fn what_k3s_cannot_be_told_is_found() {
        let with = |kind, change: fn(&mut DatabaseAddress)| {
            let mut place = place(kind);
            change(&mut place);
            let problem = place.find_problem();
            assert!(
                problem.as_ref().is_none_or(|text| !text.contains("a@b")),
                "the password is in {problem:?}"
            );
            problem.is_some()
        };
        for kind in [DatabaseKind::Postgres, DatabaseKind::Mysql] {
            assert!(!with(kind, |_| ()));
            assert!(with(kind, |place| place.host = "db.example.org:3306".to_owned()));
            assert!(with(kind, |place| place.host = "a,b".to_owned()));
            assert!(with(kind, |place| place.host.clear()));
            assert!(with(kind, |place| place.user.clear()));
            assert!(with(kind, |place| place.database.clear()));
            assert!(with(kind, |place| place.database = "a/b".to_owned()));
            assert!(with(kind, |place| place.database = "a?b".to_owned()));
            assert!(with(kind, |place| place.database = "a%b".to_owned()));
            assert!(with(kind, |place| place.password = Secret::new("a@b\n".to_owned())));
        }
        assert!(with(DatabaseKind::Mysql, |place| place.user = "a:b".to_owned()));
        assert!(!with(DatabaseKind::Postgres, |place| place.user = "a:b".to_owned()));
        assert!(with(DatabaseKind::Postgres, |place| place.database = "K3s".to_owned()));
        assert!(!with(DatabaseKind::Mysql, |place| place.database = "K3s".to_owned()));
    }
}
