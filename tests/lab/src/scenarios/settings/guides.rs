//! Types the guides on private registries, CIS hardening, OIDC and the stacks, as far as an offline lab can.

use anyhow::{Result, ensure};
use serde_json::json;

use super::revisions::{config, wait_for};
use crate::audit;
use crate::host::Host;
use crate::run::Run;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::life::stack;
use crate::scenarios::upgrades::upgrade;
use crate::setup::binaries::workspace;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "stacks",
    "the user-data of each stack has all its manifests, and fits into 16 KB",
    generate_stacks,
), Scenario::new(
    "guides",
    "a hardened cluster rejects a privileged pod, takes OIDC flags and a mirror, and keeps its own Gateway API in an upgrade",
    follow_guides,
)
.long()
.real_only("only a real API server enforces Pod Security and RBAC")];

/// The smallest limit of a cloud, which is EC2's.
const MAX_USER_DATA_BYTES: usize = 16_000;

fn generate_stacks(ctx: &mut Context) -> Result<()> {
    let room = tempfile::tempdir()?;
    let key = room.path().join("key.pub");
    std::fs::write(&key, "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAAWs=\n")?;

    for name in stack::NAMES {
        let directory = workspace().join("cloud-init/stacks").join(name);
        let user_data = Run::new(&ctx.binaries.muster.display().to_string())
            .without_env(&["MUSTER_"])
            .args(["user-data", "--from", "https://example.com/muster", "--sha256", &"0a".repeat(32)])
            .arg("--settings")
            .arg(directory.join("cluster.toml"))
            .arg("--token-file")
            .arg(room.path().join("token"))
            .arg("--ssh-key")
            .arg(&key)
            .ok()?;
        for manifest in std::fs::read_dir(directory.join("manifests"))? {
            let path = format!("server/manifests/{}", manifest?.file_name().to_string_lossy());
            ensure!(user_data.contains(&path), "the user-data of {name} lacks {path}");
        }
        ensure!(
            user_data.len() <= MAX_USER_DATA_BYTES,
            "the user-data of {name} has {} bytes",
            user_data.len()
        );
        ctx.fact(name, user_data.len());
    }
    Ok(())
}

fn follow_guides(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().default_waits().up()?;
    let server = &lab.hosts[0];

    follow(ctx, server, "docs/registries.md")?;
    let hosts = "/var/lib/rancher/k3s/agent/etc/containerd/certs.d/docker.io/hosts.toml";
    ensure!(
        server.shell(&format!("cat {hosts}"))?.contains("registry.example.org"),
        "containerd has no mirror"
    );

    let privileged = "k3s kubectl run probe --image=busybox --privileged --dry-run=server 2>&1";
    wait_for(ctx, server, privileged, 60)?;
    follow(ctx, server, "docs/hardening.md")?;
    wait_for(ctx, server, &format!("{privileged} | grep 'violates PodSecurity'"), 60)?;
    server.shell("grep -q /namespaces/default/pods /var/lib/rancher/k3s/server/logs/audit.log")?;

    follow(ctx, server, "docs/oidc.md")?;
    let flags = server.shell("cat /etc/rancher/k3s/config.yaml")?;
    ensure!(flags.contains("oidc-issuer-url") && flags.contains("audit-policy-file"), "{flags}");
    let may = |verb: &str| {
        server.shell(&format!("k3s kubectl auth can-i {verb} pods --as=someone --as-group=oidc:developers"))
    };
    ensure!(may("list").is_ok() && may("delete").is_err(), "the group has other rights than the guide says");
    wait_for(ctx, server, "muster health --ready", 120)?;

    // The guide has replaced the flags of the audit log by which the lab judges Muster's writes.
    let own_flags =
        format!("set k3s.server-config.kube-apiserver-arg {}", audit::list_apiserver_args().join(" "));
    config(ctx, server, "back_seconds", &own_flags, true)?;

    keep_own_gateway_api(ctx, server)
}

/// Runs the page's shell blocks in a directory of their own, and answers each question with yes.
fn follow(ctx: &mut Context, server: &Host, page: &str) -> Result<()> {
    let text = std::fs::read_to_string(workspace().join(page))?;
    let mut script = format!("set -e; exec 2>&1; mkdir -p /root/{page}; cd /root/{page}\n");
    for block in text.split("```").filter_map(|block| block.strip_prefix("sh\n")) {
        // The blocks are items of a list.
        let lines = Vec::from_iter(block.lines().map(|line| line.strip_prefix("   ").unwrap_or(line)));
        script += lines.join("\n").trim_end();
        script += if block.contains("muster config") { " --yes\n" } else { "\n" };
    }

    let done = server.inside(&["sh", "-c", &script], ctx.limit(900))?;
    ensure!(done.success(), "{page}: {}", done.stdout);
    ctx.fact(page, done.stdout);
    Ok(())
}

fn keep_own_gateway_api(ctx: &mut Context, server: &Host) -> Result<()> {
    if !server.shell("k3s --version")?.contains("v1.36.") {
        ctx.skip("the Gateway API in guides", "only the upgrade from v1.36 brings that chart");
        return Ok(());
    }
    let schema = json!({ "openAPIV3Schema": { "type": "object" } });
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {
            "name": "gateways.gateway.networking.k8s.io",
            "annotations": { "api-approved.kubernetes.io": "unapproved, for a test" },
        },
        "spec": {
            "group": "gateway.networking.k8s.io",
            "scope": "Namespaced",
            "names": { "plural": "gateways", "kind": "Gateway" },
            "versions": [{ "name": "v1", "served": true, "storage": true, "schema": schema }],
        },
    });
    server.write("/root/gateways.json", definition.to_string())?;
    server.shell("k3s kubectl delete --ignore-not-found -f /root/gateways.json")?;
    server.shell("k3s kubectl create -f /root/gateways.json")?;

    let said = server.shell("muster upgrade k3s v1.37.9 --yes 2>&1; test $? = 1")?;
    ensure!(said.contains("gateway-api-crd"), "the upgrade would overwrite the CRDs: {said}");
    ctx.fact("gateway_api", said);

    // A new machine's file names the release, as after an instance refresh.
    let next = upgrade::put_relabelled(server, &ctx.binaries.version, true)?;
    let (path, sources) = upgrade::sources(ctx);
    server.write(path, format!("{sources}version = \"{next}\"\n"))?;
    server.shell("systemctl restart muster")?;
    wait_for(ctx, server, "muster why | grep gateway-api-crd", 120)?;
    ctx.fact("held", server.shell("muster why; true")?);

    server.shell("k3s kubectl delete -f /root/gateways.json")?;
    wait_for(
        ctx,
        server,
        "muster why > /root/why; grep k3s-upgrade /root/why && ! grep -i gateway /root/why",
        60,
    )?;
    Ok(())
}
