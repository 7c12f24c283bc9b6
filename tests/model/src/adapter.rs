//! Converts between the model's small state and the input and output of [`judge`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ahash::{HashMap, HashMapExt};
use muster_core::config::{Settings, testing};
use muster_core::decide::founding::{ElectionInputs, Judgement, LiveCheck, LocalNode, Move, PeerNode, judge};
use muster_core::founding::{self, Certificate, Parameters, Permission};
use muster_core::types::{CaHash, ClusterId, Known, NodeId};

use crate::models::{Control, Founding};
use crate::state::{Ballot, Claim, Node, Step, Value};

/// One other node in a view: its identity, one of its claims, and whether it counts as live.
pub type Sight = (u8, Claim, bool);

/// The answers of founders' addresses: a value's incarnation by founder. A founder that is not listed does
/// not answer.
pub type Answers = Vec<(u8, u8)>;

fn id(n: u8) -> NodeId {
    NodeId::from_digest(&[n; 32])
}

fn address(n: u8) -> IpAddr {
    [10, 0, 0, n].into()
}

fn number(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(four) => four.octets()[3],
        IpAddr::V6(_) => unreachable!("addresses are made above"),
    }
}

fn node(id: &NodeId) -> u8 {
    u8::from_str_radix(&id.as_str()[..2], 16).expect("identities are made above")
}

fn ca(founder: u8, incarnation: u8) -> CaHash {
    let mut digest = [0; 32];
    digest[..2].copy_from_slice(&[founder, incarnation]);
    CaHash::from_digest(&digest)
}

fn ballot((counter, node): Ballot) -> founding::Ballot {
    founding::Ballot { counter: counter.into(), node: id(node) }
}

fn small(ballot: &founding::Ballot) -> Ballot {
    (u8::try_from(ballot.counter).expect("counters are bounded"), node(&ballot.node))
}

fn certificate(value: Value) -> Arc<Certificate> {
    Arc::new(Certificate {
        cluster_id: ClusterId::from_digest(&[value.origin; 32]),
        era: 1,
        ca_hash: ca(value.founder, value.incarnation),
        founder: id(value.founder),
        founder_name: String::new(),
        founder_address: address(value.founder),
        first_servers: vec![id(value.founder)],
        parameters_hash: Parameters::default().hash(),
    })
}

fn value(certificate: &Certificate) -> Value {
    let byte = |text: &str, n: usize| u8::from_str_radix(&text[2 * n..2 * n + 2], 16).expect("hexadecimal");
    Value {
        founder: node(&certificate.founder),
        incarnation: byte(certificate.ca_hash.as_str(), 1),
        origin: byte(certificate.cluster_id.as_str(), 0),
    }
}

fn register(claim: &Claim) -> founding::Register {
    founding::Register {
        promised: claim.promised.map(ballot),
        accepted: claim
            .accepted
            .map(|(b, v)| founding::Accepted { ballot: ballot(b), certificate: certificate(v) }),
    }
}

fn proposal(claim: &Claim) -> Option<founding::Proposal> {
    claim.proposal.map(|(b, v)| founding::Proposal { ballot: ballot(b), certificate: v.map(certificate) })
}

/// Under [`Control::NoLiveCheck`], every proposed value counts as served.
struct Believed<'a>(&'a [PeerNode]);
impl LiveCheck for Believed<'_> {
    fn served_ca(&self, address: IpAddr) -> Known<CaHash> {
        let proposals = self.0.iter().filter_map(|other| other.proposal.as_ref());
        let named = proposals.filter_map(|p| p.certificate.as_ref()).find(|c| c.founder_address == address);
        named.map_or(Known::Absent, |certificate| Known::Yes(certificate.ca_hash.clone()))
    }
}

struct Served<'a>(&'a Answers);
impl LiveCheck for Served<'_> {
    fn served_ca(&self, address: IpAddr) -> Known<CaHash> {
        let founder = number(address);
        match self.0.iter().find(|(n, _)| *n == founder) {
            Some((_, incarnation)) => Known::Yes(ca(founder, *incarnation)),
            None => Known::Absent,
        }
    }
}

/// Everything that a judgement can depend on, including the differences between models.
type Key = (Asked, Claim, u8, u8, Option<u8>, Vec<Sight>, Answers);

/// The node and model of a query, and whether its token's last day has passed.
type Asked = (usize, Control, u8, u8, bool, Option<u8>, u8);

thread_local! {
    /// Cached judgements, because the same query comes up in very many states. One thread may query several
    /// models.
    static MADE: RefCell<HashMap<Key, Option<Step>>> = RefCell::new(HashMap::new());
}

/// The step that node `who` takes in this view.
pub fn step(model: &Founding, who: u8, node: &Node, view: &[Sight], answers: &Answers) -> Option<Step> {
    let disk = node.disk;
    let (view_key, answers_key) = (view.to_vec(), answers.clone());
    let late = model.first_late();
    let asked = (model.founders, model.control, late, who, node.struck, model.listed, model.replacements);
    let key: Key = (asked, disk, node.counter, node.heard, node.k3s, view_key, answers_key);
    if let Some(made) = MADE.with_borrow(|made| made.get(&key).copied()) {
        return made;
    }
    let step = ask(model, who, node, view, answers);
    MADE.with_borrow_mut(|made| made.insert(key, step));
    step
}

fn ask(model: &Founding, who: u8, node: &Node, view: &[Sight], answers: &Answers) -> Option<Step> {
    let own = LocalNode {
        id: id(who),
        name: String::new(),
        address: address(who),
        era: 1,
        register: register(&node.disk),
        proposal: proposal(&node.disk),
        ballot_counter: node.counter.into(),
        seen_voters: (0..8).filter(|n| node.heard & (1 << n) != 0).map(id).collect(),
        provisional_ca: node.k3s.map_or(Known::Absent, |incarnation| Known::Yes(ca(who, incarnation))),
    };
    let others: Vec<PeerNode> = view
        .iter()
        .map(|(n, claim, live)| PeerNode {
            id: id(*n),
            name: String::new(),
            live: *live,
            // A late node claims that it does not take part.
            eligible: (*n < model.first_late() || model.control == Control::NoDoor) && model.may_found(*n),
            is_not_in_founders: !model.may_found(*n),
            is_over_voter_limit: false,
            era: 1,
            parameters: Parameters::default().hash(),
            register: Some(register(claim)),
            proposal: proposal(claim),
            fitness: 1,
            zone: String::new(),
        })
        .collect();
    // Every timeout has expired and every pause is over. Less time only removes moves, and not moving is
    // always possible here, so this one setting covers all others.
    let terms = ElectionInputs {
        votes_needed: model.founders,
        servers: model.founders,
        parameters: Parameters::default().hash(),
        fitness: 1,
        zone: String::new(),
        settled_for: Duration::from_secs(1_000_000),
        settle_period: Duration::ZERO,
        nominee_watched_for: Duration::from_secs(1_000_000),
        nominee_timeout: Duration::from_secs(1),
        may_retry: true,
        permission: if node.struck && model.control != Control::NoDoor { closed() } else { Permission::Open },
        is_voter_limit_lifted: false,
        restorer: None,
        fresh_cluster_id: ClusterId::from_digest(&[node.disk.proposal.map_or(0, |(b, _)| b.0); 32]),
    };
    let judgement = controlled(model.control, &own, &others, &terms, &Served(answers));
    let durable = judgement.moves.into_iter().find(|m| !matches!(m, Move::FetchCa(_)))?;
    Some(match durable {
        Move::RecordVoters(heard) => {
            let bits: BTreeMap<u8, ()> = heard.iter().map(|id| (self::node(id), ())).collect();
            Step::Hear(bits.keys().fold(0, |mask, n| mask | (1 << n)))
        }
        Move::Store(certificate) => Step::Store(value(&certificate)),
        Move::Promise(b) => Step::Promise(small(&b)),
        Move::Accept(accepted) => Step::Accept(small(&accepted.ballot), value(&accepted.certificate)),
        Move::Nominate(b) => Step::Nominate(small(&b)),
        Move::Propose(certificate) => Step::Propose(value(&certificate)),
        Move::Withdraw => Step::Withdraw,
        Move::StartProvisional => Step::Start,
        Move::FetchCa(_) => unreachable!("filtered above"),
    })
}

/// Whether a machine may create the cluster if its configuration lists these founders.
pub fn is_listed(listed: impl Iterator<Item = u8>, who: u8) -> bool {
    static SETTINGS: OnceLock<Settings> = OnceLock::new();
    thread_local! {
        static LISTS: RefCell<HashMap<Vec<u8>, Settings>> = RefCell::new(HashMap::new());
    }
    let made = || testing::settings(&[]);
    let listed: Vec<u8> = listed.collect();
    LISTS.with_borrow_mut(|lists| {
        let list = lists.entry(listed).or_insert_with_key(|listed| Settings {
            listed_founders: listed.iter().map(|n| address(*n)).collect(),
            ..SETTINGS.get_or_init(made).clone()
        });
        list.may_found(address(who))
    })
}

fn closed() -> Permission {
    Permission::DateUnknown { cause: String::new() }
}

/// The shipped judgement, or a control's replacement for it.
fn controlled(
    control: Control,
    own: &LocalNode,
    others: &[PeerNode],
    terms: &ElectionInputs,
    check: &dyn LiveCheck,
) -> Judgement {
    match control {
        Control::VotesIgnored => {
            let judgement = judge(own, others, terms, check);
            if !matches!(&*judgement.why[0].rule, "carrying-on" | "voted-founder-silent") {
                return judgement;
            }
            let (mut own, mut others) = (own.clone(), others.to_vec());
            own.register.accepted = None;
            for register in others.iter_mut().filter_map(|other| other.register.as_mut()) {
                register.accepted = None;
            }
            judge(&own, &others, terms, check)
        }
        Control::LowestIdentity => {
            let mut judgement = judge(own, others, terms, check);
            judgement.moves.clear();
            let live = others.iter().filter(|other| other.live);
            if live.clone().count() + 1 >= terms.votes_needed && live.clone().all(|other| own.id < other.id) {
                let value = Value { founder: node(&own.id), incarnation: 0, origin: 0 };
                judgement.moves.push(Move::Store(certificate(value)));
            }
            judgement
        }
        Control::NoLiveCheck => judge(own, others, terms, &Believed(others)),
        Control::LeaderKey => {
            let mut judgement = judge(own, others, terms, check);
            judgement.moves.clear();
            // The leader key in other nodes' registers. Here it is the vote that the leader published with
            // it.
            let leaderless = others
                .iter()
                .all(|other| other.register.as_ref().is_none_or(|register| register.accepted.is_none()));
            let live = others.iter().filter(|other| other.live).count();
            if live + 1 >= terms.votes_needed && leaderless {
                let value = Value { founder: node(&own.id), incarnation: 0, origin: 0 };
                judgement.moves.push(Move::Store(certificate(value)));
            }
            judgement
        }
        Control::None
        | Control::PromiseForgotten
        | Control::BallotReused
        | Control::PublishedFirst
        | Control::UnlistedVote
        | Control::OtherLists
        | Control::NoDoor => judge(own, others, terms, check),
    }
}
