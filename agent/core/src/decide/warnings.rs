//! Derives the warnings from the readings of one tick, so that none lasts longer than its reading.

use std::time::Duration;

use super::{ClosedPort, Observed};
use crate::backup::BackupsSeen;
use crate::k3s::StartHazard;
use crate::k3s::trouble::logged;
use crate::types::{Rule, Why};

/// How late the retry of a backup may begin.
const RETRY_MARGIN: Duration = Duration::from_secs(30);

/// The warnings about this machine.
pub fn of_machine(seen: &Observed) -> impl Iterator<Item = Why> {
    let ports = seen.host.closed_ports.iter().map(ClosedPort::why);
    let hazards = seen.heal.restart.hazards.iter().map(StartHazard::why);
    ports
        .chain(address_shared(seen))
        .chain(seen.heal.census.as_ref().and_then(|census| census.warn_of_few_ranges()))
        .chain(super::group::warn_of_failure(seen))
        .chain(super::local_volumes::list_warnings(seen))
        .chain(hazards)
        .chain(super::token::progress(seen))
        .chain(workloads_down(seen))
        .chain(super::damage::failing_disk(seen))
}

fn workloads_down(seen: &Observed) -> Option<Why> {
    let (first, others) = seen.heal.restart.wellness.broken.split_first()?;
    let more =
        if others.is_empty() { String::new() } else { format!(", like {} more of the system", others.len()) };
    let detail = format!("{first} has had no ready pod for more than 10 minutes{more}");
    Some(Why::new(Rule::WorkloadDown, detail, "repair or delete it. For the cause: kubectl get pods -A"))
}

pub(super) fn address_shared(seen: &Observed) -> Option<Why> {
    let (first, others) = seen.host.address_shared_with.split_first()?;
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    let detail = format!(
        "{first}{more} and this machine have the same address, {}: only one of them can be reached there",
        seen.node.address
    );
    let next =
        "on every machine, set interface to the card by which they reach each other: interface = \"eth1\"";
    Some(Why::new(Rule::AddressShared, detail, next))
}

impl ClosedPort {
    pub fn why(&self) -> Why {
        let Self { server, address, port, error, to_open } = self;
        let detail =
            format!("{server} answers in gossip, but TCP port {port} of {address} is unreachable: {error}");
        let next = format!(
            "check the firewall of every machine and of the network between them. Allow: {to_open}. To test \
             it: muster doctor --peer {address}"
        );
        Why::named(format!("host.peer.{port}"), detail, next)
    }
}

/// One warning for each kind of backup step that has failed and is still needed here.
pub fn of_backups(seen: &Observed) -> Vec<Why> {
    let Some(here) = &seen.backups else { return Vec::new() };
    let BackupsSeen { causes, attempted, .. } = here;
    let asked = if here.busy { here.began } else { seen.now };
    // A single failure is normal while the token changes.
    let is_retried = attempted.is_some_and(|(at, failures)| {
        failures > 1 && asked.saturating_sub(at) < BackupsSeen::RETRY_DELAY + RETRY_MARGIN
    });
    let not_made = causes.not_made.as_ref().filter(|_| is_retried).map(|(cause, rule)| {
        let next = rule.map_or("tried again within 5 minutes".into(), |rule| logged(rule, "").next);
        Why::new(Rule::BackupFailed, cause.clone(), next)
    });
    // A check that could not write has its own warning, with better advice.
    let is_reported = here.store_check.as_ref().is_some_and(|(_, check)| !check.can_write());
    let not_uploaded = causes.not_uploaded.as_ref().filter(|_| here.unstored.is_some() && !is_reported);
    let not_uploaded =
        not_uploaded.map(|cause| not_stored(cause, "tried again every 5 minutes; see docs/backups.md"));
    let others = seen.peers.peers.values().filter_map(|peer| peer.claim.backup.as_ref());
    let passed = others.chain([&here.own]).filter_map(|backups| backups.drilled).max();
    let not_restored = causes.not_restored.as_ref().filter(|_| passed <= here.tested_unix).map(|cause| {
        let next = "make another one and test it: muster backup now, then muster backup drill latest";
        Why::new(Rule::DrillFailed, cause.clone(), next)
    });
    [not_made, not_uploaded, not_restored].into_iter().flatten().collect()
}

pub(super) fn not_stored(cause: &str, next: &'static str) -> Why {
    Why::new(Rule::BackupNotStored, format!("the store does not have the newest backup: {cause}"), next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::{BackupCauses, DAY};
    use crate::decide::tests::{alone, claim, hears, settings};
    use crate::gossip::{BackupClaim, Claim};

    #[test]
    fn each_failed_backup_step_has_its_own_warning_until_it_is_needless() {
        let ours = settings(&[]);
        let mut seen = alone(&ours);
        let causes = BackupCauses {
            not_made: Some(("refused".into(), Some(Rule::K3sProxy))),
            not_uploaded: Some("denied".into()),
            not_restored: Some("damaged".into()),
        };
        let (attempted, unstored) = (Some((seen.now, 2)), Some("one".to_owned()));
        let here = BackupsSeen { causes, attempted, unstored, tested_unix: Some(100), ..Default::default() };
        seen.backups = Some(here.clone());
        let rules = |seen: &Observed| of_backups(seen).into_iter().map(|why| why.rule).collect::<Vec<_>>();
        assert_eq!(rules(&seen), [Rule::BackupFailed, Rule::BackupNotStored, Rule::DrillFailed]);
        assert!(of_backups(&seen)[0].next.contains("NO_PROXY"));

        let began = seen.now + BackupsSeen::RETRY_DELAY;
        seen.now += 2 * BackupsSeen::RETRY_DELAY;
        assert_eq!(rules(&seen), [Rule::BackupNotStored, Rule::DrillFailed], "it is not retried");
        seen.backups = Some(BackupsSeen { busy: true, began, unstored: None, ..here.clone() });
        assert_eq!(rules(&seen), [Rule::BackupFailed, Rule::DrillFailed], "a slow retry runs");
        seen.backups = Some(BackupsSeen { busy: true, began: seen.now, unstored: None, ..here });
        for (drilled, left) in [(99, 1), (101, 0)] {
            let backup = Some(BackupClaim { drilled: Some(drilled), ..BackupClaim::default() });
            hears(&mut seen, Claim { backup, ..claim(2, &ours) }, &ours);
            assert_eq!(rules(&seen).len(), left, "a test passed elsewhere at {drilled}");
        }
    }

    #[test]
    fn a_busy_machine_excuses_one_failed_test_and_not_the_next() {
        let mut seen = alone(&settings(&[]));
        let mut warns_after = |day: i64, failure: Option<&str>, was_starved: bool| {
            let here = seen.backups.get_or_insert_default();
            here.record_test(day * DAY, failure.map(str::to_owned), was_starved);
            of_backups(&seen).iter().any(|why| why.rule == Rule::DrillFailed)
        };

        assert!(!warns_after(1, Some("timeout"), true));
        assert!(warns_after(2, Some("timeout"), true));
        assert!(!warns_after(10, Some("timeout"), true), "another machine has passed a test meanwhile");
        assert!(!warns_after(11, None, false));
        assert!(warns_after(18, Some("damaged"), false));
        assert!(warns_after(19, Some("timeout"), true), "a busy day does not end the warning");
    }
}
