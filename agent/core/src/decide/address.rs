//! Decides which machines may hold the floating address. If several may, the Lease picks one.

use std::time::Duration;

use super::heal::{Holder, Off};
use super::observed::{AddressSeen, Observed, UnitSeen};
use super::plan::Act;
use super::traffic;
use crate::config::Settings;
use crate::ledger::Data;
use crate::types::Known;

/// Starts or stops competing for the address when needed.
pub(super) fn hold(seen: &Observed, settings: &Settings) -> Option<Act> {
    let address = seen.address?;
    let may = may_hold(seen, address, settings)?;
    (may != address.works).then_some(Act::HoldAddress { may })
}

/// Whether this machine may hold the address. `None` if that is unknown: it then keeps the address for as
/// long as it renews the Lease.
fn may_hold(seen: &Observed, address: AddressSeen, settings: &Settings) -> Option<bool> {
    if settings.balances && seen.record.data == Data::None {
        let stays = seen.heal.requests.leave.is_none() && seen.discovery.ending.is_none();
        return Some(stays && seen.record.certificate.is_some());
    }
    let drilled = seen.heal.requests.drill.is_some_and(|hold| hold.off == Off::Address);
    // Balancers take precedence over servers.
    if drilled || address.balancers || traffic::gives_way(seen) {
        return Some(false);
    }
    if seen.serves() {
        return Some(true);
    }
    let runs =
        matches!(seen.k3s.server_unit, Known::Yes(UnitSeen::Active | UnitSeen::Starting) | Known::Unknown(_));
    (!seen.record.is_member_server() || !runs).then_some(false)
}

/// How long this machine keeps the address, according to its last read of the Lease; absent if another
/// machine holds it. While this is unknown, the last lifetime runs out.
pub fn until(lease: &Known<Holder>, me: &str) -> Known<Duration> {
    match lease {
        Known::Yes(holder) if holder.id == me => match holder.until {
            Some(until) => Known::Yes(until),
            None => Known::unknown("the Lease of the floating address", "it is not renewed yet"),
        },
        Known::Yes(_) | Known::Absent => Known::Absent,
        Known::Unknown(unread) => Known::Unknown(unread.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::heal::{Hold, LeaveRequest};
    use crate::decide::tests::{certified, heal_of, record, settings};
    use crate::gossip::Role;

    /// Facts, and whether this machine may hold the address.
    type Row = (&'static str, fn(&mut Observed), Option<bool>);

    fn serving(ours: &Settings) -> Observed {
        let (mut seen, born) = certified(ours);
        record(&mut seen).data = Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
        (seen.k3s.voter, seen.k3s.api) = (Known::Yes(true), Known::Yes(true));
        seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
        seen.address = Some(AddressSeen::default());
        seen
    }

    #[test]
    fn a_server_that_serves_may_hold_the_address_and_one_that_has_stopped_may_not() {
        let ours = settings(&[]);
        let rows: &[Row] = &[
            ("it serves", |_| {}, Some(true)),
            ("its API is away", |seen| seen.k3s.api = Known::Yes(false), None),
            ("its vote is unknown", |seen| seen.k3s.voter = Known::unknown("etcd", "no answer"), None),
            (
                "k3s is stopped",
                |seen| {
                    seen.k3s.api = Known::Yes(false);
                    seen.k3s.server_unit = Known::Yes(UnitSeen::Inactive);
                },
                Some(false),
            ),
            (
                "nobody knows whether k3s runs",
                |seen| {
                    seen.k3s.api = Known::unknown("the API", "no answer");
                    seen.k3s.server_unit = Known::unknown("the unit", "no answer");
                },
                None,
            ),
            ("it has left", |seen| record(seen).data = Data::None, Some(false)),
            (
                "balancers ask for it",
                |seen| seen.address = Some(AddressSeen { balancers: true, works: false }),
                Some(false),
            ),
            (
                "a drill",
                |seen| {
                    let hold = Hold::begin(Off::Address, seen.now, Duration::from_secs(9));
                    heal_of(seen).requests.drill = Some(hold);
                },
                Some(false),
            ),
        ];
        for (what, change, may) in rows {
            let mut seen = serving(&ours);
            change(&mut seen);
            for works in [false, true] {
                let address = AddressSeen { works, ..seen.address.unwrap() };
                seen.address = Some(address);
                let act = may.filter(|may| *may != works).map(|may| Act::HoldAddress { may });
                assert_eq!(hold(&seen, &ours), act, "{what}, works: {works}");
            }
            seen.address = None;
            assert_eq!(hold(&seen, &ours), None, "{what}, and no address floats");
        }
    }

    #[test]
    fn a_balancer_may_hold_it_while_it_knows_a_cluster_and_stays() {
        let ours = Settings { balances: true, ..settings(&[]) };
        let mut seen = serving(&ours);
        record(&mut seen).data = Data::None;
        assert_eq!(hold(&seen, &ours), Some(Act::HoldAddress { may: true }));
        heal_of(&mut seen).requests.leave = Some(LeaveRequest::new("told to"));
        assert_eq!(hold(&seen, &ours), None);
        heal_of(&mut seen).requests.leave = None;
        record(&mut seen).certificate = None;
        assert_eq!(hold(&seen, &ours), None);
    }
}
