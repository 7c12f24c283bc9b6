//! Refuses an upgrade of k3s that would overwrite the user's own installation of the Gateway API.

use anyhow::{Context, bail};
use muster_client::cli::context::Invocation;
use muster_client::cli::runtime;
use muster_core::config::K3sSettings;
use muster_core::decide::admission::requirements::K3sUpgrade;
use muster_kube::gateway_api::{adds_chart, describe_takeover};
use muster_sys::edge::http::Http;

use crate::recover::destroyed::ready_api;

pub(super) fn check(ctx: &Invocation, k3s: &K3sSettings, upgrade: &K3sUpgrade<'_>) -> anyhow::Result<()> {
    if !upgrade.running_releases.iter().any(|running| adds_chart(running, upgrade.release, &k3s.disable)) {
        return Ok(());
    }

    let (http, runtime) = (Http::new(), runtime()?);
    let unknown = "cannot check whether the upgrade would overwrite Gateway API CRDs. Nothing was changed";
    let api = runtime.block_on(ready_api(ctx, &http)).context(unknown)?;
    let Some(crd) = runtime.block_on(api.find_users_gateway_crd()).context(unknown)? else { return Ok(()) };
    bail!("{}, and repeat this command. Nothing was changed", describe_takeover(upgrade.release, crd))
}
