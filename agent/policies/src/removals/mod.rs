//! Keeps the list of the machine identities that `muster remove` has revoked. Servers' claims announce them.
//!
//! ```text
//! muster remove --> ConfigMap <--merged--> each server's disk --> its claim --> the other machines
//! ```
//!
//! A restore rewinds the ConfigMap, and the servers then add the missing entries from their disks. Servers give a
//! revoked machine no token, backup or setting, and a machine that sees its own identity announced leaves.

use std::collections::BTreeSet;

use muster_core::config::Settings;
use muster_core::feature::{Declaration, Feature, Guard, RemovalsPart, Retry, Situation, Step, View, Work};
use muster_core::footprint::Verb::{Create, Patch};
use muster_core::footprint::{Purpose, Write, whole};
use muster_core::gossip::Role;
use muster_core::identity::removals::Removals;
use muster_core::status::Status;
use muster_core::types::{NodeId, Rule, Why};

/// The most identities to announce, because a claim must stay small. The others are revoked all the same.
const MAX_ANNOUNCED: usize = 32;
/// This many of the latest removals are always announced, because the command waits for the announcement.
const ALWAYS_ANNOUNCED: usize = 8;

const WRITES: &[Write] = &[Write {
    requests: &[whole(&[Create, Patch], "configmaps", "kube-system/muster-removed")],
    purpose: Purpose {
        why: "It lists the identities that `muster remove` has revoked",
        stopped_by: "Only that command creates it",
        how_to_undo: "Delete it after Muster has gone",
    },
}];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RemovedMachines {
    /// The list on this server's disk.
    pub saved: Removals,
    /// Whether that file is there and cannot be read. `saved` is empty then.
    pub is_file_unreadable: bool,
    /// The list in the ConfigMap, if that was read lately.
    pub in_config_map: Option<Removals>,
    /// The identities whose entry in the ConfigMap cannot be parsed.
    pub unreadable_entries: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemovalStep {
    /// Writes the merged list to this server's disk.
    Save,
    /// Writes the merged list to the ConfigMap.
    Publish,
}

impl Step for RemovalStep {
    fn declare(&self) -> Declaration {
        let (guard, writes) = match self {
            Self::Save => (Guard::Managed, &[][..]),
            Self::Publish => (Guard::Server, WRITES),
        };
        Declaration {
            admission: None,
            guard,
            log: None,
            failure: Rule::AccessNotUpdated,
            retry: Retry::BackOff,
            writes,
        }
    }
}

impl Feature for RemovedMachines {
    const NAME: &str = "removals";
    const WRITES: &[Write] = WRITES;
    type Step = RemovalStep;
    type Claim = RemovalsPart;

    fn plan(seen: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<RemovalStep> {
        let Some(in_config_map) = &seen.own.in_config_map else { return Work::default() };
        let merged = merge_removals(seen);
        if merged != seen.own.saved || seen.own.is_file_unreadable {
            return Work::of([RemovalStep::Save]);
        }
        // Publish nothing while an entry is unreadable, because it may be newer than the saved one.
        if let Some(id) = seen.own.unreadable_entries.first() {
            return Work::default().with_reasons([report_unreadable_entry(id)]);
        }
        if merged != *in_config_map && seen.manages_objects() {
            return Work::of([RemovalStep::Publish]);
        }
        Work::default()
    }

    fn claim(seen: View<'_, Self>, role: Role) -> Option<RemovalsPart> {
        (role == Role::Server).then(|| RemovalsPart(list_announced(seen)))
    }

    fn show(seen: View<'_, Self>, status: &mut Status) {
        // Show a removal only once the other servers announce it, too.
        status.removed = list_announced(seen);
        status.removed.retain(|id| seen.other_servers().all(|server| server.removed.contains(id)));

        if seen.peers.removed.contains(&seen.node.id) || status.removed.contains(&seen.node.id) {
            let next = format!(
                "to let it return, on a server: muster remove {} --cancel. Then here: muster leave --cancel",
                seen.node.name
            );
            status.notes.push(Why::new(Rule::MachineRemoved, "the servers have revoked this machine", next));
        }
    }
}

/// The saved list merged with the ConfigMap's, and trimmed to its size limit.
pub fn merge_removals(seen: View<'_, RemovedMachines>) -> Removals {
    let mut merged = seen.own.saved.clone();
    if let Some(in_config_map) = &seen.own.in_config_map {
        merged.merge(in_config_map);
    }
    // Trimming prefers to keep the entries of machines that are still known.
    merged.trim(|id| is_live(seen, id) || seen.record.peers.contains_key(id));
    merged
}

/// The machines that this server refuses to serve. `None` if that is unknown, in which case all are refused.
pub fn list_refused(seen: View<'_, RemovedMachines>) -> Option<BTreeSet<NodeId>> {
    if seen.own.is_file_unreadable && seen.own.in_config_map.is_none() {
        return None;
    }
    let mut refused = seen.own.unreadable_entries.clone();
    refused.extend(merge_removals(seen).list_removed().into_iter().cloned());
    // This machine never refuses itself: only another server's announcement makes it leave.
    refused.remove(&seen.node.id);
    Some(refused)
}

fn report_unreadable_entry(id: &NodeId) -> Why {
    let detail = format!(
        "the entry {id} of the ConfigMap muster-removed cannot be read, so the servers give that machine no token, \
         backup or setting"
    );
    let next = "delete the entry, and the servers restore the one that they have saved: \
                kubectl -n kube-system edit configmap muster-removed";
    Why::new(Rule::AccessNotUpdated, detail, next)
}

fn is_live(seen: View<'_, RemovedMachines>, id: &NodeId) -> bool {
    seen.peers.peers.get(id).is_some_and(|peer| peer.live)
}

/// The identities to announce: the latest and the live ones first. A server announces none before it has read the
/// ConfigMap: a removal may have been cancelled while the server was off, and an announced machine leaves.
fn list_announced(seen: View<'_, RemovedMachines>) -> Vec<NodeId> {
    if seen.own.in_config_map.is_none() {
        return Vec::new();
    }

    let merged = merge_removals(seen);
    let latest_first: Vec<&NodeId> = merged.list_removed().into_iter().collect();
    let (latest, older) = latest_first.split_at(ALWAYS_ANNOUNCED.min(latest_first.len()));
    let older_live = older.iter().filter(|id| is_live(seen, id));
    let older_unreachable = older.iter().filter(|id| !is_live(seen, id));

    latest.iter().chain(older_live).chain(older_unreachable).take(MAX_ANNOUNCED).copied().cloned().collect()
}

#[cfg(test)]
mod tests {
    use muster_core::founding::testing::id;

    use super::*;
    use crate::testing::{decide, facts_of, find_step, healer, settings, view_of};

    #[test]
    fn a_claim_has_the_latest_removals_and_the_machines_that_still_run() {
        let mut record = Removals::default();
        record.set(id(2), "node2", true, 0);
        for number in 100..200 {
            record.set(id(number), "node", true, number.into());
        }
        let (mut seen, _) = healer(&settings(&[]));
        facts_of::<RemovedMachines>(&mut seen).saved = record;
        assert!(list_announced(view_of(&seen)).is_empty(), "a removal may have been cancelled");

        facts_of::<RemovedMachines>(&mut seen).in_config_map = Some(Removals::default());
        let announced = list_announced(view_of(&seen));
        assert_eq!(announced.len(), MAX_ANNOUNCED);
        assert!(announced.contains(&id(2)) && announced.contains(&id(199)), "{announced:?}");
    }

    #[test]
    fn an_unreadable_file_refuses_everybody_until_the_config_map_replaces_it() {
        let ours = settings(&[]);
        let (mut seen, _) = healer(&ours);
        assert_eq!(list_refused(view_of(&seen)), Some(BTreeSet::new()));

        facts_of::<RemovedMachines>(&mut seen).is_file_unreadable = true;
        assert_eq!(list_refused(view_of(&seen)), None);

        facts_of::<RemovedMachines>(&mut seen).in_config_map = Some(Removals::default());
        assert_eq!(list_refused(view_of(&seen)), Some(BTreeSet::new()));
        assert_eq!(find_step(&decide(&seen, &ours)), Some(RemovalStep::Save));
    }

    #[test]
    fn an_unreadable_entry_is_refused_and_reported_but_makes_no_machine_leave() {
        let ours = settings(&[]);
        let (mut seen, _) = healer(&ours);
        let facts = facts_of::<RemovedMachines>(&mut seen);
        facts.saved.set(id(2), "node2", false, 10);
        facts.in_config_map = Some(Removals::default());
        facts.unreadable_entries = [id(2)].into();

        assert_eq!(list_refused(view_of(&seen)), Some([id(2)].into()));
        assert!(list_announced(view_of(&seen)).is_empty());
        let plan = decide(&seen, &ours);
        assert_eq!(find_step::<RemovalStep>(&plan), None, "the entry is overwritten");
        assert!(plan.why.iter().any(|why| why.rule == Rule::AccessNotUpdated), "{:?}", plan.why);
    }
}
