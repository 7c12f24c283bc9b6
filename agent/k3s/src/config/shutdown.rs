//! Configures the kubelet's graceful node shutdown: the time that pods get when the machine shuts down.
//!
//! The kubelet exits if these settings contradict each other, so Muster fits its values to the operator's.

use std::path::PathBuf;
use std::time::Duration;

use muster_core::profile::LOGIND_FILE;
use muster_sys::edge::fs;

use super::kubelet::{self, KubeletConfig, Layers, SHUTDOWN_FILE};
use crate::Paths;

const TOTAL_FIELD: &str = "shutdownGracePeriod";
const CRITICAL_FIELD: &str = "shutdownGracePeriodCriticalPods";
const BY_PRIORITY_FIELD: &str = "shutdownGracePeriodByPodPriority";
/// The most time that is reserved for critical pods, which are terminated last.
const MAX_CRITICAL_PERIOD: Duration = Duration::from_secs(20);

pub fn path(paths: &Paths) -> PathBuf {
    kubelet::directory(paths).join(SHUTDOWN_FILE)
}

/// Writes or removes Muster's kubelet drop-in. Returns the [`total_period`].
pub fn put(paths: &Paths, default_period: Duration) -> anyhow::Result<Duration> {
    let config = KubeletConfig::read(paths, Layers::OperatorOnly)?;
    let logind_file = fs::known_there(&paths.root.join(LOGIND_FILE.trim_start_matches('/'))).into_result()?;

    let fields = render(&config, default_period);
    // The kubelet raises logind's delay limit to fit its grace period. Without Muster's logind drop-in that limit is
    // the operator's to choose, so Muster then sets no grace period.
    if fields.is_empty() || logind_file.is_none() {
        fs::remove(&path(paths))?;
    } else {
        kubelet::put(paths, SHUTDOWN_FILE, &fields)?;
    }
    Ok(total_period(&config, default_period))
}

/// How long the kubelet delays a shutdown, given the operator's `config`. If logind's limit is lower than this, the
/// kubelet does not delay the shutdown at all.
pub fn total_period(config: &KubeletConfig, default_period: Duration) -> Duration {
    let steps = config.list(BY_PRIORITY_FIELD);
    if !steps.is_empty() {
        let seconds = steps.iter().filter_map(|step| step["shutdownGracePeriodSeconds"].as_u64());
        return Duration::from_secs(seconds.fold(0, u64::saturating_add));
    }

    let read = |field: &str| parse_go_duration(config.fields[field].as_str()?);
    match (read(TOTAL_FIELD), read(CRITICAL_FIELD)) {
        (Some(total), _) => total,
        // The total includes the critical pods' period, so it must be longer to leave time for other pods.
        (None, Some(critical)) if critical >= default_period => critical.saturating_add(default_period),
        (None, _) => default_period,
    }
}

/// The YAML for the shutdown fields that the operator has not set.
fn render(config: &KubeletConfig, default_period: Duration) -> String {
    let mut fields = String::new();
    if !config.list(BY_PRIORITY_FIELD).is_empty()
        || config.feature_gate("GracefulNodeShutdown") == Some(false)
    {
        return fields;
    }

    let total = total_period(config, default_period);
    for (field, period) in [(TOTAL_FIELD, total), (CRITICAL_FIELD, MAX_CRITICAL_PERIOD.min(total / 3))] {
        if config.fields[field].is_null() {
            fields += &format!("{field}: {}s\n", period.as_secs());
        }
    }
    fields
}

/// Reads a text such as `1m30s` or `1.5m`, and rounds it up to seconds.
fn parse_go_duration(text: &str) -> Option<Duration> {
    let exact = humantime::parse_duration(text).ok()?;
    Duration::try_from_secs_f64(exact.as_secs_f64().ceil()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::kubelet::tests::{effective, machine};
    use crate::config::render::DEFAULT_SHUTDOWN_GRACE;

    #[test]
    fn both_periods_and_loginds_limit_follow_the_owner() {
        let steps = "shutdownGracePeriodByPodPriority:\n- shutdownGracePeriodSeconds: 100\n- shutdownGracePeriodSeconds: 20";
        for (own, periods, limit) in [
            ("", ["90s", "20s"], 90),
            ("shutdownGracePeriod: 15s", ["15s", "5s"], 15),
            ("shutdownGracePeriod: 0s", ["0s", "0s"], 0),
            ("shutdownGracePeriod: 2m30s", ["2m30s", "20s"], 150),
            ("shutdownGracePeriodCriticalPods: 30s", ["90s", "30s"], 90),
            ("shutdownGracePeriodCriticalPods: 2.5m", ["240s", "2.5m"], 240),
            ("featureGates: {GracefulNodeShutdown: false}", ["", ""], 90),
            (steps, ["", ""], 120),
        ] {
            let before = (SHUTDOWN_FILE, "shutdownGracePeriod: 90s");
            let (_root, paths) = machine(&[], &[(LOGIND_FILE, ""), before, ("01-own.conf", own)]);

            assert_eq!(put(&paths, DEFAULT_SHUTDOWN_GRACE).unwrap().as_secs(), limit, "{own}");
            let fields = effective(&paths);
            assert_eq!(
                [TOTAL_FIELD, CRITICAL_FIELD].map(|field| fields[field].as_str().unwrap_or_default()),
                periods
            );
        }
    }

    #[test]
    fn the_file_goes_with_musters_limit_for_logind() {
        let (_root, paths) = machine(&[], &[(SHUTDOWN_FILE, "shutdownGracePeriod: 90s")]);
        put(&paths, DEFAULT_SHUTDOWN_GRACE).unwrap();
        assert!(!path(&paths).exists());
    }
}
