//! Tells the operator whether machines with this user-data create a cluster, only join one, or also restore it.
//!
//! A token that is too old to create a cluster needs no other user-data: the machines themselves then create no
//! empty cluster, but they still restore a lost one, which `founding = "never"` would prevent outside a cloud.

use anyhow::ensure;
use muster_core::config::{FoundingMode, Settings};
use muster_core::founding::FoundingDays;
use muster_core::gossip::WantedRole;
use muster_sys::edge::date::today;

/// The note for a token that can no longer create a cluster. `None` for any other.
pub(super) fn describe_expiry(settings: &Settings) -> Option<String> {
    let days = settings.founding_days?;
    let cause = if days == FoundingDays::NEVER {
        "this token has replaced another one".to_owned()
    } else if *today().yes()? > days.until {
        format!("this token could do that only until {}", days.until)
    } else {
        return None;
    };

    let restore = if settings.backups.restores_automatically() {
        ", and restore it from its newest backup if all servers are lost"
    } else {
        ""
    };
    Some(format!(
        "Machines with this file join the existing cluster{restore}.\n\
         They cannot create a second cluster, because {cause}.\n\
         For a new cluster, name a --token-file that does not exist yet."
    ))
}

pub(super) fn warn_of_blocked_restore(settings: &Settings) -> Option<String> {
    let is_blocked = settings.founding == FoundingMode::Never && settings.discovery.clouds.is_empty();
    (is_blocked && settings.role != WantedRole::Agent && settings.backups.restores_automatically()).then(|| {
        "Warning: with founding = \"never\", these machines restore no backup automatically, despite backup.restore. To keep \
         automatic restore, leave out --founding never."
            .to_owned()
    })
}

/// Fails if each machine could create or restore a cluster without the others.
pub(super) fn refuse_lone_founders(settings: &Settings) -> anyhow::Result<()> {
    ensure!(
        settings.founders > 1 || !settings.listed_founders.is_empty(),
        "each machine with this file would create a cluster of its own. Name the one that creates it: --founders ADDRESS"
    );
    Ok(())
}

fn describe_deadline(settings: &Settings) -> String {
    settings.founding_days.map(|days| format!(" by {}", days.until)).unwrap_or_default()
}

/// As [`describe_boot`], if each machine has user-data of its own.
pub(super) fn describe_founders(settings: &Settings) -> String {
    let deadline = describe_deadline(settings);
    if !settings.listed_founders.is_empty() {
        return format!("To create the cluster, start its founders{deadline}.");
    }
    let votes_needed = settings.founders;
    format!("To create the cluster, start {votes_needed} to {} machines{deadline}.", 2 * votes_needed - 1)
}

/// The note on how many machines to boot, and by when.
pub(super) fn describe_boot(settings: &Settings) -> String {
    let deadline = describe_deadline(settings);
    if !settings.listed_founders.is_empty() {
        return format!("Boot the founders with this file{deadline}, and any number of other machines.");
    }

    // With at most `2 * votes_needed - 1` machines, two separate groups cannot both collect enough votes.
    let votes_needed = settings.founders;
    format!(
        "Boot {votes_needed} to {} machines with this file{deadline}. Any number can join later.\n\
         To boot more at once, add --machines NUMBER.",
        2 * votes_needed - 1
    )
}
