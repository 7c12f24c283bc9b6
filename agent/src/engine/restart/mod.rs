//! Planned restarts on this machine: what makes one due, and carrying it out.

pub(crate) mod reboot_order;
pub(crate) mod recent_reboots;
pub(crate) mod trial;

use std::path::Path;
use std::time::Duration;

use muster_core::config::Reboots;
use muster_core::decide::change::Wellness;
use muster_core::decide::heal::RestartSeen;
use muster_core::decide::release::upcoming;
use muster_core::engine::{Outcome, World};
use muster_core::gossip::{Claim, PeerView, Role};
use muster_core::k3s::K3sRole;
use muster_core::ledger::Record;
use muster_sys::edge::systemd::{InitKind, inhibitor};
use muster_sys::edge::{clock, exec, fs};

use super::Real;
use super::upgrade::self_upgrade;

/// Debian and Ubuntu create the first when an update needs a reboot, SUSE the second. A reboot clears both.
const REBOOT_FLAGS: [&str; 2] = ["/run/reboot-required", "/run/reboot-needed"];
/// How long a shutdown may take to reach Muster, while pods end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(300);

impl Real {
    pub(super) fn read_restarts(&mut self, now: Duration, record: &Record, peers: &PeerView) -> RestartSeen {
        let is_set =
            |flag: &&str| fs::known_there(Path::new(flag)).assume_absent("nothing reboots").is_some();
        let leader = self.vitals(now).etcd.and_then(|etcd| etcd.leader);
        let reboots = self.settings.healing.reboots;
        if let Some(node) = self.k3s.facts().and_then(|facts| facts.live.yes()?.node.yes()) {
            self.reboot_ordered = reboot_order::is_given(node);
        }
        let reboot = self.reboot_ordered || reboots != Reboots::ByHand && REBOOT_FLAGS.iter().any(is_set);
        let release = self.k3s.running.clone();
        let next = upcoming(&release, record, peers);
        let upgraded_to = self.k3s.upgraded_to(record, peers);
        let mut settings = self.k3s.last_good.read();
        settings.runs_failed |= self.k3s.revisions.keeper.runs_failed;
        RestartSeen {
            images: self.k3s.images.observe(
                now,
                &self.k3s.paths,
                release.runs.as_deref(),
                next,
                upgraded_to.as_deref(),
            ),
            fetches_images: self.k3s.images.is_in_first_attempt(),
            unfit: release.next.as_deref().and_then(|next| self.host.unfit_for(next)),
            leaf_ends: self.k3s.leaf_ends(),
            restarted: self.k3s.restarted,
            leads: leader.as_ref() == Some(&self.node.name),
            etcd: self.vitals.get(now).etcd_version(),
            space: self.etcd_space.observe(now),
            release,
            changed: self.k3s.changed.clone(),
            // They are about files that Muster writes.
            hazards: if record.adopting().is_none() { self.k3s.start_hazards() } else { Vec::new() },
            ready_since: Some(self.k3s.on_disk.1),
            reboot,
            forced: reboots == Reboots::Forced,
            inhibitor: reboot.then(|| inhibitor::of_reboot(Path::new("/"))).flatten(),
            past_reboots: reboot
                .then(|| recent_reboots::read(&self.settings.state_dir, clock::wall_seconds())),
            servers: self.settings.servers,
            keys: self.k3s.keys.clone(),
            muster: self_upgrade::progress(&self.settings.state_dir, record),
            settings,
            revision: self.k3s.revisions.keeper.seen(),
            wellness: Wellness::default(),
        }
    }

    /// Restarts k3s, once no balancer sends clients here. Until then every tick asks the guard again.
    pub(super) async fn restart(&mut self, role: K3sRole, next: bool) -> anyhow::Result<Outcome> {
        if !self.has_traffic_left() {
            return Ok(Outcome::Begun);
        }
        self.floating.step_aside().await;
        self.ready.stopped();

        // The next observation may outlast the Lease. The next server must not count on this one's vote meanwhile.
        if role == K3sRole::Server
            && let Some(last) = self.claim.clone()
        {
            self.publish(Claim { voter: None, api: None, ready: None, ..last }).await;
        }
        self.k3s.restart(role, next).await
    }

    pub(super) async fn reboot(&mut self, role: Role) -> anyhow::Result<Outcome> {
        if self.is_rebooting() {
            return Ok(Outcome::Begun);
        }

        if !self.has_traffic_left() {
            // etcd drops writes while its leader changes. In the shutdown, that would happen just as all
            // clients of the floating address reconnect.
            if role == Role::Server {
                self.pass_leadership_on().await;
            }
            return Ok(Outcome::Begun);
        }

        // Before version 257, systemd lets root reboot in spite of an inhibitor.
        if let Some(obstacle) = inhibitor::of_reboot(Path::new("/")) {
            return Ok(Outcome::Refused(obstacle));
        }
        recent_reboots::record(&self.settings.state_dir, clock::wall_seconds())?;
        self.floating.step_aside().await;
        let (program, args): (_, &[_]) = match self.k3s.init.kind() {
            InitKind::Systemd => ("systemctl", &["reboot"]),
            InitKind::OpenRc => ("reboot", &[]),
        };
        exec::run(program, args, Duration::from_secs(30)).await?;
        self.reboot_began = Some(clock::since_boot());
        Ok(Outcome::Done)
    }

    pub(super) fn is_rebooting(&self) -> bool {
        self.reboot_began.is_some_and(|at| clock::since_boot().saturating_sub(at) < SHUTDOWN_TIMEOUT)
    }
}
