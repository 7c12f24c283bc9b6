//! Changes k3s's server and agent passwords, after a token that has new ones.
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
//! **A server's files name only a password under which its own etcd has the keys**, so it can start after a
//! power cut at any step. Nothing is stored about the progress: it follows from etcd, k3s's files and the
//! claims.

use std::collections::BTreeSet;

use super::due::{Due, Patience, just_restarted};
use crate::decide::admission::{Operation, waits};
use crate::decide::observed::Observed;
use crate::decide::plan::{Act, Plan, TokenStep, WAITING_TICK};
use crate::founding::Certificate;
use crate::gossip::{Claim, Role};
use crate::ledger::Data;
use crate::types::{Rule, Why};

/// Server passwords by ID. Each has a matching agent password.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PasswordsSeen {
    /// All passwords of the token, newest first.
    pub known: Vec<String>,
    /// The password in k3s's token file.
    pub configured: Option<String>,
    /// The password that k3s last started with as a server.
    pub running: Option<String>,
    /// The passwords under which the local etcd has the keys on disk, if it answered.
    pub stored: Option<BTreeSet<String>>,
}

impl PasswordsSeen {
    /// The password that a server accepts. A server that names none has only ever had the first one.
    pub fn of_server<'a>(&'a self, claim: &'a Claim) -> Option<&'a String> {
        claim.token.password.as_ref().or(self.known.last())
    }
}

pub fn running(seen: &Observed) -> Option<&str> {
    seen.heal.passwords.as_ref()?.running.as_deref()
}

/// The password for k3s's files on this machine; `None` where the token has only one.
pub fn to_configure(seen: &Observed) -> Option<&str> {
    let own = seen.heal.passwords.as_ref()?;
    let wanted = own.known.first()?;
    let target = seen.record.certificate.as_ref().and_then(|certificate| seen.target(certificate));
    let of_target = target.and_then(|server| own.of_server(server));
    let (configured, running) = (own.configured.as_ref(), own.running.as_ref());
    let allowed = match seen.record.data {
        Data::Member { role: Role::Server, .. } => [
            configured,
            running,
            Some(wanted).filter(|id| own.stored.as_ref().is_some_and(|all| all.contains(*id))),
        ],
        // The backup that it restores was prepared for one of these.
        Data::Recovering { .. } | Data::Provisional { .. } => [configured, running, None],
        // All other machines ask a server for admission, and k3s's files must not go back to an older
        // password.
        _ => [of_target.or(configured), running, None],
    };
    Some(own.known.iter().find(|id| allowed.contains(&Some(id))).unwrap_or(wanted))
}

pub(super) fn password_changed(seen: &Observed, role: Role) -> Option<Due> {
    let own = seen.heal.passwords.as_ref().filter(|_| role == Role::Server)?;
    (own.configured.as_ref()? != own.running.as_ref()?).then(|| Due {
        operation: Operation::Restart,
        rule: Rule::K3sPasswordsChanging,
        detail: "k3s on this server still accepts the old passwords".to_owned(),
        cure: "k3s is restarted with the new ones; pods keep running",
        hold: just_restarted(seen),
        patience: Patience::All,
        act: None,
    })
}

/// Adds the next step for etcd to the plan of a server that serves, or the reason for a wait.
pub(in crate::decide) fn change(seen: &Observed, certificate: &Certificate, plan: &mut Plan) {
    let Some(own) = seen.heal.passwords.as_ref().filter(|_| seen.record.is_member_server()) else { return };
    let (Some(wanted), Some(stored)) = (own.known.first(), &own.stored) else { return };
    if !own.known[1..].iter().any(|old| stored.contains(old)) {
        return;
    }
    let report = |detail: String, next| Why::new(Rule::K3sPasswordsChanging, detail, next);
    let (why, step) = if !stored.contains(wanted) {
        let detail = "k3s's new passwords are not in use yet".to_owned();
        if let Some(next) = waits(seen, Operation::AddPasswords) {
            (Why::new(Rule::K3sPasswordsChanging, detail, next), None)
        } else {
            (report(detail, "they are being stored"), Some(TokenStep::AddPassword))
        }
    } else {
        let Some(behind) = behind(seen, certificate, own, wanted) else { return };
        if behind.is_empty() {
            let detail = "every server runs with the new passwords".to_owned();
            (report(detail, "the old ones are being deleted"), Some(TokenStep::RemoveOldPasswords))
        } else {
            let names: Vec<&str> = behind.into_iter().collect();
            let detail = format!("these servers may still accept k3s's old passwords: {}", names.join(", "));
            let next = "they restart one at a time, while all servers are up. If one is listed for minutes, run muster why there";
            (report(detail, next), None)
        }
    };
    plan.why.push(why);
    plan.acts.extend(step.map(|step| Act::ChangeToken { step }));
    plan.wake = plan.wake.min(WAITING_TICK);
}

/// The members and joining servers that are not known to run with the wanted password; `None` without a
/// member list.
fn behind<'a>(
    seen: &'a Observed,
    certificate: &'a Certificate,
    own: &PasswordsSeen,
    wanted: &String,
) -> Option<BTreeSet<&'a str>> {
    let servers = || seen.live_in(certificate).filter(|claim| claim.role == Role::Server);
    let has_it = |name: &str| match name == seen.node.name {
        true => own.running.as_ref() == Some(wanted),
        false => servers().any(|claim| claim.name == name && claim.token.password.as_ref() == Some(wanted)),
    };
    let members = seen.k3s.members.yes()?.iter().map(|member| member.node.as_str());
    Some(members.chain(servers().map(|claim| claim.name.as_str())).filter(|name| !has_it(name)).collect())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::Settings;
    use crate::decide::decide;
    use crate::decide::tests::{certified, etcd_voter, heal_of, hears, record, server, settings, view};
    use crate::founding::testing::id;
    use crate::types::Known;

    /// Node 1 of three servers. `running` has the password of each.
    fn cluster(ours: &Settings, running: [&str; 3], stored: &[&str]) -> Observed {
        let (mut seen, born) = certified(ours);
        record(&mut seen).data = Data::Member { role: Role::Server, cluster: born.cluster_id.clone() };
        record(&mut seen).served = true;
        seen.k3s.members = Known::Yes((1..=3).map(etcd_voter).collect());
        seen.k3s.server_data = Known::Yes(());
        (seen.k3s.voter, seen.k3s.api, seen.k3s.ready) =
            (Known::Yes(true), Known::Yes(true), Known::Yes(true));
        for n in [2, 3] {
            let mut claim = server(n, &born, ours);
            claim.token.password = Some(running[usize::from(n) - 1].to_owned());
            hears(&mut seen, claim, ours);
        }
        heal_of(&mut seen).passwords = Some(PasswordsSeen {
            known: vec!["new".to_owned(), "old".to_owned()],
            configured: Some(running[0].to_owned()),
            running: Some(running[0].to_owned()),
            stored: Some(stored.iter().map(|id| (*id).to_owned()).collect()),
        });
        seen
    }

    fn step(seen: &Observed, ours: &Settings) -> Option<TokenStep> {
        decide(seen, ours).acts.into_iter().find_map(|act| match act {
            Act::ChangeToken { step } => Some(step),
            _ => None,
        })
    }

    #[test]
    fn a_server_switches_only_when_its_own_etcd_has_the_new_entry() {
        let ours = settings(&[]);
        let before = cluster(&ours, ["old", "new", "new"], &["old"]);
        assert_eq!(
            (to_configure(&before), step(&before, &ours)),
            (Some("old"), Some(TokenStep::AddPassword))
        );
        assert_eq!(to_configure(&cluster(&ours, ["old"; 3], &["old", "new"])), Some("new"));
    }

    #[test]
    fn a_server_that_has_switched_does_not_go_back_while_its_etcd_is_down() {
        let mut seen = cluster(&settings(&[]), ["old"; 3], &[]);
        let own = heal_of(&mut seen).passwords.as_mut().unwrap();
        (own.configured, own.stored) = (Some("new".to_owned()), None);
        assert_eq!(to_configure(&seen), Some("new"));
    }

    #[test]
    fn the_old_entry_stays_until_every_server_runs_with_the_new_password() {
        let ours = settings(&[]);
        let both = |running| cluster(&ours, running, &["old", "new"]);
        assert_eq!(step(&both(["new"; 3]), &ours), Some(TokenStep::RemoveOldPasswords));
        let mut silent = both(["new"; 3]);
        view(&mut silent).peers.get_mut(&id(3)).unwrap().live = false;
        for seen in [both(["old", "new", "new"]), both(["new", "new", "old"]), silent] {
            assert_eq!(step(&seen, &ours), None);
            assert!(decide(&seen, &ours).why.iter().any(|why| why.rule == Rule::K3sPasswordsChanging));
        }
    }

    #[test]
    fn a_finished_change_is_not_reported() {
        let ours = settings(&[]);
        let plan = decide(&cluster(&ours, ["new"; 3], &["new"]), &ours);
        assert!(plan.why.iter().all(|why| why.rule != Rule::K3sPasswordsChanging), "{plan:?}");
    }

    #[test]
    fn the_new_entry_waits_for_a_change_of_the_key_for_secrets() {
        let ours = settings(&[]);
        let mut seen = cluster(&ours, ["old"; 3], &["old"]);
        view(&mut seen).peers.get_mut(&id(2)).unwrap().claim_mut().restart.keys =
            Some(crate::gossip::KeysClaim { loaded: None });
        assert_eq!(step(&seen, &ours), None);
    }

    #[test]
    fn a_newcomer_uses_the_newest_password_that_a_server_accepts() {
        let ours = settings(&[]);
        for (running, wanted) in [(["old", "old", "old"], "old"), (["old", "old", "new"], "new")] {
            let mut seen = cluster(&ours, running, &[]);
            let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
            Arc::make_mut(&mut seen.record).data = Data::Joining { role: Role::Server, cluster };
            let own = heal_of(&mut seen).passwords.as_mut().unwrap();
            (own.configured, own.running, own.stored) = (None, None, None);
            assert_eq!(to_configure(&seen), Some(wanted));
        }
    }

    #[test]
    fn a_step_towards_a_new_key_waits_unless_etcd_shows_one_entry() {
        let is_held = |stored: Option<&[&str]>| {
            let mut seen = cluster(&settings(&[]), ["new"; 3], stored.unwrap_or_default());
            heal_of(&mut seen).passwords.as_mut().unwrap().stored.take_if(|_| stored.is_none());
            waits(&seen, Operation::RotateKey).is_some()
        };
        assert_eq!([Some(&["new"][..]), Some(&["old", "new"]), None].map(is_held), [false, true, true]);
    }
}
