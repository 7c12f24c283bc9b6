//! Starts, updates and stops the election task for the floating address (virtual IP). On a balancer, a machine
//! that only balances traffic, it also runs the proxy at the machine's own address.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use muster_core::config::{Engine, Settings};
use muster_core::types::{Instant, Rule, Why, lock};
use muster_gossip::Mailbox;
use muster_policies::address::AddressSeen;
use muster_policies::address::election::Holder;
use muster_sys::edge::systemd::Init;
use muster_sys::edge::task::spawn;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::api_proxy::{ApiProxy, HealthChecker};
use super::candidate::{Candidate, CandidateInputs, DRAIN_TIMEOUT, Ending, Reading};
use super::leftover;
use super::link::Contacts;
use super::programs::Programs;
use super::server_list::{ServerListClient, ServerListEndpoint};
use muster_daemon::engine::client::Reader;

/// How long a holder that is about to stop waits for a successor.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(1_500);
const TASK_END_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Floating {
    address: Option<IpAddr>,
    mailbox: Mailbox,
    contacts: watch::Sender<Contacts>,
    gossip_port: u16,
    /// The cluster's servers. Clients are proxied to them.
    servers: watch::Sender<BTreeSet<IpAddr>>,
    /// What the loop tells the election task (the `Candidate`), and what the task reports back.
    inputs: watch::Sender<CandidateInputs>,
    reading: watch::Sender<Reading>,
    task: Option<JoinHandle<()>>,
    /// Whether an earlier run has left the address here, and no task looks after it yet.
    pub(super) has_leftover: bool,
    /// A balancer's proxy at its own address. It runs no matter which machine holds the floating address.
    local_proxy: Option<LocalProxy>,
    engine: Engine,
    init: Arc<dyn Init>,
    run_dir: PathBuf,
    /// On a server: tells balancers who the servers are.
    pub(super) endpoint: Arc<ServerListEndpoint>,
    /// On a balancer: asks the servers for that list.
    server_list: ServerListClient,
}

enum LocalProxy {
    Muster(ApiProxy),
    /// HAProxy, and optionally Keepalived.
    ExternalPrograms(Programs),
}

impl Floating {
    pub(super) fn new(
        settings: &Settings,
        init: &Arc<dyn Init>,
        endpoint: Arc<ServerListEndpoint>,
        server_list: ServerListClient,
        mailbox: Mailbox,
    ) -> Self {
        let address = settings.floating_address;

        Self {
            address,
            mailbox,
            contacts: watch::Sender::default(),
            gossip_port: settings.gossip_port,
            servers: watch::Sender::default(),
            inputs: watch::Sender::default(),
            reading: watch::Sender::default(),
            task: None,
            has_leftover: address.is_some_and(|address| leftover::exists(&settings.run_dir, address)),
            local_proxy: None,
            engine: settings.balancer_engine,
            init: Arc::clone(init),
            run_dir: settings.run_dir.clone(),
            endpoint,
            server_list,
        }
    }

    pub(super) fn servers(&self) -> BTreeSet<IpAddr> {
        self.servers.borrow().clone()
    }

    /// Updates the cluster's servers. An empty set keeps the previous ones.
    pub(super) fn set_servers(&self, servers: BTreeSet<IpAddr>) {
        if !servers.is_empty() {
            self.servers.send_replace(servers);
        }
    }

    /// Whether this machine takes part in the election, or proxies at its own address.
    pub(super) fn is_active(&self) -> bool {
        let takes_part = self.is_running() && self.inputs.borrow().ending.is_none();
        let only_proxies = self.address.is_none() && self.local_proxy.is_some();
        takes_part || self.has_leftover || only_proxies
    }

    fn is_running(&self) -> bool {
        self.task.as_ref().is_some_and(|task| !task.is_finished())
    }

    fn read(&self) -> Reading {
        if self.is_running() { self.reading.borrow().clone() } else { Reading::default() }
    }

    pub(super) fn read_facts(&self) -> AddressSeen {
        let Reading { mac, holder, .. } = self.read();
        AddressSeen { takes_part: self.is_active(), mac, holder: holder.and_then(|(holder, _)| holder.mac()) }
    }

    /// The holder and since when it is known, as far as this machine knows.
    pub(super) fn holder(&self) -> Option<(Holder, Instant)> {
        self.read().holder
    }

    pub(super) fn set_contacts(&self, contacts: Contacts) {
        self.contacts.send_replace(contacts);
    }

    /// Replaces the inputs, except `ending`: the request to the task to end, and to keep or release the address.
    pub(super) fn set_inputs(&self, next: CandidateInputs) {
        self.inputs.send_if_modified(|inputs| {
            let next = CandidateInputs { ending: inputs.ending, ..next };
            std::mem::replace(inputs, next) != next
        });
    }

    /// Starts the election task and a balancer's local proxy, or stops both and releases the address.
    pub(super) fn set_running(&mut self, should_run: bool, reader: &Reader, is_balancer: bool) {
        let checker = HealthChecker {
            reader: reader.clone(),
            server_list: is_balancer.then(|| self.server_list.clone()),
            gossip_port: self.gossip_port,
            gossiped_servers: self.servers.subscribe(),
        };
        if is_balancer && !should_run {
            self.local_proxy = None;
        } else if is_balancer && self.local_proxy.is_none() {
            self.local_proxy = Some(self.start_local_proxy(checker.clone()));
        }

        let Some(address) = self.address else { return };
        if !should_run {
            self.inputs.send_modify(|inputs| inputs.ending = Some(Ending::Release));
            return;
        }
        // A task that is releasing the address must finish before the next one starts.
        if self.is_running() {
            return;
        }
        let candidate = Candidate {
            address,
            mailbox: self.mailbox.clone(),
            contacts: self.contacts.subscribe(),
            checker,
            engine: if is_balancer { self.engine } else { Engine::Muster },
            program_fault: match &self.local_proxy {
                Some(LocalProxy::ExternalPrograms(programs)) => Some(programs.fault()),
                _ => None,
            },
            run_dir: self.run_dir.clone(),
            reading: self.reading.clone(),
            api_failures: 0.into(),
        };
        self.has_leftover = false;
        self.reading.send_replace(Reading::default());
        self.inputs.send_modify(|inputs| inputs.ending = None);
        self.task = Some(spawn(candidate.run(self.inputs.subscribe())));
    }

    fn start_local_proxy(&self, checker: HealthChecker) -> LocalProxy {
        if self.engine == Engine::Muster {
            let own_address = checker.reader.own_address;
            return LocalProxy::Muster(ApiProxy::begin(checker, own_address));
        }
        let floating = if self.engine == Engine::HaproxyKeepalived { self.address } else { None };
        let server_list = self.server_list.clone();
        let programs = Programs::begin(checker, server_list, floating, &self.run_dir, &self.init);
        LocalProxy::ExternalPrograms(programs)
    }

    /// Offers the address to the other machines before k3s or Muster stops. It stays here if none of them is as
    /// suitable.
    pub(super) async fn prepare_for_k3s_stop(&self) {
        self.inputs.send_modify(|inputs| {
            if let Some(fitness) = &mut inputs.conditions.fitness {
                fitness.is_staying = false;
            }
        });

        if matches!(self.holder(), Some((Holder::This, _))) && !self.inputs.borrow().is_alone {
            let has_moved =
                |reading: &Reading| reading.holder.is_some_and(|(holder, _)| holder != Holder::This);
            let mut reading = self.reading.subscribe();
            let is_moving =
                |reading: &Reading| reading.is_draining || reading.holder.is_none() || has_moved(reading);
            let has_begun = timeout(SUCCESSOR_TIMEOUT, reading.wait_for(is_moving)).await.is_ok();
            if has_begun {
                let _ = timeout(DRAIN_TIMEOUT + SUCCESSOR_TIMEOUT, reading.wait_for(has_moved)).await;
            }
        }
    }

    /// Ends the task. An address that no other machine takes stays on the interface, if it is of use without Muster.
    pub(super) async fn shut_down(&mut self, is_rebooting: bool) {
        let ending = match &self.local_proxy {
            // On a balancer, only Keepalived and HAProxy can serve the address without Muster.
            Some(_) if self.engine == Engine::HaproxyKeepalived => Ending::Keep,
            Some(_) => Ending::Release,
            None => {
                self.prepare_for_k3s_stop().await;
                let fitness = self.inputs.borrow().conditions.fitness;
                let is_of_use =
                    fitness.is_some_and(|fitness| fitness.runs_k3s || fitness.is_web_open != Some(false));
                if is_of_use && !is_rebooting { Ending::Keep } else { Ending::Release }
            }
        };

        // An earlier request to end takes precedence.
        self.inputs.send_modify(|inputs| inputs.ending = inputs.ending.or(Some(ending)));
        if let Some(task) = self.task.take() {
            let _ = timeout(TASK_END_TIMEOUT, task).await;
        }
    }

    pub(super) fn find_fault(&self) -> Option<Why> {
        let proxy_fault = match &self.local_proxy {
            Some(LocalProxy::Muster(proxy)) => proxy.failure().map(|cause| {
                let next = "stop the process that has the port: ss -ltnp 'sport = :6443'";
                Why::new(Rule::BalancerPortTaken, cause, next)
            }),
            Some(LocalProxy::ExternalPrograms(programs)) => lock(&programs.fault()).clone(),
            None => None,
        };
        proxy_fault.or_else(|| self.read().fault)
    }
}

#[cfg(test)]
pub(super) mod tests;
