//! Finds the kinds of object that take most of etcd's database. It reads the file, because etcd would have to
//! send every value.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use muster_core::status::KindSize;

use super::snapshot::{key_of, kind};
use muster_k3s::etcd::bolt::{Bolt, BoltError};

const MAX_KINDS: usize = 3;

/// The largest first. It is an estimate: a running etcd may reuse a page meanwhile, which ends the count early.
pub fn find_largest_kinds(database: &Path) -> Result<Vec<KindSize>, BoltError> {
    let file = File::open(database)?;
    let length = file.metadata()?.len();
    let bolt = Bolt::open(file, length)?;
    // etcd's bucket `key` has one entry for every change to an object.
    let changes = bolt.buckets()?.into_iter().find(|bucket| bucket.name == b"key");
    let changes = changes.ok_or(BoltError::Damaged("it has no keys"))?;

    let mut sizes: BTreeMap<String, u64> = BTreeMap::new();
    let scan_result = bolt.for_each_entry(&changes, &mut |_, change| {
        let kind = match key_of(change).and_then(kind) {
            Some(kind) if kind == "minions" => "nodes".to_owned(),
            Some(kind) => kind,
            None => "other keys".to_owned(),
        };
        *sizes.entry(kind).or_default() += change.len() as u64;
        Ok(())
    });
    // A partial count will do, so an error matters only if nothing was counted.
    if sizes.is_empty() {
        scan_result?;
    }

    let mut largest: Vec<KindSize> =
        sizes.into_iter().map(|(kind, bytes)| KindSize { kind, bytes }).collect();
    largest.sort_by_key(|size| Reverse(size.bytes));
    largest.truncate(MAX_KINDS);
    Ok(largest)
}
