//! The time in the name of a backup.

pub const HOUR: i64 = 3_600;
pub const DAY: i64 = 24 * HOUR;

/// The creation time in a backup name such as `20261219T210000Z-1a2b3c`, in seconds since 1970. `None` if the
/// name has another form.
pub fn made_at(id: &str) -> Option<i64> {
    let (timestamp, random_suffix) = id.split_once('-')?;
    let digits = |from: usize, to: usize| -> Option<i64> {
        let part = timestamp.get(from..to)?;
        part.bytes().all(|byte| byte.is_ascii_digit()).then(|| part.parse().ok())?
    };
    let is_well_formed = timestamp.len() == 16
        && timestamp.get(8..9) == Some("T")
        && timestamp.ends_with('Z')
        && random_suffix.len() == 6
        && random_suffix.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !is_well_formed {
        return None;
    }
    let month = time::Month::try_from(u8::try_from(digits(4, 6)?).ok()?).ok()?;
    let date =
        time::Date::from_calendar_date(digits(0, 4)?.try_into().ok()?, month, digits(6, 8)?.try_into().ok()?);
    let (hour, minute, second) = (digits(9, 11)?, digits(11, 13)?, digits(13, 15)?);
    let time = time::Time::from_hms(hour.try_into().ok()?, minute.try_into().ok()?, second.try_into().ok()?);
    Some(date.ok()?.with_time(time.ok()?).assume_utc().unix_timestamp())
}

/// The time in the name of a backup, such as `2026-12-19 21:00:00 UTC`.
pub fn describe_time(id: &str) -> Option<String> {
    let made = time::OffsetDateTime::from_unix_timestamp(made_at(id)?).ok()?;
    Some(format!("{} {:02}:{:02}:{:02} UTC", made.date(), made.hour(), made.minute(), made.second()))
}
