//! Today's date, checked for a wrong clock. It is needed because a token may create a cluster only until a set day.

use muster_core::identity::birth::parse_day;
use muster_core::types::Known;
use time::{Date, OffsetDateTime};

use super::clock;

/// A clock that shows an earlier day is wrong: this program did not exist then.
const EARLIEST_PLAUSIBLE_DAY: &str = "2026-11-28";

/// Today's date in UTC, by the wall clock; unknown where that shows a day before this program was made.
pub fn today() -> Known<Date> {
    plausible_date(clock::wall_seconds())
}

fn plausible_date(wall_seconds: i64) -> Known<Date> {
    let Ok(now) = OffsetDateTime::from_unix_timestamp(wall_seconds) else {
        return Known::unknown("the date", "this machine's clock shows an invalid date");
    };
    match parse_day(EARLIEST_PLAUSIBLE_DAY) {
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

    #[test]
    fn a_clock_before_the_programs_own_time_shows_no_date() {
        assert!(parse_day(EARLIEST_PLAUSIBLE_DAY).is_some());
        assert_eq!(plausible_date(1_797_465_600), Known::Yes(parse_day("2026-12-17").unwrap()));
        for wrong in [0, -1, 1_600_000_000, i64::MAX, i64::MIN] {
            assert!(plausible_date(wrong).is_unknown(), "{wrong}");
        }
    }
}
