//! What a person without a login learns about a machine: from its console, by the token, and from a monitor.

use std::fs;

use anyhow::{Context as _, Result, bail, ensure};

use crate::conf::{DROP_IN, TOKEN_FILE};
use crate::faults;
use crate::host::Host;
use crate::lab::{self, Lab};
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::install::unattended::Workstation;
use crate::shelf::Shelf;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "first-day-mistakes",
    "too few machines, no k3s, blocked gossip, a floating address elsewhere: the console and the token name each",
    mistakes,
)];

const UNIT: &str = "/etc/systemd/system/muster.service";
/// A released unit, which Muster renews. It lacks [`CONSOLE_PERMISSION`].
const OLD_UNIT: &str = include_str!("../../../../../agent/testdata/released/659c1a1/muster.service");
const CONSOLE_PERMISSION: &str = "DeviceAllow=/dev/console w\n";

fn mistakes(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(1).default_waits().without_muster().off()?;
    let [waiting, without_k3s, cut_off, desk] = &lab.hosts[..] else { bail!("four hosts") };
    let machines = &lab.hosts[..3];
    let token = waiting.read(TOKEN_FILE).context("there is no token")?;

    waiting.write(DROP_IN, "api.floating-address = \"10.78.0.100\"\n")?;
    without_k3s.write(DROP_IN, format!("k3s.sources = [\"http://{}:81\"]\n", desk.address()))?;
    cut_off.write(UNIT, OLD_UNIT)?;
    lab.set_faults(&faults::partition(&[vec![waiting.index, without_k3s.index], vec![cut_off.index]]))?;

    lab.start(machines)?;
    let user = Workstation::start(ctx, desk)?;
    desk.write_mode("/home/user/token", &token, 0o600)?;
    desk.shell("chown user /home/user/token")?;
    lab.booted(machines, ctx.limit(60))?;
    lab::all(machines, |host| {
        // 0x88 is the major number of pseudo-terminals.
        host.shell("test $(stat -L -c %t /dev/console) = 88")
            .context("the host has this computer's console")?;
        host.shell("systemctl start --no-block muster").map(drop)
    })?;

    let expected = [
        (waiting, "waiting-for-founders"),
        (waiting, "floating-address-outside"),
        (without_k3s, "k3s-unavailable"),
        (cut_off, "no-peer-answers"),
    ];
    for (host, rule) in expected {
        wait_for_console(ctx, host, &format!("{} at {}: {rule}: ", host.name, host.address()))?;
        expect_output(ctx, &user, &ask("why", host), &[rule, "code 3"])?;
    }

    // The lab's consoles are pseudo-terminals, which every unit may open. So only systemd shows the difference.
    let allowed = cut_off.shell("systemctl show --property=DeviceAllow muster")?;
    ensure!(
        allowed.contains(CONSOLE_PERMISSION) && allowed.contains("block-*"),
        "an older unit has {allowed}"
    );

    let wait = format!("{} --ask {} --wait 0", ask("kubeconfig", waiting), cut_off.address());
    expect_output(ctx, &user, &wait, &["waiting-for-founders", "no-peer-answers", "code 3"])?;
    let other_token = format!(
        "umask 077; muster token new > other; muster status --server {} --token-file other",
        waiting.address()
    );
    expect_output(ctx, &user, &other_token, &["does not know this token", "code 1"])?;

    // With this name, Muster cannot even start its loop.
    cut_off.shell("hostname localhost && systemctl restart muster")?;
    expect_output(ctx, &user, &ask("why", cut_off), &["localhost: parked", "code 4"])?;

    let token = String::from_utf8(token)?;
    for (host, rule) in expected {
        let console = read_console(host);
        ensure!(console.matches(&format!(": {rule}: ")).count() == 1, "{rule} is repeated: {console}");
        ensure!(console.contains("muster:   next: ") && !console.contains(token.trim()), "{console}");
    }
    Ok(())
}

fn ask(command: &str, host: &Host) -> String {
    format!("muster {command} --server {} --token-file token", host.address())
}

pub(crate) fn expect_output(
    ctx: &mut Context,
    user: &Workstation<'_>,
    line: &str,
    words: &[&str],
) -> Result<()> {
    let output = user.run(ctx, &format!("{line} 2>&1; echo code $?"))?;
    ensure!(words.iter().all(|word| output.contains(word)), "{line} lacks one of {words:?}: {output}");
    ctx.fact(line, output);
    Ok(())
}

pub(super) fn read_console(host: &Host) -> String {
    String::from_utf8_lossy(&fs::read(host.console()).unwrap_or_default()).into_owned()
}

pub(super) fn wait_for_console(ctx: &Context, host: &Host, words: &str) -> Result<()> {
    ctx.until(&format!("the console has \"{words}\""), 60, || {
        Ok(read_console(host).contains(words).then_some(()))
    })
}

/// Plays Uptime Kuma.
pub(crate) struct Monitor(Shelf);

impl Monitor {
    pub(crate) const SETTING: &str = "monitor-url-file = \"/etc/muster/monitor-url\"\n";
    const PATH: &str = "/api/push/secret";

    /// Puts the file for `SETTING` next to the user's settings.
    pub(crate) fn open(lab: &Lab, desk: &Host) -> Result<Self> {
        let shelf = Shelf::open(&lab.net(), [(Self::PATH.to_owned(), "/dev/null".into())].into())?;
        desk.write(
            "/home/user/monitor-url",
            format!("{}{}?status=up&msg=OK&ping=\n", shelf.url, Self::PATH),
        )?;
        Ok(Self(shelf))
    }

    pub(crate) fn find_alert(&self, word: &str) -> Option<String> {
        self.0.asked().into_iter().find(|request| request.contains("status=down") && request.contains(word))
    }
}

/// A healthy cluster says so on its consoles, to the token and to its monitor.
pub(crate) fn check_good_news(
    ctx: &mut Context,
    user: &Workstation<'_>,
    monitor: &Monitor,
    machines: &[Host],
) -> Result<()> {
    for host in machines {
        wait_for_console(ctx, host, &format!("{} at {} serves as ", host.name, host.address()))?;
        expect_output(ctx, user, &ask("status", host), &["Control plane: 1 of 1 up", "code 0"])?;
    }

    let is_up = |request: &String| request.starts_with(&format!("{}?status=up&msg=", Monitor::PATH));
    ctx.until("the monitor has a report", 90, || Ok(monitor.0.asked().iter().any(is_up).then_some(())))
}
