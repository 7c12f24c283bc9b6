//! The client for Windows, under Wine on the lab's switch. It creates a cluster, and gives it orders.

use std::fs::{self, File};
use std::io::Read;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use tempfile::TempDir;

use super::ssh::{LOGIN, install_openssh};
use crate::net::Net;
use crate::run::Run;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::install::unattended::{Mirror, prepare_plain_host};
use crate::setup::layer;
use crate::wire::on_switch;
use crate::worker::Worker;

/// Names the directory that `tests/windows/prepare` has filled.
const VARIABLE: &str = "MUSTER_LAB_WINDOWS";
/// `tests/windows/ssh.rs` has it, too.
const SSH_ADDRESS: &str = "127.0.0.1:2200";
const MANIFEST: &str =
    "apiVersion: v1\r\nkind: ConfigMap\r\nmetadata: {name: windows, namespace: default}\r\n";

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "windows-client",
    "muster.exe under Wine makes the user-data, gets a kubeconfig and gives orders; tests/run --only windows starts it",
    run_client,
)
.with_variable(VARIABLE)
.nightly()];

fn run_client(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(1).default_waits().without_muster().off()?;
    let [server, worker] = &lab.hosts[..] else { bail!("two hosts") };
    install_openssh(ctx, &lab.hosts[..1])?;
    let mirror = Mirror::open(ctx, &lab)?;
    let windows = Windows::start(lab.net())?;

    windows.write("lab.toml", &mirror.settings.replace('\n', "\r\n"))?;
    windows.write("registries.yaml", "mirrors: {docker.io: {endpoint: ['https://mirror.example.org']}}\n")?;
    windows.run(ctx, "token new > other", 0, "")?;
    windows.run(ctx, "status", 1, "add --ssh")?;
    windows.run(ctx, "backup now", 2, "add --ssh")?;

    let user_data = format!(
        "user-data --token-file token --from {} --sha256 {} --settings lab.toml --file registries.yaml \
         --ssh-key key.pub --servers 1 --founders {}",
        mirror.program_url(),
        layer::sha256(&ctx.binaries.muster)?,
        server.address()
    );
    for (host, option) in [(server, ""), (worker, "--worker")] {
        windows.run(ctx, &format!("{user_data} {option} > user-data.yaml"), 0, "")?;
        prepare_plain_host(ctx, host, &fs::read_to_string(windows.path("user-data.yaml"))?)?;
    }
    lab.start(&lab.hosts)?;

    let at_server = format!("--server {} --token-file", server.address());
    windows.run(ctx, &format!("kubeconfig {at_server} token > admin.yaml"), 0, "Waiting for")?;
    ctx.formed(&lab, &lab.hosts, 1, 180)?;
    worker.shell("grep mirror.example.org /etc/rancher/k3s/registries.yaml")?;
    windows.run(ctx, &format!("why {at_server} token"), 0, "serving")?;
    windows.run(ctx, &format!("status {at_server} token"), 0, "Control plane: 1 of 1 up")?;
    windows.run(ctx, &format!("status {at_server} other"), 1, "does not know this token")?;
    windows.run(ctx, "status --kubeconfig admin.yaml", 0, "As seen by")?;
    windows.run(ctx, "log --kubeconfig admin.yaml -v", 0, &server.name)?;

    let ssh = format!("--ssh {LOGIN}@{}", server.address());
    windows.write("my apps/windows.yaml", MANIFEST)?;
    windows.run(ctx, &format!("{ssh} config put 'my apps\\windows.yaml' --yes"), 0, "has the change")?;
    server.shell("muster config history | grep manifests/windows.yaml")?;
    windows.run(ctx, &format!("{ssh} backup get latest --to copy"), 0, "It is in copy")?;
    server.shell("muster backup get latest --to /root/direct")?;
    Run::new("diff").arg("-r").arg(server.path("/root/direct")).arg(windows.path("copy")).ok()?;
    windows.run(ctx, &format!("{ssh} status --nothing"), 2, "--nothing")?;

    windows.run(ctx, &format!("reboot --kubeconfig admin.yaml {} --yes --wait", worker.name), 0, "Done")?;
    windows.run(
        ctx,
        &format!("remove --kubeconfig admin.yaml {} --yes", worker.name),
        0,
        "is out of the cluster",
    )
}

/// Wine, and the user's directory with an SSH key.
struct Windows {
    net: Net,
    programs: PathBuf,
    home: TempDir,
    _ssh: Worker,
}

impl Windows {
    fn start(net: Net) -> Result<Self> {
        let programs = std::env::var_os(VARIABLE).context(VARIABLE)?.into();
        let home = tempfile::tempdir()?;
        Run::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f", "key"]).dir(home.path()).ok()?;

        let listener = on_switch(&net, || Ok(TcpListener::bind(SSH_ADDRESS)?))?;
        let place = (net.switch(), home.path().to_owned());
        // The client reports a connection that fails.
        let _ssh = Worker::serve(listener, move |caller| drop(run_ssh(caller, &place.0, &place.1)))?;

        let windows = Self { net, programs, home, _ssh };
        windows.shell("wineserver --persistent >/dev/null 2>&1").ok()?;
        Ok(windows)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn write(&self, name: &str, text: &str) -> Result<()> {
        let path = self.path(name);
        fs::create_dir_all(path.parent().context("the file has no directory")?)?;
        Ok(fs::write(path, text)?)
    }

    fn shell(&self, line: &str) -> Run {
        let shell = self.net.on_switch("sh").args(["-c", line]).arg(self.programs.join("muster.exe"));
        shell
            .without_env(&["MUSTER_", "HTTP", "http", "ALL_PROXY", "all_proxy"])
            .env("WINEPREFIX", self.programs.join("wine"))
            .env("WINEDEBUG", "-all")
            .dir(self.home.path())
    }

    /// Wine's services keep the first program's streams open, so the output goes to a file.
    fn run(&self, ctx: &mut Context, arguments: &str, code: i32, words: &str) -> Result<()> {
        let line = format!("exec >output 2>&1; wine \"$0\" {arguments}");
        let status = self.shell(&line).within(ctx.limit(300)).output()?.status;

        let output = fs::read_to_string(self.path("output"))?;
        ensure!(
            status.code() == Some(code) && output.contains(words),
            "muster {arguments}: {status}\n{output}"
        );
        ctx.fact(arguments, output);
        Ok(())
    }
}

impl Drop for Windows {
    fn drop(&mut self) {
        drop(self.shell("wineserver --kill").output());
    }
}

/// The other end of `tests/windows/ssh.rs`.
fn run_ssh(mut caller: &TcpStream, switch: &str, home: &Path) -> Result<()> {
    caller.set_nonblocking(false)?;
    // A buffer would swallow the beginning of the input.
    let mut arguments = Vec::new();
    let mut byte = [0];
    while caller.read(&mut byte)? == 1 && byte != [0] {
        arguments.extend(byte);
    }

    let mut ssh = Command::new("ip");
    ssh.args(["netns", "exec", switch, "ssh", "-F", "none", "-i", "key"]).current_dir(home);
    for option in
        ["BatchMode=yes", "LogLevel=ERROR", "UserKnownHostsFile=known", "StrictHostKeyChecking=accept-new"]
    {
        ssh.args(["-o", option]);
    }
    ssh.args(String::from_utf8(arguments)?.lines());
    ssh.stdin(OwnedFd::from(caller.try_clone()?)).stdout(OwnedFd::from(caller.try_clone()?));
    let status = ssh.stderr(File::create(home.join("ssh-errors"))?).status()?;

    fs::write(home.join("ssh-code"), status.code().unwrap_or(255).to_string())?;
    Ok(caller.shutdown(Shutdown::Write)?)
}
