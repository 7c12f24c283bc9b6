//! Builds one [`Observed`] from the ledger, the gossip view and the probes.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::Real;
use crate::config::other_networks;
use crate::decide::heal::{LeaveRequest, Requests};
use crate::decide::{HostSeen, NodeFacts, Observed};
use crate::edge::clock;
use crate::engine::requests::{current, read};
use crate::founding::PermissionSeen;
use crate::gossip::{PeerView, Role};
use crate::k3s::facts::K3sFacts;
use crate::ledger::{Data, Record};
use crate::types::{ClusterId, Known, MusterProgress, Rule, Why, lock};

impl Real {
    pub(super) async fn observe_all(&mut self) -> Observed {
        let now = clock::since_boot();
        let record = lock(&self.ledger).record().clone();
        let mut peers = (**self.view.borrow_and_update()).clone();
        peers.counters = self.gossip.counters();
        // A cluster id must be random. Nobody would refuse a fixed one, so the agent waits until there are random bytes.
        let random: [u8; 32] = loop {
            match clock::random() {
                Ok(bytes) => break bytes,
                Err(error) => {
                    tracing::error!(%error, "cannot generate random bytes");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        };
        let dice = u64::from_be_bytes([
            random[24], random[25], random[26], random[27], random[28], random[29], random[30], random[31],
        ]);
        self.take_new_name(&record);
        self.k3s.refresh(now, &record).await;
        if self.k3s.met_other_ca()
            && let Some(server) = peers.live().find(|claim| claim.role == Role::Server)
        {
            self.supervisors.check_again(server.address, self.node.address, now).await;
        }
        self.k3s.learn(&record, self.supervisors.shown());
        self.k3s.aim(&record, &self.node.name, &peers, self.settings.servers);
        self.supervisors.ask_api(&self.settings, self.node.address, now, &record).await;
        let k3s = self.k3s.seen(now, &record);
        let wal = self.k3s.facts().map_or(Known::Absent, K3sFacts::kept);
        let watch = self.watcher.update(now, &peers, &record, &k3s, &wal, dice);
        let host = self.host_seen(now, &peers, &record);

        let mut seen = Observed {
            database: Known::Absent,
            now,
            fresh_cluster: ClusterId::from_digest(&random),
            node: NodeFacts {
                id: self.node.id.clone(),
                name: self.node.name.clone(),
                address: self.node.address,
                generation: record.generation,
                counter: self.claim.as_ref().map_or(0, |claim| claim.counter),
                fitness: self.host.class(),
            },
            annul: None,
            permission: PermissionSeen {
                today: super::permission::today(),
                opened: None,
                backups: self.backups.found(),
            },
            record: Arc::new(record),
            host,
            address: None,
            peers: Arc::new(peers),
            shared: Arc::clone(&self.shared),
            watch,
            checks: self.supervisors.checks(now, self.k3s.permanent()),
            members: self.supervisors.members(now),
            members_are_fresh: self.supervisors.take_fresh(),
            api: self.supervisors.api(),
            k3s,
            discovery: self.discovery.seen(),
            heal: Arc::default(),
        };
        self.observe_database(&mut seen);
        seen.address = self.observe_address(&seen);
        let requests = self.observe_requests(&mut seen);
        self.observe_healing(&mut seen, requests);
        self.observe_recovery(&mut seen).await;
        Arc::make_mut(&mut seen.heal).passwords =
            self.k3s.observe_passwords(now, &self.http, seen.k3s.votes()).await;
        seen
    }

    /// The host's state, and other local faults that block nothing.
    fn host_seen(&mut self, now: Duration, peers: &PeerView, record: &Record) -> HostSeen {
        // A member's k3s runs already, or must start whatever the state of its host.
        let release = if record.data == Data::None { self.k3s.release() } else { None };
        let mut seen = self.host.seen(release);
        seen.due = self.host.is_due(now, self.k3s.release());
        seen.short.extend(self.duplicates.detect(self.node.address, peers));

        seen.short.extend(self.k3s.short(self.node.address));
        self.k3s.note_stranger(record, &mut seen);
        let heard = || peers.peers.values().map(|peer| &peer.claim);
        let is_ours = |host: &str| {
            let is = |name: &str, address: IpAddr| name == host || host.parse() == Ok(address);
            self.settings.names_host(host)
                || is(&self.node.name, self.node.address)
                || heard().any(|claim| is(&claim.name, claim.address))
        };
        seen.blocks_server.extend(self.k3s.blocks_founding(record, &is_ours));
        seen.blocks_server.extend(other_family(&self.settings.k3s.cluster_cidr, self.node.address, record));
        seen
    }

    /// Reads what operators and the cloud ask of this machine. A request that cannot be read is reported.
    fn observe_requests(&self, seen: &mut Observed) -> Requests {
        fn noted<R>(found: Result<Option<R>, Why>, unread: &mut Vec<Why>) -> Option<R> {
            found.map_err(|why| unread.push(why)).ok()?
        }
        let (state, run, record) = (&self.settings.state_dir, &self.settings.run_dir, &*seen.record);
        let (short, mut unread) = (&mut seen.host.short, Vec::new());
        seen.annul = noted(current(state, record), short);
        seen.permission.opened = noted(current(run, record), short);
        short.extend(read::<MusterProgress>(state).err());
        let (leave, stays) = match read(state).transpose().or_else(|| read(run).transpose()).transpose() {
            Ok(leave) => (leave, None),
            // An unreadable request may be the one that keeps a departed machine out. A member keeps running.
            Err(why) if record.data == Data::None => {
                (Some(LeaveRequest { reason: why.detail.to_string() }), None)
            }
            Err(why) => (None, Some(why)),
        };
        Requests {
            leave,
            stays,
            upgrade: noted(current(state, record), short),
            keys: noted(current(state, record), short),
            recover: noted(current(state, record), &mut unread),
            fold: noted(current(state, record), &mut unread),
            unread: unread.into_iter().next(),
            drill: self.drill(seen.now),
            notice: seen.discovery.ending.clone().filter(|_| self.settings.healing.notices),
        }
    }
}

/// Before a cluster is known: why k3s would refuse this address with the configured pod networks.
fn other_family(pods: &str, address: IpAddr, record: &Record) -> Option<Why> {
    let is_ipv4 = !pods.split(',').next().unwrap_or_default().contains(':');
    (record.is_new() && address.is_ipv4() != is_ipv4).then(|| {
        let detail = format!(
            "this machine has the address {address}, and the pods of k3s.cluster-cidr have {pods}: k3s would not start"
        );
        Why::new(Rule::PodsOfOtherFamily, detail, other_networks(is_ipv4))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_with_ipv6_alone_is_told_both_networks_before_anything_is_founded() {
        let (new, v6) = (Record::new("lab"), "fd00::1".parse().unwrap());
        let why = other_family("10.42.0.0/16", v6, &new).unwrap();
        for key in ["cluster-cidr = \"fd42::/56\"", "service-cidr = \"fd43::/112\""] {
            assert!(why.next.contains(key), "{why:?}");
        }
        assert_eq!(other_family("fd42::/56", v6, &new), None);
        assert!(other_family("fd42::/56,10.42.0.0/16", "10.0.0.1".parse().unwrap(), &new).is_some());
        let member = Record { data: Data::Discarding { reason: String::new() }, ..new };
        assert_eq!(other_family("10.42.0.0/16", v6, &member), None, "whoever was in a cluster keeps its own");
    }
}
