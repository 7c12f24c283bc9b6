//! The number of servers that the cluster should have while an instance refresh changes the setting `servers`.
//!
//! All machines use the highest setting among the machines that stay and may be servers. So the number rises with
//! the first new machine and falls with the last old one, whichever server does the healing. A spare's setting
//! is ignored once it has failed as a server. Otherwise each of its attempts would raise the number for a while, so
//! that another spare would be promoted and demoted again.

use super::join::give_up;
use super::new_settings::{Verdict, judge};
use super::observed::Observed;
use super::shared_settings::has_current_revision;
use crate::config::Settings;
use crate::config::compared::can_resize;
use crate::gossip::{Claim, Role, WantedRole};

pub(crate) fn count_wanted_servers(seen: &Observed, settings: &Settings) -> usize {
    let own = settings.servers;
    let is_too_small_to_resize = !can_resize(own, own);
    let do_all_agree = seen.live().all(|claim| claim.parameters == seen.shared_parameters.hash);
    if is_too_small_to_resize || do_all_agree {
        return own;
    }

    let counted = seen
        .live_members()
        .filter(|claim| peer_setting_counts(claim) && has_current_revision(seen.view(), claim));
    let numbers = counted.filter_map(|claim| read_servers_setting(seen, claim));
    numbers.chain(own_setting_counts(seen, settings).then_some(own)).max().unwrap_or(own)
}

fn read_servers_setting(seen: &Observed, claim: &Claim) -> Option<usize> {
    seen.peers.peers.get(&claim.owner)?.parameters.as_ref()?.0.get("servers")?.parse().ok()
}

fn peer_setting_counts(claim: &Claim) -> bool {
    if claim.role == Role::Server {
        return !claim.is_departing();
    }
    claim.may_become_server() && !claim.has_given_up && !claim.checks_settings && claim.unusable.is_none()
}

/// Whether the servers count this machine's setting. They lack it if it polls them (`asks`) instead of gossiping.
fn own_setting_counts(seen: &Observed, settings: &Settings) -> bool {
    let requests = &seen.heal.requests;
    if requests.leave.is_some() || requests.notice.is_some() {
        return false;
    }
    if seen.record.role() == Some(Role::Server) {
        return true;
    }

    let is_fit = seen.record.gave_up.is_none() && give_up::find_server_obstacle(seen).is_none();
    let may_be_server = settings.role != WantedRole::Agent && is_fit;
    may_be_server && !seen.peers.is_polling && judge(seen, settings) == Verdict::Usable
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::heal::LeaveRequest;
    use crate::decide::heal::tests::healer;
    use crate::decide::tests::{heal_of, hears, server, settings, view};
    use crate::founding::testing::id;
    use crate::gossip::Departure;

    fn wanting(servers: &str) -> Settings {
        settings(&[("MUSTER_SERVERS", servers)])
    }

    /// A server with these settings, next to servers with those.
    fn server_beside(ours: &Settings, theirs: &Settings) -> Observed {
        let (mut seen, born) = healer(ours);
        for number in [2, 3] {
            hears(&mut seen, server(number, &born, theirs), theirs);
        }
        seen
    }

    #[test]
    fn old_and_new_servers_agree_on_the_higher_number() {
        for (ours, theirs) in [("3", "5"), ("5", "3")] {
            let ours = wanting(ours);
            assert_eq!(count_wanted_servers(&server_beside(&ours, &wanting(theirs)), &ours), 5);
        }
    }

    #[test]
    fn the_number_falls_everywhere_when_the_last_machine_with_it_departs() {
        let three = wanting("3");
        let five = wanting("5");

        let mut departing = server_beside(&five, &three);
        heal_of(&mut departing).requests.leave = Some(LeaveRequest::unattended("it ends"));
        assert_eq!(count_wanted_servers(&departing, &five), 3);

        let mut staying = server_beside(&three, &five);
        for (number, wanted) in [(2, 5), (3, 3)] {
            let claim = view(&mut staying).peers.get_mut(&id(number)).unwrap().claim_mut();
            claim.departure = Some(Departure::Ending);
            assert_eq!(count_wanted_servers(&staying, &three), wanted);
        }
    }

    #[test]
    fn a_spare_counts_only_once_its_settings_are_usable() {
        let three = wanting("3");
        let five = wanting("5");
        let count_with = |change: fn(&mut Claim)| {
            let mut seen = server_beside(&three, &three);
            let born = seen.record.certificate.clone().unwrap();
            let mut spare = Claim { role: Role::Agent, ..server(4, &born, &five) };
            change(&mut spare);
            hears(&mut seen, spare, &five);
            count_wanted_servers(&seen, &three)
        };

        assert_eq!(count_with(|_| ()), 5);
        assert_eq!(count_with(|spare| spare.checks_settings = true), 3);
        assert_eq!(count_with(|spare| spare.unusable = Some(Box::default())), 3);
        assert_eq!(count_with(|spare| spare.wants = WantedRole::Agent), 3);
        assert_eq!(count_with(|spare| spare.has_given_up = true), 3);
    }

    #[test]
    fn a_single_server_follows_no_other_machine() {
        let one = wanting("1");
        assert_eq!(count_wanted_servers(&server_beside(&one, &wanting("3")), &one), 1);
    }
}
