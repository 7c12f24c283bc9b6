//! Annulment: an operator abandons a cluster, which ends its era. Every machine that may still hold the
//! cluster's data is an objector, and blocks the annulment. Each Muster that is asked for an annulment, or hears
//! of one in a claim, checks for objectors.
//!
//! It is meant for one case: the founder (here, the one machine that the vote chose to create the cluster) is
//! permanently gone before anybody joined it. To "follow" an annulment is to accept it, and enter the next era.
//!
//! This file also moves an agent without servers to a restored cluster, and makes the final check before a
//! server's data is discarded.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use super::{alone, restore, trust};
use crate::config::Settings;
use crate::decide::facts::{AnnulRequest, NodeFacts};
use crate::decide::observed::Observed;
use crate::decide::plan::{Act, FAST_TICK, Plan, WAITING_TICK, acts, commits, waits};
use crate::decide::precedence::find_server;
use crate::decide::view::{has_begun_joining, has_data_in_use};
use crate::founding::{Annulment, Certificate, Precedence, Register, RestoreKind};
use crate::gossip::{Claim, Role};
use crate::ledger::{Data, Record};
use crate::types::{Known, NodeId, Phase, Rule, Why};

pub use crate::decide::facts::Objectors;

/// How long the live peers must be unchanged before this machine returns to an annulled cluster that still runs.
/// The delay lets a founder that comes back alone learn of the annulment, and give that cluster up.
const STABLE_VIEW_PERIOD: Duration = Duration::from_secs(15);

/// What is known about another machine that may object.
#[derive(Debug, Clone, PartialEq, Eq)]
struct AnnulPeer {
    id: NodeId,
    /// Its name, or its short ID if the name is unknown here.
    name: String,
    address: Option<IpAddr>,
    live: bool,
    /// Whether its last claim reported data of this cluster.
    holds_data: bool,
    /// Whether it has begun to join, so that the founder's etcd may list it.
    has_begun_joining: bool,
    /// Whether it may have become a server since it was last seen. This is false for an agent.
    may_join: bool,
    /// Whether it is an agent, which has no etcd data.
    agent: bool,
}

impl Objectors {
    pub fn is_nobody(&self) -> bool {
        self.has_no_live_data_holder() && self.silent.is_empty() && self.agents.is_empty()
    }

    /// Whether neither this machine nor a live server has data of the cluster in use. Other agents do not count.
    pub fn has_no_live_data_holder(&self) -> bool {
        !self.has_live_data_holder()
    }

    fn has_live_data_holder(&self) -> bool {
        self.own || !self.live.is_empty()
    }

    /// The command to run if the disks of all silent machines are gone; `None` while a live machine holds the
    /// data.
    pub fn format_annul_command(&self, destroyed: &BTreeSet<String>) -> Option<String> {
        if self.has_live_data_holder() {
            return None;
        }
        let names: Vec<&str> = self.silent.union(destroyed).map(String::as_str).collect();
        let flag = if names.is_empty() { String::new() } else { format!(" --destroyed {}", names.join(",")) };
        Some(format!("muster founding annul{flag}"))
    }
}

fn join_names(names: &BTreeSet<String>) -> String {
    names.iter().map(String::as_str).collect::<Vec<_>>().join(", ")
}

impl fmt::Display for Objectors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        if self.own {
            parts.push("this machine holds data of the cluster that is in use".to_owned());
        }
        for (names, one, several) in [
            (&self.live, "is live and holds data", "are live and hold data"),
            (&self.silent, "is unreachable and may hold data", "are unreachable and may hold data"),
            (&self.agents, "is a live agent", "are live agents"),
        ] {
            if !names.is_empty() {
                let state = if names.len() == 1 { one } else { several };
                parts.push(format!("{} {state} of the cluster", join_names(names)));
            }
        }
        f.write_str(&parts.join("; "))
    }
}

fn has_begun_joining_here(seen: &Observed) -> bool {
    let is_k3s_untouched = seen.k3s.has_no_data() && seen.k3s.configured_server.is_absent();
    matches!(seen.record.data, Data::Joining { .. }) && !is_k3s_untouched
}

/// The objectors to an annulment on this machine. `destroyed` names silent machines that, according to the
/// operator, will never start with their disks again.
fn find_objectors(seen: &Observed, others: &[AnnulPeer], destroyed: &BTreeSet<String>) -> Objectors {
    let record = &*seen.record;
    let me = &seen.node;
    let excused_founder = find_excused_founder(seen, others);
    let mut objectors = Objectors { own: has_own_data_in_use(seen), ..Objectors::default() };
    for other in others.iter().filter(|other| other.id != me.id) {
        if other.live {
            if other.holds_data {
                let holders = if other.agent { &mut objectors.agents } else { &mut objectors.live };
                holders.insert(other.name.clone());
            }
            continue;
        }
        let is_destroyed = destroyed.contains(&other.name) || destroyed.contains(other.id.short());
        let may_hold_data = (other.holds_data || other.may_join) && excused_founder != Some(&other.id);
        if is_destroyed || !may_hold_data {
            continue;
        }
        let was_reimaged = !is_moved_founder(other, record) && is_replaced(other, me, others);
        if !was_reimaged {
            objectors.silent.insert(other.name.clone());
        }
    }
    objectors
}

fn has_own_data_in_use(seen: &Observed) -> bool {
    let record = &*seen.record;
    let me = &seen.node;
    match &record.data {
        // A founder is a member from the start, but its data is in use only once it has served.
        Data::Member { .. } => record.served || founder(record) != Some(&me.id),
        Data::Recovering { .. } => true,
        Data::Joining { .. } => seen.k3s.votes() || seen.k3s.ready == Known::Yes(true),
        // A provisional cluster has no value before it is chosen, and no machine joins it.
        Data::None | Data::Provisional { .. } | Data::Discarding { .. } => false,
    }
}

/// A silent founder does not object if this machine took part in the founding and no machine has begun to join. That
/// is the case for which annulment exists: only the lost founder can have had data.
fn find_excused_founder<'a>(seen: &'a Observed, others: &[AnnulPeer]) -> Option<&'a NodeId> {
    let record = &*seen.record;
    let is_first_server =
        record.certificate.as_ref().is_some_and(|known| known.first_servers.contains(&seen.node.id));
    let took_part_in_founding = !record.served && (is_first_server || record.register.accepted.is_some());
    let has_anyone_begun = has_begun_joining_here(seen)
        || others.iter().any(|other| other.has_begun_joining && Some(&other.id) != founder(record));
    if took_part_in_founding && !has_anyone_begun { founder(record) } else { None }
}

/// Whether `other` is the founder, last seen under another name or address than the certificate's. That may have been
/// a copy of its disk, so a new machine in that place does not prove that the original is gone.
fn is_moved_founder(other: &AnnulPeer, record: &Record) -> bool {
    let certificate = record.certificate.as_ref().filter(|certificate| certificate.founder == other.id);
    certificate.is_some_and(|certificate| {
        other.name != certificate.founder_name || other.address != Some(certificate.founder_address)
    })
}

/// Whether another live identity has taken this one's place, which means that the machine was reimaged.
fn is_replaced(gone: &AnnulPeer, me: &NodeFacts, others: &[AnnulPeer]) -> bool {
    let is_replaced_by_me = gone.name == me.name && gone.address == Some(me.address);
    let is_replacement = |other: &AnnulPeer| {
        other.live && other.name == gone.name && other.address.is_some() && other.address == gone.address
    };
    is_replaced_by_me || others.iter().any(is_replacement)
}

/// The founder of this era's cluster, according to the certificate or this machine's own vote.
fn founder(record: &Record) -> Option<&NodeId> {
    record
        .certificate
        .as_deref()
        .or(record.register.voted_certificate())
        .map(|certificate| &certificate.founder)
}

/// Machines that are in the ledger but not in gossip. Their state is unknown.
fn list_remembered_peers(record: &Record, known: &BTreeSet<&NodeId>) -> Vec<AnnulPeer> {
    let unknown_peer = |id: &NodeId, name: &str, address: Option<IpAddr>| AnnulPeer {
        id: id.clone(),
        name: name.to_owned(),
        address,
        live: false,
        holds_data: false,
        has_begun_joining: false,
        may_join: true,
        agent: false,
    };
    let met = record.peers.iter().map(|(id, peer)| unknown_peer(id, &peer.name, Some(peer.address.ip())));
    let first_servers = record.certificate.iter().flat_map(|certificate| &certificate.first_servers);
    let never_met = first_servers
        .filter(|id| !record.peers.contains_key(id))
        .map(|id| unknown_peer(id, id.short(), None));
    met.chain(never_met).filter(|peer| !known.contains(&peer.id)).collect()
}

/// Whether the claim's machine holds data of a cluster of this era or an earlier one.
fn holds_data(claim: &Claim, era: u64) -> bool {
    // The founder counts as holding data even before its k3s starts.
    let is_founder = claim.certificate.as_ref().is_some_and(|certificate| certificate.founder == claim.owner);
    let is_founding_server = is_founder && claim.role == Role::Server;
    knows_cluster_up_to_era(claim, era) && (has_data_in_use(claim) || is_founding_server)
}

/// Whether this is a stale claim of the founder, from before it was chosen. A machine that was suspended passes on
/// such old claims, and their owner then looks live for a moment.
fn is_stale_founder_claim(claim: &Claim, record: &Record) -> bool {
    let is_founder = |chosen: &Certificate| chosen.founder == claim.owner && claim.era <= chosen.era;
    claim.certificate.is_none() && record.certificate.as_deref().is_some_and(is_founder)
}

fn knows_cluster_up_to_era(claim: &Claim, era: u64) -> bool {
    claim.certificate.as_ref().is_some_and(|certificate| certificate.era <= era)
}

fn list_peers(seen: &Observed, era: u64) -> Vec<AnnulPeer> {
    let known = seen.peers.peers.keys().collect();
    let heard = seen.claims().map(|(claim, live)| AnnulPeer {
        id: claim.owner.clone(),
        name: claim.name.clone(),
        address: Some(claim.address),
        live,
        holds_data: holds_data(claim, era) || is_stale_founder_claim(claim, &seen.record),
        has_begun_joining: knows_cluster_up_to_era(claim, era) && has_begun_joining(claim),
        may_join: claim.era <= era && claim.role != Role::Agent,
        agent: claim.role == Role::Agent,
    });
    heard.chain(list_remembered_peers(&seen.record, &known)).collect()
}

/// The objectors to an annulment requested here now, with no machine declared destroyed.
pub fn list_objectors(seen: &Observed) -> Objectors {
    find_objectors(seen, &list_peers(seen, seen.record.era), &BTreeSet::new())
}

/// The annulment that this machine follows, or why it refuses the one that was requested or received. `None`
/// if there is no annulment.
pub(in crate::decide) fn judge(seen: &Observed, settings: &Settings) -> Option<Result<Annulment, Refused>> {
    if let Some(request) = &seen.annul_request
        && request.era == seen.record.era
    {
        return Some(judge_request(seen, request));
    }
    if let Some(annulment) = restore::build_annulment(seen, settings) {
        return Some(Ok(annulment));
    }
    judge_announced(seen, settings)
}

/// Judges an operator's request on this machine.
fn judge_request(seen: &Observed, request: &AnnulRequest) -> Result<Annulment, Refused> {
    let record = &seen.record;
    let objectors = find_objectors(seen, &list_peers(seen, record.era), &request.destroyed);
    if objectors.is_nobody() {
        return Ok(Annulment {
            era: request.era,
            cluster_id: record.certificate.as_ref().map(|certificate| certificate.cluster_id.clone()),
            by: seen.node.id.clone(),
            reason: request.reason.clone(),
            restore: None,
        });
    }

    let next = if objectors.has_live_data_holder() {
        "nothing was changed: the cluster keeps running"
    } else if objectors.silent.is_empty() {
        "nothing was changed: the agents must leave first; the command says how"
    } else {
        "nothing was changed. Start them, or name the destroyed ones with --destroyed"
    };
    let detail = format!("era {} was not annulled: {objectors}", record.era);
    Err(Refused { why: Why::new(Rule::AnnulmentRefused, detail, next), is_requested_here: true })
}

/// Judges the latest annulment in the claims of other machines.
fn judge_announced(seen: &Observed, settings: &Settings) -> Option<Result<Annulment, Refused>> {
    let record = &seen.record;
    // No era follows the highest one. Accepting its end would rewrite the ledger on every tick.
    let is_applicable = |annulment: &&Annulment| (record.era..u64::MAX).contains(&annulment.era);
    let annulments = seen.heard().filter_map(|claim| claim.annulment.as_ref());
    let mut annulments: Vec<&Annulment> = annulments.filter(is_applicable).collect();
    annulments.sort_by_key(|annulment| std::cmp::Reverse(annulment.era));
    // A proven annulment is preferred, so that a forged one cannot hide it.
    let proven = annulments.iter().find(|annulment| trust::accepts_annulment(seen, settings, annulment));
    let annulment = *proven.or(annulments.first())?;
    let era = annulment.era;

    let objectors = find_objectors_to_announced(seen, settings, era);
    if objectors.is_nobody() && proven.is_some() {
        return Some(Ok(annulment.clone()));
    }
    // The cluster is in use, and no live machine is in a later era. So only stale claims carry the annulment.
    if objectors.has_live_data_holder() && seen.live().all(|claim| claim.era <= era) {
        return None;
    }

    let by = seen.peers.peers.get(&annulment.by).map_or(annulment.by.short(), |peer| &*peer.claim.name);
    let why = if objectors.is_nobody() {
        let detail = format!(
            "another machine reports that {by} annulled era {era}, and no machine that was there before has followed"
        );
        let next = "nothing is changed here. Only if it is true, annul it on this machine, too: \
                    docs/recovery.md#the-founder-is-gone";
        Why::new(Rule::AnnulmentUnproven, detail, next)
    } else {
        let detail = format!("{by} annulled era {era}, and this machine does not follow: {objectors}");
        Why::new(Rule::AnnulmentRefused, detail, advise_on_objection(seen, &objectors, era))
    };
    Some(Err(Refused { why, is_requested_here: false }))
}

/// The advice for the operator when this machine does not follow the announced annulment of `era`.
fn advise_on_objection(seen: &Observed, objectors: &Objectors, era: u64) -> String {
    let record = &seen.record;
    // Of two clusters with the same CA, one takes precedence: this machine's (`Ours`) or the other (`Theirs`).
    let find_restored =
        |precedence| find_server(record, &seen.peers, precedence).filter(|server| server.era > record.era);
    if let Some(later) = find_restored(Precedence::Ours) {
        format!(
            "keep this cluster, with all its servers running. {} runs a restored copy, which lacks the last writes \
             of this one. Power off the copy and wipe it, or join it to this cluster: \
             docs/backups.md#if-the-original-returns",
            later.name
        )
    } else if let Some(later) = find_restored(Precedence::Theirs) {
        format!(
            "nothing is changed here. {0} runs the cluster that was restored from this one's backup, and that \
             keeps the floating address. Keep one of the two: docs/backups.md#if-the-original-returns. To give up \
             this machine's data and join that cluster: muster fold --into {0} --yes",
            later.name
        )
    } else if is_orphaned_agent(seen)
        && let Some(later) = find_server_of_later_era(seen)
    {
        format!(
            "nothing is changed here. No server of this agent's cluster answers, and {0} runs a new one. \
             To join that, which stops the pods here: muster fold --into {0} --yes",
            later.name
        )
    } else if has_later_cluster(seen, era) && seen.k3s.serves() {
        "nothing is changed here, and there are two clusters now. Keep one: docs/recovery.md#two-clusters"
            .to_owned()
    } else if objectors.has_live_data_holder() || !objectors.agents.is_empty() {
        "nothing is changed here, and the cluster keeps running. Compare muster founding show on both \
         machines"
            .to_owned()
    } else {
        "start them. If they are destroyed, annul the cluster here, too: docs/recovery.md#the-founder-is-gone"
            .to_owned()
    }
}

/// An agent whose servers are all gone moves to another cluster with the same CA: a restored one, or the original
/// after a drill. Its pods keep running, and it has no cluster data to lose.
pub(in crate::decide) fn move_orphaned_agent(seen: &Observed) -> Option<Plan> {
    let record = &seen.record;
    if !is_orphaned_agent(seen) {
        return None;
    }
    let own = record.certificate.as_ref()?;
    // Stay if this agent's own cluster takes precedence, because its servers may only be rebooting.
    if record.prevailing.as_ref().is_some_and(|prevailing| prevailing.cluster == own.cluster_id) {
        return None;
    }

    let server = find_server(record, &seen.peers, Precedence::Theirs)
        .or_else(|| find_server(record, &seen.peers, Precedence::Ours))?;
    let theirs = server.certificate.as_ref()?;
    let detail = format!(
        "every server of this machine's cluster is gone, and {} runs one with the same CA",
        server.name
    );
    if seen.ca_checks.get(&server.address) != Some(&Known::Yes(theirs.ca_hash.clone())) {
        let why = Why::new(Rule::ClusterRestored, detail, "it must show the certificate's CA");
        return Some(acts(Phase::Degraded, why, vec![Act::Check { address: server.address }], FAST_TICK));
    }

    let mut next = Record::clone(record);
    next.enter_era(theirs.era, server.annulment.clone());
    next.served = record.served;
    next.data = Data::member(Role::Agent, theirs);
    next.certificate = Some(theirs.clone());
    let why = Why::new(Rule::ClusterRestored, detail, "this machine continues there");
    Some(commits(Phase::Degraded, why, next))
}

/// Whether this machine is an agent of a cluster of which no server is live.
fn is_orphaned_agent(seen: &Observed) -> bool {
    let Data::Member { role: Role::Agent, cluster } = &seen.record.data else { return false };
    !seen.live().any(|claim| claim.role == Role::Server && claim.is_in_cluster(cluster))
}

fn find_server_of_later_era(seen: &Observed) -> Option<&Claim> {
    let is_later = |theirs: &Certificate| theirs.era > seen.record.era;
    let later = |claim: &&Claim| claim.serves() && claim.certificate.as_deref().is_some_and(is_later);
    seen.live().filter(later).min_by_key(|claim| &claim.name)
}

/// An annulment that is not followed.
pub(in crate::decide) struct Refused {
    pub(in crate::decide) why: Why,
    /// Whether it was requested on this machine.
    pub(in crate::decide) is_requested_here: bool,
}

/// The objectors to an annulment that others announce. The operator has ruled out the silent machines, so such a
/// machine counts only if it claimed to hold data and is not the founder, and only until the next cluster exists.
fn find_objectors_to_announced(seen: &Observed, settings: &Settings, era: u64) -> Objectors {
    let others = list_peers(seen, era);
    let mut objectors = find_objectors(seen, &others, &BTreeSet::new());
    let has_later_cluster = has_later_cluster(seen, era);
    // A machine that began to join may be in the founder's member list, so an operator must confirm here.
    let may_be_listed = has_begun_joining_here(seen) && !has_later_cluster;
    let would_lose_data = has_data_to_lose(seen, settings, &others) && !is_superseded(seen);
    objectors.own = would_lose_data || may_be_listed;

    let founder = seen
        .heard()
        .filter_map(|claim| claim.certificate.as_ref())
        .find(|certificate| certificate.era == era)
        .map(|certificate| &certificate.founder)
        .or(founder(&seen.record));
    let is_non_founder_with_data = |name: &String| {
        others.iter().any(|other| other.name == *name && other.holds_data && Some(&other.id) != founder)
    };
    objectors.silent.retain(|name| !has_later_cluster && is_non_founder_with_data(name));

    // An operator who restores a cluster declares its servers lost, and agents have no data. Only a live
    // server objects.
    if seen.is_being_restored(era) {
        let is_server =
            |name: &String| seen.heard().any(|claim| claim.name == *name && claim.role == Role::Server);
        objectors.silent.clear();
        objectors.agents.clear();
        objectors.live.retain(is_server);
    }
    objectors
}

/// Whether a live machine knows of a cluster that followed this era.
fn has_later_cluster(seen: &Observed, era: u64) -> bool {
    seen.live().any(|claim| claim.certificate.as_ref().is_some_and(|certificate| certificate.era > era))
}

/// Whether this server has lost its data, and a new cluster has followed its own. That cluster must have
/// another CA: then the gate refuses the old data, should it come back.
fn is_superseded(seen: &Observed) -> bool {
    let Some(own) = &seen.record.certificate else { return false };
    let is_new = |theirs: &Certificate| theirs.era > own.era && theirs.ca_hash != own.ca_hash;
    seen.record.is_member_server()
        && seen.lacks_server_data()
        && !seen.k3s.votes()
        && seen.live().any(|claim| claim.serves() && claim.certificate.as_deref().is_some_and(is_new))
}

/// Whether following an annulment would lose data in use: the data of a cluster that this machine joined, or
/// that it created and others joined. A lone founder gives its cluster up if more servers were wanted and no
/// machine can have joined.
fn has_data_to_lose(seen: &Observed, settings: &Settings, others: &[AnnulPeer]) -> bool {
    let record = &seen.record;
    let Data::Member { .. } = &record.data else {
        return has_own_data_in_use(seen);
    };
    let is_complete_alone = settings.founders < 2 || settings.servers < 2 || record.recovery.is_some();
    if is_complete_alone
        || founder(record) != Some(&seen.node.id)
        || others.iter().any(|other| other.holds_data)
    {
        return true;
    }
    // No member list shows an agent, and it may have joined since its last claim.
    let is_joining = |claim: &Claim| claim.role == Role::Agent && knows_cluster_up_to_era(claim, record.era);
    if seen.live().any(is_joining) && !has_later_cluster(seen, record.era) {
        return true;
    }
    // etcd's member list decides, because a server may have joined before this founder noticed that it serves. Without
    // the list, the founder gives up only a cluster that has never served, and that no machine has begun to join.
    match seen.k3s.members.yes().map(Vec::len) {
        // A machine that began to join and is no longer in the cluster has none of its data.
        Some(members) => members > 1,
        None => record.served || others.iter().any(|other| other.has_begun_joining),
    }
}

/// The reasons whose advice is to annul. That advice needs a check, because it ignores who may have joined.
const ADVISE_ANNULMENT: [Rule; 3] =
    [Rule::VotedFounderSilent, Rule::VotedParametersDiffer, Rule::BallotsUsedUp];

/// Removes the advice to annul from a plan while some machine may hold data of a cluster that may have been
/// chosen.
pub(in crate::decide) fn drop_unsafe_annul_advice(seen: &Observed, plan: &mut Plan) {
    let mut advising_annulment =
        plan.why.iter_mut().filter(|why| why.has_any_rule(&ADVISE_ANNULMENT)).peekable();
    if advising_annulment.peek().is_none() {
        return;
    }
    let objectors = list_objectors(seen);
    if objectors.is_nobody() {
        return;
    }
    let next = match objectors.format_annul_command(&BTreeSet::new()) {
        Some(command) => format!(
            "no other cluster is created meanwhile: {objectors}. Start them. Only if their disks are \
             destroyed: {command}"
        ),
        None => format!("no other cluster is created meanwhile: {objectors}. Run muster why there"),
    };
    for why in advising_annulment {
        why.next = next.clone().into();
    }
}

/// Plans this machine's response to an annulment.
pub(in crate::decide) fn follow(seen: &Observed, settings: &Settings, annulment: &Annulment) -> Plan {
    let mut next = Record::clone(&seen.record);
    next.open_next_era(annulment.clone());
    if let Some(choice) = restore::choose_backup_after(seen, settings, annulment.era) {
        next.restores = Some(choice.backup);
        next.deliberate_restore = choice.is_by_operator.then_some(next.era);
    }
    if annulment.by == seen.node.id && annulment.restore == Some(RestoreKind::Alone) {
        next.lone_restore = seen.permission.open_request.clone().map(Box::new);
    }
    if next.data != Data::None {
        next.data =
            Data::Discarding { reason: format!("era {} was annulled: {}", annulment.era, annulment.reason) };
    }
    let detail = format!("{} annulled era {}: {}", annulment.by.short(), annulment.era, annulment.reason);
    commits(Phase::Seeking, Why::new(Rule::EraAnnulled, detail, "the next era begins"), next)
}

/// An annulled cluster that still runs blocks a new one. A machine that has not voted since returns to it.
pub(in crate::decide) fn plan_for_live_annulled_cluster(
    seen: &Observed,
    settings: &Settings,
) -> Option<Plan> {
    let record = &seen.record;
    if record.certificate.is_some() {
        return None;
    }
    let annulment = record.annulment.as_ref()?;

    let holder = find_live_holder(seen, settings, annulment.era)?;
    let cluster: &std::sync::Arc<Certificate> = holder.certificate.as_ref()?;
    let detail = format!(
        "era {} was annulled, and its cluster {} is in use on {}",
        annulment.era,
        cluster.cluster_id.short(),
        holder.name
    );

    let has_taken_part_in_new_era =
        record.register != Register::default() || record.proposal.is_some() || record.data != Data::None;
    if has_taken_part_in_new_era && !record.restores_alone() {
        let next =
            "no other cluster is created next to it. To join it, make this machine a new node: muster reset";
        return Some(waits(Phase::Seeking, Why::new(Rule::AnnulledClusterLives, detail, next), WAITING_TICK));
    }
    if seen.age(seen.watch.peers_stable_since) < STABLE_VIEW_PERIOD {
        let next = "waits until that cluster gives up its data or continues; then this machine joins";
        return Some(waits(Phase::Seeking, Why::new(Rule::AnnulledClusterLives, detail, next), WAITING_TICK));
    }
    let next = return_to_cluster(record, cluster);
    Some(commits(Phase::Joining, Why::new(Rule::AnnulmentUndone, detail, "this machine joins it"), next))
}

/// A live machine that keeps the cluster of the annulled `era` in use. A voter is preferred.
fn find_live_holder<'a>(seen: &'a Observed, settings: &Settings, era: u64) -> Option<&'a Claim> {
    // An agent does not block a restore, because it moves to the restored cluster. This machine may have followed the
    // annulment without learning of the backup, so it looks for several signs of a restore.
    let survives_restore = |agent: &Claim| {
        seen.is_being_restored(era)
            || restore::find_backup_to_restore(seen, settings).is_some()
            || has_restored_cluster(seen, agent)
    };
    let keeps_cluster_alive =
        |claim: &&Claim| holds_data(claim, era) && (claim.role == Role::Server || !survives_restore(claim));
    seen.live().filter(keeps_cluster_alive).max_by_key(|claim| (claim.voter, &claim.owner))
}

/// The record with the annulment undone, so that this machine belongs to `cluster` again.
fn return_to_cluster(record: &Record, cluster: &std::sync::Arc<Certificate>) -> Record {
    let mut next = Record::clone(record);
    if record.restores_alone() {
        alone::give_up(&mut next);
    }
    next.era = cluster.era;
    next.certificate = Some(cluster.clone());
    next.ever_certified = true;
    next.annulment = None;
    next
}

/// Whether a peer knows a later cluster with this agent's CA.
fn has_restored_cluster(seen: &Observed, agent: &Claim) -> bool {
    let Some(old) = &agent.certificate else { return false };
    let mut chosen = seen.heard().filter_map(|claim| claim.certificate.as_ref());

    chosen.any(|new| new.era > old.era && new.ca_hash == old.ca_hash)
}

/// The final check on every plan that discards k3s's data. A server's data in use may go only if another
/// server was seen serving the same cluster, or if there is nothing to lose.
pub(in crate::decide) fn check_discard(
    seen: &Observed,
    settings: &Settings,
    next: &Record,
) -> Result<(), Why> {
    let record = &seen.record;
    let cluster_of_data = match &record.data {
        Data::Member { role: Role::Server, .. } | Data::Recovering { .. } => record.certificate.as_ref(),
        Data::Member { .. }
        | Data::None
        | Data::Provisional { .. }
        | Data::Joining { .. }
        | Data::Discarding { .. } => None,
    };
    let (Some(certificate), Data::Discarding { reason }) = (cluster_of_data, &next.data) else {
        return Ok(());
    };
    let has_nothing_to_lose =
        seen.lacks_server_data() || seen.k3s.disk_ca.yes().is_some_and(|ca| *ca != certificate.ca_hash);
    let is_served_elsewhere = seen.live_in(certificate).any(Claim::serves);
    let is_recovered_elsewhere = next.recovery != record.recovery
        && next.recovery.as_ref().is_some_and(|recovery| recovery.survivor != seen.node.id);
    let enters_later_era = next.era > record.era;
    let annulled = enters_later_era && !has_data_to_lose(seen, settings, &list_peers(seen, record.era));
    // `muster fold` gives this cluster up for another one, and only for one that serves.
    let folded = enters_later_era && next.certificate.is_some() && seen.heal.requests.fold.is_some();
    if has_nothing_to_lose || is_served_elsewhere || is_recovered_elsewhere || annulled || folded {
        return Ok(());
    }
    let detail =
        format!("this may be the only copy of the cluster's data, and it was to be moved aside: {reason}");
    Err(Why::new(
        Rule::DataInUse,
        detail,
        "the data stays where it is. Continues when another server is ready",
    ))
}

#[cfg(test)]
mod tests;
