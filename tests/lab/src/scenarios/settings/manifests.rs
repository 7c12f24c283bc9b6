//! A change is done when k3s has applied its manifests.

use anyhow::{Result, ensure};

use super::revisions::{config, wait_for, wait_until_gone};
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "config-manifests",
    "manifests that need one another are awaited; one that k3s keeps rejecting fails the command and shows in the health",
    apply_and_reject,
)];

const APPLY: &str = "apply /root/git/cluster.toml";
const WIDGET: &str = "apiVersion: lab.example/v1\nkind: Widget\nmetadata: {name: one, namespace: shop}\n";
const NAMESPACE_AND_CRD: &str = "apiVersion: v1\nkind: Namespace\nmetadata: {name: shop}\n---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.lab.example}
spec:
  group: lab.example
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
";

fn build_map(name: &str) -> String {
    format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}, namespace: shop}}\n")
}

fn apply_and_reject(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().up()?;
    let server = &lab.hosts[0];
    let commit = |name: &str, text: &str| server.write(&format!("/root/git/manifests/{name}.yaml"), text);
    server.write("/root/git/cluster.toml", "files = [\"manifests\"]\n")?;

    // k3s tries the files in the order of their names, so the first two fail in the first round.
    commit("a-widget", WIDGET)?;
    commit("b-map", &build_map("prices"))?;
    commit("c-base", NAMESPACE_AND_CRD)?;
    config(ctx, server, "applied_seconds", APPLY, true)?;
    server.shell("kubectl -n shop get configmap prices")?;

    commit("b-map", &build_map("no_name"))?;
    let said = config(ctx, server, "rejected_seconds", APPLY, false)?;
    ensure!(said.contains("manifests/b-map.yaml") && said.contains("is invalid"), "{said}");
    wait_for(ctx, server, "muster health --all | tr -s ' \\n' ' ' | grep 'b-map.yaml.* is invalid'", 60)?;
    server.is_unhealthy("--all")?;
    config(ctx, server, "repeated_seconds", APPLY, false)?;

    commit("b-map", &build_map("offers"))?;
    config(ctx, server, "corrected_seconds", APPLY, true)?;
    server.shell("kubectl -n shop get configmap offers")?;
    wait_until_gone(ctx, server, "muster health --all", "manifest-rejected", 30)
}
