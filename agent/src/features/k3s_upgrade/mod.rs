//! Reads the request for another k3s, and fetches its images. The kernel fetches the binary, and restarts k3s.

mod images;

use muster_core::decide::admission::Admitted;
use muster_core::decide::release::upcoming;
use muster_core::decide::suppliers::Suppliers;
use muster_core::engine::Outcome;
use muster_core::feature::View;
use muster_core::types::Upgrade;
use muster_features::k3s_upgrade::{FetchImages, K3sUpgrade};
use muster_k3s::upgrade::kept;
use muster_sys::edge::fs::state::StateFile;

use self::images::Images;
use crate::engine::context::{Context, Controls};
use crate::engine::driver::{Driver, Launch, Supplies, Tick};
use crate::engine::requests::{self, RequestFile};
use crate::engine::state_files::RESTORED_RELEASE;

impl requests::Request for Upgrade {
    const FILE: StateFile<Self> = StateFile::json(
        "upgrade.json",
        "nothing is upgraded for it; run the command again: muster upgrade k3s",
    );
}

pub(super) struct UpgradeDriver {
    images: Images,
    /// The suppliers of the previous tick.
    suppliers: Suppliers,
}

impl Driver for UpgradeDriver {
    type Feature = K3sUpgrade;
    const REQUESTS: &[RequestFile] = &[RequestFile::of::<Upgrade>()];

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self {
            images: Images::new(context.wake.clone(), context.k3s().suppliers()),
            suppliers: Suppliers::default(),
        }
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> K3sUpgrade {
        let Tick { now, record, peers, .. } = tick;
        let (k3s, state_dir) = (context.k3s(), &context.settings.state_dir);
        let release = &k3s.running;
        let (next, upgraded_to) = (upcoming(release, record, peers), k3s.upgraded_to(record, peers));
        let images =
            self.images.observe(now, &k3s.paths, release.runs.as_deref(), next, upgraded_to.as_deref());

        // Both downloads would write the staged binary.
        let may_begin = self.images.may_begin(now) && !k3s.fetch.is_busy();
        let awaits_binary = self.images.catches_up && k3s.installed() != self.images.lacks();
        let may_be_restored = record.is_member_server() && record.wanted().is_none();
        let read_restored = || RESTORED_RELEASE.read(state_dir).assume_absent("it is read again");
        K3sUpgrade {
            etcd: context.health.etcd_version(now),
            unfit: release.next.as_deref().and_then(|next| context.unfit_for(next)),
            images,
            fetches_images: self.images.is_in_first_attempt(),
            lacks_images: self.images.lacks().filter(|_| may_begin && !awaits_binary).map(str::to_owned),
            restored_release: may_be_restored.then(read_restored).flatten(),
            request: requests::current(state_dir, record).ok().flatten(),
        }
    }

    fn steer(&mut self, _: View<'_, K3sUpgrade>, context: &Context<'_>) {
        let before = std::mem::replace(&mut self.suppliers, context.k3s().suppliers().borrow().clone());
        self.images.retry_if(|release| self.suppliers.has_new_offer(&before, release));
    }

    async fn perform(
        &mut self,
        step: Admitted<FetchImages>,
        _: View<'_, K3sUpgrade>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        let (k3s, release) = (controls.k3s(), &*step.get().release);
        let is_installed = k3s.installed() == Some(release);
        let binary =
            if is_installed { k3s.paths.binary.clone() } else { kept::path(&k3s.paths.binary, release) };
        let runs = k3s.running.runs.as_deref().unwrap_or(release);

        self.images.begin(k3s.fetch.settings_for(&controls.settings.k3s, release), &k3s.paths, binary, runs);
        Ok(Outcome::Begun)
    }

    fn supply(&self, _: View<'_, K3sUpgrade>, supplies: &mut Supplies) {
        supplies.fetched_images =
            self.images.lacks().filter(|_| self.images.is_in_first_attempt()).map(str::to_owned);
        supplies.warnings.extend(self.images.why());
    }
}
