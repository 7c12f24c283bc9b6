//! Learns the cluster's permanent settings from the running k3s: its CAs, and the flags that a restart alone
//! cannot change. Also notices changes made with k3s's own commands and files. "The certificate" is the birth
//! certificate, which names the cluster's first CA.

use std::path::Path;

use muster_core::config::K3sSettings;
use muster_core::k3s::K3sRole;
use muster_core::k3s::fault::StartHazard;
use muster_core::k3s::token::TokenFile;
use muster_core::ledger::{Data, Record};
use muster_core::types::{CaHash, Known, Rule, Why};
use muster_k3s::CaBundle;
use muster_k3s::config::held::{self, FlagValues};
use muster_k3s::config::permanent::Permanent;
use muster_k3s::probe::ca_of_servers;
use muster_sys::edge::fs;

use super::K3s;

impl K3s {
    /// Updates the permanent settings from the last probe, and from the CAs that other servers present.
    pub(crate) fn learn_permanent_settings<'a>(
        &mut self,
        record: &Record,
        served_bundles: impl Iterator<Item = &'a CaBundle>,
    ) {
        let Some(certificate) = &record.certificate else {
            self.permanent = None;
            return;
        };
        let permanent = self.permanent.take().filter(|permanent| permanent.is_of(&certificate.ca_hash));
        let mut permanent =
            permanent.unwrap_or_else(|| Permanent::read(&self.paths.state_dir, &certificate.ca_hash));

        let mut has_changed = false;
        for bundle in served_bundles {
            has_changed |= permanent.learn_rotated_ca(bundle);
        }
        if let Some(facts) = self.facts() {
            if facts.disk.ca.yes().is_some_and(|ca| !permanent.has_ca(ca))
                && let Known::Yes(bundle) = ca_of_servers(&self.paths)
            {
                has_changed |= permanent.learn_rotated_ca(&bundle);
            }
            let is_ready = facts.node_ready() == Known::Yes(true);
            let is_serving_server = record.served && record.is_member_server() && is_ready;
            let node = facts.endpoints.yes().and_then(|live| live.node.yes());
            if is_serving_server && let Some(node) = node {
                has_changed |= permanent.record_keys(&self.paths, &node.pod_cidrs);
            }
            let is_ready_member = matches!(record.data, Data::Member { .. }) && is_ready;
            if is_ready_member && let Some(role) = facts.running_role().yes() {
                has_changed |= permanent.record_flags(&self.paths, *role);
            }
        }
        self.is_permanent_unsaved |= has_changed;
        self.permanent = Some(permanent);
    }

    /// Saves the permanent settings, for the gate and for the next start.
    pub(crate) fn save_permanent(&mut self) {
        if self.is_permanent_unsaved {
            let has_failed =
                self.permanent.as_ref().is_some_and(|permanent| !permanent.save(&self.paths.state_dir));
            self.is_permanent_unsaved = has_failed;
        }
    }

    /// Adopts the flags of the server that this one joins.
    pub(crate) fn adopt_server_flags(&mut self, flags: FlagValues) {
        if let Some(permanent) = &mut self.permanent {
            permanent.adopt_flags_of_server(flags);
            self.is_permanent_unsaved = true;
        }
    }

    /// Resets in `settings` the changes that need more than a restart, and returns a warning for each.
    pub(crate) fn revert_permanent_changes(&self, settings: &mut K3sSettings, role: K3sRole) -> Vec<Why> {
        let Some(permanent) = &self.permanent else { return Vec::new() };
        held::hold(permanent.flags(), settings, role, &self.paths)
    }

    pub fn permanent(&self) -> Option<&Permanent> {
        self.permanent.as_ref()
    }

    /// The CA that a token must name: the cluster's newest, which differs from `first_ca` after a rotation.
    pub(crate) fn token_ca(&self, first_ca: &CaHash) -> CaHash {
        let permanent = self.permanent.as_ref().filter(|permanent| permanent.is_of(first_ca));
        permanent.map_or(first_ca, Permanent::newest_ca).clone()
    }

    /// Whether the local k3s serves or logs an unknown CA. The caller then asks a server whether the old CA has signed
    /// it.
    pub(crate) fn has_seen_unknown_ca(&self) -> bool {
        let Some((facts, permanent)) = self.facts().zip(self.permanent.as_ref()) else { return false };
        let served = facts.endpoints.yes().and_then(|live| live.ca.yes());
        let logged = || {
            facts.findings.yes().into_iter().flatten().any(|logged| logged.pattern.rule == Rule::K3sOtherCa)
        };
        served.is_some_and(|ca| !permanent.has_ca(ca)) || logged()
    }

    /// Changes made with k3s's own commands that would make this server's next start fail.
    pub(crate) fn start_hazards(&self) -> Vec<StartHazard> {
        let Some((facts, permanent)) = self.facts().zip(self.permanent.as_ref()) else { return Vec::new() };
        let mut found: Vec<_> = permanent.find_contradiction(&self.paths).into_iter().collect();
        if facts.running_role() != Known::Yes(K3sRole::Server) {
            return found;
        }
        let data_dir = self.paths.data_dir.clone();
        if let Known::Yes(ca) = &facts.disk.ca
            && !permanent.has_ca(ca)
        {
            let (ca, old) = (ca.clone(), permanent.newest_ca().clone());
            found.push(StartHazard::CaReplaced { found: ca, old, data_dir: data_dir.clone() });
        }
        let k3s_token_file = self.paths.data_dir.join("server/token");
        let muster_token_file = self.paths.token_file(K3sRole::Server);
        let modified_at = |path: &Path| {
            let metadata = fs::known_metadata(path);
            metadata.assume_absent("an unreadable file of Muster's then counts as older")?.modified().ok()
        };
        // A token in k3s's file that Muster has never had was rotated behind Muster's back.
        let token = fs::known_text(&k3s_token_file);
        if let Known::Yes(token) = token.map(|text| TokenFile::parse(&text))
            && self.password_history.by_id(&token.password_hash12).is_none()
            // If Muster's file is newer, Muster was given another token, which k3s takes at its next start.
            && modified_at(&k3s_token_file) > modified_at(&muster_token_file)
        {
            found.push(StartHazard::TokenRotated { data_dir });
        }
        found
    }
}

#[cfg(test)]
mod tests;
