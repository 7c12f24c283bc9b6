//! More mistakes of a first day. Each must be named within a minute to a user who cannot log in.

use anyhow::{Context as _, Result, bail, ensure};

use super::mistakes::{expect_output, read_console, wait_for_console};
use crate::conf::{DROP_IN, TOKEN_FILE};
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::install::first_boot::{ended, replaced};
use crate::scenarios::install::unattended::{Mirror, Workstation, prepare_plain_host};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "first-day-user-data",
        "one name twice, too little memory, a floating address in use, a wrong URL, an old token: each is named",
        boot_with_mistakes,
    )
    .long(),
    Scenario::new("first-day-six", "six machines boot at once, and say that they are too many", boot_too_many).long(),
    Scenario::new(
        "first-day-one-name",
        "user-data with one machine's name or an unknown pool is refused; a copied name is reported with its file",
        copy_one_name,
    ),
];

/// The unit's sandbox has a `/proc` of its own, so a mount in the host would not reach it.
fn pretend_little_memory(host: &Host) -> Result<()> {
    host.write("/etc/meminfo", "MemTotal: 479232 kB\nSwapTotal: 0 kB\n")?;
    host.write(
        "/etc/systemd/system/muster.service.d/memory.conf",
        "[Service]\nBindReadOnlyPaths=/etc/meminfo:/proc/meminfo\n",
    )
}

/// Each mistake has a token of its own, so that none hides another.
fn boot_with_mistakes(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(6).default_waits().without_muster().unwatched().off()?;
    let [first, twin, small, squatter, misled, late, desk] = &lab.hosts[..] else { bail!("seven hosts") };
    let mirror = Mirror::open(ctx, &lab)?;
    let user = Workstation::start(ctx, desk)?;
    user.write("lab.toml", &mirror.settings)?;

    let url = mirror.program_url();
    let mut make = |host: &Host, options: &str| -> Result<(String, String)> {
        let command = format!("muster user-data --token-file {}.token --settings lab.toml", host.name);
        let notes = user.run(ctx, &format!("{command} {options} > user-data.yaml"))?;
        Ok((user.read("user-data.yaml")?, notes))
    };
    let alone = |host: &Host| format!("--from {url} --servers 1 --founders {}", host.address());
    let (for_twins, _) = make(first, &format!("--from {url}"))?;
    let (for_small, _) = make(small, &alone(small))?;
    let (for_squatter, _) =
        make(squatter, &format!("{} --floating-address {}", alone(squatter), desk.address()))?;
    let (for_misled, notes) = make(misled, &format!("--from {url}-typo"))?;
    let (for_late, _) = make(late, &alone(late))?;
    ensure!(notes.contains("Warning") && notes.contains("404"), "a wrong URL is not doubted: {notes}");

    let token_file = format!("{}.token", late.name);
    let token = user.read(&token_file)?;
    let old_token = format!("muster-2020-01-01{}", &token["muster-2020-01-01".len()..]);
    user.run(ctx, &format!("printf %s '{old_token}' > {token_file}"))?;
    let again = format!("muster user-data --token-file {token_file} >/dev/null");
    expect_output(
        ctx,
        &user,
        &format!("{{ {again}; }}"),
        &["cannot create a second cluster", "only until 2020-01-04", "code 0"],
    )?;
    user.run(ctx, &format!("cp {}.token {}.token", first.name, twin.name))?;

    pretend_little_memory(small)?;
    for (host, user_data) in [
        (first, for_twins.clone()),
        (twin, format!("{for_twins}hostname: {}\n", first.name)),
        (small, for_small),
        (squatter, for_squatter),
        (misled, for_misled),
        (late, replaced(&for_late, &token, &old_token)?),
    ] {
        prepare_plain_host(ctx, host, &user_data)?;
        host.start()?;
    }

    for (host, rule) in [
        (twin, "duplicate-name"),
        (small, "host.memory.server"),
        (squatter, "floating-address-taken"),
        (late, "founding-closed"),
    ] {
        ended(ctx, host, 300)?;
        check_named(ctx, &user, host, rule, &format!("{}.token", host.name))?;
    }
    wait_for_console(ctx, misled, "-typo cannot be read")?;
    let why = format!("muster why --server {} --token-file {}.token", misled.address(), misled.name);
    expect_output(ctx, &user, &why, &["console shows the cause", "code 1"])
}

fn boot_too_many(ctx: &mut Context) -> Result<()> {
    let lab =
        ctx.cluster().servers(3).agents(4).default_waits().configure(|conf| conf.founders = None).off()?;
    let (desk, machines) = lab.hosts.split_last().context("no hosts")?;
    let token = String::from_utf8(desk.read(TOKEN_FILE).context("there is no token")?)?;
    let user = Workstation::start(ctx, desk)?;
    user.run(ctx, &format!("umask 077; printf %s '{token}' > token"))?;

    // On a busy computer, the first three must not create a cluster before the others have booted.
    machines.iter().try_for_each(|host| host.write(DROP_IN, "timing.settle-ms = 30000\n"))?;
    lab.start(machines)?;
    lab.booted(machines, ctx.limit(120))?;

    // A machine that parks stops voting, so the others may never count six, and create the cluster after all.
    let parked = ctx.until("a console says that they are too many", 60, || {
        Ok(machines.iter().find(|host| read_console(host).contains(": too-many-founders: ")))
    })?;
    check_named(ctx, &user, parked, "too-many-founders", "token")
}

fn copy_one_name(ctx: &mut Context) -> Result<()> {
    const K3S_CONFIG: &str = "/etc/rancher/k3s/config.yaml";
    let mut lab = ctx.cluster().unwatched().up()?;
    let server = lab.hosts[0].clone();
    server.write("/root/cluster.toml", "[pools.web]\n")?;
    server.write("/root/config.yaml", "node-name: node1\n")?;

    let command = "muster user-data --token-file /root/token --settings /root/cluster.toml";
    for (options, cause) in [("--file /root/config.yaml", "node-name"), ("--pool wbe", "no pool wbe")] {
        let said = server.refuses(&format!("{command} {options}"))?;
        ensure!(said.contains(cause) && !said.contains("#cloud-config"), "{said}");
    }
    let alone = format!("--servers 1 --founders {} --pool web", server.address());
    server.shell(&format!("{command} --file /root/config.yaml {alone} | grep -q {K3S_CONFIG}"))?;

    let twin = ctx.add_host(&mut lab, 2, "node2")?;
    twin.write("/etc/muster/conf.d/60-role.toml", "role = 'agent'\n")?;
    twin.write(K3S_CONFIG, "node-name: node1\n")?;
    twin.start()?;
    let why = ctx.says(&twin, "duplicate-name", 60)?;
    ensure!(why.detail.contains(&format!("{K3S_CONFIG}:1")), "{why:?}");

    twin.shell(&format!("sed -i /node-name/d {K3S_CONFIG} && systemctl restart muster"))?;
    ctx.formed(&lab, &lab.hosts, 1, 90).map(drop)
}

fn check_named(
    ctx: &mut Context,
    user: &Workstation<'_>,
    host: &Host,
    rule: &str,
    token_file: &str,
) -> Result<()> {
    wait_for_console(ctx, host, &format!(" at {}: {rule}: ", host.address()))?;
    let console = read_console(host);
    let lines: Vec<&str> = console.lines().filter(|line| line.contains("muster: ")).collect();
    ctx.fact(&format!("console of {}", host.name), lines.join("\n"));

    let why = format!("muster why --server {} --token-file {token_file}", host.address());
    expect_output(ctx, user, &why, &[rule])
}
