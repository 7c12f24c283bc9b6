//! This machine's kernel, which all hosts share: its modules, and the settings that labs change. The last lab
//! puts the settings back.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::paths;
use crate::run::Run;

/// Muster and k3s look for these modules, and a host cannot load them. The kernel loads all others on demand.
const MODULES: [&str; 5] = ["overlay", "br_netfilter", "nf_conntrack", "nf_tables", "vxlan"];
/// The switches of br_netfilter for this machine's own bridges.
const BRIDGE_SETTINGS: &str = "/proc/sys/net/bridge";
/// All hosts count as one user, and the default of 128 lasts for about twenty of them.
const INOTIFY_INSTANCES: (&str, u32) = ("fs/inotify/max_user_instances", 1024);

/// The settings without a namespace that the kubelet, Muster or a host's systemd sets.
const SHARED_SETTINGS: [&str; 15] = [
    "fs/file-max",
    "fs/inotify/max_user_instances",
    "fs/inotify/max_user_watches",
    "fs/nr_open",
    "fs/protected_fifos",
    "fs/protected_hardlinks",
    "fs/protected_regular",
    "fs/protected_symlinks",
    "kernel/keys/root_maxbytes",
    "kernel/keys/root_maxkeys",
    "kernel/panic",
    "kernel/panic_on_oops",
    "kernel/pid_max",
    "vm/overcommit_memory",
    "vm/panic_on_oom",
];

/// Loads the modules that hosts need. They stay loaded.
///
/// # Errors
/// The kernel lacks br_netfilter, or cannot load it.
pub fn load_modules() -> Result<()> {
    let bridges = Path::new(BRIDGE_SETTINGS);
    let filtered_before = bridges.exists();
    // This fails on a kernel that has everything built in and no list of modules.
    let loaded = Run::new("modprobe").arg("--all").args(MODULES).ok();
    ensure!(
        bridges.exists(),
        "the hosts need the kernel modules {}. Load them on this machine, or outside its container: {}",
        MODULES.join(", "),
        loaded.map_or_else(|error| format!("{error:#}"), |_| format!("{BRIDGE_SETTINGS} is missing"))
    );
    if !filtered_before {
        // Otherwise this machine's firewall would begin to filter the bridges of its virtual machines.
        for tables in ["arptables", "iptables", "ip6tables"] {
            let switch = bridges.join(format!("bridge-nf-call-{tables}"));
            fs::write(&switch, "0").with_context(|| format!("write {}", switch.display()))?;
        }
    }
    Ok(())
}

/// The kernel's settings, and the record of what they were before the first lab.
#[derive(Debug)]
pub struct Kernel {
    settings: PathBuf,
    record: PathBuf,
}

#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Record {
    labs: Vec<String>,
    values: BTreeMap<String, String>,
}

impl Kernel {
    /// The kernel of this machine.
    pub fn here() -> Self {
        Self { settings: "/proc/sys".into(), record: paths::KERNEL_RECORD.into() }
    }

    /// Notes that a lab is about to change the settings, and raises a limit for it. The first lab saves their
    /// values.
    ///
    /// # Errors
    /// The record cannot be written.
    pub fn lend_to(&self, lab: &str) -> Result<()> {
        self.update(|record| {
            if record.labs.is_empty() {
                let read = |name: &&str| {
                    Some(((*name).to_owned(), fs::read_to_string(self.settings.join(name)).ok()?))
                };
                record.values = SHARED_SETTINGS.iter().filter_map(read).collect();
            }
            record.labs.push(lab.to_owned());
            Ok(())
        })?;
        let (limit, least) = (self.settings.join(INOTIFY_INSTANCES.0), INOTIFY_INSTANCES.1);
        if fs::read_to_string(&limit).is_ok_and(|now| now.trim().parse().is_ok_and(|now: u32| now < least)) {
            // Where this is refused, a small lab still runs.
            drop(fs::write(limit, format!("{least}\n")));
        }
        Ok(())
    }

    /// Notes that a lab is gone. The last lab restores the saved values.
    ///
    /// # Errors
    /// A setting or the record cannot be written. The record then stays as it was.
    pub fn take_back_from(&self, lab: &str) -> Result<()> {
        if !self.record.exists() {
            return Ok(());
        }
        self.update(|record| {
            record.labs.retain(|other| other != lab);
            if record.labs.is_empty() {
                for (name, value) in std::mem::take(&mut record.values) {
                    restore(&self.settings.join(name), &value)?;
                }
            }
            Ok(())
        })
    }

    fn update(&self, change: impl FnOnce(&mut Record) -> Result<()>) -> Result<()> {
        let place = || self.record.display().to_string();
        let lock = fs::File::options().create(true).append(true).open(&self.record).with_context(place)?;
        lock.lock().with_context(place)?;
        let text = fs::read(&self.record).with_context(place)?;
        let mut record = serde_json::from_slice(&text).unwrap_or_default();
        change(&mut record)?;
        fs::write(&self.record, serde_json::to_vec(&record)?).with_context(place)
    }
}

fn restore(setting: &Path, value: &str) -> Result<()> {
    if fs::read_to_string(setting).is_ok_and(|now| now == value) {
        return Ok(());
    }
    fs::write(setting, value).with_context(|| format!("set {} back to {}", setting.display(), value.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kernel(directory: &Path) -> (Kernel, PathBuf) {
        let panic = directory.join("kernel/panic");
        fs::create_dir(directory.join("kernel")).unwrap();
        fs::write(&panic, "0\n").unwrap();
        (Kernel { settings: directory.to_owned(), record: directory.join("record") }, panic)
    }

    #[test]
    fn the_last_lab_restores_what_the_first_one_found() {
        let directory = tempfile::tempdir().unwrap();
        let (kernel, panic) = kernel(directory.path());
        kernel.lend_to("first").unwrap();
        fs::write(&panic, "10\n").unwrap();
        kernel.lend_to("second").unwrap();
        kernel.take_back_from("first").unwrap();
        assert_eq!(fs::read_to_string(&panic).unwrap(), "10\n");
        kernel.take_back_from("second").unwrap();
        assert_eq!(fs::read_to_string(&panic).unwrap(), "0\n");
    }

    #[test]
    fn a_low_limit_is_raised_while_a_lab_exists_and_a_high_one_stays() {
        let directory = tempfile::tempdir().unwrap();
        let (kernel, _) = kernel(directory.path());
        let limit = directory.path().join(INOTIFY_INSTANCES.0);
        fs::create_dir_all(limit.parent().unwrap()).unwrap();
        for (before, meanwhile) in [("128\n", "1024\n"), ("8192\n", "8192\n")] {
            fs::write(&limit, before).unwrap();
            kernel.lend_to("lab").unwrap();
            assert_eq!(fs::read_to_string(&limit).unwrap(), meanwhile);
            kernel.take_back_from("lab").unwrap();
            assert_eq!(fs::read_to_string(&limit).unwrap(), before);
        }
    }

    #[test]
    fn a_setting_that_changes_after_the_last_lab_stays() {
        let directory = tempfile::tempdir().unwrap();
        let (kernel, panic) = kernel(directory.path());
        kernel.lend_to("real").unwrap();
        kernel.take_back_from("real").unwrap();
        fs::write(&panic, "5\n").unwrap();
        kernel.take_back_from("unknown").unwrap();
        assert_eq!(fs::read_to_string(&panic).unwrap(), "5\n");
    }
}
