//! Fifty clients download k3s from the servers at once, as newcomers do, while another client writes.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::api::Api;
use super::{Figures, Side};
use crate::lab::{Lab, all};
use crate::scenarios::Context;

const NEWCOMERS: usize = 50;
const SETTLE_SECONDS: u64 = 10;
/// About as long as the downloads take.
const BASELINE_SECONDS: u64 = 30;

pub(super) fn measure(ctx: &mut Context, sides: [Side; 2], figures: &mut Figures) -> Result<()> {
    let lab = ctx.cluster().servers(3).default_waits().unwatched().up()?;
    let api = Api::new(lab.net(), &lab.hosts[0])?;
    let sum = lab.hosts[0].shell("sha256sum /usr/local/bin/k3s | cut -c1-64")?;
    let bytes = std::fs::metadata(&ctx.binaries.k3s)?.len();
    ctx.throughout(SETTLE_SECONDS, || Ok(()))?;

    for side in sides {
        let began = Instant::now();
        let written = api.write_during(&lab.hosts[..1], || match side {
            Side::Baseline => ctx.throughout(BASELINE_SECONDS, || Ok(())),
            Side::Muster => download_all(&lab, sum.trim(), bytes),
        })?;

        (figures.tell)(&format!("{} writes in {:.0?}", written.writes.len(), began.elapsed()));
        figures.record("download_write_gap_seconds", side, written.longest_gap.as_secs_f64());
    }
    Ok(())
}

/// Each host runs the clients of the next one. A client that finds its server busy asks again after a second.
fn download_all(lab: &Lab, sum: &str, bytes: u64) -> Result<()> {
    all(&lab.hosts, |host| {
        let next = usize::from(host.index) % lab.hosts.len();
        let count = (next..NEWCOMERS).step_by(lab.hosts.len()).count();
        let url = format!("http://{}:7846/k3s/{sum}", lab.hosts[next].address());
        let script = format!(
            "for n in $(seq {count}); do curl -fs --retry 200 --retry-delay 1 --retry-all-errors {url} | wc -c & done; wait"
        );

        let sizes = host.inside(&["sh", "-c", &script], Duration::from_secs(300))?.stdout;
        let whole = sizes.lines().filter(|size| size.parse() == Ok(bytes)).count();
        ensure!(whole == count, "{whole} of {count} downloads are whole: {sizes:?}");
        Ok(())
    })
}
