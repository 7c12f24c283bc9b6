//! The sandbox's systemd service, and its network that leads nowhere.

use std::path::Path;

use muster_core::config::Settings;
use muster_k3s::Paths;
use muster_k3s::config::render::{UNSET_VARIABLES, unit_path, unit_setting_path};

use super::timeouts::find_drill_timeout;
use crate::rehearsal::Rehearsal;

/// The drill's service. Its name must not begin with `k3s`, or k3s's own scripts would treat it as theirs.
pub(crate) const SERVICE: &str = "muster-drill";
/// A rehearsal has a sandbox of its own, because the agent may test a backup at the same time.
pub(crate) const REHEARSAL_SERVICE: &str = "muster-rehearsal";

pub(super) fn service(rehearsal: Option<&Rehearsal>) -> &'static str {
    if rehearsal.is_some() { REHEARSAL_SERVICE } else { SERVICE }
}

/// The sandbox's address in one IP family, from the ranges that are reserved for documentation.
pub(super) struct Address {
    pub(super) ip: &'static str,
    prefix_bits: u8,
    gateway: &'static str,
    /// The option of the program `ip` that selects the family.
    family: &'static str,
    /// Further arguments of `ip address add`.
    options: &'static str,
}

const IPV4: Address =
    Address { ip: "192.0.2.1", prefix_bits: 30, gateway: "192.0.2.2", family: "-4", options: "" };
const IPV6: Address =
    Address { ip: "2001:db8::1", prefix_bits: 126, gateway: "2001:db8::2", family: "-6", options: " nodad" };

/// One address for each pod CIDR.
pub(super) fn addresses(cluster_cidr: &str) -> impl Iterator<Item = Address> {
    cluster_cidr.split(',').map(|network| if network.contains(':') { IPV6 } else { IPV4 })
}

/// The sandbox's systemd unit. It gives k3s a network that leads nowhere, restores the snapshot, and starts k3s.
pub(super) fn unit(
    paths: &Paths,
    sandbox: &Path,
    program: &Path,
    settings: &Settings,
    memory_mib: u64,
    start_line: &str,
    has_snapshot: bool,
) -> String {
    let (k3s, muster, at) = (unit_path(&paths.binary), unit_path(program), unit_path(sandbox));
    // k3s chooses where to unpack its programs before it reads the file of `--config`.
    let files = format!("--data-dir {at}/k3s --config {at}/config.yaml");
    let network = address_commands(&settings.k3s.cluster_cidr);
    let restore = if has_snapshot { restore_commands(&k3s, &at, &files) } else { String::new() };
    format!(
        "# Written by muster, which starts it to try a backup. Nothing in it reaches the cluster.
[Unit]
Description=Muster tries a backup in a closed sandbox

[Service]
Type=exec
UnsetEnvironment={UNSET_VARIABLES}
UMask=0077
PrivateNetwork=yes
PrivateTmp=yes
ProtectSystem=strict
ProtectControlGroups=yes
ProtectKernelTunables=yes
ReadWritePaths={writable}
TemporaryFileSystem=/etc/rancher /run:mode=0755
BindReadOnlyPaths=-{data}:{writable}/k3s/data
NoNewPrivileges=yes
Nice=19
OOMScoreAdjust=1000
MemoryMax={memory_mib}M
CPUWeight=10
IOWeight=10
TimeoutStartSec={timeout}
RuntimeMaxSec={timeout}
TimeoutStopSec=20
ExecStartPre=/usr/bin/env ip link add drill0 type veth peer name drill1
ExecStartPre=/usr/bin/env ip link set drill0 up
ExecStartPre=/usr/bin/env ip link set drill1 up
{network}{restore}ExecStartPre=/usr/bin/env echo {start_line}
ExecStart={k3s} server {files}
ExecStartPost={muster} backup count {at}
ExecStopPost=-/usr/bin/env rm -rf {at}/open {at}/snapshot {at}/k3s/server
Restart=no
",
        writable = unit_setting_path(sandbox),
        data = unit_setting_path(&paths.data_dir.join("data")),
        timeout = find_drill_timeout(sandbox).as_secs(),
    )
}

/// The unit's lines that give the sandbox's interface an address and a default route in each address family.
fn address_commands(cluster_cidr: &str) -> String {
    addresses(cluster_cidr)
        .map(|Address { ip, prefix_bits, gateway, family, options }| {
            format!(
                "ExecStartPre=/usr/bin/env ip {family} address add {ip}/{prefix_bits} dev drill0{options}\n\
                 ExecStartPre=/usr/bin/env ip {family} route add default via {gateway} dev drill0\n"
            )
        })
        .collect()
}

/// The unit's lines that restore the snapshot in the sandbox `at`. `files` has k3s's flags for its data and config.
fn restore_commands(k3s: &str, at: &str, files: &str) -> String {
    format!(
        "ExecStartPre=-{k3s} server --cluster-reset --cluster-reset-restore-path {at}/snapshot {files}
# As in a restore: if the reset has not replaced these files, k3s does so at its start.
ExecStartPre=-/usr/bin/env find {at}/k3s/server/tls {at}/k3s/server/cred -type f -exec touch -d @0 {{}} +
"
    )
}
