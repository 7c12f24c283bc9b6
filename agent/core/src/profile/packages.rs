//! Optional host packages, and the command lines with which each distribution's package manager installs and
//! removes them. Nothing is run here.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Package {
    /// The iSCSI initiator.
    Iscsi,
    Nfs,
    /// HAProxy, for a load balancer machine whose `balancer.engine` uses it.
    Haproxy,
    Keepalived,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Manager {
    /// Debian, Ubuntu.
    Apt,
    /// Fedora, RHEL and those like it.
    Dnf,
    Zypper,
    Apk,
}

impl Package {
    pub const ALL: [Package; 4] = [Package::Iscsi, Package::Nfs, Package::Haproxy, Package::Keepalived];

    /// The package's name in the setting `host.packages`.
    pub fn word(self) -> &'static str {
        match self {
            Package::Iscsi => "iscsi",
            Package::Nfs => "nfs",
            Package::Haproxy => "haproxy",
            Package::Keepalived => "keepalived",
        }
    }

    /// The package is installed if one of these programs exists.
    pub fn programs(self) -> &'static [&'static str] {
        match self {
            Package::Iscsi => &["/usr/sbin/iscsiadm", "/sbin/iscsiadm", "/usr/bin/iscsiadm"],
            Package::Nfs => &["/usr/sbin/mount.nfs", "/sbin/mount.nfs"],
            Package::Haproxy => &["/usr/sbin/haproxy", "/usr/bin/haproxy"],
            Package::Keepalived => &["/usr/sbin/keepalived"],
        }
    }

    pub fn name(self, manager: Manager) -> &'static str {
        match (self, manager) {
            (Package::Iscsi, Manager::Dnf) => "iscsi-initiator-utils",
            (Package::Iscsi, _) => "open-iscsi",
            (Package::Nfs, Manager::Apt) => "nfs-common",
            (Package::Nfs, Manager::Zypper) => "nfs-client",
            (Package::Nfs, Manager::Dnf | Manager::Apk) => "nfs-utils",
            (Package::Haproxy | Package::Keepalived, _) => self.word(),
        }
    }
}

impl Manager {
    /// Every package manager, with the programs that identify it. apt comes first, because on Debian a program
    /// called `apk` would not be Alpine's package manager.
    pub const ALL: [(Manager, &[&str]); 4] = [
        (Manager::Apt, &["/usr/bin/apt-get"]),
        (Manager::Dnf, &["/usr/bin/dnf"]),
        (Manager::Zypper, &["/usr/bin/zypper"]),
        (Manager::Apk, &["/sbin/apk", "/usr/sbin/apk", "/usr/bin/apk"]),
    ];

    /// The command lines that install a package. Only the last must succeed: an earlier one refreshes the package
    /// lists, which may be old or absent on a fresh machine.
    pub fn install_commands(self, name: &str) -> Vec<Vec<String>> {
        let command = |text: &str| text.split(' ').chain([name]).map(ToOwned::to_owned).collect();
        let refresh_lists = "env DEBIAN_FRONTEND=noninteractive apt-get -q update";
        match self {
            Manager::Apt => vec![
                refresh_lists.split(' ').map(ToOwned::to_owned).collect(),
                command(
                    "env DEBIAN_FRONTEND=noninteractive apt-get -q -y -o DPkg::Lock::Timeout=120 --no-install-recommends install",
                ),
            ],
            Manager::Dnf => vec![command("dnf -q -y --setopt=install_weak_deps=False install")],
            Manager::Zypper => vec![command("zypper --quiet --non-interactive install --no-recommends")],
            Manager::Apk => vec![command("apk add --quiet")],
        }
    }

    /// The command line that removes a package and nothing else. It fails if another package depends on this one,
    /// where apt, dnf and zypper would remove that one, too.
    pub fn remove_command(self, name: &str) -> Vec<String> {
        let text = match self {
            Manager::Apt => "env DEBIAN_FRONTEND=noninteractive dpkg --remove",
            Manager::Dnf | Manager::Zypper => "rpm --erase",
            Manager::Apk => "apk del --quiet",
        };
        text.split(' ').chain([name]).map(ToOwned::to_owned).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_manager_has_its_own_words() {
        for (manager, last, gone) in [
            (
                Manager::Apt,
                "env DEBIAN_FRONTEND=noninteractive apt-get -q -y -o DPkg::Lock::Timeout=120 --no-install-recommends install nfs-common",
                "env DEBIAN_FRONTEND=noninteractive dpkg --remove nfs-common",
            ),
            (
                Manager::Dnf,
                "dnf -q -y --setopt=install_weak_deps=False install nfs-utils",
                "rpm --erase nfs-utils",
            ),
            (
                Manager::Zypper,
                "zypper --quiet --non-interactive install --no-recommends nfs-client",
                "rpm --erase nfs-client",
            ),
            (Manager::Apk, "apk add --quiet nfs-utils", "apk del --quiet nfs-utils"),
        ] {
            let name = Package::Nfs.name(manager);
            assert_eq!(manager.install_commands(name).last().unwrap().join(" "), last);
            assert_eq!(manager.remove_command(name).join(" "), gone);
        }
    }
}
