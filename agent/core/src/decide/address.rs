//! Decides which machines take part in the [election] of the floating address's holder, and what each one offers.

pub mod election;

use election::Fitness;

use super::heal::Off;
use super::observed::{AddressSeen, Observed, UnitSeen};
use super::plan::Act;
use super::traffic;
use crate::config::Settings;
use crate::gossip::{Claim, Role};
use crate::ledger::Data;
use crate::types::Known;

/// Starts or ends this machine's part in the election when needed.
pub(super) fn hold(seen: &Observed, settings: &Settings) -> Option<Act> {
    let address = seen.address?;
    let may = takes_part(seen, address, settings);
    (may != address.works).then_some(Act::HoldAddress { may })
}

fn is_balancer(seen: &Observed, settings: &Settings) -> bool {
    settings.balances && seen.record.data == Data::None
}

fn takes_part(seen: &Observed, address: AddressSeen, settings: &Settings) -> bool {
    let is_leaving = seen.heal.requests.leave.is_some();
    if is_balancer(seen, settings) {
        return !is_leaving && seen.discovery.ending.is_none() && seen.record.certificate.is_some();
    }

    // A server is no member during a restore or a recovery, but its pods keep serving.
    let may_serve_site = seen.traffic.is_web_open != Some(false) && seen.record.role() != Some(Role::Agent);
    seen.record.is_member_server() || address.works && may_serve_site && !is_leaving
}

/// What this machine offers. `None` if it only watches. A balancer's task adds whether it reaches an API.
pub fn judge_fitness(seen: &Observed, settings: &Settings) -> Option<Fitness> {
    if seen.other_servers().any(|server| is_older_heir(seen, server)) {
        return None;
    }

    let earlier = |claim: &&Claim| claim.address < seen.node.address;
    let closed = Fitness { is_web_open: Some(false), ..Fitness::default() };
    if is_balancer(seen, settings) {
        let position = seen.live().filter(|claim| claim.balances).filter(earlier).count() as u32;
        return Some(Fitness { stays: true, position, ..closed });
    }
    if seen.heal.requests.drill.is_some_and(|hold| hold.off == Off::Address) {
        return Some(closed);
    }

    let unit = &seen.k3s.server_unit;
    Some(Fitness {
        balances: false,
        is_web_open: seen.traffic.is_web_open,
        stays: traffic::stays(seen),
        runs_k3s: matches!(unit, Known::Yes(UnitSeen::Active | UnitSeen::Starting) | Known::Unknown(_)),
        has_api: seen.serves(),
        position: seen.live().filter(|claim| claim.traffic.card.is_some()).filter(earlier).count() as u32,
    })
}

/// Whether this server of version 0.5.0 gets the address. It knows no election, and would report any other holder
/// as a stranger.
fn is_older_heir(seen: &Observed, server: &Claim) -> bool {
    let competes = server.traffic.takes_address && server.traffic.card.is_none() && server.takes_requests();

    competes && (server.traffic.is_web_open || seen.traffic.is_web_open != Some(true))
}

/// Whether no other machine could take the address if this one's Muster failed.
pub fn is_alone(seen: &Observed) -> bool {
    !seen.live().any(|claim| claim.role == Role::Server || claim.balances || claim.traffic.card.is_some())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::decide::heal::{Hold, LeaveRequest};
    use crate::decide::tests::{certified, heal_of, hears, record, server, settings};
    use crate::gossip::TrafficClaim;

    type Change = fn(&mut Observed);

    fn serving(ours: &Settings) -> Observed {
        let (mut seen, born) = certified(ours);
        record(&mut seen).data = Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
        (seen.k3s.voter, seen.k3s.api) = (Known::Yes(true), Known::Yes(true));
        seen.k3s.server_unit = Known::Yes(UnitSeen::Active);
        seen.traffic.is_web_open = Some(true);
        seen.address = Some(AddressSeen::default());
        seen
    }

    fn leaves(seen: &mut Observed) {
        heal_of(seen).requests.leave = Some(LeaveRequest::new("told to"));
    }

    fn has_no_cluster(seen: &mut Observed) {
        record(seen).data = Data::None;
    }

    #[test]
    fn a_server_takes_part_while_it_is_a_member_or_its_site_answers() {
        let ours = settings(&[]);
        let becomes_agent: Change = |seen| {
            let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
            record(seen).data = Data::Member { role: Role::Agent, cluster };
        };
        // Whether it begins to take part, and whether it continues to.
        let rows: &[(&str, &[Change], [bool; 2])] = &[
            ("it serves", &[], [true, true]),
            ("its API is away", &[|seen| seen.k3s.api = Known::Yes(false)], [true, true]),
            ("a restore", &[has_no_cluster], [false, true]),
            ("no site", &[has_no_cluster, |seen| seen.traffic.is_web_open = Some(false)], [false, false]),
            ("it has left", &[has_no_cluster, leaves], [false, false]),
            ("an agent", &[becomes_agent], [false, false]),
        ];

        for (what, changes, expected) in rows {
            let mut seen = serving(&ours);
            changes.iter().for_each(|change| change(&mut seen));
            for (works, may) in [false, true].into_iter().zip(*expected) {
                seen.address = Some(AddressSeen { works, card: None });
                let act = (may != works).then_some(Act::HoldAddress { may });
                assert_eq!(hold(&seen, &ours), act, "{what}, works: {works}");
            }
            seen.address = None;
            assert_eq!(hold(&seen, &ours), None, "{what}, and no address floats");
        }
    }

    #[test]
    fn a_server_that_is_about_to_go_offers_less() {
        let ours = settings(&[]);
        let drills: Change = |seen| {
            let hold = Hold::begin(Off::Address, seen.now, Duration::from_secs(9));
            heal_of(seen).requests.drill = Some(hold);
        };
        let stops: Change = |seen| seen.traffic.is_stopping = true;
        let shuts_down: Change = |seen| seen.k3s.ready = Known::Yes(false);

        assert!(judge_fitness(&serving(&ours), &ours).unwrap().stays);
        for change in [leaves, stops, shuts_down, drills] {
            let mut seen = serving(&ours);
            change(&mut seen);
            assert!(!judge_fitness(&seen, &ours).unwrap().stays);
        }
    }

    #[test]
    fn an_older_server_gets_the_address_only_while_it_can_serve_there() {
        let ours = settings(&[]);
        let only_watches = |change: fn(&mut Claim)| {
            let mut seen = serving(&ours);
            let traffic = TrafficClaim { is_web_open: true, takes_address: true, card: None };
            let mut older = Claim { traffic, ..server(2, &certified(&ours).1, &ours) };
            change(&mut older);
            hears(&mut seen, older, &ours);
            judge_fitness(&seen, &ours).is_none()
        };

        assert!(only_watches(|_| {}));
        assert!(!only_watches(|older| older.api = Some(false)));
        assert!(!only_watches(|older| older.traffic.is_web_open = false));
        assert!(!only_watches(|newer| newer.traffic.card = Some([2; 6])));
    }

    #[test]
    fn a_balancer_may_hold_it_while_it_knows_a_cluster_and_stays() {
        let ours = Settings { balances: true, ..settings(&[]) };
        let mut seen = serving(&ours);
        has_no_cluster(&mut seen);
        assert_eq!(hold(&seen, &ours), Some(Act::HoldAddress { may: true }));
        leaves(&mut seen);
        assert_eq!(hold(&seen, &ours), None);
        heal_of(&mut seen).requests.leave = None;
        record(&mut seen).certificate = None;
        assert_eq!(hold(&seen, &ours), None);
    }
}
