//! `cargo sim`: founding histories of whole agents in an in-memory world with scripted faults and virtual
//! time.
//!
//! Every agent runs the production decision, loop and gate; only the outside world is simulated. One seed
//! gives one history.

mod address;
mod adoption;
mod advice;
mod bucket;
mod checks;
mod checksum;
mod clients;
mod cloud;
mod clusters;
mod control;
mod coverage;
mod crash;
mod damage;
mod decision;
mod dice;
mod door;
mod facts;
mod faults;
mod features;
mod gossip;
mod hand_over;
mod heal;
mod healing;
mod health;
mod history;
mod k3s;
mod kube;
mod large;
mod liar;
mod losses;
mod lost_reboot;
mod machine;
mod maintenance;
mod one;
mod operator;
mod outage;
mod overlap;
mod passwords;
mod person;
mod polling;
mod power;
mod recovery;
mod release;
mod removal;
mod repair_orders;
mod report;
mod restore_orders;
mod revisions;
mod routine;
mod run;
mod scene;
mod second_cluster;
mod self_upgrade;
mod settings;
mod share;
mod shutdown;
mod site;
mod store;
mod suite;
mod survey;
#[cfg(test)]
mod tests;
mod token;
mod workers;
mod world;
mod years;

use std::process::ExitCode;

use clap::{Parser, ValueEnum};
use control::Control;
use history::{Kind, Script};
use machine::Crash;
use run::run_all;

/// The system allocator takes a fifth of a history's time: a view is many small maps, rebuilt in every turn.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    Table,
    Json,
}

/// Runs founding histories and checks the promises after every event.
#[derive(Parser)]
#[command(
    name = "cargo sim",
    after_help = "Examples:\n  cargo sim --histories 20000 --seed 1\n  cargo sim --replay 4711\n  \
                  cargo sim --histories 10000000        ten million\n  \
                  cargo sim --fresh                     seeds that nobody has played, printed first\n  \
                  cargo sim --recovery --histories 600  lost quorums, and what persons do about them\n  \
                  cargo sim --decision                  \
                  from a quorate view to the choice, in gossip intervals\n  cargo sim --control no-live-check     an agent broken on purpose: exits 0 when it is caught"
)]
struct Cli {
    /// How many histories.
    #[arg(long, default_value_t = 20_000)]
    histories: usize,
    /// The first seed; the histories take the seeds that follow.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Draw the first seed, and print it: histories that nobody has played.
    #[arg(long, conflicts_with_all = ["seed", "replay"])]
    fresh: bool,
    /// Tells the story of one seed instead.
    #[arg(long)]
    replay: Option<u64>,
    /// With --replay: a history without faults of chance and a crash after this effect.
    #[arg(long, requires = "replay", value_name = "EFFECT")]
    crash_after: Option<u64>,
    /// With --crash-after and --healing or --recovery: which of the scenes that are crashed at every point.
    #[arg(long, requires = "crash_after")]
    scene: Option<usize>,
    /// With --crash-after: only the agent ends, not the machine.
    #[arg(long, requires = "crash_after")]
    agent_only: bool,
    /// Crashes so many histories without faults of chance after each of their effects. Without it: every scene of
    /// healing or recovery, or eight foundings.
    #[arg(long, value_name = "BASES")]
    crash_points: Option<usize>,
    /// Plays only one share of the histories and crash points, such as 3/10. Seeds that once failed are always played.
    #[arg(long, default_value = "1/1")]
    share: share::Share,
    /// Runs an agent that is broken on purpose, until it is caught.
    #[arg(long, value_enum, default_value_t = Control::None)]
    control: Control,
    /// Runs every agent that is broken on purpose.
    #[arg(long)]
    controls: bool,
    /// Histories of healing instead: a cluster that forms, loses machines, and must have its servers again.
    #[arg(long)]
    healing: bool,
    /// Histories of recoveries instead: a cluster that lost its quorum, or seems to have, and persons who say `muster recover`.
    #[arg(long, conflicts_with = "healing")]
    recovery: bool,
    /// Histories of losses instead: servers are lost, with or without a cloud, and the others recover or restore. In some, a person acts first.
    #[arg(long, conflicts_with_all = ["healing", "recovery"])]
    losses: bool,
    /// Histories of upgrades instead: another release of k3s, reboots or a new key for Secrets in a cluster that serves, while machines fail.
    #[arg(long, conflicts_with_all = ["healing", "recovery"])]
    upgrading: bool,
    /// Histories of adoptions instead: another tool's cluster is taken over while machines fail.
    #[arg(long, conflicts_with_all = ["healing", "recovery", "upgrading"])]
    adopting: bool,
    /// Histories of this operation instead, while workers poll, vanish and return.
    #[arg(long, value_enum, value_name = "OPERATION",
          conflicts_with_all = ["healing", "recovery", "losses", "upgrading", "adopting", "overlapping", "restoring"])]
    polling: Option<polling::Operation>,
    /// Histories of two procedures at once instead: so many passes over all pairs, each with another fact unknown.
    #[arg(long, value_name = "PASSES", num_args = 0..=1, default_missing_value = "1",
          conflicts_with_all = ["histories", "healing", "recovery", "upgrading", "adopting", "restoring"])]
    overlapping: Option<usize>,
    /// Histories of founding in which a lost cluster comes back from a backup, in groups that are larger than `founders` allows.
    #[arg(long, conflicts_with_all = ["healing", "recovery"])]
    restoring: bool,
    /// Histories of founding in which a member lies.
    #[arg(long)]
    lying: bool,
    /// Histories of founding in which the configuration lists the founders, and more machines than those boot.
    #[arg(long, conflicts_with_all = ["healing", "recovery", "restoring"])]
    listed: bool,
    /// How long a founding takes to be decided instead, in gossip intervals, without faults but loss.
    #[arg(long)]
    decision: bool,
    /// One checksum of the histories of each kind instead: two builds that behave alike print the same.
    #[arg(long, conflicts_with_all = ["healing", "recovery", "restoring", "lying", "listed", "decision"])]
    checksum: bool,
    /// So many years of one cluster instead, with a token change every month and three upgrades a year.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=10))]
    years: Option<u8>,
    /// With --years: how many machines come and go.
    #[arg(long, requires = "years", default_value_t = 10_000, value_parser = clap::value_parser!(u16).range(1..=60_000))]
    machines: u16,
    /// Gossip of large groups instead: convergence, bytes, detection and processor time, with the agent's own gossip.
    #[arg(long)]
    large: bool,
    /// With --large: sizes of the groups.
    #[arg(long, value_delimiter = ',', default_value = "3,40,100,300,1000")]
    sizes: Vec<usize>,
    /// With --large: ten members and so many workers, which ask and do not gossip, in the place of the groups.
    #[arg(long, value_delimiter = ',')]
    workers: Vec<usize>,
    /// With --large: datagrams lost, per mille.
    #[arg(long, default_value_t = 0, value_name = "PERMILLE", value_parser = clap::value_parser!(u32).range(0..=900))]
    loss: u32,
    /// With --large: how long a datagram takes, in milliseconds.
    #[arg(long, default_value_t = 1, value_name = "MS", value_parser = clap::value_parser!(u64).range(1..=1000))]
    one_way_ms: u64,
    /// Threads; all cores when not given.
    #[arg(long)]
    threads: Option<usize>,
    /// How to print.
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

impl Cli {
    fn kind(&self) -> Kind {
        if let Some(operation) = self.polling {
            return Kind::Polling(operation);
        }
        match self.control.kind() {
            _ if self.recovery => Kind::Recovery,
            _ if self.losses => Kind::Losses,
            _ if self.healing => Kind::Healing,
            _ if self.restoring => Kind::Restoring,
            _ if self.upgrading => Kind::Upgrading,
            _ if self.adopting => Kind::Adopting,
            _ if self.overlapping.is_some() => Kind::Overlapping,
            kind => kind,
        }
    }

    fn script(&self, seed: u64) -> Script {
        Script {
            control: self.control,
            kind: self.kind(),
            lies: self.lying,
            listed: self.listed,
            ..Script::of(seed)
        }
    }
}

fn main() -> ExitCode {
    let mut cli = Cli::parse();
    if let Some(passes) = cli.overlapping {
        cli.histories = passes * overlap::PAIRS;
    }
    if cli.fresh {
        match fresh_seed() {
            Ok(seed) => cli.seed = seed,
            Err(error) => {
                eprintln!("muster-sim: no seed can be drawn: {error}");
                return ExitCode::FAILURE;
            }
        }
        eprintln!(
            "fresh seeds: to play the same histories again, give --seed {} instead of --fresh",
            cli.seed
        );
    }
    if let Some(seed) = cli.replay {
        return replay(seed, &cli);
    }
    if let Some(years) = cli.years {
        return years::run(cli.seed, years.into(), cli.machines.into());
    }
    if cli.large && !cli.workers.is_empty() {
        return workers::bench(&cli.workers, cli.output == Output::Json);
    }
    if cli.large {
        let wire = large::Wire { loss: cli.loss, one_way: std::time::Duration::from_millis(cli.one_way_ms) };
        return large::bench(&cli.sizes, wire, cli.output == Output::Json);
    }
    let threads =
        cli.threads.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, std::num::NonZero::get));
    if cli.decision {
        return decision::bench(cli.histories, cli.seed, threads, cli.output == Output::Json);
    }
    if cli.checksum {
        return checksum::print(cli.histories, cli.seed, threads);
    }
    if cli.controls {
        return controls(&cli, threads);
    }
    if cli.control.kind() == Kind::Overlapping {
        let caught = overlap::catch(cli.script(cli.seed));
        let found = caught.as_ref().map(|history| format!("caught: {}", history.verdict()));
        println!("{:?}: {}", cli.control, found.as_deref().unwrap_or("not caught"));
        return if caught.is_some() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    report::run(&cli, threads)
}

/// A random seed that is short enough to type, and far from the seeds that are always played.
fn fresh_seed() -> std::io::Result<u64> {
    let drawn = muster_gossip::system::random::<8>()?;
    Ok(1_000_000_000 + u64::from_be_bytes(drawn) % 999_000_000_000)
}

/// Runs every control, or those of one kind of history. All must be caught.
fn controls(cli: &Cli, threads: usize) -> ExitCode {
    let (histories, seed) = (cli.histories, cli.seed);
    let wanted = |control: &&Control| match control.kind() {
        Kind::Founding | Kind::Restoring | Kind::Losses => !cli.healing && !cli.recovery,
        Kind::Healing => !cli.recovery,
        Kind::Recovery => !cli.healing,
        Kind::Upgrading | Kind::Adopting | Kind::Overlapping | Kind::Polling(_) => {
            !cli.healing && !cli.recovery
        }
    };
    let mut all = true;
    println!("{:<20} {:>10} {:>7} {:>6}  first", "broken on purpose", "histories", "caught", "stuck");
    for control in Control::ALL
        .iter()
        .chain(Control::RESTORING)
        .chain(Control::HEALING)
        .chain(Control::RECOVERY)
        .filter(wanted)
    {
        let kind = control.kind();
        let script = |place: usize| Script { control: *control, kind, ..Script::of(seed + place as u64) };
        let totals = run_all(histories, threads, &script);
        all &= !totals.violations.is_empty();
        let first = totals.violations.first();
        let first = first.map(|(place, text)| format!("seed {}: {text}", seed + *place as u64));
        let name = control.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
        println!(
            "{name:<20} {:>10} {:>7} {:>6}  {}",
            totals.histories,
            totals.violations.len(),
            totals.stuck.len(),
            first.unwrap_or_default()
        );
    }
    if all { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn replay(seed: u64, cli: &Cli) -> ExitCode {
    let kind = if cli.agent_only { Crash::Agent } else { Crash::Power };
    // Effect 0 means no crash: the fault-free history itself.
    let calm = cli.crash_after.map(|at| (at > 0).then_some((at, kind)));
    let kind = cli.kind();
    let scene = cli.scene.filter(|_| kind == Kind::Healing);
    let scene = scene.and_then(|at| scene::Scene::ENUMERATED.get(at).copied());
    let case = cli.scene.filter(|_| kind == Kind::Recovery);
    let case = case.and_then(|at| recovery::Case::ENUMERATED.get(at).copied());
    let history = history::run(Script { calm, tell: true, scene, case, ..cli.script(seed) });
    for line in &history.story {
        println!("{line}");
    }
    println!("{}", history.verdict());
    if history.violation.is_none() && !history.stuck { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
