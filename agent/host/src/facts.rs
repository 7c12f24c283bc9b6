//! The facts that Muster collects about a host, and their parsers. Nothing here reads a file. "The table" is
//! Muster's list of host requirements, and a "row" is one of them. `Known<()>` is a yes, a no or unknown.
//! A "captured" machine is a copy of a host's files, without a kernel to ask.

pub mod examined;
pub mod firewall;
pub mod iptables;
pub mod kernel;
pub mod links;
pub mod multipath;
pub mod network;
pub mod nftables;
pub mod swap;
pub mod sysctl;
pub mod template;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use muster_core::profile::{Manager, Package};
use muster_core::types::Known;
use muster_sys::edge::fs::mounts::Mount;
use muster_sys::edge::net::metadata_block::MetadataBlock;
use muster_sys::edge::net::netif::Address;
use muster_sys::edge::net::netif::routes::Route;

pub use self::examined::{CertificateValidity, PeerAnswer, PeerPathMtu, PortAnswer, SlowCheckResults};
pub use self::kernel::{Cgroups, OsRelease};
pub use self::links::{InitLimits, Link};
pub use self::network::Listener;
pub use self::swap::{ActiveSwap, ZramConfig};
pub use self::sysctl::SysctlFile;
use crate::FileState;

/// The kind of host whose facts are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// A running machine: files and kernel.
    Live,
    /// A mounted image: files only.
    Image,
}

/// All facts by which rows are judged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostFacts {
    /// Owner and group of the files that this process makes.
    pub owner: (u32, u32),
    pub files: FileFacts,
    /// Facts of the running kernel; none for an image.
    pub live: Option<LiveFacts>,
    /// Results of the slower checks; none if they were not made.
    pub examined: Option<SlowCheckResults>,
}

impl HostFacts {
    pub fn scope(&self) -> Scope {
        if self.live.is_some() { Scope::Live } else { Scope::Image }
    }
}

/// A systemd unit, and the file with its name in `/etc/systemd/system`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostUnit {
    /// The state of `/etc/systemd/system/<name>`.
    pub in_etc: Known<FileState>,
    /// Whether anything would start it: swap units always (they are pulled in by generators and devices),
    /// services when a link in a `.wants` or `.requires` directory names them.
    pub wanted: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileFacts {
    pub os: Known<OsRelease>,
    pub fstab: Known<FileState>,
    /// Whether systemd's unit directories exist.
    pub systemd: Known<()>,
    /// Swap units and services that turn swap on, by name.
    pub units: Known<BTreeMap<String, HostUnit>>,
    /// The units that start at boot, through a link in `/etc/systemd/system/*.wants` or an OpenRC runlevel.
    pub enabled_units: Known<BTreeSet<String>>,
    /// Effective configuration files of the zram generator, and the state of their override paths in `/etc`.
    pub zram: Known<Vec<ZramConfig>>,
    /// Modules built into every installed kernel (the running one, on a live host).
    pub builtin: Known<BTreeSet<String>>,
    /// Modules that an installed kernel (the running one, on a live host) can load.
    pub loadable: Known<BTreeSet<String>>,
    /// Muster's file of modules to load at boot.
    pub modules_file: Known<FileState>,
    pub sysctl_file: Known<FileState>,
    /// Every other sysctl file, in the order in which they are read at boot.
    pub other_sysctl_files: Known<Vec<SysctlFile>>,
    /// Whether NetworkManager's configuration directory exists.
    pub network_manager: Known<()>,
    pub network_manager_file: Known<FileState>,
    /// Whether logind is installed.
    pub logind: Known<()>,
    pub logind_file: Known<FileState>,
    /// The file in which an operator has set their own limit for logind's shutdown delay.
    pub operators_logind_file: Known<String>,
    /// The file that lets unattended-upgrades reboot the machine.
    pub automatic_reboot: Known<String>,
    /// Whether ufw is switched on in its configuration.
    pub ufw: Known<()>,
    /// The rules that ufw has, as `ufw allow` takes them.
    pub ufw_rules: Known<BTreeSet<String>>,
    /// The ufw rules that Muster added.
    pub ufw_muster_rules: Known<BTreeSet<String>>,
    /// Muster's two firewalld policies.
    pub firewalld_policies: [Known<FileState>; 2],
    /// The rules of every firewall that starts at boot.
    pub firewalls: Known<Vec<firewall::SavedRules>>,
    /// The file of sudo that sets `secure_path`, if that path lacks `/usr/local/bin`.
    pub sudo_path_file: Known<String>,
    /// The program that the host's `iptables` links to, such as `xtables-nft-multi`.
    pub iptables_program: Known<String>,
    /// Whether multipathd's configuration excludes some disks; absent if it has none.
    pub multipath_excludes_disks: Known<bool>,
    pub package_manager: Known<Manager>,
    /// Whether each package of the table is present, judged by what it provides.
    pub packages: BTreeMap<Package, Known<()>>,
    /// Whether k3s's SELinux policy is installed.
    pub selinux_policy: Known<()>,
    /// Whether AppArmor's parser is installed.
    pub apparmor_parser: Known<()>,
    /// `/etc/machine-id`, trimmed.
    pub machine_id: Known<String>,
}

impl FileFacts {
    /// Where units are masked.
    pub const UNITS: &'static str = "/etc/systemd/system";
}

impl LiveFacts {
    /// The sysctl for the reverse path filter that applies to every interface, in addition to the interface's own.
    pub const RP_FILTER: &'static str = "net.ipv4.conf.all.rp_filter";
}

/// The running kernel and this boot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiveFacts {
    /// The container manager, when this is a container: its kernel belongs to the machine outside.
    pub container: Known<String>,
    pub swaps: Known<Vec<ActiveSwap>>,
    /// Loaded modules; absent on a kernel without loadable modules.
    pub loaded_modules: Known<BTreeSet<String>>,
    /// For each module of the table, whether its feature is available, loaded or built in.
    pub module_features: BTreeMap<&'static str, Known<()>>,
    pub sysctls: BTreeMap<&'static str, Known<String>>,
    /// The mounts at or below `/proc`.
    pub proc_mounts: Known<Vec<Mount>>,
    /// Interfaces that learned a default route by router advertisement, with their `accept_ra`.
    pub ra_interfaces: Known<Vec<(String, String)>>,
    /// `accept_ra` of the interface of the IPv4 default route.
    pub uplink_accept_ra: Known<String>,
    pub host_name: Known<String>,
    /// A process of k3s that runs on this machine.
    pub k3s: Known<String>,
    /// The forwarding sysctls of each interface and of `default`, by their keys with slashes.
    pub forwarding: Known<BTreeMap<String, String>>,
    /// The mount point of k3s's data directory, if it is mounted with `noexec`.
    pub noexec: Known<String>,
    /// The mount that holds containerd's images.
    pub images_mount: Known<Mount>,
    /// The operator's template for containerd's configuration.
    pub containerd_template: Known<template::ContainerdTemplate>,
    /// If `/usr/local/bin` is read-only: the directory for k3s's binary instead, and whether that is writable.
    pub fallback_bin_dir: Known<(String, bool)>,
    /// Whether `/dev/kmsg` exists.
    pub kmsg: Known<()>,
    pub memory_kib: Known<u64>,
    pub cpus: Known<u32>,
    /// Wall clock, seconds since 1970.
    pub clock: Known<i64>,
    pub cgroups: Known<Cgroups>,
    /// The file with the kernel's command line on a Raspberry Pi. Only advice uses it.
    pub command_line_file: Option<&'static str>,
    /// The addresses of all interfaces; absent for a captured machine.
    pub addresses: Known<Vec<Address>>,
    /// Absent for a captured machine.
    pub metadata_block: Known<MetadataBlock>,
    /// Absent for a captured machine.
    pub metadata_users_block: Known<MetadataBlock>,
    /// The CNI plugin that gives pods their interface, unless that is k3s's own flannel.
    pub cni_plugin: Known<String>,
    /// The other nodes that flannel knows; absent for a captured machine.
    pub vxlan_peers: Known<Vec<IpAddr>>,
    /// Whether another program has configured the interface of a pod.
    pub is_pod_interface_taken: bool,
    /// The addresses from which the kernel would send to pods; empty for a captured machine.
    pub sources_toward_pods: Vec<IpAddr>,
    /// The routes of both families.
    pub routes: Known<Vec<Route>>,
    /// Interface of an IPv4 default route.
    pub route4: Known<String>,
    /// Interface of an IPv6 default route.
    pub route6: Known<String>,
    pub listeners: Known<Vec<Listener>>,
    /// The host ports of running pods.
    pub host_ports: Vec<muster_k3s::service::host_ports::HostPort>,
    /// The add-ons that k3s's present configuration disables, as JSON.
    pub disabled_add_ons: String,
    /// Name servers of the resolver files that k3s reads, file by file.
    pub name_servers: Known<Vec<(String, Vec<String>)>>,
    /// Whether SELinux enforces; absent when the kernel has no SELinux.
    pub selinux: Known<bool>,
    /// Whether AppArmor is on; absent when the kernel has none.
    pub apparmor: Known<bool>,
    /// The limit of open files that PID 1 can give to services.
    pub init_limits: Known<InitLimits>,
    /// The machine's own interfaces by name; those of containers are left out.
    pub links: Known<BTreeMap<String, Link>>,
    /// The hardware vendor's UUID of this machine, if it has one.
    pub product_uuid: Known<String>,
}
