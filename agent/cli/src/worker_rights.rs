//! The row `workers.rights` of `muster doctor`: the workloads through which a worker gets an administrator's rights.

use std::net::SocketAddr;

use muster_client::cli::runtime;
use muster_core::config::Settings;
use muster_core::k3s::K3sRole;
use muster_core::types::{Known, chain};
use muster_k3s::secrets::key_repair::API_SERVER_PORT;
use muster_k3s::{Paths, loopback};
use muster_kube::KubeReader;
use muster_kube::protection::confinement::Subjects;
use muster_sys::edge::http::Http;

const CONFINE_ADVICE: &str = "select servers for these workloads, with the node selector \
     node-role.kubernetes.io/control-plane: \"true\", or reduce their rights. If one must run on every node, trust \
     the workers as you trust a server. See docs/security.md#a-worker";

/// The finding and its advice. `None` unless this is a server whose API lists a worker.
pub(super) fn find_exposure(settings: &Settings) -> Option<(String, &'static str)> {
    let http = Http::new();
    let address = SocketAddr::new(loopback(&settings.k3s.service_cidr), API_SERVER_PORT);
    let Known::Yes(api) = KubeReader::local(&http, K3sRole::Server, &Paths::of(settings), address) else {
        return None;
    };

    runtime().ok()?.block_on(async {
        // The doctor also runs while k3s is stopped, which is not a finding of this row.
        let workers = api.list_workers().await.ok().filter(|workers| !workers.is_empty())?;
        match api.find_privileged_workloads(&workers, &Subjects::without(&settings.k3s.disable)).await {
            Ok(workloads) if workloads.is_empty() => None,
            Ok(workloads) => {
                let each =
                    Vec::from_iter(workloads.iter().map(|(name, right)| format!("{name} may {right}")));
                let detail = format!(
                    "a worker can become an administrator through pods that can run on it: {}",
                    each.join(", ")
                );
                Some((detail, CONFINE_ADVICE))
            }
            Err(error) => Some((
                format!("the rights of the pods on workers were not checked: {}", chain(&error)),
                "run muster doctor again once the API is healthy",
            )),
        }
    })
}
