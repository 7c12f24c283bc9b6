//! Finds the users who may reach a cloud's metadata service, and reads whether all others are blocked.

use std::collections::BTreeSet;
use std::path::Path;

use muster_core::types::{Known, Unread};
use muster_sys::edge::net::metadata_block::{MetadataBlock, users};

use crate::Tree;

/// sshd fetches the keys of EC2 Instance Connect as this user, who has no login.
const LOGIN_HELPER: &str = "ec2-instance-connect";
/// The rules for the administrators that cloud-init has created, such as `ubuntu`.
const CLOUD_SUDOERS: &str = "/etc/sudoers.d/90-cloud-init-users";

/// Root, the login helper, and the image's administrators. Those can become root without a password, so blocking
/// them would protect nothing. Their ID, 1000, is also the one under which the EBS driver's controller runs.
pub(crate) fn list_trusted_uids(tree: &Tree) -> Result<BTreeSet<u32>, Unread> {
    let sudoers = tree.read_text(CLOUD_SUDOERS).into_result()?.unwrap_or_default();
    let names: Vec<&str> = sudoers.lines().filter_map(parse_administrator).chain([LOGIN_HELPER]).collect();

    let accounts = tree.read_text("/etc/passwd").into_result()?.unwrap_or_default();
    let uids = accounts.lines().filter_map(|account| match account.split(':').collect::<Vec<_>>()[..] {
        [name, _, uid, ..] if names.contains(&name) => uid.parse().ok(),
        _ => None,
    });
    Ok(uids.chain([0]).collect())
}

fn parse_administrator(line: &str) -> Option<&str> {
    let (name, rule) = line.split_once(' ')?;
    ["ALL=(ALL)NOPASSWD:ALL", "ALL=(ALL:ALL)NOPASSWD:ALL"].contains(&&*rule.replace(' ', "")).then_some(name)
}

/// Absent for a captured machine.
pub(crate) fn read_block(tree: &Tree) -> Known<MetadataBlock> {
    if tree.root() != Path::new("/") {
        return Known::Absent;
    }
    match list_trusted_uids(tree) {
        Ok(uids) => Known::of_result("the routing rules", users::read(&uids)),
        Err(unread) => Known::Unknown(unread),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::put;

    #[test]
    fn only_root_its_equals_and_the_login_helper_are_trusted() {
        let root = tempfile::tempdir().unwrap();
        let trusted = || Vec::from_iter(list_trusted_uids(&Tree::new(root.path())).unwrap());
        put(
            root.path(),
            "/etc/passwd",
            "www-data:x:33:33\nec2-instance-connect:x:112:65534\nubuntu:x:1000:1000\ndeploy:x:1001:1001\n",
        );
        assert_eq!(trusted(), [0, 112]);

        let rules = "# ubuntu\nubuntu ALL=(ALL) NOPASSWD:ALL\ndeploy ALL=(ALL) NOPASSWD:/usr/bin/deploy\n";
        put(root.path(), CLOUD_SUDOERS, rules);
        assert_eq!(trusted(), [0, 112, 1000]);
    }
}
