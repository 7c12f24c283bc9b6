//! Rotates k3s's server and agent passwords, after the cluster token was replaced by one that has new passwords.
//!
//! k3s keeps the cluster's keys in etcd, encrypted with the server password, and starts only with a password
//! under which it finds them. `k3s token rotate` replaces that entry, so every server that restarts at the
//! wrong moment fails. But k3s tolerates more than one entry:
//!
//! ```text
//! add:    any server stores a second entry, under the new password
//! switch: each server that sees it in its own etcd writes the new password files, and restarts in its turn
//! remove: when every server runs with the new password, any server deletes the old entry
//! ```
//!
//! **A server's files name only a password under which its own etcd has the keys**, so it can start after a power
//! cut at any step. No progress is stored: it follows from etcd, k3s's files and the servers' claims.

mod step;

use std::borrow::Cow;
use std::collections::BTreeSet;

use muster_core::decide::admission::Operation;
use muster_core::decide::change::turn_waits::wait_after_restart;
use muster_core::feature::{Condition, Due, Feature, PasswordsPart, RequiredServers, View, Work};
use muster_core::gossip::{Claim, Role};
use muster_core::ledger::Data;
use muster_core::types::{Known, PlannedOperation, QueueEntry, QueueState, Rule, Why};

pub use step::PasswordStep;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Passwords {
    /// `None` unless the token contains more than one set of passwords.
    pub ids: Option<PasswordsSeen>,
}

impl Feature for Passwords {
    const NAME: &str = "passwords";
    type Step = PasswordStep;
    type Claim = PasswordsPart;

    fn plan_while_serving(seen: View<'_, Self>, _: Role) -> Work<PasswordStep> {
        plan_etcd_step(seen).unwrap_or_default()
    }

    fn claim(seen: View<'_, Self>, role: Role) -> Option<PasswordsPart> {
        if role != Role::Server {
            return None;
        }
        seen.own.ids.as_ref()?.running.clone().map(PasswordsPart)
    }

    fn report_condition(&self, condition: &mut Condition) {
        condition.newest_password = self.ids.as_ref().and_then(|ids| ids.in_token.first().cloned());
    }

    fn find_due(seen: View<'_, Self>, role: Role) -> Option<Due<PasswordStep>> {
        find_due_restart(seen, role)
    }

    fn find_planned(seen: View<'_, Self>) -> Known<QueueEntry> {
        let Some(ids) = &seen.own.ids else { return Known::Absent };
        let Some(stored) = &ids.in_etcd else { return Known::unknown("k3s's entries in etcd", "no answer") };
        let has_old_entry = ids.in_token.iter().skip(1).any(|old| stored.contains(old));
        let has_several_entries = stored.len() > 1;

        let state = match (has_several_entries, has_old_entry) {
            // k3s cannot save a new encryption key for Secrets while two entries exist.
            (true, true) => QueueState::Critical,
            // Another server has a newer token than this one.
            (true, false) => QueueState::Running,
            // After a leak, the rotation counts as running at once, so that it waits for no other operation.
            (false, true) if seen.condition.has_token_leaked => QueueState::Running,
            (false, true) => QueueState::Waiting,
            (false, false) => return Known::Absent,
        };
        Known::Yes(QueueEntry { state, operation: PlannedOperation::RotatePasswords, machines_left: 0 })
    }
}

/// Server passwords by ID. Each has a matching agent password.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PasswordsSeen {
    /// All passwords of the token, newest first.
    pub in_token: Vec<String>,
    /// The password in k3s's token file.
    pub configured: Option<String>,
    /// The password that k3s last started with as a server.
    pub running: Option<String>,
    /// The passwords under which the local etcd has the keys on disk, if it answered.
    pub in_etcd: Option<BTreeSet<String>>,
}

impl PasswordsSeen {
    /// The password that a server accepts. A server that gossips no ID has never rotated, so it has the oldest.
    pub fn of_server<'a>(&'a self, claim: &'a Claim) -> Option<&'a String> {
        claim.token.password.as_ref().or(self.in_token.last())
    }
}

/// The password to write into k3s's files here: the newest that is safe. `None` if the token has only one.
pub fn choose_password_for_files(seen: View<'_, Passwords>) -> Option<&str> {
    let ids = seen.own.ids.as_ref()?;
    let newest = ids.in_token.first()?;
    let configured = ids.configured.as_ref();
    let has_newest_entry = ids.in_etcd.as_ref().is_some_and(|all| all.contains(newest));

    let wanted = match seen.record.data {
        // A server may switch to the newest password only once its own etcd has that entry.
        Data::Member { role: Role::Server, .. } if has_newest_entry => Some(newest),
        Data::Member { role: Role::Server, .. } => configured,
        // A machine that restores a backup keeps its password, because the backup was prepared for it.
        Data::Recovering { .. } | Data::Provisional { .. } => configured,
        // Any other machine needs the password of the server that it joins.
        _ => seen.core.find_join_server().and_then(|server| ids.of_server(server)).or(configured),
    };

    // Never go back to an older password than k3s has run with. The token lists the newest first.
    let running = ids.running.as_ref();
    let newer_of_both = ids.in_token.iter().find(|id| Some(*id) == wanted || Some(*id) == running);
    Some(newer_of_both.unwrap_or(newest).as_str())
}

/// Asks for a restart if this server's files have another password than the one that k3s runs with.
fn find_due_restart(seen: View<'_, Passwords>, role: Role) -> Option<Due<PasswordStep>> {
    if role != Role::Server {
        return None;
    }
    let ids = seen.own.ids.as_ref()?;
    let configured = ids.configured.as_ref()?;
    let running = ids.running.as_ref()?;
    (configured != running).then(|| Due {
        operation: Operation::Restart,
        rule: Rule::K3sPasswordsChanging,
        detail: "k3s on this server still accepts the old passwords".to_owned(),
        fix: "k3s is restarted with the new ones; pods keep running",
        hold: wait_after_restart(seen.shared()),
        required_servers: RequiredServers::All,
        act: None,
    })
}

/// The next step for etcd on a server that serves, or the reason for a wait.
fn plan_etcd_step(seen: View<'_, Passwords>) -> Option<Work<PasswordStep>> {
    let ids = seen.own.ids.as_ref()?;
    let (newest, old) = ids.in_token.split_first()?;
    let stored = ids.in_etcd.as_ref()?;
    if !seen.record.is_member_server() || !old.iter().any(|old| stored.contains(old)) {
        return None;
    }

    let work = if stored.contains(newest) {
        let behind = list_servers_behind(seen, ids, newest)?;
        plan_removal(behind)
    } else {
        plan_addition(seen)
    };
    Some(Work { is_urgent: true, ..work })
}

fn plan_addition(seen: View<'_, Passwords>) -> Work<PasswordStep> {
    let detail = "k3s's new passwords are not in use yet";
    let wait = seen.core.waits(Operation::AddPasswords).or_else(|| find_wait_for_key_rotation(seen));
    if let Some(wait) = wait {
        return Work::default().with_reasons([Why::new(Rule::K3sPasswordsChanging, detail, wait)]);
    }
    let why = Why::new(Rule::K3sPasswordsChanging, detail, "they are being stored");
    Work::of([PasswordStep::AddPassword]).with_reasons([why])
}

/// Removes the old entries, unless some servers are `behind` and may still need them.
fn plan_removal(behind: BTreeSet<&str>) -> Work<PasswordStep> {
    if behind.is_empty() {
        let detail = "every server runs with the new passwords";
        let why = Why::new(Rule::K3sPasswordsChanging, detail, "the old ones are being deleted");
        return Work::of([PasswordStep::RemoveOldPasswords]).with_reasons([why]);
    }
    let names: Vec<&str> = behind.into_iter().collect();
    let detail = format!("these servers may still accept k3s's old passwords: {}", names.join(", "));
    let next = "they restart one at a time, while all servers are up. If one is listed for minutes, run muster why there";
    Work::default().with_reasons([Why::new(Rule::K3sPasswordsChanging, detail, next)])
}

/// The etcd members and joining servers that may not run with the newest password. `None` without a member list.
fn list_servers_behind<'a>(
    seen: View<'a, Passwords>,
    ids: &PasswordsSeen,
    newest: &String,
) -> Option<BTreeSet<&'a str>> {
    let members = seen.k3s.members.yes()?;
    let live_servers = || seen.live_members().filter(|claim| claim.role == Role::Server);
    let runs_newest = |name: &str| {
        if name == seen.node.name {
            return ids.running.as_ref() == Some(newest);
        }
        live_servers().any(|claim| claim.name == name && claim.token.password.as_ref() == Some(newest))
    };

    let mut names: BTreeSet<&str> = members.iter().map(|member| member.node.as_str()).collect();
    names.extend(live_servers().map(|claim| claim.name.as_str()));
    names.retain(|name| !runs_newest(name));
    Some(names)
}

/// Leaves the "add" step to the server that rotates the encryption key for Secrets, if there is one. That rotation
/// rewrites the etcd entry that "add" copies, and only that server knows when no rewrite is under way.
fn find_wait_for_key_rotation(seen: View<'_, Passwords>) -> Option<Cow<'static, str>> {
    let rotating_server = seen.other_servers().find(|claim| claim.restart.keys.is_some())?;
    Some(
        format!("waits until {} stores them, because it rotates the key for Secrets", rotating_server.name)
            .into(),
    )
}

#[cfg(test)]
mod tests;
