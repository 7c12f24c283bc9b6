//! k3s makes local-path the default storage class. Its volumes are deleted with their machines, so a claim in a group
//! of disposable machines should wait for a storage driver instead.

use std::path::PathBuf;

use muster_core::config::K3sSettings;
use zeroize::Zeroizing;

use super::UserDataArgs;
use super::cloud::Cloud;
use super::first_boot::MachineFile;

/// Unlike `disable`, this file deletes nothing from a cluster that has the class already.
const SKIP_FILE: &str = "server/manifests/local-storage.yaml.skip";
const NOTE: &str = "A new cluster gets no default storage class, because the volumes of k3s's local-path are lost with \
                    these machines. Install your cloud's storage driver, or add --local-path.";

/// Returns a note if it has added the file.
pub(super) fn leave_out_local_path(
    args: &UserDataArgs,
    k3s: &K3sSettings,
    files: &mut Vec<MachineFile>,
) -> Option<String> {
    let is_disposable = args.leave_on_poweroff || args.cloud.is_some_and(Cloud::has_groups);
    // The machines use slashes, even if this workstation does not.
    let path: PathBuf = format!("{}/{SKIP_FILE}", k3s.data_dir.display()).into();
    if !is_disposable || args.local_path || args.worker || files.iter().any(|file| file.path == path) {
        return None;
    }

    files.push(MachineFile { path, is_secret: false, content: Zeroizing::default() });
    Some(NOTE.to_owned())
}
