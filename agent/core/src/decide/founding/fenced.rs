//! The fences: reasons why a machine that knows no cluster may neither vote on a new one nor create (found) it.
//! The machine keeps listening, and a birth certificate from its peers ends the wait.
//!
//! "Neighbours" are the other machines that the cloud lists, such as those of an autoscaling group. Most fences about
//! them are lifted if an operator has run `muster founding open` here or on a peer (`founding_allowed_on`).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use super::{alone, api, founders, restore};
use crate::config::discovery::InstanceFilter;
use crate::config::{FoundingMode, Settings};
use crate::database::Keys;
use crate::decide::facts::{Neighbours, SourceSeen};
use crate::decide::observed::Observed;
use crate::decide::open_vxlan;
use crate::decide::plan::{Plan, WAITING_TICK, waits};
use crate::decide::ready::{explain_missing_binary, explain_unprepared_host};
use crate::decide::rules::{MachineRule, RuleResult, run_until_plan};
use crate::gossip::{MAX_GOSSIP_MEMBERS, WantedRole};
use crate::ledger::Data;
use crate::types::{Known, Phase, Rule, Why};

/// The most machines that a message names, so that it fits on one line.
const MAX_NAMED_PEERS: usize = 4;
/// How long a machine that the cloud lists may be silent because it still boots.
const BOOT_PERIOD: Duration = Duration::from_secs(120);

/// The first match wins. Faults that need a person come before those that end by themselves.
const FENCES: &[MachineRule] = &[
    another_machine_restores,
    each_machine_could_found,
    group_has_a_cluster,
    no_peer_answers,
    parameters_differ,
    // A machine that never creates a cluster needs none of the later checks.
    is_to_be_an_agent,
    is_never_to_found,
    is_not_a_listed_founder,
    // There may be a cluster already.
    lost_its_certificate,
    api_may_have_a_cluster,
    neighbours_are_unknown,
    // The cluster would not be safe.
    vxlan_would_be_public,
    // This machine could not run one.
    host_is_not_ready,
    no_server_may_run_here,
    k3s_binary_is_missing,
    disk_is_unreadable,
];

/// Fewer fences apply if an operator has ordered this machine to restore a backup alone, without votes.
const FENCES_OF_LONE_RESTORE: &[MachineRule] = &[
    another_machine_restores,
    is_to_be_an_agent,
    api_may_have_a_cluster,
    host_is_not_ready,
    no_server_may_run_here,
    k3s_binary_is_missing,
    disk_is_unreadable,
];

pub(in crate::decide) fn decide(seen: &Observed, settings: &Settings) -> Option<Plan> {
    let fences = if seen.record.restores_alone() { FENCES_OF_LONE_RESTORE } else { FENCES };
    let (plan, _) = run_until_plan(fences.iter().map(|rule| rule(seen, settings)));
    plan
}

fn another_machine_restores(seen: &Observed, _: &Settings) -> Option<RuleResult> {
    let why = alone::find_other_restorer(seen).or_else(|| alone::listen_first(seen))?;
    wait_in_phase(Phase::Seeking, why)
}

fn wait_in_phase(phase: Phase, why: Why) -> Option<RuleResult> {
    RuleResult::plan(waits(phase, why, WAITING_TICK))
}

fn each_machine_could_found(seen: &Observed, settings: &Settings) -> Option<RuleResult> {
    // A machine with a list of founders, or one that never votes, cannot create a second cluster.
    let is_restricted = !settings.listed_founders.is_empty() || settings.founding == FoundingMode::Never;
    let founds_alone = settings.founders == 1 && settings.role == WantedRole::Auto && !is_restricted;
    if !founds_alone || !settings.looks_for_peers() {
        return None;
    }
    let detail = "founders = 1, and this machine looks for others: each machine with these settings could \
                  create a cluster of its own";
    let next = format!(
        "name the machine that creates the cluster, the same one on every machine: founders = [\"{}\"]",
        founders::lowest_address(seen)
    );
    wait_in_phase(Phase::Parked, Why::new(Rule::OneFounderManyMachines, detail, next))
}

/// Waits if a neighbour is a k3s server that is neither in gossip nor part of the current founding. Otherwise, new
/// instances with a wrong cluster name or token would create an empty cluster while they replace the old instances.
fn group_has_a_cluster(seen: &Observed, settings: &Settings) -> Option<RuleResult> {
    let Neighbours::Server { address, ca } = &seen.discovery.group.neighbours else { return None };
    if seen.has_peer_at(*address) || api::is_provisional(seen, ca) || seen.founding_allowed_on().is_some() {
        return None;
    }

    let detail = format!(
        "the cloud lists {address} next to this machine. It is a server of k3s, and does not answer to cluster = \"{}\" \
         with this token on gossip-port {}",
        settings.cluster, settings.gossip_port
    );
    let next = "put the name, the token and the port of that cluster back, and open the port for UDP. Only to create \
                a second cluster: muster founding open";
    wait_in_phase(Phase::Seeking, Why::new(Rule::GroupHasCluster, detail, next))
}

fn neighbours_are_unknown(seen: &Observed, settings: &Settings) -> Option<RuleResult> {
    let why = match &seen.discovery.group.neighbours {
        Neighbours::Unknown => {
            let detail = "asking the other machines that the cloud lists whether they have a cluster";
            Why::new(Rule::PreparingHost, detail, "continues by itself")
        }
        Neighbours::Silent(addresses) => explain_silence(seen, settings, addresses)?,
        Neighbours::NoServer => explain_missing_list(seen, settings)?,
        Neighbours::Server { .. } => return None,
    };
    wait_in_phase(Phase::Seeking, why)
}

/// A machine of an autoscaling group waits until the cloud has listed its neighbours, because they may be servers.
fn explain_missing_list(seen: &Observed, settings: &Settings) -> Option<Why> {
    let group = &seen.discovery.group;
    let is_in_group = group.has_lifecycle || group.id.is_some();
    if !is_in_group || seen.founding_allowed_on().is_some() || restore::is_loss_proven(seen, settings) {
        return None;
    }

    let clouds = || settings.discovery.clouds.iter().filter(|cloud| cloud.find != InstanceFilter::Metadata);
    let is_cloud_listing =
        |source: &&SourceSeen| clouds().any(|cloud| cloud.kind.config_name() == source.source);
    let listings: Vec<&SourceSeen> = seen.discovery.sources.iter().filter(is_cloud_listing).collect();
    let first_listing = listings.first()?;
    if listings.iter().any(|listing| listing.found.is_some()) {
        return None;
    }

    let detail = format!(
        "cannot tell whether this group has a cluster, because the cloud has not listed its machines. {}",
        first_listing.state()
    );
    if seen.age(seen.watch.muster_started_at) < BOOT_PERIOD {
        return Some(Why::new(Rule::PreparingHost, detail, "Muster retries"));
    }
    let next = "Muster retries. Check the permissions: docs/discovery.md#least-privilege. Only if the group has no \
                cluster: muster founding open";
    Some(Why::new(Rule::GroupHasCluster, detail, next))
}

/// Waits for silent machines, because they may be the servers of a cluster. If they are too few for a quorum, they
/// are awaited only for `BOOT_PERIOD`, so that one broken machine does not stop a new group.
fn explain_silence(seen: &Observed, settings: &Settings, addresses: &BTreeSet<IpAddr>) -> Option<Why> {
    let silent: Vec<String> =
        addresses.iter().filter(|address| !seen.has_peer_at(**address)).map(ToString::to_string).collect();
    if silent.is_empty() || seen.founding_allowed_on().is_some() || restore::is_loss_proven(seen, settings) {
        return None;
    }

    let detail = format!(
        "cannot tell whether this group has a cluster. The cloud lists machines that answer neither in gossip nor \
         on TCP port 6443: {}",
        silent[..silent.len().min(MAX_NAMED_PEERS)].join(", ")
    );
    if seen.age(seen.watch.muster_started_at) < BOOT_PERIOD {
        return Some(Why::new(
            Rule::PreparingHost,
            detail,
            "Muster retries, because they may still be booting",
        ));
    }

    let next = "Muster retries. Open TCP port 6443 between the machines, or terminate the broken ones. Only if \
                they have no cluster: muster founding open";
    let could_be_quorum = silent.len() > settings.servers / 2;
    could_be_quorum.then(|| Why::new(Rule::GroupHasCluster, detail, next))
}

fn no_peer_answers(seen: &Observed, settings: &Settings) -> Option<RuleResult> {
    let only_joins_seeds = settings.founding == FoundingMode::Never
        && !settings.seeds.is_empty()
        && !restores_despite_never(seen, settings);
    let needs_others = settings.founders > 1 || !settings.gives_vote(seen.node.address) || only_joins_seeds;
    let can_start_alone = !needs_others && settings.role != WantedRole::Agent;
    if !seen.peers.peers.is_empty() || can_start_alone {
        return None;
    }
    let why = Why::new(Rule::NoPeerAnswers, describe_search(seen), advise_on_search(settings));
    wait_in_phase(Phase::Seeking, why)
}

/// What a search for peers that has found none has tried and received.
fn describe_search(seen: &Observed) -> String {
    let dropped = seen.peers.counters.dropped_unopened;
    let mut detail = "no other machine with this token answers".to_owned();
    if dropped > 0 {
        detail.push_str(&format!("; {dropped} messages arrived that this token cannot decrypt"));
    }
    let crowded = seen.peers.counters.dropped_crowded;
    if crowded > 0 {
        detail.push_str(&format!(
            "; {crowded} messages name more than {MAX_GOSSIP_MEMBERS} members, and gossip carries no more"
        ));
    }
    let sources: Vec<String> = seen.discovery.sources.iter().map(SourceSeen::state).collect();
    if !sources.is_empty() {
        detail.push_str(&format!("; asked: {}", sources.join("; ")));
    }
    detail
}

fn advise_on_search(settings: &Settings) -> String {
    let mut next = format!(
        "Muster keeps asking. Open port {} between the machines for both UDP and TCP, compare their token and \
         cluster name, and run muster discover",
        settings.gossip_port
    );
    if !settings.listed_founders.is_empty() {
        next.push_str(". If all machines in founders are gone, name living ones as seeds");
    } else if !settings.seeds.is_empty() {
        next.push_str(
            ". If all machines in seeds are gone, name living ones, or none: Muster then searches the \
             network",
        );
    }
    next
}

fn parameters_differ(seen: &Observed, _: &Settings) -> Option<RuleResult> {
    let local_parameters = &seen.shared_parameters.values;
    let live = seen.peers.peers.values().filter(|peer| peer.live);
    let differing: Vec<String> = live
        .filter(|peer| {
            peer.claim.wants != WantedRole::Agent && peer.claim.parameters != seen.shared_parameters.hash
        })
        .take(MAX_NAMED_PEERS)
        .map(|peer| {
            match peer.parameters.as_ref().and_then(|theirs| local_parameters.first_difference(theirs)) {
                Some((key, here, there)) => {
                    format!("{key} is {here} here and {there} on {}", peer.claim.name)
                }
                None => format!("{} has other settings; their values have not arrived yet", peer.claim.name),
            }
        })
        .collect();
    if differing.is_empty() {
        return None;
    }
    let next = "no cluster is created until all have the same value. Correct the configuration and restart muster there";
    wait_in_phase(Phase::Seeking, Why::new(Rule::ParametersDiffer, differing.join("; "), next))
}

fn is_to_be_an_agent(_: &Observed, settings: &Settings) -> Option<RuleResult> {
    if settings.role != WantedRole::Agent {
        return None;
    }
    let detail = "role = \"agent\": this machine creates no cluster";
    let why =
        Why::new(Rule::WaitingForCertificate, detail, "joins when the servers have created the cluster");
    wait_in_phase(Phase::Seeking, why)
}

/// Whether a restore overrides `founding = "never"`: an operator ordered it, or the cloud confirmed the loss.
fn restores_despite_never(seen: &Observed, settings: &Settings) -> bool {
    let is_ordered =
        seen.founding_allowed_on().is_some() && restore::find_backup_to_restore(seen, settings).is_some();
    is_ordered || restore::is_loss_proven(seen, settings)
}

fn is_never_to_found(seen: &Observed, settings: &Settings) -> Option<RuleResult> {
    if settings.founding != FoundingMode::Never || restores_despite_never(seen, settings) {
        return None;
    }
    let next = "joins as soon as a machine of a cluster answers. Only if there is no cluster, set founding = \
                \"auto\"";
    let why = Why::new(Rule::FoundingNever, "founding = \"never\" in the configuration", next);
    wait_in_phase(Phase::Seeking, why)
}

fn is_not_a_listed_founder(seen: &Observed, settings: &Settings) -> Option<RuleResult> {
    let why = founders::explain_not_listed(seen, settings)?;
    wait_in_phase(Phase::Seeking, why)
}

fn lost_its_certificate(seen: &Observed, _: &Settings) -> Option<RuleResult> {
    // The fences run only without a birth certificate, and only an annulment may have removed it.
    let is_lost = seen.record.ever_certified && seen.record.annulment.is_none();
    if !is_lost {
        return None;
    }
    let detail = "this machine was in a cluster, and its ledger has no record of it any more";
    let next = "put the state directory back as it was last, or make this machine a new node: muster reset";
    wait_in_phase(Phase::Parked, Why::new(Rule::CertificateLost, detail, next))
}

fn api_may_have_a_cluster(seen: &Observed, settings: &Settings) -> Option<RuleResult> {
    let why = api::find_blocker(seen, settings)?;
    wait_in_phase(Phase::Seeking, why)
}

/// A cluster that is restored or continued keeps its backend.
fn vxlan_would_be_public(seen: &Observed, settings: &Settings) -> Option<RuleResult> {
    let address = open_vxlan::find_exposed_address(seen, settings)?;
    if seen.record.data != Data::None {
        return None;
    }
    let has_cluster_in_database = seen.database.yes().is_some_and(|database| database.keys == Keys::Saved);
    if has_cluster_in_database
        || restore::find_backup_to_restore(seen, settings).is_some()
        || restore::is_loss_proven(seen, settings)
    {
        return None;
    }
    wait_in_phase(Phase::Seeking, open_vxlan::explain_no_founding(address))
}

fn host_is_not_ready(seen: &Observed, _: &Settings) -> Option<RuleResult> {
    let why = explain_unprepared_host(seen)?;
    wait_in_phase(Phase::Preparing, why)
}

fn no_server_may_run_here(seen: &Observed, _: &Settings) -> Option<RuleResult> {
    let why = seen.host.blocks_server.first()?.clone();
    wait_in_phase(Phase::Parked, why)
}

fn k3s_binary_is_missing(seen: &Observed, _: &Settings) -> Option<RuleResult> {
    let why = explain_missing_binary(seen)?;
    wait_in_phase(Phase::Preparing, why)
}

fn disk_is_unreadable(seen: &Observed, _: &Settings) -> Option<RuleResult> {
    let Known::Unknown(unread) = &seen.k3s.server_data else { return None };
    let next = "no cluster is created on a disk that cannot be read";
    wait_in_phase(Phase::Parked, Why::new(Rule::DataUnknown, unread.to_string(), next))
}
