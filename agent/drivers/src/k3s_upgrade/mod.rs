//! The I/O side of k3s upgrades: reads the operator's request, checks for obstacles, and downloads the new
//! release's archive of images. Muster's engine, not this file, downloads the binary and restarts k3s.

mod gateway_api;
mod images;

use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::decide::release::find_upcoming_release;
use muster_core::decide::suppliers::Suppliers;
use muster_core::feature::View;
use muster_core::ledger::Record;
use muster_core::types::Upgrade;
use muster_k3s::upgrade::kept;
use muster_kube::gateway_api::adds_chart;
use muster_policies::k3s_upgrade::{FetchImages, K3sUpgrade};

use self::gateway_api::CrdCheck;
use self::images::{Images, stage_archive};
use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Supplies, Tick};
use muster_daemon::engine::requests::{self, RequestFile};
use muster_daemon::engine::state_files::RESTORED_RELEASE;
use muster_daemon::engine::tasks::Probe;

pub(super) struct UpgradeDriver {
    crd_check: Probe<CrdCheck>,
    images: Images,
    has_cgroup_v1: bool,
    /// The peers that offered k3s's files on the previous tick, kept to detect new offers.
    suppliers: Suppliers,
}

/// The staged (downloaded) release, if upgrading to it would make this server install k3s's Gateway API chart. That
/// chart may clash with the operator's own Gateway API CRDs, so `CrdCheck` then looks for those.
fn find_release_with_chart<'a>(record: &Record, context: &'a Context<'_>) -> Option<&'a str> {
    let release = &context.k3s().running;
    let (running_release, next) = release.running.as_deref().zip(release.staged.as_deref())?;
    (record.is_member_server() && adds_chart(running_release, next, &context.settings.k3s.disable))
        .then_some(next)
}

impl UpgradeDriver {
    /// The download of the missing archive, unless it must wait for k3s's binary.
    fn find_possible_fetch(&self, context: &Context<'_>) -> Option<FetchImages> {
        let release = self.images.missing_release()?;
        let is_current_release = self.images.is_for_current_release;
        // Wait for the engine's download of k3s, because this job would write the same binary.
        if context.k3s().fetch.is_busy() {
            return None;
        }
        // The archive of the cluster's current release is fetched only after that release's binary is installed.
        if is_current_release && context.k3s().installed() != Some(release) {
            return None;
        }
        Some(FetchImages { release: release.to_owned(), is_current_release })
    }
}

impl Driver for UpgradeDriver {
    type Feature = K3sUpgrade;
    const REQUESTS: &[RequestFile] = &[RequestFile::of::<Upgrade>()];

    async fn start(context: &Context<'_>, _: &Launch<'_>) -> Self {
        Self {
            crd_check: Probe::new(context.wake),
            images: Images::default(),
            has_cgroup_v1: muster_host::has_cgroup_v1(&context.k3s().paths.root),
            suppliers: Suppliers::default(),
        }
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> K3sUpgrade {
        let Tick { now, record, peers, .. } = tick;
        let (k3s, state_dir) = (context.k3s(), &context.settings.state_dir);
        let release = &k3s.running;
        let next = find_upcoming_release(release, record, peers);
        let upgraded_to = k3s.upgraded_to(record, peers);
        let running = release.running.as_deref();
        let images_release = self.images.update_from_disk(&k3s.paths, running, next, upgraded_to.as_deref());

        let attempt = context
            .attempts::<FetchImages>()
            .find(|(step, _)| self.images.missing_release() == Some(&step.release));
        self.images.failure = attempt.and_then(|(_, attempt)| attempt.failure.clone());

        // Request no download while one runs or is in backoff. `supply` warns meanwhile, with specific advice.
        let is_due = attempt.is_none_or(|(_, attempt)| attempt.may_retry(now));
        let due_image_fetch = if is_due { self.find_possible_fetch(context) } else { None };

        // A restore loses the upgrade request, which the feature then recreates from the backup's release.
        let restored_release = if record.is_member_server() && record.wanted_upgrade().is_none() {
            RESTORED_RELEASE.read(state_dir).assume_absent("the next tick reads the file again")
        } else {
            None
        };
        let crd_blocker =
            find_release_with_chart(record, context).and_then(|next| self.crd_check.get(now).object_to(next));
        let host_blocker = release.staged.as_deref().and_then(|next| context.find_host_blocker(next));
        K3sUpgrade {
            etcd_minor_version: context.health.etcd_version(now),
            unfit_reason: host_blocker.or(crd_blocker),
            has_old_cgroups: self.has_cgroup_v1
                && context.host_profile().is_some_and(|host| !host.tolerates_cgroup_v1()),
            images_release,
            is_fetching_images: self.images.is_in_first_attempt(),
            due_image_fetch,
            restored_release,
            request: requests::read_unexpired(state_dir, record).ok().flatten(),
        }
    }

    fn update_sensors(&mut self, seen: View<'_, K3sUpgrade>, context: &Context<'_>) {
        let has_chart = find_release_with_chart(seen.record, context).is_some();
        self.crd_check.run_if(has_chart, || CrdCheck(context.reader()));
        self.suppliers = context.k3s().suppliers().borrow().clone();
    }

    /// Ends a failed download's backoff if another release is needed now, or a server newly offers this release.
    fn is_obsolete(&self, step: &FetchImages, _: View<'_, K3sUpgrade>, context: &Context<'_>) -> bool {
        if context.last_attempt::<FetchImages>().is_some_and(|attempt| attempt.is_running()) {
            return false;
        }
        let has_new_offer = context.k3s().suppliers().borrow().has_new_offer(&self.suppliers, &step.release);
        has_new_offer || self.images.missing_release() != Some(&step.release)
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
        let running_release = k3s.running.running.as_deref().unwrap_or(release);

        let settings = k3s.fetch.settings_for(&controls.settings.k3s, release);
        let work =
            stage_archive(settings, k3s.paths.clone(), k3s.suppliers(), binary, running_release.to_owned());
        Ok(controls.start_job(work, |_: &mut Self, ()| {}))
    }

    fn supply(&self, _: View<'_, K3sUpgrade>, supplies: &mut Supplies) {
        let downloading =
            if self.images.is_in_first_attempt() { self.images.missing_release() } else { None };
        supplies.fetching_images_of = downloading.map(str::to_owned);
        supplies.warnings.extend(self.images.find_fault());
    }
}

#[cfg(test)]
mod stories;
