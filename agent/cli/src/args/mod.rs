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
                  Exit codes: 0 done, 1 failed, 2 invalid command line, 3 waiting,\n\
                  4 needs an operator. Some commands have more: see their own help."
)]
pub(super) struct Cli {
    #[command(flatten)]
    pub(super) settings: Flags,
    /// Output format. MUSTER_OUTPUT sets it for all commands.
    #[arg(short, long, global = true, value_enum, ignore_case = true)]
    pub(super) output: Option<OutputKind>,
    /// Run the command on this machine over SSH, such as ubuntu@10.0.0.11. File arguments refer to your own
    /// computer. MUSTER_SSH sets it for all commands.
    #[arg(long = "ssh", global = true, value_name = "DESTINATION")]
    pub(super) _ssh: Option<String>,
    /// The flags that `remote::add_flags` gives to some commands.
    #[arg(skip)]
    pub(super) kubeconfig: Option<remote::Target>,
    /// Whether the command has the flag `--yes`, given or not.
    #[arg(skip)]
    pub(super) takes_yes: bool,
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Subcommand)]
pub(super) enum Command {
    /// Run Muster in the foreground. The service runs this. To start Muster, use muster up.
    Run,
    /// Create or join a cluster. This installs Muster as a service, starts it, and shows the progress until
    /// k3s is ready.
    ///
    /// Settings on this command line are saved in /etc/muster/conf.d/50-up.toml, so they survive a reboot.
    #[command(
        after_help = "Examples:\n  muster up --servers 1                                     a cluster of this machine alone\n  \
                      muster up --founders 10.0.0.11,10.0.0.12,10.0.0.13 --token-file /etc/muster/token\n\n\
                      Exit codes: 0 serving, 1 failed, 3 waiting, 4 needs an operator."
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
        /// A cluster description, as for muster config apply. Files that it refers to are installed, too.
        #[arg(long, value_name = "FILE")]
        settings: Option<std::path::PathBuf>,
    },
    /// Generate cloud-init user-data that bootstraps a cluster. Run it anywhere, without root.
    ///
    /// The cluster token is read from --token-file, which is created if it is missing. Settings such as
    /// --servers, --founders and --machines go into the user-data. It also contains the token, so treat it as
    /// a secret.
    #[command(after_help = "Examples:\n  \
        muster user-data --token-file token --from https://example.com/VERSION/muster \\\n      --floating-address 10.0.0.100 > user-data.yaml\n  \
        muster user-data --token-file token --cloud aws --worker > workers.yaml")]
    UserData(user_data::UserDataArgs),
    /// Print a script that joins a new machine to this cluster. Run it on a server, as root.
    ///
    /// The script downloads Muster from this server, verifies it, writes the settings and the token, and runs
    /// muster up. It contains the token, so treat it as a secret.
    #[command(
        after_help = "Examples:\n  muster invite | ssh root@10.0.0.12 sh\n  muster invite --worker | ssh admin@10.0.0.14 sudo sh\n  \
                            muster invite --cloud-init > user-data"
    )]
    Invite(invite::InviteArgs),
    /// Check a k3s cluster that another tool has installed, and let Muster manage it. Run it on a server, as
    /// root.
    ///
    /// Without a flag, it lists the cluster's risks and changes nothing.
    #[command(after_help = "Examples:
  muster adopt                check the cluster
  \
        muster adopt --yes          back it up and watch it
  \
        muster adopt --take-over    heal and upgrade it, too

\
        Exit codes: 0 done, or no risk; 1 failed or refused; 3 a check could not be made;
4 there is a risk, or an operator must act.")]
    Adopt(super::adopt::AdoptArgs),
    /// Show what muster apply would change on this host. Changes nothing.
    #[command(after_help = "Example:\n  muster plan")]
    Plan(HostArgs),
    /// Prepare this host for k3s. Undo it with muster revert.
    #[command(
        after_help = "Examples:\n  muster apply\n  muster apply --root /mnt/image\n\nExit codes: 0 done, 1 this host cannot run k3s, or a step failed."
    )]
    Apply(HostArgs),
    /// Undo Muster's changes to this host. Refused while k3s is running, because its pods depend on them.
    #[command(after_help = "Example:\n  muster revert")]
    Revert {
        #[command(flatten)]
        host: HostArgs,
        /// Revert even though this machine is in a cluster, and k3s will start again without these settings.
        #[arg(long)]
        yes: bool,
    },
    /// Check whether this machine can run k3s as a server or an agent, and show what to fix first. Run it as
    /// root.
    ///
    /// It changes nothing. To measure disk latency, it briefly writes a few kilobytes where etcd will keep
    /// its data.
    #[command(after_help = "Example:\n  muster doctor --peer 10.0.0.12 --peer 10.0.0.13:6443\n\n\
                      Exit codes: 0 it can run in its configured role, 5 only as an agent, 6 it cannot run k3s.")]
    Doctor {
        /// Also test another machine's ports: 6443, 2379, 2380 and 10250, or the one that you give.
        #[arg(long = "peer", value_name = "ADDR[:PORT]", value_delimiter = ',')]
        peers: Vec<muster_host::ProbeTarget>,
        /// Also list the checks that passed.
        #[arg(short, long)]
        verbose: bool,
    },
    /// Show the state of the cluster and of this machine.
    #[command(after_help = "Examples:\n  muster status\n  muster status --watch\n  muster status -o json")]
    Status(status::StatusArgs),
    /// Explain what this machine is waiting for, what Muster is doing about it, and what you can do.
    #[command(
        after_help = "Examples:\n  muster why\n  muster why --server 10.0.0.11 --token-file token\n  muster why --explain founder-silent\n  muster why --explain                  every rule that needs an operator\n\n\
                      Exit codes: 0 serving, 1 Muster is not running, 3 waiting, 4 needs an operator."
    )]
    Why {
        /// Explain a rule, which is the name before the colon in a message. Without a name, list all rules
        /// that need an operator.
        #[arg(long, value_name = "RULE")]
        explain: Option<Option<String>>,
        #[command(flatten)]
        server: status::by_token::ServerArg,
    },
    /// Drain this machine, and take it out of its cluster. Its k3s data is moved aside.
    ///
    /// It stays out, even after a reboot, until you run muster leave --cancel. It does not leave while that
    /// would cost the cluster its quorum.
    #[command(
        after_help = "Examples:\n  muster leave --reason \"hardware repair\" --yes\n  muster leave --cancel"
    )]
    Leave {
        /// The reason, for the log.
        #[arg(long, default_value = "muster leave")]
        reason: String,
        /// Carry it out. Without --yes, the command only shows what it would do.
        #[arg(long)]
        yes: bool,
        /// Continue even if a PodDisruptionBudget blocks the drain. The pod that it protects is stopped.
        #[arg(long, conflicts_with = "cancel")]
        ignore_budgets: bool,
        /// Cancel the request, so that the machine stays or rejoins.
        #[arg(long, conflicts_with = "yes")]
        cancel: bool,
        /// For muster-leave.service: leave if the machine is being powered off, and do nothing if it reboots.
        #[arg(long, hide = true, conflicts_with_all = ["yes", "cancel"])]
        on_poweroff: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Drain a machine, stop k3s on it, and delete its Node. Run it on a server as root, or with
    /// --kubeconfig.
    ///
    /// The machine's identity is revoked, so it gets no new tokens, backups, settings or files, and stays out
    /// until you run this with --cancel. It is not removed while that would cost the cluster its quorum.
    #[command(after_help = "Examples:\n  muster remove node4\n  muster remove node4 --cancel")]
    Remove(muster_client::cli::remove::RemoveArgs),
    /// Remove Muster and k3s from this machine. It leaves the cluster, stops its pods, reverts the host's
    /// changes, and deletes the files.
    ///
    /// k3s's data is deleted. Local volumes, backups, the token and data that was moved aside are kept.
    /// Refused if this machine may have the only copy of the cluster's data, or if the other servers need it.
    #[command(
        after_help = "Examples:\n  muster uninstall\n  muster uninstall --give-up-cluster    on the last server"
    )]
    Uninstall(uninstall::UninstallArgs),
    /// Create a support bundle for a bug report, with known secrets masked. Run it as root.
    ///
    /// The bundle contains the status, the settings, the decision log, the host checks, and the end of
    /// Muster's journal. A journal can contain anything, even an application's password, so read the bundle
    /// before you share it.
    #[command(after_help = "Examples:\n  muster support\n  muster support --k3s-journal")]
    Support(support::SupportArgs),
    /// Show the cluster's events, and this machine's decisions. Run it as root.
    ///
    /// The summary shows the cluster's events, and --verbose adds every decision. For the service's own log,
    /// run journalctl -u muster.
    #[command(
        after_help = "Examples:\n  muster log --since 22:00\n  muster log -v --since 2h\n  muster log --kind remedy,refusal\n  muster log --verify"
    )]
    Log(log::LogArgs),
    /// List or delete k3s data that Muster has moved aside on this machine.
    #[command(after_help = "Examples:\n  muster discarded\n  muster discarded --remove --yes")]
    Discarded(discarded::DiscardedArgs),
    /// Show which peers respond, and how each was discovered. It works without the service, and changes
    /// nothing.
    #[command(
        after_help = "Exit codes: 0 peers were found, 3 none were found.\n\nExample:\n  muster discover --output json"
    )]
    Discover,
    /// Check this machine, or the whole cluster with --all. The exit code reports the result, for scripts and
    /// load balancers.
    #[command(
        after_help = "Exit codes: 0 healthy; 1 Muster is stopped or hung; 3 with --ready: waiting or degraded;\n4 needs an operator. \
                      With --all: 3 Muster is fixing a problem; 4 you must fix one.\n\n\
                      Examples:\n  muster health --ready --wait 600\n  muster health --all"
    )]
    Health {
        /// Require the machine to be serving. Without this flag, one that is waiting or degraded counts as
        /// healthy.
        #[arg(long)]
        ready: bool,
        /// Wait up to this many seconds for the machine to become healthy. Gives up early once it has needed
        /// an operator for 15 seconds.
        #[arg(long, value_name = "SECONDS")]
        wait: Option<u64>,
        /// Check the whole cluster, and list every problem, how long it has lasted, and what to do. This
        /// works while the API is down.
        #[arg(long, conflicts_with_all = ["ready", "wait"])]
        all: bool,
        #[command(flatten)]
        server: status::by_token::ServerArg,
    },
    /// Recover from a lost etcd quorum, or restore a backup.
    ///
    /// After a lost quorum, this server keeps its data, and the others rejoin empty. Writes that only the
    /// lost servers had are lost. Refused if starting the missing servers would be enough.
    ///
    /// With --from, it restores a backup instead. That also works on a new machine, after all servers are
    /// lost.
    ///
    /// While the cluster has its quorum, --destroyed on its own lets the pods of dead machines start
    /// elsewhere, with their volumes.
    #[command(
        after_help = "Examples:\n  muster recover\n  muster recover --destroyed node2,node3 --survivor node1 --reason \"rack flooded\" --yes\n  \
                      muster recover --destroyed node4 --yes\n  \
                      muster recover --from cluster.backup --token-file token --yes"
    )]
    Recover(RecoverArgs),
    /// Repair a split cluster by moving this machine into the other half. Data that only this half has is
    /// lost.
    #[command(after_help = "Example:\n  muster fold --into node2 --yes")]
    Fold {
        /// The node name or address of a server in the half that you keep.
        #[arg(long, value_name = "NODE")]
        into: String,
        /// Carry it out. Without --yes, the command only shows what it would do.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Bind a PersistentVolumeClaim to a copy of its local volume on this machine. Run it as root, after you
    /// have copied the directory here.
    ///
    /// The directory must have the same path as on the old node. Refused while a pod there may still write. No data is copied or deleted.
    #[command(
        after_help = "Examples:\n  muster rebind shop/data --yes\n  muster rebind shop/data --kubeconfig admin.yaml --yes    on an agent"
    )]
    Rebind(RebindArgs),
    /// Give this machine a new identity, and rejoin the cluster as a new node.
    ///
    /// Use it for a cloned disk, a damaged ledger, or data of another cluster. The old data is moved aside,
    /// not deleted. Refused if this machine may have the only copy of the cluster's data, or if the other
    /// servers need it.
    #[command(
        after_help = "Examples:\n  muster reset          shows what would happen\n  muster reset --yes"
    )]
    Reset {
        #[command(flatten)]
        args: reset::ResetArgs,
        #[command(flatten)]
        wait: Wait,
    },
    /// Create, list and test etcd backups. Muster makes one every hour.
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Rotate or repair the Secrets encryption key.
    #[command(subcommand)]
    Secrets(SecretsCommand),
    /// Upgrade k3s or Muster across the cluster. Without a subcommand, show each machine's version and the
    /// upgrade's progress.
    #[command(after_help = "Examples:\n  muster upgrade\n  muster upgrade k3s v1.37.2")]
    Upgrade {
        #[command(subcommand)]
        command: Option<UpgradeCommand>,
    },
    /// Suspend replacements, planned restarts and reboots across the cluster. Run it on a server, as root.
    ///
    /// Backups and the floating address continue. The pause survives restarts, and every muster status shows it.
    #[command(after_help = "Example:\n  muster pause --for 4h --reason \"new disks in rack 2\"\n\n\
                            Exit codes: 0 paused; 1 failed; 3 a server has not received it yet.")]
    Pause(super::pause::PauseArgs),
    /// End a pause. Run it on a server, as root.
    #[command(after_help = "Example:\n  muster resume")]
    Resume,
    /// Drain and reboot machines, one at a time. Run it on a server as root, or with --kubeconfig.
    #[command(
        after_help = "Examples:\n  muster reboot node2\n  muster reboot --all\n  muster reboot --cancel"
    )]
    Reboot(reboot::RebootArgs),
    /// Retry what this machine has given up on, such as settings that failed, or a reboot beyond the daily
    /// limit. Run it as root.
    #[command(after_help = "Examples:\n  muster retry\n  muster retry --skip-workloads")]
    Retry(super::retry::RetryArgs),
    /// Simulate a failure, and measure what clients notice. Muster undoes it afterwards.
    #[command(subcommand)]
    Drill(DrillCommand),
    /// Inspect the cluster's bootstrap, or restart it after its founder was destroyed.
    #[command(subcommand)]
    Founding(FoundingCommand),
    /// Show or check the settings, or change them for the whole cluster.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Manage the cluster token and the worker token.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Print a kubeconfig with an expiring certificate. Run it on a server as root, or anywhere with --server
    /// and --token-file.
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
    /// Seal or verify a machine image before you clone it.
    #[command(subcommand)]
    Image(ImageCommand),
    /// Generate shell completions.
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
    /// Remove identities, tokens, k3s's data and logs from an image, and report what remains. It is safe to
    /// repeat.
    #[command(
        after_help = "Exit codes: 0 the image may be copied, 1 something is left or it could not be sealed.\n\n\
                            Example:\n  muster image seal --root /mnt/image"
    )]
    Seal {
        #[command(flatten)]
        image: ImageArgs,
        /// With --root /: seal the running machine itself. Refused while k3s or Muster is running.
        #[arg(long)]
        this_machine: bool,
    },
    /// Check that an image contains no token, identity or k3s data. Changes nothing.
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
    /// Keep this item in the image. Only items that docs/images.md lists as trace can be kept. Can be repeated.
    #[arg(long, value_name = "ROW")]
    pub(super) keep: Vec<String>,
    /// File with a secret that must not be in the image, such as the token. Every file is searched for it.
    #[arg(long, value_name = "FILE")]
    pub(super) secret_file: Option<PathBuf>,
}

#[derive(Args)]
pub(super) struct HostArgs {
    /// Prepare a mounted image instead of this machine. Only files are changed, not the running kernel.
    #[arg(long, value_name = "DIR", default_value = "/")]
    pub(super) root: PathBuf,
}

#[derive(Subcommand)]
pub(super) enum FoundingCommand {
    /// Show which machine created the cluster, and which cluster this machine approved.
    Show,
    /// Allow an expired token to create a new, empty cluster. Use it only if every server of the old cluster
    /// is destroyed.
    #[command(
        after_help = "Example:\n  muster founding open --reason \"all old servers were deleted\" --yes"
    )]
    Open {
        /// The reason, shown by muster why.
        #[arg(long, default_value = "muster founding open")]
        reason: String,
        /// Carry it out. Without --yes, the command only shows what it would do.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Restart the bootstrap after the founder was destroyed before any other machine had joined. The others
    /// then create a new cluster.
    #[command(after_help = "Example:\n  muster founding annul --reason \"node2 was deleted\" --yes")]
    Annul {
        /// The reason. All machines keep it in their log.
        #[arg(long, default_value = "muster founding annul")]
        reason: String,
        /// Unreachable machines that will never boot from their disks again.
        #[arg(long, value_name = "NAME", value_delimiter = ',')]
        destroyed: Vec<String>,
        /// Carry it out. Without --yes, the command only shows what it would do.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: Wait,
    },
}

#[derive(Subcommand)]
pub(super) enum ConfigCommand {
    /// Show the effective settings, and where each one comes from. Secrets are masked.
    #[command(after_help = "Example:\n  muster config show", after_long_help = muster_config::describe_all_keys())]
    Show(Detail),
    /// Validate the settings and the token, without starting anything.
    #[command(
        after_help = "Example:\n  muster config check --config-dir ./conf\n\nExit codes: 0 valid, 1 invalid."
    )]
    Check,
    #[command(flatten)]
    Cluster(RevisionCommand),
}

#[derive(Subcommand)]
pub(super) enum TokenCommand {
    /// Print a new random cluster token. Give the same one to every machine.
    ///
    /// A token can create a cluster only during its first days. Machines can join with it at any time.
    #[command(after_help = "Examples:\n  mkdir -p /etc/muster && muster token new > /etc/muster/token\n  \
                      muster token new --founds-for 90d     for images that are booted later")]
    New {
        /// How many days from today the token can create a cluster, such as 90d.
        #[arg(long, value_name = "DAYS", default_value = "3d", value_parser = muster_core::identity::birth::parse_days)]
        founds_for: u16,
    },
    /// Rotate the cluster token, and print the new one. Run it on a server, as root.
    ///
    /// This also changes k3s's passwords and the worker token, so the servers restart k3s one at a time.
    /// Administrators' kubeconfigs stop working. Every machine fetches the new token automatically, including
    /// one that is powered on within 30 days. New machines need the new token.
    #[command(after_help = "Example:\n  muster token rotate > new-token\n\n\
                            Exit codes: 0 every running machine has the new token; 1 it was refused, some machines\n\
                            do not have it yet, or with --wait, k3s's passwords are still changing.")]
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
    /// Whether a service runs this command. An invalid `MUSTER_OUTPUT` must not stop such a command, because nobody
    /// would read the error.
    pub(super) fn is_run_by_service(&self) -> bool {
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

    /// Whether the command changes k3s or the membership, so it is refused while another tool's unit still runs
    /// k3s.
    pub(super) fn needs_take_over(&self) -> bool {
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
        may_change && !self.is_read_only()
    }

    /// Whether the command changes nothing, and so may be interrupted at any moment.
    pub(super) fn is_read_only(&self) -> bool {
        if let Self::Adopt(args) = self {
            return args.is_read_only();
        }
        if let Self::Config(ConfigCommand::Cluster(command)) = self {
            return command.is_read_only();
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
        assert_eq!(founds_for, muster_core::identity::birth::DEFAULT_FOUNDING_DAYS);
    }

    #[test]
    fn a_command_that_acts_on_this_machine_refuses_a_kubeconfig() {
        use muster_client::cli::remote::{Target, read_flags};
        let parse = |name| crate::command().try_get_matches_from(["muster", name, "--kubeconfig", "a"]);

        assert_eq!(
            read_flags(&parse("status").unwrap(), &Default::default()),
            Some(Target::of_file(PathBuf::from("a")))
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
        undescribed(&crate::command(), "muster", &mut found);
        assert_eq!(found, Vec::<String>::new());
    }
}
