//! Carries out the steps (`Act`) that a tick of the control loop has planned. Each may be repeated without harm.

use std::net::IpAddr;

use muster_core::config::K3sSettings;
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::decide::{Act, K3sWanted, Observed};
use muster_core::gossip::Role;
use muster_core::k3s::K3sRole;
use muster_core::ledger::Data;
use muster_core::types::{CaHash, lock, url_host};
use muster_k3s::config::spec::{K3sSpec, NodeNames, SpecError};
use muster_k3s::etcd::learner;
use muster_sys::edge::net::netif;

use super::RealWorld;
use super::host::pods;

impl RealWorld {
    pub(super) async fn act(&mut self, act: Admitted<Act>, seen: &Observed) -> anyhow::Result<Outcome> {
        Ok(match act.get().clone() {
            Act::Feature(step) => {
                let (drivers, context) = self.split_off_drivers();
                drivers.perform(step, &act, seen, context).await?
            }
            Act::PrepareHost => {
                let k3s_runs = lock(&self.ledger).record().data != Data::None;
                let has_begun = self.host.begin(&self.settings, k3s_runs, self.k3s.release());
                if has_begun { Outcome::Begun } else { Outcome::AlreadySo }
            }
            Act::FetchK3s => {
                self.k3s.fetch();
                Outcome::Begun
            }
            // Fetches the CA of the k3s at this address. No answer is a result, too, which the next tick sees.
            Act::Check { address } => {
                self.peers.supervisors.fetch_ca(address, self.node.address).await;
                Outcome::Done
            }
            Act::AskMembers { address, ca } => {
                self.ask_server_for_members(address, &ca).await?;
                Outcome::Done
            }
            Act::Configure { wanted } => self.configure(&wanted).await?,
            Act::Start { role } => match K3sRole::of(role) {
                Some(role) => self.k3s.start(role).await,
                None => refuse_without_role(),
            },
            Act::Stop { role } => match K3sRole::of(role) {
                Some(role) => self.stop(role).await,
                None => refuse_without_role(),
            },
            Act::Enable { role } => match K3sRole::of(role) {
                Some(role) => self.k3s.enable(role).await,
                None => refuse_without_role(),
            },
            Act::Retire { role } => match K3sRole::of(role) {
                Some(K3sRole::Agent) if !self.peers.listener.has_traffic_moved_away() => Outcome::Begun,
                Some(role) => {
                    self.peers.listener.ready.record_k3s_stop();
                    self.drivers.prepare_for_k3s_stop().await;
                    self.k3s.retire(role).await
                }
                None => Outcome::AlreadySo,
            },
            Act::Restart { role, next } => match K3sRole::of(role) {
                Some(role) => self.restart(role, next).await?,
                None => Outcome::AlreadySo,
            },
            Act::Repair { role, cause, .. } => match K3sRole::of(role) {
                Some(role) => {
                    self.drivers.prepare_for_k3s_stop().await;
                    self.k3s.repair(role, cause).await?
                }
                None => refuse_without_role(),
            },
            // A drill simulates a crash, so clients get no warning.
            Act::StopForDrill { .. } => self.k3s.stop(K3sRole::Server).await,
            Act::HoldDatabase { instead } => {
                self.database.take_founding_lock(&self.node.founder(), instead.as_deref()).await?
            }
            Act::FreeDatabase => self.database.release_founding_lock(&self.node.founder()).await?,
            Act::Adopt { wanted } => self.adopt(&wanted).await?,
            Act::StopInTurn { role } => match K3sRole::of(role) {
                Some(role) => self.stop_in_turn(role).await,
                None => refuse_without_role(),
            },
            // The external database lacks this cluster, or holds an earlier state of it.
            Act::Halt => self.stop(K3sRole::Server).await,
            Act::RaiseDatabase => self.database.raise_revision().await?,
            Act::PromoteLearner { member } => {
                match learner::promote(&self.http, &self.k3s.paths, member).await {
                    Ok(()) => Outcome::Done,
                    // This is not a failure, because k3s promotes the member itself, and logs why it cannot.
                    Err(cause) => {
                        tracing::debug!(%cause, "etcd did not promote this server");
                        Outcome::Begun
                    }
                }
            }
            Act::Mark => self.mark_own_node().await?,
            Act::RecordInstance { instance } => self.record_instance(&instance).await?,
            Act::Heal { remedy, why } => {
                match super::heal::protection::check(&self.surveyor(), &self.node.name, &remedy).await {
                    Ok(()) => self.heal(remedy, &why).await,
                    Err(error) => Outcome::failed(error),
                }
            }
            Act::ResetEtcd { number, attempt } => self.reset_etcd(number, attempt)?,
            Act::Restore { backup, ballot, terms } => self.restore(backup, ballot, *terms)?,
            Act::Seal { backup, folder } => self.finalize_restore_right(&backup, folder.as_deref()).await,
            Act::Discard { number } => {
                self.k3s.remove_configuration()?;
                self.drivers.prepare_for_k3s_stop().await;
                self.k3s.discard(number).await
            }
            Act::RemoveNode { name, by, seen_dead, is_agent, .. } => {
                self.remove_node(&name, &by, seen_dead, is_agent).await?
            }
        })
    }

    /// Asks the server at `address` for etcd's members. It must present `ca`, or another CA of the same cluster.
    async fn ask_server_for_members(&mut self, address: IpAddr, ca: &CaHash) -> anyhow::Result<()> {
        // Use the password whose ID that server gossips, because servers differ during a token rotation.
        let view = self.peers.view.borrow().clone();
        let server = view.live().find(|claim| claim.address == address);
        let peer_passwords = match server.and_then(|claim| claim.token.password.as_ref()) {
            Some(id) => self.k3s.password_history.by_id(id),
            // A server that gossips no ID is asked with the oldest password.
            None => self.k3s.password_history.all().last(),
        };
        let password = &peer_passwords.unwrap_or(&self.k3s.passwords).server;
        // After a CA rotation, the server presents a successor of `ca`. `permanent` lists the cluster's CAs.
        let permanent = self.k3s.permanent().filter(|permanent| permanent.is_of(ca));
        let is_cluster_ca =
            |served: &CaHash| served == ca || permanent.is_some_and(|permanent| permanent.has_ca(served));
        self.peers.supervisors.ask_members(address, is_cluster_ca, password).await.into_result()?;
        Ok(())
    }

    /// The k3s configuration for the wanted state. `None` if the existing file must stay as it is.
    pub(super) fn spec(&self, wanted: &K3sWanted) -> Result<Option<K3sSpec>, SpecError> {
        self.spec_with(wanted, &self.k3s_settings(wanted))
    }

    pub(super) fn node_names(&self) -> NodeNames {
        // During an adoption Muster names no interface for flannel, so that k3s keeps the one that it uses.
        let is_adopting = lock(&self.ledger).record().pending_adoption_step().is_some();
        let peers = self.peers.view.borrow().clone();
        let own_interface = netif::interface_of(self.node.address);
        let config_names_interface = if is_adopting {
            Some(false)
        } else {
            muster_k3s::config::own::sets_flannel_interface(&self.k3s.paths)
        };
        let interface = pods::interface_for_k3s(own_interface, config_names_interface, peers.live());
        NodeNames {
            name: self.node.name.clone(),
            address: self.node.address,
            second_address: self.node.second,
            interface,
            api_names: self.api_names(),
        }
    }

    pub(super) fn spec_with(
        &self,
        wanted: &K3sWanted,
        k3s: &K3sSettings,
    ) -> Result<Option<K3sSpec>, SpecError> {
        let node = self.node_names();
        let (paths, passwords) = (&self.k3s.paths, &self.k3s.passwords);
        let add_encryption = |spec: K3sSpec| Some(spec.with_encryption(self.should_encrypt_secrets(k3s)));
        match wanted {
            K3sWanted::Provisional => K3sSpec::founder(&node, k3s, paths, passwords).map(add_encryption),
            K3sWanted::InCluster { role: Role::Server, server, ca } => {
                let ca = self.k3s.token_ca(ca);
                K3sSpec::joining_server(&node, k3s, paths, passwords, &ca, *server).map(add_encryption)
            }
            K3sWanted::InCluster { role: Role::Agent, server: Some(server), ca } => {
                let ca = self.k3s.token_ca(ca);
                K3sSpec::agent(&node, k3s, paths, &passwords.agent, &ca, *server).map(Some)
            }
            // While no server is known, an agent's file stays as it is: k3s's own balancer remembers the
            // servers.
            K3sWanted::InCluster { .. } => Ok(None),
        }
    }

    fn api_names(&self) -> Vec<String> {
        self.settings.api_addresses.iter().map(|url| url_host(url).to_owned()).collect()
    }

    /// Writes k3s's configuration, and the kubelet's files that go with it.
    pub(super) async fn configure(&mut self, wanted: &K3sWanted) -> anyhow::Result<Outcome> {
        let joins_encrypted = self.fetch_cluster_flags(wanted).await?;
        self.reload_k3s_file_if_edited();
        self.follow_restored_settings()?;
        let Some(spec) = self.spec(wanted)? else { return Ok(Outcome::AlreadySo) };
        let mut spec = self.with_clusters_keys(spec, joins_encrypted)?;
        if self.database.is_used() && spec.role == K3sRole::Server {
            spec = spec.with_database(&self.database.address()?);
        }
        let is_member = lock(&self.ledger).record().is_member();
        if let Err(error) = self.group.write_provider_id(&self.k3s.paths, is_member) {
            // A member ignores the error: its Node is registered already, and k3s must start even on a full disk.
            anyhow::ensure!(is_member, error);
        }
        let outcome = self.k3s.configure(&spec).await?;
        // The remaining failures are only logged, because k3s must start without these files, too.
        match self.k3s.configure_graceful_shutdown() {
            Ok(period) => self.host.follow_shutdown_period(period),
            Err(error) => tracing::debug!("the kubelet's graceful shutdown was not configured: {error:#}"),
        }
        if let Err(error) = crate::migration::shared_directories::reopen(&self.k3s.paths) {
            tracing::warn!("a shared directory stays private: {error:#}");
        }
        if let Err(error) = self.reserve_memory(wanted, spec.role) {
            tracing::warn!("the kubelet's reserve of memory was not written: {error:#}");
        }
        Ok(outcome)
    }

    async fn stop(&mut self, role: K3sRole) -> Outcome {
        self.drivers.prepare_for_k3s_stop().await;
        let is_data_abandoned = lock(&self.ledger).record().goes_back_to_a_backup();
        if is_data_abandoned { self.k3s.abort(role).await } else { self.k3s.stop(role).await }
    }
}

fn refuse_without_role() -> Outcome {
    Outcome::Refused("no role is decided".to_owned())
}

#[cfg(test)]
mod tests;
