//! Messages about the founders: which are missing, and the configuration line that lets any group create a cluster.
//! The setting `founders` is either the number of votes needed, or a list of the addresses that may vote.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::config::Settings;
use crate::decide::observed::Observed;
use crate::gossip::WantedRole;
use crate::types::{NodeId, Rule, Why};

/// How many founders the advice names. With three, the election still works after two were wiped or replaced.
const ADVISED_FOUNDERS: usize = 3;

/// Why this machine has no vote, if the configuration lists others as founders.
pub(in crate::decide) fn explain_not_listed(seen: &Observed, settings: &Settings) -> Option<Why> {
    let own_ip = seen.node.address;
    if settings.gives_vote(own_ip) {
        return None;
    }
    let missing = list_missing_founders(seen, settings);
    let others = match missing.as_slice() {
        [] => "the listed machines are up, and create the cluster".to_owned(),
        missing => format!("waiting for {}", join_addresses(missing)),
    };
    let detail = format!("this machine has the address {own_ip}, which founders does not list; {others}");
    let next = format!(
        "it joins when they have created the cluster. To make it one of the founders, write {own_ip} into \
         founders on every machine. Only addresses that the machines have themselves count, not those of a \
         NAT"
    );
    Some(Why::new(Rule::NotAFounder, detail, next))
}

/// The listed founders that are not up, or are not eligible to vote now.
pub(in crate::decide) fn list_missing_founders(seen: &Observed, settings: &Settings) -> Vec<IpAddr> {
    let live = seen.live().filter(|claim| claim.eligible);
    let up: BTreeSet<IpAddr> =
        live.map(|claim| claim.address).chain([seen.node.address]).map(|ip| ip.to_canonical()).collect();
    settings.listed_founders.difference(&up).copied().collect()
}

/// The voters that the ledger has recorded so far (`heard`). With too many voters, two separate groups could each
/// create a cluster. A list of founders is part of the parameters, and voters that were recorded under other
/// parameters do not count, because the current list may give them no vote.
pub(in crate::decide) fn counted_voters(seen: &Observed, settings: &Settings) -> BTreeSet<NodeId> {
    let record = &seen.record;
    let is_count_valid = settings.listed_founders.is_empty()
        || record.heard_under.as_ref() == Some(&seen.shared_parameters.hash);
    if is_count_valid { record.heard.clone() } else { BTreeSet::new() }
}

/// Adds addresses and advice to a reason that reports too few or too many founders.
pub(in crate::decide) fn explain(seen: &Observed, settings: &Settings, why: &mut Why) {
    let has_founder_list = !settings.listed_founders.is_empty();
    if why.rule == Rule::TooManyFounders {
        why.next = if has_founder_list {
            "too many founders were wiped or replaced before there was a cluster. If there is still none, begin \
             again: muster founding annul --reason \"founders were replaced\" --yes"
                .into()
        } else {
            advise_founder_list(seen, settings).into()
        };
    }
    if why.rule != Rule::WaitingForFounders {
        return;
    }

    if has_founder_list {
        let missing = list_missing_founders(seen, settings);
        if !missing.is_empty() {
            why.detail = format!("{}; not up yet: {}", why.detail, join_addresses(&missing)).into();
        }
    } else if let Some(parked) = seen.live().find(|claim| claim.why == Rule::TooManyFounders) {
        // A machine that has seen too many voters stops taking part, so the others see only too few.
        let (name, founders) = (&parked.name, settings.founders);
        let cause = format!("{name} has discovered more machines than founders = {founders} is safe for");
        why.detail = format!("{}; {cause}", why.detail).into();
        why.next = advise_founder_list(seen, settings).into();
    }
}

/// The advice if there are more machines than the number in `founders` is safe for.
pub(in crate::decide) fn advise_founder_list(seen: &Observed, settings: &Settings) -> String {
    let line = suggest_founders_line(seen, settings);
    format!(
        "name the machines that create the cluster. Write this line on every machine, and run systemctl \
         restart muster there: {line}"
    )
}

/// The live machines that may create the cluster, including this one.
fn list_possible_founders(seen: &Observed) -> BTreeSet<IpAddr> {
    let live = seen.live().filter(|claim| claim.wants != WantedRole::Agent);
    live.map(|claim| claim.address).chain([seen.node.address]).map(|ip| ip.to_canonical()).collect()
}

/// The lowest address of a live possible founder. Machines that see each other pick the same one.
pub(in crate::decide) fn lowest_address(seen: &Observed) -> IpAddr {
    list_possible_founders(seen).first().copied().unwrap_or(seen.node.address)
}

/// The configuration line that lists founders, using live machines where possible.
fn suggest_founders_line(seen: &Observed, settings: &Settings) -> String {
    let mut named: Vec<String> = list_possible_founders(seen)
        .iter()
        .take(ADVISED_FOUNDERS)
        .map(|address| format!("\"{address}\""))
        .collect();
    if named.len() < ADVISED_FOUNDERS && settings.servers > 1 {
        named.resize(ADVISED_FOUNDERS, "\"ADDRESS\"".to_owned());
    }
    format!("founders = [{}]", named.join(", "))
}

/// Formats a list such as `10.0.0.11, 10.0.0.12 and 10.0.0.13`.
pub(in crate::decide) fn join_addresses(addresses: &[IpAddr]) -> String {
    let texts: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    match texts.split_last() {
        Some((last, [])) => last.clone(),
        Some((last, rest)) => format!("{} and {last}", rest.join(", ")),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests;
