//! The flags of `muster recover`.

use muster_client::cli::order::Wait;

#[derive(clap::Args)]
pub(crate) struct RecoverArgs {
    /// This server's node name, as a confirmation.
    #[arg(long, value_name = "NAME")]
    pub(super) survivor: Option<String>,
    /// Machines that will never boot from their disks again.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub(super) destroyed: Vec<String>,
    /// Continue even though unreachable servers may still have their disks. Danger: if a majority of them
    /// start without reaching this server, you have two clusters.
    #[arg(long = "although-they-may-return")]
    pub(super) may_return: bool,
    /// The reason. All machines keep it in their log.
    #[arg(long, default_value = "muster recover")]
    pub(super) reason: String,
    /// Restore a backup: latest, a backup's name, or a file from muster backup save. Everything written since
    /// that backup is lost.
    #[arg(long, value_name = "BACKUP", conflicts_with_all = ["destroyed", "may_return"])]
    pub(crate) from: Option<String>,
    /// With --from: replace the cluster on this machine even though it is not empty. Its data is moved aside.
    #[arg(long, requires = "from")]
    pub(super) give_up_cluster: bool,
    /// Carry it out. Without --yes, the command only shows what it would do.
    #[arg(long)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) wait: Wait,
}
