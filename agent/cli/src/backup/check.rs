//! `muster backup check`: tests the store with this machine's credentials.

use anyhow::Context;
use muster_client::cli::context::Invocation;
use muster_client::cli::{DONE, FAILED, print_json, runtime};
use muster_core::backup::{MissingAbility, Outcome, StoreCheck};
use muster_core::config::{Settings, StoreSettings};
use muster_core::types::columns;

use super::{WORKER_REFUSAL, open_store};

pub(super) fn check(ctx: &Invocation, settings: &Settings) -> anyhow::Result<u8> {
    let store_settings = settings.backups.store.as_ref();
    let store_settings =
        store_settings.context("no bucket is configured. Set backup.bucket: see docs/backups.md")?;
    let store = open_store(settings)?.context(WORKER_REFUSAL)?;

    let check = runtime()?.block_on(store.check());
    let is_sufficient = check.warning(store_settings).is_none();
    if ctx.json {
        print_json(&serde_json::json!({ "sufficient": is_sufficient, "checks": check }))?;
    } else {
        print_check(&check, store_settings);
    }
    Ok(if is_sufficient { DONE } else { FAILED })
}

fn print_check(check: &StoreCheck, store_settings: &StoreSettings) {
    let rows = check.outcomes().map(|(ability, outcome)| {
        let word = match outcome {
            Outcome::Works => "works",
            Outcome::Denied(_) => "is denied",
            Outcome::Fails(_) => "fails",
        };
        [ability.describe().to_owned(), word.to_owned()]
    });
    println!("{}", columns(&rows.collect::<Vec<_>>()));

    let missing = check.list_missing_abilities(store_settings);
    for MissingAbility { ability, cause, advice, .. } in &missing {
        paragraph!(
            "Muster cannot {}, so {}. The cause: {cause}. To fix it, {advice}.",
            ability.describe(),
            ability.consequence()
        );
        println!();
    }

    let is_write_only = check.find_write_only_note(store_settings).is_some();
    if missing.is_empty() {
        println!("The bucket supports everything that Muster needs.");
    } else if is_write_only {
        println!("Backups reach the bucket, but a restore with these credentials would fail.");
    } else if missing.iter().all(|ability| !ability.is_needed) {
        println!("Backups reach the bucket, with these limits.");
    } else if check.can_write() {
        println!("Backups reach the bucket, but do not rely on a restore from it.");
    } else {
        println!("Backups do not reach the bucket.");
    }
}
