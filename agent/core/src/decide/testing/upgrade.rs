//! Three servers with a new release of k3s.

use std::time::Duration;

use super::scenes::{decide, heal_of, healer, hears, server, view};
use crate::config::Settings;
use crate::decide::change::ReleaseSeen;
use crate::decide::heal::LeaseHolder;
use crate::decide::{Act, Observed};
use crate::founding::testing::id;
use crate::gossip::{Claim, Role, Unhealthy};
use crate::types::{Known, Upgrade};

pub const OLD: &str = "v1.36.4+k3s1";

pub const NEW: &str = "v1.37.1+k3s1";

pub fn release(runs: &str, next: Option<&str>) -> ReleaseSeen {
    ReleaseSeen {
        running: Some(runs.into()),
        staged: next.map(str::to_owned),
        is_binary_replaced: next.is_some(),
    }
}

/// Node 1 has its turn, and all three servers have the new release ready.
pub fn all_ready(ours: &Settings) -> Observed {
    let (mut seen, born) = healer(ours);
    for n in [2, 3] {
        let mut claim = server(n, &born, ours);
        (claim.k3s_version, claim.restart.next) = (Some(OLD.into()), Some(NEW.into()));
        hears(&mut seen, claim, ours);
    }
    let until = Some(seen.now + Duration::from_secs(5));
    heal_of(&mut seen).turn = Known::Yes(LeaseHolder { id: id(1).as_str().into(), until });
    seen.restart.release = release(OLD, Some(NEW));
    seen
}

pub fn restarts(seen: &Observed, ours: &Settings) -> bool {
    decide(seen, ours).acts.contains(&Act::Restart { role: Role::Server, next: true })
}

pub fn wanted(seen: &Observed, number: u64, outage: bool) -> Upgrade {
    let cluster = seen.record.certificate.as_ref().unwrap().cluster_id.clone();
    Upgrade { outage, ..Upgrade::new(number, NEW, cluster) }
}

pub fn other(seen: &mut Observed) -> &mut Claim {
    view(seen).peers.get_mut(&id(3)).unwrap().claim_mut()
}

pub fn no_dns() -> Unhealthy {
    Unhealthy { cause: "deployment/coredns does not run".into(), is_persistent: true }
}
