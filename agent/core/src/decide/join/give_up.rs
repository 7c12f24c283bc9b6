//! A machine that cannot become a server gives up after a while, because k3s keeps adding it to etcd as a learner,
//! and no other server can join while there is a learner. The machine discards k3s's data (moves it aside), joins
//! as an agent, and may be chosen as a server again later.

use std::time::Duration;

use crate::config::Settings;
use crate::decide::damage::warn_of_failing_disk;
use crate::decide::heal::quorum::voters;
use crate::decide::new_settings::report_failing_server_flags;
use crate::decide::observed::Observed;
use crate::decide::plan::{Act, ask_members, plan_discard_data};
use crate::decide::rules::{Case, RuleResult};
use crate::founding::Certificate;
use crate::ledger::Record;
use crate::types::{Datastore, Rule, Why};

/// Added to `promotion_timeout`, so that the order to become a server is withdrawn before this machine gives up.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(30);

/// How long a machine that gave up is not chosen again.
const RETRY_DELAY: Duration = Duration::from_secs(600);

const GAVE_UP: &str = "this machine could not become a server";

/// Whether this machine has tried to become a server for long enough.
pub(in crate::decide) fn is_overdue(seen: &Observed, settings: &Settings) -> bool {
    seen.record.is_joining_server()
        && !seen.k3s.votes()
        && seen.watch.trying_for >= settings.healing.promotion_timeout + TIMEOUT_MARGIN
}

/// Asks a server for etcd's members, to learn whether this machine votes after all. `seen.members` holds the answer
/// only while it is recent, so the question is repeated when the answer has expired.
pub(in crate::decide) fn ask_members_if_overdue(
    seen: &Observed,
    settings: &Settings,
    certificate: &Certificate,
) -> Option<Act> {
    if !is_overdue(seen, settings) || seen.members.yes().is_some() {
        return None;
    }
    Some(ask_members(seen.find_join_server(certificate)?, certificate))
}

/// Whether this server may turn from a learner into a voter at any moment, which is so once its etcd has written a
/// log (`wal`). It must not abandon its join then, because the quorum may need it.
pub(super) fn may_become_voter(case: &Case<'_>) -> bool {
    case.is_server() && case.seen.datastore() == Datastore::Etcd && !case.seen.heal.own.wal.is_absent()
}

/// Gives up once another server's member list shows that this machine is no voter. A learner that may still get a
/// vote continues until the cluster removes it, and gives up before it is added again.
pub(in crate::decide) fn give_up_if_overdue(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, settings, .. } = *case;
    if !is_overdue(seen, settings) || may_become_voter(case) {
        return None;
    }
    let members = seen.members.yes()?;
    let mut voters = voters(members).peekable();
    // A list without any voter proves nothing.
    let may_be_voter = voters.peek().is_none() || voters.any(|member| seen.is_own_member(member));
    if may_be_voter {
        return None;
    }
    let cause = seen.k3s.reasons().next().map_or("k3s does not come up".into(), |why| why.detail);
    let reason = format!("{GAVE_UP} in {} s: {cause}", seen.watch.trying_for.as_secs());
    let next = "it joins as an agent, and another machine is tried";
    // Discards are numbered. `gave_up` stores the number of this one, to mark it as caused by giving up.
    let record = Record { gave_up: Some(seen.record.next_discard_number()), ..Record::clone(&seen.record) };
    RuleResult::plan(plan_discard_data(&record, Rule::ServerStartFailed, reason, next))
}

/// Why this machine gave up, for as long as it is not chosen again.
pub(in crate::decide) fn explain_giving_up(seen: &Observed) -> Option<Why> {
    let ago = seen.age(seen.watch.gave_up_at?);
    if ago >= RETRY_DELAY {
        return None;
    }
    let time_left = RETRY_DELAY - ago;
    let detail = format!("{GAVE_UP}, {} s ago", ago.as_secs());
    let next = format!("it may be tried again in {} s; `muster log -v` has the cause", time_left.as_secs());
    Some(Why::new(Rule::ServerStartFailed, detail, next))
}

/// Why no server may run here, if there is a reason.
pub(in crate::decide) fn find_server_obstacle(seen: &Observed) -> Option<Why> {
    seen.host
        .blocks_server
        .first()
        .cloned()
        .or_else(|| explain_giving_up(seen))
        .or_else(|| warn_of_failing_disk(seen))
        .or_else(|| report_failing_server_flags(seen))
}

#[cfg(test)]
mod tests;
