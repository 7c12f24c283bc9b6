//! The gate: decides from local facts alone whether k3s may start. `ExecCondition=` runs it before every start.
//! "Certificate" means the birth certificate in the ledger. Adoption is Muster's takeover of an existing k3s.
//!
//! Left to itself, k3s creates a cluster, joins one or silently runs alone, depending on what is on disk. So
//! an empty data directory needs the ledger's permission, and existing data must belong to this cluster. A
//! member with its data may always start, even without network or peers.
//!
//! A file that cannot be read counts as either of its possible states, and the start is allowed only if it
//! would be under both. That keeps a member of a running cluster alive when only Muster's own ledger is
//! damaged.

use std::borrow::Cow;
use std::path::Path;

use crate::k3s::facts::ForeignKind;
use crate::k3s::gate::{GateFacts, GateLedger};
use crate::k3s::{ConfigFile, K3sRole, TokenForm};
use crate::types::{CaHash, Datastore, Known, Rule, Unread, Why};

const ADVICE_PARKED: &str = "nothing starts until an operator has looked; see `muster why`";
const ADVICE_UNRECORDED: &str = "if this machine is a member that ran without Muster, let it: systemctl edit k3s, with the lines [Service] and \
                          ExecCondition=, then systemctl start k3s. Never do so on a copy of another machine's disk";
const ADVICE_LEDGER_NEEDED: &str = "no cluster is created or joined while the ledger cannot be read";
const ADVICE_WAIT: &str = "Muster writes it and starts k3s when this machine's role is known";

pub fn may_start(role: K3sRole, facts: &GateFacts, data_dir: &Path) -> Result<(), Why> {
    check_adoption(facts)?;
    let is_member = facts.ledger.yes().is_some_and(|ledger| ledger.is_member);
    let has_data = !facts.disk.ca.is_absent() || !facts.disk.kubelet_certificate.is_absent();
    // If the data's disk is not mounted, k3s would start on the empty mount point.
    if let Some(mount) = facts.missing_mount.as_ref().filter(|mount| mount.hides_data(is_member, has_data)) {
        return Err(mount.why());
    }
    let config = match &facts.config {
        Known::Yes(config) => config,
        Known::Absent => return refuse(Rule::GateNoConfig, "there is no config.yaml", ADVICE_WAIT),
        Known::Unknown(unread) => {
            return refuse(Rule::GateConfigUnreadable, unread.to_string(), ADVICE_WAIT);
        }
    };
    check_config(config, data_dir)?;
    match (role, config.datastore) {
        (K3sRole::Agent, _) => check_agent(config, facts),
        (K3sRole::Server, Datastore::Database) => check_database_server(config, facts),
        (K3sRole::Server, Datastore::Etcd) => {
            // `wal` is etcd's write-ahead log, and the tombstone is the file that etcd leaves on a removed member.
            // If it is unknown whether one of them exists, the start must be allowed both with and without it.
            for wal in possible_values(&facts.disk.wal) {
                for tombstone in possible_values(&facts.disk.tombstone) {
                    check_etcd_server(config, facts, wal, tombstone)?;
                }
            }
            Ok(())
        }
    }
}

/// The advice for a server without data whose k3s Muster only watches, because another tool manages it.
pub(super) const WATCHED_EMPTY: &str = "if its disk is not mounted, mount it and start k3s. If the data is gone, make sure that k3s has a \
server and a token to join with, run muster adopt --undo, and start k3s";

/// The gate of another tool's unit. It leaves the settings to that tool, and only keeps a server from starting
/// on empty or half-copied data.
pub fn may_start_watched(role: K3sRole, facts: &GateFacts) -> Result<(), Why> {
    check_adoption(facts)?;
    if role == K3sRole::Agent {
        return Ok(());
    }
    let adoption = facts.ledger.yes().and_then(|ledger| ledger.adoption.as_ref());
    let may_be_sqlite = adoption.is_none_or(|adoption| adoption.sqlite);
    let disk = &facts.disk;
    match (&disk.wal, &disk.sqlite) {
        // The migration to etcd broke off. k3s would treat the partial log as complete, and not copy again.
        (Known::Yes(()), Known::Yes(()) | Known::Unknown(_)) if may_be_sqlite => {
            refuse(Rule::GateAdopting, "the move from sqlite to etcd broke off", "Muster goes back to sqlite")
        }
        (Known::Yes(()), _) if disk.tombstone.is_absent() => Ok(()),
        (Known::Absent, Known::Yes(())) if may_be_sqlite => Ok(()),
        _ => {
            let detail = "this server has no data of a member, and k3s might create a new cluster";
            refuse(Rule::GateWatchedEmpty, detail, WATCHED_EMPTY)
        }
    }
}

fn check_adoption(facts: &GateFacts) -> Result<(), Why> {
    match facts.ledger.yes().and_then(|ledger| ledger.adoption.as_ref()) {
        Some(adoption) if adoption.step.closes_gate() => {
            refuse(Rule::GateAdopting, "Muster is changing k3s's files", "it starts k3s when that is done")
        }
        _ => Ok(()),
    }
}

/// The values a fact may have: one when it is known, both when it is not.
fn possible_values(fact: &Known<()>) -> Vec<bool> {
    match fact {
        Known::Yes(()) => vec![true],
        Known::Absent => vec![false],
        Known::Unknown(_) => vec![true, false],
    }
}

fn refuse(rule: Rule, detail: impl Into<Cow<'static, str>>, next: &'static str) -> Result<(), Why> {
    Err(Why::new(rule, detail, next))
}

/// Why the last start was refused. The gate is asked again for that, and if it now agrees, the reason is generic.
pub fn explain_last_refusal(current_answer: Result<(), Why>) -> Why {
    let (detail, next) = ("the gate refused the last start", "started again by itself; journalctl -u k3s");
    current_answer.err().unwrap_or_else(|| Why::new(Rule::GateRefused, detail, next))
}

fn refuse_without_record() -> Result<(), Why> {
    refuse(Rule::GateNoWord, "Muster has no record of a cluster", ADVICE_WAIT)
}

fn refuse_undecided() -> Result<(), Why> {
    let detail = "Muster has not decided yet whether this machine creates or joins a cluster";
    refuse(Rule::GateNoWord, detail, ADVICE_WAIT)
}

/// Refuses keys that Muster never writes, whatever the role and the data.
fn check_config(config: &ConfigFile, data_dir: &Path) -> Result<(), Why> {
    if config.cluster_reset {
        let detail = "config.yaml asks for a cluster-reset";
        return refuse(
            Rule::GateClusterReset,
            detail,
            "remove cluster-reset from it; after a lost quorum: muster recover",
        );
    }
    if let Some(argument) = &config.cluster_deciding_argument {
        let detail = format!("config.yaml has the argument {argument}");
        return refuse(Rule::GateArgument, detail, ADVICE_WAIT);
    }
    if config.inline_token {
        return refuse(Rule::GateTokenInConfig, "config.yaml holds a token itself", ADVICE_WAIT);
    }
    let default = Path::new("/var/lib/rancher/k3s");
    let configured_dir = config.data_dir.as_deref().unwrap_or(default);
    if configured_dir != data_dir {
        let detail = format!(
            "config.yaml says data-dir {}, muster's configuration says {}",
            configured_dir.display(),
            data_dir.display()
        );
        return refuse(Rule::GateDataDir, detail, ADVICE_WAIT);
    }
    Ok(())
}

/// Whether a drop-in key moves the data or overrides it at every start. `d` is k3s's short form of `data-dir`.
fn overrides_data(key: &str) -> bool {
    ["cluster-reset", "etcd-arg:", "kube-apiserver-arg:"].iter().any(|begin| key.starts_with(begin))
        || ["data-dir", "d", "rootless"].contains(&key)
}

/// Drop-ins can set any key that config.yaml does not. If data exists, only the keys that override it matter.
fn check_drop_ins(facts: &GateFacts, has_data: bool) -> Result<(), Why> {
    let foreign = match &facts.foreign {
        Known::Yes(foreign) => foreign.as_slice(),
        Known::Absent => &[],
        Known::Unknown(_) if has_data => &[],
        Known::Unknown(unread) => return refuse(Rule::GateForeignConfig, unread.to_string(), ADVICE_PARKED),
    };
    for file in foreign.iter().filter(|file| file.kind == ForeignKind::ConfigDropIn) {
        let is_harmful = |key: &&String| !has_data || overrides_data(key);
        let Some(key) = file.keys.iter().find(is_harmful) else { continue };
        // A file that cannot be parsed is listed with this placeholder as its key.
        if key == crate::k3s::facts::UNREADABLE {
            let detail = format!("{} is not valid YAML", file.path.display());
            let next = "correct it. To find the line: muster config check";
            return refuse(Rule::GateForeignConfig, detail, next);
        }
        let detail = format!("{} sets {key}", file.path.display());
        return refuse(Rule::GateForeignConfig, detail, "remove that key: muster alone decides it");
    }
    Ok(())
}

/// Checks a server with embedded etcd. `wal` and `tombstone` say whether etcd's log and its tombstone exist.
fn check_etcd_server(config: &ConfigFile, facts: &GateFacts, wal: bool, tombstone: bool) -> Result<(), Why> {
    check_drop_ins(facts, wal)?;
    check_token(facts, wal)?;
    if tombstone {
        // Refuse even with `server:` set. On a tombstone, k3s moves its database away in order to join again. If
        // that server does not answer just then, k3s may continue alone.
        let detail = "the cluster has removed this member, and its etcd left a tombstone";
        return refuse(
            Rule::GateTombstone,
            detail,
            "nothing: the machine joins again as a new node when a server answers",
        );
    }
    let ledger = match &facts.ledger {
        Known::Yes(ledger) => ledger,
        Known::Absent if wal => {
            let detail = "there is k3s data here, and Muster has no record of its cluster";
            return refuse(Rule::GateDataWithoutCertificate, detail, ADVICE_UNRECORDED);
        }
        Known::Absent => return refuse_without_record(),
        Known::Unknown(unread) => return check_without_ledger(facts, config, wal, unread),
    };
    if let Some(cause) = &ledger.recovery_obstacle {
        return refuse(
            Rule::GateFenced,
            cause.clone(),
            "Muster starts k3s when that is done; see `muster why`",
        );
    }
    if ledger.role == Some(K3sRole::Agent) {
        return refuse(Rule::GateOtherRole, "the ledger says that this node is an agent", ADVICE_WAIT);
    }
    if ledger.is_annulled {
        let detail = "the certificate of this cluster was annulled";
        return refuse(
            Rule::GateAnnulled,
            detail,
            "Muster moves the data aside and takes part in creating the next cluster",
        );
    }
    if ledger.ca_hash.is_some() && ledger.role.is_none() {
        // A copied disk under an identity of its own, or data that is being moved aside: the certificate
        // alone permits nothing.
        let detail = "the ledger records no role in the cluster";
        return refuse(Rule::GateNoWord, detail, ADVICE_WAIT);
    }
    match &ledger.ca_hash {
        Some(ca) if wal => check_member_data(ca, ledger, facts),
        Some(ca) => check_join(ca, config, facts),
        None if wal && ledger.may_run_provisional => Ok(()),
        None if wal => {
            let detail = "there is k3s data, and Muster has no record of its cluster";
            refuse(Rule::GateDataWithoutCertificate, detail, ADVICE_PARKED)
        }
        None if ledger.may_run_provisional => check_first_start(config, facts),
        None => refuse_undecided(),
    }
}

/// A server with an external database starts only after Muster has checked it. Leftover etcd data would silently
/// take precedence over the database.
fn check_database_server(config: &ConfigFile, facts: &GateFacts) -> Result<(), Why> {
    let has_etcd_data = false;
    check_drop_ins(facts, has_etcd_data)?;
    check_token(facts, has_etcd_data)?;
    if !facts.disk.wal.is_absent() || !facts.disk.sqlite.is_absent() {
        let detail = "config.yaml names a database, and there is data of another datastore on the disk, which k3s would use instead";
        return refuse(Rule::GateDatastore, detail, ADVICE_PARKED);
    }
    if config.cluster_init || config.server.is_some() {
        let detail = "config.yaml names a database, and also a server to join or cluster-init";
        return refuse(Rule::GateDatastore, detail, ADVICE_WAIT);
    }
    let ledger = match &facts.ledger {
        Known::Yes(ledger) => ledger,
        Known::Absent => return refuse_without_record(),
        Known::Unknown(unread) => {
            return refuse(Rule::GateLedgerUnreadable, unread.to_string(), ADVICE_LEDGER_NEEDED);
        }
    };
    if ledger.role != Some(K3sRole::Server) {
        return refuse(
            Rule::GateOtherRole,
            "the ledger does not say that this node is a server",
            ADVICE_WAIT,
        );
    }
    match (&ledger.ca_hash, &facts.disk.ca) {
        (Some(ca), Known::Yes(found)) if found != ca => return refuse_other_cluster(ca, found),
        (None, _) if !ledger.may_run_provisional => return refuse_undecided(),
        _ => {}
    }
    if !facts.database_is_right {
        let detail = "Muster has not seen in this boot that the database is the right one";
        return refuse(Rule::GateDatastoreUnseen, detail, "Muster checks it and starts k3s");
    }
    Ok(())
}

/// Decides without the ledger. With a member's data and a configuration that cannot create a cluster, k3s can only
/// restart the same member, so it may start. Muster writes `server:`, and a token that pins a CA, only once it
/// knows the cluster.
fn check_without_ledger(
    facts: &GateFacts,
    config: &ConfigFile,
    wal: bool,
    unread: &Unread,
) -> Result<(), Why> {
    let pinned =
        read_token_pin(facts).is_some_and(|(ca, user)| facts.disk.ca.yes() == Some(ca) && user == "server");
    let was_cluster_known = config.server.is_some() || pinned;
    if wal && was_cluster_known && !config.cluster_init {
        return Ok(());
    }
    refuse(Rule::GateLedgerUnreadable, unread.to_string(), ADVICE_LEDGER_NEEDED)
}

/// Checks that the data on disk belongs to the cluster with this CA.
fn check_member_data(ca: &CaHash, ledger: &GateLedger, facts: &GateFacts) -> Result<(), Why> {
    match &facts.disk.ca {
        Known::Yes(found) if found == ca => Ok(()),
        Known::Yes(found) => refuse_other_cluster(ca, found),
        // k3s writes the CA again from its own datastore. Before this node was ever seen as a member, the
        // data may be a provisional cluster's.
        Known::Absent | Known::Unknown(_) if ledger.is_member => Ok(()),
        Known::Absent => {
            let detail = "there is k3s data without a CA, and this node was never seen as a member";
            refuse(Rule::GateDataOfUnknownCluster, detail, "Muster moves the data aside and joins")
        }
        Known::Unknown(unread) => refuse(Rule::GateDataOfUnknownCluster, unread.to_string(), ADVICE_PARKED),
    }
}

fn refuse_other_cluster(ca: &CaHash, found: &CaHash) -> Result<(), Why> {
    let detail =
        format!("the data directory holds the CA {}, the certificate names {}", found.short(), ca.short());
    refuse(Rule::GateOtherCluster, detail, "Muster moves the data aside and joins")
}

/// Checks that a server without data can only join the cluster with this CA.
fn check_join(ca: &CaHash, config: &ConfigFile, facts: &GateFacts) -> Result<(), Why> {
    if config.cluster_init {
        let detail = "a certificate exists, and config.yaml still says cluster-init with no data on disk";
        return refuse(Rule::GateArmedAfterFounding, detail, ADVICE_WAIT);
    }
    if config.server.is_none() {
        let detail = "there is no data on disk, and config.yaml names no server to join: k3s would run alone";
        return refuse(Rule::GateNoServer, detail, ADVICE_WAIT);
    }
    check_pinned(ca, facts, "server")?;
    if !facts.disk.sqlite.is_absent() {
        let detail =
            "the data directory holds a single-server (sqlite) database, or Muster cannot check that";
        return refuse(Rule::GateSqlite, detail, ADVICE_PARKED);
    }
    match &facts.disk.ca {
        // k3s takes a CA left on disk instead of the one it downloads.
        Known::Yes(found) if found != ca => refuse_other_cluster(ca, found),
        Known::Unknown(unread) => refuse(Rule::GateDataOfUnknownCluster, unread.to_string(), ADVICE_PARKED),
        Known::Yes(_) | Known::Absent => Ok(()),
    }
}

/// Checks the first start of the machine that creates the cluster.
fn check_first_start(config: &ConfigFile, facts: &GateFacts) -> Result<(), Why> {
    if !config.cluster_init || config.server.is_some() {
        let detail = "this machine creates the cluster, and config.yaml does not say cluster-init alone";
        return refuse(Rule::GateNotArmed, detail, ADVICE_WAIT);
    }
    if !facts.disk.sqlite.is_absent() {
        let detail =
            "the data directory holds a single-server (sqlite) database, which cluster-init would take over";
        return refuse(Rule::GateSqlite, detail, ADVICE_PARKED);
    }
    Ok(())
}

fn check_token(facts: &GateFacts, has_data: bool) -> Result<(), Why> {
    let missing = |detail: &str| refuse(Rule::GateTokenMissing, detail.to_owned(), ADVICE_WAIT);
    match facts.token.as_ref().map(|token| &token.form) {
        Known::Yes(TokenForm::Empty) => {
            missing("k3s treats an empty token as no token, and may then run alone")
        }
        Known::Yes(TokenForm::Broken) => missing("the token file does not hold a token that k3s can read"),
        Known::Absent => missing("config.yaml names no token file, or it is not there"),
        Known::Unknown(unread) if !has_data => missing(&unread.to_string()),
        Known::Yes(_) | Known::Unknown(_) => Ok(()),
    }
}

/// Requires a token that pins the CA, because a bare password joins whatever cluster answers.
fn check_pinned(ca: &CaHash, facts: &GateFacts, user: &str) -> Result<(), Why> {
    let Some((pinned, found_user)) = read_token_pin(facts) else {
        return refuse(Rule::GateTokenNotPinned, "the token does not pin the cluster's CA", ADVICE_WAIT);
    };
    if pinned == ca && found_user == user {
        return Ok(());
    }
    let detail = format!(
        "the token is {found_user}'s for the CA {}, wanted {user}'s for {}",
        pinned.short(),
        ca.short()
    );
    refuse(Rule::GateTokenNotPinned, detail, ADVICE_WAIT)
}

/// An agent cannot create a cluster. The only risk is that it joins the wrong one.
fn check_agent(config: &ConfigFile, facts: &GateFacts) -> Result<(), Why> {
    let has_etcd_data = false;
    check_drop_ins(facts, has_etcd_data)?;
    if config.cluster_init || config.server.is_none() {
        return refuse(
            Rule::GateNoServer,
            "config.yaml is not an agent's: it names no server, or says cluster-init",
            ADVICE_WAIT,
        );
    }
    check_token(facts, has_etcd_data)?;
    let ledger = match &facts.ledger {
        Known::Yes(ledger) => ledger,
        // The pinned token came from a certificate, and k3s checks it against the server that answers.
        Known::Unknown(_) if read_token_pin(facts).is_some_and(|(_, user)| user == "node") => return Ok(()),
        Known::Unknown(unread) => {
            return refuse(Rule::GateLedgerUnreadable, unread.to_string(), ADVICE_PARKED);
        }
        Known::Absent => return refuse_without_record(),
    };
    if ledger.role == Some(K3sRole::Server) {
        return refuse(Rule::GateOtherRole, "the ledger says that this node is a server", ADVICE_WAIT);
    }
    if ledger.role.is_none() {
        let detail = "the ledger records no role in the cluster";
        return refuse(Rule::GateNoWord, detail, ADVICE_WAIT);
    }
    match &ledger.ca_hash {
        Some(_) if ledger.is_annulled => refuse(
            Rule::GateAnnulled,
            "the certificate of this cluster was annulled",
            "Muster takes part in creating the next cluster",
        ),
        Some(ca) => check_pinned(ca, facts, "node"),
        None => refuse_without_record(),
    }
}

/// The CA that the token pins, and the token's user.
fn read_token_pin(facts: &GateFacts) -> Option<(&CaHash, &str)> {
    match &facts.token.yes()?.form {
        TokenForm::Full { ca, user } => Some((ca, user)),
        _ => None,
    }
}
