//! The date in a cluster token: the day on which it was made, and for how many days it may create a new cluster.
//!
//! `muster-2026-12-17-3d-<64 hexadecimal digits>`. The whole text is the secret, so a program that does not
//! know about the date treats it like any other token, and derives the same keys. Only the digits are random:
//! the rest protects nothing.

use time::{Date, Month};
use zeroize::Zeroize;

use crate::types::Secret;

const PREFIX: &str = "muster-";
const DIGITS: usize = 64;

/// For how many days a token creates clusters by default. A token made on a Friday creates clusters until Monday.
pub const DEFAULT_FOUNDING_DAYS: u16 = 3;
/// The maximum number of days that may be requested: ten years.
pub const MOST_DAYS: u16 = 3_650;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TokenDate {
    /// The day on which it was made, in UTC.
    pub day: Date,
    /// For how many days after `day` the token may create clusters.
    pub founding_days: u16,
}

impl TokenDate {
    pub fn of(token: &Secret) -> Option<Self> {
        let rest = token.expose().strip_prefix(PREFIX)?;
        let (day, rest) = rest.split_at_checked(10)?;
        let (days, digits) = rest.strip_prefix('-')?.split_once("d-")?;
        if digits.len() != DIGITS || !digits.bytes().all(super::token::is_lower_hex) {
            return None;
        }
        let founding_days = parse_number(days).filter(|days| (1..=MOST_DAYS).contains(days))?;
        Some(Self { day: parse_day(day)?, founding_days })
    }

    /// A new token with this date. The bytes are wiped.
    pub fn token(self, mut random: [u8; 32]) -> Secret {
        let head = format!("{PREFIX}{}-{}d-", self.day, self.founding_days);
        // Allocate the full size: a growing string leaves copies in memory.
        let mut text = String::with_capacity(head.len() + DIGITS);
        text.push_str(&head);
        let mut digits = hex::encode(random);
        text.push_str(&digits);
        digits.zeroize();
        random.zeroize();
        Secret::new(text)
    }

    pub fn last_founding_day(self) -> Date {
        self.day.saturating_add(time::Duration::days(self.founding_days.into()))
    }
}

/// Parses a day in exactly the form `2026-12-17`.
pub fn parse_day(text: &str) -> Option<Date> {
    let has_digits =
        |part: &str, length| part.len() == length && part.bytes().all(|byte| byte.is_ascii_digit());
    let mut parts = text.split('-');
    let (year, month, day) = (parts.next()?, parts.next()?, parts.next()?);
    let is_well_formed = has_digits(year, 4) && has_digits(month, 2) && has_digits(day, 2);
    if !is_well_formed || parts.next().is_some() {
        return None;
    }
    let month = Month::try_from(month.parse::<u8>().ok()?).ok()?;
    Date::from_calendar_date(year.parse().ok()?, month, day.parse().ok()?).ok()
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("give a number of days from 1d to {MOST_DAYS}d, such as 90d")]
pub struct InvalidDays;

/// Parses a number of days such as `90d`.
pub fn parse_days(text: &str) -> Result<u16, InvalidDays> {
    let days = text.strip_suffix('d').and_then(parse_number);
    days.filter(|days| (1..=MOST_DAYS).contains(days)).ok_or(InvalidDays)
}

/// Rejects signs and leading zeroes, so that each number has one spelling.
fn parse_number(text: &str) -> Option<u16> {
    let is_canonical = !text.starts_with('0') && text.bytes().all(|byte| byte.is_ascii_digit());
    if is_canonical { text.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::identity::token;

    fn day(text: &str) -> Date {
        parse_day(text).unwrap()
    }

    #[test]
    fn a_dated_token_is_a_token_and_says_its_day() {
        let birth = TokenDate { day: day("2026-12-17"), founding_days: 3 };
        let made = birth.token([0xab; 32]);
        assert_eq!(made.expose(), format!("muster-2026-12-17-3d-{}", "ab".repeat(32)));
        assert_eq!(token::parse(made.expose()), Ok(made.clone()));
        assert!(token::parse_worker(made.expose()).is_err());
        // k3s would read it as a plain password, if it ever received it.
        let k3s = token::parse_k3s(made.expose(), token::K3sUser::Server);
        assert_eq!(k3s.as_ref(), Ok(&made));
        assert_eq!(TokenDate::of(&made), Some(birth));
        assert_eq!(birth.last_founding_day(), day("2026-12-20"));
        assert_eq!(
            TokenDate { day: day("2028-02-28"), founding_days: 2 }.last_founding_day(),
            day("2028-03-01")
        );
    }

    #[test]
    fn every_other_text_has_no_date() {
        let hex = "0123456789abcdef".repeat(4);
        for text in [
            hex.clone(),
            "correct-horse-battery-staple".into(),
            format!("muster-worker.{hex}"),
            format!("muster-2026-12-17-{hex}"),
            format!("muster-2026-12-17-3-{hex}"),
            format!("muster-2026-12-17-03d-{hex}"),
            format!("muster-2026-12-17-0d-{hex}"),
            format!("muster-2026-12-17-3651d-{hex}"),
            format!("muster-2026-12-17--3d-{hex}"),
            format!("muster-2026-13-17-3d-{hex}"),
            format!("muster-2026-02-30-3d-{hex}"),
            format!("muster-2026-12-17-3d-{}", &hex[1..]),
            format!("muster-2026-12-17-3d-{hex}0"),
            format!("muster-2026-12-17-3d-{}", hex.to_uppercase()),
            format!("Muster-2026-12-17-3d-{hex}"),
            "muster-2026-12-1ü-3d-".into(),
        ] {
            assert_eq!(TokenDate::of(&Secret::new(text.clone())), None, "{text}");
        }
    }

    #[test]
    fn days_have_one_spelling() {
        assert_eq!(parse_days("90d"), Ok(90));
        assert_eq!(parse_days("3650d"), Ok(3_650));
        for text in ["90", "0d", "3651d", "d", "-3d", "+3d", "3w", "1.5d", "99999999d", "03d", " 3d"] {
            assert!(parse_days(text).unwrap_err().to_string().contains("such as 90d"), "{text}");
        }
        for text in ["2026-1-17", "26-01-17", "2026-01-17T", "2026/01/17", "+026-01-17", "2026-01", ""] {
            assert_eq!(parse_day(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn what_is_written_is_read(day in 2_461_000_i32..2_700_000, founds_for in 1..=MOST_DAYS, random: [u8; 32]) {
            let birth = TokenDate { day: Date::from_julian_day(day).unwrap(), founding_days: founds_for };
            let made = birth.token(random);
            prop_assert_eq!(TokenDate::of(&made), Some(birth));
            prop_assert!(token::parse(made.expose()).is_ok());
        }
    }
}
