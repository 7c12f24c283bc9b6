//! `datastore-endpoint` as kine reads it. The two forms treat a password differently: PostgreSQL's is a URL
//! and wants it percent-encoded, MySQL's is a DSN of Go's driver and wants it as it is.

use std::path::PathBuf;

/// The type of database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Postgres,
    /// MySQL or MariaDB.
    Mysql,
}

/// `datastore-cafile`, `datastore-certfile` and `datastore-keyfile`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Files {
    /// Authorities that the database's certificate must come from.
    pub ca: Option<PathBuf>,
    /// Certificate and key of this client.
    pub client: Option<(PathBuf, PathBuf)>,
}

/// A database and how to reach it. It holds a password and has no debug form.
#[derive(Clone, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Endpoint {
    pub kind: Kind,
    pub host: String,
    pub port: u16,
    pub database: String,
    pub user: String,
    pub password: String,
    /// Whether the connection is encrypted and the certificate is checked, name included.
    pub verified: bool,
    pub files: Files,
}

/// Reads an endpoint.
///
/// # Errors
/// The error texts of kine and its drivers.
pub fn parse(text: &str, files: Files) -> Result<Endpoint, String> {
    match text.split_once("://") {
        Some(("postgres" | "postgresql", rest)) => postgres(rest, files),
        Some(("mysql", rest)) => mysql(rest, files),
        _ => Err("unknown driver: the stand-in serves postgres:// and mysql://".to_owned()),
    }
}

fn postgres(rest: &str, files: Files) -> Result<Endpoint, String> {
    let rest = rest.split('#').next().unwrap_or_default();
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    let (login, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (host, port) = host_and_port(address, 5432)?;
    let mode = query.split('&').find_map(|part| part.strip_prefix("sslmode="));
    let verified = match mode {
        Some("disable" | "allow" | "prefer") => false,
        None => files.ca.is_some() || files.client.is_some(),
        Some("verify-full") => true,
        Some(other) => return Err(format!("sslmode={other} is not served by the stand-in")),
    };
    let database = decoded(path)?.to_lowercase();
    Ok(Endpoint {
        kind: Kind::Postgres,
        host,
        port,
        database: named(database),
        user: decoded(user)?,
        password: decoded(password)?,
        verified,
        files,
    })
}

fn mysql(rest: &str, files: Files) -> Result<Endpoint, String> {
    let (address, path) =
        rest.rsplit_once('/').ok_or("invalid DSN: missing the slash separating the database name")?;
    let (login, net) = address.rsplit_once('@').unwrap_or(("", address));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let inner = net.strip_prefix("tcp(").and_then(|rest| rest.strip_suffix(')'));
    let Some(inner) = inner else {
        return Err(format!("default addr for network '{net}' unknown"));
    };
    let (host, port) = host_and_port(inner, 3306)?;
    let database = path.split('?').next().unwrap_or_default().to_owned();
    Ok(Endpoint {
        kind: Kind::Mysql,
        host,
        port,
        database: named(database),
        user: user.to_owned(),
        password: password.to_owned(),
        verified: files.ca.is_some() || files.client.is_some(),
        files,
    })
}

fn named(database: String) -> String {
    if database.is_empty() { "kubernetes".to_owned() } else { database }
}

fn host_and_port(address: &str, default: u16) -> Result<(String, u16), String> {
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, port),
        _ => (address, ""),
    };
    let number = || port.parse().map_err(|_| format!("invalid port \":{port}\" after host"));
    let port = if port.is_empty() { default } else { number()? };
    Ok((host.trim_start_matches('[').trim_end_matches(']').to_owned(), port))
}

const ESCAPE: &str = "failed to parse datastore DSN URL; ensure that parameters containing special characters use percent-encoding: \
                      invalid URL escape";

fn decoded(text: &str) -> Result<String, String> {
    let mut bytes = Vec::new();
    let mut rest = text.as_bytes();
    while let Some((first, tail)) = rest.split_first() {
        if *first != b'%' {
            bytes.push(*first);
            rest = tail;
            continue;
        }
        let byte = tail.get(..2).and_then(|two| hex::decode(two).ok());
        // k3s quotes the endpoint here, including the password.
        bytes.extend(byte.ok_or(ESCAPE)?);
        rest = &tail[2..];
    }
    String::from_utf8(bytes).map_err(|_| ESCAPE.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWORD: &str = "a@b/c:d#e%f?g";

    fn ca() -> Files {
        Files { ca: Some("/ca.pem".into()), client: None }
    }

    #[test]
    fn postgres_wants_the_password_encoded() {
        let text = "postgres://k3s:a%40b%2Fc%3Ad%23e%25f%3Fg@10.0.0.1:6432/K3s?sslmode=verify-full";
        let found = parse(text, Files::default()).unwrap_or_else(|e| panic!("{e}"));
        assert_eq!((found.host.as_str(), found.port, found.database.as_str()), ("10.0.0.1", 6432, "k3s"));
        assert!(found.password == PASSWORD && found.verified);
        let plain = parse(&format!("postgres://k3s:{PASSWORD}@10.0.0.1/k3s"), ca());
        assert!(plain.is_err() || plain.is_ok_and(|found| found.host != "10.0.0.1"));
    }

    #[test]
    fn mysql_wants_it_as_it_is() {
        let text = format!("mysql://k3s:{PASSWORD}@tcp(db.example.org:3307)/k3s");
        let found = parse(&text, ca()).unwrap_or_else(|e| panic!("{e}"));
        assert_eq!(
            (found.host.as_str(), found.port, found.database.as_str()),
            ("db.example.org", 3307, "k3s")
        );
        assert!(found.password == PASSWORD && found.verified);
        let error = parse("mysql://k3s:x@db.example.org/k3s", ca()).err();
        assert_eq!(error.as_deref(), Some("default addr for network 'db.example.org' unknown"));
    }

    #[test]
    fn an_address_of_ipv6_and_defaults() {
        let found = parse("postgres://k3s:x@[fd00::1]/", Files::default()).unwrap_or_else(|e| panic!("{e}"));
        assert_eq!(
            (found.host.as_str(), found.port, found.database.as_str()),
            ("fd00::1", 5432, "kubernetes")
        );
        assert!(!found.verified);
    }
}
