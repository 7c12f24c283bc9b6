//! k3s's packaged add-ons: which of them a lab runs, and whether they work.

use std::time::Duration;

use anyhow::{Context, Result};

use crate::conf::Conf;
use crate::host::Host;
use crate::wait;

/// The add-ons that run in a lab with their images.
pub const WITH_IMAGES: [&str; 3] = ["coredns", "local-storage", "metrics-server"];
/// The add-ons that are off. Traefik would take ports 80 and 443 of every host, and much processor time.
/// ServiceLB runs only with [`crate::workloads`].
pub const NEVER: [&str; 2] = ["traefik", "servicelb"];
/// What a lab without images says.
pub const OFF_NOTICE: &str =
    "CoreDNS, local-path and metrics-server are off: --images DIR names their images.";
/// A line for a pod's shell that succeeds if cluster DNS has the address of the API's Service.
pub const RESOLVES: &str =
    "timeout 2 nslookup -type=a kubernetes.default.svc.cluster.local. | grep -qF 10.43.0.1";

/// Switches off the add-ons that the workloads do not need.
pub fn keep_only_service_lb(conf: &mut Conf) {
    conf.disable.retain(|add_on| !WITH_IMAGES.contains(&add_on.as_str()));
    conf.disable.extend(WITH_IMAGES.map(str::to_owned));
}

/// Waits until the add-ons are ready, and a pod of the Deployment `web` resolves a name.
///
/// # Errors
/// That has not happened in time.
pub fn work(server: &Host, within: Duration) -> Result<()> {
    let deployments = "deploy/coredns deploy/local-path-provisioner deploy/metrics-server";
    let checks = [
        format!("k3s kubectl -n kube-system wait --for=condition=Available --timeout=20s {deployments}"),
        format!("k3s kubectl exec deploy/web -- sh -c '{RESOLVES}'"),
    ];
    checks.iter().try_for_each(|check| {
        wait::until(check, within, Duration::from_secs(2), || Ok(server.shell(check).ok().map(drop)))
            .context("the add-ons do not work; `cargo lab kubectl get events -n kube-system` says why")
    })
}
