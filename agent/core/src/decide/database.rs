//! Rules for a cluster on an external database: whether the database is the right one, which machine may create the
//! cluster in it, and how servers join and are replaced without etcd.
//!
//! Unlike a provisional cluster on a disk, one in a database cannot be discarded. So the database records one
//! founder, and only that machine starts k3s until the cluster's keys (its CAs) are saved there. Afterwards every
//! k3s with the token continues that cluster. The cluster's id comes from the UID of `kube-system`, because
//! an emptied database gets a new UID under the same CA.

use ring::digest::{SHA256, digest};

use super::heal::VACANCY_DELAY;
use super::observed::Observed;
use super::plan::{Act, FAST_TICK, Plan, WAITING_TICK, acts, commits, configure, plan_discard_data, waits};
use super::rules::{Case, RuleResult};
use crate::config::{HealingMode, Settings};
use crate::database::{DatabaseSeen, Fault, Keys};
use crate::founding::Certificate;
use crate::gossip::{Ask, Role, WantedRole};
use crate::ledger::Data;
use crate::types::{ClusterId, Datastore, Known, MemberSeen, Phase, Rule, Why};

/// The id of the cluster whose `kube-system` has this UID (`DatabaseSeen::cluster`).
pub fn cluster_of(uid: &str) -> ClusterId {
    ClusterId::from_digest(
        digest(&SHA256, format!("muster cluster of kube-system {uid}").as_bytes()).as_ref(),
    )
}

/// Adds what follows from the database to the observation: the cluster's id and its servers. Servers hold no
/// cluster data, so only the live ones count.
pub fn complete_observation(seen: &mut Observed) {
    if let Some(uid) = seen.database.yes().and_then(|database| database.cluster.as_deref()) {
        seen.fresh_cluster_id = cluster_of(uid);
    }
    let members = seen.live_members().filter(|claim| claim.votes()).map(|claim| MemberSeen {
        node: claim.name.clone(),
        learner: false,
        address: Some(claim.address),
        datastore: Datastore::Database,
    });
    seen.members = Known::Yes(members.collect());
}

/// A reason why the database keeps k3s from running as a server here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Blocker {
    /// The database does not answer, so its state is unknown.
    Silent(Why),
    /// The database does not belong to this cluster, or k3s could not use it.
    Wrong(Why),
    /// No machine has the right to create the cluster yet.
    NoFounder,
    /// Another machine is creating the cluster.
    OtherFounder(Why),
    /// The database was restored to an earlier state, so k3s must restart.
    Restored(Why),
}

/// Why k3s may not start as a server here. Always `None` with embedded etcd.
pub fn find_start_blocker(seen: &Observed) -> Option<Blocker> {
    let database = match &seen.database {
        Known::Absent => return None,
        Known::Unknown(unread) => {
            let next = "start it, or correct k3s.datastore or its password file. k3s then recovers by itself";
            return Some(Blocker::Silent(Why::new(Rule::DatastoreSilent, unread.to_string(), next)));
        }
        Known::Yes(database) => database,
    };
    if let Some(certificate) = &seen.record.certificate {
        return find_member_blocker(database, &certificate.cluster_id);
    }
    if database.keys == Keys::Foreign {
        let detail = "the database holds a cluster that was created with another token";
        let next = "compare k3s.datastore and the token with those of the cluster's other machines; a new cluster needs an empty database";
        return Some(Blocker::Wrong(Why::new(Rule::DatastoreOtherToken, detail, next)));
    }
    if let Some(fault) = database.faults.iter().find(|fault| !lets_k3s_start(fault)) {
        return Some(Blocker::Wrong(explain_fault(fault)));
    }
    // Once the cluster's keys are saved, any server may start. Until then, only the founder may.
    if database.keys == Keys::Saved {
        return None;
    }
    let Some(founder) = &database.founder else { return Some(Blocker::NoFounder) };
    if founder.node == seen.node.id.as_str() {
        return None;
    }
    Some(Blocker::OtherFounder(explain_other_founder(seen, &founder.node, &founder.name)))
}

/// Why no server of this cluster may run on the database.
pub(super) fn find_member_blocker(database: &DatabaseSeen, cluster: &ClusterId) -> Option<Blocker> {
    let permission_fault = database.faults.iter().find(|fault| matches!(fault, Fault::Rights(_)));

    match (&database.cluster, permission_fault) {
        // Ignore which token encrypts the keys: it may have been changed while the cluster served.
        (Some(uid), _) if cluster_of(uid) == *cluster => database.was_restored.then(restored_blocker),
        // The cluster may only seem missing, because a database user without read permission finds nothing.
        (None, Some(fault)) => Some(Blocker::Silent(explain_fault(fault))),
        (found, _) => Some(Blocker::Wrong(explain_wrong_database(found.as_deref()))),
    }
}

fn restored_blocker() -> Blocker {
    let detail = "the database was restored to an earlier state, and k3s still has the later one in memory";
    let next = "k3s is restarted on every server, so that no machine misses a change; no action is needed";
    Blocker::Restored(Why::new(Rule::DatastoreRestored, detail, next))
}

fn lets_k3s_start(fault: &Fault) -> bool {
    matches!(fault, Fault::Connections { .. } | Fault::Isolation)
}

fn explain_wrong_database(found: Option<&str>) -> Why {
    let detail = match found {
        Some(_) => "the database holds another cluster than this machine's",
        None => "the database does not hold this machine's cluster: it is missing, empty, or another one",
    };
    let next = "Muster stops k3s on every server, so that no second cluster is created. Put the right \
                database back, or restore its backup: the servers then continue by themselves";
    Why::new(Rule::DatastoreReplaced, detail, next)
}

fn explain_other_founder(seen: &Observed, id: &str, name: &str) -> Why {
    if seen.live().any(|claim| claim.owner.as_str() == id) {
        let detail = format!("{name} is creating the cluster in this database");
        let next = "continues when that cluster is ready, or when that machine gives up";
        return Why::new(Rule::DatastoreFounder, detail, next);
    }
    let detail = format!("{name} began to create a cluster in this database, and does not answer");
    let next = "start that machine: it then continues. Only if it is destroyed: muster founding open --yes";
    Why::new(Rule::DatastoreFounder, detail, next)
}

fn explain_fault(fault: &Fault) -> Why {
    let (detail, next) = match fault {
        Fault::Collation(name) => (
            format!(
                "the database's table sorts names by the rules of {name}, and k3s would find nothing in it"
            ),
            "run in the database: ALTER TABLE kine ALTER COLUMN name TYPE text COLLATE \"C\"",
        ),
        Fault::Pooled => (
            "a pooler in front of the database gives each transaction another connection, and forgets the statements that k3s has prepared"
                .to_owned(),
            "connect to the database directly, or let the pooler pool by session. PgBouncer 1.21 or later works with max_prepared_statements = 200, too",
        ),
        Fault::NameDiffersInCase(name) => (
            format!("there is {name}, too, which differs only in upper and lower case"),
            "name the database as it is written on the server",
        ),
        Fault::Rights(cause) | Fault::Missing(cause) => {
            (format!("the database's user has too few rights: {cause}"), "let the user own the database")
        }
        Fault::AutoIncrementStep(steps) => (
            format!("the database server numbers rows in steps of {steps}, and k3s needs every number"),
            "use a database with one writable server and auto_increment_increment = 1: k3s does not support \
             several",
        ),
        Fault::Isolation => (
            "innodb_snapshot_isolation is on, and k3s cannot delete old rows: its table keeps growing"
                .to_owned(),
            "set innodb_snapshot_isolation = OFF on the database server, then restart k3s on one server after the other",
        ),
        Fault::Connections { takes } => (
            format!("the database server accepts {takes} connections, and each server may need 50"),
            "raise max_connections",
        ),
    };
    Why::new(Rule::DatastoreUnfit, detail, next)
}

/// Warnings while the cluster serves or is being created.
pub(super) fn find_warning(seen: &Observed) -> Option<Why> {
    let faults = &seen.database.yes()?.faults;
    faults
        .iter()
        .find(|fault| lets_k3s_start(fault) || matches!(fault, Fault::AutoIncrementStep(_)))
        .map(explain_fault)
}

/// Acquires the right to create the cluster in the database, or waits for it. `None` once k3s may start.
pub(super) fn acquire_founding_right(seen: &Observed) -> Option<Plan> {
    let ask_for_right = |replaced_founder: Option<String>| {
        let detail = "this machine asks the database whether it may create the cluster there";
        let why =
            Why::new(Rule::DatastoreFounder, detail, "only one machine creates a cluster in a database");
        acts(Phase::Founding, why, vec![Act::HoldDatabase { instead: replaced_founder }], FAST_TICK)
    };
    Some(match find_start_blocker(seen)? {
        Blocker::NoFounder => ask_for_right(None),
        Blocker::OtherFounder(why) => match find_gone_founder(seen) {
            Some(founder) => ask_for_right(Some(founder.to_owned())),
            None => waits(Phase::Founding, why, WAITING_TICK),
        },
        Blocker::Silent(why) | Blocker::Wrong(why) | Blocker::Restored(why) => {
            waits(Phase::Founding, why, WAITING_TICK)
        }
    })
}

/// The founder recorded in the database, if it is silent and an operator has allowed another founding. It
/// then counts as permanently gone.
fn find_gone_founder(seen: &Observed) -> Option<&str> {
    let database = seen.database.yes()?;
    let founder_id = database.founder.as_ref()?.node.as_str();
    let is_live = seen.live().any(|claim| claim.owner.as_str() == founder_id);
    (!is_live && seen.founding_allowed_on().is_some()).then_some(founder_id)
}

/// Releases the right to create the cluster if this machine holds it, but neither has an attempt under way
/// (`record.proposal`) nor has saved the keys. A provisional cluster is discarded first.
pub(super) fn release_founding_right(seen: &Observed) -> Option<Plan> {
    let database = seen.database.yes()?;
    let holds_right = database.founder.as_ref().is_some_and(|founder| founder.node == seen.node.id.as_str());
    if !holds_right || database.keys == Keys::Saved || seen.record.proposal.is_some() {
        return None;
    }
    match seen.record.data {
        Data::Provisional { .. } => {
            let reason = "another machine creates the cluster: this one had not started one in the database";
            let next = seen.record.with_data(Data::Discarding { reason: reason.to_owned() });
            Some(commits(Phase::Electing, Why::new(Rule::Discarding, reason, "k3s is stopped here"), next))
        }
        Data::None => {
            let detail = "this machine lets another one create the cluster";
            let why = Why::new(Rule::DatastoreFounder, detail, "the next machine continues");
            Some(acts(Phase::Electing, why, vec![Act::FreeDatabase], FAST_TICK))
        }
        _ => None,
    }
}

/// The plan of a server whose database is not the cluster's, or does not answer while k3s is down.
pub(super) fn plan_blocked_server(seen: &Observed) -> Option<Plan> {
    if seen.record.role() != Some(Role::Server) {
        return None;
    }
    let running = seen.runs(Role::Server);
    match find_start_blocker(seen)? {
        Blocker::Silent(_) if running => None,
        Blocker::Silent(why) => Some(waits(Phase::Degraded, why, FAST_TICK)),
        Blocker::Wrong(why) if running => Some(acts(Phase::Parked, why, vec![Act::Halt], FAST_TICK)),
        Blocker::Wrong(why) => Some(waits(Phase::Parked, why, FAST_TICK)),
        Blocker::Restored(why) => {
            // Stop k3s, then raise the database's revision above every revision that clients have seen.
            let step = if seen.is_stopped(Role::Server) { Act::RaiseDatabase } else { Act::Halt };
            Some(acts(Phase::Degraded, why, vec![step], FAST_TICK))
        }
        Blocker::NoFounder | Blocker::OtherFounder(_) => None,
    }
}

/// Deletes an old Node that keeps this new server from registering under the same name. All servers may be new, so
/// the server deletes that Node itself once its kubelet is silent.
pub(super) fn remove_old_own_node(seen: &Observed) -> Option<Act> {
    let is_name_held = seen.k3s.has_fault(Rule::NameHeld);
    let is_api_ready_on_database =
        seen.datastore() == Datastore::Database && seen.k3s.api == Known::Yes(true);
    (is_name_held && is_api_ready_on_database).then(|| Act::RemoveNode {
        name: seen.node.name.clone(),
        address: seen.node.address,
        by: seen.node.id.clone(),
        seen_dead: false,
        is_agent: false,
    })
}

/// Why a new machine does not take the place of a silent server, which may only be rebooting. As with etcd, the
/// machine joins as an agent, and is promoted once the server has been dead for the grace period. This does not
/// apply while no server serves, because none could promote the machine.
pub(super) fn find_reserved_place(
    seen: &Observed,
    settings: &Settings,
    certificate: &Certificate,
    places_taken: usize,
) -> Option<Why> {
    if seen.datastore() == Datastore::Etcd || seen.find_join_server(certificate).is_none() {
        return None;
    }
    let has_returned = |name: &str| seen.live().any(|claim| claim.name == name);
    let mut silent_servers: Vec<&str> = seen
        .claims_in_cluster(certificate)
        .filter(|(claim, live)| !live && claim.role == Role::Server)
        .map(|(claim, _)| claim)
        .filter(|claim| claim.asks() != Some(Ask::Leaving) && !has_returned(&claim.name))
        // Skip this machine's own earlier identity, from before it was reimaged.
        .filter(|claim| claim.name != seen.node.name && claim.address != seen.node.address)
        .map(|claim| claim.name.as_str())
        .collect();
    if silent_servers.is_empty() || places_taken + silent_servers.len() < settings.servers {
        return None;
    }
    silent_servers.sort_unstable();
    let detail = format!("{} may come back, and keeps its place as a server", silent_servers.join(", "));
    let next = match settings.healing.mode {
        HealingMode::Auto => "this node joins as an agent, and becomes a server when that one is replaced",
        HealingMode::Off => "this node joins as an agent, and stays one: healing.mode is \"off\"",
    };
    Some(Why::new(Rule::PlaceKept, detail, next))
}

/// Turns a server into an agent if it was removed while enough others serve, because another machine has taken
/// its place. Otherwise its k3s would label its Node again at its next start, and there would again be one
/// server too many.
pub(super) fn demote_if_replaced(case: &Case<'_>) -> Option<RuleResult> {
    let Case { seen, settings, certificate, .. } = *case;
    if !case.is_server() || seen.datastore() != Datastore::Database {
        return None;
    }
    // A server is removed by deleting its Node, or the Node's server role.
    let removed_since = seen.heal.since.nodeless?;
    // Count only the servers that the local API lists, because the others were removed, too, or are still joining.
    let members = seen.k3s.members.yes()?;
    let mut others = seen.live_voter_names(certificate);
    others.retain(|name| *name != seen.node.name && members.iter().any(|member| member.node == *name));
    if others.len() < settings.servers || seen.age(removed_since) < VACANCY_DELAY {
        return None;
    }
    let reason = format!("this server was removed, and there are {} servers without it", others.len());
    RuleResult::plan(plan_discard_data(&seen.record, Rule::ServersFull, reason, "joins as an agent"))
}

/// A joining server starts even if no other one serves, because the database has all that k3s needs.
pub(super) fn plan_start_from_database(
    seen: &Observed,
    certificate: &Certificate,
    running: bool,
) -> Option<Plan> {
    let is_database_ready = seen.database.yes().is_some_and(is_saved) && find_start_blocker(seen).is_none();
    if !is_database_ready || running {
        return None;
    }
    let server_to_join = None;
    let steps = [configure(certificate, Role::Server, server_to_join), Act::Start { role: Role::Server }];
    let detail = "no server is ready, and the whole cluster is in the database";
    let mut plan =
        acts(Phase::Joining, Why::new(Rule::K3sStarting, detail, "k3s starts from it"), steps, FAST_TICK);
    plan.why.splice(0..0, seen.k3s.reasons());
    plan.asks = seen.k3s.ask_for_name();
    Some(plan)
}

/// Whether two birth certificates belong to the same cluster. They need not be equal: after all
/// servers were lost, new machines continue from the database with a certificate of their own. A worker may not
/// know of the database, but can compare as loosely, because it has no data that could belong to the wrong
/// cluster.
pub(super) fn is_same_cluster(
    seen: &Observed,
    settings: &Settings,
    one: &Certificate,
    other: &Certificate,
) -> bool {
    let has_same_id_and_ca = one.cluster_id == other.cluster_id && one.ca_hash == other.ca_hash;
    let may_compare_loosely = seen.datastore() == Datastore::Database || settings.role == WantedRole::Agent;
    one == other || (may_compare_loosely && has_same_id_and_ca)
}

/// Explains a joining machine's wait while no server serves. Any server will do, even a new one, because the
/// database has the whole cluster.
pub(super) fn explain_no_serving_server(seen: &Observed) -> Option<Why> {
    if seen.datastore() == Datastore::Etcd {
        return None;
    }
    let detail = "no server is ready; the cluster is in the database";
    let next = "continues when a server is ready: start one, or a new machine";
    Some(find_blocker(seen).unwrap_or_else(|| Why::new(Rule::NoServerLive, detail, next)))
}

/// The first reason to show while the database keeps k3s from serving.
pub(super) fn find_blocker(seen: &Observed) -> Option<Why> {
    if seen.k3s.api == Known::Yes(true) {
        return None;
    }
    match find_start_blocker(seen)? {
        Blocker::Silent(why) | Blocker::Wrong(why) | Blocker::OtherFounder(why) | Blocker::Restored(why) => {
            Some(why)
        }
        Blocker::NoFounder => None,
    }
}

/// Whether a cluster's keys and its `kube-system` are in the database, so that the cluster outlives this machine.
pub(super) fn is_saved(database: &DatabaseSeen) -> bool {
    database.keys == Keys::Saved && database.cluster.is_some()
}

#[cfg(test)]
mod tests;
