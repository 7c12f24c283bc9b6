//! Changes the token without downtime, after `muster token rotate` on one server.
//!
//! ```text
//! known: every member understands both tokens and sends with the old one
//! used:  every member sends with the new one
//! done:  the old one is retired
//! ```
//!
//! A machine takes a step once every live member reports the previous one, so no machine sends with a token
//! that another cannot read. A stale view only makes it wait. Each step is saved before it is taken.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::sync::Notify;

use super::handover::{Handover, TokenClient};
use super::old_tokens::leads;
use super::tasks::Job;
use crate::config::{NextToken, Settings, Stage};
use crate::core::{NodeId, Rule, Secret, Why, chain};
use crate::edge::clock;
use crate::edge::http::Http;
use crate::gossip::{Claim, PeerView, Role, Signer, TokenClaim};
use crate::identity::{GroupToken, successor};
use crate::ledger::{Data, Record};

/// How long machines that were off get the new token.
pub(crate) const RETURNS: Duration = Duration::from_secs(30 * 24 * 3_600);
/// Time between two questions.
const AGAIN: Duration = Duration::from_secs(2);
/// Agents restart one at a time, so that one of them always holds the API's address.
const APART: Duration = Duration::from_secs(15);

/// This machine's part in a change of the token.
pub(super) struct Rotation {
    state_dir: PathBuf,
    cluster: String,
    port: u16,
    /// The token under which this agent has started; none with a worker token.
    began: Option<Secret>,
    next: Option<NextToken>,
    /// The file's modification time when it was last read.
    read: Option<SystemTime>,
    job: Job<Result<NextToken, String>>,
    asked: Duration,
    turn: usize,
    http: Arc<Http>,
    signer: Arc<Signer>,
    pub(super) handover: Arc<Handover>,
    missing: Vec<String>,
    /// When this agent restarts to derive everything from the new token.
    restarts: Option<Duration>,
}

/// The facts that decide the next step.
struct RotationView<'a> {
    /// Whether this machine sees enough of the cluster to judge all of it.
    whole: bool,
    members: Vec<&'a Claim>,
}

/// The stage after this one, or the same.
fn after(stage: Stage, id: &str, group: &RotationView<'_>) -> Stage {
    let is = |said: &Option<String>| said.as_deref() == Some(id);
    let uses = |claim: &&Claim| is(&claim.token.uses);
    let knows = |claim: &&Claim| is(&claim.token.knows) || uses(claim);
    match stage {
        Stage::Known if group.whole && group.members.iter().all(knows) => Stage::Used,
        Stage::Used if group.whole && group.members.iter().all(uses) => Stage::Done,
        _ => stage,
    }
}

impl Rotation {
    pub(super) fn new(settings: &Settings, http: &Arc<Http>, signer: Signer) -> Self {
        let signer = Arc::new(signer);
        Self {
            state_dir: settings.state_dir.clone(),
            cluster: settings.cluster.clone(),
            port: settings.gossip_port,
            began: settings.token.cluster().cloned(),
            next: None,
            read: None,
            job: Job::default(),
            asked: Duration::ZERO,
            turn: 0,
            http: Arc::clone(http),
            handover: Arc::new(Handover::new(&settings.cluster, &signer)),
            signer,
            missing: Vec::new(),
            restarts: None,
        }
    }

    /// Takes the next step if the others have taken the previous one. During a change, returns the tokens to
    /// send and to listen with.
    pub(super) fn advance(
        &mut self,
        record: &Record,
        peers: &PeerView,
        own: Option<&Claim>,
        servers: usize,
        wake: &Arc<Notify>,
    ) -> Option<(Secret, Option<Secret>)> {
        let began = self.began.clone()?;
        let certificate = record.certificate.as_ref()?;
        self.read_file(&began);
        if let Some(given) = self.job.poll() {
            match given {
                Ok(given) if given.follows(&began) => self.take(given),
                Ok(_) => tracing::warn!("a server offers a token that does not follow this machine's"),
                Err(cause) => tracing::debug!(%cause, "the new token has not been received yet"),
            }
        }
        let live = peers.peers.values().filter(|peer| peer.live).map(|peer| &*peer.claim);
        let members: Vec<&Claim> =
            live.filter(|claim| claim.is_of(&certificate.cluster_id) && !claim.token.worker).collect();
        self.ask(record, peers, &members, wake);
        let mut next = self.next.clone()?;
        if next.members.is_empty() {
            // Include machines that are off: they ask when they return.
            let heard = peers.peers.values().filter(|peer| peer.claim.is_of(&certificate.cluster_id));
            let heard = heard.map(|peer| &peer.claim.owner).chain(record.peers.keys());
            let is_live = |id: &&NodeId| peers.peers.get(*id).is_some_and(|peer| peer.live);
            let heard = heard.filter(|id| !next.leaked || is_live(id));
            next.members = heard.chain([self.signer.node_id()]).cloned().collect();
            self.keep(next.clone());
        }
        let id = self.id(&next.token);
        let members = members.into_iter().filter(|claim| is_awaited(claim, &next, record)).collect();
        let whole = match own {
            Some(own) if own.role == Role::Server => leads(record, peers, own, servers),
            _ => peers.peers.values().any(|peer| peer.live && peer.claim.role == Role::Server),
        };
        let group = RotationView { whole, members };
        let stage = after(next.stage, &id, &group);
        if stage != next.stage {
            next.stage = stage;
            self.keep(next);
        }
        let next = self.next.as_ref()?;
        self.missing = behind(next.stage, &id, &group);
        let returns = clock::wall_seconds().saturating_sub(next.made_unix) < RETURNS.as_secs() as i64;
        self.handover.offer(returns.then(|| next.clone()));
        if next.stage == Stage::Done && successor::own(&began) != successor::own(&next.token) {
            let place = group.members.iter().filter(|claim| claim.owner < *self.signer.node_id()).count();
            let wait = APART * (1 + u32::try_from(place.min(9)).unwrap_or_default());
            self.restarts.get_or_insert(clock::since_boot() + wait);
        }
        Some(next.tokens())
    }

    /// Reads the file that the command wrote.
    fn read_file(&mut self, began: &Secret) {
        let written = std::fs::metadata(NextToken::path(&self.state_dir)).and_then(|at| at.modified()).ok();
        if written != self.read {
            self.read = written;
            self.next = NextToken::read(&self.state_dir).filter(|next| next.follows(began));
        }
    }

    /// Accepts a token from another machine, unless the local one is newer or at a later stage.
    fn take(&mut self, given: NextToken) {
        let better = match &self.next {
            None => true,
            Some(own) if own.token == given.token => (given.stage, given.leaked) > (own.stage, own.leaked),
            Some(own) if successor::is_older(&own.token, &given.token) => true,
            // Two tokens were created concurrently.
            Some(own) => own.stage == Stage::Known && self.id(&given.token) > self.id(&own.token),
        };
        if better {
            self.keep(given);
        }
    }

    /// A step counts once it is on the disk.
    fn keep(&mut self, next: NextToken) {
        match next.keep(&self.state_dir) {
            Ok(()) => {
                if self.next.as_ref().map(|one| one.stage) != Some(next.stage) {
                    tracing::info!(stage = ?next.stage, "the cluster's token is being changed");
                }
                self.next = Some(next);
            }
            Err(error) => tracing::warn!(error = %chain(&error), "the new token could not be written"),
        }
    }

    /// Asks for a token that others have and this machine has not.
    fn ask(&mut self, record: &Record, peers: &PeerView, members: &[&Claim], wake: &Arc<Notify>) {
        let now = clock::since_boot();
        if self.job.runs() || now.saturating_sub(self.asked) < AGAIN {
            return;
        }
        let own = self.next.as_ref().map(|next| (next.stage, self.id(&next.token)));
        let present = self.said().uses;
        let wanted = |claim: &&&Claim| {
            let newer = |id: &String| match &own {
                // Of two concurrent tokens, the higher one wins everywhere.
                Some((Stage::Known, own)) => id > own,
                Some((_, own)) => id != own,
                None => Some(id) != present.as_ref(),
            };
            claim.role == Role::Server && claim.token.knows.as_ref().is_some_and(newer)
        };
        let mut at: Vec<SocketAddr> =
            members.iter().filter(wanted).map(|claim| SocketAddr::new(claim.address, self.port)).collect();
        if peers.retired {
            at.extend(record.peers.values().map(|peer| peer.address));
        }
        if at.is_empty() {
            return;
        }
        self.asked = now;
        self.turn = self.turn.wrapping_add(1);
        let at = at[self.turn % at.len()];
        let client = TokenClient {
            http: Arc::clone(&self.http),
            cluster: self.cluster.clone(),
            signer: Arc::clone(&self.signer),
            trusted: trusted(record),
        };
        self.job.begin(wake, async move { client.ask(at).await });
    }

    fn id(&self, token: &Secret) -> String {
        GroupToken::Cluster(token.clone()).id(&self.cluster)
    }

    /// The part of the claim about the token.
    pub(super) fn said(&self) -> TokenClaim {
        let Some(began) = &self.began else { return TokenClaim { worker: true, ..TokenClaim::default() } };
        let next = self.next.as_ref();
        let uses = next.map_or_else(|| began.clone(), |next| next.tokens().0);
        let knows = next.filter(|next| next.stage != Stage::Done).map(|next| self.id(&next.token));
        TokenClaim { uses: Some(self.id(&uses)), knows, ..TokenClaim::default() }
    }

    /// Whether this agent must restart.
    pub(super) fn is_over(&self) -> bool {
        self.restarts.is_some_and(|at| clock::since_boot() >= at)
    }

    /// Names the machines that a change waits for.
    pub(super) fn why(&self) -> Option<Why> {
        let next = self.next.as_ref().filter(|next| next.stage != Stage::Done)?;
        let waits = if self.missing.is_empty() {
            "every machine that answers has it".to_owned()
        } else {
            format!("these machines do not have it yet: {}", self.missing.join(", "))
        };
        let does = if next.stage == Stage::Known { "distributed" } else { "put to use" };
        let detail = format!("the new token is being {does}; {waits}");
        let after =
            "continues by itself. If a machine is listed for minutes, upgrade Muster there or switch it off";
        Some(Why::new(Rule::TokenChanging, detail, after))
    }
}

/// Names of the members that have not taken the step which the next one waits for.
fn behind(stage: Stage, id: &str, group: &RotationView<'_>) -> Vec<String> {
    let late = group
        .members
        .iter()
        .filter(|claim| after(stage, id, &RotationView { whole: true, members: vec![claim] }) == stage);
    if stage == Stage::Done { Vec::new() } else { late.map(|claim| claim.name.clone()).collect() }
}

/// The machines from which this one takes a token: those that it knew as servers. An agent keeps no list of voters.
fn trusted(record: &Record) -> BTreeSet<NodeId> {
    let agent = matches!(record.data, Data::Member { role: Role::Agent, .. });
    let known = record.peers.iter().filter(|(_, peer)| agent || peer.voter).map(|(id, _)| id);
    let first = record.certificate.iter().flat_map(|born| &born.first_servers);
    known.chain(first).cloned().collect()
}

/// After a leak, a thief's machine must not hold the change up. Agents that fall behind hear that their token is retired, and ask for the new one.
fn is_awaited(claim: &Claim, next: &NextToken, record: &Record) -> bool {
    next.members.contains(&claim.owner)
        && (!next.leaked || claim.role == Role::Server && trusted(record).contains(&claim.owner))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::founding::testing::id;
    use crate::gossip::testing::claim;

    const NEW: &str = "new";

    /// A machine: what is on its disk, and what it heard last of the others.
    #[derive(Clone)]
    struct One {
        stage: Option<Stage>,
        heard: Vec<Option<Stage>>,
    }

    fn said(stage: Option<Stage>) -> Claim {
        let (uses, knows) = match stage {
            None => ("old", None),
            Some(Stage::Known) => ("old", Some(NEW)),
            Some(Stage::Used) => (NEW, Some(NEW)),
            Some(Stage::Done) => (NEW, None),
        };
        let token =
            TokenClaim { uses: Some(uses.into()), knows: knows.map(Into::into), ..TokenClaim::default() };
        Claim { token, ..claim(&id(1), 1, 1) }
    }

    fn speaks_new(stage: Option<Stage>) -> bool {
        matches!(stage, Some(Stage::Used | Stage::Done))
    }

    fn understands(stage: Option<Stage>, new: bool) -> bool {
        if new { stage.is_some() } else { stage != Some(Stage::Done) }
    }

    /// Plays a change among four machines. A step names a machine, and whom it hears as that one is now; 4 is its own next stage. Fails when
    /// somebody sends with a token that another one does not understand, or when not all get to the end.
    fn play(
        steps: impl IntoIterator<Item = (usize, usize)>,
        next: fn(Stage, &str, &RotationView<'_>) -> Stage,
    ) -> Result<(), String> {
        let mut group = vec![One { stage: None, heard: vec![None; 4] }; 4];
        group[0].stage = Some(Stage::Known);
        let orderly = (0..20).flat_map(|_| (0..4).flat_map(|who| (0..5).map(move |what| (who, what))));
        for (who, what) in steps.into_iter().chain(orderly) {
            if what < 4 {
                let now = group[what].stage;
                group[who].heard[what] = now;
                group[who].stage = group[who].stage.or(now.map(|_| Stage::Known));
            } else {
                let others = (0..4).filter(|other| *other != who);
                let others: Vec<Claim> = others.map(|other| said(group[who].heard[other])).collect();
                let seen = RotationView { whole: true, members: others.iter().collect() };
                group[who].stage = group[who].stage.map(|stage| next(stage, NEW, &seen));
            }
            for (a, b) in (0..4).flat_map(|a| (0..4).map(move |b| (a, b))) {
                if !understands(group[b].stage, speaks_new(group[a].stage)) {
                    return Err(format!("{a} speaks, and {b} does not understand it"));
                }
            }
        }
        let over = group.iter().all(|one| one.stage == Some(Stage::Done));
        over.then_some(()).ok_or_else(|| "it does not end".to_owned())
    }

    proptest! {
        #[test]
        fn every_member_understands_every_other_one(
            steps in proptest::collection::vec((0_usize..4, 0_usize..5), 0..200),
        ) {
            prop_assert_eq!(play(steps, after), Ok(()));
        }
    }

    /// A check that cannot fail proves nothing.
    #[test]
    fn a_step_that_waits_for_nobody_is_noticed() {
        let hasty = |stage: Stage, _: &str, _: &RotationView<'_>| match stage {
            Stage::Known => Stage::Used,
            Stage::Used | Stage::Done => Stage::Done,
        };
        assert!(play([], hasty).unwrap_err().contains("does not understand"));
        let never = |stage: Stage, _: &str, _: &RotationView<'_>| stage;
        assert_eq!(play([], never), Err("it does not end".to_owned()));
    }

    #[test]
    fn a_machine_that_hears_too_few_takes_no_step_and_names_who_is_late() {
        let (late, ready) = (said(None), said(Some(Stage::Known)));
        let lonely = RotationView { whole: false, members: vec![&ready] };
        assert_eq!(after(Stage::Known, NEW, &lonely), Stage::Known);
        let both = RotationView { whole: true, members: vec![&ready, &late] };
        assert_eq!(after(Stage::Known, NEW, &both), Stage::Known);
        assert_eq!(behind(Stage::Known, NEW, &both).join(","), late.name);
        // A machine with an older Muster says nothing of tokens: it is waited for.
        let older = claim(&id(2), 1, 1);
        assert_eq!(
            after(Stage::Known, NEW, &RotationView { whole: true, members: vec![&older] }),
            Stage::Known
        );
    }
}
