//! The command line: commands, flags and help texts.

pub(super) mod help;
#[cfg(test)]
pub(super) mod page;
pub(super) mod unknown;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use muster_client::cli::status::metrics::MetricsCommand;
use muster_client::cli::status::{self, log};
use muster_client::cli::terminal::follow::Wait;
use muster_client::cli::terminal::screen::Detail;
use muster_client::cli::{OutputKind, kubeconfig, reboot, remote, user_data};
use muster_config::Flags;

use super::address::AddressCommand;
use super::backup::BackupCommand;
use super::drill::DrillCommand;
use super::rebind::RebindArgs;
use super::recover::RecoverArgs;
use super::remove::{discarded, reset};
use super::revisions::RevisionCommand;
use super::secrets::SecretsCommand;
use super::upgrade::UpgradeCommand;
use super::{invite, support, uninstall};

/// Turns machines into one highly available k3s cluster, and keeps it running.
#[derive(Parser)]
#[command(
    name = "muster",
    version,
    after_help = "Examples:\n  \
                  muster up --servers 1                  make this machine a cluster\n  \
                  muster invite | ssh root@ADDRESS sh    add a machine\n  \
                  muster status                          is the cluster healthy?\n\n\
                  Exit codes: 0 done, 1 failed, 2 wrong command line, 3 waiting,\n\
                  4 a person must act. Some commands have more: see their own help."
)]
pub(super) struct Cli {
    #[command(flatten)]
    pub(super) settings: Flags,
    /// How to print: for people or for programs. The variable MUSTER_OUTPUT sets it for all commands.
    #[arg(short, long, global = true, value_enum, ignore_case = true)]
    pub(super) output: Option<OutputKind>,
    /// Run the command on this machine, through ssh, such as ubuntu@10.0.0.11. Files in the command are those of this computer. The variable MUSTER_SSH sets it for all commands.
    #[arg(long = "ssh", global = true, value_name = "DESTINATION")]
    pub(super) _ssh: Option<String>,
    /// The flags that `remote::add_flags` gives to some commands.
    #[arg(skip)]
    pub(super) kubeconfig: Option<remote::Target>,
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Subcommand)]
pub(super) enum Command {
    /// Run Muster in the foreground. The service runs this. To start Muster, use muster up.
    Run,
    /// Create or join a cluster: install Muster as a service on this machine, start it, and show what happens until k3s serves.
    ///
    /// The settings of this command line are added to /etc/muster/conf.d/50-up.toml, and stay in force after a reboot.
    #[command(
        after_help = "Examples:\n  muster up --servers 1                                     a cluster of this machine alone\n  \
                      muster up --founders 10.0.0.11,10.0.0.12,10.0.0.13 --token-file /etc/muster/token\n\n\
                      Exit codes: 0 it serves, 1 failed, 3 it waits, 4 a person must act."
    )]
    Up {
        #[command(flatten)]
        detail: Detail,
        /// Return as soon as the service has started.
        #[arg(long)]
        no_wait: bool,
        /// Lower the number of servers without asking.
        #[arg(long)]
        yes: bool,
        /// The cluster's description, as for muster config apply. The files that it names are installed, too.
        #[arg(long, value_name = "FILE")]
        settings: Option<std::path::PathBuf>,
    },
    /// Print user-data with which new machines create a cluster by themselves. Run it on any machine, without root.
    ///
    /// --token-file names the cluster token here, and is created if it is missing. Settings such as --servers, --founders and --machines
    /// go into the user-data. It contains the token: treat it as a secret.
    #[command(after_help = "Examples:\n  \
        muster user-data --token-file token --from https://example.com/VERSION/muster \\\n      --floating-address 10.0.0.100 > user-data.yaml\n  \
        muster user-data --token-file token --cloud aws --worker > workers.yaml")]
    UserData(user_data::UserDataArgs),
    /// Print a script that makes a bare machine a member of this cluster. Run it on a server, as root.
    ///
    /// The script downloads Muster from this server, checks it, writes the settings and the token, and runs muster up. It contains the
    /// token: treat it as a secret.
    #[command(
        after_help = "Examples:\n  muster invite | ssh root@10.0.0.12 sh\n  muster invite --worker | ssh admin@10.0.0.14 sudo sh\n  \
                            muster invite --cloud-init > user-data"
    )]
    Invite(invite::InviteArgs),
    /// Check a k3s cluster that another tool has installed, and let Muster look after it. Run it on a server, as root.
    ///
    /// Without a flag it shows what puts the cluster at risk, and changes nothing.
    #[command(after_help = "Examples:
  muster adopt                check the cluster
  \
        muster adopt --yes          back it up and watch it
  \
        muster adopt --take-over    heal and upgrade it, too

\
        Exit codes: 0 done, or no risk; 1 failed or refused; 3 a check could not be made;
4 there is a risk, or a person must act.")]
    Adopt(super::adopt::AdoptArgs),
    /// Show what muster apply would change on this host. Changes nothing.
    #[command(after_help = "Example:\n  muster plan")]
    Plan(HostArgs),
    /// Prepare this host for k3s. Undo it with muster revert.
    #[command(
        after_help = "Examples:\n  muster apply\n  muster apply --root /mnt/image\n\nExit codes: 0 done, 1 this host cannot run k3s, or a step failed."
    )]
    Apply(HostArgs),
    /// Undo what Muster changed on this host. Refused while k3s runs here: its pods need it.
    #[command(after_help = "Example:\n  muster revert")]
    Revert {
        #[command(flatten)]
        host: HostArgs,
        /// Do it although this machine is a member of a cluster, and k3s will start here again without these settings.
        #[arg(long)]
        yes: bool,
    },
    /// Check whether this machine can run k3s, as a server or as an agent, and say what to fix first. Run it as root.
    ///
    /// It changes nothing. To measure the disk it writes a few kilobytes where etcd will live, and removes them.
    #[command(after_help = "Example:\n  muster doctor --peer 10.0.0.12 --peer 10.0.0.13:6443\n\n\
                      Exit codes: 0 it can do what it is configured for, 5 it can be an agent only, 6 neither.")]
    Doctor {
        /// Also test whether the ports of this other machine can be reached: 6443, 2379, 2380 and 10250, or the one given.
        #[arg(long = "peer", value_name = "ADDR[:PORT]", value_delimiter = ',')]
        peers: Vec<muster_host::ProbeTarget>,
        /// Also list the checks that passed.
        #[arg(short, long)]
        verbose: bool,
    },
    /// Show the state of the cluster and of this machine.
    #[command(after_help = "Examples:\n  muster status\n  muster status --watch\n  muster status -o json")]
    Status(status::StatusArgs),
    /// Show what this machine waits for, what Muster does about it, and what you can do.
    #[command(
        after_help = "Examples:\n  muster why\n  muster why --server 10.0.0.11 --token-file token\n  muster why --explain founder-silent\n  muster why --explain                  every rule that needs a person\n\n\
                      Exit codes: 0 it serves, 1 Muster does not run, 3 it waits, 4 a person must act."
    )]
    Why {
        /// Explain a rule: the word before the colon. Without a name: list all rules that need a person.
        #[arg(long, value_name = "RULE")]
        explain: Option<Option<String>>,
        #[command(flatten)]
        server: status::by_token::ServerArg,
    },
    /// Take this machine out of its cluster. Its pods move to other machines first, and its data is moved aside.
    ///
    /// It stays out, even after a reboot, until muster leave --cancel. If the cluster would lose its quorum, the machine remains a member.
    #[command(
        after_help = "Examples:\n  muster leave --reason \"goes to the workshop\" --yes\n  muster leave --cancel"
    )]
    Leave {
        /// Why, for the log.
        #[arg(long, default_value = "muster leave")]
        reason: String,
        /// Do it. Without --yes the command only says what it would do.
        #[arg(long)]
        yes: bool,
        /// Continue although a disruption budget protects a pod here. That pod ends.
        #[arg(long, conflicts_with = "cancel")]
        ignore_budgets: bool,
        /// Take the request back: the machine stays, or joins again.
        #[arg(long, conflicts_with = "yes")]
        cancel: bool,
        /// For muster-leave.service: leave if the machine is being powered off, and do nothing if it reboots.
        #[arg(long, hide = true, conflicts_with_all = ["yes", "cancel"])]
        on_poweroff: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Take any machine out of the cluster: move its pods away, stop k3s there, and delete its Node. Run it on a server as root, or with --kubeconfig.
    ///
    /// Its identity is revoked, so it gets no new token, backup, setting or file, and stays out until you run this with --cancel. If the
    /// cluster would lose its quorum, it waits as a member.
    #[command(after_help = "Examples:\n  muster remove node4\n  muster remove node4 --cancel")]
    Remove(muster_client::cli::remove::RemoveArgs),
    /// Remove Muster and k3s from this machine: leave the cluster, stop the pods, undo the changes to the host, and delete the files.
    ///
    /// k3s's data is deleted. Local volumes, backups, the token and data that was moved aside stay. Refused where this machine may have
    /// the only copy of the cluster's data, or the other servers need it.
    #[command(
        after_help = "Examples:\n  muster uninstall\n  muster uninstall --give-up-cluster    on the last server"
    )]
    Uninstall(uninstall::UninstallArgs),
    /// Write one archive for a bug report, with known secrets masked. Run it as root.
    ///
    /// It has the status, the settings, the decision log, the host checks, and the end of the journals of Muster and k3s. A journal
    /// can hold anything, even an application's password: read the archive before you share it.
    #[command(after_help = "Examples:\n  muster support\n  muster support --k3s-journal")]
    Support(support::SupportArgs),
    /// Show what happened to the cluster, and what this machine decided. Needs root.
    ///
    /// The short form has the events of the cluster. The long form has every decision, too.
    /// For the messages of the service: journalctl -u muster
    #[command(
        after_help = "Examples:\n  muster log --since 22:00\n  muster log -v --since 2h\n  muster log --kind remedy,refusal\n  muster log --verify"
    )]
    Log(log::LogArgs),
    /// List data that was moved aside on this machine, and delete it when you say so.
    #[command(after_help = "Examples:\n  muster discarded\n  muster discarded --remove --yes")]
    Discarded(discarded::DiscardedArgs),
    /// Show which other machines answer, and how they are found. It works without the service, and changes nothing.
    #[command(
        after_help = "Exit codes: 0 some were found, 3 none.\n\nExample:\n  muster discover --output json"
    )]
    Discover,
    /// Check this machine, or with --all the whole cluster. The result is the exit code, for load balancers and scripts.
    #[command(
        after_help = "Exit codes: 0 healthy; 1 Muster does not run, or hangs; 3 with --ready: it waits, or something is missing;\n\
                      4 a person must act. With --all: 3 Muster fixes what is wrong; 4 a person must.\n\n\
                      Examples:\n  muster health --ready --wait 600\n  muster health --all"
    )]
    Health {
        /// Require that it serves. Without this, a machine that waits or is degraded counts as healthy.
        #[arg(long)]
        ready: bool,
        /// Wait up to this many seconds until it is healthy. Ends early if the machine has needed a person for 15 seconds.
        #[arg(long, value_name = "SECONDS")]
        wait: Option<u64>,
        /// Check the whole cluster: list everything that is wrong, for how long, and what to do. It works while the API is down.
        #[arg(long, conflicts_with_all = ["ready", "wait"])]
        all: bool,
        #[command(flatten)]
        server: status::by_token::ServerArg,
    },
    /// Recover from a lost quorum: keep this server's data; the others rejoin empty.
    ///
    /// Data that only the lost servers had is gone. Refused if it is enough to start the missing servers.
    ///
    /// With --from, restore a backup instead. That also works on a new machine, after the loss of all servers.
    ///
    /// While the cluster has its quorum, --destroyed alone lets the pods of dead machines start elsewhere, with their volumes.
    #[command(
        after_help = "Examples:\n  muster recover\n  muster recover --destroyed node2,node3 --survivor node1 --reason \"rack burnt\" --yes\n  \
                      muster recover --destroyed node4 --yes\n  \
                      muster recover --from cluster.backup --token-file token --yes"
    )]
    Recover(RecoverArgs),
    /// Repair a split cluster: move this machine into the other half. Data that only this half has is lost.
    #[command(after_help = "Example:\n  muster fold --into node2 --yes")]
    Fold {
        /// Node name or address of a server of the cluster that stays.
        #[arg(long, value_name = "NODE")]
        into: String,
        /// Do it. Without --yes the command only says what it would do.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Bind a claim to the copy of its local volume on this machine. Run it as root, after you have copied the directory here.
    ///
    /// The directory must have the same path as on the old node. Refused while a pod there may still write. No data is copied or deleted.
    #[command(
        after_help = "Examples:\n  muster rebind shop/data --yes\n  muster rebind shop/data --kubeconfig admin.yaml --yes    on an agent"
    )]
    Rebind(RebindArgs),
    /// Make this machine a new node: it forgets which node it was, and joins the cluster again.
    ///
    /// For a copied disk, a damaged ledger, or data of another cluster. What it gives up is moved aside, not deleted. Refused where this
    /// machine may have the only copy of the cluster's data, or the other servers need it.
    #[command(
        after_help = "Examples:\n  muster reset          shows what would happen\n  muster reset --yes"
    )]
    Reset {
        #[command(flatten)]
        args: reset::ResetArgs,
        #[command(flatten)]
        wait: Wait,
    },
    /// Make, list and check backups of the cluster. Muster makes one every hour.
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Replace the key with which k3s encrypts Secrets.
    #[command(subcommand)]
    Secrets(SecretsCommand),
    /// Upgrade k3s or Muster in the whole cluster. Without a release: show what runs, what is wanted, and what it waits for.
    #[command(after_help = "Examples:\n  muster upgrade\n  muster upgrade k3s v1.37.2")]
    Upgrade {
        #[command(subcommand)]
        command: Option<UpgradeCommand>,
    },
    /// Stop all replacements, planned restarts and reboots in the cluster for some time. Run it on a server, as root.
    ///
    /// Backups and the floating address continue. The pause survives restarts, and every muster status shows it.
    #[command(after_help = "Example:\n  muster pause --for 4h --reason \"new disks in rack 2\"\n\n\
                            Exit codes: 0 paused; 1 failed; 3 a server has not received it yet.")]
    Pause(super::pause::PauseArgs),
    /// End a pause. Run it on a server, as root.
    #[command(after_help = "Example:\n  muster resume")]
    Resume,
    /// Reboot machines one at a time, after their pods have moved away. Run it on a server as root, or with --kubeconfig.
    #[command(
        after_help = "Examples:\n  muster reboot node2\n  muster reboot --all\n  muster reboot --cancel"
    )]
    Reboot(reboot::RebootArgs),
    /// Try again what this machine has given up: settings that failed, or a reboot above the daily limit. Needs root.
    #[command(after_help = "Examples:\n  muster retry\n  muster retry --skip-workloads")]
    Retry(super::retry::RetryArgs),
    /// Simulate a failure, and measure what clients notice. Muster undoes it afterwards.
    #[command(subcommand)]
    Drill(DrillCommand),
    /// Show who created the cluster, or start again when the machine that was creating it is destroyed.
    #[command(subcommand)]
    Founding(FoundingCommand),
    /// Show or check the settings, or change them for the whole cluster.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Make a cluster token, or a token for workers.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Print a kubeconfig that expires. Run this on a server as root, or anywhere with --server and --token-file.
    #[command(
        after_help = "Examples:\n  muster kubeconfig --server https://10.0.0.100:6443 --token-file token > admin.yaml\n  muster kubeconfig > admin.yaml\n  muster kubeconfig --user ci --group deployers --days 7 > ci.yaml\n\n\
                      Exit codes: 0 done, 1 failed or refused, 3 no server has answered in time."
    )]
    Kubeconfig(kubeconfig::KubeconfigArgs),
    /// Configure a load balancer for the API.
    #[command(subcommand)]
    Address(AddressCommand),
    /// Print metrics and alert rules for Prometheus, and a dashboard for Grafana.
    #[command(subcommand)]
    Metrics(MetricsCommand),
    /// Say whether k3s may start on this machine. k3s's own service calls this before every start.
    #[command(hide = true)]
    Gate {
        /// How k3s should start.
        #[arg(id = "start_as", value_name = "ROLE")]
        role: GateRole,
        /// Directory of k3s's data. With this and --state-dir no configuration is read.
        #[arg(long)]
        k3s_data_dir: Option<PathBuf>,
        /// The unit is another tool's.
        #[arg(long)]
        watched: bool,
    },
    /// Keep the floating address on this machine. Muster's unit calls this when Muster has ended.
    #[command(hide = true)]
    KeepAddress,
    /// Answer the balancers' checks of the web ports. Muster's unit starts this when Muster has ended.
    #[command(hide = true)]
    AnswerChecks {
        /// The node's address, with the gossip port.
        own: std::net::SocketAddr,
    },
    /// Print how the kernel keeps the wall clock, as JSON: the service calls this to look outside its sandbox.
    #[command(hide = true)]
    Clock,
    /// Receive one command from a workstation, and run it: --ssh starts this.
    #[command(hide = true)]
    Relay {
        /// The variable SSH_CONNECTION.
        connection: String,
    },
    /// End all pods of a stopped k3s: the service calls this outside its sandbox, before a repair.
    #[command(hide = true)]
    EndPods(muster_k3s::service::end_pods::EndPods),
    /// Probe addresses from a pod's network namespace: the service calls this outside its sandbox.
    #[command(hide = true)]
    ProbeNetwork {
        /// Path of the namespace.
        #[arg(long)]
        namespace: PathBuf,
        /// The probes, as JSON.
        #[arg(long)]
        probes: String,
    },
    /// Prepare or check a machine image before it is copied.
    #[command(subcommand)]
    Image(ImageCommand),
    /// Print the completions of the commands and flags for a shell.
    #[command(after_help = "Example:\n  muster completion bash > /etc/bash_completion.d/muster")]
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Print the version and its commit.
    Version,
}

#[derive(Subcommand)]
pub(super) enum ImageCommand {
    /// Remove identity, tokens, k3s's data and traces from an image, and say what is left. It can be run again at any time.
    #[command(
        after_help = "Exit codes: 0 the image may be copied, 1 something is left or it could not be sealed.\n\n\
                            Example:\n  muster image seal --root /mnt/image"
    )]
    Seal {
        #[command(flatten)]
        image: ImageArgs,
        /// With --root /: this machine becomes the image. Refused while k3s or Muster runs.
        #[arg(long)]
        this_machine: bool,
    },
    /// Refuse an image that carries a token, an identity or k3s's data. Changes nothing.
    #[command(
        after_help = "Exit codes: 0 the image may be copied, 1 it is refused, or could not be read.\n\n\
                            Example:\n  muster image verify --root /mnt/image --secret-file ~/cluster-token"
    )]
    Verify {
        #[command(flatten)]
        image: ImageArgs,
    },
}

#[derive(Args)]
pub(super) struct ImageArgs {
    /// The root of the image: a directory, or where its file system is mounted.
    #[arg(long, value_name = "DIR")]
    pub(super) root: PathBuf,
    /// Leave this row alone. Only for rows of the kind trace: see docs/images.md. May be given several times.
    #[arg(long, value_name = "ROW")]
    pub(super) keep: Vec<String>,
    /// File with a secret that must not be in the image, such as the token. Every file is searched for it.
    #[arg(long, value_name = "FILE")]
    pub(super) secret_file: Option<PathBuf>,
}

#[derive(Args)]
pub(super) struct HostArgs {
    /// Prepare a mounted image instead of this machine: files only, no running kernel.
    #[arg(long, value_name = "DIR", default_value = "/")]
    pub(super) root: PathBuf,
}

#[derive(Subcommand)]
pub(super) enum FoundingCommand {
    /// Show who created the cluster, and what this machine approved.
    Show,
    /// Create a new, empty cluster with an expired token. Only when every server of the old cluster is destroyed.
    #[command(
        after_help = "Example:\n  muster founding open --reason \"all old servers were deleted\" --yes"
    )]
    Open {
        /// The reason, shown by muster why.
        #[arg(long, default_value = "muster founding open")]
        reason: String,
        /// Do it. Without --yes the command only says what it would allow.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Start again when the machine that was creating the cluster was destroyed before another one joined. The others create a new one.
    #[command(after_help = "Example:\n  muster founding annul --reason \"node2 burnt\" --yes")]
    Annul {
        /// The reason. All machines keep it in their log.
        #[arg(long, default_value = "muster founding annul")]
        reason: String,
        /// Silent machines that will never start again with their disks.
        #[arg(long, value_name = "NAME", value_delimiter = ',')]
        destroyed: Vec<String>,
        /// Do it. Without --yes the command only says what it would end.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: Wait,
    },
}

#[derive(Subcommand)]
pub(super) enum ConfigCommand {
    /// Show the settings, and who set them. Secrets are masked.
    #[command(after_help = "Example:\n  muster config show", after_long_help = muster_config::all_keys())]
    Show(Detail),
    /// Check the settings and the token without starting anything.
    #[command(
        after_help = "Example:\n  muster config check --config-dir ./conf\n\nExit codes: 0 Muster would take them, 1 it would not."
    )]
    Check,
    #[command(flatten)]
    Cluster(RevisionCommand),
}

#[derive(Subcommand)]
pub(super) enum TokenCommand {
    /// Print a new random cluster token. Give the same one to every machine.
    ///
    /// It can create a cluster only in its first days. Machines can join with it at any time.
    #[command(after_help = "Examples:\n  mkdir -p /etc/muster && muster token new > /etc/muster/token\n  \
                      muster token new --founds-for 90d     for images that are switched on later")]
    New {
        /// For how many days after today it can create a cluster, such as 90d.
        #[arg(long, value_name = "DAYS", default_value = "3d", value_parser = muster_core::identity::birth::parse_days)]
        founds_for: u16,
    },
    /// Give the cluster a new token, and print it at once. Run it on a server, as root.
    ///
    /// It also changes k3s's passwords and the worker token, so the servers restart k3s one at a time. Administrators' kubeconfigs lose
    /// their rights. Every machine gets its new token by itself, and one that is off gets it within 30 days. New machines need the new one.
    #[command(after_help = "Example:\n  muster token rotate > new-token\n\n\
                            Exit codes: 0 every machine that runs has it, 1 it was refused, or some do not have it yet.")]
    Rotate(super::token::RotateArgs),
    /// Print this machine's cluster token, to copy it to a new machine.
    #[command(after_help = "Example:\n  muster token show > token")]
    Show,
    /// Print the worker token, for machines that you trust less.
    ///
    /// A machine with this token can become an agent or a balancer, never a server. It cannot read the cluster's keys or backups.
    #[command(after_help = "Examples:\n  muster token worker > worker-token\n  \
                      muster token worker --cluster lab --token-file ./token > worker-token")]
    Worker,
}

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum GateRole {
    /// `k3s server`.
    Server,
    /// `k3s agent`.
    Agent,
}

impl Command {
    /// Whether a service runs this command. A wrongly set variable must not stop it, because nobody would
    /// read the error.
    pub(super) fn is_of_a_service(&self) -> bool {
        matches!(
            self,
            Self::Run
                | Self::Gate { .. }
                | Self::KeepAddress
                | Self::AnswerChecks { .. }
                | Self::Clock
                | Self::EndPods(_)
                | Self::ProbeNetwork { .. }
                | Self::Relay { .. }
        )
    }

    /// Whether the command changes k3s or the membership, which Muster does only where it runs k3s itself.
    pub(super) fn needs_own_k3s(&self) -> bool {
        let may_change = matches!(
            self,
            Self::Leave { .. }
                | Self::Remove(_)
                | Self::Uninstall(_)
                | Self::Recover(_)
                | Self::Fold { .. }
                | Self::Reset { .. }
                | Self::Secrets(_)
                | Self::Config(ConfigCommand::Cluster(_))
                | Self::Upgrade { .. }
                | Self::Drill(_)
                | Self::Founding(_)
                | Self::Token(TokenCommand::Rotate(_))
        );
        may_change && !self.only_shows()
    }

    /// Whether the command changes nothing, and may be ended at any moment.
    pub(super) fn only_shows(&self) -> bool {
        if let Self::Adopt(args) = self {
            return args.only_looks();
        }
        if let Self::Config(ConfigCommand::Cluster(command)) = self {
            return command.only_shows();
        }
        matches!(
            self,
            Self::Plan(_)
                | Self::Doctor { .. }
                | Self::Status(_)
                | Self::Why { .. }
                | Self::Log(_)
                | Self::Kubeconfig(_)
                | Self::Address(_)
                | Self::Metrics(MetricsCommand::Show { to: None })
                | Self::Metrics(MetricsCommand::Rules { .. } | MetricsCommand::Dashboard)
                | Self::Discover
                | Self::Health { .. }
                | Self::Founding(FoundingCommand::Show)
                | Self::Backup(
                    BackupCommand::List | BackupCommand::Show { .. } | BackupCommand::Verify { .. }
                )
                | Self::Config(ConfigCommand::Show(_) | ConfigCommand::Check)
                | Self::Token(TokenCommand::New { .. } | TokenCommand::Show | TokenCommand::Worker)
                | Self::Drill(DrillCommand::Last)
                | Self::Upgrade { command: None }
                | Self::Clock
                | Self::Image(ImageCommand::Verify { .. })
                | Self::Completion { .. }
                | Self::Version
        )
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn a_new_token_founds_for_the_days_that_the_docs_say() {
        let cli = Cli::try_parse_from(["muster", "token", "new"]).unwrap();
        let Command::Token(TokenCommand::New { founds_for }) = cli.command else { panic!("another command") };
        assert_eq!(founds_for, muster_core::identity::birth::FOUNDS_FOR);
    }

    #[test]
    fn a_command_that_acts_on_this_machine_refuses_a_kubeconfig() {
        let parse = |name| crate::cli::command().try_get_matches_from(["muster", name, "--kubeconfig", "a"]);

        assert_eq!(
            muster_client::cli::remote::read_flags(&parse("status").unwrap(), &Default::default())
                .unwrap()
                .file,
            PathBuf::from("a")
        );
        assert!(parse("leave").is_err() && parse("uninstall").is_err() && parse("health").is_err());
    }

    /// clap finds clashing names only when it runs.
    #[test]
    fn the_command_tree_is_sound() {
        Cli::command().debug_assert();
        for line in [
            "muster gate server",
            "muster address config haproxy",
            "muster gate agent",
            "muster up --servers 1",
            "muster discover --output json",
            "muster discarded --remove --all --yes",
            "muster log -n 20 -f",
            "muster plan --root /mnt",
            "muster log --kind remedy,refusal --since 2h",
            "muster log --verify --output json",
            "muster token new --founds-for 90d",
            "muster upgrade",
            "muster upgrade k3s v1.37.2 --yes",
            "muster founding open --yes",
            "muster image seal --root / --this-machine --keep logs --keep temporary",
            "muster image verify --root /mnt --secret-file /root/token",
            "muster doctor --peer 10.0.0.2,node3:6443 --peer [fd00::4]",
        ] {
            assert!(Cli::try_parse_from(line.split(' ')).is_ok(), "{line}");
        }
    }

    /// Collects the visible commands and flags that have no description.
    fn undescribed(command: &clap::Command, path: &str, found: &mut Vec<String>) {
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            if arg.get_long_help().or(arg.get_help()).is_none() {
                found.push(format!("{path} --{}", arg.get_id()));
            }
            if arg.is_hide_short_help_set() && arg.get_long_help().is_none() {
                found.push(format!("{path} --{} in the manual page", arg.get_id()));
            }
        }
        for inner in command.get_subcommands().filter(|inner| !inner.is_hide_set()) {
            let path = format!("{path} {}", inner.get_name());
            if inner.get_about().is_none() {
                found.push(path.clone());
            }
            undescribed(inner, &path, found);
        }
    }

    #[test]
    fn every_command_and_every_setting_has_its_text() {
        let mut found = Vec::new();
        undescribed(&crate::cli::command(), "muster", &mut found);
        assert_eq!(found, Vec::<String>::new());
    }
}
