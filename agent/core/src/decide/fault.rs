//! The faults that the agent's tasks find on this machine, and the warning for each. None blocks k3s.

use std::net::IpAddr;
use std::path::PathBuf;

use crate::config::discovery::Cidr;
use crate::identity::hashes::UniqueFact;
use crate::k3s::facts::Foreign;
use crate::types::{Rule, Unread, Why};

/// A lone `String` is the cause.
#[derive(Debug, Clone, PartialEq, Eq)]
#[rustfmt::skip]
pub enum Fault {
    RequestUnreadable { unread: Unread, advice: &'static str },
    StateFileUnreadable { unread: Unread, advice: &'static str },
    UnitOfAnotherVersion { path: &'static str, is_packaged: bool },
    MuchDiscarded { amount: String },
    HostSettingReset { row: &'static str, subject: &'static str, times: u32, what: String },
    HostSettingNotSet { row: &'static str, subject: &'static str, cause: String },
    /// The names of the settings that have changed since Muster started. A cluster keeps the `fixed` ones for life.
    SettingsChanged { fixed: Vec<String>, free: Vec<String> },
    SettingsInvalid(String),
    SettingsDoubtful(Vec<String>),
    /// Each is a file that other users can change, with the command that corrects that.
    SettingsUnprotected(Vec<(String, String)>),
    /// How the settings differ from what the cluster keeps for life, and the lines that put them back.
    SettingsOverruled { found: Vec<String>, back: Vec<String> },
    RevisionNotApplied(String),
    FileMissing { setting: String, path: PathBuf },
    FilesDiffer { machine: String, paths: Vec<String> },
    TaskFailed { place: String },
    MetricsNotServed(String),
    MonitorNotReached(String),
    DecisionsLost { count: u64, path: PathBuf, cause: String },
    Shared { fact: UniqueFact, with: Vec<String> },
    /// Each is an interface with its address.
    PodsByOtherInterface { used: (String, IpAddr), own: (String, IpAddr) },
    NodeAddressGone { address: IpAddr, interface: String },
    VariablesIgnored(Foreign),
    VersionOverruled { named: String, cluster_has: String },
    ImagesMissing { release: String, cause: String },
    ImagesMayBeOld { release: String, cause: String },
    SourcesStale { release: String, cause: String },
    StoreUnusable(String),
    HeartbeatFailed(String),
    StoreShared { owner: crate::types::ClusterId, is_copy: bool, heartbeat: String },
RestoredMeanwhile { by: String },
    StoreMoved { from: String, to: String, failure: Option<String> },
    BackupsNotShared { cause: String, is_port_of_k3s: bool },
    BalancerPortTaken(String),
    ProgramFailed { name: &'static str, cause: String },
    ProgramFileNotWritten(String),
    ProgramFileForeign { name: &'static str, file: &'static str },
    AddressTaken { by: String, advice: &'static str },
    AddressOutside { address: IpAddr, network: Cidr },
    AddressUnreachable(IpAddr),
    AddressIsolated { address: IpAddr, card: String },
    AddressNotAssigned { address: IpAddr, cause: String },
    AddressNotAnnounced { address: IpAddr, cause: String },
}

impl Fault {
    pub fn why(&self) -> Why {
        match self {
            Self::RequestUnreadable { unread, advice } => Why::new(
                Rule::RequestUnreadable,
                format!("the request in {} cannot be read: {}", unread.what, unread.cause),
                *advice,
            ),
            Self::StateFileUnreadable { unread, advice } => Why::new(
                Rule::StateFileUnreadable,
                unread.to_string(),
                format!("put a good copy back, or delete the file: {advice}"),
            ),
            Self::UnitOfAnotherVersion { path, is_packaged } => {
                let detail = format!("{path} is not the unit of version {}", env!("CARGO_PKG_VERSION"));
                let next = if *is_packaged {
                    "it hides the one that came with Muster: delete it, then systemctl daemon-reload and systemctl \
                     restart muster; k3s keeps running"
                } else {
                    "run muster up: it installs the unit; k3s keeps running"
                };
                Why::new(Rule::UnitOfAnotherVersion, detail, next)
            }
            Self::MuchDiscarded { amount } => Why::new(
                Rule::DiscardedData,
                format!("{amount} of data that was moved aside, more than is in use"),
                "look with muster discarded; muster discarded --remove --yes deletes all but the newest",
            ),
            Self::HostSettingReset { row, subject, times, what } => {
                let times = if *times == 1 { String::new() } else { format!(", {times} times now") };
                host_setting(
                    row,
                    format!(
                        "something changed {subject} while k3s runs here; Muster set it back{times}: {what}"
                    ),
                )
            }
            Self::HostSettingNotSet { row, subject, cause } => host_setting(
                row,
                format!("{subject} is not as k3s needs it, and Muster could not set it: {cause}"),
            ),
            Self::SettingsChanged { fixed, free } => {
                let detail =
                    format!("changed since Muster started: {}", [&fixed[..], &free[..]].concat().join(", "));
                let next = match fixed.join(", ") {
                    keys if keys.is_empty() => "run systemctl restart muster. k3s keeps running".to_owned(),
                    keys => format!(
                        "put {keys} back: a cluster keeps that for life. Only a new cluster can have another value"
                    ),
                };
                Why::new(Rule::ConfigurationChanged, detail, next)
            }
            Self::SettingsInvalid(cause) => Why::new(
                Rule::ConfigurationChanged,
                format!("the settings have an error now: {cause}"),
                "fix it before the next start of Muster. It still uses the settings with which it started",
            ),
            Self::SettingsDoubtful(notes) => {
                let next =
                    "this machine keeps using it. Before you change it, compare it with the other machines";
                Why::new(Rule::ConfigurationDoubtful, notes.join("; "), next)
            }
            Self::SettingsUnprotected(files) => {
                let (what, commands): (Vec<String>, Vec<String>) = files.iter().cloned().unzip();
                let next = format!(
                    "run: {}. This machine keeps running; a new one would not start with such files",
                    commands.join(" && ")
                );
                Why::new(Rule::ConfigurationUnprotected, what.join("; "), next)
            }
            Self::SettingsOverruled { found, back } => Why::new(
                Rule::ClusterKeeps,
                format!("the settings differ from this cluster: {}", found.join("; ")),
                format!(
                    "a cluster keeps this for life, so this machine keeps using what the cluster has. Put it \
                     back in Muster's settings: {}",
                    back.join(", ")
                ),
            ),
            Self::RevisionNotApplied(cause) => Why::new(
                Rule::SettingsRefused,
                format!("the cluster's settings cannot be applied here: {cause}"),
                "correct that. Muster tries again by itself",
            ),
            Self::FileMissing { setting, path } => Why::new(
                Rule::FileMissing,
                format!("{setting} names {}, which this machine does not have", path.display()),
                format!("copy it here, or run on a server that has it: muster config put {}", path.display()),
            ),
            Self::FilesDiffer { machine, paths } => Why::new(
                Rule::FilesDiffer,
                format!("{machine} lacks files that this server uses: {}", paths.join(", ")),
                "to give a file to all machines, new ones included: muster config put FILE",
            ),
            Self::TaskFailed { place } => Why::new(
                Rule::TaskFailed,
                format!("a background task of Muster failed at {place}"),
                "this is a bug: please report it, with journalctl -u muster. Then run systemctl restart muster",
            ),
            Self::MetricsNotServed(cause) => {
                let next = "free the port, or set metrics-listen; tried again by itself";
                Why::new(Rule::MetricsNotServed, cause.clone(), next)
            }
            Self::MonitorNotReached(cause) => Why::new(
                Rule::MonitorNotReached,
                format!("the monitor gets no reports: {cause}"),
                "check the URL in monitor-url-file, and that this server reaches it. Muster tries again every minute",
            ),
            Self::DecisionsLost { count, path, cause } => Why::new(
                Rule::DecisionLogUnwritable,
                format!("{count} decisions may not have been written: {cause}"),
                format!("make {} writable; tried again every minute", path.display()),
            ),
            Self::Shared { fact, with } => shared(*fact, &with.join(", ")),
            Self::PodsByOtherInterface { used: (by, used), own: (wanted, address) } => {
                let detail = format!(
                    "pods' packets to other machines leave by {by} ({used}), and this node's address is on {wanted} ({address}). The cluster was created that way by version 0.1.0 or another installer, and its new machines do the same"
                );
                let next = "to change it, name the interface as flannel-iface in k3s.server-config and k3s.agent-config on every machine and restart \
                            k3s on all: pods on changed and unchanged machines do not reach each other";
                Why::new(Rule::PodsByOtherInterface, detail, next)
            }
            Self::NodeAddressGone { address, interface } => Why::new(
                Rule::NoNodeAddress,
                format!("this machine has lost its address {address} on {interface}"),
                "check the cable and the DHCP server, and give it that address back. To use another one, change or \
                 delete node-ip if it is set, and restart Muster",
            ),
            Self::VariablesIgnored(file) => Why::new(
                Rule::K3sVariableIgnored,
                format!("{} sets {}, which has no effect", file.path.display(), file.keys.join(", ")),
                "Muster decides it; remove the line, or set the key of that name in muster.toml",
            ),
            Self::VersionOverruled { named, cluster_has } => Why::new(
                Rule::K3sVersionOverruled,
                format!("k3s.version is {named} on this machine, and its cluster has {cluster_has}"),
                "nothing to do. To change the cluster: muster upgrade k3s",
            ),
            Self::ImagesMissing { release, cause } => {
                let detail =
                    format!("this machine has k3s's images in an archive, and none for {release}: {cause}");
                let next = format!(
                    "put the release's archive next to its binary, and list it in the checksum file there. Or put it into agent/images in k3s's \
                     data directory, with {release} in its name. If this machine can pull images, delete the old archive there"
                );
                Why::new(Rule::K3sImagesMissing, detail, next)
            }
            Self::ImagesMayBeOld { release, cause } => Why::new(
                Rule::K3sImagesOld,
                format!(
                    "this machine's archive of images may be older than {release}, and no source has that one: {cause}"
                ),
                "put the release's archive next to its binary. If the one in agent/images is right, add the release to its name",
            ),
            Self::SourcesStale { release, cause } => Why::new(
                Rule::K3sSourcesStale,
                format!(
                    "no source has k3s {release}, which a restore needs after the loss of all machines: {cause}"
                ),
                "put that release into one of k3s.sources, here and in your image. Muster checks again within 10 minutes",
            ),
            Self::StoreUnusable(cause) => not_stored(cause, "correct that, then: systemctl restart muster"),
            Self::HeartbeatFailed(cause) => Why::new(
                Rule::BackupNotStored,
                format!("this server could not write to the store that the cluster runs: {cause}"),
                "fix the cause soon: new machines that reach no server restore the cluster next to this one \
                 after 5 minutes without such a mark; tried again every 5 seconds",
            ),
            Self::StoreShared { owner, is_copy, heartbeat } => {
                let result = if *is_copy {
                    "this cluster is a copy of it, and stores no backups"
                } else {
                    "this cluster is not restored without a person"
                };
                let detail =
                    format!("the folder in the store belongs to cluster {}, so {result}", owner.short());
                let next = format!(
                    "set another folder in backup.bucket. Only if the other cluster is destroyed, give this one \
                     the folder: delete {heartbeat} in the bucket"
                );
                Why::new(Rule::StoreShared, detail, next)
            }
            Self::RestoredMeanwhile { by } => Why::new(
                Rule::TwoClusters,
                format!(
                    "{by} restored a copy while this cluster was silent. This cluster has taken the store back"
                ),
                "keep one of the two: docs/backups.md#if-the-original-returns. Then end this warning: systemctl restart muster",
            ),
            Self::StoreMoved { from, to, failure } => {
                let detail = format!("backups go to {to}, but this server's files name {from}");
                let result = match failure {
                    None => "restore nothing".to_owned(),
                    Some(cause) => {
                        format!("may restore an old backup, because the move is not recorded there: {cause}")
                    }
                };
                let next =
                    format!("change the configuration of new machines. With the old one, they {result}");
                Why::new(Rule::StoreMoved, detail, next)
            }
            Self::BackupsNotShared { cause, is_port_of_k3s } => {
                // Nobody may stop k3s for this.
                let next = if *is_port_of_k3s {
                    "everything else works. To copy backups, set another gossip-port on all machines within a few minutes"
                } else {
                    "free the port, or set another gossip-port on all machines within a few minutes; tried again by itself"
                };
                let detail = format!("other machines cannot fetch backups here: {cause}");
                Why::new(Rule::BackupNotShared, detail, next)
            }
            Self::BalancerPortTaken(cause) => {
                let next = "stop the program that has the port: ss -ltnp 'sport = :6443'";
                Why::new(Rule::BalancerPortTaken, cause.clone(), next)
            }
            Self::ProgramFailed { name, cause } => Why::new(
                Rule::BalancerProgramFailed,
                cause.clone(),
                format!("fix what is named; Muster tries again by itself. To see more: journalctl -u {name}"),
            ),
            Self::ProgramFileNotWritten(cause) => {
                let next = "fix what is named; Muster tries again by itself";
                Why::new(Rule::BalancerProgramFailed, cause.clone(), next)
            }
            Self::ProgramFileForeign { name, file } => Why::new(
                Rule::BalancerFileKept,
                format!("{file} has frontends or addresses that Muster did not write: it is left alone"),
                format!(
                    "move what it serves to another machine and remove the file, or set balancer.engine = \"muster\" and stop {name}"
                ),
            ),
            Self::AddressTaken { by, advice } => Why::new(Rule::FloatingAddressTaken, by.clone(), *advice),
            Self::AddressOutside { address, network } => Why::new(
                Rule::FloatingAddressOutside,
                format!(
                    "the floating address {address} is outside this machine's networks, so clients do not reach it"
                ),
                format!(
                    "choose a free address in {network}: muster config set api.floating-address ADDRESS. If your router \
                     does deliver it here, add {} to api.addresses",
                    crate::types::server_url(*address)
                ),
            ),
            Self::AddressUnreachable(address) => Why::new(
                Rule::FloatingAddressUnreachable,
                format!(
                    "the floating address {address} has a holder, but other machines cannot connect to it"
                ),
                "allow the address on the port of every server. Proxmox: the IP filter (ipfilter-net0). OpenStack: \
                 allowed address pairs. vSphere with NSX: SpoofGuard. A switch: Dynamic ARP Inspection and IP \
                 Source Guard",
            ),
            Self::AddressIsolated { address, card } => Why::new(
                Rule::FloatingAddressFailed,
                format!("this machine does not take {address}, because it receives nothing on {card}"),
                "check the cable and the switch's port. Muster continues when any neighbour answers",
            ),
            Self::AddressNotAssigned { address, cause } => Why::new(
                Rule::FloatingAddressFailed,
                format!("this machine cannot take {address}: {cause}"),
                "set an address in the network of the nodes",
            ),
            Self::AddressNotAnnounced { address, cause } => Why::new(
                Rule::FloatingAddressFailed,
                format!("cannot ask the network who has {address}: {cause}"),
                "check that the network card is up. If the operation is not permitted, run muster up: it installs \
                 this version's unit",
            ),
        }
    }
}

fn host_setting(row: &str, detail: String) -> Why {
    let next = format!(
        "find what changes it: a hardening run, a file in /etc/sysctl.d, a restart of the network. To leave it to others: \
         host.skip = [\"{row}\"]"
    );
    Why::named(format!("host.{row}"), detail, next)
}

fn shared(fact: UniqueFact, with: &str) -> Why {
    match fact {
        UniqueFact::MachineId => Why::new(
            Rule::MachineIdShared,
            format!(
                "this machine has the same machine-id as {with}: one was copied from the other, or both from one image"
            ),
            "empty it in the image: new machines then differ. Leave it on a machine that is in a cluster: with another one it loses its place there",
        ),
        UniqueFact::ProductUuid => Why::new(
            Rule::ProductUuidShared,
            format!("this machine has the same hardware UUID as {with}"),
            "give the copied virtual machine a UUID of its own. While the machine-ids differ, nothing else is needed",
        ),
        UniqueFact::HardwareAddress => Why::new(
            Rule::HardwareAddressShared,
            format!("this machine has the same hardware address as {with}"),
            "give each machine one of its own: otherwise they lose packets in a common network",
        ),
    }
}

pub fn not_stored(cause: &str, next: &'static str) -> Why {
    Why::new(Rule::BackupNotStored, format!("the store does not have the newest backup: {cause}"), next)
}
