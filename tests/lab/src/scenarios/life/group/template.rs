//! The parts of a group's image and user-data that its owner changes.

use std::sync::Arc;

use anyhow::Result;
use serde_json::json;

use crate::conf::{self, NEXT_K3S_SOURCE};
use crate::host::Host;
use crate::scenarios::Context;
use crate::scenarios::upgrades::upgrade;
use crate::setup::layer;

pub(super) const PROGRAM: &str = "/usr/local/bin/muster";
/// Every second change of the settings disables this part of k3s.
pub(super) const TOGGLED_ADD_ON: &str = "runtimes";
/// A flag that the API server does not have.
pub(super) const BAD_FLAG: &str = "no-such-flag";

#[derive(Clone, Default)]
pub(super) struct Template {
    /// `k3s.disable` at the start.
    pub disabled: Vec<String>,
    /// How often the settings have changed.
    pub changes: u32,
    pub has_bad_flag: bool,
    pub has_next_k3s: bool,
    /// A program that replaces the lab's Muster.
    pub muster: Option<Arc<[u8]>>,
    /// The cluster token, once it differs from the lab's.
    pub token: Option<String>,
}

impl Template {
    /// The kubelet's `max-pods`, unless it has its default.
    pub fn max_pods(&self) -> Option<u32> {
        (self.changes > 0).then_some(120 + self.changes)
    }

    pub fn disables_toggled_add_on(&self) -> bool {
        self.changes % 2 == 1
    }

    pub fn k3s_version(&self, ctx: &Context) -> String {
        if self.has_next_k3s { upgrade::good(ctx) } else { ctx.binaries.version.clone() }
    }

    pub fn install(&self, ctx: &Context, host: &Host) -> Result<()> {
        if let Some(max_pods) = self.max_pods() {
            host.write("/etc/muster/conf.d/61-settings.toml", self.render_settings(ctx, max_pods))?;
        }
        if self.has_next_k3s {
            install_next_k3s(ctx, host)?;
        }
        if let Some(program) = &self.muster {
            host.write_mode(PROGRAM, program, 0o755)?;
        }
        self.token.as_ref().map_or(Ok(()), |token| host.write_mode(conf::TOKEN_FILE, token, 0o600))
    }

    fn render_settings(&self, ctx: &Context, max_pods: u32) -> String {
        let mut disabled = self.disabled.clone();
        disabled.extend(self.disables_toggled_add_on().then(|| TOGGLED_ADD_ON.to_owned()));

        let mut kubelet = ctx.conf().kubelet_args;
        kubelet.push(format!("max-pods={max_pods}"));

        let mut text = format!(
            "[k3s]\ndisable = {}\n[k3s.agent-config]\nkubelet-arg = {1}\n[k3s.server-config]\nkubelet-arg = {1}\n",
            json!(disabled),
            json!(kubelet)
        );
        let flag = if self.has_bad_flag { BAD_FLAG } else { "event-ttl" };
        let mut apiserver = ctx.conf().apiserver_args;
        apiserver.push(format!("{flag}={}h", self.changes + 1));
        text += &format!("kube-apiserver-arg = {}\n", json!(apiserver));

        // This table replaces the one with the stand-in's short waits.
        if !ctx.binaries.real {
            text += "kube-controller-manager-arg = [\"node-monitor-grace-period=20s\"]\n";
        }
        text
    }
}

/// The machine has no source for the release that the cluster still runs.
fn install_next_k3s(ctx: &Context, host: &Host) -> Result<()> {
    let version = upgrade::good(ctx);
    if !ctx.binaries.real {
        let (name, sums) = layer::k3s_names();
        let path = format!("{NEXT_K3S_SOURCE}/{name}");
        let mut program = std::fs::read(&ctx.binaries.k3s)?;
        program.extend(format!("\nk3s-standin release {version}\n").bytes());
        host.write_mode(&path, program, 0o755)?;

        let sum = layer::sha256(&host.path(&path))?;
        host.write(&format!("{NEXT_K3S_SOURCE}/{sums}"), format!("{sum}  {name}\n"))?;
    }

    let settings = format!("[k3s]\nversion = \"{version}\"\nsources = [\"{NEXT_K3S_SOURCE}\"]\n");
    host.write("/etc/muster/conf.d/62-k3s.toml", settings)
}
