//! Renews certificates that have expired while k3s ran, as after a long outage or in a suspended virtual machine.
//! Such a machine is not Ready and cannot take the Lease that serialises restarts, so it restarts without it.

use std::borrow::Cow;
use std::time::Duration;

use crate::decide::admission::{AdmissionPoint, Hazard, Operation, admit, hazard};
use crate::decide::facts::UnitSeen;
use crate::decide::observed::Observed;
use crate::decide::plan::{Act, Plan};
use crate::decide::rules::Case;
use crate::types::{Known, Rule, Why, format_duration};

/// How long the expiry must persist before a restart. It is longer than the interval between reads of the files.
const CONFIRM_DELAY: Duration = Duration::from_secs(30);
/// Replaces `CONFIRM_DELAY` while k3s starts, which renews the certificates, but takes minutes on a large database.
const START_TIMEOUT: Duration = Duration::from_secs(1_800);
const RETRY_DELAY: Duration = Duration::from_secs(3_600);

fn expired_for(seen: &Observed) -> Option<Duration> {
    let secs_left = *seen.restart.certificate_secs_left.yes()?;
    (secs_left <= 0).then(|| Duration::from_secs(secs_left.unsigned_abs()))
}

/// Whether k3s runs with an expired certificate, and is not Ready.
pub(in crate::decide) fn is_stuck(seen: &Observed) -> bool {
    expired_for(seen).is_some()
        && seen.record.role().is_some_and(|role| seen.runs(role) && !seen.is_ready(role))
}

pub(in crate::decide) fn renew_certificates(case: &Case<'_>, plan: &mut Plan) {
    let Case { seen, role, .. } = *case;
    let Some(expiry_age) = expired_for(seen) else { return };

    let unit = if case.is_server() { &seen.k3s.server_unit } else { &seen.k3s.agent_unit };
    let delay = if *unit == Known::Yes(UnitSeen::Active) { CONFIRM_DELAY } else { START_TIMEOUT };
    if seen.age(seen.heal.since.certificate_expired) < delay {
        return;
    }

    let blocker = find_restart_blocker(case, expiry_age);
    if blocker.is_none() {
        // Restart before any request to other servers, because the expired certificate may make those fail.
        // `next: false` keeps the current release of k3s.
        let after_configuring =
            plan.acts.iter().take_while(|act| matches!(act, Act::Configure { .. })).count();
        plan.acts.insert(after_configuring, Act::Restart { role, next: false });
    }

    let detail =
        format!("a certificate of k3s on this machine expired {} ago", format_duration(expiry_age.as_secs()));
    let next = blocker.unwrap_or("k3s is restarted, which renews it; pods keep running".into());
    plan.why.insert(0, Why::new(Rule::CertificateExpired, detail, next));
}

fn find_restart_blocker(case: &Case<'_>, expiry_age: Duration) -> Option<Cow<'static, str>> {
    let seen = case.seen;
    // If k3s was restarted after the expiry, that has not helped. The next restart then waits for `RETRY_DELAY`.
    if super::turn_waits::restarted_within(seen.view(), expiry_age.min(RETRY_DELAY)) {
        return Some(
            "a restart has not renewed it, and the next follows within an hour. Run: muster doctor".into(),
        );
    }
    // Without a server the kubelet would not start again.
    if !case.is_server() && seen.find_join_server(case.certificate).is_none() {
        return Some("waits for a server, which signs the new one".into());
    }

    // Admission refuses a restart that could lose an encryption key for Secrets that only this server has. It compares
    // the keys that the Nodes show, but the expired certificate cannot read Nodes. So use the last known comparison.
    let loses_no_key = seen.heal.since.keys_agreed || seen.record.voters.len() == 1;
    let find_hazard =
        |kind| if kind == Hazard::KeysDiffer && loses_no_key { Known::Absent } else { hazard(seen, kind) };
    let refusal = admit(Operation::RenewNow, AdmissionPoint::Act, find_hazard).err()?;
    if refusal.hazard == Hazard::KeysDiffer {
        let advice = "this server may have the only key to some Secrets. Copy server/cred from k3s's data \
                      directory to a safe place, then: systemctl restart k3s";
        return Some(advice.into());
    }
    Some(refusal.why.next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::testing::stand_in::StandIn;
    use crate::decide::testing::{happens_unless, in_its_turn};
    use crate::decide::tests::{heal_of, record, view};
    use crate::gossip::Role;
    use crate::ledger::Data;

    fn locked_out() -> Observed {
        let mut seen = in_its_turn();
        seen.k3s.ready = Known::unknown("the Node", "401");
        seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
        heal_of(&mut seen).since.certificate_expired = Some(seen.now);
        seen.now += CONFIRM_DELAY;

        let heal = heal_of(&mut seen);
        heal.turn = Known::unknown("the Lease", "401");
        heal.nodes = Known::unknown("the Nodes", "401");
        heal.since.keys_agreed = true;
        seen.restart.certificate_secs_left = Known::Yes(-60);
        StandIn::of(&mut seen).hazard = Some((Hazard::KeysDiffer, Known::unknown("the Nodes", "401")));
        seen
    }

    fn restarts(act: &Act) -> bool {
        matches!(act, Act::Restart { .. })
    }

    #[test]
    fn a_server_with_expired_certificates_restarts_without_the_api() {
        happens_unless(
            &locked_out(),
            restarts,
            &[
                ("they are valid", |seen| seen.restart.certificate_secs_left = Known::Yes(60)),
                ("k3s is starting", |seen| seen.k3s.server_unit = Known::Yes(UnitSeen::Starting)),
                ("a restart has not helped", |seen| seen.restart.restarted_at = Some(seen.now)),
                ("it may have a key of its own", |seen| heal_of(seen).since.keys_agreed = false),
            ],
        );
    }

    #[test]
    fn an_agent_with_expired_certificates_restarts_once_a_server_serves() {
        let mut seen = locked_out();
        let certificate = seen.record.certificate.clone().unwrap();
        record(&mut seen).data = Data::member(Role::Agent, &certificate);
        seen.k3s.agent_unit = Known::Yes(UnitSeen::Active);
        seen.k3s.agent_data = Known::Yes(());

        happens_unless(&seen, restarts, &[("no server serves", |seen| view(seen).peers.clear())]);
    }
}
