//! Blocks an upgrade to a downloaded k3s release that would overwrite the user's own Gateway API CRDs. `muster
//! upgrade k3s` refuses such a release itself, but the setting `k3s.version` bypasses that command.

use std::time::Duration;

use muster_kube::gateway_api::describe_takeover;

use muster_daemon::engine::client::Reader;
use muster_daemon::engine::tasks::{Output, Sensor};

const INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum UsersCrd {
    #[default]
    Unknown,
    Absent,
    Found(&'static str),
}

impl UsersCrd {
    /// Why the upgrade to `release` must wait; `None` if it may go ahead.
    pub(super) fn object_to(&self, release: &str) -> Option<String> {
        match self {
            Self::Unknown => Some("waits for the API, to check for your own Gateway API CRDs".to_owned()),
            Self::Absent => None,
            Self::Found(crd) => Some(describe_takeover(release, crd)),
        }
    }
}

pub(super) struct CrdCheck(pub(super) Reader);

impl Sensor for CrdCheck {
    type Reading = UsersCrd;

    async fn read(&mut self, output: &Output<UsersCrd>) -> Duration {
        let find = async {
            let api = self.0.kube().required("there is no admin certificate")?;
            anyhow::Ok(api.find_users_gateway_crd().await?)
        };
        output.publish(match find.await {
            Ok(Some(crd)) => UsersCrd::Found(crd),
            Ok(None) => UsersCrd::Absent,
            Err(_) => UsersCrd::Unknown,
        });
        INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_goes_ahead_only_if_the_user_is_known_to_have_no_crds() {
        assert_eq!(UsersCrd::Absent.object_to("v1.37.1+k3s1"), None);
        assert!(UsersCrd::Unknown.object_to("v1.37.1+k3s1").unwrap().contains("waits for the API"));
        assert!(UsersCrd::Found("gateways").object_to("v1.37.1+k3s1").unwrap().contains("gateways"));
    }
}
