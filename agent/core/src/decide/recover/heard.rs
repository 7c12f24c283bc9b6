//! Whether this machine accepts a recovery that peers announce in their claims. A recovery is a numbered decision
//! that one server, the survivor, continues the cluster alone. A decision with `keeps` instead keeps the survivor's
//! cluster with all its members, and voids earlier decisions. `record.recovery` is the decision accepted here.
//!
//! Anyone with the cluster token can gossip anything. So a server discards its data only if the survivor
//! signed or announces the decision, the local ledger lists that survivor as a voter, and the local etcd has
//! no quorum. A machine without server data has nothing to lose, and follows the voters.

use std::cmp::Reverse;

use super::ResetSeen;
use crate::decide::heal::quorum::has_member;
use crate::decide::observed::Observed;
use crate::decide::plan::{Plan, STEADY_TICK, WAITING_TICK, commits, waits};
use crate::decide::precedence::compare;
use crate::decide::rules::RuleResult;
use crate::decide::view::is_server;
use crate::founding::{Certificate, Precedence};
use crate::gossip::recovery_signature::is_signed;
use crate::gossip::{Claim, Role};
use crate::ledger::{Data, Record, RecoveryStep};
use crate::types::recovery::recovery_number;
use crate::types::{Known, Phase, Recovery, Rule, Unread, Why};

/// A number this high must be forged. Accepting it could leave no number for a real decision.
const MAX_RECOVERY_NUMBER: u64 = 1 << 32;

struct Announced<'a> {
    recovery: &'a Recovery,
    /// Each announcer's claim, and whether the announcer is live.
    announcers: Vec<(&'a Claim, bool)>,
}

/// Other machines' decisions about this cluster that this node has not accepted, highest number first.
fn list_announced<'a>(seen: &'a Observed, certificate: &'a Certificate) -> Vec<Announced<'a>> {
    let accepted = seen.record.recovery.as_ref();
    let mut found: Vec<Announced<'a>> = Vec::new();
    // After `muster fold --into SERVER`, a machine listens only to that server.
    let is_relevant =
        |claim: &Claim| claim.is_in_cluster(&certificate.cluster_id) && seen.may_join_through(claim);
    for (claim, live) in seen.claims() {
        let Some(recovery) = &claim.recovery else { continue };
        let is_valid = recovery.cluster == certificate.cluster_id && recovery.number < MAX_RECOVERY_NUMBER;
        // Numbers begin at 1. A different decision with the accepted number is a rival, so it is news, too.
        let is_news = recovery.number >= recovery_number(accepted).max(1)
            && accepted.is_none_or(|accepted| !accepted.is_same_decision(recovery));
        if !is_relevant(claim) || !is_valid || !is_news {
            continue;
        }
        match found.iter_mut().find(|announced| announced.recovery.is_same_decision(recovery)) {
            Some(announced) => {
                // Prefer a signed copy: older versions of Muster drop the signature when they pass it on.
                if announced.recovery.signature.is_empty() {
                    announced.recovery = recovery;
                }
                announced.announcers.push((claim, live));
            }
            None => found.push(Announced { recovery, announcers: vec![(claim, live)] }),
        }
    }
    found.sort_by_key(|announced| std::cmp::Reverse(announced.recovery.number));
    found
}

/// The highest number of any decision about this cluster.
pub(in crate::decide) fn highest_recovery_number(seen: &Observed, certificate: &Certificate) -> u64 {
    let heard = list_announced(seen, certificate).first().map_or(0, |announced| announced.recovery.number);
    heard.max(recovery_number(seen.record.recovery.as_ref()))
}

/// The highest announced decision, if it is later than the accepted one and so conflicts with this server's cluster.
pub(in crate::decide) fn find_conflicting_recovery<'a>(
    seen: &'a Observed,
    certificate: &'a Certificate,
) -> Option<&'a Recovery> {
    let accepted_number = recovery_number(seen.record.recovery.as_ref());
    list_announced(seen, certificate)
        .first()
        .map(|announced| announced.recovery)
        .filter(|heard| heard.number > accepted_number)
}

fn voting_servers<'a>(seen: &'a Observed, certificate: &'a Certificate) -> impl Iterator<Item = &'a Claim> {
    seen.live_in(certificate).filter(|claim| claim.votes())
}

/// A machine without server data may have accepted a decision while no server voted. It drops the decision if
/// the voters do not know it.
fn drop_unproven_decision(seen: &Observed, certificate: &Certificate) -> Option<Plan> {
    let accepted = seen.record.recovery.as_ref()?;
    if seen.has_server_data_to_lose() {
        return None;
    }
    // A decision by a known voter is not dropped, unless it is unsigned and the survivor votes without knowing it.
    // Such a decision was made on a copy of the survivor's disk that is gone.
    let is_denial = |claim: &Claim| {
        claim.owner == accepted.survivor && recovery_number(claim.recovery.as_ref()) < accepted.number
    };
    let survivor_denies = accepted.signature.is_empty() && voting_servers(seen, certificate).any(is_denial);
    if !survivor_denies && knew_survivor_as_voter(&seen.record, certificate, accepted) {
        return None;
    }
    let best_informed_voter =
        voting_servers(seen, certificate).max_by_key(|claim| recovery_number(claim.recovery.as_ref()))?;
    let latest = best_informed_voter.recovery.as_ref();
    if recovery_number(latest) >= accepted.number {
        return None;
    }
    let detail = format!("no healthy etcd member knows of recovery {} of {}", accepted.number, accepted.name);
    let why = Why::new(Rule::RecoveryUnproven, detail, "it is dropped here");
    let record = Record { recovery: latest.cloned(), ..Record::clone(&seen.record) };
    Some(commits(unchanged_phase(seen), why, record))
}

/// Acts on the announced decisions. Returns a plan, a note on why a decision is not accepted, or `None` if there
/// is nothing to do.
pub(in crate::decide) fn judge_announced_recoveries(
    seen: &Observed,
    certificate: &Certificate,
) -> Option<RuleResult> {
    if let Some(plan) = drop_unproven_decision(seen, certificate).or_else(|| add_signature(seen, certificate))
    {
        return RuleResult::plan(plan);
    }
    let accepted = seen.record.recovery.as_ref();
    let mut trusted = Vec::new();
    let mut rejection = None;
    for announced in list_announced(seen, certificate) {
        match check_trust(seen, certificate, &announced) {
            Ok(()) => trusted.push(announced),
            // Report the first untrusted decision, but only if it would replace the accepted one.
            Err(why) if rejection.is_none() && announced.recovery.number > recovery_number(accepted) => {
                rejection = Some(RuleResult::Note(why));
            }
            Err(_) => {}
        }
    }
    let Some(highest) = trusted.first().map(|announced| announced.recovery) else { return rejection };

    // Different decisions with the highest number are rivals, and only one of them can be followed.
    let is_live = |announced: &&Announced<'_>| announced.announcers.iter().any(|(_, live)| *live);
    let decisions = trusted.iter().filter(is_live).map(|announced| announced.recovery).chain(accepted);
    let rivals: Vec<&Recovery> = decisions.filter(|decision| decision.number == highest.number).collect();
    let chosen = match rivals[..] {
        [one, other, ..] => match pick_winner(seen, certificate, &rivals) {
            Some(winner) => winner,
            None => return park_between_rivals(seen, one, other),
        },
        _ if highest.number > recovery_number(accepted) => highest,
        _ => return rejection,
    };
    if accepted.is_some_and(|accepted| accepted.is_same_decision(chosen)) {
        return rejection;
    }
    RuleResult::plan(accept_recovery(seen, chosen))
}

/// Parks this machine, because neither of two decisions with the same number wins.
fn park_between_rivals(seen: &Observed, one: &Recovery, other: &Recovery) -> Option<RuleResult> {
    // A survivor that has begun to reset etcd finishes instead. Once its cluster serves, an operator can keep that
    // cluster or give it up.
    if matches!(seen.record.data, Data::Recovering { .. }) && !is_before_etcd_reset(seen) {
        return None;
    }
    let detail = format!(
        "recovery {} names {} as the survivor ({}), and {} ({})",
        one.number, one.name, one.reason, other.name, other.reason
    );
    let next = "nothing is changed here; keep one of them: on every machine of the other, muster fold --into \
                the one that stays";
    RuleResult::plan(waits(Phase::Parked, Why::new(Rule::TwoRecoveries, detail, next), STEADY_TICK))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RecoveryStage {
    /// It is only announced: its survivor is unreachable, or has accepted another decision.
    OnlyAnnounced,
    /// Its survivor has changed nothing yet.
    Decided,
    /// Its cluster serves, or is about to.
    Serves,
}

/// Picks one of several decisions with the same number: the one whose cluster serves or, before any does, the
/// one whose survivor has the lowest identity. `None` if two clusters serve, or no survivor is live.
///
/// Two survivors never both yield: a decision only advances, and identities do not change.
fn pick_winner<'a>(
    seen: &Observed,
    certificate: &Certificate,
    rivals: &[&'a Recovery],
) -> Option<&'a Recovery> {
    let stage = |rival: &Recovery| find_stage(seen, certificate, rival);
    let best = rivals.iter().copied().min_by_key(|&rival| (Reverse(stage(rival)), &rival.survivor))?;
    let serving = rivals.iter().filter(|&&rival| stage(rival) == RecoveryStage::Serves).count();
    (serving < 2 && stage(best) != RecoveryStage::OnlyAnnounced).then_some(best)
}

/// How far a decision has come, judged by the ledger and the live machines that announce it.
fn find_stage(seen: &Observed, certificate: &Certificate, recovery: &Recovery) -> RecoveryStage {
    let record = &seen.record;
    if seen.has_server_data_to_lose()
        && record.recovery.as_ref().is_some_and(|accepted| accepted.is_same_decision(recovery))
    {
        return if is_before_etcd_reset(seen) { RecoveryStage::Decided } else { RecoveryStage::Serves };
    }
    let live = seen.live_in(certificate);
    let announcers =
        live.filter(|claim| claim.recovery.as_ref().is_some_and(|theirs| theirs.is_same_decision(recovery)));
    let stages = announcers.map(|claim| match claim.role {
        Role::Server => RecoveryStage::Serves,
        _ if claim.is_recovering() => RecoveryStage::Decided,
        _ => RecoveryStage::OnlyAnnounced,
    });
    stages.max().unwrap_or(RecoveryStage::OnlyAnnounced)
}

/// Whether this survivor has decided, and changed nothing yet.
fn is_before_etcd_reset(seen: &Observed) -> bool {
    let Data::Recovering { step, .. } = seen.record.data else { return false };
    let not_run = || seen.restore.reset == ResetSeen::NotRun;
    step == RecoveryStep::Fencing || (step == RecoveryStep::Resetting && not_run())
}

/// Adds the survivor's signature to a stored decision once a peer has it. If the survivor is lost, nothing
/// else proves the decision to a returning server.
fn add_signature(seen: &Observed, certificate: &Certificate) -> Option<Plan> {
    let accepted = seen.record.recovery.as_ref().filter(|accepted| accepted.signature.is_empty())?;
    let heard = seen.claims_in_cluster(certificate).filter_map(|(claim, _)| claim.recovery.as_ref());
    let mut same = heard.filter(|heard| heard.is_same_decision(accepted) && heard.keeps == accepted.keeps);
    let signed = same.find(|heard| is_signed(heard, &seen.record.cluster))?;
    let detail = format!("recovery {}: {} survives, and has signed that", signed.number, signed.name);
    let record = Record { recovery: Some(signed.clone()), ..Record::clone(&seen.record) };
    let why = Why::new(Rule::RecoveryHeard, detail, "kept; nothing else changes here");
    Some(commits(unchanged_phase(seen), why, record))
}

/// Checks that an announced decision can be trusted. The error says why it cannot.
fn check_trust(seen: &Observed, certificate: &Certificate, announced: &Announced<'_>) -> Result<(), Why> {
    let Announced { recovery, announcers } = announced;
    let (record, name) = (&seen.record, &recovery.name);
    let signed = is_signed(recovery, &record.cluster);
    // A claim is signed by its owner, so the survivor's own announcement needs no other signature.
    let from_survivor = announcers.iter().any(|(claim, live)| *live && claim.owner == recovery.survivor);
    let reject = |cause: &str, next: &str| {
        let speaker = announcers
            .iter()
            .max_by_key(|(_, live)| *live)
            .map_or("somebody", |(claim, _)| claim.name.as_str());
        let detail = format!(
            "{speaker} reports that {name} recovered the cluster (recovery {}). {cause}",
            recovery.number
        );
        Err(Why::new(Rule::RecoveryUnproven, detail, next.to_owned()))
    };
    if recovery.survivor == seen.node.id {
        return if signed { Ok(()) } else { reject("This server never decided that", "nothing is changed") };
    }
    let unsigned_cause = format!("{name} has neither signed nor confirmed that");
    let fold_advice =
        format!("nothing is changed; if it is true: muster fold --into {name} --yes, once {name} is ready");
    // A server whose data is gone has as little to lose as one that never had any.
    if seen.has_server_data_to_lose() && !seen.k3s.server_data.is_absent() {
        if !signed && !from_survivor {
            return reject(&unsigned_cause, &fold_advice);
        }
        if !knew_survivor_as_voter(record, certificate, recovery) {
            let cause = format!("This server never knew {name} ({}) as a voter", recovery.survivor.short());
            return reject(&cause, &fold_advice);
        }
        return Ok(());
    }
    // A machine with nothing to lose follows the voters: it trusts a decision unless a voter does not know of it.
    let servers = || voting_servers(seen, certificate);
    if let Some(server) = servers().find(|claim| recovery_number(claim.recovery.as_ref()) < recovery.number) {
        return reject(
            &format!("{} is a healthy etcd member, and does not know of it", server.name),
            "nothing is changed",
        );
    }
    if signed || from_survivor || servers().next().is_some() {
        return Ok(());
    }
    reject(&unsigned_cause, "continues when a server is a healthy etcd member")
}

fn knew_survivor_as_voter(record: &Record, certificate: &Certificate, recovery: &Recovery) -> bool {
    let (survivor, name) = (&recovery.survivor, &recovery.name);
    if record.peers.get(survivor).is_some_and(|peer| peer.voter) {
        return true;
    }
    let saved_voters = || record.peers.values().filter(|peer| peer.voter);
    let has_no_saved_voter = saved_voters().next().is_none();
    let is_first_server = certificate.founder == *survivor || certificate.first_servers.contains(survivor);
    // If the ledger knows no voters at all, only the certificate can vouch for the survivor.
    if record.voters.is_empty() {
        return is_first_server && has_no_saved_voter;
    }

    // The ledger gets the voters' names from etcd, and their identities later, so a power failure may leave a name
    // without an identity. Such a name is trusted if the survivor is one of the certificate's first servers.
    let is_name_without_identity =
        record.voters.contains_key(name) && saved_voters().all(|peer| peer.name != *name);
    // It is also trusted in an older Muster's ledger, which marks no peer as a voter, if the survivor had that name.
    let is_known_by_old_ledger =
        has_no_saved_voter && record.peers.get(survivor).is_some_and(|peer| peer.name == *name);
    is_name_without_identity && (is_first_server || is_known_by_old_ledger)
}

/// The plan for a trusted decision: save it, and discard a server's data unless that server still has a quorum.
fn accept_recovery(seen: &Observed, recovery: &Recovery) -> Plan {
    let Recovery { name, number, .. } = recovery;
    if recovery.survivor == seen.node.id {
        let detail = format!(
            "others know of recovery {number}, in which this server survived, and this disk does not: it is \
             older than that"
        );
        let next = "a disk that was rolled back; make this machine a new node: muster reset";
        return waits(Phase::Parked, Why::new(Rule::RecoveryRolledBack, detail, next), STEADY_TICK);
    }
    let is_server = is_server(&seen.record);
    if is_server && let Some(plan) = park_if_quorum(seen, recovery) {
        return plan;
    }

    let mut next = Record { recovery: Some(recovery.clone()), ..Record::clone(&seen.record) };
    if recovery.keeps {
        let detail = format!("the cluster of {name} stays, and earlier recoveries are void");
        // A survivor that has reset nothing is still a member, and must not continue and create a second
        // cluster.
        if matches!(next.data, Data::Recovering { attempt: 1, .. }) && is_before_etcd_reset(seen) {
            next.data = Data::Member { role: Role::Server, cluster: recovery.cluster.clone() };
        }
        let why = Why::new(Rule::RecoveryHeard, detail, "kept; nothing else changes here");
        return commits(unchanged_phase(seen), why, next);
    }
    next.voters.clear();
    let detail = format!("recovery {number}: {name} survives ({})", recovery.reason);
    let then = if is_server {
        // In the same write: from this moment on the gate does not let the old member start.
        next.data = Data::Discarding { reason: detail.clone() };
        "k3s is stopped, its data moved aside, not deleted, and this machine joins as a new node"
    } else {
        "kept; nothing else changes here"
    };
    commits(Phase::Joining, Why::new(Rule::RecoveryHeard, detail, then), next)
}

fn unchanged_phase(seen: &Observed) -> Phase {
    if seen.record.served { Phase::Serving } else { Phase::Joining }
}

/// The plan that parks a server whose etcd has, had or may have a quorum. Such a server keeps its data, because
/// its cluster may be in use regardless of decisions elsewhere.
fn park_if_quorum(seen: &Observed, recovery: &Recovery) -> Option<Plan> {
    // An operator who restores a backup intends to discard all later writes, everywhere.
    if recovery.restores.is_some() {
        return None;
    }
    // `kept_against` is the recovery that an earlier tick found in conflict with this server's quorum.
    let was_recorded =
        seen.record.kept_against.is_some_and(|kept| kept > recovery_number(seen.record.recovery.as_ref()));
    // The survivor's cluster stops the etcd of a removed member while k3s keeps running. So use the last
    // known state.
    let was_removed = seen.k3s.voter.is_unknown() && seen.k3s.has_fault(Rule::K3sRemoved);
    let voted_until_removal = was_removed && seen.watch.was_etcd_voter;
    // An earlier quorum does not count against an operator's choice (`keeps`) of the other cluster.
    let had_quorum = !recovery.keeps && (was_recorded || voted_until_removal);

    if !seen.k3s.votes() && !had_quorum {
        // If etcd does not answer, it may have a quorum, unless it was removed while it had none.
        let Known::Unknown(unread) = &seen.k3s.voter else { return None };
        if was_removed && !voted_until_removal {
            return None;
        }
        return Some(waits(Phase::Parked, explain_unknown_quorum(recovery, unread), WAITING_TICK));
    }
    // The cluster that is kept is this server's own.
    if recovery.keeps && has_member(seen.own_members(), &recovery.name) {
        return None;
    }

    let mut plan = waits(Phase::Parked, explain_two_clusters(seen, recovery), WAITING_TICK);
    // This finding must survive a restart of k3s or of Muster.
    if !recovery.keeps && !was_recorded {
        let record = Record { kept_against: Some(recovery.number), ..Record::clone(&seen.record) };
        plan.commit = Some(Box::new(record));
    }
    Some(plan)
}

fn explain_unknown_quorum(recovery: &Recovery, unread: &Unread) -> Why {
    let detail = format!(
        "{} recovered the cluster (recovery {}), and Muster cannot tell whether this server's etcd has a \
         quorum: {unread}",
        recovery.name, recovery.number
    );
    let next = "this server's data is kept. Continues when Muster can tell, or when k3s is stopped here: \
                systemctl stop k3s";
    Why::new(Rule::RecoveryAgainstQuorum, detail, next)
}

fn explain_two_clusters(seen: &Observed, recovery: &Recovery) -> Why {
    let Recovery { name, number, .. } = recovery;
    let own_name = seen.node.name.as_str();
    let mut members: Vec<&str> = match seen.k3s.members.yes() {
        Some(members) => members.iter().map(|member| member.node.as_str()).collect(),
        None => seen.record.voters.keys().map(String::as_str).collect(),
    };
    // This server is named first.
    members.retain(|member| *member != own_name);
    members.insert(0, own_name);

    let action = if recovery.keeps { "keeps its cluster" } else { "recovered the cluster alone" };
    let quorum = if seen.k3s.votes() { "has a quorum, too" } else { "had a quorum at the same time" };
    let detail = format!(
        "{name} {action} (recovery {number}), and this server's etcd {quorum}: there are two clusters, and \
         this one's members are {}",
        members.join(", ")
    );

    // `muster recover` refuses to keep the cluster of a server that does not vote.
    let precondition = if seen.k3s.votes() {
        ""
    } else {
        "start k3s on its other servers first. When this server has a quorum again: "
    };
    let next = format!(
        "nothing is changed here; keep one. To keep {name}'s, on every server of this one: muster fold \
         --into {name} --yes. To keep this one: {precondition}muster recover --survivor {own_name} --yes, \
         then on {name}: muster fold --into {own_name} --yes"
    );
    Why::new(Rule::RecoveryAgainstQuorum, detail, next)
}

/// Reports servers that vote outside the survivor's cluster and do not know of its recovery.
pub(in crate::decide) fn report_dispute(seen: &Observed, certificate: &Certificate) -> Option<RuleResult> {
    let recovery = seen.record.recovery.as_ref()?;
    if !seen.k3s.votes() {
        return None;
    }
    let members = seen.k3s.members.yes()?;
    let others: Vec<&str> = voting_servers(seen, certificate)
        .filter(|claim| compare(&seen.record, claim) == Precedence::Ours && !has_member(members, &claim.name))
        .map(|claim| claim.name.as_str())
        .collect();
    let first = others.first()?;
    let own_name = &seen.node.name;
    let have = if others.len() == 1 { "has" } else { "have" };
    let detail = format!(
        "{} {have} a quorum without this server, in the cluster as it was before recovery {}: there are two clusters",
        others.join(", "),
        recovery.number
    );
    let next = format!(
        "nothing is changed; keep one. To keep this one, on each of them: muster fold --into {own_name} --yes. To keep theirs, on {first}: \
         muster recover --survivor {first} --yes, then here: muster fold --into {first} --yes"
    );
    RuleResult::note(Why::new(Rule::RecoveryDisputed, detail, next))
}
