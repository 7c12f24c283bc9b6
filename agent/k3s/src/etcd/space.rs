//! Measures and frees the space of the local etcd. All of these calls work while the `NOSPACE` alarm is raised.

use std::time::Duration;

use anyhow::Context;
use serde_json::{Value, json};

use super::{EtcdApi, EtcdReader};

/// A compaction or defragmentation of 8 GiB takes minutes on a slow disk.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(900);

#[derive(Debug, PartialEq)]
pub struct SpaceStatus {
    pub file_bytes: u64,
    /// The size without free pages.
    pub in_use_bytes: u64,
    pub revision: u64,
    /// The ids of the members that have raised the `NOSPACE` alarm.
    pub full_members: Vec<u64>,
}

fn parse_status(status: &Value) -> Option<SpaceStatus> {
    let number = |value: &Value| value.as_str()?.parse::<u64>().ok();
    // An alarm reads `memberID:10501334649042878790 alarm:NOSPACE `.
    let full_member = |error: &Value| {
        let member = error.as_str()?.trim().strip_suffix("alarm:NOSPACE")?;
        member.trim().strip_prefix("memberID:")?.parse::<u64>().ok()
    };

    let errors = status["errors"].as_array().into_iter().flatten();
    Some(SpaceStatus {
        file_bytes: number(&status["dbSize"])?,
        in_use_bytes: number(&status["dbSizeInUse"])?,
        revision: number(&status["header"]["revision"])?,
        full_members: errors.filter_map(full_member).collect(),
    })
}

impl EtcdReader<'_> {
    /// Reads the database's size and alarms.
    pub async fn read_space(&self) -> anyhow::Result<SpaceStatus> {
        let status = self.post("maintenance/status", &json!({})).await?;
        parse_status(&status).context("etcd does not report its size")
    }
}

impl EtcdApi<'_> {
    /// Drops all but the current revision, and waits until this member has freed their pages.
    pub async fn compact(&self) -> anyhow::Result<()> {
        let request = json!({ "revision": self.revision().await?.to_string(), "physical": true });
        match self.send_within(MAINTENANCE_TIMEOUT, "v3/kv/compaction", &request, /* sink: */ None).await {
            // Another server was faster.
            Err(error) if error.to_string().contains("has been compacted") => Ok(()),
            answer => answer.map(drop),
        }
    }

    pub async fn defragment(&self) -> anyhow::Result<()> {
        let path = "v3/maintenance/defragment";
        self.send_within(MAINTENANCE_TIMEOUT, path, &json!({}), /* sink: */ None).await.map(drop)
    }

    pub async fn clear_alarm(&self, member: u64) -> anyhow::Result<()> {
        let request = json!({ "action": "DEACTIVATE", "memberID": member.to_string(), "alarm": "NOSPACE" });
        self.post("maintenance/alarm", &request).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alarm_for_damaged_data_is_not_one_for_space() {
        let errors = ["memberID:17  alarm:NOSPACE ", "memberID:18 alarm:CORRUPT ", "etcdserver: no leader"];
        let status =
            json!({"header": {"revision": "7"}, "dbSize": "90", "dbSizeInUse": "40", "errors": errors});

        let expected = SpaceStatus { file_bytes: 90, in_use_bytes: 40, revision: 7, full_members: vec![17] };
        assert_eq!(parse_status(&status), Some(expected));
        assert!(parse_status(&json!({})).is_none());
    }
}
