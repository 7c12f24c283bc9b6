//! The identities that `muster remove` has revoked, and those that an administrator has let return.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::NodeId;

pub const MAX_ENTRIES: usize = 1_000;

/// An administrator's last decision about one identity. In a merge, the greater entry (the later one) wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Entry {
    /// When the decision was made, in seconds since 1970, but always later than the entry that it replaced.
    pub unix: i64,
    /// `false` if the removal was cancelled. The entry stays, so that merging an older copy cannot revive the removal.
    pub removed: bool,
    pub name: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removals(pub BTreeMap<NodeId, Entry>);

impl Removals {
    pub fn set(&mut self, id: NodeId, name: &str, removed: bool, now_unix: i64) {
        // The new entry must win every merge with the one that it replaces, even if this clock is behind.
        let unix = self.0.get(&id).map_or(now_unix, |last| now_unix.max(last.unix.saturating_add(1)));
        self.0.insert(id, Entry { unix, removed, name: name.to_owned() });
    }

    pub fn merge(&mut self, other: &Self) {
        for (id, entry) in &other.0 {
            if self.0.get(id).is_none_or(|own| own < entry) {
                self.0.insert(id.clone(), entry.clone());
            }
        }
    }

    /// Drops the oldest entries beyond [`MAX_ENTRIES`]. Those of machines that are still present are dropped last.
    pub fn trim(&mut self, is_present: impl Fn(&NodeId) -> bool) {
        let surplus = self.0.len().saturating_sub(MAX_ENTRIES);
        if surplus == 0 {
            return;
        }

        let mut drop_order = Vec::from_iter(self.0.keys().cloned());
        drop_order.sort_by_cached_key(|id| (is_present(id), self.0[id].unix));
        for id in &drop_order[..surplus] {
            self.0.remove(id);
        }
    }

    /// The revoked identities, the latest first.
    pub fn list_removed(&self) -> Vec<&NodeId> {
        let mut removed = Vec::from_iter(self.0.iter().filter(|(_, entry)| entry.removed));
        removed.sort_by_key(|(_, entry)| Reverse(entry.unix));
        removed.into_iter().map(|(id, _)| id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::founding::testing::id;

    #[test]
    fn the_last_word_counts_whatever_the_clocks_and_the_order_of_copies() {
        let mut removed = Removals::default();
        removed.set(id(4), "node4", true, 500);
        let mut cancelled = removed.clone();
        cancelled.set(id(4), "node4", false, 100);
        let mut again = cancelled.clone();
        again.set(id(4), "node4", true, 100);

        for (older, newer) in [(&removed, &cancelled), (&cancelled, &again), (&Removals::default(), &removed)]
        {
            for (first, second) in [(older, newer), (newer, older)] {
                let mut merged = first.clone();
                merged.merge(second);
                assert_eq!(merged, *newer);
            }
        }
        assert_eq!((again.list_removed(), cancelled.list_removed()), (vec![&id(4)], vec![]));
    }

    #[test]
    fn thousands_of_removals_do_not_push_out_a_machine_that_still_runs() {
        let numbered = |number: i64| format!("{number:032x}").parse::<NodeId>().unwrap();
        let mut removals = Removals::default();
        for number in 0..3_000 {
            removals.set(numbered(number), "node", true, number);
        }

        removals.trim(|id| *id == numbered(0));
        assert_eq!(removals.0.len(), MAX_ENTRIES);
        let kept = [0, 1, 2_000, 2_001, 2_999].map(|number| removals.0.contains_key(&numbered(number)));
        assert_eq!(kept, [true, false, false, true, true]);
    }
}
