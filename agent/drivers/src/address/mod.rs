//! The driver for the floating address (virtual IP): connects its background tasks to the control loop. A balancer
//! is a machine that only balances traffic. A duty is a job, such as keeping the address, for which Muster installs
//! a fallback: the init system does the job while Muster is down.

pub(crate) mod api_proxy;
mod candidate;
pub mod check;
pub mod fallback;
mod floating;
pub mod leftover;
mod link;
mod outside;
pub mod programs;
mod server_list;
mod traffic;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use muster_core::config::Settings;
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::decide::precedence::is_outranked;
use muster_core::feature::View;
use muster_core::gossip::{Ask, Claim, Role, WantedRole};
use muster_core::identity::{Fingerprint, IdentityHashKey, IdentityHashes};
use muster_core::ledger::Data;
use muster_core::status::{Status, StatusFloating};
use muster_core::types::{Instant, Rule, Why};
use muster_policies::address::election::{Holder, MacAddress};
use muster_policies::address::traffic::judge_web_traffic;
use muster_policies::address::{
    Address, AddressStep, Duty, TrafficSeen, is_alone, judge_conditions, list_peers,
};
use muster_sys::edge::address::floating::describe_address_in_use;
use muster_sys::edge::address::neighbour::format_mac;
use muster_sys::edge::clock;

use self::candidate::CandidateInputs;
use self::floating::Floating;
use self::outside::NetworkCheck;
use self::server_list::{ApiMachines, ServerListClient, ServerListEndpoint};
use self::traffic::WebPortCheck;
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::listen::{Route, route};
use muster_daemon::engine::tasks::Probe;

/// How long a holder may be unknown before it is reported as foreign. Gossip needs this time after a start.
const STRANGER_DELAY: Duration = Duration::from_secs(5);

pub(super) struct AddressDriver {
    floating: Floating,
    web_ports: Probe<WebPortCheck>,
    network: NetworkCheck,
    /// The duties whose fallback this process has yet to install.
    duties_to_install: BTreeSet<Duty>,
    /// The duties whose fallback may be installed, even partly or by an earlier process.
    duties_with_files: BTreeSet<Duty>,
    /// When a load balancer last checked this machine, or else when Muster started.
    last_health_check_at: Instant,
}

impl Driver for AddressDriver {
    type Feature = Address;

    async fn start(context: &Context<'_>, launch: &Launch<'_>) -> Self {
        let (settings, init) = (context.settings, &context.k3s().init);
        let endpoint = Arc::new(ServerListEndpoint::new(settings));
        let server_list = ServerListClient::new(settings, context.http, Arc::clone(&launch.signer));
        Self {
            floating: Floating::new(settings, init, endpoint, server_list, context.mailbox()),
            web_ports: Probe::new(context.wake),
            network: NetworkCheck::default(),
            duties_to_install: Duty::ALL.into(),
            duties_with_files: Duty::ALL
                .into_iter()
                .filter(|duty| fallback::is_duty_installed(*duty, context))
                .collect(),
            last_health_check_at: clock::now(),
        }
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> Address {
        let (settings, listener) = (context.settings, context.listener());
        let acts_as_balancer = settings.is_balancer && tick.record.data == Data::None;
        let is_leaving = context.claim().is_some_and(|claim| claim.asks() == Some(Ask::Leaving));
        let gets_health_checks = listener.ready.is_web_balanced();
        if gets_health_checks {
            self.last_health_check_at = tick.now;
        }

        Address {
            floating: (settings.floating_address.is_some() || acts_as_balancer)
                .then(|| self.floating.read_facts()),
            traffic: TrafficSeen {
                is_web_open: self.web_ports.get(tick.now),
                is_balanced: gets_health_checks,
                is_stopping: is_leaving || listener.is_rebooting() || listener.ready.is_stop_announced(),
            },
            pending_duties: self.duties_to_install.clone(),
            installed_duties: self.duties_with_files.clone(),
            managed_programs: programs::list_managed_programs(),
            unchecked_for: tick.now - self.last_health_check_at,
        }
    }

    fn update_sensors(&mut self, seen: View<'_, Address>, context: &Context<'_>) {
        self.update_election_inputs(seen, context);
        context.listener().ready.set_web(judge_web_traffic(seen));

        // During a restore, a former server keeps the floating address while its web ports work, so it checks them too.
        let is_server = seen.record.role() == Some(Role::Server);
        let is_former_server = !context.settings.is_balancer && self.floating.is_active();
        self.web_ports.run_if(is_server || is_former_server, || WebPortCheck::new(seen.node.address));
    }

    async fn perform(
        &mut self,
        step: Admitted<AddressStep>,
        _: View<'_, Address>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        match step.into_inner() {
            AddressStep::Hold { may } => {
                self.hold_address(may, controls);
                Ok(Outcome::Done)
            }
            // This does not run in the background, because the next steps need the program's port.
            AddressStep::GiveBack(program) => {
                programs::stop_and_restore_config(program, &*controls.k3s().init).await?;
                Ok(Outcome::Done)
            }
            AddressStep::ArrangeFallback(duty) => {
                // Even an attempt that fails may have written the file.
                self.duties_with_files.insert(duty);
                let work = fallback::install_duty(duty, controls);
                Ok(controls.start_job(work, move |driver: &mut Self, ()| {
                    driver.duties_to_install.remove(&duty);
                }))
            }
            AddressStep::RemoveFallback(duty) => {
                // If the duty is needed again later, it must be installed anew.
                self.duties_to_install.insert(duty);
                Ok(controls.start_job(fallback::remove_duty(duty, controls), move |driver: &mut Self, ()| {
                    driver.duties_with_files.remove(&duty);
                }))
            }
        }
    }

    fn show(&mut self, seen: View<'_, Address>, context: &Context<'_>, status: &mut Status) {
        let (now, settings, role) = (clock::now(), context.settings, status.node.role);
        // If another cluster takes precedence, this one has left the election, so it knows no holder to show.
        let is_candidate = role == Role::Server || settings.is_balancer;
        if is_candidate && !is_outranked(seen.record, seen.peers) {
            status.floating_address = self.address_status(now, seen, settings);
        }

        status.notes.extend(self.floating.find_fault());
        status.notes.extend(self.find_stranger(now, seen, settings));
        let may_be_server = role != Role::Agent && settings.role != WantedRole::Agent;
        if settings.is_balancer || may_be_server {
            status.notes.extend(self.network.check_if_due(now, settings, seen.node.address).cloned());
        }
    }

    fn route(&self, _: &Context<'_>) -> Option<Route> {
        let endpoint = Arc::clone(&self.floating.endpoint);
        Some(route(move |request| endpoint.answer(request)))
    }

    async fn prepare_for_k3s_stop(&self) {
        self.floating.prepare_for_k3s_stop().await;
    }

    async fn shut_down(&mut self, is_rebooting: bool) {
        self.floating.shut_down(is_rebooting).await;
    }
}

impl AddressDriver {
    /// Updates the list of servers, which balancers ask for, and the inputs of the election for the address.
    fn update_election_inputs(&mut self, seen: View<'_, Address>, context: &Context<'_>) {
        let mut servers = BTreeSet::from_iter(seen.core.members().iter().filter_map(|member| member.address));
        // A balancer has no list of etcd's members, and neither has a cluster on an external database.
        if servers.is_empty() {
            servers.extend(
                seen.live_members().filter(|claim| claim.role == Role::Server).map(|claim| claim.address),
            );
        }
        self.floating.set_servers(servers);
        let answer_for_balancers = seen.core.serves().then(|| ApiMachines {
            servers: self.floating.servers().into_iter().chain([seen.node.address]).collect(),
            balancers: seen.heard().filter(|claim| claim.balances).map(|claim| claim.address).collect(),
        });
        self.floating.endpoint.set(answer_for_balancers);

        self.floating.set_inputs(CandidateInputs {
            conditions: judge_conditions(seen, context.settings),
            knows_cluster: seen.record.certificate.is_some(),
            is_alone: is_alone(seen),
            ending: None,
        });
        self.floating.set_contacts(list_peers(seen, context.settings));
        // An earlier Muster process has left the address on the interface, so start the task that looks after it.
        if self.floating.has_leftover {
            self.hold_address(/* may_hold */ true, context);
        }
    }

    /// Takes part in the election as a server or a balancer, or releases the address.
    fn hold_address(&mut self, may_hold: bool, context: &Context<'_>) {
        let acts_as_balancer = context.settings.is_balancer && context.record().data == Data::None;
        self.floating.set_running(may_hold, &context.reader(), acts_as_balancer);
    }

    fn address_status(
        &self,
        now: Instant,
        seen: View<'_, Address>,
        settings: &Settings,
    ) -> Option<StatusFloating> {
        let address = settings.floating_address?;
        let named_holder = self
            .floating
            .holder()
            .and_then(|(holder, since)| Some((name_holder(holder, seen, settings)?, since)));
        let (holder, since) = named_holder.unzip();

        Some(StatusFloating { address, holder, since_seconds: since.map(|at| (now - at).as_secs()) })
    }

    /// Reports a holder that does not belong to this cluster.
    fn find_stranger(&self, now: Instant, seen: View<'_, Address>, settings: &Settings) -> Option<Why> {
        let (holder, since) = self.floating.holder()?;
        // A holder that sends adverts takes part in this cluster's election.
        let Holder::Unadvertised(mac) = holder else { return None };
        if now < since + STRANGER_DELAY || name_holder(holder, seen, settings).is_some() {
            return None;
        }

        let (detail, advice) = describe_address_in_use(settings.floating_address?, mac);
        Some(Why::new(Rule::FloatingAddressTaken, detail, advice))
    }
}

fn name_holder(holder: Holder, seen: View<'_, Address>, settings: &Settings) -> Option<String> {
    match holder {
        Holder::This => Some(seen.node.name.clone()),
        Holder::Peer(mac) => Some(name_owner_of_mac(mac, seen, settings).unwrap_or_else(|| format_mac(mac))),
        Holder::Unadvertised(mac) => name_owner_of_mac(mac?, seen, settings),
    }
}

fn name_owner_of_mac(mac: MacAddress, seen: View<'_, Address>, settings: &Settings) -> Option<String> {
    let hash = settings.token.cluster().and_then(|token| {
        let key = IdentityHashKey::derive(&settings.cluster, token);
        IdentityHashes::of(&key, &Fingerprint::default(), Some(&format_mac(mac))).mac
    });
    let has_mac = |claim: &&Claim| match claim.traffic.mac {
        Some(claimed_mac) => claimed_mac == mac,
        // A machine that does not gossip its MAC address is recognised by the hash of it.
        None => {
            let is_candidate = claim.role == Role::Server || claim.balances;
            is_candidate && hash.is_some() && claim.identity_hashes.mac == hash
        }
    };

    seen.peers.live().chain(seen.heard()).find(has_mac).map(|claim| claim.name.clone())
}

#[cfg(test)]
mod stories;

#[cfg(test)]
mod tests;
