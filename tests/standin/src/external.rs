//! Bootstrap data in an external datastore: one server creates the cluster's CAs, and the others load them.
//! The creating server locks the token's key with an empty value.

use std::time::Duration;

use crate::kine::Kine;
use crate::kine::endpoint;
use crate::paths::Paths;
use crate::settings::Server;
use crate::{bootstrap, logs, material};

/// How often a locked key is checked before its lock counts as abandoned.
const LOOKS: u32 = 5;
const PAUSE: Duration = Duration::from_secs(5);
/// How long k3s needs to make its keys, and holds the lock.
const MAKING: Duration = Duration::from_secs(1);
const OTHER_TOKEN: &str = "bootstrap data already found and encrypted with different token";

/// The datastore of a server that has begun to start.
#[derive(Clone)]
pub struct External {
    /// Its table.
    pub kine: Kine,
    /// Whether this server makes the bootstrap data and has to store it.
    pub saves: bool,
}

/// Connects, and either loads the bootstrap data or takes the lock to create it. Also returns the effective
/// password.
///
/// # Errors
/// k3s's fatal error message.
pub async fn attach(settings: &Server, paths: &Paths) -> Result<(External, String), String> {
    let opened = async {
        let endpoint = endpoint::parse(&settings.datastore, settings.datastore_files.clone())?;
        Kine::open(&endpoint).await
    };
    let kine = opened.await.map_err(|e| {
        format!("creating storage endpoint: failed to create driver for configured endpoint: {e}")
    })?;
    let known = !settings.agent.token.is_empty() || paths.server("token").exists();
    let password = material::server_password(paths, &settings.agent.token)?;
    if !known {
        kine.list("/bootstrap").await?;
        logs::info("Datastore connection validated successfully, proceeding with bootstrap data generation");
        return Ok((External { kine, saves: true }, password));
    }
    let saves = agree(&kine, paths, &password).await?;
    Ok((External { kine, saves }, password))
}

/// The entry under the token's key, if any key exists.
async fn stored(kine: &Kine, password: &str) -> Result<Option<crate::etcd::Entry>, String> {
    let (entries, _) = kine.list("/bootstrap/").await?;
    if entries.len() > 1 {
        logs::warn("found multiple bootstrap keys in storage");
    }
    let none = entries.is_empty();
    let found = entries.into_iter().find(|entry| entry.key == bootstrap::key_of(password));
    if found.is_none() && !none { Err(OTHER_TOKEN.to_owned()) } else { Ok(found) }
}

/// Whether this server holds the lock; otherwise it has the others' data on its disk.
async fn agree(kine: &Kine, paths: &Paths, password: &str) -> Result<bool, String> {
    let key = bootstrap::key_of(password);
    let mut looks = 0;
    loop {
        looks += 1;
        match stored(kine, password).await? {
            None if kine.put_if(&key, "", 0).await?.is_some() => {
                logs::info("Bootstrap key locked for initial create");
                return Ok(true);
            }
            None => logs::info(
                "Bootstrap key already locked - waiting for data to be populated by another server",
            ),
            Some(lock) if lock.value.is_empty() && looks >= LOOKS => {
                logs::info("Bootstrap key lock timed out - deleting lock and retrying");
                looks = 0;
                kine.delete_if(&key, lock.revision).await?;
            }
            Some(lock) if lock.value.is_empty() => {
                logs::info("Bootstrap key is locked - waiting for data to be populated by another server");
            }
            Some(data) => {
                let data = bootstrap::decrypt(password, &data.value)?;
                return bootstrap::reconcile(paths, &data, false).map(|()| false);
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Stores the data that this server created. A server that has lost its lock keeps running with its own CAs,
/// as k3s does.
///
/// # Errors
/// k3s's fatal error message.
pub async fn save(external: &External, paths: &Paths, password: &str) -> Result<(), String> {
    if !external.saves {
        return Ok(());
    }
    tokio::time::sleep(MAKING).await;
    logs::info("Saving cluster bootstrap data to datastore");
    let sealed = bootstrap::encrypt(password, &bootstrap::from_disk(paths)?)?;
    let found = stored(&external.kine, password).await?;
    let locked = found.as_ref().is_some_and(|entry| entry.value.is_empty());
    if locked {
        logs::info("Bootstrap key lock is held");
    }
    let key = bootstrap::key_of(password);
    if external.kine.put_if(&key, &sealed, 0).await?.is_some() {
        return Ok(());
    }
    let Some(lock) = found.filter(|_| locked) else {
        logs::warn("Bootstrap key already exists");
        return Ok(());
    };
    let saved = external.kine.put_if(&key, &sealed, lock.revision).await?;
    saved.map(|_| ()).ok_or_else(|| format!("revision {} doesnt match", lock.revision))
}
