//! Reads the inputs of the permission to create a cluster: the date, and an operator's request.

use std::path::Path;
use std::time::Duration;

use time::{Date, OffsetDateTime};

use crate::edge::clock;
use crate::engine::requests;
use crate::founding::OpenRequest;
use crate::identity::birth::parse_day;
use crate::types::Known;

/// How long an operator's request holds. Machines that take part by then finish the founding.
pub(crate) const REQUEST_LIFETIME: Duration = Duration::from_secs(3_600);

/// A clock that shows an earlier day is wrong: this program did not exist then.
const FIRST_DAY: &str = "2026-11-28";

/// Leaves a request for the local agent to allow a founding.
pub(crate) fn request_opening(
    run_dir: &Path,
    era: u64,
    reason: &str,
    restores: Option<(String, Option<String>)>,
) -> anyhow::Result<()> {
    let until = clock::since_boot() + REQUEST_LIFETIME;
    let until_ms = u64::try_from(until.as_millis()).unwrap_or(u64::MAX);
    let (restores, replaces) = restores.map_or((None, None), |(backup, replaces)| (Some(backup), replaces));
    let request = OpenRequest { era, until_ms, reason: reason.to_owned(), restores, replaces };
    requests::submit_for_this_boot(run_dir, &request)
}

/// Today's date in UTC, by the wall clock; unknown where that shows a day before this program was made.
pub(crate) fn today() -> Known<Date> {
    believed(clock::wall_seconds())
}

fn believed(wall_seconds: i64) -> Known<Date> {
    let Ok(now) = OffsetDateTime::from_unix_timestamp(wall_seconds) else {
        return Known::unknown("the date", "this machine's clock shows an invalid date");
    };
    match parse_day(FIRST_DAY) {
        Some(first) if now.date() < first => Known::unknown(
            "the date",
            format!("this machine's clock says {}, which is long past", now.date()),
        ),
        _ => Known::Yes(now.date()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::founding::testing::certificate;
    use crate::ledger::Record;

    #[test]
    fn a_clock_before_the_programs_own_time_shows_no_date() {
        assert!(parse_day(FIRST_DAY).is_some());
        assert_eq!(believed(1_797_465_600), Known::Yes(parse_day("2026-12-17").unwrap()));
        for wrong in [0, -1, 1_600_000_000, i64::MAX, i64::MIN] {
            assert!(believed(wrong).is_unknown(), "{wrong}");
        }
    }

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

        request_opening(directory.path(), 1, "the rack burnt", None).unwrap();
        assert_eq!(given(&record).as_deref(), Some("the rack burnt"));
        let until = requests::read::<OpenRequest>(directory.path()).required("").unwrap().until_ms;
        let left = Duration::from_millis(until) - clock::since_boot();
        assert!(REQUEST_LIFETIME / 2 < left && left <= REQUEST_LIFETIME, "{left:?}");

        request_opening(directory.path(), 1, "again", None).unwrap();
        record.certificate = Some(certificate(1));
        assert_eq!(given(&record), None);
        record.certificate = None;
        assert_eq!(given(&record), None, "it was for one founding");

        request_opening(directory.path(), 2, "for the next era", None).unwrap();
        record.certificate = Some(certificate(1));
        assert!(given(&record).is_some(), "it waits for the annulment that opens its era");
        record.certificate = None;
        record.era = 3;
        assert_eq!(given(&record), None);
    }
}
