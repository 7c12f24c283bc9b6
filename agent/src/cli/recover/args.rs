//! The flags of `muster recover`.

use muster_client::cli::order::Wait;

#[derive(clap::Args)]
pub(in crate::cli) struct RecoverArgs {
    /// This server's node name, as a confirmation.
    #[arg(long, value_name = "NAME")]
    pub(super) survivor: Option<String>,
    /// Machines that will never start again with their disks.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub(super) destroyed: Vec<String>,
    /// Continue although silent servers may still have their disks. Danger: if most of them start without reaching this server,
    /// you have two clusters.
    #[arg(long = "although-they-may-return")]
    pub(super) may_return: bool,
    /// The reason. All machines keep it in their log.
    #[arg(long, default_value = "muster recover")]
    pub(super) reason: String,
    /// Restore a backup: latest, its name, or a file of muster backup save. Everything written after it is lost.
    #[arg(long, value_name = "BACKUP", conflicts_with_all = ["destroyed", "may_return"])]
    pub(in crate::cli) from: Option<String>,
    /// With --from: move this machine's own cluster aside for the backup's, although it is not empty.
    #[arg(long, requires = "from")]
    pub(super) give_up_cluster: bool,
    /// Do it. Without --yes the command only says what it would do.
    #[arg(long)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) wait: Wait,
}
