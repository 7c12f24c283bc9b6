//! Learns the cluster's permanent settings from the running k3s: its CAs, and the flags that a restart alone
//! cannot change. Also notices changes made with k3s's own commands and files. "The certificate" is the cluster's
//! birth certificate, the record of its creation, which names its first CA.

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
    /// Updates the permanent settings from the last probe, and from the CAs that other servers have `shown`.
    pub(crate) fn learn<'a>(&mut self, record: &Record, shown: impl Iterator<Item = &'a CaBundle>) {
        let Some(certificate) = &record.certificate else {
            self.permanent = None;
            return;
        };
        let kept = self.permanent.take().filter(|kept| kept.is_of(&certificate.ca_hash));
        let mut now = kept.unwrap_or_else(|| Permanent::read(&self.paths.state_dir, &certificate.ca_hash));

        let mut has_changed = false;
        for bundle in shown {
            has_changed |= now.learn(bundle);
        }
        if let Some(facts) = self.facts() {
            if facts.disk.ca.yes().is_some_and(|ca| !now.has(ca))
                && let Known::Yes(bundle) = ca_of_servers(&self.paths)
            {
                has_changed |= now.learn(&bundle);
            }
            let member = record.is_member_server();
            let serves = record.served && member && facts.node_ready() == Known::Yes(true);
            let node = facts.live.yes().and_then(|live| live.node.yes());
            if let Some(node) = node.filter(|_| serves) {
                has_changed |= now.keep(&self.paths, &node.pods);
            }
            let is_ready =
                matches!(record.data, Data::Member { .. }) && facts.node_ready() == Known::Yes(true);
            if let Some(role) = facts.running().yes().filter(|_| is_ready) {
                has_changed |= now.keep_flags(&self.paths, *role);
            }
        }
        self.unsaved |= has_changed;
        self.permanent = Some(now);
    }

    /// Saves the permanent settings, for the gate and for the next start.
    pub(crate) fn save_permanent(&mut self) {
        self.unsaved =
            self.unsaved && self.permanent.as_ref().is_some_and(|kept| !kept.save(&self.paths.state_dir));
    }

    /// Adopts the flags of the server that this one joins.
    pub(crate) fn join_with(&mut self, flags: FlagValues) {
        if let Some(kept) = &mut self.permanent {
            kept.join_with(flags);
            self.unsaved = true;
        }
    }

    /// Resets in `settings` the changes that need more than a restart, and returns a warning for each.
    pub(crate) fn hold(&self, settings: &mut K3sSettings, role: K3sRole) -> Vec<Why> {
        self.permanent
            .as_ref()
            .map_or_else(Vec::new, |kept| held::hold(kept.flags(), settings, role, &self.paths))
    }

    /// The cluster's permanent settings, once known.
    pub(crate) fn permanent(&self) -> Option<&Permanent> {
        self.permanent.as_ref()
    }

    /// The CA that a token for the cluster with this certificate must name.
    pub(crate) fn token_ca(&self, certificate: &CaHash) -> CaHash {
        let kept = self.permanent.as_ref().filter(|kept| kept.is_of(certificate));
        kept.map_or(certificate, Permanent::newest).clone()
    }

    /// Whether the local k3s has met an unknown CA. The caller then asks a server whether the old CA has signed
    /// it.
    pub(crate) fn met_other_ca(&self) -> bool {
        let Some((facts, kept)) = self.facts().zip(self.permanent.as_ref()) else { return false };
        let served = facts.live.yes().and_then(|live| live.ca.yes());
        let logged = || {
            facts.findings.yes().into_iter().flatten().any(|logged| logged.pattern.rule == Rule::K3sOtherCa)
        };
        served.is_some_and(|ca| !kept.has(ca)) || logged()
    }

    /// Changes made with k3s's own commands that would make this server's next start fail.
    pub(crate) fn start_hazards(&self) -> Vec<StartHazard> {
        let Some((facts, kept)) = self.facts().zip(self.permanent.as_ref()) else { return Vec::new() };
        let mut found: Vec<_> = kept.contradicted(&self.paths).into_iter().collect();
        if facts.running() != Known::Yes(K3sRole::Server) {
            return found;
        }
        let data_dir = self.paths.data_dir.clone();
        if let Known::Yes(ca) = &facts.disk.ca
            && !kept.has(ca)
        {
            let (ca, old) = (ca.clone(), kept.newest().clone());
            found.push(StartHazard::CaReplaced { found: ca, old, data_dir: data_dir.clone() });
        }
        let (theirs, ours) =
            (self.paths.data_dir.join("server/token"), self.paths.token_file(K3sRole::Server));
        let written = |path: &Path| {
            fs::known_metadata(path)
                .assume_absent("an unreadable file of Muster's then counts as older")?
                .modified()
                .ok()
        };
        let token = fs::known_text(&theirs);
        if let Known::Yes(token) = token.map(|text| TokenFile::parse(&text))
            && self.history.by_id(&token.password_hash12).is_none()
            // If Muster's file is the newer one, Muster was given another token, which k3s takes at its next
            // start.
            && written(&theirs) > written(&ours)
        {
            found.push(StartHazard::TokenRotated { data_dir });
        }
        found
    }
}
