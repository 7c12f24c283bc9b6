//! What keeps a machine out of a cluster, or from being a server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use crate::types::{Rule, Why};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// A row of the host's profile that is not met.
    Requirement {
        row: String,
        found: String,
        fix: String,
    },
    HostUnchecked {
        cause: String,
        k3s_runs: bool,
    },
    /// The signs of a k3s that Muster does not know.
    ForeignK3s(String),
    /// Why a file of k3s cannot be read before a cluster is created.
    K3sFileUnreadable(String),
    /// Keys in k3s's own files that Muster cannot take over.
    K3sKeys {
        by_file: BTreeMap<PathBuf, BTreeSet<String>>,
        fixes: Vec<String>,
        are_permanent: bool,
    },
    PodsOfOtherFamily {
        address: IpAddr,
        pods: String,
    },
}

impl Obstacle {
    pub fn why(&self) -> Why {
        match self {
            Self::Requirement { row, found, fix } => {
                Why::named(format!("host.{row}"), found.clone(), fix.clone())
            }
            Self::HostUnchecked { cause, k3s_runs } => {
                let next = if *k3s_runs {
                    "nothing is changed on this host until it can be read; k3s keeps running"
                } else {
                    "nothing runs here until the host has been checked; tried again"
                };
                Why::new(Rule::HostPreparationFailed, cause.clone(), next)
            }
            Self::ForeignK3s(signs) => {
                let next = "do not stop it and do not move its data: a cluster may depend on it. To adopt that cluster: muster adopt. Or do not run Muster on \
                            this machine (systemctl disable --now muster), or move its workloads away first and then remove it with k3s-uninstall.sh";
                Why::new(Rule::ForeignK3s, signs.clone(), next)
            }
            Self::K3sFileUnreadable(cause) => {
                let next = "correct that file, or remove it. Until then no cluster is created, because the file may set its networks";
                Why::new(Rule::K3sConfigUnsettled, cause.clone(), next)
            }
            Self::K3sKeys { by_file, fixes, are_permanent } => {
                let sets = by_file.iter().map(|(path, keys)| {
                    format!("{} sets {}", path.display(), Vec::from_iter(keys.iter().cloned()).join(", "))
                });
                let detail =
                    format!("{}, which Muster cannot take from there", Vec::from_iter(sets).join("; "));
                let reason = if *are_permanent { ", because a cluster keeps this for life" } else { "" };
                let next = format!("{}. Until then no cluster is created{reason}", fixes.join("; "));
                Why::new(Rule::K3sConfigUnsettled, detail, next)
            }
            Self::PodsOfOtherFamily { address, pods } => {
                let detail = format!(
                    "this machine has the address {address}, and the pods of k3s.cluster-cidr have {pods}: k3s would not start"
                );
                Why::new(Rule::PodsOfOtherFamily, detail, other_networks(!address.is_ipv4()))
            }
        }
    }
}

/// The line that gives pods and services networks of the other address family.
pub fn other_networks(is_ipv4: bool) -> &'static str {
    if is_ipv4 {
        "On every machine write this line into /etc/muster/conf.d/k3s.toml: k3s = { cluster-cidr = \"fd42::/56\", service-cidr = \"fd43::/112\" }"
    } else {
        "On every machine write this line into /etc/muster/conf.d/k3s.toml: k3s = { cluster-cidr = \"10.42.0.0/16\", service-cidr = \"10.43.0.0/16\" }"
    }
}
