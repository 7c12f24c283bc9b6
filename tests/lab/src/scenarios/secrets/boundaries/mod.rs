//! The table in `docs/security.md`, on one cluster. Each party uses its real credential, and each refusal has a
//! control that succeeds. `token-removed` has the row of a removed machine.

mod local_user;
mod neighbour;
mod pod;
mod services;
mod worker;

use std::net::{Ipv4Addr, SocketAddrV4};

use anyhow::{Result, ensure};
use serde_json::json;

use super::lockout::has_rights;
use crate::bucket::Bucket;
use crate::cloud::Cloud;
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::backups::snapshots;
use crate::scenarios::settings::revisions::{config, invite_host};
use crate::scenarios::{Context, Scenario};
use crate::setup::layer;
use crate::shelf::{Files, Shelf};
use crate::{conf, net};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "trust-boundaries",
    "what a local user, a pod, a neighbour, a workstation, a worker, a bucket, a mirror and a metadata service can and cannot do",
    check_table,
)
.long()];

const CANARY: &str = "only-for-the-servers";
const SECRETS: &str = "api/v1/namespaces/kube-system/secrets";
const REMOVALS: &str = "api/v1/namespaces/kube-system/configmaps/muster-removed";
/// The lab's switch has this address, and no way out.
const METADATA: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);

struct Site {
    lab: Lab,
    server: Host,
    spare: Host,
    worker: Host,
    /// A machine in the same network, with another token.
    stranger: Host,
    bucket: Bucket,
    cloud: Cloud,
    /// It serves the cluster token as `/user-data`.
    metadata: Shelf,
}

type Row = fn(&mut Context, &Site) -> Result<()>;

/// The last row makes the worker leave.
const ROWS: [(&str, Row); 9] = [
    ("mirror", services::check_mirror),
    ("bucket", services::check_bucket),
    ("spare", worker::check_spare),
    ("worker", worker::check),
    ("pod", pod::check),
    ("neighbour", neighbour::check),
    ("workstation", neighbour::check_workstation),
    ("local user", local_user::check),
    ("metadata service", services::check_notices),
];

fn check_table(ctx: &mut Context) -> Result<()> {
    let site = build_site(ctx)?;
    let mut failures = Vec::new();
    for (party, check) in ROWS {
        if let Err(error) = check(ctx, &site) {
            failures.push(format!("{party}: {error:#}"));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

fn build_site(ctx: &mut Context) -> Result<Site> {
    let plan = ctx.cluster().default_waits();
    let mut lab =
        plan.configure(|conf| (conf.founders, conf.listed) = (None, vec![net::address(1)])).off()?;
    let server = lab.hosts[0].clone();
    let (bucket, cloud) = (Bucket::open(&lab.net())?, Cloud::open(&lab.net())?);
    snapshots::tells(ctx, &server, &bucket, "ask")?;
    server.write("/etc/muster/conf.d/80-cloud.toml", cloud.render_settings())?;
    cloud.account().add_instance(server.address(), "eu-lab-1a", "servers");
    server.start()?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;

    let secret = json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": { "name": "db", "namespace": "default" }, "stringData": { "password": CANARY },
    });
    server.write("/root/db.json", secret.to_string())?;
    config(ctx, &server, "manifest_seconds", "put /root/db.json", true)?;

    for index in [2, 3] {
        cloud.account().add_instance(net::address(index), "eu-lab-1a", "servers");
    }
    let spare = invite_host(ctx, &mut lab, "")?;
    let worker = invite_host(ctx, &mut lab, "--worker")?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;

    let stranger = ctx.add_host(&mut lab, 4, "node4")?;
    stranger.write_mode(conf::TOKEN_FILE, layer::token(), 0o600)?;
    stranger.write(conf::DROP_IN, format!("founding = \"never\"\nseeds = [\"{}\"]\n", server.address()))?;

    lab.net().on_switch("ip").args(["address", "add", &format!("{METADATA}/32"), "dev", "br0"]).ok()?;
    let files = Files::from([("/user-data".to_owned(), server.path(conf::TOKEN_FILE))]);
    let metadata = Shelf::open_at(&lab.net(), SocketAddrV4::new(METADATA, 80), files)?;
    Ok(Site { lab, server, spare, worker, stranger, bucket, cloud, metadata })
}

fn fetch_kubeconfig(server: &Host, token_file: &str) -> String {
    format!("muster kubeconfig --server https://{}:6443 --token-file {token_file}", server.address())
}

fn read_token(server: &Host) -> Result<String> {
    Ok(server.shell("muster token show")?.trim().to_owned())
}
