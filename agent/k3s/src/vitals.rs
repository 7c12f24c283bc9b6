//! Reads the health of the local k3s: etcd's size, disk latency, leader and alarms.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use muster_core::types::Known;
use muster_sys::edge::http::{Http, HttpRequest};
use serde::Deserialize;

const TIMEOUT: Duration = Duration::from_secs(5);
/// etcd's metrics are about a tenth of this size.
const MAX_METRICS_BYTES: usize = 4 << 20;
/// Fewer writes than this are too few to judge a disk.
const MIN_WRITES: u64 = 100;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct EtcdMetrics {
    /// The size of etcd's database file.
    pub bytes: Option<u64>,
    /// The bytes that hold data. The rest is free for new data.
    pub in_use: Option<u64>,
    /// The size limit of the database.
    pub quota: Option<u64>,
    /// The minor version of the cluster, which is that of its oldest member.
    pub cluster_version: Option<u32>,
    /// The histogram of WAL fsync latency: (upper bound in seconds, cumulative count).
    pub fsync_buckets: Vec<(f64, u64)>,
}

impl EtcdMetrics {
    /// Parses the text format of Prometheus. Missing values stay unknown.
    pub fn parse(text: &str) -> Self {
        const VERSION: &str = "etcd_cluster_version{cluster_version=\"3.";
        let mut metrics = Self::default();
        for line in text.lines().filter(|line| line.starts_with("etcd_")) {
            let Some((name, value)) = line.rsplit_once(' ') else { continue };
            // Go prints large numbers as 1.6384e+04.
            let number = value.parse::<f64>().ok().filter(|value| *value >= 0.0).map(|value| value as u64);
            match name {
                "etcd_mvcc_db_total_size_in_bytes" => metrics.bytes = number,
                "etcd_mvcc_db_total_size_in_use_in_bytes" => metrics.in_use = number,
                "etcd_server_quota_backend_bytes" => metrics.quota = number,
                // Earlier versions stay in the list, with the value 0.
                _ if name.starts_with(VERSION) && number == Some(1) => {
                    metrics.cluster_version = name[VERSION.len()..].trim_end_matches("\"}").parse().ok();
                }
                _ => {
                    if let Some(upper_bound) = parse_fsync_bucket_bound(name)
                        && let Some(count) = number
                    {
                        metrics.fsync_buckets.push((upper_bound, count));
                    }
                }
            }
        }
        metrics
    }

    /// Whether etcd's counters were reset since an earlier sample.
    pub fn was_reset(&self, before: &Self) -> bool {
        self.fsync_buckets.iter().zip(&before.fsync_buckets).any(|((_, now), (_, then))| now < then)
    }

    /// The 99th percentile of log write latency since an earlier sample; `None` with too few writes.
    pub fn p99_latency_since(&self, before: &Self) -> Option<Duration> {
        if self.fsync_buckets.len() != before.fsync_buckets.len() {
            return None;
        }
        let pairs = self.fsync_buckets.iter().zip(&before.fsync_buckets);
        let buckets: Vec<(f64, u64)> = pairs
            .map(|((upper_bound, now), (_, then))| now.checked_sub(*then).map(|new| (*upper_bound, new)))
            .collect::<Option<_>>()?;
        let (_, total_writes) = *buckets.last()?;
        if total_writes < MIN_WRITES {
            return None;
        }
        let count_at_p99 = total_writes - total_writes / 100;
        let (upper_bound, _) = buckets.iter().find(|(_, count)| *count >= count_at_p99)?;
        // The last bucket has no upper bound, so use that of the previous one.
        let seconds = if upper_bound.is_finite() { *upper_bound } else { buckets.iter().rev().nth(1)?.0 };
        Some(Duration::from_secs_f64(seconds))
    }
}

fn parse_fsync_bucket_bound(metric: &str) -> Option<f64> {
    let label = metric.strip_prefix("etcd_disk_wal_fsync_duration_seconds_bucket{le=\"")?;
    label.strip_suffix("\"}")?.parse().ok()
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EtcdState {
    /// The id of its leader; none while it has none.
    pub leader: Option<u64>,
    /// The alarms that are raised, such as `NOSPACE`.
    pub alarms: Vec<String>,
    /// The IDs of the members with a `CORRUPT` alarm.
    pub corrupt_members: Vec<u64>,
}

impl EtcdState {
    /// Parses the response to `/v3/maintenance/status`.
    pub fn parse(body: &[u8]) -> Option<Self> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Answer {
            leader: String,
            errors: Vec<String>,
        }
        let answer: serde_json::Value = serde_json::from_slice(body).ok()?;
        // An error from etcd's gRPC gateway is JSON, too, but has no `header`.
        answer.get("header")?;
        let Answer { leader, errors } = serde_json::from_value(answer).ok()?;

        let mut alarms: Vec<String> = Vec::new();
        let mut corrupt_members = Vec::new();
        // An alarm reads `memberID:10501334649042878790 alarm:NOSPACE `.
        for (member, alarm) in errors.iter().filter_map(|error| error.split_once("alarm:")) {
            alarms.push(alarm.chars().take_while(char::is_ascii_alphanumeric).take(32).collect());
            let id = member.trim().strip_prefix("memberID:").and_then(|id| id.parse::<u64>().ok());
            if let ("CORRUPT", Some(id)) = (alarm.trim(), id) {
                corrupt_members.push(id);
            }
        }
        alarms.sort();
        alarms.dedup();
        Some(Self { leader: leader.parse().ok().filter(|id| *id != 0), alarms, corrupt_members })
    }
}

/// Fetches etcd's metrics, which k3s serves only on loopback.
pub async fn etcd_metrics(http: &Http, loopback: IpAddr) -> Known<EtcdMetrics> {
    let url = format!("http://{}/metrics", SocketAddr::new(loopback, 2381));
    let request = HttpRequest::anonymous(&url, TIMEOUT, MAX_METRICS_BYTES);
    match http.get(&request).await {
        Ok(answer) if answer.status == 200 => {
            Known::Yes(EtcdMetrics::parse(&String::from_utf8_lossy(&answer.body)))
        }
        Ok(answer) => Known::unknown(url, format!("{}: {}", answer.status, answer.excerpt())),
        Err(error) => Known::unknown(url, error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const METRICS: &str = "\
# HELP etcd_disk_wal_fsync_duration_seconds The latency distributions of fsync called by WAL.
# TYPE etcd_disk_wal_fsync_duration_seconds histogram
etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"} 900
etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.002\"} 980
etcd_disk_wal_fsync_duration_seconds_bucket{le=\"8.192\"} 1000
etcd_disk_wal_fsync_duration_seconds_bucket{le=\"+Inf\"} 1000
etcd_disk_wal_fsync_duration_seconds_sum 1.2
etcd_mvcc_db_total_size_in_bytes 1.6777216e+07
etcd_mvcc_db_total_size_in_use_in_bytes 4096
etcd_server_quota_backend_bytes 2.147483648e+09
etcd_cluster_version{cluster_version=\"3.6\"} 1
etcd_cluster_version{cluster_version=\"3.0\"} 0
go_goroutines 99
";

    #[test]
    fn etcds_metrics_are_read_as_go_prints_them() {
        let seen = EtcdMetrics::parse(METRICS);
        assert_eq!((seen.bytes, seen.in_use, seen.quota), (Some(16 << 20), Some(4096), Some(2 << 30)));
        assert_eq!((seen.fsync_buckets.len(), seen.cluster_version), (4, Some(6)));
        assert_eq!(EtcdMetrics::parse("<html>"), EtcdMetrics::default());
    }

    #[test]
    fn a_disk_is_judged_by_the_writes_since_the_last_look() {
        let at = |counts: [u64; 4]| EtcdMetrics {
            fsync_buckets: [0.001, 0.002, 8.192, f64::INFINITY].into_iter().zip(counts).collect(),
            ..EtcdMetrics::default()
        };
        let before = at([900, 980, 1_000, 1_000]);
        for (now, seconds) in [
            ([1_890, 1_980, 2_000, 2_000], Some(0.001)),
            ([1_880, 1_960, 2_000, 2_000], Some(8.192)),
            // Slower than any bound.
            ([900, 980, 1_000, 1_200], Some(8.192)),
            // Too few.
            ([950, 1_030, 1_050, 1_050], None),
            // etcd was started again.
            ([10, 10, 10, 10], None),
        ] {
            assert_eq!(at(now).p99_latency_since(&before).map(|took| took.as_secs_f64()), seconds, "{now:?}");
        }
        assert_eq!(before.p99_latency_since(&EtcdMetrics::default()), None);
    }

    #[test]
    fn etcd_names_its_leader_and_its_alarms() {
        let full = br#"{"header":{"cluster_id":"1"},"version":"3.6.0","leader":"17","errors":["memberID:17 alarm:NOSPACE ","memberID:18 alarm:NOSPACE "]}"#;
        let state = EtcdState::parse(full).unwrap();
        assert_eq!(
            state,
            EtcdState { leader: Some(17), alarms: vec!["NOSPACE".to_owned()], corrupt_members: Vec::new() }
        );
        let damaged = br#"{"header":{},"leader":"17","errors":["memberID:18 alarm:CORRUPT ","memberID:17 alarm:NOSPACE "]}"#;
        let state = EtcdState::parse(damaged).unwrap();
        assert_eq!((state.alarms.len(), state.corrupt_members), (2, vec![18]));
        let alone = br#"{"header":{},"errors":["etcdserver: no leader"]}"#;
        assert_eq!(EtcdState::parse(alone), Some(EtcdState::default()));
        assert_eq!(EtcdState::parse(b"{}"), None);
    }
}
