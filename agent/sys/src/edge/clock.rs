//! The only source of time and randomness.

use muster_core::types::Instant;
#[cfg(target_os = "linux")]
use nix::time::{ClockId, clock_gettime};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

pub use super::os::random;

/// The present instant. It never jumps, whatever the wall clock does.
pub fn now() -> Instant {
    Instant::from_origin(since_boot())
}

/// The time since boot, suspended time included.
pub fn since_boot() -> std::time::Duration {
    #[cfg(feature = "testing")]
    if let Some(seam) = crate::edge::seam::current() {
        return seam.since_boot();
    }
    super::os::since_boot()
}

/// Milliseconds since 1970.
pub fn wall_milliseconds() -> i64 {
    #[cfg(feature = "testing")]
    if let Some(seam) = crate::edge::seam::current() {
        return seam.wall_milliseconds();
    }
    super::os::wall_milliseconds()
}

/// Seconds of the wall clock since 1970. For people, and for the check that k3s can start. Never use it to
/// decide about membership.
pub fn wall_seconds() -> i64 {
    wall_milliseconds().div_euclid(1_000)
}

/// The wall clock as Kubernetes writes it in a Lease: UTC, to the microsecond. It is never compared with
/// another machine's.
pub fn wall_text() -> String {
    let now = OffsetDateTime::now_utc();
    format!("{}.{:06}Z", utc(now.unix_timestamp()), now.microsecond())
}

/// A moment in UTC, from seconds since 1970: `2026-07-29T12:34:56`. A moment after the year 9999 stays a
/// number: `@253402300800`.
pub fn utc(unix: i64) -> String {
    let Ok(at) = OffsetDateTime::from_unix_timestamp(unix) else { return format!("@{unix}") };
    let (year, month, day) = at.to_calendar_date();
    let (hour, minute, second) = at.to_hms();
    format!("{year:04}-{:02}-{day:02}T{hour:02}:{minute:02}:{second:02}", u8::from(month))
}

/// The seconds since 1970 of a moment as Kubernetes writes it: `2026-07-29T12:34:56Z`.
pub fn parse_utc(text: &str) -> Option<i64> {
    OffsetDateTime::parse(text, &Rfc3339).ok().map(OffsetDateTime::unix_timestamp)
}

/// A moment in UTC for people: `Jul 29 12:34`.
pub fn utc_minute(unix: i64) -> String {
    let Ok(at) = OffsetDateTime::from_unix_timestamp(unix) else { return format!("@{unix}") };
    format!("{:.3} {:02} {:02}:{:02}", at.month().to_string(), at.day(), at.hour(), at.minute())
}

/// Like `utc`, without punctuation: `20260729T123456Z`.
pub fn utc_short(unix: i64) -> String {
    utc(unix).replace(['-', ':'], "") + "Z"
}

/// The kernel's ID of this boot, as the kubelet reports it in its Node. It is read through process 1's root,
/// because a container has an ID of its own, which the `/proc` in Muster's sandbox does not show.
pub fn boot_id() -> muster_core::types::Known<String> {
    super::fs::known_text(&super::fs::on_host("/proc/1/root/proc/sys/kernel/random/boot_id"))
        .map(|text| text.trim().to_owned())
}

/// For how many seconds a process has run, rounded up.
#[cfg(target_os = "linux")]
pub fn process_seconds(pid: u32) -> Option<i64> {
    const TICKS_PER_SECOND: i64 = 100;
    let stat =
        super::fs::known_text(format!("/proc/{pid}/stat").as_ref()).assume_absent("the process has ended")?;
    // The start time is field 22. Count from field 3, because field 2, the name in parentheses, may contain spaces.
    let (_, from_field_3) = stat.rsplit_once(") ")?;
    let started_ticks: i64 = from_field_3.split(' ').nth(22 - 3)?.parse().ok()?;
    let uptime_rounded_up = clock_gettime(ClockId::CLOCK_BOOTTIME).ok()?.tv_sec() + 1;
    Some(uptime_rounded_up - started_ticks / TICKS_PER_SECOND)
}

/// How well the kernel's wall clock is synchronised.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ClockSync {
    /// Whether a time source corrects it.
    pub synchronised: bool,
    /// The possible offset from that source in either direction, in microseconds: the correction that the
    /// kernel still has to make, or the error that the time daemon gave it, whichever is more. chrony
    /// corrects by itself and gives the kernel only the error.
    pub offset_micros: u64,
}

/// Reads the state of the wall clock with adjtimex(2), and changes nothing.
///
/// # Errors
/// When the system call is refused, as some sandboxes do.
#[cfg(target_os = "linux")]
pub fn read_sync_state() -> std::io::Result<ClockSync> {
    // SAFETY: `timex` is plain numbers, for which all zeroes are valid; with `modes` zero the kernel only
    // writes to it.
    #[expect(unsafe_code, reason = "no safe wrapper of this call exists")]
    let (state, timex) = unsafe {
        let mut timex: libc::timex = std::mem::zeroed();
        (libc::adjtimex(&raw mut timex), timex)
    };
    if state < 0 {
        return Err(std::io::Error::last_os_error());
    }
    let units_per_microsecond = if timex.status & libc::STA_NANO == 0 { 1 } else { 1_000 };
    let pending_correction = timex.offset.unsigned_abs() / units_per_microsecond;
    Ok(ClockSync {
        synchronised: state != libc::TIME_ERROR && timex.status & libc::STA_UNSYNC == 0,
        offset_micros: pending_correction.max(timex.esterror.unsigned_abs()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_process_is_young() {
        let mut child = std::process::Command::new("true").spawn().unwrap();
        let age = process_seconds(child.id());
        child.wait().unwrap();
        assert!(matches!(age, Some(1..60)) && process_seconds(0).is_none(), "{age:?}");
    }

    #[test]
    fn moments_are_written_as_the_calendar_has_them() {
        for (unix, wanted) in [
            (0, "19700101T000000Z"),
            (1_440_938_160, "20150830T123600Z"),
            (951_782_399, "20000228T235959Z"),
            (951_782_400, "20000229T000000Z"),
            (4_107_542_399, "21000228T235959Z"),
            (4_107_542_400, "21000301T000000Z"),
            (253_402_300_800, "@253402300800Z"),
        ] {
            assert_eq!(utc_short(unix), wanted);
        }
    }
}
