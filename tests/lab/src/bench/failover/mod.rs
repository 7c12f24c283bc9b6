//! For how long a visitor's requests fail after a power cut, with Muster and with k3s and Keepalived.

mod cluster;
mod victims;

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};

use self::cluster::Cluster;
use self::victims::Victim;
use super::group::Side;
use super::{median, rounded};
use crate::false_alarms::{FalseAlarm, count_marks};
use crate::faults;
use crate::scenarios::Context;

/// A machine stays off at least until the controllers have a new leader, which could undo Muster's marks.
const SHORTEST_CUT: Duration = Duration::from_secs(35);
const PAUSE_LENGTH: Duration = Duration::from_secs(8);

#[derive(Debug, Args)]
pub struct Options {
    /// These machines alone.
    #[arg(long, value_delimiter = ',', value_enum)]
    only: Vec<Victim>,
    /// Power cuts of each kind of machine.
    #[arg(long, default_value_t = 2)]
    runs: u32,
    /// Measure this side alone.
    #[arg(long, value_enum)]
    pub side: Option<Side>,
    /// Leave out the false alarms.
    #[arg(long)]
    no_false_alarms: bool,
}

impl Options {
    pub(super) const ONE_CUT_EACH: Self =
        Self { only: Vec::new(), runs: 1, side: None, no_false_alarms: true };
}

/// Records the figures of one side as facts.
///
/// # Errors
/// The cluster does not form or recover, or a false alarm costs a request.
pub fn measure(ctx: &mut Context, side: Side, options: &Options) -> Result<()> {
    ensure!(ctx.binaries.real && !ctx.binaries.images.is_empty(), "this needs --k3s PATH and --images DIR");
    let cluster = Cluster::form(ctx, side)?;
    let victims = if options.only.is_empty() { Victim::value_variants() } else { &options.only };

    let mut seconds = Vec::new();
    for _ in 0..options.runs {
        for victim in victims {
            seconds.push(rounded(cut_power(ctx, &cluster, *victim)?.as_secs_f64()));
        }
    }
    ctx.fact("median_seconds", median(&seconds));
    ctx.fact("longest_seconds", seconds.iter().copied().fold(0.0, f64::max));
    ctx.fact("seconds", seconds);

    if side == Side::Muster && !options.no_false_alarms {
        pause_machine(&cluster)?;
        for alarm in FalseAlarm::ALL {
            let before = count_marks(&cluster.lab);
            alarm.play(&cluster.lab, &cluster.servers()[2], &cluster.servers()[1])?;
            cluster.settle()?;
            ensure!(count_marks(&cluster.lab) == before, "{alarm:?} has marked pods");
            eprintln!("{alarm:?}: no mark");
        }
    }
    Ok(())
}

/// Returns the time from the cut until the last request that failed.
fn cut_power(ctx: &Context, cluster: &Cluster, victim: Victim) -> Result<Duration> {
    let host = victim.find(cluster)?;
    let is_also = |kind: &&Victim| kind.find(cluster).is_ok_and(|found| found.index == host.index);
    let kinds: Vec<&Victim> = Victim::value_variants().iter().filter(is_also).collect();

    cluster.visitor.take_report();
    let began = Instant::now();
    host.power_cut()?;
    ctx.until("the site answers", 60, || {
        Ok((began.elapsed() > SHORTEST_CUT && cluster.visitor.is_served()).then_some(()))
    })?;
    let report = cluster.visitor.take_report();
    eprintln!("{victim:?}: {} {kinds:?}\n  {}", host.name, report.to_lines().join("\n  "));

    cluster.power_on(host)?;
    Ok(report.floating_address.back_after)
}

/// A paused virtual machine looks exactly like a dead one. Its marks must go without any Muster.
fn pause_machine(cluster: &Cluster) -> Result<()> {
    let lab = &cluster.lab;
    let host = cluster.agent();
    let others = lab.numbers().into_iter().filter(|index| *index != host.index).collect();
    let before = count_marks(lab);

    lab.set_faults(&faults::partition(&[vec![host.index], others]))?;
    host.freeze()?;
    sleep(PAUSE_LENGTH);
    crate::lab::all(cluster.servers(), |server| server.shell("systemctl stop muster").map(drop))?;
    host.thaw()?;
    lab.heal()?;
    ensure!(count_marks(lab) > before, "the paused machine was not marked");

    // The requests from the pause itself time out meanwhile.
    sleep(Duration::from_secs(3));
    cluster.visitor.take_report();
    cluster.settle()?;
    let report = cluster.visitor.take_report();
    eprintln!("after a pause of 8 s, and without Muster:\n  {}", report.to_lines().join("\n  "));
    ensure!(report.floating_address.failed == 0, "requests failed after a false alarm");

    crate::lab::all(cluster.servers(), |server| server.shell("systemctl start muster").map(drop))?;
    cluster.settle()
}
