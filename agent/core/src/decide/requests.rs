//! An operator's requests: their files, and how long each is valid. An expired request is deleted, so that it
//! cannot take effect unexpectedly later.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::AnnulRequest;
use super::adoption::AdoptRequest;
use super::heal::{DrillRequest, LeaveRequest};
use super::recover::{FoldRequest, RecoverRequest};
use crate::founding::OpenRequest;
use crate::ledger::{Data, Record};
use crate::types::recovery::recovery_number;
use crate::types::{Instant, MusterProgress, Pause, Upgrade};

/// How long a request to discard data is valid, in seconds.
const REQUEST_LIFETIME: u64 = 300;

/// A request that a command leaves for the service, in a file of its own.
pub trait Request: Serialize + DeserializeOwned {
    const FILE_NAME: &'static str;
    /// Shown if the file is unreadable.
    const ADVICE: &'static str;
}

/// Implements [`Request`] for each line of the form `Type: "file name", "advice";`.
macro_rules! requests {
    ($($of:ty: $file:literal, $advice:literal;)*) => {
        $(impl Request for $of {
            const FILE_NAME: &'static str = $file;
            const ADVICE: &'static str = $advice;
        })*
    };
}

requests! {
    AnnulRequest: "annul.json", "nothing is annulled; run the command again: muster founding annul";
    OpenRequest: "open-founding.json", "no cluster is created; run the command again: muster founding open";
    LeaveRequest: "leave.json", "run the command again: muster leave --yes, or muster leave --cancel";
    RecoverRequest: "recover.json", "nothing is done for it, and the file is kept; run the command again, or delete the file";
    FoldRequest: "fold.json", "nothing is done for it, and the file is kept; run the command again, or delete the file";
    Pause: "pause.json", "run the command again: muster pause, or muster resume";
    AdoptRequest: "adopt.json", "run the command again: muster adopt";
    // A drill simulates a failure. It needs no advice, because it simply ends if its file is unreadable.
    DrillRequest: "drill.json", "";
    Upgrade: "upgrade.json", "nothing is upgraded for it; run the command again: muster upgrade k3s";
    MusterProgress: "muster-upgrade.json", "delete the file: this machine asks the servers again";
}

/// The moment at which a request is read.
#[derive(Debug, Clone, Copy)]
pub struct ReadAt {
    pub monotonic: Instant,
    pub unix: i64,
    /// When the request's file was written, if that is known.
    pub written_unix: Option<i64>,
}

impl ReadAt {
    /// Whether `unix` is at most the lifetime ago. A time in the future has the same limit, because otherwise a request
    /// would stay valid for long after the clock was set back.
    fn is_recent(&self, unix: i64) -> bool {
        self.unix.abs_diff(unix) <= REQUEST_LIFETIME
    }
}

pub trait Expires {
    /// Whether the request is still valid, given this machine's ledger (`record`).
    fn is_still_valid(&self, record: &Record, at: ReadAt) -> bool;
}

impl Expires for AnnulRequest {
    fn is_still_valid(&self, record: &Record, at: ReadAt) -> bool {
        self.era >= record.era && at.written_unix.is_some_and(|unix| at.is_recent(unix))
    }
}

/// An operator's permission to create a cluster.
impl Expires for OpenRequest {
    fn is_still_valid(&self, record: &Record, at: ReadAt) -> bool {
        let is_era_without_cluster =
            self.era > record.era || (self.era == record.era && record.certificate.is_none());
        is_era_without_cluster && at.monotonic < Instant::from_millis(self.until_ms)
    }
}

impl Expires for RecoverRequest {
    fn is_still_valid(&self, record: &Record, at: ReadAt) -> bool {
        let is_based_on_latest_recovery = self.after == recovery_number(record.recovery.as_ref());
        is_based_on_latest_recovery && at.is_recent(self.asked_unix)
    }
}

/// The request to give up this machine's cluster, and to join the cluster of the server `into`.
impl Expires for FoldRequest {
    /// Valid until the ledger names that server. A request for another server stays valid, in case the first is down.
    fn is_still_valid(&self, record: &Record, at: ReadAt) -> bool {
        record.fold.as_ref().is_none_or(|fold| !fold.is_named(&self.into)) && at.is_recent(self.asked_unix)
    }
}

impl Expires for Upgrade {
    /// Valid until this request, or a later one, is in the ledger.
    fn is_still_valid(&self, record: &Record, _: ReadAt) -> bool {
        Some(self) > record.wanted_upgrade()
    }
}

impl Expires for Pause {
    /// Valid until this order, or a later one, is in the ledger.
    fn is_still_valid(&self, record: &Record, _: ReadAt) -> bool {
        let saved = record.pause.as_ref().filter(|saved| saved.cluster == self.cluster);
        let is_for_this_cluster =
            record.certificate.as_ref().is_some_and(|certificate| certificate.cluster_id == self.cluster);
        is_for_this_cluster && saved.is_none_or(|saved| self.rank() > saved.rank())
    }
}

/// The request to upgrade Muster itself.
impl Expires for MusterProgress {
    fn is_still_valid(&self, record: &Record, _: ReadAt) -> bool {
        record.certificate.as_ref().is_none_or(|certificate| certificate.cluster_id == self.release.cluster)
    }
}

impl Expires for AdoptRequest {
    /// Valid until it is in the ledger.
    fn is_still_valid(&self, record: &Record, _: ReadAt) -> bool {
        match self {
            Self::Watch { .. } => record.data == Data::None,
            Self::TakeOver { order } => record.adoption.as_ref().is_some_and(|known| known.order < *order),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::founding::testing::certificate;
    use crate::ledger::Fold;

    const NOW: ReadAt = ReadAt { monotonic: Instant::from_secs(60), unix: 1_000, written_unix: Some(1_000) };

    #[test]
    fn a_request_to_give_data_up_lasts_five_minutes_whichever_way_the_clock_goes() {
        let record = Record::new("lab");
        for (unix, counts) in [(700, true), (699, false), (1_300, true), (1_301, false), (i64::MIN, false)] {
            let fold = FoldRequest { into: "node2".into(), asked_unix: unix };
            assert_eq!(fold.is_still_valid(&record, NOW), counts, "{unix}");
            let annul = AnnulRequest { era: 1, ..AnnulRequest::default() };
            assert_eq!(
                annul.is_still_valid(&record, ReadAt { written_unix: Some(unix), ..NOW }),
                counts,
                "{unix}"
            );
        }
    }

    #[test]
    fn a_request_is_over_once_the_ledger_has_moved_on() {
        let new = Record::new("lab");
        let certified = Record { certificate: Some(certificate(1)), ..new.clone() };
        let open = |era, until_ms| OpenRequest {
            era,
            until_ms,
            reason: String::new(),
            restores: None,
            replaces: None,
            is_copy: false,
            is_alone: false,
        };
        assert!(open(1, 60_001).is_still_valid(&new, NOW) && !open(1, 60_000).is_still_valid(&new, NOW));
        assert!(!open(1, 60_001).is_still_valid(&certified, NOW));
        assert!(open(2, 60_001).is_still_valid(&certified, NOW), "a restore opens the next era");
        assert!(
            !AnnulRequest { era: 1, ..AnnulRequest::default() }
                .is_still_valid(&Record { era: 2, ..new.clone() }, NOW)
        );
        let folding =
            Record { fold: Some(Fold { name: "node2".into(), address: [10, 0, 0, 2].into() }), ..new };
        let fold =
            |into: &str| FoldRequest { into: into.into(), asked_unix: 1_000 }.is_still_valid(&folding, NOW);
        assert_eq!([fold("node2"), fold("10.0.0.2"), fold("node3")], [false, false, true]);
    }
}
