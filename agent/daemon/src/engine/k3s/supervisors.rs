//! Asks k3s's supervisors (a server's endpoint for joining) for their CA and their etcd members, and the configured
//! API addresses for their CA. Answers are cached for a few seconds. "The certificate" is the birth certificate.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::ledger::Record;
use muster_core::types::{CaHash, Instant, Known, MemberSeen, Secret, server_url};
use muster_k3s::CaBundle;
use muster_k3s::config::permanent::Permanent;
use muster_k3s::supervisor::SupervisorApi;
use muster_sys::edge::address::floating::Interface;
use muster_sys::edge::address::lan::Lan;
use muster_sys::edge::address::neighbour::MacAddress;
use muster_sys::edge::clock;
use muster_sys::edge::http::Http;
use muster_sys::edge::net::netif;

use super::to_member_seen;

/// How long an answer is valid, and how often a configured API address is probed while no cluster is known.
const ANSWER_LIFETIME: Duration = Duration::from_secs(5);

/// The longest pause between two requests for the members. It ends before the last answer expires.
const LONGEST_PAUSE: Duration = Duration::from_secs(4);

/// A rate limit for requests with a password. k3s checks each with scrypt, so a machine that asks on every tick
/// keeps a small server too busy to let anybody join.
#[derive(Clone, Copy)]
struct Pause {
    server: IpAddr,
    until: Instant,
}

impl Pause {
    /// Pauses for nine times the request's duration, so that this machine takes only a tenth of the server's time.
    fn after_request(server: IpAddr, began: Instant, now: Instant) -> Self {
        Self { server, until: now + ((now - began) * 9).min(LONGEST_PAUSE) }
    }

    fn blocks_request(self, server: IpAddr, now: Instant) -> bool {
        server == self.server && now < self.until
    }
}

#[derive(Default)]
pub(crate) struct Supervisors {
    http: Arc<Http>,
    /// The CA that each machine serves. Each answer in these fields has the time at which it was fetched.
    checks: BTreeMap<IpAddr, (Instant, Known<CaBundle>)>,
    members: Option<(Instant, Known<Vec<MemberSeen>>)>,
    members_are_fresh: bool,
    pause: Option<Pause>,
    api: BTreeMap<String, (Instant, Known<CaHash>)>,
}

impl Supervisors {
    pub(crate) fn new(http: &Arc<Http>) -> Self {
        Self { http: Arc::clone(http), ..Self::default() }
    }

    /// Asks a machine, possibly this one, for its CA. A second address of this machine is not asked, because
    /// the local k3s would then pass for another machine's.
    pub(crate) async fn fetch_ca(&mut self, address: IpAddr, own_ip: IpAddr) {
        let served = if address != own_ip && netif::interface_of(address).is_some() {
            Known::Absent
        } else {
            SupervisorApi::new(&self.http).cacerts(&server_url(address)).await
        };
        self.checks.insert(address, (clock::now(), served));
    }

    pub(crate) async fn fetch_ca_if_stale(&mut self, address: IpAddr, own_ip: IpAddr, now: Instant) {
        if self.checks.get(&address).is_none_or(|(at, _)| now - *at >= ANSWER_LIFETIME) {
            self.fetch_ca(address, own_ip).await;
        }
    }

    pub(crate) fn served_cas(&self) -> impl Iterator<Item = &CaBundle> {
        self.checks.values().filter_map(|(_, served)| served.yes())
    }

    /// Asks a server for its etcd members, verified against the CA of the certificate. During a [`Pause`], it
    /// returns the last answer, which does not count as fresh.
    pub(crate) async fn ask_members(
        &mut self,
        address: IpAddr,
        is_cluster_ca: impl Fn(&CaHash) -> bool,
        password: &Secret,
    ) -> Known<Vec<MemberSeen>> {
        let began = clock::now();
        if self.pause.is_some_and(|pause| pause.blocks_request(address, began)) {
            return self.members(began);
        }

        let api = SupervisorApi::new(&self.http);
        let base = server_url(address);
        let members = match api.cacerts(&base).await {
            Known::Yes(bundle) if is_cluster_ca(bundle.hash()) => api
                .members(&base, &bundle, Some(password))
                .await
                .map(|list| list.iter().map(to_member_seen).collect()),
            Known::Yes(bundle) => {
                Known::unknown(base, format!("it serves CA {}, not the certificate's", bundle.hash().short()))
            }
            Known::Absent => Known::unknown(base, "nothing listens there"),
            Known::Unknown(unread) => Known::Unknown(unread),
        };

        let now = clock::now();
        self.pause = Some(Pause::after_request(address, began, now));
        self.members = Some((now, members.clone()));
        self.members_are_fresh = true;
        members
    }

    /// Probes the configured API addresses. No cluster may be created while one answers there.
    pub(crate) async fn probe_api_addresses(
        &mut self,
        settings: &Settings,
        own_ip: IpAddr,
        now: Instant,
        record: &Record,
    ) {
        if record.certificate.is_some() {
            self.api.clear();
            return;
        }
        for address in &settings.api_addresses {
            if self.api.get(address).is_some_and(|(at, _)| now - *at < ANSWER_LIFETIME) {
                continue;
            }
            // Where nobody else on the LAN has the floating address, no cluster answers there.
            let floating = settings.floating_address.filter(|floating| server_url(*floating) == *address);
            let answer = match floating {
                Some(floating) if matches!(find_holder_on_lan(floating, own_ip).await, Ok(None)) => {
                    Known::Absent
                }
                _ => SupervisorApi::new(&self.http).cacerts_hash(address).await,
            };
            self.api.insert(address.clone(), (now, answer));
        }
    }

    /// Drops expired answers, and returns the hash of the CA that each machine serves. If this cluster has rotated its
    /// CA, `permanent` maps the new CA to the first one, which the certificate names.
    pub(crate) fn checks(
        &mut self,
        now: Instant,
        permanent: Option<&Permanent>,
    ) -> BTreeMap<IpAddr, Known<CaHash>> {
        self.checks.retain(|_, (at, _)| now - *at < ANSWER_LIFETIME);
        let hash = |bundle: &CaBundle| match permanent {
            Some(permanent) => permanent.to_first_ca(bundle.hash().clone()),
            None => bundle.hash().clone(),
        };
        self.checks.iter().map(|(address, (_, served))| (*address, served.as_ref().map(hash))).collect()
    }

    /// The members of the cluster, as a server listed them.
    pub(crate) fn members(&self, now: Instant) -> Known<Vec<MemberSeen>> {
        match &self.members {
            Some((at, members)) if now - *at < ANSWER_LIFETIME => members.clone(),
            _ => Known::unknown("the members of the cluster", "not asked lately"),
        }
    }

    /// Whether the members were listed since the last call.
    pub(crate) fn take_members_are_fresh(&mut self) -> bool {
        std::mem::take(&mut self.members_are_fresh)
    }

    /// The CAs that are served at the configured API addresses.
    pub(crate) fn api(&self) -> BTreeMap<String, Known<CaHash>> {
        self.api.iter().map(|(address, (_, answer))| (address.clone(), answer.clone())).collect()
    }
}

/// The hardware address of the machine that has this address on the LAN; an error if the probe failed.
async fn find_holder_on_lan(address: IpAddr, node: IpAddr) -> anyhow::Result<Option<MacAddress>> {
    let mut lan = Lan::open(Interface::of(address, node)?, address)?;
    Ok(lan.find_mac().await?.map(|found| found.mac))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::time::sleep;

    use super::*;
    use crate::engine::testing::{Idle, Machine, reply};

    const SERVER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

    fn start_server() -> Machine<Idle> {
        let machine = Machine::new(Idle(|outside, request| {
            let member = json!({ "ID": 2, "name": "node2-0123abcd", "peerURLs": ["https://10.0.0.2:2380"] });
            Some(match request.uri().path() {
                "/cacerts" => reply(200, outside.read("ca")?),
                _ => reply(200, json!({ "members": [member] })),
            })
        }));
        let ca = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
        machine.with_story(|_, outside| outside.write("ca", ca));
        machine
    }

    #[test]
    fn a_servers_ca_counts_for_five_seconds_and_is_only_then_asked_for_again() {
        let machine = start_server();
        let count_requests = || machine.with_story(|_, outside| outside.requests.len());
        machine.call_api(async |_| {
            let mut supervisors = Supervisors::default();
            supervisors.fetch_ca_if_stale(SERVER, SERVER, clock::now()).await;
            let first = count_requests();

            sleep(Duration::from_secs(4)).await;
            supervisors.fetch_ca_if_stale(SERVER, SERVER, clock::now()).await;
            let ca = supervisors.served_cas().next().unwrap().hash().clone();
            assert_eq!(supervisors.checks(clock::now(), None), [(SERVER, Known::Yes(ca))].into());
            assert_eq!(count_requests(), first);

            sleep(Duration::from_secs(1)).await;
            supervisors.fetch_ca_if_stale(SERVER, SERVER, clock::now()).await;
            assert_eq!(count_requests(), 2 * first);
            assert!(supervisors.checks(clock::now() + ANSWER_LIFETIME, None).is_empty());
        });
    }

    #[test]
    fn only_a_server_with_our_ca_gets_the_password_and_its_list_soon_expires() {
        for is_cluster_ca in [true, false] {
            let machine = start_server();
            machine.call_api(async |_| {
                let mut supervisors = Supervisors::default();
                let members = supervisors
                    .ask_members(SERVER, |_| is_cluster_ca, &Secret::new("secret".to_owned()))
                    .await;
                assert_eq!(members.yes().map(|list| list[0].node.as_str()), is_cluster_ca.then_some("node2"));
                assert_eq!(
                    [supervisors.take_members_are_fresh(), supervisors.take_members_are_fresh()],
                    [true, false]
                );
                assert_eq!(supervisors.members(clock::now()).yes().is_some(), is_cluster_ca);
                assert!(supervisors.members(clock::now() + ANSWER_LIFETIME).yes().is_none());
            });
            let was_asked =
                machine.with_story(|_, outside| outside.requests.iter().any(|call| call == "GET /db/info"));
            assert_eq!(was_asked, is_cluster_ca);
        }
    }

    #[test]
    fn a_slow_server_is_asked_less_often_but_before_its_answer_expires() {
        let server = IpAddr::from([10, 0, 0, 1]);
        let at = Instant::from_millis;

        let usual = Pause::after_request(server, at(0), at(100));
        assert!(usual.blocks_request(server, at(999)));
        assert!(!usual.blocks_request(server, at(1_000)));
        assert!(!usual.blocks_request([10, 0, 0, 2].into(), at(100)));

        let overloaded = Pause::after_request(server, at(0), at(3_000));
        assert!(overloaded.blocks_request(server, at(6_000)));
        assert!(!overloaded.blocks_request(server, at(2_999) + ANSWER_LIFETIME));
    }

    #[test]
    fn the_api_addresses_are_probed_every_five_seconds_until_a_cluster_is_known() {
        let machine = start_server();
        machine.call_engine(async |real, seen| {
            let settings = Settings { api_addresses: vec![server_url(SERVER)], ..real.settings.clone() };
            let (new, mut supervisors) = (Record::new("lab"), Supervisors::default());
            for (second, record, is_asked, answers) in
                [(0, &new, true, 1), (4, &new, false, 1), (5, &new, true, 1), (10, &*seen.record, false, 0)]
            {
                let now = seen.now + Duration::from_secs(second);
                supervisors.probe_api_addresses(&settings, seen.node.address, now, record).await;
                let requests = machine.with_story(|_, outside| std::mem::take(&mut outside.requests));
                assert_eq!(!requests.is_empty(), is_asked, "at {second} s");
                assert_eq!(supervisors.api().values().filter_map(Known::yes).count(), answers);
            }
        });
    }
}
