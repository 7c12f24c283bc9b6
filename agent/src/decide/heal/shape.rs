//! Brings the number of servers to the wanted one, once no server is lost.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use super::input::{Advice, Input, keeps_place};
use super::quorum::{self, MemberChange};
use super::remedy::Remedy;
use super::verdict::Verdict;
use crate::core::labels::missing;
use crate::core::{Rule, Why};
use crate::gossip::{Claim, Peer, WantedRole};

/// How long there must have been too few servers before an agent is promoted: a list and a claim may be a moment apart.
pub const VACANT: Duration = Duration::from_secs(2);

/// How long the number of servers must have been too high before a living one is demoted.
pub const SURPLUS: Duration = Duration::from_secs(30);

/// More voters than wanted, all of them alive.
pub(super) fn surplus(input: &Input<'_>) -> Advice {
    let voters = input.voters();
    let detail = format!("{voters} servers vote and {} are wanted", input.target);
    let lasts = input.seen.since.uneven.map_or(Duration::ZERO, |since| input.now.saturating_sub(since));
    let mut living: Vec<&Claim> = input.of_cluster().filter(|claim| claim.votes()).collect();
    // Deleting a Node that lacks k3s's label leaves its member running. That member is unhealthy, so it goes
    // first.
    let nodeless = |name: &str| input.seen.nodes.yes().is_some() && input.node(name).is_none();
    let left = |name: &str| nodeless(name) && living.iter().any(|claim| claim.name == name);
    let healthy = input.judged.iter().all(|one| one.verdict == Verdict::Healthy || left(&one.name));
    if lasts < SURPLUS || !healthy {
        let next = format!("one is demoted when all are healthy and this has lasted {} s", SURPLUS.as_secs());
        return Advice::wait(Why::new(Rule::ServersSurplus, detail, next));
    }
    // One without a Node goes first, then an unfit one, then one of the fullest zone, then the least fit; among equals the one with
    // the highest identity.
    let zones = input.zones();
    living.sort_by_key(|claim| {
        let rank = zones.rank(&claim.zone, claim.fitness.class);
        (!nodeless(&claim.name), claim.wants == WantedRole::Server, rank, Reverse(claim.owner.clone()))
    });
    for claim in living {
        let uid = match input.node(&claim.name) {
            Some(node) if !node.deleting => node.uid.clone(),
            None if nodeless(&claim.name) => String::new(),
            _ => continue,
        };
        match quorum::allows(input.members, &input.alive(), &MemberChange::RemoveLiving(&claim.name)) {
            Ok(()) => {
                let remedy = Remedy::Demote { name: claim.name.clone(), uid, stuck: false };
                let why = Why::new(
                    Rule::SurplusDemoted,
                    format!("{detail}: {}", claim.name),
                    "it becomes an agent",
                );
                return Advice::act(why, remedy);
            }
            Err(refusal) => {
                return Advice::wait(Why::new(Rule::RemovalRefused, format!("{detail}; {refusal}"), "waits"));
            }
        }
    }
    Advice::wait(Why::new(Rule::ServersSurplus, detail, "none of them can be named yet"))
}

/// Fewer voters than wanted.
pub(super) fn vacancy(input: &Input<'_>) -> Advice {
    let voters = input.voters();
    if voters >= input.target {
        let Advice { why, remedy } = super::reboot::begins(input);
        return Advice { why, remedy: remedy.or_else(|| labels(input).remedy) };
    }
    let detail = format!("{voters} of {} servers", input.target);
    let there = |peer: &Peer| keeps_place(peer, &input.seen.since.silent, input.now, input.grace);
    if let Some(claim) = input.coming(there).first() {
        let next = format!("{} is on its way", claim.name);
        return Advice::wait(Why::new(Rule::ServerJoining, detail, next));
    }
    let lasts = input.seen.since.uneven.map_or(Duration::ZERO, |since| input.now.saturating_sub(since));
    let spares = input.spares();
    let Some(spare) = spares.first() else {
        let next = "no agent can become a server: start a machine, and it joins by itself";
        return Advice::wait(Why::new(Rule::ServersMissing, detail, next));
    };
    if lasts < VACANT {
        return Advice::wait(Why::new(Rule::ServersMissing, detail, "a spare is promoted when this lasts"));
    }
    let why = Why::new(
        Rule::SparePromoted,
        format!("{detail}: {} becomes a server", spare.name),
        "its pods are moved away first",
    );
    Advice::act(why, Remedy::Promote { name: spare.name.clone() })
}

/// Sets labels when there is nothing else to do.
fn labels(input: &Input<'_>) -> Advice {
    let told = input.of_cluster().map(|claim| (claim.name.as_str(), claim.zone.as_str()));
    let zones: BTreeMap<&str, &str> =
        told.chain([(input.own.name, input.zone)]).filter(|(_, zone)| !zone.is_empty()).collect();
    let lacking = input.seen.labelled.as_ref().and_then(|nodes| missing(nodes, input.labels, &zones));
    let Some((name, labels)) = lacking else { return Advice::default() };
    let words: Vec<String> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let why = Why::new(Rule::LabelsSet, format!("{name} lacks {}", words.join(", ")), "set through the API");
    Advice::act(why, Remedy::Label { name, labels })
}
