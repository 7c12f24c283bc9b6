//! Plans for a machine that knows no cluster: it finds peers, votes, and may create the cluster. `rule.rs` decides
//! the Paxos vote, and this file turns its moves into writes of the ledger and into acts. A nominee is the machine
//! whose attempt is under way. It runs a provisional cluster, which is empty or restored from a backup.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::{
    ElectionInputs, LiveCheck, LocalNode, Move, PeerNode, api, fenced, founders, judge, restore, trust,
};
use crate::config::Settings;
use crate::decide::observed::Observed;
use crate::decide::plan::{
    Act, FAST_TICK, K3sWanted, MOVED_ASIDE, Plan, WAITING_TICK, commits, plan_discard_data,
    store_certificate, waits,
};
use crate::decide::{database, loss};
use crate::founding::{Permission, PermissionClaim, Proposal};
use crate::gossip::Role;
use crate::k3s::K3sFault;
use crate::ledger::{Data, Record};
use crate::types::{CaHash, Known, Phase, Rule, Why};

const LACKS_VOTERS: [Rule; 3] = [Rule::WaitingForFounders, Rule::WaitingForPromises, Rule::WaitingForVotes];

/// How many times a nominee may discard a provisional cluster that cannot work, and start over.
const MAX_DISCARDS: u64 = 3;

/// The results of fetching `/cacerts`, by address.
struct FetchedCas<'a>(&'a BTreeMap<IpAddr, Known<CaHash>>);

impl LiveCheck for FetchedCas<'_> {
    fn served_ca(&self, address: IpAddr) -> Known<CaHash> {
        match self.0.get(&address) {
            Some(Known::Yes(ca)) => Known::Yes(ca.clone()),
            // A failed probe counts as "no CA": it earns no vote, but as "unknown" it would keep a nominee
            // asking forever. Safety does not depend on this.
            Some(Known::Absent | Known::Unknown(_)) => Known::Absent,
            None => Known::unknown(address.to_string(), "not asked yet"),
        }
    }
}

pub(in crate::decide) fn decide(seen: &Observed, settings: &Settings) -> Plan {
    // Keep a provisional cluster running in any state of the vote. This also resumes it after a crash.
    let provisional_steps = keep_provisional(seen, settings);
    // `fenced` has a plan only if something forbids this machine to vote.
    let mut plan = fenced::decide(seen, settings).unwrap_or_else(|| run_election(seen, settings));
    if plan.commit.is_none() && plan.phase != Phase::Parked {
        plan.acts.extend(provisional_steps);
    }
    // An unknown cluster answers at the API's address. It may be only a nominee's, so fetch their CAs to compare.
    if plan.phase == Phase::Seeking && api::shows_other_cluster(seen) {
        plan.acts.extend(api::request_nominee_cas(seen));
    }
    // A lone machine waits for a peer first, but also reports at once if it lacks the permission to begin.
    let has_no_peer = plan.why.first().is_some_and(|why| why.rule == Rule::NoPeerAnswers);
    let lacks_permission = || permission_claim(seen, settings, &seen.record).closed;
    if has_no_peer && lacks_permission() {
        plan.why.extend(permission(seen, settings).why());
    }
    plan.why.extend(report_opened_founding(seen, settings));
    plan.why.extend(warn_of_large_group(seen, settings));
    if matches!(seen.record.data, Data::Provisional { .. }) {
        plan.wake = plan.wake.min(FAST_TICK);
        explain_provisional(seen, settings, &mut plan);
    }
    plan
}

/// Reports that an operator has allowed a founding, although the token permits one only on certain days.
fn report_opened_founding(seen: &Observed, settings: &Settings) -> Option<Why> {
    if settings.founding_days.is_some()
        && let Some(name) = seen.founding_allowed_on()
    {
        let request = seen.permission.open_request.as_ref();
        let reason = request.map_or_else(String::new, |request| format!(": {}", request.reason));
        let detail = format!("somebody allowed one new cluster on {name}{reason}");
        let next = "this ends by itself after an hour, or when there is a cluster";
        return Some(Why::new(Rule::FoundingOpened, detail, next));
    }
    None
}

/// Adds the state of the provisional cluster to the plan's reasons. k3s's own reasons come early only while the
/// machine waits for k3s.
fn explain_provisional(seen: &Observed, settings: &Settings, plan: &mut Plan) {
    let waits_for_k3s = plan.phase == Phase::Founding;
    let election_reasons = std::mem::take(&mut plan.why);

    plan.why.extend(database::find_blocker(seen));
    if waits_for_k3s {
        plan.why.extend(seen.k3s.reasons());
    }
    plan.why.extend(restore::progress(seen, settings));
    plan.why.extend(election_reasons);
    if !waits_for_k3s {
        plan.why.extend(seen.k3s.reasons());
    }
}

/// Runs the founding algorithm, and turns its moves into a plan.
fn run_election(seen: &Observed, settings: &Settings) -> Plan {
    let clean_up = database::release_founding_right(seen)
        .or_else(|| discard_unstartable_cluster(seen))
        .or_else(|| discard_emptied_cluster(seen))
        .or_else(|| restore::change_backup(seen, settings));
    if let Some(plan) = clean_up {
        return plan;
    }

    let own = describe_own_node(seen, settings);
    let others = describe_voting_peers(seen, settings);
    let inputs = collect_inputs(seen, settings);
    let judgement = judge(&own, &others, &inputs, &FetchedCas(&seen.ca_checks));

    // `waits` needs one reason, which is replaced at once.
    let placeholder = Why::with_rule_name("", "", "");
    let mut plan = waits(judgement.phase, placeholder, WAITING_TICK);
    plan.why = explain_election(seen, settings, judgement.why);
    apply_moves(seen, settings, &own, &inputs.permission, judgement.moves, plan)
}

/// Adds the moves to the waiting `plan`. The first move that changes the ledger ends the tick, and later ones are
/// dropped.
fn apply_moves(
    seen: &Observed,
    settings: &Settings,
    own: &LocalNode,
    permission: &Permission,
    moves: Vec<Move>,
    mut plan: Plan,
) -> Plan {
    for step in moves {
        let mut next = Record::clone(&seen.record);
        match step {
            Move::FetchCa(address) => {
                plan.acts.push(Act::Check { address });
                plan.wake = FAST_TICK;
                continue;
            }
            Move::StartProvisional => return begin_provisional(seen, settings, permission, plan),
            Move::Store(certificate) => return store_certificate(seen, certificate),
            Move::RecordVoters(new_voters) => {
                // `heard` is every voter seen so far. With a list of founders, it is valid only under the
                // parameters whose hash is in `heard_under`.
                next.heard = own.seen_voters.iter().cloned().chain(new_voters).collect();
                let has_founder_list = !settings.listed_founders.is_empty();
                next.heard_under = has_founder_list.then(|| seen.shared_parameters.hash.clone());
            }
            Move::Promise(ballot) => next.register.promised = Some(ballot),
            Move::Accept(accepted) => {
                next.register.promised = Some(accepted.ballot.clone());
                next.register.accepted = Some(accepted);
            }
            Move::Nominate(ballot) => {
                next.ballot_counter = ballot.counter;
                next.register.promised = Some(ballot.clone());
                next.proposal = Some(Proposal { ballot, certificate: None });
            }
            Move::Propose(certificate) => {
                let certificate = restore::repeat_proposal(seen, certificate, &mut next);
                if let Some(proposal) = &mut next.proposal {
                    proposal.certificate = Some(certificate);
                }
            }
            Move::Withdraw => next.proposal = None,
        }
        return commit_move(&plan, next);
    }
    plan
}

/// Adds to the algorithm's reasons what it does not know: addresses, advice, and reports of a certificate.
fn explain_election(seen: &Observed, settings: &Settings, mut reasons: Vec<Why>) -> Vec<Why> {
    for why in &mut reasons {
        founders::explain(seen, settings, why);
    }
    if let Some(report) = trust::explain_unconfirmed(seen, settings) {
        // A peer reports a certificate that too few confirm. If that cluster exists, its machines vote no more, so
        // the report is the real cause of a lack of voters, and comes first.
        if reasons.first().is_some_and(|why| why.has_any_rule(&LACKS_VOTERS)) {
            reasons.insert(0, report);
        } else {
            reasons.push(report);
        }
    }
    reasons
}

/// Records in the ledger that this machine runs a provisional cluster, which `keep_provisional` then starts. If that
/// is recorded already, or not allowed, the result is the waiting `plan`.
fn begin_provisional(seen: &Observed, settings: &Settings, permission: &Permission, mut plan: Plan) -> Plan {
    let record = &seen.record;
    plan.wake = FAST_TICK;
    let Some(proposal) = &record.proposal else { return plan };
    if matches!(record.data, Data::Provisional { .. }) {
        return plan;
    }
    // Create a cluster only in a directory that is known to be empty.
    if let Some(why) = find_existing_data(seen) {
        plan.why.insert(0, why);
        return plan;
    }
    if let Some(database_plan) = database::acquire_founding_right(seen) {
        return database_plan;
    }
    let restores = restore::find_backup_to_restore(seen, settings);
    // This machine may have entered the vote for a restore that is no longer due. It must not create an empty cluster
    // instead, while the store may know an earlier one.
    if restores.is_none() && permission.is_refused_by_store() {
        plan.why.splice(0..0, permission.why());
        return plan;
    }

    let data = Data::Provisional { ballot: proposal.ballot.clone(), restores };
    commit_move(&plan, Record { data, ..Record::clone(record) })
}

/// A plan that writes `next` to the ledger, with the phase and the first reason of `plan`.
fn commit_move(plan: &Plan, next: Record) -> Plan {
    let why = plan.why.first().cloned().unwrap_or_else(|| Why::new(Rule::Founding, "", ""));
    commits(plan.phase, why, next)
}

/// Discards a provisional cluster that lost power before k3s had saved its keys, because it can never start. That
/// is safe: it was never ready, so it was never proposed, and nobody has voted for it.
fn discard_unstartable_cluster(seen: &Observed) -> Option<Plan> {
    let record = &seen.record;
    let is_unproposed = record.proposal.as_ref().is_some_and(|proposal| proposal.certificate.is_none())
        && record.register.accepted.is_none()
        && matches!(record.data, Data::Provisional { restores: None, .. });
    // If etcd had not even written its database, k3s fails before it looks for its keys.
    let lacks_keys = |fault: &K3sFault| {
        matches!(fault, K3sFault::Logged(rule, line)
            if *rule == Rule::K3sNoBootstrapData || line.contains("failed to reconcile with local datastore"))
    };
    let cannot_start = seen.k3s.faults.iter().any(lacks_keys) && seen.heal.own.wal.yes().is_some();
    let reason = "its new cluster cannot start, and no machine has approved it";
    (is_unproposed && cannot_start && record.discarded < MAX_DISCARDS)
        .then(|| plan_discard_data(record, Rule::Discarding, reason.to_owned(), MOVED_ASIDE))
}

/// Discards the empty cluster that k3s creates after losing the restored data, so that this machine restores
/// again. Nobody would approve the empty cluster, and no other machine may restore the backup any more.
fn discard_emptied_cluster(seen: &Observed) -> Option<Plan> {
    let record = &seen.record;
    let restored = record.restored.as_ref().filter(|restored| restored.era == record.era)?;
    let is_restore = matches!(record.data, Data::Provisional { restores: Some(_), .. });
    let is_another_cluster = durable_ca(seen).is_some_and(|ca| *ca != restored.ca_hash);
    if !is_restore || !is_another_cluster || record.discarded >= MAX_DISCARDS {
        return None;
    }

    let reason = "k3s no longer has the cluster that this machine has restored";
    let withdrawn = Record { proposal: None, ..Record::clone(record) };
    Some(plan_discard_data(&withdrawn, Rule::Discarding, reason.to_owned(), MOVED_ASIDE))
}

fn describe_own_node(seen: &Observed, settings: &Settings) -> LocalNode {
    let record = &seen.record;
    let provisional = match (&record.data, durable_ca(seen)) {
        // Peers vote for a cluster once its CA is published. So publish a restored cluster's CA only when this
        // machine's lock in the store is final ("sealed"), and no other machine can restore the backup.
        (Data::Provisional { restores, .. }, Some(ca)) if restores.is_none() || seen.restore.sealed => {
            Known::Yes(ca.clone())
        }
        (Data::Provisional { .. }, _) => {
            Known::unknown("the provisional cluster", "its API is not ready yet")
        }
        _ => Known::Absent,
    };
    LocalNode {
        id: seen.node.id.clone(),
        name: seen.node.name.clone(),
        address: seen.node.address,
        era: record.era,
        register: record.register.clone(),
        proposal: record.proposal.clone(),
        ballot_counter: record.ballot_counter,
        seen_voters: founders::counted_voters(seen, settings),
        provisional_ca: provisional,
    }
}

/// The CA of the local cluster, once the cluster would survive a power cut. k3s saves its keys in the datastore only
/// while its API starts, and can never start again without them.
fn durable_ca(seen: &Observed) -> Option<&CaHash> {
    let ca = seen.k3s.disk_ca.yes().filter(|disk| seen.k3s.served_ca.yes() == Some(disk))?;

    let is_saved = match &seen.database {
        // No external database. With etcd, a k3s that serves has saved its keys.
        Known::Absent => true,
        Known::Yes(database) => database::is_saved(database),
        Known::Unknown(_) => false,
    };
    (seen.k3s.serves() && is_saved).then_some(ca)
}

/// Why no cluster may be created in k3s's data directory.
fn find_existing_data(seen: &Observed) -> Option<Why> {
    let data = [(&seen.k3s.server_data, "server"), (&seen.k3s.agent_data, "agent")];
    let (found, role) = data.into_iter().find(|(found, _)| !found.is_absent())?;
    let detail = match found {
        Known::Unknown(unread) => {
            format!("Muster cannot tell whether this machine has data of a k3s {role}: {unread}")
        }
        _ => format!("this machine has data of a k3s {role}, and a cluster may depend on it"),
    };
    let next = "no cluster is created here, and nothing is changed. This machine joins when another one has \
                created a cluster. Only if nobody needs the data any more, make it a new node: muster reset";
    Some(Why::new(Rule::DataNotEmpty, detail, next))
}

/// Whether this node may start a founding. An operator's request counts on every machine that receives it, so
/// one request is enough.
fn permission(seen: &Observed, settings: &Settings) -> Permission {
    // An operator's request, or a backup to restore, lifts the restrictions.
    let is_exempt = seen.founding_allowed_on().is_some()
        || seen.record.restores.is_some()
        || restore::find_automatic_backup(seen, settings).is_some();
    let permission =
        Permission::of(settings.founding_days, &seen.permission.today, is_exempt, &seen.permission.store);

    // A heartbeat in the store shows an earlier cluster. Create no empty one unless that cluster is shown to be lost.
    if !is_exempt
        && permission == Permission::Open
        && loss::heartbeat(seen).is_some()
        && let Err(doubt) = loss::check_loss(seen, settings)
    {
        return Permission::ClusterInStore { cause: doubt.to_string() };
    }
    permission
}

/// What this machine gossips about its permission to create a cluster. It is empty once a cluster is known.
pub(crate) fn permission_claim(seen: &Observed, settings: &Settings, record: &Record) -> PermissionClaim {
    if record.certificate.is_some() {
        return PermissionClaim::default();
    }
    let request = seen.permission.open_request.as_ref().filter(|request| request.era == record.era);
    PermissionClaim {
        closed: record.register.promised.is_none() && permission(seen, settings) != Permission::Open,
        opened: request.is_some(),
        deliberate: record.restores_deliberately(),
        alone: record.restores_alone(),
        copy: request.is_some_and(|request| request.is_copy),
    }
}

fn describe_voting_peers(seen: &Observed, settings: &Settings) -> Vec<PeerNode> {
    if seen.record.restores_alone() {
        return Vec::new();
    }
    // A peer that polls instead of gossiping does not vote. Neither does a peer that reports a certificate: its
    // report alone must not get it saved in the ledger as a voter.
    let voting =
        seen.peers.peers.values().filter(|peer| !peer.is_polling && peer.claim.certificate.is_none());
    voting.map(|peer| describe_peer(peer, settings)).collect()
}

fn describe_peer(peer: &crate::gossip::Peer, settings: &Settings) -> PeerNode {
    let claim = &peer.claim;
    let votes = settings.gives_vote(claim.address);
    PeerNode {
        id: claim.owner.clone(),
        name: claim.name.clone(),
        live: peer.live,
        eligible: claim.eligible && !claim.permission.closed && votes,
        is_not_in_founders: !votes,
        is_over_voter_limit: peer.live && claim.why == Rule::TooManyFounders,
        era: claim.era,
        parameters: claim.parameters.clone(),
        register: claim.register.clone(),
        proposal: claim.proposal.clone(),
        fitness: claim.fitness.class,
        zone: claim.zone.clone(),
    }
}

fn collect_inputs(seen: &Observed, settings: &Settings) -> ElectionInputs {
    let is_restore = restore::find_backup_to_restore(seen, settings).is_some();

    ElectionInputs {
        votes_needed: if seen.record.restores_alone() { 1 } else { settings.founders },
        servers: settings.servers,
        parameters: seen.shared_parameters.hash.clone(),
        fitness: seen.node.fitness,
        zone: seen.zone(settings).to_owned(),
        settled_for: seen.age(seen.watch.peers_stable_since),
        settle_period: Duration::from_millis(settings.timing.settle_ms),
        nominee_watched_for: seen.age(seen.watch.nominee_since),
        nominee_timeout: choose_nominee_timeout(seen, settings),
        may_retry: seen.now >= seen.watch.retry_at,
        permission: permission(seen, settings),
        is_voter_limit_lifted: is_restore && restore::has_exclusive_marker(seen, settings),
        restorer: if is_restore { restore::find_sealed_restorer(seen) } else { None },
        fresh_cluster_id: seen.fresh_cluster_id.clone(),
    }
}

/// How long a nominee may take. In a restore the time grows with each ballot (attempt), because a large backup may
/// take every machine longer than configured, and the machines would then interrupt each other forever.
fn choose_nominee_timeout(seen: &Observed, settings: &Settings) -> Duration {
    const MAX_PERIODS: u64 = 30;

    let periods = match &seen.record.register.promised {
        Some(ballot) if restore::find_backup_to_restore(seen, settings).is_some() => {
            ballot.counter.clamp(1, MAX_PERIODS)
        }
        _ => 1,
    };
    Duration::from_millis(settings.timing.nominee_patience_ms * periods)
}

/// Warns that the autoscaling group may grow to more voters than the election is safe for. It blocks nothing,
/// because the election stops by itself once the ledger has counted too many voters.
fn warn_of_large_group(seen: &Observed, settings: &Settings) -> Option<Why> {
    let max = usize::try_from(seen.discovery.group_max?).ok()?;
    let max_voters = crate::founding::quorum::voter_limit_for(settings.founders);
    let is_at_risk =
        max > max_voters && settings.listed_founders.is_empty() && settings.may_found(seen.node.address);
    if !is_at_risk || restore::find_backup_to_restore(seen, settings).is_some() {
        return None;
    }
    let detail = format!(
        "this machine's group may have {max} machines, and founders = {} is safe for {max_voters} at most",
        settings.founders
    );
    let next = format!("set founders = {} on every machine, or lower the group's largest size", max / 2 + 1);
    Some(Why::new(Rule::GroupExceedsFounders, detail, next))
}

/// The acts that restore a provisional cluster or keep it running. It is stopped if another machine restores instead.
fn keep_provisional(seen: &Observed, settings: &Settings) -> Vec<Act> {
    if !matches!(seen.record.data, Data::Provisional { .. }) {
        return Vec::new();
    }
    if let Some(steps) = restore::steps(seen, settings) {
        return steps;
    }
    if restore::is_superseded(seen) {
        return if seen.runs(Role::Server) { vec![Act::Stop { role: Role::Server }] } else { Vec::new() };
    }
    let mut steps = vec![Act::Configure { wanted: K3sWanted::Provisional }];
    if database::find_start_blocker(seen).is_some() {
        return steps;
    }
    if seen.is_stopped(Role::Server) {
        steps.push(Act::Start { role: Role::Server });
    }
    if durable_ca(seen).is_some() {
        steps.extend(restore::seal(seen, settings));
    }
    steps
}

#[cfg(test)]
mod tests;
