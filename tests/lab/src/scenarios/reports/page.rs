//! The status page as a local user sees it: in a healthy cluster, without a server, and without a quorum.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::browser;
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "health-page",
    "the status page in a real browser: of a cluster that is well, without a server, without a quorum; for its machine alone",
    cluster,
)];

/// The page of a host, by its own loopback address.
fn page(host: &Host) -> Result<String> {
    host.shell("curl -sS -f -m 5 http://127.0.0.1:7847/")
}

/// The text that a browser shows for a page, on one line.
fn read(page: &str) -> Result<String> {
    let seen = browser::look(page, 400)?;
    ensure!(seen.faults().is_empty(), "the page in a browser: {:?}", seen.faults());
    Ok(one_line(&seen.text))
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Waits until the page contains all of these texts, in this order.
fn says(ctx: &Context, host: &Host, wanted: &[&str], seconds: u64) -> Result<()> {
    let mut last = String::new();
    let found = ctx.until(&format!("the page of {} says {wanted:?}", host.name), seconds, || {
        let has_all = |mut rest: &str| {
            wanted.iter().all(|one| rest.split_once(one).map(|(_, behind)| rest = behind).is_some())
        };
        // A browser takes seconds to start, so first wait until the source has the words.
        let page = page(host)?;
        last = one_line(
            &page.split('<').filter_map(|tag| Some(tag.split_once('>')?.1)).collect::<Vec<_>>().join(" "),
        );
        if has_all(&last) {
            last = read(&page)?;
        }
        Ok(has_all(&last).then_some(()))
    });
    found.with_context(|| format!("it said: {last}"))
}

/// A request from another machine, or under another host name, is refused with instructions for reading the
/// page.
fn refused(host: &Host, other: &Host) -> Result<()> {
    let code =
        |host: &Host, arguments: &str| host.shell(&format!("curl -s -m 5 -w '%{{http_code}}' {arguments}"));
    let said = code(other, &format!("http://{}:7847/", host.address()))?;
    ensure!(
        said.contains("ssh -L 7847:127.0.0.1:7847") && said.ends_with("403"),
        "from another machine: {said}"
    );
    let said = code(other, &format!("-o /dev/null http://{}:7847/metrics", host.address()))?;
    ensure!(said == "200", "the metrics are open: {said}");
    let said = code(host, "-o /dev/null -H 'Host: example.org:7847' http://127.0.0.1:7847/")?;
    ensure!(said == "403", "under another name: {said}");
    Ok(())
}

/// A check that cannot fail proves nothing.
fn faults_are_seen(page: &str) -> Result<()> {
    let wide = page.replace("<main>", "<main><pre>A LINE</pre>").replace("A LINE", &"-".repeat(200));
    ensure!(browser::look(&wide, 400)?.faults().len() == 1, "a line that is too long was not seen");
    let loads = page.replace("<main>", "<main><img src=\"http://127.0.0.1:9/x.png\" alt=\"\">");
    ensure!(!browser::look(&loads, 400)?.console.is_empty(), "a picture from elsewhere was not seen");
    Ok(())
}

/// Notes what one page and one scrape cost the agent, and how much its memory grows by a thousand of each.
fn costs(ctx: &mut Context, host: &Host) -> Result<()> {
    for (name, path) in [("page", ""), ("scrape", "metrics")] {
        let said = host.shell(&format!(
            "pid=$(systemctl show -P MainPID muster)\n\
            seen() {{ awk '{{ print $14 + $15 }}' /proc/$pid/stat; awk '/^VmRSS/ {{ print $2 }}' /proc/$pid/status; }}\n\
            read_it() {{ curl -sf -o /dev/null \"http://127.0.0.1:7847/{path}?[1-$1]\"; }}\n\
            read_it 50; seen; read_it 1000; seen"
        ))?;
        let seen: Vec<f64> = said.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        let [ticks, kib, ticks_after, kib_after] = seen[..] else { anyhow::bail!("what was seen: {said}") };
        // A tick is 10 ms, and it was read a thousand times.
        ctx.fact(&format!("{name}_cpu_ms"), (ticks_after - ticks) / 100.0);
        ctx.fact(&format!("{name}_grows_kib"), kib_after - kib);
    }
    Ok(())
}

/// Measures the cost of inspecting a cluster, and how long `muster health --all` takes during a failure.
pub(crate) fn measured(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).up()?;
    let [one, _, three] = &lab.hosts[..] else { anyhow::bail!("three hosts") };
    costs(ctx, one)?;
    ctx.fact("health_ms", slowest(one, Duration::from_secs(10))?);
    three.power_cut()?;
    // Measure from the first moment, before any machine has noticed the failure.
    ctx.fact("health_ms_with_a_dead_server", slowest(one, Duration::from_secs(60))?);
    Ok(())
}

/// The slowest of a machine's answers to repeated requests during `time`.
fn slowest(host: &Host, time: Duration) -> Result<u64> {
    let (began, mut longest) = (Instant::now(), 0);
    while began.elapsed() < time {
        let took = host.shell(
            "began=$(date +%s%N); muster health --all > /dev/null; echo $((($(date +%s%N) - began) / 1000000))",
        )?;
        longest = longest.max(took.trim().parse()?);
    }
    Ok(longest)
}

pub(super) fn cluster(ctx: &mut Context) -> Result<()> {
    let open = "metrics-listen = \"0.0.0.0:7847\"\nmetrics-access = \"network\"\n";
    let lab = ctx.cluster().servers(3).file("/etc/muster/conf.d/50-metrics.toml", open).up()?;
    let [one, two, three] = &lab.hosts[..] else { anyhow::bail!("three hosts") };
    says(
        ctx,
        one,
        &[
            "Healthy",
            "Control plane: 3 of 3 up",
            "Machines 3 servers",
            "Control plane 3 of 3",
            "leads etcd",
            "This machine Serving for",
            "Changed in the last hour",
        ],
        60,
    )?;
    refused(one, two)?;
    faults_are_seen(&page(one)?)?;
    ctx.fact("bytes", page(one)?.len());

    three.power_cut()?;
    let silent = format!("{} does not answer", three.name);
    says(ctx, one, &["Needs you", "has not answered for", "For you", &silent, "Control plane 2 of 3"], 60)?;
    // Without a quorum there is no API, but the page still works.
    two.power_cut()?;
    says(ctx, one, &["Needs you", "has no quorum", "For you", "Control plane"], 60)?;
    for host in [two, three] {
        host.start()?;
    }
    ctx.formed(&lab, &lab.hosts, 3, 180)?;
    says(ctx, one, &["Healthy", "Control plane: 3 of 3 up"], 60)
}
