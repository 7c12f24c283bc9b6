//! What a description must not take from a cluster: settings that it never had, and secrets.

use anyhow::{Result, ensure};

use super::revisions::{config, wait_for};
use crate::bucket::Bucket;
use crate::scenarios::Scenario;
use crate::scenarios::backups::snapshots::{kept, tells};
use crate::scenarios::commands::invite::run;
use crate::scenarios::context::Context;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "prune-foreign",
        "pruning leaves a module's bucket and file, and backups go on; the owner can remove them by name",
        prune_next_to_module,
    ),
    Scenario::new(
        "export-secrets",
        "an export has no password and no Secret, and pruning with it removes neither",
        export_secrets,
    ),
];

const REGION_FILE: &str = "/etc/rancher/k3s/config.yaml.d/50-region.yaml";
const SECRET_FILE: &str = "/var/lib/rancher/k3s/server/manifests/db.yaml";
const PASSWORD: &str = "hunter2";
const PRUNE: &str = "apply /root/git/cluster.toml --prune --no-rehearsal";

fn prune_next_to_module(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().unwatched().off()?;
    let (bucket, server) = (Bucket::open(&lab.net())?, &lab.hosts[0]);
    tells(ctx, server, &bucket, "latest")?;
    server.write(REGION_FILE, "node-label+: [example.com/region=a]\n")?;
    lab.start(&lab.hosts)?;
    ctx.formed(&lab, &lab.hosts, 1, 90)?;

    for (toml, grep) in [("servers = 1\nhost.max-fsync-ms = 7777\n", "grep"), ("servers = 1\n", "grep -v")] {
        server.write("/root/git/cluster.toml", toml)?;
        config(ctx, server, "prune_seconds", PRUNE, true)?;
        server.shell(&format!("muster config get host.max-fsync-ms | {grep} 7777"))?;
        ensure!(server.read(REGION_FILE).is_some(), "the module's file is gone");
    }
    kept(ctx, &lab, &bucket, server)?;

    config(ctx, server, "unset_seconds", "unset backup.restore", true)?;
    server.shell("muster config get backup.restore | grep -v latest")?;
    config(ctx, server, "unset_seconds", "unset 50-region.yaml --no-rehearsal --no-wait", true)?;
    wait_for(ctx, server, &format!("test ! -e {REGION_FILE}"), 60)
}

fn export_secrets(ctx: &mut Context) -> Result<()> {
    let registries = format!("configs:\n  lab.invalid:\n    auth: {{username: me, password: {PASSWORD}}}\n");
    let lab = ctx.cluster().unwatched().file("/etc/rancher/k3s/registries.yaml", registries).up()?;
    let server = &lab.hosts[0];

    let secret =
        format!("apiVersion: v1\nkind: Secret\nmetadata: {{name: db}}\nstringData: {{a: {PASSWORD}}}\n");
    server.write("/root/old/db.yaml", secret)?;
    server.write("/root/old/cluster.toml", "servers = 1\nfiles = ['db.yaml']\n")?;
    config(ctx, server, "apply_seconds", "apply /root/old/cluster.toml", true)?;

    run(server, &format!("muster config export --to /root/git && ! grep -r {PASSWORD} /root/git"))?;
    config(ctx, server, "prune_seconds", PRUNE, true)?;
    for file in [SECRET_FILE, "/etc/rancher/k3s/registries.yaml"] {
        server.shell(&format!("grep {PASSWORD} {file}"))?;
    }
    run(server, "muster config diff /root/git/cluster.toml").map(drop)
}
