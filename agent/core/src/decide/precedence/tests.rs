use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::decide::since::track_since;
use crate::decide::tests::{address, alone, claim, decide, heal_of, hears, record, server, settings, view};
use crate::founding::testing::{certificate, id};
use crate::founding::{Annulment, Certificate, RestoreKind};
use crate::ledger::{Data, RememberedPeer};
use crate::types::{Known, Recovery};

struct Cluster {
    certificate: Arc<Certificate>,
    annulment: Option<Annulment>,
    recovery: Option<Recovery>,
}

impl Cluster {
    fn original() -> Self {
        Self { certificate: certificate(2), annulment: None, recovery: None }
    }

    fn restored_on(number: u8, restore: Option<RestoreKind>) -> Self {
        let ca_hash = certificate(2).ca_hash.clone();
        Self {
            certificate: Arc::new(Certificate {
                era: 2,
                ca_hash,
                ..Certificate::clone(&certificate(number))
            }),
            annulment: Some(Annulment {
                era: 1,
                cluster_id: None,
                by: id(number),
                reason: "lost".into(),
                restore,
            }),
            recovery: None,
        }
    }

    fn recovered_on(survivor: u8, number: u64) -> Self {
        let recovery = Recovery {
            number,
            cluster: certificate(2).cluster_id.clone(),
            survivor: id(survivor),
            name: format!("node{survivor}"),
            reason: "lost".into(),
            keeps: false,
            restores: None,
            signature: String::new(),
        };
        Self { recovery: Some(recovery), ..Self::original() }
    }

    fn from_file() -> Self {
        Self::restored_on(4, Some(RestoreKind::Alone))
    }

    fn server(&self, number: u8) -> Claim {
        let claim = server(number, &self.certificate, &settings(&[]));
        Claim {
            era: self.certificate.era,
            annulment: self.annulment.clone(),
            recovery: self.recovery.clone(),
            ..claim
        }
    }

    fn member(&self, role: Role) -> Observed {
        let mut seen = alone(&settings(&[]));
        let own = record(&mut seen);
        own.era = self.certificate.era;
        own.annulment.clone_from(&self.annulment);
        own.recovery.clone_from(&self.recovery);
        own.certificate = Some(Arc::clone(&self.certificate));
        own.data = Data::member(role, &self.certificate);
        own.served = true;
        seen
    }
}

/// Decides until the ledger stays as it is, and returns the last reasons.
fn settle(seen: &mut Observed) -> Vec<Why> {
    for _ in 0..10 {
        let plan = decide(seen, &settings(&[]));
        let Some(next) = &plan.commit else { return plan.why };
        *record(seen) = Record::clone(next);
    }
    panic!("the ledger is rewritten on every tick");
}

fn silence(seen: &mut Observed, number: u8, time: Duration) {
    view(seen).peers.get_mut(&id(number)).unwrap().live = false;
    let since = seen.now;
    heal_of(seen).since.silent.insert(id(number), since);
    seen.now += time;
}

fn has_alarm(said: &[Why]) -> bool {
    said.iter().any(|why| why.has_any_rule(&[Rule::TwoClusters, Rule::AnnulmentRefused]))
}

#[test]
fn both_sides_agree_on_the_cluster_that_counts_and_raise_the_alarm() {
    let ours = settings(&[]);
    let (first, second) = (Cluster::from_file(), Cluster::restored_on(5, Some(RestoreKind::Alone)));
    let (lower, higher) = if first.certificate.cluster_id < second.certificate.cluster_id {
        (first, second)
    } else {
        (second, first)
    };
    let rows = [
        ("a file", Cluster::from_file(), Cluster::original()),
        ("a bucket, by a person or with a cloud's proof", Cluster::restored_on(4, None), Cluster::original()),
        ("an unconfirmed loss", Cluster::original(), Cluster::restored_on(4, Some(RestoreKind::OnSilence))),
        ("two restores", lower, higher),
    ];

    for (what, winner, loser) in &rows {
        for (own, other, is_loser) in [(winner, loser, false), (loser, winner, true)] {
            let mut seen = own.member(Role::Server);
            hears(&mut seen, other.server(6), &ours);
            assert_eq!(is_outranked(&seen.record, &seen.peers), is_loser, "{what}");
            assert!(has_alarm(&settle(&mut seen)), "{what}");
            assert_eq!(seen.record.certificate.as_ref(), Some(&own.certificate), "{what}");
            assert_eq!(seen.record.prevailing.is_some(), is_loser, "{what}");

            silence(&mut seen, 6, ours.healing.grace);
            let said = settle(&mut seen);
            assert!(!has_alarm(&said) && !is_outranked(&seen.record, &seen.peers), "{what}: {said:?}");
        }
    }
}

#[test]
fn the_later_recovery_counts_in_a_split_even_while_it_reboots() {
    let ours = settings(&[]);
    let (lower, higher) = if id(5) < id(6) { (5, 6) } else { (6, 5) };
    let rows = [
        ("the lost servers return", Cluster::recovered_on(6, 1), Cluster::original()),
        ("a person keeps the other half", Cluster::recovered_on(higher, 2), Cluster::recovered_on(lower, 1)),
        ("two survivors", Cluster::recovered_on(lower, 1), Cluster::recovered_on(higher, 1)),
    ];

    for (what, winner, loser) in &rows {
        for (own, other, is_loser) in [(winner, loser, false), (loser, winner, true)] {
            let mut seen = own.member(Role::Server);
            seen.k3s.voter = Known::Yes(true);
            seen.k3s.server_data = Known::Yes(());
            seen.k3s.disk_ca = Known::Yes(own.certificate.ca_hash.clone());
            let peer = if other.recovery.as_ref().is_some_and(|one| one.survivor == id(5)) { 5 } else { 6 };
            let voter = RememberedPeer {
                name: format!("node{peer}"),
                address: (address(peer), 7846).into(),
                voter: true,
            };
            record(&mut seen).peers.insert(id(peer), voter);
            hears(&mut seen, other.server(peer), &ours);
            settle(&mut seen);
            silence(&mut seen, peer, ours.healing.grace / 2);
            settle(&mut seen);
            assert_eq!(is_outranked(&seen.record, &seen.peers), is_loser, "{what}");

            record(&mut seen).recovery = Cluster::recovered_on(1, 3).recovery;
            assert!(!is_outranked(&seen.record, &seen.peers), "{what}");
        }
    }
}

#[test]
fn an_empty_cluster_outranks_nobody() {
    let mut empty = Cluster::from_file();
    Arc::make_mut(&mut empty.certificate).ca_hash = certificate(4).ca_hash.clone();

    assert_eq!(
        compare(&Cluster::original().member(Role::Server).record, &empty.server(4)),
        Precedence::Unrelated
    );
}

#[test]
fn the_original_stays_outranked_through_a_reboot_on_either_side_but_not_through_a_reset() {
    let ours = settings(&[]);
    let mut seen = Cluster::original().member(Role::Server);
    hears(&mut seen, Cluster::from_file().server(4), &ours);
    settle(&mut seen);
    silence(&mut seen, 4, ours.healing.grace / 2);
    settle(&mut seen);
    assert!(is_outranked(&seen.record, &seen.peers));
    let floating = Settings { floating_address: Some(address(100)), ..ours.clone() };
    assert!(warn(&seen, &floating).is_some_and(|why| why.next.contains("takes the address once")));

    let mut rebooted = seen.clone();
    view(&mut rebooted).peers.clear();
    rebooted.watch.muster_started_at = rebooted.now;
    settle(&mut rebooted);
    assert!(is_outranked(&rebooted.record, &rebooted.peers));

    hears(&mut seen, Claim { address: address(4), ..claim(7, &ours) }, &ours);
    settle(&mut seen);
    assert!(!is_outranked(&seen.record, &seen.peers));
}

#[test]
fn a_copy_that_the_original_has_never_met_leaves_no_trace() {
    let mut seen = Cluster::original().member(Role::Server);
    hears(&mut seen, Cluster::from_file().server(4), &settings(&[]));
    silence(&mut seen, 4, Duration::ZERO);

    assert!(!has_alarm(&settle(&mut seen)) && !is_outranked(&seen.record, &seen.peers));
}

#[test]
fn an_agent_returns_to_the_original_at_once_after_a_drill_and_after_the_grace_if_both_clusters_have_run() {
    let ours = settings(&[]);
    let (original, copy) = (Cluster::original(), Cluster::from_file());
    for (have_met, silent_for, returns) in [
        (false, Duration::ZERO, true),
        (true, ours.healing.grace / 2, false),
        (true, ours.healing.grace, true),
    ] {
        let mut seen = copy.member(Role::Agent);
        seen.k3s.agent_data = Known::Yes(());
        seen.ca_checks.insert(address(2), Known::Yes(original.certificate.ca_hash.clone()));
        hears(&mut seen, copy.server(4), &ours);
        if have_met {
            hears(&mut seen, original.server(2), &ours);
        }
        settle(&mut seen);
        silence(&mut seen, 4, silent_for);
        hears(&mut seen, original.server(2), &ours);
        let said = settle(&mut seen);

        let expected = if returns { &original } else { &copy };
        assert_eq!(
            seen.record.data,
            Data::member(Role::Agent, &expected.certificate),
            "{have_met} {silent_for:?}"
        );
        assert_eq!(
            (seen.record.era, &seen.record.annulment),
            (expected.certificate.era, &expected.annulment)
        );
        assert_eq!(has_alarm(&said), !returns, "{said:?}");
    }
}

const NOON: i64 = 1_800_000_000;

/// A server that holds this cluster's data, and gossips with one of another cluster.
struct Server {
    seen: Observed,
    claim: Claim,
}

impl Server {
    fn of(cluster: &Cluster, number: u8) -> Self {
        Self { seen: cluster.member(Role::Server), claim: cluster.server(number) }
    }

    /// Lets a minute pass, in which the timers run as in the control loop.
    fn serve(&mut self, now_unix: i64) {
        for _ in 0..60 {
            let (now, seen) = (self.seen.now, &mut self.seen);
            let prevails = !is_outranked(&seen.record, &seen.peers);
            let yields = yields_after_restore(&seen.record);
            seen.now_unix = now_unix;
            let heal = heal_of(seen);
            track_since(&mut heal.since.prevailing, now, prevails);
            track_since(&mut heal.since.yielding, now, yields);
            settle(seen);
            seen.now += Duration::from_secs(1);
        }
    }

    fn reboot(&mut self) {
        record(&mut self.seen).generation += 1;
        heal_of(&mut self.seen).since = Default::default();
    }

    fn hear(&mut self, other: &Self) {
        let claim = Claim { last_use: other.seen.record.last_use(), ..other.claim.clone() };
        hears(&mut self.seen, claim, &settings(&[]));
    }

    fn is_outranked(&self) -> bool {
        is_outranked(&self.seen.record, &self.seen.peers)
    }

    fn read_advice(&mut self) -> String {
        settle(&mut self.seen).iter().map(|why| why.next.to_string()).collect()
    }
}

fn expect_winner(winner: &mut Server, loser: &mut Server) {
    for _ in 0..2 {
        winner.hear(loser);
        loser.hear(winner);
        assert!(loser.is_outranked() && !winner.is_outranked());
        winner.serve(NOON);
        loser.serve(NOON);
    }
}

#[test]
fn a_cluster_that_boots_yields_to_the_serving_one_whatever_the_clocks_say_and_also_after_reboots() {
    for kind in [Some(RestoreKind::Alone), Some(RestoreKind::OnSilence), None] {
        let (original, restored) = (Cluster::original(), Cluster::restored_on(4, kind));
        for (serving, booting) in [(&original, &restored), (&restored, &original)] {
            let (mut serving, mut booting) = (Server::of(serving, 5), Server::of(booting, 6));
            booting.serve(NOON + 1_000);
            booting.reboot();
            serving.serve(NOON);
            expect_winner(&mut serving, &mut booting);

            serving.reboot();
            expect_winner(&mut serving, &mut booting);
            booting.reboot();
            expect_winner(&mut serving, &mut booting);
        }
    }
}

#[test]
fn the_advice_on_both_sides_keeps_the_original_if_an_old_copy_boots() {
    let (mut original, mut copy) =
        (Server::of(&Cluster::original(), 5), Server::of(&Cluster::from_file(), 4));
    original.serve(NOON);
    expect_winner(&mut original, &mut copy);

    let said = original.read_advice();
    assert!(said.contains("keep this cluster") && !said.contains("muster fold"), "{said}");
    assert!(copy.read_advice().contains("keep the original"));
}

#[test]
fn of_two_clusters_that_boot_together_the_one_that_was_used_last_prevails_even_if_it_is_slower() {
    let (original, restored) = (Cluster::original(), Cluster::from_file());
    for (earlier, later) in [(&original, &restored), (&restored, &original)] {
        let (mut earlier, mut later) = (Server::of(earlier, 5), Server::of(later, 6));
        earlier.serve(NOON - 2_000);
        later.serve(NOON - 1_000);
        earlier.reboot();
        later.reboot();

        later.claim.api = Some(false);
        earlier.hear(&later);
        earlier.serve(NOON);
        later.claim.api = Some(true);
        expect_winner(&mut later, &mut earlier);
    }
}

#[test]
fn after_a_partition_a_restore_prevails_unless_it_has_only_presumed_the_loss() {
    let original = Cluster::original();
    let (ordered, presumed) = (Cluster::from_file(), Cluster::restored_on(4, Some(RestoreKind::OnSilence)));
    for (winner, loser) in [(&ordered, &original), (&original, &presumed)] {
        let (mut winner, mut loser) = (Server::of(winner, 5), Server::of(loser, 6));
        winner.serve(NOON - 2_000);
        loser.serve(NOON - 1_000);
        expect_winner(&mut winner, &mut loser);

        winner.reboot();
        expect_winner(&mut winner, &mut loser);
    }
}

#[test]
fn a_cluster_that_finds_its_address_taken_is_not_in_use_while_gossip_looks_for_the_holder() {
    let mut original = Server::of(&Cluster::original(), 5);
    let mut copy = Server::of(&Cluster::from_file(), 4);
    original.serve(NOON);
    copy.seen.condition.address_holder = Some([2, 0, 0, 0, 0, 5]);
    copy.serve(NOON);

    expect_winner(&mut original, &mut copy);
}

#[test]
fn the_winner_after_a_partition_stays_the_winner_if_it_reboots_as_soon_as_they_have_met() {
    let mut original = Server::of(&Cluster::original(), 5);
    let mut restored = Server::of(&Cluster::from_file(), 4);
    original.serve(NOON);
    restored.serve(NOON);
    original.hear(&restored);
    settle(&mut original.seen);

    silence(&mut original.seen, 4, Duration::ZERO);
    original.serve(NOON);
    restored.reboot();
    expect_winner(&mut restored, &mut original);
}
