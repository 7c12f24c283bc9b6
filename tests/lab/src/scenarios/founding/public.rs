//! Machines with public addresses. The lab's switch has no way out.

use anyhow::{Context as _, Result, ensure};

use crate::conf;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "public-address",
        "with a public address next to the private one, muster up chooses WireGuard; without that module it waits for a choice",
        choose_backend,
    ),
    Scenario::new(
        "public-address-joins",
        "a machine with a public address joins a cluster with the default VXLAN only once the operator has chosen it",
        join_after_choice,
    ),
];

const ADDRESS: &str = "203.0.113.1";

fn choose_backend(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().default_waits().without_muster().unwatched().off()?;
    let host = &lab.hosts[0];
    for file in [conf::CONFIG_FILE, conf::TOKEN_FILE] {
        std::fs::remove_file(host.path(file))?;
    }
    if let Some(text) = ctx.conf().surroundings() {
        host.write("/etc/muster/conf.d/10-lab.toml", text)?;
    }
    lab.start(&lab.hosts)?;
    lab.booted(&lab.hosts, ctx.limit(30))?;
    host.shell(&format!("ip address add {ADDRESS}/24 dev host0"))?;
    let up = format!(
        "muster up --no-wait --servers 1 --node-ip {} --k3s-version {} --k3s-sources {}",
        host.address(),
        lab.version,
        conf::K3S_SOURCE
    );

    host.shell(&up)?;
    ctx.says(host, "vxlan-public", 30)?;
    ensure!(host.k3s_config().is_none(), "k3s is configured for VXLAN on a public address");

    // The same machine anew, with a kernel that lists WireGuard. The hosts' real kernel may lack it.
    host.shell(
        "set -e; systemctl stop muster; rm -r /var/lib/muster /etc/muster/conf.d/50-up.toml; rm -f /etc/muster/token
         modules=/lib/modules/$(uname -r); mkdir -p $modules
         echo kernel/drivers/net/wireguard/wireguard.ko >>$modules/modules.builtin",
    )?;
    host.shell(&up)?;
    let config = ctx.until("k3s is configured", 60, || Ok(host.k3s_config()))?;
    ensure!(config.contains("wireguard-native"), "k3s does not get WireGuard: {config}");
    Ok(())
}

fn join_after_choice(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().default_waits().up()?;
    let server = lab.hosts[0].clone();
    let newcomer = ctx.add_host(&mut lab, 2, "node2")?;
    let token = newcomer.read(conf::TOKEN_FILE).context("the new machine has no token")?;
    // Without a token, Muster waits until the address is there.
    std::fs::remove_file(newcomer.path(conf::TOKEN_FILE))?;
    newcomer.start()?;
    lab.booted(std::slice::from_ref(&newcomer), ctx.limit(30))?;
    newcomer.shell(&format!("ip address add {ADDRESS}/24 dev host0"))?;
    // A machine with a public address does not scan its subnet.
    let settings = format!("node-ip = \"{}\"\nseeds = [\"{}\"]\n", newcomer.address(), server.address());
    newcomer.write(conf::DROP_IN, settings)?;
    newcomer.write_mode(conf::TOKEN_FILE, token, 0o600)?;
    newcomer.shell("systemctl restart --no-block muster")?;

    ctx.until("the new machine knows the cluster", 60, || Ok(newcomer.certificate()))?;
    ctx.says(&newcomer, "vxlan-public", 30)?;
    ensure!(newcomer.k3s_config().is_none(), "k3s is configured for VXLAN on a public address");

    let chosen = server
        .inside(&["muster", "config", "set", "k3s.flannel-backend", "vxlan", "--yes"], ctx.limit(120))?;
    ensure!(chosen.success(), "the advice fails: {}", chosen.stderr);
    ctx.formed(&lab, &lab.hosts, 1, 120)?;
    Ok(())
}
