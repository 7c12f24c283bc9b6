//! k3s's packaged add-ons: which of them a lab runs, and whether they work.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::conf::Conf;
use crate::host::Host;
use crate::run::Run;
use crate::wait;

/// The add-ons that run in a lab with their images.
pub const WITH_IMAGES: [&str; 3] = ["coredns", "local-storage", "metrics-server"];
/// The add-ons that run only for a [`crate::site`], because Traefik takes ports 80 and 443 of every host, and
/// much processor time. ServiceLB also runs with [`crate::workloads`].
pub const INGRESS: [&str; 2] = ["traefik", "servicelb"];
/// Each add-on, with a part of the name of each image that it needs.
const IMAGES: [(&str, &[&str]); 5] = [
    ("coredns", &["coredns:"]),
    ("local-storage", &["local-path-provisioner:"]),
    ("metrics-server", &["metrics-server:"]),
    ("servicelb", &["klipper-lb:"]),
    ("traefik", &["traefik:", "klipper-helm:"]),
];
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

pub fn enable_ingress(conf: &mut Conf) {
    conf.disable.retain(|add_on| !INGRESS.contains(&add_on.as_str()));
}

/// A text with the names of all images in these archives.
///
/// # Errors
/// An archive is not in the format of `docker save`.
pub fn list_images(archives: &[PathBuf]) -> Result<String> {
    let mut manifests = String::new();
    for archive in archives {
        let tar = Run::new("tar").args(["--occurrence", "-xOf"]).arg(archive).arg("manifest.json");
        manifests += &tar.within(Duration::from_secs(120)).ok().context("list the images of an archive")?;
    }
    Ok(manifests)
}

/// The add-ons whose images are in these archives.
///
/// # Errors
/// As [`list_images`].
pub fn find_in(archives: &[PathBuf]) -> Result<Vec<&'static str>> {
    let manifests = list_images(archives)?;
    let complete = IMAGES.iter().filter(|(_, images)| images.iter().all(|image| manifests.contains(image)));
    Ok(complete.map(|(add_on, _)| *add_on).collect())
}

/// Waits until the pods of these add-ons are ready. With CoreDNS, a pod of the Deployment `web` must resolve a name.
///
/// # Errors
/// That has not happened in time.
pub fn work(server: &Host, add_ons: &[&str], within: Duration) -> Result<()> {
    let mut checks = Vec::new();
    for &add_on in add_ons {
        let deployment = if add_on == "local-storage" { "local-path-provisioner" } else { add_on };
        // The condition `Available` holds without any pod if one pod may be unavailable.
        checks.push(format!("k3s kubectl -n kube-system rollout status --timeout=20s deploy/{deployment}"));
    }
    if add_ons.contains(&"coredns") {
        checks.push(format!("k3s kubectl exec deploy/web -- sh -c '{RESOLVES}'"));
    }

    checks.iter().try_for_each(|check| {
        wait::until(check, within, Duration::from_secs(2), || Ok(server.shell(check).ok().map(drop)))
            .context("the add-ons do not work; `cargo lab kubectl get events -n kube-system` says why")
    })
}
