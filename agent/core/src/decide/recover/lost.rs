//! Decides whether etcd's quorum is lost, and whether this server may be the survivor: the one server from whose
//! data `muster recover` rebuilds the cluster. Also holds the requests and the states of a recovery.
//! In this file, `own` is this server, and `voters` is etcd's last known list of voters, with their addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::decide::heal::quorum::majority;
use crate::types::LogEnd;

/// The request that `muster recover` left for the Muster service. Fields from later versions are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoverRequest {
    /// Recoveries are numbered. This is the latest one that the operator saw, and the new one gets the next number.
    /// If another recovery happens first, the request is stale.
    pub after: u64,
    /// The name of the surviving server, which is this machine.
    pub survivor: String,
    /// The reason, recorded in every ledger.
    pub reason: String,
    /// Servers that the operator declared destroyed.
    pub destroyed: BTreeSet<String>,
    /// The operator accepts the risk that the other servers return.
    pub may_return: bool,
    /// The backup to restore, already prepared on this machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restores: Option<String>,
    /// Time of the request, in seconds since 1970.
    pub asked_unix: i64,
}

/// The request from `muster fold` to give up this machine's cluster and join another. Unknown fields are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoldRequest {
    /// Name or address of a server of the cluster that stays.
    pub into: String,
    /// Time of the request, in seconds since 1970.
    pub asked_unix: i64,
}

/// The progress of a recovery or a restore on this machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoreSeen {
    pub reset: ResetSeen,
    /// Another machine that has the right to restore this cluster.
    pub restorer: Option<String>,
    /// Whether this machine's lock in the store is final, so that no other machine can restore the cluster.
    pub sealed: bool,
    /// The backups of which this machine has found no intact copy.
    pub damaged_backups: BTreeSet<String>,
}

/// The state of k3s's `--cluster-reset`, read from its unit and its files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ResetSeen {
    #[default]
    NotRun,
    /// It runs, or is being prepared.
    Running,
    /// Its log shows that the membership has been reset, and etcd's files exist.
    Succeeded,
    /// It failed: its last message, and how long ago this Muster process started it, if it did.
    Failed(String, Option<Duration>),
    /// The state is unknown, so nothing is concluded.
    Unknown(String),
}

/// What is known about one machine: from local facts for this machine, and from gossip for the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Witness {
    pub name: String,
    pub address: IpAddr,
    pub live: bool,
    /// Whether it claims to be a server with etcd data, which could vote if there were a quorum.
    pub could_vote: bool,
    /// Whether it claims to be an agent, or removed from etcd. Its member then never votes again.
    pub never_votes_again: bool,
    /// Whether it claims that its etcd data is damaged. Its log may still be the newest.
    pub is_damaged: bool,
    /// Whether it claims that its etcd member votes.
    pub votes: bool,
    /// The end of etcd's log on its disk, if it reports that.
    pub log_end: Option<LogEnd>,
}

impl Witness {
    fn is_live_server(&self) -> bool {
        self.live && self.could_vote
    }
}

/// Voters whose address has changed, as (old, new). etcd still uses the old address.
pub fn find_readdressed_voters<'a>(
    own: &'a Witness,
    voters: &BTreeMap<String, IpAddr>,
    others: &'a [Witness],
) -> BTreeMap<&'a str, (IpAddr, IpAddr)> {
    let living = || others.iter().filter(|witness| witness.is_live_server()).chain([own]);
    let mut found = BTreeMap::new();
    for witness in living() {
        let Some(&listed_address) = voters.get(&witness.name) else { continue };
        // Of two machines with one name, the one at the listed address is the voter.
        let is_unchanged =
            living().any(|server| server.name == witness.name && server.address == listed_address);
        if !is_unchanged {
            found.entry(witness.name.as_str()).or_insert((listed_address, witness.address));
        }
    }
    found
}

/// The live voter with the newest data; `None` while any live voter does not report the end of its log. A server
/// that reports its log counts even if `voters` lacks it, because it may have joined while this one was off.
pub fn find_newest_voter<'a>(
    own: &'a Witness,
    voters: &BTreeMap<String, IpAddr>,
    others: &'a [Witness],
) -> Option<&'a Witness> {
    let living = || others.iter().filter(|witness| witness.is_live_server()).chain([own]);
    let live_voters =
        || living().filter(|witness| voters.contains_key(&witness.name) || witness.log_end.is_some());
    if live_voters().any(|witness| witness.log_end.is_none()) {
        return None;
    }
    live_voters().max_by_key(|witness| (witness.log_end, std::cmp::Reverse(&witness.name)))
}

/// The voters that a recovery gives up.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lost {
    /// Unreachable voters.
    pub silent: Vec<String>,
    /// Live voters that cannot form a quorum with this server. They give up their data first.
    pub living: Vec<String>,
}

/// Why there is nothing to recover, or not here.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub enum NotLost {
    #[error("this server's etcd member is healthy: the quorum is not lost")]
    OwnVotes,
    #[error("{0} is reachable and its etcd member is healthy: the quorum is not lost")]
    Serves(String),
    /// This server's log ends at its removal, and the others may have continued.
    #[error(
        "etcd has removed this server, or its data is damaged: run this on another one. If none is left: muster recover --from latest"
    )]
    Removed,
    #[error("this machine is not one of the voters: {}", .0.join(", "))]
    NotAVoter(Vec<String>),
    /// `live` includes this server.
    #[error(
        "{} of {voters} voters live ({}), which is a majority: start k3s on them: systemctl start k3s, then muster why",
        .live.len(),
        .live.join(", ")
    )]
    Startable { live: Vec<String>, voters: usize },
    #[error(
        "{name} has newer data: its etcd's log ends with {theirs}, the one here with {own}. Run it there: muster recover \
         --survivor {name} --yes. If {name} cannot be used, power it off first"
    )]
    Newer { name: String, theirs: LogEnd, own: LogEnd },
    /// The operator has not declared these voters destroyed, or accepted that they may return.
    #[error(
        "{} {} unreachable, and may still have their data. Start enough of them. If they are destroyed, add \
         --destroyed {}. If nobody knows that, add --although-they-may-return, and risk two clusters",
        .0.join(", "),
        is_or_are(.0),
        .0.join(",")
    )]
    Unconfirmed(Vec<String>),
    /// These voters are a majority, and each may have entries that this server lacks.
    #[error(
        "{} may have acknowledged writes that this server lacks, and their data is damaged. To continue without \
         those writes, add --destroyed {}",
        .0.join(", "),
        .0.join(",")
    )]
    Behind(Vec<String>),
    #[error(
        "the voters were never listed on this machine: run this on a server that knows them, or read about \
         --although-they-may-return in muster recover --help"
    )]
    VotersUnknown,
}

fn is_or_are(names: &[String]) -> &'static str {
    if names.len() == 1 { "is" } else { "are" }
}

/// Muster's judgement of a recovery on this server, for the status. It does not yet include what the
/// operator declares about silent servers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPreview {
    /// The obstacle to the recovery.
    pub against: Option<NotLost>,
    /// Unreachable voters.
    pub silent: Vec<String>,
    /// Live voters, which give up their data first.
    pub living: Vec<String>,
    /// Voters with a new address: the old one and the new one.
    pub moved: BTreeMap<String, (IpAddr, IpAddr)>,
    /// Whether every live voter reports the end of its log, and none is ahead of this server.
    pub newest: bool,
}

impl RecoveryPreview {
    pub fn of(own: &Witness, voters: &BTreeMap<String, IpAddr>, others: &[Witness]) -> Self {
        // Assume that the operator gives up every voter, so that the lists are known even before any declaration.
        let all_destroyed = voters.keys().cloned().collect();
        let may_return = true;
        let Lost { silent, living } =
            check_quorum_lost(own, voters, others, &all_destroyed, may_return).unwrap_or_default();

        // The obstacle is what remains if the operator declares nothing.
        let none_destroyed = BTreeSet::new();
        let may_return = false;
        let obstacle = check_quorum_lost(own, voters, others, &none_destroyed, may_return).err();

        let moved = find_readdressed_voters(own, voters, others)
            .into_iter()
            .map(|(name, addresses)| (name.to_owned(), addresses));
        Self {
            against: obstacle,
            silent,
            living,
            moved: moved.collect(),
            newest: find_newest_voter(own, voters, others).is_some(),
        }
    }

    /// The obstacle that remains after the operator's declaration about the other servers.
    pub fn against(&self, destroyed: &BTreeSet<String>, may_return: bool) -> Option<NotLost> {
        match self.against.clone()? {
            NotLost::Unconfirmed(_) | NotLost::VotersUnknown if may_return => None,
            NotLost::Unconfirmed(mut names) => {
                names.retain(|name| !destroyed.contains(name));
                (!names.is_empty()).then_some(NotLost::Unconfirmed(names))
            }
            NotLost::Behind(names) if names.iter().all(|name| destroyed.contains(name)) => None,
            other => Some(other),
        }
    }
}

/// Checks that the quorum is lost and that this server may be the survivor. Returns the voters to give up.
/// `destroyed` and `may_return` are the operator's declarations in [`RecoverRequest`].
pub fn check_quorum_lost(
    own: &Witness,
    voters: &BTreeMap<String, IpAddr>,
    others: &[Witness],
    destroyed: &BTreeSet<String>,
    may_return: bool,
) -> Result<Lost, NotLost> {
    check_nobody_votes(own, others)?;
    if own.never_votes_again {
        return Err(NotLost::Removed);
    }

    let moved = find_readdressed_voters(own, voters, others);
    // A list of fewer than two voters cannot explain a lost quorum, so it is taken as incomplete. The exception is a
    // sole voter whose address has changed: it has everything that was ever acknowledged.
    let is_moved_sole_voter = voters.len() == 1 && moved.contains_key(own.name.as_str());
    if voters.len() < 2 && !is_moved_sole_voter {
        return if may_return { Ok(Lost::default()) } else { Err(NotLost::VotersUnknown) };
    }
    if !voters.contains_key(&own.name) {
        return Err(NotLost::NotAVoter(voters.keys().cloned().collect()));
    }

    // A machine that discarded its data is not the voter, despite its name.
    let lives = |name: &String| {
        *name == own.name || others.iter().any(|other| other.name == *name && other.is_live_server())
    };
    let (live, silent): (Vec<String>, Vec<String>) = voters.keys().cloned().partition(lives);
    // etcd cannot reach a live voter whose address has changed, so only the others could form a quorum.
    let (readdressed, startable): (Vec<String>, Vec<String>) =
        live.into_iter().partition(|name| moved.contains_key(name.as_str()));
    if startable.len() >= majority(voters.len()) {
        return Err(NotLost::Startable { live: startable, voters: voters.len() });
    }

    check_no_newer_log(own, voters, others)?;
    if !may_return {
        check_silent_voters_are_gone(&silent, voters, others, destroyed)?;
    }
    check_no_damaged_majority_ahead(own, voters, others, destroyed)?;

    let living = readdressed.into_iter().chain(startable).filter(|name| *name != own.name).collect();
    Ok(Lost { silent, living })
}

/// A server that still votes shows that the quorum is not lost.
fn check_nobody_votes(own: &Witness, others: &[Witness]) -> Result<(), NotLost> {
    if own.votes {
        return Err(NotLost::OwnVotes);
    }
    if let Some(other) = others.iter().find(|other| other.is_live_server() && other.votes) {
        return Err(NotLost::Serves(other.name.clone()));
    }
    Ok(())
}

/// This server may not be the survivor if another voter has a newer log.
fn check_no_newer_log(
    own: &Witness,
    voters: &BTreeMap<String, IpAddr>,
    others: &[Witness],
) -> Result<(), NotLost> {
    if let (Some(own_log), Some(newest)) = (own.log_end, find_newest_voter(own, voters, others))
        && let Some(theirs) = newest.log_end.filter(|theirs| *theirs > own_log)
    {
        return Err(NotLost::Newer { name: newest.name.clone(), theirs, own: own_log });
    }
    Ok(())
}

/// Each silent voter must be declared destroyed, or its machine must report that it never votes again.
fn check_silent_voters_are_gone(
    silent: &[String],
    voters: &BTreeMap<String, IpAddr>,
    others: &[Witness],
    destroyed: &BTreeSet<String>,
) -> Result<(), NotLost> {
    let may_come_back =
        |name: &&String| !destroyed.contains(*name) && !never_votes_again(name, voters, others);
    let unconfirmed: Vec<String> = silent.iter().filter(may_come_back).cloned().collect();
    if unconfirmed.is_empty() { Ok(()) } else { Err(NotLost::Unconfirmed(unconfirmed)) }
}

/// An acknowledged entry is in the logs of a majority. Once the silent voters are given up, this server can lack such
/// an entry unnoticed only if a majority has damaged logs that may be ahead of its own.
fn check_no_damaged_majority_ahead(
    own: &Witness,
    voters: &BTreeMap<String, IpAddr>,
    others: &[Witness],
    destroyed: &BTreeSet<String>,
) -> Result<(), NotLost> {
    let ahead = list_damaged_voters_ahead(own, voters, others);
    if ahead.len() >= majority(voters.len()) && !ahead.iter().all(|name| destroyed.contains(name)) {
        return Err(NotLost::Behind(ahead));
    }
    Ok(())
}

/// Whether the live machine with this voter's name and address reports that it was removed, or is an agent now.
fn never_votes_again(name: &str, voters: &BTreeMap<String, IpAddr>, others: &[Witness]) -> bool {
    let is_the_voter = |witness: &Witness| witness.name == name && voters.get(name) == Some(&witness.address);
    others.iter().any(|witness| witness.live && witness.never_votes_again && is_the_voter(witness))
}

/// The live voters whose data is damaged, and whose logs may have entries that this server lacks.
fn list_damaged_voters_ahead(
    own: &Witness,
    voters: &BTreeMap<String, IpAddr>,
    others: &[Witness],
) -> Vec<String> {
    let may_be_ahead = |witness: &Witness| match (witness.log_end, own.log_end) {
        (Some(their_end), Some(own_end)) => their_end > own_end,
        _ => true,
    };
    others
        .iter()
        .filter(|witness| witness.live && witness.is_damaged && voters.contains_key(&witness.name))
        .filter(|witness| may_be_ahead(witness))
        .map(|witness| witness.name.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn names(text: &str) -> BTreeSet<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    /// The address of a server, derived from the first letter of its name.
    fn place(name: &str) -> IpAddr {
        [10, 0, 0, name.as_bytes()[0]].into()
    }

    fn voters(text: &str) -> BTreeMap<String, IpAddr> {
        text.split_whitespace().map(|name| (name.to_owned(), place(name))).collect()
    }

    /// `b!` votes, `c-` is silent, `d~` is live but no server, `d~~` is an agent or removed, `e@` is live at
    /// a new address, `f~~#` is damaged, and `b7` has a log of 7 entries.
    fn witnesses(text: &str) -> Vec<Witness> {
        let witness = |word: &str| Witness {
            name: word[..1].to_owned(),
            address: if word.contains('@') { [10, 0, 1, word.as_bytes()[0]].into() } else { place(word) },
            live: !word.contains('-'),
            could_vote: !word.contains('~'),
            never_votes_again: word.contains("~~"),
            is_damaged: word.contains('#'),
            votes: word.contains('!') || word.contains('-'),
            log_end: word.chars().last().and_then(|last| last.to_digit(10)).map(log),
        };
        text.split_whitespace().map(witness).collect()
    }

    fn log(index: u32) -> LogEnd {
        LogEnd { term: 3, index: index.into() }
    }

    fn own(word: &str) -> Witness {
        witnesses(word).remove(0)
    }

    #[test]
    fn a_quorum_is_lost_only_when_nobody_serves_and_starting_the_living_would_not_help() {
        let list = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let gone = |silent: &str, living: &str| Ok(Lost { silent: list(silent), living: list(living) });
        let startable = |live: &str, voters| Err(NotLost::Startable { live: list(live), voters });
        type Case<'a> = (&'a str, &'a str, &'a str, &'a str, &'a str, bool, Result<Lost, NotLost>);
        let cases: &[Case<'_>] = &[
            ("a b c", "a", "b- c-", "b c", "both are destroyed", false, gone("b c", "")),
            ("a b c", "a", "", "b c", "never heard since Muster started", false, gone("b c", "")),
            ("a b c", "a!", "b- c-", "b c", "it votes", false, Err(NotLost::OwnVotes)),
            ("a b c", "a", "b! c-", "b c", "one serves", true, Err(NotLost::Serves("b".into()))),
            ("a b c", "a", "x! b- c-", "b c", "a new one", true, Err(NotLost::Serves("x".into()))),
            ("a b c", "a", "b c-", "b c", "two live: start them", true, startable("a b", 3)),
            ("a b c", "a", "b~ c-", "b c", "b lives and holds nothing", false, gone("b c", "")),
            (
                "a b c",
                "a",
                "b~ c-",
                "c",
                "b may hold data still",
                false,
                Err(NotLost::Unconfirmed(list("b"))),
            ),
            ("a b c", "a", "b~~ c-", "c", "b is an agent now", false, gone("b c", "")),
            ("a b c", "a", "b~~@ c-", "c", "another b is", false, Err(NotLost::Unconfirmed(list("b")))),
            ("a b c", "a", "b- c-", "b", "one is not destroyed", false, Err(NotLost::Unconfirmed(list("c")))),
            ("a b c", "a", "b- c-", "", "said that they may return", true, gone("b c", "")),
            ("b c", "a", "b- c-", "b c", "not a voter", true, Err(NotLost::NotAVoter(list("b c")))),
            ("", "a", "b- c-", "b c", "never listed", false, Err(NotLost::VotersUnknown)),
            ("", "a", "b- c-", "", "never listed, confirmed", true, gone("", "")),
            ("a b", "a", "b-", "b", "one of two", false, gone("b", "")),
            ("a b c d e", "a", "b c- d- e-", "c d e", "two of five", false, gone("c d e", "b")),
            ("a b c", "a5", "b~~#5 c~~#7", "", "only one damaged log is newer", false, gone("b c", "")),
            ("a b c", "a5", "b~~#6 c~~#7", "", "both are newer", true, Err(NotLost::Behind(list("b c")))),
            ("a b c", "a5", "b~~# c~~#", "b", "both are cut", false, Err(NotLost::Behind(list("b c")))),
            ("a b c", "a5", "b~~#6 c~~#", "b c", "their writes are given up", false, gone("b c", "")),
            // New addresses: etcd finds no member at the old ones, however many are live.
            ("a b c", "a@", "b@ c@", "", "all moved", false, gone("", "b c")),
            ("a b c", "a", "b@ c@", "", "two of three moved", false, gone("", "b c")),
            ("a b c", "a@", "b c@", "", "two of three moved, this one too", false, gone("", "c b")),
            ("a b c", "a@", "b c", "", "the other two can start", true, startable("b c", 3)),
            ("a b c", "a@", "b@ c-", "", "one is silent", false, Err(NotLost::Unconfirmed(list("c")))),
            ("a b c", "a@", "b@ c! ", "", "one serves all the same", true, Err(NotLost::Serves("c".into()))),
            ("a", "a@", "", "", "the only one moved", false, gone("", "")),
            ("a", "a", "", "", "the only one, where it was", false, Err(NotLost::VotersUnknown)),
            // The newest data survives.
            ("a b c", "a@8", "b@7 c@7", "", "this one is ahead", false, gone("", "b c")),
            ("a b c", "a@7", "b@7 c@7", "", "all are alike", false, gone("", "b c")),
            (
                "a b c",
                "a@7",
                "b@8 c@7",
                "",
                "another is ahead",
                true,
                Err(NotLost::Newer { name: "b".into(), theirs: log(8), own: log(7) }),
            ),
            ("a b c", "a@7", "b@8 c@", "", "one does not tell", false, gone("", "b c")),
            (
                "a b c",
                "a7",
                "b- c- x8",
                "b c",
                "one that joined while this one was off is ahead",
                true,
                Err(NotLost::Newer { name: "x".into(), theirs: log(8), own: log(7) }),
            ),
            ("a b c", "a7", "b- c- x6 y", "b c", "unlisted ones are not ahead", false, gone("b c", "")),
            ("a b c", "a~~", "b- c-", "b c", "it was removed", true, Err(NotLost::Removed)),
        ];
        for (listed, own_word, others, destroyed, about, may_return, wanted) in cases {
            let (own, others) = (own(own_word), witnesses(others));
            let found = check_quorum_lost(&own, &voters(listed), &others, &names(destroyed), *may_return);
            assert_eq!(found, *wanted, "{about}");
            let outlook = RecoveryPreview::of(&own, &voters(listed), &others);
            assert_eq!(outlook.against(&names(destroyed), *may_return), found.err(), "{about}");
        }
    }

    proptest! {
        /// Even if the operator confirms, no recovery runs while a majority of the voters could form a
        /// quorum, or if it would lose newer data on a live server.
        #[test]
        fn no_word_of_the_operator_recovers_a_cluster_that_could_be_started(
            others in proptest::collection::vec((any::<bool>(), any::<bool>(), 0_u32..4), 1..6),
            own_moved in any::<bool>(), own_log in 0_u32..4, may_return in any::<bool>(),
        ) {
            let name = |n: usize| format!("s{n}");
            let at = |n: usize, moved: bool| IpAddr::from([10, 0, u8::from(moved), n as u8]);
            let witness = |n: usize, live: bool, moved: bool, end: u32| Witness {
                name: name(n), address: at(n, moved), live, could_vote: true, never_votes_again: false, is_damaged: false, votes: false, log_end: Some(log(end)),
            };
            let voters: BTreeMap<String, IpAddr> = (0..=others.len()).map(|n| (name(n), at(n, false))).collect();
            let all: BTreeSet<String> = voters.keys().cloned().collect();
            let own = witness(0, true, own_moved, own_log);
            let witnesses: Vec<Witness> =
                others.iter().enumerate().map(|(n, (live, moved, end))| witness(n + 1, *live, *moved, *end)).collect();
            let found = check_quorum_lost(&own, &voters, &witnesses, &all, may_return);
            let startable =
                usize::from(!own_moved) + others.iter().filter(|(live, moved, _)| *live && !moved).count();
            let newest = others.iter().all(|(live, _, end)| !live || *end <= own_log);
            prop_assert_eq!(found.is_ok(), startable < majority(voters.len()) && newest);
        }
    }
}
