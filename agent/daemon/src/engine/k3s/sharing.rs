//! Machines download k3s and its images from the servers (the suppliers). This file gossips which files this
//! server offers or is fetching, and tracks the offers of the other servers.

use muster_core::config::Settings;
use muster_core::decide::Observed;
use muster_core::decide::suppliers::Suppliers;
use muster_core::gossip::{Role, SharedFiles};
use muster_k3s::release::Arch;

use super::K3s;

impl K3s {
    pub(crate) fn share_files(&self, role: Role, images_release: Option<&str>) -> Option<Box<SharedFiles>> {
        if role != Role::Server {
            return None;
        }

        let arch = Arch::here()?;
        let installed = self.installed().or(self.running.running.as_deref()).unwrap_or_default();

        Some(Box::new(SharedFiles {
            files: self.share.offer_files(&self.paths, installed, arch),
            fetches: self.fetch.release_being_staged().or(images_release).map(str::to_owned),
        }))
    }

    pub(crate) fn follow_suppliers(&mut self, seen: &Observed, settings: &Settings) {
        let has_discovery = !settings.seeds.is_empty() || settings.discovery.has_any_source();
        let suppliers = Suppliers::find(&seen.node.id, &seen.record, &seen.peers, has_discovery);
        let before = self.suppliers.send_replace(suppliers);

        let is_newly_offered = |release: &str| self.suppliers.borrow().has_new_offer(&before, release);
        self.fetch.retry_if(is_newly_offered);
    }
}
