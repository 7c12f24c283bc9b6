//! From the program to `kubectl` without a login: plain hosts get only generated user-data, and an ordinary
//! user on another host types the commands.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};

use super::first_boot::{blank, done, seed};
use crate::conf::Conf;
use crate::host::Host;
use crate::lab::Lab;
use crate::run::Done;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::reports::mistakes::{Monitor, check_good_news};
use crate::setup::layer;
use crate::shelf::{Files, Shelf};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "unattended",
        "user-data, kubeconfig and status from a workstation; a reboot and a power cut in the first boot; a worker",
        one_server,
    ),
    Scenario::new(
        "unattended-three",
        "the same with three servers that find each other; a leaked token; the loss of the server that reports",
        three_servers,
    )
    .long(),
    Scenario::new("invite-reboot", "an invitation as user-data, on a machine that reboots for a new kernel", invitation).long(),
    Scenario::new("unattended-runcmd", "runcmd opens the network that the download and an invitation need", late_network).long(),
];

const HOME: &str = "/home/user";
pub(crate) const KUBECTL: &str = "KUBECONFIG=admin.yaml /opt/muster/k3s/k3s kubectl";
pub(crate) const KUBECONFIG: &str = "muster kubeconfig --server https://10.77.0.100:6443";

/// A host with the program, but without a configuration.
pub(crate) struct Workstation<'a>(&'a Host);

impl<'a> Workstation<'a> {
    pub(crate) fn start(ctx: &Context, host: &'a Host) -> Result<Self> {
        fs::remove_dir_all(host.path("/etc/muster"))?;
        host.start()?;
        host.booted(ctx.limit(60))?;
        host.shell("useradd --create-home user")?;
        Ok(Self(host))
    }

    /// The report keeps each status that the user has seen.
    fn attempt(&self, ctx: &mut Context, line: &str) -> Result<Done> {
        let done = self.0.inside(&["runuser", "--login", "user", "--command", line], ctx.limit(300))?;
        if line.starts_with("muster status") {
            ctx.fact(line, [&*done.stderr, &*done.stdout].concat());
        }
        Ok(done)
    }

    pub(crate) fn run(&self, ctx: &mut Context, line: &str) -> Result<String> {
        let done = self.attempt(ctx, line)?;
        ensure!(done.success(), "{line}: {}\n{}{}", done.status, done.stdout, done.stderr);
        Ok(done.stdout + &done.stderr)
    }

    fn expect_failure(&self, ctx: &mut Context, line: &str, code: i32, words: &str) -> Result<()> {
        let done = self.attempt(ctx, line)?;
        let is_expected = done.status.code() == Some(code) && done.stderr.contains(words);
        ensure!(is_expected, "{line}: {}\n{}{}", done.status, done.stdout, done.stderr);
        Ok(())
    }

    /// Repeats a command until it prints these words.
    pub(crate) fn wait_for(&self, ctx: &mut Context, line: &str, words: &str) -> Result<String> {
        let repeat =
            format!("for _ in $(seq 60); do {line} >out 2>&1; grep -q '{words}' out && break; sleep 2; done");
        self.run(ctx, &format!("{repeat}; cat out; grep -q '{words}' out"))
    }

    pub(crate) fn write(&self, name: &str, text: &str) -> Result<()> {
        self.0.write(&format!("{HOME}/{name}"), text)
    }

    pub(crate) fn read(&self, name: &str) -> Result<String> {
        Ok(String::from_utf8(self.0.read(&format!("{HOME}/{name}")).context(name.to_owned())?)?)
    }

    pub(crate) fn kubectl(&self, ctx: &mut Context, arguments: &str) -> Result<String> {
        self.run(ctx, &format!("{KUBECTL} {arguments}"))
    }

    pub(crate) fn write_user_data(
        &self,
        ctx: &mut Context,
        mirror: &Mirror,
        options: &str,
    ) -> Result<String> {
        self.write("lab.toml", &mirror.settings)?;
        let url = &mirror.shelf.url;
        let command =
            format!("muster user-data --token-file token --from {url}/muster --floating-address 10.77.0.100");
        self.run(ctx, &format!("{command} --settings lab.toml {options} > user-data.yaml"))?;
        self.read("user-data.yaml")
    }
}

/// A web server with Muster and k3s.
pub(crate) struct Mirror {
    shelf: Shelf,
    /// The settings that lead to it, and those that a real k3s needs in the lab.
    pub(crate) settings: String,
}

impl Mirror {
    pub(crate) fn open(ctx: &Context, lab: &Lab) -> Result<Self> {
        Self::open_with(ctx, lab, &[])
    }

    /// It also has these releases of k3s.
    pub(crate) fn open_with(ctx: &Context, lab: &Lab, releases: &[(&str, &Path)]) -> Result<Self> {
        let mut files = Files::from([("/muster".to_owned(), ctx.binaries.muster.clone())]);
        for (release, program) in [(&*lab.version, &*ctx.binaries.k3s)].iter().chain(releases) {
            files.insert(format!("/k3s/{release}/{}", layer::k3s_names().0), program.to_path_buf());
        }
        let shelf = Shelf::open(&lab.net(), files)?;

        let sum = layer::sha256(&ctx.binaries.k3s)?;
        let source = format!(
            "[host]\nmax-fsync-ms = 10000\n[k3s]\nsources = [\"{}/k3s\"]\nsha256 = \"{sum}\"\n",
            shelf.url
        );
        let surroundings = ctx.conf().surroundings().unwrap_or_default();
        Ok(Self { shelf, settings: source + surroundings.trim_start_matches("[k3s]\n") })
    }

    pub(crate) fn program_url(&self) -> String {
        format!("{}/muster", self.shelf.url)
    }
}

/// Leaves nothing of Muster on the host but this user-data.
pub(crate) fn prepare_plain_host(ctx: &Context, host: &Host, user_data: &str) -> Result<()> {
    blank(ctx, host, true)?;
    host.unlink("/etc/muster/conf.d/10-lab.toml");
    seed(host, user_data, "first")
}

/// The same, and cloud-init reboots the host once, as after the upgrade of a kernel.
fn prepare_rebooting_host(ctx: &Context, host: &Host, user_data: &str) -> Result<()> {
    let upgrade =
        "package_upgrade: true\npackage_reboot_if_required: true\napt: {preserve_sources_list: true}\n";
    prepare_plain_host(ctx, host, &[user_data, upgrade].concat())?;
    host.write(
        "/etc/apt/apt.conf.d/90kernel",
        "Dir::Etc::sourcelist \"/dev/null\";\nDir::Etc::sourceparts \"-\";\n\
         APT::Update::Pre-Invoke {\"test -e /var/upgraded || touch /var/upgraded /run/reboot-required\";};\n",
    )
}

fn check_rebooted(ctx: &Context, host: &Host) -> Result<()> {
    done(ctx, host)?;
    host.shell("test -e /var/upgraded -a ! -e /run/reboot-required").context("cloud-init did not reboot")?;
    let left = host.shell("ls /var/lib/cloud/scripts/per-boot")?;
    ensure!(left.is_empty(), "these would run again at the next boot: {left}");
    Ok(())
}

fn cut_power_in_download(ctx: &Context, host: &Host) -> Result<()> {
    let stalling_curl = "/usr/local/bin/curl";
    host.write_mode(stalling_curl, "#!/bin/sh\necho half; touch /var/downloading; sleep 600\n", 0o755)?;
    host.start()?;
    ctx.until("the download has begun", 120, || Ok(host.read("/var/downloading")))?;

    host.unlink(stalling_curl);
    host.power_cut()?;
    host.start().map(drop)
}

fn one_server(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(2).default_waits().without_muster().off()?;
    let [server, worker, desk] = &lab.hosts[..] else { bail!("three hosts") };
    let mut mirror = Mirror::open(ctx, &lab)?;
    let user = Workstation::start(ctx, desk)?;
    let monitor = Monitor::open(&lab, desk)?;
    mirror.settings.insert_str(0, Monitor::SETTING);

    let options = format!("--servers 1 --founders {}", server.address());
    let user_data = user.write_user_data(ctx, &mirror, &options)?;
    prepare_rebooting_host(ctx, server, &user_data)?;
    let user_data = user.write_user_data(ctx, &mirror, &format!("{options} --worker"))?;
    prepare_plain_host(ctx, worker, &user_data)?;

    user.expect_failure(ctx, &format!("{KUBECONFIG} --token-file token --wait 0"), 3, "no server answers")?;
    server.start()?;
    cut_power_in_download(ctx, worker)?;
    user.run(ctx, &format!("{KUBECONFIG} --token-file token > admin.yaml"))?;
    user.run(ctx, "muster status --kubeconfig admin.yaml")?;

    ctx.formed(&lab, &lab.hosts[..2], 1, 120)?;
    check_rebooted(ctx, server)?;
    let nodes = user.kubectl(ctx, "get nodes --no-headers")?;
    ensure!(nodes.matches(" Ready ").count() == 2, "kubectl shows {nodes}");
    user.wait_for(ctx, "muster log --kubeconfig admin.yaml -v", &worker.name)?;
    user.wait_for(ctx, "muster health --all --kubeconfig admin.yaml", "Nothing is wrong")?;
    user.wait_for(ctx, "KUBECONFIG=admin.yaml muster why", ": serving")?;
    user.wait_for(
        ctx,
        &format!("muster health --all --server {} --token-file token", server.address()),
        "Nothing is wrong",
    )?;
    for secret in ["token", "user-data.yaml", "admin.yaml"] {
        ensure!(desk.mode(&format!("{HOME}/{secret}")) == Some(0o600), "others can read {secret}");
    }

    check_good_news(ctx, &user, &monitor, &lab.hosts[..2])?;
    check_refusals(ctx, &user, &mirror)?;
    if ctx.binaries.real {
        check_permissions(ctx, &user)?;
    }
    check_orders(ctx, &user, worker)?;
    check_stale_answers(ctx, &user, server)
}

fn check_refusals(ctx: &mut Context, user: &Workstation<'_>, mirror: &Mirror) -> Result<()> {
    user.run(ctx, "umask 077; muster token worker --token-file token > worker; muster token new > other")?;
    user.expect_failure(ctx, &format!("{KUBECONFIG} --token-file worker"), 1, "worker token")?;
    user.expect_failure(ctx, &format!("{KUBECONFIG} --token-file other"), 1, "does not know this token")?;

    for command in ["status", "why", "backup list"] {
        user.expect_failure(ctx, &format!("muster {command}"), 1, "add --ssh")?;
    }

    let other_program = format!("--from {}/muster --sha256 {}", mirror.shelf.url, "0".repeat(64));
    user.expect_failure(
        ctx,
        &format!("muster user-data --token-file token {other_program}"),
        1,
        "has the SHA-256",
    )?;

    let listing = user.run(ctx, "curl -fsSk https://10.77.0.100:6443/static/muster/")?;
    ensure!(listing == "muster access 1\n", "k3s lists the names of the files");
    Ok(())
}

/// The role is the one in docs/security.md. The stand-in has no roles.
fn check_permissions(ctx: &mut Context, user: &Workstation<'_>) -> Result<()> {
    user.run(ctx, &format!("{KUBECONFIG} --token-file token --user jane > jane.yaml"))?;
    user.expect_failure(ctx, "muster status --kubeconfig jane.yaml", 1, "403")?;

    let rights = "--verb=get --resource=configmaps --resource-name=muster-status --resource-name=muster-log";
    user.kubectl(ctx, &format!("-n kube-system create role muster-reader {rights}"))?;
    user.kubectl(ctx, "-n kube-system create rolebinding jane --role=muster-reader --user=jane")?;
    user.wait_for(ctx, "muster status --kubeconfig jane.yaml", "As seen by")?;
    user.expect_failure(ctx, "muster remove --kubeconfig jane.yaml node2 --yes", 1, "403")?;
    user.run(ctx, "muster log --kubeconfig jane.yaml").map(drop)
}

fn check_orders(ctx: &mut Context, user: &Workstation<'_>, worker: &Host) -> Result<()> {
    worker.shell("touch /run/before-the-reboot")?;
    user.run(ctx, &format!("muster reboot --kubeconfig admin.yaml {} --yes --wait", worker.name))?;
    worker.shell("test ! -e /run/before-the-reboot").context("the worker has not rebooted")?;

    user.run(ctx, &format!("muster remove --kubeconfig admin.yaml {} --yes", worker.name))?;
    // k3s's finalizer keeps a deleted Node for a moment.
    user.wait_for(ctx, &format!("{KUBECTL} get node {}", worker.name), "not found")?;
    worker.shell("! systemctl is-active k3s-agent").context("k3s still runs on the worker").map(drop)
}

fn check_stale_answers(ctx: &mut Context, user: &Workstation<'_>, server: &Host) -> Result<()> {
    // The floating address may move when Muster stops.
    let direct = format!("muster kubeconfig --server {} --token-file token --wait 0", server.address());
    user.run(ctx, &format!("{direct} > direct.yaml"))?;
    server.shell("systemctl stop muster")?;

    user.expect_failure(ctx, &format!("{direct} > late.yaml"), 3, "offers no kubeconfig")?;
    user.wait_for(ctx, "muster status --kubeconfig direct.yaml", "is stale")?;
    user.wait_for(ctx, "muster log --kubeconfig direct.yaml", "is stale")?;
    user.expect_failure(
        ctx,
        "muster health --all --kubeconfig direct.yaml --output json >&2",
        1,
        "\"stale\":true",
    )?;
    user.expect_failure(ctx, "muster reboot --kubeconfig direct.yaml --all --yes", 1, "is stale")?;
    server.shell("systemctl start muster").map(drop)
}

fn three_servers(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).default_waits().without_muster().off()?;
    let (desk, servers) = lab.hosts.split_last().context("no hosts")?;
    let mirror = Mirror::open(ctx, &lab)?;
    let user = Workstation::start(ctx, desk)?;

    let user_data = user.write_user_data(ctx, &mirror, "")?;
    servers.iter().try_for_each(|host| prepare_plain_host(ctx, host, &user_data))?;
    lab.start(servers)?;
    let waited = user.run(ctx, &format!("{KUBECONFIG} --token-file token > admin.yaml"))?;
    ensure!(waited.contains("Waiting for"), "it waited silently: {waited}");
    ctx.formed(&lab, servers, 3, 120)?;
    user.wait_for(ctx, "muster status --kubeconfig admin.yaml", "Control plane: 3 of 3 up")?;

    let rotated = servers[0].inside(&["muster", "token", "rotate", "--leaked"], ctx.limit(400))?;
    ensure!(rotated.success(), "the rotation failed: {}", rotated.stderr);
    desk.write_mode(&format!("{HOME}/new"), rotated.stdout, 0o600)?;
    desk.shell(&format!("chown user {HOME}/new"))?;
    for server in servers {
        let command = format!("muster kubeconfig --server {} > direct.yaml --token-file", server.address());
        user.run(ctx, &format!("{command} new"))?;
        user.expect_failure(ctx, &format!("{command} token"), 1, "does not know this token")?;
    }

    ctx.formed(&lab, servers, 3, 120)?;
    user.wait_for(ctx, "muster status --kubeconfig admin.yaml", "403")?;
    user.run(ctx, &format!("{KUBECONFIG} --token-file new > admin.yaml"))?;
    let status = user.wait_for(ctx, "muster status --kubeconfig admin.yaml", "Control plane: 3 of 3 up")?;
    let reporter = servers.iter().find(|host| status.contains(&format!("As seen by {},", host.name)));
    reporter.context("the status names no server")?.power_cut()?;
    user.wait_for(ctx, "muster status --kubeconfig admin.yaml", "has not answered").map(drop)
}

fn invitation(ctx: &mut Context) -> Result<()> {
    let start_alone = |conf: &mut Conf| {
        conf.seeds.clear();
        conf.founders = None;
    };
    let lab = ctx.cluster().agents(1).default_waits().configure(start_alone).off()?;
    let [server, new] = &lab.hosts[..] else { bail!("two hosts") };
    let mirror = Mirror::open(ctx, &lab)?;
    server.write("/etc/muster/conf.d/60-mirror.toml", &mirror.settings)?;
    server.start()?;
    ctx.formed(&lab, &lab.hosts[..1], 1, 90)?;

    prepare_rebooting_host(ctx, new, &server.shell("muster invite --cloud-init")?)?;
    new.start()?;
    ctx.formed(&lab, &lab.hosts, 1, 180)?;
    check_rebooted(ctx, new)
}

fn late_network(ctx: &mut Context) -> Result<()> {
    const OPENED_BY_RUNCMD: &str = "bootcmd: [iptables -I OUTPUT -o host0 -p tcp -j REJECT]\n\
                                    runcmd: [iptables -D OUTPUT -o host0 -p tcp -j REJECT]\n";
    let lab = ctx.cluster().agents(2).default_waits().without_muster().off()?;
    let [server, invited, desk] = &lab.hosts[..] else { bail!("three hosts") };
    let mirror = Mirror::open(ctx, &lab)?;
    let user = Workstation::start(ctx, desk)?;

    let user_data =
        user.write_user_data(ctx, &mirror, &format!("--servers 1 --founders {}", server.address()))?;
    prepare_plain_host(ctx, server, &(user_data + OPENED_BY_RUNCMD))?;
    server.start()?;
    ctx.formed(&lab, &lab.hosts[..1], 1, 180)?;

    prepare_plain_host(ctx, invited, &(server.shell("muster invite --cloud-init")? + OPENED_BY_RUNCMD))?;
    invited.start()?;
    ctx.formed(&lab, &lab.hosts[..2], 1, 180)?;
    for host in [server, invited] {
        done(ctx, host)?;
        host.shell("grep -q 'keeps trying in the background' /var/log/cloud-init-output.log")?;
        ctx.until("no script is left for the next boot", 30, || {
            Ok(host.shell("ls /var/lib/cloud/scripts/per-boot")?.is_empty().then_some(()))
        })?;
    }
    Ok(())
}
