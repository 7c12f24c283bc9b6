//! Measures and frees the space of the local etcd. All of these calls work while the `NOSPACE` alarm is raised.

use std::time::Duration;

use anyhow::Context;
use muster_policies::etcd_space::{Alarm, Usage};
use serde_json::{Value, json};

use super::{EtcdApi, EtcdReader};

/// A compaction or defragmentation of 8 GiB takes minutes on a slow disk.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(900);

pub struct SpaceStatus {
    pub usage: Usage,
    /// The ids of the members that have raised the `NOSPACE` alarm.
    pub full_members: Vec<u64>,
}

fn parse_status(status: &Value, quota: u64) -> Option<SpaceStatus> {
    let number = |value: &Value| value.as_str()?.parse::<u64>().ok();
    // An alarm reads `memberID:10501334649042878790 alarm:NOSPACE `.
    let full_member = |error: &Value| {
        let member = error.as_str()?.trim().strip_suffix("alarm:NOSPACE")?;
        member.trim().strip_prefix("memberID:")?.parse::<u64>().ok()
    };

    let usage = Usage {
        file: number(&status["dbSize"])?,
        in_use: number(&status["dbSizeInUse"])?,
        revision: number(&status["header"]["revision"])?,
        quota,
    };
    let errors = status["errors"].as_array().into_iter().flatten();
    Some(SpaceStatus { usage, full_members: errors.filter_map(full_member).collect() })
}

impl EtcdReader<'_> {
    /// Reads the database's size and alarms. The caller supplies `quota`, because before 3.6 only etcd's metrics
    /// have it.
    pub async fn read_space(&self, quota: u64) -> anyhow::Result<SpaceStatus> {
        let status = self.post("maintenance/status", &json!({})).await?;
        parse_status(&status, quota).context("etcd does not report its size")
    }

    /// Adds the Node name to each member id in `full_members`.
    pub async fn list_alarms_with_nodes(&self, full_members: &[u64]) -> anyhow::Result<Vec<Alarm>> {
        if full_members.is_empty() {
            return Ok(Vec::new());
        }

        let members = self.members().await?;
        let name = |id: u64| Some(members.iter().find(|member| member.id == id)?.node_name().to_owned());
        Ok(full_members.iter().map(|&member| Alarm { member, node: name(member) }).collect())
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

        let read = parse_status(&status, 100).unwrap();
        assert_eq!(read.full_members, [17]);
        assert_eq!(read.usage, Usage { file: 90, in_use: 40, quota: 100, revision: 7 });
        assert!(parse_status(&json!({}), 100).is_none());
    }
}
