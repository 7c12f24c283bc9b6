//! Boots the machines of the AWS module, which `tests/terraform/run` has applied against moto.

use std::collections::BTreeMap;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::{fs, io, thread};

use anyhow::{Context as _, Result, ensure};

use super::first_boot::done;
use super::unattended::{Mirror, Workstation, prepare_plain_host};
use crate::conf;
use crate::host::Host;
use crate::lab::Lab;
use crate::net::GATEWAY;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::shelf::{Files, Shelf};
use crate::wire::on_switch;
use crate::worker::Worker;

/// Names the file with the [`Deployment`].
const VARIABLE: &str = "MUSTER_LAB_DEPLOYMENT";

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "terraform-aws",
    "plain hosts boot what the AWS module has rendered, and its output gets a kubeconfig; tests/terraform/run starts it",
    boot_deployment,
)
.with_variable(VARIABLE)
.nightly()];

#[derive(serde::Deserialize)]
struct Deployment {
    moto: SocketAddr,
    token: String,
    /// Three servers, then a worker.
    machines: Vec<Machine>,
    /// The module's outputs.
    api_url: String,
    next: String,
}

#[derive(serde::Deserialize)]
struct Machine {
    user_data: String,
    /// By the path below `/latest`.
    metadata: BTreeMap<String, String>,
}

fn boot_deployment(ctx: &mut Context) -> Result<()> {
    let deployment: Deployment = serde_json::from_slice(&fs::read(std::env::var(VARIABLE)?)?)?;
    let lab = ctx.cluster().servers(3).agents(2).default_waits().without_muster().off()?;
    let (desk, hosts) = lab.hosts.split_last().context("no hosts")?;
    ensure!(
        deployment.machines.len() == hosts.len(),
        "the groups have {} machines",
        deployment.machines.len()
    );

    let listener = on_switch(&lab.net(), || Ok(TcpListener::bind((GATEWAY, 0))?))?;
    let endpoint = format!("http://{}", listener.local_addr()?);
    let moto = deployment.moto;
    let _relay = Worker::serve(listener, move |caller| drop(relay(caller, moto)))?;

    let mirror = Mirror::open(ctx, &lab)?;
    let directory = tempfile::tempdir()?;
    let mut services = Vec::new();
    for (host, machine) in hosts.iter().zip(&deployment.machines) {
        let metadata = serve_metadata(&lab, machine, &directory.path().join(&host.name))?;
        prepare_plain_host(ctx, host, &machine.user_data)?;
        host.write("/etc/muster/conf.d/60-mirror.toml", &mirror.settings)?;
        point_at_mocks(host, machine, &endpoint, &metadata.url)?;
        services.push(metadata);
    }
    lab.start(hosts)?;

    // A server stands in for the load balancer.
    let user = Workstation::start(ctx, desk)?;
    let balancer = deployment.api_url.trim_start_matches("https://").trim_end_matches(":6443");
    desk.write_mode("/home/user/token", &deployment.token, 0o600)?;
    desk.shell(&format!("chown user /home/user/token; echo {} {balancer} >>/etc/hosts", hosts[0].address()))?;
    user.run(ctx, &deployment.next)?;

    ctx.formed(&lab, hosts, 3, 180)?;
    user.wait_for(ctx, "muster status --kubeconfig admin.yaml", "Control plane: 3 of 3 up")?;
    for host in hosts {
        done(ctx, host)?;
        host.shell("systemctl is-active muster-leave.service")?;
    }
    let worker_token = hosts[3].read(conf::TOKEN_FILE).unwrap_or_default();
    ensure!(worker_token.starts_with(b"muster-worker."), "the worker has no worker token");

    crate::scenarios::commands::invite::run(&hosts[0], "muster backup now")?;
    ctx.until("a backup is in the bucket", 60, || {
        let list = hosts[0].shell("muster backup list")?;
        Ok((list.contains("In the bucket:") && !list.contains("In the bucket: none")).then_some(()))
    })
}

fn serve_metadata(lab: &Lab, machine: &Machine, directory: &Path) -> Result<Shelf> {
    fs::create_dir(directory)?;
    let mut files = Files::new();
    for (path, content) in &machine.metadata {
        let file = directory.join(path.replace('/', "_"));
        fs::write(&file, content)?;
        files.insert(format!("/latest/{path}"), file);
    }
    Shelf::open(&lab.net(), files)
}

fn point_at_mocks(host: &Host, machine: &Machine, endpoint: &str, metadata: &str) -> Result<()> {
    let variables = format!("AWS_ENDPOINT_URL={endpoint}\nAWS_EC2_METADATA_SERVICE_ENDPOINT={metadata}\n");
    host.write("/var/lib/cloud/muster/90-lab.env", variables)?;

    let mut settings = format!("[discovery.aws]\nendpoint = \"{endpoint}\"\nmetadata = \"{metadata}\"\n");
    if machine.user_data.contains("backup.bucket") {
        settings += &format!("[backup]\nendpoint = \"{endpoint}\"\n");
    }
    host.write("/etc/muster/conf.d/70-mocks.toml", settings)
}

fn relay(caller: &TcpStream, to: SocketAddr) -> io::Result<()> {
    caller.set_nonblocking(false)?;
    let server = TcpStream::connect(to)?;
    let copy = |mut from: &TcpStream, mut to: &TcpStream| {
        io::copy(&mut from, &mut to)?;
        to.shutdown(Shutdown::Write)
    };

    thread::scope(|scope| {
        scope.spawn(|| copy(caller, &server));
        copy(&server, caller)
    })
}
