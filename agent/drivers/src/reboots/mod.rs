//! Reads whether this machine needs a reboot, and reboots it.

mod reboot_order;
pub mod recent_reboots;

use std::time::Duration;

use muster_core::config;
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_core::gossip::Role;
use muster_policies::reboots::{Reboot, Reboots};
use muster_sys::edge::fs::state::AnyStateFile;
use muster_sys::edge::systemd::{InitKind, inhibitor};
use muster_sys::edge::{clock, exec, fs};

use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};

/// Debian and Ubuntu create the first when an update needs a reboot, SUSE the second. A reboot clears both.
const REBOOT_FLAGS: [&str; 2] = ["/run/reboot-required", "/run/reboot-needed"];

pub(super) struct RebootDriver {
    /// Whether `muster reboot` has ordered a reboot of this machine, as of the last reading of its Node.
    is_ordered: bool,
    /// Whether the pending reboot is recorded already, so that failed attempts do not use up the daily limit.
    is_reboot_counted: bool,
}

impl Driver for RebootDriver {
    type Feature = Reboots;
    const STATE_FILES: &[&dyn AnyStateFile] = &[&recent_reboots::FILE];

    async fn start(_: &Context<'_>, _: &Launch<'_>) -> Self {
        Self { is_ordered: false, is_reboot_counted: false }
    }

    async fn read(&mut self, _: Tick<'_>, context: &Context<'_>) -> Reboots {
        if let Some(node) = context.k3s().node().yes() {
            self.is_ordered = reboot_order::is_given(node);
        }
        let is_set = |flag: &&str| {
            fs::known_there(&fs::on_host(flag)).assume_absent("an unreadable flag causes no reboot").is_some()
        };
        let setting = context.settings.healing.reboots;
        let follows_flags = setting != config::Reboots::ByHand;
        let is_needed = self.is_ordered || (follows_flags && REBOOT_FLAGS.iter().any(is_set));

        let is_forced = setting == config::Reboots::Forced;
        let (grace, now_unix) = (context.settings.healing.grace, clock::wall_seconds());
        let mut facts = Reboots { is_needed, is_forced, grace, now_unix, ..Reboots::default() };
        if is_needed {
            facts.inhibitor = inhibitor::find_reboot_obstacle(&context.k3s().paths.root);
            let state_dir = &context.settings.state_dir;
            facts.past_reboots = Some(recent_reboots::read(state_dir, now_unix));
        }
        facts
    }

    async fn perform(
        &mut self,
        step: Admitted<Reboot>,
        _: View<'_, Reboots>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        if controls.listener().is_rebooting() {
            return Ok(Outcome::Begun);
        }

        if !controls.has_traffic_moved_away() {
            // The load balancers still send clients here, so wait. Use the time to hand over etcd's leadership: etcd
            // drops writes while its leader changes, which would hurt more later, when all clients reconnect.
            if step.get().role == Role::Server {
                controls.hand_over_etcd_leadership().await;
            }
            return Ok(Outcome::Begun);
        }

        // Check for an inhibitor lock here, because before version 257 systemd lets root reboot in spite of one.
        if let Some(obstacle) = inhibitor::find_reboot_obstacle(&controls.k3s().paths.root) {
            return Ok(Outcome::Refused(obstacle));
        }
        if !self.is_reboot_counted {
            recent_reboots::record(&controls.settings.state_dir, clock::wall_seconds())?;
            self.is_reboot_counted = true;
        }
        controls.prepare_for_k3s_stop().await;
        let (program, args): (_, &[_]) = match controls.k3s().init.kind() {
            InitKind::Systemd => ("systemctl", &["reboot"]),
            InitKind::OpenRc => ("reboot", &[]),
        };
        exec::run(program, args, Duration::from_secs(30)).await?;
        controls.note_reboot();
        self.is_reboot_counted = false;
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod stories;
