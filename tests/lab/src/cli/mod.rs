//! The command line of `cargo lab`.

mod bench;
mod choose;
mod group;
mod life;
mod rehearse;
mod scenario;
mod source;
mod up;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand, ValueEnum};

use self::source::{Source, prepare};
use crate::setup::{self, packages, rootfs};
use crate::wait;

/// Starts hosts with real systemd on this machine, makes one cluster of them, and lets you try failures.
#[derive(Debug, Parser)]
#[command(name = "cargo lab", bin_name = "cargo lab", version)]
struct Cli {
    /// Name of the lab. Several can run at the same time.
    #[arg(long, global = true, default_value = "lab")]
    name: String,
    #[command(subcommand)]
    command: Command,
}

/// How a result is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    /// For people.
    Table,
    /// For machines: one JSON document on standard output.
    Json,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start identical hosts and show how they form one cluster, with a web service in it.
    Up(up::Up),
    /// Install the lab's packages and build the hosts' root file system ahead of time, and print its path.
    Prepare,
    /// Show the state of every node.
    Status {
        #[arg(long, value_enum, default_value = "table")]
        output: Output,
    },
    /// Run `muster why` in a host.
    Why {
        /// Number or name, as in 2 or node2.
        host: String,
    },
    /// Show a host's journal: Muster and k3s.
    Logs {
        /// Number or name.
        host: String,
        /// Keep printing new lines.
        #[arg(short, long)]
        follow: bool,
        /// Another unit.
        #[arg(short, long)]
        unit: Option<String>,
    },
    /// Open a shell in a host, or run a command there.
    Shell {
        /// Number or name.
        host: String,
        /// A command instead of a shell.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Run kubectl on a server of the cluster.
    Kubectl {
        /// Its arguments.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Show what happens until Ctrl-C.
    Watch,
    /// Cut a host's power.
    Kill {
        /// Number or name.
        host: String,
    },
    /// Power a host on.
    Start {
        /// Number or name.
        host: String,
    },
    /// Reboot a host.
    Reboot {
        /// Number or name.
        host: String,
    },
    /// Pause every process of a host.
    Freeze {
        /// Number or name.
        host: String,
    },
    /// Continue a frozen host.
    Thaw {
        /// Number or name.
        host: String,
    },
    /// Reinstall a host and power it on: same name, address and configuration, empty disk.
    Wipe {
        /// Number or name.
        host: String,
    },
    /// Add one more host with the same configuration and power it on.
    Add,
    /// Divide the network, as in 1,2|3,4,5.
    Partition {
        /// Groups of hosts, divided by `|`.
        groups: String,
    },
    /// Undo a partition.
    Heal,
    /// Run the acceptance tests, each on hosts of its own.
    Scenario(scenario::ScenarioArgs),
    /// List the scenarios that CI plays for the changes in this clone.
    Choose(choose::ChooseArgs),
    /// Play a random schedule of what happens to a cluster over years, on a real k3s.
    Life(life::LifeArgs),
    /// Play an autoscaling group against a mock of the cloud, without any command on its machines.
    Group(group::GroupArgs),
    /// Measure how long a cluster takes to form, and what Muster costs.
    Bench(bench::BenchArgs),
    /// Carry connections to others, as the server with the floating address does: for `bench address`.
    #[command(hide = true)]
    Carry {
        /// Where.
        listen: std::net::SocketAddr,
        /// To whom.
        to: Vec<std::net::SocketAddr>,
    },
    /// Remove the lab: processes, mounts, namespaces, cgroups, files.
    Down {
        /// Every lab on this machine, also what a killed run left behind.
        #[arg(long)]
        all: bool,
    },
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    let cli = Cli::parse();
    match run(cli) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("cargo lab: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: Cli) -> Result<ExitCode> {
    let name = cli.name.as_str();
    match &cli.command {
        Command::Scenario(scenario) => return scenario.run(),
        Command::Choose(choose) => return choose.run(),
        Command::Life(life) => return life.run(),
        Command::Group(group) => return group.run(),
        Command::Bench(bench) => return bench.run(),
        Command::Carry { listen, to } => {
            crate::bench::carry::carry(*listen, to)?;
            return Ok(ExitCode::SUCCESS);
        }
        Command::Up(up) => {
            root_and_interrupts()?;
            return up.run(name);
        }
        Command::Watch => root_and_interrupts()?,
        _ => setup::need_root()?,
    }
    match cli.command {
        Command::Up(_)
        | Command::Scenario(_)
        | Command::Choose(_)
        | Command::Life(_)
        | Command::Group(_)
        | Command::Bench(_)
        | Command::Carry { .. } => {}
        Command::Prepare => {
            let tell = |text: &str| eprintln!("==> {text}");
            packages::ensure(&tell)?;
            packages::also(&packages::DATABASES, &tell)?;
            println!("{}", rootfs::ensure(&tell)?.display());
        }
        Command::Status { output } => rehearse::status(name, output)?,
        Command::Why { host } => return rehearse::why(name, &host),
        Command::Logs { host, follow, unit } => return rehearse::logs(name, &host, follow, unit.as_deref()),
        Command::Shell { host, command } => return rehearse::shell(name, &host, &command),
        Command::Kubectl { args } => return rehearse::kubectl(name, &args),
        Command::Watch => rehearse::watch(name)?,
        Command::Kill { host } => rehearse::on_host(name, &host, "power cut", |host| host.power_cut())?,
        Command::Start { host } => {
            rehearse::on_host(name, &host, "powered on", |host| host.start().map(drop))?
        }
        Command::Reboot { host } => rehearse::on_host(name, &host, "rebooted", |host| host.reboot())?,
        Command::Freeze { host } => rehearse::on_host(name, &host, "frozen", |host| host.freeze())?,
        Command::Thaw { host } => rehearse::on_host(name, &host, "continues", |host| host.thaw())?,
        Command::Wipe { host } => rehearse::on_host(name, &host, "reinstalled and powered on", |host| {
            host.wipe()?;
            host.start().map(drop)
        })?,
        Command::Add => rehearse::add(name)?,
        Command::Partition { groups } => rehearse::partition(name, &groups)?,
        Command::Heal => rehearse::heal(name)?,
        Command::Down { all } => rehearse::down(name, all)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Requires root, and makes Ctrl-C clean up.
fn root_and_interrupts() -> Result<()> {
    setup::need_root()?;
    wait::catch_interrupts()
}
