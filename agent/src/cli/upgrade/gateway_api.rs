//! Refuses an upgrade of k3s that would overwrite the user's own installation of the Gateway API.

use anyhow::{Context, bail};
use muster_client::cli::context::Invocation;
use muster_client::cli::runtime;
use muster_core::config::K3sSettings;
use muster_core::decide::admission::requirements::K3sUpgrade;
use muster_core::k3s::step::Release;
use muster_kube::gateway_api::CHART;
use muster_sys::edge::http::Http;

use crate::cli::recover::destroyed::ready_api;

pub(super) fn check(ctx: &Invocation, k3s: &K3sSettings, upgrade: &K3sUpgrade<'_>) -> anyhow::Result<()> {
    let has_chart = |release: &str| Release::parse(release).is_some_and(Release::packages_gateway_api);
    let is_new = has_chart(upgrade.release) && !upgrade.running.iter().all(|running| has_chart(running));
    if !is_new || k3s.disable.iter().any(|name| name == CHART) {
        return Ok(());
    }

    let (http, runtime) = (Http::new(), runtime()?);
    let unknown = "cannot check whether the upgrade would overwrite Gateway API CRDs. Nothing was changed";
    let api = runtime.block_on(ready_api(ctx, &http)).context(unknown)?;
    let Some(crd) = runtime.block_on(api.find_users_gateway_crd()).context(unknown)? else { return Ok(()) };
    bail!(
        "k3s {} would overwrite your CRD {crd} with its own version of the Gateway API, and a rollback would not \
         restore it. Nothing was changed. To keep your CRDs, add {CHART} to the list in k3s.disable with muster \
         config set, and repeat this command",
        upgrade.release
    )
}
