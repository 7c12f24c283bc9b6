//! Muster 0.6.0 and older created shared directories in `/etc` with mode 0700, because of the service's umask. This
//! changes them to 0755. An operator may have chosen 0700 on purpose, so a directory is changed only if it holds
//! nothing but Muster's file, or if a group must reach the kubeconfig through it.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use muster_core::profile::{LOGIND_FILE, MODULES_FILE, NETWORK_MANAGER_FILE, SYSCTL_FILE};
use muster_k3s::Paths;
use muster_k3s::config::config_file::musters_keys;
use muster_sys::edge::fs;

/// Runs whenever k3s's configuration is written, because `write-kubeconfig-group` may be set long after the upgrade.
pub(crate) fn reopen(paths: &Paths) -> anyhow::Result<()> {
    for file in [LOGIND_FILE, MODULES_FILE, NETWORK_MANAGER_FILE, SYSCTL_FILE] {
        let file = paths.root.join(file.trim_start_matches('/'));
        let directory = fs::directory_of(&file);
        if is_private(directory)? && is_only_entry_in_directory(&file)? {
            fs::set_mode(directory, 0o755)?;
        }
    }

    // `/etc/rancher/k3s` and `/etc/rancher`.
    for directory in paths.config_dir().ancestors().take(2) {
        if is_private(directory)? && shares_kubeconfig(paths) {
            fs::set_mode(directory, 0o755)?;
        }
    }
    Ok(())
}

fn is_private(directory: &Path) -> anyhow::Result<bool> {
    Ok(fs::known_entry(directory).into_result()?.is_some_and(|entry| entry.mode() & 0o7777 == 0o700))
}

fn is_only_entry_in_directory(file: &Path) -> anyhow::Result<bool> {
    let names = fs::known_names(fs::directory_of(file)).into_result()?.unwrap_or_default();
    Ok(matches!(&names[..], [name] if file.ends_with(name)))
}

fn shares_kubeconfig(paths: &Paths) -> bool {
    musters_keys(paths).is_some_and(|keys| keys.contains_key("write-kubeconfig-group"))
}

#[cfg(test)]
mod tests {
    use muster_k3s::config::config_file::MARK;

    use super::*;

    #[test]
    fn a_directory_with_the_owners_files_opens_only_for_the_kubeconfigs_group() {
        for (key, stays_private) in [("debug", true), ("write-kubeconfig-group", false)] {
            let config = format!("{MARK}\n{key}: 1\n");
            let files = [
                ("/etc/rancher/k3s/config.yaml", &*config),
                (LOGIND_FILE, ""),
                (SYSCTL_FILE, ""),
                ("/etc/sysctl.d/own.conf", ""),
            ];
            let root = tempfile::tempdir().unwrap();
            for (name, text) in files {
                let path = root.path().join(name.trim_start_matches('/'));
                fs::create_directory(fs::directory_of(&path), 0o700).unwrap();
                fs::write_atomic(&path, text.as_bytes(), 0o600).unwrap();
            }
            reopen(&Paths::under(root.path())).unwrap();

            let names = ["etc/rancher", "etc/rancher/k3s", "etc/systemd/logind.conf.d", "etc/sysctl.d"];
            let private = names.map(|name| is_private(&root.path().join(name)).unwrap());
            assert_eq!(private, [stays_private, stays_private, false, true]);
        }
    }
}
