//! The apiserver's watch cache. It has the objects of each resource that was listed or watched, and their recent changes.
//! Lists are served from it, too, so that a watch can continue from any list.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde_json::Value;

use super::resources::Resource;
use super::{Failure, objects};
use crate::etcd::Entry;
use crate::store::Store;

/// A watch from before these changes gets a 410.
const KEPT_CHANGES: usize = 1_000;
/// A later page of an earlier list gets a 410.
const KEPT_LISTS: usize = 32;

#[derive(Clone)]
pub struct Change {
    pub revision: i64,
    pub old: Option<Arc<Value>>,
    pub new: Option<Arc<Value>>,
}

/// Objects as they were at one revision.
#[derive(Clone)]
pub struct Snapshot {
    pub revision: i64,
    pub objects: Arc<Vec<Arc<Value>>>,
}

#[derive(Default)]
struct History {
    revision: i64,
    /// By key, each with its own revision.
    objects: BTreeMap<String, (i64, Arc<Value>)>,
    changes: VecDeque<Change>,
    /// `changes` has all changes after this revision.
    oldest: i64,
}

impl History {
    /// `all_keys` is given if objects may have been deleted. The store does not say when, so that counts as now.
    fn apply(&mut self, mut entries: Vec<Entry>, all_keys: Option<BTreeSet<String>>, revision: i64) {
        entries.sort_by_key(|entry| entry.revision);
        for entry in entries {
            if self.objects.get(&entry.key).is_none_or(|(known, _)| *known != entry.revision) {
                let new = Arc::new(objects::of(&entry));
                let old =
                    self.objects.insert(entry.key, (entry.revision, Arc::clone(&new))).map(|(_, old)| old);
                // A database may show a change only after a later one.
                let revision = entry.revision.max(self.revision + 1);
                self.changes.push_back(Change { revision, old, new: Some(new) });
            }
        }
        if let Some(keys) = all_keys {
            for (_, (_, old)) in self.objects.iter().filter(|(key, _)| !keys.contains(*key)) {
                self.changes.push_back(Change { revision, old: Some(Arc::clone(old)), new: None });
            }
            self.objects.retain(|key, _| keys.contains(key));
        }

        if self.revision == 0 {
            self.changes.clear();
            self.oldest = revision;
        }
        while self.changes.len() > KEPT_CHANGES {
            self.oldest = self.changes.pop_front().map_or(revision, |dropped| dropped.revision);
        }
        self.revision = revision;
    }
}

#[derive(Default)]
struct State {
    by_prefix: HashMap<String, History>,
    /// The lists whose later pages may still be asked for, by their number.
    lists: BTreeMap<u64, Snapshot>,
    last_list: u64,
}

#[derive(Default)]
pub struct WatchCache(Mutex<State>);

impl WatchCache {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with_history<T>(&self, resource: &Resource, work: impl FnOnce(&mut History) -> T) -> T {
        work(self.state().by_prefix.entry(resource.prefix("")).or_default())
    }

    /// Catches up with the store, which needs its quorum.
    pub async fn refresh(&self, store: &Store, resource: &Resource) -> Result<(), Failure> {
        let prefix = resource.prefix("");
        let since = self.with_history(resource, |history| history.revision);

        // etcd can send only what has changed. That is enough unless its count shows a deletion.
        if let (Store::Etcd(etcd), 1..) = (store, since) {
            let (entries, count, revision) = etcd
                .list_changed(&prefix, since, crate::store::LIMIT)
                .await
                .map_err(|e| Failure::store(&e))?;
            let is_done = self.with_history(resource, |history| {
                let added = entries.iter().filter(|entry| !history.objects.contains_key(&entry.key)).count();
                if revision > history.revision && history.objects.len() + added == count {
                    history.apply(entries, None, revision);
                }
                revision <= history.revision
            });
            if is_done {
                return Ok(());
            }
        }

        let (entries, revision) = store.list(&prefix).await.map_err(|e| Failure::store(&e))?;
        self.with_history(resource, |history| {
            // A database was restored while the server ran.
            if revision < since {
                *history = History::default();
            }
            if revision >= history.revision {
                let keys = entries.iter().map(|entry| entry.key.clone()).collect();
                history.apply(entries, Some(keys), revision);
            }
        });
        Ok(())
    }

    pub fn select(&self, resource: &Resource, is_wanted: impl Fn(&Value) -> bool) -> Snapshot {
        self.with_history(resource, |history| {
            let wanted =
                history.objects.values().map(|(_, object)| object).filter(|object| is_wanted(object));
            Snapshot { revision: history.revision, objects: Arc::new(wanted.cloned().collect()) }
        })
    }

    /// The changes after a revision, and the revision that they reach.
    pub fn list_changes(&self, resource: &Resource, since: i64) -> Result<(Vec<Change>, i64), Failure> {
        self.with_history(resource, |history| {
            if since < history.oldest {
                return Err(Failure::new(
                    410,
                    format!("too old resource version: {since} ({})", history.oldest),
                ));
            }
            let changes = history.changes.iter().filter(|change| change.revision > since);
            Ok((changes.cloned().collect(), history.revision.max(since)))
        })
    }

    /// Keeps a list for its next page, and returns its number.
    pub fn keep_list(&self, list: Snapshot) -> u64 {
        let mut state = self.state();
        state.last_list += 1;
        let number = state.last_list;
        state.lists.insert(number, list);
        if state.lists.len() > KEPT_LISTS {
            state.lists.pop_first();
        }
        number
    }

    pub fn take_list(&self, number: u64) -> Option<Snapshot> {
        self.state().lists.remove(&number)
    }
}
