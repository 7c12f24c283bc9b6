//! Submits an operator's request that allows the machines to create a cluster, either empty or from a backup.

use std::path::Path;
use std::time::Duration;

use muster_core::founding::OpenRequest;
use muster_sys::edge::clock;

use crate::engine::requests;

/// How long an operator's request holds. A founding that has begun by then is still finished.
pub const REQUEST_LIFETIME: Duration = Duration::from_secs(3_600);
/// The same for a restore without the votes of other machines. It is short, because such a request is either
/// recorded in the ledger at once or refused, and a refused request must not take effect later.
pub const LONE_REQUEST_LIFETIME: Duration = Duration::from_secs(30);

/// Leaves a request for the local agent to allow a founding.
pub fn request_founding(
    run_dir: &Path,
    era: u64,
    reason: &str,
    restore: Option<OrderedRestore>,
) -> anyhow::Result<()> {
    let is_alone = restore.as_ref().is_some_and(|restore| restore.is_alone);
    let until = clock::now() + if is_alone { LONE_REQUEST_LIFETIME } else { REQUEST_LIFETIME };
    let until_ms = u64::try_from(until.since_origin().as_millis()).unwrap_or(u64::MAX);
    let (restores, replaces, is_copy) = restore
        .map_or((None, None, false), |restore| (Some(restore.backup), restore.replaces, restore.is_copy));
    let request =
        OpenRequest { era, until_ms, reason: reason.to_owned(), restores, replaces, is_copy, is_alone };
    requests::submit_for_this_boot(run_dir, &request)
}

pub struct OrderedRestore {
    pub backup: String,
    /// A machine that restored this cluster before, and that the operator has declared destroyed.
    pub replaces: Option<String>,
    /// Whether the restored cluster is a copy, which writes nothing to the store.
    pub is_copy: bool,
    /// Whether this machine restores without the votes of other machines.
    pub is_alone: bool,
}

#[cfg(test)]
mod tests {
    use muster_core::founding::testing::certificate;
    use muster_core::ledger::Record;
    use muster_core::types::Instant;

    use super::*;

    #[test]
    fn a_request_holds_for_its_time_and_for_one_founding() {
        let directory = tempfile::tempdir().unwrap();
        let given = |record: &Record| {
            requests::delete_expired(directory.path(), directory.path(), record);
            requests::read::<OpenRequest>(directory.path())
                .into_result()
                .unwrap()
                .map(|request| request.reason)
        };
        let mut record = Record::new("lab");
        assert_eq!(given(&record), None);

        request_founding(directory.path(), 1, "the rack flooded", None).unwrap();
        assert_eq!(given(&record).as_deref(), Some("the rack flooded"));
        let until = requests::read::<OpenRequest>(directory.path()).required("").unwrap().until_ms;
        let left = Instant::from_millis(until) - clock::now();
        assert!(REQUEST_LIFETIME / 2 < left && left <= REQUEST_LIFETIME, "{left:?}");

        request_founding(directory.path(), 1, "again", None).unwrap();
        record.certificate = Some(certificate(1));
        assert_eq!(given(&record), None);
        record.certificate = None;
        assert_eq!(given(&record), None, "it was for one founding");

        request_founding(directory.path(), 2, "for the next era", None).unwrap();
        record.certificate = Some(certificate(1));
        assert!(given(&record).is_some(), "it waits for the annulment that opens its era");
        record.certificate = None;
        record.era = 3;
        assert_eq!(given(&record), None);
    }
}
