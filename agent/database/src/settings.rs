//! Reads the password of an external database.

use anyhow::{anyhow, bail};
use muster_config::{TokenText, read_token};
use muster_core::config::DatastoreSettings;
use muster_core::types::Secret;

use crate::DatabaseAddress;

/// The address of the database, with the password that its file holds now.
pub fn database_address(settings: &DatastoreSettings) -> anyhow::Result<DatabaseAddress> {
    let file = settings.password.display();
    let password = match read_token(&settings.password) {
        TokenText::Text(text) => text.trim_end_matches(['\r', '\n']).to_owned(),
        TokenText::Absent => bail!("there is no password file {file}"),
        TokenText::Unreadable(error) => {
            bail!("the password file {file} cannot be read: {error}");
        }
        TokenText::InsecureMode(_) => bail!("every user can read the password: chmod 600 {file}"),
    };
    if password.is_empty() || password.contains(['\r', '\n']) {
        bail!("{file} must hold the password alone, on one line");
    }
    let address = DatabaseAddress {
        kind: settings.kind,
        host: settings.host.clone(),
        port: settings.port,
        database: settings.database.clone(),
        user: settings.user.clone(),
        password: Secret::new(password),
        trust: settings.trust.clone(),
        client_certificate: settings.client.clone(),
    };
    // Refuse values that k3s's endpoint cannot express.
    address.find_problem().map_or(Ok(address), |problem| Err(anyhow!(problem)))
}
