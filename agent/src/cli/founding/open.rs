//! `muster founding open`: allows this group to create a cluster although its token has expired.

use anyhow::bail;

use crate::cli::backup::store;
use crate::cli::order::{Wait, reserve_stdout};
use crate::cli::up::arrival::follow_founding;
use crate::cli::{DONE, FAILED, Invocation, runtime};
use crate::config::Settings;
use crate::database::{self, Keys};
use crate::engine::permission::{REQUEST_LIFETIME, request_opening, today};
use crate::engine::start::node_name;
use crate::founding::{NewestBackup, Permission};
use crate::k3s::config::spec::Passwords;
use crate::order::OrderKind;
use crate::order::check::own;
use crate::types::Known;

/// The store's newest backup. If one exists, only an operator may allow an empty cluster.
fn backups(settings: &Settings) -> anyhow::Result<Known<NewestBackup>> {
    let Some(store) = store(settings)? else { return Ok(Known::Absent) };
    Ok(match runtime()?.block_on(store.list()) {
        Ok(all) => all.into_iter().last().map_or(Known::Absent, |newest| {
            Known::Yes(NewestBackup { id: newest.id, era: 0, silent_for: Known::Absent })
        }),
        Err(error) => Known::unknown("the store", error.to_string()),
    })
}

/// Another machine that is creating the cluster in the external database and has not saved it yet.
fn founder_in_database(settings: &Settings) -> anyhow::Result<Option<String>> {
    let Some(datastore) = &settings.k3s.datastore else { return Ok(None) };
    let place = crate::config::database_address(datastore)?;
    let token = Passwords::of(settings).server;
    let own = node_name(settings).ok();
    let seen = runtime()?.block_on(database::inspect(&place, token.expose())).into_result()?;
    let founder = seen.filter(|seen| seen.keys != Keys::Saved).and_then(|seen| seen.founder);
    Ok(founder.map(|founder| founder.name).filter(|name| Some(name) != own.as_ref()))
}

pub(crate) fn open(ctx: &Invocation, reason: &str, yes: bool, wait: Wait) -> anyhow::Result<u8> {
    reserve_stdout(ctx);
    let record = ctx.record()?;
    if reason.trim().is_empty() {
        bail!("--reason is empty. Say why, such as --reason \"all old servers were deleted\"");
    }
    let loaded = ctx.settings()?;
    own::opening(&record, &loaded).map_err(anyhow::Error::msg)?;
    let minutes = REQUEST_LIFETIME.as_secs() / 60;
    let closed = Permission::of(loaded.founds, &today(), false, &backups(&loaded)?).why();
    let founder = founder_in_database(&loaded)?;
    if closed.is_none() && founder.is_none() {
        println!("This machine can already create a cluster. Nothing was changed; see muster why.");
        return Ok(DONE);
    }
    if let Some(name) = &founder {
        println!("{name} began to create a cluster in the database.");
    }
    if let Some(closed) = &closed {
        println!("{}", closed.detail);
    }
    if !yes && let Some(name) = &founder {
        println!(
            "This would allow another machine to take its place, for the next {minutes} minutes, while {name} is silent."
        );
        println!(
            "First try to start {name}: it then continues. Allow another cluster only if that machine is destroyed."
        );
        println!("Nothing was changed. To allow it, add --yes.");
        return Ok(FAILED);
    }
    if !yes {
        println!("This would allow this group to create a new, empty cluster in the next {minutes} minutes.");
        println!(
            "First try to switch on a server of the old cluster: this machine then joins it, and nothing is \
             lost. Continue only if all of them are destroyed. If one returns later, there are two clusters."
        );
        println!("Nothing was changed. To allow it, add --yes.");
        return Ok(FAILED);
    }
    request_opening(&loaded.run_dir, record.era, reason.trim(), None)?;
    println!(
        "This group can create one cluster in the next {minutes} minutes. Run this command on one machine only."
    );
    println!("To follow it: muster why");
    follow_founding(ctx, OrderKind::Open, record.era, wait)
}
