//! Takes the [`Readings`] of one tick of the control loop from the ledger, gossip, k3s and the probes.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_core::decide::heal::{LeaveRequest, Requests};
use muster_core::decide::standstill::advise_other_networks;
use muster_core::decide::{AnnulRequest, HostSeen, K3sSeen, NodeFacts, Readings};
use muster_core::founding::PermissionSeen;
use muster_core::gossip::{PeerView, Role};
use muster_core::ledger::{Data, Record};
use muster_core::types::{ClusterId, Instant, Rule, Why, lock};
use muster_sys::edge::clock;
use muster_sys::edge::net::netif;

use super::driver::Tick;
use super::host::duplicates::find_peers_at_same_address;
use super::{RealWorld, state_files};
use crate::engine::requests::{read_or_warn, read_unexpired};

impl RealWorld {
    pub(super) async fn read(&mut self) -> Readings {
        let now = clock::now();
        let record = lock(&self.ledger).record().clone();
        let peers = self.take_peer_view(&record);
        let random = wait_for_random_bytes().await;
        let random_bits = u64::from_be_bytes(std::array::from_fn(|at| random[24 + at]));

        self.follow_host_name(&record);
        self.reload_k3s_file_if_edited();
        self.address_watch.check(now, &self.node, &self.settings);
        let k3s = self.refresh_k3s(now, &record, &peers).await;
        let host = self.refresh_host(now, &peers, &record);

        let mut faults = Vec::from_iter(self.address_watch.fault());
        let mut discovery = self.peers.discovery.seen();
        discovery.group = self.group.read(now);
        let (annul_request, permission) = self.read_founding(&record, &mut faults);
        let requests = self.read_requests(now, &record, discovery.termination_notice.clone(), &mut faults);
        let adoption_request =
            take_or_note_fault(read_unexpired(&self.settings.state_dir, &record), &mut faults);
        self.reporter.warnings = self.warnings(&peers, &record);
        self.reporter.warnings.extend(faults);

        let adoption = self.read_adoption(&record, adoption_request);
        let heal = self.read_healing(now, &record, &peers, &k3s, requests).await;
        let restart = self.read_restarts(now, &record);
        let trial = self.health.read_trial(&self.k3s, &self.settings);
        let restore = self.reset.read(&record, &self.k3s).await;
        let (drivers, context) = self.split_off_drivers();
        let features = drivers.read(Tick { now, record: &record, peers: &peers, k3s: &k3s }, context).await;
        Readings {
            now,
            now_unix: clock::wall_seconds(),
            fresh_cluster_id: ClusterId::from_digest(&random),
            random_bits,
            node: self.node_facts(&record),
            annul_request,
            permission,
            host,
            shared: Arc::clone(&self.peers.parameters),
            ca_checks: self.peers.supervisors.checks(now, self.k3s.permanent()),
            members: self.peers.supervisors.members(now),
            members_are_fresh: self.peers.supervisors.take_members_are_fresh(),
            api: self.peers.supervisors.api(),
            discovery,
            database: self.database.read(now, &record, &self.settings),
            features,
            heal,
            restart,
            trial: Some(trial),
            restore,
            adoption,
            k3s,
            record: Arc::new(record),
            peers: Arc::new(peers),
        }
    }

    /// Copies gossip's latest view and marks it as seen. In the copy, the cluster's removed machines are marked.
    fn take_peer_view(&mut self, record: &Record) -> PeerView {
        let mut peers = (**self.peers.view.borrow_and_update()).clone();
        peers.counters = self.peers.gossip.counters();
        if let Some(certificate) = &record.certificate {
            peers.mark_removed(&certificate.cluster_id, self.drivers.supplies.removed.as_ref());
        }
        peers
    }

    fn node_facts(&self, record: &Record) -> NodeFacts {
        NodeFacts {
            id: self.node.id.clone(),
            name: self.node.name.clone(),
            address: self.node.address,
            generation: record.generation,
            counter: self.peers.claim.as_ref().map_or(0, |claim| claim.counter),
            fitness: self.host.class(),
        }
    }

    /// Probes k3s and the API addresses, updates the cluster's CAs and the wanted release, and returns k3s's state.
    async fn refresh_k3s(&mut self, now: Instant, record: &Record, peers: &PeerView) -> K3sSeen {
        self.k3s.refresh(now, record).await;
        // An unknown CA may be this cluster's after a rotation. A server's CA bundle shows if the old CA signed it.
        if self.k3s.has_seen_unknown_ca()
            && let Some(server) = peers.live().find(|claim| claim.role == Role::Server)
        {
            self.peers.supervisors.fetch_ca_if_stale(server.address, self.node.address, now).await;
        }
        self.k3s.learn_permanent_settings(record, self.peers.supervisors.served_cas());

        let backup_release = self.reset.backup_release.as_deref();
        self.k3s.choose_release(record, &self.node.name, peers, self.settings.servers, backup_release);
        self.peers.supervisors.probe_api_addresses(&self.settings, self.node.address, now, record).await;
        let k3s = self.k3s.seen(now, record);
        self.reset.give_up_patch_release(&k3s.binary, &self.k3s);
        k3s
    }

    /// Adopts the host's new name while k3s has no data: a person may have fixed a duplicate name.
    fn follow_host_name(&mut self, record: &Record) {
        if self.settings.node_name.is_some() || record.node_name.is_some() || record.data != Data::None {
            return;
        }
        if let Ok(name) = super::start::node_name(&self.settings)
            && name != self.node.name
        {
            tracing::info!(from = %self.node.name, to = %name, "the host was renamed");
            self.k3s.rename(&name);
            self.node.name = name;
        }
    }

    /// Local faults that block nothing. They go straight to the status, and no decision reads them.
    fn warnings(&mut self, peers: &PeerView, record: &Record) -> Vec<Why> {
        let damage = state_files::list_damage_warnings(&self.drivers.list, &self.settings.state_dir);
        let mut k3s_warnings = self.k3s.warnings(self.node.address, damage);
        // These warnings are about files that Muster writes, so they do not apply while it adopts a foreign k3s.
        if record.pending_adoption_step().is_some() {
            k3s_warnings.clear();
        }
        let duplicates = self.peers.duplicates.detect(self.node.address, peers);
        self.host.warnings().into_iter().chain(duplicates).chain(k3s_warnings).collect()
    }

    fn refresh_host(&mut self, now: Instant, peers: &PeerView, record: &Record) -> HostSeen {
        self.host.refresh(now);
        // Only a new machine waits until the host is checked for its k3s release. A member's k3s must start anyway.
        let release = if record.data == Data::None { self.k3s.release() } else { None };
        let mut seen = self.host.seen(release);
        seen.is_check_due = self.host.is_due(now, self.k3s.release());
        let own = self.node.address;
        seen.address_shared_with =
            find_peers_at_same_address(&self.peers.duplicates.hashes, &self.node.name, own, peers);
        if !self.settings.k3s.is_flannel_backend_explicit {
            // If the interfaces cannot be listed, a new machine counts as exposed.
            let if_unknown = (record.data == Data::None).then_some(own);
            seen.public_address = netif::find_public_address(own).unwrap_or(if_unknown);
        }
        self.k3s.report_foreign_k3s(record, &mut seen);
        let peer_claims = || peers.peers.values().map(|peer| &peer.claim);
        let is_cluster_host = |host: &str| {
            let matches_host = |name: &str, address: IpAddr| name == host || host.parse() == Ok(address);
            self.settings.lists_host(host)
                || matches_host(&self.node.name, self.node.address)
                || peer_claims().any(|claim| matches_host(&claim.name, claim.address))
        };
        seen.blocks_server.extend(self.k3s.blocks_founding(record, &is_cluster_host));
        seen.blocks_server.extend(find_ip_family_mismatch(&self.settings.k3s.cluster_cidr, own, record));
        seen
    }

    /// Reads an operator's requests to abandon (annul) a cluster, or to allow a new one. An unreadable request
    /// adds a warning.
    fn read_founding(
        &self,
        record: &Record,
        faults: &mut Vec<Why>,
    ) -> (Option<AnnulRequest>, PermissionSeen) {
        let annul = take_or_note_fault(read_unexpired(&self.settings.state_dir, record), faults);
        let open_request = take_or_note_fault(read_unexpired(&self.settings.run_dir, record), faults);
        let store = self.backups.read(&self.settings);
        (annul, PermissionSeen { today: muster_sys::edge::date::today(), open_request, store })
    }

    /// Reads the other requests of operators; a request's type selects its file. `notice` is the cloud's
    /// termination notice.
    fn read_requests(
        &self,
        now: Instant,
        record: &Record,
        notice: Option<String>,
        faults: &mut Vec<Why>,
    ) -> Requests {
        let (state, run) = (&self.settings.state_dir, &self.settings.run_dir);
        faults.extend(self.drivers.list.requests.iter().filter_map(|file| (file.find_fault)(state)));
        // A request in the run directory comes from a power-off. It is more urgent, so it is read first.
        let leave_request = match read_or_warn(run) {
            Ok(None) => read_or_warn(state),
            found_or_unreadable => found_or_unreadable,
        };
        let (leave, unread_leave) = match leave_request {
            Ok(leave) => (leave, None),
            // A machine without data may have left because of this unreadable request, so it must not join again.
            // A member only reports the fault, and keeps running.
            Err(fault) if record.data == Data::None => {
                (Some(LeaveRequest::new(fault.detail.to_string())), None)
            }
            Err(fault) => (None, Some(fault)),
        };

        let mut unreadable = Vec::new();
        let recover = take_or_note_fault(read_unexpired(state, record), &mut unreadable);
        // To fold is to give up this cluster and join another.
        let fold = take_or_note_fault(read_unexpired(state, record), &mut unreadable);
        // `Requests` has room for only one of these faults, so a second one becomes a warning.
        let mut unreadable = unreadable.into_iter();
        let unreadable_request = unreadable.next();
        faults.extend(unreadable);

        Requests {
            leave,
            notice_ignored_because: None,
            unreadable_leave_request: unread_leave,
            pause: take_or_note_fault(read_unexpired(state, record), faults),
            recover,
            fold,
            unreadable_request,
            drill: super::drill::read(&self.settings, now),
            notice: if self.settings.healing.leaves_on_notice { notice } else { None },
        }
    }
}

/// Returns the request, or adds the reason why it is unreadable to `unread`.
fn take_or_note_fault<R>(found: Result<Option<R>, Why>, unread: &mut Vec<Why>) -> Option<R> {
    found.map_err(|fault| unread.push(fault)).ok()?
}

/// These bytes may become a new cluster's ID. Nothing would detect a fixed fallback value, so a failure is retried.
async fn wait_for_random_bytes() -> [u8; 32] {
    loop {
        match clock::random() {
            Ok(bytes) => return bytes,
            Err(error) => tracing::error!(%error, "cannot generate random bytes"),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Before a cluster is known: why k3s would refuse this address with the configured pod networks.
fn find_ip_family_mismatch(pods: &str, address: IpAddr, record: &Record) -> Option<Why> {
    let is_ipv4 = !pods.split(',').next().unwrap_or_default().contains(':');
    if !record.is_new() || address.is_ipv4() == is_ipv4 {
        return None;
    }
    let detail = format!(
        "this machine has the address {address}, and the pods of k3s.cluster-cidr have \
         {pods}: k3s would not start"
    );
    Some(Why::new(Rule::PodsOfOtherFamily, detail, advise_other_networks(is_ipv4)))
}

#[cfg(test)]
mod tests {
    use muster_core::decide::recover::{FoldRequest, RecoverRequest};
    use muster_core::types::{Adoption, AdoptionStep};

    use super::*;
    use crate::engine::requests;
    use crate::engine::testing::{put_file, with_engine};

    #[test]
    fn a_machine_with_ipv6_alone_is_told_both_networks_before_anything_is_founded() {
        let (new, v6) = (Record::new("lab"), "fd00::1".parse().unwrap());
        let why = find_ip_family_mismatch("10.42.0.0/16", v6, &new).unwrap();
        for key in ["cluster-cidr = \"fd42::/56\"", "service-cidr = \"fd43::/112\""] {
            assert!(why.next.contains(key), "{why:?}");
        }
        assert_eq!(find_ip_family_mismatch("fd42::/56", v6, &new), None);
        assert!(
            find_ip_family_mismatch("fd42::/56,10.42.0.0/16", "10.0.0.1".parse().unwrap(), &new).is_some()
        );
        let member = Record { data: Data::Discarding { reason: String::new() }, ..new };
        assert_eq!(
            find_ip_family_mismatch("10.42.0.0/16", v6, &member),
            None,
            "whoever was in a cluster keeps its own"
        );
    }

    fn read_requests(real: &RealWorld, record: &Record) -> (Requests, Vec<Why>) {
        let mut faults = Vec::new();
        (real.read_requests(clock::now(), record, Some("a spot notice".into()), &mut faults), faults)
    }

    #[test]
    fn a_power_off_comes_before_an_operators_request_to_leave() {
        with_engine(async |real, seen| {
            for (directory, reason) in
                [(&real.settings.state_dir, "a repair"), (&real.settings.run_dir, "powered off")]
            {
                requests::submit(directory, &LeaveRequest::new(reason)).unwrap();
                assert_eq!(read_requests(real, &seen.record).0.leave.unwrap().reason, reason);
            }
        });
    }

    #[test]
    fn an_unreadable_request_to_leave_keeps_a_new_machine_out_and_a_member_in() {
        with_engine(async |real, seen| {
            put_file(requests::path::<LeaveRequest>(&real.settings.state_dir), "{");
            for (record, leaves) in [(&Record::new("lab"), true), (&*seen.record, false)] {
                let (found, _) = read_requests(real, record);
                assert_eq!(
                    (found.leave.is_some(), found.unreadable_leave_request.is_some()),
                    (leaves, !leaves)
                );
            }
        });
    }

    #[test]
    fn each_unreadable_request_is_reported_and_a_notice_counts_only_if_it_is_obeyed() {
        with_engine(async |real, seen| {
            put_file(requests::path::<RecoverRequest>(&real.settings.state_dir), "{");
            put_file(requests::path::<FoldRequest>(&real.settings.state_dir), "{");
            for obeys in [true, false] {
                real.settings.healing.leaves_on_notice = obeys;
                let (found, faults) = read_requests(real, &seen.record);
                assert!(found.unreadable_request.unwrap().detail.contains("recover.json"));
                assert!(faults.len() == 1 && faults[0].detail.contains("fold.json"), "{faults:?}");
                assert_eq!(found.notice.is_some(), obeys);
            }
        });
    }

    #[test]
    fn only_a_machine_that_has_never_had_data_takes_a_new_name() {
        with_engine(async |real, seen| {
            put_file(real.k3s.paths.config(), "node-name: db1\n");
            let named = Record { node_name: Some("node1".into()), ..Record::new("lab") };
            for (configured, record, name) in [
                (Some("other"), &Record::new("lab"), "node1"),
                (None, &named, "node1"),
                (None, &*seen.record, "node1"),
                (None, &Record::new("lab"), "db1"),
            ] {
                real.settings.node_name = configured.map(str::to_owned);
                real.follow_host_name(record);
                assert_eq!(real.node.name, name);
            }
        });
    }

    #[test]
    fn a_damaged_state_file_is_a_warning_except_during_an_adoption() {
        with_engine(async |real, seen| {
            put_file(state_files::REPAIRS.path(&real.settings.state_dir), "{");
            for (step, is_reported) in [(AdoptionStep::Done, true), (AdoptionStep::Watching, false)] {
                let adoption = Some(Adoption { step, sqlite: false, order: 0, failed: None });
                let warnings =
                    real.warnings(&seen.peers, &Record { adoption, ..Record::clone(&seen.record) });
                assert_eq!(warnings.iter().any(|why| why.detail.contains("repairs.json")), is_reported);
            }
        });
    }

    #[test]
    fn only_a_new_machine_waits_until_its_host_is_checked_for_its_release() {
        with_engine(async |real, seen| {
            real.k3s.assume_probe(|_| {});
            real.host.assume_prepared(Some("v1.33.1+k3s1"));
            for (record, is_prepared) in [(&*seen.record, true), (&Record::new("lab"), false)] {
                let host = real.refresh_host(seen.now, &seen.peers, record);
                assert_eq!((host.prepared, host.is_check_due), (is_prepared, true));
            }
        });
    }
}
