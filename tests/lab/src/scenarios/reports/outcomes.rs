//! "Nothing is wrong" is not said next to a fault that gossip does not show.

use anyhow::{Result, ensure};

use super::health_k3s::{finding, told};
use crate::conf;
use crate::scenarios::secrets::lockout::add_worker;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "health-outcomes",
    "a dead worker that the server has forgotten, and machines with a retired token, are findings on the server and on a worker, and go away with their causes",
    forgotten_and_refused,
)
.long()];

fn forgotten_and_refused(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().default_waits().up()?;
    let server = lab.hosts[0].clone();
    let old_token = server.shell("muster token show")?;
    let old_worker_token = server.shell("muster token worker")?;
    let dead = add_worker(ctx, &mut lab, 2, &old_worker_token)?;
    let witness = add_worker(ctx, &mut lab, 3, &old_worker_token)?;
    ctx.formed(&lab, &lab.hosts, 1, 120)?;

    // The rotation restarts Muster, which then no longer remembers the dead worker.
    dead.power_cut()?;
    let rotated = server.inside(&["muster", "token", "rotate", "--wait"], ctx.limit(200))?;
    ensure!(rotated.success(), "{}", rotated.stderr);
    let late_worker = add_worker(ctx, &mut lab, 4, &old_worker_token)?;
    let late_spare = ctx.add_host(&mut lab, 5, "node5")?;
    late_spare.write_mode(conf::TOKEN_FILE, old_token, 0o600)?;
    // Its scan might end at the other late machine, and the lab's settings would let it create a cluster alone.
    late_spare.write(conf::DROP_IN, format!("founding = \"never\"\nseeds = [\"{}\"]\n", server.address()))?;
    late_spare.start()?;

    told(ctx, &server, "node-not-ready", &format!("--destroyed {}", dead.name), 240)?;
    ctx.until("the server names both machines that it refuses", 200, || {
        let detail = finding(&server, "join-refused")?.map(|found| found["detail"].to_string());
        Ok(detail
            .filter(|detail| [&late_worker, &late_spare].iter().all(|late| detail.contains(&late.address()))))
    })?;
    ensure!(!server.shell("muster why")?.contains("nothing to do"), "muster why sees nothing wrong");
    ctx.until("a worker knows what the server has found", 150, || {
        let said = witness.shell("muster health --all; true")?;
        Ok(said.contains(&format!("reported by {}", server.name)).then_some(()))
    })?;

    late_spare.power_cut()?;
    late_worker.write_mode(conf::TOKEN_FILE, server.shell("muster token worker")?, 0o600)?;
    late_worker.shell("systemctl restart muster")?;
    dead.start()?;
    for host in [&server, &witness] {
        ctx.until(&format!("{} says that nothing is wrong", host.name), 180, || {
            Ok(host.shell("muster health --all").ok())
        })?;
    }
    Ok(())
}
