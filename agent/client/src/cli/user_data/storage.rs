//! Keeps k3s from installing local-path, its default storage class, on disposable machines. Such volumes are lost
//! with their machine, so a PersistentVolumeClaim should wait for a storage driver instead.

use std::path::PathBuf;

use muster_core::config::K3sSettings;
use zeroize::Zeroizing;

use super::UserDataArgs;
use super::cloud::Cloud;
use super::first_boot::MachineFile;

/// Makes k3s skip the manifest. Unlike `--disable`, it deletes nothing from a cluster that has the class already.
const SKIP_FILE: &str = "server/manifests/local-storage.yaml.skip";
const NOTE: &str = "A new cluster gets no default storage class, because the volumes of k3s's local-path are lost with \
                    these machines. Install your cloud's storage driver, or add --local-path.";

/// Adds `SKIP_FILE` to `files` where it is needed, and then returns a note for the user.
pub(super) fn leave_out_local_path(
    args: &UserDataArgs,
    k3s: &K3sSettings,
    files: &mut Vec<MachineFile>,
) -> Option<String> {
    let is_disposable = args.leave_on_poweroff || args.cloud.is_some_and(Cloud::has_autoscaling_groups);
    // The machines use slashes, even if this workstation does not.
    let path: PathBuf = format!("{}/{SKIP_FILE}", k3s.data_dir.display()).into();
    let should_skip = is_disposable && !args.local_path && !args.worker;
    if !should_skip || files.iter().any(|file| file.path == path) {
        return None;
    }

    files.push(MachineFile { path, is_secret: false, content: Zeroizing::default() });
    Some(NOTE.to_owned())
}
