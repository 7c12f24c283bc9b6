//! Firewalls on request, with the real programs: opened by `muster apply`, listed by themselves, closed again
//! by `muster revert`. And the doctor's advice, for those who open them by hand.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::conf;
use crate::host::Host;
use crate::pods;
use crate::run::Run;
use crate::scenarios::Scenario;
use crate::scenarios::commands::invite::run;
use crate::scenarios::context::Context;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "firewall-on-request",
    "real ufw and real firewalld: opened by apply, listed by themselves and the kernel, closed by revert",
    on_request,
)
.nightly(),
Scenario::new(
    "firewall-advice",
    "nftables, ufw and firewalld deny everything: with exactly the doctor's rules the servers join, and visitors reach their pods",
    follow_advice,
)
.nightly()];

/// Fetches packages, separated by blanks, and the dependencies that the host lacks. The hosts cannot reach a mirror, so apt runs
/// outside, against the host's own package list.
pub(crate) fn hand(host: &Host, package: &str) -> Result<()> {
    let dir = tempfile::tempdir().context("a place for packages")?;
    let status = dir.path().join("status");
    std::fs::write(&status, host.read("/var/lib/dpkg/status").context("the host has no list of packages")?)
        .context("copy the list of packages")?;
    std::fs::create_dir(dir.path().join("partial")).context("a place for packages on their way")?;
    let fetch = || {
        Run::new("apt-get")
            .args(["-qq", "-y", "install", "--no-install-recommends", "--download-only"])
            .args(["-o", "APT::Sandbox::User=root", "-o"])
            .arg(format!("Dir::Cache::archives={}", dir.path().display()))
            .args(["-o", &format!("Dir::State::status={}", status.display())])
            .args(package.split(' '))
            .within(Duration::from_secs(300))
            .ok()
    };
    if fetch().is_err() {
        Run::new("apt-get").args(["-qq", "update"]).within(Duration::from_secs(300)).ok()?;
        fetch().with_context(|| format!("fetch {package}"))?;
    }
    let files = std::fs::read_dir(dir.path()).context("look at the packages")?;
    let files = files.filter_map(|entry| Some(entry.ok()?.path()));
    for path in files.filter(|path| path.extension().is_some_and(|end| end == "deb")) {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let there = Path::new("/root/debs").join(name).display().to_string();
        host.write(&there, std::fs::read(&path).context("read a package")?)?;
    }
    let install = "DEBIAN_FRONTEND=noninteractive dpkg -i /root/debs/*.deb >/root/installed 2>&1 || { tail -n 20 /root/installed >&2; false; }";
    let done = host.inside(&["sh", "-c", install], Duration::from_secs(120))?;
    ensure!(done.success(), "install {package}: {}", done.stderr);
    host.shell("rm -r /root/debs").map(drop)
}

/// The commands that show the state of the host's firewall before, between and after.
struct Said {
    open: &'static str,
    rules: &'static str,
}

/// Opens and closes the ports, and returns the listing in between. No rule may be left, and earlier rules
/// must stay.
fn cycle(host: &Host, said: &Said) -> Result<(String, String)> {
    let list = || -> Result<(String, String)> { Ok((host.shell(said.open)?, host.shell(said.rules)?)) };
    let before = list()?;
    ensure!(!before.0.contains("6443"), "it is open before anybody asked: {}", before.0);
    host.shell("muster apply >/root/applied 2>&1")?;
    let open = list()?;
    let again = host.shell("muster plan")?;
    ensure!(!again.contains("ufw allow") && !again.contains("firewalld"), "not all was done: {again}");
    host.shell("muster revert >/root/reverted 2>&1")?;
    let after = list()?;
    ensure!(after == before, "revert left something: before {before:?}, after {after:?}");
    ensure!(host.read("/var/lib/muster/host-journal.jsonl").is_none(), "the journal is still there");
    Ok(open)
}

fn is_only_for_nodes(listing: &str) -> bool {
    let mut rules = listing.lines().filter(|line| line.contains("8472") || line.contains("2379"));
    rules.all(|rule| rule.contains("10.77.0.0/24"))
}

pub(super) fn on_request(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(1).default_waits().without_muster().off()?;
    for host in &lab.hosts {
        host.write(conf::DROP_IN, "[host]\nfirewall = \"open\"\n")?;
    }
    lab.start(&lab.hosts)?;
    lab.booted(&lab.hosts, Duration::from_secs(30))?;
    let (ufw, firewalld) = (&lab.hosts[0], &lab.hosts[1]);

    hand(ufw, "ufw").context("install ufw")?;
    ufw.shell("ufw allow 22/tcp >/dev/null && ufw --force enable >/dev/null")?;
    let said = Said {
        open: "ufw status",
        rules: "iptables -S | grep -e ufw-user && cat /etc/ufw/user.rules /etc/ufw/user6.rules",
    };
    let (open, rules) = cycle(ufw, &said).context("ufw")?;
    for line in ["22/tcp", "6443/tcp", "2379:2380/tcp", "10250/tcp", "8472/udp", "10.42.0.0/16", "# muster"] {
        ensure!(open.contains(line), "ufw does not list {line}: {open}");
    }
    ensure!(rules.contains("--dport 6443 -j ACCEPT"), "the kernel has no such rule: {rules}");

    ensure!(is_only_for_nodes(&open), "ufw admits others than the nodes: {open}");

    hand(firewalld, "firewalld").context("install firewalld")?;
    firewalld.shell(
        "systemctl enable --now firewalld.service >/dev/null 2>&1 && firewall-cmd --state >/dev/null",
    )?;
    let said = Said {
        open: "for policy in $(firewall-cmd --get-policies); do firewall-cmd --info-policy \"$policy\"; done",
        rules: "nft -s list ruleset",
    };
    let (open, rules) = cycle(firewalld, &said).context("firewalld")?;
    for line in
        ["muster-host", "muster-pods", "6443/tcp", "port=\"2379-2380\"", "port=\"8472\"", "10.42.0.0/16"]
    {
        ensure!(open.contains(line), "firewalld does not list {line}: {open}");
    }
    ensure!(is_only_for_nodes(&open), "firewalld admits others than the nodes: {open}");
    ensure!(rules.contains("dport 6443"), "the kernel has no such rule: {rules}");
    Ok(())
}

const NFTABLES: &str = "flush ruleset
table inet wall {
  chain input {
    type filter hook input priority filter; policy drop;
    iif lo accept; ct state established,related accept
    tcp dport 22 accept
  }
  chain forward {
    type filter hook forward priority filter; policy drop;
  }
}
";

/// The lines that the doctor prints after these words, if it does.
fn read_advice(host: &Host, words: &str) -> Result<Vec<String>> {
    let report = run(host, "muster doctor --output json; true")?;
    let Some((_, rest)) = report.split_once(words) else { return Ok(Vec::new()) };
    Ok(rest.split('"').next().unwrap_or_default().split("; ").map(str::to_owned).collect())
}

fn follow_advice(ctx: &mut Context) -> Result<()> {
    const LINES: &str = "run each as nft 'LINE': ";
    const COMMANDS: &str = "run these commands: ";
    let lab = ctx.cluster().servers(3).default_waits().without_muster().start()?;
    lab.booted(&lab.hosts, ctx.limit(60))?;
    let [nftables, ufw, firewalld] = &lab.hosts[..] else { anyhow::bail!("three hosts") };
    nftables.write("/etc/nftables.conf", NFTABLES)?;
    nftables.shell("systemctl enable -q --now nftables")?;
    hand(ufw, "ufw")?;
    run(ufw, "ufw default deny incoming && ufw default deny routed && ufw --force enable")?;
    hand(firewalld, "firewalld")?;
    run(firewalld, "systemctl enable -q --now firewalld && firewall-cmd --set-default-zone=drop")?;

    for (host, words) in [(nftables, LINES), (ufw, COMMANDS), (firewalld, COMMANDS)] {
        let advice = read_advice(host, words)?;
        ensure!(!advice.is_empty(), "{} gets no advice", host.name);
        ctx.fact(&host.name, advice.join("; "));
        let mut commands = advice.clone();
        if words == LINES {
            host.write("/etc/nftables.conf", format!("{NFTABLES}{}\n", advice.join("\n")))?;
            commands = advice.iter().map(|line| format!("nft '{line}'")).collect();
            commands.push("nft --check -f /etc/nftables.conf".to_owned());
        }
        run(host, &commands.join(" && "))?;
    }
    for host in &lab.hosts {
        host.shell("systemctl enable -q --now muster")?;
    }
    ctx.formed(&lab, &lab.hosts, 3, 120)?;

    for host in &lab.hosts {
        let again = [read_advice(host, LINES)?, read_advice(host, COMMANDS)?].concat();
        ensure!(again.is_empty(), "{} still gets advice: {again:?}", host.name);
    }
    if ctx.binaries.real {
        pods::start_web(&lab, nftables)?;
        for host in &lab.hosts {
            pods::web_answers(&lab, host, 3, ctx.limit(60)).with_context(|| format!("at {}", host.name))?;
        }
    }
    Ok(())
}
