//! Chooses advice by where the command runs: on a machine of the cluster, or on a workstation that needs `--ssh`.

use std::path::Path;

use muster_config::{Env, Flags};
use muster_sys::edge::fs;

use super::terminal::Terminal;

/// Commands that messages recommend, and that need a machine of the cluster.
const MACHINE_COMMANDS: &str = "backup config discarded doctor fold founding health leave log pause reboot recover remove reset resume \
                           retry secrets status uninstall up upgrade why";

pub const NOT_RUNNING: &str = "Muster is not running here. To start it: muster up";
pub const ON_WORKSTATION: &str =
    "Muster is not running here. To run this command on a machine of the cluster, add --ssh USER@MACHINE";

/// Whether this is a workstation: it is not Linux, or Muster has no files here and `--ssh` did not start the command.
pub fn is_workstation() -> bool {
    !cfg!(target_os = "linux") || (!Terminal::is_remote() && has_no_muster_files(Path::new("/")))
}

/// Whether the user has named the configuration, the state or the status of a Muster on this computer.
pub(super) fn has_directory_option(flags: &Flags, env: &Env) -> bool {
    flags.config_dir.is_some()
        || flags.state_dir.is_some()
        || flags.run_dir.is_some()
        || env.names_directory()
}

/// Whether Muster has no configuration or state under `root`. The empty directories of a package do not count.
fn has_no_muster_files(root: &Path) -> bool {
    let is_empty = |directory: &&str| {
        let names = fs::known_names(&root.join(directory));
        names.is_absent() || names.yes().is_some_and(|names| names.iter().all(|name| name == "conf.d"))
    };
    ["etc/muster", "etc/muster/conf.d", "var/lib/muster"].iter().all(is_empty)
}

pub fn not_running() -> &'static str {
    if is_workstation() { ON_WORKSTATION } else { NOT_RUNNING }
}

/// Whether a message mentions `muster COMMAND` with a command that needs a machine of the cluster.
pub(super) fn recommends_command(text: &str) -> bool {
    text.split("muster ").skip(1).any(|rest| {
        let word = rest.split(|c: char| !c.is_ascii_lowercase()).next().unwrap_or_default();
        MACHINE_COMMANDS.split(' ').any(|command| command == word)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_computer_with_settings_or_state_is_no_workstation() {
        for trace in ["etc/muster/token", "etc/muster/conf.d/50-up.toml", "var/lib/muster/ledger.json"] {
            let root = tempfile::tempdir().unwrap();
            for directory in ["etc/muster/conf.d", "var/lib/muster"] {
                assert!(has_no_muster_files(root.path()));
                std::fs::create_dir_all(root.path().join(directory)).unwrap();
            }

            std::fs::write(root.path().join(trace), "").unwrap();
            assert!(!has_no_muster_files(root.path()), "{trace}");
        }
    }

    #[test]
    fn the_name_of_a_cluster_is_no_command() {
        assert!(recommends_command("To end the pause: muster resume."));
        assert!(!recommends_command("Cluster muster is healthy") && !recommends_command("muster: stopped"));
    }
}
