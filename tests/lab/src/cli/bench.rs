//! `cargo lab bench`: figures, not a test.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand};
use serde_json::Value;

use super::{Output, Source, prepare};
use crate::bench::everyday::{self, EverydayBench};
use crate::bench::group::{self, GroupBench};
use crate::bench::{
    Bench, HealingBench, HostBench, carry, commands, failover, founding, gossip, healing, memory, probes,
    rejoin, stall,
};
use crate::budget::Budget;
use crate::scenarios::{
    ADDRESS_BENCH, BACKUP_BENCH, Context, DAMAGE_BENCH, HEALTH_BENCH, Scenario, every, large_database, runner,
};
use crate::setup::binaries::{self, Profile};
use crate::setup::{Tell, packages};
use crate::view;

#[derive(Debug, Args)]
pub(super) struct BenchArgs {
    #[command(subcommand)]
    what: What,
    #[arg(long, global = true, value_enum, default_value = "table")]
    output: Output,
}

/// The agent that is measured.
#[derive(Debug, Args)]
struct Agent {
    /// A `muster` binary instead of the one that is built here.
    #[arg(long, value_name = "PATH")]
    muster: Option<PathBuf>,
    /// How `muster` is built.
    #[arg(long, value_enum, default_value = "release")]
    profile: Profile,
}

impl Agent {
    /// The binary that is given, or one that is built here.
    fn binary(&self, tell: Tell) -> Result<PathBuf> {
        match &self.muster {
            Some(path) => path.canonicalize().with_context(|| format!("find {}", path.display())),
            None => binaries::muster(self.profile, tell),
        }
    }
}

#[derive(Debug, Subcommand)]
enum What {
    /// The formation of a cluster, by Muster and by hand, and what Muster costs when idle.
    #[command(mut_arg("profile", |profile| profile.default_value("release")))]
    Formation {
        #[command(flatten)]
        source: Source,
        /// Formations on each side.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
        runs: u32,
        /// Servers of the cluster.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=7))]
        servers: u8,
        /// Leave out the idle cluster.
        #[arg(long)]
        no_idle: bool,
    },
    /// An operator's everyday operations, each next to its baseline and its target: settings, upgrades, the README.
    #[command(mut_arg("profile", |profile| profile.default_value("release")))]
    Everyday {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        options: everyday::Options,
    },
    /// The time and memory of the quick commands, also through --ssh, on three machines and on hundreds.
    #[command(mut_arg("profile", |profile| profile.default_value("release")))]
    Commands {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        options: commands::Options,
    },
    /// A server's memory when idle, and with many Nodes and pods.
    #[command(mut_arg("profile", |profile| profile.default_value("release")))]
    Memory {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        options: memory::Options,
    },
    /// A group's daily events, each next to its baseline: workers come and go, and all servers are replaced.
    #[command(mut_arg("profile", |profile| profile.default_value("release")))]
    Group {
        #[command(flatten)]
        source: Source,
        /// These rows alone.
        #[arg(long, value_delimiter = ',', value_enum)]
        only: Vec<group::Row>,
        /// Runs of each row on each side.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
        runs: u32,
        /// Measure the rows of the site on this side alone.
        #[arg(long, value_enum)]
        side: Option<group::Side>,
        /// The earlier `muster` binary, for the idle traffic.
        #[arg(long, value_name = "PATH")]
        baseline: Option<PathBuf>,
    },
    /// For how long a site's requests fail after a power cut of each kind of machine, next to k3s with Keepalived.
    #[command(mut_arg("profile", |profile| profile.default_value("release")))]
    Failover {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        options: failover::Options,
    },
    /// The API's failed and slow calls while the disk or the processors of etcd's leader stall, for each election timeout.
    #[command(mut_arg("profile", |profile| profile.default_value("release")))]
    Stall {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        options: stall::Options,
    },
    /// A vacancy and a restore until three servers vote, next to an earlier Muster.
    #[command(mut_arg("profile", |profile| profile.default_value("release")))]
    Rejoin {
        #[command(flatten)]
        source: Source,
        /// The earlier `muster` binary.
        #[arg(long, value_name = "PATH")]
        baseline: PathBuf,
        /// Runs on each side.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
        runs: u32,
    },
    /// Muster's gossip beside Serf's (Debian's package, encrypted): traffic, processor, memory, joining, noticing deaths.
    Gossip {
        #[command(flatten)]
        agent: Agent,
        /// Sizes of the groups.
        #[arg(long, value_delimiter = ',', default_value = "3,10,40", value_parser = clap::value_parser!(u8).range(3..=200))]
        nodes: Vec<u8>,
        /// Percentages of frames that are lost.
        #[arg(long, value_delimiter = ',', default_value = "0,10,30", value_parser = clap::value_parser!(u8).range(0..=90))]
        loss: Vec<u8>,
        /// Workers beside each group, which ask and do not gossip. With any of them Serf is left out.
        #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u16).range(0..=20_000))]
        workers: u16,
    },
    /// A group that boots at once from one file: how soon every machine knows the cluster after the first.
    #[command(mut_arg("profile", |profile| profile.default_value("checked")))]
    Founding {
        #[command(flatten)]
        source: Source,
        /// How many machines boot.
        #[arg(long, default_value_t = 250, value_parser = clap::value_parser!(u8).range(4..=250))]
        machines: u8,
    },
    /// A server is lost, paused, imaged anew, or leaves: how long until three vote again, and what a client of the API sees, with Muster
    /// and with its agents stopped.
    #[command(mut_arg("profile", |profile| profile.default_value("release")))]
    Healing {
        /// These faults alone: follower_lost, etcd_leader_lost, server_paused, data_lost, imaged_anew, server_leaves.
        #[arg(long, value_delimiter = ',', value_parser = clap::builder::PossibleValuesParser::new(healing::names()))]
        only: Vec<String>,
        /// Runs of each fault on each side; the medians and every outage are told.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
        runs: u32,
        #[command(flatten)]
        source: Source,
    },
    /// A cluster of 50 MB: a backup taken, copied and stored, a drill, and every machine lost, until the API answers again.
    #[command(mut_arg("profile", |profile| profile.default_value("checked")))]
    Backup {
        #[command(flatten)]
        source: Source,
    },
    /// Much data in etcd: the time and Muster's memory for a backup, a drill and a server's replacement.
    #[command(mut_arg("profile", |profile| profile.default_value("release")))]
    Database {
        #[command(flatten)]
        source: Source,
        /// The data in etcd. The hosts need about twelve times as much disk space.
        #[arg(long, default_value_t = 2_500, value_parser = clap::value_parser!(u64).range(1..=6_000))]
        megabytes: u64,
        /// One server instead of three and a spare, and no replacement.
        #[arg(long)]
        one_server: bool,
    },
    /// What the status page and a scrape cost the agent, and how long `muster health --all` takes with a dead server among three.
    #[command(mut_arg("profile", |profile| profile.default_value("release")))]
    Health {
        #[command(flatten)]
        source: Source,
    },
    /// The time from a boot to Ready with damaged files, next to an undamaged boot.
    #[command(mut_arg("profile", |profile| profile.default_value("release")))]
    Damage {
        #[command(flatten)]
        source: Source,
    },
    /// The floating address: how long it is gone when its holder stops, hangs or loses its power, next to Keepalived; what a client notices
    /// when every server restarts; and what Muster's balancer costs beside HAProxy's.
    #[command(mut_arg("profile", |profile| profile.default_value("checked")))]
    Address {
        #[command(flatten)]
        source: Source,
    },
    /// The sweep of a /24 and of a /20: time to the first peer, time for all of it, frames a second.
    Sweep {
        #[command(flatten)]
        agent: Agent,
        /// Sweeps of each network.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
        runs: u32,
    },
    /// The preparation of a host, by Muster and by the operator's guide as a script, first and with nothing left to do.
    Host {
        #[command(flatten)]
        agent: Agent,
        /// Runs on each side, beside one that warms the caches.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
        runs: u32,
    },
}

impl BenchArgs {
    pub(super) fn run(&self) -> Result<ExitCode> {
        super::root_and_interrupts()?;
        let tell = |text: &str| eprintln!("==> {text}");
        let (result, text) = match &self.what {
            What::Formation { source, runs, servers, no_idle } => {
                let (binaries, rootfs) = prepare(source, &tell)?;
                let bench = Bench {
                    binaries: &binaries,
                    rootfs: &rootfs,
                    runs: *runs,
                    servers: *servers,
                    idle: !no_idle,
                    tell: &tell,
                };
                let result = bench.run()?;
                let text = table(&result);
                (result, text)
            }
            What::Everyday { source, options } => {
                let (binaries, rootfs) = prepare(source, &tell)?;
                let result =
                    EverydayBench { binaries: &binaries, rootfs: &rootfs, options, tell: &tell }.run()?;
                let text = everyday::render_table(&result);
                (result, text)
            }
            What::Commands { source, options } => {
                let (binaries, rootfs) = prepare(source, &tell)?;
                let mut ctx = Context::new(&binaries, &rootfs, format!("b{}-cmd", std::process::id()), 1);
                let report =
                    runner::play("commands-bench", &mut ctx, false, |ctx| commands::measure(ctx, options));
                let (result, _) = of_report(report)?;
                let text = commands::render_table(&result);
                (result, text)
            }
            What::Memory { source, options } => {
                let (binaries, rootfs) = prepare(source, &tell)?;
                let mut ctx = Context::new(&binaries, &rootfs, format!("b{}-mem", std::process::id()), 1);
                let report =
                    runner::play("memory-bench", &mut ctx, false, |ctx| memory::measure(ctx, options));
                let (result, _) = of_report(report)?;
                let text = memory::render(&result);
                (result, text)
            }
            What::Group { source, only, runs, side, baseline } => {
                let (binaries, rootfs) = prepare(source, &tell)?;
                let baseline = baseline.as_deref();
                let bench = GroupBench {
                    binaries: &binaries,
                    rootfs: &rootfs,
                    only,
                    runs: *runs,
                    side: *side,
                    baseline,
                    tell: &tell,
                };
                let result = bench.run()?;
                let text = group::render_table(&result);
                (result, text)
            }
            What::Rejoin { source, baseline, runs } => {
                let (binaries, rootfs) = prepare(source, &tell)?;
                let result = rejoin::run(&binaries, baseline, &rootfs, *runs, &tell)?;
                let text = table(&result);
                (result, text)
            }
            What::Gossip { agent, nodes, loss, workers } => {
                packages::ensure(&tell)?;
                if *workers == 0 {
                    packages::also(&[("serf", "serf")], &tell)?;
                }
                let binaries = binaries::build(agent.profile, agent.muster.clone(), None, &tell)?;
                let result =
                    gossip::Bench { binaries: &binaries, nodes, loss, workers: *workers, tell: &tell }
                        .run()?;
                let text = gossip::table(&result);
                (result, text)
            }
            What::Founding { source, machines } => {
                let (binaries, rootfs) = prepare(source, &tell)?;
                let bench = founding::Bench {
                    binaries: &binaries,
                    rootfs: &rootfs,
                    machines: *machines,
                    tell: &tell,
                };
                let result = bench.run()?;
                let text = table(&result);
                (result, text)
            }
            What::Healing { only, runs, source } => {
                let (binaries, rootfs) = prepare(source, &tell)?;
                let result =
                    HealingBench { binaries: &binaries, rootfs: &rootfs, tell: &tell, only, runs: *runs }
                        .run()?;
                let text = healing::table(&result);
                (result, text)
            }
            What::Failover { source, options } => {
                let (binaries, rootfs) = prepare(source, &tell)?;
                let mut result = Value::Null;
                for (name, side) in [("muster", group::Side::Muster), ("baseline", group::Side::Baseline)] {
                    if options.side.is_some_and(|only| only != side) {
                        continue;
                    }
                    let mut ctx =
                        Context::new(&binaries, &rootfs, format!("s{}-{name}", std::process::id()), 1);
                    let report = runner::play("failover-bench", &mut ctx, false, |ctx| {
                        failover::measure(ctx, side, options)
                    });
                    result[name] = of_report(report)?.0;
                }
                let text = table(&result);
                (result, text)
            }
            What::Stall { source, options } => {
                let (binaries, rootfs) = prepare(source, &tell)?;
                let result = stall::run(&binaries, &rootfs, options)?;
                let text = stall::render_table(&result);
                (result, text)
            }
            What::Backup { source } => of_scenario(BACKUP_BENCH, source, &tell)?,
            What::Database { source, megabytes, one_server } => {
                let (binaries, rootfs) = prepare(source, &tell)?;
                let mut ctx =
                    Context::new(&binaries, &rootfs, format!("s{}-database", std::process::id()), 1);
                let servers = if *one_server { 1 } else { 3 };
                of_report(runner::play("database-bench", &mut ctx, false, |ctx| {
                    large_database::measure(ctx, *megabytes, servers)
                }))?
            }
            What::Damage { source } => of_scenario(DAMAGE_BENCH, source, &tell)?,
            What::Health { source } => of_scenario(HEALTH_BENCH, source, &tell)?,
            What::Address { source } => {
                let (binaries, rootfs) = prepare(source, &tell)?;
                let mut result = carry::run(&tell)?;
                let faults: Vec<Scenario> = every().filter(|one| ADDRESS_BENCH.contains(&one.name)).collect();
                for report in runner::run(&faults, &binaries, &rootfs, 1, &Budget::serial(), None, |_| {}) {
                    ensure!(report.passed, "{}: {}", report.name, report.why);
                    result[report.name] = Value::Object(report.facts);
                }
                let text = table(&result);
                (result, text)
            }
            What::Sweep { agent, runs } => {
                packages::ensure(&tell)?;
                let muster = agent.binary(&tell)?;
                let result = probes::Bench { muster: &muster, runs: *runs, tell: &tell }.run()?;
                let text = probes::table(&result);
                (result, text)
            }
            What::Host { agent, runs } => {
                let muster = agent.binary(&tell)?;
                let result = HostBench { muster: &muster, runs: *runs, tell: &tell }.run()?;
                let text = table(&result);
                (result, text)
            }
        };
        if self.output == Output::Json {
            println!("{result}");
        } else {
            print!("{text}");
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// The facts that a scenario records, and the same as text.
fn of_scenario(scenario: Scenario, source: &Source, tell: Tell) -> Result<(Value, String)> {
    let (binaries, rootfs) = prepare(source, tell)?;
    let mut reports = runner::run(&[scenario], &binaries, &rootfs, 1, &Budget::serial(), None, |_| {});
    of_report(reports.pop().context("nothing was measured")?)
}

fn of_report(report: runner::Report) -> Result<(Value, String)> {
    ensure!(report.passed, "{}", report.why);
    let result = Value::Object(report.facts);
    let text = table(&result);
    Ok((result, text))
}

fn table(result: &Value) -> String {
    let entries = result.as_object().into_iter().flatten();
    let lines: Vec<[String; 2]> = entries.map(|(key, value)| [key.clone(), value.to_string()]).collect();
    view::table(&lines)
}
