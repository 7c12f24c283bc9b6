//! Changes of a cluster that come only from the file or the image of new machines.

mod every_key;
mod refresh;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use self::refresh::{Refresh, list_reasons};
use super::fleet::Launch;
use crate::conf::{CONFIG_FILE, K3S_SOURCE, TOKEN_FILE};
use crate::host::Host;
use crate::scenarios::settings::revisions::config;
use crate::scenarios::upgrades::mixed::{PREVIOUS, find_released};
use crate::scenarios::{Context, Scenario};
use crate::setup::layer;

const RELABELS: &str = "it makes a newer release from the stand-in";

pub(in crate::scenarios) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "refresh-stops",
        "mistyped flags, a flag that k3s compares, a role, healing switched off and another name stop a refresh; the old file continues it",
        stop_and_go_back,
    )
    .long(),
    Scenario::new("refresh-servers", "a refresh raises the servers from three to five, and another one lowers them", resize)
        .long(),
    Scenario::new("refresh-released", "a refresh replaces servers of the last release by this program", replace_released)
        .long()
        .with_released(PREVIOUS),
    Scenario::new(
        "refresh-ignored",
        "all servers come with a newer k3s and with a value that a revision overrides; the status names two commands",
        report_ignored,
    )
    .long()
    .stand_in_only(RELABELS),
    Scenario::new("refresh-every-key", "each key and each flag that k3s compares takes effect, or stops at the first machine", every_key::walk)
        .long()
        .stand_in_only("it boots over thirty machines"),
];

/// The rules of a change that has not reached the whole cluster.
const NO_CHANGE_LEFT: [&str; 6] = [
    "settings-differ",
    "settings-mixed",
    "settings-unusable",
    "change-ignored",
    "k3s-change-held",
    "cluster-keeps",
];
const NEWER_RELEASE: &str = "v1.37.2+k3s1";

fn with_settings(settings: &str) -> Launch {
    Launch { settings: settings.to_owned(), ..Launch::default() }
}

fn stop_and_go_back(ctx: &mut Context) -> Result<()> {
    let usual = ctx.conf().kubelet_args;
    let audit = crate::conf::Conf { kubelet_args: Vec::new(), ..ctx.conf() }.render_server_flags();
    // With five servers, the machine would otherwise try its flags as a voter.
    let with_flags = |kubelet: &[&str], more: &str| {
        let kubelet = json!(Vec::from_iter(usual.iter().map(String::as_str).chain(kubelet.iter().copied())));
        let audit = if more.starts_with("kube-apiserver-arg") { "" } else { &audit };
        format!("servers = 5\n[k3s.server-config]\nkubelet-arg = {kubelet}\n{audit}{more}\n")
    };
    let mut refresh = Refresh::create(ctx)?;
    let server = refresh.fleet.machines[0].host.clone();

    for (settings, words) in [
        (with_flags(&[], "kube-apiserver-arg = [\"no-such-flag=1\"]"), "--no-such-flag"),
        (with_flags(&["no-such-limit=9"], ""), "--no-such-limit"),
        (with_flags(&[], "kube-proxy-arg = [\"no-such-mode=ipvs\"]"), "--no-such-mode"),
        (with_flags(&[], "embedded-registry = true"), "embedded-registry is true"),
        ("role = \"agent\"\n".to_owned(), "role is agent"),
        ("healing.mode = \"off\"\nhost.reboots = \"by-hand\"\n".to_owned(), "healing.mode is off"),
    ] {
        let machine = refresh.launch(with_settings(&settings))?;
        refresh.await_reason(&machine.host, "serving: agent")?;
        refresh.await_refusal(&machine, words)?;

        let why = refresh.await_reason(&server, words)?;
        refresh.ctx.fact(words, format!("{}: {}; {}", why.rule, why.detail, why.next));
        server.is_unhealthy("--all")?;
        refresh.fleet.destroy(&machine)?;
    }

    launch_with_other_name(&mut refresh)?;
    check_preview(refresh.ctx, &server)?;

    refresh.replace(1, Launch::default)?;
    refresh.await_voters(3)?;

    let valid = with_flags(&["max-pods=99"], "").replace("servers = 5", "");
    let machine = refresh.launch(with_settings(&valid))?;
    refresh.await_arrival(&machine)?;
    machine
        .host
        .shell("journalctl -u muster | grep -q \"rehearsal of this machine's flags has passed\"")
        .map(drop)
}

fn launch_with_other_name(refresh: &mut Refresh<'_>) -> Result<()> {
    let settings = "cluster = \"other\"\nfounding = \"auto\"\n";
    let machines = (0..3).map(|_| refresh.launch(with_settings(settings))).collect::<Result<Vec<_>>>()?;
    refresh.until("the new machines hear each other", |_| {
        let hears_both = |host: &Host| host.status().is_some_and(|status| status.peers.len() == 2);
        Ok(machines.iter().all(|machine| hears_both(&machine.host)).then_some(()))
    })?;

    refresh.ctx.throughout(20, || {
        ensure!(
            machines.iter().all(|machine| machine.host.certificate().is_none()),
            "there is a second cluster"
        );
        Ok(())
    })?;
    for machine in &machines {
        let why = refresh.await_refusal(machine, "group-has-cluster")?;
        refresh.ctx.fact("other_name", why.detail);
    }
    machines.iter().try_for_each(|machine| refresh.fleet.destroy(machine))
}

/// `user-data --kubeconfig` reads what a server publishes.
fn check_preview(ctx: &mut Context, server: &Host) -> Result<()> {
    server.shell("(umask 077; muster kubeconfig > /root/admin.yaml)")?;
    let preview = |line: &str| {
        server.shell(&format!(
            "cd /root; (echo '{line}'; grep -v '^servers' {CONFIG_FILE}) > new.toml; muster user-data --settings new.toml \
             --token-file {TOKEN_FILE} --kubeconfig admin.yaml 2>&1 >/dev/null; echo exit $?"
        ))
    };

    let said = preview("servers = 5")?;
    ensure!(said.contains("servers: 3 -> 5") && said.contains("exit 0"), "{said}");
    ctx.fact("preview", said);

    let said = preview("servers = 1")?;
    ensure!(said.contains("a refresh cannot") && said.contains("exit 1"), "{said}");
    ctx.fact("refusal", said);
    Ok(())
}

fn resize(ctx: &mut Context) -> Result<()> {
    let mut refresh = Refresh::create(ctx)?;
    let five = || with_settings("servers = 5\n");

    // The old healer has the time in which it would demote a surplus server.
    let first = refresh.launch(five())?;
    refresh.await_arrival(&first)?;
    refresh.await_voters(4)?;
    let began = std::time::Instant::now();
    refresh.until("45 s have passed", |_| Ok((began.elapsed().as_secs() >= 45).then_some(())))?;

    let second = refresh.launch(five())?;
    refresh.await_arrival(&second)?;
    refresh.replace(3, five)?;
    refresh.await_voters(5)?;

    refresh.replace(3, Launch::default)?;
    let old = refresh.fleet.machines[..2].to_vec();
    refresh.terminate(&old)?;
    refresh.await_voters(3)?;

    ensure!(refresh.list_demoted().is_empty(), "these were demoted: {:?}", refresh.list_demoted());
    await_no_change_left(&mut refresh)
}

fn replace_released(ctx: &mut Context) -> Result<()> {
    let mut refresh = Refresh::create_with(ctx, Some(std::fs::read(find_released(PREVIOUS)?)?))?;
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "before-the-refresh"}});
    let old = &refresh.fleet.machines[0].host;
    old.write("/root/object.json", object.to_string())?;
    old.shell("k3s kubectl create -f /root/object.json")?;

    refresh.replace(3, Launch::default)?;
    refresh.await_voters(3)?;

    for host in refresh.fleet.hosts() {
        host.shell("k3s kubectl get configmap before-the-refresh")?;
    }
    await_no_change_left(&mut refresh)
}

fn await_no_change_left(refresh: &mut Refresh<'_>) -> Result<()> {
    refresh.until("no machine reports a difference", |fleet| {
        let mut reasons = fleet.hosts().into_iter().flat_map(|host| list_reasons(&host));
        Ok(reasons.all(|why| !NO_CHANGE_LEFT.contains(&&*why.rule)).then_some(()))
    })
}

/// An image with a newer k3s, whose settings name no release.
fn bake_newer_k3s(host: &Host) -> Result<()> {
    let settings = String::from_utf8(host.read(CONFIG_FILE).context("no settings")?)?;
    let lines: Vec<&str> = settings.lines().filter(|line| !line.starts_with("version =")).collect();
    host.write(CONFIG_FILE, lines.join("\n"))?;

    let (name, sums) = layer::k3s_names();
    let path = format!("{K3S_SOURCE}/{name}");
    let mut program = host.read(&path).context("no k3s")?;
    program.extend(format!("\nk3s-standin release {NEWER_RELEASE}\n").bytes());
    host.write_mode(&path, program, 0o755)?;
    host.write(&format!("{K3S_SOURCE}/{sums}"), format!("{}  {name}\n", layer::sha256(&host.path(&path))?))
}

fn report_ignored(ctx: &mut Context) -> Result<()> {
    let mut refresh = Refresh::create(ctx)?;
    let old = refresh.fleet.machines[0].host.clone();
    config(refresh.ctx, &old, "set_seconds", "set healing.drain-s 20", true)?;
    await_no_change_left(&mut refresh)?;

    refresh
        .replace(3, || Launch { prepare: Some(bake_newer_k3s), ..with_settings("healing.drain-s = 30\n") })?;
    let server = refresh.fleet.machines[0].host.clone();

    for command in
        ["muster config unset healing.drain-s".to_owned(), format!("muster upgrade k3s {NEWER_RELEASE}")]
    {
        let why = refresh.await_reason(&server, &command)?;
        ensure!(why.rule == "change-ignored", "{why:?}");
        refresh.ctx.fact(&command, why.detail);
        server.is_unhealthy("--all")?;

        let done = server.inside(&["sh", "-c", &format!("{command} --yes 2>&1")], refresh.ctx.limit(600))?;
        ensure!(done.success(), "{command}: {}", done.stdout);
    }

    refresh.until("all servers run the newer k3s", |fleet| {
        let is_upgraded =
            |host: &Host| host.status().is_some_and(|status| status.k3s.version == NEWER_RELEASE);
        Ok(fleet.hosts().iter().all(is_upgraded).then_some(()))
    })?;
    ensure!(
        server.shell("muster config get healing.drain-s")?.trim() == "30",
        "the file's value is not in force"
    );
    await_no_change_left(&mut refresh)
}
